"""Replaces groups of small closed segments (`groups.py`) with one segment each.

A merge is a rewrite, as in `compaction_round.py`, that copies every entry byte for byte. Offsets, times, batches,
producers' sequences, the tags of transactions and the placeholders of lost messages therefore stay as they are.

1. The shard record links a new ledger as unfinished. A close or a takeover of the log deletes such a ledger.
2. The entries are copied. They must cover the group's offsets without a gap, and reach all replicas.
3. One transaction closes the new ledger, replaces the group and deletes its ledgers.

The records thus name either the complete group or the complete new ledger at every revision.

| Interleaving | Rule |
|---|---|
| A trim drops or shortens a member, or a page is created, during step 2 | Step 3 requires the group to be listed unchanged |
| A trim changes the page after it was read | Step 3 leaves out the trimmed segments, and gives up if one was shortened |
| A reader has chosen a member, or is loading a page, during step 3 | The record's `merges` grows, so the read is repeated and cached pages are dropped |
| Compaction starts | It waits for `OwnedShard.rewriting` |
| An upload is requested, or the policy changes | Step 3 checks the limits again |
| Repair or a rebalance moves a member | Step 3 deletes the record as it is then, which cancels a copy in progress |
| A bookie or a rack is down | The new ledger could have fewer copies or racks than the group, so the merge waits |
| The policy has fewer copies than a member | The member is skipped. One that must be erased keeps its own replicas |
| The policy is raised during step 2 | The members may get copies that the new ledger lacks, so step 3 gives up |
| The metadata is lost and rebuilt | A bookie deletes a member only when its copy of the metadata has step 3 |
| A backup names the group | The new ledger's record has its offsets (`bookie/metadata_copy/relinking.py`) |

A topic that erases deleted messages can have merged segments from before that policy. Whenever a trim has shortened
one, it is rewritten alone, with a placeholder for the dropped messages.
"""  # noqa: E501 - a row of a table is one line

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import structlog

from magnetar.ledger.errors import ReadError
from magnetar.ledger.placement.replication import Replication
from magnetar.ledger.priority import STEP_BYTES
from magnetar.ledger.writer_task import WriterTask
from magnetar.managed_log.compaction_round import (
    BYTES_PER_S,
    FAILURES,
    WRITE_S,
    drop_unfinished,
    replaceable,
    rewrite,
    switch,
)
from magnetar.managed_log.cutting.cuts import divided, earliest_cut
from magnetar.managed_log.errors import CompactionBlocked, CompactionWaits, ReadFailed
from magnetar.managed_log.merging.groups import (
    NEVER_US,
    SOON_SEGMENTS,
    MergeLimits,
    limits_of,
    may_dissolve,
    next_group,
)
from magnetar.managed_log.owned_shard import LogParts, MergeParts, OwnedShard
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.chain import untrimmed
from magnetar.managed_log.segments.compaction import joined
from magnetar.managed_log.segments.retention import DEFAULT_RULES, ClosedLog, look_again_us
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import VACANT, LedgerRecord, PlacementPolicy, Segment, ShardRecord
from magnetar.wire.entry import OFFSETS_PER_ENTRY_MAX, MalformedEntry, encode_lost, peek_entry

PAUSE_FACTOR = 0.5
PAUSE_FACTOR_LIVE = 3.0
"""After a merge, the broker pauses for a multiple of its duration. The second applies while it stores new messages."""
PAUSE_S_MAX = 10.0
RETRY_SEGMENT_PARTS = 64
"""The first retry follows after `segment_s` divided by this. The delay doubles up to `segment_s`."""

log = structlog.get_logger("magnetar.merging")


