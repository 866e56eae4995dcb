"""Validates Avro schemas, and checks whether data written with one schema can be read with another.

The checks follow Avro's schema resolution rules. The Avro library's own comparison is not used, because it takes
minutes for a record with many fields and identifies fields by number.

Pure: this module does no I/O.
"""

import warnings
from collections.abc import Collection, Iterable
from typing import Any

from magnetar.metadata.model.schema_records import SchemaType
from magnetar.schema_registry.schema_text import SchemaText, compact_json, invalid, parsed_json

_READ_AS = {
    "int": ("long", "float", "double"),
    "long": ("float", "double"),
    "float": ("double",),
    "string": ("bytes",),
    "bytes": ("string",),
}
"""Maps each writer type to the other reader types that can read it."""
_PRIMITIVES = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")
_NAMED = ("record", "enum", "fixed")
UNION_MAX = 250
"""Maximum number of types in a union. It is limited because the Avro library compares every pair of types."""
SHOWN_MAX = 5
PROBLEMS_MAX = 10


def canonical_avro(schema: SchemaText) -> str:
    """Returns the canonical text to store. Raises InvalidSchema."""
    _parsed(schema)
    return compact_json(SchemaType.AVRO, parsed_json(SchemaType.AVRO, schema.text))


def avro_identity(text: str) -> str:
    """Returns a form of a valid schema that ignores key order and the spelling of names and of primitive types.

    Unlike Avro's Parsing Canonical Form, it keeps defaults, aliases, documentation and logical types.
    """
    try:
        return compact_json(SchemaType.AVRO, _expand(parsed_json(SchemaType.AVRO, text), ""), sort_keys=True)
    except RecursionError:
        raise invalid(SchemaType.AVRO, "it is nested too deeply") from None


def _expand(schema: Any, namespace: str) -> Any:
    """Returns the schema with full names. `namespace` is that of the enclosing named type."""
    if isinstance(schema, str):
        return schema if schema in _PRIMITIVES else _full_name(schema, namespace)
    if isinstance(schema, list):
        return [_expand(branch, namespace) for branch in schema]
    if not isinstance(schema, dict):
        return schema
    if schema.keys() == {"type"}:
        return _expand(schema["type"], namespace)
    result, kind = dict(schema), schema.get("type")
    if kind in (*_NAMED, "error"):
        result["name"] = _full_name(schema["name"], result.pop("namespace", namespace) or "")
        namespace = result["name"].rpartition(".")[0]
        if isinstance(aliases := result.pop("aliases", None), list) and aliases:
            result["aliases"] = sorted(_full_name(str(alias), namespace) for alias in aliases)
    if kind in ("record", "error"):
        result["fields"] = [_expand_field(field, namespace) for field in schema["fields"]]
    elif kind in ("array", "map"):
        part = "items" if kind == "array" else "values"
        result[part] = _expand(schema.get(part), namespace)
    return result


def _expand_field(field: dict[str, Any], namespace: str) -> dict[str, Any]:
    implied: tuple[object, ...] = (("order", "ascending"), ("aliases", []), ("doc", None))
    return {name: value for name, value in field.items() if (name, value) not in implied} | {
        "type": _expand(field.get("type"), namespace)
    }


def _full_name(name: str, namespace: str) -> str:
    return name if "." in name or not namespace else f"{namespace}.{name}"


def avro_problems(reader: SchemaText, writer: SchemaText) -> list[str]:
    """Returns why the reader's schema cannot read everything written with the writer's, or an empty list."""
    try:
        found = list(_Resolution(reader.may_rename or writer.may_rename).problems(_parsed(reader), _parsed(writer), ""))
    except RecursionError:
        return ["the schemas are nested too deeply to compare"]
    return list(dict.fromkeys(found))[:PROBLEMS_MAX]


