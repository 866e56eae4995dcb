"""An hour of 1,000 random splits and merges at 5,000 messages/s, with a broker killed each minute.

Without FULL_SIZE it lasts five minutes. Messages are judged as they arrive, because the `History` of 18 million would
not fit into memory. The first broker is never killed, so its memory shows what all the cuts have left.
"""

import asyncio
import time
from array import array
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest
from cluster.cuts import Operator, records_bytes
from cluster.hand_offs import moved, owners
from cluster.harness import Cluster, pass_time, until
from cluster.load import DRAIN_S, REDELIVERY_S

from magnetar.client import EARLIEST, Message, Producer, QueueConsumer, StreamConsumer, connect
from magnetar.native.parts import CACHE_BYTES_MAX
from testing.full_size import sized

TOPIC = "busy"
MINUTES = sized(5, 60)
CUTS = 1_000 * MINUTES // 60
CUT_EVERY_S = 60 * MINUTES / CUTS
SETTLED_CUTS = max(CUTS // 5, 40)
"""By then the topic's record has its full list of recent cuts."""
SHARDS_MAX = 6
MESSAGES_PER_S = 5_000
TICK_S = 0.1
KEYS = 101
TIMEOUT_S = 90.0
KILLED_WITHIN_S = 0.1
"""After the request for a cut was sent."""
GROWTH_MAX = 1.05
"""The broker's tables of closed handles and its caches of encoded fields grow by about 2 KB per cut, until they reach
their limits."""


@dataclass
class Subscription:
    """What its consumers have received. `ids`: shard and offset of each message in one number, 0 = not received."""

    name: str
    is_ordered: bool
    ids: array[int] = field(default_factory=lambda: array("Q"))
    next_of_key: list[int] = field(default_factory=lambda: list(range(KEYS)))
    received: int = 0
    redelivered: int = 0

    def judge(self, messages: list[Message], *, may_repeat: bool) -> None:
        for message in messages:
            number, batch = int(message.payload), message.batch
            id = batch.shard << 32 | batch.offsets[message.index] + 1
            if self.ids[number]:
                assert self.ids[number] == id, f"{self.name}: message {number} is stored twice"
                assert may_repeat, f"{self.name}: message {number} came again although no broker was killed"
                self.redelivered += 1
                continue
            if self.is_ordered:
                assert self.next_of_key[number % KEYS] == number, f"{self.name}: message {number} overtook its key"
                self.next_of_key[number % KEYS] += KEYS
            self.ids[number] = id
            self.received += 1


class Traffic:
    """One producer, and two consumers for each of three kinds of subscriptions. An error of a client is raised."""

    def __init__(self) -> None:
        self.subscriptions = [Subscription("stream", True), Subscription("keyed", True), Subscription("queue", False)]
        self.sent = 0
        self.is_sending = True
        self.may_repeat_until = 0.0

    async def publish(self, producer: Producer) -> None:
        began = time.monotonic()
        while self.is_sending:
            numbers = range(self.sent, int((time.monotonic() - began) * MESSAGES_PER_S))
            for subscription in self.subscriptions:
                subscription.ids.extend([0] * len(numbers))
            for number in numbers:
                producer.send_nowait(b"%100d" % number, key=str(number % KEYS))
            self.sent += len(numbers)
            await asyncio.sleep(TICK_S)
        await producer.flush()

    async def consume(self, consumer: StreamConsumer | QueueConsumer, subscription: Subscription) -> None:
        async with consumer:
            while self.is_sending or subscription.received < self.sent:
                messages = await consumer.receive_batch(timeout=1.0)
                subscription.judge(messages, may_repeat=time.monotonic() < self.may_repeat_until)
                if isinstance(consumer, StreamConsumer):
                    messages = list({message.batch.shard: message for message in messages}.values())
                for message in messages:
                    consumer.ack(message)


class Hour:
    """Cuts on a schedule, and kills during some of them."""

    def __init__(self, cluster: Cluster, operator: Operator, traffic: Traffic) -> None:
        self.cluster, self.operator, self.traffic = cluster, operator, traffic
        self.kills: Counter[str] = Counter()
        self._began = time.monotonic()

    def step(self) -> None:
        """Makes the next cut when it is due. The kill of each minute comes in its middle."""
        made = len(self.operator.paused_s)
        pass_time(max(0.0, self._began + made * CUT_EVERY_S - time.monotonic()))
        if self.kills.total() + 0.5 < made * MINUTES / CUTS:
            self._cut_and_kill()
        else:
            self._cut()

    def merge_all(self) -> None:
        while len(self.operator.shards) > 1:
            self.operator.merge()

    def _cut(self) -> None:
        operator = self.operator
        if operator.rng.randrange(1, SHARDS_MAX) >= len(operator.shards):
            operator.split()
        else:
            operator.merge()

    def _cut_and_kill(self) -> None:
        """The victim has as many open shards as possible. It starts again when the others have them."""
        owners = self.operator.owners()
        victim = max(self.cluster.brokers[1:], key=owners.count)
        self.traffic.may_repeat_until = float("inf")
        with ThreadPoolExecutor(1) as thread:
            cutting = thread.submit(self._cut)
            pass_time(self.operator.rng.uniform(0.0, KILLED_WITHIN_S))
            when = "after a cut" if cutting.done() else "during a cut"
            self.cluster.kill(victim)
            cutting.result()
        self.kills[f"{when}, {'with' if victim in owners else 'without'} open shards"] += 1
        until("every shard has a living owner", lambda: {None, victim}.isdisjoint(self.operator.owners()))
        self.cluster.restart(victim)
        self.traffic.may_repeat_until = time.monotonic() + REDELIVERY_S

    async def sizes(self) -> dict[str, int]:
        """In bytes."""
        records = await records_bytes(self.cluster)
        return {"records": records, "memory": psutil.Process(self.cluster.pid("broker0")).memory_info().rss}


async def fill_cache_of_parts(cluster: Cluster) -> None:
    """How soon the traffic would fill this cache of the first broker depends on the shards that it happens to get."""
    topic, count = "filler", int(MESSAGES_PER_S * TICK_S)
    with cluster.connect(TIMEOUT_S) as admin:
        admin.admin.topics.create(topic)
        await moved(cluster.address("broker0"), list(owners(admin, topic)), "broker0")
    async with connect(cluster.servers, timeout=TIMEOUT_S) as client:
        queue = client.queue_consumer(topic, subscription="queue", prefetch=count // 2)  # It gets parts of batches.
        async with queue, client.producer(topic) as producer:
            for _ in range(CACHE_BYTES_MAX // (100 * count)):
                await producer.send_many([b"%100d" % number for number in range(count)], map(str, range(count)))
                left = count
                while left:
                    for message in await queue.receive_batch(timeout=TIMEOUT_S):
                        queue.ack(message)
                        left -= 1
        await client.admin.topics.delete(topic)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, brokers=3, settings={"broker": {"trim_interval_s": 1}}) as cluster:
        yield cluster


@pytest.mark.long
@pytest.mark.full_size
@pytest.mark.timeout(120 * MINUTES)
async def test_cuts_and_kills_lose_nothing_and_leave_nothing_behind(cluster: Cluster) -> None:
    await fill_cache_of_parts(cluster)
    traffic = Traffic()
    stream, keyed, queue = traffic.subscriptions
    with cluster.connect(TIMEOUT_S) as admin:
        admin.admin.topics.create(TOPIC)
        admin.admin.topics.policy(TOPIC, retention=0)  # The default would keep the sealed shards for a week.
        hour = Hour(cluster, Operator.of(admin, TOPIC), traffic)
        async with (
            connect(cluster.servers, timeout=TIMEOUT_S) as client,
            client.producer(TOPIC, name="steady") as producer,
            asyncio.timeout(None) as limit,
            asyncio.TaskGroup() as work,
        ):
            for _ in range(2):
                consumer = client.stream_consumer(TOPIC, subscription=stream.name, start=EARLIEST)
                work.create_task(traffic.consume(consumer, stream))
                for one in (keyed, queue):
                    worker = client.queue_consumer(
                        TOPIC, subscription=one.name, key_ordered=one.is_ordered, start=EARLIEST
                    )
                    work.create_task(traffic.consume(worker, one))
            work.create_task(traffic.publish(producer))
            sizes = []
            for cuts in (SETTLED_CUTS, CUTS):
                while len(hour.operator.paused_s) < cuts:
                    await asyncio.to_thread(hour.step)
                await asyncio.to_thread(hour.merge_all)
                sizes.append(await hour.sizes())
            traffic.is_sending = False
            limit.reschedule(asyncio.get_running_loop().time() + DRAIN_S)  # A lost message is waited for in vain.

    before, after = sizes
    print(f"{len(hour.operator.paused_s)} cuts, {traffic.sent:,} messages, kills: {dict(hour.kills)}")
    print("redelivered:", {one.name: one.redelivered for one in traffic.subscriptions}, f"bytes: {before} to {after}")
    assert hour.kills.total() == MINUTES
    assert stream.received == traffic.sent
    same_ids = stream.ids == keyed.ids == queue.ids  # pytest would print their difference.
    assert same_ids, "subscriptions got a message under different ids"
    assert {name: size for name, size in after.items() if size > GROWTH_MAX * before[name]} == {}
