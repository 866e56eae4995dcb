"""Recognizes the rows of a spreadsheet that are probably not data: units below the header, and totals.

Either kind could be data, so the rows are sent, and only reported.

Pure: this module does no I/O.
"""

import re

from magnetar.cli.input.table import Dialect

_TOTAL = rb"(?:grand |sub-? ?)?totals?|sum|summe|gesamt(?:summe)?|totale|totaal|suma|somme"
_BEGINS_WITH_TOTAL = re.compile(rb'[ ",;\t|]*(?:%s)' % _TOTAL, re.IGNORECASE)
_IS_TOTAL = re.compile(rb"(?:%s):?" % _TOTAL, re.IGNORECASE)
_NUMBER = re.compile(r"[-+(]?[$€£¥]? ?-?[0-9][0-9.,' \xa0]*(?:e[-+]?[0-9]+)? ?[%$€£¥)]?", re.IGNORECASE)
_BASE_UNIT = r"[kcmµn]?[gmls][23²³]?|[kMGT]?(?:i?B|Wh?|Hz|V|Pa)|°[CF]?|hPa|bar|min|h|t|lbs?|ft|mph|pcs|days|years"
_UNIT = re.compile(rf"(?:{_BASE_UNIT}|[%$€£¥]|USD|EUR|GBP|CHF|JPY)(?:/\w+)?|\[[^]0-9].*]|\([^)0-9].*\)|-|(?i:units?)")


class OddRows:
    """Looks at each row below the header.

    Attributes:
        _units: The line of the first row and its columns that have a unit, until the second row has been seen.
    """

    def __init__(self, dialect: Dialect) -> None:
        self._dialect = dialect
        self._rows = self._totals = self._first_total = self._units_line = 0
        self._units: tuple[int, list[int]] = 0, []

    def offer(self, line: int, row: bytes) -> None:
        if self._rows < 2:
            self._rows += 1
            self._look_for_units(line, [value.decode("utf-8", "replace") for value in self._dialect.split(row)])
        elif _BEGINS_WITH_TOTAL.match(row):
            label, *others = [value for value in self._dialect.split(row) if value] or [b""]
            numbers = [_NUMBER.fullmatch(value.decode("utf-8", "replace")) for value in others if value != b"-"]
            if _IS_TOTAL.fullmatch(label) and numbers and all(numbers):
                self._totals += 1
                self._first_total = self._first_total or line

    def _look_for_units(self, line: int, values: list[str]) -> None:
        if self._rows == 1 and all(_UNIT.fullmatch(value) for value in values if value):
            self._units = line, [column for column, value in enumerate(values) if value]
        elif any(_NUMBER.fullmatch(value) for column, value in enumerate(values) if column in self._units[1]):
            self._units_line = self._units[0]

    def notes(self) -> list[str]:
        remedy = "is read as data: remove it from the file if it is not"
        found = [f"line {self._units_line} looks like a row of units, but {remedy}"] if self._units_line else []
        if self._totals:
            more = f" ({self._totals:,} such rows in all)" if self._totals > 1 else ""
            found.append(f"line {self._first_total} looks like a row of totals, but {remedy}{more}")
        return found
