"""Validates JSON Schemas, and checks whether one schema allows everything that another allows.

The comparison is conservative: anything that it cannot decide counts as a problem. It makes two assumptions in the
user's favour:

1. Documents have only the properties that are listed in their schema. Without this assumption, no optional property
   could ever be added, because an old document might already have a property of that name with another type.
2. The branches of `oneOf` are mutually exclusive.

A reference to another document is never fetched. Either that document must be registered with the schema, or the
reference must be identical in both schemas.

Pure: this module does no I/O.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import unquote

from magnetar.metadata.model.schema_records import SchemaType
from magnetar.schema_registry.schema_text import SchemaText, compact_json, invalid, parsed_json

STEPS_MAX = 50_000
REFERENCES_MAX = 100
"""Maximum length of a chain of references before it reaches a definition."""
PROBLEMS_MAX = 10

_TYPES = {"null", "boolean", "object", "array", "number", "string", "integer"}
_NUMBERS = frozenset({"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"})
_LOWEST = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties", "minContains")
_HIGHEST = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties", "maxContains")
_SAME = (
    "multipleOf", "pattern", "format", "contentEncoding", "uniqueItems", "not", "if", "then", "else", "allOf",
    "patternProperties", "propertyNames", "dependentRequired", "dependentSchemas", "dependencies", "contains",
    "unevaluatedItems", "unevaluatedProperties", "additionalItems", "$dynamicRef", "$recursiveRef",
)  # fmt: skip
"""Keywords that must be identical in both schemas, or absent from the reader's schema."""
_COMPARED = {"type", "enum", "const", "properties", "required", "additionalProperties", "items", "prefixItems"}
_CONSTRAINTS = {*_LOWEST, *_HIGHEST, *_SAME, *_COMPARED, "anyOf", "oneOf", "$ref"}
"""The keywords that constrain values. All other keywords are annotations."""


_ANYTHING: list[Any] = [{}]
"""The alternatives of the schema `true`: a single schema that allows anything."""


class Node(NamedTuple):
    """A schema, together with the document against which its references are resolved."""

    schema: Any
    document: Any


class _TooComplex(Exception):
    pass


def canonical_json_schema(schema: SchemaText) -> str:
    """Returns the canonical text to store. Raises InvalidSchema."""
    parsed = parsed_json(SchemaType.JSON, schema.text)
    try:
        _check(parsed, "")
        return compact_json(SchemaType.JSON, parsed)
    except RecursionError:
        raise invalid(SchemaType.JSON, "it is nested too deeply") from None


def json_schema_problems(reader: SchemaText, writer: SchemaText) -> list[str]:
    """Returns why a value that the writer's schema allows may fail the reader's schema, or an empty list."""
    reading, writing = (parsed_json(SchemaType.JSON, one.text) for one in (reader, writer))
    try:
        found = _Comparison(reader, writer).problems(Node(reading, reading), Node(writing, writing), "")
    except _TooComplex, RecursionError:
        return ["the schemas are too complex to compare"]
    return list(dict.fromkeys(found))[:PROBLEMS_MAX]


# --- validation ---


def _check(schema: Any, place: str) -> None:
    """Raises InvalidSchema if a keyword has a value of the wrong type."""
    if isinstance(schema, bool):
        return
    if not isinstance(schema, dict):
        raise invalid(SchemaType.JSON, f"an object or a boolean is expected at `{place or '/'}`")
    for keyword, value in schema.items():
        is_valid = _SHAPES.get(keyword)
        if is_valid is not None and not is_valid(value):
            raise invalid(SchemaType.JSON, f"`{keyword}` has an invalid value at `{place or '/'}`")
        for name, part in _parts(keyword, value):
            _check(part, f"{place}/{keyword}{name}")


def _parts(keyword: str, value: Any) -> Iterable[tuple[str, Any]]:
    """Returns the subschemas in a keyword's value, each with its relative path."""
    if keyword in ("properties", "patternProperties", "$defs", "definitions", "dependentSchemas"):
        return [(f"/{name}", part) for name, part in value.items()]
    if keyword in ("anyOf", "oneOf", "allOf", "prefixItems") or (keyword == "items" and isinstance(value, list)):
        return [(f"/{index}", part) for index, part in enumerate(value)]
    if keyword in ("items", "additionalProperties", "not", "if", "then", "else", "contains", "propertyNames"):
        return [("", value)]
    return []


