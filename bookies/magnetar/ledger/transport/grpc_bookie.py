"""The gRPC client for a bookie in another process.

The client uses three streams: for adds, for reads and for queries of the last add confirmed (LAC). Each stream packs
its queued calls into as few frames as possible. A stream is opened when there is something to send, and is reopened
after it breaks. When a stream breaks, calls that were in flight complete without a response. Calls that were still
queued are sent on the next stream, unless that stream cannot be opened. The delay between attempts grows.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    BatchingBookieRpc,
    EntryOutcome,
    EntryReply,
    LacQuery,
    LacResult,
    PendingResult,
    ReadGroup,
    ReadResult,
)
from magnetar.ledger.transport.bookie_wire import (
    FRAME_BYTES_MAX,
    ITEM_OVERHEAD_BYTES,
    ITEMS_PER_FRAME_MAX,
    PROTOCOL_MAX,
    PROTOCOL_MIN,
    add_results_from_frame,
    frame_bytes_of,
    frame_of_adds,
    frame_of_lac_queries,
    frame_of_reads,
    lac_results_from_frame,
    read_results_from_frame,
)
from magnetar.ledger.transport.copy_rpc import GrpcCopy
from magnetar.ledger.transport.eager_future import EagerFuture
from magnetar.ledger.transport.probe import SLOW_WRITES_S
from magnetar.rpc.channel import Channel, open_channel
from magnetar.rpc.message_sizes import LARGE_BATCH_BYTES, LARGE_BYTES_PER_S, LARGEST_MESSAGE_BYTES
from magnetar.rpc.renewed_channel import ReplaceableChannel
from magnetar.rpc.wakeup import Wakeup
from magnetar.runtime.delays import Delays, RecentDelays
from magnetar.v1 import bookie_pb2 as pb
from magnetar.v1 import common_pb2

CALL_TIMEOUT_S = 5.0
LARGE_RECENTLY_S = 60.0
"""For this long after a stream has carried a large entry, its calls get more time.

The size of a response is not known in advance, so a read of a large entry may succeed only at its second attempt.
"""
PAUSE_FIRST_S = 0.05
PAUSE_MAX_S = 2.0
SMALL_FRAMES_MAX = 2
"""The maximum number of small frames of adds in flight: one that the bookie is storing, and the next. Adds that arrive
in the meantime are batched into one frame.
"""
READ_FRAMES_MAX = 3
"""The same limit for reads. Without it, the reads of many recoveries would each take a frame of their own."""
SMALL_FRAME_BYTES = FRAME_BYTES_MAX // 2
LIGHT_LOAD_BYTES = 128 << 10
"""While the queued and in-flight adds are smaller than this in total, only one frame is in flight.

For so little data, the fixed cost of another frame and another fsync exceeds the time that overlapping them saves.
"""
HELD_BYTES_MAX = 64 << 20
"""The maximum size of a stream's queued and in-flight calls, in bytes. Further calls are rejected immediately."""
CALL_BYTES_MAX = 8 << 20
"""The most that one call counts. A large entry would never fit into a busy stream, and would leave no room in it."""
RESPONSE_BYTES = 1024
"""The memory accounted for a response in addition to its envelopes."""
LATE = "the bookie did not respond in time"
PROGRAM = "magnetar-ledger"

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


class StreamLost(Exception):
    """The stream was closed or cannot be opened. The message gives the reason."""


class _Call[ItemT, ResultT](EagerFuture[Sequence[ResultT]]):
    """A call that is queued or in flight. It doubles as the future for its results, which saves an allocation.

    Attributes:
        items: The items, which are sent in one frame. Each has its own request id and gets its own result.
        frame_bytes: The size of the items in a frame.
        held_bytes: The memory accounted for the items and their responses.
    """

    __slots__ = ("frame_bytes", "held_bytes", "items", "since")

    def __init__(
        self, loop: asyncio.AbstractEventLoop, items: Sequence[ItemT], frame_bytes: int, held_bytes: int
    ) -> None:
        self._loop, self._listener, self._result = loop, None, None  # Inlines EagerFuture.__init__.
        self.items = items
        self.frame_bytes = frame_bytes
        self.held_bytes = held_bytes if held_bytes < CALL_BYTES_MAX else CALL_BYTES_MAX
        self.since = 0.0


