"""Reads a log from its archive in the object store.

The *archive* is the part of the log that was uploaded, as consecutively numbered objects. The shard's record holds only
the range of those numbers. An offset or a time is found by a binary search over the headers of the objects, and a
sequential reader continues with the next number.

A missing object is reported as damage. If it were assumed to have been trimmed, consumers would skip its messages. Only
the shard's record says what was trimmed.
"""

import asyncio
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import chain, islice
from typing import NamedTuple
from weakref import ref

from magnetar.managed_log.errors import ArchiveDamaged, OffsetTrimmed, Released, TierUnavailable
from magnetar.managed_log.offloading import BLOCK_LEVELS
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segments.cache import ENTRY_BYTES_OVERHEAD, ReadCache
from magnetar.managed_log.segments.span import EMPTY, Span
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.model.records import Archive, Segment, TimestampBounds
from magnetar.metadata.store import MetadataError
from magnetar.runtime.shielding import shield
from magnetar.tier.names import TopicFolder
from magnetar.tier.objects import HEAD_BYTES_MAX, DamagedObject, ObjectHead, decode_blocks, decode_head
from magnetar.tier.store import ObjectMissing, StoreUnavailable
from magnetar.tier.survey import ShardObjects
from magnetar.v1.tier_pb2 import ArchiveHeader
from magnetar.wire.entry import MalformedEntry

READ_BYTES_MAX = 4 << 20
READS_AHEAD = 2
PARSED_BYTES_MAX = 1 << 20
"""The number of bytes that are parsed before yielding to the event loop."""
RANGES_KEPT = 32
PROBES_MAX = 16
"""The number of neighbouring objects that a search tries on each side of a damaged object."""
READS_MAX = 256
"""The maximum number of different offsets that are being read in one log."""
FETCHED_KEPT_S = 10.0
TIMES_KEPT = 256
"""The number of lookups by time whose results are kept."""
WHOLE_OBJECT = -1
"""The position in a report of damage that was found by checking a whole object."""

Entries = asyncio.Future[Span]
HeaderTest = Callable[[ArchiveHeader], bool]


class _Range(NamedTuple):
    """The offsets of a recent read, its first publish time, and the number of the object with the offsets that
    follow.
    """

    first_offset: int
    end_offset: int
    time_us: int
    following: int


