"""Verifies a topic's archive against the records of its shards, and replaces damaged objects if an operator asks.

A replacement has the numbers and offsets of the original, so no record changes and any broker can make it. It is built
from the bookies if they still have the segment. Otherwise the intact blocks are kept and the rest is marked as lost.

An object cannot be overwritten, so it is deleted and created again. Its replacement is first *staged* under another
name, because a failure between these two steps would otherwise lose the intact blocks too.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass

from pyroaring import BitMap64

from magnetar.broker.tier.jobs import add_damage
from magnetar.broker.tier.replacements import builder_like, ensure_writable, placeholders, salvaged
from magnetar.broker.tier.service import TierService
from magnetar.catalog.errors import operation_refused
from magnetar.ledger.client import LedgerClient
from magnetar.ledger.errors import ReadError
from magnetar.managed_log.offloading import part_bytes
from magnetar.managed_log.segments.gaps import is_tagged, without_aborted
from magnetar.metadata.cluster.cluster_records import ClusterRecords, segments
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import LedgerRecord, Segment, ShardRecord, TopicRecord
from magnetar.tier.discovery import NotArchived, described
from magnetar.tier.names import STAGED_SUFFIX, TopicFolder, parse_name
from magnetar.tier.objects import ENTRY_OVERHEAD, PART_BYTES, DamagedObject, ObjectBuilder, ObjectHead, decode_object
from magnetar.tier.store import StoreUnavailable
from magnetar.tier.survey import Gap, ShardObjects, Span
from magnetar.v1.archive_pb2 import ArchiveReport
from magnetar.v1.tier_pb2 import ArchiveHeader
from magnetar.wire import envelope
from magnetar.wire.entry import peek_entry

AbortedOffsets = Callable[[str, int, range], Awaitable[BitMap64]]
"""Returns which of these offsets of a topic's shard hold the messages of aborted transactions."""


@dataclass(slots=True)
class _Part:
    """The entries of a ledger that make up one object."""

    ledger: LedgerRecord
    segment: Segment
    first_entry: int
    first_time_us: int
    entries: int = 0
    messages: int = 0
    payload_bytes: int = 0


