"""Reads a log from its bookies: locates the segment and the entry for an offset, and reads ahead.

Concurrent readers of the same offset share one read. The entries are put into the part of the cache that is reserved
for catch-up reads. Nothing beyond the end of the log, which is the last confirmed message, is ever returned.

Reading ahead, compaction and offloading give way to the broker's live traffic (see `ledger/priority.py`).
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol, TypeVar

from magnetar.ledger.errors import ReadError
from magnetar.ledger.priority import STEP_BYTES
from magnetar.ledger.reader_task import Entry, ReaderTask, entries_of
from magnetar.managed_log.errors import OffsetTrimmed, ReadFailed, Released
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.segments.chain import Chain, PageNeeded
from magnetar.managed_log.segments.entry_index import EntryIndex
from magnetar.managed_log.segments.span import EMPTY, Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.cluster.shards import PageNotFound
from magnetar.metadata.model.records import LedgerRecord, Segment
from magnetar.metadata.store import MetadataUnavailable
from magnetar.runtime.shielding import shield
from magnetar.wire.entry import EntryInfo, EntryKind, MalformedEntry, peek_entry
from magnetar.wire.envelope import HEADER_SIZE, payload

SOURCES_MAX = 32
"""The maximum number of segments per log for which a reader is cached."""

PAGES_PER_SEARCH_MAX = 64

REPEATS_MAX = 8
"""How often a read is repeated because compaction replaced segments meanwhile."""

T = TypeVar("T")

READS_AHEAD_MAX = 4
"""The maximum number of concurrent reads of `read_bytes` for one sequential reader.

A bookie can then serve one read while the broker parses the result of another.
"""
PREFETCHED_MAX = 8
"""The number of finished reads ahead that a log remembers. Each sequential reader needs up to two."""
INDEXED_BYTES = 32 << 10
"""The distance between the entries of a read that are indexed.

A reader that has used only a part of a read would otherwise search for its next entry, by reading other entries.
"""
FILLED = 0.9
"""The fraction of `read_bytes` to aim for when estimating how many entries to request."""
CATCH_UP_FACTOR = 2
"""Background reads give way only while they are this many times as fast as the writes to their own log."""
DEFICIT_BYTES_MAX = 256 << 20


class SegmentSource(Protocol):
    """Reads a log's segments from the bookies, the archive, or both (`tiered_reads.py`).

    The asynchronous methods raise ReadFailed, or OffsetTrimmed for messages that this source no longer has.
    """

    async def read(self, offset: int, *, max_bytes: int | None = None) -> Span:
        """Returns at least one entry, starting with the entry that holds the offset, and puts them into the cache."""

    def read_ahead(self, offset: int) -> None:
        """Prefetches the entries at the offset into the cache."""

    async def segment_at(self, offset: int) -> Segment | None:
        """Returns the segment that holds the offset, or None if the source no longer has it."""

    async def offset_at(self, time_us: int) -> int:
        """Returns the source's first offset that was published at or after the time, or its end."""

    def published_about_us(self, offset: int) -> int:
        """Estimates the publish time of a message without a read. Returns 0 if the time is not known."""


class _Source:
    """The reader and the index of one segment's ledger.

    Attributes:
        entries_per_read: How many entries fit into one read, estimated from the last read. It is 0 before the first
            read.
    """

    __slots__ = ("entries_per_read", "index", "last_entry", "reader", "segment")

    def __init__(self, segment: Segment, reader: ReaderTask, last_entry: Callable[[], int]) -> None:
        self.segment = segment
        self.reader = reader
        self.last_entry = last_entry
        self.index = EntryIndex(segment.first_offset - segment.trimmed)
        self.entries_per_read = 0

    @property
    def end_entry(self) -> int:
        return self.last_entry() + 1

    def was_read(self, entries: Sequence[bytes], read_bytes: int) -> None:
        size_bytes = _payload_bytes(entries)
        self.entries_per_read = max(1, int(FILLED * read_bytes * len(entries) / max(1, size_bytes)))


def _payload_bytes(entries: Sequence[bytes]) -> int:
    return sum(map(len, entries)) - HEADER_SIZE * len(entries)


def _header(envelope: bytes, entry_id: int) -> EntryInfo:
    try:
        return peek_entry(payload(envelope))
    except MalformedEntry as error:
        raise ReadFailed(f"cannot parse a log entry: {error} (entry=`{entry_id}`)") from error


