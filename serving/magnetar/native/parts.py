"""Slices the selected messages out of a stored batch, so that each message crosses the network once.

The result is a *part*: an uncompressed batch that has only those messages, and is never stored. Its header is that of
the stored batch, apart from the codec, the count and the sizes. Of the extensions it keeps those that consumers read:
TOMBSTONES for its own messages, KEY_HASH, and ORIGIN, which still describes the stored batch. Values and Kafka records
are copied as bytes.

The stored checksum is verified first, because the checksum of a part must not hide damage. A batch that is damaged, or
cannot be sliced for another reason, is delivered whole, and the consumer reports what is wrong with it.

Pure: this module does no I/O.
"""

from array import array
from collections.abc import Sequence
from itertools import accumulate

from magnetar.runtime.sized_cache import SizedCache
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.wire import batch as batches
from magnetar.wire import replicated, selection
from magnetar.wire.batch import BatchHeader, MalformedBatch
from magnetar.wire.columns import BlockSlicer
from magnetar.wire.kafka_compression import decompress_records
from magnetar.wire.kafka_messages import unsigned_varint
from magnetar.wire.kafka_records import APPEND_TIME, RECORDS_HEADER_SIZE, parse_records_header, seal_records

PARTS = "parts"
"""The feature that a client names in its handshake if it accepts parts."""

CACHE_BYTES_MAX = 32 << 20
"""How much memory a broker uses for the unpacked batches from which it has sliced parts recently."""

UNPACKED_BYTES_MAX = 16 << 20
EXPANSION_MAX = 200
MESSAGES_MAX = 100_000
"""Limits on a batch that is sliced, because all clients wait while the broker unpacks it."""

GROWN_BYTES_MAX = 1 << 20

_INDEX_BYTES = 36
"""The memory that an unpacked batch needs for each message, in addition to its values."""

Ranges = Sequence[tuple[int, int]]


class Part(LoadedBatch):
    """A stored batch of which `data` has only some messages. `runs` is the protocol's `Delivery.part`."""

    __slots__ = ("runs",)

    def __init__(self, stored: LoadedBatch, data: bytes, ranges: Ranges) -> None:
        super().__init__(stored.first_offset, stored.count, data, stored.publish_time_us)
        self.runs = selection.to_runs(stored.count, ranges)


class BatchSlicer:
    """Slices batches for all consumers of a broker."""

    def __init__(self) -> None:
        self._unpacked = SizedCache[tuple[int, int, bytes], _Native | _Kafka | _Whole](CACHE_BYTES_MAX)
        self._large: dict[tuple[int, int, bytes], _Native | _Kafka | _Whole] = {}
        """The last batch that is too large for the cache."""

    def narrow(self, shard_id: int, delivery: Deliver, *, may_grow: bool = False) -> Deliver:
        """Returns the delivery with a part in place of its batch and selection, unless that is no smaller.

        Args:
            may_grow: Whether a part of up to GROWN_BYTES_MAX replaces even a smaller, compressed batch.
        """
        stored = delivery.batch
        # Compaction can replace the batch at an offset, so the key includes the header with its checksum.
        key = shard_id, stored.first_offset, bytes(stored.data[: batches.HEADER_SIZE])
        if (unpacked := self._unpacked.get(key) or self._large.get(key)) is None:
            unpacked = _unpack(stored)
            if stored.size_bytes > UNPACKED_BYTES_MAX:
                self._large = {key: unpacked}
            else:
                self._unpacked.put(key, unpacked, unpacked.size_bytes)
        if isinstance(unpacked, _Whole):
            return delivery
        ranges = selection.ranges(delivery.selection, stored.count)
        data = unpacked.slice(ranges, delivery.messages)
        if len(data) + 2 * len(ranges) >= stored.size_bytes and not (may_grow and len(data) <= GROWN_BYTES_MAX):
            return delivery
        return delivery._replace(batch=Part(stored, data, ranges), selection=selection.ALL)