class _AwaitedCall(_Call[ItemT, ResultT]):
    """A call with one item whose caller awaits a future, and may stop waiting."""

    __slots__ = ("future",)

    def __init__(
        self, loop: asyncio.AbstractEventLoop, item: ItemT, held_bytes: int, frame_bytes: int = ITEM_OVERHEAD_BYTES
    ) -> None:
        super().__init__(loop, (item,), frame_bytes, held_bytes)
        self.future: asyncio.Future[ResultT] = loop.create_future()

    def done(self) -> bool:
        return self.future.done()

    def set_result(self, result: Sequence[ResultT]) -> None:
        if not self.future.done():
            self.future.set_result(result[0])


@dataclass(frozen=True, slots=True)
class _Kind[ItemT, ResultT]:
    """The properties that differ between the streams for adds, reads and LAC queries."""

    method: str
    request: Callable[..., Any]
    response: Callable[[], Any]
    encode: Callable[[int, Sequence[ItemT]], bytes]
    """Encodes the items as a frame, with consecutive request ids starting at the given id."""
    results: Callable[[Any], Iterable[tuple[int, ResultT]]]
    lost: Callable[[str], ResultT]
    refused: Callable[[str], ResultT]
    small_frames_max: float = inf
    light_load_bytes: int = 0


def _no_add(message: str) -> AddResult:
    return AddResult(AddStatus.NO_ANSWER, message)


def _busy(message: str) -> AddResult:
    return AddResult(AddStatus.BUSY, message)


def _no_read(message: str) -> ReadResult:
    return ReadResult((EntryReply(EntryOutcome.UNKNOWN),), message)


def _no_lac(message: str) -> LacResult:
    return LacResult(EntryOutcome.UNKNOWN, message=message)


_ADDS: _Kind[AddGroup, AddResult] = _Kind(
    method="AddEntries",
    request=pb.AddEntriesRequest,
    response=pb.AddEntriesResponse,
    encode=frame_of_adds,
    results=add_results_from_frame,
    lost=_no_add,
    refused=_busy,
    small_frames_max=SMALL_FRAMES_MAX,
    light_load_bytes=LIGHT_LOAD_BYTES,
)
_READS: _Kind[ReadGroup, ReadResult] = _Kind(
    method="ReadEntries",
    request=pb.ReadEntriesRequest,
    response=pb.ReadEntriesResponse,
    encode=frame_of_reads,
    results=read_results_from_frame,
    lost=_no_read,
    refused=_no_read,
    small_frames_max=READ_FRAMES_MAX,
)
_LACS: _Kind[LacQuery, LacResult] = _Kind(
    method="ReadLac",
    request=pb.ReadLacRequest,
    response=pb.ReadLacResponse,
    encode=frame_of_lac_queries,
    results=lac_results_from_frame,
    lost=_no_lac,
    refused=_no_lac,
)


