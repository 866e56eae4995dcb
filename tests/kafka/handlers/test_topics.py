"""Topics and their settings, as administrators with Kafka's tools create, change and delete them."""

import asyncio
import json
import time

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    ResourceType,
)

from magnetar.catalog.policy import TIME_MAX_US, rules_of
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.segments.retention import RetentionRules
from testing.broker_world import eventually
from testing.kafka_client import RawKafkaClient
from testing.kafka_history import Player
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch

HOUR_US = 3_600_000_000


@pytest.fixture
def admin(bootstrap):
    return AdminClient({"bootstrap.servers": bootstrap})


async def outcome(futures):
    """Of the only part of a request: its value, or the name of the error."""
    (future,) = futures.values()
    try:
        return await asyncio.to_thread(future.result, 20)
    except KafkaException as error:
        return error.args[0].name()


async def configs(admin, kind, name):
    described = await asyncio.to_thread(admin.describe_configs, [ConfigResource(kind, name)])
    return await outcome(described)


async def test_a_topic_is_created_described_and_deleted(broker, admin):
    settings = {"cleanup.policy": "delete", "retention.ms": "3600000"}
    assert await outcome(admin.create_topics([NewTopic("orders", 4, 3, config=settings)])) is None
    record = await broker.topics.get("public/default/orders")
    assert (record.partitions, len(record.shards)) == (4, 4)
    assert rules_of(record, {}) == RetentionRules(retention_us=HOUR_US, exact_retention=True)
    found = await configs(admin, ResourceType.TOPIC, "orders")
    assert {name: one.value for name, one in found.items() if not one.is_default} == settings
    assert await outcome(admin.create_topics([NewTopic("orders", 4)])) == "TOPIC_ALREADY_EXISTS"
    assert await outcome(admin.delete_topics(["orders"])) is None
    assert await outcome(admin.delete_topics(["orders"])) == "UNKNOWN_TOPIC_OR_PART"


@pytest.mark.parametrize(
    ("topic", "error"),
    [
        (NewTopic("a", 1_025), "INVALID_PARTITIONS"),
        (NewTopic("a", 0), "INVALID_PARTITIONS"),
        (NewTopic(".a", 1), "TOPIC_EXCEPTION"),
        (NewTopic("a", 1, config={"retention": "1"}), "INVALID_CONFIG"),
        (NewTopic("a", 1, config={"retention.ms": "soon"}), "INVALID_CONFIG"),
        (NewTopic("a", 1, config={"max.message.bytes": "2147483648"}), "INVALID_CONFIG"),
    ],
)
async def test_what_cannot_be_created_is_refused(broker, admin, topic, error):
    assert await outcome(admin.create_topics([topic])) == error


async def test_partitions_can_be_added_but_not_removed(broker, admin):
    await broker.topics.create("public/default/orders", 4)
    for asked, error in [
        (NewPartitions("orders", 4), "INVALID_PARTITIONS"),
        (NewPartitions("orders", 1_025), "INVALID_PARTITIONS"),
        (NewPartitions("orders", 6, [[1]]), "INVALID_REPLICA_ASSIGNMENT"),
        (NewPartitions("missing", 6), "UNKNOWN_TOPIC_OR_PART"),
    ]:
        assert await outcome(admin.create_partitions([asked])) == error
    assert await outcome(admin.create_partitions([NewPartitions("orders", 9)], validate_only=True)) is None
    assert (await broker.topics.get("public/default/orders")).partitions == 0
    assert await outcome(admin.create_partitions([NewPartitions("orders", 6, [[1], [1]])])) is None
    assert await outcome(admin.create_topics([NewTopic("large", 100)])) is None
    topics = (await asyncio.to_thread(admin.list_topics, timeout=20)).topics
    assert {name: len(topic.partitions) for name, topic in topics.items()} == {"orders": 6, "large": 100}


async def test_a_number_of_partitions_may_be_left_out_and_a_creation_only_checked(broker, admin):
    assert await outcome(admin.create_topics([NewTopic("a")], validate_only=True)) is None
    assert await outcome(admin.create_topics([NewTopic("a")])) is None
    assert (await broker.topics.get("public/default/a")).partitions == 1


async def test_a_client_that_does_not_wait_has_its_topic_created_and_deleted_all_the_same(broker, admin):
    """It takes a timeout for success."""
    assert await outcome(admin.create_topics([NewTopic("a", 1)], operation_timeout=0)) is None
    assert (await broker.topics.get("public/default/a")).partitions == 1
    assert await outcome(admin.delete_topics(["a"], operation_timeout=0)) is None
    assert await broker.topics.find("public/default/a") is None


