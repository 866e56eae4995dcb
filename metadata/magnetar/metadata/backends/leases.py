"""Tracks the leases of the SQLite engine and decides when they expire.

A lease whose holder is in this process is *held*: it lives until it is revoked or the store closes. It needs no
deadline, because the holder and the store can only crash or be suspended together. A lease whose holder is in another
process has a deadline that only `keep_alive` extends. The engine checks for expired leases every TICK_S. If a check is
more than LATE_S late, this process was suspended. Holders could not renew their leases during that time, so every lease
is reset to its full TTL.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from magnetar.metadata.store import LeaseExpired

TICK_S = 0.1
LATE_S = 1.0
TTL_S_MIN = 0.5
TTL_S_MAX = 24 * 3600.0


def check_ttl(ttl_s: float) -> None:
    if not TTL_S_MIN <= ttl_s <= TTL_S_MAX:
        raise ValueError(
            f"the time to live of a lease is out of range: ttl_s=`{ttl_s}` min=`{TTL_S_MIN}` max=`{TTL_S_MAX}`"
        )


class HeldLease:
    """A `store.Lease` held in this process. It is always marked as lost before its keys are deleted."""

    def __init__(self, lease_id: int, ttl_s: float, revoke: Callable[[int], Awaitable[None]]) -> None:
        self._lease_id = lease_id
        self._ttl_s = ttl_s
        self._revoke = revoke
        self._lost = asyncio.Event()

    @property
    def lease_id(self) -> int:
        return self._lease_id

    @property
    def ttl_s(self) -> float:
        return self._ttl_s

    @property
    def lost(self) -> bool:
        return self._lost.is_set()

    async def wait_lost(self) -> None:
        await self._lost.wait()

    async def revoke(self) -> None:
        await self._revoke(self._lease_id)

    def become_lost(self) -> None:
        self._lost.set()


@dataclass(slots=True)
class _Entry:
    ttl_s: float
    deadline: float
    held: HeldLease | None


class LeaseTable:
    """The live leases and their deadlines."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}
        self._ticked_at: float | None = None

    def add(self, lease_id: int, ttl_s: float, now: float, held: HeldLease | None = None) -> None:
        if self._ticked_at is None:
            self._ticked_at = now
        deadline = math.inf if held is not None else now + ttl_s
        self._entries[lease_id] = _Entry(ttl_s, deadline, held)

    def remove(self, lease_id: int) -> None:
        """Marks the lease as lost. The engine has to delete its keys."""
        entry = self._entries.pop(lease_id, None)
        if entry is not None and entry.held is not None:
            entry.held.become_lost()

    def close(self) -> None:
        for lease_id in list(self._entries):
            self.remove(lease_id)

    def keep_alive(self, lease_id: int, now: float) -> float:
        """Extends the lease and returns its time to live. Raises LeaseExpired."""
        entry = self._entries.get(lease_id)
        if entry is None:
            raise LeaseExpired(f"no such lease: lease=`{lease_id:x}`")
        if entry.held is None:
            entry.deadline = now + entry.ttl_s
        return entry.ttl_s

    def remaining_s(self, lease_id: int, now: float) -> float | None:
        """Returns the remaining TTL of the lease, or None if there is no such lease."""
        entry = self._entries.get(lease_id)
        return None if entry is None else min(entry.ttl_s, max(0.0, entry.deadline - now))

    def ttl_s(self, lease_id: int) -> float:
        """Returns the TTL of an existing lease."""
        return self._entries[lease_id].ttl_s

    def by_deadline(self) -> list[int]:
        return sorted(self._entries, key=lambda lease_id: (self._entries[lease_id].deadline, lease_id))

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._entries

    def tick(self, now: float) -> list[int]:
        """Returns the expired leases, ordered by deadline."""
        late = self._ticked_at is not None and now - self._ticked_at > TICK_S + LATE_S
        self._ticked_at = now
        if late:
            for entry in self._entries.values():
                entry.deadline = max(entry.deadline, now + entry.ttl_s)
        ended = [(entry.deadline, lease_id) for lease_id, entry in self._entries.items() if entry.deadline <= now]
        return [lease_id for _, lease_id in sorted(ended)]
