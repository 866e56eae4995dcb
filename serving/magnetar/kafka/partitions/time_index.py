"""Remembers the largest timestamp in each range of a shard that a search by time has read.

Stored messages never change, so later searches skip every range whose largest timestamp is too small.

Pure: this module does no I/O.
"""

from bisect import bisect_right
from operator import attrgetter
from typing import NamedTuple

SPANS_MAX = 1_024
"""The maximum number of ranges per shard. Beyond it, neighbouring ranges are merged."""

_BEGIN = attrgetter("begin")


class TimeSpan(NamedTuple):
    """The offsets from `begin` up to `end`, and an upper bound for their timestamps in milliseconds."""

    begin: int
    end: int
    max_timestamp: int


class TimeIndex:
    """The known ranges of one shard, which are sorted and do not overlap."""

    def __init__(self) -> None:
        self._spans: list[TimeSpan] = []

    def __len__(self) -> int:
        return len(self._spans)

    def skip(self, offset: int, timestamp: int) -> int:
        """Returns the first offset at or after `offset` whose message may have this timestamp or a later one."""
        for span in self._spans[max(bisect_right(self._spans, offset, key=_BEGIN) - 1, 0) :]:
            if span.end <= offset:
                continue
            if span.begin > offset or span.max_timestamp >= timestamp:
                break
            offset = span.end
        return offset

    def add(self, span: TimeSpan) -> None:
        """Records the parts of a range that are not known yet."""
        spans, begin = self._spans, span.begin
        while begin < span.end:
            place = bisect_right(spans, begin, key=_BEGIN)
            if place and spans[place - 1].end > begin:
                begin = spans[place - 1].end
                continue
            end = min(span.end, spans[place].begin) if place < len(spans) else span.end
            spans.insert(place, TimeSpan(begin, end, span.max_timestamp))
        while len(spans) > SPANS_MAX:
            self._shrink()

    def _shrink(self) -> None:
        """Merges the two adjacent ranges with the fewest messages, or forgets the first range if none are adjacent."""
        spans = self._spans
        pairs = [
            (spans[place + 1].end - spans[place].begin, place)
            for place in range(len(spans) - 1)
            if spans[place].end == spans[place + 1].begin
        ]
        if not pairs:
            del spans[0]
            return
        place = min(pairs)[1]
        first, second = spans[place : place + 2]
        spans[place : place + 2] = [TimeSpan(first.begin, second.end, max(first.max_timestamp, second.max_timestamp))]
