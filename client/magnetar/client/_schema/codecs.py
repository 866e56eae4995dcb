"""From values to payloads and back, for each kind of schema.

The libraries for Avro and JSON Schema are imported when a producer or consumer has such a schema.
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
    """With which a payload was written. `named`: the schemas that it uses, in the order in which they are needed."""

    def __init__(self, schema: Schema, named: Mapping[str, Schema]) -> None:
        self.type = schema.type
        self._schema = schema
        self._named = named
        self._parsed: Any = None
        self._read: Any = None
        """What reads values of its type: with Avro a function, with Protobuf a reader."""

    def read_avro(self, data: bytes, reader: Any) -> Any:
        """`reader`: a schema as fastavro has it, or None. Raises whatever that finds."""
        if self._read is None:
            fastavro, known = _library("fastavro"), dict[str, Any]()
            readers = fastavro.read.LOGICAL_READERS
            for used in (*self._named.values(), self._schema):
                # Some libraries let a field have a default of another type. What was written does not need it.
                self._parsed = fastavro.parse_schema(
                    with_limits(used.text, readers), named_schemas=known, _ignore_default_error=True
                )
            # The same in Python ends with an error where the compiled one would end the process.
            module = _library("fastavro._read_py") if is_deep(self._parsed, known) else fastavro
            self._read = module.schemaless_reader
        return self._read(BytesIO(data), self._parsed, reader)

    def read_protobuf(self, data: bytes) -> Any:
        """Raises whatever protobuf finds."""
        if self._read is None:
            self._read = import_module("magnetar.client._schema.protobuf_values").ProtobufReader(
                self._schema, self._named
            )
        return self._read.read(data)


class Values(ABC):
    """Encodes and decodes the values of one schema, which the user gave."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema

    @abstractmethod
    def encoded(self, value: Any) -> bytes:
        """Without the schema's id. Raises SchemaMismatch."""

    def decoded(self, writer: WriterSchema, data: bytes) -> Any:
        """Raises SchemaMismatch."""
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
        except Exception as error:  # Whatever the library finds in wrong bytes.
            raise _mismatch("a payload does not fit its Avro schema", error) from None

    def _from_protobuf(self, writer: WriterSchema, data: bytes) -> Any:
        try:
            return writer.read_protobuf(data)
        except Exception as error:
            raise _mismatch("a payload does not fit its Protobuf schema", error) from None


class ModelValues(Values):
    """Objects of a Pydantic model."""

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
            self._from_json(data)  # NaN has become null: refused unless consumers can read it.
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
    """Whether it is NaN or infinity, or has one of them inside."""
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
    """Dicts with an Avro schema."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        self._fastavro = fastavro = _library("fastavro")
        try:
            self._parsed = fastavro.parse_schema(json.loads(schema.text))
            # As that of a writer with the same schema, so that the library sees that nothing has to be converted.
            self._reader = fastavro.parse_schema(with_limits(schema.text, fastavro.read.LOGICAL_READERS))
        except Exception as error:  # The library has no common class for wrong schemas.
            raise InvalidArgument(f"this is not a valid Avro schema: {_short(error)}") from None

    def encoded(self, value: Any) -> bytes:
        written = BytesIO()
        try:
            self._fastavro.schemaless_writer(written, self._parsed, value)
        except Exception as error:  # The library raises what Python does with a wrong value.
            raise _mismatch("a value does not fit the schema", self._reason(value) or error) from None
        return written.getvalue()

    def _reason(self, value: Any) -> str:
        """With the field."""
        validation = import_module("fastavro.validation")
        try:
            validation.validate(value, self._parsed, raise_errors=True)
        except Exception as error:
            return "; ".join(map(str, getattr(error, "errors", ()))) or str(error)
        return ""

    def _from_avro(self, writer: WriterSchema, data: bytes, reader: Any = None) -> Any:
        return super()._from_avro(writer, data, self._reader)


class JsonValues(Values):
    """Dicts with a JSON Schema."""

    def __init__(self, schema: Schema) -> None:
        super().__init__(schema)
        jsonschema = _library("jsonschema")
        try:
            parsed = json.loads(schema.text)
            kind = jsonschema.validators.validator_for(parsed, default=jsonschema.Draft202012Validator)
            kind.check_schema(parsed)
        except (ValueError, jsonschema.SchemaError) as error:
            raise InvalidArgument(f"this is not a valid JSON Schema: {_short(error)}") from None
        # An empty registry: by itself the library would fetch what a schema refers to.
        self._validator = kind(parsed, registry=_library("referencing").Registry())

    def encoded(self, value: Any) -> bytes:
        try:
            found = next(self._validator.iter_errors(value), None)
            text = json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
            data = text.encode()
        except Exception as error:  # Also a reference that is unknown.
            raise _mismatch("a value does not fit the schema", error) from None
        if found is not None:
            raise _mismatch("a value does not fit the schema", f"{found.json_path}: {found.message}")
        return data


class AnyValues(Values):
    """Dicts, with the schemas of their writers."""

    def encoded(self, value: Any) -> bytes:
        raise AssertionError("a producer refuses this schema")


def values_of(schema: SchemaLike) -> Values:
    """Raises InvalidArgument."""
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
    """The value as JSON, with `Schema.any()`. A payload without a schema, or that cannot be decoded, stays as it is.

    Raises InvalidArgument if a library is missing: the payload is not to blame.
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
    """A decoded value as JSON. Raises ValueError."""
    return json.dumps(value, default=_as_text, ensure_ascii=False).encode()


def _as_text(value: object) -> str:
    """The text for a type that JSON does not have. Decimal numbers keep all their digits."""
    if isinstance(value, datetime):
        # A local timestamp has no time zone, and gets none.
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
