"""Pauses and limits as Python consumers experience them. Times have lower bounds only, which hold on any machine."""

import asyncio
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from time import monotonic

import pytest

from magnetar.broker.stats.subscription_rates import SubscriptionRates
from magnetar.client import EARLIEST, DeadLetter, OperationRefused, connect, sync
from magnetar.client._consumer.topic_consumer import TopicConsumer
from magnetar.client.consumer import core_of
from magnetar.node.rpc import unavailable
from testing.broker_world import PATIENCE_S, eventually

JOBS = ("jobs", "workers")
KEYS = 7
ORDERS = pytest.mark.parametrize("key_ordered", [False, True])


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        yield client


async def fill(client, count, shards=1, topic="jobs", kind="queue", keys=KEYS, **limits):
    await client.admin.topics.create(topic, shards=shards)
    await client.admin.subscriptions.create(topic, "workers", type=kind, start=EARLIEST)
    if limits:
        await client.admin.subscriptions.limit(topic, "workers", **limits)
    await publish(client, range(count), topic, keys)


async def publish(client, numbers, topic="jobs", keys=KEYS):
    async with client.producer(topic) as producer:
        await producer.send_many([b"%d" % n for n in numbers], keys=[f"key {n % keys}" for n in numbers])


class Jobs:
    """A handler that records its calls, and that holds them while `may_end` is clear."""

    def __init__(self, seconds=0.0):
        self.seconds = seconds
        self.started, self.times = [], []
        self.running = self.most = 0
        self.may_end = asyncio.Event()
        self.may_end.set()

    async def __call__(self, message):
        self.started.append(message)
        self.times.append(monotonic())
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            await self.may_end.wait()
            await asyncio.sleep(self.seconds)
        finally:
            self.running -= 1

    async def until(self, count):
        await eventually(lambda: len(self.started) >= count)

    def check_each_once(self, count, *, key_ordered=False):
        assert sorted(int(message.payload) for message in self.started) == list(range(count))
        assert {message.redelivery_count for message in self.started} == {0}
        by_key = defaultdict(list)
        for message in self.started:
            by_key[message.key].append(int(message.payload))
        assert not key_ordered or all(numbers == sorted(numbers) for numbers in by_key.values())

    def check_rate(self, per_s, slack_s=0.5):
        """No period has more starts than the rate allows, apart from the few tokens that brokers and buffers keep."""
        for first, began in enumerate(self.times):
            for last, ended in enumerate(self.times[first:], first):
                assert last - first <= 1 + per_s * (ended - began + slack_s)


@asynccontextmanager
async def working(client, handle, workers=1, concurrency=4, topic="jobs", **options):
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        queues = [client.queue_consumer(topic, subscription="workers", **options) for _ in range(workers)]
        for queue in queues:
            await stack.enter_async_context(queue)
            tasks.create_task(queue.run(handle, concurrency=concurrency, stop_on=()))
        yield queues
        for queue in queues:
            queue.stop()


async def until_held(client, count, topic="jobs"):
    """Waits until consumers hold exactly this many messages."""
    while True:
        described = await client.admin.subscriptions.describe(topic, "workers")
        if sum(shard.unacked_messages for shard in described.shards) == count:
            return
        await asyncio.sleep(0.01)


async def causes(client):
    return [cause.code for cause in await client.admin.subscriptions.explain(*JOBS)]


# --- pauses ---


@ORDERS
async def test_a_pause_starts_no_buffered_job_and_costs_neither_an_attempt_nor_the_order(client, key_ordered):
    await fill(client, 200, shards=2)
    jobs = Jobs()
    jobs.may_end.clear()
    options = {"key_ordered": key_ordered, "prefetch": 100, "dead_letter": DeadLetter(after=1), "ack_timeout": 60}
    async with working(client, jobs, concurrency=3, **options):
        await jobs.until(3)
        await client.admin.subscriptions.pause(*JOBS)
        await until_held(client, 3)
        jobs.may_end.set()
        await publish(client, range(200, 220))
        await until_held(client, 0)
        assert (len(jobs.started), (await causes(client))[0]) == (3, "paused")
        assert await client.admin.subscriptions.resume(*JOBS)
        await jobs.until(220)
    jobs.check_each_once(220, key_ordered=key_ordered)


