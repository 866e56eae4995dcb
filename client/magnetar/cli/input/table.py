"""Finds the header of a CSV file, its column separator, and its key column.

Titles and export details may precede the header. If the user named a key column, the header is the row that contains
that name. Otherwise the header is the first row that is not a title. Three kinds of rows count as titles: a row with a
separator but only one value, a comment with one value, and Excel's `sep=;` line.

Pure: this module does no I/O.
"""

import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from json.encoder import encode_basestring

from magnetar.cli.input.errors import MalformedInput, NoSuchColumn
from magnetar.cli.input.numbers import Example, json_number, not_a_number

SEPARATORS = (b",", b";", b"\t", b"|")
HEADER_SEARCH_ROWS = 10
"""The number of rows searched for the name of the key column."""
NAMES_SHOWN_MAX = 20
NAMES_SHOWN_CHARACTERS_MAX = 200
FENCE = b"```"
NOT_DOUBLED = 'a quote inside a quoted field has to be doubled, as in "5"" pipe"'
IS_FENCE = "is the fence of a code block: remove it, and the one at the end"
_QUOTED = re.compile(rb'"[^"]*"')
_SEPARATED = re.compile(rb",|[;\t|](?! )")
"""Matches a column separator.

A semicolon, tab or bar that is followed by a space does not count, because that is common in prose but rare between
columns.
"""
_NUMBER = re.compile(r"-?[0-9]+(?:[.,][0-9]+)?(?:e[-+][0-9]+)?")
_SEPARATOR_LINE = re.compile(rb'"?sep=(.)"?', re.IGNORECASE)


class Dialect:
    """How fields are separated and quoted.

    A field is quoted if its first non-space byte is a quote, and the quoted part extends to a quote that is not
    doubled. An unquoted field may contain anything except a separator. The patterns can match a quoted field in only
    one way, so they do not retry alternatives.
    """

    def __init__(self, separators: bytes) -> None:
        self.separators = separators
        other = b"[^" + re.escape(separators) + b"]*"
        closing = rb'[^"]*(?:""[^"]*)*"(?!")'
        one = rb'(?: *"' + closing + other + rb'|(?! *")' + other + rb")"
        separator = b"[" + re.escape(separators) + b"]"
        self._field = re.compile(one)
        self._whole = re.compile(one + b"(?:" + separator + one + b")*")
        self._quoted = re.compile(rb' *"([^"]*(?:""[^"]*)*)"(?!")')
        self._rest_of_quoted = re.compile(closing + other + b"(?:" + separator + b"|$)")

    def ends_inside_quotes(self, line: bytes, *, inside: bool) -> bool:
        """Returns whether a quoted field is open at the end of the line.

        `inside` says whether a quoted field was open at the start of the line.
        """
        start = 0
        if inside:
            closing = self._rest_of_quoted.match(line)
            if closing is None:
                return True
            if closing[0][-1:] not in self.separators:
                return False
            start = closing.end()
        return self._whole.fullmatch(line, start) is None

    def split(self, row: bytes) -> list[bytes]:
        """Returns the values of a complete row, without their quotes or surrounding spaces."""
        if b'"' not in row:
            if len(self.separators) > 1:
                return [value.strip(b" ") for value in re.split(b"[" + re.escape(self.separators) + b"]", row)]
            return [value.strip(b" ") for value in row.split(self.separators)]
        return [self._value(text) for text in self._fields(row)]

    def values(self, line: int, row: bytes) -> list[bytes]:
        """Like `split`, but raises MalformedInput if a quote ends a value too early."""
        return [self._value(text, line) for text in self._fields(row)] if b'"' in row else self.split(row)

    def ends_at_backslash(self, row: bytes) -> bool:
        """Returns whether a quoted field ends too early or too late because its quotes are escaped with a backslash."""
        for text in self._fields(row) if b'\\"' in row else ():
            quoted = self._quoted.match(text)
            if quoted is not None and b'\\"' in text and text[quoted.end() :].strip(b" "):
                return True
        return False

    def _fields(self, row: bytes) -> Iterator[bytes]:
        """Yields the raw fields. If a quote is never closed, the rest of the row is yielded as the last field."""
        position = 0
        while position <= len(row):
            match = self._field.match(row, position)
            if match is None:
                yield row[position:]
                return
            yield match[0]
            position = match.end() + 1

    def _value(self, text: bytes, line: int = 0) -> bytes:
        quoted = self._quoted.match(text)
        if quoted is None:
            return text.strip(b" ")
        rest = text[quoted.end() :].rstrip(b" ")
        if line and b'"' in rest:
            raise MalformedInput(f"line {line}: {NOT_DOUBLED}")
        return quoted[1].replace(b'""', b'"') + rest


