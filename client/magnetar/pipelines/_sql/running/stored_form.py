"""The SQL that converts rows to the text in which operators store them and pass them on.

A row is a JSON object in which every scalar value is DuckDB's text for that value. DuckDB reads such text back exactly,
and also reads it as a wider type. Stored rows therefore stay valid when a column is added or widened.

A key is a JSON array. Values that SQL considers equal have the same text in a key, even after their type has widened.

Pure: this module does no I/O.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from duckdb.sqltypes import DuckDBPyType

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import OWN
from magnetar.pipelines._model.value_types import quoted

Columns: TypeAlias = Mapping[str, DuckDBPyType]

ROW = f"{OWN}row"
"""The column that holds the text of a row."""


def encoded(columns: Columns) -> str:
    """Returns the expression for the text of a row with these columns. Raises InvalidArgument."""
    fields = ", ".join(f"{quoted(name)} := CAST({quoted(name)} AS {_as_text(type)})" for name, type in columns.items())
    return f"to_json(struct_pack({fields}))::VARCHAR" if fields else "'{}'"


def decoded(columns: Columns, source: str) -> str:
    """Returns a subquery that has the columns of `source`, and the columns of the rows whose text is in ROW."""
    if not columns:
        return f"(FROM {source})"
    structure = json.dumps({name: _as_text(type) for name, type in columns.items()}).replace("'", "''")
    fields = ", ".join(
        f"CAST({OWN}fields.{quoted(name)} AS {type}) AS {quoted(name)}" for name, type in columns.items()
    )
    return (
        f"(SELECT {fields}, * EXCLUDE ({OWN}fields) "
        f"FROM (SELECT from_json({ROW}, '{structure}') AS {OWN}fields, * FROM {source}))"
    )


def _as_text(type: DuckDBPyType) -> str:
    """Returns the type that has the same nesting, and VARCHAR in place of each scalar."""
    children: Any = type.children if type.id in ("list", "array", "map", "struct") else ()
    match type.id:
        case "list" | "array":
            return f"{_as_text(children[0][1])}[]"
        case "map":
            return f"MAP(VARCHAR, {_as_text(children[1][1])})"
        case "struct":
            return f"STRUCT({', '.join(f'{quoted(name)} {_as_text(one)}' for name, one in children)})"
        case "tuple" | "union" | "variant":
            raise InvalidArgument(f"a running query cannot store this type: use a struct or a list (type=`{type}`)")
    return "VARCHAR"


def key_of(values: Iterable[tuple[str, DuckDBPyType]]) -> str:
    """Returns the expression for the text of a key, given the SQL and the type of each value.

    Raises:
        InvalidArgument: A value has a type that cannot be a key.
    """
    return f"json_array({', '.join(_normalized(*one) for one in values)})::VARCHAR"


def _normalized(value: str, type: DuckDBPyType) -> str:
    children: Any = type.children if type.id in ("list", "array", "tuple", "decimal") else ()
    match type.id:
        case "float" | "double":  # Adding 0 turns -0.0 into 0.0.
            return f"CASE WHEN isnan({value}) THEN 'nan' ELSE regexp_replace(({value} + 0)::VARCHAR, '\\.0$', '') END"
        case "decimal" if children[1][1]:
            return f"rtrim(rtrim({value}::DECIMAL(38, {children[1][1]})::VARCHAR, '0'), '.')"
        case "interval":
            return f"normalized_interval({value})::VARCHAR"
        case "list" | "array":
            item = f"_item{len(value)}"
            return f"list_transform({value}, lambda {item}: {_normalized(item, children[0][1])})"
        case "tuple":
            parts = ((f"struct_extract({value}, {at})", one) for at, (_, one) in enumerate(children, 1))
            return f"CASE WHEN {value} IS NOT NULL THEN {key_of(parts)} END"
        case "struct" | "map" | "union" | "variant":
            raise InvalidArgument(
                f"a running query cannot group or join by a whole object: use its fields instead (type=`{type}`)"
            )
    return f"{value}::VARCHAR"
