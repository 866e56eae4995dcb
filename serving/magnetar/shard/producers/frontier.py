"""Deduplication of replicated batches: decides which batches from another cluster are new.

For each origin (see `wire/replicated.py`), a shard keeps a *frontier*, which maps each slot to the end position of the
last batch that covered the slot. The sender sends a slot's messages in the order of their positions, so every message
below the frontier has been stored, whichever shards sent and stored it.

1. A batch is new if it begins at or above the frontier in all of its slots, and is a duplicate if it ends at or below
   the frontier in all of them. Otherwise a part of it is stored, and the sender has to divide it.
2. Frontiers are stored in the snapshots of the producer table, and are rebuilt from the batches stored since.
3. A shard that was created by a split or merge inherits each slot's position from the parent that had the slot.
4. A frontier never expires, because the link to the peer may be down for any length of time.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import NamedTuple

from magnetar.wire.replicated import Source
from magnetar.wire.slots import SLOTS


class Step(NamedTuple):
    """A range of slots in which all positions below `end` are stored."""

    first_slot: int
    last_slot: int
    end: int


class Novelty(Enum):
    NEW = "new"
    DUPLICATE = "duplicate"
    PARTLY_STORED = "partly stored"


class Frontier:
    """The end position of each slot for one origin. A slot for which nothing is stored has the position 0."""

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts = [0]
        self._ends = [0]

    def steps(self, first_slot: int = 0, last_slot: int = SLOTS - 1) -> list[Step]:
        """Returns the steps that cover exactly these slots, in slot order. Adjacent steps have different ends."""
        starts = self._starts
        low, high = bisect_right(starts, first_slot) - 1, bisect_right(starts, last_slot)
        firsts = [first_slot, *starts[low + 1 : high]]
        lasts = [*(start - 1 for start in firsts[1:]), last_slot]
        return list(map(Step, firsts, lasts, self._ends[low:high]))

    def novelty(self, source: Source) -> Novelty:
        starts = self._starts
        ends = self._ends[bisect_right(starts, source.first_slot) - 1 : bisect_right(starts, source.last_slot)]
        if max(ends) <= source.first_position:
            return Novelty.NEW
        return Novelty.DUPLICATE if min(ends) >= source.end_position else Novelty.PARTLY_STORED

    def advance(self, first_slot: int, last_slot: int, end: int) -> None:
        """Raises the position of these slots to `end`. Slots with a higher position keep it."""
        starts, ends = self._starts, self._ends
        low, high = self._step_at(first_slot), self._step_at(last_slot + 1)
        ends[low:high] = [max(known, end) for known in ends[low:high]]
        for at in range(min(high, len(starts) - 1), max(low, 1) - 1, -1):
            if ends[at] == ends[at - 1]:
                del starts[at], ends[at]

    def _step_at(self, slot: int) -> int:
        """Returns the index of the step that begins at the slot, after dividing a step if necessary."""
        at = bisect_left(self._starts, slot)
        if slot < SLOTS and (at == len(self._starts) or self._starts[at] != slot):
            self._starts.insert(at, slot)
            self._ends.insert(at, self._ends[at - 1])
        return at

    def copy(self) -> Frontier:
        copied = Frontier()
        copied._starts, copied._ends = self._starts[:], self._ends[:]
        return copied


class OriginStep(NamedTuple):
    """A step of one origin's frontier."""

    origin: bytes
    step: Step


class Frontiers:
    """The frontier of each origin in one shard."""

    def __init__(self, steps: Iterable[OriginStep] = ()) -> None:
        self._frontiers: dict[bytes, Frontier] = {}
        self.restore(steps)

    def of(self, origin: bytes) -> Frontier:
        frontier = self._frontiers.get(origin)
        if frontier is None:
            frontier = self._frontiers[origin] = Frontier()
        return frontier

    def copy(self) -> Frontiers:
        copied = Frontiers()
        copied._frontiers = {origin: frontier.copy() for origin, frontier in self._frontiers.items()}
        return copied

    def restore(self, steps: Iterable[OriginStep]) -> None:
        for origin, step in steps:
            self.of(origin).advance(*step)

    def add(self, source: Source) -> None:
        """Records that the shard has a batch from this source."""
        self.of(source.origin).advance(source.first_slot, source.last_slot, source.end_position)

    def steps(self) -> tuple[OriginStep, ...]:
        """Returns all steps in which something is stored."""
        frontiers = self._frontiers.items()
        return tuple(OriginStep(origin, step) for origin, one in frontiers for step in one.steps() if step.end)


def steps_within(steps: Iterable[OriginStep], first_slot: int, last_slot: int) -> Iterator[OriginStep]:
    """Yields the parts of the parents' steps that a child with these slots inherits."""
    for origin, step in steps:
        first, last = max(step.first_slot, first_slot), min(step.last_slot, last_slot)
        if first <= last:
            yield OriginStep(origin, Step(first, last, step.end))
