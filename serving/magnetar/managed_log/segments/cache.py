"""The broker's read cache, which holds log entries of all its shards up to a limit in bytes.

Newly appended entries (the tail) and entries read from bookies (catch-up) have separate budgets, so that reading old
data does not evict the entries that tailing subscriptions are about to read. Each region evicts its oldest entries
first.

Pure: this module does no I/O.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Sequence
from operator import attrgetter

from magnetar.wire.entry import EntryBatch

CATCH_UP_PART = 0.25
ENTRY_BYTES_OVERHEAD = 512
"""The approximate memory cost of an entry in addition to its batches."""

BATCH_BYTES_OVERHEAD = 192
"""The same for each batch of an entry in the tail, where many producers of small batches can share an entry.

Catch-up reads are not charged for it, because they are sized before their batches are known and must fit the region.
"""

READERS_WINDOW = 2
"""A shard counts as catching up until this many times the size of the catch-up region has been read after it.

The shards that have entries in the region would be too few, because many readers evict each other's entries.
"""

GROUP_ENTRIES_MAX = 64
GROUP_SHARE = 64
"""Small entries of one read are cached and evicted in groups, each of at most the region's capacity divided by this."""

_TRIM_HEAD_AT = 256
_SIZE = attrgetter("size")
_FIRST_OFFSET = attrgetter("first_offset")


class StoredEntry:
    """A durable log entry, as returned to readers. `size` is the total bytes of its batches and selections."""

    __slots__ = ("batches", "end_offset", "first_offset", "publish_time_us", "size")

    def __init__(self, first_offset: int, end_offset: int, publish_time_us: int, batches: Sequence[EntryBatch]) -> None:
        self.first_offset = first_offset
        self.end_offset = end_offset
        self.publish_time_us = publish_time_us
        self.batches = batches
        self.size = 0
        for batch in batches:
            self.size += len(batch.batch) + len(batch.selection)

    def __repr__(self) -> str:
        return f"StoredEntry({self.first_offset}..{self.end_offset}, {len(self.batches)} batches)"


_GONE = StoredEntry(0, 0, 0, ())


def _cost(entries: Sequence[StoredEntry]) -> int:
    size_bytes: int = sum(map(_SIZE, entries))
    return size_bytes + ENTRY_BYTES_OVERHEAD * len(entries)


class _Run:
    """The cached entries of one shard, sorted by offset.

    Eviction usually removes the first entries, so the lists are truncated lazily.
    """

    __slots__ = ("entries", "first_offsets", "head")

    def __init__(self) -> None:
        self.first_offsets: list[int] = []
        self.entries: list[StoredEntry] = []
        self.head = 0

    def insert(self, entry: StoredEntry) -> bool:
        """Inserts the entry. Returns False if it is already cached."""
        if len(self.first_offsets) == self.head or entry.first_offset > self.first_offsets[-1]:
            self.first_offsets.append(entry.first_offset)
            self.entries.append(entry)
            return True
        at = bisect_right(self.first_offsets, entry.first_offset, lo=self.head)
        if at > self.head and self.first_offsets[at - 1] == entry.first_offset:
            return False
        self.first_offsets.insert(at, entry.first_offset)
        self.entries.insert(at, entry)
        return True

    def insert_all(self, first_offsets: list[int], entries: Sequence[StoredEntry]) -> bool:
        """Inserts ascending entries. Returns False, and inserts none, if a cached entry begins among them."""
        at = bisect_right(self.first_offsets, first_offsets[-1], lo=self.head)
        if at > self.head and self.first_offsets[at - 1] >= first_offsets[0]:
            return False
        self.first_offsets[at:at] = first_offsets
        self.entries[at:at] = entries
        return True

    def remove_all(self, first_offsets: list[int]) -> None:
        at = bisect_right(self.first_offsets, first_offsets[0], lo=self.head) - 1
        end = at + len(first_offsets)
        if self.first_offsets[at:end] == first_offsets:
            del self.first_offsets[at:end], self.entries[at:end]
        else:  # The archive may divide the same offsets into other entries.
            for first_offset in first_offsets:
                self.remove(first_offset)

    def covering(self, offset: int) -> int:
        """Returns the position of the entry that holds the offset, or -1 if there is none."""
        at = bisect_right(self.first_offsets, offset, lo=self.head) - 1
        return at if at >= self.head and self.entries[at].end_offset > offset else -1

    def remove(self, first_offset: int) -> None:
        at = bisect_right(self.first_offsets, first_offset, lo=self.head) - 1
        assert at >= self.head
        assert self.first_offsets[at] == first_offset
        if at > self.head:
            del self.first_offsets[at], self.entries[at]
            return
        self.entries[at] = _GONE  # frees the entry's bytes before the lists are truncated
        self.head += 1
        if self.head >= _TRIM_HEAD_AT or self.head == len(self.entries):
            del self.first_offsets[: self.head], self.entries[: self.head]
            self.head = 0


