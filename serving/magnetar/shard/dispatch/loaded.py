"""The batches that a dispatcher has read from the log, and keeps until it has delivered them.

Consecutive small batches are loaded as one `Slice` of their span. A dispatcher treats it like one batch, with a bit for
each message, so its work for a backlog of single messages is that for a few large batches.

Pure: this module does no I/O.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, compress
from operator import sub

from magnetar.managed_log.segments.span import Span
from magnetar.shard.dispatch.offset_set import first_bit, lowest, ones
from magnetar.wire import selection

LOADED_BYTES_MAX = 4 << 20
"""Maximum bytes of batches that a dispatcher keeps between passes. The result of the last read is always kept."""


class LoadedBatch:
    """A batch that was read from the log, with the messages from `first_offset` to `end_offset - 1`.

    Attributes:
        slots: The slot (key hash) of each message. It is set in a fair or key-ordered queue.
        owners: For each message, the index of the consumer that its slot is assigned to.
        owners_of: The version of the slot assignment from which `owners` was computed.
        refused: The last restriction that was applied to the batch, and its result.
    """

    __slots__ = (
        "count", "data", "end_offset", "first_offset", "owners", "owners_of", "publish_time_us", "refused",
        "size_bytes", "slots",
    )  # fmt: skip

    def __init__(self, first_offset: int, count: int, data: bytes | memoryview, publish_time_us: int = 0) -> None:
        self.first_offset = first_offset
        self.count = count
        self.end_offset = first_offset + count
        self.data = data
        self.size_bytes = len(data)
        self.publish_time_us = publish_time_us
        self.slots: array[int] | None = None
        self.owners = b""
        self.owners_of = -1
        self.refused: tuple[Restriction, int] | None = None

    @property
    def message_bytes(self) -> float:
        """The average stored size of a message."""
        return self.size_bytes / self.count

    @property
    def first_offsets(self) -> Sequence[int]:
        return (self.first_offset,)

    @property
    def batches(self) -> Sequence[bytes | memoryview]:
        return (self.data,)

    def each(self) -> Iterable[LoadedBatch]:
        """Returns an object for each stored batch."""
        return (self,)

    def fitting(self, bits: int, messages_max: int, bytes_max: int) -> int:
        """Returns those of the messages whose stored batches fit the limits together, and at least the first one's."""
        return bits

    def narrowed(self, bits: int) -> tuple[LoadedBatch, int]:
        """Returns only the stored batches that have these messages, and the messages as a bit set of the result."""
        return self, bits

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.first_offset}..{self.end_offset})"


class Slice(LoadedBatch):
    """Several stored batches as columns, in place of `data` and `publish_time_us`.

    A loaded slice has all batches of its range of offsets. A narrowed one may lack some.
    """

    __slots__ = ("batches", "counts", "first_offsets", "times")
    batches: Sequence[bytes | memoryview]
    first_offsets: Sequence[int]

    def __init__(
        self,
        first_offsets: Sequence[int],
        counts: Sequence[int],
        batches: Sequence[bytes | memoryview],
        times: Sequence[int],
    ) -> None:
        super().__init__(first_offsets[0], first_offsets[-1] + counts[-1] - first_offsets[0], b"")
        del self.data, self.publish_time_us
        self.first_offsets, self.counts, self.batches, self.times = first_offsets, counts, batches, times
        self.size_bytes = sum(map(len, batches))

    @property
    def message_bytes(self) -> float:
        return self.size_bytes / sum(self.counts)

    def each(self) -> Iterable[LoadedBatch]:
        return map(LoadedBatch, self.first_offsets, self.counts, self.batches, self.times)

    def fitting(self, bits: int, messages_max: int, bytes_max: int) -> int:
        if not bits or (bits.bit_count() <= messages_max and self.size_bytes <= bytes_max):
            return bits
        start, stop = self._row(first_bit(bits)), len(self.batches)
        if beyond := bits ^ lowest(bits, messages_max):
            stop = self._row(first_bit(beyond))
        if self.size_bytes > bytes_max:
            stop = start + bisect_right(list(accumulate(map(len, self.batches[start:stop]))), bytes_max)
        last = max(start, stop - 1)
        return bits & ones(self.first_offsets[last] + self.counts[last] - self.first_offset)

    def narrowed(self, bits: int) -> tuple[LoadedBatch, int]:
        if bits.bit_count() == self.count:
            return self, bits
        start, stop = self._row(first_bit(bits)), self._row(bits.bit_length() - 1) + 1
        first_offset = self.first_offsets[start]
        bits >>= first_offset - self.first_offset
        if stop - start == 1:
            return LoadedBatch(first_offset, self.counts[start], self.batches[start], self.times[start]), bits
        firsts, counts = self.first_offsets[start:stop], self.counts[start:stop]
        batches, times = self.batches[start:stop], self.times[start:stop]
        count = firsts[-1] + counts[-1] - first_offset
        if bits.bit_count() == count:
            return Slice(firsts, counts, batches, times), bits
        kept: Sequence[int] = selection.to_mask(bits.to_bytes((count + 7) >> 3, "little"), count)
        if count != len(counts):
            kept = [1 in kept[first - first_offset :][:size] for first, size in zip(firsts, counts, strict=True)]
        firsts, counts = list(compress(firsts, kept)), list(compress(counts, kept))
        return Slice(firsts, counts, list(compress(batches, kept)), list(compress(times, kept))), bits

    def _row(self, index: int) -> int:
        return bisect_right(self.first_offsets, self.first_offset + index) - 1