async def test_a_pause_releases_the_jobs_that_wait_behind_a_running_one_of_their_key(client):
    await fill(client, 10, keys=1)
    jobs = Jobs()
    jobs.may_end.clear()
    async with working(client, jobs, key_ordered=True):
        await until_held(client, 10)
        await client.admin.subscriptions.pause(*JOBS)
        await until_held(client, 1)
        jobs.may_end.set()
        await until_held(client, 0)
        assert len(jobs.started) == 1
        await client.admin.subscriptions.resume(*JOBS)
        await jobs.until(10)
    jobs.check_each_once(10, key_ordered=True)


@pytest.mark.parametrize("kind", ["queue", "stream"])
async def test_a_timed_pause_ends_by_itself_and_holds_for_consumers_that_attach_later(client, kind):
    await fill(client, 3, kind=kind)
    began = monotonic()
    await client.admin.subscriptions.pause(*JOBS, duration=0.4)
    async with getattr(client, f"{kind}_consumer")("jobs", subscription="workers") as consumer:
        assert (await consumer.receive()).payload == b"0"
    assert monotonic() - began >= 0.39
    assert (await client.admin.subscriptions.describe(*JOBS)).paused is None


async def test_a_pause_holds_in_the_shards_of_a_later_split_and_after_a_takeover(cluster, broker, client):
    await fill(client, 0)
    await client.admin.subscriptions.pause(*JOBS)
    await client.admin.topics.split("jobs")
    await publish(client, range(20))
    other = await cluster.start_broker("other")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    jobs = Jobs()
    async with connect(other.address) as client, working(client, jobs):
        while "paused" not in await causes(client) or "new-owner" in await causes(client):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert not jobs.started
        await client.admin.subscriptions.resume(*JOBS)
        await jobs.until(20)


async def test_a_paused_topic_does_not_hold_up_the_other_topics_of_a_consumer(client):
    await fill(client, 5)
    await fill(client, 5, topic="bulk")
    await client.admin.subscriptions.pause(*JOBS)
    jobs = Jobs()
    async with working(client, jobs, topic=["jobs", "bulk"], by_priority=True):
        await jobs.until(5)
    assert {message.topic for message in jobs.started} == {"public/default/bulk"}


async def test_blocking_workers_pause_their_own_subscription_as_a_circuit_breaker(broker, client):
    await fill(client, 100)
    calls, done = [], []

    def work():
        with sync.connect(broker.address) as own, own.queue_consumer("jobs", subscription="workers") as queue:

            def handle(message):
                calls.append(monotonic())
                if monotonic() < calls[0] + 0.3:
                    queue.pause_subscription(0.5)
                    queue.postpone(message, 0)
                    return
                done.append(int(message.payload))
                if len(done) == 100:
                    queue.stop()

            queue.run(handle, concurrency=2, stop_on=())

    await asyncio.to_thread(work)
    assert sorted(done) == list(range(100))
    assert len(calls) <= 100 + 4


async def test_a_worker_does_not_end_the_pause_of_an_operator(client):
    await fill(client, 0)
    paused = (await client.admin.subscriptions.pause(*JOBS)).paused
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        await queue.pause_subscription("1s")
    assert (await client.admin.subscriptions.describe(*JOBS)).paused == paused


async def test_handlers_that_pause_together_share_their_requests(client, monkeypatch):
    for topic in ("jobs-a", "jobs-b"):
        await fill(client, 0, topic=topic)
    requests, send = [], TopicConsumer.pause_subscription
    monkeypatch.setattr(TopicConsumer, "pause_subscription", lambda *both: requests.append(both) or send(*both))
    async with client.queue_consumer("jobs-*", subscription="workers") as queue:
        await queue.pause_subscription("0")
        await asyncio.gather(*(queue.pause_subscription("60") for _ in range(8)))
        assert len(requests) == 2
        shorter = asyncio.create_task(queue.pause_subscription(120))
        await eventually(lambda: len(requests) > 2)
        await asyncio.gather(shorter, *(queue.pause_subscription(hours * 3600) for hours in (2, 1)))
        assert len(requests) == 6
    paused = (await client.admin.subscriptions.describe("jobs-b", "workers")).paused
    assert 7100 < paused.until.timestamp() - time.time() < 7201