def _unpack(stored: LoadedBatch) -> _Native | _Kafka | _Whole:
    size_bytes_max = max(stored.size_bytes, min(UNPACKED_BYTES_MAX, EXPANSION_MAX * stored.size_bytes))
    try:
        header = batches.parse_header(stored.data)
        if header.count != stored.count or header.count > MESSAGES_MAX:
            return _Whole()
        if (records := batches.kafka_records_of(stored.data)) is not None:
            return _Kafka(stored.data, records, header, size_bytes_max)
        return _Native(bytes(stored.data), header, size_bytes_max)
    except MalformedBatch:
        return _Whole()


class _Whole:
    """Marks a batch that is always delivered whole."""

    size_bytes = 0


class _Native:
    """An unpacked batch of columns. The constructor raises MalformedBatch."""

    def __init__(self, data: bytes, header: BatchHeader, size_bytes_max: int) -> None:
        block = batches.parse_body(data, header, size_bytes_max)
        self._head = data[: batches.HEADER_SIZE]
        self._slots = data[batches.HEADER_SIZE : batches.HEADER_SIZE + 2 * header.count] if header.keyed else b""
        self._deleted = block.deleted
        has_origin = replicated.is_replicated(data) and replicated.has_origin_extension(data, header)
        self._extensions = batches.extensions(data, header)[:1] if has_origin else []
        if key_hash := batches.extension_of(data, batches.KEY_HASH):
            self._extensions.append((batches.KEY_HASH, key_hash))
        self._columns = BlockSlicer(block)
        self.size_bytes = header.body_offset + len(block.source) + _INDEX_BYTES * header.count

    def slice(self, ranges: Ranges, count: int) -> bytes:
        slots, extensions = self._slots, self._extensions
        if self._deleted is not None and 1 in (deleted := b"".join([self._deleted[a:b] for a, b in ranges])):
            extensions = [*extensions, (batches.TOMBSTONES, selection.pack(deleted))]
        slots = slots and b"".join([slots[2 * start : 2 * end] for start, end in ranges])
        return batches.encode_part(self._head, count, slots, extensions, self._columns.encode(ranges))


class _Kafka:
    """An unpacked batch of Kafka records. The constructor raises MalformedBatch.

    The records of a part keep their offset deltas, which native clients do not read.
    """

    def __init__(self, data: bytes | memoryview, records: memoryview, header: BatchHeader, size_bytes_max: int) -> None:
        self._head = bytes(data[: batches.HEADER_SIZE])
        self._kafka = parse_records_header(records, check=False)
        self._records = decompress_records(self._kafka.codec, records[RECORDS_HEADER_SIZE:], size_bytes_max)
        sizes = _record_sizes(self._records, header.count)
        if not len(sizes) == self._kafka.count == header.count or sum(sizes) != len(self._records):
            raise MalformedBatch(f"the records do not fill their batch (count=`{header.count}`)")
        self._starts = array("I", accumulate(sizes, initial=0))
        self.size_bytes = len(self._records) + _INDEX_BYTES * header.count

    def slice(self, ranges: Ranges, count: int) -> bytes:
        kafka, records, starts = self._kafka, self._records, self._starts
        sealed = seal_records(
            [b"".join([records[starts[start] : starts[end]] for start, end in ranges])],
            count=count,
            first_offset=0,
            attributes=kafka.attributes & APPEND_TIME,
            first_timestamp=kafka.first_timestamp,
            max_timestamp=kafka.max_timestamp,
        )
        return batches.encode_part(self._head, count, b"", [(batches.KAFKA_RECORDS, b"")], [sealed])


def _record_sizes(records: bytes, count: int) -> list[int]:
    """Returns the size of each record including its length field. The list is shorter if the records end early."""
    sizes, position = list[int](), 0
    for _ in range(count):
        try:
            length, start = unsigned_varint(records, position)
        except IndexError:
            break
        sizes.append(size := start + (length >> 1) - position)
        position += size
    return sizes