def _span(envelopes: Sequence[bytes], first_entry: int) -> Span:
    try:
        return Span.parse(envelopes)
    except MalformedEntry as error:
        raise ReadFailed(f"cannot parse a log entry: {error} (first_entry=`{first_entry}`)") from error


_Fetch = Callable[[_Source, int], Awaitable[Sequence[bytes]]]
"""Reads the envelopes of consecutive entries of a segment, starting at an entry id."""


class SegmentReads:
    """Reads the entries of one log from bookies. The `end_offset` callback returns the end of the log."""

    def __init__(self, shard: OwnedShard, chain: Chain, cache: ReadCache, end_offset: Callable[[], int]) -> None:
        self._shard = shard
        self._chain = chain
        self._cache = cache
        self._end_offset = end_offset
        self._sources: OrderedDict[int, _Source] = OrderedDict()
        self._reading: dict[int, asyncio.Future[Span]] = {}
        self._prefetched: tuple[tuple[int, int], ...] = ()
        """The first offset and the end offset of each of the last reads ahead."""
        self._appended_bytes = 0
        self._deficit_bytes = 0
        """How much more the background reads must read to reach CATCH_UP_FACTOR."""
        shard.on_lost.append(self._stop)

    # --- events of the log ---

    def opened(self, segment: Segment, ledger: LedgerRecord, last_entry: Callable[[], int]) -> None:
        """Registers the ledger that is now being written. Entries up to `last_entry()` are confirmed."""
        reader = self._shard.client.reader(ledger, lac=last_entry)
        self._sources[segment.ledger_id] = _Source(segment, reader, last_entry)

    def appended(self, ledger_id: int, entry_id: int, entry: StoredEntry) -> None:
        self._shard.client.priority.note_write()
        self._appended_bytes += entry.size
        source = self._sources.get(ledger_id)
        if source is not None:
            source.index.add(entry_id, entry.first_offset, entry.publish_time_us)

    def changed(self, ledger: LedgerRecord) -> None:
        """Records that an unclosed ledger is now stored on a different set of bookies."""
        source = self._sources.get(ledger.ledger_id)
        if source is not None:
            source.reader.update(ledger)

    def closed(self, ledger: LedgerRecord) -> None:
        source = self._sources.get(ledger.ledger_id)
        if source is not None:
            source.reader = self._shard.client.reader(ledger, lac=None)
            source.last_entry = lambda: ledger.last_entry

    def trimmed(self, segments: tuple[Segment, ...]) -> None:
        for segment in segments:
            self._sources.pop(segment.ledger_id, None)

    def _stop(self, _: Released) -> None:
        for reading in self._reading.values():
            reading.cancel()

    # --- reading ---

    async def read(self, offset: int, *, max_bytes: int | None = None) -> Span:
        """Returns entries starting with the entry that holds the offset, which must be in the log.

        Reads about `max_bytes` (by default `read_bytes`), and at least one entry. Raises OffsetTrimmed or ReadFailed.
        """
        reading = self._reading.get(offset)
        if reading is None:
            reading = self._begin(offset, partial(self._read_concurrently, reads=1, max_bytes=max_bytes))
        try:
            return await shield(reading)
        except asyncio.CancelledError:
            if reading.cancelled():
                self._shard.check_served()
            raise

    def read_ahead(self, offset: int) -> None:
        """Prefetches the entries at the offset into the cache, unless too many reads are already in progress.

        Once a reader has reached prefetched entries, the entries after those are prefetched. The bookie then reads the
        next entries while the broker delivers the previous ones, and each of the two sets gets half of the capacity.
        """
        shard_id, settings = self._shard.shard_id, self._shard.settings
        reads = min(self._cache.ahead_bytes // settings.read_bytes // 2, READS_AHEAD_MAX)
        if reads and self._cache.has(shard_id, offset):
            offset = next((end for first, end in self._prefetched if first <= offset < end), offset)
        busy = len(self._reading) >= settings.read_ahead_max
        if busy or offset in self._reading or offset >= self._end_offset() or self._cache.has(shard_id, offset):
            return
        self._begin(offset, partial(self._read_in_background, reads=max(1, reads))).add_done_callback(
            self._note_prefetched
        )

    def _note_prefetched(self, reading: asyncio.Future[Span]) -> None:
        if not reading.cancelled() and reading.exception() is None:
            span = reading.result()
            self._prefetched = ((span.first_offset, span.end_offset), *self._prefetched)[:PREFETCHED_MAX]

    async def ledger_entries(self, offset: int) -> AsyncIterator[Entry]:
        """Yields the entries of a closed segment, from the one that holds the offset on, without caching them."""
        source = await self._source_at(offset)
        entry_id = await self._find_offset(source, offset)
        while entry_id < source.end_entry:
            for entry in entries_of(entry_id, await self._read_in_background(source, entry_id, reads=1)):
                entry_id += 1
                yield entry

    def _begin(self, offset: int, fetch: _Fetch) -> asyncio.Future[Span]:
        reading = asyncio.ensure_future(self._read(offset, fetch))
        self._reading[offset] = reading

        def done(_: asyncio.Future[Span]) -> None:
            del self._reading[offset]
            if not reading.cancelled():
                reading.exception()  # a failed read ahead is not an error: the reader of the offset tries again

        reading.add_done_callback(done)
        return reading

    async def _read(self, offset: int, fetch: _Fetch) -> Span:
        span = await self._between_rewrites(partial(self._read_once, offset, fetch))
        self._cache.put_read(self._shard.shard_id, span)
        return span

    async def _between_rewrites(self, read: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of a read during which compaction replaced no segment.

        Otherwise a removed message could enter the cache after the cache was cleared, and outlive its tombstone.
        """
        for _ in range(REPEATS_MAX):
            rewrites = self._chain.rewrites
            try:
                result = await read()
            except ReadFailed:
                if rewrites == self._chain.rewrites:
                    raise
            else:
                if rewrites == self._chain.rewrites:
                    return result
        raise ReadFailed(f"segments kept being compacted during a read: try again (shard=`{self._shard.shard_id}`)")

    async def _read_once(self, offset: int, fetch: _Fetch) -> Span:
        source = await self._source_at(offset)
        entry_id = await self._find_offset(source, offset)
        span = EMPTY
        while not span and entry_id < source.end_entry:
            envelopes = list(await fetch(source, entry_id))
            first, end_offset = entry_id, self._end_offset()
            entry_id += len(envelopes)
            while envelopes and _header(envelopes[-1], first + len(envelopes) - 1).end_offset > end_offset:
                envelopes.pop()
            span = _span(envelopes, first).part(offset)
        if not span or span.first_offset > offset:
            raise ReadFailed(
                f"the segment does not hold the offset (ledger=`{source.segment.ledger_id}` offset=`{offset}`)"
            )
        step = max(1, INDEXED_BYTES * len(envelopes) // max(1, span.size_bytes))
        for at in range(0, len(envelopes), step):
            info = _header(envelopes[at], first + at)
            source.index.add(first + at, info.first_offset, info.publish_time_us)
        source.index.expect_read(first + len(envelopes), span.end_offset)
        return span

    async def _read_in_background(self, source: _Source, first: int, reads: int) -> Sequence[bytes]:
        """Like `_read_concurrently`, but gives way to live traffic.

        Only a read that is expected to be full does so. A reader near the end of the log is itself live traffic.
        """
        priority, read_bytes = self._shard.client.priority, self._shard.settings.read_bytes
        appended_bytes = self._appended_bytes
        is_full = 0 < source.entries_per_read < source.end_entry - first
        if is_full and priority.has_live_traffic and not self._deficit_bytes:
            async with priority.turn():
                found = await self._read_ranges(source, first, min(reads, max(1, STEP_BYTES // read_bytes)))
        else:
            found = await self._read_concurrently(source, first, reads)
        due_bytes = self._deficit_bytes + CATCH_UP_FACTOR * (self._appended_bytes - appended_bytes)
        self._deficit_bytes = min(max(0, due_bytes - _payload_bytes(found)), DEFICIT_BYTES_MAX)
        return found

    async def _read_concurrently(
        self, source: _Source, first: int, reads: int, max_bytes: int | None = None
    ) -> Sequence[bytes]:
        """Reads consecutive entries starting at `first`, using up to `reads` concurrent reads.

        Entries that do not fit are left for the next call.
        """
        if reads > 1 and source.entries_per_read:
            return await self._read_ranges(source, first, reads)
        read_bytes = self._shard.settings.read_bytes
        found = await self._entries(source, first, source.end_entry - 1, max_bytes or read_bytes)
        source.was_read(found, read_bytes)
        return found

    async def _read_ranges(self, source: _Source, first: int, reads: int) -> Sequence[bytes]:
        """Requests only the entries that are expected to fit, so that the bookie loads none that it cannot send."""
        last, step, read_bytes = source.end_entry - 1, source.entries_per_read, self._shard.settings.read_bytes
        starts = range(first, min(first + reads * step, last + 1), step)
        asked = (self._entries(source, start, min(start + step - 1, last), read_bytes) for start in starts)
        found: list[bytes] = []
        for start, part in zip(starts, await asyncio.gather(*asked), strict=True):
            if start == first + len(found):
                found += part
        source.was_read(found, read_bytes)
        return found

    async def _entries(self, source: _Source, first: int, last: int, max_bytes: int) -> Sequence[bytes]:
        """Reads a range of entries. After a failure, rereads a closed ledger's record and retries once.

        Repair may have moved the ledger to other bookies.
        """
        self._check_not_trimmed(source)
        try:
            return await source.reader.read_envelopes(first, last, max_bytes)
        except ReadError as error:
            if not await self._refresh(source):
                raise self._failed(source, error) from error
        try:
            return await source.reader.read_envelopes(first, last, max_bytes)
        except ReadError as error:
            raise self._failed(source, error) from error

    async def _refresh(self, source: _Source) -> bool:
        ledger_id = source.segment.ledger_id
        if ledger_id in self._shard.ledgers:
            return False
        record = await self._closed_ledger(ledger_id)
        if record is None:
            return False
        source.reader = self._shard.client.reader(record, lac=None)
        return True

    def _failed(self, source: _Source, error: ReadError) -> ReadFailed | OffsetTrimmed:
        try:
            self._check_not_trimmed(source)
        except OffsetTrimmed as trimmed:
            return trimmed
        return ReadFailed(str(error))

    def _check_not_trimmed(self, source: _Source) -> None:
        self._check_segment_not_trimmed(source.segment)

    def _check_segment_not_trimmed(self, segment: Segment) -> None:
        """The log can begin inside a merged segment, and so inside a segment that a merge has replaced."""
        start = self._chain.start_offset
        if segment.first_offset < start and segment.end_offset <= start:
            raise OffsetTrimmed(segment.first_offset, start)

    # --- finding ---

    async def segment_at(self, offset: int) -> Segment | None:
        return await self._search(lambda: self._chain.segment_at(offset))

    async def learn_sizes(self, offset: int) -> None:
        """Loads the pages of the segment list (see `segments/chain.py`) that are needed to know how many bytes the log
        holds above the offset.

        Raises ReadFailed.
        """
        await self._search(lambda: self._chain.sized_at(offset))

    async def _search(self, look: Callable[[], Segment | PageNeeded | None]) -> Segment | None:
        for _ in range(PAGES_PER_SEARCH_MAX):
            found = look()
            if not isinstance(found, PageNeeded):
                return found
            await self.load_page(found.page)
        raise ReadFailed(
            f"old segments kept being deleted while the log was searched: try again (shard=`{self._shard.shard_id}`)"
        )

    async def load_page(self, page: int) -> None:
        """Loads a page of segments into the chain. Raises ReadFailed while the metadata store is unresponsive."""
        try:
            self._chain.add_page(page, await self._between_rewrites(partial(self._shard.metadata.page, page)))
        except MetadataUnavailable as error:
            raise ReadFailed(f"the list of older segments could not be read: {error}") from error
        except PageNotFound:
            record = self._shard.record
            if record.first_page <= page < record.first_page + record.pages:
                raise ReadFailed(
                    f"a metadata record that lists the shard's older segments is missing (page=`{page}`)"
                ) from None

    async def _source_at(self, offset: int) -> _Source:
        segment = await self.segment_at(offset)
        if segment is None:
            raise OffsetTrimmed(offset, self._chain.start_offset)
        return await self._source(segment)

    async def _source(self, segment: Segment) -> _Source:
        source = self._sources.get(segment.ledger_id)
        if source is None:
            record = await self._closed_ledger(segment.ledger_id)
            if record is None:
                self._check_segment_not_trimmed(segment)
                raise ReadFailed(f"the record of a closed ledger is missing (ledger=`{segment.ledger_id}`)")
            last_entry = record.last_entry
            source = _Source(segment, self._shard.client.reader(record, lac=None), lambda: last_entry)
            self._sources[segment.ledger_id] = source
        self._sources.move_to_end(segment.ledger_id)
        self._forget_oldest()
        return source

    def _forget_oldest(self) -> None:
        for ledger_id in list(self._sources):
            if len(self._sources) <= SOURCES_MAX:
                break
            if ledger_id not in self._shard.ledgers:
                del self._sources[ledger_id]

    async def _closed_ledger(self, ledger_id: int) -> LedgerRecord | None:
        try:
            return await self._shard.metadata.closed_ledger(ledger_id)
        except MetadataUnavailable as error:
            raise ReadFailed(f"a closed ledger's record could not be read: {error} (ledger=`{ledger_id}`)") from error

    async def _find_offset(self, source: _Source, offset: int) -> int:
        """Returns the id of the last entry that begins at or before the offset."""
        bracket = source.index.with_offset(offset, source.end_entry)
        if bracket.found:
            return bracket.low
        return (
            await self._first_entry(source, bracket.low + 1, bracket.high, lambda info: info.first_offset > offset) - 1
        )

    async def _first_entry(self, source: _Source, low: int, high: int, holds: Callable[[EntryInfo], bool]) -> int:
        """Returns the first entry in low..high-1 that meets the condition, or `high` if none does.

        The condition must also hold for all later entries.
        """
        while low < high:
            middle = (low + high) // 2
            info = await self._info(source, middle)
            low, high = (low, middle) if holds(info) else (middle + 1, high)
        return low

    async def _info(self, source: _Source, entry_id: int) -> EntryInfo:
        info = _header((await self._entries(source, entry_id, entry_id, 1))[0], entry_id)
        source.index.add(entry_id, info.first_offset, info.publish_time_us)
        return info

    async def offset_at(self, time_us: int) -> int:
        """Returns the first offset published at or after the time, or the end offset if there is none yet."""
        return await self._between_rewrites(partial(self._offset_at, time_us))

    async def _offset_at(self, time_us: int) -> int:
        segment = await self._search(lambda: self._chain.segment_before(time_us))
        if segment is None:
            return self._chain.start_offset
        source = await self._source(segment)
        # Messages that are published during the search are treated as coming after the search.
        end_entry, end_offset = source.end_entry, self._end_offset()
        bracket = source.index.since(time_us, end_entry)
        entry_id = await self._first_entry(
            source, bracket.low, bracket.high - 1, lambda i: i.publish_time_us >= time_us
        )
        if entry_id < end_entry:
            info = await self._info(source, entry_id)
            if info.kind is not EntryKind.COMPACTED:
                return info.first_offset
            parts = _span(await self._entries(source, entry_id, entry_id, 1), entry_id)
            return next((part.first_offset for part in parts if part.publish_time_us >= time_us), info.end_offset)
        return end_offset if segment.messages == 0 else min(segment.end_offset, end_offset)

    def published_about_us(self, offset: int) -> int:
        """Estimates the publish time of a message from data in memory. Returns 0 if the time is not known.

        The estimate is the time of an earlier entry in the same segment, at worst its first entry. The oldest segments
        of a long log are not listed in the shard record. For their messages, the oldest listed segment is used, so the
        estimate is later than the real time.
        """
        segment = self._chain.listed_at(offset)
        if segment is None:
            return 0
        source = self._sources.get(segment.ledger_id)
        seen_us = source.index.time_before(offset) if source is not None else 0
        return max(seen_us, self._chain.first_time_us(segment))

    async def last_time_us(self) -> int:
        """Returns the publish time of the newest confirmed message, or 0 if the log is empty."""
        end = self._end_offset()
        if end <= self._chain.start_offset:
            return 0
        return await self._between_rewrites(partial(self._last_time_below, end))

    async def _last_time_below(self, end: int) -> int:
        source = await self._source_at(end - 1)
        return (await self._info(source, source.end_entry - 1)).publish_time_us
