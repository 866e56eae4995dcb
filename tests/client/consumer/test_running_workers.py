"""`QueueConsumer.run`: a handler for each message."""

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from dataclasses import make_dataclass
from functools import partial
from types import SimpleNamespace

import pytest

from magnetar.client import (
    EARLIEST,
    LATEST,
    Backoff,
    Client,
    ClientClosed,
    ConsumerStopped,
    InvalidArgument,
    Message,
    QueueConsumer,
)
from magnetar.client._consumer import worker
from testing.scripted_broker import ScriptedCluster, Shard, error
from testing.timeouts import outages_reported_after


@pytest.fixture
def shard(cluster: ScriptedCluster) -> Shard:
    (shard,) = cluster.create("jobs").shards.values()
    return shard


@pytest.fixture
async def queue(shard: Shard, client: Client) -> AsyncIterator[QueueConsumer]:
    async with client.queue_consumer("jobs", subscription="w", start=EARLIEST, redelivery=Backoff(0.1)) as queue:
        yield queue


async def send(client: Client, *payloads: bytes, key: str | None = None) -> None:
    async with client.producer("jobs") as producer:
        await producer.send_many(payloads, keys=[key] * len(payloads) if key else None)


async def test_a_handler_that_fails_ends_nothing_and_gets_its_message_again(
    client: Client, queue: QueueConsumer, shard: Shard, caplog: pytest.LogCaptureFixture
) -> None:
    await send(client, *(b"%d" % number for number in range(20)))
    done: list[int] = []

    async def handle(message: Message) -> None:
        number = int(message.payload)
        if number == 7 and not message.redelivery_count:
            raise ZeroDivisionError("the seventh")
        done.append(number)
        if len(done) == 20:
            queue.stop()

    await queue.run(handle, stop_on=())
    assert sorted(done) == list(range(20))
    assert len(shard.subscriptions["w"].acked) == 20  # durable on return
    assert "the seventh" in caplog.text


async def test_an_inner_cancellation_is_a_failure_like_others(client: Client, queue: QueueConsumer) -> None:
    await send(client, b"0")

    async def handle(message: Message) -> None:
        if message.redelivery_count:
            queue.stop()
            return
        raise asyncio.CancelledError

    await queue.run(handle, stop_on=())


async def test_no_more_handlers_run_than_asked_for(client: Client, queue: QueueConsumer) -> None:
    await send(client, *[b"x"] * 10)
    running = most = done = 0

    async def handle(message: Message) -> None:
        nonlocal running, most, done
        running += 1
        most = max(most, running)
        await asyncio.sleep(0)
        running, done = running - 1, done + 1
        if done == 10:
            queue.stop()

    await queue.run(handle, concurrency=3, stop_on=())
    assert most == 3


async def test_a_plain_function_runs_in_a_thread(client: Client, queue: QueueConsumer) -> None:
    await send(client, b"x")
    threads: list[threading.Thread] = []
    loop = asyncio.get_running_loop()

    def handle(message: Message) -> None:
        threads.append(threading.current_thread())
        loop.call_soon_threadsafe(queue.stop)

    await queue.run(handle, stop_on=())
    assert threads != [threading.current_thread()]


class TimesOut(BaseException):
    """As some libraries raise it, so that `except Exception` does not catch it."""


class HasNoText(Exception):
    def __str__(self) -> str:
        raise AttributeError


@pytest.mark.parametrize("raised", [StopIteration, GeneratorExit, KeyboardInterrupt, SystemExit, TimesOut, HasNoText])
async def test_a_plain_function_may_raise_anything(
    client: Client, queue: QueueConsumer, raised: type[BaseException]
) -> None:
    """Some would end the event loop, or never reach it."""
    await send(client, b"x")
    loop = asyncio.get_running_loop()

    def handle(message: Message) -> None:
        if not message.redelivery_count:
            raise raised
        loop.call_soon_threadsafe(queue.stop)

    async with asyncio.timeout(10):
        await queue.run(handle, concurrency=1, stop_on=())


async def test_an_error_that_is_no_exception_is_a_failure_like_others(client: Client, queue: QueueConsumer) -> None:
    await send(client, b"x")

    async def handle(message: Message) -> None:
        if not message.redelivery_count:
            raise TimesOut
        queue.stop()

    async with asyncio.timeout(10):
        await queue.run(handle, concurrency=1, stop_on=())


