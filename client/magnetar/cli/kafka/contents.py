"""Compares the messages of a partition with their copies, and finds the new offsets of consumer groups.

A copy has other offsets, so messages are matched by a digest of their key, value, headers and timestamp. The new
partition's end must have been fixed before the old one's, so that every copy that is read has its original in view.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

NO_TIMESTAMP = -1


class Record(NamedTuple):
    """What a comparison keeps of a message. `size_bytes` is its size without compression."""

    offset: int
    key: bytes | None
    digest: bytes
    timestamp: int
    size_bytes: int
    is_tombstone: bool


class Bounds(NamedTuple):
    """The first offset of a partition, the offset at which committed reads stop, and the end."""

    start: int
    stable: int
    end: int


class Position(NamedTuple):
    """The new offsets from which a group receives the same next message. `highest` is the offset of that message."""

    lowest: int
    highest: int


@dataclass(slots=True)
class Tally:
    """A number of messages, and the offset of the first."""

    count: int = 0
    first: int = -1

    def __bool__(self) -> bool:
        return self.count > 0

    def add(self, offset: int, count: int = 1) -> None:
        if count:
            self.first = min(self.first, offset) if self.count else offset
            self.count += count


@dataclass(slots=True)
class Alignment:
    """The result of comparing a partition.

    Attributes:
        uncopied: Old messages after the last one that has a copy.
        lost: Old messages whose copy is missing or different, although the copy goes on.
        extra: New messages that are not copies of committed messages, or are second copies.
        outlived: New messages that precede the old partition's first message, whose originals were deleted.
        before_first: The last of those messages.
        positions: The new position for each old offset that was asked for, if the copy has reached it.
    """

    uncopied: Tally = field(default_factory=Tally)
    lost: Tally = field(default_factory=Tally)
    extra: Tally = field(default_factory=Tally)
    outlived: Tally = field(default_factory=Tally)
    before_first: Record | None = None
    positions: dict[int, Position] = field(default_factory=dict)


def align(
    old: Iterator[Record], new: Iterator[Record], deleted: int, bounds: Bounds, offsets: Iterable[int]
) -> Alignment:
    """Compares two sequences in constant memory. It continues after extra messages, and stops at a lost one.

    Args:
        deleted: The number of offsets that were deleted from the start of the old partition.
        bounds: The bounds of the new partition.
        offsets: The old offsets whose new positions are wanted.
    """
    found, wanted, position = Alignment(), sorted(offsets, reverse=True), bounds.start
    first: Record | None = None
    last_digest, doubtful, first_copies = b"", Tally(), 0

    def find(digest: bytes | None) -> tuple[Record | None, Tally]:
        """Reads the new partition up to this digest. Returns the copy, and the extra messages before it."""
        nonlocal position, last_digest, first_copies
        passed = Tally()
        for copy in new:
            first_copies += copy.offset <= deleted and copy.digest == (first.digest if first else digest)
            if copy.digest == digest:
                return copy, passed
            if found.outlived.count + doubtful.count >= deleted or (first and first.timestamp != copy.timestamp):
                passed.add(copy.offset)
            elif first:
                doubtful.add(copy.offset)
            else:
                found.outlived.add(copy.offset)
                found.before_first = copy
            position, last_digest = copy.offset + 1, copy.digest
        return None, passed

    for record in old:
        copy, passed = find(record.digest)
        if copy is None:
            # The messages that were passed cannot precede the old partition if it has the last of them.
            rest = Counter(first is None and later.digest == last_digest for later in (() if passed else old))
            if passed or rest[True] or (first is None and bounds.stable > deleted):
                return Alignment(lost=Tally(1, record.offset), extra=found.extra, positions=found.positions)
            found.uncopied.add(record.offset, 1 + rest.total())
            wanted = [offset for offset in wanted if offset <= record.offset and first is not None]
            break
        found.extra.add(passed.first, passed.count)
        while wanted and wanted[-1] <= record.offset:
            found.positions[wanted.pop()] = Position(position, copy.offset)
        position, first = copy.offset + 1, first or record
    _, passed = find(None)
    found.extra.add(passed.first, passed.count)
    # If a deleted message equals the first one, the match began too early, and messages of that time are left over.
    (found.outlived if first_copies > 1 else found.extra).add(doubtful.first, doubtful.count)
    found.positions |= dict.fromkeys(wanted, Position(position, bounds.stable))
    return found