class Merger:
    """Merges the segments of one log. A broker does one merge at a time."""

    def __init__(self, shard: OwnedShard, reads: SegmentReads, trimmer: Trimmer) -> None:
        self._shard = shard
        self._reads = reads
        self._trimmer = trimmer
        self.is_busy = False
        self._examined: object = None
        self._examine_us = 0
        """Unless the segments or the rules differ from `_examined`, nothing is due before this time."""
        self._pages_seen: object = None
        self._pages_due_us = 0
        self._retry_us = self._failures = 0
        self._skipped: dict[int, int] = {}
        """The ledgers that cannot be merged, each with the time until which groups are formed around it."""

    def tick(self) -> None:
        """Starts the merges that are due in the background. Call this every few seconds."""
        shard, trimmer = self._shard, self._trimmer
        if shard.merging is None or self.is_busy or shard.released is not None or not trimmer.may_trim:
            return
        now_us, state = trimmer.time_us(), (shard.record.segments, shard.record.start_offset, trimmer.rules)
        if now_us <= self._retry_us or (state == self._examined and now_us < self._examine_us):
            return
        if self._skipped:
            self._skipped = {i: until_us for i, until_us in self._skipped.items() if until_us > now_us}
        due_us = self._due_us(now_us)
        self._examined, self._examine_us = state, min(due_us, now_us + shard.settings.segment_us)
        if due_us <= now_us and shard.client.fills_all_replicas(shard.placement):
            self.is_busy = True
            shard.merging.metrics.waiting.inc()
            shard.spawn(partial(self._run, shard.merging)).add_done_callback(partial(self._ended, shard.merging))

    def next_us(self) -> int:
        """Returns when `tick` may next start a merge, if the log stays as it is."""
        return max(self._due_us(self._shard.now_us()), self._retry_us)

    def look_again_us(self) -> int:
        """Returns when the log, once closed, should be reopened for a merge."""
        now_us = self._shard.now_us()
        return max(self._due_us(now_us), self._retry_us, now_us + self._shard.settings.segment_us)

    def _limits(self) -> MergeLimits | None:
        shard, trimmer = self._shard, self._trimmer
        if shard.merging is None or not shard.merging.is_enabled or not trimmer.may_trim or trimmer.is_offloading():
            return None
        facts = trimmer.refresh_rules(), shard.settings, trimmer.floor, trimmer.stable_offset
        return limits_of(shard.record, *facts, by_default=trimmer.by_default)

    def _due_us(self, now_us: int) -> int:
        if self._erasable() is not None:
            return now_us
        if (limits := self._limits()) is None:
            return NEVER_US
        due_us = next_group(self._shard.record.segments, limits, now_us, self._skipped).due_us
        return min(due_us, self._next_pages_us()) if self._shard.record.pages else due_us

    def _pages_state(self) -> object:
        return self._shard.record.first_page + self._shard.record.pages, self._trimmer.rules

    def _next_pages_us(self) -> int:
        return self._pages_due_us if self._pages_seen == self._pages_state() else 0

    def _erasable(self) -> Segment | None:
        """Returns the oldest segment if its ledger has dropped messages that must be erased."""
        oldest = self._trimmer.known_oldest if self._trimmer.rules.erases else None
        return oldest if oldest is not None and oldest.trimmed > oldest.erased else None

    # --- choosing ---

    async def _run(self, parts: MergeParts) -> None:
        try:
            if (segment := self._erasable()) is not None:
                record = self._shard.record
                await self._in_turn(parts, record.first_page if record.pages else None, segment)
            await self._merge_due(parts)
            self._failures = 0
        except FAILURES as error:
            self._shard.check_served()
            self._failures += 1
            segment_us = self._shard.settings.segment_us
            delay_us = min(segment_us, (segment_us << min(self._failures - 1, 16)) // RETRY_SEGMENT_PARTS)
            self._retry_us = self._shard.now_us() + delay_us
            if not isinstance(error, CompactionWaits):
                parts.metrics.failures.inc()
                problem = str(error) or "bookies did not respond"
                log.warning("segments could not be merged", shard=self._shard.shard_id, problem=problem)

    def _ended(self, parts: MergeParts, _: object) -> None:
        self.is_busy, self._examined = False, None
        parts.metrics.waiting.dec()

    async def _merge_due(self, parts: MergeParts) -> None:
        """Every repetition of a loop leaves fewer segments or pages, or skips more segments."""
        record, now_us = self._shard.record, self._trimmer.time_us()
        if record.pages and self._next_pages_us() <= now_us and self._limits() is not None:
            # Acknowledgements and transactions can make a group possible, so pages are read again from time to time.
            seen, due_us = self._pages_state(), now_us + SOON_SEGMENTS * self._shard.settings.segment_us
            for page in range(record.first_page, record.first_page + record.pages):
                due_us = min(due_us, await self._merge_list(parts, page))
            self._pages_seen, self._pages_due_us = seen, due_us
        await self._merge_list(parts, None)
        while self._shard.record.pages and self._limits() is not None and await self._dissolve_last_page():
            await self._merge_list(parts, None)

    async def _merge_list(self, parts: MergeParts, page: int | None) -> int:
        """Merges the due groups of a page, or of the shard record, and returns when the next group is due."""
        while (limits := self._limits()) is not None:
            now_us = self._trimmer.time_us()
            due_us = next_group(await self._listed(page), limits, now_us, self._skipped).due_us
            if due_us > now_us or not await self._in_turn(parts, page):
                return due_us
        return NEVER_US

    async def _listed(self, page: int | None) -> Sequence[Segment]:
        if page is None:
            return self._shard.record.segments
        if page < self._shard.record.first_page:
            return ()
        return untrimmed(await self._shard.metadata.page(page), self._shard.record.start_offset)

    async def _dissolve_last_page(self) -> bool:
        record = self._shard.record
        if not may_dissolve(record, ()):
            return False
        page = record.first_page + record.pages - 1

        def build(record: ShardRecord) -> ShardChange | None:
            left = untrimmed(listed, record.start_offset)
            if not left or page != record.first_page + record.pages - 1 or not may_dissolve(record, left):
                return None
            state = replace(record.compaction, merges=record.compaction.merges + 1)
            after = replace(record, segments=(*left, *record.segments), pages=record.pages - 1, compaction=state)
            return ShardChange(after, delete_pages=(page,))

        async with self._shard.rewriting:
            listed = await self._listed(page)
            return await self._shard.change(build)

    async def _in_turn(self, parts: MergeParts, page: int | None, erasable: Segment | None = None) -> bool:
        """Merges or skips one group, and returns whether there was one. It is chosen after the wait for the turn."""
        shard, now = self._shard, asyncio.get_running_loop().time
        async with parts.turn:
            began_s = now()
            async with shard.rewriting:
                listed = await self._listed(page)
                group: Sequence[Segment] = () if erasable is None else (erasable,)
                if not group and (limits := self._limits()) is not None:
                    now_us = self._trimmer.time_us()
                    found = next_group(listed, limits, now_us, self._skipped)
                    group = found.segments if found.due_us <= now_us else ()
                if not group:
                    return False
                try:
                    count, size_bytes = await self._merge(page, listed, group)
                except FAILURES:
                    await drop_unfinished(shard)
                    raise
            parts.metrics.segments.inc(count)
            parts.metrics.written_bytes.inc(size_bytes)
            factor = PAUSE_FACTOR_LIVE if shard.client.priority.has_live_traffic else PAUSE_FACTOR
            await asyncio.sleep(min(PAUSE_S_MAX, max(factor * (now() - began_s), size_bytes / BYTES_PER_S)))
        return True

    # --- merging ---

    async def _merge(self, page: int | None, listed: Sequence[Segment], group: Sequence[Segment]) -> tuple[int, int]:
        """Does steps 1 to 3, and returns the number and the size of the replaced segments."""
        old = await self._trimmer.ledgers_of(tuple(group))
        old = old[: max(min(2, len(old)), replaceable(old))]
        group = group[: len(old)]
        if (placement := self._placement_for(group, old)) is None:
            return 0, 0
        if not self._shard.client.fills_all_replicas(placement):
            raise CompactionWaits("too few bookies accept a new ledger")
        check = partial(self._check_replicas, max(map(self._racks, old)))
        copy, build = partial(self._copy, group, old), partial(self._switch, page, listed, group, old)
        if (closed := await rewrite(self._shard, copy, build, check, placement)) is None:
            raise CompactionWaits("the policy or the segments changed during the merge")
        self._reads.trimmed(tuple(group))
        return len(group), closed.length

    def _placement_for(self, group: Sequence[Segment], old: Sequence[LedgerRecord]) -> PlacementPolicy | None:
        """Returns the placement of the new ledger, which a later change of the policy does not affect.

        Returns None, and skips the segments for a while, if a lowered policy would cost them a copy.
        """
        placement, copies = self._shard.placement or PlacementPolicy(), self._copies()
        if not (kept := [ledger.ledger_id for ledger in old if ledger.write_quorum > copies]):
            return placement
        if len(group) == 1 and group[0].trimmed > group[0].erased:
            return replace(placement, replicas=Replication.of_ledger(old[0]).replicas)
        self._skip(kept)
        return None

    def _copies(self) -> int:
        return self._shard.client.replication(self._shard.placement).replicas.write_quorum

    def _skip(self, ledger_ids: Sequence[int]) -> None:
        pause_us = SOON_SEGMENTS * self._shard.settings.segment_us
        self._skipped.update(dict.fromkeys(ledger_ids, self._shard.now_us() + pause_us))

    def _racks(self, ledger: LedgerRecord) -> int:
        """Returns the number of racks that the ledger has in all fragments. Raises CompactionWaits if it is unknown."""
        racks = {one.bookie_id: one.rack for one in self._shard.client.bookies.registered()} | {VACANT: ""}
        if not ledger.bookies() <= racks.keys():
            raise CompactionWaits("a bookie of the segments is not running")
        return min(len({racks[bookie] for bookie in members} - {""}) for members in ledger.write_sets())

    async def _copy(self, group: Sequence[Segment], old: Sequence[LedgerRecord], writer: WriterTask) -> None:
        head = group[0]
        for offset in range(head.first_offset - head.trimmed, head.first_offset, OFFSETS_PER_ENTRY_MAX):
            writer.add(encode_lost(offset, min(head.first_offset, offset + OFFSETS_PER_ENTRY_MAX), head.first_time_us))
        for segment, ledger in zip(group, old, strict=True):
            try:
                await self._copy_segment(segment, ledger, writer)
            except ReadError, ReadFailed, MalformedEntry:
                self._skip([segment.ledger_id])
                raise

    def _check_replicas(self, racks: int, writer: WriterTask) -> None:
        if writer.unreplicated:
            raise CompactionBlocked("a bookie has not stored all entries of the new ledger")
        new = writer.record
        if any(VACANT in part.bookies for part in new.fragments) or self._racks(new) < min(racks, new.write_quorum):
            raise CompactionWaits("the new ledger would have too few bookies or racks")

    async def _copy_segment(self, segment: Segment, ledger: LedgerRecord, writer: WriterTask) -> None:
        client = self._shard.client
        reader, entry_id, offset = client.reader(ledger, lac=None), 0, segment.first_offset
        while entry_id <= ledger.last_entry:
            async with client.priority.turn():
                entries = await reader.read(entry_id, ledger.last_entry, self._shard.settings.read_bytes)
                entry_id += len(entries)
                for entry in entries:
                    info = peek_entry(entry.payload)
                    if not info.message_count or info.end_offset <= segment.first_offset:
                        continue
                    if info.first_offset != offset:
                        raise _mismatch(segment, offset)
                    writer.add(bytes(entry.payload))
                    offset = info.end_offset
                if writer.in_flight_bytes >= STEP_BYTES // 8:
                    async with asyncio.timeout(WRITE_S):
                        await writer.confirmed()
        if offset != segment.end_offset:
            raise _mismatch(segment, offset)

    def _switch(
        self,
        page: int | None,
        listed: Sequence[Segment],
        group: Sequence[Segment],
        old: Sequence[LedgerRecord],
        closed: LedgerRecord,
        record: ShardRecord,
    ) -> ShardChange | None:
        """Builds the transaction of step 3, or returns None if the merge must be discarded."""
        if closed.write_quorum < self._copies():
            return None
        # After a restore, a member can have a higher number than the shard.
        number = max(record.compaction.merges, *(segment.merge for segment in group)) + 1
        trimmed, state = group[0].trimmed, replace(record.compaction, merges=number)
        if not trimmed and ((limits := self._limits()) is None or group[0].first_offset < limits.first_offset):
            return None
        new = joined(group, closed.ledger_id, closed.length)
        new = replace(new, merge=state.merges, trimmed=trimmed, erased=trimmed)
        whole = replace(new, first_offset=new.first_offset - trimmed, messages=new.messages + trimmed, trimmed=0)
        closed = replace(closed, merged=whole, offset_reuses=record.offset_reuses)
        return switch(replace(record, compaction=state), page, listed, group, new, old, closed)


def _mismatch(segment: Segment, offset: int) -> ReadFailed:
    return ReadFailed(
        f"a segment does not hold the offsets that its metadata lists (ledger=`{segment.ledger_id}` offset=`{offset}`)"
    )


def unopened_look_again_us(record: ShardRecord, parts: LogParts) -> int:
    """Returns when to open an idle log whose policy and cursors this broker has not seen, for a trim or a merge."""
    segments, settings, now_us = record.segments, parts.settings, parts.now_us()
    if segments and segments[0].merge:
        segments = (*divided(segments[0], earliest_cut(segments[0], settings.segment_us)), *segments[1:])
    due_us = look_again_us(ClosedLog(segments), DEFAULT_RULES, settings.default_retention_us, now_us)
    if parts.merging is None or not parts.merging.is_enabled or record.archive or record.compaction.compacted_to:
        return due_us
    merge_us = next_group(record.segments, MergeLimits(settings.segment_us, settings.segment_bytes), now_us).due_us
    # A broker that has just taken over shards has more urgent work.
    return min(due_us, max(merge_us, now_us + settings.segment_us))
