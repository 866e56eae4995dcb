"""Workers that call `queue.run`, with handlers that fail, hang, take long, are cancelled or kill their process.

An operator redrives dead letters, skips messages, and in some seeds seeks. At the end the handlers stop failing, and
all dead letters are redriven.

1. Each message of the topic was handled, became a dead letter, or was skipped.
2. Without a seek, a message becomes a dead letter at most once, and only after all its attempts.
3. A dead letter is redriven once, and only the subscription in which it failed receives it.
4. In key-ordered mode, a message is first handled only after all earlier messages of its key were handled, became dead
   letters or were skipped. A worker never handles two messages of a key at once, nor more messages than its
   concurrency.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

from simulation.backlogs import counted
from simulation.dead_letters import check_attempts, hasten
from simulation.entropy import EPOCH_S
from simulation.oracle import Oracle

from magnetar.client import EARLIEST, LATEST, Backoff, DeadLetter, Message, MessageId, QueueConsumer
from magnetar.client._core.dead_letters import ID, TIME
from magnetar.client.client import Client

TOPIC = "public/default/chores"
WORK, BYSTANDER, HOLD = "work", "bystander", "hold"
DEAD = f"{TOPIC}.{WORK}.dead"
SHARE = 0.25
"""Of the seeds that have it."""
WORKERS = 2
KEYS = 4
KINDS = {"good": 10, "flaky": 3, "slow": 2, "fails": 2, "hangs": 1, "cancelled": 1, "kills": 1}
"""What the handler does with a job, and how often such a job is published."""
ACK_TIMEOUT_S = 1.0
STOPPED = 0.15
"""Share of its pauses after which a worker is stopped."""
LOOK_S = 0.5
ROUNDING_S = 0.001
"""Of the time in a dead letter."""


class Chores:
    """What workers and the operator did. `_begun`, `_ended`: when first, by the id of a message as text."""

    def __init__(self, rng: random.Random, oracle: Oracle) -> None:
        self._oracle = oracle
        self._after = rng.choice([1, 2, 4])
        self._key_ordered = rng.random() < 0.6
        self.is_sought = rng.random() < 0.3
        self.published: list[tuple[bytes, MessageId]] = []
        self._begun: dict[str, float] = {}
        self._ended: dict[str, float] = {}
        self._is_corrected = False

    async def prepare(self, client: Client) -> None:
        await client.admin.topics.create(TOPIC)
        await client.admin.topics.policy(TOPIC, retention="3650d")  # Only WORK holds the redriven messages.
        for name in (WORK, BYSTANDER, HOLD):
            await client.admin.subscriptions.create(TOPIC, name, type="queue", start=EARLIEST)
        async with self.consumer(client):  # It creates the dead letter topic.
            await client.admin.subscriptions.create(DEAD, HOLD, type="queue", start=EARLIEST)

    def consumer(self, client: Client) -> QueueConsumer:
        queue = client.queue_consumer(
            TOPIC,
            subscription=WORK,
            key_ordered=self._key_ordered,
            redelivery=Backoff(0.1, 1),
            dead_letter=DeadLetter(self._after),
            ack_timeout=ACK_TIMEOUT_S,
        )
        return hasten(queue)

    def ends(self, id: MessageId) -> None:
        """The message was handled, or is being skipped."""
        self._ended.setdefault(str(id), self._oracle.now())

    async def run(self, queue: QueueConsumer, concurrency: int, grace_s: float, die: Callable[[], Any]) -> None:
        """One worker, until its consumer is stopped."""
        running: list[Message] = []

        async def handle(message: Message) -> None:
            if len(running) >= concurrency:
                self._oracle.fail(f"worker: it handles more than {concurrency} messages at once")
            if self._key_ordered and any(other.key == message.key for other in running):
                self._oracle.fail(f"key order: a worker handles two messages of a key at once: {message.id}")
            self._begun.setdefault(str(message.id), self._oracle.now())
            running.append(message)
            try:
                await _work(message, die, is_corrected=self._is_corrected)
            finally:
                running.remove(message)
            self.ends(message.id)

        await queue.run(handle, concurrency=concurrency, grace=grace_s, stop_on=())

    async def check(self, client: Client) -> None:
        """When faults have ended. See the module."""
        await self._finish(client)
        self._is_corrected = True
        await client.admin.topics.redrive(DEAD)
        await self._finish(client)
        stored, letters = await _read(client, TOPIC), await _read(client, DEAD)
        self._check_letters(letters)
        for letter in letters:
            copied = datetime.fromisoformat(letter.properties[TIME]).timestamp() - EPOCH_S - ROUNDING_S
            self._ended[letter.properties[ID]] = min(copied, self._ended.get(letter.properties[ID], math.inf))
        if lost := [(str(one.id), one.payload) for one in stored if str(one.id) not in self._ended]:
            self._oracle.fail(f"worker: neither handled, nor a dead letter, nor skipped: {lost}")
        await self._check_redriven(client, stored, letters)
        if self._key_ordered:
            self._check_order(stored)

    async def _finish(self, client: Client) -> None:
        async with self.consumer(client) as queue:
            working = asyncio.create_task(self.run(queue, KEYS * 2, 0.0, partial(_fail, "it would have died")))
            while not working.done() and (await counted(client, TOPIC, WORK)).backlog_messages:
                await asyncio.wait({working}, timeout=LOOK_S)
            queue.stop()
            await working

    def _check_letters(self, letters: list[Message]) -> None:
        copies = Counter(letter.properties[ID] for letter in letters)
        if not self.is_sought and (twice := [id for id, count in copies.items() if count > 1]):
            self._oracle.fail(f"dead letters: stored more than once: {twice}")
        for letter in letters:
            check_attempts(self._oracle, letter, self._after, may_fail=not letter.payload.startswith(b"good"))

    async def _check_redriven(self, client: Client, stored: list[Message], letters: list[Message]) -> None:
        found = Counter(message.payload for message in stored)
        jobs = found.keys() | {payload for payload, _ in self.published}
        expected = Counter(jobs) + Counter(letter.payload for letter in letters)
        if found != expected:
            self._oracle.fail(f"redrive: missing {dict(expected - found)}, too often {dict(found - expected)}")
        seen: dict[str, bytes] = {}
        async with client.queue_consumer(TOPIC, subscription=BYSTANDER, prefetch=1000) as queue:
            while (await counted(client, TOPIC, BYSTANDER)).backlog_messages:
                for message in await queue.receive_batch(1000, timeout=LOOK_S):
                    seen[str(message.id)] = message.payload
                    queue.ack(message)
        if sorted(seen.values()) != sorted(jobs):
            self._oracle.fail(f"redrive: another subscription did not get each job once: {sorted(seen.values())}")

    def _check_order(self, stored: list[Message]) -> None:
        """`stored`: those of a key in their order."""
        last_end: dict[object, tuple[float, str]] = {}
        for message in stored:
            id, (ended, earlier) = str(message.id), last_end.get(message.key, (0.0, ""))
            if self._begun.get(id, math.inf) < ended:
                self._oracle.fail(f"key order: {id} began at {self._begun[id]}, and {earlier} ended at {ended}")
            last_end[message.key] = max((ended, earlier), (self._ended[id], id))


async def _work(message: Message, die: Callable[[], Any], *, is_corrected: bool) -> None:
    match "good" if is_corrected else message.payload.partition(b":")[0].decode():
        case "flaky" if message.redelivery_count == 0:
            await _fail("at the first attempt")
        case "fails":
            await _fail("always")
        case "slow":
            message.extend(3 * ACK_TIMEOUT_S)
            await asyncio.sleep(1.5 * ACK_TIMEOUT_S)
        case "hangs":
            await asyncio.Event().wait()
        case "cancelled":
            raise asyncio.CancelledError
        case "kills":
            await die()
        case _:
            await asyncio.sleep(0.01)


async def _fail(words: str) -> None:
    raise ValueError(words)


async def _read(client: Client, topic: str) -> list[Message]:
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [message async for message in reader]


class _Role:
    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, chores: Chores) -> None:
        self._actor = actor
        self._chores = chores


class Assigning(_Role):
    """Publishes jobs, some at once. Each is stored once: it numbers them."""

    async def live(self, client: Client) -> None:
        published = self._chores.published
        if not self._actor.take():
            return
        async with client.producer(TOPIC, name="assigning") as producer:
            while self._actor.take():
                numbers = range(len(published), len(published) + self._actor.rng.randint(1, 3))
                jobs = [(f"{_kind(self._actor.world.seed, number)}:{number}".encode(), number) for number in numbers]
                sent = [(job, producer.send_nowait(job, key=f"k{n % KEYS}", sequence=n)) for job, n in jobs]
                for job, receipt in sent:
                    published.append((job, await receipt))
                await self._actor.pause()


def _kind(seed: int, number: int) -> str:
    """The same when the job is sent again."""
    return random.Random(f"job {seed} {number}").choices(list(KINDS), list(KINDS.values()))[0]


class Running(_Role):
    """A worker that is stopped at times, while its handlers run."""

    async def live(self, client: Client) -> None:
        actor, rng = self._actor, self._actor.rng
        if not actor.take():
            return
        async with self._chores.consumer(client) as queue:
            run = self._chores.run(queue, rng.choice([1, 2, 8]), rng.choice([0.0, 0.3, 5.0]), actor.die)
            working = asyncio.create_task(run)
            while not working.done() and actor.take() and rng.random() >= STOPPED:
                await actor.pause()
            queue.stop()
            await working


class Operating(_Role):
    """Redrives, also only a part or not to the end; skips, peeks, asks why; and seeks, in some seeds."""

    async def live(self, client: Client) -> None:
        actor, rng, chores = self._actor, self._actor.rng, self._chores
        subscriptions, roll = client.admin.subscriptions, rng.random()
        if not actor.take():
            return
        if roll < 0.5:
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.choice([0.05, 0.2, 10.0]) * rng.random()):
                    await client.admin.topics.redrive(DEAD, count=rng.choice([None, 1, 3]))
        elif roll < 0.75:
            if known := [id for _, id in chores.published[-5:] if id.offset is not None]:
                chores.ends(id := rng.choice(known))
                await subscriptions.skip(TOPIC, WORK, id=id)
        elif roll < 0.85 and chores.is_sought:
            await subscriptions.seek(TOPIC, WORK, EARLIEST)
        else:
            await subscriptions.peek(TOPIC, WORK)
            await subscriptions.explain(TOPIC, WORK)
