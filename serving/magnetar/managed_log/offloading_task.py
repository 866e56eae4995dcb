"""Uploads a shard's closed segments to the object store, oldest first.

1. The upload waits until the shards that this shard replaced in splits and merges (its ancestors) are fully uploaded,
   and until the topic's description in the store lists this shard. The store therefore always has the history of each
   key without holes.
2. A segment is uploaded in one or more parts. The next part is stored as an object with the next number of the shard's
   *archive*, unless an object with that number exists. A segment waits until its transactions are settled, and aborted
   batches are left out. Nothing is ever overwritten, and no failure deletes anything.
3. The object is read back and compared with the ledger. An object that already existed may come from a former owner,
   and may end at a different offset than this owner's part.
4. The shard's record is changed to include the object. This step fails for an owner that has been replaced.

`archive_trimming.py` then deletes the segment from the bookies, and later drops the object when its retention ends. All
of this runs in the background, so that appends, takeovers and trims never wait for the store.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import structlog

from magnetar.managed_log.archive_reads import ArchiveReads
from magnetar.managed_log.archive_trimming import ArchiveTrimmer
from magnetar.managed_log.errors import ArchiveDamaged, OffsetTrimmed, ReadFailed, UploadBlocked
from magnetar.managed_log.offloading import block_maxima, is_due, part_bytes, with_object
from magnetar.managed_log.owned_shard import OwnedShard, TierParts
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.segments.gaps import without_aborted
from magnetar.managed_log.segments.timestamps import bounds_of_entries
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import Segment, ShardRecord
from magnetar.metadata.store import MetadataError
from magnetar.tier.names import TopicFolder
from magnetar.tier.objects import OBJECT_BYTES_MAX, PART_BYTES, DamagedObject, ObjectBuilder, decode_head, decode_object
from magnetar.tier.store import StoreError
from magnetar.v1.tier_pb2 import ArchiveHeader
from magnetar.wire import envelope
from magnetar.wire.entry import MalformedEntry, peek_entry

TICKS_SKIPPED_MAX = 11
"""After each consecutive failure, a job pauses for one more tick, up to this number."""

log = structlog.get_logger("magnetar.tier")


class _Job:
    """Background work that each tick starts unless it is already running. `problem` says why the last run failed."""

    def __init__(self, shard: OwnedShard, name: str, work: Callable[[], Awaitable[None]]) -> None:
        self._shard = shard
        self._name = name
        self._work = work
        self._failures = self._ticks_to_skip = 0
        self.is_running = False
        self.problem = ""

    def tick(self) -> None:
        if self._ticks_to_skip:
            self._ticks_to_skip -= 1
        elif not self.is_running:
            self.is_running = True
            self._shard.spawn(self._run)

    async def _run(self) -> None:
        try:
            await self._work()
        except OffsetTrimmed:
            pass  # The next run begins at the new start of the log.
        except UploadBlocked as reason:
            self.problem = str(reason)
        except (ReadFailed, StoreError, MetadataError, DamagedObject, MalformedEntry) as error:
            if str(error) != self.problem:
                log.warning(f"{self._name} failed and will be retried", shard=self._shard.shard_id, problem=str(error))
            self.problem, self._ticks_to_skip = str(error), min(self._failures, TICKS_SKIPPED_MAX)
            self._failures += 1
        else:
            self.problem, self._failures = "", 0
        finally:
            self.is_running = False


class Offloader:
    """Runs the uploads, evictions and archive trims of one log. It is created when the log first needs it.

    Attributes:
        requested_below: The offset up to which an operator has asked for an upload, whatever the policy says.
    """

    def __init__(
        self, shard: OwnedShard, tier: TierParts, cache: ReadCache, local: SegmentReads, trimmer: Trimmer
    ) -> None:
        self._shard = shard
        self._tier = tier.access
        self._prepare = tier.prepare
        self._local = local
        self._trimmer = trimmer
        self._is_uploading = False
        self.requested_below = 0
        self.reads = ArchiveReads(shard, tier.access, cache)
        archive_trimmer = ArchiveTrimmer(shard, tier.access, local, self.reads, trimmer)
        self._upload = _Job(shard, "an upload", self._upload_due)
        self._upkeep = (
            _Job(shard, "an eviction", archive_trimmer.evict),
            _Job(shard, "a trim of the archive", archive_trimmer.trim),
        )
        tier.access.wanted.set()

    @property
    def is_busy(self) -> bool:
        """Whether an upload is in progress or was requested."""
        return self._is_uploading or self.requested_below > self._shard.record.archived_below

    @property
    def problem(self) -> str:
        """Why the last upload failed or had to wait, or ""."""
        return self._upload.problem

    def tick(self) -> None:
        """Starts the uploads, evictions and trims that are due. Call this every few seconds."""
        self._upload.tick()
        for job in self._upkeep if self._shard.record.archive else ():
            job.tick()

    async def _upload_due(self) -> None:
        folder, prepared_below = None, 0
        try:
            while (segment := await self._due_segment()) is not None:
                self._check_writable()
                self._is_uploading = True
                if folder is None or segment.end_offset > prepared_below:
                    # Take a place among the concurrent uploads, but charge no bytes to the rate limit, because the
                    # upload may turn out to be blocked.
                    async with self._tier.uploads.transfer(0):
                        self._check_writable()
                        # The topic description that is written to the store covers only the messages so far. Later
                        # messages may use newer schemas, so their upload has to be prepared again.
                        record = self._shard.record
                        prepared_below = max((one.end_offset for one in record.segments), default=0)
                        folder = await self._prepare(record)
                size_bytes = part_bytes(segment.bytes, self._tier.settings.part_bytes)
                async with self._tier.uploads.transfer(size_bytes):
                    self._check_writable()
                    await self._upload_part(folder, segment, size_bytes)
        finally:
            self._is_uploading = False

    async def _due_segment(self) -> Segment | None:
        offset = self._shard.record.archived_below
        if self._trimmer.rules.offload_after_us is None and offset >= self.requested_below:
            return None
        segment = await self._local.segment_at(offset)
        if segment is None or segment.end_offset <= offset or segment.ledger_id in self._shard.ledgers:
            return None
        if segment.end_offset > self._trimmer.stable_offset:
            return None
        is_wanted = offset < self.requested_below or is_due(segment, self._trimmer.rules, self._shard.now_us())
        return segment if is_wanted else None

    def _check_writable(self) -> None:
        if not self._tier.may_write:
            cause = (
                self._tier.store_error
                or "tiering is paused, or the broker has not yet verified that only this cluster uses the store"
            )
            raise UploadBlocked(f"the object store cannot be written: {cause}")

    async def _upload_part(self, folder: TopicFolder, segment: Segment, size_bytes: int) -> None:
        """Does steps 2 to 4 of the module docstring for one object."""
        record = self._shard.record
        if record.archived_below >= segment.end_offset:
            return  # The segment was trimmed while the upload waited.
        name = folder.object(record.shard_id, record.archive.next)
        data = await self._build(record, segment, size_bytes)
        self._check_writable()
        await self._tier.create(name, data)
        try:
            header = await self._verify(name, data)
        except DamagedObject as error:
            await self._shard.check_owned()
            problem = (
                f"uploads of {record.topic} have stopped, because the next object exists and does not match the log: "
                f"move that object out of the store (object=`{name}` cause=`{error}`)"
            )
            self._tier.set_damage(name, 0, problem)
            raise ArchiveDamaged(problem) from error
        self._tier.set_damage(name, 0, "")
        await self._tier.check_identity()
        await self._commit(folder, header)

    async def _build(self, record: ShardRecord, segment: Segment, size_bytes: int) -> bytes:
        archive = record.archive
        builder = ObjectBuilder(
            ArchiveHeader(
                topic=record.topic,
                shard_id=record.shard_id,
                first_slot=record.first_slot,
                last_slot=record.last_slot,
                number=archive.next,
                bytes_before=archive.end_bytes,
                log_start=record.log_start,
            )
        )
        header, payloads = builder.header, list[memoryview]()
        async for data in self._envelopes(record.archived_below):
            # Retention deletes whole objects, so an object spans no more time than a segment that was not merged.
            if segment.merge and payloads:
                age_us = peek_entry(envelope.payload(data)).publish_time_us - header.first_time_us
                if age_us >= self._shard.settings.segment_us:
                    break
            builder.add(data)
            payloads.append(envelope.payload(data))
            is_full = header.payload_bytes >= size_bytes or header.body_bytes >= PART_BYTES
            if is_full and header.first_offset < header.end_offset < segment.end_offset:
                break
        if not record.archived_below == header.first_offset < header.end_offset <= segment.end_offset:
            raise ReadFailed(
                f"a segment does not hold the offsets that its metadata lists (ledger=`{segment.ledger_id}`)"
            )
        header.ends_segment = header.end_offset == segment.end_offset
        bounds = segment.timestamps or await asyncio.to_thread(bounds_of_entries, payloads)
        header.timestamps.max_ms, header.timestamps.ahead_ms = bounds.max_ms, bounds.ahead_ms
        try:
            previous = list((await self.reads.head(archive.next - 1)).header.block_max_ms) if archive else []
        except ArchiveDamaged:
            previous = []
        header.block_max_ms.extend(block_maxima(archive.next, bounds.max_ms, previous))
        return await asyncio.to_thread(builder.encode)

    async def _envelopes(self, offset: int) -> AsyncIterator[bytes | memoryview]:
        """Yields a closed segment's entries as they are archived, from the one that holds the offset on."""
        async for entry in self._local.ledger_entries(offset):
            yield without_aborted(entry.envelope, self._trimmer.transactions.aborted)

    async def _verify(self, name: str, built: bytes) -> ArchiveHeader:
        """Reads the object back and returns its header. Raises DamagedObject if it does not match the ledger."""
        stored, wanted = await self._tier.read(name, 0, OBJECT_BYTES_MAX), decode_head(built).header
        if stored == built:
            return wanted
        header, entries = decode_object(stored)
        if (header.shard_id, header.number) != (wanted.shard_id, wanted.number):
            raise DamagedObject("the object's header names a different shard or object number")
        if header.end_offset <= wanted.log_start == wanted.first_offset:
            return header  # The object's messages have been trimmed, so the commit will only skip the object's number.
        # A merge may have moved the entries to another ledger since an interrupted upload.
        segment = await self._local.segment_at(wanted.first_offset)
        is_same_ledger = header.ledger_id == wanted.ledger_id or (segment is not None and segment.merge > 0)
        if header.first_offset != wanted.first_offset or not is_same_ledger:
            raise DamagedObject(f"the object begins at offset {header.first_offset} of ledger {header.ledger_id}")
        local = (envelope.payload(data) async for data in self._envelopes(header.first_offset))
        with_messages = (payload async for payload in local if peek_entry(payload).message_count)
        for entry in entries:
            if entry.info.message_count:
                own = await anext(with_messages, None)
                if own is None or bytes(own) != bytes(entry.payload):
                    raise DamagedObject(f"entry {entry.entry_id} differs from the entry in the shard's log")
        return header

    async def _commit(self, folder: TopicFolder, header: ArchiveHeader) -> None:
        def build(record: ShardRecord) -> ShardChange | None:
            archive = with_object(record, header, folder.created_us) if self._tier.may_write else None
            return None if archive is None else ShardChange(replace(record, archive=archive))

        if not await self._shard.change(build):
            raise UploadBlocked("the log was trimmed, or tiering was paused, during an upload")
