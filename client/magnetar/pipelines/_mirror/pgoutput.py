"""Parses the messages of PostgreSQL's `pgoutput` plugin, protocol version 1, with values as text.

The formats are described in the PostgreSQL manual, under "Logical Replication Message Formats". An LSN (log sequence
number) is a byte position in PostgreSQL's write-ahead log.

Pure: this module does no I/O.
"""

import struct
from enum import Enum
from typing import NamedTuple, TypeAlias

EPOCH_US = 946_684_800_000_000
"""PostgreSQL counts time from the year 2000."""

TOKEN_PREFIX = "magnetar"
"""The prefix of the messages that mirrors write to the log."""


class Missing(Enum):
    UNCHANGED = "unchanged"


UNCHANGED = Missing.UNCHANGED
"""Stands for a long value that an update has not changed. PostgreSQL does not send such a value again."""

Values: TypeAlias = list[str | Missing | None]


class Begin(NamedTuple):
    """The start of a committed transaction. `lsn` is the position of its commit record."""

    lsn: int
    time_us: int


class Commit(NamedTuple):
    """The end of a transaction. `end_lsn` is the position after its commit record."""

    end_lsn: int


class Relation(NamedTuple):
    """The name, type and type modifier of each column that the following changes of a table have.

    Attributes:
        identity: The columns whose former values those changes have if they modify one of them.
    """

    oid: int
    columns: tuple[tuple[str, int, int], ...]
    identity: frozenset[str]


class Change(NamedTuple):
    """An insert, update or deletion of a row.

    Attributes:
        old: The former values, of which only the key columns are certain to be set. None for an insert, and for most
            updates that keep the key.
        new: None for a deletion.
    """

    oid: int
    operation: str
    old: Values | None
    new: Values | None


class Truncate(NamedTuple):
    oids: tuple[int, ...]


class Token(NamedTuple):
    """A message that a mirror has written to the log."""

    content: bytes


Event: TypeAlias = Begin | Commit | Relation | Change | Truncate | Token

_OPERATIONS = {b"I": "insert", b"U": "update", b"D": "delete"}
_NULL, _UNCHANGED, _TEXT, _OLD_KEY, _OLD_ROW = b"nutKO"


def parse(data: bytes) -> Event | None:
    """Returns the event in a message, or None if a mirror has no use for it. Raises ValueError."""
    kind = data[:1]
    if kind in _OPERATIONS:
        return _change(data, _OPERATIONS[kind])
    if kind == b"B":
        lsn, time_us = struct.unpack_from(">Qq", data, 1)
        return Begin(lsn, time_us + EPOCH_US)
    if kind == b"C":
        return Commit(*struct.unpack_from(">Q", data, 10))
    if kind == b"R":
        return _relation(data)
    if kind == b"T":
        return Truncate(struct.unpack_from(f">{int.from_bytes(data[1:5])}I", data, 6))
    if kind == b"M":
        prefix, _, rest = data[10:].partition(b"\0")
        return Token(rest[4:]) if prefix == TOKEN_PREFIX.encode() else None
    if kind in (b"O", b"Y"):
        return None
    raise ValueError(f"unknown pgoutput message {kind!r}")


def _relation(data: bytes) -> Relation:
    at = data.index(0, data.index(0, 5) + 1) + 2  # Skips the schema, the name and the replica identity.
    count, at, columns = int.from_bytes(data[at : at + 2]), at + 2, []
    identity = set()
    for _ in range(count):
        end = data.index(0, at + 1)
        type, modifier = struct.unpack_from(">Ii", data, end + 1)
        columns.append((data[at + 1 : end].decode(), type, modifier))
        if data[at] & 1:
            identity.add(columns[-1][0])
        at = end + 9
    return Relation(int.from_bytes(data[1:5]), tuple(columns), frozenset(identity))


def _change(data: bytes, operation: str) -> Change:
    old, at = _values(data, 6) if data[5] in (_OLD_KEY, _OLD_ROW) else (None, 5)
    new = _values(data, at + 1)[0] if at < len(data) else None
    return Change(int.from_bytes(data[1:5]), operation, old, new)


def _values(data: bytes, at: int) -> tuple[Values, int]:
    values: Values = []
    count, at = int.from_bytes(data[at : at + 2]), at + 2
    for _ in range(count):
        kind = data[at]
        if kind == _TEXT:
            start = at + 5
            at = start + int.from_bytes(data[at + 1 : start])
            values.append(data[start:at].decode())
        elif kind in (_NULL, _UNCHANGED):
            values.append(None if kind == _NULL else UNCHANGED)
            at += 1
        else:
            raise ValueError(f"unknown kind of pgoutput value {chr(kind)!r}")
    return values, at


def lsn_of(text: str) -> int:
    """Parses an LSN such as `16/B374D848`."""
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def lsn_text(lsn: int) -> str:
    return f"{lsn >> 32:X}/{lsn & 0xFFFFFFFF:X}"
