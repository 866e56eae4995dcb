"""Decides what a query may do with the fields that DuckDB holds as text although they are not text.

Such a field is *opaque*. It has the type JSON, or it is a VARCHAR whose schema names another original type, such as an
interval. A query may pass it on, extract from it and cast it. Any other operation is refused unless it gives the same
result for the text as for the value. A `Guard` ensures that for the remaining operations. If that depends on the
values of a field with a declaration or a schema, or on those that a text function gets, the refusal waits for the first
value that would go wrong.
"""

import json
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import NamedTuple

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import OWN, TopicColumns
from magnetar.pipelines._model.field_paths import Field, path_text, with_types
from magnetar.pipelines._model.guards import Guard, RequiredText, normalized
from magnetar.pipelines._model.json_values import from_json, json_text
from magnetar.pipelines._model.plan import function_names, query_text, syntax_tree
from magnetar.pipelines._model.sql.enum_order import enum_type
from magnetar.pipelines._model.sql.lineage import ORDERED_STRING, Origin, Use, Value, uses_in, with_marked_casts
from magnetar.pipelines._model.sql.syntax import Node, expression, nodes, select, table
from magnetar.pipelines._model.value_types import DOUBLE, JSON, OPEN_DECIMAL, VARCHAR, quoted

_NUMBERS = re.compile(r"(numeric|decimal|money)\b")
"""The original types in which a value has one text, which is not the text that a user would write."""

_SPELLED = re.compile(r"(?:\w+\.)?(interval|duration|citext)\b")
"""The original types in which equal values can have different texts."""

_ONE_SPELLING = {
    "interval": r"(\d+ years? ?)?(\d+ mons? ?)?([12]?\d days? ?)?(([01]\d|2[0-3]):[\d:.]+)?",
    "duration": r"[^Pp]*",  # An Avro duration, as opposed to ISO 8601 text.
    "citext": r"[\x00-@\[-\x7f]*",
}
"""For each of these types, the texts among which no two have the same value."""

_PADDED = re.compile(r"character(\(\d+\))?|bpchar")
"""The original types whose text ends in spaces that are not part of the value."""

_KEEPS_PADDING = re.compile(r"concat(_ws)?|format|printf")
_MATCHES = re.compile(r"!?~~\*?|(not_)?i?like_escape|regexp_full_match")
"""PostgreSQL passes the padding of a column to these two kinds of functions too."""

_SEARCHES = re.compile(r"starts_with|prefix|\^@|contains|instr|strpos|position")
_SKIPS_SPACES = re.compile(r"\w*INT(EGER)?|DECIMAL|DOUBLE|FLOAT|DATE|TIMESTAMP")
_ANY_TEXT, _UNPADDED = ".*", r".*(?<! )"
_LIKE = re.compile(r"!?~~\*?")

_DIGESTS = re.compile(r"md5\w*|sha\d+|hash")


class QueryInput(NamedTuple):
    """A table of a query. `types` also has the columns that are not fields of the topic, such as `window_start`."""

    name: str
    topic: str
    columns: TopicColumns
    types: Mapping[str, str]


class _Opaque(NamedTuple):
    input: QueryInput
    field: Field

    @property
    def is_declared(self) -> bool:
        return self.field.path[0] in self.input.columns.fixed

    @property
    def may_be_decimal(self) -> bool:
        return not self.is_declared and (self.field.shape.may_be_decimal or self.field.shape.text == "decimal")


def checked_guards(
    connection: duckdb.DuckDBPyConnection, query: str, inputs: Sequence[QueryInput], step: str | None = None
) -> Mapping[str, set[Guard]]:
    """Returns the guards that a query needs, for any topic. An invalid query needs none.

    Raises:
        InvalidArgument: The query would treat a value as its text.
    """
    fields = _opaque(inputs)
    found = defaultdict[str, set[Guard]](set)
    for use in _traced(connection, query, inputs, fields)[0]:
        one = fields[use.origin.field]
        if fault := _json_fault(one, use) if use.origin.is_json else _text_fault(one, use, fields):
            details = f"topic=`{one.input.topic}`" if step is None else f"step=`{step}` topic=`{one.input.topic}`"
            refusal = f"{_explained(one, use, fault, is_step=step is not None)} ({details})"
            if (pattern := _harmless_text(one, use, fields)) is None:
                raise InvalidArgument(refusal)
            required = RequiredText(pattern, refusal, use.origin.is_json, use.origin.is_part, use.origin.calls or ())
            required = required._replace(is_search=use.kind == "search")
            found[one.input.topic].add(Guard(path_text(one.field.path), use.origin.keys, required=required))
        elif use.origin.is_json and (places := _places(use)) is not None:
            bounds = use.bounds if one.is_declared or use.origin.is_part else ()
            found[one.input.topic].add(Guard(path_text(one.field.path), use.origin.keys, places, bounds))
        elif use.kind == "equality" and one.field.type == JSON:
            found[one.input.topic].add(Guard(path_text(one.field.path)))
    return found


