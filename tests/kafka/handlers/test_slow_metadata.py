"""A group with many topics keeps working while the metadata store is slow."""

import asyncio

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata import outage
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_client import GROUP

NAMES = [f"topic{number}" for number in range(5)]
TOPICS = [f"public/default/{name}" for name in NAMES]


@pytest.fixture
async def held(broker, client, monkeypatch):
    """Returns the topics whose records are being read, and the event that those reads wait for."""
    assert await client.commit(1) == ErrorCode.NONE
    cache, reading, responds = broker.topics._cache, set(), asyncio.Event()
    for topic in TOPICS:
        await broker.topics.create(topic, 1, Partitions())
    await eventually(lambda: all(map(cache._recall, TOPICS)))
    read = cache.read

    async def read_later(topic):
        if topic in TOPICS:
            reading.add(topic)
            await responds.wait()
        return await read(topic)

    monkeypatch.setattr(cache, "read", read_later)
    cache.missed_changes()
    yield reading, responds
    responds.set()


@pytest.mark.parametrize("api", [ApiKey.OFFSET_COMMIT, ApiKey.OFFSET_FETCH])
async def test_a_new_coordinator_reads_the_topics_of_a_request_together(client, held, monkeypatch, api):
    monkeypatch.setattr(outage, "READ_S", 2 * PATIENCE_S)
    reading, responds = held
    asked = {
        ApiKey.OFFSET_COMMIT: {"partitions": [{"partition_index": 0, "committed_offset": 0}]},
        ApiKey.OFFSET_FETCH: {"partition_indexes": [0]},
    }
    topics = [{"name": name} | asked[api] for name in NAMES]
    response = asyncio.create_task(client.ask(api, version=7, group_id=GROUP, member_id="", topics=topics))
    await eventually(lambda: reading == set(TOPICS))
    responds.set()
    errors = {topic["name"]: topic["partitions"][0]["error_code"] for topic in (await response)["topics"]}
    assert errors == dict.fromkeys(NAMES, ErrorCode.NONE)


async def test_a_read_that_outlasts_its_caller_still_fills_the_cache(broker, held, monkeypatch):
    monkeypatch.setattr(outage, "READ_S", 0)
    _, responds = held
    record = await broker.topics.get(TOPICS[0])
    assert broker.topics.known_layout(TOPICS[0]) is None
    responds.set()
    await eventually(lambda: broker.topics.known_layout(TOPICS[0]) == record)
