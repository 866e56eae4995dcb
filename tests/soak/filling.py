"""Fills the bookies before the run, so that its faults meet a cluster with data, and checks that data at the end."""

import asyncio
from collections.abc import Iterator
from random import Random

from soak.trial import Trial

from magnetar.client import EARLIEST, LATEST

MESSAGE_BYTES = 64 << 10
MESSAGES_PER_TOPIC = 4096
"""A larger topic would get larger segments."""
MESSAGES_PER_SEND = 8
RETENTION_S = 30 * 24 * 3600


def _topics(gigabytes: float) -> Iterator[tuple[str, int]]:
    total = int(gigabytes * 1e9) // MESSAGE_BYTES
    for number, first in enumerate(range(0, total, MESSAGES_PER_TOPIC)):
        yield f"filled{number}", min(MESSAGES_PER_TOPIC, total - first)


def _payload(topic: str, number: int) -> bytes:
    return Random(f"{topic} {number}").randbytes(MESSAGE_BYTES)


async def fill(trial: Trial, gigabytes: float) -> None:
    async def write(topic: str, count: int) -> None:
        await trial.admin.topics.create(topic, partitions=1)
        await trial.admin.topics.policy(topic, retention=RETENTION_S)
        async with trial.client.producer(topic) as producer:
            for first in range(0, count, MESSAGES_PER_SEND):
                numbers = range(first, min(count, first + MESSAGES_PER_SEND))
                await producer.send_many([_payload(topic, number) for number in numbers])

    await asyncio.gather(*(write(topic, count) for topic, count in _topics(gigabytes)))
    held = [f"{one.id} {one.bytes / 1e9:.2f} GB in {one.ledgers:,} ledgers" for one in await trial.admin.bookies.list()]
    trial.say(f"filled: {', '.join(held)}")


async def verify(trial: Trial, gigabytes: float) -> None:
    for topic, count in _topics(gigabytes):
        found = 0
        async with trial.client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
            async for message in reader:
                assert message.payload == _payload(topic, found), f"message {found} of {topic} differs"
                found += 1
        assert found == count, f"{topic} has {found} of its {count} messages"
