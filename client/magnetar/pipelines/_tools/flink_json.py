"""Defines Flink's columns for a topic of JSON messages.

Flink's format `json` cuts off fractions in integer columns, rounds decimals, reads only one spelling of a time, and
fails on the id of a schema. It is therefore used only for inferred columns, and reads their numbers and booleans as
text, which a view converts. Otherwise, the table has the raw payload and computes each column from it. In both cases, a
value that does not fit fails the job. Only the raw payload shows the fields that the table does not declare.

Pure: this module does no I/O.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.field_paths import with_types
from magnetar.pipelines._model.json_values import json_text, object_of
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._model.topic_schema import Shape
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    FINE_DECIMAL,
    JSON,
    VARCHAR,
    ValueType,
    arrow_type,
    with_scalars,
)
from magnetar.pipelines._tools.engine_columns import FLINK, PAYLOAD, literal, portable, quoted
from magnetar.pipelines._tools.engine_topic import EngineTopic

_DAY = r"\d{4}-\d\d-\d\d"
_IN_UTC = rf"{_DAY}T\d\d:\d\d(:\d\d(\.\d{{1,9}})?)?Z"
_TIME = rf"{_DAY}([T ]\d\d:\d\d:\d\d(\.\d{{1,9}})?(Z|[+-]\d\d(:?\d\d)?)?)?"
_UNFIT = "value does not fit its column: "
_UNKNOWN = "a message has a field that the table does not declare: run magnetar schemas ddl again: "
_CHECKED = quoted("_fields_checked")
_READ_AS_TEXT = (FINE_DECIMAL, DOUBLE, BOOLEAN)


class FlinkColumns(NamedTuple):
    """The columns of a table.

    Attributes:
        format: The options of the table's format.
        converted: The expressions with which a view must replace columns, by name.
    """

    definitions: list[str]
    format: dict[str, str]
    converted: dict[str, str]


def json_columns(topic: EngineTopic, time: str | None, *, checks_fields: bool) -> FlinkColumns:
    """Returns the columns for a topic. Raises InvalidArgument."""
    columns, rows = topic.columns, list(_objects(topic))
    fields = list(columns.nested_fields(declared=False))
    types = with_types(
        columns.types, {one.path: FINE_DECIMAL for one in fields if one.is_inferred and one.type == BIGINT}
    )
    times = [str(row[time]) for row in rows if time is not None and row.get(time) is not None]
    is_inferred = topic.is_plain and not any(pa.types.is_decimal(one.type) for one in fields)
    if is_inferred and not checks_fields and all(re.fullmatch(_IN_UTC, one) for one in times):
        return _inferred_columns({name: arrow_type(type) for name, type in types.items()}, time)
    for one in (one for one in times if not re.fullmatch(_TIME, one)):
        raise InvalidArgument(f"times must be ISO 8601 text such as 2025-05-01T12:00:00Z (value=`{one[:60]}`)")
    found = []
    for name, type in types.items():
        if (shape := columns.shape.fields.get(name)) and any(_lacks_default(row.get(name), shape) for row in rows):
            raise InvalidArgument(
                f"Flink cannot apply the default of a nested field: copy the topic with a pipeline (column=`{name}`)"
            )
        document, path = _document(topic, name), _path("lax $", name)
        value = event_time(in_utc(_text(document, path))) if name == time else _value(document, path, arrow_type(type))
        found.append(f"{quoted(name)} AS {value}")
    found.append(f"{quoted(PAYLOAD)} BYTES")
    if not checks_fields:
        return FlinkColumns(found, {"format": "raw"}, {})
    row = pa.struct({name: arrow_type(type) for name, type in types.items()})
    versions = [pa.struct(columns_in(*one).types.items()) for one in topic.schemas.values()]
    found.append(f"{_CHECKED} AS {' AND '.join(_field_checks(_document(topic, None), 'lax $', row, versions))}")
    # Flink computes only the columns that a query reads. A filter would not do, because temporal joins refuse it.
    guarded = {name: f"CASE WHEN {_CHECKED} THEN {quoted(name)} END" for name in types if name != time}
    return FlinkColumns(found, {"format": "raw"}, guarded)


def _field_checks(document: str, path: str, type: ValueType, versions: Sequence[ValueType]) -> Iterator[str]:
    """Yields conditions that fail if an object has an unknown field. Objects in lists and maps are kept as text.

    Args:
        versions: The object's types in the topic's schemas, because earlier messages have the fields that were dropped.
    """
    known = [field for one in (type, *versions) if pa.types.is_struct(one) for field in one]
    names = "|".join(dict.fromkeys(re.escape(json_text(one.name)) for one in known))
    keys = f"JSON_QUERY({document}, {literal(f'{path}.keys()')})"
    rest = f"REGEXP_REPLACE({keys}, {literal(f'(?:{names})(?:,|(?=]$))')}, '')"
    yield _fails_for(f"NULLIF({rest}, '[]')", _UNKNOWN)
    for field in (one for one in type if pa.types.is_struct(one.type)):
        inner = [one.type for one in known if one.name == field.name]
        yield from _field_checks(document, _path(path, field.name), field.type, inner)


def _inferred_columns(types: dict[str, ValueType], time: str | None) -> FlinkColumns:
    read = {name: "TIMESTAMP_LTZ(3)" if name == time else FLINK.name(_as_text(type)) for name, type in types.items()}
    return FlinkColumns(
        [f"{quoted(name)} {type}" for name, type in read.items()],
        {"format": "json", "json.timestamp-format.standard": "ISO-8601"},
        {name: _from_text(quoted(name), type) for name, type in types.items() if _as_text(type) != type},
    )


def _as_text(type: ValueType) -> ValueType:
    return with_scalars(type, lambda one: VARCHAR if one in _READ_AS_TEXT else one)


def _from_text(value: str, type: ValueType) -> str:
    """Returns the expression that converts a value of the type `_as_text(type)` to `type`."""
    if not pa.types.is_nested(type):
        return _scalar(value, type)
    checks = (
        _all_fit(f"JSON_QUERY(JSON_STRING({value}), {literal(path)} WITH CONDITIONAL ARRAY WRAPPER)", one)
        for path, one in _paths_read_as_text("lax $", type)
    )
    return f"CASE WHEN {' AND '.join(checks)} THEN CAST({value} AS {FLINK.name(type)}) END"


def _paths_read_as_text(path: str, type: ValueType) -> Iterator[tuple[str, ValueType]]:
    if pa.types.is_struct(type):
        for one in (one for one in type if _as_text(one.type) != one.type):
            yield from _paths_read_as_text(_path(path, one.name), one.type)
    elif pa.types.is_list(type):
        yield from _paths_read_as_text(f"{path}[*]", type.value_type)
    else:
        yield path, type


def _all_fit(array: str, type: ValueType) -> str:
    """Returns a condition that is true if all items in the text of a JSON array fit a type, and fails otherwise."""
    unfit = rf"""REGEXP_EXTRACT({array}, '[\[,]"?+(?!(?:null|{_pattern(type)})"?[,\]])([^",\]]+)', 0)"""
    return _fails_for(f"""REPLACE(SUBSTRING({unfit}, 2), '"', '')""")


def _fails_for(unfit: str, message: str = _UNFIT) -> str:
    """Returns a condition that is true for NULL, and fails for any text with an error that quotes it."""
    return f"CAST(COALESCE('{message}' || {unfit}, 'true') AS BOOLEAN)"


def in_utc(text: str) -> str:
    """Returns the expression that converts ISO 8601 text to a TIMESTAMP(6) in UTC."""
    local = rf"REGEXP_REPLACE(REPLACE({_checked(text, _TIME)}, 'T', ' '), '(?<=.{{19}})(Z|[+-][\d:]+)$', '')"
    offset = rf"REGEXP_EXTRACT({text}, '^.{{19,}}([+-][\d:]+)$', 1)"
    number = f"CAST(RPAD(REPLACE(COALESCE({offset}, '+'), ':', ''), 5, '0') AS INT)"  # Such as -330 for -03:30.
    return f"TIMESTAMPADD(MINUTE, {number} / 100 * 40 - {number}, CAST({local} AS TIMESTAMP(6)))"


def event_time(timestamp: str) -> str:
    """Returns the expression that converts a timestamp in UTC to an instant, whatever the job's time zone is."""
    return f"TO_TIMESTAMP_LTZ(DATE_FORMAT({timestamp}, 'yyyy-MM-dd HH:mm:ss.SSS'), 'yyyy-MM-dd HH:mm:ss.SSS', 'UTC')"


