"""The two streams from a client to a broker, and the handles that they multiplex.

There is one `Produce` stream and one `Consume` stream per broker, each with a writer task and a reader task. The writer
puts everything that is queued into one *frame* (a gRPC message), which holds at most 1 MiB or exactly one batch, and
builds the next frame when gRPC has accepted the previous frame. Frames are therefore small when the client is idle, and
few and full under load. Two rules limit the number of small frames:

- Batches that arrive one by one would each get a frame of their own. So if batches arrive while a small frame awaits
  its response, the next frame is held back until GATHER_S after the small frame was sent. If a caller
  waits for one of these batches, the response ends the delay.
- Many producers with small batches could fill the broker's queues. While UNANSWERED_MAX producers await a response, the
  other producers wait and their batches grow.

A producer sends a large batch only when the broker has granted it a *turn*. Other producers continue meanwhile.

A handle represents one producer or consumer on one shard, and keeps its own state. When a stream ends, it reports the
reason to its handles.
"""

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Container
from typing import Protocol, TypeVar

from google.protobuf.message import DecodeError

from magnetar.client._core.stored_sequences import StoredSequences
from magnetar.client._transport.broker_error import (
    PROTOCOL_VIOLATION,
    UNAUTHENTICATED,
    UNAVAILABLE,
    UNSUPPORTED,
    BrokerError,
    ClientEnded,
    unavailable,
)
from magnetar.client._transport.routed_rpc import RoutedStream
from magnetar.client._transport.rpc import BROKER_SERVICE, BrokerRpc, RpcStream
from magnetar.rpc.message_sizes import LARGE_BATCH_BYTES
from magnetar.rpc.wakeup import Wakeup
from magnetar.runtime.timeouts import stepped_timeout
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.framing import bytes_fields, message_field

FRAME_BYTES_MAX = 1 << 20
"""The maximum size of a frame, unless the frame holds a single batch."""

BATCHES_PER_FRAME_MAX = 256
"""The maximum number of batches in a frame. It lets the broker process some batches while the client encodes others."""

SMALL_FRAME_BYTES = 64 << 10
GATHER_S = 0.005
"""How long to collect batches after a small frame. The fixed cost of a frame, for the client, the broker and the
bookies, equals that of tens of small batches. Applications that send one message at a time, or at a high rate, never
wait.
"""

UNANSWERED_MAX = 2 * BATCHES_PER_FRAME_MAX
"""The limit on producers that await a response.

It is enough for two frames: one that the broker is processing, and one that the broker has queued.
"""
UNANSWERED_S = 0.1
"""How long a producer that awaits a response counts toward UNANSWERED_MAX.

Its shard may be unable to store anything, and must not hold up the producers of other shards.
"""

RANGES_PER_FRAME = 40_000
"""The number of acknowledgement ranges at which a frame is full, about 800 KiB.

Brokers reject a frame with 100,000 ranges.
"""

SLOW_FRAME_BYTES = 64 << 10
SLOW_FRAME_S = 0.1
"""A frame of at least this size, after a silence of at least this length, may have been delayed by a slow link."""

HANDSHAKE_S_MAX = 5.0
"""The timeout for the handshake. After the handshake, gRPC's keepalive detects an unresponsive broker."""

UNREACHABLE_S = 0.1
"""For this long after a broker could not be reached, the other handles get the same error without a new attempt."""

PROTOCOL_VERSION = 2
CLIENT_NAME = "magnetar-python"
FEATURES = ("elastic", "delivery", "kafka", "limits", "geo", "leases", "parts", "slices", "turns", "large-messages")
"""Brokers of 0.6.0 withhold each feature that a client does not name, and later ones refuse it without the last."""

_REQUEST_BATCHES_FIELD = 3
_BATCHES_FIELD = 2
"""Numbers of these fields in ProduceRequest and ProduceBatches."""

log = logging.getLogger("magnetar.client")


