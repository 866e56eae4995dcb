"""Encodes values as Avro, and rejects every value that a consumer would not read back unchanged.

fastavro's writer converts values instead of checking them: it stores 19.99 in a `long` as 19. Checking a value in a
separate pass would double the cost of encoding it, so this module compiles a schema into functions that do both.
fastavro still parses the schema and converts logical types.

A value may be given in another form that loses nothing, such as a tuple for an array, 2.0 for a `long`, or the
milliseconds since 1970 for a timestamp. A missing field gets its default, or None if its type allows that.

Pure: this module does no I/O.
"""

import struct
from collections.abc import Callable, Collection, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from numbers import Integral, Number
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID

from magnetar.client._schema.avro_duration import prepare_duration
from magnetar.client._schema.avro_limits import DECIMAL_BYTES_MAX
from magnetar.client._schema.differences import BadValue, changed, is_same_instant, shown
from magnetar.client._schema.nanoseconds import finer_digits, parse_timestamp

Write: TypeAlias = Callable[[Any, bytearray], None]
"""Appends an encoded value to the buffer. Raises BadValue."""

_RECORDS = ("record", "error")
_COMPLEX = (*_RECORDS, "enum", "fixed", "array", "map")
_TYPE_HINT = "-type"
"""The key with which fastavro lets a dict name its record type in a union."""

_NATIVE_TYPES: Mapping[str, tuple[type, ...]] = {
    "null": (type(None),),
    "boolean": (bool,),
    "int": (int,),
    "long": (int,),
    "float": (float,),
    "double": (float,),
    "bytes": (bytes,),
    "fixed": (bytes,),
    "string": (str,),
    "enum": (str,),
    "array": (list,),
}
_TIME_TYPES = (date, datetime, time, timedelta)
_LOGICAL_TYPES: Mapping[str, tuple[type, ...]] = {"decimal": (Decimal,), "uuid": (UUID,)}
"""The Python types of the logical types that are not times."""
_NOT_ARRAYS = (str, bytes, bytearray, Mapping)
_CONVERSION_ERRORS = (ValueError, TypeError, ArithmeticError, struct.error)


def _parse_time(text: str) -> time:
    if finer_digits(text):
        raise ValueError("the time has digits below a microsecond")
    return time.fromisoformat(text)


_FROM_TEXT: Mapping[str, Callable[[Any], Any]] = {
    "decimal": Decimal,
    "time-millis": _parse_time,
    "time-micros": _parse_time,
    **{f"{zone}timestamp-{unit}": parse_timestamp for zone in ("", "local-") for unit in ("millis", "micros")},
}
"""Parsers for the logical types that JSON represents as text."""


class _Branch(NamedTuple):
    """One type of a union. `fields` is None unless the type is a record."""

    name: str
    prefix: bytes
    write: Write
    native_types: tuple[type, ...]
    fields: frozenset[str] | None

    @property
    def is_numeric(self) -> bool:
        return not {Decimal, int, float}.isdisjoint(self.native_types)