async def test_one_setting_is_altered_and_changes_what_is_kept(broker, admin):
    await outcome(admin.create_topics([NewTopic("a", 1, config={"min.insync.replicas": "2"})]))
    change = ConfigEntry("retention.ms", "3600000", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, "a", incremental_configs=[change])
    assert await outcome(admin.incremental_alter_configs([resource])) is None
    found = await configs(admin, ResourceType.TOPIC, "a")
    assert (found["retention.ms"].value, found["min.insync.replicas"].value) == ("3600000", "2")
    record = (await broker.topics.read("public/default/a")).record
    assert rules_of(record, {}).retention_us == HOUR_US


async def test_a_record_that_is_too_large_for_its_topic_is_refused_until_the_setting_is_altered(
    broker, bootstrap, admin
):
    def publish():
        """What the client learns of one record."""
        reported = []
        producer = Producer({"bootstrap.servers": bootstrap})
        producer.produce("a", b"x" * 1_000, on_delivery=lambda error, _: reported.append(error and error.name()))
        producer.flush(20)
        return reported

    async def alter(value):
        change = ConfigEntry("max.message.bytes", value, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, "a", incremental_configs=[change])
        return await outcome(admin.incremental_alter_configs([resource]))

    await outcome(admin.create_topics([NewTopic("a", 1, config={"max.message.bytes": "1000"})]))
    assert (await configs(admin, ResourceType.TOPIC, "a"))["max.message.bytes"].value == "1000"
    assert await asyncio.to_thread(publish) == ["MSG_SIZE_TOO_LARGE"]
    assert await alter("10485760") is None
    assert await alter("2000") is None
    await eventually(lambda: broker.topics.known_layout("public/default/a").kafka_settings[0][1] == "2000")
    assert await asyncio.to_thread(publish) == [None]


@pytest.mark.parametrize("codec", [0, 1])
@pytest.mark.parametrize(
    ("limit", "kind", "rejected"),
    [
        ("after", "CreateTime", [3]),
        ("before", "CreateTime", [1]),
        ("difference", "CreateTime", [1, 3]),
        ("after", "LogAppendTime", []),
    ],
)
async def test_a_batch_with_a_timestamp_beyond_the_limits_is_rejected(broker, admin, codec, limit, kind, rejected):
    settings = {f"message.timestamp.{limit}.max.ms": "3600000", "message.timestamp.type": kind}
    await outcome(admin.create_topics([NewTopic("orders", 1, config=settings)]))
    now_ms, reader = int(time.time() * 1000), KafkaReader(broker)
    records = [KafkaRecord(bytes(99), timestamp=ms) for ms in (now_ms, now_ms - 4_000_000, -1, now_ms + 4_000_000)]
    data = [{"name": "orders", "partition_data": [{"index": 0, "records": record_batch(records, codec=codec)}]}]
    response = await reader.call(ApiKey.PRODUCE, acks=-1, timeout_ms=30_000, topic_data=data)
    [found] = response["responses"][0]["partition_responses"]
    assert found["error_code"] == (ErrorCode.INVALID_TIMESTAMP if rejected else ErrorCode.NONE)
    assert [one["batch_index"] for one in found.get("record_errors", [])] == rejected
    assert await reader.publish(record_batch(records[::2], codec=codec)) == (0 if rejected else 4)


async def test_records_are_named_only_with_the_error_that_they_have_caused(broker, admin):
    settings = {"message.timestamp.before.max.ms": "1000", "max.message.bytes": "300"}
    await outcome(admin.create_topics([NewTopic("orders", 1, config=settings)]))
    batch = record_batch([KafkaRecord(bytes(400), timestamp=1)])
    data = [{"name": "orders", "partition_data": [{"index": 0, "records": batch}]}]
    response = await KafkaReader(broker).call(ApiKey.PRODUCE, acks=-1, timeout_ms=30_000, topic_data=data)
    [found] = response["responses"][0]["partition_responses"]
    assert (found["error_code"], found.get("record_errors")) == (ErrorCode.MESSAGE_TOO_LARGE, None)


async def test_a_changed_cleanup_policy_applies_to_an_open_producer_at_once(bootstrap):
    async with Player(bootstrap, "orders") as player:
        assert await player.create({"min.cleanable.dirty.ratio": "0.5f"}) == ErrorCode.NONE
        for policy, expected in (("", (0, -1)), ("compact", (ErrorCode.INVALID_RECORD, [0])), ("delete", (1, -1))):
            await player.alter("cleanup.policy", 0, policy)
            assert await player.produce(0, "", [KafkaRecord(b"no key")], 0) == expected


async def test_older_clients_name_all_settings_that_a_topic_is_to_have(broker, bootstrap, admin):
    await outcome(admin.create_topics([NewTopic("a", 1, config={"min.insync.replicas": "2", "retention.ms": "1"})]))
    asked = {"resource_type": 2, "resource_name": "a", "configs": [{"name": "retention.ms", "value": "3600000"}]}
    async with RawKafkaClient(bootstrap) as client:
        response = await client.ask(ApiKey.ALTER_CONFIGS, resources=[asked], validate_only=False)
    assert [one["error_code"] for one in response["responses"]] == [0]
    record = (await broker.topics.read("public/default/a")).record
    assert record.kafka_settings == (("retention.ms", "3600000"),)
    assert rules_of(record, {}).retention_us == HOUR_US


