"""Splits text into rows, turns the rows into messages, and finds the key of each message.

- lines: A row is the text between two line endings, and may be empty.
- csv: A row may span lines inside a quoted field. Rows without a value are skipped, as are the header found by
  `table.py` and everything above it. A later row that repeats the header is skipped too, and a header with other
  columns is refused (`later_headers.py`).
- jsonl: A row is a line with a JSON value. Blank lines are skipped.

A byte order mark at the start of a row is removed, because concatenated files have marks in the middle. A line ends
with LF or CRLF. The output does not depend on how the input was split into chunks.

Pure: this module does no I/O.
"""

import codecs
import enum
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from decimal import Decimal

from magnetar.cli.input.doubts import CUT_OFF, Doubtful, Survey, is_note, is_skipped, is_total, lacks_columns
from magnetar.cli.input.errors import MalformedInput
from magnetar.cli.input.later_headers import LaterHeaders
from magnetar.cli.input.table import FENCE, IS_FENCE, UNKNOWN, Header, HeaderSearch

ROW_BYTES_MAX = 16 << 20
"""The maximum row size. A longer row indicates an unclosed quote or a file without line endings."""

BLANK = b" \t\x1a"
"""A row that contains only these bytes and separators has no value. DOS programs end files with Ctrl-Z."""
BLANK_JSON = b" \t\r\n\v\f\x1a"
ONE_OBJECT_A_LINE = "`jq -c '.[]' FILE` prints the objects of an array, one per line"
ESCAPED = 'a quote after a backslash ends a field in CSV: a quote inside it has to be doubled, as in "5"" pipe"'

Group = tuple[list[bytes], list[bytes | None] | None]
"""Payloads and, if a key column was named, their keys."""


class Format(enum.StrEnum):
    lines = "lines"
    csv = "csv"
    jsonl = "jsonl"


class SentAs(enum.StrEnum):
    """The form in which a CSV row is sent."""

    text = "text"
    json = "json"


@dataclass(frozen=True, slots=True)
class Reading:
    """How to read an input. Fields that are None are detected from the input.

    Attributes:
        is_named_compressed: Whether the name of the file says that it is compressed. Other lines are sent byte for
            byte.
        decimal_mark: The decimal mark that an option names.
        are_numbers: Whether a CSV column is numbers, if an option or the topic decides that.
        marks: The decimal mark of each column that is sent as numbers, as the first pass has found it.
        skipped_lines: The lines of the rows that the first pass has found to be no data.
    """

    format: Format = Format.lines
    key_column: str | None = None
    sent_as: SentAs = SentAs.text
    encoding: str | None = None
    separator: bytes | None = None
    header_line: int | None = None
    doubtful: Doubtful | None = None
    decimal_mark: str | None = None
    message_bytes_max: int = ROW_BYTES_MAX
    is_named_compressed: bool = False
    are_numbers: Mapping[str, bool] = field(default_factory=dict)
    marks: Mapping[str, str] = field(default_factory=dict)
    skipped_lines: Collection[int] = ()


