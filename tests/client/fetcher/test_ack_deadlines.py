"""Messages of a queue that have to be acknowledged in time."""

import asyncio
import threading
from math import inf

import pytest

from magnetar.client import EARLIEST, Backoff, Client, InvalidArgument, Message, MessageId, QueueConsumer
from magnetar.client._consumer import worker
from magnetar.client._consumer.worker_task import WorkerTask
from magnetar.client._fetcher.ack_deadlines import AckDeadlines
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from testing.broker_world import eventually
from testing.scripted_broker import Fate, ScriptedCluster

SOON_S = 0.5


@pytest.fixture
async def queue(cluster: ScriptedCluster, client: Client) -> QueueConsumer:
    """Not entered. It has messages 0, 1 and 2, of one key."""
    cluster.create("jobs")
    async with client.producer("jobs") as producer:
        await producer.send_many([b"0", b"1", b"2"], keys=["ann"] * 3)
    return client.queue_consumer(
        "jobs",
        subscription="q",
        start=EARLIEST,
        key_ordered=True,
        redelivery=Backoff(0, 0),
        prefetch=10,
        ack_timeout=SOON_S,
    )


def test_each_message_has_its_time() -> None:
    deadlines: AckDeadlines[str] = AckDeadlines(10)
    assert deadlines.next_s == inf
    for offset, name in enumerate("abcd"):
        deadlines.begin(offset, name, now_s=offset)
    deadlines.end(0)
    deadlines.change(1, 5)
    deadlines.change(2, inf)
    deadlines.change(0, 1)
    assert deadlines.next_s == 5
    assert deadlines.take_due(4.9) == []
    assert deadlines.take_due(13) == ["d", "b"]
    assert deadlines.next_s == inf
    deadlines.change(2, 20)
    deadlines.begin(2, "again", now_s=15)
    assert deadlines.take_due(24) == []
    assert deadlines.take_due(25) == ["again"]


async def test_what_is_not_acknowledged_in_time_comes_again_and_a_late_acknowledgement_counts(
    cluster: ScriptedCluster, queue: QueueConsumer
) -> None:
    given_back: asyncio.Queue[None] = asyncio.Queue()

    def on_nack() -> Fate:
        given_back.put_nowait(None)
        return Fate.STORE

    cluster.on_nack = on_nack
    async with queue:
        first, *others = [await queue.receive(10) for _ in range(3)]
        for message in others:
            queue.ack(message)
        again = await queue.receive(10)
        assert (again.id, again.redelivery_count) == (first.id, 1)
        for _ in range(2):
            await given_back.get()
        await queue.ack(again)
        (shard,) = cluster.topics["public/default/jobs"].shards.values()
        assert all(shard.subscriptions["q"].is_acked(offset) for offset in range(3))


async def test_an_attempt_whose_time_was_over_does_not_end_the_next_one(queue: QueueConsumer) -> None:
    async with queue:
        first, *others = [await queue.receive(10) for _ in range(3)]
        for message in others:
            message.extend(3600)
        again = await queue.receive(10)
        again.extend(3600)
        source = again.batch.source
        assert isinstance(source, AckTimeoutFetcher)
        await queue.nack(first)
        assert source.is_held(again.batch, again.index)
        await queue.ack(first)
        assert not source.is_held(again.batch, again.index)


@pytest.mark.parametrize("as_batch", [False, True])
async def test_the_end_of_an_attempt_that_was_given_back_leaves_the_next_one_its_time(
    queue: QueueConsumer, as_batch: bool
) -> None:
    """A handler that has called nack() returns."""
    async with queue:
        first, *others = [await queue.receive(10) for _ in range(3)]
        for message in others:
            message.extend(3600)
        queue.nack(first)
        assert (await queue.receive(10)).redelivery_count == 1
        queue.ack(first.batch.part(first.index, first.index + 1) if as_batch else first)
        again = await queue.receive(10)
        assert (again.id, again.redelivery_count) == (first.id, 2)


async def test_a_message_whose_time_is_extended_stays(queue: QueueConsumer) -> None:
    async with queue:
        first, second, third = [await queue.receive(10) for _ in range(3)]
        queue.ack(third)
        await asyncio.to_thread(first.extend, 3600)
        assert (await queue.receive(10)).id == second.id
        first.extend(0.01)
        assert (await queue.receive(10)).id == first.id


async def test_the_time_goes_on_through_a_reconnect(cluster: ScriptedCluster, queue: QueueConsumer) -> None:
    loop = asyncio.get_running_loop()
    async with queue:
        began = loop.time()
        first, *others = [await queue.receive(10) for _ in range(3)]
        for message in others:
            queue.ack(message)
        cluster.brokers[0].cut()
        again = await queue.receive(10)
        assert again.id == first.id
        assert loop.time() - began >= SOON_S
        queue.ack(again)