def unread_fields(reader: SchemaText, writer: SchemaText, is_earlier: bool) -> list[str]:
    """Returns the paths of the first few fields of the writer that the reader would skip or change, at any depth.

    Args:
        is_earlier: Whether the writer is an earlier version, whose fields and symbols the reader may have dropped.
    """
    found, compared, pending = list[str](), set[tuple[int, int]](), [(_parsed(reader), _parsed(writer), "")]
    while pending and len(found) < SHOWN_MAX:
        wanted, written, path = pending.pop()
        if wanted is None or (pair := (id(wanted), id(written))) in compared:
            continue
        compared.add(pair)
        if written.type == "union":
            pending += [(wanted, branch, path) for branch in written.schemas]
        elif wanted.type == "union":
            pending.append((_branch_for(wanted.schemas, written), written, path))
        elif wanted.type == written.type == "array":
            pending.append((wanted.items, written.items, path))
        elif wanted.type == written.type == "map":
            pending.append((wanted.values, written.values, path))
        elif wanted.type == written.type == "record":
            unread = {one.name: one.type for one in written.fields}
            for one in wanted.fields:
                if name := next((name for name in (one.name, *_aliases(one)) if name in unread), None):
                    pending.append((one.type, unread.pop(name), f"{path}{name}."))
            found += [] if is_earlier else [path + name for name in unread]
        elif wanted.type == written.type == "enum":  # An unknown symbol fails by itself, unless there is a default.
            if not is_earlier and wanted.props.get("default") and not {*written.symbols} <= {*wanted.symbols}:
                found.append(path.rstrip("."))
        elif None not in (units := {_unit(wanted), _unit(written)}) and len(units) > 1:
            found.append(path.rstrip("."))
    return found[:SHOWN_MAX]


def _unit(schema: Any) -> str | None:
    """Returns what the number of a logical type counts. Readers apply their own unit to the writer's number."""
    logical = schema.props.get("logicalType")
    return f"{logical} {schema.props.get('scale', 0)}".removeprefix("local-") if logical else None


def _parsed(schema: SchemaText) -> Any:
    # Imported here to save memory in brokers that have no schemas.
    from avro.errors import AvroException, AvroWarning
    from avro.name import Names
    from avro.schema import make_avsc_object

    warnings.simplefilter("ignore", AvroWarning)  # Unknown logical types are allowed.
    try:
        names = Names()
        for _, text in schema.named:
            make_avsc_object(parsed_json(SchemaType.AVRO, text), names)
        parsed = parsed_json(SchemaType.AVRO, schema.text)
        _check_unions(parsed)
        return make_avsc_object(parsed, names)
    except RecursionError:
        raise invalid(SchemaType.AVRO, "it is nested too deeply") from None
    except (AvroException, TypeError, KeyError, AttributeError, OverflowError) as error:
        raise invalid(SchemaType.AVRO, error) from None


def _check_unions(schema: Any) -> None:
    """Raises InvalidSchema if any union has more than UNION_MAX types."""
    if isinstance(schema, list):
        if len(schema) > UNION_MAX:
            raise invalid(SchemaType.AVRO, f"a union may have at most {UNION_MAX} types (types=`{len(schema)}`)")
        for branch in schema:
            _check_unions(branch)
    elif isinstance(schema, dict):
        fields = schema.get("fields")
        for part in (*(fields if isinstance(fields, list) else ()), *map(schema.get, ("type", "items", "values"))):
            _check_unions(part)


