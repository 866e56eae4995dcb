"""Translates between the offsets of a shard and the positions that the same messages have at their origins.

`ack_report.py` defines origins, positions and origin ranges. The index is built from batch headers and is kept only in
memory. It divides the log into blocks of BLOCK_OFFSETS offsets. For each origin range, a block has one bitmap of
offsets and one of positions. Both ascend together, so the n-th offset belongs to the n-th position.

Two origin ranges with overlapping slots and a common position name the same message: both origin ranges lie within
shards of the origin, and two shards that share a slot have no offset in common. A report can therefore be applied
without reading the slots of single messages. Only a bound that covers a part of an origin range's slots needs them.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.shard.geo.ack_report import OriginRange, Report, covers, span

BLOCK_OFFSETS = 1 << 16
INDEX_BYTES_MAX = 4 << 20
"""Above this size, the index forgets the blocks that were used least recently. They are read again if needed."""

RANGE_OVERHEAD_BYTES = 400


class Pairs(NamedTuple):
    """The offsets and the positions of an origin range's messages in one block."""

    offsets: BitMap64
    positions: BitMap64


class Block:
    """The origins of the messages with first <= offset < end. The block can grow until `end` reaches `limit`."""

    def __init__(self, first: int) -> None:
        self.first = self.end = first
        self.limit = (first // BLOCK_OFFSETS + 1) * BLOCK_OFFSETS
        self.origin_ranges: dict[OriginRange, Pairs] = {}

    def add(self, first_offset: int, origin_range: OriginRange, positions: Sequence[int]) -> None:
        """Adds a batch, given the positions of its messages. Offsets that the block has or cannot have are ignored."""
        start, end = max(first_offset, self.end), min(first_offset + len(positions), self.limit)
        if start >= end:
            return
        pairs = self.origin_ranges.get(origin_range) or self.origin_ranges.setdefault(
            origin_range, Pairs(BitMap64(), BitMap64())
        )
        own = positions[start - first_offset : end - first_offset]
        pairs.offsets.add_range(start, end)
        if own[-1] - own[0] == len(own) - 1:
            pairs.positions.add_range(own[0], own[-1] + 1)
        else:
            pairs.positions.update(own)
        self.end = end

    def skip_to(self, offset: int) -> None:
        """Records that the offsets from `end` up to this one have no messages."""
        self.end = max(self.end, min(offset, self.limit))

    def gaps(self) -> BitMap64:
        """Returns the offsets without a message."""
        return span(self.first, self.end).difference(
            BitMap64(), *(pairs.offsets for pairs in self.origin_ranges.values())
        )

    def positions_of(self, offsets: BitMap64) -> Iterator[tuple[OriginRange, BitMap64]]:
        """Yields the positions of the messages at these offsets."""
        for origin_range, pairs in self.origin_ranges.items():
            if found := _translate(offsets, pairs.offsets, pairs.positions):
                yield origin_range, found

    def first_positions(self, offset: int) -> Iterator[tuple[OriginRange, int]]:
        """Yields the position of each origin range's first message at or above the offset."""
        for origin_range, pairs in self.origin_ranges.items():
            if offset <= pairs.offsets.max():
                yield origin_range, pairs.positions[pairs.offsets.range_cardinality(0, offset)]

    def named_in(self, report: Report) -> tuple[BitMap64, dict[OriginRange, BitMap64]]:
        """Finds the messages that the report acknowledges.

        Returns:
            Their offsets, and for some of the report's bounds the offsets that count only if the slot of the message is
            in the bound's origin range.
        """
        named, undecided = BitMap64(), dict[OriginRange, BitMap64]()
        for origin_range, pairs in self.origin_ranges.items():
            for reported, positions in report.positions.items():
                if reported.overlaps(origin_range):
                    named |= _translate(positions, pairs.positions, pairs.offsets)
            for reported, bound in report.bounds.items():
                if reported.overlaps(origin_range) and (count := pairs.positions.range_cardinality(0, bound)):
                    below = pairs.offsets & span(self.first, pairs.offsets[count - 1] + 1)
                    (named if reported.contains(origin_range) else undecided.setdefault(reported, BitMap64())).update(
                        below
                    )
        return named, undecided

    def size_bytes(self) -> int:
        return sum(
            len(bitmap.serialize()) + RANGE_OVERHEAD_BYTES for pairs in self.origin_ranges.values() for bitmap in pairs
        )


def _translate(wanted: BitMap64, source: BitMap64, target: BitMap64) -> BitMap64:
    """Returns the members of `target` whose rank is that of a wanted member of `source`."""
    found = wanted & source
    if not found:
        return found
    first, end = source.rank(found.min()) - 1, source.rank(found.max())
    between = _slice(target, first, end)
    if len(found) == end - first:
        return between
    return BitMap64(compress(between, map(found.__contains__, _slice(source, first, end))))


def _slice(numbers: BitMap64, first: int, end: int) -> BitMap64:
    """Returns `numbers[first:end]` without visiting each number."""
    part = numbers.copy()
    part.remove_range(0, numbers[first])
    part.remove_range(numbers[end - 1] + 1, numbers.max() + 1)
    return part


class Search:
    """Decides when a search for a report's messages can stop, as it visits the blocks in ascending order.

    The positions of a slot ascend in the log. The search is complete when each reported slot has had a message at or
    beyond its last reported position.
    """

    def __init__(self, report: Report, first_slot: int, last_slot: int) -> None:
        lasts = [(origin_range, positions.max()) for origin_range, positions in report.positions.items() if positions]
        lasts += [(origin_range, bound - 1) for origin_range, bound in report.bounds.items()]
        self._open = [
            (
                OriginRange(
                    origin_range.origin,
                    max(origin_range.first_slot, first_slot),
                    min(origin_range.last_slot, last_slot),
                ),
                last,
                set[OriginRange](),
            )
            for origin_range, last in lasts
        ]

    def visited(self, block: Block) -> None:
        for _, last, passed in self._open:
            passed.update(
                origin_range for origin_range, pairs in block.origin_ranges.items() if pairs.positions.max() >= last
            )
        self._open = [
            (origin_range, last, passed)
            for origin_range, last, passed in self._open
            if not covers(passed, origin_range)
        ]

    @property
    def is_complete(self) -> bool:
        return not self._open


class OriginIndex:
    """The blocks of one shard that were used most recently."""

    def __init__(self) -> None:
        self._blocks: dict[int, Block] = {}
        self._sizes: dict[int, int] = {}

    def block_at(self, offset: int) -> Block:
        """Returns the block for this offset. The caller adds batches to it until it reaches far enough."""
        number = offset // BLOCK_OFFSETS
        block = self._blocks.pop(number, None)
        if block is None or offset < block.first:
            block = Block(offset)
            self._sizes.pop(number, None)
        self._blocks[number] = block
        return block

    def grown(self, block: Block) -> None:
        """Accounts for the size of a block after batches were added to it."""
        if self._blocks.get(block.first // BLOCK_OFFSETS) is block:
            self._sizes[block.first // BLOCK_OFFSETS] = block.size_bytes() + RANGE_OVERHEAD_BYTES
        excess = sum(self._sizes.values()) - INDEX_BYTES_MAX
        while excess > 0 and len(self._blocks) > 1:
            excess -= self._forget(next(iter(self._blocks)))

    def forget_below(self, offset: int) -> None:
        for number in [number for number, block in self._blocks.items() if block.limit <= offset]:
            self._forget(number)

    def _forget(self, number: int) -> int:
        del self._blocks[number]
        return self._sizes.pop(number, 0)
