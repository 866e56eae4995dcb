"""Holds the acknowledgements of a stream's shard that must not cover earlier, unfinished messages.

The broker stores only a floor. A held acknowledgement raises it once every earlier message that the application has
received is acknowledged. Filters, compaction and aborted transactions leave gaps in the offsets, and nobody
acknowledges those, so deliveries with gaps are recorded.

Pure: this module does no I/O.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from heapq import heappop, heappush

from magnetar.client._core.completion import Completion

HELD_MAX = 1_000_000
"""The limit on held acknowledgements, and on the recorded offsets of deliveries with gaps."""


class HeldAcks:
    """The held acknowledgements of one shard.

    Attributes:
        _held: A heap of the first offset and the end of each acknowledgement.
        _sparse: The deliveries with gaps, in order: the end of the previous delivery, and the offsets.
    """

    __slots__ = ("_completions", "_held", "_sparse", "_sparse_offsets")

    def __init__(self) -> None:
        self._held: list[tuple[int, int]] = []
        self._completions: dict[tuple[int, int], Completion] = {}
        self._sparse: deque[tuple[int, Sequence[int]]] = deque()
        self._sparse_offsets = 0

    def __len__(self) -> int:
        return len(self._held)

    def received(self, after: int, offsets: Sequence[int], floor: int) -> None:
        """Records that these are the only messages from `after` on. Everything below `floor` is acknowledged."""
        if offsets[-1] - min(after, offsets[0]) < len(offsets):
            return
        self._forget_below(floor)
        if self._sparse_offsets < HELD_MAX and not (self._sparse and self._sparse[-1][1][-1] >= offsets[-1]):
            self._sparse.append((min(after, offsets[0]), offsets))
            self._sparse_offsets += len(offsets)

    def next_message(self, start: int) -> int:
        """Returns the first offset from `start` on that is not known to lie in a gap."""
        for after, offsets in self._sparse:
            if start <= offsets[-1]:
                return offsets[bisect_left(offsets, start)] if after <= start else start
        return start

    def add(self, first: int, end: int) -> Completion:
        """Holds the acknowledgement of the messages from `first` up to `end`."""
        if (completion := self._completions.get((first, end))) is None:
            completion = self._completions[first, end] = Completion()
            heappush(self._held, (first, end))
        return completion

    def take_ready(self, floor: int) -> tuple[int, list[Completion]]:
        """Removes the acknowledgements that follow `floor` without an unfinished message. Returns the new floor too."""
        ready = []
        self._forget_below(floor)
        while self._held and self._held[0][0] <= self.next_message(floor):
            ready.append(self._completions.pop(taken := heappop(self._held)))
            floor = max(floor, taken[1])
            self._forget_below(floor)
        return floor, ready

    def take_all(self) -> list[Completion]:
        """Removes all acknowledgements, and forgets the gaps."""
        taken = list(self._completions.values())
        self._held, self._completions, self._sparse, self._sparse_offsets = [], {}, deque(), 0
        return taken

    def _forget_below(self, floor: int) -> None:
        while self._sparse and self._sparse[0][1][-1] < floor:
            self._sparse_offsets -= len(self._sparse.popleft()[1])
