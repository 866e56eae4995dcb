"""Parses the subscriptions and assignments that consumers exchange, to the extent needed to show them to operators.

The format is big-endian, and each version only adds fields at the end:

- metadata: version i16 | topics: count i32, then for each: length i16, name
- assignment: version i16 | topics: count i32, then for each: length i16, name, partitions: count i32, numbers i32

Groups of other protocol types, such as Kafka Connect groups, have their own formats.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from magnetar.kafka.groups.events import GroupRecord

CONSUMER = "consumer"
TOPICS_MAX = 100_000
_NO_USER_DATA = struct.pack(">i", -1)


def consumed_topics(record: GroupRecord) -> frozenset[str] | None:
    """Returns the topics that any member subscribes to, or None if the members' metadata cannot be parsed."""
    if record.members and record.protocol_type != CONSUMER:
        return None
    try:
        return frozenset(topic for member in record.members for topic in _Reader(member.metadata).topics())
    except struct.error, UnicodeDecodeError:
        return None


def subscribed_topics(metadata: bytes) -> Iterator[str]:
    """Yields the topics that one member subscribes to, as far as its metadata can be parsed."""
    with suppress(struct.error, UnicodeDecodeError):
        yield from _Reader(metadata).topics()


def wants_the_same(metadata: bytes, before: bytes) -> bool:
    """Returns whether a restarted member subscribes to the same topics as before.

    The rest of the metadata is ignored. It lists the member's previous partitions and generation, which a new process
    does not know.
    """
    return metadata == before or {*subscribed_topics(metadata)} == {*subscribed_topics(before)} != set()


def assigned_partitions(record: GroupRecord, assignment: bytes) -> Mapping[str, list[int]]:
    """Returns the assigned partitions by topic. The result is empty if the assignment cannot be parsed."""
    if record.protocol_type != CONSUMER or not assignment:
        return {}
    reader = _Reader(assignment)
    try:
        return {reader.name(): [reader.number() for _ in range(reader.count())] for _ in range(reader.count())}
    except struct.error, UnicodeDecodeError:
        return {}


def encode_subscription(topics: Collection[str]) -> bytes:
    """Returns the metadata, in version 0, of a member that subscribes to these topics."""
    return struct.pack(">hi", 0, len(topics)) + b"".join(map(_encode_name, topics)) + _NO_USER_DATA


def encode_assignment(partitions: Mapping[str, Collection[int]]) -> bytes:
    """Returns an assignment, in version 0, of these partitions of each topic."""
    topics = (
        _encode_name(topic) + struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)
        for topic, numbers in partitions.items()
    )
    return struct.pack(">hi", 0, len(partitions)) + b"".join(topics) + _NO_USER_DATA


def _encode_name(name: str) -> bytes:
    data = name.encode()
    return struct.pack(">h", len(data)) + data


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
