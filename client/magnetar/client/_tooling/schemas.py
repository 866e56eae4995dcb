"""The codecs of schemas, and the lookups in the schema registry that decoding needs."""

from collections.abc import Iterable, Mapping
from typing import Any

from magnetar.client._schema.avro_duration import MonthDuration, read_duration, split_months
from magnetar.client._schema.avro_parsing import parse_avro
from magnetar.client._schema.codecs import (
    AnyValues,
    AvroValues,
    JsonValues,
    WriterSchema,
    _library,
    as_json,
    exact_json,
    value_as_json,
    values_of,
)
from magnetar.client._schema.deserializer import decoded_payload
from magnetar.client._schema.json_input import json_converter
from magnetar.client._schema.nanoseconds import parse_timestamp, with_nanoseconds
from magnetar.client._schema.protobuf_values import WRAPPERS, descriptor_of, is_map, is_nullable
from magnetar.client._schema.registry import VALUE_SUFFIX, with_references
from magnetar.client._schema.serializer import registered_prefix
from magnetar.client.client import Client
from magnetar.client.schema import Schema

__all__ = [
    "VALUE_SUFFIX",
    "WRAPPERS",
    "AnyValues",
    "AvroValues",
    "JsonValues",
    "MonthDuration",
    "WriterSchema",
    "as_json",
    "decoded_payload",
    "descriptor_of",
    "exact_json",
    "import_schema_version",
    "is_map",
    "is_nullable",
    "json_converter",
    "newest_schema",
    "parse_avro",
    "parse_timestamp",
    "read_duration",
    "registered_prefix",
    "schema_library",
    "schemas_by_id",
    "split_months",
    "value_as_json",
    "values_of",
    "with_nanoseconds",
    "with_references",
]


def schema_library(name: str) -> Any:
    """Imports a library of the `schemas` extra. Raises InvalidArgument, which says how to install it."""
    return _library(name)


async def schemas_by_id(client: Client, ids: Iterable[int]) -> Mapping[int, tuple[Schema, Mapping[str, Schema]]]:
    """Fetches schemas by id, each with the schemas that it references. Ids that do not exist are omitted."""
    return await client.admin.schemas._by_id(ids)


async def newest_schema(client: Client, topic: str) -> tuple[Schema, Mapping[str, Schema]] | None:
    """Returns a topic's newest payload schema and the schemas that it references, or None if it has none."""
    return await client.admin.schemas._newest_of(topic)


async def import_schema_version(client: Client, exported: Mapping[str, Any], *, dry_run: bool = False) -> bool:
    """Stores a schema with the id and version that it has in another registry. Returns False if it was stored before.

    Args:
        exported: One item of the other registry's response to `GET /schemas`.
    """
    return await client.admin.schemas._import_version(exported, dry_run=dry_run)
