"""Reports, which tell the peer cluster which messages a replicated subscription has acknowledged.

The two clusters store a message at different offsets, so a report names a message by its *origin* (the topic in which
it was first published), its slot and its *position* (its offset at the origin). The offsets of a slot only grow through
every split and merge, so these three values identify a message in any layout.

1. Each replicated subscription has a *shadow*: a hidden cursor with the acknowledgements that the peer has confirmed.
   A report contains what the subscription has acknowledged and its shadow has not.
2. A report names only messages that the link has passed. The peer could not acknowledge a message that it lacks.
3. Messages that were deleted before they were reported cannot be listed. A *bound* covers them: it
   says that every message of an origin and a range of slots is acknowledged below some position.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.managed_log.cursors.cursor import Cursor

MESSAGES_PER_REPORT = 1 << 18
"""The maximum number of listed messages. Even if no two of them are adjacent, the report has about 1 MiB at most."""

_END = (1 << 64) - 1


class OriginRange(NamedTuple):
    """The messages of one origin that were stored together for a range of slots. Their positions ascend in the log."""

    origin: bytes
    first_slot: int
    last_slot: int

    def overlaps(self, other: OriginRange) -> bool:
        is_apart = self.last_slot < other.first_slot or other.last_slot < self.first_slot
        return self.origin == other.origin and not is_apart

    def contains(self, other: OriginRange) -> bool:
        return self.overlaps(other) and self.first_slot <= other.first_slot and other.last_slot <= self.last_slot


class Report(NamedTuple):
    """Acknowledged messages.

    Attributes:
        positions: The positions of acknowledged messages in each origin range.
        bounds: For each origin range, the position below which all messages are acknowledged.
    """

    positions: Mapping[OriginRange, BitMap64]
    bounds: Mapping[OriginRange, int]

    def in_slots(self, first_slot: int, last_slot: int) -> Report:
        """Returns the part of the report that concerns a shard with these slots."""

        def concerns(origin_range: OriginRange) -> bool:
            return origin_range.first_slot <= last_slot and first_slot <= origin_range.last_slot

        return Report(
            {
                origin_range: positions
                for origin_range, positions in self.positions.items()
                if concerns(origin_range) and positions
            },
            {origin_range: bound for origin_range, bound in self.bounds.items() if concerns(origin_range) and bound},
        )

    @property
    def is_empty(self) -> bool:
        return not self.positions and not self.bounds


def unreported(cursor: Cursor, shadow: Cursor, link_floor: int) -> BitMap64:
    """Returns the offsets below the link's floor that the subscription has acknowledged and its shadow has not."""
    offsets = (span(shadow.floor, min(cursor.floor, link_floor)) | cursor.acked) - shadow.acked
    offsets.remove_range(0, shadow.floor)
    offsets.remove_range(link_floor, _END)
    return offsets


def unacknowledged(cursor: Cursor, offsets: BitMap64) -> BitMap64:
    """Returns those of the offsets that the cursor has not acknowledged."""
    missing = offsets - cursor.acked
    missing.remove_range(0, cursor.floor)
    return missing


def take_first(offsets: BitMap64) -> BitMap64:
    """Removes and returns the lowest offsets, as many as fit into one report. There must be at least one offset."""
    end = offsets[min(len(offsets), MESSAGES_PER_REPORT) - 1] + 1
    first = offsets.copy()
    first.remove_range(end, _END)
    offsets.remove_range(0, end)
    return first


def unreported_count(cursor: Cursor, shadow: Cursor) -> int:
    """Returns the number of messages that the subscription has acknowledged and the peer has not confirmed."""
    return shadow.backlog(cursor.floor) + (cursor.acked - shadow.acked).range_cardinality(shadow.floor, _END)


def foreign_bounds(received: Mapping[OriginRange, int], upcoming: Mapping[OriginRange, int]) -> dict[OriginRange, int]:
    """Returns the bounds for messages from other origins, if everything below some offset is acknowledged.

    Args:
        received: For each range, the position below which this shard and its ancestors have received all messages.
        upcoming: For each range that has messages at or above the offset, the position of the first such message. The
            log must have been examined after `received` was taken, at least until each slot had a message.
    """
    bounds: dict[OriginRange, int] = {}
    for part in _divided([*received, *upcoming]):
        following = [position for origin_range, position in upcoming.items() if origin_range.overlaps(part)]
        ends = [end for origin_range, end in received.items() if origin_range.overlaps(part)]
        if bound := min(following or ends, default=0):
            bounds[part] = bound
    return bounds


def _divided(origin_ranges: Sequence[OriginRange]) -> Iterator[OriginRange]:
    """Divides the slots of each origin at the edges of all of its origin ranges."""
    for origin in sorted({origin_range.origin for origin_range in origin_ranges}):
        own = [origin_range for origin_range in origin_ranges if origin_range.origin == origin]
        edges = sorted({edge for origin_range in own for edge in (origin_range.first_slot, origin_range.last_slot + 1)})
        yield from (OriginRange(origin, first, end - 1) for first, end in pairwise(edges))


def covers(origin_ranges: Iterable[OriginRange], wanted: OriginRange) -> bool:
    """Returns whether each slot of `wanted` is in one of the origin ranges."""
    slot = wanted.first_slot
    for origin_range in sorted(origin_range for origin_range in origin_ranges if origin_range.overlaps(wanted)):
        if origin_range.first_slot <= slot:
            slot = max(slot, origin_range.last_slot + 1)
    return slot > wanted.last_slot


def span(first: int, end: int) -> BitMap64:
    """Returns the numbers from `first` up to but excluding `end`."""
    numbers = BitMap64()
    if first < end:
        numbers.add_range(first, end)
    return numbers


def ranges_of(offsets: BitMap64) -> list[tuple[int, int]]:
    """Returns the offsets as ascending, half-open ranges."""
    if not offsets:
        return []
    edges = iter(offsets ^ offsets.shift(1))
    return list(zip(edges, edges, strict=True))