def source_types(connection: duckdb.DuckDBPyConnection, query: str, inputs: Sequence[QueryInput]) -> dict[str, str]:
    """Returns the original type of each result column that passes on the text of such a type."""
    fields = [one for one in _opaque(inputs) if one.field.type == VARCHAR]
    results = _traced(connection, query, inputs, fields)[1]
    passed = sorted(
        (name, one.field) for name, value in results.items() for one in value if one.place == () and not one.calls
    )
    return {name: fields[at].field.shape.source_type for name, at in passed}


def opaque_names(input: QueryInput) -> list[str]:
    """Returns the names of the columns that contain an opaque field."""
    return list(dict.fromkeys(one.field.path[0] for one in _opaque([input])))


def enum_columns(inputs: Sequence[QueryInput]) -> dict[str, str]:
    """Returns DuckDB's type for each enum by its lowercase name, unless other columns or fields have that name too."""
    types = defaultdict[str, set[str | None]](set)
    for input, declared in product(inputs, (False, True)):
        for field in input.columns.nested_fields(declared=declared):
            is_plain = field.type == VARCHAR and len(field.path) == 1 and not declared
            types[field.path[-1].lower()].add(enum_type(field.shape.source_type) if is_plain else None)
    return {name: type for name, (type, *others) in types.items() if type and not others}


def _opaque(inputs: Sequence[QueryInput]) -> list[_Opaque]:
    return [
        _Opaque(one, field)
        for one in inputs
        for declared in (False, True)
        for field in one.columns.nested_fields(declared=declared)
        if field.type == JSON or (field.type == VARCHAR and field.shape.source_type and not declared)
    ]


def _json_fault(one: _Opaque, use: Use) -> str | None:
    """Returns what is wrong with a use of a JSON value."""
    match use.kind:
        case "order":
            return "order its values as text, in which 9 is above 100"
        case "mix":
            return "parse the text that it is combined with as JSON"
        case "literal" if not _is_unambiguous(one, use):
            return f"compare its JSON text with {use.detail[:60]!r}"
        case "cast" if one.may_be_decimal and _places(use) == 0:
            return "round its values"
        case "call" if use.detail in function_names() and not _DIGESTS.fullmatch(use.detail):
            name = "LIKE" if "~~" in use.detail else use.detail
            return f"apply {name} to its JSON text, in which strings have quotes"
        case "search":
            return "search its JSON text, in which strings have quotes and escapes"
    return None


def _text_fault(one: _Opaque, use: Use, fields: Sequence[_Opaque]) -> str | None:
    """Returns what is wrong with a use of a value's text. Text functions are allowed, because they can parse it."""
    type = one.field.shape.source_type
    if _PADDED.fullmatch(type):
        is_safe = not use.origin.calls and _harmless_padding(one, use, fields) == _ANY_TEXT
        return None if is_safe else "take the spaces that pad its values for text"
    if use.kind == "order" and type.startswith("enum "):
        return "order its labels alphabetically instead of as they were defined"
    if use.kind == "order":
        return "order its values as text, in which 9 is above 100"
    if use.kind == "equality" and (_SPELLED.match(type) or (_NUMBERS.match(type) and not _is_alike(one, use, fields))):
        return "compare its values as text, in which equal values can differ"
    if use.kind == "literal" and type in ("json", "jsonb") and not _is_unambiguous(one, use):
        return f"compare its JSON text with {use.detail[:60]!r}"
    if _parses_duration(one, use):
        return "fail to parse the comma after its days"
    return "round its values" if _places(use) is not None and not type.endswith(",0)") else None


def _parses_duration(one: _Opaque, use: Use) -> bool:
    is_cast = use.kind == "cast" and json.loads(use.detail)["id"] == "INTERVAL"
    return is_cast and one.field.shape.source_type == "duration"


