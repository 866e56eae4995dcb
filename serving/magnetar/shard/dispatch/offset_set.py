"""Sets of offsets stored as bitmaps, for a dispatcher's per-message state.

A bitmap is a Python integer with bit i for offset start + i, so that one operation covers a whole batch. A set is a
dict of chunks that each cover CHUNK offsets. Empty chunks are not stored, so memory use depends on the members of the
set and not on their span.

Pure: this module does no I/O.
"""

import heapq
from collections.abc import Iterable, Iterator
from itertools import compress

CHUNK = 2048
"""The number of offsets per chunk."""

_SHIFT = CHUNK.bit_length() - 1
_WITHIN = CHUNK - 1
_FULL = (1 << CHUNK) - 1
_VALUES = bytes.maketrans(b"01", b"\0\1")


def ones(count: int) -> int:
    """Returns an integer whose lowest `count` bits are set."""
    return (1 << count) - 1


def lowest(bits: int, count: int) -> int:
    """Returns the lowest `count` set bits, or all set bits if there are fewer."""
    if count <= 0:
        return 0
    if bits.bit_count() <= count:
        return bits
    low, high = count, bits.bit_length()
    while low < high:
        middle = (low + high) // 2
        if (bits & ((1 << middle) - 1)).bit_count() < count:
            low = middle + 1
        else:
            high = middle
    return bits & ((1 << low) - 1)


def first_bit(bits: int) -> int:
    """Returns the index of the lowest set bit, or -1 if no bit is set."""
    return (bits & -bits).bit_length() - 1


def indices(bits: int) -> list[int]:
    """Returns the indices of the set bits in ascending order."""
    if not bits:
        return []
    if bits & (bits + 1) == 0:
        return list(range(bits.bit_length()))
    if bits.bit_count() * 16 < bits.bit_length():
        found = []
        while bits:
            found.append(index := bits.bit_length() - 1)
            bits ^= 1 << index
        return found[::-1]
    digits = f"{bits:b}"[::-1].encode()
    return list(compress(range(len(digits)), digits.translate(_VALUES)))


def pieces_of(ranges: Iterable[tuple[int, int]]) -> Iterable[tuple[int, int]]:
    """Converts ranges to (start, bits) pairs, one per chunk. Intended for ranges that span at most a few chunks."""
    chunks: dict[int, int] = {}
    for start, end in ranges:
        while start < end:
            number, within = start >> _SHIFT, start & _WITHIN
            count = min(end - start, CHUNK - within)
            bits = 1 << within if count == 1 else ((1 << count) - 1) << within
            chunks[number] = chunks.get(number, 0) | bits
            start += count
    return [(number << _SHIFT, bits) for number, bits in chunks.items()]


def pieces_at(offsets: Iterable[int]) -> Iterable[tuple[int, int]]:
    """Like `pieces_of`, for single offsets."""
    chunks: dict[int, int] = {}
    for offset in offsets:
        start = offset & ~_WITHIN
        chunks[start] = chunks.get(start, 0) | 1 << (offset & _WITHIN)
    return chunks.items()


