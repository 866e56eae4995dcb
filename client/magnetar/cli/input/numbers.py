"""Decides which columns of CSV files are numbers, and writes their values as JSON.

A column is decided as a whole, so that all its values have one type. It is text if it has codes, such as `01067`, `12a`
or an id of more than 15 digits, or mostly words. A column that is neither clearly numbers nor clearly text is refused,
because queries would order its numbers as text. Queries read fractions as decimals, unless a program has printed them
from floats, whose many places would overflow in products.

Pure: this module does no I/O.
"""

import enum
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from typing import NamedTuple

from magnetar.cli.input.errors import MalformedInput

NO_VALUE = frozenset({"", "-", "na", "n/a", "#n/a", "nan", "null", "none", "\\n"})
"""What programs write for a missing number, in lowercase."""


DIGITS_MAX, WHOLE_DIGITS = 38, 20
"""The precision of SQL's decimals, and the digits before the point that a column keeps for later values."""
FLOAT_DIGITS = 15
"""A float holds any number with this many digits. R and spreadsheets print no more of them."""


class Kind(enum.Enum):
    """What a value looks like. The first kind whose pattern matches applies."""

    empty = ""
    missing = f"(?i:{'|'.join(map(re.escape, sorted(NO_VALUE)))})"
    integer = r"-?(?:0|[1-9]\d{0,14})"
    point_or_thousands = r"[-+]?[1-9]\d{0,2}\.\d{3}"
    comma_or_thousands = r"[-+]?[1-9]\d{0,2},\d{3}"
    thousands_with_points = r"-?[1-9]\d{0,2}(?:\.\d{3}){2,4}"
    point = (
        r"[-+]?(?:(?:0|[1-9]\d*|[1-9]\d{0,2}(?:[,' \xa0\u202f]\d{3})+)?\.\d+(?:[eE][-+]?\d{1,3})?"
        r"|[1-9](?:[eE][-+]\d{1,3})|[1-9]\d{0,2}(?:,\d{3}){2,4})"
    )
    comma = r"[-+]?(?:0|[1-9]\d*|[1-9]\d{0,2}(?:[.' \xa0\u202f]\d{3})+),\d+(?:[eE][-+]?\d{1,3})?"
    formatted = (
        r"[-+(]?[$€£¥][ \xa0]?-?[\d.,' \xa0]*\d\)?|[-+(]?\d[\d.,' \xa0\u202f]*[%$€£¥]\)?|\([\d.,]+\)|\u2212[\d.,]+"
        r"|\d[\d.,]*-|\+\d{1,6}|-?[1-9]\d{0,2}(?:[' \xa0\u202f]\d{3})+|[-+]?(?i:inf|infinity)"
    )
    code = r"(?s:.*\d.*)"
    word = r"(?s:.*)"


_KINDS = re.compile("|".join(f"(?P<{kind.name}>{kind.value})" for kind in Kind), re.ASCII)
_AMBIGUOUS = {Kind.point_or_thousands, Kind.comma_or_thousands}
_WRITTEN_WITH = {".": {Kind.point, *_AMBIGUOUS}, ",": {Kind.comma, Kind.thousands_with_points, *_AMBIGUOUS}}
"""The numbers other than plain integers that can be read with each decimal mark."""
_NOT_PLAIN = {Kind.formatted, *_WRITTEN_WITH["."], *_WRITTEN_WITH[","]}
NUMBERS = {Kind.integer, *_NOT_PLAIN}
TEXTS = {Kind.code, Kind.word}


def kind_of(value: str) -> Kind:
    found = _KINDS.fullmatch(value.strip(" "))
    assert found is not None
    assert found.lastgroup is not None
    return Kind[found.lastgroup]


class Example(NamedTuple):
    """A value, and its place, such as `line 3`."""

    place: str
    value: str


class Digits(NamedTuple):
    """What a type needs to hold some numbers.

    Attributes:
        has_float: Whether a number has the many places with which programs print an inexact float.
        exceeds_float: Whether a number is not the text of any float.
    """

    whole: int = 0
    places: int = 0
    has_float: bool = False
    exceeds_float: bool = False

    @classmethod
    def of(cls, number: str) -> Digits:
        exact, nearest = Decimal(number), float(number)
        count = len(exact.as_tuple().digits)
        places = count - exact.adjusted() - 1
        is_float = exact in (Decimal(repr(nearest)), Decimal(f"{nearest:.{count - 1}e}"))
        return cls(max(count - places, 0), max(places, 0), count >= FLOAT_DIGITS and places > 9, not is_float)

    def merged(self, other: Digits) -> Digits:
        whole, places = max(self.whole, other.whole), max(self.places, other.places)
        return Digits(whole, places, self.has_float or other.has_float, self.exceeds_float or other.exceeds_float)


