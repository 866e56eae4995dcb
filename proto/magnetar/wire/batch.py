"""The batch format. A batch holds messages that a producer packed together.

Brokers store a batch by its header alone. A *slot* is the 16-bit hash of a key (see `slots.py`).

The header is big-endian and has 72 bytes:

     0 magic u16 = 0x4D42
     2 version u8 = 1
     3 reserved u8
     4 length u32: the length of the whole batch
     8 crc32c u32: covers all bytes from byte 12 on
    12 flags u16: 1 = keyed, which means that each message has its own slot
    14 codec u8
    15 u8: 1 in a batch that geo-replication has copied from another cluster (see `replicated.py`), otherwise 0
    16 count u32
    20 min_slot u16
    22 max_slot u16
    24 producer_id, 16 bytes
    40 epoch u64
    48 previous i64: the last sequence number of the producer's previous batch, or -1 if there is none
    56 last i64
    64 body size u32, uncompressed
    68 body_offset u32

In a keyed batch, `count` slots (u16) follow the header. Then come extensions, up to body_offset. Each has a type u16, a
length u32 and its bytes. If bit 0x8000 of the type is set, a decoder must know the type or reject the batch. Sequence
numbers are consecutive, so the first is last - count + 1. A batch without keys has a single slot, min_slot = max_slot.

If a batch's only extension is KAFKA_RECORDS, with no data, its body is a Kafka record batch, byte for byte as the
producer sent it (see `kafka_records.py`). Its codec is NONE, and its body size is the size of the record batch.

Any other body starts with a big-endian directory: block count u16, reserved u16, and then for each block: first message
u32, count u32, min_slot u16, max_slot u16, uncompressed size u32, compressed size u32. The blocks follow, each
compressed separately. `columns.py` describes their format. The body size in the header is the sum of the blocks'
uncompressed sizes.

A decoder checks each number against the available bytes before using it, and never allocates more than the body size in
the header. That size is at most BODY_BYTES_MAX.
"""

import struct
import sys
from array import array
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from io import BytesIO
from itertools import accumulate, compress, repeat, takewhile
from operator import eq, itemgetter
from typing import TYPE_CHECKING, NamedTuple

from fastcrc import crc32

from magnetar.wire import columns as columnar
from magnetar.wire import compression, selection
from magnetar.wire.columns import Block, Columns, MalformedBatch
from magnetar.wire.compression import Codec, DecompressionFailed
from magnetar.wire.kafka_messages import block_of_records
from magnetar.wire.slots import SLOTS

if TYPE_CHECKING:
    import pyarrow

__all__ = [
    "BODY_BYTES_MAX",
    "CHUNK",
    "COUNT_MAX",
    "DELIVER_AT",
    "ENCRYPTION_KEY",
    "FOR_SUBSCRIPTION",
    "HEADER_SIZE",
    "IDEMPOTENCY",
    "KAFKA_BODY_AT",
    "KAFKA_HASH",
    "KAFKA_RECORDS",
    "KEYED",
    "KEY_HASH",
    "KEY_TYPE",
    "MUST_UNDERSTAND",
    "NO_SEQUENCE",
    "ORIGIN",
    "PRODUCER_ID_SIZE",
    "PULSAR",
    "SCHEDULED_BY",
    "SCHEMA_ID",
    "SEQUENCES",
    "TOMBSTONES",
    "TRANSACTION",
    "BatchBody",
    "BatchHeader",
    "Codec",
    "Columns",
    "MalformedBatch",
    "UnknownExtension",
    "body_size_of",
    "count_kafka_batches",
    "count_of",
    "decode_batch",
    "decode_single",
    "decode_singles",
    "encode_batch",
    "encode_part",
    "extension_of",
    "extensions",
    "joined_to_arrow",
    "kafka_records_of",
    "may_have_event_times",
    "may_have_tombstones",
    "only_slot",
    "only_subscription",
    "overwritten",
    "parse_body",
    "parse_header",
    "restamp",
    "slots",
    "to_arrow",
    "with_extension",
    "with_extension_among",
    "wrap_kafka_records",
]

HEADER_SIZE = 72
MAGIC = 0x4D42
VERSION = 1
PRODUCER_ID_SIZE = 16
NO_SEQUENCE = -1

KEYED = 1

