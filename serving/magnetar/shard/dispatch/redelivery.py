"""Counts, delays and redelivers the messages that consumers nack, release, lease, or hold when they disconnect."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import joined
from magnetar.managed_log.cursors.redeliveries import RESET_EXCUSED, CursorRedelivery, due_at, postponed_until
from magnetar.managed_log.log import ManagedLog
from magnetar.node.rpc import RpcError
from magnetar.shard.dispatch import leases
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.dispatch.leases import LeaseAction, LeaseRequest
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.v1 import common_pb2
from magnetar.wire import selection

SUSPECT_DELAY_US = 10_000_000
"""Redelivery delay for a suspect (a possible poison message) whose consumer disconnected yet again. The messages behind
it are delivered in the meantime.
"""

TRUSTED_AFTER_S = 10.0
"""How long a consumer must stay connected while holding suspects before its suspect limit is doubled."""

DELAYS_CHECKED_S = (0.1, 1.0)
"""Minimum and maximum interval between clock checks while messages are delayed.

A single long timer would not notice if the clock jumped.
"""


class ReturnCause(StrEnum):
    """Why a delivered message was returned to the queue. The value labels the metric of returned messages."""

    NACK = "nack"
    CLOSE = "close"
    LOST = "lost"


@dataclass(frozen=True, slots=True)
class NackedMessages:
    """Messages that a consumer nacks or releases.

    Attributes:
        is_counted: Whether the application received the messages, so that they count as delivered.
        keyless: The messages among them that have no key, and so need not hold up later messages.
        excused: As in `CursorRedelivery`.
    """

    ranges: Sequence[tuple[int, int]]
    delay_us: int = 0
    is_counted: bool = True
    keyless: Sequence[tuple[int, int]] = ()
    excused: int = 0


class RedeliveryQueue:
    """Manages the redelivery of messages for one subscription in one shard.

    Args:
        task: The dispatch task that redelivers the messages.
        on_returned: Called with a cause and a count when a consumer returns messages that its application had received.
        is_sought: Returns whether a seek is being stored. Nacks are not counted or delayed during that time.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        subscription: str,
        task: DispatchTask,
        on_returned: Callable[[ReturnCause, int], None],
        *,
        has_consumers: Callable[[], bool],
        is_sought: Callable[[], bool],
    ) -> None:
        self._log = shard_log
        self._subscription = subscription
        self._cursor = shard_log.cursors[subscription]
        self._task = task
        self._on_returned = on_returned
        self._has_consumers = has_consumers
        self._is_sought = is_sought
        self._delay_timer: asyncio.TimerHandle | None = None
        self._trust_timer: asyncio.TimerHandle | None = None
        self._storing: asyncio.Future[None] | None = None
        """Completes when the most recent redelivery state is stored."""

    def add(
        self, core: QueueDispatch, consumer: int, given: NackedMessages, cause: ReturnCause = ReturnCause.NACK
    ) -> asyncio.Future[None]:
        """Takes the given messages back from the consumer, and records their delivery counts and delays in the cursor.

        Returns a shared future that completes when the change is stored. Errors from the log propagate.
        """
        durable = self._store(core, consumer, given, cause)
        if given.keyless:
            core.note_keyless(consumer, given.keyless)
        for start, end in given.ranges:
            core.nack(consumer, start, end)
        return durable

    def add_lost(self, core: QueueDispatch, consumer: int) -> None:
        """Releases all messages of a consumer that has not reconnected. Errors from the log propagate.

        The broker cannot tell which of the messages the application had received, so their deliveries
        are excused. Suspects are the exception: they were delivered apart from each other, so they probably caused the
        earlier disconnections too.
        """
        suspects = NackedMessages(core.suspects_of(consumer), SUSPECT_DELAY_US, excused=RESET_EXCUSED)
        self.add(core, consumer, suspects, ReturnCause.LOST)
        self.add(core, consumer, NackedMessages([(0, self._log.end_offset)], excused=1), ReturnCause.LOST)

    def postpone(self, core: QueueDispatch, delivery: Deliver, deliver_at_us: int) -> None:
        """Takes back a delivery that was not sent because it is not due yet. Errors from the log propagate."""
        batch, now_us = delivery.batch, self._log.time_us()
        offsets = BitMap64(batch.first_offset + index for index in selection.indices(delivery.selection, batch.count))
        due_us = postponed_until(now_us, deliver_at_us)
        self._persist(CursorRedelivery(offsets, due_us=due_us, slots=core.slots_of(offsets), time_us=now_us))
        ranges = joined((offset, offset + 1) for offset in offsets)
        core.note_keyless(delivery.consumer, ranges)
        for start, end in ranges:
            core.nack(delivery.consumer, start, end)
        core.refund(delivery.consumer, delivery.messages, batch.size_bytes)

    def take_leases(self, core: QueueDispatch, consumer: int, request: LeaseRequest) -> dict[int, int]:
        """Leases the requested messages that are pending at the consumer, and returns their lease ids by offset.

        Messages beyond the limit on leases return to the queue. Raises RpcError(LEASE_LIMIT) if all of them do.
        """
        wanted = dict(request.leases)
        ranges = joined((offset, offset + 1) for offset in wanted)
        pending = core.pending_among(consumer, ranges)
        capacity = leases.LEASES_MAX - self._cursor.returned.leased_count
        offsets = pending[:capacity] if capacity > 0 else BitMap64()
        granted = {offset: wanted[offset] for offset in offsets}
        if granted:
            self._persist(leases.taking(request, granted, core.slots_of(offsets), self._log.time_us()))
            core.note_keyless(consumer, request.keyless)
        for start, end in ranges:
            core.nack(consumer, start, end)
        if pending and not granted:
            raise RpcError(
                common_pb2.ERROR_REASON_LEASE_LIMIT,
                "too many messages of this subscription are in flight: acknowledge them, or wait until their "
                f"visibility timeout expires (shard=`{self._log.shard_id}` limit=`{leases.LEASES_MAX}`)",
            )
        return granted

    def change_leases(self, request: LeaseRequest) -> dict[int, int]:
        """Applies a request to existing leases, and returns the ids of the changed leases by offset."""
        if request.action is LeaseAction.CHECK:
            return leases.affected(request, self._cursor.returned)
        self.end_delays()
        found = leases.affected(request, self._cursor.returned)
        for change in leases.changing(request, found, self._cursor.returned, self._log.time_us()):
            self._persist(change)
        if found and request.action is LeaseAction.NACK:
            self._on_returned(ReturnCause.NACK, len(found))
        return found

    def _store(
        self, core: QueueDispatch, consumer: int, given: NackedMessages, cause: ReturnCause
    ) -> asyncio.Future[None]:
        has_effect = (given.is_counted or given.delay_us) and not self._is_sought()
        offsets = core.pending_among(consumer, given.ranges) if has_effect else None
        if not offsets:
            return self._log.ack(self._subscription)
        slots = core.slots_of(offsets)
        now_us = self._log.time_us()
        due_us = due_at(now_us, given.delay_us) if given.delay_us else 0
        is_lost = cause is ReturnCause.LOST
        change = CursorRedelivery(
            offsets, int(given.is_counted), due_us, is_lost, slots, now_us if due_us else 0, excused=given.excused
        )
        durable = self._persist(change)
        if given.is_counted:
            self._on_returned(cause, len(offsets))
        return durable

    def _persist(self, change: CursorRedelivery) -> asyncio.Future[None]:
        durable = self._log.redeliver(self._subscription, change)
        # The running timer is early enough for a long delay, which saves a dispatch pass for each lease.
        is_covered = self._delay_timer is not None and change.due_us - change.time_us > 1e6 * DELAYS_CHECKED_S[1]
        if durable is not self._storing and not is_covered:
            self._storing = durable
            durable.add_done_callback(lambda _: self.end_delays())
        return durable

    def end_delays(self) -> None:
        """Redelivers the delayed messages that are due, and schedules a check for when the next ones may be due."""
        if self._delay_timer is not None:
            self._delay_timer.cancel()
            self._delay_timer = None
        core = self._task.core
        if not isinstance(core, QueueDispatch) or not self._has_consumers() or not self._cursor.returned.delays:
            return
        now_us = self._log.time_us()
        core.end_delays(now_us)
        self._task.wake()
        if (first_us := self._cursor.returned.first_us) is not None:
            # The timer is set even if messages are already due, because each call redelivers only a limited number of
            # them.
            least, most = DELAYS_CHECKED_S
            wait_s = min(max((first_us - now_us) / 1e6, least), most)
            self._delay_timer = asyncio.get_running_loop().call_later(wait_s, self.end_delays)

    def watch_suspects(self) -> None:
        """Starts the timer that raises the suspect limit of consumers that stay connected while holding suspects."""
        if self._trust_timer is None and self._cursor.returned.lost:
            self._trust_timer = asyncio.get_running_loop().call_later(TRUSTED_AFTER_S, self._trust_consumers)

    def _trust_consumers(self) -> None:
        self._trust_timer = None
        core = self._task.core
        if isinstance(core, QueueDispatch) and core.trust():
            self.watch_suspects()
            self._task.wake()

    def stop(self) -> None:
        for timer in (self._delay_timer, self._trust_timer):
            if timer is not None:
                timer.cancel()
        self._delay_timer = self._trust_timer = None