class AvroEncoder:
    """Encodes values with one schema.

    Args:
        schema: The schema, as parsed by fastavro.
        named: The named types that fastavro found while parsing.
        fastavro: The library.
        from_json: Whether values were parsed from JSON, with Decimal for fractions. Times and decimals may then be
            text, and bytes are hexadecimal text.
    """

    def __init__(self, schema: Any, named: Mapping[str, Any], fastavro: Any, *, from_json: bool = False) -> None:
        self._named = named
        self._logical_writers = {**fastavro.write.LOGICAL_WRITERS, "fixed-duration": prepare_duration}
        self._logical_readers = fastavro.read.LOGICAL_READERS
        self._from_json = from_json
        self._records: dict[str, Write] = {}
        self._write = self._compile(schema)

    def encode(self, value: Any) -> bytes:
        """Returns the encoded value. Raises BadValue or RecursionError."""
        out = bytearray()
        self._write(value, out)
        return bytes(out)

    def _resolve(self, schema: Any) -> dict[str, Any]:
        """Returns the definition of a type as a dict, however the schema refers to it."""
        if isinstance(schema, list):
            return {"type": "union", "branches": schema}
        if isinstance(schema, str):
            return self._named.get(schema) or {"type": schema}
        kind = schema["type"]
        return (
            schema if isinstance(kind, str) and (kind in _COMPLEX or kind not in self._named) else self._resolve(kind)
        )

    def _compile(self, schema: Any) -> Write:
        schema = self._resolve(schema)
        write = self._compile_plain(schema)
        logical = f"{schema['type']}-{schema.get('logicalType')}"
        if logical in self._logical_readers:
            prepare = self._logical_writers.get(logical, lambda value, _: value)
            write = _logical(schema, write, prepare, self._logical_readers[logical])
        return _parsing_json(schema, write) if self._from_json else write

    def _compile_plain(self, schema: dict[str, Any]) -> Write:
        match schema["type"]:
            case "record" | "error":
                return self._records.get(schema["name"]) or self._record(schema)
            case "union":
                return _union([self._branch(index, one) for index, one in enumerate(schema["branches"])])
            case "array":
                return _array(self._compile(schema["items"]))
            case "map":
                return _map(self._compile(schema["values"]))
            case "enum":
                return _enum(schema["symbols"])
            case "fixed":
                return _fixed(schema["size"])
        return _PRIMITIVES[schema["type"]]

    def _branch(self, index: int, schema: Any) -> _Branch:
        found = self._resolve(schema)
        kind = found["type"]
        is_logical = f"{kind}-{found.get('logicalType')}" in self._logical_readers
        native = _LOGICAL_TYPES.get(found["logicalType"], _TIME_TYPES) if is_logical else _NATIVE_TYPES.get(kind, ())
        fields = frozenset(field["name"] for field in found["fields"]) if kind in _RECORDS else None
        name = found["name"] if kind in (*_RECORDS, "enum", "fixed") else kind
        return _Branch(name, zigzag_varint(index), self._compile(schema), native, fields)

    def _record(self, schema: dict[str, Any]) -> Write:
        record = schema["name"]
        names = frozenset(field["name"] for field in schema["fields"])
        fields: list[tuple[str, Write, Any]] = []

        def write(value: Any, out: bytearray) -> None:
            if type(value) is not dict and not isinstance(value, Mapping):
                raise _expected(f"a dict for the record {record}", value)
            if not names.issuperset(value):
                for key in value:
                    if key not in names and (key, value[key]) != (_TYPE_HINT, record):
                        raise BadValue(f"the record {record} has no such field", key)
            for name, write_field, field in fields:
                try:
                    if name in value:
                        write_field(value[name], out)
                    else:
                        self._write_default(field, write_field, out)
                except BadValue as error:
                    raise error.inside(name) from None

        self._records[record] = write  # Register first, because a record may contain itself.
        fields.extend((field["name"], self._compile(field["type"]), field) for field in schema["fields"])
        return write

    def _write_default(self, field: dict[str, Any], write: Write, out: bytearray) -> None:
        try:
            write(self._default(field["type"], field["default"]) if "default" in field else None, out)
        except (BadValue, AttributeError, *_CONVERSION_ERRORS):
            raise BadValue("the field is missing and has no valid default") from None

    def _default(self, schema: Any, default: Any) -> Any:
        """Converts a default from the JSON form that it has in a schema to a value."""
        schema = self._resolve(schema)
        match schema["type"], default:
            case "union", _:
                return self._default(schema["branches"][0], default)
            case "bytes" | "fixed", str():
                return default.encode("latin-1")
            case "double", str() | int() | float():
                return float(default)
            case "float", str() | int() | float():
                return _FLOAT.unpack(_FLOAT.pack(float(default)))[0]
            case "array", list():
                return [self._default(schema["items"], item) for item in default]
            case "map", dict():
                return {key: self._default(schema["values"], item) for key, item in default.items()}
            case "record" | "error", dict():
                given = [field for field in schema["fields"] if field["name"] in default]
                return {field["name"]: self._default(field["type"], default[field["name"]]) for field in given}
        return default


def _expected(what: str, value: Any) -> BadValue:
    return BadValue(f"expected {what}, got {shown(value)}")


# Primitive types.


def _write_long(number: int, out: bytearray) -> None:
    number = number << 1 ^ number >> 63
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)


def zigzag_varint(number: int) -> bytes:
    """Returns a number in the encoding of Avro's `long`."""
    out = bytearray()
    _write_long(number, out)
    return bytes(out)


def _null(value: Any, out: bytearray) -> None:
    if value is not None:
        raise _expected("None", value)


