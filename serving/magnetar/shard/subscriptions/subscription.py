"""One subscription on one shard that this broker serves: its consumers, its dispatcher and its cursor.

An acknowledgement goes first to the log and then to the dispatcher. In the log it takes effect in memory immediately,
and it is durable when the returned future completes. Messages that consumers nack or release take the same path if
their delivery count or a delay has to be stored. A seek suspends dispatch until the seek is durable. Acknowledgements
and nacks that arrive during that time are ignored, because they refer to messages delivered before the seek.

This module contains the code that both types of subscription share. See `stream_subscription.py` and
`queue_subscription.py`.
"""

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple, Protocol

from magnetar.catalog.errors import RETRY_AFTER_MS, not_owner, subscription_not_found
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.cursors.cursor import AckBeyondEnd, Cursor, CursorNotFound, InvalidAck, joined
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import (
    NOT_COMPACTED,
    Anchor,
    AtOffset,
    AtOffsets,
    CompactionState,
    StartPosition,
    SubscriptionRecord,
    SubscriptionType,
    TopicRecord,
)
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.dispatch.dispatcher import Activated, CaughtUp, Deactivated, Deliver, EndReached, Notice
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.dispatch.flow import CONSUMER_UNACKED_MAX, InvalidCredit, Pacer
from magnetar.shard.dispatch.gate import Gate
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.offset_set import indices
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.redelivery import NackedMessages
from magnetar.shard.dispatch.skipped import SkipOutcome, SkippedDeliveries
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.subscriptions.assignment_task import SharingPort
from magnetar.shard.subscriptions.filtering import FormerFilter
from magnetar.shard.subscriptions.grace_period import GracePeriod
from magnetar.shard.subscriptions.holds import check_ranges, held_ranges, why_too_many
from magnetar.shard.subscriptions.lineage import ALL_SLOTS
from magnetar.shard.subscriptions.lineage_task import LineageTask
from magnetar.shard.subscriptions.stats import SubscriptionFacts
from magnetar.v1 import common_pb2
from magnetar.wire.filters import Filter

CONSUMERS_PER_SUBSCRIPTION_MAX = 10_000
"""Maximum number of consumers per subscription on one shard, including standby consumers."""

Range = tuple[int, int]


class DeliveryMode(NamedTuple):
    """What consumers are told about the subscription's controls. See `broker.proto`."""

    is_paused: bool = False
    is_limited: bool = False
    has_rate: bool = False
    is_fair: bool = False

    @property
    def counts_deliveries(self) -> bool:
        return self.is_limited or self.is_fair


UNCONTROLLED = DeliveryMode()


class ConsumerPort(SharingPort, Protocol):
    """The interface through which a subscription notifies a consumer, which is an open handle on a stream.

    `end` is called at most once, and is always the last call.
    """

    @property
    def client(self) -> str: ...
    @property
    def opening(self) -> int:
        """The consumer's place in the order of open requests. A later request has a higher number."""

    @property
    def full(self) -> bool:
        """Whether the outgoing buffer is full.

        If so, nothing is delivered until `Subscription.has_capacity` is called.
        """

    @property
    def takes_leases(self) -> bool:
        """Whether the consumer is a gateway, which leases each message before a worker receives it."""

    def deliver(self, delivery: Deliver) -> None: ...
    def acked_elsewhere(self, ranges: Sequence[Range]) -> None: ...
    def mode_changed(self, mode: DeliveryMode) -> None: ...
    def caught_up(self, offset: int) -> None: ...
    def activated(self, next_offset: int) -> None: ...
    def deactivated(self) -> None: ...
    def end_of_shard(self, offset: int, seeks: int) -> None: ...
    def sought(self, cursor_epoch: int, seeks: int, positions: int) -> None: ...
    def end(self, refused: RpcError) -> None: ...


@dataclass(frozen=True, slots=True)
class Attached:
    """The response to a consumer's attach or seek.

    `layout_epoch` comes from the subscription's record. `seeks` and `positions` come from its cursor.
    """

    next_offset: int
    end_offset: int
    active: bool
    cursor_epoch: int
    layout_epoch: int = 0
    seeks: int = 0
    subscription_id: int = 0
    positions: int = 0
    is_new: bool = False
    start_offset: int = 0
    compacted_to: int = 0
    key_ordered: bool = False
    merged_at: int = 0
    table_state: CompactionState = NOT_COMPACTED


