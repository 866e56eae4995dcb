"""The broker's read cache, which holds spans of all its shards' logs up to a limit in bytes.

Newly appended entries (the tail) and entries read from bookies (catch-up) have separate budgets, so that reading old
data does not evict the entries that tailing subscriptions are about to read. Each region evicts its oldest spans
first.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections import OrderedDict

from magnetar.managed_log.segments.span import Span

CATCH_UP_PART = 0.25
ENTRY_BYTES_OVERHEAD = 512
"""The approximate memory cost of an entry in addition to its batches."""

BATCH_BYTES_OVERHEAD = 160
"""The same for each batch of an entry in the tail, where many producers of small batches can share an entry.

Catch-up reads are not charged for it, because they are sized before their batches are known and must fit the region.
"""

SPAN_BYTES_OVERHEAD = 128
"""What an entry in the tail costs beyond that, because it is a span of its own."""

READERS_WINDOW = 2
"""A shard counts as catching up until this many times the size of the catch-up region has been read after it.

The shards that have entries in the region would be too few, because many readers evict each other's entries.
"""

SPAN_SHARE = 64
"""A read is cached and evicted in spans of about the region's capacity divided by this."""

_TRIM_HEAD_AT = 256


def _cost(span: Span) -> int:
    return span.size_bytes + ENTRY_BYTES_OVERHEAD * len(span)


class _Shard:
    """The cached spans of one shard, sorted by offset. They may overlap, but none lies within another.

    Eviction usually removes the first span, so the lists are truncated lazily. The spans before `head` are gone.
    """

    __slots__ = ("first_offsets", "head", "spans")

    def __init__(self) -> None:
        self.first_offsets: list[int] = []
        self.spans: list[Span | None] = []
        self.head = 0

    def covering(self, offset: int) -> Span | None:
        at = bisect_right(self.first_offsets, offset, self.head) - 1
        span = self.spans[at] if at >= self.head else None
        return span if span is not None and span.bounds[-1] > offset else None

    def collect(self, offset: int, max_bytes: int, found: list[Span]) -> int:
        """Appends the consecutive entries from the offset on to `found`, and returns what is left of `max_bytes`."""
        spans, at = self.spans, bisect_right(self.first_offsets, offset, self.head) - 1
        for span in map(spans.__getitem__, range(at, len(spans))) if at >= self.head else ():
            if span is None or max_bytes <= 0 or not span.bounds[0] <= offset < span.bounds[-1]:
                break
            part = span if span.bounds[0] == offset and span.size_bytes < max_bytes else span.part(offset, max_bytes)
            if found and part.bounds[0] != offset:  # The archive may divide the same offsets into other entries.
                break
            found.append(part)
            offset, max_bytes = part.bounds[-1], max_bytes - part.size_bytes
        return max_bytes

    def insert(self, span: Span) -> list[int]:
        """Inserts a span that lies within no other, and returns the first offsets of those that lie within it."""
        first_offset, end_offset = span.bounds[0], span.bounds[-1]
        at = stop = bisect_left(self.first_offsets, first_offset, self.head)
        while stop < len(self.spans) and (other := self.spans[stop]) and other.end_offset <= end_offset:
            stop += 1
        replaced = self.first_offsets[at:stop]
        self.first_offsets[at:stop], self.spans[at:stop] = (first_offset,), (span,)
        return replaced

    def remove(self, first_offset: int) -> None:
        at = bisect_left(self.first_offsets, first_offset, self.head)
        if at > self.head:
            del self.first_offsets[at], self.spans[at]
            return
        self.spans[at] = None
        self.head += 1
        if self.head >= _TRIM_HEAD_AT or self.head == len(self.spans):
            del self.first_offsets[: self.head], self.spans[: self.head]
            self.head = 0


