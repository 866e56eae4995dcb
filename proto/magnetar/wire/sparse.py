"""Removes messages from stored batches without changing the offsets of the other messages.

Every client expects message i of a batch at the batch's i-th offset. A removed message therefore leaves an empty
*placeholder*, and the batch is stored with a selection of the messages that are present. Placeholders at both ends are
cut off, and a long run of placeholders divides the batch. Kafka's format allows gaps between offsets, so Kafka clients
receive no placeholders.

A *mask* has one byte per message, which is 1 if the message is present.

Pure: this module does no I/O.
"""

import gzip
import re
from collections.abc import Iterator, Sequence
from itertools import compress

from magnetar.wire import batch as batches
from magnetar.wire import replicated, selection
from magnetar.wire.batch import BODY_BYTES_MAX, BatchBody, BatchHeader, Columns, MalformedBatch
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_compression import RecordsCodec, decompress_records
from magnetar.wire.kafka_encoding import records_of_body, varint_of
from magnetar.wire.kafka_messages import unsigned_varint
from magnetar.wire.kafka_records import (
    APPEND_TIME,
    RECORDS_HEADER_SIZE,
    RecordsHeader,
    parse_records_header,
    seal_records,
)
from magnetar.wire.pulsar.extension import ExtensionSlicer

PLACEHOLDERS_MAX = 32
"""This many placeholders in a row divide a batch, because they take more space than the header of another batch."""

GROWN_BYTES_MAX = 1 << 20
"""The size up to which a new batch may be larger than the original, which may have been compressed better."""

_PRESENT = re.compile(b"\1+")
_DIVIDER = bytes(PLACEHOLDERS_MAX)
_OF_WHOLE_BATCH = frozenset(
    {
        batches.SCHEMA_ID,
        batches.KEY_TYPE,
        batches.KEY_HASH,
        batches.FOR_SUBSCRIPTION,
        batches.SCHEDULED_BY,
        batches.DELIVER_AT,
    }
)
"""The batch extensions that describe the batch as a whole, and so stay correct when messages are removed."""

_Record = tuple[int, int, bytes]
"""The attributes of a Kafka record, its timestamp delta, and its encoded key, value and headers."""


def keep_messages(stored: EntryBatch, mask: bytes) -> list[EntryBatch]:
    """Returns batches that hold only the messages in the mask, at their original offsets.

    If the batch cannot be encoded again without changing a message or growing too large, its bytes are kept and only
    the selection changes. Readers see no difference.
    """
    if 1 not in mask:
        return []
    try:
        parts = list(_encode_parts(stored, mask))
    except ValueError:  # This includes MalformedBatch.
        parts = []
    if parts and sum(len(part.batch) for part in parts) <= max(len(stored.batch), GROWN_BYTES_MAX):
        return parts
    return [stored._replace(present=selection.from_mask(mask))]


def _encode_parts(stored: EntryBatch, mask: bytes) -> Iterator[EntryBatch]:
    header = batches.parse_header(stored.batch, check=False)
    records = batches.kafka_records_of(stored.batch)
    encoder = _NativeEncoder(stored.batch, header) if records is None else _KafkaEncoder(stored.batch, records, header)
    start = mask.find(1)
    while start >= 0:
        divider = mask.find(_DIVIDER, start)
        end = divider if divider >= 0 else mask.rfind(1) + 1
        part = mask[start:end]
        data = encoder.encode(slice(start, end), part)
        yield EntryBatch(stored.first_offset + start, end - start, data, present=selection.from_mask(part))
        start = mask.find(1, end)


def kafka_runs(stored: EntryBatch) -> Iterator[EntryBatch]:
    """Yields a batch for each run of present messages in a batch of Kafka records. Raises MalformedBatch."""
    records = batches.kafka_records_of(stored.batch)
    assert records is not None
    encoder = _KafkaEncoder(stored.batch, records, batches.parse_header(stored.batch, check=False))
    for run in _PRESENT.finditer(selection.to_mask(stored.present, stored.count)):
        yield EntryBatch(stored.first_offset + run.start(), len(run[0]), encoder.encode(slice(*run.span()), run[0]))


class _Positions:
    """Lets the parts of a replicated batch keep the positions of their messages. Other batches are not changed."""

    def __init__(self, data: bytes | memoryview, header: BatchHeader) -> None:
        self._source = replicated.source_of(data, header) if replicated.is_replicated(data) else None
        self._positions = () if self._source is None else replicated.positions_of(data, header)

    def extensions(self, part: slice) -> list[tuple[int, bytes]]:
        return [replicated.origin_extension(self._source_of(part), self._positions[part])] if self._source else []

    def marked(self, data: bytes, part: slice) -> bytes:
        return replicated.with_source(data, self._source_of(part)) if self._source else data

    def _source_of(self, part: slice) -> replicated.Source:
        assert self._source is not None
        first, last = self._positions[part.start], self._positions[part.stop - 1]
        return self._source._replace(first_position=first, end_position=last + 1)


