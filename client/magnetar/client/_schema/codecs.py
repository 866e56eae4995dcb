"""Encodes values as payloads and decodes them, for each type of schema.

An encoder accepts a value only if a consumer with the same schema reads it back unchanged. The Avro and JSON Schema
libraries are imported only when a producer or consumer uses such a schema.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property
from importlib import import_module
from io import BytesIO
from typing import Any

from magnetar.client._schema.avro_encoder import AvroEncoder, zigzag_varint
from magnetar.client._schema.avro_limits import is_deep, with_limits
from magnetar.client._schema.avro_parsing import parse_avro
from magnetar.client._schema.avro_resolution import ParsedAvro, resolved
from magnetar.client._schema.differences import BadValue, check_unchanged, is_equal, shown
from magnetar.client._schema.json_numbers import SchemaNumber, may_be_rounded, rounded_numbers, with_exact_decimals
from magnetar.client._schema.json_patterns import with_python_patterns
from magnetar.client._schema.plain_models import plain_model
from magnetar.client.errors import InvalidArgument, SchemaMismatch
from magnetar.client.message import Message
from magnetar.client.schema import (
    ANY,
    PREFIX_BYTES,
    UNSUPPORTED,
    Schema,
    SchemaLike,
    adapter_of,
    is_model,
    protobuf_classes,
    schema_id_of,
    schema_of,
)
from magnetar.runtime.extras import install_command

REASON_CHARACTERS_MAX = 300
FIELDS_SHOWN_MAX = 5


class WriterSchema:
    """The schema with which a payload was written. `named` holds the schemas it references, in dependency order."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema]) -> None:
        self.type = schema.type
        self._schema = schema
        self._named = named
        self._parsed: Any = None
        self._as_written: Any = None
        """The schema with which Avro data is decoded if there is no reader's schema."""
        self._named_types: dict[str, Any] = {}
        self._resolved: tuple[ParsedAvro | None, Any] = None, None
        """The most recent Avro reader's schema, and this schema resolved against it."""
        self._read: Any = None
        """The cached decoder: a function for Avro, or a ProtobufReader for Protobuf."""

    def read_avro(self, data: bytes, reader: ParsedAvro | None) -> Any:
        """Decodes Avro data, as the reader's schema requires if there is one. fastavro's exceptions propagate."""
        if self._read is None:
            self._parse_avro()
        if reader is None:
            return self._read(BytesIO(data), self._as_written, None)
        resolved_for, schema = self._resolved
        if resolved_for is not reader:
            writer = ParsedAvro(self._parsed, self._named_types)
            schema = resolved(writer, reader, _library("fastavro").read.LOGICAL_READERS)
            self._resolved = reader, schema
        return self._read(BytesIO(data), schema, None)

    def _parse_avro(self) -> None:
        fastavro, known = _library("fastavro"), dict[str, Any]()
        readers = fastavro.read.LOGICAL_READERS
        for used in (*self._named.values(), self._schema):
            # Some libraries accept a schema in which a field's default has the wrong type. Reading does not need
            # the writer's defaults, so fastavro is told to ignore invalid defaults.
            self._parsed = parse_avro(fastavro, with_limits(used.text, readers), known, check_defaults=False)
        # For deeply nested values, fastavro's pure-Python reader raises an error, whereas its compiled reader would
        # crash the process.
        module = _library("fastavro._read_py") if is_deep(self._parsed, known) else fastavro
        self._named_types = known
        writer = ParsedAvro(self._parsed, known)
        self._as_written = resolved(writer, writer, readers)
        self._read = module.schemaless_reader

    def protobuf_reader(self) -> Any:
        """Returns the ProtobufReader for a Protobuf schema. Raises ValueError if the schema is invalid."""
        if self._read is None:
            self._read = import_module("magnetar.client._schema.protobuf_values").ProtobufReader(
                self._schema, self._named
            )
        return self._read


