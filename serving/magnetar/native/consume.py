"""The Consume stream: one per client and broker, shared by many subscriptions and readers.

A *handle* is the number by which the stream identifies one consumer or reader on one shard.

One task reads and handles frames, and another task writes responses and deliveries. A client *opens* a handle to start
consuming a shard. That can take a long time, because the broker may have to take over the shard. Each open therefore
runs in its own task, and requests for a handle wait until the handle is open.

Rules:

1. A client that does not read blocks only itself. Its deliveries stop when the stream's outgoing queue (`outbox.py`) is
   full. The broker also stops reading from the client in two cases: while more than RESPONSES_MAX responses are unsent,
   and while more than STREAM_WAITING_MAX requests are waiting for their handles to open.
2. An error on a handle closes only that handle. The broker drops later requests for the handle until it is opened
   again, and responds to acknowledgements with an error. A frame that cannot be parsed or that violates the protocol
   closes the stream.
3. When a stream closes, its consumers are detached and their unacknowledged messages go to other consumers.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from enum import Enum
from itertools import islice
from typing import Any

import structlog

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.consuming import NAME_CHARACTERS_MAX, ShardConsumer, nacked_of, ranges_of
from magnetar.catalog.errors import checked_name, not_owner, rpc_error_of, topic_name
from magnetar.catalog.geo_roles import WrongRole
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.codec import start_position_from_message
from magnetar.native.handshake import handshake, violation
from magnetar.native.outbox import SLICES, Outbox
from magnetar.native.parts import PARTS, BatchSlicer
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import GONE, RpcError, ServerStream, invalid_argument, parse, unavailable
from magnetar.runtime.shielding import shield
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.leases import LeaseAction
from magnetar.shard.dispatch.skipped import JobState
from magnetar.shard.shard import ServedShard, check_tag
from magnetar.shard.subscriptions.lease_requests import lease_request
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.shard.subscriptions.subscription import UNCONTROLLED, DeliveryMode, Subscription
from magnetar.v1 import broker_pb2, common_pb2
from magnetar.wire.cursor_version import cursor_version
from magnetar.wire.filters import filter_to_messages

HANDLES_MAX = 10_000
"""Maximum number of handles per stream, including closed handles for which the client may still send requests."""

LET_IN_AT_ONCE = 64
"""Number of handles resumed per event loop iteration once the outbox has capacity again."""

WAITING_MAX = 1_000
"""Maximum number of requests that may wait for one handle to open."""

STREAM_WAITING_MAX = 10_000
"""Limit on waiting requests across all handles of a stream. Above it, the broker stops reading from the client."""

ITEMS_MAX = 50_000
"""Maximum number of items per frame. It is limited because all other clients wait while a frame is handled."""

RESPONSES_MAX = 10_000
"""Limit on unsent responses plus acknowledgements that are not yet durable. Above it, the broker stops reading from the
client.
"""

RANGES_MAX = 100_000
"""Maximum number of offset ranges per frame."""

DEFER_RESPONSE_S = 0.05
DRAIN_S = 10.0
"""How long a stream that the client has closed stays open while its acknowledgements are being stored."""

log = structlog.get_logger("magnetar.consume")

Range = tuple[int, int]


class OpenConsumerState(Enum):
    OPENING = 1
    OPEN = 2
    CLOSED = 3


class OpenConsumer:
    """A consumer or reader opened on a stream. Implements ConsumerPort for a subscription or a reader.

    Attributes:
        waiting: Requests that arrived while the handle was being opened.
        source: The consumer's place at its shard, or None while the handle is being opened.
        reads: The resource for which the client needs permission, or None if it is not known yet.
        selects_key: Whether it is a reader of one key.
        last_ack: Completes when the newest acknowledgement that awaits a response is durable.
    """

    __slots__ = (
        "_session",
        "client",
        "handle",
        "last_ack",
        "name",
        "opening",
        "reads",
        "release_timeout_ms",
        "selects_key",
        "source",
        "started_us",
        "state",
        "takes_leases",
        "waiting",
    )

    def __init__(self, session: ConsumeSession, handle: int, name: str, client: str, opening: int) -> None:
        self._session = session
        self.handle = handle
        self.name = name
        self.opening = opening
        self.client = client
        self.release_timeout_ms = 0
        self.started_us = 0
        self.takes_leases = self.selects_key = False
        self.state = OpenConsumerState.OPENING
        self.source: ShardConsumer | None = None
        self.reads: Resource | None = None
        self.waiting: list[Callable[[], None]] = []
        self.last_ack: asyncio.Future[None] | None = None

    # --- called by the subscription or reader ---

    @property
    def is_opening(self) -> bool:
        return self.state is OpenConsumerState.OPENING

    @property
    def full(self) -> bool:
        return self._session.holds_back(self.handle)

    def deliver(self, delivery: Deliver) -> None:
        for one in (delivery,) if self._session.takes_slices and delivery.has_whole_batches else delivery.singly():
            self._send(one)

    def _send(self, delivery: Deliver) -> None:
        if self.source is not None:
            if not delivery.has_whole_batches and self._session.takes_parts:
                stored_bytes = delivery.batch.size_bytes
                delivery = self._session.slicer.narrow(self.source.shard.shard_id, delivery, may_grow=self.selects_key)
                self.source.refund(stored_bytes - delivery.batch.size_bytes)
            self.source.shard.count_delivered(delivery.messages, delivery.batch.size_bytes)
        self._session.deliver(self.handle, delivery)

    def acked_elsewhere(self, ranges: Sequence[Range]) -> None:
        acknowledged = [common_pb2.Range(start=start, end=end) for start, end in ranges]
        self._session.outbox.notify(broker_pb2.ConsumerNotice(handle=self.handle, acknowledged=acknowledged))

    def skipped(self, ranges: Sequence[Range]) -> None:
        skipped = [common_pb2.Range(start=start, end=end) for start, end in ranges]
        self._session.outbox.notify(broker_pb2.ConsumerNotice(handle=self.handle, skipped=skipped))

    def mode_changed(self, mode: DeliveryMode) -> None:
        self._session.outbox.notify(broker_pb2.ConsumerNotice(handle=self.handle, mode=mode._asdict()))

    def counted(self, consumers: int) -> None:
        self._session.outbox.notify(broker_pb2.ConsumerNotice(handle=self.handle, consumer_count=consumers))

    def caught_up(self, offset: int) -> None:
        self._session.outbox.caught_up(self.handle, offset)

    def progress(self, offset: int, *, is_caught_up: bool) -> None:
        self._session.outbox.progress(self.handle, offset, is_caught_up=is_caught_up)

    def activated(self, next_offset: int) -> None:
        self._session.outbox.activated(self.handle)

    def deactivated(self) -> None:
        self._session.outbox.notify(broker_pb2.ConsumerNotice(handle=self.handle, active=False))

    @property
    def can_release(self) -> bool:
        return True

    def release(self, within_ms: int) -> None:
        self._session.outbox.notify(broker_pb2.ConsumerNotice(handle=self.handle, release_within_ms=within_ms))

    def end_of_shard(self, offset: int, seeks: int) -> None:
        self._session.outbox.end_of_shard(self.handle, offset, seeks)

    def sought(self, cursor_epoch: int, seeks: int, positions: int) -> None:
        notice = broker_pb2.ConsumerNotice(handle=self.handle, sought=cursor_epoch, seeks=seeks, positions=positions)
        self._session.outbox.notify(notice)

    def drop_deliveries(self) -> tuple[int, int]:
        return self._session.outbox.drop_deliveries(self.handle)

    def end(self, refused: RpcError) -> None:
        if self.state is not OpenConsumerState.CLOSED:
            waiting = self.take_requests()
            self.close()
            # A client resends the acknowledgements that have no response. The standby would refuse them although they
            # were stored, so these responses go first.
            after = self.last_ack if isinstance(refused, WrongRole) else None
            self._session.report_failed(self, refused, after)
            for request in waiting:
                request()

    # --- called by the stream ---

    def opened(self, source: ShardConsumer | None) -> None:
        if source is None:
            return  # The handle was closed while it was being opened.
        self.state, self.source, attached = OpenConsumerState.OPEN, source, source.attached
        mode = UNCONTROLLED if source.subscription is None else source.subscription.mode
        self._session.outbox.opened(
            broker_pb2.SubscriptionOpened(
                handle=self.handle,
                next_offset=attached.next_offset,
                end_offset=attached.end_offset,
                active=attached.active,
                cursor_epoch=attached.cursor_epoch,
                layout_epoch=attached.layout_epoch,
                seeks=attached.seeks,
                subscription_id=attached.subscription_id,
                positions=attached.positions,
                is_new=attached.is_new,
                start_offset=attached.start_offset,
                compacted_to=attached.compacted_to,
                merged_at=attached.merged_at,
                superseded=attached.table_state.superseded,
                uncertain_below=attached.table_state.uncertain_below,
                uncompared_us=attached.table_state.uncompared_us,
                key_ordered=attached.key_ordered,
                selects_key=self.selects_key,
                mode=None if mode == UNCONTROLLED else mode._asdict(),
                other_filter=None
                if source.other_filter is None
                else {"where": filter_to_messages(source.other_filter)},
            )
        )
        for request in self.take_requests():
            request()

    def take_requests(self) -> list[Callable[[], None]]:
        """Removes and returns the requests that were waiting for the handle to open.

        The caller should invoke each request, which is then handled, or rejected if the handle is closed.
        """
        waiting, self.waiting = self.waiting, []
        self._session.stopped_waiting(len(waiting))
        return waiting

    def has_capacity(self, capacity: bool) -> None:
        if self.source is not None:
            self.source.has_capacity(capacity)

    def close(self, taken: Sequence[Range] | None = None) -> None:
        """Closes the handle, drops its unsent deliveries and releases its unacknowledged messages to other consumers.

        `taken` has the same meaning as in `Subscription.detach`.
        """
        self.state = OpenConsumerState.CLOSED
        self.take_requests()
        if self.source is not None:
            self.source.close(taken)
        self.drop_deliveries()

    def of_subscription(self) -> Subscription:
        """Returns the consumer's subscription. Raises RpcError(INVALID_ARGUMENT) if this handle is a reader."""
        if self.source is None or self.source.subscription is None:
            raise invalid_argument(f"a reader cannot acknowledge or seek: open a subscription (handle=`{self.handle}`)")
        return self.source.subscription

    def of_queue(self) -> QueueSubscription:
        """Like `of_subscription`, for a request that only a queue accepts."""
        if not isinstance(queue := self.of_subscription(), QueueSubscription):
            raise invalid_argument(f"the request needs a queue subscription (handle=`{self.handle}`)")
        return queue