class _NativeEncoder:
    def __init__(self, data: bytes | memoryview, header: BatchHeader) -> None:
        self._header = header
        self._body = BatchBody(data, header)
        self._slots = batches.slots(data, header) if header.keyed else None
        self._positions = _Positions(data, header)
        extensions = [one for one in replicated.own_extensions(data, header) if one[0] != batches.TOMBSTONES]
        self._extensions = ExtensionSlicer(extensions, header.count)
        if any(kind not in _OF_WHOLE_BATCH and kind != batches.PULSAR for kind, _ in extensions):
            raise MalformedBatch(
                "messages cannot be removed from a batch that has an extension, which may refer to them"
            )

    def encode(self, part: slice, mask: bytes) -> bytes:
        header, body = self._header, self._body
        columns = Columns(
            _blanked(body.payloads[part], mask, b""),
            body.keys and _blanked(body.keys[part], mask, None),
            body.properties and _blanked(body.properties[part], mask, None),
            body.event_times and _blanked(body.event_times[part], mask, None),
        )
        deleted = bytes(_blanked(body.deleted[part], mask, 0)) if body.deleted else b""
        tombstones = [(batches.TOMBSTONES, selection.pack(deleted))] if 1 in deleted else []
        others = self._extensions.of(range(part.start, part.stop), mask)
        data = batches.encode_batch(
            columns,
            producer_id=header.producer_id,
            epoch=header.epoch,
            previous=header.previous,
            last=header.first_sequence + part.stop - 1,
            slots=None if self._slots is None else self._slots[part],
            slot=header.min_slot,
            codec=header.codec,
            extensions=[*self._positions.extensions(part), *tombstones, *others],
        )
        return self._positions.marked(data, part)


def _blanked[T](values: Sequence[T], mask: bytes, blank: T) -> list[T]:
    return [value if is_present else blank for value, is_present in zip(values, mask, strict=True)]


class _KafkaEncoder:
    """Copies the key, value and headers of each record as bytes, which preserves repeated and null headers."""

    _PLACEHOLDER = 0, 0, varint_of(-1) + varint_of(0) + varint_of(0)

    def __init__(self, data: bytes | memoryview, records: memoryview, header: BatchHeader) -> None:
        self._header = header
        self._positions = _Positions(data, header)
        self._kafka, self._records = _parse_records(records)

    def encode(self, part: slice, mask: bytes) -> bytes:
        header, kafka, records = self._header, self._kafka, self._records[part]
        data = _encode_records(_blanked(records, mask, self._PLACEHOLDER), range(len(mask)))
        codec = RecordsCodec.GZIP if kafka.codec else RecordsCodec.NONE  # Every broker and client supports gzip.
        sealed = seal_records(
            [gzip.compress(data, compresslevel=1, mtime=0) if codec else data],
            count=len(mask),
            first_offset=0,
            attributes=kafka.attributes & APPEND_TIME | codec,
            first_timestamp=kafka.first_timestamp,
            max_timestamp=_max_timestamp(kafka, list(compress(records, mask))),
        )
        wrapped = batches.wrap_kafka_records(
            sealed,
            count=len(mask),
            producer_id=header.producer_id,
            epoch=header.epoch,
            previous=header.previous,
            last=header.first_sequence + part.stop - 1,
            slot=header.min_slot,
        )
        return self._positions.marked(wrapped, part)


def present_records(stored: EntryBatch, publish_time_ms: int) -> Iterator[bytes]:
    """Yields the messages of a batch with placeholders as Kafka record batches. Raises MalformedBatch."""
    mask, start = selection.to_mask(stored.present, stored.count), 0
    original = batches.kafka_records_of(stored.batch)
    if original is None:
        body = BatchBody(stored.batch, batches.parse_header(stored.batch, check=False))
        parts: Iterator[memoryview] = map(memoryview, records_of_body(body, 0, publish_time_ms))
    else:
        parts = iter([original])
    for header, records in map(_parse_records, parts):
        part = mask[start : start + header.count]
        if present := list(compress(records, part)):
            deltas = list(compress(range(header.count), part))
            yield seal_records(
                [_encode_records(present, deltas)],
                count=len(present),
                first_offset=stored.first_offset + start,
                attributes=header.attributes & APPEND_TIME,
                first_timestamp=header.first_timestamp,
                max_timestamp=_max_timestamp(header, present),
                last_delta=deltas[-1],
            )
        start += header.count


def _parse_records(records: memoryview) -> tuple[RecordsHeader, list[_Record]]:
    header = parse_records_header(records, check=False)
    data = decompress_records(header.codec, records[RECORDS_HEADER_SIZE:], BODY_BYTES_MAX)
    found: list[_Record] = []
    position = 0
    try:
        for _ in range(header.count):
            size, start = unsigned_varint(data, position)
            delta, position = unsigned_varint(data, start + 1)
            _, rest = unsigned_varint(data, position)
            position = start + (size >> 1)
            found.append((data[start], delta >> 1 ^ -(delta & 1), data[rest:position]))
    except IndexError:
        position = -1
    if position != len(data):
        raise MalformedBatch(f"the record lengths do not add up to the batch size (bytes=`{len(data)}`)")
    return header, found


def _encode_records(records: Sequence[_Record], offset_deltas: Sequence[int]) -> bytes:
    pieces: list[bytes] = []
    for (attributes, time_delta, rest), offset_delta in zip(records, offset_deltas, strict=True):
        head = bytes((attributes,)) + varint_of(time_delta) + varint_of(offset_delta)
        pieces += varint_of(len(head) + len(rest)), head, rest
    return b"".join(pieces)


def _max_timestamp(header: RecordsHeader, records: Sequence[_Record]) -> int:
    if header.has_append_time:
        return header.max_timestamp
    return header.first_timestamp + max(delta for _, delta, _ in records)
