"""Encodes values as payloads and decodes them, for each type of schema.

The Avro and JSON Schema libraries are imported only when a producer or consumer uses such a schema.
"""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from datetime import UTC, datetime
from importlib import import_module
from io import BytesIO
from typing import Any

from magnetar.client._schema.avro_limits import is_deep, with_limits
from magnetar.client.errors import InvalidArgument, SchemaMismatch
from magnetar.client.message import Message
from magnetar.client.schema import ANY, Model, Schema, SchemaLike, schema_id_of, schema_of

REASON_CHARACTERS_MAX = 300


class WriterSchema:
    """The schema with which a payload was written. `named` holds the schemas it references, in dependency order."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema]) -> None:
        self.type = schema.type
        self._schema = schema
        self._named = named
        self._parsed: Any = None
        self._read: Any = None
        """The cached decoder: a function for Avro, or a ProtobufReader for Protobuf."""

    def read_avro(self, data: bytes, reader: Any) -> Any:
        """Decodes Avro data. `reader` is a parsed fastavro schema or None. fastavro's exceptions propagate."""
        if self._read is None:
            fastavro, known = _library("fastavro"), dict[str, Any]()
            readers = fastavro.read.LOGICAL_READERS
            for used in (*self._named.values(), self._schema):
                # Some libraries allow a field default of the wrong type. Reading does not need the writer's defaults.
                self._parsed = fastavro.parse_schema(
                    with_limits(used.text, readers), named_schemas=known, _ignore_default_error=True
                )
            # For deep values, the Python reader raises an error where the compiled reader would crash the process.
            module = _library("fastavro._read_py") if is_deep(self._parsed, known) else fastavro
            self._read = module.schemaless_reader
        return self._read(BytesIO(data), self._parsed, reader)

    def read_protobuf(self, data: bytes) -> Any:
        """Decodes Protobuf data. The protobuf library's exceptions propagate."""
        if self._read is None:
            self._read = import_module("magnetar.client._schema.protobuf_values").ProtobufReader(
                self._schema, self._named
            )
        return self._read.read(data)


class Values(ABC):
    """Encodes and decodes values with the schema that the application supplied."""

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
        raise SchemaMismatch(f"values with a schema of this type are not decoded here: type=`{writer.type}`")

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
            return writer.read_protobuf(data)
        except Exception as error:
            raise _mismatch("a payload does not fit its Protobuf schema", error) from None


class ModelValues(Values):
    """Encodes and decodes instances of a Pydantic model."""

    def __init__(self, model: type[Model]) -> None:
        super().__init__(schema_of(model))
        self._model = model
        self._has_numbers = '"number"' in self.schema.text

    def encoded(self, value: Any) -> bytes:
        if not isinstance(value, self._model):
            if not isinstance(value, Mapping):
                raise SchemaMismatch(
                    f"the value is neither {self._model.__name__} nor a dict: type=`{type(value).__name__}`"
                )
            value = self._validated(lambda: self._model.model_validate(value))
        data = str(value.model_dump_json(by_alias=True)).encode()
        if self._has_numbers and b"null" in data and _has_no_json(value):
            self._from_json(data)  # NaN was encoded as null. Reject the value unless consumers can read it.
        return data

    def _from_json(self, data: bytes) -> Any:
        return self._validated(lambda: self._model.model_validate_json(data))

    def _from_avro(self, writer: WriterSchema, data: bytes, reader: Any = None) -> Any:
        value = super()._from_avro(writer, data)
        return self._validated(lambda: self._model.model_validate(value))

    def _from_protobuf(self, writer: WriterSchema, data: bytes) -> Any:
        value = super()._from_protobuf(writer, data)
        return self._validated(lambda: self._model.model_validate(value))

    def _validated(self, validate: Any) -> Any:
        try:
            return validate()
        except ValueError as error:
            found: Any = getattr(error, "errors", list)()
            fields = [".".join(map(str, one["loc"])) + f": {one['msg']}" for one in found[:5]]
            why = "; ".join(fields) or str(error)
            raise _mismatch(f"a value does not fit {self._model.__name__}", why) from None


def _has_no_json(value: Any) -> bool:
    """Returns whether the value is, or contains, NaN or infinity."""
    kind = type(value)
    if kind in _PLAIN:
        return False
    if kind is float:
        return not math.isfinite(value)
    if kind is dict:
        return any(map(_has_no_json, value.values()))
    if kind is list or kind is tuple:
        return any(map(_has_no_json, value))
    return hasattr(value, "model_dump_json") and any(map(_has_no_json, vars(value).values()))


