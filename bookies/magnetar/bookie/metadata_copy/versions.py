"""The format of a copy: the versions of each key, with the period in which each version was current.

| row | value |
|---|---|
| `h` | the `CopyHeader` |
| `v`, key, 0, eight bytes 0xff | the key's current version: its start time, 0, its revision and its value |
| `v`, key, 0, number | a past version, which has an end time in place of the 0 |
| `x`, number | the end time, the size and the row of a past version. These rows order the history by age |

Past versions are numbered by the copy, because revisions start again after a restore. Times are those at which the
bookie stored a change. They increase with each write, and a write holds whole revisions, so each time selects one
revision.

The contents of the copy are the versions as of `CopyHeader.time_us`. A listing writes its differences with later times,
and advances that time only when it is complete. An interrupted listing therefore leaves the old contents intact.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from google.protobuf.message import DecodeError

from magnetar.bookie.metadata_copy.store import CopyFailed, Table
from magnetar.v1.bookie_pb2 import CopyHeader, ReadCopyRequest, ReadCopyResponse

ROWS_AT_ONCE = 2000
PAGE_BYTES = 1 << 20
GAPS_MAX = 100

_HEADER = b"h"
_CURRENT = b"\0" + b"\xff" * 8
_VERSION = struct.Struct(">qqq")
_EXPIRY = struct.Struct(">qq")
_NUMBER = struct.Struct(">Q")


class Record(NamedTuple):
    """A key as of a revision. `value` is None if the key was deleted."""

    key: str
    value: bytes | None
    revision: int


class Frozen(Exception):
    """A rebuild has frozen the copy."""


class BeforeHistory(Exception):
    """The history does not reach back to the requested time."""


def read_header(table: Table) -> CopyHeader:
    try:
        return CopyHeader.FromString(table.get(_HEADER) or b"")
    except DecodeError:
        raise CopyFailed("the header is damaged") from None


def set_frozen(table: Table, frozen: bool) -> None:
    header = read_header(table)
    header.frozen = frozen
    table.write({_HEADER: header.SerializeToString()})


class Update:
    """Collects changes to a copy, which `commit` stores together. The constructor raises Frozen.

    Args:
        restore_id: The restore id of the store that the changes come from. A new id ends a freeze.
    """

    def __init__(self, table: Table, restore_id: str, now_us: int) -> None:
        self._table = table
        self._rows: dict[bytes, bytes | None] = {}
        self.header = header = read_header(table)
        if header.frozen and header.followed_restore_id == restore_id:
            raise Frozen
        header.frozen, header.followed_restore_id = False, restore_id
        header.written_us = max(now_us, header.written_us + 1)

    def apply(self, records: Iterable[Record]) -> None:
        for record in records:
            row = _row(record.key) + _CURRENT
            self._replace(row, self._rows[row] if row in self._rows else self._table.get(row), record)

    def apply_listed(self, after: str, last: str, records: Sequence[Record], kept_prefix: str) -> str:
        """Makes the keys above `after`, up to and including `last`, equal to the listed records.

        Keys under `kept_prefix` are not deleted. Returns the key up to which this was done, which may be below `last`.
        """
        stored = dict(islice(_current(self._table, _row(after) + b"\1", _row(last) + b"\1"), ROWS_AT_ONCE))
        if len(stored) == ROWS_AT_ONCE:
            last = _key(next(reversed(stored)))
        for record in records:
            if after < record.key <= last:
                row = _row(record.key) + _CURRENT
                self._replace(row, stored.pop(row, None), record)
        for row, old in stored.items():
            if not _key(row).startswith(kept_prefix):
                self._replace(row, old, Record(_key(row), None, 0))
        return last

    def advance(self, revision: int, *, after_gap: bool) -> None:
        """Records that the copy now equals the store at this revision.

        `after_gap` means that the bookie has not followed the store since the copy last advanced.
        """
        header = self.header
        if not header.revision:
            header.history_from_us = header.written_us
        elif after_gap:
            if len(header.gaps) >= GAPS_MAX:
                header.gaps[1].from_us = header.gaps[0].from_us
                del header.gaps[0]
            header.gaps.add(from_us=header.time_us, until_us=header.written_us)
        header.revision, header.time_us, header.restore_id = revision, header.written_us, header.followed_restore_id

    def expire(self, before_us: int, size_bytes_max: int) -> bool:
        """Drops old past versions, by their age and by the size of the history. Returns whether more are due."""
        header, count = self.header, 0
        for row, value in islice(self._table.scan(b"x" + _NUMBER.pack(header.versions_dropped), b"y"), ROWS_AT_ONCE):
            until_us, size_bytes = _EXPIRY.unpack_from(value)
            if until_us > header.time_us or (until_us >= before_us and header.history_bytes <= size_bytes_max):
                break
            self._rows[row] = self._rows[value[_EXPIRY.size :]] = None
            header.history_bytes -= size_bytes
            header.history_from_us = max(header.history_from_us, until_us)
            header.versions_dropped += 1
            count += 1
        while header.gaps and header.gaps[0].until_us <= header.history_from_us:
            del header.gaps[0]
        return count == ROWS_AT_ONCE

    def commit(self) -> CopyHeader:
        self._table.write({**self._rows, _HEADER: self.header.SerializeToString()})
        return self.header

    def _replace(self, row: bytes, old: bytes | None, record: Record) -> None:
        header = self.header
        if old is not None:
            from_us, _, revision = _VERSION.unpack_from(old)
            value = old[_VERSION.size :]
            if (revision, value) == (record.revision, record.value):
                return
            number = _NUMBER.pack(header.versions_ended)
            past = row[: -_NUMBER.size] + number
            size_bytes = 2 * len(past) + len(old)
            self._rows[past] = _VERSION.pack(from_us, header.written_us, revision) + value
            self._rows[b"x" + number] = _EXPIRY.pack(header.written_us, size_bytes) + past
            header.versions_ended += 1
            header.history_bytes += size_bytes
        if record.value is not None:
            self._rows[row] = _VERSION.pack(header.written_us, 0, record.revision) + record.value
        elif old is not None:
            self._rows[row] = None


def read_page(table: Table, request: ReadCopyRequest) -> ReadCopyResponse:
    """Returns the next versions that the request asks for. Raises BeforeHistory."""
    header = read_header(table)
    at_us = min(request.at_us or header.time_us, header.time_us)
    at_us = next((gap.from_us for gap in header.gaps if gap.from_us < at_us < gap.until_us), at_us)
    if at_us < header.history_from_us and not request.all_versions:
        raise BeforeHistory
    page = ReadCopyResponse(as_of_us=at_us, header=header)
    prefix, size_bytes = _row(request.prefix), 0
    for count, (row, stored) in enumerate(table.scan(max(prefix, request.position), prefix + b"\xff")):
        if count >= ROWS_AT_ONCE or size_bytes >= PAGE_BYTES:
            page.position = row
            break
        from_us, until_us, revision = _VERSION.unpack_from(stored)
        until_us = until_us if until_us <= header.time_us else 0
        if from_us <= (header.time_us if request.all_versions else at_us) and not 0 < until_us <= at_us:
            value = stored[_VERSION.size :]
            page.versions.add(key=_key(row), value=value, revision=revision, from_us=from_us, until_us=until_us)
            size_bytes += len(row) + len(stored)
    return page


def value_in_copy(table: Table, header: CopyHeader, key: str) -> bytes | None:
    """Returns the value that a key has in the contents of the copy."""
    current = table.get(_row(key) + _CURRENT)
    if current is not None and _VERSION.unpack_from(current)[0] <= header.time_us:
        return current[_VERSION.size :]
    for _, stored in table.scan(_row(key) + b"\0", _row(key) + _CURRENT):
        from_us, until_us, _ = _VERSION.unpack_from(stored)
        if from_us <= header.time_us < until_us:
            return stored[_VERSION.size :]
    return None


def number_in_copy(table: Table, header: CopyHeader, key: str) -> int:
    """Returns the value of a counter, or 0 if it is absent or damaged."""
    value = value_in_copy(table, header, key) or b""
    return int(value) if value.isdigit() and len(value) < 20 else 0


def values_in_copy(table: Table, header: CopyHeader, prefix: str) -> dict[str, bytes]:
    """Like `value_in_copy`, for the few keys under a prefix."""
    found, start = {}, _row(prefix)
    while first := next(table.scan(start, _row(prefix) + b"\xff"), None):
        key = _key(first[0])
        if (value := value_in_copy(table, header, key)) is not None:
            found[key] = value
        start = _row(key) + b"\1"
    return found


class Version(NamedTuple):
    """A version of a key. `until_us` is 0 if the version is current."""

    value: bytes
    until_us: int


def versions_of(table: Table, key: str) -> Iterator[Version]:
    """Yields all versions of a key, oldest first."""
    for _, stored in table.scan(_row(key) + b"\0", _row(key) + b"\1"):
        yield Version(stored[_VERSION.size :], _VERSION.unpack_from(stored)[1])


def next_values(table: Table, key: str, position: bytes, size_bytes: int) -> tuple[list[bytes], bytes | None]:
    """Returns values of a key's versions, oldest first, and the position to continue with, or None at the end.

    The first position is empty. The values have about `size_bytes` in total.
    """
    values: list[bytes] = []
    for row, stored in table.scan(position or _row(key) + b"\0", _row(key) + b"\1"):
        if size_bytes <= 0:
            # A current version that ends meanwhile gets a lower row, but one above all rows that were read.
            return values, position
        values.append(stored[_VERSION.size :])
        position, size_bytes = row + b"\0", size_bytes - len(stored)
    return values, None


def ended_keys(table: Table, number: int) -> tuple[list[str], int]:
    """Returns the keys of some past versions, from the one with this number on, and the number to continue with."""
    header = read_header(table)
    number = max(header.versions_dropped, number if number <= header.versions_ended else 0)  # The copy may be new.
    rows = list(islice(table.scan(b"x" + _NUMBER.pack(number), b"y"), ROWS_AT_ONCE))
    following = _NUMBER.unpack(rows[-1][0][1:])[0] + 1 if rows else number
    return [_key(value[_EXPIRY.size :]) for _, value in rows], following


def forget_past(table: Table, prefixes: Sequence[str], keys: Sequence[str], until_us: int) -> None:
    """Erases the past versions of the keys, and of the keys under the prefixes, that ended by the time."""
    header, rows = read_header(table), dict[bytes, bytes | None]()
    ranges = [(_row(prefix), _row(prefix) + b"\xff") for prefix in prefixes]
    ranges += [(_row(key) + b"\0", _row(key) + b"\1") for key in keys]
    for start, end in ranges:
        for row, stored in table.scan(start, end):
            if 0 < _VERSION.unpack_from(stored)[1] <= min(until_us, header.time_us):
                rows[row] = rows[b"x" + row[-_NUMBER.size :]] = None
                header.history_bytes -= min(header.history_bytes, 2 * len(row) + len(stored))
    if rows:
        table.write({**rows, _HEADER: header.SerializeToString()})


def _current(table: Table, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields the rows of current versions, without reading through the history of each key."""
    while True:
        for row, stored in table.scan(start, end):
            if not row.endswith(_CURRENT):
                start = row[: -len(_CURRENT)] + _CURRENT
                break
            yield row, stored
        else:
            return


def _row(key: str) -> bytes:
    return b"v" + key.encode()


def _key(row: bytes) -> str:
    return row[1 : -len(_CURRENT)].decode()