def _harmless_padding(one: _Opaque, use: Use, fields: Sequence[_Opaque]) -> str:
    """Returns a pattern for the values with which a use has PostgreSQL's result. By default, they have no padding."""
    match use.kind:
        case "literal":  # Its equality is a use too.
            return _ANY_TEXT
        case "equality" | "order" if use.texts:
            exact = [] if use.origin.calls else [re.escape(text) for text in use.texts]
            trimmed = "|".join(re.escape(text.rstrip(" ")) for text in use.texts)
            return "|".join([*exact, rf"(?!({trimmed}) *\Z).*"])
        case "equality" | "order" if _is_alike(one, use, fields) and one.field.shape.source_type != "bpchar":
            return _ANY_TEXT
        case "cast" if _SKIPS_SPACES.fullmatch(json.loads(use.detail)["id"]):
            return _ANY_TEXT
        case "call" | "argument" if not use.origin.calls and _receives_padding(use):
            return _ANY_TEXT
        case "call" if not use.others:
            return _harmless_in_call(use.detail, use.texts)
    return _UNPADDED


def _receives_padding(use: Use) -> bool:
    """Returns whether a function is meant to see the padding. A Python function does, as it does in `each`."""
    is_matched = use.kind == "call" and _MATCHES.fullmatch(use.detail)
    return bool(is_matched or _KEEPS_PADDING.fullmatch(use.detail) or use.detail not in function_names())


def _harmless_in_call(name: str, texts: Sequence[str]) -> str:
    """Does the work of `_harmless_padding` for a function whose other arguments are these constants."""
    if name in ("trim", "rtrim") and all(" " in text for text in texts):
        return _ANY_TEXT
    if _SEARCHES.fullmatch(name) and not texts[0].endswith(" "):
        return _ANY_TEXT
    if _LIKE.fullmatch(name) and not texts[0].rstrip("%").endswith((" ", "_")):
        like = re.escape(texts[0]).replace("%", ".*").replace("_", ".")
        return _ANY_TEXT if texts[0].endswith("%") else rf"(?!(?{'i' * name.endswith('*')}:{like}) +\Z).*"
    return _UNPADDED


def _is_alike(one: _Opaque, use: Use, fields: Sequence[_Opaque]) -> bool:
    """Returns whether all operands of a comparison have the same original type."""
    type = one.field.shape.source_type
    return all(other is not None and fields[other].field.shape.source_type == type for other in use.others)


def _harmless_text(one: _Opaque, use: Use, fields: Sequence[_Opaque]) -> str | None:
    """Returns a pattern for the values with which a refused use is right, or None if there are no such values."""
    if _PADDED.fullmatch(one.field.shape.source_type) and not use.origin.is_json:
        return _harmless_padding(one, use, fields)
    if _parses_duration(one, use):
        return "[^,]*"
    if use.kind == "search" and None not in use.origin.keys:
        return use.detail
    is_mixed = one.field.is_inferred and not (use.kind == "call" and use.origin.is_json)
    if is_mixed or one.may_be_decimal or None in use.origin.keys or not _is_alike(one, use, fields):
        return None
    if use.origin.is_json:  # Only a string has a text of its own, which differs from its JSON text.
        return {"order": f"{ORDERED_STRING}|true|false", "call": '[^"].*'}.get(use.kind)
    spelled = _SPELLED.match(one.field.shape.source_type)
    return _ONE_SPELLING[spelled[1]] if spelled and use.kind == "equality" else None


def _is_unambiguous(one: _Opaque, use: Use) -> bool:
    """Returns whether a literal is written as the field writes that value. Text such as '10115' may mean a string."""
    try:
        value = normalized(from_json(literal := use.detail))
    except ValueError, RecursionError:
        return True  # DuckDB reports text that is not JSON.
    if literal[0] in "-0123456789" and use.origin.is_json and not (one.is_declared or use.origin.keys):
        return False
    if one.field.type == JSON or (one.field.shape.source_type == "jsonb" and literal.count('":') < 2):
        return literal == json_text(value, spaces=not use.origin.is_part)
    return literal == json_text(value) == json_text(value, spaces=True)  # The order of keys or the spacing is unknown.


def _places(use: Use) -> int | None:
    """Returns the number of decimal places to which an implicit cast rounds, or None if the use does not round."""
    types = nodes(json.loads(use.detail)) if use.kind == "cast" else ()
    exact = (one for one in types if re.fullmatch(r"\w*INT(EGER)?|DECIMAL", one.get("id", "")))
    return min(((one["type_info"] or {}).get("scale", 0) for one in exact), default=None)


