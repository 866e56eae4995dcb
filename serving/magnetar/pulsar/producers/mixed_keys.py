"""Reports topics to which both Pulsar's producers and native ones publish keys.

Each kind of client chooses a key's partition by its own hash, so a key that both publish has no order. The topic's
record says that Pulsar's producers have published keys, and native producers find that in the topic's layout.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from magnetar.broker_api.api import BrokerApi
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError

MARK_S = 2.0
"""How long a connection waits for the mark. If it is not stored, the topic's next producer tries again."""
NOTICES_MAX = 20


def needs_mark(record: TopicRecord) -> bool:
    return record.partitions > 1 and not record.has_pulsar_keys


async def mark(broker: BrokerApi, topic: str) -> None:
    with suppress(TimeoutError, RpcError, MetadataError):
        async with asyncio.timeout(MARK_S):
            broker.topics.written(await broker.topics.change(topic, lambda one: replace(one, has_pulsar_keys=True)))


def key_notices(broker: BrokerApi) -> list[str]:
    topics = sorted({shard.topic for shard in broker.lookup.all_served() if shard.has_native_keys})
    return [
        f"topic {topic} gets keys from Pulsar's clients and from native ones, which choose different partitions, so a "
        "key that both publish loses its order: give native producers a key_hash, or use one kind of client"
        for topic in topics
        if (record := broker.topics.known_layout(topic)) is not None and record.has_pulsar_keys
    ][:NOTICES_MAX]
