"""Clients that request too much at once: the memory that they use, and the time that others wait, are bounded."""

import asyncio
import gc
import time
import tracemalloc
from collections.abc import Callable
from typing import Any

import grpc
import grpc.aio
import pytest

from magnetar.managed_log.segments.retention import DEFAULT_RULES
from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.model.records import ShardRecord, ShardState
from magnetar.native import consume, produce
from magnetar.native.consume import ITEMS_MAX, WAITING_MAX
from magnetar.native.outbox import FRAME_BYTES_MAX
from magnetar.node import rpc
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.reader import Unacknowledged
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.entry import EntryBatch
from testing.broker_world import TOPIC, Calls, Cluster, ProduceClient, Stream, batch, refusal
from testing.consume_world import STREAM, ConsumeClient
from testing.faulty_store import before
from testing.outbox_frames import RecordedOutbox

VIOLATION = common_pb2.ERROR_REASON_PROTOCOL_VIOLATION


async def ended(client: Stream) -> common_pb2.Error:
    """The error that a stream ends with; answers before it are dropped."""
    while (frame := await client.receive()) is not None:
        if frame.HasField("error"):
            error: common_pb2.Error = frame.error
            return error
    raise AssertionError("the stream ended without an error")


def openings(shard_id: int, handles: range) -> list[broker_pb2.OpenSubscription]:
    return [
        broker_pb2.OpenSubscription(handle=handle, topic=TOPIC, shard_id=shard_id, subscription="s", type=STREAM)
        for handle in handles
    ]


@pytest.mark.slow
async def test_a_refused_call_keeps_no_memory_of_its_request(calls: Calls) -> None:
    junk = b"\xff" * (4 << 20)
    await refusal(calls.raw("AdminService", "DescribeTopic", junk))
    gc.collect()
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(10):
            await refusal(calls.raw("AdminService", "DescribeTopic", junk))
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert kept_bytes < 2 * len(junk)