DELIVER_AT = 1
"""Extension with the time before which queues do not deliver the messages (see `pulsar/extension.py`)."""
SEQUENCES = 2
SCHEMA_ID = 4
TRANSACTION = 5
ENCRYPTION_KEY = 6
ORIGIN = 7
"""Extension with the offsets that the messages of a replicated batch have in their own cluster."""
KEY_TYPE = 8
TOMBSTONES = 10
"""Extension with a bitmap (see `selection.py`) of the messages that delete their keys. Their payloads are empty."""
FOR_SUBSCRIPTION = 12
"""Extension that names the only subscription that receives the messages.

Readers, which have no subscription, see the messages too.
"""
SCHEDULED_BY = 13
"""Extension that a broker adds to scheduled messages. It holds a hash of the sender's identity."""
IDEMPOTENCY = 14
"""Extension with a fingerprint of each message's idempotency key (see `idempotency.py`)."""
PULSAR = 15
"""Extension with what only Pulsar's clients read (see `pulsar/extension.py`)."""
KEY_HASH = 16
"""Extension that names the hash by which a native producer chose the partition. The slots are folded into its shard."""
KAFKA_HASH = b"kafka"
"""The value of KEY_HASH for the hash of Kafka's Java client."""
MUST_UNDERSTAND = 0x8000
CHUNK = 3 | MUST_UNDERSTAND
"""Extension that marks the only payload as a part of a larger message (see `pulsar/extension.py`)."""
KAFKA_RECORDS = 9 | MUST_UNDERSTAND
"""Extension that marks the body as a Kafka record batch. Only brokers create such batches."""

COUNT_MAX = 1_000_000
"""Maximum number of messages in a batch."""

BODY_BYTES_MAX = 65 << 20
"""Maximum uncompressed size of a body.

Brokers reject larger bodies, so a consumer with the same limit can read every stored batch.
"""

_START = struct.Struct(">HBxII")
_FIELDS = struct.Struct(">HBxIHH16sQqqII")
_HEADER = struct.Struct(">HBxIIHBxIHH16sQqqII")
_CHECKED_FROM = _START.size
_CHECKED_PART = itemgetter(slice(_CHECKED_FROM, None))
_COUNT = struct.Struct(">I")
_COUNT_AT = 16
_ONE_SLOT = struct.Struct(">H")
_FLAGS_AND_BODY_OFFSET = struct.Struct(">H54xI")
_FLAGS_COUNT_AND_BODY_OFFSET = struct.Struct(">H2xI48xI")
_FIRST_SLOT = struct.Struct(">12xH2xI52xH")
"""The flags, the count, and the first of the slots that follow the header."""
_FLAGS_AT = 12
_PART_FIELDS = struct.Struct(">HBBIHH40sII")
"""Like _FIELDS, but with byte 15, and with the producer and its sequence numbers as one value."""
_EXTENSION = struct.Struct(">HI")
_DIRECTORY = struct.Struct(">HH")
_DIRECTORY_BLOCK = struct.Struct(">IIHHII")
_LENGTH_MAX = 0xFFFF_FFFF
_SLOT_SIZE = 2
_SEQUENCE_MAX = (1 << 63) - 1
_EPOCH_MAX = (1 << 64) - 1

_CODECS = tuple(Codec)
_KAFKA_EXTENSION = _EXTENSION.pack(KAFKA_RECORDS, 0)
KAFKA_BODY_AT = HEADER_SIZE + len(_KAFKA_EXTENSION)
_KAFKA_LAYOUT = struct.Struct(">12xH54xI6s")
"""The flags, the body offset, and the head of the first extension."""
_SINGLE_HEADER = struct.Struct(">12xHBxIHH40xII")
"""The flags, the codec, the count, the range of slots, the size of the body, and the offset of the body."""
_BODY_START = struct.Struct(">H2xIIHHIIB3x")
"""A directory with one block, and the flags of that block."""
_BLOCK_AT = _DIRECTORY.size + _DIRECTORY_BLOCK.size
_ONE_LENGTH = {1: struct.Struct("<4xB"), 2: struct.Struct("<4xH"), 4: struct.Struct("<4xI")}
"""A column with one length, by its width."""
_EVENT_TIME = struct.Struct("<q")

Single = tuple[bytes, bytes | None, bytes, int | None, dict[int, bytes]]
"""The payload, the key, the encoded properties, the event time, and the batch's extensions by type."""

assert _HEADER.size == HEADER_SIZE == _START.size + _FIELDS.size


class UnknownExtension(MalformedBatch):
    """The batch has a must-understand extension that this decoder does not know."""


class BatchHeader(NamedTuple):
    """A validated batch header. The module docstring describes the fields. `length` and `body_offset` are in bytes."""

    length: int
    crc: int
    flags: int
    codec: Codec
    count: int  # type: ignore[assignment]  # of messages; hides tuple.count, which a header does not need
    min_slot: int
    max_slot: int
    producer_id: bytes
    epoch: int
    previous: int
    last: int
    body_size: int
    body_offset: int

    @property
    def first_sequence(self) -> int:
        return self.last - self.count + 1

    @property
    def keyed(self) -> bool:
        return bool(self.flags & KEYED)