class ColumnValues:
    """The number of a column's values of each kind, the first of them, and their digits with each decimal mark."""

    def __init__(self) -> None:
        self.counts = Counter[Kind]()
        self.examples: dict[Kind, Example] = {}
        self.digits = dict.fromkeys(_WRITTEN_WITH, Digits())

    def add(self, values: Sequence[bytes], lines: Sequence[int], file: str) -> None:
        for value, count in Counter(values).items():
            kind = kind_of(text := value.decode("utf-8", "replace"))
            self.counts[kind] += count
            if kind not in self.examples:
                self.examples[kind] = Example(f"{file}line {lines[values.index(value)]}", text)
            for mark, kinds in _WRITTEN_WITH.items():
                if kind in kinds or (kind is Kind.integer and len(text) > self.digits[mark].whole):
                    self.digits[mark] = self.digits[mark].merged(Digits.of(_without_marks(text, mark)))

    def merge(self, later: ColumnValues) -> None:
        self.counts += later.counts
        self.digits = {mark: one.merged(later.digits[mark]) for mark, one in self.digits.items()}
        self.examples |= {kind: one for kind, one in later.examples.items() if kind not in self.examples}

    def count(self, kinds: Iterable[Kind]) -> int:
        return sum(self.counts[kind] for kind in kinds)

    def first(self, kinds: set[Kind]) -> Example | None:
        return next((one for kind, one in self.examples.items() if kind in kinds), None)


def decimal_marks(
    columns: Mapping[str, ColumnValues], known: Mapping[str, bool], separators: set[bytes], mark: str | None
) -> dict[str, str]:
    """Returns the decimal mark of each column of numbers. Raises MalformedInput.

    Args:
        known: Whether a column is numbers, if an option or the topic decides that.
        separators: The column separators of the files.
        mark: The decimal mark that an option names.
    """
    numbers = {name: one for name, one in columns.items() if _is_numbers(name, one, known.get(name))}
    # Between commas, "1,5" is as likely to be a list as a number.
    proofs = {".": Kind.point} | ({} if separators == {b","} else {",": Kind.comma})
    in_files = [one for one, kind in proofs.items() if any(column.counts[kind] for column in numbers.values())]
    found = {}
    for name, column in numbers.items():
        marks = [mark] if mark else [one for one, kind in proofs.items() if column.counts[kind]]
        if not marks and len(in_files) == 1 and not column.first(_NOT_PLAIN - _WRITTEN_WITH[in_files[0]]):
            marks = in_files
        readable = _WRITTEN_WITH[marks[0]] if marks else set() if b";" in separators else {Kind.point_or_thousands}
        if odd := column.first(_NOT_PLAIN - readable):
            if marks or kind_of(odd.value) is Kind.formatted:
                raise not_a_number(name, odd)
            raise MalformedInput(
                f"{odd.place}: {odd.value!r} in column {name!r} can be read in several ways: name the decimal mark "
                f"with --decimal . or --decimal , or send the column as text with --text {name!r}"
            )
        found[name] = marks[0] if marks else "."
    return found


def _is_numbers(name: str, column: ColumnValues, known: bool | None) -> bool:
    numbers, odd = column.count(NUMBERS), column.first(TEXTS)
    if known is False or odd is None:
        return known if known is not None else bool(numbers or not column.counts[Kind.missing])
    if known:
        raise not_a_number(name, odd, ", unlike the topic's values")
    if numbers < column.count(TEXTS) or (column.counts[Kind.code] and not column.count(_NOT_PLAIN - {Kind.formatted})):
        return False
    raise not_a_number(name, odd, ", unlike most values")


def sql_type(name: str, column: ColumnValues, mark: str, former: str | None) -> str | None:
    """Returns the type that holds a column's numbers and those of the topic's earlier files. Raises MalformedInput.

    Integers need no type. `former` is the type that the topic has for the column.
    """
    digits = column.digits[mark]
    if not digits.places and digits.whole <= FLOAT_DIGITS:
        return former
    if earlier := re.fullmatch(r"DECIMAL\((\d+),(\d+)\)", former or ""):
        digits = digits.merged(Digits(places=int(earlier[2])))
    needed = digits.whole + digits.places
    is_float = former == "DOUBLE" or (digits.has_float and not earlier) or needed > DIGITS_MAX
    if is_float and not digits.exceeds_float:
        return "DOUBLE"
    if needed > DIGITS_MAX:
        raise MalformedInput(
            f"the numbers in column {name!r} need more than {DIGITS_MAX} digits, so queries would round them: round "
            f"them first, or send the column as text with --text {name!r}"
        )
    whole = max(WHOLE_DIGITS, digits.whole, int(earlier[1]) - int(earlier[2]) if earlier else 0)
    return f"DECIMAL({min(DIGITS_MAX, whole + digits.places)},{digits.places})"


def not_a_number(name: str, odd: Example, contrast: str = "") -> MalformedInput:
    return MalformedInput(
        f"{odd.place}: {odd.value[:60]!r} in column {name!r} is not a plain number{contrast}: correct it, or send the "
        f"column as text with --text {name!r}"
    )


@lru_cache(1 << 14)
def json_number(value: str, mark: str) -> str | None:
    """Returns a value as a JSON number with the same digits, or as null. Returns None if it is neither."""
    kind = kind_of(value)
    if kind in (Kind.empty, Kind.missing):
        return "null"
    if kind is not Kind.integer and kind not in _WRITTEN_WITH[mark]:
        return None
    return _without_marks(value, mark)


def _without_marks(value: str, mark: str) -> str:
    digits = re.sub(rf"[^-+eE0-9{mark}]", "", value).replace(",", ".").removeprefix("+")
    return re.sub(r"^(-?)\.", r"\g<1>0.", digits)
