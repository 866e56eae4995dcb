"""Converts values from their JSON form to Arrow arrays. A value is either converted exactly or rejected with `Misfit`.

The same converters build the columns that queries read and the columns that sinks receive.

Pure: this module does no I/O.
"""

import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import date, time
from decimal import Context, Decimal, Inexact, InvalidOperation
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID as PythonUUID

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.event_time import SECOND_US, time_of
from magnetar.pipelines._model.guards import Guard, is_rounded, normalized
from magnetar.pipelines._model.json_values import DECIMAL_TEXT, NOT_FINITE, LongNumber, from_json, json_text
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    JSON,
    NULL,
    TIME_OF_DAY,
    UUID,
    VARCHAR,
    ValueType,
    type_name,
    with_scalars,
)

Convert: TypeAlias = Callable[[Any], Any]

_ERRORS = (ArithmeticError, TypeError, ValueError, RecursionError)
_BELOW_MICROSECOND = re.compile(r"[.,]\d{6}0*[1-9]")
_class_of: Callable[[object], type] = type


class Misfit(Exception):
    """A value does not fit the type of its field. The message names both."""


class Rules(NamedTuple):
    """How the values of one column are converted.

    Attributes:
        units: The microseconds per unit of the Unix times in each timestamp field, by path. None allows any unit.
        skips_fields: Whether a struct ignores the fields that its type lacks.
        is_event_time: Whether digits below a microsecond are cut off.
        numbers_as_text: Whether a text field accepts numbers and booleans.
        guarded: The paths of the fields that reject the values that a query would change. Such a struct rejects
            other fields despite `skips_fields`, unless they are null. A field with JSON has a `Guard` instead.
    """

    units: Mapping[str, int] | None = None
    skips_fields: bool = False
    is_event_time: bool = False
    numbers_as_text: bool = False
    guarded: frozenset[str | Guard] = frozenset()

    def guards(self, path: str) -> list[Guard]:
        return [one for one in self.guarded if isinstance(one, Guard) and one.path == path]

    @property
    def parses_any_decimal(self) -> bool:
        """Whether a decimal field accepts text such as 00501.

        This and `skips_fields` are enabled in the same cases: for a column with a declared type, and for stored rows.
        """
        return self.skips_fields


EXACT = Rules()


def to_array(
    type: ValueType, values: Sequence[Any], path: str, rules: Rules = EXACT
) -> tuple[pa.Array, list[tuple[int, str]]]:
    """Returns the values as an array, and the index and reason for each value that does not fit and was left NULL."""
    if (classes := _PLAIN.get(type.id)) and {*map(_class_of, values)} <= classes and not rules.guards(path):
        try:
            return pa.array(values, type), []
        except pa.ArrowException, OverflowError, UnicodeError:
            pass  # An oversized integer or a lone surrogate. The loop below finds the value.
    convert = converter(type, path, rules)
    converted: list[Any] = []
    failed: list[tuple[int, str]] = []
    for index, value in enumerate(values):
        try:
            converted.append(convert(value))
        except Misfit as error:
            converted.append(None)
            failed.append((index, str(error)))
    storage = storage_of(type)
    array = pa.array(converted, storage)
    return array if storage == type else array.view(type), failed


_PLAIN: Mapping[int, set[type]] = {
    BIGINT.id: {int, type(None)},
    DOUBLE.id: {int, float, type(None)},
    VARCHAR.id: {str, type(None)},
    BOOLEAN.id: {bool, type(None)},
}
"""The Python types that Arrow converts exactly by itself, by the id of the Arrow type."""


def fits(type: ValueType, value: Any, path: str, rules: Rules = EXACT) -> bool:
    """Returns whether a value in its JSON form can be converted to the type."""
    try:
        converter(type, path, rules)(value)
    except Misfit:
        return False
    return True


def converter(type: ValueType, path: str, rules: Rules = EXACT) -> Convert:
    """Returns a function that converts a value for `pa.array`, or raises Misfit. `path` names the field."""
    convert = _nested(type, path, rules) if pa.types.is_nested(type) else _scalar(type, path, rules)

    def checked(value: Any) -> Any:
        try:
            return None if value is None else convert(value)
        except QueryRefused:
            raise
        except _ERRORS as error:
            remedy = f"; {error}" if isinstance(error, _WithRemedy) else ""
            raise Misfit(
                f"{path} has type {type_name(type)}, and this value does not fit: {_shown(value)}{remedy}"
            ) from None

    return checked


