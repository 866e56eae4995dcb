"""Brings the shard records of a restored backup up to date with the archives in the object store.

Since the backup, owners may have uploaded segments and evicted them from the bookies. For each shard, a restore:

1. Extends the recorded archive to the newest intact object. Otherwise the messages that were archived after the backup
   would be lost, and their offsets reused.
2. Moves the archive's start past deleted objects, but only if a trim marker in the store or the header of a later
   object shows that retention deleted them. Any other missing object stays in the range, so that readers get an error
   instead of skipping messages.
3. Removes from the shard's record (*unlinks*) the ledgers that the archive covers completely, even open ones, because
   bookies may no longer have them. If no ledger remains, the log continues at the end of the archive.

Nothing is written to the store, and tiering stays paused until an operator runs `magnetar tier resume --take-over`. A
restore can therefore be rehearsed while the original cluster is running.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from magnetar.metadata import listing
from magnetar.metadata.model.codec import (
    decode_ledger,
    decode_page,
    decode_shard,
    decode_topic,
    encode_page,
    encode_shard,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import EPOCHS_SKIPPED, IDS_SKIPPED, Archive, Segment, ShardRecord
from magnetar.metadata.store import Delete, MetadataStore, Put
from magnetar.runtime.bounded import bounded_map
from magnetar.tier.discovery import NotArchived, described, numbered_folders, topic_folders
from magnetar.tier.names import TopicFolder, can_have_folder
from magnetar.tier.objects import DamagedObject
from magnetar.tier.store import BrowsableStore
from magnetar.tier.survey import ShardObjects, Span
from magnetar.v1.tier_pb2 import ArchiveHeader

SHARDS_AT_ONCE = 8


class ArchiveCatchUp:
    """Computes the changes to the restored shard records. No server may be using the records yet.

    Attributes:
        damaged: The topics whose archives have missing or damaged objects.
    """

    def __init__(self, metadata: MetadataStore, keyspace: Keyspace, store: BrowsableStore, store_id: str) -> None:
        self._metadata = metadata
        self._keyspace = keyspace
        self._store = store
        self._store_id = store_id
        self.damaged: set[str] = set()

    async def changes(self) -> AsyncIterator[Put | Delete]:
        """Yields at most one change for each key. Raises MetadataUnavailable or StoreUnavailable."""
        shards: list[tuple[TopicFolder, int]] = []
        async for item in listing.items(self._metadata, self._keyspace.topics_prefix()):
            topic = decode_topic(item.value)
            if not topic.is_hidden and can_have_folder(topic.topic):
                folder = TopicFolder(self._store_id, topic.topic, topic.created_us)
                shards += [(folder, shard.shard_id) for shard in topic.shards]
        for at in range(0, len(shards), SHARDS_AT_ONCE):
            for changes in await bounded_map(lambda one: self._catch_up(*one), shards[at : at + SHARDS_AT_ONCE]):
                for change in changes:
                    yield change

    async def _catch_up(self, folder: TopicFolder, shard_id: int) -> Sequence[Put | Delete]:
        if (found := await self._metadata.get(self._keyspace.shard(shard_id))) is None:
            return []
        record = decode_shard(found.value)
        shard = await ShardObjects.listed(self._store, folder, shard_id)
        if not (shard.numbers or record.archive or any(shard.trimmed_below)):
            return []
        await self._ignore_damaged_end(shard, record.archive.next)
        span = await _span_of(shard, record)
        listed = shard.between(span.first, span.next)
        if len(listed) < span.next - span.first:
            self.damaged.add(folder.topic)
        oldest, newest = await shard.first_readable(listed), await shard.first_readable(listed[::-1])
        archive = _archive_of(span, replace(record.archive, topic_created_us=folder.created_us), oldest, newest)
        record = replace(record, archive=archive, floor_time_us=max(record.floor_time_us, archive.end_time_us))
        record, ledgers, changes = await self._without_closed(record, span.end_offset)
        if not record.pages:
            before, record = record, await _without_open(record, span.end_offset, shard, newest)
            ledgers += sorted(_data_ledgers(before) - _data_ledgers(record))
        for ledger_id in ledgers:
            changes += await self._deletion(shard_id, ledger_id)
        return [*changes, Put(found.key, encode_shard(record))]

    async def _ignore_damaged_end(self, shard: ShardObjects, recorded_next: int) -> None:
        """Ignores damaged objects at the end of the archive, which may be left from a failed upload.

        Their ledger then stays in the shard's record, and the messages are read from the bookies.
        """
        while shard.numbers and shard.numbers[-1] >= recorded_next:
            head = await shard.head(shard.numbers[-1])
            if head is not None and not await shard.damage(head):
                return
            self.damaged.add(shard.folder.topic)
            if head is not None and not await self._deletion(shard.shard_id, head.header.ledger_id):
                return  # The backup lacks the ledger, so the object's intact blocks are the only copy.
            shard.numbers.pop()

    async def _without_closed(self, record: ShardRecord, end: int) -> tuple[ShardRecord, list[int], list[Put | Delete]]:
        """Unlinks the closed segments below `end`. Returns the record, their ledgers, and the changes to pages."""
        gone: list[Segment] = []
        changes: list[Put | Delete] = []

        def remaining(segments: Sequence[Segment]) -> tuple[Segment, ...]:
            covered = [segment for segment in segments if segment.messages and segment.end_offset <= end]
            gone.extend(covered)
            return tuple(segments[len(covered) :])

        for number in range(record.first_page, record.first_page + record.pages):
            page = await self._metadata.get(self._keyspace.page(record.shard_id, number))
            assert page is not None, "a backup is a snapshot, so it has the pages of its shards"
            if left := remaining(decode_page(page.value)):
                changes.append(Put(page.key, encode_page(left)))
                break
            changes.append(Delete(page.key))
            record = replace(record, first_page=number + 1, pages=record.pages - 1)
        record = replace(record, segments=remaining(record.segments))
        start = gone[-1].end_offset if gone else record.start_offset
        return replace(record, start_offset=start), [segment.ledger_id for segment in gone], changes

    async def _deletion(self, shard_id: int, ledger_id: int) -> list[Delete]:
        for key in (self._keyspace.ledger(ledger_id), self._keyspace.shard_ledger(shard_id, ledger_id)):
            if (found := await self._metadata.get(key)) is not None:
                bookies = sorted(decode_ledger(found.value).roles())
                return [Delete(key), *(Delete(self._keyspace.index(bookie, ledger_id)) for bookie in bookies)]
        return []


async def unknown_archives(
    metadata: MetadataStore, keyspace: Keyspace, store: BrowsableStore, store_id: str
) -> AsyncIterator[TopicFolder]:
    """Yields the topics that have archived shards without a record, such as shards created after a backup."""
    async for folder in topic_folders(store, store_id=store_id):
        for shard_id in await numbered_folders(store, folder.prefix):
            if await metadata.get(keyspace.shard(shard_id)) is None:
                shard = await ShardObjects.listed(store, folder, shard_id)
                if shard.numbers and not shard.is_deleted:
                    yield folder
                    break


async def missing_skips(
    store: BrowsableStore, store_id: str, generation: int, topics: Mapping[tuple[str, int], int]
) -> int:
    """Returns how many more skips a restore needs to pass every earlier restore that has written to the archives.

    With the same numbers, a new shard would find another shard's objects in its folder, and a new ledger would seem to
    be archived already. The bookies cannot prevent that, because they may have been replaced.

    Args:
        generation: The generation that the cluster would get.
        topics: The `restore_skips` that each topic would get, by its name and creation time.
    """

    async def missing_for(folder: TopicFolder) -> int:
        missing = 0
        if (skips := topics.get((folder.topic, folder.created_us))) is not None:
            with suppress(NotArchived, DamagedObject):  # The ledger ids below still show the generation.
                epoch = (await described(store, folder, None)).description.topic.layout_epoch
                missing = epoch // EPOCHS_SKIPPED + 1 - skips
        for shard_id in await numbered_folders(store, folder.prefix):
            shard = await ShardObjects.listed(store, folder, shard_id)
            if (newest := await shard.first_readable(shard.numbers[::-1])) is not None:
                missing = max(missing, newest.ledger_id // IDS_SKIPPED + 1 - generation)
        return missing

    folders = [folder async for folder in topic_folders(store, store_id=store_id)]
    return max([0, *await bounded_map(missing_for, folders)])


async def _span_of(shard: ShardObjects, record: ShardRecord) -> Span:
    """Returns the objects of the restored archive (steps 1 and 2 of the module docstring)."""
    recorded = record.archive
    first, end, start, end_offset = await shard.retained(recorded.first, record.log_start)
    end, end_offset = max(end, recorded.next), max(end_offset, record.archived_below)
    oldest = await shard.first_readable(shard.between(first))
    if shard.is_deleted:
        first, start = (oldest.number, oldest.first_offset) if oldest else (end, end_offset)
    # Trimmed objects that still exist are kept, because the restored subscriptions may need them again.
    while first > recorded.first and (head := await shard.head(first - 1)) is not None:
        header = head.header
        is_continued = oldest is None or header.bytes_before + header.payload_bytes == oldest.bytes_before
        if header.end_offset != start or header.first_offset < record.log_start or not is_continued:
            break
        first, start, oldest = header.number, header.first_offset, header
    return Span(first, end, start, end_offset)


def _archive_of(span: Span, archive: Archive, oldest: ArchiveHeader | None, newest: ArchiveHeader | None) -> Archive:
    """Returns the recorded archive with a new range, and with the times and sizes from the headers at its ends."""
    if oldest is not None and (span.first != archive.first or not archive):
        archive = replace(archive, start_time_us=oldest.first_time_us, start_bytes=oldest.bytes_before)
    if newest is not None and span.next != archive.next:
        end_bytes = newest.bytes_before + newest.payload_bytes
        archive = replace(archive, end_time_us=newest.last_time_us, end_bytes=end_bytes)
    archive = replace(archive, **span._asdict())
    return archive if archive else replace(archive, start_bytes=archive.end_bytes)


async def _without_open(
    record: ShardRecord, end: int, shard: ShardObjects, newest: ArchiveHeader | None
) -> ShardRecord:
    """Unlinks the open ledger and the ledger that follows it, if the archive covers them completely."""
    current = record.segments[0] if record.segments else Segment(0, record.start_offset)
    if current.messages or end <= current.first_offset:
        return record
    resumed = replace(record, segments=(), start_offset=end)
    if newest is None:
        return resumed
    if newest.ledger_id == current.ledger_id:
        return resumed if newest.ends_segment else record
    if newest.ledger_id == record.next_ledger and not newest.ends_segment:
        first = newest
        while first.first_entry and (earlier := await shard.head(first.number - 1)) is not None:
            first = earlier.header
        if first.first_entry == 0:
            segment = Segment(record.next_ledger, first.first_offset)
            return replace(record, segments=(segment,), start_offset=segment.first_offset, next_ledger=0)
    return replace(resumed, next_ledger=0)


def _data_ledgers(record: ShardRecord) -> set[int]:
    return {record.next_ledger, *(segment.ledger_id for segment in record.segments)} - {0}
