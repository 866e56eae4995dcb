"""Encodes and decodes record batches as a Kafka client does."""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from aiokafka.record.default_records import DefaultRecordBatchBuilder as BuilderWithSnappy
from fastcrc import crc32
from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder


class KafkaRecord(NamedTuple):
    value: bytes | None
    key: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    timestamp: int = 1_700_000_000_000


def record_batch(
    records: Sequence[KafkaRecord | bytes],
    *,
    codec: int = 0,
    producer: tuple[int, int, int] = (-1, -1, -1),
    transactional: bool = False,
) -> bytes:
    """producer   its id, epoch, and the sequence of the first record"""
    kind = BuilderWithSnappy if codec == 2 else DefaultRecordBatchBuilder
    builder = kind(2, codec, transactional, *producer, 1 << 30)
    for offset, record in enumerate(records):
        one = record if isinstance(record, KafkaRecord) else KafkaRecord(record)
        builder.append(offset, one.timestamp, one.key, one.value, list(one.headers))
    return bytes(builder.build())


def read_records(data: bytes) -> list[tuple[int, KafkaRecord]]:
    """Offset and content of each record of all batches, whose checksums are right."""
    found: list[tuple[int, KafkaRecord]] = []
    batches = MemoryRecords(data)
    while (batch := batches.next_batch()) is not None:
        assert batch.validate_crc()
        for one in batch:
            found.append((one.offset, KafkaRecord(one.value, one.key, tuple(one.headers), one.timestamp)))
    return found


def altered(
    batch: bytes, *, records: bytes | None = None, count: int | None = None, max_timestamp: int | None = None
) -> bytes:
    """Returns the batch as a faulty producer would send it: changed, but with the right length and checksum."""
    changed = bytearray(batch if records is None else batch[:61] + records)
    if count is not None:
        struct.pack_into(">i", changed, 23, count - 1)
        struct.pack_into(">i", changed, 57, count)
    if max_timestamp is not None:
        struct.pack_into(">q", changed, 35, max_timestamp)
    struct.pack_into(">i", changed, 8, len(changed) - 12)
    struct.pack_into(">I", changed, 17, crc32.iscsi(bytes(changed[21:])))
    return bytes(changed)