def _boolean(value: Any, out: bytearray) -> None:
    # A comparison is used instead of a type check, so that NumPy's booleans, 0 and 1 are accepted too.
    if type(value) is not bool and (isinstance(value, Collection) or value not in (False, True)):
        raise _expected("a boolean", value)
    out.append(1 if value else 0)


def _integer(bits: int) -> Write:
    limit = 1 << bits - 1

    def write(value: Any, out: bytearray) -> None:
        try:
            fits = (type(value) is int or isinstance(value, Number)) and -limit <= value < limit  # type: ignore[operator]
            fits = fits and (number := int(value)) == value
        except _CONVERSION_ERRORS:
            fits = False
        if not fits:
            raise _expected(f"a {bits}-bit integer", value)
        _write_long(number, out)

    return write


_FLOAT = struct.Struct("<f")
_DOUBLE = struct.Struct("<d")


def _floating(layout: struct.Struct, remedy: str) -> Write:
    def write(value: Any, out: bytearray) -> None:
        if type(value) is float and layout is _DOUBLE:
            out += layout.pack(value)
            return
        if not isinstance(value, Number):
            raise _expected("a number", value)
        try:
            data = layout.pack(float(value))  # type: ignore[arg-type]
        except _CONVERSION_ERRORS:
            raise _expected(f"a {layout.size * 8}-bit floating-point number", value) from None
        [stored] = layout.unpack(data)
        # Compare as a Python int. NumPy would convert its integers to floats first, which would hide any rounding.
        if stored == stored and stored != (int(value) if isinstance(value, Integral) else value):
            raise changed(value, stored, remedy)
        out += data

    return write


def _bytes(value: Any, out: bytearray) -> None:
    if not isinstance(value, bytes | bytearray):
        raise _expected("bytes", value)
    _write_long(len(value), out)
    out += value


def _string(value: Any, out: bytearray) -> None:
    try:
        data = str.encode(value)
    except TypeError, UnicodeEncodeError:
        raise _expected("a valid Unicode string", value) from None
    _write_long(len(data), out)
    out += data


_PRIMITIVES: Mapping[str, Write] = {
    "null": _null,
    "boolean": _boolean,
    "int": _integer(32),
    "long": _integer(64),
    "float": _floating(_FLOAT, "use the type double, or round the value to 32 bits"),
    "double": _floating(_DOUBLE, "use the type decimal, or convert the value with float()"),
    "bytes": _bytes,
    "string": _string,
}


# Complex types.


def _fixed(size: int) -> Write:
    def write(value: Any, out: bytearray) -> None:
        if not isinstance(value, bytes | bytearray) or len(value) != size:
            raise _expected(f"exactly {size} bytes", value)
        out += value

    return write


def _enum(symbols: list[str]) -> Write:
    encoded = {symbol: zigzag_varint(index) for index, symbol in enumerate(symbols)}

    def write(value: Any, out: bytearray) -> None:
        if not isinstance(value, str) or value not in encoded:
            raise _expected(f"one of {shown(symbols)}", value)
        out += encoded[value]

    return write


def _array(write_item: Write) -> Write:
    def write(value: Any, out: bytearray) -> None:
        if type(value) is not list and (not isinstance(value, Collection) or isinstance(value, _NOT_ARRAYS)):
            raise _expected("a list", value)
        if len(value):
            _write_long(len(value), out)
            for index, item in enumerate(value):
                try:
                    write_item(item, out)
                except BadValue as error:
                    raise error.inside(index) from None
        out.append(0)

    return write


def _map(write_item: Write) -> Write:
    def write(value: Any, out: bytearray) -> None:
        if type(value) is not dict and not isinstance(value, Mapping):
            raise _expected("a dict", value)
        if value:
            _write_long(len(value), out)
            for key, item in value.items():
                try:
                    _string(key, out)
                    write_item(item, out)
                except BadValue as error:
                    raise error.inside(key) from None
        out.append(0)

    return write