Restriction = Callable[[LoadedBatch], int]
"""Returns a bit set of a stored batch's messages that a consumer must not receive."""


def loaded_batches(span: Span) -> list[LoadedBatch]:
    """Returns the batches of a span, with the small ones in slices."""
    bounds, batches, times = span.bounds, span.batches, span.times
    found: list[LoadedBatch] = []
    for rows in span.slices():
        start, stop = rows.start, rows.stop
        if stop - start > 1:
            counts = list(map(sub, bounds[start + 1 : stop + 1], firsts := bounds[start:stop]))
            found.append(Slice(firsts, counts, batches[start:stop], times[start:stop]))
        elif batches[start]:
            found.append(LoadedBatch(bounds[start], bounds[stop] - bounds[start], batches[start], times[start]))
    return found


class LoadedBatches:
    """A cache of batches and slices by offset. They may overlap, but none lies within another.

    Above LOADED_BYTES_MAX the oldest are dropped, but never those of the most recent read.
    """

    __slots__ = ("_batches", "_firsts", "size_bytes")

    def __init__(self) -> None:
        self._batches: dict[int, LoadedBatch] = {}
        self._firsts: list[int] = []
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._batches)

    def find(self, offset: int) -> LoadedBatch | None:
        """Returns the batch that contains this offset, or None if that batch is not loaded."""
        at = bisect_right(self._firsts, offset) - 1
        if at < 0:
            return None
        batch = self._batches[self._firsts[at]]
        return batch if offset < batch.end_offset else None

    def load(self, batches: Iterable[LoadedBatch]) -> None:
        kept = {self._add(batch) for batch in batches}
        while self.size_bytes > LOADED_BYTES_MAX and (oldest := next(iter(self._batches.values()))) not in kept:
            self.discard(oldest)

    def _add(self, batch: LoadedBatch) -> LoadedBatch:
        """Makes the batch the newest, or one that has all of its offsets, and returns that."""
        firsts, known = self._firsts, self.find(batch.first_offset)
        if known is not None and known.end_offset >= batch.end_offset:
            batch = self._batches.pop(known.first_offset)
        else:
            at = bisect_left(firsts, batch.first_offset)
            while at < len(firsts) and (within := self._batches[firsts[at]]).end_offset <= batch.end_offset:
                self.discard(within)
            firsts.insert(at, batch.first_offset)
            self.size_bytes += batch.size_bytes
        self._batches[batch.first_offset] = batch
        return batch

    def discard(self, batch: LoadedBatch) -> None:
        if self._batches.get(batch.first_offset) is batch:
            del self._batches[batch.first_offset], self._firsts[bisect_left(self._firsts, batch.first_offset)]
            self.size_bytes -= batch.size_bytes

    def clear(self) -> None:
        self._batches.clear()
        self._firsts.clear()
        self.size_bytes = 0

    def check(self) -> None:
        assert self._firsts == sorted(self._batches)
        ends = [self._batches[first].end_offset for first in self._firsts]
        assert ends == sorted(set(ends))
        assert self.size_bytes == sum(batch.size_bytes for batch in self._batches.values())
