"""Recognizes the rows of a CSV file that may not be what their place suggests, so that the user decides about them.

- A header that looks like data or does not differ from it, as in a file that has none (`headers.py`).
- A first row that looks like names or units, as below a title.
- A last row of numbers that alone has no label, as a spreadsheet's sums have none, or that is cut off.
- A row of totals, a note below the table, or a row that lacks columns.

The first three show only in comparison with the other rows, so `Survey` reads the file before anything is sent.

Pure: this module does no I/O.
"""

import enum
import re
from itertools import zip_longest

from magnetar.cli.input.errors import MalformedInput
from magnetar.cli.input.headers import names_in
from magnetar.cli.input.numbers import NUMBERS, TEXTS, ColumnValues, Kind, kind_of
from magnetar.cli.input.table import UNKNOWN, Dialect, Header

BATCH_BYTES = 1 << 20
COMPARED_ROWS = 200
"""The number of rows with which the header is compared."""
CUT_OFF = "a row that is cut off"

_TOTAL = rb"(?:grand |sub-? ?)?totals?|sum|summe|gesamt(?:summe)?|totale|totaal|suma|somme"
_BEGINS_WITH_TOTAL = re.compile(rb'[ ",;\t|]*(?:%s)' % _TOTAL, re.IGNORECASE)
_IS_TOTAL = re.compile(rb"(?:%s):?" % _TOTAL, re.IGNORECASE)
_NAMES_TOTAL = re.compile(rb"(?:grand |sub-? ?)?totals? .+|.+ (?:sub-?)?total:?", re.IGNORECASE)
_ADDRESS = re.compile(r"[^@ ]+@[^@ ]+\.[a-zA-Z]{2,}|https?://\S+")
_WITHOUT_LETTERS = re.compile(r"[-+]?\d[-+\d.,:/ TZ]*")
"""A date, a time, or a code such as 01067."""


class Doubtful(enum.StrEnum):
    """What happens to a row that may not be data."""

    send = "send"
    skip = "skip"


def is_skipped(choice: Doubtful | None, line: int, resemblance: str, remedy: str = "") -> bool:
    """Returns whether to leave out a doubtful row. Raises MalformedInput if the user has not chosen."""
    if choice is None:
        raise MalformedInput(
            f"line {line} looks like {resemblance}: use {remedy}--doubtful skip to leave out such rows, or --doubtful "
            "send if they are data"
        )
    return choice is Doubtful.skip


def is_total(dialect: Dialect, row: bytes) -> bool:
    if b"total" not in row.lower() and not _BEGINS_WITH_TOTAL.match(row):
        return False
    label, *others = [value for value in dialect.split(row) if value] or [b""]
    kinds = {kind_of(value.decode("utf-8", "replace")) for value in others if value.lower() not in (b"all", b"total")}
    if _IS_TOTAL.fullmatch(label):
        return bool(kinds & NUMBERS) and Kind.word not in kinds
    return bool(_NAMES_TOTAL.fullmatch(label) and kinds & NUMBERS and not kinds & TEXTS)


def is_note(header: Header, row: bytes, *, is_set_apart: bool) -> bool:
    """Returns whether a row has only a first value, and either has no further columns or stands below the table."""
    if len(header.names) == 1 or not (is_set_apart or header.dialect.separators not in row):
        return False
    _, *others = header.dialect.split(row)
    return (is_set_apart and not any(others)) or (not others and len(UNKNOWN.split(row)) != len(header.names))


def lacks_columns(header: Header, row: bytes) -> bool:
    count = len(header.dialect.split(row)) if b'"' in row else row.count(header.dialect.separators) + 1
    return any(header.names[count:])