def _is_count(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and value >= 0 and value == int(value)


def _is_type(value: Any) -> bool:
    names = value if isinstance(value, list) else [value]
    return bool(names) and all(isinstance(name, str) and name in _TYPES for name in names)


def _are_names(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(name, str) for name in value)


def _is(*types: type) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, types)


_SHAPES: Mapping[str, Callable[[Any], bool]] = {
    "type": _is_type,
    "required": _are_names,
    "enum": _is(list),
    **dict.fromkeys(_NUMBERS, _is(int, float)),  # Old drafts have `exclusiveMinimum: true`.
    **dict.fromkeys({*_LOWEST, *_HIGHEST} - _NUMBERS, _is_count),
    **dict.fromkeys(("$ref", "pattern", "format", "$id", "$schema"), _is(str)),
    **dict.fromkeys(("properties", "patternProperties", "$defs", "definitions", "dependentSchemas"), _is(dict)),
    **dict.fromkeys(("anyOf", "oneOf", "allOf", "prefixItems"), _is(list)),
    "uniqueItems": _is(bool),
}


# --- compatibility ---


class _Comparison:
    """Compares a reader's schema with a writer's schema.

    `_failed` holds the pairs that have a problem. `_open` holds the pairs that are being compared, which count as
    compatible because a schema may be recursive.
    """

    def __init__(self, reader: SchemaText, writer: SchemaText) -> None:
        self._named = [
            {name: parsed_json(SchemaType.JSON, text) for name, text in one.named} for one in (reader, writer)
        ]
        self._anchors: dict[int, dict[str, Any]] = {}
        self._branches: dict[int, list[Any]] = {}
        self._own: dict[tuple[int, int], tuple[str, list[str]]] = {}
        """Cached results for each pair, because a large schema may be referenced many times."""
        self._failed: dict[tuple[int, int], list[str]] = {}
        self._open: set[tuple[int, int]] = set()
        self._steps = 0

    def problems(self, reader: Node, writer: Node, field: str) -> list[str]:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise _TooComplex
        if isinstance(reader.schema, dict) and isinstance(writer.schema, dict):
            outside = reader.schema.get("$ref")
            if outside is not None and outside == writer.schema.get("$ref") and self._target(reader, 0) is None:
                return []
        try:
            reader, writer = self._resolved(reader, 0), self._resolved(writer, 1)
        except LookupError as unknown:
            return [_at(field, f"cannot tell: the reference {unknown.args[0]} is not in any registered schema")]
        pair = id(reader.schema), id(writer.schema)
        if pair in self._open or writer.schema is False or reader.schema is True:
            return []
        if pair in self._failed:
            return self._failed[pair]
        self._open.add(pair)
        try:
            found = self._compared(reader, writer, field)
        finally:
            self._open.discard(pair)
        if found:
            self._failed[pair] = found
        return found

    def _compared(self, reader: Node, writer: Node, field: str) -> list[str]:
        if reader.schema is False:
            return [_at(field, "nothing is allowed any more")]
        reading, writing = self._split(reader.schema), self._split(writer.schema)
        if reading[0] is reader.schema and writing[0] is writer.schema:
            return self._plain(reader, writer, field)
        found: list[str] = []
        for branch in writing:
            tried = [self.problems(Node(one, reader.document), Node(branch, writer.document), field) for one in reading]
            if all(tried):
                shown = _shown(branch)
                found += tried[0] if len(tried) == 1 else [_at(field, f"{shown} is not allowed any more")]
        return found

    def _split(self, schema: Any) -> list[Any]:
        """Returns a schema's alternatives, or the schema itself if it has none. Always returns the same objects."""
        if not isinstance(schema, dict):
            return _ANYTHING
        known = self._branches.get(id(schema))
        if known is None:
            known = self._branches[id(schema)] = _alternatives(schema)
        return known

    # --- references ---

    def _resolved(self, node: Node, side: int) -> Node:
        """Follows references and returns their target. Raises LookupError with a reference that is unknown."""
        for _ in range(REFERENCES_MAX):
            schema = node.schema
            if not isinstance(schema, dict):
                return node
            constraints = _CONSTRAINTS & schema.keys()
            if constraints == {"allOf"} and len(schema["allOf"]) == 1:
                node = Node(schema["allOf"][0], node.document)
            elif "$ref" not in constraints:
                return node
            else:
                target = self._target(node, side) if len(constraints) == 1 else None
                if target is None:
                    raise LookupError(schema["$ref"])
                node = target
        raise LookupError(node.schema["$ref"] if isinstance(node.schema, dict) else "#")

    def _target(self, node: Node, side: int) -> Node | None:
        name, _, pointer = node.schema["$ref"].partition("#")
        document = self._named[side].get(name) if name else node.document
        if document is None:
            return None
        if pointer and not pointer.startswith("/"):
            if id(document) not in self._anchors:
                self._anchors[id(document)] = dict(_anchors_in(document))
            anchored = self._anchors[id(document)].get(pointer)
            return None if anchored is None else Node(anchored, document)
        found = document
        for step in pointer.split("/")[1:]:
            key = step.replace("~1", "/").replace("~0", "~")
            if isinstance(found, dict) and unquote(key) in found:  # Some generators do not percent-encode names.
                key = unquote(key)
            if isinstance(found, dict) and key in found:
                found = found[key]
            elif isinstance(found, list) and key.isdecimal() and int(key) < len(found):
                found = found[int(key)]
            else:
                return None
        return Node(found, document)

    # --- schemas without alternatives ---

    def _plain(self, reader: Node, writer: Node, field: str) -> list[str]:
        pair = id(reader.schema), id(writer.schema)
        if pair not in self._own:
            compared = reader.schema, writer.schema
            self._own[pair] = _type_problem(*compared), _limit_problems(*compared)
        found, limits = self._own[pair]
        if found:
            return [_at(field, found)]
        problems = [_at(field, problem) for problem in limits]
        for keyword in ("anyOf", "oneOf"):
            new, old = reader.schema.get(keyword, []), writer.schema.get(keyword)
            for one, before in zip(new, old, strict=True) if new == old else ():
                # The branches are identical, but the targets of their references may have changed.
                problems += self.problems(Node(one, reader.document), Node(before, writer.document), field)
        problems += self._object(reader, writer, field)
        return problems + self._array(reader, writer, field)

    def _object(self, reader: Node, writer: Node, field: str) -> list[str]:
        reading, writing = reader.schema, writer.schema
        new, old = reading.get("properties", {}), writing.get("properties", {})
        always_there = set(writing.get("required", ()))
        found = [
            _at(_inner(field, name), "it is required, but earlier messages may lack it")
            for name in reading.get("required", ())
            if name not in always_there
        ]
        others, old_others = _other_properties(reading), writing.get("additionalProperties", False)
        for name, schema in new.items():
            before = old.get(name, old_others if isinstance(old_others, dict) else False)
            found += self.problems(Node(schema, reader.document), Node(before, writer.document), _inner(field, name))
        if others is True:
            return found
        for name in old.keys() - new.keys():
            if others is False:
                found.append(_at(_inner(field, name), "it was removed, and other fields are not allowed"))
            else:
                before = Node(old[name], writer.document)
                found += self.problems(Node(others, reader.document), before, _inner(field, name))
        if old_others is not False:
            found += self.problems(Node(others, reader.document), Node(old_others, writer.document), _inner(field, "*"))
        return found

    def _array(self, reader: Node, writer: Node, field: str) -> list[str]:
        first, rest = _items(reader.schema)
        old_first, old_rest = _items(writer.schema)
        found: list[str] = []
        for index in range(max(len(first), len(old_first))):
            new = first[index] if index < len(first) else rest
            old = old_first[index] if index < len(old_first) else old_rest
            found += self.problems(Node(new, reader.document), Node(old, writer.document), f"{field}[{index}]")
        return found + self.problems(Node(rest, reader.document), Node(old_rest, writer.document), f"{field}[]")


