"""Converts JSON text to the format of a registered schema, for `magnetar produce --schema`."""

import json
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

from magnetar.client._schema.codecs import AvroValues, JsonValues
from magnetar.client._schema.differences import BadValue
from magnetar.client.errors import InvalidArgument, SchemaMismatch
from magnetar.client.schema import Schema


def json_converter(schema: Schema, named: Mapping[str, Schema]) -> Callable[[bytes], bytes]:
    """Returns a function that converts one JSON value to a payload without the schema id prefix.

    The function raises SchemaMismatch if its argument is not JSON or does not fit the schema.

    Args:
        named: The schemas that `schema` references, in dependency order.

    Raises:
        InvalidArgument: The schema cannot be used, or its library is not installed.
    """
    if schema.type == "AVRO":
        avro = AvroValues(schema, named, from_json=True)
        return lambda text: avro.encoded(_parsed(text, parse_float=Decimal))
    if schema.type == "JSON":
        values = JsonValues(schema, named)

        def validated(text: bytes) -> bytes:
            values.encoded(_parsed(text))
            return text  # The original text keeps every digit of its numbers.

        return validated
    if schema.type == "PROTOBUF":
        return _protobuf_converter(schema, named)
    raise InvalidArgument(f"this client cannot write this type of schema: upgrade the client (type=`{schema.type}`)")


def _parsed(text: bytes, **options: Any) -> Any:
    try:
        return json.loads(text.decode(), **options)
    except RecursionError:
        raise SchemaMismatch("the value has too many levels of nested arrays or objects: flatten it") from None
    except (ValueError, ArithmeticError) as error:
        raise SchemaMismatch(f"the value is not JSON: {error}") from None


def _protobuf_converter(schema: Schema, named: Mapping[str, Schema]) -> Callable[[bytes], bytes]:
    """Converts to the schema's first message type, following Protobuf's JSON mapping."""
    from google.protobuf import json_format
    from google.protobuf.message import EncodeError
    from google.protobuf.message_factory import GetMessageClass

    from magnetar.client._schema.protobuf_json import check_message
    from magnetar.client._schema.protobuf_values import descriptor_of

    try:
        file = descriptor_of(schema, named)
        generated = GetMessageClass(next(iter(file.message_types_by_name.values())))
    except (ValueError, StopIteration) as error:
        raise InvalidArgument(f"the Protobuf schema has no usable message type: {error}") from None

    def convert(text: bytes) -> bytes:
        try:
            message = json_format.Parse(text, generated(), descriptor_pool=file.pool)
            check_message(json.loads(text, parse_float=Decimal), message.DESCRIPTOR, file.pool)
            return b"\0" + message.SerializeToString()
        except (json_format.Error, EncodeError, ValueError, ArithmeticError, BadValue) as error:
            raise SchemaMismatch(f"a value does not fit the schema: {error}") from None

    return convert
