"""Converts the result of an ad hoc query to text, Parquet or Arrow, without changing any value."""

import re
from collections.abc import Iterator, Sequence
from typing import Any

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.json_values import from_json, json_text
from magnetar.pipelines._model.value_types import is_number, quoted
from magnetar.pipelines._sql.query_results import rows_of, target_type

PAGE_ROWS = 2048

_NUMBER = re.compile(r"-?[.,]?\d+([.,]\d+)*([eE][-+]?\d+)?%?")

_FORMULA = re.compile(r"""(?:^|(?<=[;\t\r\n]))(?=[ "]*[-=+@\uff0b\uff0d\uff1d\uff20])|^(?=[\t\r\n])""")
"""The places where a formula may begin. A spreadsheet that expects another separator also ignores the quotes."""

Row = dict[str, Any]


def pages_of(result: duckdb.DuckDBPyRelation, *, parses_json: bool) -> Iterator[list[Row]]:
    """Yields the rows as Python values. Raises InvalidArgument for a value that Python cannot hold.

    Args:
        parses_json: If false, a JSON column stays text, in which the string "1" differs from the number 1.
    """
    types = _checked_types(result)
    types |= {name: "VARCHAR" for name, type in types.items() if type == "JSON" and not parses_json}
    for batch in result.to_arrow_reader(PAGE_ROWS):
        try:
            yield rows_of(batch, types)
        except ValueError as error:
            raise InvalidArgument(str(error)) from None


def _checked_types(result: duckdb.DuckDBPyRelation) -> dict[str, str]:
    types = dict(zip(result.columns, map(str, result.types), strict=True))
    for name, type in types.items():
        try:
            target_type(type)
        except KeyError:
            raise InvalidArgument(f"a result cannot have the type {type}: cast {name} to VARCHAR") from None
    return types


def numeric_columns(result: duckdb.DuckDBPyRelation) -> list[bool]:
    return [is_number(target_type(type)) for type in _checked_types(result).values()]


def json_lines(rows: Sequence[Row]) -> str:
    """Returns one JSON object per line, in the form in which pipelines publish results."""
    return "".join(f"{json_text(row)}\n" for row in rows)


def cell_text(value: Any) -> str:
    """Returns the JSON form of a value, without the quotes of a string."""
    if isinstance(value, str):
        return value
    text = json_text(value)
    return str(from_json(text)) if text.startswith('"') else text


def csv_line(values: Sequence[Any]) -> str:
    """Returns a line of CSV. NULL is an empty field, and empty text is `""`, as in PostgreSQL and DuckDB."""
    texts = (None if value is None else cell_text(value) for value in values)
    return ",".join("" if text is None else _csv_field(text) for text in texts) + "\n"


def spreadsheet_line(values: Sequence[Any]) -> str:
    """Like `csv_line`, but puts an apostrophe before text that a spreadsheet would take for a formula.

    That includes text after a semicolon, a tab or a line break, where some spreadsheets begin a new cell.
    """
    return ",".join("" if value is None else _spreadsheet_field(value) for value in values) + "\n"


def _spreadsheet_field(value: Any) -> str:
    text = cell_text(value)
    if _NUMBER.fullmatch(text):  # A number is no formula, and a sum would skip it after an apostrophe.
        return quoted(text) if isinstance(value, str) else text
    return quoted(_FORMULA.sub("'", text))


def _csv_field(text: str) -> str:
    return quoted(text) if not text or re.search(r'[",\r\n]', text) else text


def exportable(result: duckdb.DuckDBPyRelation, *, has_intervals: bool) -> duckdb.DuckDBPyRelation:
    """Casts the types that DuckDB would export inexactly.

    The sum of integers is a HUGEINT, which DuckDB writes to Parquet as DOUBLE. Parquet's intervals lack microseconds.
    """
    columns = []
    for name, type in _checked_types(result).items():
        exact = re.sub(r"\bU?HUGEINT(?=[,)\[]|$)", "DECIMAL(38,0)", type)
        exact = exact if has_intervals else re.sub(r"\bINTERVAL(?=[,)\[]|$)", "VARCHAR", exact)
        columns.append(quoted(name) if exact == type else f"{quoted(name)}::{exact} AS {quoted(name)}")
    return result.project(", ".join(columns))
