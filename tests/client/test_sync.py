"""The blocking client: the same things, from ordinary threads."""

import asyncio
import concurrent.futures
import os
import signal
import threading
import time
from collections import deque
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from magnetar.client import Backoff, ClientClosed, InvalidArgument, MessageTooLarge, QueueFull
from magnetar.client._core import portal
from magnetar.client.sync import EARLIEST, LATEST, Batching, Client, Message, MessageId, connect
from testing.scripted_broker import Fate, ScriptedCluster, error


@pytest.fixture
def cluster() -> Iterator[ScriptedCluster]:
    """Served by a loop in another thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start() -> ScriptedCluster:
        cluster = ScriptedCluster()
        await cluster.broker()
        return cluster

    cluster = asyncio.run_coroutine_threadsafe(start(), loop).result()
    yield cluster
    asyncio.run_coroutine_threadsafe(cluster.stop(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def client(cluster: ScriptedCluster) -> Iterator[Client]:
    with connect(cluster.brokers[0].address, timeout=20) as client:
        yield client


def test_everything_that_is_sent_is_received(client: Client) -> None:
    with client.producer("clicks") as producer:
        assert producer.topic == "public/default/clicks"
        first = producer.send(b"0", key="k", properties={"a": "b"})
        futures = [producer.send_nowait(b"%d" % number) for number in range(1, 50)]
        ids = producer.send_many([b"%d" % number for number in range(50, 100)])
        producer.flush()
        assert [first, *(future.result(5) for future in futures), *ids] == [MessageId(1, n) for n in range(100)]
    with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        message = consumer.receive(timeout=5)
        assert (message.payload, message.key, dict(message.properties)) == (b"0", "k", {"a": "b"})
        rest = consumer.receive_batch(max_messages=9, timeout=5)
        for message in consumer:
            rest.append(message)
            if len(rest) == 99:
                break
        assert [int(message.payload) for message in rest] == list(range(1, 100))
        consumer.ack(rest[-1]).result(5)
        with pytest.raises(TimeoutError):
            consumer.receive(timeout=0.01)
        assert consumer.receive_batch(timeout=0.01) == []


def test_columns_go_on_where_messages_stopped(client: Client) -> None:
    with client.producer("clicks", batching=Batching(max_messages=40)) as producer:
        producer.send_many([b"%d" % number for number in range(100)])
    with client.reader("clicks", stop=LATEST) as reader:
        seen = [next(reader).payload for _ in range(5)]
        for columns in reader.batches():
            seen += columns.payloads
    assert [int(payload) for payload in seen] == list(range(100))


def test_columns_have_no_message_that_another_thread_got_meanwhile(client: Client) -> None:
    with client.producer("clicks") as producer:
        producer.send_many([b"%d" % number for number in range(6)])
    with client.reader("clicks", stop=LATEST) as reader:
        next(reader)
        del reader._queue.fetched[1]
        assert [columns.payloads for columns in reader.batches()] == [[b"1"], [b"3", b"4", b"5"]]


def test_a_reader_with_a_stop_ends(client: Client) -> None:
    with client.producer("clicks") as producer:
        producer.send_many([b"x"] * 1000)
    with client.reader("clicks", start=EARLIEST, stop=LATEST) as reader:
        assert sum(1 for _ in reader) == 1000
    with client.reader("clicks", stop=LATEST) as reader:
        seen = 0
        while messages := reader.receive_batch(300):
            seen += len(messages)
        assert seen == 1000


def test_a_reader_goes_on_where_another_one_was(client: Client) -> None:
    """What was only fetched does not count."""
    with client.producer("clicks") as producer:
        producer.send_many([b"%d" % number for number in range(20)])
    with client.reader("clicks") as reader:
        seen = [next(reader) for _ in range(7)]
        positions = reader.shards()
        seen += [next(reader)]
    assert [tuple(position) for position in positions.values()] == [(7, False)]
    with client.reader("clicks", start={shard: one.next_offset for shard, one in positions.items()}) as reader:
        assert next(reader).payload == seen[-1].payload == b"7"


def test_a_stream_acknowledges_by_id_what_its_user_got(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks") as producer:
        producer.send_many([b"%d" % number for number in range(20)])
    with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        ids = [next(consumer).id for _ in range(15)]
        consumer.seek(EARLIEST)
        again = next(consumer).id
        consumer.ack(str(ids[14])).result(5)  # From before the seek: its message was only fetched again.
        consumer.ack(ids[0]).result(5)
        assert cluster.topics["public/default/clicks"].shards[1].subscriptions["s"].floor == 0
        consumer.ack(again).result(5)
        assert cluster.topics["public/default/clicks"].shards[1].subscriptions["s"].floor == 1


@contextmanager
def paused(client: Client) -> Iterator[None]:
    """Holds up the client's thread. A future that is already done would run a new callback in the test's thread."""
    resume = threading.Event()
    client._portal().post(lambda: resume.wait(30))
    try:
        yield
    finally:
        resume.set()


def test_a_callback_may_make_calls_that_do_not_wait(cluster: ScriptedCluster, client: Client) -> None:
    """Such as acknowledging a message when its result is stored."""
    subscriptions = cluster.create("jobs").shards[1].subscriptions
    outcomes: SimpleQueue[Future[Any] | Exception] = SimpleQueue()

    def call(function: Any, *arguments: Any) -> None:
        try:
            outcomes.put(function(*arguments))
        except Exception as error:
            outcomes.put(error)

    with (
        client.producer("jobs") as jobs,
        client.producer("results") as results,
        client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue,
    ):
        jobs.send_many([b"0", b"1"])
        first, second = queue.receive(timeout=5), queue.receive(timeout=5)
        calls = ((queue.ack, first), (queue.nack, second), (results.send_nowait, b"next"), (results.send, b"waits"))
        for one in calls:
            with paused(client):
                results.send_nowait(b"done").add_done_callback(lambda _, one=one: call(*one))
            outcome = outcomes.get(timeout=10)
            if one[0] == results.send:
                assert "make the call in another thread" in str(outcome)
            else:
                assert isinstance(outcome, Future), outcome
                outcome.result(10)
        assert subscriptions["q"].acked == {0}


def test_a_callback_cannot_close_the_client_that_calls_it(client: Client) -> None:
    """Its thread would wait for itself, and so would all others."""
    outcome: SimpleQueue[Exception] = SimpleQueue()

    def close(_: Future[MessageId]) -> None:
        try:
            client.close()
        except ClientClosed as error:
            outcome.put(error)

    with client.producer("clicks") as producer:
        with paused(client):
            producer.send_nowait(b"0").add_done_callback(close)
        assert "make the call in another thread" in str(outcome.get(timeout=10))
        producer.send(b"1")


def test_a_block_acknowledges_or_gives_back(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks") as producer:
        producer.send_many([b"0", b"1"])
    with client.queue_consumer("clicks", subscription="q", start=EARLIEST, redelivery=Backoff(0.1)) as queue:
        with queue.receive(timeout=5):
            pass
        message = queue.receive(timeout=5)
        with pytest.raises(ZeroDivisionError), message:
            raise ZeroDivisionError
        again = queue.receive(timeout=5)
        assert (again.id, again.redelivery_count) == (message.id, 1)
        queue.nack(again).result(5)
        queue.ack(queue.receive(timeout=5)).result(5)
    assert cluster.topics["public/default/clicks"].shards[1].subscriptions["q"].acked == {0, 1}


@pytest.mark.parametrize("ending", [KeyboardInterrupt, GeneratorExit])
def test_the_end_of_a_program_is_no_failure_of_its_message(
    cluster: ScriptedCluster, client: Client, ending: type[BaseException]
) -> None:
    with client.producer("clicks", batching=Batching(linger=1, max_messages=3)) as producer:
        producer.send_many([b"0", b"1", b"2"], keys=["ann"] * 3)
    with client.queue_consumer("clicks", subscription="q", start=EARLIEST, key_ordered=True, prefetch=3) as queue:
        with pytest.raises(ending), queue.receive(timeout=5):
            raise ending
        again = [queue.receive(timeout=5) for _ in range(3)]
        assert [(message.payload, message.redelivery_count) for message in again] == [(b"0", 0), (b"1", 0), (b"2", 0)]


def test_a_seek_of_one_shard_keeps_what_was_fetched_of_others(cluster: ScriptedCluster, client: Client) -> None:
    cluster.create("clicks", shards=2)
    with client.producer("clicks") as producer:
        ids = producer.send_many([b"%d" % number for number in range(40)], keys=[str(number) for number in range(40)])
    with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        first = next(consumer)
        assert consumer._queue.fetched
        other = next(one for one in ids if one.shard != first.id.shard)
        consumer.seek(other)
        seen = {first.id}
        while len(seen) < 40:
            seen.add(consumer.receive(timeout=5).id)


def test_what_the_loop_takes_back_is_behind_what_the_user_gets_meanwhile(client: Client) -> None:
    """Else acknowledging a message of a stream would acknowledge earlier ones that go to another consumer."""
    got: list[Message] = []

    class Fetched(deque[Message]):
        def _interrupted(self, message: Message) -> Message:
            if not got and len(self) == 7:
                got.append(super().popleft())
            return message

        def pop(self) -> Message:  # type: ignore[override]
            return self._interrupted(super().pop())

        def popleft(self) -> Message:
            return self._interrupted(super().popleft())

    with client.producer("clicks") as producer:
        producer.send_many([b"%d" % number for number in range(10)])
    with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        next(consumer)
        consumer._queue.fetched = Fetched(consumer._queue.fetched)
        taken = consumer._queue.take_fetched()
    assert [int(message.payload) for message in (*got, *taken)] == list(range(1, 10))


def test_a_seek_voids_what_was_fetched(client: Client) -> None:
    with client.producer("clicks") as producer:
        producer.send_many([b"%d" % number for number in range(100)])
    with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        for message in consumer:
            if message.payload == b"20":
                break
        consumer.seek(MessageId(1, 5))
        assert next(consumer).payload == b"5"


def test_what_cannot_be_sent_raises_at_the_call(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks", max_pending_bytes=1000) as producer:
        with pytest.raises(InvalidArgument, match="encode"):
            producer.send_nowait("text")  # type: ignore[arg-type]
        with pytest.raises(MessageTooLarge):
            producer.send_nowait(bytes((5 << 20) + 1))
        with pytest.raises(MessageTooLarge):
            producer.send_nowait(b"", properties={"large": "x" * (5 << 20)})
        cluster.on_batch = lambda shard, header: Fate.DROP
        future: Future[MessageId] = producer.send_nowait(bytes(900))
        with pytest.raises(QueueFull):
            producer.send_nowait(bytes(900))
        with pytest.raises(QueueFull):
            producer.send_nowait(b"", properties={"large": "x" * 900})
        cluster.on_batch = lambda shard, header: Fate.STORE
        cluster.cut_from_another_thread()
        assert future.result(10) == MessageId(1, 0)
        assert producer.pending_bytes == 0


def test_what_was_accepted_is_sent_although_another_thread_took_its_room(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the next call would raise QueueFull, and its caller send the wrong message again."""
    its_portal, others = client._portal(), list[Future[MessageId]]()
    post = its_portal.inbox.add

    def post_behind_another(*arguments: Any) -> bool:
        monkeypatch.undo()
        others.append(threads.submit(producer.send, bytes(600)))
        while not producer.pending_bytes:
            time.sleep(0.001)
        return post(*arguments)

    with (
        client.producer("clicks", max_pending_bytes=1000) as producer,
        concurrent.futures.ThreadPoolExecutor(1) as threads,
    ):
        cluster.on_batch = lambda shard, header: Fate.DROP
        monkeypatch.setattr(its_portal.inbox, "add", post_behind_another)
        accepted = producer.send_nowait(bytes(700))
        cluster.on_batch = lambda shard, header: Fate.STORE
        cluster.cut_from_another_thread()
        assert {one.result(10).offset for one in (*others, accepted)} == {0, 1}
        assert producer.pending_bytes == 0


