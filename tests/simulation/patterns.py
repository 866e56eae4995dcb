"""A consumer group reads a topic pattern while new matching topics appear. It must get all their messages."""

from contextlib import suppress
from typing import Any

from simulation.oracle import Oracle

from magnetar.client import LATEST, AlreadyExists, Message, QueueConsumer
from magnetar.client.client import Client

PATTERN = "public/default/appeared-*"
GROUP = "group"
SHARE = 0.3
"""Of the seeds that have it."""
MEMBERS = 2
EACH = 4
"""Messages of a topic."""
RECEIVE_S = 1.0
QUIET_S = 5.0
"""Without a message: then the group has got all there is."""


class Appearing:
    """`sent`: payloads of confirmed messages. `received`: by any member."""

    def __init__(self) -> None:
        self.topics = 0
        self.sent: list[bytes] = []
        self.received: set[bytes] = set()

    def consumer(self, client: Client) -> QueueConsumer:
        """It says that topics begin at the end. Those that are newer than the group do not."""
        return client.queue_consumer(PATTERN, subscription=GROUP, start=LATEST)

    def topic(self, number: int) -> str:
        return PATTERN.replace("*", str(number))

    async def take(self, queue: QueueConsumer) -> list[Message]:
        messages = await queue.receive_batch(10, timeout=RECEIVE_S)
        for message in messages:
            self.received.add(message.payload)
            queue.ack(message)
        return messages


class Founding:
    """Publishes to new topics, which so appear. The group begins with the first one."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, appearing: Appearing) -> None:
        self._actor = actor
        self._appearing = appearing

    async def live(self, client: Client) -> None:
        appearing = self._appearing
        if not appearing.topics:
            with suppress(AlreadyExists):  # By an earlier life.
                await client.admin.topics.create(appearing.topic(0))
            with suppress(AlreadyExists):
                await client.admin.subscriptions.create(appearing.topic(0), GROUP, type="queue", start=LATEST)
        while self._actor.take():
            appearing.topics += 1
            number = appearing.topics
            async with client.producer(appearing.topic(number)) as producer:
                for at in range(EACH):
                    payload = b"%d:%d" % (number, at)
                    await producer.send(payload)
                    appearing.sent.append(payload)
            await self._actor.pause()


class Belonging:
    """A member of the group, until its process is killed."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, appearing: Appearing) -> None:
        self._actor = actor
        self._appearing = appearing

    async def live(self, client: Client) -> None:
        if not self._appearing.topics or not self._actor.take():
            return
        async with self._appearing.consumer(client) as queue:
            while self._actor.take():
                await self._appearing.take(queue)
                if self._actor.rng.random() < 0.1:
                    return
                await self._actor.pause()


async def check_appeared(client: Client, oracle: Oracle, appearing: Appearing) -> None:
    async with appearing.consumer(client) as queue:
        quiet_since = oracle.now()
        while oracle.now() - quiet_since < QUIET_S:
            if await appearing.take(queue):
                quiet_since = oracle.now()
    if lost := [payload for payload in appearing.sent if payload not in appearing.received]:
        oracle.fail(f"patterns: the group never got {lost}")
