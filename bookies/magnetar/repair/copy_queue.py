"""The queue of copies that a bookie has to make. It tracks which copy is next and when paused copies can resume.

The queue can be long, because a returning bookie may lack entries of every ledger that was open. It is also queried
often, whenever any task changes. No method therefore iterates over all copies.

Pure: this module does no I/O.
"""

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
"""Identifies a copy by its ledger id and replica slot."""


@dataclass(slots=True)
class _Pause:
    """The backoff state of a copy. It is kept until the ledger's tasks change, so repeated failures pause longer."""

    until: float
    next_s: float


class CopyQueue:
    """A priority queue of copies. A running copy stays in the queue until its task is removed.

    Attributes:
        _ready: The copies that are not paused, in one FIFO queue per urgency.
        _pauses: The pauses, by ledger.
        _ends: A heap of (end time, key) for each pause. It may contain pauses that are already over.
    """

    def __init__(self) -> None:
        self._urgency: dict[Key, int] = {}
        self._ready: tuple[OrderedDict[Key, None], ...] = tuple(OrderedDict() for _ in URGENCY)
        self._pauses: dict[int, dict[Key, _Pause]] = {}
        self._ends: list[tuple[float, Key]] = []

    def __iter__(self) -> Iterator[Key]:
        return iter(self._urgency)

    def put(self, key: Key, reason: CopyReason) -> None:
        """Adds a copy, or re-adds a copy whose task has changed, without a pause."""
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
        """Pauses a copy for the fraction `share` of its backoff delay, which doubles each time.

        A copy whose task has been removed is not retried.
        """
        if key in self._urgency:
            pause = self._pauses.get(key[0], {}).get(key)
            pause_s = RETRY_FIRST_S if pause is None else pause.next_s
            self._set_pause(key, _Pause(now + pause_s * share, min(RETRY_MAX_S, pause_s * 2)))

    def resume(self, ledger_id: int) -> None:
        """Ends the pauses of all copies of the ledger."""
        for key in self._pauses.pop(ledger_id, ()):
            self._ready[self._urgency[key]][key] = None

    def next(self, now: float, busy: Collection[int]) -> Key | None:
        """Returns the most urgent copy that is not paused and whose ledger is not in `busy`."""
        while self._ends and self._ends[0][0] <= now:
            until, key = heappop(self._ends)
            if self._is_pausing(key, until):
                self._ready[self._urgency[key]][key] = None
        return next((key for ready in self._ready for key in ready if key[0] not in busy), None)

    def next_end(self) -> float | None:
        """Returns the earliest end time of the pauses that were still active at the last call of `next`."""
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
