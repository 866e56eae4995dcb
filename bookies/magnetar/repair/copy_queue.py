"""The copies that a bookie has to make: which one is next, and when a pause of another one ends. Pure.

A bookie that returns may lack entries of every ledger that was open, and it looks for the next copy at each change of
any. So no call goes through all copies.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush

from magnetar.metadata.model.records import CopyReason

RETRY_FIRST_S = 0.5
RETRY_MAX_S = 30.0

URGENCY = (
    CopyReason.LOST,
    CopyReason.UNREPLICATED,
    CopyReason.SCRUB,
    CopyReason.DRAINING,
    CopyReason.REBALANCE,
)
"""The order in which waiting tasks are started."""

Key = tuple[int, str]
"""(ledger, replica slot)"""


@dataclass(slots=True)
class _Pause:
    """It is kept until the ledger's tasks change: a copy that fails again pauses for longer."""

    until: float
    next_s: float


class CopyQueue:
    """Copies that are being made stay in it, until their tasks end.

    _ready   by urgency; who comes first is first
    _pauses  by ledger
    _ends    (time, key) of each pause, in a heap; also of pauses that are over
    """

    def __init__(self) -> None:
        self._urgency: dict[Key, int] = {}
        self._ready: tuple[OrderedDict[Key, None], ...] = tuple(OrderedDict() for _ in URGENCY)
        self._pauses: dict[int, dict[Key, _Pause]] = {}
        self._ends: list[tuple[float, Key]] = []

    def __iter__(self) -> Iterator[Key]:
        return iter(self._urgency)

    def put(self, key: Key, reason: CopyReason) -> None:
        """Adds a copy, or one whose task has changed, without a pause."""
        self.remove(key)
        urgency = self._urgency[key] = URGENCY.index(reason)
        self._ready[urgency][key] = None

    def remove(self, key: Key) -> None:
        urgency = self._urgency.pop(key, None)
        if urgency is not None:
            self._ready[urgency].pop(key, None)
            self._forget_pause(key)

    def pause(self, key: Key, until: float) -> None:
        self._set_pause(key, _Pause(until, RETRY_FIRST_S))

    def retry_later(self, key: Key, now: float, share: float) -> None:
        """`share`: of the pause, which doubles each time. A copy whose task has ended is not tried again."""
        if key in self._urgency:
            pause = self._pauses.get(key[0], {}).get(key)
            pause_s = RETRY_FIRST_S if pause is None else pause.next_s
            self._set_pause(key, _Pause(now + pause_s * share, min(RETRY_MAX_S, pause_s * 2)))

    def resume(self, ledger_id: int) -> None:
        """Ends the pauses of all copies of the ledger."""
        for key in self._pauses.pop(ledger_id, ()):
            self._ready[self._urgency[key]][key] = None

    def next(self, now: float, busy: Collection[int]) -> Key | None:
        """The most urgent copy that does not pause, of none of the `busy` ledgers."""
        while self._ends and self._ends[0][0] <= now:
            until, key = heappop(self._ends)
            if self._is_pausing(key, until):
                self._ready[self._urgency[key]][key] = None
        return next((key for ready in self._ready for key in ready if key[0] not in busy), None)

    def next_end(self) -> float | None:
        """When the next pause ends that did not end before the last call of `next`."""
        while self._ends and not self._is_pausing(self._ends[0][1], self._ends[0][0]):
            heappop(self._ends)
        return self._ends[0][0] if self._ends else None

    def _set_pause(self, key: Key, pause: _Pause) -> None:
        self._ready[self._urgency[key]].pop(key, None)
        self._pauses.setdefault(key[0], {})[key] = pause
        heappush(self._ends, (pause.until, key))

    def _is_pausing(self, key: Key, until: float) -> bool:
        pause = self._pauses.get(key[0], {}).get(key)
        return pause is not None and pause.until == until

    def _forget_pause(self, key: Key) -> None:
        pauses = self._pauses.get(key[0], {})
        if pauses.pop(key, None) is not None and not pauses:
            del self._pauses[key[0]]