class GrpcBookie(BatchingBookieRpc):
    """Implements `bookie_rpc.BookieRpc` over gRPC. It connects on the first call.

    It must be created and closed on a running event loop.
    """

    def __init__(
        self,
        bookie_id: str,
        address: str,
        *,
        cluster: str = "",
        cluster_id: str = "",
        timeout_s: float = CALL_TIMEOUT_S,
        held_bytes_max: int = HELD_BYTES_MAX,
        connect: Callable[[str], Channel] = open_channel,
        count_bytes: Callable[[int], None] | None = None,
    ) -> None:
        """Creates the client. The bookie's cluster must have this name and this instance id, unless they are empty.

        `count_bytes` is called with the size of each frame of calls or results.
        """
        self._loop = asyncio.get_running_loop()
        self._bookie_id = bookie_id
        self._channel = ReplaceableChannel(address, connect)
        self.metadata_copy = GrpcCopy(self._channel)
        check = partial(_check_handshake, bookie_id, cluster, cluster_id)
        self._adds = _Pipe(_ADDS, self._channel, check, timeout_s, held_bytes_max, count_bytes)
        self._reads = _Pipe(_READS, self._channel, check, timeout_s, held_bytes_max, count_bytes)
        self._lacs = _Pipe(_LACS, self._channel, check, timeout_s, held_bytes_max, count_bytes)

    @property
    def bookie_id(self) -> str:
        return self._bookie_id

    def write_delays(self, threshold_s: float) -> Delays:
        """Returns how many of the recent responses to adds took `threshold_s`, which is one of SLOW_WRITES_S."""
        return self._adds.delays[threshold_s].recent(self._loop.time())

    def add(self, group: AddGroup) -> asyncio.Future[AddResult]:
        frame_bytes = frame_bytes_of(group)
        call: _AwaitedCall[AddGroup, AddResult] = _AwaitedCall(self._loop, group, frame_bytes, frame_bytes)
        self._adds.submit(call)
        return call.future

    def add_all(self, groups: Sequence[AddGroup], frame_bytes: int) -> PendingResult[Sequence[AddResult]]:
        call: _Call[AddGroup, AddResult] = _Call(self._loop, groups, frame_bytes, frame_bytes)
        self._adds.submit(call)
        return call

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        call: _AwaitedCall[ReadGroup, ReadResult] = _AwaitedCall(self._loop, group, RESPONSE_BYTES + group.max_bytes)
        self._reads.submit(call)
        return call.future

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        call: _AwaitedCall[LacQuery, LacResult] = _AwaitedCall(self._loop, query, RESPONSE_BYTES)
        self._lacs.submit(call)
        return call.future

    async def close(self) -> None:
        """Closes the streams. Pending calls complete without a response."""
        for pipe in (self._adds, self._reads, self._lacs):
            await pipe.close()
        await self._channel.close()


