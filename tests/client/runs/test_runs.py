"""Runs save frames and thread switches, and keep the client's guarantees.

Most tests make runs endless, so that neither their counts nor their interleavings depend on the machine's speed.
"""

import asyncio
import concurrent.futures
import gc
import os
import threading
import time
import weakref
from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import count, islice

import pytest

from magnetar import client as aio
from magnetar.client import Backoff, ClientClosed, ConsumerStopped, DeadLetter, testing
from magnetar.client._core.acks import CreditBudget
from magnetar.client._core.inbox import Inbox
from magnetar.client._core.portal import Portal
from magnetar.client._core.process_mark import PidMark
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client.app import shared
from magnetar.client.sync import connect
from testing.interrupts import interrupted_at

pytestmark = pytest.mark.process

WAIT_S = 60
MANY = 4000


@dataclass
class Order:
    number: int


@pytest.fixture(autouse=True)
def run_lasts(monkeypatch):
    def change(seconds):
        monkeypatch.setattr("magnetar.client._consumer.bursts.BURST_S", seconds)

    change(3600.0)
    monkeypatch.setattr("magnetar.client._consumer.buffer_watch.RETURNED_AFTER_S", 3600.0)
    return change


@pytest.fixture
def counts(monkeypatch):
    """Counts the ack requests, and the occasions on which one thread wakes another."""
    found = Counter()

    def watch(owner, name, kind):
        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: found.update([kind]) or original(*arguments))

    watch(SubscriptionFetcher, "_fill_ack", "acks")
    watch(Inbox, "_woken", "hand-overs")
    watch(Portal, "_start", "hand-overs")
    watch(concurrent.futures.ThreadPoolExecutor, "submit", "hand-overs")
    return found


def fill(client, topic, messages=100, keys=1):
    with client.producer(topic) as producer:
        producer.send_many([b"%d" % n for n in range(messages)], [str(n % keys) for n in range(messages)])


def queue_of(client, topic, **options):
    return client.queue_consumer(
        topic, subscription="s", start="earliest", **{"prefetch": 400, "redelivery": Backoff(0.1), **options}
    )


def numbers(messages):
    return [int(message.payload) for message in messages]


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def run_until(queue, messages, handle=lambda message: None, *, is_async=False, **options):
    calls = count(1)

    def plain(message):
        if next(calls) == messages:
            queue.stop()
        return handle(message)

    async def awaited(message):
        return plain(message)

    queue.run(awaited if is_async else plain, stop_on=(), **options)


# --- costs ---

OPTIONS = {
    "no option": {},
    "key order": {"key_ordered": True},
    "all others": {"ack_timeout": 600, "dead_letter": DeadLetter(), "where": {"kind": ["a"]}, "schema": Order},
}