def _union(branches: list[_Branch]) -> Write:
    """Returns a writer that uses the first branch that accepts the value, trying the closest types first."""
    by_name = {branch.name: branch for branch in branches}
    by_type: dict[type, list[_Branch]] = {}
    containers = [branch for branch in branches if branch.fields is not None or branch.name == "map"]
    if numeric := [branch for branch in branches if branch.is_numeric]:
        # Offer a Decimal only to the numeric branches. A timestamp branch would accept a whole Decimal as a number of
        # milliseconds, and the consumer would read a time instead of a number.
        by_type[Decimal] = sorted(numeric, key=lambda one: _distance(one, Decimal))

    def candidates(value: Any) -> list[_Branch]:
        if containers and isinstance(value, Mapping):
            # Prefer the record with the fewest missing fields, because filling them with defaults changes the value.
            return sorted(containers, key=lambda one: (_unmatched(one, value), one.fields is None))
        return by_type.setdefault(type(value), sorted(branches, key=lambda one: _distance(one, type(value))))

    def write(value: Any, out: bytearray) -> None:
        if type(value) is tuple and len(value) == 2 and type(value[0]) is str and value[0] in by_name:
            tried, value = [by_name[value[0]]], value[1]  # This is fastavro's notation for choosing a branch.
        else:
            tried = by_type.get(type(value)) or candidates(value)
        start, first_error = len(out), None
        for branch in tried:
            out += branch.prefix
            try:
                return branch.write(value, out)
            except BadValue as error:
                del out[start:]
                first_error = first_error or error
        raise first_error or BadValue("the union has no types")

    return write


def _distance(branch: _Branch, kind: type) -> tuple[bool, ...]:
    """Returns a sort key that puts the best branch for a Python type first.

    Among equally close branches, `float` comes after `double`, and `null` comes last because its error message is the
    least helpful. A number prefers any numeric branch to a boolean or a time, which would accept it too.
    """
    return (
        kind not in branch.native_types,
        not issubclass(kind, branch.native_types),
        issubclass(kind, Number) and not branch.is_numeric,
        branch.name in ("null", "float"),
    )


def _unmatched(branch: _Branch, value: Mapping[Any, Any]) -> int:
    return 0 if branch.fields is None else len(branch.fields.symmetric_difference(value))


# Logical types.


def _logical(schema: dict[str, Any], write_raw: Write, prepare: Any, read: Any) -> Write:
    """Returns a writer that converts a value with fastavro, and checks that converting it back restores it."""
    name = schema["logicalType"]

    def write(value: Any, out: bytearray) -> None:
        try:
            raw = prepare(value, schema)
            write_raw(raw, out)
            if name == "decimal":
                _check_decimal(raw, schema["precision"])
            stored = read(raw, schema, None)
            if raw is value:
                is_exact = isinstance(raw, str | bytes | bytearray) or prepare(stored, schema) == raw
            else:
                is_exact = stored == value or isinstance(value, str) or is_same_instant(value, stored)
        except BadValue:
            raise _expected(f"a {name}", value) from None
        except (*_CONVERSION_ERRORS, OSError) as error:
            raise BadValue(f"{shown(value)} is not a valid {name}: {error}") from None
        if not is_exact:
            raise changed(value, stored, f"match the precision and time zone of the type {name}")

    return write


def _check_decimal(raw: bytes, precision: int) -> None:
    if len(raw) > DECIMAL_BYTES_MAX:
        raise ValueError(f"it has more than {DECIMAL_BYTES_MAX} bytes")
    if Decimal(int.from_bytes(raw, signed=True)).adjusted() >= precision:
        raise ValueError(f"it has more than {precision} digits")


def _parsing_json(schema: dict[str, Any], write: Write) -> Write:
    """Returns a writer that first converts a JSON value to the Python type that `write` expects."""
    kind, logical = schema["type"], schema.get("logicalType", "")
    parsed_types: tuple[type, ...]
    if logical in _FROM_TEXT:
        parse, parsed_types = _FROM_TEXT[logical], (str, int) if logical == "decimal" else (str,)
    elif kind in ("bytes", "fixed"):
        parse, parsed_types = bytes.fromhex, (str,)
    elif kind in ("float", "double"):
        parse, parsed_types = _finite_float, (Decimal,)
    else:
        return write

    def write_json(value: Any, out: bytearray) -> None:
        if type(value) in parsed_types:
            try:
                value = parse(value)
            except _CONVERSION_ERRORS:
                raise _expected(f"the JSON form of the type {logical or kind}", value) from None
        write(value, out)

    return write_json


def _finite_float(number: Decimal) -> float:
    if abs(found := float(number)) == float("inf"):
        raise OverflowError
    return found
