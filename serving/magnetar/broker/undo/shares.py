"""Divides the messages of one shard among the shards of a restored topic that has another layout.

Each message goes where producers send its key, so that it follows the older messages of that key. Every receiving shard
gets all offsets of the source, and those of the other shards' messages are gaps. An offset of the source therefore
still identifies its message after a shift.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from zlib import crc32

from magnetar.broker.compaction.partitioners import ALL, JAVA, LIBRDKAFKA, NATIVE, followed_by_batch
from magnetar.managed_log.segments.gaps import stored_entries
from magnetar.v1.compaction_pb2 import PartitionPlace
from magnetar.wire import selection
from magnetar.wire.batch import BatchBody, kafka_records_of, parse_header, slots
from magnetar.wire.entry import (
    EntryBatch,
    EntryKind,
    encode_compacted,
    encode_entry,
    encode_lost,
    peek_entry,
)
from magnetar.wire.slots import murmur2, slot_of
from magnetar.wire.sparse import keep_messages


def partitioners_of(samples: Iterable[tuple[PartitionPlace, bytes | memoryview]]) -> int:
    """Returns the partitioners that explain why each of these batches is in its partition."""
    candidates = ALL
    for place, batch in samples:
        found = followed_by_batch(batch, place, candidates)
        candidates = candidates if found is None else found
    return candidates


@dataclass(frozen=True, slots=True)
class Share:
    """What one restored shard gets of a later shard.

    Attributes:
        from_us: The publish time of the message before these. Earlier times are raised, because a log is in time order.
        place: The keys of the restored shard, or None if it gets all messages.
        partitioners: How the producers of the deleted topic have chosen its partitions.
    """

    from_us: int
    place: PartitionPlace | None = None
    partitioners: int = NATIVE

    def of(self, payload: bytes) -> bytes:
        """Returns the share of an entry that has no tags. Raises MalformedEntry or MalformedBatch."""
        info = peek_entry(payload)
        time_us = max(self.from_us, info.publish_time_us)
        if info.kind is EntryKind.LOST:
            return encode_lost(info.first_offset, info.end_offset, time_us)
        entries = stored_entries(payload)
        timed = [(one, max(self.from_us, entry.publish_time_us)) for entry in entries for one in entry.batches]
        kept = [(part, at_us) for one, at_us in timed for part in self._kept(one)]
        if info.kind is EntryKind.COMPACTED or kept != timed:
            return encode_compacted(info.first_offset, info.end_offset, time_us, kept)
        if time_us == info.publish_time_us:
            return payload
        return encode_entry(
            info.first_offset, time_us, [(bytes(one.batch), one.selection, one.count) for one, _ in kept]
        )

    def _kept(self, stored: EntryBatch) -> list[EntryBatch]:
        if (place := self.place) is None:
            return [stored]
        header = parse_header(stored.batch, check=False)
        keys = BatchBody(stored.batch, header, may_be_chunk=True).keys or [None] * stored.count
        partitioner = self._partitioner(is_kafka=kafka_records_of(stored.batch) is not None)
        present = selection.to_mask(stored.present, stored.count)
        mask = bytes(
            bool(is_present) and _belongs(key, slot, place, partitioner)
            for key, slot, is_present in zip(keys, slots(stored.batch, header), present, strict=True)
        )
        return [stored] if mask == present else keep_messages(stored, mask)

    def _partitioner(self, *, is_kafka: bool) -> int:
        """Prefers the partitioner that is usual for the kind of producer, if several fit or none does."""
        order = (JAVA, LIBRDKAFKA, NATIVE) if is_kafka else (NATIVE, JAVA, LIBRDKAFKA)
        return next((one for one in order if one & self.partitioners), order[0])


def _belongs(key: bytes | None, slot: int, place: PartitionPlace, partitioner: int) -> bool:
    if key is None or partitioner == NATIVE:
        return place.first_slot <= (slot if key is None else slot_of(key)) < place.end_slot
    hashed = murmur2(key) & 0x7FFFFFFF if partitioner == JAVA else crc32(key)
    return hashed % place.partitions == place.partition