class _Pipe[ItemT, ResultT]:
    """Carries one kind of call to one bookie. The first call starts a task, which uses one stream at a time.

    Calls are queued and sent in order, so the oldest call is always the next to time out.
    """

    def __init__(
        self,
        kind: _Kind[ItemT, ResultT],
        channel: ReplaceableChannel,
        check_handshake: Callable[[common_pb2.HelloReply], None],
        timeout_s: float,
        held_bytes_max: int,
        count_bytes: Callable[[int], None] | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._kind = kind
        self._count_bytes = count_bytes
        self.delays = {threshold_s: RecentDelays(threshold_s) for threshold_s in SLOW_WRITES_S}
        self._check_handshake = check_handshake
        self._channel = channel
        self._timeout_s = timeout_s
        self._large_at = -inf
        self._held_bytes_max = held_bytes_max
        self._queue: deque[_Call[ItemT, ResultT]] = deque()
        self._sent: dict[int, _Call[ItemT, ResultT]] = {}
        """The calls in flight, by the request id of their first item."""
        self._small_frames: deque[int] = deque()
        """The request id of the last call of each small frame that may still be in flight."""
        self._omitted = kind.lost("the bookie's response left out this request")
        self._held_bytes = 0
        self._next_request = 1
        self._pause_s = PAUSE_FIRST_S
        self._work = Wakeup()
        """Notified when a queued call may have become ready to send."""
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def submit(self, call: _Call[ItemT, ResultT]) -> None:
        """Queues the call. It completes with the bookie's response, or without one on a timeout or a lost stream."""
        if self._closed:
            call.set_result([self._kind.lost("the connection is closed")] * len(call.items))
            return
        held_bytes = self._held_bytes + call.held_bytes
        if self._held_bytes > 0 and held_bytes > self._held_bytes_max:
            call.set_result([self._kind.refused("too many requests are queued for this bookie")] * len(call.items))
            return
        if not self._queue and (not self._sent or self._may_send_small_frame()):
            self._work.notify()
        if self._held_bytes < self._kind.light_load_bytes <= held_bytes:
            self._work.notify()
        call.since = self._loop.time()
        self._queue.append(call)
        self._held_bytes = held_bytes
        if self._timer is None:
            self._timer = self._loop.call_later(self._timeout_s, self._end_late)
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name=f"bookie {self._kind.method}")

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
        self._lose([*self._sent.values(), *self._queue], "the connection is closed")
        self._sent.clear()
        self._queue.clear()

    def _lose(self, waiting: Iterable[_Call[ItemT, ResultT]], reason: str) -> None:
        for one in waiting:
            self._held_bytes -= one.held_bytes
            one.set_result([self._kind.lost(reason)] * len(one.items))

    def _end_late(self) -> None:
        """Completes the calls that have exceeded the timeout, without a response."""
        late = self._loop.time() - self._timeout_s
        if self._loop.time() < self._large_at + LARGE_RECENTLY_S:
            late -= LARGEST_MESSAGE_BYTES / LARGE_BYTES_PER_S
        while self._sent and next(iter(self._sent.values())).since <= late:
            self._lose([self._sent.pop(next(iter(self._sent)))], LATE)
        while self._queue and self._queue[0].since <= late:
            self._lose([self._queue.popleft()], LATE)
        self._work.notify()
        oldest = next(iter(self._sent.values()), self._queue[0] if self._queue else None)
        self._timer = None if oldest is None else self._loop.call_later(oldest.since - late, self._end_late)

    async def _run(self) -> None:
        while True:
            while not self._queue:
                await self._work.wait()
            try:
                stream = await self._open()
            except StreamLost as lost:
                # Replace the queue before failing its calls. A caller may react by submitting its next call
                # immediately, and that call must wait for the next attempt to open the stream.
                waiting, self._queue = self._queue, deque()
                self._lose(waiting, str(lost))
            else:
                self._pause_s = PAUSE_FIRST_S
                await self._converse(stream)
            await asyncio.sleep(self._pause_s)
            self._pause_s = min(self._pause_s * 2, PAUSE_MAX_S)

    async def _open(self) -> Any:
        """Opens a stream and completes the Hello handshake. Raises StreamLost.

        If a server rejects the handshake, it may be the wrong one. The channel is then replaced, because gRPC does not
        resolve a name again while its connection works.
        """
        stream = self._channel.stream_stream(f"/magnetar.v1.BookieService/{self._kind.method}")()
        hello = common_pb2.Hello(protocol_min=PROTOCOL_MIN, protocol_max=PROTOCOL_MAX, name=PROGRAM)
        try:
            async with asyncio.timeout(self._timeout_s):
                await stream.write(self._kind.request(hello=hello).SerializeToString())
                frame = self._parse(await stream.read())
                if not frame.HasField("hello"):
                    raise StreamLost("the bookie did not respond to the handshake")
                self._check_handshake(frame.hello)
                return stream
        except TimeoutError:
            stream.cancel()
            raise StreamLost(LATE) from None
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError) as error:
            if isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.UNIMPLEMENTED:
                self._channel.replace()
            raise StreamLost(_reason(error)) from None
        except StreamLost:
            stream.cancel()
            self._channel.replace()
            raise
        except BaseException:
            stream.cancel()
            raise

    async def _converse(self, stream: Any) -> None:
        """Sends and receives until the stream is lost, then completes the in-flight calls without a response."""
        reason = "the connection was lost"
        tasks = [asyncio.create_task(self._send(stream)), asyncio.create_task(self._receive(stream))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            reason = _reason(next(iter(done)).exception())
        finally:
            for task in tasks:
                task.cancel()
            stream.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._lose(list(self._sent.values()), reason)
            self._sent.clear()

    async def _send(self, stream: Any) -> None:
        while True:
            if not self._queue or not self._may_send_small_frame():
                await self._work.wait()
            elif (frame := self._next_frame()) is not None:
                if self._count_bytes is not None:
                    self._count_bytes(len(frame))
                if len(frame) > LARGE_BATCH_BYTES:
                    self._large_at = self._loop.time()
                writing = stream.write(frame)
                del frame  # An idle stream holds no frame.
                await writing

    def _may_send_small_frame(self) -> bool:
        frames = self._small_frames
        while frames and frames[0] not in self._sent:
            frames.popleft()
        return len(frames) < (1 if self._held_bytes < self._kind.light_load_bytes else self._kind.small_frames_max)

    def _next_frame(self) -> bytes | None:
        """Encodes as many queued calls as fit in a frame, skipping calls whose callers have stopped waiting."""
        items: list[ItemT] = []
        size_bytes = 0
        first_request = last_call = self._next_request
        while self._queue and len(items) < ITEMS_PER_FRAME_MAX:
            one = self._queue[0]
            size_with_it = size_bytes + one.frame_bytes
            if items and size_with_it > FRAME_BYTES_MAX:
                break
            self._queue.popleft()
            if one.done():
                self._held_bytes -= one.held_bytes
                continue
            size_bytes = size_with_it
            items += one.items
            last_call = self._next_request
            self._sent[last_call] = one
            self._next_request += len(one.items)
        if not items:
            return None
        if len(items) < ITEMS_PER_FRAME_MAX and size_bytes < SMALL_FRAME_BYTES:
            self._small_frames.append(last_call)
        return self._kind.encode(first_request, items)

    async def _receive(self, stream: Any) -> None:
        """Completes each call when its first item gets a result. A bookie responds to all adds of a frame at once."""
        sent, omitted = self._sent, self._omitted
        while True:
            results = dict(self._kind.results(self._parse(await stream.read())))
            completed = sorted(sent.keys() & results.keys())
            if completed:
                since, now = sent[completed[0]].since, self._loop.time()
                for delays in self.delays.values():
                    delays.add(since, now)
            for first in completed:
                one = sent.pop(first)
                self._held_bytes -= one.held_bytes
                one.set_result([results.get(request, omitted) for request in range(first, first + len(one.items))])
                del one  # An idle stream holds no entries.
            del results
            if self._queue:
                self._work.notify()

    def _parse(self, data: Any) -> Any:
        """Parses a frame. Raises StreamLost at the end of the stream, and for an error frame or a malformed frame."""
        if data is grpc.aio.EOF:
            raise StreamLost("the bookie ended the stream")
        if self._count_bytes is not None:
            self._count_bytes(len(data))
        if len(data) > LARGE_BATCH_BYTES:
            self._large_at = self._loop.time()
        frame = self._kind.response()
        try:
            frame.ParseFromString(data)
        except DecodeError:
            raise StreamLost("the bookie sent a malformed frame") from None
        if frame.HasField("error"):
            reason = common_pb2.ErrorReason.Name(frame.error.reason)
            raise StreamLost(f"the bookie ended the stream: reason=`{reason}` message=`{frame.error.message}`")
        return frame


def _check_handshake(bookie_id: str, cluster: str, cluster_id: str, hello: common_pb2.HelloReply) -> None:
    """Verifies the bookie's identity.

    The address may now belong to another bookie, possibly of another cluster, which must not store these entries.
    """
    if hello.node_id != bookie_id or (cluster and hello.cluster != cluster):
        raise StreamLost(
            f"a different bookie is listening at this address: id=`{hello.node_id}` cluster=`{hello.cluster}` "
            f"expected_id=`{bookie_id}` expected_cluster=`{cluster}`"
        )
    if cluster_id and hello.cluster_id not in ("", cluster_id):
        raise StreamLost(
            "a bookie of another cluster with the same name is listening at this address: "
            f"instance=`{hello.cluster_id}` expected_instance=`{cluster_id}`"
        )


def _reason(error: BaseException | None) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"the connection was lost: status=`{error.code().name}` details=`{error.details()}`"
    return str(error) or type(error).__name__