def encode_batch(
    columns: Columns,
    *,
    producer_id: bytes,
    epoch: int,
    previous: int,
    last: int,
    slots: array[int] | None = None,
    slot: int = 0,
    codec: int = Codec.NONE,
    extensions: Sequence[tuple[int, bytes]] = (),
) -> bytes:
    """Encodes a batch. With `slots`, one per message, the batch is keyed. Otherwise all messages have `slot`.

    Raises:
        ValueError: The batch is empty or too large, or a value does not fit the format.
    """
    count = len(columns.payloads)
    if not 1 <= count <= COUNT_MAX:
        raise ValueError(f"the batch is empty or has too many messages (count=`{count}` max=`{COUNT_MAX}`)")
    if slots is not None and len(slots) != count:
        raise ValueError(f"the batch needs one slot for each message (slots=`{len(slots)}` count=`{count}`)")
    block = columnar.encode_block(columns)
    body_size = sum(map(len, block))
    _check_fields(count, slot, producer_id, epoch, previous, last, body_size)
    stored_size = body_size
    if codec:
        block = [compression.compress(codec, b"".join(block))]
        stored_size = len(block[0])
    low, high = (slot, slot) if slots is None else (min(slots), max(slots))
    column = b"" if slots is None else _slots_to_bytes(slots)
    extra = b"".join([_EXTENSION.pack(kind, len(data)) + data for kind, data in extensions])
    body_offset = HEADER_SIZE + len(column) + len(extra)
    fields = _FIELDS.pack(
        0 if slots is None else KEYED,
        codec,
        count,
        low,
        high,
        producer_id,
        epoch,
        previous,
        last,
        body_size,
        body_offset,
    )
    directory = _DIRECTORY.pack(1, 0) + _DIRECTORY_BLOCK.pack(0, count, low, high, body_size, stored_size)
    return _seal([fields, column, extra, directory, *block])


def encode_part(
    head: bytes, count: int, slots: bytes, extensions: Sequence[tuple[int, bytes]], body: Sequence[bytes]
) -> bytes:
    """Encodes an uncompressed batch with `count` messages of the verified batch whose header is `head`.

    Args:
        slots: The slots of these messages, as they are stored.
        body: The pieces of one block, or of a record batch if the extension is KAFKA_RECORDS.
    """
    flags, _, copied, _, low, high, producer, _, _ = _PART_FIELDS.unpack_from(head, _CHECKED_FROM)
    extra = b"".join([_EXTENSION.pack(kind, len(data)) + data for kind, data in extensions])
    size, body_offset = sum(map(len, body)), HEADER_SIZE + len(slots) + len(extra)
    fields = _PART_FIELDS.pack(flags, Codec.NONE, copied, count, low, high, producer, size, body_offset)
    if extra != _KAFKA_EXTENSION:
        extra += _DIRECTORY.pack(1, 0) + _DIRECTORY_BLOCK.pack(0, count, low, high, size, size)
    return _seal([fields, slots, extra, *body])


def wrap_kafka_records(
    records: bytes | memoryview, *, count: int, producer_id: bytes, epoch: int, previous: int, last: int, slot: int
) -> bytes:
    """Wraps an already validated Kafka record batch in a batch.

    Raises ValueError in the same cases as `encode_batch`.
    """
    if not 1 <= count <= COUNT_MAX:
        raise ValueError(f"the batch is empty or has too many messages (count=`{count}` max=`{COUNT_MAX}`)")
    size = len(records)
    _check_fields(count, slot, producer_id, epoch, previous, last, size)
    fields = _FIELDS.pack(0, Codec.NONE, count, slot, slot, producer_id, epoch, previous, last, size, KAFKA_BODY_AT)
    return _seal([fields, _KAFKA_EXTENSION, records])


def kafka_records_of(data: bytes | memoryview) -> memoryview | None:
    """Returns a view of the Kafka record batch that is this batch's body, or None if the body has another format."""
    if data[HEADER_SIZE:KAFKA_BODY_AT] != _KAFKA_EXTENSION:
        return None
    if _FLAGS_AND_BODY_OFFSET.unpack_from(data, _FLAGS_AT) != (0, KAFKA_BODY_AT):
        return None
    return memoryview(data)[KAFKA_BODY_AT:]


def count_kafka_batches(batches: Iterable[bytes | memoryview]) -> int:
    """Returns how many batches precede the first one for which `kafka_records_of` returns None.

    Each batch must have at least KAFKA_BODY_AT bytes.
    """
    layouts = map(_KAFKA_LAYOUT.unpack_from, batches)
    return len(list(takewhile((0, KAFKA_BODY_AT, _KAFKA_EXTENSION).__eq__, layouts)))


