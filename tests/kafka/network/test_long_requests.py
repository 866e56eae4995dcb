"""A client whose requests name thousands of topics, partitions or groups: others are served meanwhile."""

import asyncio

import pytest

from magnetar.kafka.handlers import fetch
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import SLICE
from testing.kafka_client import GROUP, RawKafkaClient

ELEMENTS = 2_000
NAMES = [f"/{number}" for number in range(ELEMENTS)]
"""No topic can have such a name, so none is created."""
NEW_TOPIC = {"num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
NO_PERMISSIONS = {"include_cluster_authorized_operations": False, "include_topic_authorized_operations": False}
COMMITTED = {"partition_index": 0, "committed_offset": 1, "committed_metadata": ""}
READING = {"replica_id": -1, "isolation_level": 0}

REQUESTS = {
    ApiKey.METADATA: {"topics": [{"name": one} for one in NAMES], "allow_auto_topic_creation": False} | NO_PERMISSIONS,
    ApiKey.CREATE_TOPICS: {
        "topics": [{"name": name} | NEW_TOPIC for name in NAMES], "timeout_ms": 30_000, "validate_only": False,
    },
    ApiKey.DESCRIBE_GROUPS: {"groups": NAMES, "include_authorized_operations": False},
    ApiKey.DELETE_GROUPS: {"groups_names": NAMES},
    ApiKey.LIST_OFFSETS: READING | {
        "timeout_ms": 0,
        "topics": [{"name": name, "partitions": [{"partition_index": 0, "timestamp": -1}]} for name in NAMES],
    },
    ApiKey.OFFSET_COMMIT: {
        "group_id": GROUP, "member_id": "", "generation_id_or_member_epoch": -1,
        "topics": [{"name": name, "partitions": [COMMITTED]} for name in NAMES],
    },
    ApiKey.OFFSET_FETCH: {
        "groups": [{"group_id": GROUP, "topics": [{"name": name, "partition_indexes": [0]} for name in NAMES]}],
    },
    ApiKey.CONSUMER_GROUP_DESCRIBE: {"group_ids": NAMES, "include_authorized_operations": False},
    ApiKey.CONSUMER_GROUP_HEARTBEAT: {
        "group_id": GROUP, "member_id": "m", "member_epoch": 0, "rebalance_timeout_ms": 1,
        "subscribed_topic_names": NAMES,
    },
    ApiKey.OFFSET_DELETE: {
        "group_id": GROUP, "topics": [{"name": name, "partitions": [{"partition_index": 0}]} for name in NAMES],
    },
    ApiKey.DELETE_RECORDS: {
        "topics": [{"name": name, "partitions": [{"partition_index": 0, "offset": 1}]} for name in NAMES],
        "timeout_ms": 30_000,
    },
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("key", REQUESTS, ids=lambda key: key.name.lower())
async def test_others_are_served_while_a_client_names_many(client, key):
    turns = 0

    async def others():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    running = asyncio.create_task(others())
    await client.ask(key, **REQUESTS[key])
    running.cancel()
    assert turns > ELEMENTS / SLICE


async def test_a_topic_or_group_that_a_request_names_often_is_described_once(client):
    """Its answer could be thousands of times as large as the request."""
    metadata = await client.ask(ApiKey.METADATA, **REQUESTS[ApiKey.METADATA] | {"topics": [{"name": "orders"}] * 100})
    groups = await client.ask(ApiKey.DESCRIBE_GROUPS, groups=[GROUP] * 100, include_authorized_operations=False)
    topic = {"resource_type": 2, "resource_name": "orders", "configuration_keys": None}
    settings = await client.ask(
        ApiKey.DESCRIBE_CONFIGS, resources=[topic] * 100, include_synonyms=False, include_documentation=False
    )
    assert len(metadata["topics"]) == len(groups["groups"]) == len(settings["results"]) == 1


async def test_a_partition_that_a_request_names_often_is_opened_once(client, broker, monkeypatch):
    opened = []

    async def open_shard(topic, shard_id, shard=broker.api.lookup.shard):
        opened.append(shard_id)
        return await shard(topic, shard_id)

    monkeypatch.setattr(broker.api.lookup, "shard", open_shard)
    partition = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1}
    topics = [{"topic": "orders", "partitions": [partition] * 3_000}]
    response = await client.ask(
        ApiKey.FETCH, version=4, max_wait_ms=0, min_bytes=0, max_bytes=1, topics=topics, **READING
    )  # fmt: skip
    assert (len(response["responses"][0]["partitions"]), len(opened)) == (3_000, 1)


async def test_a_large_fetch_waits_shortly_because_others_need_its_memory(client, monkeypatch):
    monkeypatch.setattr(fetch, "LARGE_WAIT_S", 0.0)
    partition = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1}
    topics = [{"topic": "orders", "partitions": [partition] * 5_000}]
    response = await client.ask(
        ApiKey.FETCH, version=4, replica_id=-1, max_wait_ms=60_000, min_bytes=1, max_bytes=1, isolation_level=0,
        topics=topics,
    )  # fmt: skip
    assert len(response["responses"][0]["partitions"]) == 5_000


async def test_a_request_that_is_long_in_bytes_is_answered_as_any_other(bootstrap):
    names = [f"/{number:0100}" for number in range(1_000)]
    async with RawKafkaClient(bootstrap) as client:
        response = await client.ask(ApiKey.DESCRIBE_GROUPS, groups=names, include_authorized_operations=False)
        assert [one["group_id"] for one in response["groups"]] == names
        assert {one["error_code"] for one in response["groups"]} == {ErrorCode.NOT_COORDINATOR}