@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.parametrize("form", ["with", "plain", "async"])
def test_queue_messages_share_their_acks_and_hand_overs(client, topic, counts, form, option):
    topics = [topic, f"{topic}-2"] if option == "all others" else [topic]
    for one in topics:
        with client.producer(one, schema=Order) as producer:
            some = range(MANY // len(topics))
            producer.send_many(map(Order, some), [str(n % 20) for n in some], properties={"kind": "a"})
    with queue_of(client, topics, prefetch=None, **OPTIONS[option]) as queue:
        counts.clear()
        if form == "with":
            for _ in range(MANY):
                with queue.receive(WAIT_S):
                    pass
        else:
            run_until(queue, MANY, lambda message: True, is_async=form == "async")
    assert 0 < counts["acks"] < MANY / 25
    assert 0 < counts["hand-overs"] < MANY / 8
    testing.wait_until_empty(client, topic, "s")


@pytest.mark.parametrize("by_id", [False, True])
def test_stream_messages_share_their_acks_and_hand_overs(client, topic, counts, by_id):
    fill(client, topic, MANY)
    with client.stream_consumer(topic, subscription="s", start="earliest") as stream:
        for _ in range(MANY):
            message = stream.receive(WAIT_S)
            stream.ack(message.id if by_id else message)
    assert 0 < counts["acks"] < MANY / 100
    assert 0 < counts["hand-overs"] < MANY / 100
    testing.wait_until_empty(client, topic, "s")


def test_a_series_of_stream_acks_is_one_call_and_gives_each_its_own_future(client, topic):
    fill(client, topic)
    with client.stream_consumer(topic, subscription="s", start="earliest") as stream:
        messages = list(islice(stream, 50))
        futures = [stream.ack(message) for message in (*messages[10:], *messages[:10])]
        assert len(stream._inbox.calls) == 1
        assert len(concurrent.futures.wait(futures, WAIT_S).done) == 50
        assert [future.result() for future in futures] == [None] * 50
        assert client.admin.subscriptions.describe(topic, "s").backlog_messages == 50


def test_batches_of_single_messages_share_their_hand_overs(client, topic, counts):
    with client.producer(topic, batching=aio.Batching(max_messages=1)) as singly, client.producer(topic) as together:
        for first in (0, 200):
            singly.send_many([b"%d" % n for n in range(first, first + 150)])
            together.send_many([b"%d" % n for n in range(first + 150, first + 200)])
    counts.clear()
    with client.stream_consumer(topic, subscription="s", start="earliest") as stream:
        batches, found = stream.batches(), []
        while len(found) < 400:
            batch = next(batches)
            assert len(batch) == 1 or len(found) % 200 >= 150
            found += map(int, batch.payloads)
        stream.ack(batch).result(WAIT_S)
    assert found == list(range(400))
    assert counts["hand-overs"] < 50
    assert client.admin.subscriptions.describe(topic, "s").backlog_messages == 0


def test_the_handlers_of_a_service_do_not_wait_for_each_others_sends(client, topic, monkeypatch):
    monkeypatch.setattr("magnetar.client._transport.connection.GATHER_S", 3600.0)
    with client.producer(topic) as producer, concurrent.futures.ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(producer.send, [b""] * 200, timeout=WAIT_S))) == 200


def test_a_burst_of_sends_shares_its_hand_overs_and_builds_no_futures(server, topic, counts, monkeypatch):
    monkeypatch.setattr("magnetar.client.sync._producer.BURST_S", 1e12)
    monkeypatch.setattr("magnetar.client.sync._producer.COLLECT_S", 3600.0)
    app, futures = shared(server.address), []
    try:
        producer = app.producer(topic)
        for _ in range(500):
            futures.append(producer.send_nowait(b""))
            time.sleep(0)
        assert futures.pop().result(WAIT_S).offset == 499
    finally:
        app.close()
    assert [future.result().offset for future in futures] == list(range(499))
    assert counts["hand-overs"] < 25
    assert not any(future._is_built for future in futures)


def test_collected_sends_leave_before_they_fill_the_budget(client, topic, monkeypatch):
    monkeypatch.setattr("magnetar.client.sync._producer.BURST_S", 1e12)
    monkeypatch.setattr("magnetar.client.sync._producer.COLLECT_S", 3600.0)
    with client.producer(topic, max_pending_bytes=100_000) as producer:
        for _ in range(16):
            producer.send_nowait(b"")
        producer.flush()
        while producer.pending_bytes < 50_000:
            producer.send_nowait(bytes(1000))
        until(lambda: producer.pending_bytes < 50_000)


# --- what a crash would repeat ---


@pytest.mark.parametrize("form", ["with", "worker"])
@pytest.mark.parametrize("reason", ["slow jobs", "prefetch=1", "redelivered"])
def test_an_ack_is_applied_before_the_next_job_begins(client, topic, run_lasts, form, reason):
    client.admin.topics.create(topic, partitions=8)  # Even with prefetch=1, each partition buffers a message.
    fill(client, topic, 8, keys=8)
    if reason == "slow jobs":
        run_lasts(0.01)
    elif reason == "redelivered":
        with queue_of(client, topic) as queue:
            list(islice(queue, 8))
    handled, held = [], []

    def handle(message):
        held.extend(one for one in handled if one.batch.source.is_held(one.batch, one.index))
        handled.append(message)
        if reason == "slow jobs":
            time.sleep(0.03)

    with queue_of(client, topic, prefetch=1 if reason == "prefetch=1" else 400) as queue:
        if form == "worker":
            run_until(queue, 8, handle, concurrency=1)
        for message in islice(queue, 8):
            with message:
                handle(message)
    assert (len(handled), held) == (8, [])


