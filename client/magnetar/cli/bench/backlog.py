"""A backlog: messages that are published before the measurement, and consumers that read it to its end."""

import asyncio
import enum
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.bench.payloads import Payloads, generated
from magnetar.cli.bench.topics import new_topics

if TYPE_CHECKING:
    from magnetar.client import Client, Producer, QueueConsumer, StreamConsumer

    Consumer = StreamConsumer | QueueConsumer

HOLDER = "holder"
"""The name of a subscription that acknowledges nothing, so that retention deletes no message."""
GROUP_BYTES = 256 << 10
GROUP_MESSAGES_MAX = 2000
GROUPS_IN_FLIGHT = 8
STREAM_ACK_EVERY = 1000


class Form(enum.StrEnum):
    batches = "batches"
    messages = "messages"


FormOption = Annotated[Form, typer.Option(help="Receive whole batches, or one object per message.")]


@dataclass(frozen=True, slots=True)
class Backlog:
    """Messages of equal size in one topic."""

    topic: str
    messages: int
    size: int


@asynccontextmanager
async def new_backlog(client: Client, size: int, total_bytes: int) -> AsyncIterator[Backlog]:
    """Provides a topic prefilled with this many payload bytes, and deletes the topic afterwards."""
    from magnetar.client import EARLIEST

    group = group_of(size)
    groups = max(1, -(-total_bytes // (max(1, size) * group)))
    payloads = generated(size, 0, group)
    async with new_topics(client) as [topic]:
        await client.admin.subscriptions.create(topic, HOLDER, start=EARLIEST)
        async with client.producer(topic) as producer:
            await fill([producer], payloads, groups)
        yield Backlog(topic, groups * group, size)


def group_of(size: int) -> int:
    """Returns how many messages of this size are sent together."""
    return max(1, min(GROUP_MESSAGES_MAX, GROUP_BYTES // max(1, size)))


async def fill(producers: Sequence[Producer], payloads: Payloads, groups: int) -> None:
    """Publishes this many groups as fast as possible, using the producers round-robin."""
    left = iter(range(groups))

    async def publish() -> None:
        for number in left:
            group = payloads.next()
            await producers[number % len(producers)].send_many(group.payloads, keys=group.keys)

    async with asyncio.TaskGroup() as publishers:
        for _ in range(GROUPS_IN_FLIGHT):
            publishers.create_task(publish())


class Left:
    """Counts the messages that one or several consumers together still have to receive."""

    def __init__(self, messages: int) -> None:
        self._messages = messages
        self.none = asyncio.Event()

    def take(self, messages: int) -> None:
        self._messages -= messages
        if self._messages <= 0:
            self.none.set()


async def drain(consumer: Consumer, form: Form, left: Left, *, individually: bool) -> None:
    """Receives and acknowledges messages until none are left. `individually` acknowledges each message separately."""
    from magnetar.client._tooling.consumers import batches_until_outage

    if form is Form.batches:
        async for batch in batches_until_outage(consumer):
            consumer.ack(batch)
            left.take(len(batch.payloads))
            if left.none.is_set():
                return
    every = 1 if individually else STREAM_ACK_EVERY
    taken = 0
    async for message in consumer:
        taken += 1
        if taken % every == 0:
            consumer.ack(message)
        left.take(1)
        if left.none.is_set():
            consumer.ack(message)
            return


async def drain_together(consumers: list[Consumer], form: Form, left: Left, *, individually: bool) -> None:
    """Consumes one subscription with several consumers, and cancels any still waiting when no message is left."""
    tasks = [asyncio.create_task(drain(one, form, left, individually=individually)) for one in consumers]
    ended = asyncio.create_task(left.none.wait())
    try:
        done, _ = await asyncio.wait({ended, *tasks}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in (ended, *tasks):
            task.cancel()
        await asyncio.gather(ended, *tasks, return_exceptions=True)
    for task in done:
        task.result()
