"""A queue subscription on one shard: its consumers share the messages, and acknowledge or nack them individually."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice, takewhile
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import CursorNotFound, joined
from magnetar.managed_log.cursors.redeliveries import DELAY_MAX_US
from magnetar.managed_log.errors import LogReleased
from magnetar.managed_log.log import ManagedLog
from magnetar.metadata.model.records import (
    SubscriptionRecord,
    SubscriptionType,
)
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.dispatch.by_slot import SlotDispatch
from magnetar.shard.dispatch.dispatcher import Deliver, Notice
from magnetar.shard.dispatch.fair import FairDispatch
from magnetar.shard.dispatch.flow import CONSUMER_UNACKED_MAX
from magnetar.shard.dispatch.gate import Gate
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch
from magnetar.shard.dispatch.leases import FINAL_ACTIONS, LeaseAction, LeaseRequest, was_delivered
from magnetar.shard.dispatch.offset_set import indices
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.redelivery import NackedMessages, RedeliveryQueue, ReturnCause
from magnetar.shard.dispatch.skipped import JobState, SkipOutcome, SkippedJobs
from magnetar.shard.dispatch.slot_assignment import CONSUMERS_MAX
from magnetar.shard.subscriptions.consumer_count import UNKNOWN, ConsumerCount
from magnetar.shard.subscriptions.holds import queue_conflict
from magnetar.shard.subscriptions.subscription import (
    CONSUMERS_PER_SUBSCRIPTION_MAX,
    Attached,
    ConsumerPort,
    Range,
    Subscription,
    consumer_busy,
    ranges_around,
)
from magnetar.wire.batch import DELIVER_AT, with_extension_among
from magnetar.wire.pulsar.extension import deliver_at_us

DISCONNECTED_HOLD_S = 1.0
"""How long a queue reserves a disconnected consumer's messages, so that the consumer can reconnect and continue."""

SKIPPED_LEASES_MAX = CONSUMER_UNACKED_MAX // 2
"""How many skipped messages of gateways keep their places. More could keep a gateway from getting other messages."""


class LostConsumer(NamedTuple):
    """A queue consumer whose connection broke. `timer` removes the consumer if it does not reconnect in time."""

    consumer: int
    opening: int
    timer: asyncio.TimerHandle


