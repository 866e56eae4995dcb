"""`__consumer_offsets` is a read-only view of the decided commits."""

import asyncio
from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.offsets_format import commit_key, commit_value
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import eventually
from testing.kafka_acls import topic_requests
from testing.kafka_client import GROUP, GroupClient
from testing.kafka_offsets_view import VIEW, ViewReader
from testing.kafka_transactional_producer import RawProducer, retried

OK = ErrorCode.NONE


def commits(*offsets, topic="orders"):
    return [(GROUP, topic, 0, offset) for offset in offsets]


async def described(client, **topic):
    options = {"allow_auto_topic_creation": True, "include_topic_authorized_operations": False}
    return (await client.ask(ApiKey.METADATA, topics=[topic] if topic else None, **options))["topics"]


def test_a_commit_keeps_its_bytes():
    assert commit_key("g", "t", 2).hex() == "000100016700017400000002"
    assert commit_value(GroupOffset("", 0, 7, "m"), 9).hex() == "00030000000000000007ffffffff00016d0000000000000009"


async def test_commits_and_deletions_arrive_in_order_whatever_fits_into_a_response(bootstrap, client):
    await client.enter()
    for offset in range(5):
        assert await client.commit(offset) == OK
    for max_bytes in (1, 400, 1 << 20):
        assert await ViewReader(client).read(max_bytes) == commits(*range(5))
    await client.in_group(ApiKey.LEAVE_GROUP, version=2)
    async with GroupClient(bootstrap) as other:
        reader = ViewReader(other)
        await reader.read()
        waiting = asyncio.create_task(reader.read(max_wait_ms=15_000))
        await client.ask(ApiKey.DELETE_GROUPS, groups_names=[GROUP])
        assert await waiting + await reader.read() == [(GROUP,), *commits(None)]


async def test_the_offsets_of_a_transaction_appear_only_when_it_commits(client):
    producer, reader = RawProducer(client, 2), ViewReader(client)
    assert await retried(producer.init) is OK
    for offset, commit in ((5, False), (6, True)):
        assert await retried(lambda offset=offset: producer.send_offset(offset)) is OK
        assert await reader.read() == []
        assert await producer.end(commit=commit) is OK
    assert await reader.read() == commits(6)


async def test_the_commits_in_a_deleted_topic_are_not_shown_for_its_successor(client, native):
    assert await client.commit(9) == OK
    await native.admin.topics.delete("orders")
    assert await ViewReader(client).read() == []
    await native.admin.topics.create("orders")
    assert await client.commit(1) == OK
    assert await ViewReader(client).read() == commits(1)


async def test_a_reader_continues_at_the_next_coordinator(cluster, broker, client):
    reader = ViewReader(client)
    assert await client.commit(1) == OK
    assert await reader.read() == commits(1)
    assert await client.commit(2) == OK
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    async with GroupClient(successor.protocols[0].address) as reader.client:
        assert await reader.read() == commits(2)


async def test_a_reader_below_the_start_gets_every_current_commit_with_its_time(broker, client, native):
    await native.admin.topics.create("idle")
    assert await client.commit(7, "idle") == OK
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    groups._served_before_us += 3_600_000_000
    groups._state._rewrite_bytes_min = 0
    for offset in range(20):
        assert await client.commit(offset) == OK
    cursor = groups.shard.log.cursors["table"]
    await eventually(lambda: cursor.floor > 1)
    await groups.shard.log.delete_below(cursor.floor, 0)
    reader = ViewReader(client)
    found = await reader.read()
    assert commits(0)[0] not in found
    assert {topic: offset for _, topic, _, offset in found} == {"idle": 7, "orders": 19}
    assert reader.times_ms["orders"] - reader.times_ms["idle"] == pytest.approx(3_600_000, abs=60_000)


async def test_a_monitor_that_starts_waits_for_a_partition_to_be_opened(client, monkeypatch):
    monkeypatch.setattr("magnetar.kafka.partitions.lookup.OPEN_S", 0)
    response = await client.ask(ApiKey.LIST_OFFSETS, **topic_requests(VIEW)[ApiKey.LIST_OFFSETS])
    assert response["topics"][0]["partitions"][0]["error_code"] == OK


async def test_the_view_is_internal_unlisted_and_read_only(client):
    assert await client.commit(1) == OK
    [view] = await described(client, name=VIEW)
    assert (view["is_internal"], len(view["partitions"])) == (True, 16)
    assert await described(client, name=None, topic_id=view["topic_id"]) == [view]
    requests = topic_requests(VIEW)
    for key, code in (
        (ApiKey.DESCRIBE_CONFIGS, OK),
        *((key, ErrorCode.INVALID_TOPIC_EXCEPTION) for key in (ApiKey.PRODUCE, ApiKey.DELETE_RECORDS)),
        *((key, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION) for key in (ApiKey.DELETE_TOPICS, ApiKey.ALTER_CONFIGS)),
    ):
        assert f"'error_code': {code:d}" in str(await client.ask(key, **requests[key]))
    assert [one["name"] for one in await described(client)] == ["orders"]


async def test_a_commit_for_the_view_is_kept_but_not_shown(broker, client, monkeypatch):
    assert await client.commit(3, VIEW) == OK
    groups = await broker.protocols[0]._coordinator.groups(GROUP)
    monkeypatch.setattr(type(groups._deletions), "expired", lambda _, deleted, *__: deleted)
    await groups._forget_deleted()
    assert await client.commit(1) == OK
    assert await client.committed(VIEW) == 3
    assert await ViewReader(client).read() == commits(1)


async def test_a_topic_of_the_same_name_hides_the_view_until_it_is_deleted(broker, client, native):
    assert await client.commit(7, VIEW) == OK
    creation = topic_requests(VIEW)[ApiKey.CREATE_TOPICS] | {"validate_only": False}
    assert (await client.ask(ApiKey.CREATE_TOPICS, **creation))["topics"][0]["error_code"] == OK
    assert await client.committed(VIEW) == -1
    [topic] = await described(client, name=VIEW)
    assert (topic["is_internal"], len(topic["partitions"])) == (False, 1)
    assert await client.commit(1, VIEW) == OK
    assert "hides the view" in str(await native.admin.cluster.health())
    await client.ask(ApiKey.DELETE_TOPICS, **topic_requests(VIEW)[ApiKey.DELETE_TOPICS])
    await eventually(lambda: not broker.protocols[0].notices())
    assert (await described(client, name=VIEW))[0]["is_internal"]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_librdkafka_subscribes_to_the_view_and_commits(bootstrap, client, protocol):
    settings = {"group.id": "g", "group.protocol": protocol, "auto.offset.reset": "earliest"}
    await client.enter()
    assert await client.commit(1) == OK
    with closing(Consumer({"bootstrap.servers": bootstrap, **settings})) as monitor:
        monitor.subscribe([VIEW])
        message = await asyncio.to_thread(monitor.poll, 40)
        await asyncio.to_thread(monitor.commit, message, asynchronous=False)
        [stored] = await asyncio.to_thread(monitor.committed, [TopicPartition(VIEW, message.partition())])
        await asyncio.to_thread(monitor.close)
    assert message.key() == commit_key(GROUP, "orders", 0)
    assert stored.offset == message.offset() + 1
