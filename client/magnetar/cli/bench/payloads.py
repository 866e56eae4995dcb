"""Payloads and keys, made before the measurement: random bytes, repetitive text, or rows of a file."""

import csv
import gzip
import os
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed

DISTINCT_MAX = 4096
DISTINCT_BYTES = 64 << 20
POOL_BYTES = 8 << 20
TEXT = b"flight,of,a,real,airline,on,time,"
ROWS_MAX = 1_000_000


@dataclass(frozen=True, slots=True)
class Group:
    """Messages that are sent together."""

    payloads: list[bytes]
    keys: list[bytes | None] | None
    payload_bytes: int


class Payloads:
    """An endless sequence of groups, each with `group` messages. The payloads repeat after a few thousand messages."""

    def __init__(self, payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, group: int) -> None:
        times = -(-group // len(payloads))
        self._groups = [
            _group(list(payloads) * times, None if keys is None else list(keys) * times, start, group)
            for start in range(0, len(payloads) * times - group + 1, group)
        ]
        self._next = 0

    def next(self) -> Group:
        group = self._groups[self._next]
        self._next = (self._next + 1) % len(self._groups)
        return group


def _group(payloads: list[bytes], keys: Sequence[bytes | None] | None, start: int, count: int) -> Group:
    chosen = payloads[start : start + count]
    return Group(chosen, None if keys is None else list(keys[start : start + count]), sum(map(len, chosen)))


def generated(size: int, keys: int, group: int, *, compressible: bool = False) -> Payloads:
    """Returns random or compressible payloads of this size, cycling through `keys` distinct keys (0 for no keys)."""
    length = POOL_BYTES + size
    pool = (TEXT * (length // len(TEXT) + 1))[:length] if compressible else os.urandom(length)
    distinct = max(1, min(DISTINCT_MAX, DISTINCT_BYTES // max(1, size)))
    step = POOL_BYTES // distinct
    payloads = [pool[number * step : number * step + size] for number in range(distinct)]
    if keys > distinct:
        payloads = (payloads * (keys // distinct + 1))[:keys]
    names = [f"key-{number % keys}".encode() for number in range(len(payloads))] if keys else None
    return Payloads(payloads, names, group)


def rows_of(path: Path, key_column: str | None, group: int) -> Payloads:
    """Returns the rows of a CSV file, optionally gzipped, keyed by one of its columns. Raises CommandFailed."""
    try:
        text = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        header, *lines = text.splitlines()[: ROWS_MAX + 1] or [b""]
        if not lines:
            raise CommandFailed(f"{path} has no rows under its header")
        keys = None if key_column is None else _column(path, key_column, header, lines)
    except (gzip.BadGzipFile, EOFError, zlib.error, UnicodeDecodeError, csv.Error) as error:
        raise CommandFailed(f"{path} is not a CSV file in UTF-8, gzipped if it ends in .gz: {error}") from error
    return Payloads(lines, keys, group)


def _column(path: Path, name: str, header: bytes, lines: Sequence[bytes]) -> list[bytes | None]:
    """Returns the values of a column, with None for rows that have no value."""
    columns = next(csv.reader([header.decode()]))
    if name not in columns:
        raise CommandFailed(f"{path} has no column {name!r}: its columns are {', '.join(columns)}", EXIT_USAGE)
    index = columns.index(name)
    rows = list(csv.reader(line.decode() for line in lines))
    if len(rows) != len(lines):
        raise CommandFailed(f"{path} has rows of more than one line: leave out --key-column")
    return [row[index].encode() or None if index < len(row) else None for row in rows]