class QueueSubscription(Subscription):
    """A subscription that redelivers nacked messages, and optionally keeps the messages of each key in order.

    Args:
        on_returned: Called with a cause and a count when a consumer returns messages that its application had received.

    Attributes:
        former_end: The offset below which the former owner may have delivered messages, or None if it is not known.
    """

    type = SubscriptionType.QUEUE
    _core: QueueDispatch

    def __init__(
        self,
        shard_log: ManagedLog,
        name: str,
        subscription_id: int,
        grace_ends_at: float = 0.0,
        on_returned: Callable[[ReturnCause, int], None] = lambda cause, messages: None,
    ) -> None:
        self._jobs = SkippedJobs()
        self._skip_listeners: dict[int, Callable[[Sequence[Range]], None]] = {}
        """The consumers that answer notices of skipped messages, including those that may reconnect."""
        self._leaving: set[int] = set()
        """The consumers whose processes were asked to end."""
        self._lease_timers: dict[int, asyncio.TimerHandle] = {}
        """For each skipped message that was leased, the timer that frees its place when the lease would have ended."""
        super().__init__(shard_log, name, subscription_id, grace_ends_at)
        self._lost: dict[str, LostConsumer] = {}
        """Consumers whose connection broke, by name."""
        self._adaptable: set[ConsumerPort] = set()
        """The gateways that inherit the key order. They hold only offers, so they do not prevent a change of it."""
        self._record: SubscriptionRecord | None = None
        """The record with the newest stored key order, or None if no order was ever stored."""
        self.former_end: int | None = None
        self._count = ConsumerCount()
        self._returned = RedeliveryQueue(
            shard_log,
            name,
            self._task,
            on_returned,
            has_consumers=lambda: bool(self._ports),
            is_sought=lambda: self.is_sought,
        )

    def _first_dispatcher(self) -> QueueDispatch:
        return self._new_queue(key_ordered=False)

    def _new_queue(self, key_ordered: bool, replaced: QueueDispatch | None = None) -> QueueDispatch:
        """Creates a dispatcher that starts at the cursor's ack floor."""
        core: QueueDispatch
        shard, gate = self._log.record, None if replaced is None else replaced.gate
        if key_ordered or (gate is not None and gate.is_fair):
            kind = KeyOrderedDispatch if key_ordered else FairDispatch
            core = kind(self._cursor, shard.first_slot, shard.last_slot)
            if gate is not None:
                core.set_fair(gate.is_fair, gate.per_key)
        else:
            core = QueueDispatch(self._cursor)
        core.on_acked_elsewhere, core.skipped_pending = self._acked_elsewhere, self._jobs
        if replaced is not None:
            core.cursor_epoch = replaced.cursor_epoch + 1
            core.bar(replaced.barred)
            core.is_consumed, core.gate = replaced.is_consumed, replaced.gate
        return core

    def set_gate(self, gate: Gate | None) -> None:
        super().set_gate(gate)
        former, waited = self._core, self._waits_for_ancestors
        is_fair, per_key = (False, 0) if gate is None else (gate.is_fair, gate.per_key)
        if not self._keeps_order and is_fair != isinstance(former, FairDispatch):
            self._core = self._task.core = self._new_queue(key_ordered=False, replaced=former)
            self._core.adopt(former)
            self._follow_holds()
        elif isinstance(former, SlotDispatch):
            former.set_fair(is_fair, per_key)
        if self._ports and self._waits_for_ancestors and not waited:
            self._start_delivering()

    def _start_delivering(self) -> None:
        super()._start_delivering()
        if self._on_consumed is not None and self._waits_for_ancestors:
            self._on_consumed()

    # --- consumers ---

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
        held = self._begin_attach(port, held, nacked)
        self._admit(self._inherited_order() if key_ordered is None else key_ordered)
        if key_ordered is None and port.takes_leases:
            self._adaptable.add(port)
        former = self._lost.pop(port.name, None)
        consumer = next(self._next_id) if former is None else former.consumer
        self._register(port, consumer)
        if self._cursor.returned.delays:
            self._core.end_delays_of(held, self._log.time_us())
        if former is None:
            self._core.attach(consumer, held)
        else:
            former.timer.cancel()
            self._end_jobs(consumer, self._jobs.of(consumer) - self._jobs.among(consumer, held), JobState.WAITING)
            self._core.rejoin(consumer, held)
        if port.takes_leases:
            self._core.limit_slots(consumer, 1)
        for given in nacked:
            self._end_jobs(consumer, self._jobs.among(consumer, given.ranges), JobState.WAITING)
            delay_us = min(given.delay_us, DELAY_MAX_US)
            self._returned.add(self._core, consumer, replace(given, delay_us=delay_us))
        self._returned.end_delays()
        self._returned.watch_suspects()
        self._core.pause(consumer, port.full)
        self._grace.arrived(port.name)
        self._grace.begin()
        self._review_grace()
        self._announce_count()
        self._start_delivering()
        return self._finish_attach()

    def share_count(self, port: ConsumerPort, former_count: int, listener: Callable[[int], None]) -> None:
        """Takes a consumer's report and tells it later counts (`consumer_count.py`). Call this right after `attach`."""
        if self.in_grace_period and self._count.returned(port.name, former_count):
            self._grace.end()
        self._count.listen(port, listener)

    def _announce_count(self) -> None:
        # During the grace period, consumers that hold messages may still be missing.
        self._count.announce(UNKNOWN if self.in_grace_period else len(self._ports) + len(self._lost))

    def _grace_changed(self) -> None:
        super()._grace_changed()
        self._announce_count()

    def _review_grace(self) -> None:
        # Nothing is delivered during the period, so all pending messages are ones that consumers have reported.
        end = self.former_end
        if not self.in_grace_period or end is None or self.mode.counts_deliveries:
            return  # Under a limit, a missing consumer may have the place of a skipped message.
        if self._cursor.backlog(end) <= self._core.unacked - len(self._jobs):
            self._grace.end()

    def _admit(self, key_ordered: bool) -> None:
        """Prepares the dispatcher for another consumer with this order. Raises RpcError(CONSUMER_BUSY)."""
        if key_ordered != self._keeps_order:
            self.check_order(key_ordered)
            for port in list(self._ports.values()):
                self.detach(port)
                port.end(unavailable("the subscription's key order has changed: open the consumer again"))
            self._give_up_all()
            self._core = self._task.core = self._new_queue(key_ordered, replaced=self._core)
            self._follow_holds()
        limit = CONSUMERS_MAX if key_ordered else CONSUMERS_PER_SUBSCRIPTION_MAX
        if len(self._core.consumers) >= limit:
            self._give_up_all()
        self._check_capacity(limit)

    def _opening_of(self, name: str) -> int | None:
        newest = self._named.get(name) or self._lost.get(name)
        return None if newest is None else newest.opening

    @property
    def consumers(self) -> list[str]:
        return [*(port.name for port in self._ports.values()), *self._lost]

    def _detached(self, port: ConsumerPort, consumer: int, taken: Sequence[Range] | None) -> None:
        self._adaptable.discard(port)
        self._count.forget(port)
        if port.takes_leases:
            self._remove(consumer, ())
        elif taken is None and port.name and self._core.consumers[consumer].pending:
            self._core.lose(consumer)
            timer = asyncio.get_running_loop().call_later(DISCONNECTED_HOLD_S, self._give_up, port.name)
            self._lost[port.name] = LostConsumer(consumer, port.opening, timer)
        else:
            self._remove(consumer, taken)

    def _remove(self, consumer: int, taken: Sequence[Range] | None) -> None:
        """Removes a queue consumer and releases its messages. `taken` has the same meaning as in `detach`."""
        self._end_jobs(consumer, self._jobs.of(consumer), JobState.RUNNING)
        self._skip_listeners.pop(consumer, None)
        is_leaving = consumer in self._leaving
        self._leaving.discard(consumer)
        with suppress(CursorNotFound, LogReleased):
            if taken is None and is_leaving:
                excused = NackedMessages([(0, self._log.end_offset)], excused=1)
                self._returned.add(self._core, consumer, excused, ReturnCause.CLOSE)
            elif taken is None:
                self._returned.add_lost(self._core, consumer)
            else:
                self._returned.add(self._core, consumer, NackedMessages(taken), ReturnCause.CLOSE)
        self._core.detach(consumer)
        self._returned.end_delays()
        self._announce_count()

    def expect_exit(self, port: ConsumerPort) -> None:
        """Notes that the consumer may be killed, so that its messages are not blamed if its connection breaks."""
        self._leaving.add(self._ids[port])

    def _give_up(self, name: str) -> None:
        """Removes a disconnected consumer that has not reconnected."""
        lost = self._lost.pop(name)
        lost.timer.cancel()
        self._remove(lost.consumer, None)
        self._task.wake()

    def _give_up_all(self) -> None:
        for name in list(self._lost):
            self._give_up(name)

    def close(self, refused: RpcError) -> None:
        self._returned.stop()
        self._adaptable.clear()
        for consumer in self._core.consumers:
            self._core.acked(consumer, _ranges_of(self._jobs.of(consumer)))
        self._forget_jobs()
        self._skip_listeners.clear()
        self._leaving.clear()
        self._count.forget_all()
        lost, self._lost = self._lost, {}
        for one in lost.values():
            one.timer.cancel()
            self._core.detach(one.consumer)
        super().close(refused)
        if isinstance(self._core, SlotDispatch):
            # Free the dispatcher's per-slot tables now, because a closed subscription is garbage collected late.
            self._core = self._task.core = self._new_queue(key_ordered=False, replaced=self._core)
            self._follow_holds()

    # --- messages ---

    def _send(self, port: ConsumerPort, effect: Deliver | Notice) -> None:
        if not isinstance(effect, Deliver):
            super()._send(port, effect)
            return
        for delivery in effect.singly() if with_extension_among(effect.batch.batches, DELIVER_AT) else (effect,):
            if (due_us := deliver_at_us(delivery.batch.batches[0])) and due_us > self._log.time_us():
                self._returned.postpone(self._core, delivery, due_us)
            else:
                self._deliver(port, delivery)
                self._returned.watch_suspects()

    def _check_floor(self, floor: int) -> None:
        if floor:
            raise invalid_argument(
                "queue subscriptions do not support cumulative acknowledgements: acknowledge ranges instead "
                f"(subscription=`{self.name}`)"
            )

    def nack(self, port: ConsumerPort, given: NackedMessages, positions: int | None = None) -> asyncio.Future[None]:
        for start, end in given.ranges:
            if not start < end:
                raise invalid_argument(f"a range of offsets must end after it starts (start=`{start}` end=`{end}`)")
        if given.delay_us > DELAY_MAX_US:
            raise invalid_argument(f"messages can be delayed by at most 24 hours (delay_us=`{given.delay_us}`)")
        if positions is not None and positions < self.positions:
            # Ignore the nack. The seek redelivers these messages, and their redelivery may already be in flight.
            given = NackedMessages(())
        consumer = self._ids[port]
        if self._jobs:
            self._end_jobs(consumer, self._jobs.among(consumer, given.ranges), JobState.WAITING)
        with self._translating_log_errors():
            durable = self._returned.add(self._core, consumer, given)
        self._returned.end_delays()
        self._task.wake()
        return durable

    def lease(self, port: ConsumerPort, request: LeaseRequest) -> list[int]:
        """Applies a request for the cursor's current version. `flushed` tells when the change is durable.

        Returns:
            The indices of the messages for which the request had no effect.

        Raises:
            RpcError: LEASE_LIMIT, or any error that `ack` raises.
        """
        if self.is_sought:
            return list(range(len(request.leases)))
        if self._lease_timers and request.action in FINAL_ACTIONS:
            self._end_leased_jobs([offset for offset, _ in request.leases])
        if request.action is LeaseAction.ACK:
            cursor, end = self._cursor, self._log.stable_offset
            offsets = (offset for offset, _ in request.leases if offset < end)
            known = {offset for offset in offsets if was_delivered(offset, cursor.returned) or cursor.is_acked(offset)}
            self.ack(None, 0, joined((offset, offset + 1) for offset in known))
            return [index for index, (offset, _) in enumerate(request.leases) if offset not in known]
        self._task.wake()
        with self._translating_log_errors():
            if request.action is LeaseAction.TAKE:
                changed = self._returned.take_leases(self._core, self._ids[port], request)
            else:
                changed = self._returned.change_leases(request)
        return [index for index, (offset, lease_id) in enumerate(request.leases) if changed.get(offset) != lease_id]

    def _acked_elsewhere(self, consumer: int, pieces: Sequence[tuple[int, int]]) -> None:
        offsets = BitMap64([start + at for start, bits in pieces for at in indices(bits)])
        if self._jobs:  # A transaction has committed, or the messages were deleted.
            self._jobs.end(consumer, offsets, JobState.FINISHED)
        if (port := self._ports.get(consumer)) is not None:
            port.acked_elsewhere(_ranges_of(offsets))

    def _why_conflicting(self, tag: bytes, ranges: Sequence[Range]) -> str:
        return queue_conflict(self._cursor, tag, ranges)

    def redeliver_to(self, port: ConsumerPort) -> None:
        consumer = self._ids.get(port)
        if consumer is not None:
            self._core.refund(consumer, *port.drop_deliveries())
            self._end_jobs(consumer, self._jobs.of(consumer), JobState.RUNNING)
            self._core.nack(consumer, 0, self._log.end_offset)
            self._task.wake()

    def _spared_below(self, offset: int) -> Iterable[int]:
        return self._core.pending_below(offset) | self._cursor.returned.leased(self._log.time_us())

    # --- skipped jobs (see `dispatch/skipped.py`) ---

    def follow_skips(
        self,
        port: ConsumerPort,
        listener: Callable[[Sequence[Range]], None],
        held: Sequence[Range] = (),
        acknowledging: Sequence[Range] = (),
    ) -> None:
        """Lets a consumer keep the places of its skipped messages. Call this right after `attach`.

        Args:
            listener: Tells the consumer of skipped messages. It must answer with `answer_skip`.
            held: As for `attach`. The consumer is told of those that were skipped while it was away.
            acknowledging: The messages in `held` that the consumer has acknowledged itself.
        """
        consumer = self._ids[port]
        self._skip_listeners[consumer] = listener
        offsets = _offsets_of(self._checked_held(held)) - _offsets_of(self._checked_held(acknowledging))
        skipped = (offsets & self._cursor.acked) | _within(offsets, 0, self._cursor.floor)
        if skipped and not self.is_sought:
            new = skipped - self._jobs.all()
            self._jobs.add(consumer, new)
            self._core.hold_skipped(consumer, _ranges_of(new))
            listener(_ranges_of(skipped))

    def find_running(self, first: int, end: int, outcome: SkipOutcome) -> None:
        if first >= end:
            return
        super().find_running(first, end, outcome)
        for port, consumer in self._ids.items():
            if port.takes_leases:  # A gateway's messages are only offers until it leases them.
                outcome.running -= self._core.pending_among(consumer, [(first, end)]) - self._jobs.of(consumer)
        outcome.repeated += self._jobs.all().range_cardinality(first, end)
        leased = self._cursor.returned.leased(self._log.time_us())
        outcome.running |= _within(leased, first, end)

    def note_skip(self, first: int, end: int, outcome: SkipOutcome, *, for_undo: bool) -> None:
        if self.is_sought:
            return  # The skip has no effect.
        super().note_skip(first, end, outcome, for_undo=for_undo)
        for consumer, listener in self._skip_listeners.items():
            if offsets := self._core.pending_among(consumer, [(first, end)]) - self._jobs.of(consumer):
                is_connected = consumer in self._ports
                self._jobs.add(consumer, offsets, outcome if is_connected else None)
                if is_connected:
                    listener(_ranges_of(offsets))
        if self.mode.counts_deliveries or self._keeps_order:
            self._keep_leased_jobs(first, end)

    def _keep_leased_jobs(self, first: int, end: int) -> None:
        """Keeps the places of leased messages, whose leases the skip removes, by making them pending at a gateway."""
        gateway = next((consumer for port, consumer in self._ids.items() if port.takes_leases), None)
        if gateway is None:
            return
        now_us, returned = self._log.time_us(), self._cursor.returned
        leased = BitMap64(
            islice(_within(returned.leased(now_us), first, end), SKIPPED_LEASES_MAX - len(self._lease_timers))
        )
        self._jobs.add(gateway, leased)
        self._core.hold_skipped(gateway, _ranges_of(leased))
        call_later = asyncio.get_running_loop().call_later
        for offset in leased:
            self._lease_timers[offset] = call_later(
                (returned.due_us(offset) - now_us) / 1e6, self._end_leased_jobs, [offset]
            )

    def _end_leased_jobs(self, offsets: Iterable[int]) -> None:
        ended = BitMap64([offset for offset in offsets if offset in self._lease_timers])
        for offset in ended:
            self._lease_timers.pop(offset).cancel()
        for port, consumer in self._ids.items():
            if port.takes_leases:
                self._end_jobs(consumer, self._jobs.of(consumer) & ended, JobState.FINISHED)

    def answer_skip(self, port: ConsumerPort, ranges: Sequence[Range], state: JobState) -> None:
        consumer = self._ids[port]
        if state is JobState.RUNNING:
            self._jobs.answer(self._jobs.among(consumer, ranges), state)
        else:
            self._end_jobs(consumer, self._jobs.among(consumer, ranges), state)

    @property
    def has_skipped_jobs(self) -> bool:
        return bool(self._jobs)

    def _end_jobs(self, consumer: int, offsets: BitMap64, state: JobState) -> None:
        """Frees the places of skipped messages. This must precede any call that would have them delivered again."""
        if offsets:
            self._jobs.end(consumer, offsets, state)
            self._core.acked(consumer, _ranges_of(offsets))
            self._task.wake()
            self._notice_consumed()

    def _acked(self, consumer: int | None, ranges: Sequence[Range]) -> None:
        if self._jobs:
            if consumer is not None:
                self._end_jobs(consumer, self._jobs.among(consumer, ranges), JobState.FINISHED)
            kept = self._jobs.all()
            ranges = [part for start, end in ranges for part in ranges_around(_within(kept, start, end), start, end)]
        self._core.acked(consumer, ranges)

    def _forget_jobs(self) -> None:
        self._jobs.clear()
        while self._lease_timers:
            self._lease_timers.popitem()[1].cancel()

    def restart(self) -> Attached:
        self._forget_jobs()
        return super().restart()

    # --- key order ---

    def record_changed(self, record: SubscriptionRecord) -> None:
        super().record_changed(record)
        if record.key_order_changes > (0 if self._record is None else self._record.key_order_changes):
            self._record = record

    @property
    def stored_order(self) -> bool:
        """Whether the subscription's record says that the queue is key-ordered."""
        return self._record is not None and self._record.is_key_ordered

    def has_stored(self, key_ordered: bool) -> bool:
        """Returns whether the record already has the order that a consumer asks for."""
        if key_ordered:
            return self._record is not None and self._record.is_key_order_protected
        return not self.stored_order

    def check_order(self, key_ordered: bool) -> None:
        """Raises RpcError(CONSUMER_BUSY) if attached consumers depend on the other order."""
        if key_ordered != self._keeps_order and self._is_order_in_use:
            raise consumer_busy(
                f"the subscription has consumers with key_ordered={not key_ordered}: use that setting or "
                f"another subscription (subscription=`{self.name}`)"
            )

    @property
    def _is_order_in_use(self) -> bool:
        return len(self._ports) > len(self._adaptable)

    def _inherited_order(self) -> bool:
        return self._keeps_order if self._is_order_in_use or self._record is None else self.stored_order

    @property
    def _keeps_order(self) -> bool:
        return isinstance(self._core, KeyOrderedDispatch)

    @property
    def has_ordered_keys(self) -> bool:
        return bool(self._ports) and self._keeps_order

    @property
    def _waits_for_ancestors(self) -> bool:
        return isinstance(self._core, SlotDispatch) and self._core.waits_for_ancestors

    @property
    def reports_slots(self) -> bool:
        return bool(self._ports) and self._waits_for_ancestors

    def limit_slots(self, port: ConsumerPort, messages_max: int) -> None:
        self._core.limit_slots(self._ids[port], messages_max)
        self._task.wake()

    def slots_left(self) -> int | None:
        return self._core.slots_left(self._log.end_offset) if isinstance(self._core, SlotDispatch) else None


def _offsets_of(ranges: Iterable[Range]) -> BitMap64:
    offsets = BitMap64()
    for start, end in ranges:
        offsets.add_range(start, end)
    return offsets


def _ranges_of(offsets: BitMap64) -> Sequence[Range]:
    return joined((offset, offset + 1) for offset in offsets)


def _within(offsets: BitMap64, start: int, end: int) -> BitMap64:
    return BitMap64(takewhile(lambda offset: offset < end, offsets.iter_equal_or_larger(start)))