class OffsetSet:
    """A set of offsets. Ranges are half-open. In a pair (start, bits), bit i stands for the offset start + i."""

    __slots__ = ("_chunks", "_heap", "_size")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._chunks: dict[int, int] = {}
        self._heap: list[int] = []
        """A heap of all chunk numbers. The number of a dropped chunk stays in the heap until it reaches the top."""
        self._size = 0
        for start, end in ranges:
            self.add_range(start, end)

    def __len__(self) -> int:
        return self._size

    def __contains__(self, offset: int) -> bool:
        return bool(self._chunks.get(offset >> _SHIFT, 0) >> (offset & _WITHIN) & 1)

    def __iter__(self) -> Iterator[int]:
        for start, bits in self.pieces():
            for index in indices(bits):
                yield start + index

    @property
    def chunks(self) -> int:
        """Number of chunks in memory."""
        return len(self._chunks)

    def first(self) -> int:
        """Returns the lowest offset, or -1 if the set is empty."""
        heap = self._heap
        while heap:
            bits = self._chunks.get(heap[0])
            if bits:
                return (heap[0] << _SHIFT) + first_bit(bits)
            heapq.heappop(heap)
        return -1

    def pieces(self) -> list[tuple[int, int]]:
        """Returns (start, bits) for every chunk in ascending order.

        `start` is a multiple of CHUNK, and `bits` is not 0.
        """
        return [(number << _SHIFT, self._chunks[number]) for number in sorted(self._chunks)]

    def add(self, start: int, bits: int) -> None:
        while bits:
            number, within = start >> _SHIFT, start & _WITHIN
            self._put(number, (bits << within) & _FULL)
            bits >>= CHUNK - within
            start += CHUNK - within

    def add_range(self, start: int, end: int) -> None:
        if end > start:
            self.add(start, ones(end - start))

    def remove(self, start: int, bits: int) -> int:
        """Removes the given offsets. Returns the bits of the offsets that were in the set."""
        removed, done = 0, 0
        while bits:
            number, within = start >> _SHIFT, start & _WITHIN
            have = self._chunks.get(number)
            if have is not None:
                hit = have & (bits << within)
                if hit:
                    self._drop(number, have, hit)
                    removed |= (hit >> within) << done
            step = CHUNK - within
            bits >>= step
            start += step
            done += step
        return removed

    def remove_range(self, start: int, end: int) -> int:
        """Removes the offsets with start <= offset < end. Returns how many of them were in the set."""
        before = self._size
        first, last = start >> _SHIFT, (end - 1) >> _SHIFT
        if last - first >= len(self._chunks):
            numbers: Iterable[int] = [number for number in self._chunks if first <= number <= last]
        else:
            numbers = range(first, last + 1)
        for number in numbers:
            have = self._chunks.get(number)
            if have is None:
                continue
            low = start - (number << _SHIFT) if number == first else 0
            high = end - (number << _SHIFT) if number == last else CHUNK
            hit = have & ((1 << high) - (1 << low))
            if hit:
                self._drop(number, have, hit)
        return before - self._size

    def take_range(self, start: int, end: int) -> list[tuple[int, int]]:
        """Removes the offsets with start <= offset < end. Returns them as ascending (start, bits) pairs."""
        taken = []
        for piece, bits in self.pieces_between(start, end):
            self.remove(piece, bits)
            taken.append((piece, bits))
        return taken

    def window(self, start: int, count: int) -> int:
        """Returns a bit set of the members with start <= offset < start + count."""
        chunks = self._chunks
        number, within = start >> _SHIFT, start & _WITHIN
        bits = chunks.get(number, 0) >> within
        done = CHUNK - within
        while done < count:
            number += 1
            have = chunks.get(number)
            if have:
                bits |= have << done
            done += CHUNK
        return bits & ((1 << count) - 1) if bits else 0

    def clear(self) -> None:
        self._chunks.clear()
        self._heap.clear()
        self._size = 0

    def check(self) -> None:
        """Asserts the invariants."""
        assert self._size == sum(bits.bit_count() for bits in self._chunks.values())
        assert all(0 < bits <= _FULL for bits in self._chunks.values())
        assert set(self._chunks) <= set(self._heap)

    def pieces_between(self, start: int, end: int) -> list[tuple[int, int]]:
        """Returns the members with start <= offset < end as ascending (start, bits) pairs."""
        first, last = start >> _SHIFT, (end - 1) >> _SHIFT
        if last - first >= len(self._chunks):
            numbers = sorted(number for number in self._chunks if first <= number <= last)
        else:
            numbers = [number for number in range(first, last + 1) if number in self._chunks]
        pieces = []
        for number in numbers:
            base = number << _SHIFT
            low, high = max(start - base, 0), min(end - base, CHUNK)
            bits = self._chunks[number] & ((1 << high) - (1 << low))
            if bits:
                pieces.append((base, bits))
        return pieces

    def _put(self, number: int, bits: int) -> None:
        have = self._chunks.get(number)
        if have is None:
            if not bits:
                return
            self._chunks[number] = bits
            self._size += bits.bit_count()
            self._remember(number)
            return
        both = have | bits
        if both != have:
            self._chunks[number] = both
            self._size += both.bit_count() - have.bit_count()

    def _drop(self, number: int, have: int, hit: int) -> None:
        left = have ^ hit
        if left:
            self._chunks[number] = left
        else:
            del self._chunks[number]
        self._size -= hit.bit_count()

    def _remember(self, number: int) -> None:
        if len(self._heap) > 2 * len(self._chunks) + 16:
            self._heap = sorted(self._chunks)
        else:
            heapq.heappush(self._heap, number)
