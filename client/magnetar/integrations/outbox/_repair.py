"""Gives the topic's newest schema to rows whose own schema the topic refuses, so that a relay can publish them.

A relay never does this by itself, because it overrides the registry's decision. A value is never changed: JSON keeps
its bytes, and Avro is encoded again only if that preserves every field.
"""

import json
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from magnetar.client import Client, Schema, sync
from magnetar.client._tooling.connections import in_loop
from magnetar.client._tooling.schemas import AvroValues, JsonValues, WriterSchema, newest_schema
from magnetar.client._tooling.values import full_topic
from magnetar.client.app import SharedClient, shared
from magnetar.client.errors import SchemaMismatch
from magnetar.integrations.outbox._checking import refusal_of
from magnetar.integrations.outbox._database import database_of
from magnetar.integrations.outbox._rows import Row, schema_from_text, schema_to_text
from magnetar.integrations.outbox._table import FAILED_ROWS_SHOWN_MAX, FailedRow, Table, key_text

Conversion: TypeAlias = Callable[[bytes], bytes]
"""Returns a row's payload for the topic's schema. Raises SchemaMismatch if the value does not fit."""


@dataclass(frozen=True, slots=True)
class OutboxRepair:
    """The result of `repair`.

    Attributes:
        repaired_rows: The number of rows that now have the topic's schema, or would have it without the dry run.
        unfit_rows: The number of rows that keep their refused schema.
        unfit: The first 100 of those rows, each with the reason.
    """

    repaired_rows: int
    unfit_rows: int
    unfit: tuple[FailedRow, ...]


def repair(
    database: Any, topic: str, client: sync.Client | SharedClient | None = None, *, dry_run: bool = False
) -> OutboxRepair:
    """Gives the topic's newest schema to each row that has the refused schema of a failed row, if its value fits.

    Relays may keep running, and publish the rows in their order. The call can be repeated.

    Args:
        database: See `Relay`.
        topic: The topic whose rows are repaired.
        client: See `Relay`.
        dry_run: If true, no row is changed.

    Raises:
        DatabaseFailed: The table cannot be read or changed.
        MagnetarError: The registry cannot be asked.
    """
    if not isinstance(client, sync.Client):
        with (client or shared()).connection() as connected:
            return repair(database, topic, connected, dry_run=dry_run)
    topic, repaired, unfit_rows, unfit = full_topic(topic), 0, 0, list[FailedRow]()
    with closing(database_of(database)) as opened:
        table = Table(opened)
        for text in table.failed_schemas(topic):
            if (target := in_loop(client, partial(_replacement, topic=topic, text=text)).result()) is None:
                continue
            convert, after_id = _conversion(schema_from_text(text), *target), 0
            while rows := table.with_schema(topic, text, after_id):
                fitting, others = _converted(rows, convert)
                if not dry_run:
                    table.replace_schema(fitting, schema_to_text(target[0]))
                repaired, unfit_rows, after_id = repaired + len(fitting), unfit_rows + len(others), rows[-1].id
                unfit += others[: FAILED_ROWS_SHOWN_MAX - len(unfit)]
    return OutboxRepair(repaired, unfit_rows, tuple(unfit))


async def _replacement(client: Client, topic: str, text: str) -> tuple[Schema, bool] | None:
    """Returns the topic's newest schema and whether it has references, if the topic refuses the schema `text`."""
    if not await refusal_of(client, topic, text) or (newest := await newest_schema(client, topic)) is None:
        return None
    return newest[0], bool(newest[1])


def _converted(rows: list[Row], convert: Conversion) -> tuple[list[tuple[Row, bytes]], list[FailedRow]]:
    fitting, unfit = [], []
    for row in rows:
        try:
            fitting.append((row, convert(row.message.payload)))
        except SchemaMismatch as error:
            key = key_text(row.message.message_key)
            unfit.append(FailedRow(row.id, row.message.topic, key, row.attempts, str(error)))
    return fitting, unfit


def _conversion(own: object, target: Schema, has_references: bool) -> Conversion:
    if not isinstance(own, Schema) or own.type != target.type or has_references:
        return partial(
            _refuse,
            "only JSON or Avro can be given a schema of the same type without references: relax the subject's rule "
            "with `magnetar schemas compatibility`",
        )
    if (known := _classes(target)) and (others := _classes(own) - known):
        # Its value may have all the required fields, and consumers would then take it for another event.
        return partial(_refuse, f"the topic's schema has no class {min(others)}: publish a union that includes it")
    if own.type == "JSON":
        return partial(_validated, JsonValues(target))
    return partial(_encoded_again, AvroValues(own), WriterSchema(own, {}), AvroValues(target))


def _refuse(reason: str, payload: bytes) -> bytes:
    raise SchemaMismatch(reason)


def _validated(target: JsonValues, payload: bytes) -> bytes:
    target.from_plain_json(payload)
    return payload


def _encoded_again(own: AvroValues, writer: WriterSchema, target: AvroValues, payload: bytes) -> bytes:
    return target.encoded(own.decoded(writer, payload))


def _classes(schema: Schema) -> set[str]:
    """Returns the name of a schema's class or record, or those of its members if it is a union."""
    parsed = json.loads(schema.text)
    members = parsed.get("anyOf") or parsed.get("oneOf") or [parsed] if isinstance(parsed, dict) else parsed
    names = (
        one.get("$ref") or one.get("title") or one.get("name")
        for one in (members if isinstance(members, list) else ())
        if isinstance(one, dict)
    )
    return {name.rpartition("/")[2] for name in names if isinstance(name, str)}
