"""Compares large payloads by their checksums, because pytest would take minutes to show how they differ."""

import zlib

from magnetar.client import LATEST
from testing.broker_world import TOPIC, eventually


def sums(*payloads):
    return [(len(payload), zlib.crc32(payload)) for payload in payloads]


async def stored(client, topic=TOPIC):
    async with client.reader(topic, stop=LATEST) as reader:
        return [sums(message.payload)[0] async for message in reader]


async def send(client, *payloads, topic=TOPIC, **options):
    async with client.producer(topic) as producer:
        return [await producer.send(payload, **options) for payload in payloads]


async def until_limit(broker, size_bytes, topic=TOPIC):
    """Waits until the broker's watch has reported a changed policy."""
    await broker.topics.get(topic)
    await eventually(lambda: broker.sizes.of(broker.topics.known_layout(topic)) == size_bytes)


async def set_limit(world, size_bytes):
    await world.policy(max_message_bytes=size_bytes)
    await until_limit(world.broker, size_bytes or 5 << 20)
