"""Kafka consumers receive the new messages that reuse the offsets of an accepted loss."""

from dataclasses import replace

import pytest
from kafka.record import MemoryRecords

from magnetar.kafka.handlers.epoch_ends import OPEN_END
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.model.records import LostTail
from testing.broker_world import eventually
from testing.kafka_client import GROUP
from testing.kafka_offsets_view import ViewReader
from testing.kafka_reader import KafkaReader
from testing.log_world import come_back


@pytest.fixture
async def reader(cluster, broker, native, client):
    """The client has committed offset 2 as a member. Offset 1 was then read, lost and reused."""
    reader = KafkaReader(broker)
    async with native.producer("orders") as producer:
        await producer.send(b"kept")
        cluster.cut = {"bookie2"}
        await producer.send(b"lost")
    [shard] = broker.served.of_topic("public/default/orders")
    shard.log._end_ledgers = lambda _: None  # A periodic check would close the damaged ledger with all its offsets.
    come_back(cluster, shard.log, "bookie2")
    assert [record.value for _, record in await reader.read(1)] == [b"lost"]
    [segment] = shard.log.record.segments
    for name in ("bookie0", "bookie1"):
        await cluster.lose_disk(name)
    await eventually(lambda: all(len(one.registered()) == 3 for one in cluster._directories))
    await client.join(session_timeout_ms=600_000)
    await client.sync()
    assert await client.commit(2) == ErrorCode.NONE
    await native.admin.ledgers.recover(segment.ledger_id, accept_loss=True)
    async with native.producer("orders") as producer:
        await producer.send(b"new")
    return reader


async def test_a_lost_message_is_not_served_in_place_of_the_new_one(reader):
    assert [record.value for _, record in await reader.read(1)] == [b"new"]


async def test_a_group_resumes_at_the_remaining_end_until_it_commits_again(reader, client):
    await client.ask(ApiKey.LEAVE_GROUP, group_id=GROUP, members=[{"member_id": client.member_id}])
    client.member_id = ""
    await client.enter()
    assert await client.committed() == 1
    assert await ViewReader(client).read() == [(GROUP, "orders", 0, 1)]
    assert await client.commit(2) == ErrorCode.NONE
    assert await client.committed() == 2


@pytest.mark.parametrize("reports_offset", [False, True])
async def test_a_member_that_kept_running_has_to_rejoin_once(reader, client, reports_offset):
    if reports_offset:
        assert await client.committed() == 1
    assert await client.commit(2) == ErrorCode.UNKNOWN_MEMBER_ID
    client.member_id = ""
    await client.enter()
    assert await client.commit(2) == ErrorCode.NONE


async def test_a_heartbeat_removes_a_member_which_then_cannot_commit_without_its_id(reader, client):
    assert (await client.in_group(ApiKey.HEARTBEAT))["error_code"] == ErrorCode.UNKNOWN_MEMBER_ID
    client.member_id, client.generation = "", -1
    assert await client.commit(2) == ErrorCode.UNKNOWN_MEMBER_ID
    assert await client.committed() == 1


async def test_a_position_from_before_the_loss_is_reported_as_truncated(reader, client):
    async def fetch(offset, **epochs):
        asked = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1_000} | epochs]
        topics = [{"topic": "orders", "partitions": asked}]
        response = await reader.call(ApiKey.FETCH, min_bytes=0, max_wait_ms=0, max_bytes=1_000, topics=topics)
        return response["responses"][0]["partitions"][0].get("error_code")

    assert await fetch(2, current_leader_epoch=0) == ErrorCode.FENCED_LEADER_EPOCH
    assert await fetch(2, current_leader_epoch=2) == ErrorCode.UNKNOWN_LEADER_EPOCH
    assert await fetch(2, current_leader_epoch=1, last_fetched_epoch=0) == ErrorCode.FENCED_LEADER_EPOCH
    assert not await fetch(1, current_leader_epoch=1, last_fetched_epoch=0)
    topics = [{"topic": "orders", "partitions": [{"partition": 0, "leader_epoch": epoch} for epoch in (0, 1, 9)]}]
    [found] = (await client.ask(ApiKey.OFFSET_FOR_LEADER_EPOCH, topics=topics))["topics"]
    ends = [(one["leader_epoch"], one["end_offset"]) for one in found["partitions"]]
    assert ends == [(0, 1), (1, OPEN_END), (1, OPEN_END)]


async def test_a_position_in_a_deleted_topic_is_not_moved_to_the_end_of_the_new_one(client, native):
    """Java's consumer asks this when the new topic has another leader, and moves to an end below its position."""
    async with native.producer("orders") as producer:
        await producer.send(b"unread")
    topics = [{"topic": "orders", "partitions": [{"partition": 0, "leader_epoch": 0, "current_leader_epoch": 0}]}]
    [found] = (await client.ask(ApiKey.OFFSET_FOR_LEADER_EPOCH, topics=topics))["topics"]
    assert found["partitions"][0]["end_offset"] == OPEN_END


async def test_clients_forget_the_epoch_of_a_deleted_topic_before_they_get_a_lower_one(
    reader, broker, client, native, monkeypatch
):
    async def advertised():
        operations = {"include_cluster_authorized_operations": False, "include_topic_authorized_operations": False}
        found = await client.ask(ApiKey.METADATA, topics=[{"name": "orders"}], **operations)
        return found["topics"][0]["partitions"][0]["leader_epoch"]

    assert await advertised() == 1
    seen = []
    broker.topics.on_topic.append(lambda _, record: seen.append(record))
    await native.admin.topics.delete("orders")
    await eventually(lambda: None in seen)
    await native.admin.topics.create("orders", partitions=1)
    assert await advertised() == -1
    monkeypatch.setattr("magnetar.kafka.partitions.epochs.FORGET_S", 0)
    assert await advertised() == 0


async def test_the_new_epoch_does_not_depend_on_the_watch(reader, broker):
    cached = broker.topics._cache._topics
    stored = cached["public/default/orders"]
    cached["public/default/orders"] = type(stored)(replace(stored.record, lost_tails=()), 0)
    [partition] = await reader.fetch(0)
    assert [batch.leader_epoch for batch in MemoryRecords(b"".join(partition["records"]))] == [0, 1]


async def test_one_rebalance_covers_all_partitions_of_a_topic(broker, client):
    topic = await broker.topics.create("public/default/wide", 2)
    await client.join(session_timeout_ms=600_000)
    await client.sync()
    assert [await client.commit(0, "wide", number) for number in range(2)] == [ErrorCode.NONE] * 2
    tails = tuple(LostTail(shard.shard_id, 1, 0, leader_epoch=1) for shard in topic.shards)
    broker.topics.written(await broker.topics.change(topic.topic, lambda record: replace(record, lost_tails=tails)))
    assert await client.commit(0, "wide", 0) == ErrorCode.UNKNOWN_MEMBER_ID
    client.member_id = ""
    await client.enter()
    assert await client.commit(0, "wide", 1) == ErrorCode.NONE