def _objects(topic: EngineTopic) -> Iterator[dict[str, Any]]:
    for row in topic.rows:
        with suppress(ValueError):
            yield object_of(row.payload)


def _lacks_default(value: Any, shape: Shape) -> bool:
    """Returns whether a pipeline would add a default other than null somewhere inside a value."""
    if shape.items is not None and isinstance(value, dict | list):
        return any(_lacks_default(one, shape.items) for one in (value.values() if isinstance(value, dict) else value))
    return isinstance(value, dict) and any(
        _lacks_default(value[name], one) if name in value else one.default not in ((), (None,))
        for name, one in shape.fields.items()
    )


def _document(topic: EngineTopic, column: str | None) -> str:
    """Returns the expression for the JSON text of a message, with the default of a column."""
    # The four bytes of a schema id may be fewer characters. DECODE with Latin-1 does not compile in a watermark.
    text = rf"""REGEXP_REPLACE(CAST({quoted(PAYLOAD)} AS STRING), '(?s)^\x00.{{1,4}}(?=\s*\{{\s*["}}])', '')"""
    text = f"REGEXP_REPLACE({text}, '^(null)?$', '{{}}')"  # Flink computes the event time of a deletion too.
    shape = None if column is None else topic.columns.shape.fields.get(column)
    if shape is None or shape.default in ((), (None,)):
        return text
    # Flink's functions cannot tell a missing field from null, but its parser keeps the last of two equal keys.
    start = literal(json_text({column: shape.default[0]}).removesuffix("}") + ",")
    return rf"REGEXP_REPLACE({start} || REGEXP_REPLACE({text}, '^\s*\{{', ''), ',\s*\}}\s*$', '}}')"


