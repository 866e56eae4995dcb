"""Messages that are stored before a test begins, so that the bookies are not empty, and read again at its end."""

import asyncio
from collections.abc import Iterator
from random import Random

from cluster.harness import Cluster

from magnetar.client import LATEST, Client, connect

RETENTION_S = 30 * 24 * 3600
SHAPES = [(64 << 10, 4, 0.9), (1 << 10, 40, 0.1)]
"""The bytes of a message, the number of topics, and their share of the data. Each message is an entry of its own."""


def _topics(size_bytes: int) -> Iterator[tuple[str, int, int]]:
    """Yields the name of each topic, the size of its messages, and their number."""
    for message_bytes, topics, share in SHAPES:
        for number in range(topics):
            yield f"stock-{message_bytes}-{number}", message_bytes, int(size_bytes * share / topics / message_bytes)


def _payloads(topic: str, message_bytes: int, count: int) -> Iterator[bytes]:
    rng = Random(topic)
    return (rng.randbytes(message_bytes) for _ in range(count))


async def _write(client: Client, topic: str, message_bytes: int, count: int) -> None:
    await client.admin.topics.create(topic)
    await client.admin.topics.policy(topic, retention=RETENTION_S)
    async with client.producer(topic) as producer:
        for payload in _payloads(topic, message_bytes, count):
            await producer.send(payload)


async def store(cluster: Cluster, size_bytes: int) -> None:
    async with connect(cluster.servers) as client:
        await asyncio.gather(*(_write(client, *topic) for topic in _topics(size_bytes)))


async def check(cluster: Cluster, size_bytes: int) -> None:
    async with connect(cluster.servers) as client:
        for topic, message_bytes, count in _topics(size_bytes):
            expected = _payloads(topic, message_bytes, count)
            async with client.reader(topic, stop=LATEST) as reader:
                async for message in reader:
                    assert message.payload == next(expected, None), f"message {message.id} of {topic} differs"
            assert next(expected, None) is None, f"{topic} has lost its last messages"