class _Resolution:
    """Applies the schema resolution rules. Each pair of schemas is compared once, as records may be recursive."""

    def __init__(self, may_rename: bool = False) -> None:
        self._named = ("enum", "fixed") if may_rename else _NAMED
        self._compared: set[tuple[int, int]] = set()

    def problems(self, reader: Any, writer: Any, field: str) -> Iterable[str]:
        pair = id(reader), id(writer)
        if pair in self._compared:
            return
        self._compared.add(pair)
        if writer.type == "union":
            for branch in writer.schemas:
                yield from self.problems(reader, branch, field)
        elif reader.type == "union":
            chosen = _branch_for(reader.schemas, writer)
            if chosen is None:
                yield _at(field, f"{_name(writer)} is not allowed any more")
            else:
                yield from self.problems(chosen, writer, field)
        elif reader.type != writer.type:
            if reader.type not in _READ_AS.get(writer.type, ()):
                yield _at(field, f"the type changed from {_name(writer)} to {_name(reader)}")
            else:
                yield from _changed_meaning(reader, writer, field)
        else:
            yield from self._same_type(reader, writer, field)

    def _same_type(self, reader: Any, writer: Any, field: str) -> Iterable[str]:
        if reader.type in self._named and not _has_name(reader, writer):
            yield _at(field, f"the type changed from {_name(writer)} to {_name(reader)}")
        elif reader.type == "record":
            yield from self._record(reader, writer, field)
        elif reader.type == "array":
            yield from self.problems(reader.items, writer.items, f"{field}[]")
        elif reader.type == "map":
            yield from self.problems(reader.values, writer.values, f"{field}[]")
        elif reader.type == "enum":
            missing = sorted(set(writer.symbols) - set(reader.symbols))
            if missing and not reader.props.get("default"):
                yield _at(field, f"{', '.join(missing[:SHOWN_MAX])} is not allowed any more")
        elif reader.type == "fixed" and reader.size != writer.size:
            yield _at(field, f"the size changed from {writer.size} to {reader.size} bytes")
        yield from _changed_meaning(reader, writer, field)

    def _record(self, reader: Any, writer: Any, field: str) -> Iterable[str]:
        written = {one.name: one for one in writer.fields}
        for one in reader.fields:
            names = [one.name, *_aliases(one)]
            before = next((written[name] for name in names if name in written), None)
            inner = f"{field}.{one.name}" if field else one.name
            if before is not None:
                yield from self.problems(one.type, before.type, inner)
            elif not one.has_default:
                yield _at(inner, "earlier messages lack this field, and it has no default")
            elif not _is_valid_default(one.type, one.default):
                yield _at(inner, f"earlier messages lack this field, and its default is not a valid {_name(one.type)}")


def _changed_meaning(reader: Any, writer: Any, field: str) -> Iterable[str]:
    for meaning in ("logicalType", "scale"):
        new, old = reader.props.get(meaning), writer.props.get(meaning)
        if None not in (new, old) and new != old:
            yield _at(field, f"the {meaning} changed from {old} to {new}")


def _is_valid_default(schema: Any, value: Any) -> bool:
    """Returns whether the JSON value of a default has the schema's type."""
    match schema.type:
        case "union":
            return any(_is_valid_default(branch, value) for branch in schema.schemas)
        case "array":
            return isinstance(value, list) and all(_is_valid_default(schema.items, item) for item in value)
        case "map":
            return isinstance(value, dict) and all(_is_valid_default(schema.values, item) for item in value.values())
        case "record" | "error":
            return isinstance(value, dict) and all(
                _is_valid_default(one.type, value[one.name]) if one.name in value else one.has_default
                for one in schema.fields
            )
        case "enum":
            return value in schema.symbols
        case "int" | "long":
            return type(value) in (int, float) and value == int(value)
        case "float" | "double":
            return type(value) in (int, float) or value in ("NaN", "Infinity", "-Infinity")
        case "boolean":
            return isinstance(value, bool)
        case "null":
            return value is None
    return isinstance(value, str)


def _branch_for(branches: Collection[Any], writer: Any) -> Any:
    """Returns the union branch that reads the writer's type, or None if there is none."""
    for branch in branches if writer.type in _NAMED else ():  # Branches may differ only in their namespace.
        if branch.type == writer.type and branch.fullname == writer.fullname:
            return branch
    readable = None
    for branch in branches:
        if branch.type == writer.type and (branch.type not in _NAMED or _has_name(branch, writer)):
            return branch
        if readable is None and branch.type in _READ_AS.get(writer.type, ()):
            readable = branch
    return readable


def _has_name(reader: Any, writer: Any) -> bool:
    return reader.name == writer.name or not {writer.name, writer.fullname}.isdisjoint(_aliases(reader))


def _aliases(named: Any) -> Collection[str]:
    found = named.props.get("aliases")
    return found if isinstance(found, list) else ()


def _name(schema: Any) -> str:
    return f"{schema.type} {schema.name}" if schema.type in _NAMED else str(schema.type)


def _at(field: str, problem: str) -> str:
    return f"field {field}: {problem}" if field else problem