class QueryRefused(InvalidArgument):
    """A guard has found a value for which the query could give a wrong result. The row is not at fault."""


class _WithRemedy(ValueError):
    """A conversion error with a hint, for cases that the type and the value alone do not explain."""


def storage_of(type: ValueType) -> ValueType:
    """Replaces JSON and UUID by their storage types, because `pa.array` cannot build them inside other types."""
    return with_scalars(type, lambda one: getattr(one, "storage_type", one))


def _nested(type: ValueType, path: str, rules: Rules) -> Convert:
    if pa.types.is_map(type):
        key, item = _key(type.key_type, path), converter(type.item_type, f"{path}[]", rules)
        if type.item_type == NULL:
            return lambda value: [] if value == {} else _of(bytes, value)
        return lambda value: [(key(name), item(one)) for name, one in _of(dict, value).items()]
    if pa.types.is_list(type):
        item = converter(type.value_type, f"{path}[]", rules)
        return lambda value: list(map(item, _of(list, value)))
    fields = {field.name: converter(field.type, f"{path}.{field.name}", rules) for field in type}

    def struct(value: Any) -> dict[str, Any]:
        if not _of(dict, value).keys() <= fields.keys():
            value = _with_known_fields(value, fields, path, rules)
        return {name: convert(value.get(name)) for name, convert in fields.items()}

    return struct


def _with_known_fields(value: dict[str, Any], fields: Collection[str], path: str, rules: Rules) -> dict[str, Any]:
    """Handles an object with fields that its struct lacks. Raises Misfit if a value would be lost.

    As for columns, a declared name matches a field whose name differs only in case.
    """
    if not rules.skips_fields:
        raise Misfit(f"{path} has no field {min(value.keys() - fields)!r}, and the field cannot be added")
    missing = {name.lower(): name for name in fields if name not in value}
    found = {name if name in fields else missing.pop(name.lower(), name): one for name, one in value.items()}
    if path in rules.guarded and (lost := [name for name in found.keys() - fields if found[name] is not None]):
        raise Misfit(
            f"{path} has the undeclared field {min(lost)!r}, which the results would lack: add the field to the "
            f"declaration, declare {path} as JSON, or select the fields that you need by name"
        )
    return found


def _key(type: ValueType, path: str) -> Convert:
    """Returns the converter for the keys of a map, which are always text in JSON."""
    convert = converter(type, f"the key of {path}")
    if pa.types.is_integer(type) or type in (BOOLEAN, DOUBLE):
        return lambda text: convert(_not_null(from_json(text)))
    return convert


def _scalar(type: ValueType, path: str, rules: Rules) -> Convert:
    if pa.types.is_integer(type):
        first = 0 if pa.types.is_unsigned_integer(type) else -(1 << type.bit_width - 1)
        return _integer(first, first + (1 << type.bit_width))
    if pa.types.is_decimal(type):
        return _decimal(type.precision, type.scale, rules)
    if pa.types.is_timestamp(type):
        return _timestamp(type.unit, path, rules)
    if type in (JSON, VARCHAR) and (guards := rules.guards(path)):
        return _guarded_json(guards, is_text=type == VARCHAR)
    if type == VARCHAR and rules.numbers_as_text:
        return lambda value: json_text(value) if _class_of(value) in (int, float, bool, LongNumber) else _text(value)
    return next(convert for one, convert in _SIMPLE if one == type)


def _json(value: Any) -> bytes:
    return json_text(value, spaces=True).encode()


def _guarded_json(guards: Sequence[Guard], *, is_text: bool) -> Convert:
    """Returns the converter for a JSON value that a query compares, or for text that holds such a value."""
    is_compared = any(one.normalizes for one in guards)
    is_parsed = is_text and any(one.required is None or one.required.is_json for one in guards)

    def convert(value: Any) -> bytes:
        parsed = from_json(value) if is_parsed else value
        for guard in guards:
            if (text := guard.required) and not text.accepts(parsed if text.is_json else value, guard.keys):
                raise QueryRefused(text.refusal)
        if any(one.places is not None and is_rounded(parsed, one.keys, one.places, one.bounds) for one in guards):
            raise _WithRemedy("a query would round it for a comparison, so cast the value to DOUBLE in that query")
        return _text(value) if is_text else _json(normalized(value) if is_compared else value)

    return convert


