"""Message schemas, and the application models from which they are derived.

A payload with a schema starts with a zero byte and the 4-byte schema id, which is the format of Kafka's serialisers.
"""

import base64
import inspect
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, is_dataclass
from importlib import import_module
from types import UnionType
from typing import Any, ClassVar, Protocol, Self, TypeAlias, TypeVar, Union, get_args, get_origin

from magnetar.client.errors import InvalidArgument

MAGIC = 0
ANY = "ANY"
PREFIX_BYTES = 5

DECIMAL_TITLE = "Decimal"
"""In a JSON Schema, the title of a string that holds a decimal number."""


class Model(Protocol):
    """A Pydantic model. It is recognised by its methods, so that the client does not depend on Pydantic."""

    @classmethod
    def model_json_schema(cls) -> dict[str, Any]: ...
    @classmethod
    def model_validate(cls, obj: Any, /) -> Self: ...
    @classmethod
    def model_validate_json(cls, json_data: bytes, /) -> Self: ...
    def model_dump_json(self, *, by_alias: bool | None = None) -> str: ...


ModelClass: TypeAlias = type[Model]

_T_co = TypeVar("_T_co", covariant=True)


class Adapter(Protocol[_T_co]):
    """A Pydantic `TypeAdapter`."""

    def json_schema(self) -> dict[str, Any]: ...
    def validate_json(self, data: bytes, /) -> _T_co: ...


class _Union(Protocol[_T_co]):
    """The type of a union such as `A | B`, for type checkers.

    If `schema=` were annotated with `UnionType` instead, mypy would infer that every value is an `A`.
    """

    @property
    def __args__(self) -> tuple[_T_co, ...]: ...


class Dataclass(Protocol):
    """An instance of a dataclass."""

    __dataclass_fields__: ClassVar[dict[str, Any]]


class ProtobufMessage(Protocol):
    """An instance of a class that was generated from a `.proto` file."""

    def SerializeToString(self) -> bytes: ...


ModelLike: TypeAlias = type[Any] | _Union[Any] | Adapter[Any]


@dataclass(frozen=True, slots=True)
class Schema:
    """A schema in text form. Create it with `Schema.avro`, `Schema.json`, `Schema.protobuf` or `Schema.any`.

    Attributes:
        type: "AVRO", "JSON" or "PROTOBUF". Consumers can also use "ANY".
        text: The schema definition.
    """

    type: str
    text: str

    @classmethod
    def avro(cls, text: str) -> Schema:
        """Returns an Avro schema, with which clients send and receive dicts. Using it requires the `schemas` extra."""
        return cls("AVRO", _checked(text))

    @classmethod
    def json(cls, text: str) -> Schema:
        """Returns a JSON schema, with which clients send and receive dicts. Using it requires the `schemas` extra."""
        return cls("JSON", _checked(text))

    @classmethod
    def protobuf(cls, text: str) -> Schema:
        """Returns a schema for the text of a `.proto` file.

        It can only be registered. To produce or consume, pass a generated class as `schema=`.
        """
        return cls("PROTOBUF", _checked(text))

    @classmethod
    def any(cls) -> Schema:
        """Returns a consumer schema that decodes each message to a dict, whichever schema it was written with.

        Decoding Avro requires the `schemas` extra.
        """
        return cls(ANY, "")

    @classmethod
    def of(cls, model: ModelLike) -> Schema:
        """Returns the schema that a producer registers for a model.

        Args:
            model: A Pydantic model, a dataclass, a generated Protobuf class, a union of these, or a `TypeAdapter`.

        Returns:
            A Protobuf schema for Protobuf classes, and a JSON schema otherwise.

        Raises:
            InvalidArgument: The model is not supported, or it needs Pydantic, which is not installed.
        """
        if classes := protobuf_classes(model):
            return protobuf_schema(classes[0].DESCRIPTOR.file)
        source: Any = model
        describe = source.model_json_schema if is_model(model) else adapter_of(model).json_schema
        try:
            return cls("JSON", json.dumps(_described(describe), ensure_ascii=False))
        except Exception as error:  # Pydantic's errors have no common base class that is usable without importing it.
            raise InvalidArgument(f"the model has no JSON schema: {_first_line(error)}") from None


SchemaLike: TypeAlias = Schema | ModelLike
"""The types that the `schema=` argument accepts."""

Value: TypeAlias = bytes | Model | Dataclass | ProtobufMessage | Mapping[str, Any]
"""A value to send: bytes or, with a schema, a model instance or a dict."""