class _Region:
    """Spans that share one budget and are evicted oldest first. `_costs` has them by shard and first offset."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.size_bytes = 0
        self.shards: dict[int, _Shard] = {}
        self._costs: OrderedDict[tuple[int, int], int] = OrderedDict()

    def covering(self, shard_id: int, offset: int) -> Span | None:
        shard = self.shards.get(shard_id)
        return None if shard is None else shard.covering(offset)

    def put(self, shard_id: int, span: Span, cost: int) -> None:
        known = self.covering(shard_id, first_offset := span.bounds[0])
        if cost > self.capacity_bytes or (known is not None and known.end_offset >= span.end_offset):
            return
        if (shard := self.shards.get(shard_id)) is None:
            shard = self.shards[shard_id] = _Shard()
        for replaced in shard.insert(span):
            self.size_bytes -= self._costs.pop((shard_id, replaced))
        self._costs[shard_id, first_offset] = cost
        self.size_bytes += cost
        while self.size_bytes > self.capacity_bytes:
            (shard_id, first_offset), cost = self._costs.popitem(last=False)
            self.size_bytes -= cost
            (shard := self.shards[shard_id]).remove(first_offset)
            if not shard.spans:
                del self.shards[shard_id]

    def forget(self, shard_id: int) -> None:
        if (shard := self.shards.pop(shard_id, None)) is not None:
            self.size_bytes -= sum(self._costs.pop((shard_id, first)) for first in shard.first_offsets[shard.head :])


class ReadCache:
    """The cache that all logs of a broker share, with a tail region and a catch-up region."""

    def __init__(self, capacity_bytes: int, catch_up_part: float = CATCH_UP_PART) -> None:
        catch_up_bytes = int(capacity_bytes * catch_up_part)
        self._tail = _Region(capacity_bytes - catch_up_bytes)
        self._catch_up = _Region(catch_up_bytes)
        self._read_bytes = 0
        self._catching_up: OrderedDict[int, int] = OrderedDict()
        """The value of `_read_bytes` at each shard's last catch-up read, in ascending order."""
        self.hits = 0
        self.misses = 0

    @property
    def size_bytes(self) -> int:
        return self._tail.size_bytes + self._catch_up.size_bytes

    @property
    def ahead_bytes(self) -> int:
        """The read-ahead size for each shard with catch-up reads.

        Entries read further ahead would be evicted before they are used.
        """
        return self._catch_up.capacity_bytes // 2 // max(1, len(self._catching_up))

    def put_appended(self, shard_id: int, span: Span) -> None:
        """Caches the span of one new entry."""
        overhead = SPAN_BYTES_OVERHEAD + ENTRY_BYTES_OVERHEAD + BATCH_BYTES_OVERHEAD * len(span.batches)
        self._tail.put(shard_id, span, span.size_bytes + overhead)

    def put_read(self, shard_id: int, span: Span) -> None:
        """Caches the result of a catch-up read."""
        offset, part_bytes = span.first_offset, self._catch_up.capacity_bytes // SPAN_SHARE
        while part := span.part(offset, part_bytes):
            self._catch_up.put(shard_id, part, cost := _cost(part))
            self._read_bytes += cost
            offset = part.end_offset
        self._note_catching_up(shard_id)

    def _note_catching_up(self, shard_id: int) -> None:
        shards = self._catching_up
        shards[shard_id] = self._read_bytes
        shards.move_to_end(shard_id)
        since_bytes = self._read_bytes - READERS_WINDOW * self._catch_up.capacity_bytes
        while next(iter(shards.values())) < since_bytes:
            shards.popitem(last=False)

    def get(self, shard_id: int, offset: int, max_bytes: int) -> Span | None:
        """Returns the entries from the one that holds the offset until `max_bytes` is reached, or None on a miss."""
        found: list[Span] = []
        for region in (self._tail, self._catch_up, self._tail):
            if (shard := region.shards.get(shard_id)) is not None:
                max_bytes = shard.collect(found[-1].end_offset if found else offset, max_bytes, found)
        if not found:
            self.misses += 1
            self._note_catching_up(shard_id)
            return None
        self.hits += 1
        return found[0].followed_by(found[1:]) if len(found) > 1 else found[0]

    def has(self, shard_id: int, offset: int) -> bool:
        return bool(self._tail.covering(shard_id, offset) or self._catch_up.covering(shard_id, offset))

    def forget(self, shard_id: int) -> None:
        self._tail.forget(shard_id)
        self._catch_up.forget(shard_id)
        self._catching_up.pop(shard_id, None)