@pytest.mark.parametrize("fails", [False, True])
async def test_what_is_handled_in_an_outage_is_acknowledged_or_comes_again(
    cluster: ScriptedCluster, client: Client, shard: Shard, *, fails: bool
) -> None:
    """No call of the worker may take the report of the outage for its own failure."""
    async with client.queue_consumer("jobs", subscription="w", start=EARLIEST, redelivery=Backoff(0.1)) as queue:
        await send(client, b"x")

        async def handle(message: Message) -> None:
            if not message.redelivery_count:
                cluster.on_open = lambda shard: error("UNAVAILABLE")
                with outages_reported_after(0.3, client):
                    cluster.brokers[0].cut()
                    while queue._core.failure is None:
                        await queue._core.change()
                cluster.on_open = lambda shard: None
                if fails:
                    raise ConnectionError
            queue.stop()

        async with asyncio.timeout(10):
            await queue.run(handle, concurrency=1, stop_on=())
        await cluster.until(lambda: shard.subscriptions["w"].acked == {0})


async def test_with_key_order_a_key_is_handled_in_order_also_after_a_failure(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    done: list[bytes] = []
    async with client.queue_consumer(
        "jobs", subscription="k", key_ordered=True, start=EARLIEST, redelivery=Backoff(0.1)
    ) as queue:
        await send(client, b"open", b"deposit", b"close", key="ann")

        async def handle(message: Message) -> None:
            await asyncio.sleep(0)
            if message.payload == b"open" and not message.redelivery_count:
                raise ConnectionError
            done.append(message.payload)
            if message.payload == b"close":
                queue.stop()

        await queue.run(handle, stop_on=())
    assert done == [b"open", b"deposit", b"close"]


async def test_with_key_order_two_workers_of_a_consumer_do_not_handle_a_key_at_once(
    client: Client, shard: Shard, caplog: pytest.LogCaptureFixture
) -> None:
    running: list[bytes] = []

    async def handle(message: Message) -> None:
        running.append(message.payload)
        for _ in range(10):
            await asyncio.sleep(0)  # The other worker would take the next message.
        assert running == [message.payload]
        running.clear()
        if message.payload == b"2":
            queue.stop()

    async with client.queue_consumer("jobs", subscription="k", key_ordered=True, start=EARLIEST, prefetch=3) as queue:
        await send(client, b"0", b"1", b"2", key="ann")
        async with asyncio.timeout(10):
            await asyncio.gather(*(queue.run(handle, concurrency=1, stop_on=()) for _ in range(2)))
    assert shard.subscriptions["k"].acked == {0, 1, 2}
    assert "second call waits for the first" in caplog.text
    assert "could not be handled" not in caplog.text


async def test_with_key_order_a_handler_may_give_its_message_back(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    done: list[bytes] = []
    async with client.queue_consumer("jobs", subscription="k", key_ordered=True, start=EARLIEST, prefetch=3) as queue:
        await send(client, b"open", b"deposit", b"close", key="ann")

        async def handle(message: Message) -> None:
            if message.payload == b"open" and not message.redelivery_count:
                queue.nack(message, delay=0.01)
                return
            done.append(message.payload)
            if message.payload == b"close":
                queue.stop()

        await queue.run(handle, stop_on=())
    assert done == [b"open", b"deposit", b"close"]


async def test_a_signal_lets_handlers_end_and_gives_the_rest_back(
    client: Client, queue: QueueConsumer, shard: Shard
) -> None:
    await send(client, *(b"%d" % number for number in range(10)))
    former = signal.getsignal(signal.SIGTERM)
    ended: list[bytes] = []

    async def handle(message: Message) -> None:
        if message.payload == b"1":
            os.kill(os.getpid(), signal.SIGTERM)
        await queue._core.stopped.wait()
        ended.append(message.payload)

    await queue.run(handle, concurrency=2)
    assert ended == [b"0", b"1"]
    assert signal.getsignal(signal.SIGTERM) is former
    with pytest.raises(ConsumerStopped):
        await queue.receive()
    async with client.queue_consumer("jobs", subscription="w") as other:
        assert {(await other.receive(5)).payload for _ in range(8)} == {b"%d" % number for number in range(2, 10)}


async def test_a_signal_stops_all_workers_of_the_process(client: Client, queue: QueueConsumer) -> None:
    former = signal.getsignal(signal.SIGTERM)
    begun: list[str] = []

    async def handle(message: Message) -> None:
        begun.append(message.payload.decode())
        if len(begun) == 2:
            os.kill(os.getpid(), signal.SIGTERM)

    async with client.queue_consumer("jobs", subscription="other", start=EARLIEST) as other:
        await send(client, b"x")
        async with asyncio.timeout(10):
            await asyncio.gather(queue.run(handle), other.run(handle))
    assert signal.getsignal(signal.SIGTERM) is former


async def test_a_second_signal_cancels_at_once(client: Client, queue: QueueConsumer, shard: Shard) -> None:
    await send(client, b"x")

    async def handle(message: Message) -> None:
        os.kill(os.getpid(), signal.SIGINT)
        await queue._core.stopped.wait()
        os.kill(os.getpid(), signal.SIGINT)
        await asyncio.Event().wait()

    async with asyncio.timeout(10):
        await queue.run(handle, grace=1000)
    assert not shard.subscriptions["w"].acked


async def test_a_message_whose_handler_is_cancelled_before_it_begins_is_given_back(
    client: Client, shard: Shard
) -> None:
    async with client.queue_consumer("jobs", subscription="k", key_ordered=True, start=EARLIEST, prefetch=2) as queue:
        await send(client, b"1", b"2", key="ann")

        async def handle(message: Message) -> None:
            for _ in range(2):
                os.kill(os.getpid(), signal.SIGINT)

        await queue.run(handle)
        async with client.queue_consumer("jobs", subscription="k", key_ordered=True) as other:
            assert (await other.receive(5)).payload == b"2"


async def test_handlers_are_cancelled_when_their_time_is_over(client: Client, queue: QueueConsumer) -> None:
    await send(client, b"x")

    async def handle(message: Message) -> None:
        queue.stop()
        await asyncio.Event().wait()

    await queue.run(handle, grace=0.01, stop_on=())
    async with client.queue_consumer("jobs", subscription="w") as other:
        assert (await other.receive(5)).payload == b"x"


async def test_a_cancelled_run_cancels_its_handlers(client: Client, queue: QueueConsumer) -> None:
    await send(client, b"x")
    began, cancelled = asyncio.Event(), asyncio.Event()

    async def handle(message: Message) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    running = asyncio.create_task(queue.run(handle, stop_on=()))
    await began.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert cancelled.is_set()


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_run_whose_consumer_is_closed_cancels_its_handlers(
    client: Client, queue: QueueConsumer, concurrency: int
) -> None:
    """Nothing that they do could be acknowledged. With a concurrency of 1 the worker does not wait for messages."""
    await send(client, b"x")
    began, cancelled = asyncio.Event(), asyncio.Event()

    async def handle(message: Message) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    running = asyncio.create_task(queue.run(handle, concurrency=concurrency, stop_on=()))
    await began.wait()
    await queue.close()
    with pytest.raises(ClientClosed, match="call stop"):
        await asyncio.wait_for(running, 10)
    assert cancelled.is_set()


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_after_a_cancelled_run_a_key_goes_on_where_it_was(
    cluster: ScriptedCluster, client: Client, shard: Shard, monkeypatch: pytest.MonkeyPatch, concurrency: int
) -> None:
    """Messages 1 and 2 wait in the consumer, or 1 in the worker: none of them may pass the one before."""
    monkeypatch.setattr(worker, "WAITING_MAX", 1)
    began = asyncio.Event()

    async def handle(message: Message) -> None:
        for _ in range(10):
            await asyncio.sleep(0)  # The worker takes what it has room for.
        began.set()
        await asyncio.Event().wait()

    async with client.queue_consumer("jobs", subscription="k", key_ordered=True, start=EARLIEST, prefetch=3) as queue:
        await send(client, b"0", b"1", b"2", key="ann")
        running = asyncio.create_task(queue.run(handle, concurrency=concurrency, stop_on=()))
        await began.wait()
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert [(await queue.receive(5)).payload for _ in range(3)] == [b"0", b"1", b"2"]


async def test_iteration_ends_at_the_stop_and_what_was_got_can_be_acknowledged(client: Client, shard: Shard) -> None:
    await send(client, b"0", b"1", b"2")
    async with client.stream_consumer("jobs", subscription="s", start=EARLIEST) as consumer:
        got = []
        async for message in consumer:
            got.append(message)
            consumer.stop()
        assert await consumer.receive_batch() == []
        await consumer.ack(got[0])
    assert shard.subscriptions["s"].floor == 1


async def test_a_loop_that_asks_a_stopped_consumer_for_lists_lets_others_run(queue: QueueConsumer) -> None:
    queue.stop()
    await asyncio.sleep(0)
    has_run: list[bool] = []
    asyncio.get_running_loop().call_soon(has_run.append, True)
    for _ in range(10):
        assert await queue.receive_batch(timeout=1) == []
    assert has_run


async def test_what_waits_behind_a_message_is_not_handled_after_a_seek(client: Client, shard: Shard) -> None:
    await send(client, b"0", b"1", b"2", key="ann")
    begun: list[bytes] = []

    async def handle(message: Message) -> None:
        begun.append(message.payload)
        [fetcher] = queue._core.subscription_fetchers
        while len(begun) == 1 and not (fetcher._progress.held() == [(0, 3)] and fetcher._credits.all_taken):  # noqa: ASYNC110
            await asyncio.sleep(0)
        await queue.seek(LATEST)
        asyncio.get_running_loop().call_later(0.05, queue.stop)

    async with client.queue_consumer("jobs", subscription="k", key_ordered=True, start=EARLIEST, prefetch=10) as queue:
        await queue.run(handle, stop_on=())
    assert begun == [b"0"]


def yields(message: Message) -> Iterator[None]:
    """A call would only make a generator, and acknowledge the message."""
    yield


async def yields_later(message: Message) -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize(
    "arguments",
    [{"concurrency": 0}, {"grace": -1.0}, {"handle": None}, {"handle": yields}, {"handle": yields_later}],
)
async def test_impossible_arguments_are_refused(queue: QueueConsumer, arguments: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument):
        await queue.run(**{"handle": print, "stop_on": (), **arguments})  # type: ignore[arg-type]


async def forgets_to_await(message: Message) -> object:
    return asyncio.sleep(0)


def reports_lazily(message: Message) -> Iterator[str]:
    return (str(byte) for byte in message.payload)


@pytest.mark.parametrize(
    ("handle", "acknowledged"),
    [
        (yields, 0),
        (yields_later, 0),
        (forgets_to_await, 0),
        (lambda message: (print(byte) for byte in message.payload), 0),
        (reports_lazily, 1),
    ],
)
async def test_work_that_never_started_is_not_acknowledged(client, queue, shard, caplog, handle, acknowledged) -> None:
    await send(client, b"0")
    loop = asyncio.get_running_loop()

    def wrapper(message: Message) -> object:
        loop.call_soon_threadsafe(queue.stop)
        return handle(message)

    await queue.run(wrapper, stop_on=())
    assert len(shard.subscriptions["w"].acked) == acknowledged
    assert ("whose code has not run" in caplog.text) == (not acknowledged)


async def test_a_nack_from_a_thread_precedes_the_handlers_return(client, queue, shard, monkeypatch) -> None:
    """In newer versions of Python, `run_in_executor` returns a finished future if the thread is fast enough."""
    await send(client, b"0")
    loop = asyncio.get_running_loop()

    def already_finished(executor, function, *arguments):
        future = loop.create_future()
        future.set_result(function(*arguments))
        return future

    def handle(message: Message) -> None:
        loop.call_soon_threadsafe(queue.stop)
        loop.call_soon_threadsafe(queue.nack, message, 0)

    with monkeypatch.context() as patch:
        patch.setattr(loop, "run_in_executor", already_finished)
        await queue.run(handle, stop_on=())
    assert not shard.subscriptions["w"].acked


async def test_a_handler_may_return_an_async_generator_that_it_has_started(client, queue, shard) -> None:
    await send(client, b"0")

    async def handle(message: Message) -> object:
        queue.stop()
        await anext(pages := yields_later(message))
        return pages

    await queue.run(handle, stop_on=())
    assert len(shard.subscriptions["w"].acked) == 1


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("outcome", ["result", "cancelled", "pending", KeyError, StopIteration, KeyboardInterrupt])
async def test_a_returned_future_decides_the_outcome(client, queue, shard, outcome, is_async) -> None:
    await send(client, b"0")
    loop = asyncio.get_running_loop()

    class EndsWhenAwaited(Future):
        def add_done_callback(self, callback) -> None:
            super().add_done_callback(callback)
            ends = {"result": partial(self.set_result, 1), "cancelled": self.cancel, "pending": self.done}
            loop.call_soon(ends.get(outcome) or partial(self.set_exception, outcome()))

    def handle(message: Message) -> Future:
        loop.call_soon_threadsafe(queue.stop)
        return work

    async def handle_async(message: Message) -> Future:
        return handle(message)

    work = EndsWhenAwaited()
    await queue.run(handle_async if is_async else handle, stop_on=(), grace=0.01 if outcome == "pending" else 3600)
    assert len(shard.subscriptions["w"].acked) == (outcome == "result")
    assert work.done() == (outcome != "pending")


@pytest.mark.parametrize(
    "call",
    [
        lambda queue, message: partial(queue.postpone, message),
        lambda queue, message: partial(queue.nack, messages=message.batch, seconds=1),
        lambda queue, message: partial(queue.dead_letter, message, "invalid", 1),
    ],
)
async def test_wrong_arguments_in_a_callback_keep_the_message(client, queue, shard, monkeypatch, call) -> None:
    await send(client, b"0")
    loop, reported = asyncio.get_running_loop(), []
    monkeypatch.setattr(loop, "call_exception_handler", lambda context: reported.append(type(context.get("exception"))))

    def handle(message: Message) -> None:
        loop.call_soon_threadsafe(queue.stop)
        loop.call_soon_threadsafe(call(queue, message))

    await queue.run(handle, stop_on=())
    assert TypeError in reported
    assert not shard.subscriptions["w"].acked


@pytest.mark.parametrize("wrap", [lambda task: task, asyncio.gather, lambda task: asyncio.sleep(0, task)])
@pytest.mark.parametrize("outcome", ["result", "error", "pending"])
async def test_a_returned_task_decides_the_outcome(client, queue, shard, outcome, wrap) -> None:
    await send(client, b"0")

    async def work() -> None:
        queue.stop()
        if outcome == "pending":
            await asyncio.Event().wait()
        if outcome == "error":
            raise KeyError

    async def handle(message: Message) -> object:
        return asyncio.ensure_future(wrap(asyncio.create_task(work())))

    await queue.run(handle, stop_on=(), grace=0.01 if outcome == "pending" else 3600)
    assert len(shard.subscriptions["w"].acked) == (outcome == "result")


@pytest.mark.parametrize(
    "kind",
    [
        list,
        tuple,
        set,
        dict.fromkeys,
        lambda tasks: dict(enumerate(tasks)),
        lambda tasks: [[], {"mail": tasks}],
        lambda tasks: {tasks[0]: tasks[1:]},
        lambda tasks: {"order": 7, "mails": [None, *tasks]},
        lambda tasks: make_dataclass("Sent", ["order", "mails"])(7, tasks),
    ],
)
@pytest.mark.parametrize("outcome", ["result", "error", "pending"])
async def test_several_returned_tasks_decide_the_outcome(client, queue, shard, outcome, kind) -> None:
    await send(client, b"0")
    tasks = []

    async def work(number: int) -> None:
        queue.stop()
        if outcome == "pending":
            await asyncio.Event().wait()
        if outcome == "error" and number == 1:
            raise KeyError

    async def handle(message: Message) -> object:
        tasks.extend(asyncio.create_task(work(number)) for number in range(3))
        return kind(tasks)

    await queue.run(handle, stop_on=(), grace=0.01 if outcome == "pending" else 3600)
    assert len(shard.subscriptions["w"].acked) == (outcome == "result")
    assert all(task.done() or task.cancelling() for task in tasks)


async def test_a_worker_says_once_that_it_waits_for_returned_tasks(client, queue, caplog, monkeypatch) -> None:
    monkeypatch.setattr("magnetar.client._consumer.worker_task.RETURNED_WORK_S", 0.0)
    await send(client, b"0", b"1")

    async def handle(message: Message) -> object:
        if message.payload == b"1":
            queue.stop()
        return asyncio.create_task(asyncio.sleep(0.01))

    await queue.run(handle, stop_on=(), grace=3600)
    assert caplog.text.count("return None") == 1


@pytest.mark.parametrize("is_cyclic", [False, True])
async def test_the_futures_of_a_returned_service_are_not_awaited(client, queue, shard, is_cyclic) -> None:
    await send(client, b"0")
    state = {"service": SimpleNamespace(shutdown=asyncio.get_running_loop().create_future())}
    state["first"] = state["second"] = state if is_cyclic else 1

    async def handle(message: Message) -> object:
        queue.stop()
        return state

    await queue.run(handle, stop_on=(), grace=3600)
    assert len(shard.subscriptions["w"].acked) == 1


async def test_a_returned_future_may_belong_to_another_event_loop(client, queue, shard) -> None:
    await send(client, b"0")
    loop, other = asyncio.get_running_loop(), asyncio.new_event_loop()
    work = other.create_future()
    running = loop.run_in_executor(None, other.run_forever)

    async def handle(message: Message) -> object:
        queue.stop()
        loop.call_soon(other.call_soon_threadsafe, work.set_result, None)
        return work

    try:
        await queue.run(handle, stop_on=(), grace=3600)
    finally:
        other.call_soon_threadsafe(other.stop)
        await running
        other.close()
    assert len(shard.subscriptions["w"].acked) == 1