async def test_openings_in_progress_on_one_stream_are_bounded(
    calls: Calls, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    handles_max = 1_000
    monkeypatch.setattr(consume, "HANDLES_MAX", handles_max)
    shard = (await calls.resolve()).shards[0].shard_id
    # The broker cannot claim the shard, so openings wait, also those of handles that are closed.
    store_responses = asyncio.Event()
    cluster.store.fault_of = lambda operations: before(store_responses.wait)
    async with ConsumeClient(calls) as client:
        handles = range(handles_max // 2)
        for _ in range(3):
            await client.send(
                open=openings(shard, handles), close=[broker_pb2.CloseConsumer(handle=handle) for handle in handles]
            )
        error = await ended(client)
    store_responses.set()
    assert error.reason == VIOLATION
    assert (
        error.message == f"too many consumers are being opened on this stream: wait for responses (max=`{handles_max}`)"
    )


async def test_producers_that_are_opening_on_one_stream_are_bounded(
    calls: Calls, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(produce, "HANDLES_MAX", 3)
    shard = (await calls.resolve()).shards[0].shard_id
    store_responses = asyncio.Event()
    cluster.store.fault_of = lambda operations: before(store_responses.wait)
    async with ProduceClient(calls) as client:
        for _ in range(3):
            await client.send_open(shard)
            await client.send(close=broker_pb2.CloseProducer(handle=1))
        await client.send_open(shard)
        error = await ended(client)
    store_responses.set()
    assert error.reason == VIOLATION
    assert error.message == "too many producers are being opened on this stream: wait for responses (max=`3`)"


async def test_a_frame_of_too_many_items_is_refused(calls: Calls) -> None:
    shard = (await calls.resolve()).shards[0].shard_id
    async with ConsumeClient(calls) as client:
        await client.open_reader(shard)
        await client.send(credits=[broker_pb2.Credit(handle=1, messages=1, bytes=1)] * (ITEMS_MAX + 1))
        assert (await ended(client)).reason == VIOLATION


async def test_a_stream_is_not_read_while_many_requests_wait_for_its_handles_to_open(
    calls: Calls, cluster: Cluster
) -> None:
    shard = (await calls.resolve()).shards[0].shard_id
    await calls.describe_topic()
    cluster.disk.clear()
    async with ConsumeClient(calls) as client:
        handles = range(20)
        await client.send(open=openings(shard, handles))
        credit = [broker_pb2.Credit(handle=handle, messages=1, bytes=1) for handle in handles for _ in range(600)]
        await client.send(credits=credit)
        # This would end the stream if it was read.
        await client.send(credits=[broker_pb2.Credit(handle=1, messages=1, bytes=1)] * WAITING_MAX)
        await client.send(hello=common_pb2.Hello(protocol_min=2, protocol_max=2))
        end = asyncio.create_task(ended(client))
        for _ in range(5):
            await calls.resolve()
        assert not end.done()
        cluster.disk.set()
        assert (await end).message == "the hello message may be sent only once"


@pytest.mark.slow
def test_the_cost_of_dropping_deliveries_does_not_depend_on_other_items() -> None:
    recorded = RecordedOutbox()
    handles = 10_000
    for offset in range(3):
        for handle in range(handles):
            recorded.outbox.deliver(handle, Deliver(1, 1, LoadedBatch(offset, 1, b"x", 1), b"", 1, ()))
    for offset in range(5 * handles):
        recorded.outbox.deliver(handles, Deliver(1, 1, LoadedBatch(offset, 1, b"x", 1), b"", 1, ()))
    recorded.outbox.activated(1)
    started = time.monotonic()
    for handle in range(handles):
        assert recorded.outbox.drop_deliveries(handle) == (3, 3)
    assert time.monotonic() - started < 5, "each drop searched all items"
    frames = recorded.frames()
    assert {delivery.handle for frame in frames for delivery in frame.deliveries} == {handles}
    assert sum(len(frame.deliveries) for frame in frames) == 5 * handles
    assert recorded.outbox.size_bytes == 0


def test_dropped_deliveries_are_freed_even_if_nothing_is_sent() -> None:
    recorded = RecordedOutbox()
    recorded.outbox.deliver(2, Deliver(1, 1, LoadedBatch(7, 1, b"kept", 1), b"", 1, ()))
    for _ in range(1000):
        recorded.outbox.deliver(1, Deliver(1, 1, LoadedBatch(0, 1, b"x", 1), b"", 1, ()))
        recorded.outbox.drop_deliveries(1)
    assert len(recorded.outbox) < 5
    [frame] = recorded.frames()
    assert [delivery.batch for delivery in frame.deliveries] == [b"kept"]


def test_selections_count_towards_the_buffer() -> None:
    recorded = RecordedOutbox()
    selection = b"\x55" * 125_000  # of a batch that claims to have a million messages
    for offset in range(40):
        recorded.outbox.deliver(1, Deliver(1, 1, LoadedBatch(offset, 1_000_000, b"tiny", 1), selection, 500_000, ()))
    assert recorded.outbox.full
    assert all(frame.ByteSize() <= FRAME_BYTES_MAX + 1000 for frame in recorded.frames())


class SlowLog:
    """A log of one entry whose read ends when the test sets `response`."""

    shard_id = 1
    end_offset = stable_offset = 1
    keeping = DEFAULT_RULES
    record = ShardRecord(1, TOPIC, ShardState.OPEN, 1, None, 0, 65_535)

    is_cache_crowded = False

    def __init__(self) -> None:
        self.on_end: list[Callable[[], None]] = []
        self.reading = asyncio.Event()
        self.response: asyncio.Future[Span] = asyncio.get_running_loop().create_future()

    async def read(self, offset: int, *, max_bytes: int, tail: bool) -> Span:
        self.reading.set()
        return await self.response


async def test_a_read_is_dropped_if_the_buffer_has_become_full_meanwhile() -> None:
    core, log = StreamDispatch(Unacknowledged(0)), SlowLog()
    core.attach(0)
    core.credit(0, 10, 1000)
    effects: list[Any] = []
    task = DispatchTask(log, core, effects.append, effects.append, print, effects.append)  # type: ignore[arg-type]
    task.start()
    await log.reading.wait()
    core.pause(0, True)
    log.response.set_result(Span.of([entry_of_one_batch()]))
    while core.reading is not None:  # noqa: ASYNC110  # the pump's own turns
        await asyncio.sleep(0)
    assert len(core.batches) == 0
    core.pause(0, False)
    task.wake()
    while not any(isinstance(effect, Deliver) for effect in effects):  # noqa: ASYNC110
        await asyncio.sleep(0)
    task.stop()


def entry_of_one_batch() -> StoredEntry:
    return StoredEntry(0, 1, 1, [EntryBatch(0, 1, batch(0))])


def test_an_answer_to_a_disconnected_client_is_not_logged_as_a_defect(capsys: pytest.CaptureFixture[str]) -> None:
    """gRPC reports a disconnected client by several errors, one of them an internal error of gRPC."""
    method = broker_pb2.DESCRIPTOR.services_by_name["BrokerService"].methods_by_name["Consume"]
    for error in (grpc.aio.UsageError("x"), grpc.aio.InternalError("x"), asyncio.InvalidStateError()):
        assert rpc._to_client(method, error) is None
    assert "".join(capsys.readouterr()) == ""