@pytest.mark.parametrize("is_resumed", [False, True])
async def test_a_consumer_with_a_pattern_extends_its_pause_to_a_new_topic(client, is_resumed):
    await fill(client, 0, topic="jobs-old")
    jobs = Jobs()
    async with working(client, jobs, topic="jobs-*") as [queue]:
        await queue.pause_subscription("10m")
        if is_resumed:
            await client.admin.subscriptions.resume("jobs-old", "workers")
            await eventually(lambda: not core_of(queue).has_paused)
        await publish(client, range(5), "jobs-new")
        if not is_resumed:
            await eventually(lambda: [one.is_paused for one in core_of(queue).subscription_fetchers] == [True, True])
            assert not jobs.started
            await client.admin.subscriptions.resume("jobs-new", "workers")
        await jobs.until(5)


# --- rates ---


@ORDERS
async def test_the_rate_holds_across_brokers_shards_and_workers(cluster, client, key_ordered):
    await cluster.start_broker("other")
    await fill(client, 120, shards=4, keys=40, rate="100/s")
    jobs = Jobs()
    async with working(client, jobs, workers=3, key_ordered=key_ordered):
        await jobs.until(120)
    assert len({shard.owner for shard in (await client.admin.topics.describe("jobs")).shards}) == 2
    jobs.check_each_once(120, key_ordered=key_ordered)
    jobs.check_rate(100)


async def test_one_message_a_minute_is_one_for_all_shards_and_a_higher_rate_applies_at_once(cluster, client):
    await cluster.start_broker("other")
    await fill(client, 40, shards=4, keys=40, rate="1/min")
    jobs = Jobs()
    async with working(client, jobs, workers=2):
        await jobs.until(1)
        await asyncio.sleep(0.3)
        assert (len(jobs.started), await causes(client)) == (1, ["subscription-rate"])
        await client.admin.subscriptions.limit(*JOBS, rate=500)
        await jobs.until(40)


@ORDERS
@pytest.mark.parametrize("stall", ["handlers", "loop"])
async def test_no_burst_follows_a_stall(broker, client, key_ordered, stall):
    await fill(client, 90, shards=2, rate=60)
    jobs = Jobs()

    async def work():  # In a thread of its own, so that it does not block the broker.
        jobs.may_end = asyncio.Event()
        jobs.may_end.set()
        async with connect(broker.address) as own, working(own, jobs, 3, 2, key_ordered=key_ordered, prefetch=500):
            await jobs.until(30)
            jobs.may_end.clear()
            time.sleep(1) if stall == "loop" else await asyncio.sleep(1)  # noqa: ASYNC251
            jobs.may_end.set()
            await jobs.until(90)

    await asyncio.to_thread(asyncio.run, work())
    jobs.check_each_once(90, key_ordered=key_ordered)
    jobs.check_rate(60)


async def test_a_stream_keeps_to_the_rate_also_within_a_batch(client, broker):
    await fill(client, 40, kind="stream", rate=100)
    await publish(client, range(40, 80))
    began = monotonic()
    async with connect(broker.address) as own, own.stream_consumer("jobs", subscription="workers") as stream:
        assert [int((await stream.receive()).payload) for _ in range(80)] == list(range(80))
    assert monotonic() - began >= 0.68


async def test_the_limit_of_a_namespace_applies_on_top(client):
    await fill(client, 40, rate=1000)
    await client.admin.limits.namespace("public/default", delivery_messages=40)
    jobs, began = Jobs(), monotonic()
    async with working(client, jobs):
        await jobs.until(40)
    assert monotonic() - began >= 0.45


async def test_an_application_that_polls_without_waiting_gets_its_messages(client):
    await fill(client, 3, rate=20)
    received = []
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        while len(received) < 3:
            received += await queue.receive_batch(timeout=0)
            await asyncio.sleep(0.06)
    assert [message.payload for message in received] == [b"0", b"1", b"2"]


async def test_a_poll_after_a_slow_job_finds_the_next_message(client, monkeypatch):
    monkeypatch.setattr("magnetar.client.consumer.FETCH_S", PATIENCE_S)
    await fill(client, 3, concurrency=1)
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        for payload in (b"0", b"1", b"2"):
            await eventually(lambda: core_of(queue).demand.is_busy)
            message = await queue.receive(timeout=0)
            assert message.payload == payload
            await eventually(lambda: core_of(queue).demand.is_busy)
            await queue.ack(message)


async def test_a_batch_fills_under_a_rate_while_the_application_works_on_the_last_one(client):
    await fill(client, 300, rate=200)
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        taken = len(await queue.receive_batch(50))
        await eventually(lambda: core_of(queue).receive_queue.count() >= 30)
        assert int((batch := await queue.receive_batch(50))[0].payload) == taken
        assert len(batch) >= 30