def parse_header(data: bytes | memoryview, *, check: bool = True) -> BatchHeader:
    """Parses the header of a batch. `data` must be exactly one batch.

    The returned header is consistent, and every range that it refers to lies within the data.

    Args:
        check: Whether to make three more checks: the checksum is right, each slot is in min_slot..max_slot, and no
            must-understand extension is unknown. Pass False only for bytes that were verified before.

    Raises:
        MalformedBatch: The batch is invalid. An unknown must-understand extension raises the subclass UnknownExtension.
    """
    if len(data) < HEADER_SIZE:
        raise MalformedBatch(f"the batch is shorter than its header (bytes=`{len(data)}`)")
    fields = _HEADER.unpack_from(data)
    magic, version, length, crc, flags, codec = fields[:6]
    if magic != MAGIC or version != VERSION:
        raise MalformedBatch(f"the batch has an unknown format (magic=`{magic:04x}` version=`{version}`)")
    if length != len(data):
        raise MalformedBatch(f"the batch size does not match its header (length=`{length}` bytes=`{len(data)}`)")
    if check:
        computed = crc32.iscsi(memoryview(data)[_CHECKED_FROM:])
        if computed != crc:
            raise MalformedBatch(f"the batch has a wrong checksum (stored=`{crc:08x}` computed=`{computed:08x}`)")
    if flags & ~KEYED or codec >= len(_CODECS):
        raise MalformedBatch(f"the batch has unknown flags or an unknown codec (flags=`{flags}` codec=`{codec}`)")
    header = tuple.__new__(BatchHeader, (length, crc, flags, _CODECS[codec], *fields[6:]))
    _check_header(header)
    if check and header.body_offset > HEADER_SIZE:  # Slots and extensions lie between the header and the body.
        _check_slots(data, header)
        _check_extensions(data, header)
    return header


def body_size_of(data: bytes | memoryview) -> int:
    """Returns the size of a valid batch's uncompressed body, without parsing the rest of its header."""
    return int.from_bytes(data[64:68], "big")


def count_of(data: bytes | memoryview) -> int:
    """Returns the number of messages, reading only the header. Raises MalformedBatch."""
    if len(data) < HEADER_SIZE:
        raise MalformedBatch(f"the batch is shorter than its header (bytes=`{len(data)}`)")
    magic, version, length, _ = _START.unpack_from(data)
    (count,) = _COUNT.unpack_from(data, _COUNT_AT)
    if magic != MAGIC or version != VERSION or length != len(data) or not 1 <= count <= COUNT_MAX:
        raise MalformedBatch(f"the batch has a damaged header (length=`{length}` bytes=`{len(data)}` count=`{count}`)")
    return int(count)


def with_extension_among(batches: Iterable[bytes | memoryview], kind: int) -> list[int]:
    """Returns the positions of the validated batches that have an extension of this type. Skips empty bytes."""
    found: list[int] = []
    layout_of, extension_at = _FLAGS_COUNT_AND_BODY_OFFSET.unpack_from, _EXTENSION.unpack_from
    for at, data in enumerate(batches):
        if not data:
            continue
        flags, count, body_offset = layout_of(data, _FLAGS_AT)
        position = HEADER_SIZE + count * _SLOT_SIZE if flags & KEYED else HEADER_SIZE
        while position < body_offset:
            other, size = extension_at(data, position)
            if other == kind:
                found.append(at)
                break
            position += _EXTENSION.size + size
    return found


def slots(data: bytes | memoryview, header: BatchHeader) -> array[int]:
    """Returns each message's slot, in an array of typecode "H". Raises MalformedBatch if the data is too short."""
    if not header.keyed:
        return array("H", [header.min_slot]) * header.count
    column = bytes(data[HEADER_SIZE : _slots_end(header)])
    if len(column) != header.count * _SLOT_SIZE:
        raise MalformedBatch(f"the slots of the batch are truncated (bytes=`{len(data)}` count=`{header.count}`)")
    found = array("H", column)
    if sys.byteorder == "little":
        found.byteswap()
    return found


def only_slot(data: bytes | memoryview) -> int | None:
    """Returns the slot of a validated batch that has one message and its slot. Returns None for any other batch."""
    flags, count, slot = _FIRST_SLOT.unpack_from(data)
    return slot if count == 1 and flags & KEYED else None


def extensions(data: bytes | memoryview, header: BatchHeader) -> list[tuple[int, bytes]]:
    """Returns each extension's type, including the must-understand bit, and its bytes. Raises MalformedBatch."""
    found: list[tuple[int, bytes]] = []
    position, end = _slots_end(header), min(header.body_offset, len(data))
    while position < end:
        if end - position < _EXTENSION.size:
            raise MalformedBatch(f"an extension of the batch is truncated (left=`{end - position}`)")
        kind, size = _EXTENSION.unpack_from(data, position)
        position += _EXTENSION.size
        if size > end - position:
            raise MalformedBatch(
                f"an extension does not fit in the batch (type=`{kind}` bytes=`{size}` left=`{end - position}`)"
            )
        found.append((kind, bytes(data[position : position + size])))
        position += size
    return found


def extension_of(data: bytes | memoryview, kind: int) -> bytes:
    """Returns the last extension of this type in a validated batch, or b"". It is much faster than `extensions`."""
    flags, count, body_offset = _FLAGS_COUNT_AND_BODY_OFFSET.unpack_from(data, _FLAGS_AT)
    position, found = HEADER_SIZE + (count * _SLOT_SIZE if flags & KEYED else 0), b""
    while position < body_offset:
        other, size = _EXTENSION.unpack_from(data, position)
        position += _EXTENSION.size + size
        if other == kind:
            found = bytes(data[position - size : position])
    return found