class ArchiveReads:
    """The `SegmentSource` for the archive of one log. Each object counts as a segment.

    The methods raise OffsetTrimmed, TierUnavailable, ArchiveDamaged or LogReleased.
    """

    def __init__(self, shard: OwnedShard, tier: TierAccess, cache: ReadCache) -> None:
        self._shard = shard
        self._tier = tier
        self._cache = cache
        self._reading: dict[int, Entries] = {}
        self._fetched: dict[int, Entries] = {}
        self._ranges = deque[_Range](maxlen=RANGES_KEPT)
        self._offsets_by_time: dict[int, int] = {}
        shard.on_lost.append(self._stop)

    @property
    def _archive(self) -> Archive:
        return self._shard.record.archive

    def _stop(self, _: Released) -> None:
        for reading in self._reading.values():
            reading.cancel()

    # --- reading ---

    async def read(self, offset: int, *, max_bytes: int | None = None) -> Span:
        self._shard.check_served()
        reading = self._reading.get(offset) or self._begin(offset, max_bytes)
        try:
            return await shield(reading)
        except asyncio.CancelledError:
            if reading.cancelled():
                self._shard.check_served()
            raise

    def read_ahead(self, offset: int) -> None:
        for _ in range(READS_AHEAD + 1):
            if offset >= self._shard.record.start_offset or len(self._reading) >= self._shard.settings.read_ahead_max:
                return
            if offset not in self._reading and not self._cache.has(self._shard.shard_id, offset):
                self._begin(offset, None)
                return
            known = next((one for one in self._ranges if one.first_offset <= offset < one.end_offset), None)
            if known is None:
                return
            offset = known.end_offset

    def has_fetch(self, offset: int) -> bool:
        """Returns whether a `fetch` of the offset has begun, and no caller has taken its result."""
        return offset in self._fetched

    def fetch(self, offset: int, max_bytes: int | None = None) -> Entries:
        """Starts a read into the cache for a caller that cannot wait and calls again later.

        The future's result is the first entry that was read, or with `max_bytes` all of them. The future is kept for
        FETCHED_KEPT_S, so that the caller makes progress even if the cache has dropped the entries again.
        """

        async def kept_entries() -> Span:
            entries = await self.read(offset, max_bytes=max_bytes)
            return entries if max_bytes else entries.part(offset, 1)

        def forget(fetched: Callable[[], Entries | None]) -> None:
            if offset in self._fetched and self._fetched[offset] is fetched():
                del self._fetched[offset]

        def done(fetched: Entries) -> None:
            if not fetched.cancelled():
                fetched.exception()
            # The timer must not keep the entries in memory after a caller has taken them.
            fetched.get_loop().call_later(FETCHED_KEPT_S, forget, ref(fetched))

        if offset not in self._fetched:
            if len(self._fetched) >= READS_MAX:
                del self._fetched[next(iter(self._fetched))]
            self._fetched[offset] = asyncio.ensure_future(kept_entries())
            self._fetched[offset].add_done_callback(done)
        return self._fetched.pop(offset) if self._fetched[offset].done() else self._fetched[offset]

    def _begin(self, offset: int, max_bytes: int | None) -> Entries:
        if len(self._reading) >= READS_MAX:
            raise TierUnavailable("too many reads of this shard are waiting for the object store")
        size_bytes = max_bytes or min(READ_BYTES_MAX, self._cache.ahead_bytes // (READS_AHEAD + 1))
        reading = self._reading[offset] = asyncio.ensure_future(self._read(offset, size_bytes, bool(max_bytes)))

        def done(_: Entries) -> None:
            del self._reading[offset]
            if not reading.cancelled():
                reading.exception()  # No task awaits a read-ahead. If it fails, the next reader of that offset retries.

        reading.add_done_callback(done)
        return reading

    async def _read(self, offset: int, size_bytes: int, is_limit: bool) -> Span:
        """Reads at least one block. The number of blocks is rounded down if the size is a limit, and otherwise up."""
        head = await self.head_at(offset)
        rows = head.header.index
        first = bisect_right(rows, offset, key=lambda row: row.offset) - 1
        costs = [row.position + row.entry_id * ENTRY_BYTES_OVERHEAD for row in (*rows, head.row(len(rows)))]
        if is_limit:
            end = max(first + 1, bisect_right(costs, costs[first] + size_bytes) - 1)
        else:
            end = bisect_left(costs, costs[first] + size_bytes, first + 1, len(rows))
        end_offset = head.row(end).offset
        following = head.header.number + (end_offset == head.header.end_offset)
        self._ranges.appendleft(_Range(rows[first].offset, end_offset, rows[first].time_us, following))
        try:
            found = await self._blocks(head, first, end)
        except ArchiveDamaged:
            if end == first + 1:
                raise
            # The damage may be in a later block, so try to read only the first block.
            found = await self._blocks(head, first, first + 1)
        self._shard.check_served()
        span = found.part(offset)
        self._cache.put_read(self._shard.shard_id, span)
        return span

    async def _blocks(self, head: ObjectHead, first: int, end: int) -> Span:
        """Returns the entries of these blocks, except for entries that hold no messages."""
        spans, envelopes, parsed_bytes = list[Span](), list[bytes](), 0
        start, length = head.byte_range(first, end)
        async with self._using(head.header.number, start) as name:
            for entry in decode_blocks(head, await self._tier.read_archived(name, start, length), first, end):
                # Without the copy, one cached entry would keep the whole response in memory.
                envelopes.append(bytes(entry.envelope))
                parsed_bytes += len(entry.envelope) + ENTRY_BYTES_OVERHEAD * (1 + entry.info.batch_count)
                if parsed_bytes >= PARSED_BYTES_MAX:
                    spans.append(Span.parse(envelopes))
                    envelopes, parsed_bytes = [], 0
                    await asyncio.sleep(0)
            return EMPTY.followed_by([*spans, Span.parse(envelopes)])

    async def head(self, number: int) -> ObjectHead:
        """Returns the header of an object."""
        if self._tier.record.store_id and (head := self._tier.headers.get(self._name(number))) is not None:
            return head
        async with self._using(number, 0) as name:
            head = decode_head(await self._tier.read_archived(name, 0, HEAD_BYTES_MAX))
            if (head.header.shard_id, head.header.number) != (self._shard.shard_id, number):
                raise DamagedObject("the object's header names a different shard or object number")
        self._tier.headers.put(name, head)
        return head

    async def check_intact(self, offset: int, end_offset: int) -> None:
        """Reads all objects that hold these offsets from the store, and verifies their checksums and ranges."""
        head = await self.head_at(offset)
        shard = ShardObjects(self._tier, self._folder, self._shard.shard_id)
        number = head.header.number
        while offset < end_offset:
            async with self._using(number, WHOLE_OBJECT):
                stored = await shard.head(number)  # A cached header would hide damage to the stored one.
                if stored is None:
                    raise DamagedObject("the object is missing or has a damaged header")
                if not stored.header.first_offset <= offset < stored.header.end_offset:
                    raise DamagedObject(f"the object does not hold offset {offset}")
                async with self._tier.checks.transfer(stored.header.body_bytes):
                    if damage := await shard.damage(stored):
                        raise DamagedObject(damage)
            number, offset = number + 1, stored.header.end_offset

    @property
    def _folder(self) -> TopicFolder:
        return TopicFolder(self._tier.record.store_id, self._shard.record.topic, self._archive.topic_created_us)

    def _name(self, number: int) -> str:
        return self._folder.object(self._shard.shard_id, number)

    @asynccontextmanager
    async def _using(self, number: int, position: int) -> AsyncIterator[str]:
        """Yields the name of an object, and translates the errors that occur while it is read."""
        try:
            if not self._tier.record.store_id:
                await self._tier.confirm()
            if not self._tier.record.store_id:
                raise StoreUnavailable("the cluster has no object store configured")
            name = self._name(number)
            try:
                yield name
            except (ObjectMissing, DamagedObject, MalformedEntry) as error:
                self._tier.headers.forget(name)
                await self._shard.check_owned()  # A newer owner may have trimmed the object.
                if number < self._archive.first:
                    raise OffsetTrimmed(self._shard.record.log_start - 1, self._shard.record.log_start) from None
                await self._tier.check_identity()
                cause = "the object does not exist" if isinstance(error, ObjectMissing) else str(error)
                raise self._damaged(name, position, cause) from error
            self._tier.set_damage(name, position, "")
        except (StoreUnavailable, MetadataError) as error:
            raise TierUnavailable(str(error)) from error

    def _damaged(self, name: str, position: int, cause: str) -> ArchiveDamaged:
        problem = (
            f"an object in the archive of {self._shard.record.topic} is damaged: put back a copy of the object, "
            f"or run `magnetar tier verify` (object=`{name}` cause=`{cause}`)"
        )
        self._tier.set_damage(name, position, problem)
        return ArchiveDamaged(problem)

    # --- finding ---

    async def first_where(self, holds: HeaderTest, is_first: HeaderTest, guess: int = -1) -> ObjectHead | None:
        """Returns the first object that meets a condition, which must also hold for all later objects.

        Args:
            is_first: Returns whether a matching header proves by itself that no earlier object matches. In that case
                the search does not need the preceding object, and succeeds even if that object is damaged.
            guess: The object to try first.
        """
        low, high, found = self._archive.first, self._archive.next, None
        while (low := max(low, self._archive.first)) < high:
            try:
                head = await self._readable_head(low, guess if low <= guess < high else (low + high) // 2, high)
            except OffsetTrimmed:
                continue
            if not holds(head.header):
                low = head.header.number + 1
            elif is_first(head.header):
                return head
            else:
                high, found = head.header.number, head
        return found

    async def _readable_head(self, low: int, middle: int, high: int) -> ObjectHead:
        """Returns the header of `middle` or, if that is damaged, of another object from `low` up to `high`."""
        errors = []
        above, below = range(middle, high), range(middle - 1, low - 1, -1)
        for number in dict.fromkeys(chain(islice(above, PROBES_MAX), islice(below, PROBES_MAX), (high - 1, low))):
            try:
                return await self.head(number)
            except ArchiveDamaged as error:
                errors.append(str(error))
        raise ArchiveDamaged(errors[0])

    async def head_at(self, offset: int) -> ObjectHead:
        """Returns the header of the object that holds the offset, which must be below the end of the archive."""
        guess = self._archive.first if offset <= self._archive.start_offset else -1
        guess = next((one.following for one in self._ranges if one.end_offset == offset), guess)
        head = await self.first_where(
            lambda one: one.end_offset > offset, lambda one: one.first_offset <= offset, guess
        )
        if offset < self._shard.record.log_start:
            raise OffsetTrimmed(offset, self._shard.record.log_start)
        if head is None or head.header.first_offset > offset:
            number = self._archive.next - 1 if head is None else head.header.number
            raise self._damaged(self._name(number), 0, f"no archived object holds offset {offset}")
        return head

    async def segment_at(self, offset: int) -> Segment | None:
        header = (await self.head_at(offset)).header
        bounds = TimestampBounds(header.timestamps.max_ms, header.timestamps.ahead_ms)
        return Segment(
            header.ledger_id,
            header.first_offset,
            header.first_time_us,
            header.end_offset - header.first_offset,
            header.payload_bytes,
            bounds if header.HasField("timestamps") else None,
        )

    async def offset_at(self, time_us: int) -> int:
        """Returns the first offset published at or after the time. The offset may have been trimmed since.

        Repeating a recent lookup reads no object. A caller can therefore wait for the store before it acquires a lock.
        """
        archive = self._archive
        if time_us <= archive.start_time_us:
            return archive.start_offset
        if time_us > archive.end_time_us:
            return archive.end_offset
        if time_us not in self._offsets_by_time:
            self._offsets_by_time[time_us] = await self._search_time(time_us)
            if len(self._offsets_by_time) > TIMES_KEPT:
                del self._offsets_by_time[next(iter(self._offsets_by_time))]
        return self._offsets_by_time[time_us]

    async def _search_time(self, time_us: int) -> int:
        end_offset = self._archive.end_offset
        head = await self.first_where(lambda one: one.last_time_us >= time_us, lambda one: one.first_time_us < time_us)
        if head is None:
            return end_offset
        block = bisect_left(head.header.index, time_us, key=lambda row: row.time_us)
        entries = await self._blocks(head, block - 1, block) if block else []
        return next((one.first_offset for one in entries if one.publish_time_us >= time_us), head.row(block).offset)

    async def skip_older(self, offset: int, timestamp_ms: int) -> int:
        """Skips the objects from `offset` on whose Kafka timestamps are all too small, and returns the next offset.

        Objects are grouped into aligned blocks of 2^level objects. The header of a block's last object has the largest
        timestamp of the whole block. The search skips the largest block that it can, so the number of headers that it
        reads is logarithmic in the number of objects.
        """
        number, end, level_max = (await self.head_at(offset)).header.number, self._archive.next, BLOCK_LEVELS - 1
        while number < end and level_max >= 0:
            level = next(level for level in range(level_max, -1, -1) if number % (1 << level) == 0)
            try:
                last = (await self.head(min(number + (1 << level), end) - 1)).header
            except ArchiveDamaged:
                # Do not fail yet, because the match may precede the damaged object. An empty header makes the search
                # try a smaller block.
                last = ArchiveHeader()
            if level < len(last.block_max_ms) and last.block_max_ms[level] < timestamp_ms:
                number, offset = last.number + 1, last.end_offset
            else:
                level_max = level - 1
        return offset

    def published_about_us(self, offset: int) -> int:
        return max([self._archive.start_time_us, *(one.time_us for one in self._ranges if one.first_offset <= offset)])
