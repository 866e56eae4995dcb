"""Trims a shard's log: unlinks and deletes the segments that no subscription needs, oldest first.

1. `segments/retention.py` computes the trim offset. Messages may be dropped once all subscriptions have durably
   acknowledged them and they have been retained for as long as the topic's policy requires. The messages of an
   unsettled transaction, and all later messages, are kept.
2. A segment is deleted only if the last durable snapshot of the producer table (the state for detecting duplicates)
   covers it, because the next owner rebuilds the table from that snapshot and the messages after it. If an outdated
   snapshot is the only thing that prevents a deletion, a snapshot is written first. A sealed shard has no producer
   table.
3. Ledgers are deleted in the transaction that unlinks them. Bookies delete the entries of ledgers that have no record.
4. Cursors can move and the policy can change while a trim reads metadata, so both are checked again when the
   transaction is built. From then on, no cursor may be placed below `start_offset`, because messages below the start of
   the log could never be acknowledged.
5. An open segment cannot be deleted, so a fully acknowledged open segment is ended if it is large enough or if bookies
   are short of space. If bookies are short of space, producers may be waiting for entries that no bookie accepts. The
   segment then ends before those entries, and they are written to the next segment.
6. An *eviction* deletes segments from the bookies after they were uploaded to the object store. It unlinks them like a
   trim, but ignores the cursors, because the messages remain readable. The start of the log then stays where it is.
   Only a trim of the archive waits for the object store (`archive_trimming.py`).
7. In a compacted topic, a shard that was created by a split or merge deletes only compacted messages. An older value in
   an ancestor would otherwise become the last value of its key again. A sealed shard in which compaction has left no
   message deletes all of its segments. A partition has no ancestors left, so it does not wait for compaction.
8. For the same reason, a shard of any other topic deletes no tombstone until its ancestors are empty, and its bytes
   then count toward their size limit. A shard without tombstones is independent of its ancestors: one unacknowledged
   job in them must not fill the disks, and `retention_bytes` applies to each shard.
9. A partition first has the other partitions record the values that its messages supersede (`partition_deletions.py`).
10. A merged segment loses its oldest part by the same rules, but keeps its ledger (`cutting/cuts.py`).
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import structlog

from magnetar.managed_log.appender import Appender
from magnetar.managed_log.cursor_ledger import CursorLedger
from magnetar.managed_log.cursors.transactions import TransactionTable
from magnetar.managed_log.cutting.cuts import Cut, divided
from magnetar.managed_log.cutting.cuts_task import Cuts
from magnetar.managed_log.deletion import fitting
from magnetar.managed_log.errors import CompactionBlocked, OffsetTrimmed, ReadFailed
from magnetar.managed_log.offloading import Header, after_trim, beginning_with, emptied, evictable_below
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.partition_deletions import PartitionDeletions
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.chain import Chain, PageNeeded, Trimmed, drop_oldest, trimmable_below
from magnetar.managed_log.segments.retention import (
    DEFAULT_RULES,
    ClosedLog,
    OldestSegments,
    RetentionRules,
    Yielding,
    droppable_below,
    look_again_us,
    yielded_below,
)
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import Archive, BookieState, LedgerRecord, Segment, ShardRecord, ShardState
from magnetar.metadata.store import MetadataError, MetadataUnavailable
from magnetar.runtime.shielding import shield
from magnetar.wire.batch import may_have_tombstones
from magnetar.wire.names import LINK

SEARCH_READS = 64
"""The number of reads, of about 1 MiB each, after which a search for tombstones pauses until the next trim."""

log = structlog.get_logger(__name__)


class Trimmer:
    """Deletes the old segments of one log. Only one trim runs at a time; a concurrent call does nothing.

    Attributes:
        start_offset: The offset at which the log begins, or will begin once the transaction in progress is applied.
        is_held: Whether trimming is suspended because cursors may be missing.
        awaited_cursors: The subscriptions whose start is being looked up in the archive. They suspend trimming too.
        rules: The retention rules from the topic's policy. They follow it only every few seconds.
        knows_rules: Whether `rules` has been set. Nothing is deleted until then.
        awaits_compaction: Whether the last trim kept a segment only because it is not compacted yet.
        awaits_ancestors: Whether a trim has kept messages only because an ancestor was not empty.
        following_bytes: The bytes that no subscription needs in a descendant. They count toward the size limit.
        yielding: Set while disks are short of space.
    """

    def __init__(
        self,
        shard: OwnedShard,
        chain: Chain,
        appender: Appender,
        cursors: CursorLedger,
        reads: SegmentReads,
        time_us: Callable[[], int],
        read: Callable[[int], Awaitable[Sequence[StoredEntry]]],
    ) -> None:
        self._shard = shard
        self._chain = chain
        self._appender = appender
        self._cursors = cursors
        self._reads = reads
        self.read = read
        self.partition = PartitionDeletions(shard, read)
        self.time_us = time_us
        self._busy = False
        self.is_held = True
        self.rules = DEFAULT_RULES
        self.knows_rules = False
        self.awaits_compaction = False
        self.awaits_ancestors = False
        self.following_bytes = 0
        self.yielding: Yielding | None = None
        self._may_have_ancestors = bool(shard.record.parents)
        self._searched_to = 0
        self._no_tombstones_from = appender.end_offset
        """Only the messages from `_searched_to` up to this offset can be tombstones."""
        self.start_offset = shard.record.log_start
        self.awaited_cursors: set[str] = set()
        self.is_pinned: Callable[[], bool] = lambda: False
        """Returns whether the start of the log has to stay, although no cursor needs it. Rewrites continue."""
        self.is_offloading: Callable[[], bool] = lambda: False
        self.cuts = Cuts(shard)

    @property
    def may_trim(self) -> bool:
        """Whether the retention rules and all cursors are known, which trimming requires."""
        return self.knows_rules and not self.is_held and not self.awaited_cursors

    @property
    def floor(self) -> int | None:
        """The offset below which no subscription needs messages, or None if there is no subscription."""
        return self._cursors.table.safe_floor()

    @property
    def by_default(self) -> bool:
        """Whether the default retention applies to acknowledged messages, as it does without subscriptions."""
        return self._has_default or self._cursors.table.is_only_hidden

    @property
    def _has_default(self) -> bool:
        return self.rules.has_default and self._shard.remembers_finished()

    @property
    def yieldable_to(self) -> int:
        """The offset below which messages are finished, and only the default retention keeps them."""
        finished_to, floor = self._cursors.table.finished_to if self._has_default else 0, self.floor
        return finished_to if floor is None else min(finished_to, floor)

    @property
    def _keeps_acknowledged(self) -> bool:
        return self.rules.keeps_acknowledged or self.by_default

    @property
    def transactions(self) -> TransactionTable:
        return self._cursors.table.transactions

    @property
    def stable_offset(self) -> int:
        """The offset below which all transactions are settled."""
        first = self.transactions.first_unsettled
        return self._appender.end_offset if first < 0 else first

    @property
    def known_oldest(self) -> Segment | None:
        """The oldest segment, unless it is in a page that is not loaded."""
        oldest = self._chain.oldest()
        return None if isinstance(oldest, PageNeeded) or not oldest else oldest[0]

    @property
    def _may_not_begin(self) -> bool:
        return self._busy or not self.may_trim or self.is_pinned()

    def due(self) -> bool:
        """Cheaply checks whether the cursors have advanced far enough for `trim` to delete something."""
        floor = self._cursors.table.safe_floor()
        oldest = self._chain.oldest()
        if self._may_not_begin or floor is None or self._keeps_acknowledged or self.awaits_ancestors:
            return False
        if self.partition.is_busy:
            return False
        return isinstance(oldest, PageNeeded) or trimmable_below(oldest, min(floor, self.stable_offset)) > 0

    def next_us(self) -> int:
        """Returns a time before which retention lets no further segment go, unless the cursors or the rules change."""
        oldest, appender = self._chain.oldest(), self._appender
        if self.due() or isinstance(oldest, PageNeeded):
            return 0
        closed = self.cuts.with_first_part([segment for segment in oldest if segment.messages])
        # The time at which the last closed segment ends. If it is not known, the result is too early rather than late.
        last_us = self._chain.open_first_time_us if appender.open_bytes else appender.known_last_time_us
        found = ClosedLog(closed, self.floor, 0 if self._shard.record.pages else last_us, by_default=self.by_default)
        return look_again_us(found, self.rules, self._shard.settings.default_retention_us, self._shard.now_us())

    async def trim(self) -> int:
        """Trims the log and returns the number of deleted segments.

        Raises LogReleased, or ReadFailed while the metadata store is unresponsive.
        """
        if self._may_not_begin:
            return 0
        self._busy = True
        try:
            self._end_open_segment()
            trimmed = 0
            while count := await self._trim_some():
                trimmed += count
            try:
                await self._trim_part()
            except ReadFailed as error:  # The caller must still apply the TTL.
                log.warning("a merged segment cannot be trimmed", shard=self._shard.shard_id, problem=str(error))
            return trimmed
        finally:
            self._busy = False

    def _end_open_segment(self) -> None:
        shard = self._shard
        if self._appender.open_bytes >= shard.settings.trim_open_bytes or shard.client.lacks_space(shard.placement):
            self.end_acknowledged()
        has_room = any(one.state is BookieState.WRITABLE for one in shard.client.bookies.registered())
        if has_room and self._appender.open_bytes and shard.client.lacks_space(shard.placement):
            self._end_unwritten()  # Balancing can make the full bookies writable again, but moves only closed segments.

    def end_acknowledged(self) -> bool:
        """Ends the open segment if it is fully acknowledged, so that a trim can delete it. Returns whether it did.

        No trim runs while a log is closed, so call this before closing an idle log.
        """
        appender = self._appender
        floor = self._yielded_to() if self._keeps_acknowledged else self.floor
        if floor is None or floor < appender.end_offset or not appender.open_bytes:
            return False
        return self._end_unwritten()

    def _yielded_to(self) -> int:
        """Returns how far the open segment would be yielded if it ended now."""
        yielding, last_us = self.yielding, self._appender.last_time_us
        if yielding is None or last_us >= yielding.before_us:
            return 0
        is_forced = last_us < yielding.forced_before_us
        return self.yieldable_to if is_forced else min(self.yieldable_to, yielding.groups_floor)

    def _end_unwritten(self) -> bool:
        """Ends the open segment if it is idle, or blocked by read-only bookies. Returns whether it did."""
        appender = self._appender
        if appender.is_idle:
            appender.end_segment()
            return True
        if appender.lacks_space and not self._shard.is_silent:
            appender.end_for_space()
            return True
        return False

    async def _trim_some(self) -> int:
        rules = self.rules
        oldest = await self._oldest()
        boundary = self._with_compaction(oldest, await self._boundary(oldest), rules)
        if self.is_pinned():
            return 0
        count = trimmable_below(oldest, boundary)
        if count:
            boundary = await self._with_older_values(oldest[count - 1].end_offset, rules)
        if count := trimmable_below(oldest, min(boundary, self.stable_offset)):
            end = oldest[count - 1].end_offset
            boundary = await self.partition.prepare(end, self.budgeted_bytes(end))
            oldest = await self._oldest()  # Compaction may have replaced segments meanwhile.
        return await self._unlink(oldest, boundary if count else 0, rules, evicts=False)

    async def _trim_part(self) -> None:
        """Shortens the oldest segment if it is a merged one (rule 10)."""
        rules, segment = self.rules, self.known_oldest
        if segment is None or not segment.merge:
            return

        async def may_drop(cut: Cut) -> bool:
            return await self._boundary(divided(segment, cut)) >= cut.offset

        if (cut := await self.cuts.last(segment, may_drop)) is None:
            return
        limit = min(cut.offset, self._with_compaction(divided(segment, cut), cut.offset, rules), self.stable_offset)
        limit = await self._with_older_values(limit, rules)
        limit = await self.partition.prepare(limit, self.budgeted_bytes(limit))
        if limit > self.covered_offset():
            await shield(self._cursors.store_snapshot())
        limit = min(limit, self.covered_offset())

        async def is_within_limit(cut: Cut) -> bool:
            return cut.offset <= limit

        if cut.offset <= limit or (cut := await self.cuts.last(segment, is_within_limit)) is not None:
            await self._shard.change(partial(self._shorten, segment, cut, rules))

    def _shorten(self, segment: Segment, cut: Cut, rules: RetentionRules, record: ShardRecord) -> ShardChange | None:
        current = record.segments if record.pages == 0 else self._chain.oldest()
        if isinstance(current, PageNeeded) or current[:1] != (segment,) or self.is_pinned():
            return None
        # The log must not begin inside an object. Without a policy, a trim does not skip the object being uploaded.
        is_requested_upload = rules.offload_after_us is None and self.is_offloading()
        if cut.offset < record.archived_below or is_requested_upload or not self._may_drop(cut.offset, rules):
            return None
        shorter = drop_oldest(record, (*divided(segment, cut), *current[1:]), 1)
        state = replace(record.compaction, merges=record.compaction.merges + 1)
        after = replace(shorter.record, archive=after_trim(record, cut.offset, rules), compaction=state)
        self.start_offset = after.log_start
        return ShardChange(after, put_pages=shorter.put_pages)

    def budgeted_bytes(self, offset: int) -> int | None:
        """Returns the size that rule 9 has to compare below the offset, or None if no budget applies."""
        size_bytes = self.spare_bytes(max(self._chain.start_offset, self._shard.record.kept_from), offset)
        return size_bytes if self.rules.compaction is None else None

    async def _with_older_values(self, offset: int, rules: RetentionRules) -> int:
        """Returns how far, up to the offset, messages may be deleted although they may supersede older values."""
        record = self._shard.record
        if rules.compaction is None or record.archive:
            return await self.with_ancestors(offset, self.spare_bytes(self._chain.start_offset, self.floor))
        # A limit on the age deletes the peer's older values too, but a limit on the size need not.
        if rules.retention_bytes and not record.compaction.is_emptied:
            try:
                await self.before_tombstone_removal(offset)
            except CompactionBlocked, MetadataError:
                return 0  # The next trim asks again.
        return offset

    def appended(self, entry: StoredEntry) -> None:
        """Notes a new entry, so that rule 8 need not read it back."""
        if self._may_have_ancestors and any(may_have_tombstones(batch.batch) for batch in entry.batches):
            self._no_tombstones_from = entry.end_offset

    async def with_ancestors(self, offset: int, spare_bytes: int) -> int:
        """Returns how far, up to the offset, rule 8 allows messages to be deleted. Raises ReadFailed.

        Args:
            spare_bytes: The bytes in this log that no subscription needs.
        """
        parts, limit = self._shard.compaction, offset
        end = min(offset, self._no_tombstones_from)
        self._searched_to = max(self._searched_to, self._chain.log_start)
        if self._may_have_ancestors and self._searched_to < end and parts is not None:
            are_empty = await parts.older.trim_ancestors(self._shard.record, 0)
            # Evicted messages are searched only when the archive is trimmed (rule 6).
            may_read = not self._searched_to < self._chain.start_offset < offset
            if not are_empty and may_read and await self._find_tombstone(end):
                are_empty = await parts.older.trim_ancestors(self._shard.record, spare_bytes + self.following_bytes)
            if are_empty:
                self._may_have_ancestors = False
            elif self._searched_to < end:
                limit = self._searched_to
        self.awaits_ancestors = limit < offset
        return limit

    async def _find_tombstone(self, end: int) -> bool:
        """Advances `_searched_to` toward `end`, and returns whether it has stopped at a committed tombstone."""
        for _ in range(SEARCH_READS):
            if self._searched_to >= min(end, self.stable_offset):
                break
            try:
                entries = await self.read(self._searched_to)
            except OffsetTrimmed:
                break  # The archive was trimmed meanwhile.
            for entry in entries:
                if any(may_have_tombstones(batch.batch) for batch in entry.batches):
                    return entry.first_offset < end
                self._searched_to = max(self._searched_to, entry.end_offset)
        return False

    async def before_tombstone_removal(self, offset: int) -> None:
        """Records it if a former peer misses tombstones below the offset. Raises CompactionBlocked or MetadataError."""
        if self._shard.compaction is not None and LINK not in self._cursors.table.cursors:
            await self._shard.compaction.older.before_unlinked_removal(self._shard.record, offset)

    def _with_compaction(self, oldest: tuple[Segment, ...], boundary: int, rules: RetentionRules) -> int:
        """Returns the offset below which messages may be dropped, given the one that retention allows (rule 7)."""
        record, self.awaits_compaction = self._shard.record, False
        if record.compaction.is_emptied:
            return self._appender.end_offset if (floor := self.floor) is None else floor
        if rules.compaction is None or rules.compaction.active or not record.parents or record.archive:
            return boundary
        limit = record.compaction.compacted_to
        self.awaits_compaction = trimmable_below(oldest, boundary) > trimmable_below(oldest, limit)
        return min(boundary, limit)

    async def evictable(self) -> tuple[Segment, ...]:
        """Returns the oldest segments if they are archived and due for eviction. Raises ReadFailed."""
        shard, rules, oldest = self._shard, self.rules, await self._oldest()
        archive = shard.record.archive
        if not self.knows_rules or not trimmable_below(oldest, shard.record.archived_below):
            return ()
        if shard.client.lacks_space(shard.placement):
            rules = replace(rules, local_retention_us=0)
        if rules.local_bytes:
            await self._reads.learn_sizes(self._chain.start_offset)
        next_time_us = await self._next_time_us(oldest) if shard.record.pages else archive.end_time_us
        found = OldestSegments(oldest, next_time_us, self.spare_bytes(self._chain.start_offset, None))
        return oldest[: trimmable_below(oldest, evictable_below(found, archive, rules, shard.now_us()))]

    async def evict(self, boundary: int) -> int:
        """Removes archived segments below the offset from the bookies, and returns their number.

        Raises the same errors as `trim`.
        """
        if self._busy:
            return 0
        self._busy = True
        try:
            return await self._unlink(await self._oldest(), boundary, self.rules, evicts=True)
        finally:
            self._busy = False

    async def trim_archive(self, archive: Archive, kept: Header | None, rules: RetentionRules) -> None:
        """Drops the archive's objects that precede `kept`, or all objects if `kept` is None.

        Does nothing if the archive, the cursors or the retention rules have changed so that the objects are still
        needed.
        """

        def build(record: ShardRecord) -> ShardChange | None:
            if record.archive.first != archive.first or (kept is None and record.archive != archive):
                return None
            after = emptied(archive) if kept is None else beginning_with(record.archive, kept)
            if after.start_offset > record.start_offset or not self._may_drop(after.start_offset, rules):
                return None
            self.start_offset = after.start_offset
            return ShardChange(replace(record, archive=after))

        await self._shard.change(build)

    def refresh_rules(self) -> RetentionRules:
        """Loads and returns the newest rules. Call this immediately before dropping messages."""
        self.rules = self._shard.newest_rules(self._shard.record.topic) or self.rules
        return self.rules

    def _may_drop(self, boundary: int, rules: RetentionRules) -> bool:
        floor = self.floor
        return self.refresh_rules() == rules and not self.awaited_cursors and (floor is None or floor >= boundary)

    async def _unlink(self, oldest: tuple[Segment, ...], boundary: int, rules: RetentionRules, *, evicts: bool) -> int:
        boundary = min(boundary, self.stable_offset)
        if trimmable_below(oldest, boundary) > trimmable_below(oldest, self.covered_offset()):
            # Shielded because acknowledgements await the same future.
            await shield(self._cursors.store_snapshot())
        count = trimmable_below(oldest, min(boundary, self.covered_offset()))
        if count == 0:
            return 0
        ledgers = await self.ledgers_of(oldest[:count])
        count = min(count, fitting(ledgers))
        floor_time_us = 0
        if self._is_all(oldest, count):
            floor_time_us = await self._appender.learn_last_time()
        return await self._drop(oldest, count, ledgers[:count], floor_time_us, rules, evicts)

    def covered_offset(self) -> int:
        """Returns the offset below which no message is needed to rebuild the producer table."""
        is_sealed = self._shard.record.state is ShardState.SEALED
        return self._appender.end_offset if is_sealed else self._cursors.covered_offset

    async def _oldest(self) -> tuple[Segment, ...]:
        while isinstance(found := self._chain.oldest(), PageNeeded):
            await self._reads.load_page(found.page)
        return found

    async def _boundary(self, oldest: tuple[Segment, ...]) -> int:
        """Returns the offset below which messages may be dropped."""
        floor = self._cursors.table.safe_floor()
        if floor is not None and not self._keeps_acknowledged:
            return floor
        next_time_us = await self._next_time_us(oldest)
        if self.rules.retention_bytes:
            await self._reads.learn_sizes(self._chain.start_offset if floor is None else floor)
        spare_bytes = self.spare_bytes(self._chain.start_offset, floor) + self.following_bytes
        found = OldestSegments(oldest, next_time_us, spare_bytes, self._shard.record.kept_from)
        default_us = self._shard.settings.default_retention_us
        boundary = droppable_below(found, floor, self.rules, default_us, self.time_us(), by_default=self.by_default)
        if self.yielding is None:
            return boundary
        return max(boundary, yielded_below(found, self.yieldable_to, self.yielding))

    async def _next_time_us(self, oldest: tuple[Segment, ...]) -> int:
        """Returns an upper bound on the time of the last write to these segments, or 0 if it is not known."""
        if not oldest or oldest[-1].messages == 0:
            return 0
        following = await self._reads.segment_at(oldest[-1].end_offset)
        if following is None or following is oldest[-1]:
            return await self._appender.learn_last_time()
        return self._chain.first_time_us(following) or self._appender.last_time_us

    def spare_bytes(self, offset: int, floor: int | None) -> int:
        """Returns the approximate number of bytes on bookies, from the offset on, that no subscription needs."""
        log = self._appender.open_bytes, self._appender.end_offset
        needed = 0 if floor is None else self._chain.bytes_above(floor, *log)
        return self._chain.bytes_above(offset, *log) - needed

    async def ledgers_of(self, segments: tuple[Segment, ...]) -> list[LedgerRecord]:
        """Reads the ledger records of closed segments. Raises ReadFailed."""
        ids = [segment.ledger_id for segment in segments]
        try:
            found = await self._shard.metadata.closed_ledgers(ids)
        except MetadataUnavailable as error:
            raise ReadFailed(f"the metadata of closed ledgers could not be read: {error}") from error
        missing = [ledger_id for ledger_id in ids if ledger_id not in found]
        if missing:
            raise ReadFailed(f"the metadata of some closed ledgers is missing (ledgers=`{missing}`)")
        return [found[ledger_id] for ledger_id in ids]

    def _is_all(self, oldest: tuple[Segment, ...], count: int) -> bool:
        return self._shard.record.pages == 0 and count == len(oldest)

    async def _drop(
        self,
        oldest: tuple[Segment, ...],
        count: int,
        ledgers: list[LedgerRecord],
        floor_time_us: int,
        rules: RetentionRules,
        evicts: bool,
    ) -> int:
        """Deletes the oldest `count` segments in one transaction, and returns their number.

        Returns 0 if the chain, the cursors or the rules have changed in the meantime. The next trim then tries again.
        """
        dropped: Trimmed | None = None

        def build(record: ShardRecord) -> ShardChange | None:
            nonlocal dropped
            current = record.segments if record.pages == 0 else self._chain.oldest()
            if isinstance(current, PageNeeded) or current[:count] != oldest[:count]:
                return None
            boundary = oldest[count - 1].end_offset
            if not (boundary <= record.archived_below if evicts else self._may_drop(boundary, rules)):
                return None
            dropped = drop_oldest(record, current, count)
            after = dropped.record if evicts else replace(dropped.record, archive=after_trim(record, boundary, rules))
            self.start_offset = after.log_start
            if not after.segments and not after.pages:
                # Keep the last publish time in the record. No remaining segment holds it, and later messages must not
                # get an earlier time.
                last_us = max(after.floor_time_us, floor_time_us, self._appender.last_time_us)
                after = replace(after, floor_time_us=last_us)
            return ShardChange(
                after, delete_ledgers=tuple(ledgers), put_pages=dropped.put_pages, delete_pages=dropped.delete_pages
            )

        page = self._shard.record.first_page if self._shard.record.pages else None
        if not await self._shard.change(build) or dropped is None:
            return 0
        if page is not None:
            self._chain.drop_page(page)
        self._reads.trimmed(dropped.segments)
        return count