def _integer(first: int, end: int) -> Convert:
    def convert(value: Any) -> int:
        if _class_of(value) is float and value.is_integer() and abs(value) < 1 << 53:
            value = int(value)
        if not first <= _of(int, value) < end:
            raise ValueError
        return int(value)

    return convert


def _decimal(precision: int, scale: int, rules: Rules) -> Convert:
    context, step = Context(prec=precision, traps=[Inexact, InvalidOperation]), Decimal(1).scaleb(-scale)

    def convert(value: Any) -> Decimal:
        if _class_of(value) not in (int, float, str, LongNumber) or not (number := Decimal(str(value))).is_finite():
            raise TypeError
        if _class_of(value) is str and not rules.parses_any_decimal and not DECIMAL_TEXT.fullmatch(value):
            raise _WithRemedy("declare the column as JSON to keep both numbers and text")
        return number.quantize(step, context=context)

    return convert


def _timestamp(unit: str, path: str, rules: Rules) -> Convert:
    step_us = {"s": SECOND_US, "ms": 1000, "us": 1}[unit]
    unit_us = None if rules.units is None else rules.units.get(path, 0)

    def convert(value: Any) -> int:
        if isinstance(value, str):
            if not rules.is_event_time and _BELOW_MICROSECOND.search(value):
                raise _WithRemedy("declare the column as VARCHAR to keep digits below a microsecond")
            time_us = time_of(value)
        elif step_us > 1:
            time_us = time_of(_float(value), step_us)
        else:
            time_us = time_of(_float(value), _unit(_float(value), unit_us))
        if time_us % step_us:
            raise ValueError
        return time_us // step_us

    return convert


def unit_of(number: float) -> int:
    """Guesses whether a Unix time is in seconds, milliseconds or microseconds. Returns the microseconds per unit.

    The right unit is taken to be the one that puts the time between 3 and 316 years from 1970. The result is 0 if no
    unit does.
    """
    return next((unit for unit in (SECOND_US, 1000, 1) if 1e14 <= abs(number) * unit < 1e16), 0)


def _unit(number: float, unit_us: int | None) -> int:
    """Returns the unit of a Unix time. `unit_us` is the field's unit: 0 if not known yet, None if any is allowed."""
    own = unit_of(number)
    if unit_us and own in (0, unit_us):
        return unit_us
    if not unit_us and abs(number) < 1e8:
        return SECOND_US
    if unit_us is None and own:
        return own
    raise _WithRemedy("the unit of the number is unclear: declare the column as TIMESTAMP_S or TIMESTAMP_MS")


def _float(value: Any) -> Any:
    return float(value) if _class_of(value) is LongNumber else value if _class_of(value) is float else _of(int, value)


def _double(value: Any) -> float:
    kind = _class_of(value)
    if kind is str and value in NOT_FINITE:
        return NOT_FINITE[value]
    number = float(_float(value))
    if (kind is int and number != value) or (kind is LongNumber and (math.isinf(number) or not number)):
        raise ValueError
    return number


def _text(value: Any) -> bytes:
    encoded: bytes = _of(str, value).encode()
    return encoded


def _time_of_day(value: Any) -> time:
    found = time.fromisoformat(_of(str, value))
    if found.tzinfo is not None or _BELOW_MICROSECOND.search(value):
        raise ValueError
    return found


def _of(expected: type, value: Any) -> Any:
    if _class_of(value) is not expected:
        raise TypeError
    return value


def _not_null(value: Any) -> Any:
    if value is None:
        raise TypeError
    return value


_SIMPLE: Sequence[tuple[ValueType, Convert]] = (
    (VARCHAR, _text),
    (DOUBLE, _double),
    (BOOLEAN, lambda value: _of(bool, value)),
    (JSON, _json),
    (DATE, lambda value: date.fromisoformat(_of(str, value))),
    (TIME_OF_DAY, _time_of_day),
    (UUID, lambda value: PythonUUID(_of(str, value)).bytes),
    (BLOB, lambda value: bytes.fromhex(_of(str, value))),
    (NULL, lambda value: _of(type(None), value)),
)


def _shown(value: object) -> str:
    try:
        text = json_text(value, spaces=True).encode(errors="backslashreplace").decode()
    except RecursionError:
        return "a value that is nested too deeply"
    return text if len(text) <= 60 else f"{text[:60]}..."