class ConsumeSession:
    """The broker's side of one Consume stream. Implements the rules in the module docstring."""

    def __init__(self, stream: ServerStream, broker: BrokerApi, slicer: BatchSlicer) -> None:
        self.slicer = slicer
        self.takes_parts = self.takes_slices = False
        self.outbox = Outbox(self._wake_writer, self._capacity_changed)
        self.metrics = broker.metrics
        self._stream = stream
        self._broker = broker
        self._client = ""
        self._cluster = ""
        # None marks a closed handle. Requests that are still in flight for it are dropped.
        self._consumers: dict[int, OpenConsumer | None] = {}
        self._failing: dict[int, asyncio.Future[None]] = {}
        """Closed handles whose error is not reported yet, with the acknowledgement for which each of them waits."""
        self._held_back: dict[int, None] = {}
        """Handles waiting for outbox capacity, in the order in which they will resume. While the outbox is full, this
        includes every handle.
        """
        self._free: dict[int, None] = {}
        """Handles that have resumed since the outbox was last full, in order."""
        self._has_delivered: dict[int, None] = {}
        """Handles that have delivered messages since the outbox was last full."""
        self._resuming: asyncio.Handle | None = None
        self._deferral: asyncio.Handle | None = None
        # A dict keeps the tasks in start order. Cancelling them in that order is cheap, because each task is then first
        # in the queue of the lock that it waits for, and the lock need not search for it.
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._acks_in_flight = 0
        self._waiting_requests = 0
        self._wake = asyncio.Event()
        self._progress = asyncio.Event()
        self._ending = False

    async def run(self) -> None:
        frame = await self._read_frame()
        if frame is None:
            return
        if not frame.HasField("hello") or len(frame.ListFields()) != 1:
            raise violation("the first frame of a stream must contain only the hello message")
        self.takes_parts = PARTS in frame.hello.features
        self.takes_slices = SLICES in frame.hello.features
        self._client = f"{frame.hello.name[:NAME_CHARACTERS_MAX]} {self._stream.peer}".strip()
        reply = broker_pb2.ConsumeResponse(hello=handshake(frame.hello, self._stream, self._broker))
        self._cluster = reply.hello.cluster
        await self._stream.write(reply.SerializeToString())
        self._stream.on_permissions_changed = self._check_permissions
        writer = asyncio.create_task(self._write(), name=f"consume writer {self._stream.peer}")
        try:
            await self._read_all()
            self._close_handles()
            await self._drain()
        finally:
            self._close_handles()
            await self._end_writer(writer)

    # --- reading ---

    async def _read_all(self) -> None:
        while True:
            await self._wait_for_responses()
            frame = await self._read_frame()
            if frame is None:
                return
            if frame.HasField("hello"):
                raise violation("the hello message may be sent only once")
            self._act_on(frame)

    async def _read_frame(self) -> broker_pb2.ConsumeRequest | None:
        data = await self._stream.read()
        return None if data is None else parse(broker_pb2.ConsumeRequest, data)

    async def _wait_for_responses(self) -> None:
        while (
            self._acks_in_flight + self.outbox.responses > RESPONSES_MAX or self._waiting_requests > STREAM_WAITING_MAX
        ):
            self._progress.clear()
            await self._progress.wait()

    def stopped_waiting(self, count: int) -> None:
        """Records that `count` requests are no longer waiting for their handle to open."""
        self._waiting_requests -= count
        self._progress.set()

    def _act_on(self, frame: broker_pb2.ConsumeRequest) -> None:
        items = len(frame.credits) + len(frame.acks) + len(frame.nacks) + len(frame.seeks) + len(frame.close)
        items += len(frame.leases) + len(frame.skip_replies)
        if items > ITEMS_MAX:
            raise violation(f"too many items in one frame: split it (items=`{items}` max=`{ITEMS_MAX}`)")
        ranges = sum([len(ack.ranges) for ack in frame.acks])
        if frame.open or frame.nacks or frame.close or frame.leases or frame.skip_replies:
            ranges += sum(len(one.running) + len(one.waiting) + len(one.finished) for one in frame.skip_replies)
            ranges += sum(len(one.acknowledging) for one in frame.open)
            ranges += sum(len(nack.ranges) for nack in frame.nacks)
            ranges += sum(len(one.held) + sum(len(given.ranges) for given in one.nacked) for one in frame.open)
            ranges += sum(len(nack.keyless) for nack in frame.nacks)
            ranges += sum(len(given.keyless) for one in frame.open for given in one.nacked)
            ranges += sum(len(close.taken) for close in frame.close)
            ranges += sum(len(lease.offsets) + len(lease.keyless) for lease in frame.leases)
        if ranges > RANGES_MAX:
            raise violation(f"too many ranges in one frame: split it (ranges=`{ranges}` max=`{RANGES_MAX}`)")
        for subscription in frame.open:
            self._open(subscription.handle, subscription.consumer, self._open_subscription, subscription)
        for reader in frame.open_readers:
            self._open(reader.handle, "", self._open_reader, reader)
        for credit in frame.credits:
            self._to_handle(credit.handle, self._credit, credit)
        for reply in frame.skip_replies:  # A cancelled handler's message may be returned in the same frame.
            self._to_handle(reply.handle, self._answer_skip, reply)
        for ack in frame.acks:
            self._to_handle(ack.handle, self._ack, ack, ack.request_id)
        for lease in frame.leases:
            self._to_handle(lease.handle, self._lease, lease, lease.request_id)
        for nack in frame.nacks:
            self._to_handle(nack.handle, self._nack, nack, nack.request_id)
        for seek in frame.seeks:
            self._to_handle(seek.handle, self._seek, seek, seek.request_id)
        for close in frame.close:
            self._close(close)

    def _to_handle(
        self, handle: int, act: Callable[[OpenConsumer, Any], None], request: Any, request_id: int = 0
    ) -> None:
        """Handles a request immediately, or as soon as its handle is open.

        An error is sent as the response to the request. If the request has no ID, the error closes the handle instead.
        """
        consumer = self._consumers.get(handle)
        if consumer is None:
            if handle not in self._consumers:
                raise violation(f"the handle is not open: open it first (handle=`{handle}`)")
            if request_id:
                self._respond_closed(handle, request_id)
        elif consumer.state is OpenConsumerState.OPENING:
            if len(consumer.waiting) >= WAITING_MAX:
                raise violation(
                    f"too many requests for a consumer that is still opening: wait until it is open (handle=`{handle}`)"
                )
            consumer.waiting.append(lambda: self._to_handle(handle, act, request, request_id))
            self._waiting_requests += 1
        else:
            try:
                act(consumer, request)
            except RpcError as refused:
                if request_id:
                    self._respond(request_id, refused)
                else:
                    consumer.end(refused)

    def _credit(self, consumer: OpenConsumer, credit: broker_pb2.Credit) -> None:
        source = consumer.source
        assert source is not None
        if credit.stop:
            if credit.leaving:
                consumer.of_queue().expect_exit(consumer)
            source.stop()
            return
        if credit.withdraw:
            consumer.of_subscription().withdraw_credit(consumer)
            return
        if credit.unused:
            consumer.of_subscription().refund_rate(credit.unused)
            return
        if source.subscription is not None and credit.HasField("slot_messages_max"):
            source.subscription.limit_slots(consumer, credit.slot_messages_max)
            if not credit.messages and not credit.bytes:
                return
        source.credit(credit.messages, credit.bytes)

    def _answer_skip(self, consumer: OpenConsumer, reply: broker_pb2.SkipReply) -> None:
        queue = consumer.of_queue()
        queue.answer_skip(consumer, ranges_of(reply.running), JobState.RUNNING)
        queue.answer_skip(consumer, ranges_of(reply.waiting), JobState.WAITING)
        queue.answer_skip(consumer, ranges_of(reply.finished), JobState.FINISHED)

    def _nack(self, consumer: OpenConsumer, nack: broker_pb2.Nack) -> None:
        positions = nack.positions if nack.HasField("positions") else None
        durable = consumer.of_subscription().nack(consumer, nacked_of(nack), positions)
        if nack.request_id:
            # The response is queued in order with the deliveries. The client then knows that any delivery before the
            # response was sent before the broker saw the nack.
            self._respond_when(
                durable, nack.request_id, lambda result: self.outbox.respond_in_order(nack.handle, result)
            )

    def _ack(self, consumer: OpenConsumer, ack: broker_pb2.Ack) -> None:
        seeks = ack.seeks if ack.HasField("seeks") else None
        positions = ack.positions if ack.HasField("positions") else None
        if not ack.tag:
            durable = consumer.of_subscription().ack(
                consumer, ack.floor, ranges_of(ack.ranges), seeks, positions, deferrable=ack.deferrable
            )
        elif (refused := check_tag(ack.tag)) is not None:
            raise refused
        elif ack.floor or not ack.ranges:
            raise invalid_argument(
                "a transaction cannot acknowledge cumulatively: send ranges of offsets instead of a floor"
            )
        else:
            durable = consumer.of_subscription().hold(ack.tag, ranges_of(ack.ranges), ack.seeks, ack.positions)
        if ack.request_id:
            consumer.last_ack = durable
            self._respond_when(durable, ack.request_id, self._respond_later if ack.deferrable else None)

    def _lease(self, consumer: OpenConsumer, given: broker_pb2.LeaseRequest) -> None:
        assert consumer.source is not None
        queue, shard, request = consumer.source.subscription, consumer.source.shard, lease_request(given)
        if not consumer.takes_leases or not isinstance(queue, QueueSubscription):
            raise invalid_argument("the handle cannot change leases: open a queue with takes_leases")
        is_current = given.cursor_version == cursor_version(
            self._cluster, queue.name, queue.subscription_id, queue.positions
        )
        without_effect = queue.lease(consumer, request) if is_current else range(len(request.leases))
        result = broker_pb2.AckResult(request_id=given.request_id, without_effect=without_effect)
        durable = consumer.last_ack = queue.flushed()
        of_workers = (LeaseAction.ACK, LeaseAction.NACK, LeaseAction.EXTEND, LeaseAction.RETURN)
        if without_effect and request.action in of_workers:
            # A newer owner may have granted these leases, and the worker would give up on them.
            durable = self._spawn(_confirmed(durable, shard), f"confirm leases {consumer.handle}")
        self._respond_when(durable, given.request_id, lambda _: self.outbox.respond(result))

    # --- opening ---

    def _open(
        self,
        handle: int,
        name: str,
        open_here: Callable[[OpenConsumer, Any], Coroutine[Any, Any, None]],
        request: Any,
    ) -> None:
        if self._consumers.get(handle) is not None:
            raise violation(f"the handle is already open: close it first (handle=`{handle}`)")
        if len(self._tasks) >= HANDLES_MAX:
            raise violation(
                f"too many consumers are being opened on this stream: wait for responses (max=`{HANDLES_MAX}`)"
            )
        self._consumers.pop(handle, None)
        if len(self._consumers) >= HANDLES_MAX and not self._forget_closed_handle():
            raise violation(f"too many open handles on this stream: close some (max=`{HANDLES_MAX}`)")
        consumer = OpenConsumer(self, handle, name, self._client, self._broker.publishing.next_opening())
        self._consumers[handle] = consumer
        if self.outbox.full:
            self._held_back[handle] = None
        self._spawn(self._opening(consumer, open_here, request), f"open consumer {handle}")

    async def _opening(
        self,
        consumer: OpenConsumer,
        open_here: Callable[[OpenConsumer, Any], Coroutine[Any, Any, None]],
        request: Any,
    ) -> None:
        try:
            await open_here(consumer, request)
        except Exception as error:
            consumer.end(_rpc_error(error, "opening a consumer failed"))

    async def _open_subscription(self, consumer: OpenConsumer, request: broker_pb2.OpenSubscription) -> None:
        consumer.release_timeout_ms, consumer.started_us = request.release_timeout_ms, request.started_us
        consumer.takes_leases = request.takes_leases
        consumer.reads = Resource(topic_name(request.topic), checked_name("subscription", request.subscription))
        source = await self._broker.consuming.subscribe(self._stream, request, consumer)
        consumer.opened(source)
        queue = None if source is None else source.subscription
        if not isinstance(queue, QueueSubscription) or not queue.is_attached(consumer):
            return
        is_same = request.subscription_id == queue.subscription_id
        if request.follows_skips and not request.takes_leases:
            held = ranges_of(request.held) if is_same and request.positions == queue.positions else ()
            queue.follow_skips(consumer, consumer.skipped, held, ranges_of(request.acknowledging))
        if request.HasField("consumer_count"):
            queue.share_count(consumer, request.consumer_count if is_same else 0, consumer.counted)

    async def _open_reader(self, consumer: OpenConsumer, request: broker_pb2.OpenReader) -> None:
        consumer.reads = Resource(topic_name(request.topic))
        consumer.selects_key, consuming = request.HasField("key"), self._broker.consuming
        open_reader = consuming.open_key_reader if consumer.selects_key else consuming.open_reader
        consumer.opened(await open_reader(self._stream, request, consumer))

    def _check_permissions(self) -> None:
        """Closes the consumers that the client is no longer permitted to use, including any that are still opening."""
        for consumer in list(self._consumers.values()):
            if consumer is None or consumer.reads is None:
                continue
            try:
                self._stream.check(Rule.CONSUME, consumer.reads)
            except RpcError as refused:
                consumer.end(RpcError(refused.reason, refused.message))

    def _forget_closed_handle(self) -> bool:
        closed = next((handle for handle, consumer in self._consumers.items() if consumer is None), None)
        if closed is None:
            return False
        del self._consumers[closed]
        self._has_delivered.pop(closed, None)
        return True

    # --- seeking ---

    def _seek(self, consumer: OpenConsumer, seek: broker_pb2.Seek) -> None:
        if len(self._tasks) >= HANDLES_MAX:
            raise unavailable("too many seeks are in progress on this stream: try again")
        self._spawn(self._seeking(consumer, consumer.of_subscription(), seek), f"seek {consumer.handle}")

    async def _seeking(self, consumer: OpenConsumer, subscription: Subscription, seek: broker_pb2.Seek) -> None:
        assert consumer.source is not None
        try:
            position = start_position_from_message(seek.position)
            attached = await consumer.source.shard.seeking.seek_by(consumer, subscription, position, seek.mark)
        except Exception as error:
            refused = self._stream.for_caller(_rpc_error(error, "a seek failed"))
            self.outbox.respond_in_order(
                consumer.handle, broker_pb2.AckResult(request_id=seek.request_id, error=refused.to_error())
            )
            return
        self.outbox.respond_in_order(
            consumer.handle,
            broker_pb2.AckResult(
                request_id=seek.request_id,
                next_offset=attached.next_offset,
                cursor_epoch=attached.cursor_epoch,
                layout_epoch=attached.layout_epoch,
                seeks=attached.seeks,
                positions=attached.positions,
            ),
        )

    # --- closing ---

    def _close(self, close: broker_pb2.CloseConsumer) -> None:
        """Closes a handle and responds once its earlier acknowledgements are durable.

        Unacknowledged messages go to other consumers immediately. A request without an ID means that the client will
        reopen the consumer and report the messages it holds, as it does after a lost connection.
        """
        handle = close.handle
        if handle not in self._consumers:
            raise violation(f"the handle is not open: open it first (handle=`{handle}`)")
        consumer, self._consumers[handle] = self._consumers[handle], None
        if consumer is not None:
            waiting = consumer.take_requests()
            consumer.close(ranges_of(close.taken) if close.request_id else None)
            for request in waiting:
                request()
        if not close.request_id:
            return
        if consumer is None or consumer.source is None or consumer.source.subscription is None:
            self.outbox.respond(broker_pb2.AckResult(request_id=close.request_id))
            return
        try:
            self._respond_when(consumer.source.subscription.flushed(), close.request_id)
        except RpcError as refused:
            self._respond(close.request_id, refused)

    def _close_handles(self) -> None:
        for task in self._tasks:
            task.cancel()
        consumers, self._consumers = self._consumers, {}
        for consumer in consumers.values():
            if consumer is not None:
                consumer.close()

    async def _drain(self) -> None:
        """Waits for pending acknowledgements to get their responses after the client has closed its side of the
        stream."""
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                while self._acks_in_flight:
                    self._progress.clear()
                    await self._progress.wait()

    # --- responses ---

    def report_failed(
        self, consumer: OpenConsumer, refused: RpcError, after: asyncio.Future[None] | None = None
    ) -> None:
        """Sends the error that has closed a handle, either now or once `after` has completed."""
        handle = consumer.handle
        self.metrics.refused(refused.reason)
        if self._consumers.get(handle) is consumer:
            self._consumers[handle] = None

        def report(_: object) -> None:
            self._failing.pop(handle, None)
            if self._consumers.get(handle) is None:  # Otherwise the client has opened the handle again.
                self.outbox.failed(handle, self._stream.for_caller(refused))

        if after is None:
            self.outbox.failed(handle, self._stream.for_caller(refused))
        else:
            self._failing[handle] = after
            after.add_done_callback(report)

    def _respond_closed(self, handle: int, request_id: int) -> None:
        closed = unavailable(f"the consumer is closed: open it again (handle=`{handle}`)")
        if (earlier := self._failing.get(handle)) is None:
            self._respond(request_id, closed)
        else:
            self._respond_when(earlier, request_id, lambda _: self._respond(request_id, closed))

    def _respond(self, request_id: int, refused: RpcError) -> None:
        self.metrics.refused(refused.reason)
        error = self._stream.for_caller(refused).to_error()
        self.outbox.respond(broker_pb2.AckResult(request_id=request_id, error=error))

    def _respond_when(
        self,
        durable: asyncio.Future[None],
        request_id: int,
        response: Callable[[broker_pb2.AckResult], None] | None = None,
    ) -> None:
        self._acks_in_flight += 1

        def done(future: asyncio.Future[None]) -> None:
            self._acks_in_flight -= 1
            self._progress.set()
            error = unavailable("the stream is closing: try again") if future.cancelled() else future.exception()
            if error is None:
                (response or self.outbox.respond)(broker_pb2.AckResult(request_id=request_id))
            else:
                self._respond(request_id, _rpc_error(error, "storing an acknowledgement failed"))

        durable.add_done_callback(done)

    def _respond_later(self, result: broker_pb2.AckResult) -> None:
        """Queues a response that nobody waits for. It leaves with the next frame, or after DEFER_RESPONSE_S."""
        self.outbox.respond(result, wakes=False)
        if self._deferral is None:
            self._deferral = asyncio.get_running_loop().call_later(DEFER_RESPONSE_S, self._wake_writer)

    def _wake_writer(self) -> None:
        self._wake.set()

    def deliver(self, handle: int, delivery: Deliver) -> None:
        self._has_delivered[handle] = None
        self.outbox.deliver(handle, delivery)

    def holds_back(self, handle: int) -> bool:
        return handle in self._held_back

    def _capacity_changed(self, capacity: bool) -> None:
        if self._resuming is not None:
            self._resuming.cancel()
            self._resuming = None
        if capacity:
            self._resume_deliveries()
            return
        too_late: list[int] = []
        for handle in dict.fromkeys([*self._free, *self._consumers]):
            consumer = self._consumers.get(handle)
            if consumer is not None and handle not in self._held_back:
                consumer.has_capacity(False)
                if handle not in self._has_delivered:
                    too_late.append(handle)
        self._held_back = dict.fromkeys([*too_late, *self._held_back, *self._has_delivered])
        self._free, self._has_delivered = {}, {}

    def _resume_deliveries(self) -> None:
        """Resumes the handles that were waiting for outbox capacity, a few at a time.

        Each resumed handle makes its shard look for messages to deliver. If all handles resumed at once, most of that
        work would be wasted, because the first few handles can fill the outbox again.
        """
        self._resuming = None
        for handle in list(islice(self._held_back, LET_IN_AT_ONCE)):
            del self._held_back[handle]
            self._free[handle] = None
            if (consumer := self._consumers.get(handle)) is not None:
                consumer.has_capacity(True)
        if self._held_back:
            self._resuming = asyncio.get_running_loop().call_soon(self._resume_deliveries)

    # --- writing ---

    async def _write(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while (frame := self.outbox.next_frame()) is not None:
                data, delivered = frame
                is_last = not (self.outbox or self.outbox.responses)
                if self._deferral is not None:
                    self._deferral.cancel()
                    self._deferral = None
                try:
                    await self._stream.write(data)
                except GONE:
                    return  # The client has disconnected, which also ends the reader task.
                del frame, data  # An idle stream holds no frame.
                self.outbox.written(delivered)
                self._progress.set()
                if is_last and not (self._wake.is_set() or self._ending):
                    break  # A deferred response that was queued during the write is not worth a frame of its own.
            if self._ending:
                return

    async def _end_writer(self, writer: asyncio.Task[None]) -> None:
        self._ending = True
        self._wake.set()
        try:
            async with asyncio.timeout(DRAIN_S):
                await writer
        except TimeoutError:
            log.warning("a client is not reading its responses", peer=self._stream.peer)

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task


async def _confirmed(durable: asyncio.Future[None], shard: ServedShard) -> None:
    await shield(durable)
    await shard.confirm_owner()


def _rpc_error(error: BaseException, what: str) -> RpcError:
    if isinstance(error, LogReleased):
        return not_owner(0, why=str(error))
    refused = rpc_error_of(error) if isinstance(error, Exception) else None
    if refused is None:
        log.error(what, exc_info=error)
        refused = RpcError(common_pb2.ERROR_REASON_INTERNAL, "internal error: the broker's log has the details")
    return refused