# The type variables have defaults, so that annotations without a type argument stay valid.
ValueT = TypeVar("ValueT", default=Any)
SentT = TypeVar("SentT", default=Value)
ReplyT = TypeVar("ReplyT", default=bytes)
ValueT_co = TypeVar("ValueT_co", covariant=True, default=Any)
ValueT_contra = TypeVar("ValueT_contra", contravariant=True, default=Any)

SchemaOf: TypeAlias = type[ValueT] | Adapter[ValueT] | _Union[ValueT] | Schema
"""A `schema=` argument from which a type checker infers the type of the values."""

UNSUPPORTED = (
    "schema= takes a Pydantic model, a dataclass, a Protobuf class, a union of these, a TypeAdapter, dict, "
    "Schema.avro(text) or Schema.json(text)"
)


def _checked(text: str) -> str:
    if not isinstance(text, str):
        raise InvalidArgument(f"a schema definition must be a str (type=`{type(text).__name__}`)")
    return text


def _described(describe: Callable[..., Any]) -> Any:
    """Returns the JSON Schema of a Pydantic type.

    Pydantic describes both `Decimal` and `float | str` as "a number or a string". Pipelines must tell them apart, so
    a Decimal's string gets a title. Unlike a `format`, a title keeps the schema compatible with its earlier versions.
    """
    base: Any = getattr(inspect.signature(describe).parameters.get("schema_generator"), "default", None)
    if not hasattr(base, "decimal_schema"):
        return describe()

    class Generator(base):  # type: ignore[misc]
        def decimal_schema(self, schema: Any) -> Any:
            found = super().decimal_schema(schema)
            for one in found.get("anyOf", ()):
                if one.get("type") == "string":
                    one["title"] = DECIMAL_TITLE
            return found

    return describe(schema_generator=Generator)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]


def is_model(schema: object) -> bool:
    return isinstance(schema, type) and hasattr(schema, "model_json_schema") and hasattr(schema, "model_validate_json")


def _classes(schema: Any) -> list[Any]:
    """Returns the members of a union, or else the type itself, without annotations and type aliases."""
    if type(schema).__name__ == "TypeAliasType":
        return _classes(schema.__value__)
    if hasattr(schema, "__metadata__"):
        return _classes(schema.__origin__)
    if get_origin(schema) in (Union, UnionType):
        return [one for member in get_args(schema) for one in _classes(member)]
    return [schema]


def protobuf_classes(schema: object) -> list[Any]:
    """Returns the Protobuf classes of a `schema=` argument, if it has any. Raises InvalidArgument for a bad union."""
    members = _classes(schema)
    found: list[Any] = [one for one in members if isinstance(one, type) and hasattr(one, "SerializeToString")]
    if found and (len(found) < len(members) or len({one.DESCRIPTOR.file.name for one in found}) > 1):
        raise InvalidArgument("all members of a union with a Protobuf class must come from the same .proto file")
    return found


def protobuf_schema(file: Any) -> Schema:
    """Returns the schema for a file descriptor. Its text is the base64 form that Kafka's serialisers register."""
    return Schema("PROTOBUF", base64.b64encode(file.serialized_pb).decode())


def adapter_of(schema: Any) -> Any:
    """Returns a `TypeAdapter` for a dataclass, `dict`, a union or an adapter. Raises InvalidArgument otherwise."""
    if hasattr(schema, "validate_json") and hasattr(schema, "json_schema"):
        return schema
    classes = [get_origin(one) or one for one in _classes(schema)]
    if not all(isinstance(one, type) and (one is dict or is_model(one) or is_dataclass(one)) for one in classes):
        raise InvalidArgument(UNSUPPORTED)
    try:
        return import_module("pydantic").TypeAdapter(schema)
    except ImportError:
        raise InvalidArgument("a dataclass or dict as a schema needs Pydantic: pip install pydantic") from None
    except Exception as error:
        raise InvalidArgument(f"Pydantic does not support this type: {_first_line(error)}") from None


def schema_of(schema: SchemaLike) -> Schema:
    """Converts a `schema=` argument to a Schema. Raises InvalidArgument for unsupported types."""
    return schema if isinstance(schema, Schema) else Schema.of(schema)


def prefix_of(schema_id: int) -> bytes:
    return bytes([MAGIC]) + schema_id.to_bytes(4)


def schema_id_of(payload: bytes) -> int:
    """Returns the schema id in the payload's prefix, or 0 if there is none."""
    return int.from_bytes(payload[1:PREFIX_BYTES]) if len(payload) >= PREFIX_BYTES and payload[0] == MAGIC else 0
