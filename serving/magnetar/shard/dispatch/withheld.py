"""The withheld messages of a queue: for each slot, the examined offsets that cannot be delivered yet.

A slot with few messages has an array, because a bitmap would take about 100 bytes for each of its scattered offsets. A
slot with many has a bitmap, which takes less memory and is quicker to shorten.

Pure: this module does no I/O.
"""

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterable, Sequence

from pyroaring import BitMap64

ARRAY_MAX = 1024
NO_OFFSET = 1 << 63
"""Greater than any offset."""


class Withheld(dict[int, "array[int] | BitMap64"]):
    """Maps each slot to its ascending offsets, of which it has at least one. Some may be acknowledged already."""

    __slots__ = ("_lowest",)

    def __init__(self) -> None:
        super().__init__()
        self._lowest = NO_OFFSET
        """A lower bound on all offsets."""

    @property
    def messages(self) -> int:
        return sum(map(len, self.values()))

    def add(self, offsets: Sequence[int], slots: Iterable[int]) -> list[int]:
        """Adds ascending offsets with their slots. Returns the slots that had no messages before."""
        if offsets:
            self._lowest = min(self._lowest, offsets[0])
        new, get = [], self.get
        for offset, slot in zip(offsets, slots, strict=True):
            known = get(slot)
            if known is None:
                self[slot] = array("Q", (offset,))
                new.append(slot)
            elif isinstance(known, BitMap64):
                known.add(offset)
            elif len(known) >= ARRAY_MAX:
                self[slot] = BitMap64([*known, offset])
            elif known[-1] < offset:
                known.append(offset)
            elif offset not in known:
                insort(known, offset)
        return new

    def take(self, slot: int, messages_max: int, below: int = NO_OFFSET) -> Sequence[int]:
        """Removes and returns the slot's first offsets that are less than `below`."""
        known = self[slot]
        if isinstance(known, BitMap64):
            taken: Sequence[int] = [offset for offset in known[:messages_max] if offset < below]
            if taken:
                known.remove_range(taken[0], taken[-1] + 1)
        else:
            count = bisect_left(known, below, 0, min(messages_max, len(known)))
            taken = known[:count]
            del known[:count]
        if not known:
            del self[slot]
        return taken

    def take_among(self, slot: int, offsets: BitMap64) -> Sequence[int]:
        """Removes and returns those of the offsets that the slot has."""
        known = self[slot]
        if known[0] > offsets.max():
            return ()
        if isinstance(known, BitMap64):
            taken = list(known & offsets)
            known -= offsets
        elif taken := [offset for offset in known if offset in offsets]:
            known[:] = array("Q", [offset for offset in known if offset not in offsets])
        if not known:
            del self[slot]
        return taken

    def drop_below(self, slot: int, offset: int) -> None:
        known = self.get(slot)
        if known is None or offset <= known[0]:
            return
        if isinstance(known, BitMap64):
            known.remove_range(known[0], offset)
        else:
            del known[: bisect_left(known, offset)]
        if not known:
            del self[slot]

    def has_any_below(self, offset: int) -> bool:
        if self._lowest < offset:
            self._lowest = min((known[0] for known in self.values()), default=NO_OFFSET)
        return self._lowest < offset

    def check(self) -> None:
        for known in self.values():
            assert known
            assert list(known) == sorted(set(known))
            assert self._lowest <= known[0]
