"""One round of compaction in one shard. `segments/compaction.py` has the invariant, and the rules for tombstones.

1. The round reads the dirty (not yet compacted) messages, and notes the last offset of each key in a map. It stops when
   the map is full, or at the *horizon*, which is the end of the messages that may be compacted. No subscription needs a
   message below the horizon, and neither does the producer table, which detects duplicates.
2. The owners of the shard's ancestors remove all messages of these keys from the ancestors, in the way that steps 3 and
   4 describe.
3. The round rewrites each segment that has a superseded or aborted message or an expired tombstone into a new ledger,
   oldest first. Small adjacent segments become one segment. The shard record links the unfinished ledger, so that the
   next owner can delete it.
4. One metadata transaction closes the new ledger, replaces the segments and deletes their ledgers. A subscription can
   be rewound and the policy can change during a rewrite, so both are checked again when the transaction is built.
5. `compacted_to` advances only after all segments are done. A round that is interrupted starts again at step 1.

A batch that cannot be decoded may hold any key, so the round fails at such a batch.

A *removal* takes steps 3 to 5 for the messages that a feature of the shard has chosen, regardless of their keys.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol, TypeVar

from magnetar.ledger.errors import LedgerError
from magnetar.ledger.writer_task import WriterTask
from magnetar.managed_log.deletion import fitting
from magnetar.managed_log.errors import CompactionBlocked, OffsetTrimmed, ReadFailed
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.chain import untrimmed
from magnetar.managed_log.segments.compaction import (
    RETENTION_PARTS,
    CompactionRules,
    after_round,
    first_group,
    joined,
    replaced,
)
from magnetar.managed_log.segments.gaps import committed, stored_entries
from magnetar.managed_log.segments.key_map import KeyMap
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.cluster.shards import PageNotFound, ShardChange
from magnetar.metadata.model.records import (
    LedgerPurpose,
    LedgerRecord,
    PlacementPolicy,
    Segment,
    ShardRecord,
    ShardState,
)
from magnetar.metadata.store import MetadataError
from magnetar.wire.batch import MalformedBatch, kafka_records_of, parse_header
from magnetar.wire.entry import (
    BATCH_COUNT_MAX,
    OFFSETS_PER_ENTRY_MAX,
    EntryBatch,
    MalformedEntry,
    TimedBatch,
    encode_compacted,
)
from magnetar.wire.sparse import keep_messages

WRITE_S = 30.0
"""How long a round waits for bookies. Other shards wait for the round meanwhile."""
ENTRY_BYTES = 256 << 10

SLICE_S = 0.004
PROCESSOR_SHARE = 0.25
"""A round pauses after each SLICE_S of CPU time, so that it uses at most this share of one processor."""
BYTES_PER_S = 20e6
INLINE_BYTES_MAX = 256 << 10
INLINE_MESSAGES_MAX = 2_000
"""A batch with more bytes or messages than these limits is processed in a thread."""

FAILURES = (
    CompactionBlocked,
    ReadFailed,
    OffsetTrimmed,
    LedgerError,
    MetadataError,
    PageNotFound,
    MalformedEntry,
    TimeoutError,
)
"""The errors after which a rewrite is repeated later. Call `drop_unfinished` first."""

T = TypeVar("T")


class Removable(Protocol):
    """Chooses acknowledged messages that a log removes although it cannot be trimmed up to them."""

    def is_due(self, floor: int, end_offset: int, size_bytes: int) -> bool:
        """Returns whether a removal is worth its cost, given the part of the log that cannot be trimmed."""

    def choose(self, first_offset: int, end_offset: int) -> None:
        """Chooses the messages of the next removal from this range."""

    def survivors(self, batch: EntryBatch) -> bytes | None:
        """Returns a byte for each message, 1 if it stays, or None if the batch loses nothing. May run in a thread."""

    def may_remove(self) -> bool:
        """Returns False if a cursor needs one of the chosen messages again."""

    def removed(self) -> None:
        """Notes that the removal is complete."""


class Rewrite(ABC):
    """Replaces segments with segments that lack some messages (steps 3 and 4). A subclass chooses the messages."""

    def __init__(self, shard: OwnedShard, reads: SegmentReads, trimmer: Trimmer, purged_to: int = 0) -> None:
        self._shard = shard
        self._reads = reads
        self._trimmer = trimmer
        self._purged_to = purged_to
        self._loop = asyncio.get_running_loop()
        self._pause_s = 0.0
        self._has_survivors = False

    @abstractmethod
    def _end_offset(self) -> int:
        """Returns the offset from which all messages stay."""

    @abstractmethod
    def _survivors(self, batch: EntryBatch) -> bytes | None:
        """Returns a byte for each message, 1 if it stays, or None if the batch loses nothing."""

    @abstractmethod
    def _may_remove_below(self, offset: int, record: ShardRecord) -> bool:
        """Returns whether the choice is still valid when the transaction is built."""

    # --- reading ---

    async def _entries(self, offset: int, end: int) -> AsyncIterator[StoredEntry]:
        """Yields the entries that hold these offsets, which must be in closed segments, without aborted batches.

        It bypasses the cache.
        """
        aborted = self._trimmer.transactions.aborted
        while offset < end:
            before = offset
            async for found in self._reads.ledger_entries(offset):
                entries = stored_entries(found.payload)
                for entry in committed(entries, offset, entries[-1].end_offset, aborted) if aborted else entries:
                    if entry.end_offset > offset:
                        if entry.first_offset > offset:
                            raise ReadFailed(f"the segment does not hold the offset (offset=`{offset}`)")
                        yield entry
                        offset = entry.end_offset
                        if offset >= end:
                            return
            if offset == before:
                raise ReadFailed(f"the segment does not hold the offset (offset=`{offset}`)")

    async def _process(self, batch: EntryBatch, work: Callable[[EntryBatch], T]) -> T:
        """Returns `work(batch)`, and pauses as the limits on a round's cost require."""
        try:
            result, worked_s = await asyncio.to_thread(_timed, work, batch) if _is_large(batch) else _timed(work, batch)
        except MalformedBatch as error:
            raise CompactionBlocked(
                f"a batch cannot be decoded, so its keys are unknown: {error} (offset=`{batch.first_offset}`)"
            ) from error
        self._pause_s += max(worked_s * (1 / PROCESSOR_SHARE - 1), len(batch.batch) / BYTES_PER_S - worked_s)
        if self._pause_s >= SLICE_S * (1 / PROCESSOR_SHARE - 1):
            pause_s, self._pause_s = self._pause_s, 0.0
            await asyncio.sleep(pause_s)
        return result

    # --- rewriting ---

    async def rewrite_all(self) -> None:
        """Removes the chosen messages."""
        offset, end = 0, self._end_offset()
        while (offset := max(offset, self._shard.record.start_offset)) < end:
            page, segments = await self._list_with(offset)
            rules, settings = self._trimmer.rules, self._shard.settings
            following = [segment for segment in segments if segment.first_offset >= offset]
            group = first_group(following, end, settings.segment_bytes, rules.retention_us // RETENTION_PARTS)
            ledgers = await self._trimmer.ledgers_of(tuple(group))
            count = replaceable(ledgers)
            if count > 1 or await self._loses_messages(group[0]):
                await self._rewrite(group[:count], ledgers[:count], page, segments)
            offset = group[count - 1].end_offset
        if not self._has_survivors:
            await self._shard.change(self._mark_emptied)

    def _mark_emptied(self, record: ShardRecord) -> ShardChange | None:
        """Lets trimming delete all segments of a sealed shard, so that the shard can leave the topic's layout."""
        is_covered = bool(record.segments) and record.segments[-1].end_offset <= self._end_offset()
        if record.state is not ShardState.SEALED or not is_covered or record.compaction.is_emptied:
            return None
        return ShardChange(replace(record, compaction=replace(record.compaction, is_emptied=True)))

    async def _list_with(self, offset: int) -> tuple[int | None, Sequence[Segment]]:
        """Returns the number and the segments of the metadata page that lists the segment with this offset.

        The number is None if the shard record itself lists that segment.
        """
        record = self._shard.record
        if offset >= record.segments[0].first_offset:
            return None, record.segments
        for page in range(record.first_page, record.first_page + record.pages):
            segments = await self._shard.metadata.page(page)
            if offset < segments[-1].end_offset:
                return page, segments
        raise ReadFailed(f"no segment holds the offset (offset=`{offset}`)")

    async def _loses_messages(self, segment: Segment) -> bool:
        if self._trimmer.transactions.has_stored_aborted(segment.first_offset, segment.end_offset):
            return True
        async for entry in self._entries(segment.first_offset, min(segment.end_offset, self._end_offset())):
            for batch in entry.batches:
                if await self._process(batch, self._survivors) is not None:
                    return True
                self._has_survivors = True
        return False

    def _compacted(self, batch: EntryBatch) -> list[EntryBatch]:
        mask = self._survivors(batch)
        return [batch] if mask is None else keep_messages(batch, mask)

    async def _rewrite(
        self, group: Sequence[Segment], old: Sequence[LedgerRecord], page: int | None, listed: Sequence[Segment]
    ) -> None:
        shard, copy = self._shard, partial(self._copy, group[0].first_offset, group[-1].end_offset)
        if (closed := await rewrite(shard, copy, partial(self._switch, group, old, page, listed))) is None:
            raise CompactionBlocked("a subscription, the policy or the segments changed during the round")
        assert shard.compaction is not None
        shard.compaction.metrics.removed_bytes.inc(max(0, sum(one.bytes for one in group) - closed.length))

    async def _copy(self, first: int, end: int, writer: WriterTask) -> None:
        """Writes the surviving messages of these offsets as compacted entries that cover all the offsets."""
        batches: list[TimedBatch] = []
        size_bytes, covered, time_us = 0, first, 0

        async def write(up_to: int) -> None:
            nonlocal first, size_bytes
            writer.add(encode_compacted(first, up_to, time_us, batches))
            first, size_bytes, batches[:] = up_to, 0, []
            async with asyncio.timeout(WRITE_S):
                await writer.confirmed()

        limit_bytes = min(ENTRY_BYTES, self._shard.settings.entry_bytes)
        async for entry in self._entries(first, end):
            if entry.end_offset - first > OFFSETS_PER_ENTRY_MAX:
                await write(covered)
            for batch in entry.batches:
                for part in await self._process(batch, self._compacted):
                    if batches and (size_bytes + len(part.batch) > limit_bytes or len(batches) == BATCH_COUNT_MAX):
                        await write(covered)
                    batches.append((part, entry.publish_time_us))
                    self._has_survivors = True
                    size_bytes, covered, time_us = size_bytes + len(part.batch), part.end_offset, entry.publish_time_us
            covered, time_us = entry.end_offset, entry.publish_time_us
        await write(covered)

    def _switch(
        self,
        group: Sequence[Segment],
        old: Sequence[LedgerRecord],
        page: int | None,
        listed: Sequence[Segment],
        closed: LedgerRecord,
        record: ShardRecord,
    ) -> ShardChange | None:
        """Builds the transaction of step 4, or returns None if the rewrite must be discarded."""
        new, state = joined(group, closed.ledger_id, closed.length), record.compaction
        if not self._may_remove_below(min(new.end_offset, self._end_offset()), record):
            return None
        state = replace(
            state,
            rewritten_to=max(state.rewritten_to, new.end_offset),
            rewrites=state.rewrites + 1,
            purged_to=max(state.purged_to, self._purged_to),
        )
        return switch(replace(record, compaction=state), page, listed, group, new, old, closed)


class Round(Rewrite):
    """The steps of a round. `purged_to` is the offset below which tombstones are removed."""

    def __init__(
        self,
        shard: OwnedShard,
        reads: SegmentReads,
        trimmer: Trimmer,
        rules: CompactionRules,
        keys: KeyMap,
        purged_to: int = 0,
    ) -> None:
        super().__init__(shard, reads, trimmer, purged_to)
        self._rules = rules
        self._keys = keys

    async def free_keys(self) -> None:
        """Empties the map without blocking the event loop."""
        for part in self._keys.parts:
            if part:
                part.clear()
                await asyncio.sleep(0)

    async def finish(self, time_us: Callable[[], int]) -> None:
        """Records that the mapped messages are compacted (step 5)."""
        await self._shard.change(partial(self._finish, time_us))

    def _finish(self, time_us: Callable[[], int], record: ShardRecord) -> ShardChange:
        marked_us = time_us() if self._keys.has_tombstones else 0
        state = after_round(record.compaction, self._keys.end_offset, self._purged_to, marked_us, self._rules)
        return ShardChange(replace(record, compaction=state))

    async def map_keys(self, horizon: int) -> None:
        """Adds the dirty messages below the horizon to the map (step 1)."""
        keys = self._keys
        keys.end_offset = max(keys.end_offset, self._shard.record.start_offset)
        async for entry in self._entries(keys.end_offset, horizon):
            for batch in entry.batches:
                if batch.end_offset > horizon or len(keys) >= self._shard.settings.compaction_keys:
                    return
                if batch.end_offset > keys.end_offset:
                    await self._process(batch, keys.add)
            keys.end_offset = max(keys.end_offset, min(entry.end_offset, horizon))

    def _end_offset(self) -> int:
        return self._keys.end_offset

    def _survivors(self, batch: EntryBatch) -> bytes | None:
        return self._keys.survivors(batch, self._purged_to)

    def _may_remove_below(self, offset: int, record: ShardRecord) -> bool:
        trimmer = self._trimmer
        floor = trimmer.floor
        is_allowed = trimmer.may_trim and trimmer.refresh_rules().compaction == self._rules
        return is_allowed and not record.archive and (floor is None or floor >= offset)


class Removal(Rewrite):
    """Removes the messages that `removable` has chosen below the horizon."""

    def __init__(
        self, shard: OwnedShard, reads: SegmentReads, trimmer: Trimmer, removable: Removable, horizon: int
    ) -> None:
        super().__init__(shard, reads, trimmer)
        self._removable = removable
        self._horizon = horizon

    async def finish(self) -> None:
        """Advances `compacted_to`, so that the log forgets the aborted messages, which are removed too."""
        await self._shard.change(self._finish)
        self._removable.removed()

    def _finish(self, record: ShardRecord) -> ShardChange:
        compacted_to = max(record.compaction.compacted_to, self._horizon)
        return ShardChange(replace(record, compaction=replace(record.compaction, compacted_to=compacted_to)))

    def _end_offset(self) -> int:
        return self._horizon

    def _survivors(self, batch: EntryBatch) -> bytes | None:
        return self._removable.survivors(batch)

    def _may_remove_below(self, offset: int, record: ShardRecord) -> bool:
        return self._trimmer.may_trim and not record.archive and self._removable.may_remove()


def replaceable(ledgers: Sequence[LedgerRecord]) -> int:
    """Returns how many of these ledgers one transaction can replace."""
    # The transaction also closes the new ledger, which takes at most as many operations as two deletions.
    return max(1, fitting([ledgers[0], ledgers[0], *ledgers]) - 2)


async def rewrite(
    shard: OwnedShard,
    copy: Callable[[WriterTask], Awaitable[None]],
    build: Callable[[LedgerRecord, ShardRecord], ShardChange | None],
    check: Callable[[WriterTask], None] = lambda _: None,
    placement: PlacementPolicy | None = None,
) -> LedgerRecord | None:
    """Links a new ledger, lets `copy` fill it, and commits the change that `build` derives from its CLOSED record.

    The caller must hold `shard.rewriting`. `check` is called before the copy and after the close, and may raise.
    `placement` replaces that of the shard. Returns the CLOSED record, or None if `build` returned None.
    Raises FAILURES.
    """
    now = asyncio.get_running_loop().time
    due_s = now() + WRITE_S
    ledger = await shard.create_ledger(LedgerPurpose.DATA, _link, lambda: now() < due_s, placement)
    if ledger is None:
        raise CompactionBlocked("there are not enough bookies for a new ledger")
    writer = shard.writer(ledger, lambda _: None, lambda _: None)
    try:
        check(writer)
        await copy(writer)
        async with asyncio.timeout(WRITE_S):
            closed = await writer.close()
        check(writer)
        return closed if await shard.change(partial(build, closed)) else None
    finally:
        writer.abandon()


def switch(
    record: ShardRecord,
    page: int | None,
    listed: Sequence[Segment],
    group: Sequence[Segment],
    new: Segment,
    old: Sequence[LedgerRecord],
    closed: LedgerRecord,
) -> ShardChange | None:
    """Returns the change that replaces the group and its ledgers, or None if the group is no longer listed.

    Args:
        page: The page that lists the group, or None for the shard record.
        listed: The page's segments. Only trimming may have changed them since they were read.
    """
    segments = replaced(record.segments if page is None else untrimmed(listed, record.start_offset), group, new)
    if segments is None:
        return None
    state = replace(record.compaction, next_ledger=0)
    after = replace(record, compaction=state, segments=segments if page is None else record.segments)
    pages = () if page is None else ((page, segments),)
    return ShardChange(after, put_ledgers=(closed,), delete_ledgers=tuple(old), put_pages=pages)


async def drop_unfinished(shard: OwnedShard) -> None:
    """Deletes the ledger of a rewrite that has failed."""

    def build(record: ShardRecord) -> ShardChange | None:
        if not record.compaction.next_ledger:
            return None
        after = replace(record, compaction=replace(record.compaction, next_ledger=0))
        return ShardChange(after, delete_ledgers=shard.linked(record.compaction.next_ledger))

    await shard.change(build)


def _link(ledger: LedgerRecord, record: ShardRecord) -> ShardChange:
    assert not record.compaction.next_ledger, "the ledger of a failed round is deleted before the next round"
    state = replace(record.compaction, next_ledger=ledger.ledger_id)
    return ShardChange(replace(record, compaction=state), put_ledgers=(ledger,))


def _timed[T](work: Callable[[EntryBatch], T], batch: EntryBatch) -> tuple[T, float]:
    """Returns `work(batch)` and the CPU time that it took, in seconds.

    The elapsed time would include waiting for a processor or a thread. On a busy machine, each such wait would then
    cause a pause of several times its length.
    """
    began_s = time.thread_time()
    return work(batch), time.thread_time() - began_s


def _is_large(batch: EntryBatch) -> bool:
    size_bytes = parse_header(batch.batch, check=False).body_size
    if kafka_records_of(batch.batch) is not None:
        size_bytes *= 8  # The header has only the compressed size of Kafka records.
    return size_bytes > INLINE_BYTES_MAX or batch.count > INLINE_MESSAGES_MAX
