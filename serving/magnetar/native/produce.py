"""The Produce stream: one per client and broker, shared by many producers.

A *handle* is the number by which the stream identifies one producer on one shard. Its *window* is the number of bytes
that it may have in flight.

A reader task checks each batch and appends it to the log of its shard. A writer task sends all waiting responses in one
frame, so an idle client gets its response immediately and a busy client gets large frames. Opening a producer can take
a long time, because the broker may have to take over the shard. Each open therefore runs in its own task.

Rules:

1. Responses on a handle follow the order of its batches. A rejected batch closes its handle, and the error is sent
   after the responses to all earlier batches of that handle. Batches still in flight to a closed handle are dropped.
2. A client keeps at most one window of bytes per handle awaiting a response. Exceeding twice the window is a protocol
   violation and closes the stream.
3. Reading stops while a batch waits for admission (`broker_api/admission.py`). That would also hold up the client's
   quiet producers. After CROWDED_S, the client is therefore told to ask for a turn before each batch, and the batches
   that it has already sent are admitted as far as memory allows. That ends when no turn has waited for CALM_S.
4. A rate limit delays responses instead (`shard/limits/held_responses.py`).
5. A batch that may repeat an idempotency key is rejected too. Its error waits until the repeats are known, and lists
   them (`broker_api/idempotency.py`).
6. A client always asks for a turn before it sends a large batch. Its other handles continue.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial

import structlog

from magnetar.broker_api.admission import FREE, Permit
from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.publishing import COLUMN_BYTES_MAX
from magnetar.broker_api.turns import Turn
from magnetar.catalog.errors import operation_refused, rpc_error_of, topic_name
from magnetar.metadata.store import MetadataError
from magnetar.native.handshake import PRODUCER_CHANGES_MAX, handshake, violation
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import GONE, RpcError, ServerStream, invalid_argument, malformed, parse, unavailable
from magnetar.rpc.wakeup import Wakeup
from magnetar.runtime.tasks import TaskSet
from magnetar.shard.exclusive_access import ProducerExcluded
from magnetar.shard.limits.accounts import DEBT_S_MAX, UNLIMITED
from magnetar.shard.limits.held_responses import (
    THROTTLED_WINDOW_BYTES,
    HeldResponses,
    StoredResponse,
    wait_before_opening,
)
from magnetar.shard.limits.rates import Charge
from magnetar.shard.producers.dedup import NO_SEQUENCE, LastStored, Verdict
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.scheduling.senders import with_sender
from magnetar.shard.shard import ServedShard, fenced, superseded
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.batch import (
    BatchHeader,
    MalformedBatch,
    kafka_records_of,
    parse_header,
)
from magnetar.wire.framing import Pieces, message_field
from magnetar.wire.idempotency import fingerprints_in
from magnetar.wire.replicated import is_replicated

HANDLES_MAX = 10_000
"""Maximum number of handles per stream. A handle closed by an error counts until the client also closes it."""

WINDOW_BYTES_MAX = 4 << 20
WINDOW_BYTES_MIN = 64 << 10
WINDOW_EXCESS = 2
"""How many windows of bytes a handle may have awaiting a response. More is a protocol violation."""

RESPONSES_PER_FRAME_MAX = 10_000
OPENED_PER_FRAME_MAX = 4_000
UNSENT_RESPONSES_MAX = 50_000
"""Maximum number of unsent responses. At this limit the broker stops reading from the client."""

DRAIN_S = 10.0
"""How long a stream that the client has closed stays open while its batches are being stored."""

CROWDED_S = 0.25
CALM_S = 2.0
ASKS_FOR_TURNS = "turns"
"""The feature of a client that follows `ProduceResponse.needs_turns`."""

_STORED_FIELD = 3
"""The number of the field in ProduceResponse."""

_RETRIED = common_pb2.ERROR_REASON_QUOTA_EXCEEDED, common_pb2.ERROR_REASON_REPEATED

log = structlog.get_logger("magnetar.produce")


class OpenProducerState(Enum):
    OPENING = 1
    OPEN = 2
    PAUSED = 5
    """The shard may be about to be split or merged.

    Batches are dropped until the outcome is known, and then the handle is closed.
    """
    FAILING = 3
    """A batch was rejected. The error is held until all earlier batches have their responses."""
    CLOSED = 4


_OPEN, _CLOSED, _APPEND = OpenProducerState.OPEN, OpenProducerState.CLOSED, Verdict.APPEND


class OpenProducer:
    """A producer opened on a shard through this stream.

    Attributes:
        in_flight: The number of batches that were passed to the log and have no response yet.
        outstanding_bytes: The total size of the received batches that have no response yet.
        resent: The first sequence, last sequence and size of each batch that was received again while in flight, in
            order.
        held: The responses that a rate limit delays, or None if no rate limit has applied to this handle.
        prepaid: The bytes of each large batch in flight that were charged with its turn, by its first sequence.
        repeats: The messages of the rejected batch whose idempotency keys belong to durable messages.
    """

    __slots__ = (
        "epoch",
        "failure",
        "failure_sequence",
        "handle",
        "held",
        "in_flight",
        "is_scheduler",
        "knows_key_partitions",
        "knows_refused_repeats",
        "opening",
        "outstanding_bytes",
        "prepaid",
        "producer_id",
        "repeats",
        "resent",
        "session",
        "shard",
        "state",
        "throttle",
        "turn",
        "window_bytes",
    )

    def __init__(self, session: ProduceSession, handle: int, producer_id: bytes, epoch: int, opening: int) -> None:
        self.session = session
        self.handle = handle
        self.producer_id = producer_id
        self.epoch = epoch
        self.opening = opening
        self.state = OpenProducerState.OPENING
        self.shard: ServedShard | None = None
        self.window_bytes = 0
        self.outstanding_bytes = 0
        self.in_flight = 0
        self.resent: list[tuple[int, int, int]] = []
        self.failure: RpcError | None = None
        self.failure_sequence = NO_SEQUENCE
        self.repeats: Sequence[common_pb2.RepeatedMessage] = ()
        self.knows_refused_repeats = self.knows_key_partitions = False
        self.is_scheduler = False
        self.throttle = UNLIMITED
        self.held: HeldResponses | None = None
        self.turn: Permit | None = None
        self.prepaid: dict[int, int] = {}

    # --- called by the shard ---

    def opened(self, stored: LastStored) -> None:
        if self.state is OpenProducerState.OPENING:
            self.state = OpenProducerState.OPEN
            if self.throttle.publish:
                self._hold_responses(THROTTLED_WINDOW_BYTES)
            self.session.report_opened(self, stored)

    def stored(self, first_sequence: int, last_sequence: int, first_offset: int, size_bytes: int) -> None:
        paid_bytes = self.prepaid.pop(first_sequence, 0) if self.prepaid else 0
        if self.state is _CLOSED:
            messages = last_sequence - first_sequence + 1  # A closed producer's batch still counts toward rate limits.
            now_s = asyncio.get_running_loop().time()
            Charge(self.throttle.publish, messages, size_bytes - paid_bytes, now_s, DEBT_S_MAX).abandon()
            return
        self.in_flight -= 1
        if self.held is None and not self.throttle.publish:
            self.outstanding_bytes -= size_bytes
            self.session.report_stored(self.handle, first_sequence, last_sequence, first_offset)
        else:
            response = StoredResponse(first_sequence, last_sequence, first_offset, size_bytes)
            self._hold_responses(self.window_bytes).add(response, paid_bytes=paid_bytes)
        if self.resent:
            self._respond_to_resent(last_sequence)
        if self.failure is not None:
            self.end_if_failed()

    def end(self, refused: RpcError) -> None:
        if self.state is not OpenProducerState.CLOSED:
            self.respond_to_held()
            self.close()
            self.session.report_failed(self, refused)

    def pause(self) -> None:
        if self.state in (OpenProducerState.OPENING, OpenProducerState.OPEN):
            self.state = OpenProducerState.PAUSED

    # --- called by the stream ---

    def fail(self, refused: RpcError, sequence: int = NO_SEQUENCE) -> None:
        """Stops accepting batches on the handle. The client receives the error after its outstanding responses."""
        self.failure = refused
        self.failure_sequence = sequence
        self.state = OpenProducerState.FAILING
        self.end_if_failed()

    def end_if_failed(self) -> None:
        """Sends the handle's error, if it has one, once all earlier batches are stored.

        A quota error or a repeat also waits for the responses that a rate limit delays. The client retries after such
        an error, so releasing those responses early would let it exceed the limit.
        """
        if self.failure is None or self.in_flight:
            return
        if not (self.held and self.failure.reason in _RETRIED):
            self.end(self.failure)

    def close(self) -> None:
        self.state = OpenProducerState.CLOSED
        self.session.end_turn(self)
        if self.shard is not None:
            self.shard.close_producer(self)
        if self.held is not None:
            self.held.take_all()
            self.held = None
        self.session.accounts.disconnect(self.throttle)

    def respond_to_duplicate(self, first_sequence: int, last_sequence: int, size_bytes: int) -> None:
        """Responds to a batch that is already stored, after any responses that a rate limit delays."""
        assert self.shard is not None
        first_offset = self.shard.producers.first_offset(self.producer_id, first_sequence, last_sequence)
        response = StoredResponse(first_sequence, last_sequence, first_offset, size_bytes)
        if self.held:
            self.held.add(response, is_duplicate=True)
        else:
            self.respond(response)

    def _respond_to_resent(self, persisted: int) -> None:
        while self.resent and self.resent[0][1] <= persisted:
            self.respond_to_duplicate(*self.resent.pop(0))

    # --- rate limits ---

    @property
    def is_opening(self) -> bool:
        return self.state is OpenProducerState.OPENING

    def respond(self, response: StoredResponse) -> None:
        self.outstanding_bytes -= response.size_bytes
        self.session.report_stored(self.handle, response.first_sequence, response.last_sequence, response.first_offset)

    def respond_to_held(self) -> None:
        """Sends the delayed responses now, because the handle is about to close."""
        for response in self.held.take_all() if self.held else ():
            self.respond(response)

    def report_window(self, window_bytes: int, *, throttled: bool) -> None:
        self.session.report_window(
            broker_pb2.ProducerWindow(handle=self.handle, window_bytes=window_bytes, throttled=throttled)
        )

    def _hold_responses(self, window_bytes: int) -> HeldResponses:
        if self.held is None:
            self.held = HeldResponses(self, window_bytes)
        return self.held


class ProduceSession:
    """The broker's side of one Produce stream. Implements the rules in the module docstring.

    `run` returns when the client has closed the stream, or raises RpcError to close the stream with an error.
    """

    def __init__(self, stream: ServerStream, broker: BrokerApi) -> None:
        self.accounts = broker.accounts
        self._stream = stream
        self._broker = broker
        self._publishing = broker.publishing
        # None marks a handle that an error has closed, but that the client has not closed yet.
        self._producers: dict[int, OpenProducer | None] = {}
        self._opening = TaskSet()
        self._finding_repeats = TaskSet()
        self._wake = Wakeup()
        self._responded = Wakeup()
        self._written = Wakeup()
        self._ending = False
        self._opened: list[broker_pb2.ProducerOpened] = []
        self._stored: list[tuple[int, int, int, int]] = []
        self._errors: list[broker_pb2.ProducerError] = []
        self._windows: dict[int, broker_pb2.ProducerWindow] = {}
        self._turns: dict[int, bool] = {}
        """The handles that are told about their turns in the next frame, and whether these are granted."""
        self._admission = broker.publishing.admission
        self._can_ask = self._needs_turns = self._told_needs_turns = False
        self._crowded_at = 0.0
        """The event loop time at which a batch or a turn was last seen waiting."""

    async def run(self) -> None:
        hello = await self._read_frame()
        if hello is None:
            return
        if hello.WhichOneof("frame") != "hello":
            raise violation("the first frame of a stream must contain only a hello")
        self._can_ask = ASKS_FOR_TURNS in hello.hello.features
        reply = broker_pb2.ProduceResponse(hello=handshake(hello.hello, self._stream, self._broker))
        await self._stream.write(reply.SerializeToString())
        self._stream.on_permissions_changed = self._check_permissions
        reader = asyncio.current_task()
        assert reader is not None
        writer = asyncio.create_task(self._write(reader), name=f"produce writer {self._stream.peer}")
        try:
            await self._read_all()
            await self._drain()
        finally:
            self._close_handles()
            await self._end_writer(writer)

    # --- reading ---

    async def _read_all(self) -> None:
        while True:
            while len(self._stored) + len(self._opened) + len(self._errors) > UNSENT_RESPONSES_MAX:
                await self._written.wait()
            frame = await self._read_frame()
            if frame is None:
                return
            kind = frame.WhichOneof("frame")
            if kind == "batches":
                # Slicing is faster than iterating: in protobuf, ending an iteration costs as much as ten values.
                sent = frame.batches
                accepting = self._accept_batches(sent.handles[:], sent.batches[:], sent.tags[:])
                del frame, sent  # The slices are copies, and every waiting stream would also keep its last frame.
                await accepting
            elif kind == "turn":
                await self._request_turn(frame.turn)
            else:
                self._open_and_close(frame.changes.requests if kind == "changes" else [frame])

    async def _read_frame(self) -> broker_pb2.ProduceRequest | None:
        data = await self._stream.read()
        return None if data is None else parse(broker_pb2.ProduceRequest, data)

    async def _drain(self) -> None:
        """Waits for pending batches to get their responses after the client has closed its side of the stream."""
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                while any(
                    producer is not None and (producer.in_flight or producer.resent or producer.held)
                    for producer in self._producers.values()
                ):
                    await self._responded.wait()
        for producer in self._producers.values():
            if producer is not None:
                producer.respond_to_held()

    async def _accept_batches(self, handles: list[int], batches: list[bytes], tags: list[bytes]) -> None:
        if len(handles) != len(batches):
            raise malformed(
                f"a frame must have one handle per batch (handles=`{len(handles)}` batches=`{len(batches)}`)"
            )
        tags = tags or [b""] * len(batches)
        if len(tags) != len(batches):
            raise malformed(f"a frame must have one tag per batch (tags=`{len(tags)}` batches=`{len(batches)}`)")
        for handle, data, tag in zip(handles, batches, tags, strict=True):
            producer, permit = self._producers.get(handle), FREE
            if producer is not None and producer.turn is not None and producer.turn.is_granted:
                permit, producer.turn = producer.turn, None
                self._turns.pop(handle, None)
            elif producer is not None and producer.state is _OPEN and (shard := producer.shard) is not None:
                if producer.turn is not None:
                    self.end_turn(producer)
                permit = self._admission.check(shard, len(data)) or await self._wait(shard, len(data))
            try:
                self._accept_batch(handle, data, tag, permit)
            finally:
                permit.end()

    async def _wait(self, shard: ServedShard, size_bytes: int) -> Permit:
        """Follows rule 3."""
        admission, now = self._admission, asyncio.get_running_loop().time
        if not self._can_ask:
            return await admission.wait(shard, size_bytes)
        if not self._needs_turns:
            if (permit := await admission.wait(shard, size_bytes, queued_s_max=CROWDED_S)).is_granted:
                return permit
            permit.end()
            self._needs_turns = True
            self._wake.notify()
        self._crowded_at = now()
        return admission.check_memory(shard, size_bytes) or await admission.wait(shard, size_bytes)

    def _accept_batch(self, handle: int, data: bytes, tag: bytes, permit: Permit) -> None:
        producer = self._producers.get(handle)
        if producer is None:
            if handle in self._producers:
                return
            raise violation(f"the handle is not open: open it before sending batches (handle=`{handle}`)")
        if producer.state is not _OPEN:
            if producer.state is OpenProducerState.OPENING:
                raise violation(
                    f"the producer is still opening: wait for the response before sending batches (handle=`{handle}`)"
                )
            return
        size_bytes = len(data)
        outstanding = producer.outstanding_bytes
        if outstanding and outstanding + size_bytes > producer.window_bytes * WINDOW_EXCESS:
            raise violation(
                f"the producer has more bytes in flight than its window allows: wait for responses (handle=`{handle}` "
                f"bytes=`{outstanding + size_bytes}` window=`{producer.window_bytes}`)"
            )
        try:
            header = parse_header(data)
        except MalformedBatch as error:
            self._refuse(producer, malformed(str(error)))
            return
        if kafka_records_of(data) is not None:
            self._refuse(
                producer, malformed("batches of Kafka records cannot be published over the native protocol"), header
            )
            return
        if is_replicated(data):
            self._refuse(
                producer, malformed("only geo-replication can store a batch that is marked as replicated"), header
            )
            return
        self._handle_batch(producer, header, data, tag, permit)

    def _handle_batch(
        self, producer: OpenProducer, header: BatchHeader, data: bytes, tag: bytes, permit: Permit
    ) -> None:
        shard = producer.shard
        assert shard is not None
        if header.producer_id != producer.producer_id or header.epoch != producer.epoch:
            self._refuse(producer, malformed("the batch's producer id or epoch does not match its handle"), header)
            return
        verdict = shard.producers.decide(header, producer.epoch, producer.opening)
        if verdict is _APPEND:
            publishing = self._publishing
            refused = publishing.check_batch(shard, header, data, producer.is_scheduler)
            if refused is None and not producer.knows_key_partitions:
                refused = publishing.check_older_client(shard, header, data)
            refused = refused or publishing.admit(shard, header.producer_id, tag)
            try:
                fingerprints = fingerprints_in(data, header)
            except MalformedBatch as error:
                fingerprints, refused = None, malformed(str(error))
            if fingerprints and refused is None:
                refused = publishing.idempotency.admit(shard, fingerprints, tag)
            if fingerprints and refused is not None and refused.reason == common_pb2.ERROR_REASON_REPEATED:
                producer.state = OpenProducerState.FAILING
                finding = self._fail_with_repeats(producer, refused, header.first_sequence, fingerprints, data)
                self._finding_repeats.spawn(finding, name=f"find repeats {producer.handle}")
                return
            if refused is not None:
                self._refuse(producer, refused, header)
                return
            if SchedulerTask in shard.work:
                data = with_sender(data, self._stream.caller.principal)
            producer.in_flight += 1
            producer.outstanding_bytes += len(data)
            shard.push(producer, header, data, tag, permit, fingerprints)
            if permit.paid_bytes:
                producer.prepaid[header.first_sequence] = permit.paid_bytes
        elif verdict is Verdict.DUPLICATE:
            self._broker.metrics.duplicate_batches.inc()
            producer.outstanding_bytes += len(data)
            producer.respond_to_duplicate(header.first_sequence, header.last, len(data))
        elif verdict is Verdict.PENDING:
            self._broker.metrics.duplicate_batches.inc()
            producer.outstanding_bytes += len(data)
            producer.resent.append((header.first_sequence, header.last, len(data)))
        else:
            self._refuse(producer, _sequence_error(verdict, header), header)

    def _refuse(self, producer: OpenProducer, refused: RpcError, header: BatchHeader | None = None) -> None:
        producer.fail(refused, NO_SEQUENCE if header is None else header.first_sequence)

    async def _fail_with_repeats(
        self, producer: OpenProducer, refused: RpcError, sequence: int, fingerprints: Mapping[bytes, int], data: bytes
    ) -> None:
        assert producer.shard is not None
        try:
            producer.repeats = await self._publishing.idempotency.repeats(producer.shard, fingerprints, data)
            if not producer.knows_refused_repeats and any(one.is_refused for one in producer.repeats):
                refused = invalid_argument(
                    "an idempotency key in the batch was already used for another payload: give each message its own "
                    f"key (topic=`{producer.shard.topic}`)"
                )
        except Exception as error:
            refused = _error_for_client(
                error, "looking up idempotency keys failed", producer.shard.topic, producer.shard.shard_id
            )
        if producer.state is OpenProducerState.FAILING and producer.failure is None:
            producer.fail(refused, sequence)

    # --- turns ---

    async def _request_turn(self, request: broker_pb2.RequestTurn) -> None:
        producer, sizes = self._producers.get(request.handle), self._publishing.sizes
        if producer is None or (shard := producer.shard) is None:
            return
        self.end_turn(producer)
        limit = sizes.accepted(shard.topic, request.size_bytes, is_scheduler=producer.is_scheduler)
        if request.size_bytes > limit + COLUMN_BYTES_MAX:
            try:
                await sizes.refresh(shard.topic)
            except (RpcError, MetadataError) as error:
                producer.fail(_error_for_client(error, "reading a size limit failed", shard.topic, shard.shard_id))
        if request.size_bytes and producer.state is _OPEN:
            turn = Turn(
                request.size_bytes,
                partial(self._report_turn, producer.handle, is_granted=True),
                lambda: producer.fail(unavailable("a large batch arrived too slowly while other producers waited")),
                partial(self._report_turn, producer.handle, is_granted=False),
                self._stream.caller.principal,
                producer.throttle,
            )
            producer.turn = self._admission.request(shard, turn)

    def _report_turn(self, handle: int, *, is_granted: bool) -> None:
        now_s, producer = asyncio.get_running_loop().time(), self._producers.get(handle)
        if producer is not None and producer.turn is not None:  # Otherwise the turn was granted on request.
            self._crowded_at = now_s
        elif now_s - self._crowded_at > CALM_S:
            self._needs_turns = False
        self._turns[handle] = is_granted
        self._wake.notify()

    def end_turn(self, producer: OpenProducer) -> None:
        """Ends the producer's turn, if it has one whose batch was not appended."""
        turn, producer.turn = producer.turn, None
        if turn is not None:
            self._turns.pop(producer.handle, None)
            turn.end()

    # --- opening and closing ---

    def _open_and_close(self, requests: Sequence[broker_pb2.ProduceRequest]) -> None:
        if len(requests) > PRODUCER_CHANGES_MAX:
            raise violation(f"a frame opens or closes too many producers: split it (max=`{PRODUCER_CHANGES_MAX}`)")
        for request in requests:
            if request.HasField("open"):
                self._open(request.open)
            elif request.HasField("close"):
                self._close(request.close.handle)
            else:
                raise violation(
                    "every frame after the hello frame must set one of the fields `open`, `batches` or `close`"
                )

    def _open(self, request: broker_pb2.OpenProducer) -> None:
        handle = request.handle
        if self._producers.get(handle) is not None:
            raise violation(f"the handle is already open: close it first (handle=`{handle}`)")
        if len(self._opening) >= HANDLES_MAX:
            raise violation(
                f"too many producers are being opened on this stream: wait for responses (max=`{HANDLES_MAX}`)"
            )
        self._producers.pop(handle, None)
        self._windows.pop(handle, None)
        self._errors = [error for error in self._errors if error.handle != handle]
        if len(self._producers) >= HANDLES_MAX and not self._drop_closed_handle():
            raise violation(f"too many open handles on this stream: close some (max=`{HANDLES_MAX}`)")
        opening = self._publishing.next_opening()
        producer = OpenProducer(self, handle, request.producer_id, request.epoch, opening)
        producer.knows_refused_repeats = request.knows_refused_repeats
        producer.knows_key_partitions = request.knows_key_partitions
        self._producers[handle] = producer
        self._opening.spawn(self._open_at_shard(producer, request), name=f"open producer {handle}")

    def _check_permissions(self) -> None:
        """Closes the producers that the client is no longer permitted to use, after their outstanding responses."""
        for producer in list(self._producers.values()):
            if producer is None or producer.shard is None or producer.state is OpenProducerState.FAILING:
                continue
            try:
                self._stream.check(Rule.PRODUCE, Resource(producer.shard.topic))
            except RpcError as refused:
                producer.fail(RpcError(refused.reason, refused.message))

    def _drop_closed_handle(self) -> bool:
        closed = next((handle for handle, producer in self._producers.items() if producer is None), None)
        if closed is None:
            return False
        del self._producers[closed]
        return True

    async def _open_at_shard(self, producer: OpenProducer, request: broker_pb2.OpenProducer) -> None:
        try:
            topic = topic_name(request.topic)
            producer.is_scheduler = self._publishing.is_scheduler(self._stream.caller, request.name)
            is_limited = not producer.is_scheduler
            if is_limited and self.accounts.limited:
                self._stream.check(Rule.PRODUCE, Resource(topic))  # The wait would reveal the namespace's traffic.
                debt_s = partial(self.accounts.abandoned_debt_s, self._stream.caller, topic)
                await wait_before_opening(producer, debt_s)
            shard = await self._publishing.prepare(self._stream, request)
            if producer.state is not OpenProducerState.OPENING:
                return
            if is_limited:
                producer.throttle = self.accounts.connect(self._stream.caller, topic)
            producer.shard = shard
            producer.window_bytes = self._publishing.window_bytes(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
            shard.open_producer(producer, request.exclusive_epoch)
        except ProducerExcluded as excluded:
            # The scheduler would take PRODUCER_FENCED to mean that it was replaced, and would retry without a pause.
            producer.end(operation_refused(excluded.message) if producer.is_scheduler else excluded)
        except Exception as error:
            producer.end(_error_for_client(error, "opening a producer failed", request.topic, request.shard_id))

    def _close(self, handle: int) -> None:
        if handle not in self._producers:
            raise violation(f"the handle to close is not open (handle=`{handle}`)")
        producer = self._producers.pop(handle)
        if producer is not None:
            producer.close()

    def _close_handles(self) -> None:
        for task in (*self._opening, *self._finding_repeats):
            task.cancel()
        for producer in self._producers.values():
            if producer is not None:
                producer.close()
        self._producers.clear()

    # --- responses ---

    def report_opened(self, producer: OpenProducer, stored: LastStored) -> None:
        assert producer.shard is not None
        self._opened.append(
            broker_pb2.ProducerOpened(
                handle=producer.handle,
                last_sequence=stored.sequence,
                recent=[
                    broker_pb2.BatchStored(
                        first_sequence=batch.first_sequence,
                        last_sequence=batch.last_sequence,
                        first_offset=batch.first_offset,
                    )
                    for batch in stored.recent
                ],
                window_bytes=producer.window_bytes if producer.held is None else producer.held.window_bytes,
                parents=[
                    broker_pb2.ParentSequence(
                        first_slot=part.first_slot,
                        last_slot=part.last_slot,
                        last_sequence=part.last_sequence,
                        stored_epoch=part.stored_epoch,
                    )
                    for part in stored.inherited
                ],
                stored_epoch=stored.epoch,
                checks_idempotency_keys=True,
                gaps_above=producer.shard.producers.gaps_above(producer.producer_id) if producer.epoch else None,
            )
        )
        self._wake.notify()

    def report_stored(self, handle: int, first_sequence: int, last_sequence: int, first_offset: int) -> None:
        self._stored.append((handle, first_sequence, last_sequence, first_offset))
        self._wake.notify()
        self._responded.notify()

    def report_window(self, window: broker_pb2.ProducerWindow) -> None:
        self._windows[window.handle] = window
        self._wake.notify()

    def report_failed(self, producer: OpenProducer, refused: RpcError) -> None:
        if producer.handle in self._producers:
            self._producers[producer.handle] = None
        error = self._stream.for_caller(refused).to_error()
        if refused.reason == common_pb2.ERROR_REASON_REPEATED:
            error.repeats.extend(producer.repeats)
        else:
            self._broker.metrics.refused(refused.reason)
        self._errors.append(
            broker_pb2.ProducerError(handle=producer.handle, error=error, sequence=producer.failure_sequence)
        )
        self._wake.notify()
        self._responded.notify()

    # --- writing ---

    async def _write(self, reader: asyncio.Task[None]) -> None:
        try:
            while True:
                while (frame := self._next_frame()) is not None:
                    await self._stream.write(frame)
                    self._written.notify()
                if self._ending:
                    return
                await self._wake.wait()
        except GONE:
            return  # The client has disconnected, which also ends the reader task.
        except Exception:
            log.exception("writing to a client failed", peer=self._stream.peer)
            reader.cancel()

    def _next_frame(self) -> bytes | None:
        """Returns a frame with the waiting responses, up to the per-frame limits, or None if there are none."""
        is_told = self._needs_turns is self._told_needs_turns
        if is_told and not (self._opened or self._stored or self._errors or self._windows or self._turns):
            return None
        opened, self._opened = self._opened[:OPENED_PER_FRAME_MAX], self._opened[OPENED_PER_FRAME_MAX:]
        stored, self._stored = self._stored[:RESPONSES_PER_FRAME_MAX], self._stored[RESPONSES_PER_FRAME_MAX:]
        errors: list[broker_pb2.ProducerError] = []
        if not (self._opened or self._stored):
            # An error closes its handle, so it must not overtake a response.
            errors, self._errors = self._errors[:OPENED_PER_FRAME_MAX], self._errors[OPENED_PER_FRAME_MAX:]
        pieces: Pieces = []
        if opened or errors:
            pieces.append(broker_pb2.ProduceResponse(opened=opened, errors=errors).SerializeToString())
        if not is_told:
            self._told_needs_turns = self._needs_turns
            pieces.append(broker_pb2.ProduceResponse(needs_turns=self._needs_turns).SerializeToString())
        if self._windows:
            pieces.append(broker_pb2.ProduceResponse(windows=self._windows.values()).SerializeToString())
            self._windows.clear()
        if self._turns:
            turns = [broker_pb2.ProducerTurn(handle=one, is_granted=granted) for one, granted in self._turns.items()]
            pieces.append(broker_pb2.ProduceResponse(turns=turns).SerializeToString())
            self._turns.clear()
        if stored:
            handles, firsts, lasts, offsets = zip(*stored, strict=True)
            columns = broker_pb2.StoredBatches(
                handles=handles, first_sequences=firsts, last_sequences=lasts, first_offsets=offsets
            )
            pieces += message_field(_STORED_FIELD, [columns.SerializeToString()])
        return b"".join(pieces)

    async def _end_writer(self, writer: asyncio.Task[None]) -> None:
        self._ending = True
        self._wake.notify()
        try:
            async with asyncio.timeout(DRAIN_S):
                await writer
        except TimeoutError:
            log.warning("a client is not reading its responses", peer=self._stream.peer)


def _error_for_client(error: Exception, event: str, topic: str, shard_id: int) -> RpcError:
    """Translates the exception that is being handled, and logs it if it is a bug."""
    if (refused := rpc_error_of(error)) is None:
        log.exception(event, topic=topic, shard=shard_id)
        return RpcError(common_pb2.ERROR_REASON_INTERNAL, "internal error: the broker's log has the details")
    return refused


def _sequence_error(verdict: Verdict, header: BatchHeader) -> RpcError:
    if verdict is Verdict.FENCED:
        return fenced()
    if verdict is Verdict.SUPERSEDED:
        return superseded()
    why = (
        "this broker does not know the producer"
        if verdict is Verdict.MUST_OPEN
        else "the batch does not continue the producer's sequence"
    )
    return RpcError(
        common_pb2.ERROR_REASON_OUT_OF_ORDER,
        f"{why}: open the producer again (previous=`{header.previous}` last=`{header.last}`)",
    )