class _Region:
    """Entries that share one budget and are evicted oldest first. `_order` also identifies each entry's shard."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.size_bytes = 0
        self.runs: dict[int, _Run] = {}
        self._order: OrderedDict[tuple[int, int], int] = OrderedDict()
        self._groups: dict[tuple[int, int], list[int]] = {}
        """The first offsets in each group. Only the first entry of a group is in `_order`, with the cost of all."""

    def put_all(self, shard_id: int, entries: Sequence[StoredEntry]) -> None:
        for start in range(0, len(entries), GROUP_ENTRIES_MAX):
            group = entries[start : start + GROUP_ENTRIES_MAX]
            if len(group) == 1 or not self._put_group(shard_id, group):
                for entry in group:
                    self.put(shard_id, entry, entry.size + ENTRY_BYTES_OVERHEAD)

    def _put_group(self, shard_id: int, group: Sequence[StoredEntry]) -> bool:
        cost, first_offsets = _cost(group), list(map(_FIRST_OFFSET, group))
        if cost * GROUP_SHARE > self.capacity_bytes:
            return False
        if not self.runs.setdefault(shard_id, _Run()).insert_all(first_offsets, group):
            return False
        key = shard_id, first_offsets[0]
        self._order[key], self._groups[key] = cost, first_offsets
        self.size_bytes += cost
        while self.size_bytes > self.capacity_bytes:
            self._remove(*next(iter(self._order)))
        return True

    def put(self, shard_id: int, entry: StoredEntry, cost: int) -> None:
        if cost > self.capacity_bytes:
            return
        run = self.runs.get(shard_id)
        if run is None:
            run = self.runs[shard_id] = _Run()
        if not run.insert(entry):
            return
        self._order[shard_id, entry.first_offset] = cost
        self.size_bytes += cost
        while self.size_bytes > self.capacity_bytes:
            oldest, _ = next(iter(self._order.items()))
            self._remove(*oldest)

    def _remove(self, shard_id: int, first_offset: int) -> None:
        self.size_bytes -= self._order.pop((shard_id, first_offset))
        run = self.runs[shard_id]
        if self._groups and (group := self._groups.pop((shard_id, first_offset), None)):
            run.remove_all(group)
        else:
            run.remove(first_offset)
        if len(run.entries) == run.head:
            del self.runs[shard_id]

    def forget(self, shard_id: int) -> None:
        run = self.runs.get(shard_id)
        if run is not None:
            for entry in run.entries[run.head :]:
                self.size_bytes -= self._order.pop((shard_id, entry.first_offset), 0)
                self._groups.pop((shard_id, entry.first_offset), None)
            del self.runs[shard_id]


class ReadCache:
    """The entry cache that all logs of a broker share, with a tail region and a catch-up region."""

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

    def put_appended(self, shard_id: int, entry: StoredEntry) -> None:
        self._tail.put(shard_id, entry, entry.size + ENTRY_BYTES_OVERHEAD + BATCH_BYTES_OVERHEAD * len(entry.batches))

    def put_read(self, shard_id: int, *entries: StoredEntry) -> None:
        """Caches consecutive entries of a catch-up read."""
        self._catch_up.put_all(shard_id, entries)
        self._read_bytes += _cost(entries)
        self._note_catching_up(shard_id)

    def _note_catching_up(self, shard_id: int) -> None:
        shards = self._catching_up
        shards[shard_id] = self._read_bytes
        shards.move_to_end(shard_id)
        since_bytes = self._read_bytes - READERS_WINDOW * self._catch_up.capacity_bytes
        while next(iter(shards.values())) < since_bytes:
            shards.popitem(last=False)

    def get(self, shard_id: int, offset: int, max_bytes: int) -> list[StoredEntry]:
        """Returns consecutive entries, starting with the entry that holds the offset, until `max_bytes` is reached.

        Returns [] on a cache miss.
        """
        found: list[StoredEntry] = []
        while max_bytes > 0:
            more = self._following(self._tail, shard_id, offset, max_bytes)
            if not more:
                more = self._following(self._catch_up, shard_id, offset, max_bytes)
            if not more:
                break
            found += more
            offset = more[-1].end_offset
            max_bytes -= sum(map(_SIZE, more))
        if found:
            self.hits += 1
        else:
            self.misses += 1
            self._note_catching_up(shard_id)
        return found

    def has(self, shard_id: int, offset: int) -> bool:
        runs = (self._tail.runs.get(shard_id), self._catch_up.runs.get(shard_id))
        return any(run is not None and run.covering(offset) >= 0 for run in runs)

    def forget(self, shard_id: int) -> None:
        self._tail.forget(shard_id)
        self._catch_up.forget(shard_id)
        self._catching_up.pop(shard_id, None)

    @staticmethod
    def _following(region: _Region, shard_id: int, offset: int, max_bytes: int) -> list[StoredEntry]:
        run = region.runs.get(shard_id)
        at = -1 if run is None else run.covering(offset)
        found: list[StoredEntry] = []
        if run is None or at < 0:
            return found
        while at < len(run.entries) and max_bytes > 0:
            entry = run.entries[at]
            if found and entry.first_offset != found[-1].end_offset:
                break
            found.append(entry)
            max_bytes -= entry.size
            at += 1
        return found
