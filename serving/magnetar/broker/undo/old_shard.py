"""Reads the messages and cursors that a shard has had since the restored time."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.broker.undo.cursors import LaterChanges, ReplayUntil
from magnetar.broker.undo.entries import clipped, placeholders, removed_offsets
from magnetar.broker.undo.old_ledgers import OldLedgers
from magnetar.broker.undo.restore import OffsetRange, ShardPast, Source, offset_ranges
from magnetar.ledger.client import ReadError
from magnetar.managed_log.cursors.codec import replay_entry
from magnetar.managed_log.cursors.cursor import CursorReplay, CursorTable
from magnetar.managed_log.segments.gaps import stored_entries
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.model.records import Segment
from magnetar.tier.names import TopicFolder
from magnetar.tier.objects import DamagedObject
from magnetar.tier.survey import ShardObjects, Span
from magnetar.wire import envelope
from magnetar.wire.entry import EntryKind, peek_entry


class Found(NamedTuple):
    """An entry to copy, and the number of its offsets whose messages no source has anymore."""

    payload: bytes
    missing: int = 0
    is_rewritten: bool = False


class OldShard:
    """One shard of the source topic. Call `locate` first, and then `select`.

    Attributes:
        archived: The objects that are copied as objects, because they held the oldest messages at the restored time.
        ranges: The remaining offsets, which are copied into ledgers.
        missing: The number of missing messages in the ranges that have some, by the range's first offset.
        losses: A description of each loss, with the number of its messages if that is known.
        cursors: The cursors at the restored time, or None if they are lost.
    """

    def __init__(self, past: ShardPast, folder: TopicFolder, ledgers: OldLedgers, tier: TierAccess) -> None:
        self.past = past
        self.shard_id = past.then.shard_id
        self.archived: Span | None = None
        self.ranges: list[OffsetRange] = []
        self.start_offset = self.end_offset = past.then.log_start
        self.missing: dict[int, int] = {}
        self.losses: list[tuple[str, int]] = []
        self.cursors: CursorTable | None = None
        self._folder = folder
        self._ledgers = ledgers
        self._tier = tier
        self._sources: list[Source] = []
        self._objects: ShardObjects | None = None
        self._later: LaterChanges | None = None

    async def locate(self, at_us: int, *, needs_cursors: bool) -> None:
        """Fixes the end of the log, and reads the cursors."""
        self._sources = [*self.past.closed, *await self._open_segments()]
        ends = (source.segment.end_offset for source in self._sources)
        self.end_offset = max([self.start_offset, self.past.closed_end, *ends])
        try:
            self.cursors = await self._cursors_at(at_us)  # Without subscriptions, it still has the finished offset.
        except ReadError:
            if needs_cursors:
                self._lose("the positions of the subscriptions are gone, so they would start at the first message", 0)
            else:
                self.cursors = CursorTable()

    async def select(self, first: int = 0, end: int | None = None) -> None:
        """Limits the copy to the entries and objects with these offsets, and finds what is missing among them."""
        self.start_offset = max(self.start_offset, first)
        await self._select_objects()
        if self.archived is None:
            self.start_offset = first = (await self._entry_around(self.start_offset))[0]
        else:
            first = self.archived.end_offset
        self.end_offset = max(first, self.end_offset if end is None else (await self._entry_around(end))[1])
        self.ranges = offset_ranges(self._sources, first, self.end_offset)
        for part in self.ranges:
            if not await self._is_intact(part) and (count := sum([one.missing async for one in self.entries(part)])):
                self.missing[part.first] = count
                self._lose(f"messages are gone from the offsets {part.first} to {part.end - 1}", count)

    async def _entry_around(self, offset: int) -> tuple[int, int]:
        """Returns the nearest boundaries of entries at or below the offset, and at or above it."""
        first = self.past.then.log_start if self.archived is None else self.archived.end_offset
        for part in offset_ranges(self._sources, first, self.end_offset):
            if part.first < offset < part.end:
                async with aclosing(self.entries(part)) as entries:
                    async for found in entries:
                        info = peek_entry(found.payload)
                        if info.first_offset < offset < info.end_offset and info.kind is not EntryKind.LOST:
                            return info.first_offset, info.end_offset
                        if info.end_offset >= offset:
                            break
        return offset, offset

    @property
    def start_time_us(self) -> int:
        """The publish time of the first selected message, or an earlier time."""
        if self.archived is not None:
            return self.past.then.archive.start_time_us
        return min((one.segment.first_time_us for part in self.ranges[:1] for one in part.sources), default=0)

    async def end_time_us(self) -> int:
        """Returns the publish time of the last selected entry, or an earlier time if that entry cannot be read."""
        with suppress(ReadError):
            for source in self.ranges[-1].sources[:1] if self.ranges else ():
                reader = await self._ledgers.reader(self.shard_id, source.segment.ledger_id)
                if ends := await self._ledgers.ends(reader):
                    return peek_entry(ends[1]).publish_time_us
        return max(self.past.last.floor_time_us, self.past.then.archive.end_time_us)

    async def last_batches(self, count: int) -> list[bytes | memoryview]:
        """Returns about this many batches from the start of the last selected range."""
        found: list[bytes | memoryview] = []
        for part in self.ranges[-1:]:
            async with aclosing(self.entries(part)) as entries:
                async for one in entries:
                    found += [batch.batch for entry in stored_entries(one.payload) for batch in entry.batches]
                    if len(found) >= count:
                        break
        return found

    def _lose(self, text: str, messages: int) -> None:
        self.losses.append((f"{text} (topic=`{self._folder.topic}` shard=`{self.shard_id}`)", messages))

    @property
    def archived_bytes(self) -> int:
        archive, span = self.past.then.archive, self.archived
        return 0 if span is None else archive.size_bytes * (span.next - span.first) // (archive.next - archive.first)

    async def objects(self) -> ShardObjects:
        self._objects = self._objects or await ShardObjects.listed(self._tier, self._folder, self.shard_id)
        return self._objects

    async def _select_objects(self) -> None:
        """Chooses the objects to copy. The sweep deletes the oldest first."""
        if not (archive := self.past.then.archive) or self.start_offset >= archive.end_offset:
            return
        objects = await self.objects()
        listed, first = set(objects.between(archive.first, archive.next)), archive.next
        while first - 1 in listed:
            first -= 1
        if self.start_offset > archive.start_offset:
            header = await objects.last_where(first, lambda one: one.first_offset <= self.start_offset)
            first = first if header is None else header.number
        if first == archive.next or (head := await objects.head(first)) is None:
            return
        self.archived = Span(first, archive.next, head.header.first_offset, archive.end_offset)
        if (count := head.header.first_offset - self.start_offset) > 0:
            self._lose(f"the archived offsets {self.start_offset} to {head.header.first_offset - 1} are gone", count)
        self.start_offset = head.header.first_offset

    async def _open_segments(self) -> list[Source]:
        """Returns the ledgers that were never closed. As in a takeover, each must begin where the log ends."""
        found, end = list[Source](), self.past.closed_end
        try:
            for ledger_id in self.past.open_ledgers:
                ends = await self._ledgers.ends(await self._ledgers.reader(self.shard_id, ledger_id))
                if ends and (first := peek_entry(ends[0])).first_offset == end:
                    end = peek_entry(ends[1]).end_offset
                    size_bytes = await self._ledgers.size_bytes(self.shard_id, ledger_id)
                    segment = Segment(
                        ledger_id, first.first_offset, first.publish_time_us, end - first.first_offset, size_bytes
                    )
                    found += [Source(segment)] if segment.messages else []
        except ReadError:
            self._lose(f"an unknown number of messages is gone from the offset {end} on", 0)
        return found

    async def _is_intact(self, part: OffsetRange) -> bool:
        with suppress(ReadError):
            for source in part.sources[:1]:
                return bool(
                    await self._ledgers.ends(await self._ledgers.reader(self.shard_id, source.segment.ledger_id))
                )
        return False

    async def entries(self, part: OffsetRange) -> AsyncGenerator[Found]:
        """Yields entries that cover the range. Where a source fails, the next continues, and placeholders come last."""
        offset = part.first
        time_us = max([self.past.then.created_us, *(source.segment.first_time_us for source in part.sources[:1])])
        # A compacted shard has no archive, so the objects lack nothing, although they are newer than the ledgers.
        for rank, source in enumerate([*part.sources, None]):
            is_rewritten = source is not None and source.is_rewritten
            with suppress(ReadError, DamagedObject):
                async with aclosing(self._archived(offset) if source is None else self._stored(source)) as payloads:
                    async for whole in payloads:
                        if (payload := clipped(whole, offset, part.end)) is None:
                            continue
                        yield Found(payload, removed_offsets(payload) if rank and is_rewritten else 0, is_rewritten)
                        info = peek_entry(payload)
                        offset, time_us = info.end_offset, info.publish_time_us
                        if offset == part.end:
                            return
        for payload in placeholders(offset, part.end, time_us):
            yield Found(payload, peek_entry(payload).message_count)

    async def readable_entries(self, offsets: BitMap64) -> AsyncIterator[bytes]:
        """Yields the entries with these offsets, and leaves out those that cannot be read. It needs no `select`."""
        for part in offset_ranges(self._sources, offsets.min(), offsets.max() + 1) if offsets else ():
            found = self._stored(part.sources[0]) if part.sources else self._archived(part.first)
            with suppress(ReadError, DamagedObject):
                async with aclosing(found) as payloads:
                    async for payload in payloads:
                        info = peek_entry(payload)
                        if offsets.range_cardinality(info.first_offset, info.end_offset):
                            yield payload
                        if info.end_offset >= part.end:
                            break

    async def _stored(self, source: Source) -> AsyncGenerator[bytes]:
        async for payload in self._ledgers.payloads(
            await self._ledgers.reader(self.shard_id, source.segment.ledger_id)
        ):
            yield payload

    async def _archived(self, offset: int) -> AsyncGenerator[bytes]:
        """Yields the archived entries from the object with this offset on, for as long as the objects have no gap."""
        if self.past.last.archive.next == 0:
            return
        objects = await self.objects()
        header = await objects.last_where(0, lambda one: one.first_offset <= offset)
        for number in () if header is None else objects.between(header.number):
            if (head := await objects.head(number)) is None or head.header.first_offset > offset:
                return
            async for entries in objects.entries(head):
                for entry in entries:
                    yield bytes(envelope.payload(entry.envelope))
            offset = max(offset, head.header.end_offset)

    async def _states(self, state: int | bytes) -> AsyncIterator[bytes]:
        if isinstance(state, bytes):
            yield state
            return
        async for payload in self._ledgers.payloads(await self._ledgers.reader(self.shard_id, state)):
            await asyncio.sleep(0)  # A replay can take seconds, and the broker must keep its session.
            yield payload

    async def _cursors_at(self, at_us: int) -> CursorTable:
        until, then = ReplayUntil(at_us), self.past.then
        if state := then.cursor_ledger or then.inline_cursors:
            async for payload in self._states(state):
                if not until.add(payload):
                    break
        return until.replay.table

    async def last_state(self) -> CursorReplay:
        """Returns what the shard's next owner would have read from its cursor state. Raises ReadError."""
        replay, last = CursorReplay(), self.past.last
        if state := last.cursor_ledger or last.inline_cursors:
            async for payload in self._states(state):
                replay_entry(payload, replay)
        return replay

    async def later_changes(self) -> LaterChanges:
        """Reads all cursor states since the restored time, which transactions, schedules and backlogs need."""
        if self._later is None:
            self._later = LaterChanges()
            for state in self.past.cursors:
                try:
                    async for payload in self._states(state):
                        replay_entry(payload, self._later)
                except ReadError:
                    self._later.is_complete = False
        return self._later