UNKNOWN = Dialect(b"".join(SEPARATORS))
"""The dialect used to find the ends of rows while the separator is unknown."""


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a CSV file."""

    line: int
    dialect: Dialect
    names: Sequence[str]
    key_index: int | None = None

    def __str__(self) -> str:
        return f"the header is in line {self.line}: {_shown(self.names)}"

    def key_of(self, line: int, row: bytes) -> bytes | None:
        assert self.key_index is not None
        # For a row without quotes, cleaning up only the key is cheaper than cleaning up all values.
        plain = b'"' not in row
        values = row.split(self.dialect.separators) if plain else self.dialect.values(line, row)
        if self.key_index >= len(values):
            name = self.names[self.key_index]
            raise MalformedInput(
                f"line {line}: the row has only {len(values)} columns, so the key column {name!r} is missing"
            )
        key = values[self.key_index]
        return (key.strip(b" ") if plain else key) or None

    def as_json(self, line: int, row: bytes, marks: Mapping[str, str]) -> bytes:
        """Returns the row as a JSON object keyed by column name. `marks` has the decimal marks of the numbers."""
        values = [value.decode() for value in self.dialect.values(line, row)]
        if len(values) > len(self.names) or not all(self.names):
            self.check_names(line, values)
        fields = []
        for name, value in zip(self.names, values + [""] * (len(self.names) - len(values)), strict=False):
            if name or value:
                text = json_number(value, marks[name]) if name in marks else encode_basestring(value)
                if text is None:
                    raise not_a_number(name, Example(f"line {line}", value))
                fields.append(f"{encode_basestring(name)}:{text}")
        return f"{{{','.join(fields)}}}".encode()

    def check_names(self, line: int, values: Sequence[bytes] | Sequence[str]) -> None:
        """Raises MalformedInput if a value has no name.

        The first column needs no name, because it may be a data frame's index.
        """
        unnamed = [number for number, value in enumerate(values, 1) if value and not self._has_name(number)]
        if unnamed and unnamed != [1]:
            raise MalformedInput(
                f"line {line}: column {unnamed[-1]} has a value but no name in header line {self.line}; "
                "use --header N to select the line with the names"
            )

    def _has_name(self, number: int) -> bool:
        return number <= len(self.names) and bool(self.names[number - 1])


@dataclass(slots=True)
class HeaderSearch:
    """Searches for the header among rows that are offered one at a time.

    Attributes:
        separator: The column separator, or None to detect it.
        line: The line on which the header begins, or None to detect it.
        first_title: The first line that was skipped as a title.
        _title: The last row that was skipped as a title, with its line.
        _may_be: The first line that contains the key column's name, but was rejected as the header because an earlier
            line has at least as many columns. The error message suggests this line for `--header`.
    """

    key_column: str | None
    separator: bytes | None = None
    line: int | None = None
    first_title: int | None = None
    _seen: list[tuple[int, bytes]] = field(default_factory=list)
    _title: tuple[int, bytes] | None = None
    _may_be: int | None = None

    def offer(self, line: int, row: bytes) -> Header | None:
        """Returns the header if this row is the header.

        Raises MalformedInput, or NoSuchColumn after HEADER_SEARCH_ROWS rows.
        """
        if row.startswith(FENCE):
            raise MalformedInput(f"line {line} {IS_FENCE}")
        named = _SEPARATOR_LINE.fullmatch(row)
        if named is not None:
            self.separator = self.separator or named[1]
            return None
        if self.line is not None:
            if line < self.line:
                return None
            if self.key_column is None:
                return self._header(line, row, _separator_of(row))
        elif self.key_column is None:
            if not self._is_title(row):
                return self._checked(self._header(line, row, _separator_of(row)))
            self._title = line, row
            self.first_title = self.first_title or line
            return None
        self._seen.append((line, row))
        found = self._with_key(line, row)
        if found is None and (self.line is not None or len(self._seen) >= HEADER_SEARCH_ROWS):
            raise self.missing()
        return found

    def _checked(self, header: Header) -> Header:
        """Raises MalformedInput if the last title may be a data frame's header, which does not name the index."""
        if self._title is not None and any(map(_NUMBER.fullmatch, header.names)):
            line, row = self._title
            names = header.dialect.split(row)
            if len(names) == len(header.names) and names[-1] and not names[0]:
                raise MalformedInput(
                    f"line {line} names only its last column, and line {header.line} looks like data: use --header "
                    f"{line} or --header {header.line} to select the line with the names"
                )
        return header

    def check_first_row(self, header: Header, line: int, row: bytes) -> None:
        """Raises MalformedInput if the first row has more columns than the header, which may then be a title."""
        if self.line is not None or self.key_column is not None:
            return
        if len(header.names) > 1:
            header.check_names(line, header.dialect.split(row))
        else:
            separator = re.escape(self.separator) if self.separator else _SEPARATED
            if re.search(separator, _QUOTED.sub(b"", row)):
                raise MalformedInput(
                    f"line {line} has several columns, but line {header.line} has one: use --header {line} if the "
                    f"names are in line {line}, or --header {header.line} if there is one column"
                )

    def missing(self) -> MalformedInput:
        """Returns the error that explains why none of the offered rows is the header."""
        rows = [(line, row) for line, row in self._seen if not self._is_title(row)] or self._seen
        names = _names(Dialect(self.separator or _separator_of(rows[0][1])).split(rows[0][1]))
        remedy = f"; if the names are in line {self._may_be}: --header {self._may_be}" if self._may_be else ""
        return NoSuchColumn(f"there is no column {self.key_column!r}; the header has {_shown(names)}{remedy}")

    @property
    def has_rows(self) -> bool:
        return bool(self._seen)

    def _is_title(self, row: bytes) -> bool:
        values = Dialect(self.separator or _separator_of(row)).split(row)
        given = [value for value in values if value]
        return len(given) <= 1 and (len(values) > 1 or row.startswith(b"#"))

    def _header(self, line: int, row: bytes, separator: bytes) -> Header:
        dialect = Dialect(self.separator or separator)
        names = _names(dialect.split(row))
        return Header(line, dialect, names)

    def _with_key(self, line: int, row: bytes) -> Header | None:
        """Returns the header if the row contains the key column's name and has more names than any row above it."""
        assert self.key_column is not None
        # Try a comma first, even if the row has none, because the whole row may be the name.
        present = [b",", *(separator for separator in SEPARATORS[1:] if separator in row)]
        for separator in [self.separator] if self.separator else present:
            header = self._header(line, row, separator)
            above = [sum(map(bool, header.dialect.split(title))) for _, title in self._seen[:-1]]
            place = _place(self.key_column, header.names)
            if place is None:
                continue
            if self.line is not None or sum(map(bool, header.names)) > max(above, default=0):
                return replace(header, key_index=place)
            self._may_be = self._may_be or line
        return None


