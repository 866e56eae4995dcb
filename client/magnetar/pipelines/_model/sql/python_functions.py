"""Python functions that queries call.

The arguments are not cast to the types of the function's annotations, and a returned value must fit its type exactly.
DuckDB's own conversions would round a float that is returned for an integer.
"""

import inspect
import re
import typing
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import Any
from uuid import UUID

import duckdb
import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import check_type
from magnetar.pipelines._model.converters import to_array
from magnetar.pipelines._model.json_values import from_json, json_text
from magnetar.pipelines._model.plan import function_names
from magnetar.pipelines._model.steps import Function
from magnetar.pipelines._model.value_types import arrow_type
from magnetar.runtime.extras import install_command

_TYPES: Mapping[Any, str] = {
    bool: "BOOLEAN",
    int: "BIGINT",
    float: "DOUBLE",
    str: "VARCHAR",
    bytes: "BLOB",
    Decimal: "DECIMAL(38,9)",
    date: "DATE",
    time: "TIME",
    datetime: "TIMESTAMP",
    UUID: "UUID",
    dict: "JSON",
}


@dataclass(frozen=True, slots=True)
class PythonFunction:
    """A function under its name in SQL.

    Attributes:
        returns: The DuckDB name of the type of its values.
        takes_null: For each parameter, whether the function is called if the argument is NULL.
    """

    name: str
    function: Function
    returns: str
    takes_null: tuple[bool, ...]

    def register(self, connection: duckdb.DuckDBPyConnection) -> None:
        """Makes the function known to a database. Raises InvalidArgument."""
        try:
            import numpy  # noqa: F401  # DuckDB refuses Python functions without it.
        except ImportError:
            raise InvalidArgument(f"functions in SQL need NumPy: run {install_command('functions')}") from None

        def call(*columns: pa.ChunkedArray) -> pa.Array:
            return self._values(columns)

        kind = inspect.Parameter.POSITIONAL_ONLY
        parameters = [inspect.Parameter(f"argument{at}", kind) for at in range(len(self.takes_null))]
        vars(call)["__signature__"] = inspect.Signature(parameters)
        options: Any = {"type": "arrow", "null_handling": "special"}
        connection.create_function(self.name, call, None, duckdb.type(self.returns), **options)

    def _values(self, columns: tuple[pa.ChunkedArray, ...]) -> pa.Array:
        values = []
        for row in zip(*map(_arguments, columns), strict=True):
            is_called = all(takes or value is not None for takes, value in zip(self.takes_null, row, strict=True))
            values.append(self._called(row) if is_called else None)
        try:
            text = json_text(values)
        except TypeError:
            text = json_text([self._plain(value) for value in values])
        array, failed = to_array(arrow_type(self.returns), from_json(text), f"the result of {self.name}()")
        if failed:
            raise ValueError(failed[0][1])
        return array

    def _called(self, arguments: tuple[Any, ...]) -> Any:
        try:
            return self.function(*arguments)
        except Exception as error:
            raise ValueError(f"the function {self.name}() raised {type(error).__name__}: {error}") from error

    def _plain(self, value: Any) -> Any:
        """Replaces NumPy's numbers and arrays by Python's. Raises ValueError for a value that SQL has no type for."""
        import numpy as np

        if isinstance(value, np.generic | np.ndarray) and value.dtype.kind in "biuf":
            value = value.tolist()
        elif isinstance(value, list | tuple):
            return [self._plain(item) for item in value]
        elif isinstance(value, dict):
            return {name: self._plain(item) for name, item in value.items()}
        try:
            json_text(value)
        except TypeError:
            raise ValueError(
                f"the function {self.name}() must return {self.returns}, but returned a value of the Python type "
                f"{type(value).__name__}"
            ) from None
        return value


def function_failure(error: Exception) -> str | None:
    """Returns why a function failed, without DuckDB's prefixes, or None if the error of a query has another cause."""
    found = re.match(r"[\w ]+: Python exception occurred while executing the UDF: (?:ValueError: )?(.*)", str(error))
    return found[1] if found else None


def _arguments(column: pa.ChunkedArray) -> list[Any]:
    values: list[Any] = column.to_pylist(maps_as_pydicts="strict")
    convert = _converter(column.type)
    return values if convert is None else [None if value is None else convert(value) for value in values]


def _converter(type: pa.DataType) -> Callable[[Any], Any] | None:
    """Returns a function that gives a value its usual Python type, or None if Arrow's values already have that type."""
    if type == pa.decimal128(38, 0):  # DuckDB passes a HUGEINT, such as a sum of integers, as this type.
        return int
    if pa.types.is_interval(type):
        return _timedelta
    if pa.types.is_list(type) and (item := _converter(type.value_type)):
        return lambda values: [None if one is None else item(one) for one in values]
    if pa.types.is_struct(type) and (fields := {one.name: found for one in type if (found := _converter(one.type))}):
        return lambda row: row | {name: one(row[name]) for name, one in fields.items() if row[name] is not None}
    return None


def _timedelta(interval: pa.MonthDayNano) -> timedelta:
    if interval.months:
        raise ValueError("an interval with months cannot be a timedelta: pass its parts to the function instead")
    return timedelta(days=interval.days, microseconds=interval.nanoseconds // 1000)


def python_function(function: Function, name: str | None, returns: str | None) -> PythonFunction:
    """Describes a function by its signature. Raises InvalidArgument."""
    name = name or getattr(function, "__name__", "")
    if not callable(function) or inspect.iscoroutinefunction(function) or not name.isidentifier():
        raise InvalidArgument("function() must decorate a plain function, and a lambda needs name=")
    if name.lower() in function_names():
        raise InvalidArgument(f"DuckDB already has a function with this name: pass another name= (name=`{name}`)")
    try:
        parameters = inspect.signature(function).parameters.values()
        hints = typing.get_type_hints(function) if inspect.isroutine(function) else {}
    except NameError as error:
        raise InvalidArgument(
            "SQL reads the function's annotations to learn which arguments can be NULL: define their names before the "
            f"function, and not under `if TYPE_CHECKING` (name=`{name}`, undefined=`{error.name}`)"
        ) from None
    if not parameters or any(one.kind not in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD) for one in parameters):
        raise InvalidArgument(f"a function in SQL must take a fixed number of arguments, at least one (name=`{name}`)")
    if (type := returns or _sql_type(hints.get("return"))) is None:
        raise InvalidArgument(
            f'SQL needs the type that the function returns: annotate it, as in `-> str`, or pass returns="VARCHAR" '
            f"(name=`{name}`)"
        )
    takes_null = tuple(NoneType in _choices(hints.get(one.name)) for one in parameters)
    return PythonFunction(name, function, check_type(name, type), takes_null)


def _choices(hint: Any) -> tuple[Any, ...]:
    return typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, UnionType) else (hint,)


def _sql_type(hint: Any) -> str | None:
    first, *others = [one for one in _choices(hint) if one is not NoneType] or [None]
    if typing.get_origin(first) is list and not others:
        item = _sql_type(typing.get_args(first)[0])
        return item and f"{item}[]"
    return None if others else _TYPES.get(typing.get_origin(first) or first)