def with_extension(data: bytes, kind: int, value: bytes) -> bytes:
    """Returns a copy of a validated batch with one more extension. The body must not be a Kafka record batch."""
    added, view = _EXTENSION.pack(kind, len(value)) + value, memoryview(data)
    *fields, body_offset = _FIELDS.unpack_from(data, _CHECKED_FROM)
    changed = _FIELDS.pack(*fields, body_offset + len(added))
    return _seal((changed, view[HEADER_SIZE:body_offset], added, view[body_offset:]))


def overwritten(data: bytes | memoryview, at: int, fields: bytes) -> bytes:
    """Returns a copy of a validated batch in which `fields` replace the header's bytes from position `at` on."""
    view = memoryview(data)
    return _seal((view[_CHECKED_FROM:at], fields, view[at + len(fields) :]))


def only_subscription(data: bytes | memoryview, count: int) -> str:
    """Returns the only subscription that receives the messages, or "" if all do. The batch must be validated."""
    flags, body_offset = _FLAGS_AND_BODY_OFFSET.unpack_from(data, _FLAGS_AT)
    if body_offset == HEADER_SIZE + (count * _SLOT_SIZE if flags & KEYED else 0) or kafka_records_of(data) is not None:
        return ""
    return extension_of(data, FOR_SUBSCRIPTION).decode(errors="replace")


def may_have_event_times(data: bytes | memoryview) -> bool:
    """Decides from the first bytes of a validated native batch's body. A compressed batch may always have them."""
    _, codec, _, _, _, _, body_at = _SINGLE_HEADER.unpack_from(data)
    if codec or body_at + _BODY_START.size > len(data):
        return True
    start = _BODY_START.unpack_from(data, body_at)
    return bool(start[0] != 1 or start[-1] & columnar.EVENT_TIMES)


def may_have_tombstones(data: bytes | memoryview) -> bool:
    """Decides from the header of a validated batch. The header of a Kafka record batch cannot rule tombstones out."""
    return kafka_records_of(data) is not None or TOMBSTONES in dict(extensions(data, parse_header(data, check=False)))


def restamp(data: bytes, *, previous: int, epoch: int | None = None, last: int | None = None) -> bytes:
    """Returns the batch with a new `previous` sequence number and, if given, a new epoch or last sequence number.

    Raises MalformedBatch if the data is corrupt, because a new checksum must never hide corruption.
    """
    header = parse_header(data)
    last = header.last if last is None else last
    sequences = NO_SEQUENCE <= previous <= _SEQUENCE_MAX and 0 <= last <= _SEQUENCE_MAX
    if not (sequences and (epoch is None or 0 <= epoch <= _EPOCH_MAX)):
        raise ValueError(f"the sequence or epoch is out of range (previous=`{previous}` last=`{last}` epoch=`{epoch}`)")
    fields = _FIELDS.pack(
        header.flags,
        header.codec,
        header.count,
        header.min_slot,
        header.max_slot,
        header.producer_id,
        header.epoch if epoch is None else epoch,
        previous,
        last,
        header.body_size,
        header.body_offset,
    )
    return _seal([fields, memoryview(data)[HEADER_SIZE:]])