def _path(parent: str, name: str) -> str:
    if re.search(r"""["'\\\x00-\x1f]""", name):
        raise InvalidArgument(f"Flink's JSON paths cannot name this field: rename it with a pipeline (field=`{name}`)")
    return f"{parent}.{name}" if re.fullmatch(r"\w+", name, re.ASCII) else f"{parent}['{name}']"


def _text(document: str, path: str) -> str:
    return f"COALESCE(JSON_VALUE({document}, {literal(path)} ERROR ON ERROR), JSON_QUERY({document}, {literal(path)}))"


def _computed_type(type: ValueType) -> ValueType:
    """Flink cannot apply an expression to each item, so maps and most lists are JSON text."""
    if pa.types.is_struct(type):
        return pa.struct([(one.name, _computed_type(one.type)) for one in type])
    is_plain_list = pa.types.is_list(type) and portable(type.value_type) in (VARCHAR, BOOLEAN, DOUBLE, BIGINT)
    return JSON if pa.types.is_nested(type) and not is_plain_list else portable(type)


def _value(document: str, path: str, type: ValueType) -> str:
    """Returns the expression for the value at a JSON path."""
    type, text = _computed_type(type), _text(document, path)
    if pa.types.is_struct(type):
        fields = ", ".join(_value(document, _path(path, one.name), one.type) for one in type)
        return f"CASE WHEN {text} IS NOT NULL THEN CAST(ROW({fields}) AS {FLINK.name(type)}) END"
    if pa.types.is_timestamp(type):
        return in_utc(text)
    if type in (VARCHAR, JSON, BLOB):
        return f"UNHEX({text})" if type == BLOB else text
    if pa.types.is_list(type):
        checked = _checked(text, r"[^.]*" if portable(type.value_type) == BIGINT else r"\[.*")
        items = f"JSON_QUERY({checked}, 'strict $' RETURNING ARRAY<STRING> ERROR ON ERROR)"
        fits = f" AND {_all_fit(text, DOUBLE)}" if type.value_type == DOUBLE else ""
        return f"CASE WHEN {text} IS NOT NULL{fits} THEN CAST({items} AS {FLINK.name(type)}) END"
    return _scalar(text, type)


def _scalar(text: str, type: ValueType) -> str:
    if not pa.types.is_decimal(type):
        return f"CAST({_checked(text, _pattern(type))} AS {FLINK.name(type)})"
    # The error of a cast to DECIMAL does not quote its text.
    unfit = f"REGEXP_EXTRACT({text}, '(?s)^(?!{_pattern(type)}$).*', 0)"
    return f"CASE WHEN {_fails_for(unfit)} THEN CAST({text} AS {FLINK.name(type)}) END"


def _pattern(type: ValueType) -> str:
    """Returns a regular expression for the text that a cast to a type either keeps unchanged or rejects."""
    if pa.types.is_decimal(type):
        whole = type.precision - type.scale
        exponent = r"|\d(\.\d{1,9})?[Ee][+-]?0?\d" if min(whole, type.scale) >= FINE_DECIMAL.scale else ""
        return rf"-?(0*\d{{0,{whole}}}(\.\d{{0,{type.scale}}}0*)?{exponent})"
    if type == DOUBLE:  # Integers up to 2^53, which is just above 9e15, are exact.
        return r"-?([0-8]?\d{1,15}|\d+[.Ee][\dEe+-]+|NaN|Infinity)"
    return _DAY if type == DATE else r"-?\d+(\.0*)?" if type == BIGINT else "(true|false)" if type == BOOLEAN else ".*"


def _checked(text: str, pattern: str) -> str:
    """Puts a message before text that does not match. Its cast then fails, where Flink would otherwise round it."""
    return f"REGEXP_REPLACE({text}, '(?s)^(?!{pattern}$)', '{_UNFIT}')"
