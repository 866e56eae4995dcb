"""The log of a shard that this broker owns: an unbounded sequence of messages, and the cursors into it.

- Appends pass through Appender and WriterTask to the bookies. Queued batches are grouped into one entry, and entries
  are confirmed in order.
- Reads pass from the bookies through SegmentReads and ReadCache. They return only confirmed entries. They
  stop at the first unsettled transaction, and skip aborted messages (`cursors/transactions.py`).
- With tiered storage, Offloader moves older segments to an object store, and TieredReads reads them from there.
- In a compacted topic, Compactor replaces closed segments with segments that lack the superseded messages.
- In other topics, Merger replaces small closed segments with one segment that has the same entries.
- Acknowledgements pass through CursorTable and CursorLedger to the bookies. They take effect in memory immediately and
  become durable in groups.

All metadata changes go through one OwnedShard. An idle log runs no task.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType

from magnetar.ledger.pacing.bookie_sets import BookieSet
from magnetar.ledger.placement.replication import Replication
from magnetar.managed_log.appender import AppendedEntry, Appender, AppendEvents, PendingBatch, TaggedBatch, tags_among
from magnetar.managed_log.closing import CLOSED
from magnetar.managed_log.compaction_round import Removable
from magnetar.managed_log.compactor import Compactor
from magnetar.managed_log.cursor_ledger import CursorLedger, ProducerSnapshot
from magnetar.managed_log.cursors.cursor import RANGE_MESSAGES_MAX, AckBeyondEnd, Cursor, InvalidAck
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery, Range
from magnetar.managed_log.cursors.schedule_outbox import OutgoingList
from magnetar.managed_log.errors import (
    OffsetTrimmed,
    ReadFailed,
    Released,
)
from magnetar.managed_log.merging.merger import Merger
from magnetar.managed_log.offloading import evicted_part
from magnetar.managed_log.owned_shard import LogParts, OwnedShard, PlacementSource
from magnetar.managed_log.ownership import LogOwnership
from magnetar.managed_log.recovery import Inheritance, OnLoss, TakenOver, end_ledgers, inherit, take_over
from magnetar.managed_log.replay import ReplayLimit
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.segments.chain import Chain
from magnetar.managed_log.segments.gaps import TaggedEntry, committed
from magnetar.managed_log.segments.retention import LOOK_AGAIN_LEAST_US, ClosedLog, RetentionRules, look_again_us
from magnetar.managed_log.segments.span import EMPTY, Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.managed_log.tiered_reads import LogArchive, TieredReads
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import (
    VACANT,
    CompactionState,
    Exclusivity,
    LedgerRecord,
    LedgerState,
    Segment,
    ShardRecord,
    SubscriptionType,
)
from magnetar.metadata.txns.shards import ShardChange
from magnetar.runtime.shielding import shield
from magnetar.wire.entry import EntryBatch


class ManagedLog:
    """The log of one shard. Use `open` to create an instance.

    Attributes:
        ownership: Confirms that this broker owns the shard, and closes, hands off, seals or deletes the log.
        tasks: Runs the tasks that serve the shard. All shards share it, so each caller cancels its own task.
        archive: The part of the log that is in the object store.
        trimmer: Deletes old segments. It is initially held, because a subscription may not have a cursor here yet.
        on_appended: Called once for each confirmed group of batches, in order, after `end_offset` has advanced. The
            batches have their offsets by then.
        on_end: Callbacks that are called each time `end_offset` or `stable_offset` advances.
        on_cursors_stored: Callbacks that are called each time changes of cursors have become durable.
        on_record_changed: Called after each change of the shard's record.
        on_unsettled: Called when the log has stored a batch or an acknowledgement of a transaction.
        transactions: The unsettled and the aborted messages.
        on_entry: If set, it is called with each confirmed entry, before `on_appended`.
        producer_chunks: The producer table from the last durable snapshot when the log was opened. It is valid until
            `producer_snapshot` is set.
        producers_covered_offset: The offset up to which `producer_chunks` is complete.
        has_lost_cursors: Whether cursors that should have existed when the log was opened may be missing.
    """

    def __init__(self, shard: OwnedShard, cache: ReadCache, taken: TakenOver) -> None:
        self._shard = shard
        self.shard_id = shard.shard_id
        self.tasks = shard.supervisor
        self._cache = cache
        self._chain = Chain(shard.record)
        self.on_appended: Callable[[list[PendingBatch]], None] = lambda batches: None
        self.on_end: list[Callable[[], None]] = []
        self.on_cursors_stored: list[Callable[[], None]] = []
        self.on_record_changed: Callable[[], None] = lambda: None
        self.on_unsettled: Callable[[], None] = lambda: None
        self.on_entry: Callable[[StoredEntry], None] | None = None
        self.producer_chunks = taken.replay.producers
        self.producers_covered_offset = taken.replay.covered_offset
        self.has_lost_cursors = taken.replay.has_gaps
        events = AppendEvents(self._segment_started, self._entries_confirmed, self._segment_ended, self._find_last_time)
        self._appender = Appender(shard, self._chain, taken.end_offset, events)
        self._reads = SegmentReads(shard, self._chain, cache, lambda: self._appender.end_offset)
        self._cursors = CursorLedger(shard, taken.replay, self._unchanged_producers, self._cursors_stored)
        self.transactions = self._cursors.table.transactions
        self._forget_aborted(shard.record)
        self.trimmer = Trimmer(
            shard, self._chain, self._appender, self._cursors, self._reads, self.expiry_time_us, self.read
        )
        self.archive = LogArchive(shard, self._chain, cache, self._appender, self._reads, self.trimmer)
        self.trimmer.is_offloading = lambda: self.archive.is_offloading
        self.merger = Merger(shard, self._reads, self.trimmer)
        self.removable: Removable | None = None
        self._compactor: Compactor | None = None
        self._rewrites = shard.record.compaction.rewrites
        self._source = TieredReads(shard, self._reads, lambda: self.archive.offloader().reads)
        self._loop = asyncio.get_running_loop()
        self._replay = ReplayLimit(shard.settings.replay_bytes, shard.settings.replay_pause_s)
        self.ownership = LogOwnership(shard, self._appender, self._cursors, self._reads)
        delayed_us = max((cursor.returned.time_us for cursor in self.cursors.values()), default=0)
        self._delay_time = max(shard.now_us(), delayed_us), self._loop.time()
        self._lacks_rack_since: dict[int, float] = {}
        shard.on_changed.append(self._record_changed)
        shard.on_ensemble.append(self._reads.changed)
        shard.on_lost.append(self._stopped)
        cache.forget(shard.shard_id)

    @classmethod
    async def open(
        cls,
        metadata: ShardMetadata,
        parts: LogParts,
        on_released: Callable[[Released], None],
        placement: PlacementSource | None = None,
    ) -> ManagedLog:
        """Takes over the log of a shard that this broker has claimed through `metadata`, and recovers its open ledgers.

        `on_released` is called once when this broker loses ownership of the shard, even if the loss is detected during
        this call. Raises LogReleased, LogUndecided (retriable), ReadFailed (retriable) or LogDamaged.
        """
        shard = OwnedShard(metadata, parts, on_released, placement)
        opened = cls(shard, parts.cache, await take_over(shard))
        await opened._return_to_end()
        await opened._advance_to_start()
        return opened

    async def _advance_to_start(self) -> None:
        """Acknowledges the messages that were already trimmed.

        Cursors from a restored metadata backup may lack these acks.
        """
        for cursor in list(self.cursors.values()) if self.record.archive.next else ():
            if cursor.floor < self.start_offset:
                await shield(self.ack(cursor.name, floor=self.start_offset))

    async def _return_to_end(self) -> None:
        """Durably rewinds cursors that are beyond the end of the log, before any message gets an offset there.

        A cursor can be beyond the end only after a data loss that an operator accepted. New messages then reuse the
        lost offsets. Without the rewind, subscriptions would skip the new messages. The last snapshot of the producer
        table would also appear to include the new messages, so the next owner would not detect duplicates of them.
        """
        end, table = self.end_offset, self._cursors.table
        beyond = [
            cursor
            for cursor in table.cursors.values()
            if cursor.floor > end
            or (cursor.acked and cursor.acked.max() >= end)
            or max(cursor.returned.last_offset, *cursor.outgoing.offsets, -1) >= end
            or any(ranges[-1][1] > end for ranges in cursor.holds.values())
        ]
        reached = max(self._cursors.covered_offset, table.finished_mark, *(one[1] for one in table.marked_ranges[-1:]))
        if not beyond and reached <= end and not self.transactions.reaches_beyond(end):
            return
        self.transactions.truncate(end)
        table.mark_finished(min(table.finished_mark, end))
        for cursor in beyond:
            table.seek(cursor.name, min(cursor.floor, end))
        self.producers_covered_offset = min(self.producers_covered_offset, end)
        await shield(self._cursors.store_snapshot())

    @classmethod
    async def open_handed_off(
        cls,
        metadata: ShardMetadata,
        inherited: Inheritance | None,
        parts: LogParts,
        on_released: Callable[[Released], None],
        placement: PlacementSource | None = None,
    ) -> ManagedLog:
        """Opens the log of a shard that the previous owner has handed off to this broker. No recovery is needed.

        Raises the same errors as `open`.
        """
        shard = OwnedShard(metadata, parts, on_released, placement)
        taken = await inherit(shard, inherited)
        opened = cls(shard, parts.cache, taken)
        if shard.ledgers:
            opened._appender.begin_in_last(taken.last_time_us or await opened._find_last_time())
        return opened

    @staticmethod
    async def recover_and_close(
        metadata: ShardMetadata, parts: LogParts, *, accept_loss: bool = False, on_loss: OnLoss | None = None
    ) -> None:
        """Recovers and closes the ledgers that the previous owner left open, without opening the log.

        This broker must have claimed the shard through `metadata`. It remains the owner, as after an idle close.
        `accept_loss` means that an operator accepts the loss of the entries that no bookie returns. Raises the same
        errors as `open`.
        """
        shard = OwnedShard(metadata, parts, lambda released: None)
        try:
            await end_ledgers(shard, accept_loss=accept_loss, on_loss=on_loss)
        finally:
            shard.abandon(CLOSED)

    # --- facts ---

    @property
    def record(self) -> ShardRecord:
        return self._shard.record

    @property
    def start_offset(self) -> int:
        """The first offset that is not trimmed."""
        return self._chain.log_start

    @property
    def trimmed_to(self) -> int:
        """Like `start_offset`, but includes a trim whose transaction is in progress."""
        return max(self.start_offset, self.trimmer.start_offset)

    @property
    def kept_from(self) -> int:
        """The first offset that was neither trimmed nor deleted by request."""
        return max(self.start_offset, self.record.kept_from)

    @property
    def unfinished_from(self) -> int:
        """The first offset that is kept and not finished (see `cursors/cursor.py`)."""
        return max(self.kept_from, self._cursors.table.finished_to)

    def finished_ranges(self) -> tuple[Range, ...]:
        """Returns the finished messages that follow an unfinished one, in ascending order."""
        return self._cursors.table.finished_ranges()

    @property
    def end_offset(self) -> int:
        """The offset after the last confirmed message."""
        return self._appender.end_offset

    @property
    def stable_offset(self) -> int:
        """The offset of the first message of an unsettled transaction, or `end_offset`. It never decreases."""
        first = self.transactions.first_unsettled
        return self._appender.end_offset if first < 0 else first

    @property
    def queued_bytes(self) -> int:
        """Bytes of batches that wait to be sent to a ledger."""
        return self._appender.queued_bytes

    @property
    def is_idle(self) -> bool:
        """Whether every append is confirmed and no metadata change, roll or trim is in progress."""
        return self._appender.is_idle and not self._shard.is_busy

    @property
    def released(self) -> Released | None:
        return self._shard.released

    @property
    def is_empty(self) -> bool:
        """Whether the log holds no messages and has no open data ledger."""
        return not (self.record.segments or self.record.pages or self.record.archive)

    async def last_time_us(self) -> int:
        """Returns the publish time of the last message, or 0 if there has been none. Raises ReadFailed."""
        return await self._appender.learn_last_time()

    def stalled_because(self) -> str:
        """Returns the reason why appended batches cannot be stored, or "" if nothing blocks them."""
        return self._appender.stalled_because()

    def backlog_bytes(self, floor: int) -> int:
        """Returns the approximate number of bytes that the log holds at or above the offset `floor`."""
        chain, ends = self._chain, (self._appender.open_bytes, self.end_offset)
        local_bytes = chain.bytes_above(floor, *ends)
        if floor >= chain.start_offset or not self.archive.has_evicted:
            return local_bytes
        archive = self.record.archive
        evicted_bytes = max(0, archive.size_bytes + chain.bytes_above(archive.end_offset, *ends) - local_bytes)
        above = chain.start_offset - max(floor, archive.start_offset)
        return local_bytes + evicted_bytes * above // (chain.start_offset - archive.start_offset)

    async def segment_at(self, offset: int) -> Segment:
        """Returns the segment that holds the offset, which must be below the end offset.

        The open segment is described as if it ended at its last confirmed entry. Raises OffsetTrimmed or ReadFailed.
        """
        segment = await self._source.segment_at(offset)
        if segment is None:
            raise OffsetTrimmed(offset, self.start_offset)
        return segment if segment.messages else self._appender.confirmed_part(segment)

    @property
    def bookie_set(self) -> BookieSet | None:
        """The bookie set in which batches wait for the bookies, or None if no ledger is open."""
        writer = self._appender.writer
        return None if writer is None else writer.bookie_set

    def open_bytes_held(self) -> dict[str, int]:
        """Returns the approximate number of bytes of the open segment that each bookie stores."""
        writer = self._appender.writer
        if writer is None:
            return {}
        as_closed = replace(
            writer.record, state=LedgerState.CLOSED, last_entry=writer.next_entry - 1, length=writer.length
        )
        return as_closed.bytes_held()

    def published_about_us(self, offset: int) -> int:
        """Estimates the publish time of a message without reading it. Returns 0 if the time is not known.

        The estimate is usually too early, by at most the time that the message's segment spans.
        """
        return self._source.published_about_us(offset)

    def is_younger(self, offset: int, time_us: int) -> bool:
        """Returns whether the message is known, without reading it, to have been published at or after this time."""
        segments = self.record.segments
        return bool(segments) and offset >= segments[0].first_offset and self.published_about_us(offset) >= time_us

    # --- appending ---

    def append(self, batch: PendingBatch) -> None:
        """Queues the batch for the next entry; `on_appended` is called when it is durable. Raises LogReleased."""
        self._appender.append(batch)

    def append_tagged(self, batch: TaggedBatch) -> None:
        """Like `append`, for a batch of a transaction."""
        self._appender.has_tags = True
        self._appender.append(batch)

    def track_native_timestamps(self) -> None:
        """Makes the timestamp bounds of segments cover native batches too, at the cost of decoding each batch."""
        self._appender.decodes_native = True

    def _segment_started(self, ledger: LedgerRecord, last_entry: Callable[[], int]) -> None:
        self._reads.opened(Segment(ledger.ledger_id, self.end_offset), ledger, last_entry)

    def _entries_confirmed(self, ledger_id: int, entries: list[AppendedEntry]) -> None:
        batches: list[PendingBatch] = []
        for entry in entries:
            parts = [EntryBatch(b.first_offset, b.count, b.data, b.selection) for b in entry.batches]
            if self._appender.has_tags and (tags := tags_among(entry.batches)):
                stored = self._tagged_entry(entry, parts, tags)
            else:
                stored = StoredEntry(entry.first_offset, entry.end_offset, entry.publish_time_us, parts)
            self._cache.put_appended(self.shard_id, Span.of((stored,)))
            self._reads.appended(ledger_id, entry.entry_id, stored)
            self.trimmer.appended(stored)
            if self.on_entry is not None:
                self.on_entry(stored)
            batches += entry.batches
        self.on_appended(batches)
        open_bytes, snapshot_bytes = self._appender.open_bytes, self._cursors.snapshot_bytes
        if self._replay.appended(len(batches), open_bytes, snapshot_bytes, self._loop.time()):
            self._cursors.store_snapshot()
        if self.on_end:
            for callback in list(self.on_end):
                callback()

    def _tagged_entry(self, entry: AppendedEntry, batches: list[EntryBatch], tags: Sequence[bytes]) -> StoredEntry:
        for batch, tag in zip(batches, tags, strict=True):
            if tag:
                self.transactions.add(tag, batch.first_offset, batch.end_offset)
        self.on_unsettled()
        return TaggedEntry(entry.first_offset, entry.end_offset, entry.publish_time_us, batches, tags)

    def _segment_ended(self, closed: LedgerRecord) -> None:
        self._reads.closed(closed)
        self._cursors.store_snapshot()
        self._replay.segment_ended(self._loop.time())

    async def _find_last_time(self) -> int:
        try:
            # The record has the time of the last archived message, so this works even if the bookies have lost it.
            is_archived = self.record.archived_below >= self.end_offset
            found_us = 0 if is_archived else await self._reads.last_time_us()
        except OffsetTrimmed:
            # The last message was trimmed meanwhile. The trim has stored the message's publish time in the shard
            # record.
            found_us = 0
        return max(found_us, self.record.floor_time_us, self.record.archive.end_time_us)

    # --- reading ---

    async def read(
        self, offset: int, *, max_bytes: int = 1 << 20, tail: bool = False, uncommitted: bool = False
    ) -> Span:
        """Returns about `max_bytes` of entries, starting with the entry that holds the offset.

        Returns at least one entry, or none at or beyond the stable offset. Aborted batches are replaced by gaps. Raises
        OffsetTrimmed, ReadFailed (retriable) or LogReleased.

        Args:
            tail: If false, the entries that follow are read ahead, provided that the cache can keep them.
            uncommitted: Whether to read up to the end of the log, and to include the aborted batches.
        """
        self._shard.check_served()
        if offset >= (self.end_offset if uncommitted else self.stable_offset):
            return EMPTY
        if offset < self.start_offset:
            raise OffsetTrimmed(offset, self.start_offset)
        span = self._cache.get(self.shard_id, offset, max_bytes)
        if span is None:
            size_bytes = min(max_bytes, self._shard.settings.read_bytes) if tail or self.is_cache_crowded else None
            span = (await self._source.read(offset, max_bytes=size_bytes)).part(offset, max_bytes)
        if not tail and not self.is_cache_crowded:
            self._source.read_ahead(span.end_offset)
        return self._committed(span, offset) if self.transactions.covered_offset and not uncommitted else span

    @property
    def is_cache_crowded(self) -> bool:
        """Whether so many shards are catching up that entries which are not used at once would be read in vain."""
        return self._cache.ahead_bytes < self._shard.settings.read_bytes

    @property
    def cache_share_bytes(self) -> int:
        """The part of the cache for catch-up reads that each shard gets if they share it evenly."""
        return 2 * self._cache.ahead_bytes

    def is_cached(self, offset: int) -> bool:
        """Returns whether a `read` at this offset would be served from the cache."""
        return self._cache.has(self.shard_id, offset)

    def _committed(self, span: Span, offset: int) -> Span:
        if offset < self.start_offset:  # A trim during the read has dropped the aborted offsets of these entries.
            raise OffsetTrimmed(offset, self.start_offset)
        stable_offset, aborted = self.stable_offset, self.transactions.aborted
        first, end = span.first_offset, span.end_offset
        if end <= stable_offset and not (aborted and aborted.range_cardinality(first, end)):
            return span
        return Span.of(committed(span, offset, stable_offset, aborted))

    async def read_entry(self, offset: int) -> StoredEntry:
        """Returns the entry that holds the offset. This is cheaper than `read` if no further entries are needed.

        Raises the same errors as `read`, and IndexError if the offset is at or beyond the stable offset.
        """
        entry = await self._stored_entry(offset, self.stable_offset)
        return self._committed(Span.of((entry,)), offset)[0] if self.transactions.covered_offset else entry

    async def _stored_entry(self, offset: int, end_offset: int) -> StoredEntry:
        self._shard.check_served()
        if offset >= end_offset:
            raise IndexError(f"the offset is beyond the end of the log (offset=`{offset}` end_offset=`{end_offset}`)")
        if offset < self.start_offset:
            raise OffsetTrimmed(offset, self.start_offset)
        return (self._cache.get(self.shard_id, offset, 1) or await self._source.read(offset, max_bytes=1))[0]

    async def offset_at(self, time_us: int) -> int:
        """Returns the first offset published at or after the time, or the end offset if there is none yet.

        Raises ReadFailed (retriable) or LogReleased.
        """
        self._shard.check_served()
        try:
            found = await self._source.offset_at(time_us)
        except OffsetTrimmed:
            # The last segment that began before `time_us` was trimmed meanwhile, so all remaining messages are newer.
            found = 0
        return max(self.start_offset, found)

    async def publish_time_of(self, offset: int) -> int:
        """Returns the publish time of the message at the offset, whether or not it is committed.

        Raises the same errors as `read`, and IndexError if the offset is at or beyond the end.
        """
        return (await self._stored_entry(offset, self.end_offset)).publish_time_us

    # --- cursors ---

    @property
    def cursors(self) -> Mapping[str, Cursor]:
        return MappingProxyType(self._cursors.table.cursors)

    async def create_cursor(
        self,
        name: str,
        subscription_id: int,
        type: SubscriptionType,
        floor: int,
        seeks: int = 0,
        acked: Sequence[Range] = (),
    ) -> Cursor:
        """Creates the cursor or returns the existing one. The cursor is durable on return.

        A cursor that belongs to an older subscription with the same name is replaced. Raises LogReleased.

        Args:
            floor: The initial ack floor. It is clamped to the offset range of the log.
            seeks: The number of subscription seeks that `floor` already reflects. An existing cursor keeps its own
                number.
            acked: The messages above `floor` that the cursor skips.
        """
        self._cursors.check_changeable()
        table = self._cursors.table
        if name not in table.cursors or table.cursors[name].subscription_id != subscription_id:
            self._remember_finished()
        if table.create(name, subscription_id, type, self._into_log(floor), seeks):
            table.ack(name, 0, acked)
            await shield(self._cursors.persist_changes())
        else:
            await shield(self._cursors.pending_write())
        return table.cursor(name)

    async def delete_cursor(self, name: str) -> None:
        """Deletes the cursor if it exists. The deletion is durable on return. Raises LogReleased."""
        self._cursors.check_changeable()
        if name in self._cursors.table.cursors:
            self._remember_finished()
            self._cursors.table.delete(name)
            await shield(self._cursors.persist_changes())
        else:
            await shield(self._cursors.pending_write())

    def ack(
        self, name: str, *, floor: int = 0, ranges: Sequence[Range] = (), deferrable: bool = False
    ) -> asyncio.Future[None]:
        """Acknowledges everything below `floor` and the offsets start <= o < end of each range.

        The acknowledgement takes effect immediately, and is durable when the returned future completes. All changes
        that are stored together share that future. With `deferrable`, the write waits briefly for other writes.

        Raises CursorNotFound, InvalidAck (nothing is acknowledged) or LogReleased. The future can raise LogReleased.
        """
        self._cursors.check_changeable()
        self._check_ack(floor, ranges)
        if self._cursors.table.ack(name, floor, ranges):
            return self._cursors.persist_changes(deferrable=deferrable)
        return self._cursors.pending_write(deferrable=deferrable)

    def note_handled(self, name: str, ranges: Sequence[Range]) -> asyncio.Future[None]:
        """Stores that a consumer has acknowledged these messages after they were skipped. See `ack`."""
        self._cursors.table.note_handled(name, ranges)
        return self._cursors.persist_changes()

    async def store_large_state(self) -> None:
        """Moves large cursor and producer state out of the shard record, which is rewritten on every change.

        Raises LogReleased.
        """
        if len(self._shard.record.inline_cursors) > self._shard.settings.inline_bytes:
            await shield(self._cursors.store_snapshot())

    def time_us(self) -> int:
        """Returns the time that determines when delays expire.

        The time starts at this broker's wall clock, or at the time when a previous owner last delayed messages if that
        is later. From there it advances monotonically. Neither a clock jump nor a new owner with a different clock can
        therefore lengthen a delay.
        """
        began_us, began = self._delay_time
        return began_us + int((asyncio.get_running_loop().time() - began) * 1e6)

    def age_time_us(self) -> int:
        """Returns the time that determines the age of messages.

        While the log is open, a forward jump of the clock does not make messages expire. While the broker does not
        trust its clock, the result is 0, so that no message counts as expired.
        """
        return min(self._shard.now_us(), self.time_us()) if self._shard.trusts_clock() else 0

    def expiry_time_us(self) -> int:
        """Like `age_time_us`, but no later than the object store's clock if the log has an archive.

        A wrong clock on the cluster's own hosts therefore cannot expire years of archived messages.
        """
        tier, now_us = self._shard.tier, self.age_time_us()
        return min(now_us, tier.access.store_time_us()) if tier is not None and self.record.archive else now_us

    def redeliver(self, name: str, change: CursorRedelivery) -> asyncio.Future[None]:
        """Records the delivery counts and delays of messages to be redelivered.

        Durability and errors are the same as for `ack`.
        """
        self._cursors.check_changeable()
        if self._cursors.table.redeliver(name, change):
            return self._cursors.persist_changes()
        return self._cursors.pending_write()

    def set_outgoing(self, name: str, done: Sequence[Range], outgoing: OutgoingList) -> asyncio.Future[None]:
        """Acknowledges the messages `done`, which a schedule has published, and records the next list to publish.

        The schedule publishes `outgoing` once the list is stored. Durability and errors are the same as for `ack`.
        """
        self._cursors.check_changeable()
        self._cursors.table.set_outgoing(name, done, outgoing)
        return self._cursors.persist_changes()

    async def seek(self, name: str, floor: int, seeks: int = 0) -> None:
        """Moves the cursor backward or forward, and discards the acknowledgements above it. Durable on return.

        Raises CursorNotFound or LogReleased.

        Args:
            floor: The new ack floor. It is clamped to the offset range of the log.
            seeks: The number of the subscription-wide seek that is being applied, or 0 for a seek of this shard only.
        """
        self._cursors.check_changeable()
        self._cursors.table.cursor(name)
        self._remember_finished()
        self._cursors.table.seek(name, self._into_log(floor), seeks)
        await shield(self._cursors.persist_changes())

    def _remember_finished(self) -> None:
        if self._shard.remembers_finished():
            self._cursors.table.mark_finished(self._cursors.table.finished_to, self.finished_ranges())

    def _into_log(self, offset: int) -> int:
        return max(self.trimmer.start_offset, min(offset, self.end_offset))

    def _check_ack(self, floor: int, ranges: Sequence[Range]) -> None:
        if floor < 0:
            raise InvalidAck(f"the cumulative acknowledgement names an offset that is not in the log (floor=`{floor}`)")
        for start, stop in ranges:
            if not 0 <= start < stop or stop - start > RANGE_MESSAGES_MAX:
                raise InvalidAck(f"the acknowledged range is not in the log (start=`{start}` end=`{stop}`)")
        acked, end = max([floor, *(stop for _, stop in ranges)]), self.end_offset
        if acked > end:
            raise AckBeyondEnd(
                f"the acknowledged offset is beyond the end of the log (acked=`{acked}` end_offset=`{end}`)"
            )

    def _cursors_stored(self) -> None:
        for callback in self.on_cursors_stored:
            callback()
        if self.trimmer.due():
            self.start_trim()

    # --- transactions ---

    def hold(self, name: str, tag: bytes, ranges: Sequence[Range]) -> asyncio.Future[None]:
        """Records that a transaction acknowledges these messages if it commits. The caller has ruled out conflicts.

        Durability and errors are the same as for `ack`.
        """
        self._cursors.check_changeable()
        self._check_ack(0, ranges)
        self._cursors.table.hold(name, tag, ranges)
        self.on_unsettled()
        return self._cursors.persist_changes()

    def settle(self, tag: bytes, committed: bool | None) -> tuple[Mapping[str, Sequence[Range]], asyncio.Future[None]]:
        """Stores the outcome of a transaction, even if the log has nothing of it. Raises LogReleased.

        Args:
            committed: The outcome, or None if the coordinator has forgotten the transaction.

        Returns:
            The ranges that the transaction held, by subscription, and a shared future as for `ack`.
        """
        self._cursors.check_changeable()
        held, first_offset = self._cursors.table.settle(tag, committed)
        durable = self._cursors.persist_changes()
        if first_offset >= 0:
            durable.add_done_callback(partial(self._settled, first_offset))
        return held, durable

    def _settled(self, first_offset: int, durable: asyncio.Future[None]) -> None:
        if not durable.cancelled() and durable.exception() is None:
            self.transactions.settled(first_offset)
            for callback in list(self.on_end):
                callback()

    async def transactions_replayed(self) -> None:
        """Records that the tagged batches have been replayed, and marks the parts whose commit may have been lost.

        Raises ReadFailed or MetadataUnavailable.
        """
        self.transactions.replayed()
        for part in self.transactions.parts.values():
            part.is_doubtful = part.is_doubtful or self.has_lost_cursors or await self._is_restored(part.first_offset)

    async def _is_restored(self, offset: int) -> bool:
        """Returns whether the message was written before the metadata was restored from a backup."""
        if not self.record.lost_ends or offset < self.record.start_offset:
            return False
        return await self._shard.metadata.predates_restore((await self.segment_at(offset)).ledger_id)

    def _forget_aborted(self, record: ShardRecord) -> None:
        self.transactions.forget(record.log_start, max(record.start_offset, record.compaction.compacted_to))

    # --- producers ---

    @property
    def producer_snapshot(self) -> ProducerSnapshot:
        """The callback that gives each snapshot the chunks of the producer table and the offset that they cover."""
        return self._cursors.producer_snapshot

    @producer_snapshot.setter
    def producer_snapshot(self, snapshot: ProducerSnapshot) -> None:
        self._cursors.producer_snapshot = snapshot
        self.producer_chunks = []

    async def store_producers(self) -> None:
        """Stores a snapshot of the producer table as it is now. Durable on return. Raises LogReleased."""
        await shield(self._cursors.store_snapshot())

    def _unchanged_producers(self) -> tuple[list[bytes], int]:
        return self.producer_chunks, self.producers_covered_offset

    # --- trimming ---

    async def trim(self) -> int:
        """Deletes the segments that no subscription needs, and returns how many were deleted.

        Also ends the open segment if it is too old, and ends under-replicated ledgers if a new ledger would be fully
        replicated. Call this every few seconds. Raises LogReleased, or ReadFailed while the metadata store is
        unresponsive.
        """
        self._shard.check_served()
        self._appender.tick()
        self._end_incomplete()
        self._end_lacking_racks()
        self._end_outdated()
        try:
            return await self.trimmer.trim()
        finally:
            if self.released is None and (compactor := self.compactor) is not None:
                compactor.tick()
            elif self.released is None and self.removable is not None:
                self._own_compactor().tick_removal(self.removable)
            self.archive.tick()
            self.merger.tick()

    async def store_exclusivity(self, exclusivity: Exclusivity) -> None:
        """Stores which producers the shard accepts. Durable on return. Raises LogReleased."""
        await self._shard.change(lambda record: ShardChange(replace(record, exclusivity=exclusivity)))

    async def delete_below(self, offset: int, wait_s: float = math.inf) -> None:
        """Marks the messages below the offset for deletion once no subscription needs them. Durable on return.

        The offset must not exceed the end offset. `wait_s` limits the wait for other partitions. Raises LogReleased.
        """
        assert offset <= self.end_offset
        if offset > self.kept_from:
            await self.trimmer.partition.prepare_hiding(offset, self.trimmer.budgeted_bytes(offset), wait_s)

        def build(record: ShardRecord) -> ShardChange | None:
            return ShardChange(replace(record, kept_from=offset)) if offset > record.kept_from else None

        await self._shard.change(build)

    @property
    def keeping(self) -> RetentionRules:
        """The retention rules from the topic's policy. Nothing is deleted until they are set."""
        return self.trimmer.rules

    @keeping.setter
    def keeping(self, rules: RetentionRules) -> None:
        self.trimmer.rules, self.trimmer.knows_rules = rules, True

    @property
    def hidden_floor(self) -> int:
        """The offset below which hidden subscriptions do not prevent trimming."""
        return self._cursors.table.hidden_floor

    @hidden_floor.setter
    def hidden_floor(self, offset: int) -> None:
        self._cursors.table.hidden_floor = offset

    def look_again_us(self) -> int:
        """Returns the time at which the log, once closed, should be reopened for a retention check."""
        floor = self._cursors.table.safe_floor()
        unacked_time_us = 0 if floor is None or floor >= self.end_offset else self.published_about_us(floor)
        segments, evicted = self.trimmer.cuts.with_first_part(self.record.segments), evicted_part(self.record, ())
        last_time_us, by_default = self._appender.known_last_time_us, self.trimmer.by_default
        closed = ClosedLog(segments, floor, last_time_us, unacked_time_us, evicted, by_default)
        default_us = self._shard.settings.default_retention_us
        due_us = look_again_us(closed, self.keeping, default_us, self._shard.now_us())
        if self.trimmer.awaits_ancestors:
            due_us = self._shard.now_us() + LOOK_AGAIN_LEAST_US
        due_us = min(due_us, self.merger.look_again_us())
        if (compactor := self.compactor) is not None and self.keeping.compaction is not None:
            return min(due_us, compactor.look_again_us(self.keeping.compaction) or due_us)
        return due_us

    def next_trim_us(self) -> int:
        """Returns when `trim` may next do something if the log, its rules and the bookies stay as they are.

        Returns 0 if that cannot be told, or something is in progress. Call this directly after `trim`.
        """
        rules, trimmer = self.keeping, self.trimmer
        has_own_rounds = rules.compaction or rules.offload_after_us is not None or self.record.archive or self.removable
        is_busy = not self.is_idle or self.is_compacting or not trimmer.may_trim or trimmer.awaits_ancestors
        parts = (part for ledger in self._shard.ledgers.values() for part in ledger.fragments)
        if has_own_rounds or is_busy or self._lacks_rack_since or any(VACANT in part.bookies for part in parts):
            return 0
        return min(trimmer.next_us(), self._appender.rolls_at_us, self.merger.next_us())

    def leave_bookies(self, bookies: Collection[str]) -> None:
        """Ends the log's open ledgers that use these bookies, because only closed ledgers can be re-replicated.

        Replacing a bookie within the open ledger would not be enough: earlier entries would stay on the old bookie, and
        there may be no spare bookie. Call this repeatedly until no ledger uses these bookies.
        """
        self._end_ledgers(lambda ledger: not ledger.bookies().isdisjoint(bookies))

    def _end_incomplete(self) -> None:
        """Ends under-replicated open ledgers, because only closed ledgers can be re-replicated.

        A ledger is under-replicated if bookies were unavailable when it was created or have lost their disks since. An
        idle ledger never fills up, so it would stay open with too few replicas.
        """
        client = self._shard.client
        begun_before_us = self._shard.now_us() - round(self._shard.settings.vacant_s * 1e6)

        def is_due(ledger: LedgerRecord) -> bool:
            is_vacant = any(VACANT in part.bookies for part in ledger.fragments)
            return (is_vacant and ledger.created_us < begun_before_us) or client.has_lost_copies(ledger)

        if any(map(is_due, self._shard.ledgers.values())) and client.fills_all_replicas(self._shard.placement):
            self._end_ledgers(is_due)

    def _end_lacking_racks(self) -> None:
        """Ends the open ledgers that have used fewer racks than are available for longer than `lacking_rack_s`.

        When the only bookie of a rack restarts, writers replace it with a bookie of another rack and never switch back.
        Only a new ledger uses that rack again. Waiting for `lacking_rack_s` prevents a bookie that keeps restarting
        from causing many small segments. Ledgers whose second host has missed entries end too, so that it gets them.
        """
        shard, now = self._shard, self._loop.time()
        on_one_host = shard.ledgers_on_one_host()
        since = self._lacks_rack_since = {
            ledger_id: self._lacks_rack_since.get(ledger_id, now)
            for ledger_id, ledger in shard.ledgers.items()
            if (ledger_id in on_one_host or shard.client.could_gain_rack(ledger))
            and shard.client.fills_all_replicas(shard.placement)
        }
        if due := {ledger_id for ledger_id, began in since.items() if now - began >= shard.settings.lacking_rack_s}:
            self._end_ledgers(lambda ledger: ledger.ledger_id in due)

    def _end_outdated(self) -> None:
        """Ends the open ledgers that do not match the placement policy, once a matching ledger can be created."""
        shard = self._shard
        wanted = shard.client.replication(shard.placement)

        def is_outdated(ledger: LedgerRecord) -> bool:
            return Replication.of_ledger(ledger) != wanted

        if any(map(is_outdated, shard.ledgers.values())) and shard.client.can_plan(shard.placement):
            self._end_ledgers(is_outdated)

    def _end_ledgers(self, must_end: Callable[[LedgerRecord], bool]) -> None:
        record, ledgers = self._shard.record, self._shard.ledgers
        current = record.segments[-1].ledger_id if record.segments else 0

        def named(*ids: int) -> bool:
            return any(must_end(ledgers[ledger_id]) for ledger_id in ids if ledger_id in ledgers)

        if named(current, record.next_ledger):
            self._appender.end_segment()
        if named(record.cursor_ledger, record.next_cursor):
            self._cursors.roll()

    def start_trim(self) -> asyncio.Task[None]:
        """Deletes old segments in a task of the log."""
        return self._shard.spawn(self._trim_quietly)

    async def _trim_quietly(self) -> None:
        try:
            await self.trimmer.trim()
        except ReadFailed:
            return  # The next call of trim() raises this error.

    # --- compaction ---

    async def change_compaction(self, change: Callable[[CompactionState], CompactionState]) -> None:
        """Changes what the record says about the log's keys. Durable on return. Raises LogReleased."""
        await self._shard.change(lambda record: ShardChange(replace(record, compaction=change(record.compaction))))

    async def link_deleted(self, sent_to: int) -> None:
        """Records how far a deleted link has sent the log. Raises LogReleased or MetadataError."""
        parts = self._shard.compaction
        origin = b"" if parts is None else await parts.older.former_peer(self.record)
        if origin and sent_to > self.record.compaction.sent_below(origin):
            await self.change_compaction(lambda state: replace(state, sent_to=sent_to, sent_origin=origin))

    @property
    def compactor(self) -> Compactor | None:
        """The log's compactor, or None if the topic is not compacted."""
        if self.keeping.compaction is None or self._shard.compaction is None:
            return None
        return self._own_compactor()

    @property
    def removal_problem(self) -> str:
        """Why the `removable` messages stay although their removal is due, or ""."""
        return "" if self.removable is None else self._own_compactor().removal_problem(self.removable)

    def _own_compactor(self) -> Compactor:
        if self._compactor is None:
            parts = self._chain, self._appender, self._cursors, self._reads, self.trimmer
            self._compactor = Compactor(self._shard, *parts)
        return self._compactor

    @property
    def is_compacting(self) -> bool:
        """Whether compaction, a merge, or a comparison with other partitions is running or waiting for its turn."""
        is_compacting = self._compactor is not None and self._compactor.is_busy
        return is_compacting or self.merger.is_busy or self.trimmer.partition.is_busy

    # --- events of the shard ---

    def _stopped(self, _: Released) -> None:
        self._cache.forget(self.shard_id)

    def _record_changed(self, record: ShardRecord) -> None:
        self.on_record_changed()
        self._chain.update(self._appender.view(record))
        self._forget_aborted(record)
        if record.compaction.rewrites != self._rewrites:
            self._rewrites = record.compaction.rewrites
            self._cache.forget(self.shard_id)