class BatchBody:
    """The messages of a batch. Each column is decoded in bulk on first use and then cached.

    With a selection (see `selection.py`), the lists contain only the selected messages. A list column is None if no
    message in the batch has such a value. The constructor and `properties` raise MalformedBatch.
    """

    def __init__(
        self,
        data: bytes | memoryview,
        header: BatchHeader | None = None,
        may_be_chunk: bool = False,
        *,
        selection: bytes = selection.ALL,
        max_body_bytes: int = BODY_BYTES_MAX,
    ) -> None:
        """Validates the body and locates its columns, decompressing it if necessary.

        Args:
            header: The result of `parse_header` for these bytes, or None to parse and verify them here.
            may_be_chunk: Whether the caller knows that a payload may be only a part of a message.
        """
        self.header = header = parse_header(data) if header is None else header
        if header.count == 1 and not may_be_chunk and _slots_end(header) < header.body_offset:
            _check_no_chunk(data, header)
        self._block = parse_body(bytes(data), self.header, max_body_bytes)
        self._narrow(selection)

    def select(self, chosen: bytes) -> BatchBody:
        """Returns a body narrowed to the messages that are also in `chosen`, without parsing anything again."""
        body = object.__new__(BatchBody)
        body.header, body._block = self.header, self._block
        _check_selection(chosen, self.header.count)
        body._narrow(selection.intersect(self.selection, chosen, self.header.count))
        return body

    def _narrow(self, chosen: bytes) -> None:
        _check_selection(chosen, self.header.count)
        self.selection = selection.normalise(chosen, self.header.count)
        self._mask = selection.to_mask(self.selection, self.header.count) if self.selection else None

    def __len__(self) -> int:
        return selection.count_of(self.selection, self.header.count)

    @cached_property
    def indices(self) -> list[int]:
        """The index in the batch of each selected message, ascending."""
        return selection.indices(self.selection, self.header.count)

    @cached_property
    def payloads(self) -> list[bytes]:
        return columnar.payloads_of(self._block, self._mask)

    @cached_property
    def keys(self) -> list[bytes | None] | None:
        return columnar.keys_of(self._block, self._mask)

    @cached_property
    def properties(self) -> list[Mapping[str, str] | None] | None:
        return columnar.properties_of(self._block, self._mask)

    @property
    def encoded_properties(self) -> list[bytes] | None:
        """The properties of each message in the format of `columns.py`, with b"" for a message that has none."""
        return columnar.encoded_properties_of(self._block, self._mask)

    @cached_property
    def event_times(self) -> list[int | None] | None:
        """The event time of each message, in microseconds since the epoch, UTC."""
        return columnar.event_times_of(self._block, self._mask)

    @cached_property
    def deleted(self) -> Sequence[int] | None:
        """For each message, 1 if it is a tombstone for its key and otherwise 0. None if the batch has no tombstones."""
        flags = self._block.deleted
        return flags if flags is None or self._mask is None else bytes(compress(flags, self._mask))

    @property
    def unpacked_bytes(self) -> int:
        """The size of the decompressed data that this object keeps, whatever the selection."""
        return len(self._block.source)

    @property
    def payload_column(self) -> memoryview:
        """A view of the concatenated payloads of all messages in the batch, whether selected or not."""
        start = self._block.payload_start
        return memoryview(self._block.source)[start : start + sum(self._block.payload_lengths)]

    @cached_property
    def payload_offsets(self) -> array[int]:
        """The start of each of the batch's messages in the payload column, followed by the end of the column."""
        return array("i", accumulate(self._block.payload_lengths, initial=0))

    def columns(self) -> Columns:
        """Returns all columns."""
        return Columns(self.payloads, self.keys, self.properties, self.event_times)

    def to_arrow(self) -> pyarrow.RecordBatch:
        """Returns the columns payload, key, properties and event_time, with nulls for missing values.

        Payloads are not copied if the selection is one contiguous range. Otherwise the selected payloads are copied
        once. Raises MalformedBatch.
        """
        from magnetar.wire import arrow

        return arrow.record_batch(self._block, self.payload_offsets, self.selection)


def joined_to_arrow(bodies: Sequence[BatchBody]) -> pyarrow.RecordBatch:
    """Like `BatchBody.to_arrow` for all messages of several batches, which costs much less than converting each."""
    from magnetar.wire import arrow

    if len(bodies) == 1:
        return bodies[0].to_arrow()
    assert not any(body.selection for body in bodies)
    block = columnar.join_blocks([body._block for body in bodies])
    return arrow.record_batch(block, array("i", accumulate(block.payload_lengths, initial=0)), selection.ALL)


def decode_single(data: bytes) -> Single | None:
    """Returns the only message of a batch with a valid header, or None if the batch needs `BatchBody`.

    A backlog of jobs consists of such batches, and this function decodes them several times as fast. It accepts only
    those for which `BatchBody` gives the same values, and leaves all errors to it.
    """
    flags, codec, count, low, high, body_size, body_at = _SINGLE_HEADER.unpack_from(data)
    if codec or count != 1 or flags > KEYED or body_size != len(data) - body_at - _BLOCK_AT:
        return None
    extensions: dict[int, bytes] = {}
    at = HEADER_SIZE + _SLOT_SIZE if flags & KEYED else HEADER_SIZE
    key, properties, time_us = None, b"", None
    try:
        while at < body_at:
            kind, size = _EXTENSION.unpack_from(data, at)
            if kind & MUST_UNDERSTAND or kind == TOMBSTONES:
                return None
            at += _EXTENSION.size + size
            extensions[kind] = data[at - size : at]
        start = _BODY_START.unpack_from(data, body_at)
        columns = start[-1]
        if at != body_at or start != (1, 0, 1, low, high, body_size, body_size, columns & 7):
            return None
        at += _BODY_START.size
        column = _ONE_LENGTH[data[at]]
        (payload_size,) = column.unpack_from(data, at)
        at += column.size
        if columns & columnar.KEYS:
            column = _ONE_LENGTH[data[at]]
            (size,) = column.unpack_from(data, at)
            at += column.size
            if size:
                key = data[at : at + size - 1]
                at += size - 1
        if columns & columnar.PROPERTIES:
            column = _ONE_LENGTH[data[at]]
            (size,) = column.unpack_from(data, at)
            at += column.size + size
            properties = data[at - size : at]
        if columns & columnar.EVENT_TIMES:
            (stored_us,) = _EVENT_TIME.unpack_from(data, at)
            time_us = None if stored_us == columnar.NO_EVENT_TIME else stored_us
            at += _EVENT_TIME.size
    except struct.error, LookupError:
        return None
    return (data[at:], key, properties, time_us, extensions) if at + payload_size == len(data) else None