def _anchors_in(schema: Any) -> Iterable[tuple[str, Any]]:
    """Yields the subschemas that a reference such as `#address` can name, each with its name."""
    for keyword, value in schema.items() if isinstance(schema, dict) else ():
        if isinstance(value, str) and (keyword == "$anchor" or (keyword in ("$id", "id") and value.startswith("#"))):
            yield value.removeprefix("#"), schema
        for _, part in _parts(keyword, value):
            yield from _anchors_in(part)


def _other_properties(schema: Mapping[str, Any]) -> Any:
    """Returns the schema of the properties that `properties` does not list."""
    lists_all = schema.keys().isdisjoint(("allOf", "anyOf", "oneOf", "if", "patternProperties", "dependentSchemas"))
    return schema.get("additionalProperties", not (lists_all and schema.get("unevaluatedProperties") is False))


def _items(schema: Mapping[str, Any]) -> tuple[list[Any], Any]:
    """Returns the schemas of an array's leading items, and the schema of all remaining items."""
    items = schema.get("items", True)
    if isinstance(items, list):
        return items, schema.get("additionalItems", True)
    return schema.get("prefixItems", []), items


def _alternatives(schema: dict[str, Any]) -> list[Any]:
    constraints = _CONSTRAINTS & schema.keys()
    for keyword in ("anyOf", "oneOf"):
        if constraints == {keyword}:
            return list(schema[keyword]) or [False]
    types = schema.get("type")
    if isinstance(types, list):
        return [{**schema, "type": name} for name in types]
    return [schema]


