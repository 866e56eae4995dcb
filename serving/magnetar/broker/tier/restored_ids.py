"""Lets restored messages keep their original ids, although their shards get new ids.

A restored batch is marked like a copy from another cluster (see `wire/replicated.py`). Its origin is the restored topic
itself and its positions are its offsets, so geo-replication treats it like any batch that was published there.

Pure: this module does no I/O.
"""

from magnetar.metadata.model.records import LayoutShard
from magnetar.wire import envelope, replicated
from magnetar.wire.batch import parse_header
from magnetar.wire.entry import EntryKind, split_compacted, split_entry


def with_original_ids(data: bytes | memoryview, origin: bytes, archived: LayoutShard) -> bytes:
    """Returns an envelope of the archived shard, of the same size, in which the batches name that shard."""
    payload, at = bytearray(envelope.payload(data)), 0
    info, batches = split_entry(envelope.payload(data))
    timed = [(batch, info.publish_time_us) for batch in batches]
    slots = archived.first_slot, archived.last_slot
    for batch, time_us in split_compacted(envelope.payload(data)) if info.kind is EntryKind.COMPACTED else timed:
        header, start = parse_header(batch.batch, check=False), payload.index(batch.batch, at)
        at = start + header.length
        is_copy = replicated.is_replicated(batch.batch) or replicated.has_origin_extension(batch.batch, header)
        if not is_copy and not batch.selection and slots[0] <= header.min_slot and header.max_slot <= slots[1]:
            source = replicated.Source(origin, *slots, batch.first_offset, batch.end_offset, time_us, archived.shard_id)
            payload[start:at] = replicated.with_source(batch.batch, source)
    outer = envelope.peek(data)
    return envelope.encode(outer.ledger_id, outer.entry_id, outer.lac, outer.length, bytes(payload))