def decode_singles(batches: Sequence[bytes]) -> list[Single | None]:
    """Verifies the checksums of small batches, and returns `decode_single` of each.

    All results are None if any batch is damaged. No Python code runs for each checksum.
    """
    sizes = list(map(len, batches))
    expected = zip(repeat(MAGIC), repeat(VERSION), sizes, map(crc32.iscsi, map(_CHECKED_PART, batches)))
    if min(sizes, default=0) >= HEADER_SIZE and all(map(eq, map(_START.unpack_from, batches), expected)):
        return list(map(decode_single, batches))
    return [None] * len(batches)


def decode_batch(
    data: bytes | memoryview, header: BatchHeader | None = None, *, max_body_bytes: int = BODY_BYTES_MAX
) -> Columns:
    """Decodes all messages of a batch. Raises MalformedBatch if it is invalid or its body exceeds the limit."""
    return BatchBody(data, header, max_body_bytes=max_body_bytes).columns()


def to_arrow(
    data: bytes | memoryview, selection: bytes | None = None, *, max_body_bytes: int = BODY_BYTES_MAX
) -> pyarrow.RecordBatch:
    """Returns all or the selected messages of a batch, like `BatchBody.to_arrow`. Raises MalformedBatch."""
    return BatchBody(data, selection=selection or b"", max_body_bytes=max_body_bytes).to_arrow()


def _seal(parts: Sequence[bytes | memoryview]) -> bytes:
    """Builds a batch from the parts that make up everything from byte 12 on.

    The parts are joined in a BytesIO, and the checksum is then written into its buffer. A BytesIO does not copy its
    buffer for such a write unless another object refers to the buffer. A large batch is therefore allocated and copied
    only once.
    """
    sealed = BytesIO(b"".join((bytes(_CHECKED_FROM), *parts)))
    with sealed.getbuffer() as view:
        if len(view) > _LENGTH_MAX:
            raise ValueError(f"the batch is too large (bytes=`{len(view)}` max=`{_LENGTH_MAX}`)")
        with view[_CHECKED_FROM:] as checked:
            crc = crc32.iscsi(checked)
        _START.pack_into(view, 0, MAGIC, VERSION, len(view), crc)
    return sealed.getvalue()


def _slots_end(header: BatchHeader) -> int:
    return HEADER_SIZE + (header.count * _SLOT_SIZE if header.flags & KEYED else 0)


def _slots_to_bytes(slots: array[int]) -> bytes:
    column = array("H", slots)
    if sys.byteorder == "little":
        column.byteswap()
    return column.tobytes()


def _check_fields(
    count: int, slot: int, producer_id: bytes, epoch: int, previous: int, last: int, body_size: int
) -> None:
    """Raises ValueError if a value does not fit the header."""
    if len(producer_id) != PRODUCER_ID_SIZE:
        raise ValueError(f"the producer id must be {PRODUCER_ID_SIZE} bytes long (bytes=`{len(producer_id)}`)")
    if not (NO_SEQUENCE <= previous <= _SEQUENCE_MAX and count - 1 <= last <= _SEQUENCE_MAX):
        raise ValueError(f"the sequence is out of range (previous=`{previous}` last=`{last}` count=`{count}`)")
    if not (0 <= slot < SLOTS and 0 <= epoch <= _EPOCH_MAX):
        raise ValueError(f"the slot or epoch is out of range (slot=`{slot}` epoch=`{epoch}`)")
    if body_size > BODY_BYTES_MAX:
        raise ValueError(f"the batch is too large (bytes=`{body_size}` max=`{BODY_BYTES_MAX}`)")


def _check_header(header: BatchHeader) -> None:
    if not 1 <= header.count <= COUNT_MAX:
        raise MalformedBatch(f"the batch is empty or has too many messages (count=`{header.count}` max=`{COUNT_MAX}`)")
    if header.min_slot > header.max_slot or (header.min_slot != header.max_slot and not header.keyed):
        raise MalformedBatch(f"the batch has an invalid slot range (min=`{header.min_slot}` max=`{header.max_slot}`)")
    if header.previous < NO_SEQUENCE or header.last < header.count - 1:
        raise MalformedBatch(f"the batch has negative sequences (previous=`{header.previous}` last=`{header.last}`)")
    if header.body_size > BODY_BYTES_MAX:
        raise MalformedBatch(f"the batch is too large (bytes=`{header.body_size}` max=`{BODY_BYTES_MAX}`)")
    if not _slots_end(header) <= header.body_offset <= header.length:
        raise MalformedBatch(
            f"the body does not begin inside the batch (body_offset=`{header.body_offset}` length=`{header.length}`)"
        )