class ProducerHandle(Protocol):
    """The interface through which a stream uses a producer on one shard."""

    sent_tag: bytes
    """The transaction tag of the batch that `next_batch` returned last, or empty bytes if it has none."""

    @property
    def is_awaited(self) -> bool:
        """Whether a caller waits for the next batch, and so sends nothing that the batch could still collect."""

    def next_size(self) -> int:
        """Returns the approximate size of the next batch, or 0 if nothing can be sent now."""

    def next_batch(self) -> bytes | None:
        """Returns the next batch, which the stream sends immediately, or None if there is no batch after all."""

    def opened(self, opened: broker_pb2.ProducerOpened) -> None: ...
    def stored(self, stored: StoredSequences) -> None: ...
    def queue_advanced(self) -> None: ...
    def windowed(self, window_bytes: int, *, throttled: bool) -> None: ...
    def ended(self, refused: BrokerError, sequence: int) -> None:
        """Called when the handle is closed on both sides. `sequence` is the rejected batch's first sequence, or -1."""


class ConsumerHandle(Protocol):
    """The interface through which a stream uses a consumer on one shard."""

    def fill(self, request: broker_pb2.ConsumeRequest) -> int:
        """Adds the queued items to the request. Returns the number of offset ranges, which is at most 50,000."""

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None: ...
    def delivered(self, delivery: broker_pb2.Delivery) -> None: ...
    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None: ...
    def ended(self, refused: BrokerError, sequence: int = -1) -> None:
        """Called when the handle is closed on both sides."""


