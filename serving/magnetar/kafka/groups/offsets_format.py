"""Encodes commits as the records of Kafka's `__consumer_offsets`.

Numbers are big-endian, and a string is UTF-8 after its length in 2 bytes. The versions are the newest ones without
tagged fields, which all lag monitors can read.

- The key of a commit is `1 (2 bytes) | group | topic | partition (4)`.
- Its value is `3 (2 bytes) | offset (8) | leader epoch (4) | metadata | commit time in ms (8)`, or null if deleted.
- The key `2 (2 bytes) | group` with a null value says that the group was deleted.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from magnetar.kafka.groups.events import GroupOffset
from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.wire.kafka_encoding import varint_of
from magnetar.wire.kafka_records import seal_records

BATCH_OVERHEAD_BYTES = 160
"""An upper bound on the header of a batch, together with the marker that may follow the batch."""
RECORD_OVERHEAD_BYTES = 32


class ViewRecord(NamedTuple):
    offset: int
    time_ms: int
    key: bytes
    value: bytes | None

    @property
    def size_bytes_max(self) -> int:
        return RECORD_OVERHEAD_BYTES + len(self.key) + len(self.value or b"")


def commit_key(group: str, topic: str, partition: int) -> bytes:
    return b"\0\1" + _string(group) + _string(topic) + struct.pack(">i", partition)


def commit_value(commit: GroupOffset, time_ms: int) -> bytes:
    epoch = NO_EPOCH if commit.leader_epoch is None else commit.leader_epoch
    return struct.pack(">hqi", 3, commit.offset, epoch) + _string(commit.metadata) + struct.pack(">q", time_ms)


def deleted_group_key(group: str) -> bytes:
    return b"\0\2" + _string(group)


def batch_of(records: Sequence[ViewRecord]) -> bytes:
    """Builds a record batch from one or more records, whose offsets may have gaps."""
    first, pieces = records[0], []
    for offset, time_ms, key, value in records:
        head = b"\0" + varint_of(time_ms - first.time_ms) + varint_of(offset - first.offset)
        body = head + _sized(key) + _sized(value) + b"\0"
        pieces.append(_sized(body))
    return seal_records(
        pieces,
        count=len(records),
        first_offset=first.offset,
        attributes=0,
        first_timestamp=first.time_ms,
        max_timestamp=max(record.time_ms for record in records),
        last_delta=records[-1].offset - first.offset,
    )


def _string(text: str) -> bytes:
    data = text.encode()
    return struct.pack(">h", len(data)) + data


def _sized(data: bytes | None) -> bytes:
    return varint_of(-1) if data is None else varint_of(len(data)) + data
