"""Prints the results of `magnetar sql`, one page of rows at a time."""

import enum
import hashlib
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.framework.output import printable

if TYPE_CHECKING:
    from duckdb import DuckDBPyRelation

PADDED_WIDTH_MAX = 60
"""A longer value is printed whole, but does not widen its column for the other rows."""

PARQUET_GROUP_ROWS = 20_480
"""DuckDB keeps a whole row group in memory while it writes the file."""

_CLEAR_SCREEN = "\x1b[H\x1b[2J"

_BYTE_ORDER_MARK = "\ufeff"
"""Without it, Excel does not read a CSV file as UTF-8."""


class Format(enum.StrEnum):
    table = "table"
    json = "json"
    csv = "csv"
    spreadsheet = "spreadsheet"
    parquet = "parquet"


class ResultPrinter:
    """Writes results to stdout.

    Args:
        folder: A directory for temporary files.
    """

    def __init__(self, format: Format, folder: str) -> None:
        self._format, self._folder = format, folder
        self._header: list[str] | None = None
        self._widths: list[int] = []
        self._digest: bytes | None = None

    def append(self, result: DuckDBPyRelation) -> None:
        """Prints rows below the earlier ones."""
        if self._format is Format.parquet:
            self._write_parquet(result)
            return
        for text in self._texts(result):
            self._write(text)

    def replace(self, result: DuckDBPyRelation) -> None:
        """Prints a whole result, unless it equals the previous one. An empty line separates two results."""
        digest, self._header = hashlib.sha256(), None
        for text in self._texts(result):
            digest.update(text.encode())
        if digest.digest() != self._digest:
            is_screen = self._format is Format.table and sys.stdout.isatty()
            self._write(_CLEAR_SCREEN if is_screen else "" if self._digest is None else "\n")
            self._digest, self._header = digest.digest(), None
            self.append(result)

    def _write(self, text: str) -> None:
        if self._format is Format.table:
            sys.stdout.write(text)
        else:
            sys.stdout.buffer.write(text.encode())
        sys.stdout.flush()

    def _write_parquet(self, result: DuckDBPyRelation) -> None:
        from magnetar.pipelines._adhoc.formats import exportable

        path = os.path.join(self._folder, "result.parquet")
        exportable(result, has_intervals=False).to_parquet(path, compression="zstd", row_group_size=PARQUET_GROUP_ROWS)
        with open(path, "rb") as file:
            shutil.copyfileobj(file, sys.stdout.buffer)

    def _texts(self, result: DuckDBPyRelation) -> Iterator[str]:
        from magnetar.pipelines._adhoc.formats import csv_line, json_lines, pages_of, spreadsheet_line

        if self._format is Format.json:
            yield from map(json_lines, pages_of(result, parses_json=True))
        elif self._format is Format.table:
            yield from self._table(result)
        else:
            line = csv_line if self._format is Format.csv else spreadsheet_line
            if self._header is None:
                self._header = result.columns
                yield ("" if self._format is Format.csv else _BYTE_ORDER_MARK) + line(self._header)
            elif self._header != result.columns:
                raise CommandFailed("the columns of new rows differ from the CSV header: select the columns by name")
            for rows in pages_of(result, parses_json=False):
                yield "".join(line(list(row.values())) for row in rows)

    def _table(self, result: DuckDBPyRelation) -> Iterator[str]:
        """Yields aligned lines.

        A column can become wider on a later page, because each page is printed before the widths of later values are
        known.
        """
        from magnetar.pipelines._adhoc.formats import cell_text, numeric_columns, pages_of

        header: list[list[str]] = []
        if self._header != result.columns:
            self._header, self._widths = result.columns, [0] * len(result.columns)
            header = [list(map(printable, result.columns))]
        numeric = numeric_columns(result)
        for rows in pages_of(result, parses_json=False):
            cells = [["NULL" if one is None else printable(cell_text(one)) for one in row.values()] for row in rows]
            yield self._aligned(header + cells, numeric)
            header = []
        yield self._aligned(header, numeric)

    def _aligned(self, lines: Sequence[Sequence[str]], numeric: Sequence[bool]) -> str:
        from rich.cells import cell_len

        sizes = [list(map(cell_len, line)) for line in lines]
        for at, column in enumerate(zip(*sizes, strict=True)):
            self._widths[at] = max(self._widths[at], min(max(column), PADDED_WIDTH_MAX))
        texts = []
        for line, line_sizes in zip(lines, sizes, strict=True):
            gaps = (" " * (width - size) for width, size in zip(self._widths, line_sizes, strict=True))
            cells = (gap + text if right else text + gap for text, gap, right in zip(line, gaps, numeric, strict=True))
            texts.append("  ".join(cells).rstrip() + "\n")
        return "".join(texts)