@dataclass(slots=True)
class Verification:
    """One verification. Its methods raise RpcError, StoreError or MetadataError."""

    tier: TierService
    records: ClusterRecords
    ledgers: LedgerClient
    rng: random.Random
    report: ArchiveReport
    replaces: bool
    aborted: AbortedOffsets

    async def run(self, topic: TopicRecord) -> None:
        store, self.report.topic = self.tier.access, topic.topic
        loaded = [await self.records.shard(shard.shard_id) for shard in topic.shards]
        archived = [one.record for one in loaded if one is not None and one.record.archive]
        if not archived:
            return
        self.report.objects_total = sum(record.archive.next - record.archive.first for record in archived)
        folder = TopicFolder((await store.confirm())[0].store_id, topic.topic, topic.created_us)
        # Check that the store is reachable. If it is a folder that is not mounted, all objects would appear to be lost.
        await store.check_identity()
        await self._check_description(folder, archived[0])
        for record in archived:
            if self.replaces:
                await self._finish_staged(ShardObjects(store, folder, record.shard_id), record.archive.first)
            archive, shard = record.archive, await ShardObjects.listed(store, folder, record.shard_id)
            async for found in shard.walk(Span(archive.first, archive.next, archive.start_offset, archive.end_offset)):
                span = found.span if isinstance(found, Gap) else Span.of(found.header)
                if reason := found.reason if isinstance(found, Gap) else await shard.damage(found):
                    await self._handle_damage(shard, record, found, span, reason)
                self.report.objects += span.next - span.first
                self.report.messages += span.messages
            self.report.size_bytes += archive.size_bytes

    async def _check_description(self, folder: TopicFolder, record: ShardRecord) -> None:
        try:
            await described(self.tier.access, folder, None)
        except NotArchived, DamagedObject:
            add_damage(self.report, folder.descriptions_prefix, "the topic's description is missing or damaged", 1, 0)
            if self.replaces:
                await ensure_writable(self.tier.access, self.rng)
                await self.tier.parts.prepare(record)
                self.report.replaced_objects += 1

    async def _handle_damage(
        self, shard: ShardObjects, walked: ShardRecord, found: ObjectHead | Gap, span: Span, reason: str
    ) -> None:
        current = await self.records.shard(shard.shard_id)
        if current is None or current.record.archive.first >= max(span.next, walked.archive.first + 1):
            return  # The objects were trimmed during the verification.
        lost = span._replace(end_offset=min(span.end_offset, current.record.start_offset)).messages
        copy = await salvaged(shard, found) if lost and isinstance(found, ObjectHead) else None
        add_damage(
            self.report, shard.name(span.first), reason, span.next - span.first, copy.lost_messages if copy else lost
        )
        if not self.replaces:
            return
        if copy is not None:
            await self._replace(shard, copy.builder, found)
            return
        try:
            async for builder in self._rebuilt(current, span, *_surroundings(walked, found)):
                await self._replace(shard, builder, found)
        except ReadError as error:
            raise operation_refused(
                f"the copy on the bookies cannot be read: see `magnetar cluster health`: {error}"
            ) from None

    async def _replace(self, shard: ShardObjects, builder: ObjectBuilder, found: ObjectHead | Gap) -> None:
        store, name = self.tier.access, shard.name(builder.header.number)
        data = await asyncio.to_thread(builder.encode)
        await ensure_writable(store, self.rng)
        await self._create(name + STAGED_SUFFIX, data)
        # An operator or another verification may have repaired the object. If its segment has been evicted since then,
        # this replacement marks messages as lost that the object now holds.
        head = await shard.head(builder.header.number)
        if head is not None and (head != found or not await shard.damage(head)):
            await store.delete(name + STAGED_SUFFIX)
            raise operation_refused("an object was replaced during the verification: verify the topic again")
        await self._install(name, data)

    async def _finish_staged(self, shard: ShardObjects, first: int) -> None:
        """Finishes interrupted replacements, except those of objects that are intact or trimmed by now."""
        store = self.tier.access
        listing = store.list(shard.folder.shard_prefix(shard.shard_id))
        for staged in sorted({found.name async for found in listing if found.name.endswith(STAGED_SUFFIX)}):
            name = staged.removesuffix(STAGED_SUFFIX)
            if (parsed := parse_name(name)) is None or name != shard.name(parsed.number) or parsed.number < first:
                continue
            await ensure_writable(store, self.rng)
            if (head := await shard.head(parsed.number)) is not None and not await shard.damage(head):
                await store.delete(staged)
                continue
            data = await store.read(staged)
            try:
                await asyncio.to_thread(list, decode_object(data)[1])
            except DamagedObject as error:
                raise operation_refused(
                    "the replacement object from an interrupted repair is damaged: move it out of the store and "
                    f"verify the topic again (object=`{staged}` cause=`{error}`)"
                ) from None
            add_damage(self.report, name, "an earlier replacement was interrupted, and may lack messages", 1, 0)
            await self._install(name, data)

    async def _install(self, name: str, data: bytes) -> None:
        store = self.tier.access
        await store.delete(name)
        await self._create(name, data)
        store.headers.forget(name)
        await store.delete(name + STAGED_SUFFIX)
        self.report.replaced_objects += 1

    async def _create(self, name: str, data: bytes) -> None:
        store = self.tier.access
        await store.create(name, data)  # Bypass the upload queue, so that the deleted object is missing only briefly.
        if await store.read(name) != data:
            raise StoreUnavailable(
                f"the repaired object differs from what was written to the object store (object=`{name}`)"
            )

    async def _rebuilt(
        self, shard: ShardMetadata, span: Span, time_us: int, byte_range: range
    ) -> AsyncIterator[ObjectBuilder]:
        """Yields replacements for the span's objects.

        Offsets that are no longer on the bookies are marked as lost. The remaining offsets are copied from the bookies.
        """
        record, parts = shard.record, list[_Part]()
        like = ArchiveHeader(topic=record.topic, shard_id=record.shard_id, log_start=record.log_start)
        like.first_slot, like.last_slot = record.first_slot, record.last_slot
        for segment in await segments(shard):
            if segment.first_offset < span.end_offset and span.start_offset < segment.end_offset:
                parts += await self._parts(shard, segment, span)
        lost = Span(
            span.first, span.next - len(parts), span.start_offset, span.end_offset - sum(p.messages for p in parts)
        )
        if lost.messages and lost.end_offset > record.start_offset:
            raise operation_refused(
                "the segments on the bookies changed during the verification: verify the topic again"
            )
        bytes_before = max(byte_range.start, byte_range.stop - sum(part.payload_bytes for part in parts))
        if lost.messages or lost.first != lost.next:
            for builder in placeholders(lost, like, time_us, range(byte_range.start, bytes_before)):
                yield builder
        for number, part in enumerate(parts, lost.next):
            builder = builder_like(like, number, bytes_before)
            async for _, data in self._envelopes(
                record.topic, part.ledger, part.first_entry, part.first_entry + part.entries - 1
            ):
                builder.add(data)
            builder.header.ends_segment = builder.header.end_offset == part.segment.end_offset
            bytes_before += part.payload_bytes
            yield builder

    async def _parts(self, shard: ShardMetadata, segment: Segment, span: Span) -> list[_Part]:
        """Divides the segment's part of the span at the same offsets as the original upload, to get the same number of
        objects.
        """
        if (ledger := await shard.closed_ledger(segment.ledger_id)) is None:
            return []
        size_bytes = part_bytes(segment.bytes, self.tier.access.settings.part_bytes)
        parts, is_full, is_divided = list[_Part](), True, span.next - span.first > 1
        async for entry_id, data in self._envelopes(shard.record.topic, ledger, 0, ledger.last_entry):
            info = peek_entry(payload := envelope.payload(data))
            if info.first_offset >= min(span.end_offset, segment.end_offset):
                break
            if info.first_offset < span.start_offset or (is_full and not info.message_count):
                continue
            age_us = info.publish_time_us - parts[-1].first_time_us if parts else 0
            if is_full or (is_divided and segment.merge and age_us >= self.tier.segment_us):
                parts.append(_Part(ledger, segment, entry_id, info.publish_time_us))
            part = parts[-1]
            part.entries += 1
            part.messages += info.message_count
            part.payload_bytes += len(payload)
            limit = min(size_bytes, PART_BYTES - part.entries * ENTRY_OVERHEAD)
            is_full = is_divided and part.payload_bytes >= limit
        return parts

    async def _envelopes(
        self, topic: str, ledger: LedgerRecord, first: int, last: int
    ) -> AsyncIterator[tuple[int, bytes | memoryview]]:
        """Yields the ledger's entries as they are archived, which is without aborted batches."""
        reader = self.ledgers.reader(ledger, lac=None)
        while first <= last:
            entries = await reader.read(first, last)
            aborted = BitMap64()
            if any(is_tagged(entry.envelope) for entry in entries):
                offsets = range(peek_entry(entries[0].payload).first_offset, peek_entry(entries[-1].payload).end_offset)
                aborted = await self.aborted(topic, ledger.shard_id, offsets)
            for entry in entries:
                yield first, without_aborted(entry.envelope, aborted)
                first += 1


def _surroundings(record: ShardRecord, found: ObjectHead | Gap) -> tuple[int, range]:
    """Returns the first publish time of the damaged objects, and their range within the archive's payload bytes."""
    if isinstance(found, ObjectHead):
        header = found.header
        return header.first_time_us, range(header.bytes_before, header.bytes_before + header.payload_bytes)
    archive, before = record.archive, found.before
    end_bytes = found.after.bytes_before if found.after else archive.end_bytes
    if before is None:
        return archive.start_time_us, range(archive.start_bytes, end_bytes)
    return before.last_time_us, range(before.bytes_before + before.payload_bytes, end_bytes)
