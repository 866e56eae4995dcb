"""Follows up on the messages that HTTP pulls have returned.

Nothing here has to survive the gateway. If it is lost, the latest deliveries stay uncounted, and a dead letter waits
for the next pull.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass

from magnetar.gateway.core.leased_queue import LeasedQueue
from magnetar.gateway.core.receipts import Receipt
from magnetar.v1.broker_pb2 import LEASE_ACTION_COUNT

COUNT_AFTER_S = 0.25
"""How long after a pull its deliveries are counted. A message that is acknowledged sooner saves this write."""

WATCHED_MAX = 20_000
"""The number of deliveries whose timeouts are watched. Beyond it, the oldest ones are forgotten."""

LATE_FACTOR = 1.02
"""Allows for the broker's rounding of the end of a lease."""


@dataclass(slots=True, eq=False)
class _Group:
    """The unsettled deliveries of one request."""

    receipts: dict[Receipt, None]
    until_s: float
    timer: asyncio.TimerHandle | None = None


class Pulls:
    """Counts the deliveries of one consumer, and sweeps when a last attempt times out.

    Args:
        on_expired: Called with a number of deliveries that were not settled at this gateway in time.
    """

    def __init__(self, queue: LeasedQueue, on_expired: Callable[[int], None]) -> None:
        self.queue = queue
        self._on_expired = on_expired
        self._loop = asyncio.get_running_loop()
        self._watched: OrderedDict[Receipt, _Group] = OrderedDict()
        self._uncounted: dict[_Group, None] = {}

    def __len__(self) -> int:
        return len(self._watched)

    @property
    def has_last_attempts(self) -> bool:
        return any(receipt.is_last for receipt in self._watched)

    def delivered(self, receipts: Collection[Receipt], visibility_s: float) -> None:
        """Records that the response with these receipts is being sent."""
        group = self._add(receipts, visibility_s)
        self._uncounted[group] = None
        group.timer = self._loop.call_later(min(COUNT_AFTER_S, visibility_s / 2), self._count, group)

    def watch(self, receipts: Collection[Receipt], visibility_s: float) -> None:
        """Watches deliveries whose leases were extended."""
        self.settled(receipts)
        self._wait_for_expiry(self._add(receipts, visibility_s))

    def extended(self, receipts: Collection[Receipt], visibility_s: float) -> None:
        self.watch([receipt for receipt in receipts if receipt in self._watched], visibility_s)

    def settled(self, receipts: Collection[Receipt]) -> None:
        for receipt in receipts:
            if (group := self._watched.pop(receipt, None)) is not None:
                del group.receipts[receipt]
                if not group.receipts and group.timer is not None:
                    group.timer.cancel()
                    self._uncounted.pop(group, None)

    def close(self) -> None:
        for group in list(self._uncounted):
            self._count(group)
        self.settled(list(self._watched))

    def _add(self, receipts: Collection[Receipt], visibility_s: float) -> _Group:
        while self._watched and len(self._watched) + len(receipts) > WATCHED_MAX:
            if (oldest := next(iter(self._watched.values()))) in self._uncounted:
                self._count(oldest)
            self.settled(list(oldest.receipts))
        group = _Group(dict.fromkeys(receipts), self._loop.time() + visibility_s)
        self._watched.update(dict.fromkeys(receipts, group))
        return group

    def _count(self, group: _Group) -> None:
        del self._uncounted[group]
        self.queue.send(LEASE_ACTION_COUNT, group.receipts, group.until_s - self._loop.time())
        self._wait_for_expiry(group)

    def _wait_for_expiry(self, group: _Group) -> None:
        if group.timer is not None:
            group.timer.cancel()
        if group.receipts:
            group.timer = self._loop.call_later((group.until_s - self._loop.time()) * LATE_FACTOR, self._expire, group)

    def _expire(self, group: _Group) -> None:
        self._on_expired(len(group.receipts))
        if any(receipt.is_last for receipt in group.receipts):
            self.queue.sweep()
        self.settled(list(group.receipts))