def test_while_a_thread_waits_for_room_send_nowait_refuses(cluster: ScriptedCluster, client: Client) -> None:
    with (
        client.producer("clicks", max_pending_bytes=1000) as producer,
        concurrent.futures.ThreadPoolExecutor(1) as threads,
    ):
        cluster.on_batch = lambda shard, header: Fate.DROP
        producer.send_nowait(bytes(500))
        waiting = threads.submit(producer.send, bytes(600))
        while not producer._inner._router.waiting:
            time.sleep(0.001)
        with pytest.raises(QueueFull):
            producer.send_nowait(b"small")
        cluster.on_batch = lambda shard, header: Fate.STORE
        cluster.cut_from_another_thread()
        assert waiting.result(10).offset == 1


def test_no_batch_lingers_when_a_message_finds_no_room(client: Client) -> None:
    with client.producer("clicks", batching=Batching(linger=60.0), max_pending_bytes=100) as producer:
        future: Future[MessageId] = producer.send_nowait(bytes(80))
        with pytest.raises(QueueFull, match="wait for futures"):
            producer.send_nowait(bytes(80))
        assert future.result(30.0) == MessageId(1, 0)


@pytest.mark.parametrize("kind", ["stream", "queue"])
def test_threads_that_wait_share_what_arrives(client: Client, kind: str) -> None:
    """Else one of them would keep messages while the others are idle."""
    opening = client.stream_consumer if kind == "stream" else client.queue_consumer
    with (
        opening("clicks", subscription="s") as consumer,
        client.producer("clicks") as producer,
        concurrent.futures.ThreadPoolExecutor(3) as threads,
    ):
        waiting = [threads.submit(next, consumer) for _ in range(3)]
        while len(consumer._inner._core.changed._waiters) < 3:
            time.sleep(0.001)
        producer.send_many([b"0", b"1", b"2"])
        assert sorted(one.result(10).payload for one in waiting) == [b"0", b"1", b"2"]


