"""A queue that gives each busy sender an equal share of bytes, and serves quiet senders first.

This is self-clocked fair queueing. Each item gets a *place*, and the lowest place is served first.

1. The place of an item is its cost, plus the higher of its sender's previous place and the highest place served.
2. A sender is *quiet* if its earlier items are paid off, apart from QUIET_BYTES. It pays QUIET_BYTES a second while it
   has no item waiting. Its place is counted from CREDIT_BYTES before the highest place served, so it goes ahead of all
   busy senders, however many they are. A new sender is quiet, and among quiet senders the smallest item goes first.
3. After OVERTAKING_BYTES of quiet senders in a row, the oldest item is served, so that no item waits forever.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple
from weakref import WeakKeyDictionary

CREDIT_BYTES = 1 << 20
QUIET_BYTES = 32 << 10
OVERTAKING_BYTES = 4 << 20
ITEM_COST_BYTES = 4 << 10
"""Added to the size of each item, because many small items cost more than one large item."""


@dataclass(slots=True)
class _Account:
    place: int = 0
    owed_bytes: float = 0.0
    paid_at: float = 0.0
    waiting: int = 0

    def owes(self, now: float) -> float:
        return self.owed_bytes if self.waiting else max(0.0, self.owed_bytes - QUIET_BYTES * (now - self.paid_at))


class _Ticket(NamedTuple):
    place: int
    arrival: int
    cost_bytes: int
    account: _Account


class FairQueue[ItemT]:
    """Iterates over its items in the order in which they are to be served. It keeps no sender alive."""

    def __init__(self) -> None:
        self._order: list[tuple[int, int, ItemT]] = []
        self._tickets: dict[ItemT, _Ticket] = {}
        self._accounts: WeakKeyDictionary[object, _Account] = WeakKeyDictionary()
        self._served = self._overtaking_bytes = 0
        self._arrivals = count()

    def __len__(self) -> int:
        return len(self._order)

    def __iter__(self) -> Iterator[ItemT]:
        if self._overtaking_bytes > OVERTAKING_BYTES:
            return iter(self._tickets)
        return (item for _, _, item in self._order)

    def __contains__(self, item: ItemT) -> bool:
        return item in self._tickets

    def would_lead(self, sender: object, size_bytes: int, now: float) -> bool:
        """Returns whether such an item would get a lower place than all that wait."""
        account = self._accounts.get(sender) or _Account()
        return not self._order or self._place(account, size_bytes, now) < self._order[0][0]

    def charge(self, sender: object, size_bytes: int, now: float) -> None:
        """Counts an item that does not wait towards its sender's share."""
        if (account := self._accounts.get(sender)) is None:
            account = self._accounts[sender] = _Account()
        account.place = self._place(account, size_bytes, now)
        account.owed_bytes, account.paid_at = account.owes(now) + size_bytes, now

    def add(self, item: ItemT, sender: object, size_bytes: int, now: float) -> None:
        self.charge(sender, size_bytes, now)
        account, arrival = self._accounts[sender], next(self._arrivals)
        account.waiting += 1
        self._tickets[item] = _Ticket(account.place, arrival, size_bytes + ITEM_COST_BYTES, account)
        insort(self._order, (account.place, arrival, item))

    def serve(self, item: ItemT, now: float) -> None:
        """Removes an item whose turn has come."""
        ticket = self._tickets[item]
        if self._overtaking_bytes > OVERTAKING_BYTES:
            self._overtaking_bytes = 0
        elif ticket.place < self._served:
            self._overtaking_bytes += ticket.cost_bytes
        else:
            self._served, self._overtaking_bytes = ticket.place, 0
        ticket.account.paid_at = now
        self.discard(item)

    def discard(self, item: ItemT) -> None:
        if (ticket := self._tickets.pop(item, None)) is not None:
            ticket.account.waiting -= 1
            del self._order[bisect_left(self._order, (ticket.place, ticket.arrival))]

    def _place(self, account: _Account, size_bytes: int, now: float) -> int:
        is_quiet = account.owes(now) <= QUIET_BYTES
        start = self._served - CREDIT_BYTES if is_quiet else max(account.place, self._served)
        return start + size_bytes + ITEM_COST_BYTES