_PLAIN = frozenset({str, int, bool, bytes, type(None)})


class AvroValues(Values):
    """Encodes and decodes dicts with an Avro schema."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        self._fastavro = fastavro = _library("fastavro")
        try:
            self._parsed = fastavro.parse_schema(json.loads(schema.text))
            # Parsed in the same way as a writer's schema, so that fastavro skips conversion when the two are equal.
            self._reader = fastavro.parse_schema(with_limits(schema.text, fastavro.read.LOGICAL_READERS))
        except Exception as error:  # The library has no common exception class for invalid schemas.
            raise InvalidArgument(f"this is not a valid Avro schema: {_short(error)}") from None

    def encoded(self, value: Any) -> bytes:
        written = BytesIO()
        try:
            self._fastavro.schemaless_writer(written, self._parsed, value)
        except Exception as error:  # The library raises ordinary Python exceptions for invalid values.
            raise _mismatch("a value does not fit the schema", self._reason(value) or error) from None
        return written.getvalue()

    def _reason(self, value: Any) -> str:
        """Returns a validation error text that names the invalid field."""
        validation = import_module("fastavro.validation")
        try:
            validation.validate(value, self._parsed, raise_errors=True)
        except Exception as error:
            return "; ".join(map(str, getattr(error, "errors", ()))) or str(error)
        return ""

    def _from_avro(self, writer: WriterSchema, data: bytes, reader: Any = None) -> Any:
        return super()._from_avro(writer, data, self._reader)


class JsonValues(Values):
    """Encodes and decodes dicts with a JSON Schema."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        jsonschema = _library("jsonschema")
        try:
            parsed = json.loads(schema.text)
            kind = jsonschema.validators.validator_for(parsed, default=jsonschema.Draft202012Validator)
            kind.check_schema(parsed)
        except (ValueError, jsonschema.SchemaError) as error:
            raise InvalidArgument(f"this is not a valid JSON Schema: {_short(error)}") from None
        # Pass an empty registry. By default the library would download the schemas that a schema references.
        self._validator = kind(parsed, registry=_library("referencing").Registry())

    def encoded(self, value: Any) -> bytes:
        try:
            found = next(self._validator.iter_errors(value), None)
            text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
            data = text.encode()
        except Exception as error:  # This includes unresolvable references.
            raise _mismatch("a value does not fit the schema", error) from None
        if found is not None:
            raise _mismatch("a value does not fit the schema", f"{found.json_path}: {found.message}")
        return data


class AnyValues(Values):
    """Decodes each payload to a dict, using its writer's schema."""

    def encoded(self, value: Any) -> bytes:
        raise AssertionError("a producer refuses this schema")


def values_of(schema: SchemaLike) -> Values:
    """Returns the codec for a schema. Raises InvalidArgument if the schema is invalid or unsupported."""
    if not isinstance(schema, Schema):
        schema_of(schema)
        return ModelValues(schema)
    if schema.type == "AVRO":
        return AvroValues(schema)
    if schema.type == "JSON":
        return JsonValues(schema)
    if schema.type == ANY:
        return AnyValues(schema)
    raise InvalidArgument("schema= takes a Pydantic model, Schema.avro(text) or Schema.json(text)")


def value_as_json(message: Message) -> bytes:
    """Returns the value of a message received with `Schema.any()` as JSON.

    A payload that has no schema or cannot be decoded is returned unchanged.

    Raises:
        InvalidArgument: A required library is missing, which is not a problem with the payload.
    """
    if not schema_id_of(message.payload):
        return message.payload
    try:
        return as_json(message.value)
    except InvalidArgument:
        raise
    except (SchemaMismatch, ValueError):
        return message.payload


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
        raise InvalidArgument(f"this schema needs {name}: pip install 'magnetar[schemas]'") from None


def _mismatch(what: str, why: object) -> SchemaMismatch:
    return SchemaMismatch(f"{what}: {_short(why)}")


def _short(why: object) -> str:
    text = " ".join(str(why).split())
    return text if len(text) <= REASON_CHARACTERS_MAX else f"{text[:REASON_CHARACTERS_MAX]}..."
