"""Skipping a job that a worker has: its handler is told, and its place stays taken until the handler ends."""

import asyncio
import logging
import threading
from contextlib import asynccontextmanager

import pytest

from magnetar.client import EARLIEST, LATEST, DeadLetter, TransactionConflict, connect
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client.consumer import core_of
from testing.broker_world import PATIENCE_S, eventually

JOBS = ("jobs", "workers")
QUIET_S = 0.15
"""How long a test watches for a job that must not start."""


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        yield client


async def fill(client, keys, **limits):
    await client.admin.subscriptions.create(*JOBS, type="queue", start=EARLIEST)
    if limits:
        await client.admin.subscriptions.limit(*JOBS, **limits)
    async with client.producer("jobs") as producer:
        return await producer.send_many([b"%d" % n for n in range(len(keys))], keys=list(keys))


@pytest.fixture(autouse=True)
async def topic(client):
    await client.admin.topics.create("jobs")


class SlowToCancel:
    """A handler that runs until it is cancelled, and then until `may_end` is set."""

    def __init__(self):
        self.started, self.cancelled = [], []
        self.may_end = asyncio.Event()

    async def __call__(self, message):
        self.started.append(int(message.payload))
        try:
            await self.may_end.wait()
        except asyncio.CancelledError:
            self.cancelled.append(int(message.payload))
            await self.may_end.wait()
            raise

    async def until(self, *started):
        await eventually(lambda: len(self.started) >= len(started))
        await asyncio.sleep(QUIET_S)
        assert sorted(self.started) == list(started)


@asynccontextmanager
async def working(client, handle, concurrency=4, **options):
    async with client.queue_consumer("jobs", subscription="workers", **options) as queue, asyncio.TaskGroup() as tasks:
        tasks.create_task(queue.run(handle, concurrency=concurrency, stop_on=()))
        yield queue
        queue.stop()


async def state(client, id):
    return (await client.admin.subscriptions.skip(*JOBS, id=id)).state


async def dead_letters(client):
    async with client.reader("jobs.workers.dead", stop=LATEST) as reader:
        return [message.payload async for message in reader]


async def check_dispatcher(broker, id):
    shard = await broker.shard("public/default/jobs", id.shard)
    shard.subscriptions["workers"]._core.check(shard.log.end_offset)


@pytest.mark.parametrize("key_ordered", [False, True])
async def test_a_cancelled_handler_keeps_its_place_until_it_ends(broker, client, key_ordered):
    ids, jobs = await fill(client, "abcd", concurrency=2), SlowToCancel()
    async with working(client, jobs, key_ordered=key_ordered):
        await jobs.until(0, 1)
        assert [await state(client, ids[n]) for n in (0, 0, 2)] == ["running", "running", "waiting"]
        await jobs.until(0, 1)
        assert jobs.cancelled == [0]
        await check_dispatcher(broker, ids[0])
        jobs.may_end.set()
        await jobs.until(0, 1, 3)
        assert [await state(client, ids[n]) for n in (0, 1)] == ["finished", "finished"]
        await check_dispatcher(broker, ids[0])


@pytest.mark.parametrize("limits_later", [False, True])
async def test_a_skipped_job_counts_under_the_limit_per_key(broker, client, limits_later):
    ids, jobs = await fill(client, "ab", **({} if limits_later else {"per_key": 1})), SlowToCancel()
    async with working(client, jobs), client.producer("jobs") as producer:
        await jobs.until(0, 1)
        assert await state(client, ids[0]) == "running"
        await client.admin.subscriptions.limit(*JOBS, per_key=1)
        await producer.send_many([b"2", b"3"], keys=["a", "c"])
        await jobs.until(0, 1, 3)
        await check_dispatcher(broker, ids[0])
        jobs.may_end.set()
        await jobs.until(0, 1, 2, 3)


async def test_jobs_in_a_buffer_or_behind_their_key_are_waiting_and_never_start(client):
    ids, jobs = await fill(client, "aabcd"), SlowToCancel()
    async with working(client, jobs, concurrency=2, key_ordered=True, prefetch=10):
        await jobs.until(0, 2)
        assert await state(client, ids[1]) == "waiting"
        skipped = await client.admin.subscriptions.skip(*JOBS, count=3)
        assert (skipped, skipped.waiting, skipped.running, skipped.finished, skipped.state) == (3, 1, 2, 0, None)
        jobs.may_end.set()
        await jobs.until(0, 2, 4)


@pytest.mark.parametrize("splits", [False, True])
async def test_the_next_job_of_a_key_waits_for_the_skipped_one_at_another_worker(client, splits):
    [first], jobs = await fill(client, "a"), SlowToCancel()
    async with working(client, jobs, key_ordered=True) as queue:
        await jobs.until(0)
        queue.stop()
        if splits:
            await client.admin.topics.split("jobs")
        async with working(client, jobs, key_ordered=True), client.producer("jobs") as producer:
            assert await state(client, first) == "running"
            await producer.send(b"1", key="a")
            await asyncio.sleep(2 * QUIET_S)
            await jobs.until(0)
            jobs.may_end.set()
            await jobs.until(0, 1)


