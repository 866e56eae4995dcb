"""A small counter for each message of a shard.

The counts are bit-sliced: bitmap number p (a *plane*) contains the offsets whose count has bit p set, so a few bitmap
operations update the counts of a whole batch.

Pure: this module does no I/O.
"""

from collections.abc import Iterator

from pyroaring import BitMap64

PLANES_MAX = 16


class Counts:
    """Counts that start at 0 and saturate at 2 ** PLANES_MAX - 1. The last of the `planes` is never empty."""

    __slots__ = ("planes",)

    def __init__(self) -> None:
        self.planes: list[BitMap64] = []

    def __getitem__(self, offset: int) -> int:
        return sum(1 << p for p, plane in enumerate(self.planes) if offset in plane)

    def pairs(self, first_offset: int, bits: int) -> tuple[int, ...]:
        """Returns flattened (index, count) pairs for the messages in `bits` whose count is not 0."""
        found: dict[int, int] = {}
        for p, plane in enumerate(self.planes):
            for index in indices_in(plane, first_offset, bits.bit_length()):
                if bits >> index & 1:
                    found[index] = found.get(index, 0) | 1 << p
        return tuple(number for index in sorted(found) for number in (index, found[index]))

    def add(self, offsets: BitMap64, amount: int) -> None:
        """Adds a power of two to the count of each message."""
        carry = offsets
        for p in range(amount.bit_length() - 1, PLANES_MAX):
            if not carry:
                return
            while p >= len(self.planes):
                self.planes.append(BitMap64())
            carried = self.planes[p] & carry
            self.planes[p] ^= carry
            carry = carried
        for plane in self.planes:
            plane |= carry

    def reset(self, offsets: BitMap64) -> None:
        for plane in self.planes:
            plane -= offsets
        self._drop_empty()

    def reset_range(self, start: int, end: int) -> None:
        for plane in self.planes:
            plane.remove_range(start, end)
        self._drop_empty()

    def _drop_empty(self) -> None:
        while self.planes and not self.planes[-1]:
            self.planes.pop()


def indices_in(offsets: BitMap64, first_offset: int, count: int) -> Iterator[int]:
    """Yields the ascending indices of these offsets within the `count` messages starting at `first_offset`."""
    end = first_offset + count
    if offsets.range_cardinality(first_offset, end):
        for offset in offsets.iter_equal_or_larger(first_offset):
            if offset >= end:
                return
            yield offset - first_offset
