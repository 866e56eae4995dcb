"""Recognizes the headers of the second and later files in concatenated CSV files.

Data can resemble a header: a value may be the name of its only column, and data frames name their columns 0, 1, 2. A
row therefore counts as a header only if it follows a byte order mark or has two of the exact names that are not
numbers. Even such a row may be data, as in a survey whose answers are the names of their columns, so `--header` sends
it. The user decides about other resemblances.

Pure: this module does no I/O.
"""

from magnetar.cli.input.doubts import Doubtful, is_skipped
from magnetar.cli.input.errors import MalformedInput
from magnetar.cli.input.table import UNKNOWN, Header

JOINED = "ends with the header, as if a file lacked its last line ending"


class LaterHeaders:
    """Compares rows with the first header, whose text is `row`.

    Attributes:
        repeated: The number of rows that repeat the header.
        _uses_names: Whether values are looked up by column, so that a missed header would spoil the rows below it.
    """

    def __init__(
        self, header: Header, row: bytes, choice: Doubtful | None, *, is_line_given: bool, uses_names: bool
    ) -> None:
        self.repeated = 0
        self._choice = choice
        self._header = header
        self._row = row
        self._is_line_given = is_line_given
        self._uses_names = uses_names
        self._columns = header.dialect.split(row.lower())
        self._names = frozenset(self._columns) - {b""}
        self._words = frozenset(name for name in header.dialect.split(row) if name.strip(b"0123456789.-"))
        self._longest = max(self._columns, key=len).partition(b'"')[0]

    def skips(self, line: int, row: bytes, *, has_mark: bool) -> bool:
        """Returns whether the row repeats the header. Raises MalformedInput for a header that cannot be skipped.

        `has_mark` says whether a byte order mark preceded the row, which shows that a file begins there.
        """
        header, lower = self._header, row.lower()
        if self._longest not in lower and lower.partition(header.dialect.separators)[0].strip(b' "') not in self._names:
            return False
        values = header.dialect.split(lower)
        problem = "" if values == self._columns else self._problem(row, values)
        if values != self._columns and not problem:
            return False
        has_words = len(self._words if problem == JOINED else self._words.intersection(self._values(row))) > 1
        if not problem:
            repeats_key = header.key_index is not None and len(values) > 1 and row == self._row
            if has_mark or repeats_key or (has_words and not self._is_line_given):
                self.repeated += 1
                return True
        elif has_words and (has_mark or not self._can_be_data(values)):
            remedy = "" if has_mark else f", or use --header {header.line} if the line is data"
            raise MalformedInput(f"line {line} {problem}: send each file separately{remedy}")
        if self._is_line_given and self._choice is None:
            return False
        return is_skipped(self._choice, line, "the header of another file")

    def _can_be_data(self, values: list[bytes]) -> bool:
        """Returns whether to send a row that consists of column names in other places."""
        if self._is_line_given:
            return True
        has_gaps = values.count(b"") > self._columns.count(b"")
        return len(values) <= len(self._columns) and (has_gaps or not self._uses_names)

    def _values(self, row: bytes) -> list[bytes]:
        """Splits a row, which may come from a file with another separator."""
        values = self._header.dialect.split(row)
        return values if len(values) > 1 else UNKNOWN.split(row)

    def _problem(self, row: bytes, values: list[bytes]) -> str:
        """Returns why a row that differs from the header does not seem to be data either, or ""."""
        if len(values) == 2 * len(self._columns) - 1 > 1 and row.endswith(self._row):
            return JOINED
        given = [value for value in self._values(row.lower()) if value]
        shared = len(self._names.intersection(given))
        if shared > 1 and (shared == len(given) or (shared == len(self._names) and len(values) > len(self._columns))):
            return f"looks like a header with other columns than line {self._header.line}"
        return ""
