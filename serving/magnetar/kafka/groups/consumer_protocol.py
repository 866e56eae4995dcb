"""What consumers tell each other through their group, as far as operators want to see it. Pure.

Big-endian; each version only adds fields at the end:

    metadata     version i16 | topics: count i32, then for each: length i16, name
    assignment   version i16 | topics: count i32, then for each: length i16, name, partitions: count i32, numbers i32

Groups of other protocol types, as Kafka Connect's, have formats of their own.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress

from magnetar.kafka.groups.events import GroupRecord

CONSUMER = "consumer"
TOPICS_MAX = 100_000


def consumed_topics(record: GroupRecord) -> frozenset[str] | None:
    """The topics that a member subscribes to; None: the members cannot be read."""
    if record.members and record.protocol_type != CONSUMER:
        return None
    try:
        return frozenset(topic for member in record.members for topic in _Reader(member.metadata).topics())
    except (struct.error, UnicodeDecodeError):
        return None


def subscribed_topics(metadata: bytes) -> Iterator[str]:
    """The topics of one member, as far as its metadata can be read."""
    with suppress(struct.error, UnicodeDecodeError):
        yield from _Reader(metadata).topics()


def wants_the_same(metadata: bytes, before: bytes) -> bool:
    """Whether a member that has restarted has the topics that it had before.

    The rest says which partitions it had, and in which generation: a new process does not know that.
    """
    return metadata == before or {*subscribed_topics(metadata)} == {*subscribed_topics(before)} != set()


def assigned_partitions(record: GroupRecord, assignment: bytes) -> Mapping[str, list[int]]:
    """Partitions by topic; empty if the assignment cannot be read."""
    if record.protocol_type != CONSUMER or not assignment:
        return {}
    reader = _Reader(assignment)
    try:
        return {reader.name(): [reader.number() for _ in range(reader.count())] for _ in range(reader.count())}
    except (struct.error, UnicodeDecodeError):
        return {}


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 2

    def number(self) -> int:
        (found,) = struct.unpack_from(">i", self._data, self._at)
        self._at += 4
        return int(found)

    def count(self) -> int:
        found = self.number()
        if not 0 <= found <= TOPICS_MAX:
            raise struct.error("a count is out of range")
        return found

    def name(self) -> str:
        (length,) = struct.unpack_from(">H", self._data, self._at)
        begin, self._at = self._at + 2, self._at + 2 + length
        if self._at > len(self._data):
            raise struct.error("a name is truncated")
        return self._data[begin : self._at].decode()

    def topics(self) -> Iterator[str]:
        for _ in range(self.count()):
            yield self.name()
