"""Extents, which count the garbage of their files, and the choice of the extents to rewrite.

Each generation begins as an extent, with one table and at most one blob file. A rewrite turns neighbouring extents into
one extent without garbage. An extent is rewritten for one of these reasons:

1. It is almost entirely garbage, so the rewrite costs next to nothing.
2. The store has too much garbage. The extents with the largest share of garbage go first.
3. Its garbage is too old.
4. It and its neighbours are tiny, or the store has too many files.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

from magnetar.bookie.storage.entry_store import RewriteGoal
from magnetar.bookie.storage.generations.runs import family_of

ALMOST_EMPTY = 0.9
"""An extent with this share of garbage is always rewritten.

With a lower share, an extent whose ledgers expire one after the other would be rewritten several times on the way.
"""
EXTENTS_MAX = 1 << 14
"""A store with more extents merges its smallest ones, because each flush copies RocksDB's list of all files."""
MERGE_FACTOR = 8
"""A merge makes an extent up to this many times as large as the average, so that few bytes are merged twice."""
MERGED_BYTES_MAX = 1 << 30
TINY_SHARE = 8
"""An extent is tiny if it is smaller than a full generation divided by this number."""
TINY_EXTENTS_MIN = 8
"""This many tiny neighbours are merged. Quiet bookies get tiny extents, because a deletion can end a generation."""
STEP_BYTES_MAX = 256 << 20
"""Neighbours with garbage are rewritten in one step while their total size is below this limit."""
PLANNED_EXTENTS_MAX = 256
EXTENTS_ADDED_MAX = 2
"""A plan can end a generation in each family. Merges must remove more extents than that, or they would never end."""


class Extent(NamedTuple):
    """The generations first..last (inclusive) of one column family.

    Attributes:
        size_bytes: The size of its entries, including the garbage.
        garbage_since_us: When its oldest garbage arose, or 0 if it has none.
    """

    first: int
    last: int
    size_bytes: int
    garbage_bytes: int = 0
    garbage_since_us: int = 0

    @property
    def live_bytes(self) -> int:
        return self.size_bytes - self.garbage_bytes


Step = Sequence[Extent]
"""Neighbouring extents that are rewritten together."""


class Extents:
    """All extents of a store, sorted by generation."""

    def __init__(self, extents: Iterable[Extent] = ()) -> None:
        self.sorted = sorted(extents)
        self.garbage_bytes = sum(extent.garbage_bytes for extent in self.sorted)

    def containing(self, generation: int) -> Extent:
        extent = self.sorted[bisect_right(self.sorted, generation, key=itemgetter(0)) - 1]
        assert extent.first <= generation <= extent.last, "every indexed generation is in an extent"
        return extent

    def between(self, first: int, last: int) -> list[Extent]:
        """Returns the extents that begin in first..last."""
        extents, key = self.sorted, itemgetter(0)
        return extents[bisect_left(extents, first, key=key) : bisect_right(extents, last, key=key)]

    def set(self, first: int, extent: Extent | None) -> None:
        """Adds, replaces or removes the extent that begins with the generation `first`."""
        at = bisect_left(self.sorted, first, key=itemgetter(0))
        former = self.between(first, first)
        self.sorted[at : at + len(former)] = [extent] if extent else []
        self.garbage_bytes += (extent.garbage_bytes if extent else 0) - sum(one.garbage_bytes for one in former)


def plan(
    extents: Sequence[Extent], goal: RewriteGoal, generation_bytes: int, is_stuck: Callable[[Extent], bool]
) -> list[Step]:
    """Returns the next steps towards the goal. No step has more live data than fits into the goal's room.

    The steps of each column family are together, because changing between the families ends a generation.
    """
    size_bytes = sum(extent.size_bytes for extent in extents)
    average_bytes = size_bytes // max(1, len(extents))
    chosen = _with_garbage(extents, goal, is_stuck)
    live_bytes_max = min(goal.room_bytes, max(generation_bytes, average_bytes))
    steps = sorted(_neighbours(extents, chosen.__contains__, live_bytes_max, STEP_BYTES_MAX), key=_live_share)
    steps += _merges(extents, lambda one: one in chosen or is_stuck(one), goal, generation_bytes, average_bytes)
    return sorted(steps, key=lambda step: family_of(step[0].first) != family_of(steps[0][0].first))


def _with_garbage(extents: Sequence[Extent], goal: RewriteGoal, is_stuck: Callable[[Extent], bool]) -> set[Extent]:
    candidates = [one for one in extents if one.garbage_bytes and not is_stuck(one)]
    allowed_bytes = goal.garbage_share * sum(one.live_bytes for one in extents)
    excess_bytes = sum(one.garbage_bytes for one in candidates) - allowed_bytes
    chosen: set[Extent] = set()
    for extent in sorted(candidates, key=lambda one: one.live_bytes / one.size_bytes):
        is_cheap = extent.garbage_bytes >= ALMOST_EMPTY * extent.size_bytes
        is_due = excess_bytes > 0 or is_cheap or extent.garbage_since_us <= goal.deleted_until_us
        if is_due and extent.live_bytes <= goal.room_bytes and len(chosen) < PLANNED_EXTENTS_MAX:
            chosen.add(extent)
            excess_bytes -= extent.garbage_bytes
    return chosen


def _merges(
    extents: Sequence[Extent],
    is_excluded: Callable[[Extent], bool],
    goal: RewriteGoal,
    generation_bytes: int,
    average_bytes: int,
) -> list[Step]:
    """Returns merges of tiny extents, or those of the smallest extents while there are too many."""
    if len(extents) > EXTENTS_MAX:
        small_bytes, count_min = 2 * average_bytes, 2
        merged_bytes = min(MERGE_FACTOR * average_bytes, MERGED_BYTES_MAX)
    else:
        small_bytes, count_min, merged_bytes = generation_bytes // TINY_SHARE, TINY_EXTENTS_MIN, generation_bytes

    def is_small(extent: Extent) -> bool:
        return extent.size_bytes <= small_bytes and not is_excluded(extent)

    steps = _neighbours(extents, is_small, min(goal.room_bytes, merged_bytes), merged_bytes)
    merges: list[Step] = []
    fewer = 0
    for step in sorted((step for step in steps if len(step) >= count_min), key=_average_bytes):
        if fewer < PLANNED_EXTENTS_MAX:
            merges.append(step)
            fewer += len(step) - 1
    return merges if fewer > EXTENTS_ADDED_MAX else []


def _neighbours(
    extents: Sequence[Extent], is_wanted: Callable[[Extent], bool], live_bytes_max: int, size_bytes_max: int
) -> Iterator[Step]:
    """Groups the wanted extents into steps. Only a step with a single extent can exceed the limits."""
    step: list[Extent] = []
    live_bytes = size_bytes = 0
    for extent in extents:
        wanted = is_wanted(extent)
        if step and not (
            wanted
            and family_of(extent.first) == family_of(step[0].first)
            and live_bytes + extent.live_bytes <= live_bytes_max
            and size_bytes + extent.size_bytes <= size_bytes_max
        ):
            yield step
            step, live_bytes, size_bytes = [], 0, 0
        if wanted:
            step.append(extent)
            live_bytes += extent.live_bytes
            size_bytes += extent.size_bytes
    if step:
        yield step


def _live_share(step: Step) -> float:
    return sum(extent.live_bytes for extent in step) / sum(extent.size_bytes for extent in step)


def _average_bytes(step: Step) -> float:
    return sum(extent.size_bytes for extent in step) / len(step)
