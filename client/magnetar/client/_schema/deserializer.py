"""Fetches writer schemas before messages reach the application, because `message.value` cannot wait for I/O.

Schemas never change, so each is fetched once. A schema that does not exist yet may be registered later.
"""

import asyncio
import json
from codecs import BOM_UTF8
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from magnetar.client._schema.codecs import Values, WriterSchema, values_of
from magnetar.client._schema.registry import Schemas
from magnetar.client.errors import MagnetarError, SchemaMismatch
from magnetar.client.message import MessageBatch
from magnetar.client.schema import PREFIX_BYTES, SchemaLike, schema_id_of

IDS_MAX = 10_000
"""The size of the schema cache. When it overflows, only the schemas of the current messages are kept."""
MISSING_S = 10.0
"""How long the absence of a schema id is cached."""


def decoded_payload(values: Values, writers: Mapping[int, WriterSchema | None], payload: bytes) -> Any:
    """Decodes a payload with its writer's schema, or as plain JSON if it has none. Raises SchemaMismatch."""
    schema_id = schema_id_of(payload)
    writer = writers.get(schema_id)
    if writer is None:
        if schema_id:
            raise SchemaMismatch(f"the payload's schema is unknown: use message.payload (schema_id=`{schema_id}`)")
        return _plain_value(values, payload.removeprefix(BOM_UTF8))
    return values.decoded(writer, payload[PREFIX_BYTES:])


def _plain_value(values: Values, data: bytes) -> Any:
    if values.reads_plain_json:
        try:
            return values.from_plain_json(data)
        except SchemaMismatch:
            if _is_json(data):
                raise
    raise SchemaMismatch("the payload was written without a schema: use message.payload")


def _is_json(data: bytes) -> bool:
    try:
        json.loads(data)
    except ValueError, RecursionError:
        return False
    return True


class SchemaReader:
    """Fetches and caches the writer schemas for one consumer.

    `arrived` is called when a fetch finishes, and `failed` when a fetch fails. The next call of `has_schemas` retries a
    failed fetch.
    """

    def __init__(
        self,
        schema: SchemaLike,
        schemas: Schemas,
        arrived: Callable[[], object],
        failed: Callable[[MagnetarError], object],
    ) -> None:
        """Prepares decoding with the consumer's schema. Raises InvalidArgument if the schema is invalid."""
        self._values = values_of(schema)
        self._schemas = schemas
        self._arrived = arrived
        self._failed = failed
        self._known: dict[int, WriterSchema | None] = {}
        """The cached schemas by id. None means that the schema does not exist."""
        self._reading: asyncio.Task[None] | None = None

    def has_schemas(self, batch: MessageBatch) -> bool:
        """Returns whether the batch's values can be decoded now. If not, starts fetching the missing schemas."""
        try:
            ids = {schema_id_of(payload) for payload in batch.payloads} - {0}
        except MagnetarError:
            return True  # The application gets the error when it uses the batch.
        unknown = ids - self._known.keys()
        if unknown and self._reading is None:
            self._reading = asyncio.create_task(self._read(unknown, ids), name="read schemas")
        if not unknown:
            # Give the batch its own schema map, because messages may outlive the entries of this cache.
            batch.decode = partial(
                decoded_payload, self._values, {schema_id: self._known[schema_id] for schema_id in ids}
            )
        return not unknown

    def stop(self) -> None:
        if self._reading is not None:
            self._reading.cancel()

    async def _read(self, ids: set[int], together: set[int]) -> None:
        """Fetches the schemas in `ids`. `together` holds all ids that the batch needs, which must not be evicted."""
        try:
            found = await self._schemas._by_id(ids)
        except MagnetarError as error:
            self._failed(error)
        else:
            if len(self._known) + len(ids) > IDS_MAX:
                self._known = {schema_id: self._known[schema_id] for schema_id in together & self._known.keys()}
            for schema_id in ids:
                self._known[schema_id] = WriterSchema(*found[schema_id]) if schema_id in found else None
            if missing := ids - found.keys():
                asyncio.get_running_loop().call_later(MISSING_S, self._forget, missing)
        finally:
            self._reading = None
        self._arrived()

    def _forget(self, missing: set[int]) -> None:
        for schema_id in missing:
            if self._known.get(schema_id) is None:
                self._known.pop(schema_id, None)