def _check_slots(data: bytes | memoryview, header: BatchHeader) -> None:
    if not header.flags & KEYED:
        return
    column = _ONE_SLOT.unpack_from(data, HEADER_SIZE) if header.count == 1 else slots(data, header)
    if min(column) < header.min_slot or max(column) > header.max_slot:
        raise MalformedBatch(
            f"a slot is outside the batch's slot range (min=`{header.min_slot}` max=`{header.max_slot}`)"
        )


def _check_extensions(data: bytes | memoryview, header: BatchHeader) -> None:
    if _slots_end(header) == header.body_offset or kafka_records_of(data) is not None:
        return
    for kind, _ in extensions(data, header):
        if kind & MUST_UNDERSTAND and kind != CHUNK:
            raise UnknownExtension(
                f"the batch requires an extension that this version does not support (type=`{kind & ~MUST_UNDERSTAND}`)"
            )


def _check_no_chunk(data: bytes | memoryview, header: BatchHeader) -> None:
    if kafka_records_of(data) is None and CHUNK in dict(extensions(data, header)):
        raise MalformedBatch("the batch is a chunk of a large message, which only Pulsar's clients can put together")


def _check_selection(chosen: bytes, count: int) -> None:
    try:
        selection.check(chosen, count)
    except selection.InvalidSelection as error:
        raise MalformedBatch(str(error)) from error


def parse_body(data: bytes, header: BatchHeader, max_body_bytes: int) -> Block:
    """Returns the columns of all messages. All sizes are checked before anything is decompressed."""
    if header.body_size > max_body_bytes:
        raise MalformedBatch(f"the batch body is too large (bytes=`{header.body_size}` max=`{max_body_bytes}`)")
    records = kafka_records_of(data)
    if records is not None:
        return block_of_records(records, header.count, max_body_bytes)
    position, sizes = _parse_directory(data, header)
    blocks: list[Block] = []
    for count, uncompressed, compressed in sizes:
        end = position + compressed
        if header.codec is Codec.NONE:
            blocks.append(columnar.parse_block(data, position, end, count))
        else:
            try:
                source = compression.decompress(header.codec, memoryview(data)[position:end], uncompressed)
            except DecompressionFailed as error:
                raise MalformedBatch(str(error)) from error
            blocks.append(columnar.parse_block(source, 0, len(source), count))
        position = end
    block = columnar.join_blocks(blocks)
    if header.body_offset > _slots_end(header):
        block.deleted = _tombstones(data, header)
    return block


def _tombstones(data: bytes, header: BatchHeader) -> bytes | None:
    """Returns one byte per message, which is 1 for a tombstone, or None if the batch has no tombstones."""
    chosen = dict(extensions(data, header)).get(TOMBSTONES)
    if chosen is None:
        return None
    _check_selection(chosen, header.count)
    return selection.to_mask(chosen, header.count)


def _parse_directory(data: bytes, header: BatchHeader) -> tuple[int, list[tuple[int, int, int]]]:
    """Returns where the first block starts, and each block's count, uncompressed size and compressed size.

    The blocks must fill the rest of the data exactly.
    """
    start = header.body_offset + _DIRECTORY.size
    if start > len(data):
        raise MalformedBatch(
            f"the block directory is truncated (body_offset=`{header.body_offset}` bytes=`{len(data)}`)"
        )
    block_count, _ = _DIRECTORY.unpack_from(data, header.body_offset)
    end = start + block_count * _DIRECTORY_BLOCK.size
    if end > len(data) or block_count == 0:
        raise MalformedBatch(
            f"the block directory does not fit in the batch (blocks=`{block_count}` bytes=`{len(data)}`)"
        )
    sizes: list[tuple[int, int, int]] = []
    messages = uncompressed_sum = compressed_sum = 0
    for first, count, low, high, uncompressed, compressed in _DIRECTORY_BLOCK.iter_unpack(data[start:end]):
        if first != messages or count == 0 or not header.min_slot <= low <= high <= header.max_slot:
            raise MalformedBatch(
                f"a block does not match the batch header (first=`{first}` count=`{count}` min=`{low}` max=`{high}`)"
            )
        if header.codec is Codec.NONE and uncompressed != compressed:
            raise MalformedBatch(
                f"an uncompressed block declares two different sizes (uncompressed=`{uncompressed}` "
                f"stored=`{compressed}`)"
            )
        sizes.append((count, uncompressed, compressed))
        messages, uncompressed_sum = messages + count, uncompressed_sum + uncompressed
        compressed_sum += compressed
    if messages != header.count or uncompressed_sum != header.body_size or end + compressed_sum != len(data):
        raise MalformedBatch(
            f"the block totals do not match the batch header (messages=`{messages}` uncompressed=`{uncompressed_sum}` "
            f"stored=`{compressed_sum}`)"
        )
    return end, sizes