@pytest.mark.parametrize("ending", ["return", "raise"])
async def test_a_thread_can_ask_and_its_job_is_no_failure(client, caplog, ending):
    ids, started, told, may_end = await fill(client, "ab", concurrency=1), [], [], threading.Event()

    def handle(message):
        started.append(message.payload)
        if message.payload == b"0":
            may_end.wait(PATIENCE_S)
            told.append(message.skipped)
            if ending == "raise":
                raise RuntimeError("the job was cancelled")

    async with working(client, handle, dead_letter=DeadLetter(after=1)):
        await eventually(lambda: bool(started))
        assert await state(client, ids[0]) == "running"
        await asyncio.sleep(QUIET_S)
        assert started == [b"0"]
        may_end.set()
        await eventually(lambda: len(started) == 2)
    assert (started, told, await dead_letters(client)) == ([b"0", b"1"], [True], [])
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_only_the_other_messages_of_a_failed_batch_become_dead_letters(client):
    ids = await fill(client, "abc")
    options = {"dead_letter": DeadLetter(after=1), "prefetch": 9}
    async with client.queue_consumer("jobs", subscription="workers", **options) as queue:
        batch = await anext(queue.batches())
        assert await state(client, ids[1]) == "running"
        messages = list(batch.messages(0, len(batch)))
        assert [message.skipped for message in messages] == [False, True, False]
        await queue.nack(batch)
        await queue.dead_letter(messages[1])
    assert sorted(await dead_letters(client)) == [b"0", b"2"]


async def test_a_transaction_publishes_nothing_for_a_skipped_job_and_frees_its_place(client):
    ids = await fill(client, "ab", concurrency=1)
    consumer = client.queue_consumer("jobs", subscription="workers", dead_letter=DeadLetter(after=1))
    async with consumer as queue, client.producer("results") as results:
        message = await queue.receive()
        assert await state(client, ids[0]) == "running"

        async def commit():
            async with client.transaction() as tx:
                tx.send(results, b"result")
                tx.ack(message)

        with pytest.raises(TransactionConflict):
            await commit()
        assert (await queue.receive()).payload == b"1"
    assert await dead_letters(client) == []


@pytest.mark.parametrize("ending", ["close", "crash", "timeout", "seek", "older client"])
async def test_the_place_of_a_skipped_job_does_not_leak(client, monkeypatch, ending):
    monkeypatch.setattr("magnetar.shard.subscriptions.queue_subscription.DISCONNECTED_HOLD_S", 0.01)
    if ending == "older client":
        monkeypatch.setattr("magnetar.native.consume.QueueSubscription.follow_skips", lambda *_: None)
    ids = await fill(client, "ab", concurrency=1)
    options = {"ack_timeout": 0.3} if ending == "timeout" else {}
    async with client.queue_consumer("jobs", subscription="workers", **options) as first:
        await first.receive()
        first.stop()
        await client.admin.subscriptions.skip(*JOBS, id=ids[0])
        if ending == "close":
            await first.close()
        elif ending == "crash":
            crash(first)
        elif ending == "seek":
            await client.admin.subscriptions.seek(*JOBS, ids[1])
        async with client.queue_consumer("jobs", subscription="workers") as second:
            assert (await second.receive()).payload == b"1"


def crash(queue):
    """Drops the consumer's handles as a broken connection does, and keeps it from opening them again."""
    for fetcher in core_of(queue).subscription_fetchers:
        fetcher._close(fetcher._stream, opens_again=True)
        fetcher._stream = None
        fetcher.abandon()


async def test_a_job_runs_again_if_its_skip_was_never_stored(client):
    [id] = await fill(client, "a")
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        async with await queue.receive() as message:
            core_of(queue).subscription_fetchers[0]._follow_skip({id.offset})
            assert message.skipped
        async with await queue.receive() as again:
            assert (again.id, again.skipped) == (id, False)
    assert await state(client, id) == "finished"


async def test_a_worker_that_does_not_answer_counts_as_running(client, monkeypatch):
    monkeypatch.setattr("magnetar.broker.admin.messages.ANSWER_S", 0.01)
    monkeypatch.setattr(QueueFetcher, "_follow_skip", lambda *_: None)
    [id] = await fill(client, "a")
    async with client.queue_consumer("jobs", subscription="workers") as queue:
        await queue.receive()
        assert await state(client, id) == "running"


@pytest.mark.parametrize("limits", [{"concurrency": 1}, {}])
async def test_a_new_owner_keeps_the_place_of_a_skipped_job(cluster, broker, client, limits):
    ids, jobs = await fill(client, "a", **limits), SlowToCancel()
    other = await cluster.start_broker("other")
    await eventually(lambda: len(other.view.brokers()) == 2)
    ordered = {"key_ordered": not limits}
    async with connect(f"{broker.address},{other.address}") as client, working(client, jobs, **ordered) as queue:
        await jobs.until(0)
        queue.stop()
        assert await state(client, ids[0]) == "running"
        async with working(client, jobs, **ordered), client.producer("jobs") as producer:
            await cluster.brokers.pop(0).stop()
            await producer.send(b"1", key="a")
            while await state(client, ids[0]) != "running":  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await asyncio.sleep(2 * QUIET_S)
            await jobs.until(0)
            await check_dispatcher(other, ids[0])
            jobs.may_end.set()
            await jobs.until(0, 1)
    assert jobs.cancelled == [0]


async def test_a_worker_that_is_killed_while_it_stops_uses_up_no_attempt(client, monkeypatch):
    monkeypatch.setattr("magnetar.shard.subscriptions.queue_subscription.DISCONNECTED_HOLD_S", 0.01)
    monkeypatch.setattr("magnetar.client._consumer.core.LEAVING_AFTER_S", 0)
    await fill(client, "a")
    for deployments in range(5):
        async with client.queue_consumer("jobs", subscription="workers", dead_letter=DeadLetter(after=1)) as queue:
            message = await queue.receive()
            assert (message.redelivery_count, message.batch.failed_attempts(0)) == (deployments, 0)
            queue.stop()
            [fetcher] = core_of(queue).subscription_fetchers
            await eventually(lambda fetcher=fetcher: fetcher._has_reported_leaving)
            crash(queue)
    assert await dead_letters(client) == []