class Survey:
    """Collects what the rows of one file show about its header, its first row and its columns.

    Args:
        file: What precedes a line number in an error.
        rows_max: The number of rows that will be sent, or None for all.
        is_strict: Whether each value must be readable and have a name.

    Attributes:
        unended_line: The number of the file's last line, if it has no line ending.
    """

    def __init__(self, file: str, rows_max: int | None, *, is_strict: bool) -> None:
        self._file, self._rows_max, self._is_strict = file, rows_max, is_strict
        self.rows = self._batch_bytes = self._first_line = self._second_line = self._last_line = 0
        self.row_bytes_max = self.unended_line = 0
        self.header: Header | None = None
        self._first: list[bytes] = []
        self._last: list[bytes] = []
        self._top: list[list[str]] = []
        self._batch: dict[int, list[bytes]] = {}
        self._columns: list[ColumnValues] = []
        """The values below the first row."""

    def offer(self, header: Header, line: int, row: bytes) -> None:
        """Takes a row that ends in this line. Raises MalformedInput."""
        if self.rows == self._rows_max:
            return
        values = header.dialect.values(line if self._is_strict else 0, row)
        if self._is_strict and (len(values) > len(header.names) or not all(header.names)):
            header.check_names(line, values)
        self.rows += 1
        self.row_bytes_max, self._last_line, self._last = max(self.row_bytes_max, len(row)), line, values
        if self.rows <= COMPARED_ROWS:
            self._top.append([value[:200].decode("utf-8", "replace") for value in values])
        if self.rows == 1:
            self.header, self._first_line, self._first = header, line, values
            self._columns = [ColumnValues() for _ in header.names]
            return
        self._second_line = self._second_line or line - row.count(b"\n")
        self._batch[line] = values
        self._batch_bytes += len(row)
        if self._batch_bytes > BATCH_BYTES:
            self._count()

    def _count(self) -> None:
        lines = list(self._batch)
        for column, values in zip(self._columns, zip_longest(*self._batch.values(), fillvalue=b""), strict=False):
            column.add(values, lines, self._file)
        self._batch, self._batch_bytes = {}, 0

    def finish(self, columns: dict[str, ColumnValues], choice: Doubtful | None, *, is_header_known: bool) -> set[int]:
        """Adds the values to `columns`, and returns the lines that are left out. Raises MalformedInput."""
        if (header := self.header) is None:
            return set()
        self._count()
        line, skips = self._first_line, False
        if self._has_names_in_first_row(header, is_header_known=is_header_known):
            skips = is_skipped(choice, line, "a row of names or units", f"--header {line} if it has the names, ")
        if not is_header_known and self._has_data_in_header(header, has_units=skips):
            raise MalformedInput(
                f"line {header.line} looks like data instead of column names: use --header {header.line} if it has the "
                "names, and otherwise add a line of names, or send the lines as they are with --format lines"
            )
        for at, (name, below) in enumerate(zip(header.names, self._columns, strict=True)):
            if name or not at:
                column = columns.setdefault(name, ColumnValues())
                column.add([] if skips else self._first[at : at + 1], [line], self._file)
                column.merge(below)
        skips_last = self._ends_with_sums() and is_skipped(choice, self._last_line, "a row of totals")
        skips_last = skips_last or (self._ends_early() and is_skipped(choice, self._last_line, CUT_OFF))
        return {one for one, is_left_out in ((line, skips), (self._last_line, skips_last)) if is_left_out}

    def _has_data_in_header(self, header: Header, *, has_units: bool) -> bool:
        names = header.names
        if any(kind_of(one) in NUMBERS or _WITHOUT_LETTERS.fullmatch(one) or _ADDRESS.fullmatch(one) for one in names):
            return True
        for name, below in zip(names, self._columns, strict=True):
            if kind_of(name) in TEXTS and below.count(NUMBERS) > below.count(TEXTS):
                return False
        return not names_in(names, self._top[has_units:])

    def _ends_early(self) -> bool:
        """Returns whether the file ends right after a separator, although all other rows have a last value."""
        if not self._is_strict or self.rows < 2 or self._last_line != self.unended_line or self._last[-1]:
            return False
        return self._columns[-1].counts[Kind.empty] == 1 and bool(self._first[-1])

    def _ends_with_sums(self) -> bool:
        if self.rows <= 2 or self.rows == self._rows_max or self._last[0] or not self._first[0]:
            return False
        kinds = {kind_of(value.decode("utf-8", "replace")) for value in self._last if value}
        return self._columns[0].counts[Kind.empty] == 1 and kinds <= NUMBERS

    def _has_names_in_first_row(self, header: Header, *, is_header_known: bool) -> bool:
        texts = [value.decode("utf-8", "replace") for value in self._first]
        kinds = list(map(kind_of, texts))
        if NUMBERS.intersection(kinds) or any(map(_WITHOUT_LETTERS.fullmatch, texts)):
            return False
        for text, kind, below in zip(texts, kinds, self._columns, strict=False):
            is_word = kind is Kind.word or (kind is Kind.code and not text.isupper())  # SW1A is a postcode, m2 a unit.
            if is_word and below.count(NUMBERS) and not below.count(TEXTS):
                return True
        if not is_header_known and len(self._top) > 1:
            first, *others = self._top
            if names_in(first, others) > max(names_in(header.names, others), len(first) // 2):
                return True
        is_set_apart = self._first_line - b"".join(self._first).count(b"\n") > header.line + 1
        return is_set_apart and self._second_line == self._first_line + 1 and not is_header_known
