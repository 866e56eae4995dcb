"""A sparse index of the entries seen in a segment, which narrows the search for an offset or a time.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from dataclasses import dataclass

POINTS_MAX = 1024
RECENT_MAX = 64


@dataclass(frozen=True, slots=True)
class Bracket:
    """The range low..high-1 that contains the wanted entry id. If `found` is true, the id is `low`."""

    low: int
    high: int

    @property
    def found(self) -> bool:
        return self.high - self.low == 1


class EntryIndex:
    """A bounded list of index points (entry id, first offset, publish time), ascending in all three values.

    When there are too many points, every second point is dropped and later points are spaced further apart. The index
    also remembers exactly where the most recent sequential reads will continue.
    """

    def __init__(self, first_offset: int) -> None:
        self._ids: list[int] = [0]
        self._offsets: list[int] = [first_offset]
        self._times: list[int] = [0]
        self._spacing = 1
        self._recent: OrderedDict[int, int] = OrderedDict()

    def add(self, entry_id: int, first_offset: int, publish_time_us: int) -> None:
        if entry_id % self._spacing:
            return
        at = bisect_left(self._ids, entry_id)
        if at < len(self._ids) and self._ids[at] == entry_id:
            self._times[at] = publish_time_us
            return
        self._ids.insert(at, entry_id)
        self._offsets.insert(at, first_offset)
        self._times.insert(at, publish_time_us)
        if len(self._ids) > POINTS_MAX:
            self._thin()

    def expect_read(self, entry_id: int, offset: int) -> None:
        """Records that a sequential reader will next ask for `offset`, at which the entry `entry_id` begins."""
        self._recent[offset] = entry_id
        self._recent.move_to_end(offset)
        if len(self._recent) > RECENT_MAX:
            self._recent.popitem(last=False)

    def with_offset(self, offset: int, end_entry: int) -> Bracket:
        """Returns the range that contains the last entry that begins at or before the offset.

        Only ids below `end_entry` are considered.
        """
        known = self._recent.get(offset)
        if known is not None and known < end_entry:
            return Bracket(known, known + 1)
        at = bisect_right(self._offsets, offset)
        low = self._ids[at - 1]
        if self._offsets[at - 1] == offset:
            return Bracket(low, low + 1)
        high = self._ids[at] if at < len(self._ids) else end_entry
        return Bracket(low, min([high, *(one for first, one in self._recent.items() if first > offset and one > low)]))

    def since(self, time_us: int, end_entry: int) -> Bracket:
        """Returns the range that contains the first entry published at or after the time.

        The id `end_entry` means that there is no such entry.
        """
        at = bisect_left(self._times, time_us)
        low = self._ids[at - 1] if at else 0
        return Bracket(low, (self._ids[at] if at < len(self._ids) else end_entry) + 1)

    def time_before(self, offset: int) -> int:
        """Returns the publish time of the last indexed entry that begins at or before the offset, or 0 if unknown."""
        return self._times[max(0, bisect_right(self._offsets, offset) - 1)]

    def _thin(self) -> None:
        self._spacing *= 2
        kept = [at for at, entry_id in enumerate(self._ids) if entry_id % self._spacing == 0]
        self._ids = [self._ids[at] for at in kept]
        self._offsets = [self._offsets[at] for at in kept]
        self._times = [self._times[at] for at in kept]
