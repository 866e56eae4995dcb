"""Workers with some jobs that always fail or that kill the worker. Each such job must become a dead letter once."""

import random
from collections import Counter
from typing import Any

from simulation.backlogs import counted
from simulation.oracle import Oracle
from simulation.world import World

from magnetar.client import EARLIEST, LATEST, Backoff, DeadLetter, Message, QueueConsumer
from magnetar.client._core.dead_letters import DELIVERIES, REASON, UNSEEN_AFTER_MIN
from magnetar.client._fetcher.dead_letter_producer import LOST
from magnetar.client.client import Client
from magnetar.client.consumer import topic_consumer_of

JOBS = "public/default/jobs"
DEAD = f"{JOBS}.work.dead"
SHARE = 0.3
"""Of the seeds that have them."""
WORKERS = 2
FAILING = 0.4
"""Of the jobs."""
KILLING = 0.25
"""Of those."""
AGAIN_S = 3.0
"""After which a message comes again whose dead letter was not stored."""
RECEIVE_S = 1.0
LOST_S = 3.0
"""After which a broker gives the messages of a killed consumer to others."""
AT_ONCE = 10


class Jobs:
    """after       deliveries after which a job is given up
    published   payloads of confirmed ones
    done        those that a worker has acknowledged
    """

    def __init__(self, rng: random.Random) -> None:
        self.after = rng.choice([1, 2, 4])
        self.key_ordered = rng.random() < 0.5
        self.published: list[bytes] = []
        self.done: set[bytes] = set()

    def consumer(self, client: Client) -> QueueConsumer:
        queue = client.queue_consumer(
            JOBS,
            subscription="work",
            start=EARLIEST,
            key_ordered=self.key_ordered,
            redelivery=Backoff(0.1, 1),
            dead_letter=DeadLetter(self.after),
        )
        return hasten(queue)

    def response(self, queue: QueueConsumer, message: Message) -> None:
        if message.payload.startswith(b"bad"):
            queue.nack(message)
        else:
            self.done.add(message.payload)
            queue.ack(message)


def hasten(queue: QueueConsumer) -> QueueConsumer:
    """A message whose dead letter was not stored comes again within a run."""
    letters = topic_consumer_of(queue).letters
    assert letters is not None
    letters._delay_s = AGAIN_S
    return queue


def check_attempts(oracle: Oracle, letter: Message, after: int, *, may_fail: bool) -> None:
    """It had all its attempts. If its handler never fails, it was lost with its consumers, or they stood still."""
    deliveries, reason = int(letter.properties[DELIVERIES]), letter.properties[REASON]
    if deliveries < (max(after, UNSEEN_AFTER_MIN) if reason == LOST else after):
        oracle.fail(f"dead letters: given up after {deliveries} of {after} deliveries: {letter.payload!r} {reason}")
    if not may_fail and reason not in (LOST, "it was not acknowledged in time"):
        oracle.fail(f"dead letters: a job that never fails was given up: {letter.payload!r} {reason}")


def _kind(number: int) -> str:
    chance = random.Random(number).random()
    if chance >= FAILING:
        return "good"
    return "bad-kills" if chance < FAILING * KILLING else "bad"


class Ordering:
    """Publishes jobs, each once: it numbers them."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, jobs: Jobs) -> None:
        self._actor = actor
        self._jobs = jobs

    async def live(self, client: Client) -> None:
        rng = self._actor.rng
        if not self._actor.take():
            return
        async with client.producer(JOBS, name="orders") as producer:
            while self._actor.take():
                number = len(self._jobs.published)
                payload = f"{_kind(number)}:{number}".encode()
                await producer.send(payload, key=f"k{number % 5}", sequence=number)
                self._jobs.published.append(payload)
                if rng.random() < 0.05:
                    return
                await self._actor.pause()


class Working:
    """Works on jobs, until its process is killed."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, jobs: Jobs) -> None:
        self._actor = actor
        self._jobs = jobs

    async def live(self, client: Client) -> None:
        if not self._actor.take():
            return
        async with self._jobs.consumer(client) as queue:
            while self._actor.take():
                for message in await queue.receive_batch(AT_ONCE, timeout=RECEIVE_S):
                    if message.payload.startswith(b"bad-kills"):
                        await self._actor.die()
                    self._jobs.response(queue, message)
                if self._actor.rng.random() < 0.05:
                    return
                await self._actor.pause()


async def lose_twice(world: World, jobs: Jobs) -> None:
    """Two processes end with all jobs in their hands, which may have killed them: see `suspects.py`."""
    for name in ("victim0", "victim1"):
        process = world.client_process(name)
        await world.spawn(process, _receive_some(world.client(process), jobs, name), name)
        world.kill_client(name)


async def _receive_some(client: Client, jobs: Jobs, name: str) -> None:
    """Nothing is closed: the process is killed."""
    await client.__aenter__()
    async with client.producer(JOBS) as producer:
        await producer.send_many([f"good:{name}:{number}".encode() for number in range(AT_ONCE)])
    queue = await jobs.consumer(client).__aenter__()
    while await queue.receive_batch(AT_ONCE, timeout=LOST_S):
        pass


async def check_dead_letters(client: Client, oracle: Oracle, jobs: Jobs) -> None:
    """Finish all jobs. Then each one that always fails is in the dead letter topic, once; and once more after a seek,
    which makes all messages new."""
    await _finish(client, jobs)
    await _check_stored(client, oracle, jobs, 1)
    await client.admin.subscriptions.seek(JOBS, "work", EARLIEST)
    await _finish(client, jobs)
    await _check_stored(client, oracle, jobs, 2)


async def _finish(client: Client, jobs: Jobs) -> None:
    async with jobs.consumer(client) as queue:
        while True:
            messages = await queue.receive_batch(AT_ONCE, timeout=RECEIVE_S)
            for message in messages:
                jobs.response(queue, message)
            if not messages and not (await counted(client, JOBS, "work")).backlog_messages:
                break


async def _check_stored(client: Client, oracle: Oracle, jobs: Jobs, times: int) -> None:
    async with client.reader(DEAD, start=EARLIEST, stop=LATEST) as reader:
        letters = [message async for message in reader]
    for letter in letters:
        check_attempts(oracle, letter, jobs.after, may_fail=letter.payload.startswith(b"bad"))
    found = Counter(letter.payload for letter in letters)
    if unseen := sorted(set(jobs.published) - jobs.done - found.keys()):
        oracle.fail(f"dead letters: lost, neither done nor given up: {unseen}")
    if often := [payload for payload, count in found.items() if count > times]:
        oracle.fail(f"dead letters: stored more than {times} times: {often}")
    if lost := [payload for payload in jobs.published if payload.startswith(b"bad") and found[payload] < times]:
        oracle.fail(f"dead letters: lost, of {times} times: {lost}")