def _explained(one: _Opaque, use: Use, fault: str, *, is_step: bool) -> str:
    path, type = one.field.path, one.field.shape.source_type
    name, column = path_text(path), path[0]

    def declaration(declared: str) -> str:
        return f"columns={json.dumps({column: declared})}" if is_step else f"--column '{column}={declared}'"

    if use.origin.keys:
        remedy = "extract text with ->>, and cast a number, as in (value ->> 'key')::DOUBLE"
        return f"a part of {name} has the type JSON, and the query would {fault}: {remedy}"
    if one.may_be_decimal:
        decimal = declaration(with_types(one.input.columns.types, {path: OPEN_DECIMAL})[column])
        remedy = f"if they are decimals, declare {decimal}, and otherwise read the text with ({name} ->> '$')"
        return f"{name} may hold decimals or text, and the query would {fault}: {remedy}"
    if use.origin.is_json:
        number = declaration(with_types(one.input.columns.types, {path: DOUBLE})[column])
        remedy = f"write TRY_CAST({name} AS DOUBLE) for numbers or ({name} ->> '$') for text, or declare {number}"
        if use.kind in ("call", "search"):
            remedy = f"write ({name} ->> '$') for its text, or TRY_CAST({name} AS DOUBLE) for numbers"
        return f"{name} has the type JSON, which holds values of several types, and the query would {fault}: {remedy}"
    casts = {"interval": f"{name}::INTERVAL", "numeric": f"{name}::DECIMAL(38,9)", "decimal": f"{name}::DECIMAL(38,9)"}
    casts |= {"character": f"rtrim({name})", "duration": f"replace({name}, ',', '')::INTERVAL"}
    if enum := enum_type(type):
        casts, type = {"enum": f"{name}::{enum[:1000]}"}, type.partition(' ["')[0]
    example = next((f", as in {cast}" for start, cast in casts.items() if type.startswith(start)), "")
    remedy = f"convert it{example}, or declare {declaration(one.input.columns.types[column])} to use its text"
    return f"{name} has the type {type[:100]} in its source, and the query would {fault}: {remedy}"


def _traced(
    connection: duckdb.DuckDBPyConnection, query: str, inputs: Sequence[QueryInput], fields: Sequence[_Opaque]
) -> tuple[list[Use], dict[str, Value]]:
    """Returns how a query uses these fields, and which of them each of its result columns contains."""
    if not fields:
        return [], {}
    tables: dict[str, dict[str, Value]] = {one.name: defaultdict(frozenset) for one in inputs}
    for at, (input, field) in enumerate(fields):
        place = tuple(name.lower() for name in field.path[1:] if name)
        calls = () if _PADDED.fullmatch(field.shape.source_type) else None
        tables[input.name][field.path[0]] |= {Origin(at, place, field.type == JSON, calls=calls)}
    with connection.cursor() as cursor:
        for one in inputs:
            nulls = ", ".join(f"NULL::{type} AS {quoted(name)}" for name, type in one.types.items())
            cursor.execute(f"CREATE TEMP TABLE {quoted(one.name)} AS SELECT {nulls} LIMIT 0")
        try:
            names = cursor.sql(query).columns
        except duckdb.Error:
            return [], {}
        found = serialized_plan(cursor, with_marked_casts(syntax_tree(query)))
    if not found["error"]:
        uses, results = uses_in(found["plans"][0], tables)
        return uses, dict(zip(names, results, strict=False))
    for name in (one.field.path[0] for one in fields if one.field.path[0].lower() in query.lower()):
        raise InvalidArgument(
            f"cannot check whether the query treats {name} as its text: name each cast in a subquery with AS, or "
            f"declare the type of the column ({found['error_message'].splitlines()[0]})"
        )
    return [], {}


def serialized_plan(cursor: duckdb.DuckDBPyConnection, tree: Node) -> Node:
    """Returns DuckDB's plan of a query, or its error, as JSON. It may change the tree."""
    if (found := _plan(cursor, tree))["error"]:
        _replace_table_functions(cursor, tree)
        found = _plan(cursor, tree)
    return found


def _plan(cursor: duckdb.DuckDBPyConnection, tree: Node) -> Node:
    [[text]] = cursor.execute("SELECT json_serialize_plan(?)", [query_text(tree)]).fetchall()
    return dict(json.loads(text))


def _replace_table_functions(cursor: duckdb.DuckDBPyConnection, tree: Node) -> None:
    """Replaces functions such as `read_csv`, whose plans DuckDB cannot serialise, by empty tables."""
    for at, one in enumerate([one for one in nodes(tree) if one.get("type") == "TABLE_FUNCTION"]):
        with suppress(duckdb.BinderException):  # The function reads columns of the query.
            rows = query_text(select([expression("*")], one))
            cursor.execute(f"CREATE OR REPLACE TEMP TABLE {OWN}{at} AS {rows} LIMIT 0")
            alias = one["alias"] or one["function"]["function_name"]
            one.clear()
            one.update(table(f"{OWN}{at}", alias))
