"""The log of a shard: the endless sequence of its messages, and the cursors in it, while this broker owns the shard.

    append -> Appender -> WriterTask -> bookies            one entry for all that is queued; confirmed in order
    read   <- ReadCache <- SegmentReads <- bookies         confirmed entries only
    ack    -> CursorTable -> CursorLedger -> bookies       in memory at once, durable in groups

All changes of metadata go through one OwnedShard. An idle log has no task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from types import MappingProxyType

from magnetar.ledger.client import LedgerOwnership
from magnetar.ledger.writer_task import WriterTask
from magnetar.managed_log.appender import AppendedEntry, Appender, PendingBatch
from magnetar.managed_log.closing import CLOSED
from magnetar.managed_log.closing_task import ClosingTask
from magnetar.managed_log.cursor_ledger import CursorLedger, ProducerSnapshot
from magnetar.managed_log.cursors.cursor import RANGE_MESSAGES_MAX, AckBeyondEnd, Cursor, InvalidAck
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery, Range
from magnetar.managed_log.cursors.schedule_outbox import OutgoingList
from magnetar.managed_log.deletion import delete_shard
from magnetar.managed_log.errors import (
    LogReleased,
    LogUndecided,
    OffsetTrimmed,
    ReadFailed,
    Released,
)
from magnetar.managed_log.owned_shard import LogParts, OwnedShard
from magnetar.managed_log.recovery import Inheritance, TakenOver, end_ledgers, inherit, take_over
from magnetar.managed_log.replay import ReplayLimit
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.cache import ReadCache, StoredEntry
from magnetar.managed_log.segments.chain import Chain
from magnetar.managed_log.segments.retention import ClosedLog, RetentionRules, look_again_us, offset_within
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.cluster.shards import OutcomeUnknown, OwnershipLost, ShardMetadata
from magnetar.metadata.model.records import (
    VACANT,
    LedgerRecord,
    LedgerState,
    Owner,
    Segment,
    ShardRecord,
    SubscriptionType,
)
from magnetar.metadata.store import MetadataUnavailable
from magnetar.metadata.txns.shards import ShardChange, ShardTxn
from magnetar.wire.entry import EntryBatch

STANDING_S = 2.0
"""How long bookies may take to answer whether a ledger was fenced."""


class ManagedLog:
    """One shard's log. Get it from `open`.

    on_appended      called once per confirmed group, in order, after `end_offset` moved; the batches know their offsets
    on_end           called after each move of `end_offset`
    producer_chunks, producers_covered_offset   the producers' table as of the last durable snapshot at opening, until a
                     producer_snapshot is set
    has_lost_cursors cursors that should be there at opening may be missing
    """

    def __init__(self, shard: OwnedShard, cache: ReadCache, taken: TakenOver) -> None:
        self._shard = shard
        self.shard_id = shard.shard_id
        self._cache = cache
        self._chain = Chain(shard.record)
        self.on_appended: Callable[[list[PendingBatch]], None] = lambda batches: None
        self.on_end: list[Callable[[], None]] = []
        self.producer_chunks = taken.replay.producers
        self.producers_covered_offset = taken.replay.covered_offset
        self.has_lost_cursors = taken.replay.has_gaps
        self._appender = Appender(shard, self._chain, taken.end_offset, self)
        self._reads = SegmentReads(shard, self._chain, cache, lambda: self._appender.end_offset)
        self._cursors = CursorLedger(shard, taken.replay, self._unchanged_producers, self._cursors_stored)
        self._trimmer = Trimmer(shard, self._chain, self._appender, self._cursors, self._reads, self.age_time_us)
        self._loop = asyncio.get_running_loop()
        self._replay = ReplayLimit(shard.settings.replay_bytes, shard.settings.replay_pause_s)
        self._closing = ClosingTask(shard, self._appender, self._cursors)
        delayed_us = max((cursor.returned.time_us for cursor in self.cursors.values()), default=0)
        self._delay_time = max(shard.now_us(), delayed_us), self._loop.time()
        shard.on_changed.append(self._record_changed)
        shard.on_ensemble.append(self._reads.changed)
        shard.on_lost.append(self._stopped)
        cache.forget(shard.shard_id)

    @classmethod
    async def open(
        cls, metadata: ShardMetadata, parts: LogParts, on_released: Callable[[Released], None]
    ) -> ManagedLog:
        """Takes over the log of a shard that `metadata` has claimed; its open ledgers are recovered on return.

        `on_released` is called once when the shard is lost, also if that is found out here.
        Raises LogReleased; LogUndecided and ReadFailed (try again); LogDamaged.
        """
        shard = OwnedShard(metadata, parts, on_released)
        opened = cls(shard, parts.cache, await take_over(shard))
        await opened._return_to_end()
        return opened

    async def _return_to_end(self) -> None:
        """Sets cursors back that are beyond the end, durably, before any message gets an offset there.

        That happens only after a loss that an operator accepted. Without it, subscriptions would skip new messages, and
        the table of producers would count as complete where it is not.
        """
        end, table = self.end_offset, self._cursors.table
        beyond = [
            cursor
            for cursor in table.cursors.values()
            if cursor.floor > end
            or (cursor.acked and cursor.acked.max() >= end)
            or max(cursor.returned.last_offset, *cursor.outgoing.offsets, -1) >= end
        ]
        if not beyond and self._cursors.covered_offset <= end:
            return
        for cursor in beyond:
            table.seek(cursor.name, min(cursor.floor, end))
        self.producers_covered_offset = min(self.producers_covered_offset, end)
        await self._stored(self._cursors.store_snapshot())

    @classmethod
    async def open_handed_off(
        cls,
        metadata: ShardMetadata,
        inherited: Inheritance | None,
        parts: LogParts,
        on_released: Callable[[Released], None],
    ) -> ManagedLog:
        """Opens the log of a shard that its former owner has handed off to `metadata`: there is nothing to recover.

        Raises as `open`.
        """
        shard = OwnedShard(metadata, parts, on_released)
        taken = await inherit(shard, inherited)
        opened = cls(shard, parts.cache, taken)
        if shard.ledgers:
            opened._appender.begin_in_last(taken.last_time_us or await opened.find_last_time())
        return opened

    @staticmethod
    async def recover_and_close(metadata: ShardMetadata, parts: LogParts, *, accept_loss: bool = False) -> None:
        """Recovers and closes the ledgers that the former owner left open, without opening the log.

        `metadata` has claimed the shard, and keeps it as after `close_idle`. `accept_loss`: an operator gives up the
        entries that no bookie returns. Raises as `open`.
        """
        shard = OwnedShard(metadata, parts, lambda released: None)
        try:
            await end_ledgers(shard, accept_loss=accept_loss)
        finally:
            shard.abandon(CLOSED)

    # --- facts ---

    @property
    def epoch(self) -> int:
        return self._shard.record.epoch

    @property
    def record(self) -> ShardRecord:
        return self._shard.record

    @property
    def record_revision(self) -> int:
        """The revision of the shard's record as this owner knows it. A claim of another broker changes it."""
        return self._shard.metadata.revision

    @property
    def start_offset(self) -> int:
        """The first offset that is not trimmed."""
        return self._chain.start_offset

    @property
    def kept_from(self) -> int:
        """The first offset that was neither trimmed nor deleted by request."""
        return max(self.start_offset, self.record.kept_from)

    @property
    def end_offset(self) -> int:
        """One past the last confirmed message."""
        return self._appender.end_offset

    @property
    def queued_bytes(self) -> int:
        """Bytes of batches that wait to be sent to a ledger."""
        return self._appender.queued_bytes

    @property
    def is_idle(self) -> bool:
        """Every append is confirmed, and no change, roll or trim is in progress."""
        return self._appender.is_idle and not self._shard.is_busy

    @property
    def released(self) -> Released | None:
        return self._shard.released

    def stalled_because(self) -> str:
        """Why appended batches cannot be stored, "" if nothing holds them up."""
        return self._appender.stalled_because()

    def backlog_bytes(self, floor: int) -> int:
        """About how many bytes the log holds from the offset on."""
        return self._chain.bytes_above(floor, self._appender.open_bytes, self.end_offset)

    async def held_bytes(self, floor: int) -> int:
        """As `backlog_bytes`, but never an estimate from other messages: ask this before messages are dropped.

        Raises ReadFailed.
        """
        await self._reads.learn_sizes(floor)
        return self.backlog_bytes(floor)

    async def offset_within(self, floor: int, kept_bytes: int) -> int:
        """The first offset, from the floor on, above which the log has at most so many bytes. Raises ReadFailed."""
        await self._reads.learn_sizes(floor)
        near = offset_within(self.backlog_bytes, floor, self.end_offset, kept_bytes)
        await self._reads.learn_sizes(near)  # It is in the right page. The segments there have different sizes.
        return offset_within(self.backlog_bytes, floor, self.end_offset, kept_bytes)

    def open_bytes_held(self) -> dict[str, int]:
        """About what each bookie stores of the open segment."""
        writer = self._appender.writer
        if writer is None:
            return {}
        as_closed = replace(
            writer.record, state=LedgerState.CLOSED, last_entry=writer.next_entry - 1, length=writer.length
        )
        return as_closed.bytes_held()

    def published_about_us(self, offset: int) -> int:
        """About when the message was published, without reading it: mostly too early, by less than a segment's age.

        0 = not known.
        """
        return self._reads.published_about_us(offset)

    def is_younger(self, offset: int, time_us: int) -> bool:
        """Whether it is known without reading that the message was published at or after this time."""
        segments = self.record.segments
        return bool(segments) and offset >= segments[0].first_offset and self.published_about_us(offset) >= time_us

    # --- appending ---

    def append(self, batch: PendingBatch) -> None:
        """Queues the batch for the next entry; `on_appended` is called when it is durable. Raises LogReleased."""
        self._appender.append(batch)

    def segment_started(self, ledger: LedgerRecord, last_entry: Callable[[], int]) -> None:
        self._reads.opened(Segment(ledger.ledger_id, self.end_offset), ledger, last_entry)

    def entries_confirmed(self, ledger_id: int, entries: list[AppendedEntry]) -> None:
        batches: list[PendingBatch] = []
        for entry in entries:
            parts = [EntryBatch(b.first_offset, b.count, b.data, b.selection) for b in entry.batches]
            stored = StoredEntry(entry.first_offset, entry.end_offset, entry.publish_time_us, parts)
            self._cache.put_appended(self.shard_id, stored)
            self._reads.appended(ledger_id, entry.entry_id, stored)
            batches += entry.batches
        self.on_appended(batches)
        open_bytes, snapshot_bytes = self._appender.open_bytes, self._cursors.snapshot_bytes
        if self._replay.appended(len(batches), open_bytes, snapshot_bytes, self._loop.time()):
            self._cursors.store_snapshot()
        if self.on_end:
            for callback in list(self.on_end):
                callback()

    def segment_ended(self, closed: LedgerRecord) -> None:
        self._reads.closed(closed)
        self._cursors.store_snapshot()
        self._replay.segment_ended(self._loop.time())

    async def find_last_time(self) -> int:
        try:
            found_us = await self._reads.last_time_us()
        except OffsetTrimmed:
            found_us = 0  # The last message was trimmed meanwhile, and that has stored its time in the record.
        return max(found_us, self._shard.record.floor_time_us)

    # --- reading ---

    async def read(self, offset: int, *, max_bytes: int = 1 << 20, tail: bool = False) -> list[StoredEntry]:
        """Entries from the one that holds the offset on, about `max_bytes`, at least one; [] at the end of the log.

        For a reader that is not at the `tail`, the entries after these are read ahead.
        Raises OffsetTrimmed, ReadFailed (try again), LogReleased.
        """
        self._shard.check_served()
        if offset >= self.end_offset:
            return []
        if offset < self.start_offset:
            raise OffsetTrimmed(offset, self.start_offset)
        entries = self._cache.get(self.shard_id, offset, max_bytes)
        if not entries:
            entries = _first_bytes(await self._reads.read(offset), max_bytes)
        if not tail:
            self._reads.read_ahead(entries[-1].end_offset)
        return entries

    async def read_entry(self, offset: int) -> StoredEntry:
        """The entry that holds the offset: cheaper than `read` for those who do not read on.

        Raises like `read`, and IndexError at or beyond the end.
        """
        self._shard.check_served()
        if offset >= self.end_offset:
            raise IndexError(f"offset is beyond the end: offset=`{offset}` end_offset=`{self.end_offset}`")
        if offset < self.start_offset:
            raise OffsetTrimmed(offset, self.start_offset)
        return (self._cache.get(self.shard_id, offset, 1) or await self._reads.read(offset, max_bytes=1))[0]

    async def offset_at(self, time_us: int) -> int:
        """The first offset published at or after the time; the end if there is none yet.

        Raises ReadFailed (try again), LogReleased.
        """
        self._shard.check_served()
        try:
            found = await self._reads.offset_at(time_us)
        except OffsetTrimmed:
            found = 0  # The last segment that began before this time is deleted meanwhile: all that is left is later.
        return max(self.start_offset, found)

    async def publish_time_of(self, offset: int) -> int:
        """Raises like `read_entry`."""
        return (await self.read_entry(offset)).publish_time_us

    # --- cursors ---

    @property
    def cursors(self) -> Mapping[str, Cursor]:
        return MappingProxyType(self._cursors.table.cursors)

    async def create_cursor(
        self, name: str, subscription_id: int, type: SubscriptionType, floor: int, seeks: int = 0
    ) -> Cursor:
        """Creates the cursor, or finds it; replaces one of an older subscription of this name. Durable on return.

        The floor is moved into the log. `seeks`: the subscription's seeks that it takes into account; a cursor that is
        found keeps its own. Raises LogReleased.
        """
        self._cursors.check_changeable()
        table = self._cursors.table
        if table.create(name, subscription_id, type, self._into_log(floor), seeks):
            await self._stored(self._cursors.persist_changes())
        else:
            await self._stored(self._cursors.pending_write())
        return table.cursor(name)

    async def delete_cursor(self, name: str) -> None:
        """Durable on return; a cursor that is not there is no error. Raises LogReleased."""
        self._cursors.check_changeable()
        if name in self._cursors.table.cursors:
            self._cursors.table.delete(name)
            await self._stored(self._cursors.persist_changes())
        else:
            await self._stored(self._cursors.pending_write())

    def ack(self, name: str, *, floor: int = 0, ranges: Sequence[Range] = ()) -> asyncio.Future[None]:
        """Acknowledges everything below `floor` and the offsets start <= o < end of each range.

        Takes effect at once; durable when the future, shared by all that is stored together, completes.
        Raises CursorNotFound, InvalidAck (nothing is acknowledged), LogReleased; the future too raises LogReleased.
        """
        self._cursors.check_changeable()
        self._check_ack(floor, ranges)
        if self._cursors.table.ack(name, floor, ranges):
            return self._cursors.persist_changes()
        return self._cursors.pending_write()

    async def store_large_state(self) -> None:
        """Moves cursors and producers out of the shard's record if they are large: it is written at each change.

        Raises LogReleased.
        """
        if len(self._shard.record.inline_cursors) > self._shard.settings.inline_bytes:
            await self._stored(self._cursors.store_snapshot())

    @property
    def stores_returned(self) -> bool:
        """Whether counts and delays of messages that consumers give back are stored."""
        return self._shard.stores_returned()

    def time_us(self) -> int:
        """The time by which delays end. Neither a clock that jumps nor a new owner with another one lengthens a delay.

        It begins at this broker's clock, but not before the time at which a former owner delayed messages, and goes on
        whatever the clock does.
        """
        began_us, began = self._delay_time
        return began_us + int((asyncio.get_running_loop().time() - began) * 1e6)

    def age_time_us(self) -> int:
        """The time by which messages grow old. A clock that jumps forward makes none too old while the log is open."""
        return min(self._shard.now_us(), self.time_us())

    def redeliver(self, name: str, change: CursorRedelivery) -> asyncio.Future[None]:
        """Remembers counts and delays of messages that consumers gave back. Takes effect and raises like `ack`."""
        self._cursors.check_changeable()
        if self._cursors.table.redeliver(name, change):
            return self._cursors.persist_changes()
        return self._cursors.pending_write()

    def set_outgoing(self, name: str, done: Sequence[Range], outgoing: OutgoingList) -> asyncio.Future[None]:
        """A schedule has published the messages `done`, which are acknowledged, and publishes this list when it is
        stored. Takes effect and raises like `ack`."""
        self._cursors.check_changeable()
        self._cursors.table.set_outgoing(name, done, outgoing)
        return self._cursors.persist_changes()

    async def seek(self, name: str, floor: int, seeks: int = 0) -> None:
        """Moves the cursor, back or forth; acknowledgements above it are forgotten. Durable on return.

        The floor is moved into the log. `seeks`: number of the subscription's seek that this applies; 0 = this shard
        only. Raises CursorNotFound, LogReleased.
        """
        self._cursors.check_changeable()
        self._cursors.table.seek(name, self._into_log(floor), seeks)
        await self._stored(self._cursors.persist_changes())

    def _into_log(self, offset: int) -> int:
        return max(self._trimmer.start_offset, min(offset, self.end_offset))

    def _check_ack(self, floor: int, ranges: Sequence[Range]) -> None:
        if floor < 0:
            raise InvalidAck(f"floor is not in the log: floor=`{floor}`")
        for start, stop in ranges:
            if not 0 <= start < stop or stop - start > RANGE_MESSAGES_MAX:
                raise InvalidAck(f"range is not in the log: start=`{start}` end=`{stop}`")
        acked, end = max([floor, *(stop for _, stop in ranges)]), self.end_offset
        if acked > end:
            raise AckBeyondEnd(f"acknowledged beyond the end: acked=`{acked}` end_offset=`{end}`")

    async def _stored(self, future: asyncio.Future[None]) -> None:
        """The future is shared: one waiter's cancellation is not the others'."""
        await asyncio.shield(future)

    def _cursors_stored(self) -> None:
        if self._trimmer.due():
            self._shard.spawn(self._trim_quietly)

    # --- producers ---

    @property
    def producer_snapshot(self) -> ProducerSnapshot:
        """Asked at each snapshot for the chunks of the producers' table and the offset up to which they count."""
        return self._cursors.producer_snapshot

    @producer_snapshot.setter
    def producer_snapshot(self, snapshot: ProducerSnapshot) -> None:
        self._cursors.producer_snapshot = snapshot
        self.producer_chunks = []

    def _unchanged_producers(self) -> tuple[list[bytes], int]:
        return self.producer_chunks, self.producers_covered_offset

    # --- trimming ---

    async def trim(self) -> int:
        """Deletes segments that no subscription needs. Ends the open segment if it is old, and ledgers that lack copies
        if a new ledger would have all.

        Call it every few seconds. Returns the number of deleted segments. Raises ReadFailed while the metadata store
        does not answer, LogReleased.
        """
        self._shard.check_served()
        self._appender.tick()
        self._end_incomplete()
        return await self._trimmer.trim()

    async def delete_below(self, offset: int) -> None:
        """Messages below the offset, up to the end, are deleted once no subscription needs them. Durable on return.

        Raises LogReleased.
        """
        assert offset <= self.end_offset

        def build(record: ShardRecord) -> ShardChange | None:
            return ShardChange(replace(record, kept_from=offset)) if offset > record.kept_from else None

        await self._shard.change(build)

    @property
    def keeping(self) -> RetentionRules:
        """What the topic's policy says about old messages. Nothing is deleted before it is set."""
        return self._trimmer.rules

    @keeping.setter
    def keeping(self, rules: RetentionRules) -> None:
        self._trimmer.rules, self._trimmer.knows_rules = rules, True

    def look_again_us(self) -> int:
        """When to open the log again, once it is closed."""
        floor = self._cursors.table.safe_floor()
        unacked_time_us = 0 if floor is None or floor >= self.end_offset else self.published_about_us(floor)
        closed = ClosedLog(self.record.segments, floor, self._appender.known_last_time_us, unacked_time_us)
        unsubscribed_us = self._shard.settings.retention_unsubscribed_us
        return look_again_us(closed, self.keeping, unsubscribed_us, self._shard.now_us())

    def hold_trimming(self, is_held: bool) -> None:
        """While it is held, as at first, nothing is deleted: a subscription may have no cursor here yet."""
        self._trimmer.is_held = is_held

    def end_acknowledged(self) -> bool:
        """Ends the open segment if all of it is acknowledged, so that a trim deletes it: a closed log frees no space.

        Returns whether it did.
        """
        return self._trimmer.end_acknowledged()

    def leave_bookies(self, bookies: Collection[str]) -> None:
        """Ends the log's open ledgers that name these bookies: only closed ledgers are copied.

        A writer replaces a member only for later entries, and only if there is a spare bookie for this ledger. Call it
        again until no ledger names these bookies.
        """
        self._end_ledgers(lambda ledger: not ledger.bookies().isdisjoint(bookies))

    def _end_incomplete(self) -> None:
        """Without this, an idle ledger would keep too few copies if bookies were away when it was created, or have lost
        their disk: only closed ledgers are copied."""
        client = self._shard.client
        begun_before_us = self._shard.now_us() - round(self._shard.settings.vacant_s * 1e6)

        def is_due(ledger: LedgerRecord) -> bool:
            is_vacant = any(VACANT in part.bookies for part in ledger.fragments)
            return (is_vacant and ledger.created_us < begun_before_us) or client.has_lost_copies(ledger)

        if any(map(is_due, self._shard.ledgers.values())) and client.fills_all_replicas():
            self._end_ledgers(is_due)

    def _end_ledgers(self, must_end: Callable[[LedgerRecord], bool]) -> None:
        record, ledgers = self._shard.record, self._shard.ledgers
        current = record.segments[-1].ledger_id if record.segments else 0

        def named(*ids: int) -> bool:
            return any(must_end(ledgers[ledger_id]) for ledger_id in ids if ledger_id in ledgers)

        if named(current, record.next_ledger):
            self._appender.end_segment()
        if named(record.cursor_ledger, record.next_cursor):
            self._cursors.roll()

    async def _trim_quietly(self) -> None:
        try:
            await self._trimmer.trim()
        except ReadFailed:
            return  # the next call of trim() raises it

    # --- the end: `closing` lists all ways ---

    async def close(self) -> None:
        """On return all appends and acknowledgements are durable, all ledgers closed, and no broker owns the shard.

        Waits as long as that takes; cancelled, it abandons the log. Raises LogReleased if the shard is lost before.
        """
        await self._closing.close(keep_shard=False)

    async def close_idle(self) -> None:
        """As `close`, but this broker keeps the shard, and has nothing to recover when it opens the log again."""
        await self._closing.close(keep_shard=True)

    async def hand_off(self, new_owner: Owner, new_ledger: LedgerRecord | None) -> Inheritance:
        """As `close`, but the new owner has the shard in the next epoch. It can serve it with what is returned.

        `new_ledger`: the new owner's, empty, in that epoch. It becomes the last segment if this log has one open.
        Raises LogReleased; SessionEnded if the new owner's session is over: all is closed then, and this broker keeps
        the shard.
        """
        return await self._closing.hand_off(new_owner, new_ledger)

    async def finish_appends(self) -> None:
        """The first step of a cut: appends are refused, and on return all earlier ones are durable.

        The log goes on for readers and cursors. Next it is sealed, or abandoned. Raises LogReleased.
        """
        await self._closing.finish_appends()

    def sealing(self) -> AbstractAsyncContextManager[ShardTxn]:
        """What the cut's transaction does to this shard, whose records nothing else changes until the context ends.

        Call `sealed` within it if the transaction was applied. Raises LogReleased, OwnershipLost, OutcomeUnknown.
        """
        return self._closing.sealing()

    async def sealed(self, part: ShardTxn, revision: int) -> None:
        """The cut was applied with this part, at this revision (0 = not known): the log has its final end.

        Raises LogReleased.
        """
        last = await self._closing.sealed(part, revision)
        if last is not None:
            self._reads.closed(last)

    @property
    def is_empty(self) -> bool:
        """All messages were deleted, or there were none, and no ledger for messages is open."""
        return not self._shard.record.segments and not self._shard.record.pages

    def retiring(self) -> AbstractAsyncContextManager[ShardTxn]:
        """The deletion of this sealed and empty shard as a part of a transaction.

        Nothing else changes its records until the context ends. Unless the transaction was refused, abandon the log
        within it. Raises LogReleased, OwnershipLost, OutcomeUnknown, MetadataUnavailable.
        """
        return self._closing.retiring()

    async def last_time_us(self) -> int:
        """The publish time of the last message, 0 if there was none. Raises ReadFailed."""
        return await self._appender.learn_last_time()

    def abandon(self, reason: str = "abandoned") -> None:
        """Stops at once, as a crash would: nothing more is written, and `on_released` is not called."""
        self._shard.abandon(Released(None, reason))

    async def delete(self) -> None:
        """Deletes the shard with everything in it, in bounded transactions.

        Raises LogReleased, LogUndecided: claim the shard again and delete it from its records.
        """
        self._shard.check_served()
        await self._shard.quiesce(Released(None, "the shard is being deleted"))
        try:
            await delete_shard(self._shard.metadata)
        except OwnershipLost as lost:
            raise LogReleased(self.shard_id, Released(lost.owner, "another broker claimed the shard")) from lost
        except (MetadataUnavailable, OutcomeUnknown) as error:
            raise LogUndecided(f"shard was not wholly deleted: shard=`{self.shard_id}` {error}") from error

    async def renew_session(self, session: Owner) -> None:
        """The broker registered again: its new session owns the shard, in the same epoch. Raises LogReleased."""
        await self._shard.renew_session(session)

    async def check_owned(self) -> None:
        """Reads that no other broker claimed the shard before this call. Raises LogReleased, MetadataUnavailable."""
        await self._shard.check_owned()

    async def ask_ownership(self) -> LedgerOwnership:
        """Asks bookies whether this broker still owns the shard: LOST if one of its open ledgers was fenced.

        MINE: no other broker had taken the shard over when they were asked. UNKNOWN also without an open ledger: a new
        owner had nothing to fence.
        """
        writers = [writer for writer in (self._appender.writer, self._cursors.writer) if writer is not None]
        found = await asyncio.gather(*map(_ask_ownership, writers))
        return next((s for s in (LedgerOwnership.LOST, LedgerOwnership.MINE) if s in found), LedgerOwnership.UNKNOWN)

    def _stopped(self, _: Released) -> None:
        self._cache.forget(self.shard_id)

    def _record_changed(self, record: ShardRecord) -> None:
        self._chain.update(self._appender.view(record))


async def _ask_ownership(writer: WriterTask) -> LedgerOwnership:
    """UNKNOWN if bookies hang."""
    try:
        async with asyncio.timeout(STANDING_S):
            return await writer.ask_ownership()
    except TimeoutError:
        return LedgerOwnership.UNKNOWN


def _first_bytes(entries: list[StoredEntry], max_bytes: int) -> list[StoredEntry]:
    """The first entries of about so many bytes, at least one."""
    count = 0
    while count < len(entries) and max_bytes > 0:
        max_bytes -= entries[count].size
        count += 1
    return entries[: max(count, 1)]