class Subscription(ABC):
    """Connects a subscription's consumers to its dispatcher and cursor on one shard.

    A dispatch task runs while consumers are attached.

    Args:
        grace_ends_at: The event loop time until which the former owner's consumers may reconnect. See GracePeriod.

    Attributes:
        layout_epoch: The layout epoch in the subscription's record.
        where: The subscription's filter.
        delivered_us: The time of the last delivery on this broker, or 0. `acknowledged_us` is similar.
    """

    type: ClassVar[SubscriptionType]

    def __init__(self, shard_log: ManagedLog, name: str, subscription_id: int, grace_ends_at: float = 0.0) -> None:
        self.name = name
        self.subscription_id = subscription_id
        self._log = shard_log
        self._cursor: Cursor = shard_log.cursors[name]
        self._ports: dict[int, ConsumerPort] = {}
        self._ids: dict[ConsumerPort, int] = {}
        self._named: dict[str, ConsumerPort] = {}
        self._next_id = itertools.count()
        self.layout_epoch = 0
        self.where: Filter = ()
        self._filter_changes = 0
        self._named_filters: dict[ConsumerPort, Filter] = {}
        self.delivered_messages = self.delivered_bytes = self.delivered_us = self.acknowledged_us = 0
        self.is_new = False
        """Whether the most recent open request created the subscription."""
        self._seeks = 0
        self._consumed_to = self._cursor.floor
        """For a stream, the offset below which consumers may have acknowledged messages. See `holds.py`."""
        self._lineage: LineageTask | None = None
        self._on_consumed: Callable[[], None] | None = None
        self._grace = GracePeriod(grace_ends_at, self._grace_changed)
        self.after_grace: Callable[[], None] = lambda: None
        """Called when the grace period has ended, before delivery continues."""
        self.mode = UNCONTROLLED
        self.on_closed: Callable[[], None] | None = None
        self._skipped = SkippedDeliveries()
        self._core = self._first_dispatcher()
        self._follow_holds()
        self._task = DispatchTask(
            shard_log, self._core, self._send_effect, self._trimmed, self._pass_over, self._fail, name
        )

    @abstractmethod
    def _first_dispatcher(self) -> StreamDispatch | QueueDispatch:
        """Creates the dispatcher. The constructor calls this once the log and the cursor are set."""

    # --- consumers ---

    @abstractmethod
    def attach(
        self,
        port: ConsumerPort,
        *,
        key_ordered: bool | None = False,
        held: Sequence[Range] = (),
        followed: int | None = None,
        nacked: Sequence[NackedMessages] = (),
        was_active: bool = False,
    ) -> Attached:
        """Attaches a consumer, which then receives messages within its credit.

        An older consumer with the same name is closed.

        Args:
            key_ordered: The order that a queue consumer asks for, or None if it inherits the subscription's.
            held: The offsets that were delivered to the consumer earlier and that it has neither acknowledged nor
                nacked.
            followed: The subscription's seek count at the time when this stream consumer read all ancestors of the
                shard to their ends.
            nacked: The messages that the consumer nacked without getting a response. Any of them that another consumer
                now holds, or that are delayed, stay as they are.
            was_active: Whether the consumer was the stream's active consumer on this shard until it lost its handle.

        Raises:
            RpcError: CONSUMER_BUSY if the attached consumers use a different ordering mode or there are too many of
                them, or INVALID_ARGUMENT.
        """

    def _begin_attach(self, port: ConsumerPort, held: Sequence[Range], nacked: Sequence[NackedMessages]) -> list[Range]:
        """Closes an older consumer with the same name, and returns the offsets that the new consumer holds."""
        checked = self._checked_held([*held, *(item for given in nacked for item in given.ranges)])
        # During a seek the dispatcher does not know the cursor's new position. It restarts after the seek.
        checked = [] if self.is_sought else checked
        self._end_older(port)
        return checked

    def _register(self, port: ConsumerPort, consumer: int) -> None:
        self._ports[consumer] = port
        self._ids[port] = consumer
        if port.name:
            self._named[port.name] = port

    def _start_delivering(self) -> None:
        self._task.start()
        self._task.wake()
        if self._lineage is not None and self._waits_for_ancestors:
            self._lineage.start()

    def _finish_attach(self, *, active: bool = True) -> Attached:
        attached = self._attached(active=active)
        self.is_new = False
        return attached

    def _attached(self, *, active: bool = True) -> Attached:
        # Clients take the caught-up notice to mean that they have everything up to the end offset in this response.
        self._core.caught_up_from = self._log.end_offset
        return Attached(
            next_offset=self._core.next_offset(),
            end_offset=self._log.end_offset,
            active=active,
            cursor_epoch=self._core.cursor_epoch,
            layout_epoch=self.layout_epoch,
            seeks=self._cursor.seeks,
            subscription_id=self.subscription_id,
            positions=self.positions,
            is_new=self.is_new,
            start_offset=self._log.start_offset,
            key_ordered=self.has_ordered_keys,
        )

    @property
    @abstractmethod
    def consumers(self) -> list[str]:
        """The names of the consumers in attach order, except that a stream's active consumer is first.

        Recently disconnected consumers, which may still reconnect, are listed last.
        """

    @property
    def ports(self) -> Collection[ConsumerPort]:
        """The attached consumers, in attach order."""
        return self._ports.values()

    @property
    def active_consumer(self) -> str:
        """The name of a stream's active consumer, or "" if there is none or it has no name."""
        return ""

    def expect_consumers(self, names: Iterable[str], until: float) -> None:
        """Records which consumers were attached on the shard's former owner.

        A stream's active consumer comes first. See GracePeriod.
        """
        self._grace.expect([name for name in names if name not in self._named or not name], until)

    async def wait_to_attach(self, consumer: str, *, stands_by: bool = False) -> None:
        """Waits until this consumer may attach. Only the consumers of a stream ever have to wait. See GracePeriod."""
        return

    def detach(self, port: ConsumerPort, taken: Sequence[Range] | None = None) -> None:
        """Detaches a consumer, if attached, and releases its unacknowledged messages to other consumers.

        Args:
            taken: The messages that the application received, which therefore count as delivered. None means that the
                connection broke. The consumer then has DISCONNECTED_HOLD_S to reattach and continue, after which all
                its messages count as delivered.
        """
        consumer = self._ids.pop(port, None)
        if consumer is None:
            return
        del self._ports[consumer]
        self._named.pop(port.name, None)
        self._named_filters.pop(port, None)
        self._detached(port, consumer, taken)
        if self._ports:
            self._task.wake()
        else:
            self._task.stop()
        if self._lineage is not None and self._ports:
            self._lineage.wake()
        elif self._lineage is not None:
            self._lineage.stop()

    @abstractmethod
    def _detached(self, port: ConsumerPort, consumer: int, taken: Sequence[Range] | None) -> None:
        """Tells the dispatcher that the consumer has detached. `taken` is as in `detach`."""

    def credit(self, port: ConsumerPort, messages: int, size_bytes: int) -> None:
        """Adds flow control credit for a consumer. Raises RpcError(INVALID_ARGUMENT) if the credit is invalid."""
        try:
            self._core.credit(self._ids[port], messages, size_bytes)
        except InvalidCredit as error:
            raise invalid_argument(str(error)) from None
        self._task.wake()

    def withdraw_credit(self, port: ConsumerPort) -> None:
        self._core.withdraw(self._ids[port])

    def refund_rate(self, messages: int) -> None:
        """Lets the rate limit disregard deliveries that a consumer has released before its application got them."""
        if self._core.gate is not None:
            self._core.gate.refund(messages)
            self._task.wake()

    def set_gate(self, gate: Gate | None) -> None:
        """Subjects the deliveries to a pause or to limits. Call this again after each change of the gate."""
        self._core.gate = gate
        mode = (
            UNCONTROLLED
            if gate is None
            else DeliveryMode(gate.is_paused, gate.is_limiting, gate.portion > 0, gate.is_fair)
        )
        if mode != self.mode:
            self.mode = mode
            for port in self._ports.values():
                port.mode_changed(mode)
        self._task.wake()

    def refund(self, port: ConsumerPort, size_bytes: int) -> None:
        """Restores the byte credit that the current delivery did not need."""
        self._core.refund(self._ids[port], 0, size_bytes)

    def limit_slots(self, port: ConsumerPort, messages_max: int) -> None:
        """Limits how many messages of one slot a key-ordered consumer holds; 0 removes the limit."""
        return

    def stop_delivering(self, port: ConsumerPort) -> None:
        """Stops delivering to a consumer. Other consumers receive the messages that it would have received."""
        self._core.stop(self._ids[port])
        self._task.wake()

    def pace(self, port: ConsumerPort, pacer: Pacer) -> None:
        """Subjects the consumer's deliveries to rate limits."""
        if (consumer := self._ids.get(port)) is not None:
            self._core.pace(consumer, pacer)

    def keep_whole(self, port: ConsumerPort, is_unit: Callable[[LoadedBatch], bool]) -> None:
        """See `Dispatch.keep_whole`."""
        self._core.keep_whole(self._ids[port], is_unit)

    def prioritize(self, port: ConsumerPort, priority: int) -> None:
        """See `Dispatch.prioritize`."""
        self._core.prioritize(self._ids[port], priority)

    def pin(self, port: ConsumerPort) -> None:
        """See `Dispatch.pin`."""
        self._core.pin(self._ids[port])

    def has_capacity(self, port: ConsumerPort, capacity: bool) -> None:
        """Records that the consumer's outgoing buffer is full or has capacity again."""
        consumer = self._ids.get(port)
        if consumer is not None:
            self._core.pause(consumer, not capacity)
            if capacity and self._core.has_more(self._log.stable_offset):
                self._task.wake()

    def ack(
        self,
        port: ConsumerPort | None,
        floor: int,
        ranges: Sequence[Range],
        seeks: int | None = None,
        positions: int | None = None,
        *,
        deferrable: bool = False,
    ) -> asyncio.Future[None]:
        """Acknowledges the messages below `floor` (streams only) and in `ranges`.

        `seeks` and `positions` are the cursor's counters at the time when the consumer received the messages. If a seek
        has happened since then, the acknowledgement is ignored, because it would undo the seek.

        Returns:
            A shared future that completes when the acknowledgement is durable, or fails with LogReleased.

        Raises:
            RpcError: INVALID_ARGUMENT, NOT_OWNER or SUBSCRIPTION_NOT_FOUND.
        """
        self._check_floor(floor)
        is_old = seeks is not None and seeks < self._cursor.seeks
        if self._seeks or is_old or (positions is not None and positions < self.positions):
            floor, ranges = 0, ()
        with self._translating_log_errors():
            durable = self._log.ack(self.name, floor=floor, ranges=ranges, deferrable=deferrable)
        self.acknowledged_us = self._log.time_us()
        if floor > self._consumed_to:
            self._consumed_to = floor
        consumer = None if port is None else self._ids.get(port)
        acked = [(0, floor), *ranges] if floor else ranges
        self._acked(consumer, acked)
        if (
            self._skipped.held
            and consumer is not None
            and (handled := self._skipped.acknowledged(consumer, self._core.cursor_epoch, acked))
        ):
            durable = self._log.note_handled(self.name, handled)
        if self._task.suspended:
            self._review_grace()
        self._task.acked()
        self._notice_consumed()
        return durable

    def _acked(self, consumer: int | None, ranges: Sequence[Range]) -> None:
        """Tells the dispatcher that the cursor has acknowledged these messages."""
        self._core.acked(consumer, ranges)

    def find_running(self, first: int, end: int, outcome: SkipOutcome) -> None:
        """Adds the messages with first <= offset < end that consumers have to the outcome of a skip."""
        for _, start, bits in self._held_between(first, end):
            outcome.running.update([start + index for index in indices(bits)])

    def note_skip(self, first: int, end: int, outcome: SkipOutcome, *, for_undo: bool) -> None:
        """Prepares for the acknowledgements of the consumers that hold messages which are about to be skipped."""
        self.find_running(first, end, outcome)
        if for_undo:
            self._skipped.skipping(self._held_between(first, end), self._core.consumers, self._core.cursor_epoch)

    @property
    def has_skipped_jobs(self) -> bool:
        """Whether handlers are still running for messages that were skipped."""
        return False

    def _held_between(self, first: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yields (consumer, start, bits) for the delivered, unacknowledged messages with first <= offset < end."""
        for consumer, state in self._core.consumers.items():
            for start, bits in state.pending.pieces_between(first, end):
                yield consumer, start, bits

    def _check_floor(self, floor: int) -> None:
        """Raises RpcError(INVALID_ARGUMENT) if the subscription does not accept this cumulative acknowledgement."""
        return

    @abstractmethod
    def nack(self, port: ConsumerPort, given: NackedMessages, positions: int | None = None) -> asyncio.Future[None]:
        """Schedules redelivery of the given messages, if the consumer holds them.

        The messages are redelivered once their delay has passed and their redelivery count is stored. `positions` has
        the same meaning as in `ack`.

        Returns:
            A shared future that completes when the nack is stored.

        Raises:
            RpcError: INVALID_ARGUMENT, or any error that `ack` raises.
        """

    def flushed(self) -> asyncio.Future[None]:
        """Returns a future that completes when all earlier acknowledgements are durable.

        Raises the same errors as `ack`.
        """
        with self._translating_log_errors():
            return self._log.ack(self.name)

    # --- transactions ---

    def hold(self, tag: bytes, ranges: Sequence[Range], seeks: int, positions: int) -> asyncio.Future[None]:
        """Acknowledges the messages if the transaction commits. `seeks` and `positions` are as in `ack`.

        Returns:
            A shared future that completes when the hold is durable, or fails with LogReleased.

        Raises:
            RpcError: TRANSACTION_CONFLICT, or any error that `ack` raises.
        """
        if self._seeks or seeks < self._cursor.seeks or positions < self.positions:
            raise self._conflict("the subscription was repositioned after the messages were delivered")
        with self._translating_log_errors():
            check_ranges(ranges, self._log.stable_offset)
            wanted = joined(ranges)
            if self._cursor.holds.get(tag) == wanted:
                return self._log.ack(self.name)  # The client repeats its request.
            if problem := why_too_many(self._cursor, tag, wanted):
                raise invalid_argument(f"{problem} (subscription=`{self.name}` shard=`{self._log.shard_id}`)")
            if problem := self._why_conflicting(tag, wanted):
                raise self._conflict(problem)
            durable = self._log.hold(self.name, tag, wanted)
        self._follow_holds()
        return durable

    @abstractmethod
    def _why_conflicting(self, tag: bytes, ranges: Sequence[Range]) -> str:
        """Returns why the transaction cannot hold these ascending ranges, or "" if it can."""

    def _conflict(self, problem: str) -> RpcError:
        return RpcError(
            common_pb2.ERROR_REASON_TRANSACTION_CONFLICT,
            f"the transaction was aborted, because {problem} (topic=`{self._log.record.topic}` "
            f"subscription=`{self.name}` shard=`{self._log.shard_id}`)",
        )

    def hold_ended(self, ranges: Sequence[Range], *, committed: bool) -> None:
        """Follows the cursor, which has acknowledged or released the messages that a transaction held."""
        self._follow_holds()
        if committed:
            self._core.acked(None, ranges)
        else:
            self._core.hold_aborted(ranges)
        self._task.wake()

    def _follow_holds(self) -> None:
        self._core.set_held(held_ranges(self._cursor))

    # --- position ---

    @property
    def positions(self) -> int:
        """The number of seeks of the cursor, plus the number of times that the log lost its last messages.

        After either event, a consumer receives offsets that it has received before. Without this counter, consumers
        would mistake new messages for messages that they had already received.
        """
        return self._cursor.positions + self._log.record.offset_reuses

    async def seek(self, position: StartPosition, seeks: int = 0, by: ConsumerPort | None = None) -> Attached:
        """Moves the cursor so that everything from the position onward is delivered again.

        The move is durable on return. A position outside the log is clamped.

        Args:
            seeks: The number of the subscription-wide seek that this call applies, or 0 for a seek of this shard only.
            by: The consumer that requested the seek. All other consumers are notified, because acknowledging their
                buffered messages would undo the seek.

        Raises:
            RpcError: NOT_OWNER, SUBSCRIPTION_NOT_FOUND or UNAVAILABLE.
        """
        with self._translating_log_errors():
            # Look up the offset before acknowledgements are suspended. The lookup can fail, and no acknowledgement may
            # be ignored for a seek that never happens.
            floor = await offset_of(self._log, position)
            if self._log.cursors.get(self.name) is not self._cursor:
                raise CursorNotFound(self.name)  # The subscription was deleted meanwhile, and perhaps created again.
            self._add_seeks(1)
            try:
                await self._log.seek(self.name, floor, seeks)
            finally:
                # This also runs if the caller is cancelled: the cursor has moved, and other consumers must follow it.
                self.restart()
                for port in self._ids:
                    if port is not by:
                        port.sought(self._core.cursor_epoch, self._cursor.seeks, self.positions)
                self._add_seeks(-1)
        return self._attached()

    def is_attached(self, port: ConsumerPort) -> bool:
        return port in self._ids

    def sought_before(self, port: ConsumerPort) -> Attached:
        """Returns the response for a consumer whose seek the cursor has already applied.

        The consumer's messages are redelivered, because the consumer discards everything received before this response.
        Messages held by other consumers are not affected.
        """
        self.redeliver_to(port)
        return replace(self._attached(), next_offset=self._cursor.floor)

    @abstractmethod
    def redeliver_to(self, port: ConsumerPort) -> None:
        """Redelivers the messages that this consumer holds."""

    def restart(self) -> Attached:
        """Redelivers all unacknowledged messages."""
        for port, consumer in self._ids.items():
            self._core.refund(consumer, *port.drop_deliveries())
        if self._lineage is not None:
            self._lineage.evaluate()
            self._lineage.wake()
        self._follow_holds()
        self._core.seek(self._cursor.floor)
        self._task.wake()
        return self._attached()

    def _add_seeks(self, seeks: int) -> None:
        self._seeks += seeks
        self._update_suspended()

    def _review_grace(self) -> None:
        """Ends a queue's grace period if no missing consumer can hold a message."""
        return

    def _grace_changed(self) -> None:
        if not self.in_grace_period:
            self.after_grace()
        self._update_suspended()

    def _update_suspended(self) -> None:
        self._task.suspended = self._seeks > 0 or self.in_grace_period
        self._task.wake()

    @property
    def is_sought(self) -> bool:
        """Whether a seek is being stored. Acknowledgements have no effect during that time."""
        return self._seeks > 0

    @property
    def in_grace_period(self) -> bool:
        """Whether delivery is suspended because the former owner's consumers may be reconnecting."""
        return self._grace.is_running

    def _trimmed(self, trimmed: OffsetTrimmed) -> None:
        self._core.trimmed(trimmed.start_offset)

    def _pass_over(self, ranges: Sequence[Range]) -> None:
        """Acknowledges messages that no consumer will receive. Otherwise they would prevent trimming forever."""
        with suppress(CursorNotFound):
            self._log.ack(self.name, ranges=ranges)
            self._core.acked(None, ranges)
            self._notice_consumed()

    def filter_with(
        self, record: SubscriptionRecord, reject: Callable[[Sequence[LoadedBatch]], Awaitable[None]]
    ) -> None:
        """Follows the record's filter. `reject` acknowledges unwanted messages before their batches are dispatched."""
        self._filter_changes = record.filter_changes
        if record.where == self.where:
            return
        self.where, self._task.reject = record.where, reject if record.where else None
        self._task.stop()  # A read in progress may have passed the former filter already.
        self._core.filter_replaced()
        for port, named in self._named_filters.items():
            self.name_filter(port, named)
        if self._ports:
            self._task.start()

    def name_filter(self, port: ConsumerPort, named: Filter) -> None:
        """Keeps the messages that this filter rejects from a consumer. Call this directly after `attach`."""
        if named:
            self._named_filters[port] = named
        self._core.restrict(self._ids[port], FormerFilter.of(named, self.where))

    def rejected(self, ranges: Sequence[Range]) -> None:
        """Follows the cursor, in which the filter has acknowledged these messages."""
        if self._filter_changes:  # Otherwise they were rejected before the dispatcher saw their batches.
            self._core.acked(None, ranges)
        self._task.wake()

    def pass_below(self, offset: int, *, spares_pending: bool, first: int = 0) -> None:
        """Skips the messages from `first` up to the offset.

        With `spares_pending`, leased messages and those that queue consumers hold are not skipped.
        """
        if self._seeks:
            return
        pending = self._spared_below(offset) if spares_pending else ()
        self._pass_over(ranges_around(pending, max(first, self._cursor.floor), offset))
        self._task.wake()

    def _spared_below(self, offset: int) -> Iterable[int]:
        """Returns the offsets that the TTL must not drop when it reaches this offset, in ascending order."""
        return ()

    # --- splits and merges ---

    def follow_ancestors(self, topics: TopicCatalog, record: SubscriptionRecord) -> None:
        """Makes ordered delivery wait until the ancestors are fully consumed.

        Called if a split or merge created the shard.
        """
        self._lineage = LineageTask(topics, self._log, record, self._cursor, self._bar, self._holds_back)
        self._core.bar(ALL_SLOTS)
        layout = topics.known_layout(record.topic)
        if layout is not None:
            # All ancestors may already have been removed from the layout, which unblocks the shard immediately.
            self._follow_layout(layout)

    def record_changed(self, record: SubscriptionRecord) -> None:
        """Notes a new subscription record. Call this before the cursor applies it. A stale record is ignored."""
        self.layout_epoch = max(self.layout_epoch, record.layout_epoch)
        if self._lineage is not None and record.seeks >= self._lineage.subscription.seeks:
            self._lineage.subscription = record

    def layout_changed(self, layout: TopicRecord) -> None:
        self._follow_layout(layout)

    def _follow_layout(self, layout: TopicRecord) -> None:
        """Passes the layout to the lineage task, unless this is a queue that has never waited for its ancestors.

        Such a queue reads no `Drained` records. Its lineage task would therefore regard every ancestor as unconsumed,
        and would waste memory on a set of blocked slots for each of them.
        """
        if self._lineage is not None and (self._waits_for_ancestors or self._lineage.is_following):
            self._lineage.layout_changed(layout)

    def seal(self, on_consumed: Callable[[], None]) -> None:
        """Records that the shard will receive no more messages.

        Args:
            on_consumed: Called when everything is acknowledged, though not necessarily durably. Also called when
                progress in individual slots begins to matter too (see `reports_slots`).
        """
        self._on_consumed = on_consumed
        self._task.wake()
        if self.reports_slots:
            on_consumed()
        else:
            self._notice_consumed()

    def _notice_consumed(self) -> None:
        if self._on_consumed is not None and self._cursor.floor >= self._log.end_offset:
            self._on_consumed()

    @property
    def has_ordered_keys(self) -> bool:
        """Whether this is a queue with attached consumers that receive the messages of each key in order."""
        return False

    @property
    def reports_slots(self) -> bool:
        """Whether this is a queue with attached consumers, and its descendants wait for it slot by slot."""
        return False

    @property
    def is_unordered(self) -> bool:
        """Whether this is a queue with attached consumers that receive messages in any order."""
        return bool(self._ports) and not self._keeps_order

    def slots_left(self) -> int | None:
        """Returns the slots with unacknowledged messages as a bit set, or None if some messages were not examined yet.

        Acknowledgements in the other slots may not be durable yet.
        """
        return None

    def mark_consumed(self) -> None:
        """Notes that the sealed shard is fully and durably acknowledged, and that its `Drained` record says so."""
        self._core.is_consumed = True
        self._task.wake()

    def _bar(self, slots: int) -> None:
        self._core.bar(slots)
        self._task.wake()

    @property
    @abstractmethod
    def _keeps_order(self) -> bool:
        """Whether delivery is ordered."""

    @property
    def _waits_for_ancestors(self) -> bool:
        return self._keeps_order

    @property
    def is_blocked(self) -> bool:
        """Whether the consumers are waiting for the shard's ancestors to be fully consumed."""
        return bool(self.consumers) and self._holds_back()

    def _holds_back(self) -> bool:
        """Returns whether any consumers would have to wait for the shard's ancestors."""
        return self._core.is_blocked

    # --- end ---

    def _fail(self, refused: RpcError) -> None:
        """Closes every consumer after an error. Consumers can attach again, so the subscription keeps its controls."""
        on_closed, self.on_closed = self.on_closed, None
        self.close(refused)
        self.on_closed = on_closed

    def close(self, refused: RpcError) -> None:
        """Closes every consumer with this error, because the shard was released or the subscription was deleted."""
        self._task.stop()
        if self._lineage is not None:
            self._lineage.end()
        on_closed, self.on_closed = self.on_closed, None
        if on_closed is not None:
            on_closed()
        self.after_grace = lambda: None
        self._grace.end()
        self._ids, self._named, self._named_filters = {}, {}, {}
        while self._ports:
            consumer, port = self._ports.popitem()
            self._core.detach(consumer)
            port.end(refused)

    # --- facts ---

    def facts(self) -> SubscriptionFacts:
        """Returns a view of the subscription's current state."""
        return SubscriptionFacts(
            self._log,
            self._cursor,
            self._core,
            self._ports,
            self._lineage,
            is_sought=self.is_sought,
            in_grace_period=self.in_grace_period,
            problem=self._task.problem,
        )

    def wake(self) -> None:
        """Makes the dispatch task check again for messages to deliver."""
        self._task.wake()

    # --- parts ---

    def _send_effect(self, effect: Deliver | Notice) -> None:
        port = self._ports.get(effect.consumer)
        if port is not None:  # A disconnected consumer is notified when it reconnects.
            self._send(port, effect)

    def _send(self, port: ConsumerPort, effect: Deliver | Notice) -> None:
        match effect:
            case Deliver():
                self._deliver(port, effect)
            case CaughtUp():
                port.caught_up(effect.offset)
            case Activated():
                port.activated(effect.next_offset)
            case Deactivated():
                self._core.refund(effect.consumer, *port.drop_deliveries())
                port.deactivated()
            case EndReached():
                port.end_of_shard(effect.offset, self._cursor.seeks)

    def _deliver(self, port: ConsumerPort, delivery: Deliver) -> None:
        self.delivered_messages += delivery.messages
        self.delivered_bytes += round(delivery.batch.message_bytes * delivery.messages)
        self.delivered_us = self._log.time_us()
        port.deliver(delivery)

    def _end_older(self, port: ConsumerPort) -> None:
        """Closes an older consumer with the same name, or rejects this consumer if it is the older one.

        A client that lost its connection may reconnect before the broker notices that the old connection is gone. Open
        requests can also be reordered, on the network or while they wait in the broker. If the newer request has
        already attached, the older request is rejected. Should the rejected client still be alive, it reopens the
        consumer.
        """
        other = self._named.get(port.name)
        newest = self._opening_of(port.name)
        if newest is None:
            return
        replaced = unavailable(
            "a newer connection of this consumer is attached to the shard: open the consumer again "
            f"(consumer=`{port.name}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )
        if newest > port.opening:
            raise replaced
        if other is not None:
            self.detach(other)
            other.end(replaced)

    def _opening_of(self, name: str) -> int | None:
        """Returns the opening number of the consumer with this name, or None if there is no such consumer."""
        port = self._named.get(name)
        return None if port is None else port.opening

    def _check_capacity(self, limit: int) -> None:
        """Raises RpcError(CONSUMER_BUSY) if `limit` consumers are attached."""
        if len(self._ports) >= limit:
            raise consumer_busy(
                f"the subscription has too many consumers: close some (subscription=`{self.name}` "
                f"shard=`{self._log.shard_id}` max=`{limit}`)"
            )

    def _checked_held(self, held: Sequence[Range]) -> list[Range]:
        """Returns the parts of the ranges that are in the log. Raises RpcError(INVALID_ARGUMENT) if too many remain."""
        low, high = self._log.start_offset, self._log.stable_offset
        ranges = [(max(start, low), min(end, high)) for start, end in held]
        ranges = [(start, end) for start, end in ranges if start < end]
        if sum(end - start for start, end in ranges) > CONSUMER_UNACKED_MAX:
            raise invalid_argument(f"a consumer may hold at most {CONSUMER_UNACKED_MAX} messages of a shard")
        return ranges

    @contextmanager
    def _translating_log_errors(self) -> Iterator[None]:
        """Translates errors from the log into RpcError."""
        try:
            yield
        except AckBeyondEnd as error:
            raise not_owner(
                self._log.shard_id,
                why="the shard has probably moved, because the consumer acknowledged messages that this broker does "
                f"not have: {error}",
            ) from None
        except InvalidAck as error:
            raise invalid_argument(str(error)) from None
        except CursorNotFound:
            raise subscription_not_found(self._log.record.topic, self.name) from None
        except LogReleased as error:
            raise not_owner(self._log.shard_id, why=str(error)) from None
        except ReadFailed as error:
            raise unavailable(str(error), retry_after_ms=RETRY_AFTER_MS) from None


def ranges_around(spared: Iterable[int], start: int, end: int) -> list[Range]:
    """Returns the ranges from `start` to `end` without the spared offsets, which must be ascending."""
    within = [offset for offset in spared if start <= offset < end]
    starts = [start, *(offset + 1 for offset in within)]
    return [(low, high) for low, high in zip(starts, [*within, end], strict=True) if low < high]


async def offset_of(shard_log: ManagedLog, position: StartPosition) -> int:
    """Resolves a position to its current offset, which may be outside the log. Raises ReadFailed or LogReleased."""
    if position is Anchor.EARLIEST:
        return shard_log.kept_from
    if position is Anchor.UNFINISHED:
        return shard_log.unfinished_from
    if position is Anchor.LATEST:
        return shard_log.end_offset
    if isinstance(position, AtOffsets):
        position = position.in_shard(shard_log.shard_id)
        return shard_log.start_offset if isinstance(position, Anchor) else position.offset
    if isinstance(position, AtOffset):
        return position.offset
    assert not isinstance(position, Anchor)
    return await shard_log.offset_at(position.time_us)


def consumer_busy(message: str) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_CONSUMER_BUSY, message)