async def test_a_shard_that_cannot_reach_the_bucket_waits_and_needs_no_metadata_for_it(client, broker, monkeypatch):
    def refuse(*_):
        refused.append(monotonic())
        raise unavailable("no response")

    await fill(client, 20, shards=2, keys=20, rate=100)
    jobs, refused = Jobs(), []
    async with AsyncExitStack() as stack:
        with monkeypatch.context() as patch:
            patch.setattr(SubscriptionRates, "_keeper", refuse)
            await stack.enter_async_context(working(client, jobs))
            await eventually(lambda: len(refused) >= 6)
            assert not jobs.started
            monkeypatch.setattr(broker.topics, "known_layout", lambda topic: None)
            monkeypatch.setattr(broker.topics, "get", refuse)
        await jobs.until(20)
    jobs.check_rate(100)


# --- concurrency ---


@ORDERS
async def test_the_concurrency_holds_over_all_workers_and_is_used_in_full(client, key_ordered):
    await fill(client, 100, shards=2, keys=50, concurrency=5)
    jobs = Jobs(0.005)
    jobs.may_end.clear()
    async with working(client, jobs, workers=3, key_ordered=key_ordered):
        await jobs.until(5)
        await until_held(client, 5)
        assert "concurrency-limit" in await causes(client)
        jobs.may_end.set()
        await jobs.until(100)
    assert jobs.most == 5
    jobs.check_each_once(100, key_ordered=key_ordered)


async def test_the_buffers_of_idle_consumers_and_of_busy_workers_hold_no_places(client):
    await fill(client, 50, concurrency=4)
    jobs = Jobs()
    jobs.may_end.clear()
    idle = client.queue_consumer("jobs", subscription="workers", prefetch=100)
    async with idle, working(client, jobs, concurrency=1, prefetch=100):
        await jobs.until(1)
        async with working(client, jobs, concurrency=8):
            await jobs.until(4)
            jobs.may_end.set()
            await jobs.until(50)
    assert jobs.most == 4
    jobs.check_each_once(50)


async def test_a_busy_worker_serves_all_shards_and_topics_in_turn(client):
    await fill(client, 60, shards=3, keys=60, concurrency=3)
    await fill(client, 60, topic="bulk")
    jobs = Jobs(0.06)
    async with working(client, jobs, concurrency=1, topic=["bulk", "jobs"]):
        await jobs.until(16)
    assert len(Counter(message.id.shard for message in jobs.started[:16])) == 4


async def test_a_thread_that_outlives_its_timeout_no_longer_counts(client):
    await fill(client, 4, concurrency=1)
    done = []

    def handle(message):
        deadline = monotonic() + PATIENCE_S
        while (message.payload, message.redelivery_count) == (b"0", 0) and len(done) < 3 and monotonic() < deadline:
            time.sleep(0.01)
        done.append(message.payload)

    async with working(client, handle, ack_timeout=0.2):
        await eventually(lambda: {b"1", b"2", b"3"} <= set(done))


async def test_a_sealed_shard_has_places_until_its_backlog_is_consumed(client):
    await fill(client, 6, concurrency=6)
    await client.admin.topics.split("jobs")
    await publish(client, range(6, 60), keys=60)
    assert list((await client.admin.subscriptions.limit(*JOBS)).places.values()) == [2, 2, 2]
    with pytest.raises(OperationRefused, match="divided among 3 shards"):
        await client.admin.subscriptions.limit(*JOBS, concurrency=2)
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        held = [await queue.receive() for _ in range(6)]
        sealed = min(message.id.shard for message in held)
        assert list(Counter(message.id.shard for message in held).values()) == [2, 2, 2]
        for left in reversed(range(6)):
            held.remove(message := next(message for message in held if message.id.shard == sealed))
            await queue.ack(message)
            held += [await queue.receive()] if left >= 2 else []
        while len(held) < 6:
            held.append(await queue.receive())
        assert list(Counter(message.id.shard for message in held).values()) == [3, 3]


async def test_without_its_limits_a_consumer_buffers_again_and_the_shard_has_no_gate(broker, client):
    await fill(client, 50, rate=1, concurrency=1)
    async with client.queue_consumer("jobs", subscription="workers", prefetch=20) as queue:
        assert core_of(queue).demand is not None
        await client.admin.subscriptions.limit(*JOBS, unset=["rate", "concurrency"])
        await until_held(client, 20)
        assert core_of(queue).demand is None
    assert [shard.subscriptions["workers"].facts().core.gate for shard in broker.served] == [None]
