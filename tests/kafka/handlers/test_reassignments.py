"""A topic reports the replication factor that it was given, as far as there are brokers and copies."""

import pytest

from magnetar.kafka.partitions.replicas import replicas_of
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import eventually
from testing.kafka_client import RawKafkaClient

INVALID = ErrorCode.INVALID_REPLICA_ASSIGNMENT


class Admin(RawKafkaClient):
    async def create(self, name, factor, assignments=()):
        topic = {"name": name, "num_partitions": 2, "replication_factor": factor, "assignments": assignments}
        response = await self.ask(ApiKey.CREATE_TOPICS, topics=[topic | {"configs": []}], validate_only=False)
        return response["topics"][0]["replication_factor"]

    async def factors(self, name):
        asked = {"topics": [{"name": name}], "allow_auto_topic_creation": False}
        partitions = (await self.ask(ApiKey.METADATA, version=7, **asked))["topics"][0]["partitions"]
        assert all(one["replica_nodes"] == one["isr_nodes"] for one in partitions)
        assert all(one["replica_nodes"][0] == one["leader_id"] for one in partitions)
        return [len(set(one["replica_nodes"])) for one in partitions]

    async def reassign(self, name, *replicas):
        partitions = [{"partition_index": number, "replicas": one} for number, one in enumerate(replicas)]
        asked = [{"name": name, "partitions": partitions}]
        response = await self.ask(ApiKey.ALTER_PARTITION_REASSIGNMENTS, topics=asked)
        return {one["error_code"] for one in response["responses"][0]["partitions"]}


@pytest.fixture
async def admin(bootstrap):
    async with Admin(bootstrap) as client:
        yield client


async def grow(cluster, broker, count):
    for number in range(1, count):
        await cluster.start_broker(f"broker{number}", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == count)


def test_replicas_are_the_leader_and_the_nodes_after_it():
    assert [replicas_of(leader, [2, 5, 9], 2) for leader in (2, 9, -1)] == [[2, 5], [9, 2], [2, 5]]


async def test_the_factor_is_limited_by_the_brokers_and_by_the_write_quorum(cluster, broker, admin):
    assert await admin.create("early", 2) == 1
    await grow(cluster, broker, 4)
    assert await admin.factors("early") == [2, 2]
    for asked, reported in ((-1, 1), (1, 1), (3, 3), (4, 3)):
        assert await admin.create(f"t{asked}", asked) == reported
        assert await admin.factors(f"t{asked}") == [reported] * 2
    assert await admin.create("placed", -1, [{"partition_index": 0, "broker_ids": [1, 2]}]) == 2
    more = [{"name": "t3", "count": 3, "assignments": None}]
    await admin.ask(ApiKey.CREATE_PARTITIONS, topics=more, timeout_ms=0, validate_only=False)
    assert await admin.factors("t3") == [3, 3, 3]


async def test_a_reassignment_changes_the_factor_unless_it_could_not_be_read_back(cluster, broker, admin):
    await grow(cluster, broker, 4)
    await broker.topics.create("public/default/orders", 2)
    for replicas in ([[]], [[1, 1]], [[1, 9]], [[1, 2], [1]], [[1, 2, 3, 4]]):
        assert await admin.reassign("orders", *replicas) == {INVALID}
    assert await admin.reassign("orders", None) == {ErrorCode.NO_REASSIGNMENT_IN_PROGRESS}
    for name in ("orders", "absent"):
        assert await admin.reassign(name, *[[1, 2]] * 3) == {ErrorCode.UNKNOWN_TOPIC_OR_PARTITION}
    assert await admin.factors("orders") == [1, 1]
    for replicas in ([4, 2, 1], [3, 1]):
        assert await admin.reassign("orders", replicas, replicas) == {ErrorCode.NONE}
        assert await admin.factors("orders") == [len(replicas)] * 2


async def test_a_stopped_broker_is_an_offline_replica_until_it_is_forgotten(cluster, broker, admin, native):
    async def replicas(client, name):
        asked = {"topics": [{"name": name}], "allow_auto_topic_creation": False}
        first = (await client.ask(ApiKey.METADATA, version=7, **asked))["topics"][0]["partitions"][0]
        return [sorted(first[field]) for field in ("replica_nodes", "isr_nodes", "offline_replicas")]

    known = broker.protocols[0]._nodes
    lost = await cluster.start_broker("lost", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == len(known.numbers) == 2)
    await cluster.kill(lost)
    await cluster.end_session(lost)
    await eventually(lambda: len(broker.view.brokers()) == 1)
    assert (await admin.create("two", 2), await admin.create("three", 3)) == (2, 2)
    assert await replicas(admin, "two") == [[1, 2], [1], [2]]
    assert await admin.reassign("two", [1, 2]) == {ErrorCode.NONE}
    later = await cluster.start_broker("later", kafka_listen="127.0.0.1:0")
    await eventually(lambda: len(broker.view.brokers()) == len(later.view.brokers()) == 2)
    async with Admin(later.protocols[0].address) as other:
        assert await replicas(other, "two") == [[1, 3], [1, 3], []]
        assert await replicas(other, "three") == [[1, 2, 3], [1, 3], [2]]
    await native.admin.brokers.forget("lost")
    await eventually(lambda: known.numbers == [3, 1])
    assert await replicas(admin, "three") == [[1, 3], [1, 3], []]