class Values(ABC):
    """Encodes and decodes values with the schema that the application supplied."""

    reads_plain_json = True
    """Whether the schema says what a payload without a schema id must contain."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema

    @abstractmethod
    def encoded(self, value: Any) -> bytes:
        """Returns the encoded value, without the schema id prefix. Raises SchemaMismatch if the value is invalid."""

    def decoded(self, writer: WriterSchema, data: bytes) -> Any:
        """Decodes data that was written with the `writer` schema. Raises SchemaMismatch if that fails."""
        if writer.type == "JSON":
            return self._from_json(data)
        if writer.type == "AVRO":
            return self._from_avro(writer, data)
        if writer.type == "PROTOBUF":
            return self._from_protobuf(writer, data)
        raise SchemaMismatch(
            f"this client cannot decode this type of schema: upgrade the client (type=`{writer.type}`)"
        )

    def from_plain_json(self, data: bytes) -> Any:
        """Decodes and validates JSON that no producer has checked, such as an HTTP body. Raises SchemaMismatch."""
        return self._from_json(data)

    def _from_json(self, data: bytes) -> Any:
        try:
            return json.loads(data)
        except (ValueError, RecursionError) as error:
            raise _mismatch("a payload is not JSON", error) from None

    def _from_avro(self, writer: WriterSchema, data: bytes, reader: Any = None) -> Any:
        _library("fastavro")
        try:
            return writer.read_avro(data, reader)
        except Exception as error:  # The library can raise any exception for malformed bytes.
            raise _mismatch("a payload does not fit its Avro schema", error) from None

    def _from_protobuf(self, writer: WriterSchema, data: bytes) -> Any:
        try:
            return writer.protobuf_reader().read(data)
        except Exception as error:
            raise _mismatch("a payload does not fit its Protobuf schema", error) from None


class ModelValues(Values):
    """Encodes and decodes Pydantic models, dataclasses, unions of these, and the values of a `TypeAdapter`.

    Aliases, validators and serializers can change a value in any way, so each encoded value is decoded again and
    compared with the original. Only the values of plain models need no comparison (see `plain_models.py`).
    """

    def __init__(self, model: Any) -> None:
        self._model = model if is_model(model) else None
        adapter: Any = None if self._model else adapter_of(model)
        super().__init__(schema_of(self._model or adapter))
        self._name = model.__name__ if isinstance(model, type) else "the schema"
        self._classes = frozenset(json.loads(self.schema.text).get("$defs", ()))
        self._validate = model.model_validate if self._model else adapter.validate_python
        self._validate_json = model.model_validate_json if self._model else adapter.validate_json
        self._adapter = adapter
        core_schema = getattr(adapter, "core_schema", None) or getattr(model, "__pydantic_core_schema__", {})
        self._has_decimals = "'decimal'" in repr(dict(core_schema))
        self._plain = plain_model(self._model)

    def encoded(self, value: Any) -> bytes:
        if self._plain is not None and (data := self._plain.encoded(value)) is not None:
            return data
        if self._model is None:
            value = self._validated(self._validate, value)
        elif not isinstance(value, self._model):
            if not isinstance(value, Mapping):
                raise SchemaMismatch(f"the value is neither {self._name} nor a dict (type=`{type(value).__name__}`)")
            value = self._validated(self._validate, value)
        try:
            data = self._dump(value)
            received = self._from_json(data)
            if not _is_plainly_equal(value, received):
                check_unchanged(value, received, self._classes)
        except SchemaMismatch:
            raise
        except BadValue as error:
            raise _mismatch(f"a value does not fit {self._name}", error) from None
        except Exception as error:  # A model's own serializers can raise any exception.
            raise _mismatch(f"a value does not fit {self._name}", f"{self._failing_field(value)}{error}") from None
        return data

    def _dump(self, value: Any, **options: Any) -> bytes:
        if self._model is None:
            return bytes(self._adapter.dump_json(value, by_alias=True, warnings=False, **options))
        if hasattr(value, "__pydantic_extra__"):  # Other classes that implement `Model` may not accept `warnings`.
            options["warnings"] = False
        return str(value.model_dump_json(by_alias=True, **options)).encode()

    def _failing_field(self, value: Any) -> str:
        """Returns the name of the first field that cannot be serialized, followed by a colon, or an empty string."""
        for name in getattr(type(value), "__pydantic_fields__", None) or getattr(value, "__dataclass_fields__", ()):
            try:
                self._dump(value, include={name})
            except Exception:
                return f"{name}: "
        return ""

    def _from_json(self, data: bytes) -> Any:
        if self._has_decimals:
            return with_exact_decimals(lambda text: self._validated(self._validate_json, text), data)
        return self._validated(self._validate_json, data)

    def _from_avro(self, writer: WriterSchema, data: bytes, reader: Any = None) -> Any:
        return self._validated(self._validate, super()._from_avro(writer, data))

    def _from_protobuf(self, writer: WriterSchema, data: bytes) -> Any:
        return self._validated(self._validate, super()._from_protobuf(writer, data))

    def _validated(self, validate: Callable[[Any], Any], value: Any) -> Any:
        try:
            return validate(value)
        except ValueError as error:
            found: Any = getattr(error, "errors", list)()
            why = "; ".join(str(BadValue(one["msg"], *one["loc"])) for one in found[:FIELDS_SHOWN_MAX])
            has_null_float = any(one.get("type") == "float_type" and one.get("input") is None for one in found)
            if has_null_float and validate is self._validate_json:
                why += '; Pydantic writes NaN and infinity as null unless the model sets ser_json_inf_nan="constants"'
            raise _mismatch(f"a value does not fit {self._name}", why or error) from None


def _is_plainly_equal(sent: Any, received: Any) -> bool:
    """Compares two objects quickly. Their own `__eq__` is not used, because it may ignore fields."""
    if type(sent) is not type(received):
        return False
    if not hasattr(sent, "__pydantic_extra__") and not hasattr(sent, "__dataclass_fields__"):
        return is_equal(sent, received)
    fields = getattr(sent, "__dict__", None)
    return bool(fields) and is_equal(fields, received.__dict__) and not getattr(sent, "__pydantic_extra__", None)


class AvroValues(Values):
    """Encodes and decodes dicts with an Avro schema.

    Args:
        named: The schemas that `schema` references, in dependency order.
        from_json: Whether the values to encode were parsed from JSON. See `AvroEncoder`.
    """

    def __init__(self, schema: Schema, named: Mapping[str, Schema] | None = None, *, from_json: bool = False) -> None:
        super().__init__(schema)
        fastavro, types, reader_types = _library("fastavro"), dict[str, Any](), dict[str, Any]()
        try:
            for used in (*(named or {}).values(), schema):
                parsed = parse_avro(fastavro, json.loads(used.text), types)
                # Parsed in the same way as a writer's schema, so that equal schemas need no resolution.
                limited = with_limits(used.text, fastavro.read.LOGICAL_READERS)
                self._reader = ParsedAvro(parse_avro(fastavro, limited, reader_types), reader_types)
            self._encoder = AvroEncoder(parsed, types, fastavro, from_json=from_json)
        except Exception as error:  # The library has no common exception class for invalid schemas.
            raise InvalidArgument(f"this is not a valid Avro schema: {_short(error)}") from None
        self._own = WriterSchema(schema, named or {})
        self._named = named
        try:
            self._may_exceed_limits = is_deep(parsed, types)
        except ValueError:
            self._may_exceed_limits = True

    def encoded(self, value: Any) -> bytes:
        try:
            data = self._encoder.encode(value)
        except Exception as error:  # Besides BadValue, the value's own methods can raise any exception.
            raise _mismatch("a value does not fit the schema", error) from None
        if self._may_exceed_limits:
            super()._from_avro(self._own, data)  # Reject a value that would exceed a consumer's decoding limits.
        return data

    def _from_avro(self, writer: WriterSchema, data: bytes, reader: Any = None) -> Any:
        return super()._from_avro(writer, data, self._reader)

    def from_plain_json(self, data: bytes) -> Any:
        return self._from_avro(self._own, self._of_json.encoded(_exact_json(data)))

    @cached_property
    def _of_json(self) -> AvroValues:
        return AvroValues(self.schema, self._named, from_json=True)


def _exact_json(data: bytes) -> Any:
    try:
        return json.loads(data, parse_float=Decimal)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise _mismatch("a payload is not JSON", error) from None


class JsonValues(Values):
    """Encodes and decodes dicts with a JSON Schema. `named` holds the schemas that it references."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema] | None = None) -> None:
        super().__init__(schema)
        jsonschema, drafts = _library("jsonschema"), _library("referencing.jsonschema")
        try:
            parsed = _parsed_json_schema(schema)
            kind = jsonschema.validators.validator_for(parsed, default=jsonschema.Draft202012Validator)
            kind.check_schema(parsed)
            documents = {name: _parsed_json_schema(one) for name, one in (named or {}).items()}
            used = [(name, drafts.DRAFT202012.detect(one).create_resource(one)) for name, one in documents.items()]
        except (ValueError, TypeError, jsonschema.SchemaError) as error:
            raise InvalidArgument(f"this is not a valid JSON Schema: {_short(error)}") from None
        # Always pass a registry. By default the library would download the schemas that a schema references.
        self._validator = kind(parsed, registry=_library("referencing").Registry().with_resources(used))

    def encoded(self, value: Any) -> bytes:
        try:
            data = _json_bytes(value)
            # Validate the parsed JSON that consumers will get, not the original value. In the original, the validator
            # would not look inside a tuple, for example.
            received = json.loads(data)
            if not is_equal(value, received):
                check_unchanged(value, received)
            found = next(self._validator.iter_errors(received), None)
        except Exception as error:  # This includes unresolvable references.
            raise _mismatch("a value does not fit the schema", error) from None
        if found is not None:
            raise _mismatch("a value does not fit the schema", f"{found.json_path}: {found.message}")
        return data

    def from_plain_json(self, data: bytes) -> Any:
        self.encoded(value := self._from_json(data))
        return value


