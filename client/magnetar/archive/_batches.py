"""Converts the entries of an archive to Arrow record batches."""

from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from itertools import batched, groupby, repeat
from typing import TYPE_CHECKING, NamedTuple

import pyarrow as pa

from magnetar.archive._blocking import store_requests
from magnetar.client._tooling import arrow
from magnetar.client.errors import ArchiveDamaged
from magnetar.tier.objects import ArchivedEntry, DamagedObject
from magnetar.tier.survey import Gap, ShardObjects, Span
from magnetar.wire.batch import BatchBody, MalformedBatch, joined_to_arrow
from magnetar.wire.entry import EntryBatch, MalformedEntry, split_entry

if TYPE_CHECKING:
    from magnetar.archive._values import ValueColumn

JOINED_BYTES = 4 << 20
JOINED_BATCHES_MAX = 1024
"""The limits for joining stored batches into one Arrow batch. Query engines are slow with many small batches."""
SMALL_BYTES = 16 << 10
"""Stored batches of up to this unpacked size are converted together."""

Shards = Sequence[tuple[ShardObjects, Span]]


class _Stored(NamedTuple):
    batch: EntryBatch
    body: BatchBody
    publish_time_us: int


def record_batches(shards: Shards, times: range, values: ValueColumn | None) -> pa.RecordBatchReader:
    """Returns a reader of the messages whose publish time in microseconds is in `times`."""
    schema = arrow.SCHEMA if values is None else arrow.SCHEMA.append(values.field)
    return pa.RecordBatchReader.from_batches(schema, _joined(_stored_batches(shards, times, values)))


def _stored_batches(shards: Shards, times: range, values: ValueColumn | None) -> Iterator[pa.RecordBatch]:
    with store_requests() as portal:
        for shard, span in shards:
            reads = _reads(shard, span, times)
            while (entries := portal.run(_next(reads))) is not None:
                wanted = [entry for entry in entries if entry.info.publish_time_us in times]
                for group in _groups(_decoded(shard.shard_id, wanted)):
                    yield _converted(shard.shard_id, group, values)


async def _next(reads: AsyncIterator[list[ArchivedEntry]]) -> list[ArchivedEntry] | None:
    return await anext(reads, None)


async def _reads(shard: ShardObjects, span: Span, times: range) -> AsyncIterator[list[ArchivedEntry]]:
    """Yields a shard's entries, without reading objects that are outside `times`. Publish times never decrease."""
    if times.start > 0 and (older := await shard.last_where(span.first, lambda one: one.last_time_us < times.start)):
        span = span._replace(first=older.number + 1, start_offset=older.end_offset)
    async for found in shard.walk(span):
        if isinstance(found, Gap):
            if found.after is not None and found.after.first_time_us < times.start:
                continue
            raise _damaged(found.reason, shard.name(found.span.first))
        if found.header.first_time_us >= times.stop:
            return
        block = max(0, bisect_left([row.time_us for row in found.header.index], times.start) - 1)
        try:
            async for entries in shard.entries(found, block):
                yield entries
                if entries[-1].info.publish_time_us >= times.stop:
                    return
        except DamagedObject as error:
            raise _damaged(str(error), shard.name(found.header.number)) from None


def _damaged(reason: str, name: str) -> ArchiveDamaged:
    return ArchiveDamaged(f"{reason}: put back a copy of it, or run `magnetar tier verify TOPIC` (object=`{name}`)")


def _decoded(shard_id: int, entries: Iterable[ArchivedEntry]) -> Iterator[_Stored]:
    for entry in entries:
        try:
            for batch in split_entry(entry.payload)[1]:
                yield _Stored(batch, BatchBody(batch.batch, selection=batch.selection), entry.info.publish_time_us)
        except (MalformedEntry, MalformedBatch) as error:
            raise _undecodable(error, shard_id, entry.info.first_offset) from None


def _groups(batches: Iterable[_Stored]) -> Iterator[Sequence[_Stored]]:
    """Groups consecutive small batches, because creating Arrow's columns costs as much as copying 100 kB."""
    for is_small, some in groupby(
        batches, lambda one: not one.body.selection and one.body.unpacked_bytes <= SMALL_BYTES
    ):
        yield from batched(some, JOINED_BATCHES_MAX if is_small else 1, strict=False)


def _converted(shard_id: int, group: Sequence[_Stored], values: ValueColumn | None) -> pa.RecordBatch:
    offsets, times_us = array("q"), array("q")
    for stored, _, time_us in group:
        offsets.extend(range(stored.first_offset, stored.end_offset))
        times_us.extend(repeat(time_us, stored.count))
    try:
        batch = arrow.with_places(joined_to_arrow([one.body for one in group]), shard_id, offsets, times_us)
        if values is None:
            return batch
        return batch.append_column(values.field, values.of(shard_id, [one.batch for one in group], offsets))
    except MalformedBatch as error:
        for one in group if len(group) > 1 else ():
            _converted(shard_id, [one], values)  # This names the damaged batch.
        raise _undecodable(error, shard_id, offsets[0]) from None


def _undecodable(error: ValueError, shard_id: int, offset: int) -> ArchiveDamaged:
    return ArchiveDamaged(f"a stored batch cannot be decoded: {error} (shard=`{shard_id}` offset=`{offset}`)")


def _joined(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    group: list[pa.RecordBatch] = []
    size_bytes = 0
    for batch in batches:
        group.append(batch)
        size_bytes += batch.get_total_buffer_size()
        if size_bytes >= JOINED_BYTES or len(group) == JOINED_BATCHES_MAX:
            yield pa.concat_batches(group)
            group, size_bytes = [], 0
    if group:
        yield pa.concat_batches(group)
