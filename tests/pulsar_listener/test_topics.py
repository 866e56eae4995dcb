"""Names, lookups and listings."""

import asyncio

import pytest

from magnetar.broker.health.checks import without_pulsar_port
from magnetar.catalog.partitions import partition_shards
from magnetar.client import MagnetarError
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.protocol.names import Name, parse_name
from magnetar.pulsar.topics import Topics
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import eventually
from testing.pulsar import Refused, address_of

TOPIC = "public/default/orders"


def test_only_a_canonical_number_makes_a_name_that_of_a_partition():
    assert parse_name("persistent://t/n/x-partition-30") == Name("t/n/x", 30)
    for topic in "t/n/x", "t/n/x-partition-03", "t/n/x-partition-0-mail-DLQ":
        assert parse_name(str(Name(topic))) == Name(topic)
    for text in "t/x", "persistent://t//x", ":" * 400, "", "x-partition-1-partition-2":
        with pytest.raises(Refusal):
            parse_name(text)


def test_health_names_a_broker_that_lacks_the_port_that_others_have():
    lacking, having = BrokerRegistration("b1", "b1:1"), BrokerRegistration("b2", "b2:1", pulsar_address="b2:6650")
    assert [notice[:9] for notice in without_pulsar_port([lacking, having])] == ["broker b1"]
    assert without_pulsar_port([lacking]) == without_pulsar_port([having]) == []


async def test_a_producer_creates_and_pins_a_topic_but_a_lookup_does_not(broker, raw, native):
    assert (await raw.ask("count_partitions", topic=TOPIC)).count == 0
    assert (await raw.ask("find_owner", topic=TOPIC)).url == f"pulsar://{address_of(broker)}"
    for request in raw.ask("count_partitions", topic=TOPIC, may_create=False), raw.producer(f"{TOPIC}-partition-0"):
        with pytest.raises(Refused) as refused:
            await request
        assert refused.value.code == ErrorCode.TOPIC_NOT_FOUND
    assert await native.admin.topics.list() == []
    await raw.producer(TOPIC)
    record = await broker.topics.get(TOPIC)
    assert not record.exact_retention
    assert (await raw.ask("count_partitions", topic=TOPIC, may_create=False)).count == 0
    with pytest.raises(MagnetarError, match="partitions"):
        await native.admin.topics.split(TOPIC, shard=record.shards[0].shard_id)


async def test_a_topic_with_one_partition_is_partitioned_and_can_grow(broker, raw, native):
    [connection] = broker.protocols[0]._connections
    await Topics(broker.api).create(connection, TOPIC, 1)
    assert (await raw.ask("count_partitions", topic=TOPIC)).count == 1
    await native.admin.topics.add_partitions(TOPIC, total=3)
    assert [(await raw.ask("count_partitions", topic=TOPIC + end)).count for end in ("", "-partition-2")] == [3, 0]
    await raw.producer(f"{TOPIC}-partition-2")
    await raw.publish(b"v", key=b"k")
    assert broker.served.get(partition_shards(await broker.topics.get(TOPIC))[2]).log.end_offset == 1
    for name, reason in (TOPIC, "has partitions"), (f"{TOPIC}-partition-3", "no such partition"):
        with pytest.raises(Refused, match=reason):
            await raw.producer(name)


async def test_a_listing_has_the_partitions_of_one_namespace_without_schedules(raw, native):
    await native.admin.topics.create("t/n/two", shards=2)
    for topic in "t/n/odd-partition-1", "t/n2/other":
        await native.admin.topics.create(topic)
    async with native.producer("t/n/one") as producer:
        await producer.send(b"v", deliver_after=3600)
    expected = [f"persistent://t/n/{name}" for name in ("one", "two-partition-0", "two-partition-1")]
    assert (await raw.ask("list_topics", namespace="t/n")).topics == expected
    assert (await raw.ask("list_topics", namespace="t/n", storage=pb.ListTopics.NOT_STORED)).topics == []
    with pytest.raises(Refused, match="does not exist"):
        await raw.producer("t/n/one.later")


async def test_unsupported_requests_are_refused_without_closing_the_connection(raw, native, registry):
    await native.admin.topics.create("elastic")
    await native.admin.topics.policy("elastic", auto="on")
    async with native.producer("reserved", name="one", access="exclusive") as producer:
        await producer.send(b"v")
    for reason, kind, fields in (
        ("Pulsar clients cannot use a topic whose shards split", "open_producer", {"topic": "elastic"}),
        ("topics share", "open_producer", {"topic": "reserved"}),
        ("listener names", "find_owner", {"topic": TOPIC, "listener": "inner"}),
        ("transactions", "open_coordinator", {}),
        ("transactions", "begin_transaction", {}),
        ("transactions", "count_partitions", {"topic": "persistent://pulsar/system/transaction_coordinator_assign"}),
        ("poll", "watch_topics", {"namespace": "public/default", "pattern": "(?!x).*"}),
    ):
        with pytest.raises(Refused, match=reason) as refused:
            await raw.ask(kind, **fields)
        assert refused.value.code == ErrorCode.NOT_ALLOWED
    assert registry.get_sample_value("magnetar_pulsar_refusals_total", {"command": "open_producer"}) == 2


@pytest.mark.parametrize("name", ["x" * 1001, "x-partition-1-partition-2"], ids=["long", "nested"])
async def test_the_python_client_does_not_retry_an_invalid_name(pulsar_client, name):
    import pulsar

    with pytest.raises(pulsar.PulsarException, match="NotAllowed"):
        await asyncio.to_thread(pulsar_client.create_producer, name)


async def test_the_broker_that_a_lookup_names_for_a_missing_topic_serves_it(cluster, broker, raw, dial):
    brokers = [broker, *[await cluster.start_broker(name, pulsar_listen="127.0.0.1:0") for name in "bc"]]
    await eventually(lambda: all(len(one.view.brokers()) == 3 for one in brokers))
    by_url = {f"pulsar://{address_of(one)}": one for one in brokers}
    for topic in (f"{TOPIC}{number}" for number in range(12)):
        named = await dial(by_url[(await raw.ask("find_owner", topic=topic)).url])
        await named.producer(topic)
    assert all(len(one.served) for one in brokers)