def _parsed_json_schema(schema: Schema) -> Any:
    return with_python_patterns(json.loads(schema.text, parse_float=SchemaNumber))


_encode_json = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode


def _json_bytes(value: Any) -> bytes:
    """Returns a value as JSON. Raises BadValue for the first part that JSON cannot represent, or RecursionError."""
    try:
        return _encode_json(value).encode()
    except TypeError, ValueError:
        pass
    path, seen = [], set()
    while isinstance(value, dict | list | tuple) and id(value) not in seen:
        seen.add(id(value))
        parts = value.items() if isinstance(value, dict) else enumerate(value)
        if (found := next((part for part in parts if not _is_json(part[1])), None)) is None:
            break
        path.append(found[0])
        value = found[1]
    raise BadValue(f"JSON cannot represent {shown(value)}", *path)


def _is_json(value: Any) -> bool:
    try:
        _encode_json(value).encode()
    except TypeError, ValueError:
        return False
    return True


class ProtobufValues(Values):
    """Encodes and decodes instances of generated Protobuf classes, which come from one file."""

    def __init__(self, schema: Schema, classes: list[Any]) -> None:
        super().__init__(schema)
        self._classes = {one.DESCRIPTOR.full_name: one for one in classes}
        self._prefixes = {one: _message_indexes(one.DESCRIPTOR) for one in classes}
        self._names = " or ".join(self._classes)
        self.reads_plain_json = len(classes) == 1  # Protobuf's JSON does not name the message type.

    def from_plain_json(self, data: bytes) -> Any:
        from google.protobuf import json_format

        from magnetar.client._schema.protobuf_json import check_message

        [generated] = self._classes.values()
        pool = generated.DESCRIPTOR.file.pool
        try:
            value = json_format.Parse(data, generated(), descriptor_pool=pool)
            check_message(_exact_json(data), generated.DESCRIPTOR, pool)
        except (json_format.Error, ValueError, ArithmeticError, BadValue) as error:
            raise _mismatch(f"a payload is not a {self._names}", error) from None
        return value

    def encoded(self, value: Any) -> bytes:
        prefix = self._prefixes.get(type(value))
        if prefix is None:
            raise SchemaMismatch(f"the value is not a {self._names} (type=`{type(value).__name__}`)")
        try:
            data: bytes = value.SerializeToString()
            value.FromString(data)  # Check by parsing: the library can write deeper nesting than it can read.
        except Exception as error:
            raise _mismatch(f"a value does not fit {value.DESCRIPTOR.full_name}", error) from None
        return prefix + data

    def _from_protobuf(self, writer: WriterSchema, data: bytes) -> Any:
        try:
            written, start = writer.protobuf_reader().locate(data)
            if written.full_name not in self._classes:
                raise ValueError(f"it is a {written.full_name}")
            return self._classes[written.full_name].FromString(data[start:])
        except Exception as error:
            raise _mismatch(f"a payload is not a {self._names}", error) from None

    def decoded(self, writer: WriterSchema, data: bytes) -> Any:
        if writer.type != "PROTOBUF":
            raise SchemaMismatch(
                f"a Protobuf class cannot read a payload of another format: use Schema.any() (type=`{writer.type}`)"
            )
        return self._from_protobuf(writer, data)