def test_a_run_stops_before_a_redelivered_message(client, topic):
    fill(client, topic, 3)
    with queue_of(client, topic) as queue:
        queue.nack(queue.receive_batch(1)[0], 0)
        until(lambda: queue._queue._ready)
        assert numbers([queue.receive(), *queue._queue.fetched]) == [1, 2]


@pytest.mark.parametrize("form", ["with", "worker"])
def test_an_ack_does_not_wait_for_the_end_of_the_next_job(server, client, topic, run_lasts, form):
    run_lasts(0.2)
    fill(client, topic, 20)
    confirmed = []

    def handle(message):
        if message.payload == b"10":
            until(lambda: client.admin.subscriptions.describe(topic, "s").backlog_messages == 10)
            confirmed.append(True)

    # The queue needs its own client, because any blocking call would send the acks.
    with connect(server.address) as other, queue_of(other, topic) as queue:
        if form == "worker":
            run_until(queue, 12, handle, concurrency=1)
        for message in islice(queue, 12):
            with message:
                handle(message)
    assert confirmed


# --- prefetched messages ---


@pytest.mark.parametrize("form", ["receive", "worker"])
def test_a_stop_ends_the_run_and_its_other_messages_are_not_counted(client, topic, form):
    fill(client, topic)
    with queue_of(client, topic) as queue:
        if form == "worker":
            run_until(queue, 10, concurrency=1)
        for message in islice(queue, 10):
            queue.ack(message)
        client._portal().post(lambda: time.sleep(0.05))
        queue.stop()
        with pytest.raises(ConsumerStopped):
            queue.receive()
    with queue_of(client, topic) as queue:
        rest = [queue.receive(WAIT_S) for _ in range(90)]
    assert sorted(numbers(rest)) == list(range(10, 100))
    assert not any(message.redelivery_count for message in rest)


@pytest.mark.parametrize("failure", ["raise", "nack", "postpone"])
def test_no_prefetched_message_overtakes_a_failed_one_of_its_key(client, topic, failure):
    fill(client, topic, 10)
    with queue_of(client, topic, key_ordered=True, redelivery=Backoff(0.01, 0.01)) as queue:
        with suppress(ZeroDivisionError), queue.receive() as message:
            assert queue._queue.fetched
            client._portal().post(lambda: time.sleep(0.05))
            if failure == "raise":
                raise ZeroDivisionError
            getattr(queue, failure)(message, 0.01)
        assert numbers(islice(queue, 10)) == list(range(10))


@pytest.mark.parametrize("form", ["receive", "worker"])
def test_only_a_message_whose_job_has_begun_times_out(client, topic, run_lasts, caplog, form):
    run_lasts(0.1)
    fill(client, topic, 30)
    attempts, repeated = [], threading.Event()

    def handle(message):
        attempts.append((int(message.payload), message.redelivery_count))
        if attempts[-1] == (10, 1):
            repeated.set()
        elif attempts[-1] == (10, 0) and form == "worker":
            repeated.wait(WAIT_S)

    with queue_of(client, topic, ack_timeout=2) as queue:
        if form == "worker":
            run_until(queue, 31, handle, concurrency=1)
        for message in islice(queue, 31):
            handle(message)
            if attempts[-1] == (10, 0):
                until(lambda one=message: not one.batch.source.is_held(one.batch, one.index))
            else:
                queue.ack(message)
    assert sorted(attempts) == sorted([(10, 1), *((number, 0) for number in range(30))])
    assert caplog.text.count("not acknowledged in time") == 1


def test_a_message_that_has_waited_for_its_key_keeps_its_extension(client, topic):
    fill(client, topic, 20)
    left_s = []

    def handle(message):
        if message.payload == b"19":
            message.extend(3600)
            portal = client._portal()
            portal.run(asyncio.sleep(0))
            left_s.append(message.batch.source._deadlines.next_s - portal.inbox.clock())
            queue.stop()

    with queue_of(client, topic, key_ordered=True, ack_timeout=WAIT_S) as queue:
        queue.run(handle, stop_on=())
    assert left_s[0] > WAIT_S