def _type_problem(reader: Mapping[str, Any], writer: Mapping[str, Any]) -> str:
    """Returns an incompatibility of types or enumerated values, or "". Each schema has at most one type."""
    values = _values(writer)
    written = {_type_of(value) for value in values} if values is not None else {writer.get("type", "")}
    wanted = reader.get("type")
    if wanted is not None and not written <= ({"number", "integer"} if wanted == "number" else {wanted}):
        return f"the type changed from {', '.join(sorted(filter(None, written))) or 'any type'} to {wanted}"
    allowed = _values(reader)
    if allowed is not None:
        if values is None:
            return "only some values are allowed now"
        known = set(map(_comparable, allowed))
        missing = [value for value in values if _comparable(value) not in known]
        if missing:
            return f"{', '.join(map(_short, missing[:5]))} is not allowed any more"
    return ""


def _limit_problems(reader: Mapping[str, Any], writer: Mapping[str, Any]) -> list[str]:
    found = []
    for keyword in (*_LOWEST, *_HIGHEST):
        new, old = reader.get(keyword), writer.get(keyword)
        if new is None or (new == 0 and keyword in _LOWEST and keyword not in _NUMBERS):
            continue  # The reader's schema sets no limit.
        if old is None or (new > old if keyword in _LOWEST else new < old):
            found.append(f"{keyword} is stricter than before")
    for keyword in _SAME:
        if reader.get(keyword) in (None, False):
            continue
        if reader[keyword] != writer.get(keyword) or "$ref" in _short(reader[keyword], len_max=None):
            found.append(f"cannot tell whether {keyword} still allows all earlier values")
    for keyword in ("anyOf", "oneOf"):
        if keyword in reader and reader[keyword] != writer.get(keyword):
            found.append(f"cannot tell what {keyword} allows in combination with other keywords")
    return found


def _values(schema: Mapping[str, Any]) -> list[Any] | None:
    """Returns all allowed values if the schema enumerates them, otherwise None."""
    if "const" in schema:
        return [schema["const"]]
    listed = schema.get("enum")
    return None if listed is None else list(listed)


def _comparable(value: Any) -> Any:
    """Returns a hashable form of the value, which is equal for equal values."""
    return (json.dumps(value, sort_keys=True),) if isinstance(value, list | dict | bool) else value


def _type_of(value: Any) -> str:
    if value is None:
        return "null"
    names = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object"}
    return names[type(value)]


def _shown(schema: Any) -> str:
    if not isinstance(schema, dict):
        return "a value"
    return str(schema.get("title") or schema.get("type") or schema.get("$ref") or "an alternative")[:80]


def _short(value: Any, len_max: int | None = 40) -> str:
    return compact_json(SchemaType.JSON, value)[:len_max]


def _inner(field: str, name: str) -> str:
    return f"{field}.{name}" if field else name


def _at(field: str, problem: str) -> str:
    return f"field {field}: {problem}" if field else problem