def _message_indexes(descriptor: Any) -> bytes:
    """Returns the path of a message type within its file, in the format that `protobuf_values.py` describes."""
    path: list[int] = []
    while descriptor is not None:
        parent = descriptor.containing_type
        siblings = descriptor.file.message_types_by_name.values() if parent is None else parent.nested_types
        path.insert(0, [one.full_name for one in siblings].index(descriptor.full_name))
        descriptor = parent
    return b"\0" if path == [0] else b"".join(map(zigzag_varint, [len(path), *path]))


class AnyValues(Values):
    """Decodes each payload to a dict, using its writer's schema."""

    reads_plain_json = False

    def encoded(self, value: Any) -> bytes:
        raise AssertionError("producers reject Schema.any()")


def values_of(schema: SchemaLike) -> Values:
    """Returns the codec for a schema. Raises InvalidArgument if the schema is invalid or unsupported."""
    if not isinstance(schema, Schema):
        classes = protobuf_classes(schema)
        return ProtobufValues(schema_of(schema), classes) if classes else ModelValues(schema)
    if schema.type == "AVRO":
        return AvroValues(schema)
    if schema.type == "JSON":
        return JsonValues(schema)
    if schema.type == ANY:
        return AnyValues(schema)
    raise InvalidArgument(UNSUPPORTED)


