"""Inserts messages into the outbox table, through whichever database library the application uses."""

import uuid
import weakref
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Generic

from magnetar.client._tooling.schemas import values_of
from magnetar.client._tooling.values import (
    MESSAGE_BYTES_MAX,
    Duration,
    Key,
    checked_idempotency_key,
    checked_properties,
    due_time_us,
    full_topic,
    key_to_bytes,
    payload_bytes,
    properties_size,
    scheduled_properties,
    too_large,
)
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import to_microseconds
from magnetar.client.schema import ANY, PREFIX_BYTES, SchemaOf, SentT
from magnetar.integrations.outbox._database import is_django, libraries_of
from magnetar.integrations.outbox._rows import TABLE, NewRow, properties_to_text, schema_to_text
from magnetar.wire.idempotency import IDEMPOTENCY_KEY


class Outbox(Generic[SentT]):  # noqa: UP046
    """Sends messages to one topic as part of database transactions. It never connects to the cluster.

    Args:
        topic: The topic name.
        schema: See `magnetar.client.Client.producer`.

    Attributes:
        topic: The full topic name, `tenant/namespace/topic`.
    """

    def __init__(self, topic: str, *, schema: SchemaOf[SentT] | None = None) -> None:
        self.topic = full_topic(topic)
        self._values = None if schema is None else values_of(schema)
        if self._values is not None and self._values.schema.type == ANY:
            raise InvalidArgument("an outbox needs a specific schema: Schema.any() is for consumers")
        self._schema = None if schema is None else schema_to_text(schema)
        if schema is not None:
            _declared.add(self)

    def send(
        self,
        connection: Any,
        payload: SentT | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
        idempotency_key: str | int | uuid.UUID | None = None,
    ) -> str:
        """Inserts a message in the connection's transaction. A relay publishes it once the transaction has committed.

        The other arguments are those of `magnetar.client.Producer.send`. `deliver_after` counts from this call.

        Args:
            connection: A connection or cursor of sqlite3, psycopg or psycopg2, a SQLAlchemy session or connection, or
                a Django connection.

        Returns:
            The idempotency key of the message, which is random unless it was passed.

        Raises:
            InvalidArgument, MessageTooLarge, SchemaMismatch: Nothing was inserted.
            Exception: The database library's own error.
        """
        row = self._row(payload, key, properties, event_time, deliver_at, deliver_after, idempotency_key)
        _insert(connection, row)
        return row.idempotency_key

    async def asend(
        self,
        connection: Any,
        payload: SentT | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
        idempotency_key: str | int | uuid.UUID | None = None,
    ) -> str:
        """Like `send`, for a connection of asyncpg, or an asynchronous one of psycopg or SQLAlchemy."""
        row = self._row(payload, key, properties, event_time, deliver_at, deliver_after, idempotency_key)
        await _insert_async(connection, row)
        return row.idempotency_key

    def _row(
        self,
        payload: object,
        key: Key | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        deliver_at: datetime | str | None,
        deliver_after: Duration | None,
        given_key: object,
    ) -> NewRow:
        """Validates as much as is possible without the cluster, because after the commit no caller sees an error."""
        data = payload_bytes(payload) if self._values is None else self._values.encoded(payload)
        key_bytes = None if key is None else key_to_bytes(key)
        pairs = checked_properties({} if properties is None else properties)
        time_us = None if event_time is None else to_microseconds(event_time)
        due_us = None if deliver_at is None and deliver_after is None else due_time_us(deliver_at, deliver_after)
        idempotency_key = checked_idempotency_key(str(uuid.uuid4()) if given_key is None else given_key).decode()
        published = (pairs if due_us is None else scheduled_properties(data, pairs, due_us)) | {
            IDEMPOTENCY_KEY: idempotency_key
        }
        size = len(data) + (PREFIX_BYTES if self._schema else 0) + len(key_bytes or b"") + properties_size(published)
        if size > MESSAGE_BYTES_MAX:
            raise too_large(size)
        text = properties_to_text(pairs)
        return NewRow(idempotency_key, self.topic, key_bytes, data, text, self._schema, time_us, due_us)


_declared: weakref.WeakSet[Outbox[Any]] = weakref.WeakSet()


def declared_outboxes() -> list[tuple[str, str]]:
    """Returns the topic and the stored schema of each outbox of this process that has a schema."""
    return [(one.topic, one._schema) for one in list(_declared) if one._schema is not None]


def _statement(placeholder: Callable[[int], str]) -> str:
    values = ", ".join(map(placeholder, range(1, len(NewRow._fields) + 1)))
    return f"INSERT INTO {TABLE} ({', '.join(NewRow._fields)}) VALUES ({values})"


_FORMAT = _statement(lambda _: "%s")
_QUESTION_MARKS = _statement(lambda _: "?")
_NUMBERED = _statement(lambda number: f"${number}")


def _insert(connection: Any, row: NewRow) -> None:
    libraries = libraries_of(connection)
    _check_not_pool(connection)
    if _is_async(connection):
        raise InvalidArgument("this connection is asynchronous: use `await outbox.asend(...)`")
    if "sqlalchemy" in libraries:
        from magnetar.integrations.outbox._sqlalchemy import insert

        insert(connection, row)
    elif is_django(connection) or libraries & {"sqlite3", "psycopg", "psycopg2"}:
        # A new cursor leaves the results of the application's cursor intact.
        cursor = (connection if hasattr(connection, "cursor") else connection.connection).cursor()
        try:
            cursor.execute(_QUESTION_MARKS if "sqlite3" in libraries else _FORMAT, tuple(row))
        finally:
            cursor.close()
    else:
        raise InvalidArgument(
            "send() takes a connection of sqlite3, psycopg, psycopg2, SQLAlchemy or Django as its first argument "
            f"(type=`{type(connection).__name__}`)"
        )


async def _insert_async(connection: Any, row: NewRow) -> None:
    libraries = libraries_of(connection)
    _check_not_pool(connection)
    if not _is_async(connection):
        raise InvalidArgument(
            "asend() takes a connection of asyncpg, or an asynchronous one of psycopg or SQLAlchemy: use send() for "
            f"a blocking connection (type=`{type(connection).__name__}`)"
        )
    if "sqlalchemy" in libraries:
        from magnetar.integrations.outbox._sqlalchemy import insert_async

        await insert_async(connection, row)
    elif "asyncpg" in libraries:
        await connection.execute(_NUMBERED, *row)
    else:
        await (connection if hasattr(connection, "cursor") else connection.connection).execute(_FORMAT, tuple(row))


def _is_async(connection: object) -> bool:
    libraries = libraries_of(connection)
    modules = {kind.__module__ for kind in type(connection).__mro__}
    return (
        "asyncpg" in libraries
        or ("psycopg" in libraries and hasattr(connection, "__aenter__"))
        or any(module.startswith("sqlalchemy.ext.asyncio") for module in modules)
    )


def _check_not_pool(connection: object) -> None:
    """A pool would insert the row through another connection, outside the caller's transaction."""
    if any(kind.__name__.endswith(("Pool", "Engine", "sessionmaker")) for kind in type(connection).__mro__):
        raise InvalidArgument(
            f"a pool or engine has no transaction: pass a connection or session (type=`{type(connection).__name__}`)"
        )