async def test_settings_of_a_broker_are_shown(broker, admin):
    found = await configs(admin, ResourceType.BROKER, "1")
    assert {"default.replication.factor", "num.partitions", "auto.create.topics.enable"} <= found.keys()


async def test_what_clients_change_is_in_the_audit_log(cluster, tmp_path):
    broker = await cluster.start_broker(kafka_listen="127.0.0.1:0", audit_file=str(tmp_path / "audit.log"))
    wanted = {"num_partitions": 1, "replication_factor": -1, "assignments": [], "configs": []}
    async with RawKafkaClient(f"127.0.0.1:{broker.protocols[0].port}") as client:
        for name, is_planned in (("planned", True), ("no name", False), ("orders", False)):
            topics = [{"name": name, **wanted}]
            await client.ask(ApiKey.CREATE_TOPICS, topics=topics, timeout_ms=20_000, validate_only=is_planned)
    [line] = map(json.loads, (tmp_path / "audit.log").read_text().splitlines())
    assert (line["method"], line["request"]["name"], line["decision"]) == ("CreateTopics", "orders", "allowed")


@pytest.mark.parametrize("key", [ApiKey.CREATE_TOPICS, ApiKey.CREATE_PARTITIONS, ApiKey.DELETE_TOPICS])
async def test_a_slow_topic_does_not_delay_the_other_topics_of_its_request(broker, bootstrap, monkeypatch, key):
    """All topics share one timeout, which a request for many topics would exceed if they were handled one by one."""
    names = [f"topic{number}" for number in range(5)]
    new = {"num_partitions": 1, "replication_factor": -1, "assignments": [], "configs": []}
    owner, method, fields, results = {
        ApiKey.CREATE_TOPICS: (broker.partitions, "create", new, "topics"),
        ApiKey.CREATE_PARTITIONS: (broker.partitions, "add", {"count": 2, "assignments": None}, "results"),
        ApiKey.DELETE_TOPICS: (broker.deletions, "delete", {"topic_id": bytes(16)}, "responses"),
    }[key]
    for name in names if key != ApiKey.CREATE_TOPICS else ():
        await broker.topics.create(f"public/default/{name}", 1)
    change, last_is_done = getattr(owner, method), asyncio.Event()

    async def first_after_last(topic, *arguments):
        name = getattr(topic, "topic", topic).rpartition("/")[2]
        if name == names[0]:
            await last_is_done.wait()
        changed = await change(topic, *arguments)
        if name == names[-1]:
            last_is_done.set()
        return changed

    monkeypatch.setattr(owner, method, first_after_last)
    async with RawKafkaClient(bootstrap) as client:
        topics = [{"name": name, **fields} for name in names]
        response = await client.ask(key, topics=topics, timeout_ms=20_000, validate_only=False)
    assert [(one["name"], one["error_code"]) for one in response[results]] == [(name, 0) for name in names]


@pytest.mark.parametrize(
    ("name", "values", "size_bytes"),
    [("retention.bytes", [str(2 << 30)], 2 << 30), ("cleanup.policy", ["compact", "delete"], 1 << 30)],
)
async def test_a_topic_that_is_limited_only_by_size_gets_no_age_limit(broker, native, admin, name, values, size_bytes):
    await native.admin.topics.create("a")
    await native.admin.topics.policy("a", retention_bytes=1 << 30)
    shown = (await configs(admin, ResourceType.TOPIC, "a"))["retention.ms"].value
    for value in values:
        change = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, "a", incremental_configs=[change])
        assert await outcome(admin.incremental_alter_configs([resource])) is None
    rules = rules_of((await broker.topics.read("public/default/a")).record, {})
    assert (rules.retention_us, rules.retention_bytes, shown) == (TIME_MAX_US, size_bytes, "-1")


async def test_what_an_operator_sets_during_compaction_outlasts_it(broker, native, admin):
    await outcome(admin.create_topics([NewTopic("a", 1, config={"cleanup.policy": "compact", "retention.ms": "5"})]))
    await native.admin.topics.policy("a", retention=TIME_MAX_US // 1_000_000)
    change = ConfigEntry("cleanup.policy", "delete", incremental_operation=AlterConfigOpType.APPEND)
    resource = ConfigResource(ResourceType.TOPIC, "a", incremental_configs=[change])
    assert await outcome(admin.incremental_alter_configs([resource])) is None
    assert rules_of((await broker.topics.read("public/default/a")).record, {}).retention_us == TIME_MAX_US