def value_as_json(message: Message) -> bytes:
    """Returns the value of a message received with `Schema.any()` as JSON.

    A payload that has no schema or cannot be decoded is returned unchanged.

    Raises:
        InvalidArgument: A required library is missing, which is not a problem with the payload.
    """
    if not schema_id_of(message.payload):
        return message.payload
    try:
        return exact_json(message.value, message.payload)
    except InvalidArgument:
        raise
    except SchemaMismatch, ValueError:
        return message.payload


def exact_json(value: Any, payload: bytes) -> bytes:
    """Like `as_json`, but returns the payload's own text, on one line, if it is JSON and decoding rounded a number."""
    data = payload[PREFIX_BYTES:]
    with suppress(ValueError, RecursionError):
        if may_be_rounded(data) and json.loads(data.decode()) == value and rounded_numbers(data):
            return b" ".join(data.splitlines())
    return as_json(value)


def as_json(value: Any) -> bytes:
    """Serializes a decoded value as JSON. Raises ValueError if that is not possible."""
    return json.dumps(value, default=_as_text, ensure_ascii=False).encode()


def _as_text(value: object) -> str:
    """Converts a value of a type that JSON lacks to text. Decimal numbers keep all their digits."""
    if isinstance(value, datetime):
        # A local timestamp has no time zone, and none is added.
        return (value.astimezone(UTC) if value.tzinfo else value).isoformat().replace("+00:00", "Z")
    return value.hex() if isinstance(value, bytes) else str(value)


def _library(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise InvalidArgument(f"this schema needs {name}: run {install_command('schemas')}") from None


def _mismatch(what: str, why: object) -> SchemaMismatch:
    return SchemaMismatch(f"{what}: {_short(why)}")


def _short(why: object) -> str:
    text = " ".join(str(why).encode(errors="backslashreplace").decode().split())
    return text if len(text) <= REASON_CHARACTERS_MAX else f"{text[:REASON_CHARACTERS_MAX]}..."