class Rows:
    """Splits text into messages incrementally. `feed(b"")` signals the end of the input.

    Args:
        survey: Receives the rows of a CSV file, which are then not converted.

    Attributes:
        header: The header of a CSV file, once it has been found.
        later_headers: The check for the headers of concatenated files, once the first header has been found.
        skipped: The number of doubtful rows that were left out.
        objects_in_first: The number of objects in the first JSON value, if that is an array of objects.
        failure: The reason why nothing can be read after the rows that were returned last.
        line: The number of the last complete line.
        any_key: Whether any message had a key.
        has_added_line_feeds: Whether a line feed was added after each carriage return of the input.
        _has_mark: Whether the current CSV row began with a byte order mark.
        _any_row: Whether a row after the header, or a JSON value, has been seen.
        _table_end: The last line of the last CSV row that was no note.
        _rest: The current incomplete line.
        _pending: The lines of an incomplete CSV row. `_pending_bytes` is their total size.
    """

    def __init__(self, reading: Reading, survey: Survey | None = None) -> None:
        self.header: Header | None = None
        self.later_headers: LaterHeaders | None = None
        self.skipped = 0
        self.objects_in_first = 0
        self.failure: MalformedInput | None = None
        self.line = 0
        self.any_key = False
        self.has_added_line_feeds = False
        self._blank = BLANK + UNKNOWN.separators
        self._has_mark = False
        self._reading, self._survey = reading, survey
        self._format = reading.format
        self._key_column = reading.key_column
        self._sent_as = reading.sent_as
        self._search = HeaderSearch(reading.key_column, reading.separator, reading.header_line)
        self._message_bytes_max = reading.message_bytes_max
        self._any_row = False
        self._table_end = 0
        self._rest = bytearray()
        self._pending: list[bytes] = []
        self._pending_bytes = 0

    def feed(self, data: bytes) -> Group:
        """Returns the messages that are now complete. If parsing stopped early, `failure` holds the reason."""
        payloads: list[bytes] = []
        keys: list[bytes | None] = []
        try:
            for number, payload, key in self._messages(data):
                if len(payload) + len(key or b"") > self._message_bytes_max:
                    raise self._too_large(number, len(payload) + len(key or b""))
                payloads.append(payload)
                keys.append(key)
        except MalformedInput as failure:
            self.failure = failure
        if self._key_column is None:
            return payloads, None
        self.any_key = self.any_key or any(keys)
        return payloads, keys

    def _messages(self, data: bytes) -> Iterator[tuple[int, bytes, bytes | None]]:
        lines = self._whole_lines(data)
        if self._format is Format.lines:
            for line in lines:
                self.line += 1
                yield self.line, line.removesuffix(b"\r"), None
        elif self._format is Format.jsonl:
            for number, row in self._json_rows(lines):
                yield number, row, self._json_key(number, row)
        else:
            for number, row in self._csv_rows(lines):
                if self.header is None or self.later_headers is None:
                    self._look_for_header(number, row)
                elif not self.later_headers.skips(number, row, has_mark=self._has_mark):
                    if self._is_left_out(self.header, number, row):
                        self.skipped += 1
                        continue
                    key = None if self._key_column is None else self.header.key_of(number, row)
                    if self._survey is not None:
                        self._survey.offer(self.header, number, row)
                    elif self._sent_as is SentAs.json:
                        yield number, self.header.as_json(number, row, self._reading.marks), key
                        continue
                    yield number, row, key
        if not data:
            self._end()
        self._check_size(self._pending_bytes + len(self._rest))

    def _is_left_out(self, header: Header, number: int, row: bytes) -> bool:
        """Returns whether a row is doubtful, and the user has chosen to skip such rows. Raises MalformedInput."""
        if not self._any_row:
            self._any_row = True
            self._search.check_first_row(header, number, row)
            self._table_end = number
            return number in self._reading.skipped_lines or self._is_cut_off(header, number, row)
        is_set_apart = number > self._table_end + 1 and number - row.count(b"\n") > self._table_end + 1
        if self._sent_as is SentAs.json and is_note(header, row, is_set_apart=is_set_apart):
            return is_skipped(self._reading.doubtful, number, "a note")
        self._table_end = number
        if is_total(header.dialect, row):
            return is_skipped(self._reading.doubtful, number, "a row of totals")
        return number in self._reading.skipped_lines or self._is_cut_off(header, number, row)

    def _is_cut_off(self, header: Header, number: int, row: bytes) -> bool:
        """Like `_is_left_out`, for a row whose object would get empty values that the file does not have."""
        is_short = self._sent_as is SentAs.json and lacks_columns(header, row)
        return is_short and is_skipped(self._reading.doubtful, number, f"{CUT_OFF}, because it lacks columns")

    def _end(self) -> None:
        if self._pending:
            raise MalformedInput(f"line {self.line}: the input ends inside a quoted field")
        if self.header is None and self._search.has_rows:
            raise self._search.missing()
        if self.header is None and self._search.first_title is not None:
            line = self._search.first_title
            raise MalformedInput(
                f"no header was found, because no line has two values: if line {line} names the only column, use "
                f"--header {line}"
            )

    def _whole_lines(self, data: bytes) -> list[bytes]:
        end = data.rfind(b"\n") + 1 if data else 0
        if end:
            self._rest += data[: end - 1]
            lines = bytes(self._rest).split(b"\n")
            self._rest = bytearray(data[end:])
        elif not data and self._rest:
            lines = [bytes(self._rest)]
            self._rest.clear()
            if self._survey is not None:
                self._survey.unended_line = self.line + 1
        else:
            lines = []
            self._rest += data
        return lines

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > (limit := max(ROW_BYTES_MAX, self._message_bytes_max)):
            raise MalformedInput(f"line {self.line + 1}: the row is longer than the limit of {limit:,} bytes")

    def _too_large(self, number: int, size_bytes: int) -> MalformedInput:
        return MalformedInput(
            f"line {number}: the message has {size_bytes:,} bytes, but the limit is {self._message_bytes_max:,}"
        )

    def _csv_rows(self, lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
        """Yields each CSV row with the number of its last line."""
        for line in lines:
            self.line += 1
            if not self._pending:
                self._has_mark = line.startswith(codecs.BOM_UTF8)
                line = line.removeprefix(codecs.BOM_UTF8)
            if not self._pending and b'"' not in line:
                row = line
            else:
                dialect = UNKNOWN if self.header is None else self.header.dialect
                quoted = dialect.ends_inside_quotes(line, inside=bool(self._pending))
                self._pending.append(line)
                self._pending_bytes += len(line) + 1
                self._check_size(self._pending_bytes)
                if quoted:
                    continue
                row = b"\n".join(self._pending)
                if self.has_added_line_feeds:
                    row = row.replace(b"\r\n", b"\r")
                # A single line that is sent unchanged does not need to be parsed into values.
                is_read = len(self._pending) > 1 or self._key_column is not None or self._sent_as is SentAs.json
                if is_read and dialect.ends_at_backslash(row.removesuffix(b"\r")):
                    raise MalformedInput(f"line {self.line}: {ESCAPED}")
                self._pending.clear()
                self._pending_bytes = 0
            row = row.removesuffix(b"\r")
            if row.strip(self._blank):
                yield self.line, row

    def _look_for_header(self, number: int, row: bytes) -> None:
        self.header = self._search.offer(number, row)
        if self.header is None:
            return
        self._blank = BLANK + self.header.dialect.separators
        uses_names = self._key_column is not None or self._sent_as is SentAs.json
        self.later_headers = LaterHeaders(
            self.header, row, self._reading.doubtful, is_line_given=self._search.line is not None, uses_names=uses_names
        )
        if self._sent_as is SentAs.json:
            names = [name for name in self.header.names if name]
            twice = next((name for name in names if names.count(name) > 1), None)
            if twice is not None:
                raise MalformedInput(
                    f"line {number}: two columns have the name {twice!r}; --as json needs unique names"
                )

    def _json_rows(self, lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
        for line in lines:
            self.line += 1
            row = line.removeprefix(codecs.BOM_UTF8).removesuffix(b"\r")
            if row.strip(BLANK_JSON):
                yield self.line, row

    def _json_key(self, number: int, row: bytes) -> bytes | None:
        try:
            value = json.loads(row)
        except (ValueError, RecursionError) as error:
            raise MalformedInput(f"line {number} {_why_no_json(row, error)}") from None
        objects = len(value) if isinstance(value, list) and value and isinstance(value[0], dict) else 0
        if not self._any_row:
            self._any_row = True
            self.objects_in_first = objects
        if self._key_column is None:
            return None
        if not isinstance(value, dict):
            remedy = f"; {ONE_OBJECT_A_LINE}" if objects else ""
            raise MalformedInput(f"line {number} is not a JSON object: it has no field {self._key_column!r}{remedy}")
        key = value.get(self._key_column)
        if key is None or key == "":
            return None
        text = key if isinstance(key, str) else json.dumps(key, ensure_ascii=False, separators=(",", ":"))
        try:
            if isinstance(key, float | list | dict) and _is_rounded(text, row, self._key_column):
                if not isinstance(key, float):
                    raise MalformedInput(f"line {number}: a number in the key would be rounded: write it as a string")
                text = json.loads(row, parse_float=str, parse_constant=str)[self._key_column]
            return text.encode()
        except UnicodeEncodeError:
            raise MalformedInput(f"line {number}: the key is not valid Unicode: {text!r}") from None


def _is_rounded(key: str, row: bytes, column: str) -> bool:
    """Returns whether the JSON text of a key has other numbers than its field in the row."""
    try:
        sent, written = (json.loads(text, parse_float=Decimal, parse_constant=str) for text in (key.encode(), row))
    except ArithmeticError:  # An exponent is too large even for a Decimal.
        return True
    return bool(sent != written[column])


def _why_no_json(row: bytes, error: Exception) -> str:
    if row.startswith(FENCE):
        return IS_FENCE
    if isinstance(error, RecursionError):
        return "has too many levels of nested arrays or objects: flatten the value, or send it with --format lines"
    if not isinstance(error, json.JSONDecodeError):
        return f"is not JSON: {error}"
    cause = f"is not JSON: {error.msg} at character {error.colno}"
    if error.pos < len(error.doc.rstrip()):
        return cause
    remedy = ONE_OBJECT_A_LINE if row.lstrip().startswith(b"[") else "`jq -c . FILE` prints such lines"
    return f"{cause}; each line has to be a whole JSON value: {remedy}"