def test_a_run_does_not_keep_what_a_reader_has_read(client, topic, monkeypatch):
    monkeypatch.setattr("magnetar.client.consumer.READER_BURST_S", 3600.0)
    for _ in range(3):
        fill(client, topic, 10)
    with client.reader(topic, stop="latest") as reader:
        batches = [weakref.ref(message.batch) for message in reader]
        gc.collect()
        assert batches[0]() is None


def test_a_worker_that_stalls_in_a_run_releases_the_rest(client, topic, monkeypatch):
    monkeypatch.setattr("magnetar.client._consumer.buffer_watch.RETURNED_AFTER_S", 0.3)
    fill(client, topic, 60)
    mine, others = [], []

    def handle(message):
        mine.append(message)
        if len(mine) == 40:
            other = queue_of(client, topic)
            try:
                with other:
                    others.extend(other.receive(WAIT_S) for _ in range(20))
            finally:
                queue.stop()

    with queue_of(client, topic, prefetch=None) as queue:
        queue.run(handle, concurrency=1, stop_on=())
    assert sorted(numbers(mine + others)) == list(range(60))


def test_a_topic_of_higher_priority_interrupts_a_run(client, topic):
    fill(client, topic)
    with queue_of(client, [f"{topic}-urgent", topic], by_priority=True) as queue:
        queue.receive(WAIT_S)
        assert queue._queue.fetched
        fill(client, f"{topic}-urgent", 1)
        until(lambda: not queue._queue.fetched)
        assert queue.receive().topic.endswith("urgent")
        assert queue.receive().payload == b"1"


def test_messages_that_were_put_back_make_no_grant_negative():
    budget = CreditBudget(10, 1000)
    budget.delivered(10, 600)
    budget.taken(10, 600)
    assert budget.grant() == (10, 600)
    budget.untaken(1, 600)
    budget.delivered(10, 100)
    budget.taken(10, 100)
    assert budget.grant() == (9, 0)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_ctrl_c_at_any_point_of_receive_loses_no_message(client, topic):
    fill(client, topic, 200)
    received = []
    with client.stream_consumer(topic, subscription="s", start="earliest") as stream:
        for point in range(40):
            for in_run in (True, False):
                received.append(stream.receive(WAIT_S))
                if not in_run:
                    stream._bursts.current.end_early()
                with interrupted_at(point):
                    received.append(stream.receive(WAIT_S))
    assert 80 < len(received) < 160
    assert numbers(received) == list(range(len(received)))


def test_ctrl_c_at_any_point_of_a_send_stores_the_whole_message_or_nothing(client, topic):
    with client.producer(topic) as producer:
        for point in range(50):
            with interrupted_at(point):
                producer.send_nowait(b"%d" % point, key=str(point), properties={"point": str(point)})
        producer.flush()
        assert producer.pending_bytes == 0
    with client.reader(topic, stop="latest") as reader:
        stored = [{one.payload.decode(), one.key, one.properties["point"]} for one in reader]
    assert 0 < len(stored) < 50
    assert all(len(fields) == 1 for fields in stored)


def test_a_forked_child_cannot_post_into_the_run_of_its_parent(server, topic, monkeypatch):
    monkeypatch.setattr("magnetar.client._core.inbox.process_mark", PidMark)
    with connect(server.address) as client, queue_of(client, topic) as queue, monkeypatch.context() as patch:
        fill(client, topic)
        message = queue.receive()
        patch.setattr(os, "getpid", lambda: -1)
        with pytest.raises(ClientClosed, match="parent process"):
            queue.ack(message)


# --- handlers ---


@pytest.mark.parametrize("is_async", [False, True])
def test_each_job_of_a_run_has_its_own_context(client, topic, is_async):
    fill(client, topic)
    user, seen = ContextVar("user"), []
    user.set("of the program")
    with queue_of(client, topic) as queue:
        run_until(queue, 100, lambda message: (seen.append(user.get()), user.set("of a job")), is_async=is_async)
    assert seen == ["of the program"] * 100