async def test_a_handler_is_cancelled_when_its_time_is_over(queue: QueueConsumer) -> None:
    begun: list[tuple[bytes, int]] = []

    async def handle(message: Message) -> None:
        begun.append((message.payload, message.redelivery_count))
        if len(begun) == 1:
            await asyncio.Event().wait()
        if message.payload == b"1":
            # The time of the message behind it does not run yet.
            message.extend(3600)
            await asyncio.sleep(2 * SOON_S)
        if message.payload == b"2":
            queue.stop()

    async with queue:
        await queue.run(handle, stop_on=())
    assert begun == [(b"0", 0), (b"0", 1), (b"1", 0), (b"2", 0)]


async def test_a_handler_whose_time_is_over_before_it_has_begun_keeps_no_other_from_beginning(
    queue: QueueConsumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in uvloop, which runs timers before new tasks, after another handler has blocked it."""
    begun: list[tuple[bytes, int]] = []
    begin = WorkerTask._begin

    def begin_late(worker: WorkerTask, message: Message) -> None:
        begin(worker, message)
        source = message.batch.source
        assert isinstance(source, AckTimeoutFetcher)
        if message.id.offset == 0 and not message.redelivery_count:
            source._release_late(message.batch, message.index)

    async def handle(message: Message) -> None:
        begun.append((message.payload, message.redelivery_count))
        if message.payload == b"2":
            queue.stop()

    monkeypatch.setattr(WorkerTask, "_begin", begin_late)
    async with queue, asyncio.timeout(20 * SOON_S):
        await queue.run(handle, concurrency=1, stop_on=())
    assert begun == [(b"0", 1), (b"1", 0), (b"2", 0)]


async def test_each_late_handler_is_found_without_a_look_at_all_others(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If something hangs on which all of them wait, their times are over together."""
    many, looks, done = 200, 0, set[MessageId]()
    cluster.create("jobs")
    async with client.producer("jobs") as producer:
        await producer.send_many([b""] * many)
    jobs = client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, redelivery=Backoff(0, 0), prefetch=many, ack_timeout=SOON_S
    )

    def counted(message: Message) -> MessageId:
        nonlocal looks
        looks += 1
        return MessageId(message.batch.shard, message.batch.offsets[message.index])

    async def handle(message: Message) -> None:
        if not message.redelivery_count:
            await asyncio.Event().wait()
        done.add(message.id)
        if len(done) == many:
            jobs.stop()

    monkeypatch.setattr(Message, "id", property(counted))
    async with jobs, asyncio.timeout(40 * SOON_S):
        await jobs.run(handle, concurrency=many, stop_on=())
    assert looks < 20 * many


@pytest.mark.parametrize("waiting_max", [1000, 2])
async def test_a_thread_that_hangs_does_not_keep_the_messages_of_its_key(
    queue: QueueConsumer, monkeypatch: pytest.MonkeyPatch, waiting_max: int
) -> None:
    """Also if so many wait behind it that the worker takes none."""
    monkeypatch.setattr(worker, "WAITING_MAX", waiting_max)
    loop, came_again = asyncio.get_running_loop(), threading.Event()
    ended_by: list[bool] = []

    def handle(message: Message) -> None:
        if message.id.offset == 0 and not message.redelivery_count:
            ended_by.append(came_again.wait(20 * SOON_S))
        came_again.set()
        if message.payload == b"2":
            loop.call_soon_threadsafe(queue.stop)

    async with queue:
        await queue.run(handle, stop_on=())
    assert ended_by == [True]


async def test_threads_that_hang_leave_their_places_to_others_up_to_a_limit(
    queue: QueueConsumer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(worker, "LEFT_RUNNING_MAX", 1)
    released = threading.Event()
    attempts: list[int] = []

    def handle(message: Message) -> None:
        attempts.append(message.id.offset)
        released.wait(60.0)

    async with queue:
        running = asyncio.create_task(queue.run(handle, concurrency=1, stop_on=()))
        try:
            await eventually(lambda: "because 2 handlers are still running after their ack timeout" in caplog.text)
            assert attempts == [0, 0]
        finally:
            released.set()
        await eventually(lambda: 2 in attempts)
        queue.stop()
        await running


async def test_wrong_times_are_refused(client: Client, queue: QueueConsumer) -> None:
    for wrong in (0, -1, 90_000, "soon", "5"):
        with pytest.raises(InvalidArgument, match="needs a unit" if wrong == "5" else "ack_timeout"):
            client.queue_consumer("jobs", subscription="q", ack_timeout=wrong)  # type: ignore[arg-type]
    async with client.queue_consumer("jobs", subscription="other", start=EARLIEST) as untimed:
        message = await untimed.receive(10)
        with pytest.raises(InvalidArgument, match="ack_timeout="):
            message.extend(5)
        with pytest.raises(InvalidArgument, match=r"extend\(\)"):
            message.extend(0)