def test_a_failure_of_an_unused_future_is_raised_by_the_next_call(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks") as producer:
        cluster.on_batch = lambda shard, header: error("MALFORMED", "unseen")
        future = producer.send_nowait(b"x")
        while not future.done():
            pass
        cluster.on_batch = lambda shard, header: Fate.STORE
        with pytest.raises(InvalidArgument, match="unseen"):
            producer.send_nowait(b"y")
        producer.send(b"z")
        cluster.on_batch = lambda shard, header: error("MALFORMED", "seen")
        with pytest.raises(InvalidArgument, match="seen"):
            producer.send_nowait(b"x").result(5)
        cluster.on_batch = lambda shard, header: Fate.STORE
        producer.send(b"z")


def test_a_flush_raises_the_failure_of_an_unused_future(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks") as producer:
        cluster.on_batch = lambda shard, header: error("MALFORMED", "unseen")
        producer.send_nowait(b"x")
        with pytest.raises(InvalidArgument, match="unseen"):
            producer.flush()
        producer.flush()


def test_who_sees_one_failure_has_not_seen_the_next(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks") as producer:
        cluster.on_batch = lambda shard, header: error("MALFORMED", "refused")
        seen, cancelled, unseen = (producer.send_nowait(b"x") for _ in range(3))
        cancelled.cancel()
        assert concurrent.futures.wait([seen, unseen], 10).done == {seen, unseen}
        assert isinstance(seen.exception(), InvalidArgument)
        with pytest.raises(InvalidArgument, match="refused"):
            producer.flush()
        producer.flush()


def test_several_threads_share_a_producer(cluster: ScriptedCluster, client: Client) -> None:
    with client.producer("clicks") as producer:
        threads = [threading.Thread(target=lambda: [producer.send_nowait(b"x") for _ in range(500)]) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        producer.flush()
    assert cluster.topics["public/default/clicks"].shards[1].end == 2000


def interrupt_next_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """By Ctrl-C, when its result has just arrived."""
    result = concurrent.futures.Future.result

    def interrupted(future: Future[object], timeout: float | None = None) -> None:
        monkeypatch.undo()
        result(future, timeout)
        raise KeyboardInterrupt

    monkeypatch.setattr(concurrent.futures.Future, "result", interrupted)


def test_ctrl_c_interrupts_a_wait_and_the_client_stays_usable(client: Client) -> None:
    with client.stream_consumer("clicks", subscription="s") as consumer:
        timer = threading.Timer(0.2, lambda: os.kill(os.getpid(), 2))
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            consumer.receive()
        with client.producer("clicks") as producer:
            producer.send(b"x")
        assert consumer.receive(timeout=5).payload == b"x"


@pytest.mark.parametrize("receive", ["receive", "receive_batch", "batches"])
def test_ctrl_c_loses_no_message_that_has_just_arrived(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch, receive: str
) -> None:
    with client.producer("clicks", batching=Batching(max_messages=1)) as producer:
        producer.send_many([b"0", b"1"])
    with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        interrupt_next_wait(monkeypatch)
        with pytest.raises(KeyboardInterrupt):
            next(consumer.batches()) if receive == "batches" else getattr(consumer, receive)()
        assert [consumer.receive(timeout=5).payload for _ in range(2)] == [b"0", b"1"]


@pytest.mark.parametrize("receive", ["receive", "__next__"])
def test_with_key_order_a_message_that_ctrl_c_kept_back_does_not_pass_a_failed_one(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch, receive: str
) -> None:
    with client.producer("jobs", batching=Batching(max_messages=1)) as producer:
        producer.send_many([b"0", b"1"], keys=["k", "k"])
    with client.queue_consumer("jobs", subscription="q", key_ordered=True, start=EARLIEST) as queue:
        first = queue.receive(timeout=5)
        interrupt_next_wait(monkeypatch)
        with pytest.raises(KeyboardInterrupt):
            getattr(queue, receive)()
        queue.nack(first, delay=0).result(5)
        assert [queue.receive(timeout=5).payload for _ in range(2)] == [b"0", b"1"]


def test_ctrl_c_before_on_shards_is_called_leaves_the_consumer_usable(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Interrupted(SimpleQueue[object]):
        def get(self, *arguments: object, **options: object) -> None:
            monkeypatch.undo()
            super().get()
            raise KeyboardInterrupt

    with client.stream_consumer("clicks", subscription="s", on_shards=lambda gained, released: None) as consumer:
        monkeypatch.setattr(portal, "SimpleQueue", Interrupted)
        with pytest.raises(KeyboardInterrupt):
            consumer.receive()
        with client.producer("clicks") as producer:
            producer.send(b"x")
        assert consumer.receive(timeout=5).payload == b"x"


def test_ctrl_c_in_a_call_that_does_not_wait_keeps_no_later_one_from_being_made(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        monkeypatch.undo()
        raise KeyboardInterrupt

    with client.producer("clicks") as producer:
        monkeypatch.setattr(client._portal()._loop, "call_soon_threadsafe", interrupted)
        with pytest.raises(KeyboardInterrupt):
            producer.send_nowait(b"0")
        producer.send_nowait(b"1").result(timeout=5)


def test_ctrl_c_at_the_begin_of_a_wait_loses_no_later_message(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client's thread has begun to wait for one by then."""
    its_portal = client._portal()
    start = its_portal._start

    def interrupted(work: Coroutine[Any, Any, Any]) -> None:
        monkeypatch.undo()
        start(work)
        raise KeyboardInterrupt

    with (
        client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer,
        client.producer("clicks") as producer,
    ):
        monkeypatch.setattr(its_portal, "_start", interrupted)
        with pytest.raises(KeyboardInterrupt):
            consumer.receive()
        producer.send(b"0")
        assert consumer.receive(timeout=5).payload == b"0"


def test_closed_and_unentered_clients_raise_client_closed(cluster: ScriptedCluster) -> None:
    client = connect(cluster.brokers[0].address)
    with pytest.raises(ClientClosed, match="with connect"):
        client.admin.topics.list()
    with client:
        assert client.admin.topics.list() == []
    with pytest.raises(ClientClosed):
        client.admin.topics.list()
    client.close()


def test_what_was_closed_with_its_client_is_left_without_an_error(cluster: ScriptedCluster) -> None:
    """Another thread may have closed it."""
    with (
        connect(cluster.brokers[0].address) as client,
        client.producer("clicks") as producer,
        client.queue_consumer("clicks", subscription="q") as queue,
    ):
        client.close()
        producer.close()
        queue.close()


def test_the_thread_ends_with_the_client(cluster: ScriptedCluster) -> None:
    with connect(cluster.brokers[0].address) as client, client.producer("clicks") as producer:
        producer.send(b"x")
    assert "magnetar-client" not in {thread.name for thread in threading.enumerate()}


def test_a_stop_may_come_late(cluster: ScriptedCluster) -> None:
    """As from the handler of a second signal."""
    with connect(cluster.brokers[0].address) as client, client.queue_consumer("jobs", subscription="w") as queue:
        pass
    queue.stop()


@pytest.mark.parametrize("closed", ["consumer", "client"])
def test_what_was_only_fetched_does_not_count_at_a_close(cluster: ScriptedCluster, client: Client, closed: str) -> None:
    with client.producer("jobs") as producer:
        producer.send_many([b"x"] * 100)
    with client.queue_consumer("jobs", subscription="q", start=EARLIEST, prefetch=100) as queue:
        next(queue)
        assert queue._queue.fetched
        (queue if closed == "consumer" else client).close()
    (shard,) = cluster.topics["public/default/jobs"].shards.values()
    assert {offset for offset, count in shard.subscriptions["q"].counts.items() if count} == {0}


def test_a_blocking_consumer_runs_and_stops_by_signal(client: Client) -> None:
    with client.producer("jobs") as producer:
        producer.send_many([b"%d" % number for number in range(5)])
    done: list[bytes] = []

    def handle(message: Message) -> None:
        done.append(message.payload)
        if len(done) == 5:
            os.kill(os.getpid(), signal.SIGTERM)

    with client.queue_consumer("jobs", subscription="w", start=EARLIEST) as queue:
        queue.run(handle, concurrency=1)
        assert list(queue) == []
    assert done == [b"0", b"1", b"2", b"3", b"4"]


def test_a_handler_that_cannot_give_its_message_back_does_not_acknowledge_it(client: Client) -> None:
    with client.producer("jobs") as producer:
        producer.send_many([b"too long", b"no dead letters"])
    counts: dict[bytes, int] = {}

    def handle(message: Message) -> None:
        counts[message.payload] = message.redelivery_count
        if message.redelivery_count:
            if sum(counts.values()) == 2:
                queue.stop()
        elif message.payload == b"too long":
            queue.nack(message, delay=200_000)
        else:
            queue.dead_letter(message, "wrong")

    with client.queue_consumer("jobs", subscription="w", start=EARLIEST) as queue:
        limit = threading.Timer(20, queue.stop)
        limit.start()
        queue.run(handle, concurrency=1)
        limit.cancel()
    assert counts == {b"too long": 1, b"no dead letters": 1}


def test_a_failure_is_recorded_before_any_future_of_its_batch_is_done(cluster: ScriptedCluster, client: Client) -> None:
    resume = threading.Event()
    with client.producer("clicks") as producer:
        cluster.on_batch = lambda shard, header: error("MALFORMED", "unseen")
        with paused(client):
            ignored = producer.send_nowait(b"x")
            Future.add_done_callback(ignored, lambda _: resume.wait(30))  # This holds up the client's thread.
        try:
            concurrent.futures.wait([ignored], 30)
            with pytest.raises(InvalidArgument, match="unseen"):
                producer.send_nowait(b"y")
        finally:
            resume.set()


def test_a_plain_loop_of_sends_is_slowed_down_before_its_buffer_is_full(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the client's thread makes progress only while the loop pauses, as if it never got the GIL otherwise."""
    with client.producer("clicks", max_pending_bytes=100_000) as producer, ExitStack() as stalled:

        def pause(seconds: float) -> None:
            assert producer.pending_bytes > 45_000
            stalled.close()
            producer.flush()
            stalled.enter_context(paused(client))

        monkeypatch.setattr("magnetar.client.sync._producer.time", SimpleNamespace(sleep=pause))
        stalled.enter_context(paused(client))
        futures = [producer.send_nowait(bytes(1000)) for _ in range(500)]
    assert [future.result().offset for future in futures] == list(range(500))