def test_each_job_of_a_run_has_a_span_that_covers_its_returned_work(client, topic):
    from opentelemetry import trace

    from testing.spans import recorded_spans

    fill(client, topic, 30)
    spans = {}

    def note(message):
        span = trace.get_current_span()
        spans[str(message.id)] = span, span.is_recording()

    async def later(message):
        await asyncio.sleep(0)
        note(message)

    with recorded_spans(), queue_of(client, topic) as queue:
        run_until(queue, 30, lambda one: later(one) if one.payload.endswith(b"9") else note(one), concurrency=1)
    assert len(spans) == 30
    for id, (span, was_open) in spans.items():
        assert (span.attributes["messaging.message.id"], was_open, span.is_recording()) == (id, True, False)


@pytest.mark.parametrize("has_many_topics", [False, True])
@pytest.mark.parametrize("way", ["ack", "async with", "transaction"])
async def test_a_handlers_own_ack_does_not_overtake_the_acks_of_its_key(server, client, topic, way, has_many_topics):
    """After a crash, the earlier messages would be handled again, and this one would not."""
    fill(client, topic, 20)
    backlogs = []

    async def handle(message):
        if message.payload != b"10":
            return
        if way == "ack":
            await queue.ack(message)
        elif way == "transaction":
            async with other.transaction() as transaction:
                transaction.ack(message)
        else:
            async with message:
                pass
            await queue._core.acks_ended()
        backlogs.append((await other.admin.subscriptions.describe(topic, "s")).backlog_messages)
        queue.stop()

    topics = [topic] if has_many_topics else topic
    async with aio.connect(server.address) as other, queue_of(other, topics, key_ordered=True) as queue:
        await queue.run(handle, stop_on=())
    assert backlogs == [9]


async def test_a_nack_through_the_loop_precedes_the_next_job_of_its_key(server, client, topic):
    fill(client, topic, 20)
    call, done = asyncio.get_running_loop().call_soon_threadsafe, []

    def handle(message):
        if (message.payload, message.redelivery_count) == (b"10", 0):
            call(time.sleep, 0.05)
            call(queue.nack, message, 0.01)
        else:
            done.append(message)
        if message.payload == b"19":
            call(queue.stop)

    async with aio.connect(server.address) as other, queue_of(other, topic, key_ordered=True) as queue:
        await queue.run(handle, stop_on=())
    assert numbers(done) == list(range(20))


@pytest.mark.parametrize("is_async", [False, True])
def test_a_worker_runs_with_eager_tasks_where_python_has_them(client, topic, caplog, is_async):
    fill(client, topic)
    seen = []
    client._portal().inbox.loop.set_task_factory(getattr(asyncio, "eager_task_factory", None))
    with queue_of(client, topic) as queue:
        run_until(queue, 100, seen.append, is_async=is_async)
    assert sorted(numbers(seen)) == list(range(100))
    assert "AttributeError" not in caplog.text


def test_jobs_that_begin_to_block_get_all_threads(client, topic):
    fill(client, topic)
    together, calls, met = threading.Barrier(4), count(), []
    with queue_of(client, topic) as queue:
        run_until(queue, 100, lambda _: 50 <= next(calls) < 54 and met.append(together.wait(WAIT_S)), concurrency=4)
    assert sorted(met) == [0, 1, 2, 3]


# --- futures ---

WAITS = {
    "result": lambda future: future.result(WAIT_S),
    "exception": lambda future: future.exception(WAIT_S),
    "wait": lambda future: concurrent.futures.wait([future], WAIT_S),
    "as_completed": lambda future: list(concurrent.futures.as_completed([future], WAIT_S)),
    "asyncio": lambda future: asyncio.run(awaited(future)),
}


async def awaited(future):
    await asyncio.wait_for(asyncio.wrap_future(future), WAIT_S)


@pytest.mark.parametrize("wait", WAITS)
def test_waiting_for_an_ack_sends_it_and_cancelling_affects_no_other(client, topic, wait):
    fill(client, topic)
    with queue_of(client, topic) as queue:
        ignored, cancelled, last = [queue.ack(message) for message in islice(queue, 3)]
        assert cancelled.cancel()
        assert not last.done()
        WAITS[wait](last)
        assert last.done()
        WAITS[wait](ignored)
        assert (ignored.done(), ignored.cancel(), ignored.result(), cancelled.cancelled()) == (True, False, None, True)
        assert "finished" in repr(ignored)
