"""Kafka groups continue where they were in a topic whose deletion is undone."""

import asyncio

import pytest

from magnetar.broker.undo import groups as undo_groups
from magnetar.client import OperationRefused
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.resets import GroupResets
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.node.rpc import RpcError, unavailable
from magnetar.wire.tags import TAG_BYTES
from testing.broker_world import TOPIC
from testing.kafka_client import GROUP, GroupClient, IncrementalClient
from testing.undo_world import undoable_cluster


@pytest.fixture
async def cluster(tmp_path):
    async with undoable_cluster(tmp_path, kafka_listen="127.0.0.1:0") as started:
        await started.admin.topics.create("orders", partitions=1)
        await started.send("orders", range(10))
        started.at, started.kafka = await started.moment(), f"127.0.0.1:{started.broker.protocols[0].port}"
        yield started


@pytest.fixture
async def member(cluster):
    async with GroupClient(cluster.kafka) as client:
        await client.ask(ApiKey.FIND_COORDINATOR, key=GROUP)
        assert await client.commit(4) == ErrorCode.NONE
        yield client


async def shard_of_group(cluster):
    return await cluster.broker.protocols[0]._coordinator.groups(GROUP)


async def test_the_last_commit_returns_and_the_members_rejoin(cluster, member):
    topics = cluster.admin.topics
    await member.enter()
    await cluster.start_broker("second", kafka_listen="127.0.0.1:0")
    await topics.delete("orders")
    await (await shard_of_group(cluster))._forget_deleted()
    assert (await topics.restore("orders", cluster.at, dry_run=True)).groups == (GROUP,)
    assert (await member.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.NONE
    found = await topics.restore("orders", cluster.at)
    assert (found.groups, found.notices) == ((GROUP,), ())
    assert (await member.commit(9), await member.committed()) == (ErrorCode.UNKNOWN_MEMBER_ID, 4)


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_kafka_clients_that_keep_running_lose_nothing(cluster, member, protocol):
    kafka = pytest.importorskip("confluent_kafka")
    common = {"bootstrap.servers": cluster.kafka, "topic.metadata.refresh.interval.ms": 300}
    common["allow.auto.create.topics"] = False
    consumer = kafka.Consumer(common | {"group.id": GROUP, "group.protocol": protocol, "enable.auto.commit": False})
    producer, found = kafka.Producer(common | {"enable.idempotence": True}), set()

    async def send(number):
        producer.produce("orders", b"%d" % number)
        assert not await asyncio.to_thread(producer.flush, 30)

    async def poll_until(condition):
        async with asyncio.timeout(60):
            while not condition():
                messages = await asyncio.to_thread(consumer.consume, 100, 0.2)
                found.update(int(one.value()) for one in messages if not one.error())

    try:
        await send(10)
        consumer.subscribe(["orders"])
        await poll_until(lambda: 10 in found)
        await cluster.admin.topics.delete("orders")
        await poll_until(lambda: not consumer.assignment())
        found.clear()
        await cluster.admin.topics.restore("orders", cluster.at)
        await poll_until(lambda: 10 in found)
        await asyncio.to_thread(producer.list_topics, "orders", 10)
        await send(11)
        await poll_until(lambda: 11 in found)
    finally:
        await asyncio.to_thread(consumer.close)
    assert found == set(range(4, 12))


async def test_an_offset_is_never_beyond_the_end_and_a_delayed_request_changes_nothing(cluster, member, monkeypatch):
    restore, calls, shard = GroupResets.restore, {}, await shard_of_group(cluster)

    async def recorded(self, request):
        calls[request.shard_id] = self, request
        return await restore(self, request)

    monkeypatch.setattr(GroupResets, "restore", recorded)
    await member.commit(25)
    await cluster.admin.topics.delete("orders")
    await cluster.admin.topics.restore("orders", cluster.at)
    assert await member.committed() == 10
    await member.commit(2)
    with pytest.raises(RpcError, match="has changed"):
        await restore(*calls[shard.shard.shard_id])
    assert await member.committed() == 2


async def test_an_undecided_commit_is_named_and_not_restored(cluster, member, monkeypatch):
    monkeypatch.setattr(undo_groups, "WAIT_S", 0.0)
    monkeypatch.setattr(cluster.broker.transactions.participants, "watch", lambda _: None)
    shard = await shard_of_group(cluster)
    [shard_id] = shard.groups[GROUP].offsets
    await shard.participant.write(b"\1" * TAG_BYTES, GROUP, {shard_id: GroupOffset(TOPIC, 0, 8)})
    await cluster.admin.topics.delete("orders")
    assert "open transaction" in (await cluster.admin.topics.restore("orders", cluster.at)).notices[0]
    assert await member.committed() == 4


async def test_the_topic_stays_hidden_while_a_coordinator_does_not_respond(cluster, member, monkeypatch):
    async def failing(*_):
        raise unavailable("no response")

    await cluster.admin.topics.delete("orders")
    with monkeypatch.context() as patch:
        patch.setattr(undo_groups, "WAIT_S", 0.0)
        patch.setattr(GroupResets, "restore", failing)
        with pytest.raises(OperationRefused, match="coordinator"):
            await cluster.admin.topics.restore("orders", cluster.at)
    assert await cluster.admin.topics.list() == []
    await cluster.admin.topics.restore("orders", cluster.at)
    assert await member.committed() == 4


async def test_a_copy_names_the_offsets_and_can_be_hidden_from_kafkas_patterns(cluster, member):
    topics = cluster.admin.topics
    assert "--hide-from-patterns" in (await topics.restore("orders", cluster.at, as_topic="u", dry_run=True)).notices[1]
    [notice] = (await topics.restore("orders", cluster.at, as_topic="u", hide_from_patterns=True)).notices
    assert (GROUP in notice, "`0:4`" in notice, await member.committed("u")) == (True, True, -1)
    assert [
        one["name"]
        for one in (await member.ask(ApiKey.METADATA, version=1, topics=None))["topics"]
        if not one["is_internal"]
    ] == ["orders"]
    assert (await member.ask(ApiKey.METADATA, version=1, topics=[{"name": "u"}]))["topics"][0]["partitions"]
    async with IncrementalClient(cluster.kafka, "one", subscribed_topic_names=[], subscribed_topic_regex=".*") as other:
        await other.beat_until(1)