class BrokerStream[HandleT: (ProducerHandle, ConsumerHandle)](ABC):
    """Base class of both kinds of stream. Implements the handshake, the writer, the reader and the handle table."""

    method: str

    def __init__(self, rpc: BrokerRpc, address: str, ended: Callable[[], None]) -> None:
        self.address = address
        self.registered = address
        """The broker's address as it appears in layouts. Updated by the handshake."""
        self.cluster = self.cluster_id = ""
        self.received_at = -math.inf
        """When the last frame after the handshake arrived."""
        self.frame_bytes_max = 0
        """The size of the largest frame of batches since all producers last had their responses."""
        self._rpc = rpc
        self._ended = ended
        self._handles: dict[int, HandleT] = {}
        self._next_handle = 1
        self._over: BrokerError | None = None
        self._loop = asyncio.get_running_loop()
        self._work = Wakeup()
        self._has_handshake = False
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._task = asyncio.create_task(self._run(), name=f"{self.method} {address}")

    @property
    def is_ready(self) -> bool:
        """Whether the handshake is complete and the stream has not ended."""
        return self._has_handshake and self._over is None

    @property
    def failure(self) -> BrokerError | None:
        """The error with which the stream ended before its handshake was complete, if any."""
        return None if self._has_handshake else self._over

    async def ready(self, waiter: asyncio.Future[None]) -> bool:
        """Waits for the handshake. Returns False if the caller completes `waiter` first. May raise BrokerError."""
        if not self._has_handshake and self._over is None:
            self._waiters[waiter] = None
            try:
                await waiter
            finally:
                del self._waiters[waiter]
        if (failure := self.failure) is not None:
            raise failure.copy()
        return self._has_handshake

    def _wake_waiters(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def add(self, handle: HandleT) -> int:
        """Register a handle and return its number. Raises BrokerError if the stream has ended."""
        if self._over is not None:
            raise self._over
        number = self._next_handle
        self._next_handle += 1
        self._handles[number] = handle
        return number

    def remove(self, number: int) -> None:
        """Unregister a handle."""
        self._handles.pop(number, None)

    def stop(self) -> asyncio.Task[None]:
        """Cancels the stream's task and returns it. The task finishes when the stream is closed."""
        self._task.cancel()
        return self._task

    @abstractmethod
    def _hello_frame(self) -> bytes: ...

    @abstractmethod
    def _parse_hello(self, frame: bytes) -> tuple[common_pb2.HelloReply, common_pb2.Error | None]:
        """Parses the handshake response. Returns the reply, and the error if the broker rejected the handshake."""

    @abstractmethod
    def _next_frame(self) -> bytes | None:
        """Builds a frame from the queued items, up to the frame size limit. Returns None if nothing is queued."""

    @abstractmethod
    def _receive(self, frame: bytes) -> None:
        """Handles a frame from the broker. Raises BrokerError if the frame ends the stream."""

    async def _run(self) -> None:
        refused = unavailable(f"the connection was closed (broker=`{self.address}`)")
        stream = self._rpc.stream(self.address, self.method)
        try:
            await self._handshake(stream)
            self._has_handshake = True
            self._wake_waiters()
            await self._talk(stream)
        except BrokerError as error:
            # A token may expire while its stream is open, so treat that error as retriable. The next layout request
            # checks for a newer token.
            refused = unavailable(error.message) if error.reason == UNAUTHENTICATED else error
        except DecodeError:
            refused = BrokerError(
                PROTOCOL_VIOLATION, f"the broker sent an unreadable frame: check its version (broker=`{self.address}`)"
            )
        except Exception as error:
            log.exception("stream failed (broker=`%s`)", self.address)
            refused = unavailable(
                f"internal error in the client, please report it: {error!r} (broker=`{self.address}`)"
            )
        finally:
            self._end(refused)
            await stream.close()

    async def _handshake(self, stream: RpcStream) -> None:
        try:
            async with stepped_timeout(HANDSHAKE_S_MAX):
                await stream.write(self._hello_frame())
                frame = await stream.read()
        except TimeoutError:
            raise unavailable(f"the broker does not respond (broker=`{self.address}`)") from None
        if frame is None:
            raise unavailable(f"the broker ended the stream (broker=`{self.address}`)")
        hello, error = self._parse_hello(frame)
        if error is not None:
            raise BrokerError.of(error)
        if not hello.grants_turns:
            raise BrokerError(
                UNSUPPORTED,
                "the broker is older than 0.5.0, which this client no longer supports: upgrade the cluster, or use a "
                f"client of its version (broker=`{self.address}`)",
            )
        self.registered = hello.address or self.address
        if isinstance(stream, RoutedStream):
            stream.check_broker(self.registered)
        self.cluster, self.cluster_id = hello.cluster, hello.cluster_id

    async def _talk(self, stream: RpcStream) -> None:
        """Runs the reader and the writer until one of them ends, then stops the other."""
        tasks = {
            asyncio.create_task(self._write(stream), name=f"{self.method} {self.address} writer"),
            asyncio.create_task(self._read(stream), name=f"{self.method} {self.address} reader"),
        }
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        # If both tasks fail, prefer the reader's error, because it contains the broker's own reason.
        failures = [error for task in done if not task.cancelled() and (error := task.exception()) is not None]
        raise max(failures, key=lambda error: isinstance(error, BrokerError) and error.final)

    async def _write(self, stream: RpcStream) -> None:
        while True:
            frame = self._next_frame()
            if frame is None:
                await self._work.wait()
            else:
                await stream.write(frame)
                await self._gather()

    async def _gather(self) -> None:  # noqa: B027
        """Waits until the next frame may be built."""

    async def _read(self, stream: RpcStream) -> None:
        while True:
            frame = await stream.read()
            if frame is None:
                raise unavailable(f"the broker ended the stream (broker=`{self.address}`)")
            self.received_at = self._loop.time()
            self._receive(frame)
            del frame  # An idle stream holds no frame.

    def _end(self, refused: BrokerError) -> None:
        self._over = refused
        self._ended()
        self._wake_waiters()
        handles, self._handles = self._handles, {}
        for handle in handles.values():
            handle.ended(refused, -1)

    def _hello(self) -> common_pb2.Hello:
        return common_pb2.Hello(
            protocol_min=PROTOCOL_VERSION, protocol_max=PROTOCOL_VERSION, name=CLIENT_NAME, features=FEATURES
        )


class ProduceStream(BrokerStream[ProducerHandle]):
    """The stream that carries this client's producers to one broker."""

    method = BROKER_SERVICE + "Produce"

    def __init__(self, rpc: BrokerRpc, address: str, ended: Callable[[], None]) -> None:
        self._control: deque[broker_pb2.ProduceRequest] = deque()
        self._changes_max = 1
        self._unasked_bytes_max = LARGE_BATCH_BYTES
        """The largest batch that may be sent without a turn."""
        self._turns: dict[int, bool] = {}
        """The handles that have asked for a turn, and whether each has got it."""
        self._waiting: deque[int] = deque()
        self._queued: set[int] = set()
        self._unanswered: dict[int, float] = {}
        """The send time for each handle with a batch that awaits a response, oldest first."""
        self._awaited = 0
        """The number of the last handle in a small frame while that frame awaits its response, and otherwise 0."""
        self._answered = asyncio.Event()
        super().__init__(rpc, address, ended)

    def open(self, request: broker_pb2.OpenProducer) -> None:
        self._control.append(broker_pb2.ProduceRequest(open=request))
        self._work.notify()
        self._answered.set()

    def waits_for_turn(self, number: int) -> bool:
        """Returns whether the handle has asked to send a batch, and the broker has not allowed that yet."""
        return self._turns.get(number) is False

    def close(self, number: int) -> None:
        if number in self._handles:
            self.remove(number)
            self._unanswered.pop(number, None)
            self._turns.pop(number, None)
            self._control.append(broker_pb2.ProduceRequest(close=broker_pb2.CloseProducer(handle=number)))
            self._work.notify()
            self._answered.set()

    def wake(self, number: int, *, at_once: bool = False) -> None:
        """Tells the writer that the handle may have a batch. With `at_once`, it does not wait for more batches."""
        if number not in self._queued:
            self._queued.add(number)
            self._waiting.append(number)
            self._work.notify()
        if at_once:
            self._answered.set()

    async def _gather(self) -> None:
        """Delays the next frame so that batches can accumulate.

        After a small frame, waits up to GATHER_S. The wait ends early if the response arrives and no new batch can
        grow, or if a producer flushes. After any frame, waits until fewer than UNANSWERED_MAX producers await a
        response. Open and close requests skip this second wait.
        """
        now = self._loop.time
        if self._awaited:
            until = now() + GATHER_S
            if not self._waiting and not self._control:
                await self._work.wait()  # A producer that awaits each send thus needs no timer.
            if not self._answered.is_set() and (wait_s := until - now()) > 0:
                await self._wait_for_responses(wait_s)
            self._awaited = 0
        while len(self._unanswered) >= UNANSWERED_MAX and not self._control:
            oldest = next(iter(self._unanswered))
            wait_s = self._unanswered[oldest] + UNANSWERED_S - now()
            if wait_s > 0:
                self._answered.clear()
                await self._wait_for_responses(wait_s)
            else:
                del self._unanswered[oldest]

    async def _wait_for_responses(self, seconds: float) -> None:
        late = self._loop.call_later(seconds, self._answered.set)
        await self._answered.wait()
        late.cancel()

    def _has_gathered(self, answered: Container[int]) -> bool:
        """Returns whether `_gather` can return, now that these handles have their responses."""
        if self._awaited:
            return self._awaited in answered and not self._can_grow()
        return len(self._unanswered) < UNANSWERED_MAX

    def _can_grow(self) -> bool:
        """Returns whether batches are queued, and nobody waits for any of them."""
        handles = [one for one in map(self._handles.get, self._waiting) if one is not None and one.next_size()]
        return bool(handles) and not any(handle.is_awaited for handle in handles)

    def _hello_frame(self) -> bytes:
        return broker_pb2.ProduceRequest(hello=self._hello()).SerializeToString()

    def _parse_hello(self, frame: bytes) -> tuple[common_pb2.HelloReply, common_pb2.Error | None]:
        response = broker_pb2.ProduceResponse.FromString(frame)
        self._changes_max = response.hello.max_producer_changes
        return response.hello, response.error if response.HasField("error") else None

    def _control_frame(self) -> broker_pb2.ProduceRequest:
        """Combines the open and close requests, because a broker that is taking over shards reads few frames."""
        if (count := min(len(self._control), self._changes_max)) <= 1:
            return self._control.popleft()
        requests = [self._control.popleft() for _ in range(count)]
        return broker_pb2.ProduceRequest(changes=broker_pb2.ProducerChanges(requests=requests))

    def _next_frame(self) -> bytes | None:
        if self._control:
            return self._control_frame().SerializeToString()
        handles: list[int] = []
        batches: list[bytes] = []
        tags: list[bytes] | None = None
        size = 0
        while self._waiting and len(batches) < BATCHES_PER_FRAME_MAX:
            number = self._waiting[0]
            handle = self._handles.get(number)
            next_size = handle.next_size() if handle is not None else 0
            if next_size > self._unasked_bytes_max or number in self._turns:
                if batches:
                    break
                if (frame := self._turn_frame(number, handle, next_size)) is not None:
                    return frame
                continue
            if size and next_size and size + next_size > FRAME_BYTES_MAX:
                break
            # Take one batch from each handle in round-robin order, so that a busy handle does not delay the others.
            self._waiting.popleft()
            data = handle.next_batch() if handle is not None and next_size else None
            if handle is None or data is None:
                self._queued.discard(number)
                continue
            if handle.sent_tag:
                tags = (tags or []) + [b""] * (len(batches) - len(tags or ())) + [handle.sent_tag]
            self._waiting.append(number)
            handles.append(number)
            batches.append(data)
            size += len(data)
        return self._batches_frame(handles, batches, tags, size) if batches else None

    def _turn_frame(self, number: int, handle: ProducerHandle | None, size: int) -> bytes | None:
        """Returns the frame with which the first waiting handle requests, uses or gives back its turn, if any."""
        if not self._turns.get(number):
            self._queued.discard(self._waiting.popleft())
            if number in self._turns:
                return None
            self._turns[number] = False
        else:
            del self._turns[number]
            self._waiting.rotate(-1)
            if handle is not None and size and (data := handle.next_batch()) is not None:
                return self._batches_frame([number], [data], [handle.sent_tag], len(data))
            size = 0
        request = broker_pb2.RequestTurn(handle=number, size_bytes=size)
        return broker_pb2.ProduceRequest(turn=request).SerializeToString()

    def _batches_frame(self, handles: list[int], batches: list[bytes], tags: list[bytes] | None, size: int) -> bytes:
        if len(batches) < BATCHES_PER_FRAME_MAX and size < SMALL_FRAME_BYTES:
            self._awaited = handles[-1]
            self._answered.clear()
        self.frame_bytes_max = max(size, self.frame_bytes_max) if self._unanswered else size
        now = self._loop.time()
        for number in handles:
            self._unanswered.setdefault(number, now)
        if tags:
            tags += [b""] * (len(batches) - len(tags))
        columns = [
            broker_pb2.ProduceBatches(handles=handles, tags=tags).SerializeToString(),
            *bytes_fields(_BATCHES_FIELD, batches),
        ]
        return b"".join(message_field(_REQUEST_BATCHES_FIELD, columns))

    def _receive(self, frame: bytes) -> None:
        response = broker_pb2.ProduceResponse.FromString(frame)
        handles = self._handles
        # Slice the repeated fields into lists instead of iterating over them directly. In protobuf, reaching the end of
        # such an iteration costs as much as reading ten values.
        errors = response.errors[:]
        for opened in response.opened[:]:
            if (handle := handles.get(opened.handle)) is not None:
                handle.opened(opened)
        stored = response.stored
        columns = (
            stored.handles[:], stored.first_sequences[:], stored.last_sequences[:], stored.first_offsets[:]
        )  # fmt: skip
        if len(set(map(len, columns))) != 1:
            raise BrokerError(
                PROTOCOL_VIOLATION,
                "the broker sent a response whose columns differ in length: check its version "
                f"(broker=`{self.address}`)",
            )
        for number in (*columns[0], *[error.handle for error in errors]):
            self._unanswered.pop(number, None)
        # Check this before the handles get their responses. A response may make the application queue a new batch,
        # which would otherwise keep the writer waiting for more.
        if self._has_gathered(columns[0]):
            self._answered.set()
        for number, first, last, offset in zip(*columns, strict=True):
            if (handle := handles.get(number)) is not None:
                handle.stored(StoredSequences(first, last, offset))
        for error in errors:
            self._turns.pop(error.handle, None)
            if (handle := handles.pop(error.handle, None)) is not None:
                handle.ended(BrokerError.of(error.error), error.sequence)
        if response.HasField("needs_turns"):
            self._unasked_bytes_max = 0 if response.needs_turns else LARGE_BATCH_BYTES
        for turn in response.turns[:] if self._turns else ():
            if turn.handle in self._turns and (handle := handles.get(turn.handle)) is not None:
                self._turns[turn.handle] = turn.is_granted
                handle.queue_advanced()
        for window in response.windows[:]:
            if (handle := handles.get(window.handle)) is not None:
                handle.windowed(window.window_bytes, throttled=window.throttled)
        if response.HasField("error"):
            raise BrokerError.of(response.error)


class ConsumeStream(BrokerStream[ConsumerHandle]):
    """The stream that carries this client's consumers and readers to one broker."""

    method = BROKER_SERVICE + "Consume"

    def __init__(self, rpc: BrokerRpc, address: str, ended: Callable[[], None]) -> None:
        self._waiting: dict[int, None] = {}
        self._last_asked = 0
        """The highest handle number whose open request has been put into a frame.

        Handles send their open requests in order, so the broker has been told of all lower numbers too.
        """
        self._closing: dict[int, bool] = {}
        """Handles to close, and whether each is opened again."""
        self._requests: dict[int, tuple[int, Callable[[broker_pb2.AckResult], None]]] = {}
        self._next_request = 1
        self._previous_frame_at = math.inf
        self.is_slow = False
        """Whether a large delivery has arrived only after a long silence, when its handle was already closed."""
        super().__init__(rpc, address, ended)

    def wake(self, number: int) -> None:
        """Tells the writer that the handle has something to send."""
        if number not in self._waiting:
            self._waiting[number] = None
            self._work.notify()

    def request(self, number: int, answered: Callable[[broker_pb2.AckResult], None]) -> int:
        """Allocates a request id for the handle. `answered` is called with the result.

        The callback is not called if the handle or the stream ends first. The client may then retry the request on
        another broker, whose stream uses the same id numbers, and a late result must not be mistaken for the result of
        the retry.
        """
        request_id = self._next_request
        self._next_request += 1
        self._requests[request_id] = number, answered
        return request_id

    def close(self, number: int, *, opens_again: bool) -> None:
        """Closes the handle without waiting for the broker's response.

        Args:
            opens_again: If true, the broker briefly keeps the consumer's messages reserved, as after a lost connection.
        """
        if number in self._handles:
            self.remove(number)
            if number <= self._last_asked:  # The broker ends the stream if asked to close an unknown handle.
                self._closing[number] = opens_again
                self._work.notify()

    def _hello_frame(self) -> bytes:
        return broker_pb2.ConsumeRequest(hello=self._hello()).SerializeToString()

    def _parse_hello(self, frame: bytes) -> tuple[common_pb2.HelloReply, common_pb2.Error | None]:
        response = broker_pb2.ConsumeResponse.FromString(frame)
        return response.hello, response.error if response.HasField("error") else None

    def _next_frame(self) -> bytes | None:
        request = broker_pb2.ConsumeRequest()
        for number, opens_again in self._closing.items():
            request_id = 0 if opens_again else self.request(number, lambda result: None)
            request.close.add(handle=number, request_id=request_id)
        self._closing.clear()
        ranges = 0
        while self._waiting and ranges < RANGES_PER_FRAME:
            number = next(iter(self._waiting))
            # Remove the handle first, because while it fills this frame it may queue itself again for the next frame.
            del self._waiting[number]
            handle = self._handles.get(number)
            if handle is not None:
                self._last_asked = max(self._last_asked, number)
                ranges += handle.fill(request)
        return request.SerializeToString() or (self._next_frame() if self._waiting else None)

    def _receive(self, frame: bytes) -> None:
        response = broker_pb2.ConsumeResponse.FromString(frame)
        handles = self._handles
        for opened in response.opened:
            if (handle := handles.get(opened.handle)) is not None:
                handle.opened(opened)
        for delivery in response.deliveries:
            if (handle := handles.get(delivery.handle)) is not None:
                handle.delivered(delivery)
            elif len(frame) >= SLOW_FRAME_BYTES and self.received_at - self._previous_frame_at >= SLOW_FRAME_S:
                self.is_slow = True
        self._previous_frame_at = self.received_at
        for result in response.acks:
            number, answered = self._requests.pop(result.request_id, (0, None))
            if answered is not None and number in handles:
                answered(result)
        for error in response.errors:
            if (handle := handles.pop(error.handle, None)) is not None:
                handle.ended(BrokerError.of(error.error))
        for notice in response.notices:
            if (handle := handles.get(notice.handle)) is not None:
                handle.noticed(notice)
        if response.HasField("error"):
            raise BrokerError.of(response.error)


StreamT = TypeVar("StreamT", ProduceStream, ConsumeStream)


class Streams[StreamT: (ProduceStream, ConsumeStream)]:
    """The streams of one kind, one for each broker, opened on first use."""

    def __init__(self, kind: Callable[[BrokerRpc, str, Callable[[], None]], StreamT], rpc: BrokerRpc) -> None:
        self._kind: Callable[[BrokerRpc, str, Callable[[], None]], StreamT] = kind
        self._rpc = rpc
        self._streams: dict[str, StreamT] = {}
        self._unreachable: dict[str, BrokerError] = {}
        self._stopped = False

    def ready_at(self, address: str) -> StreamT | None:
        """Returns the stream to this broker if it is ready, and None otherwise."""
        stream = self._streams.get(address)
        return stream if stream is not None and stream.is_ready and not self._stopped else None

    async def at(self, address: str, waiter: asyncio.Future[None]) -> StreamT | None:
        """Returns the stream to this broker once its handshake is complete. Raises BrokerError on failure.

        The caller can end the wait by completing `waiter`, and then gets None.
        """
        if self._stopped:
            raise ClientEnded
        if (failure := self._unreachable.get(address)) is not None:
            raise failure.copy()
        stream = self._streams.get(address)
        if stream is None:
            stream = self._streams[address] = self._kind(self._rpc, address, lambda: self._forget(address))
        return stream if await stream.ready(waiter) else None

    async def stop(self) -> None:
        self._stopped = True
        if tasks := {stream.stop() for stream in self._streams.values()}:
            await asyncio.wait(tasks)

    def _forget(self, address: str) -> None:
        failure = self._streams.pop(address).failure
        if failure is not None and failure.reason == UNAVAILABLE and not (failure.is_rerouted or self._stopped):
            self._unreachable[address] = failure
            asyncio.get_running_loop().call_later(UNREACHABLE_S, self._unreachable.pop, address, None)
