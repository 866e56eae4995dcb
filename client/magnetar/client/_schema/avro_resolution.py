"""Resolves a writer's Avro schema against a reader's.

fastavro's own resolution can change values. It takes the first branch of a union to which a value can be converted,
even if a later branch has the value's own type, and it prefers a field's alias to its name. This module therefore
builds a single schema that has the writer's encoding. Where the reader needs another value, that schema has a logical
type with a conversion function. fastavro's compiled reader can use it without a reader's schema.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from operator import itemgetter
from typing import Any, NamedTuple, NoReturn

from magnetar.client._schema.avro_defaults import default_of

_CONVERTED = "magnetar-converted"
_RECORDS = ("record", "error")
_NAMED = (*_RECORDS, "enum", "fixed")


class ParsedAvro(NamedTuple):
    """A schema and its named types, as parsed by fastavro."""

    schema: Any
    named: Mapping[str, Any]

    def definition(self, part: Any) -> Any:
        """Returns a part of the schema as a dict, or as a list if it is a union."""
        return self.named.get(part, {"type": part}) if isinstance(part, str) else part


def resolved(writer: ParsedAvro, reader: ParsedAvro, readers: dict[str, Any]) -> Any:
    """Returns a parsed schema that decodes the writer's data to the reader's values.

    If the schemas do not match, decoding raises ValueError, but only for the values that are affected.

    Args:
        readers: fastavro's readers for logical types, to which the conversion is added.
    """
    if writer == reader and isinstance(writer.schema, dict) and writer.schema["type"] in _RECORDS:
        return writer.schema
    for kind in ("null", "int", "long", "string", "bytes", "enum", "record"):
        readers.setdefault(f"{kind}-{_CONVERTED}", lambda value, schema, *_: schema["convert"](value))
    if writer == reader:
        return _in_record(writer.schema, writer.named)
    resolver = _Resolver(writer, reader, readers)
    return _in_record(resolver.resolve(writer.schema, reader.schema), resolver.records)


def _in_record(schema: Any, named: Mapping[str, Any]) -> Any:
    """Wraps a parsed schema in a record whose marks keep fastavro from parsing it again, without its named types."""
    field = {"name": "value", "type": schema}
    root = _converted({"type": "record", "name": "root", "fields": [field]}, itemgetter("value"))
    return {**root, "__fastavro_parsed": True, "__named_schemas": named}


class _Resolver:
    """Builds the resolved schema. `records` has one named type for each pair of records, which may be recursive."""

    def __init__(self, writer: ParsedAvro, reader: ParsedAvro, readers: Mapping[str, Any]) -> None:
        self.records: dict[str, Any] = {}
        self._writer = writer
        self._reader = reader
        self._readers = readers

    def resolve(self, written: Any, wanted: Any) -> Any:
        """Resolves one type. `wanted` is None for a value that the reader discards."""
        written = self._writer.definition(written)
        if isinstance(written, list):
            return [self.resolve(branch, wanted) for branch in written]
        kind = written["type"]
        if wanted is not None and (wanted := self._closest(written, wanted)) is None:
            return _failing(f"the consumer's schema cannot read the type {written.get('name', kind)}")
        if kind in _RECORDS:
            name = f"{written['name']} as {wanted['name'] if wanted else ''}"
            if name not in self.records:
                self.records[name] = None
                self.records[name] = {**self._record(written, wanted), "name": name}
            return name
        if kind in ("array", "map"):
            part = "items" if kind == "array" else "values"
            return {"type": kind, part: self.resolve(written[part], wanted and wanted[part])}
        if wanted is None:
            return "bytes" if kind == "string" else {key: one for key, one in written.items() if key != "logicalType"}
        if kind == "enum":
            return _enum(written, wanted)
        convert = _PROMOTIONS.get((kind, wanted["type"]))
        is_logical = f"{kind}-{written.get('logicalType')}" in self._readers
        return written if convert is None or is_logical else _converted(written, convert)

    def _closest(self, written: Any, wanted: Any) -> Any:
        """Returns the reader's type, or the branch of its union, that best matches the writer's. None if none does."""
        branches = map(self._reader.definition, wanted if isinstance(wanted, list) else [wanted])
        matches = [(distance, one) for one in branches if (distance := _distance(written, one)) is not None]
        return min(matches, key=itemgetter(0))[1] if matches else None

    def _record(self, written: Any, wanted: Any) -> dict[str, Any]:
        names = dict.fromkeys(field["name"] for field in written["fields"])
        wanted_fields = wanted["fields"] if wanted else []
        targets = {field["name"]: field for field in wanted_fields if field["name"] in names}
        defaults = {}
        for field in (field for field in wanted_fields if field["name"] not in names):
            if alias := next((one for one in field.get("aliases", ()) if one in names and one not in targets), None):
                targets[alias] = field
            elif "default" in field:
                defaults[field["name"]] = default_of(field, self._reader.named, self._readers)
            else:
                return _failing(f"the message lacks the field {field['name']}, which has no default")
        fields = [
            {"name": field["name"], "type": self.resolve(field["type"], targets.get(field["name"], {}).get("type"))}
            for field in written["fields"]
        ]
        kept = [(name, targets[name]["name"]) for name in names if name in targets]
        is_mutable = any(isinstance(value, list | dict) for value in defaults.values())

        def convert(row: dict[str, Any]) -> dict[str, Any]:
            return {new: row[old] for old, new in kept} | (deepcopy(defaults) if is_mutable else defaults)

        return _converted({"type": "record", "fields": fields}, convert)


def _distance(written: Any, wanted: Any) -> int | None:
    """Returns 0 for the same type, a higher number for a looser match, and None if the types do not match."""
    old, new = ("record" if one["type"] in _RECORDS else one["type"] for one in (written, wanted))
    if old != new:
        return (1 if new == "long" else 2) if (old, new) in _PROMOTIONS else None
    if old not in _NAMED:
        return 0
    if old == "fixed" and written["size"] != wanted["size"]:
        return None
    name, aliases = written["name"], wanted.get("aliases", ())
    short = name.rpartition(".")[2]
    matches = [name == wanted["name"], name in aliases, short == wanted["name"].rpartition(".")[2], short in aliases]
    return matches.index(True) if any(matches) else None


def _float_if_exact(number: int) -> float:
    return float(number) if float(number) == number else number


_PROMOTIONS: Mapping[tuple[str, str], Callable[[Any], Any] | None] = {
    ("int", "long"): None,
    ("float", "double"): None,
    **{(old, new): _float_if_exact for old in ("int", "long") for new in ("float", "double")},
    ("string", "bytes"): str.encode,
    ("bytes", "string"): bytes.decode,
}
"""The conversion for each pair of a writer's type and another type that can read it. None keeps the Python value."""


def _enum(written: Any, wanted: Any) -> Any:
    known = frozenset(wanted["symbols"])

    def convert(symbol: str) -> Any:
        if symbol not in known and not wanted.get("default"):
            raise ValueError(f"the consumer's enum {wanted['name']} has no symbol {symbol}, and no default")
        return symbol if symbol in known else wanted["default"]

    return written if known.issuperset(written["symbols"]) else _converted(written, convert)


def _converted(schema: Mapping[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    return {**schema, "logicalType": _CONVERTED, "convert": convert}


def _failing(reason: str) -> dict[str, Any]:
    def fail(_: object) -> NoReturn:
        raise ValueError(reason)

    return _converted({"type": "null"}, fail)