def _separator_of(row: bytes) -> bytes:
    """Returns the separator that occurs most often outside quotes, or a comma if there is none."""
    plain = _QUOTED.sub(b"", row)
    # In a tie, the comma in `name;price, net` is part of a name.
    is_prose = b", " in plain and re.search(rb",(?! )|[;\t] ", plain) is None
    return max((b";", b"\t", b",", b"|") if is_prose else SEPARATORS, key=plain.count)


def _names(values: Sequence[bytes]) -> list[str]:
    return [" ".join(value.decode("utf-8", "replace").split()) for value in values]


def _shown(names: Sequence[str]) -> str:
    """Formats the names on one line, truncating them if necessary."""
    text = ", ".join(filter(None, names[:NAMES_SHOWN_MAX]))
    whole = len(names) <= NAMES_SHOWN_MAX and len(text) <= NAMES_SHOWN_CHARACTERS_MAX
    return text if whole else text[:NAMES_SHOWN_CHARACTERS_MAX] + ", ..."


def _place(wanted: str, names: Sequence[str]) -> int | None:
    """Returns the index of the column with this name.

    Falls back to the only column whose name differs just in case, whitespace or Unicode normalization.
    """
    if wanted in names:
        return names.index(wanted)
    alike = [place for place, name in enumerate(names) if _folded(name) == _folded(wanted)]
    return alike[0] if len(alike) == 1 else None


def _folded(name: str) -> str:
    return unicodedata.normalize("NFC", " ".join(name.split())).casefold()
