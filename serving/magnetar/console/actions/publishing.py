"""The console action that publishes a test message, with properties and with one of the topic's schemas."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from magnetar.client import Client, InvalidArgument, MagnetarError, SubjectDescription
from magnetar.client._tooling.schemas import VALUE_SUFFIX, json_converter, schemas_by_id
from magnetar.client._tooling.values import checked_properties
from magnetar.client.schema import prefix_of
from magnetar.console.actions.action import Outcome, PageChange, notes, whole_number
from magnetar.console.widgets.form import FormField, Values
from magnetar.console.widgets.page import Cell, Section, command, message_path, number, short
from magnetar.text.format import human_bytes
from magnetar.text.properties import parse_properties
from magnetar.wire.filters import filter_of, matches

PUBLISHED_BY = {"published-by": "console"}
"""Properties of a test message."""

COMMAND_LENGTH_MAX = 2_000

_AS_TEXT, _WITH_SCHEMA = "none", "the topic's schema"
_FIELDS = (
    FormField("key", "key", hint="optional"),
    FormField("schema", "schema", _AS_TEXT, "select", "with a schema, enter JSON", (_AS_TEXT, _WITH_SCHEMA)),
    FormField("version", "version", kind="number", hint="of the schema; default: the newest"),
    FormField("payload", "message", kind="lines"),
    FormField("properties", "properties", kind="lines", hint="one NAME=VALUE on each line; headers, for Kafka clients"),
)


def publish_change(client: Client, topic: str, back: tuple[str, str]) -> PageChange:
    title = f"Publish a test message to {short(topic)}"
    return PageChange(title, partial(_publish, client, topic), back, _FIELDS, previews_first=True)


async def _publish(client: Client, topic: str, values: Values, dry_run: bool) -> Outcome:
    text, key = values.get("payload", "").replace("\r\n", "\n"), values.get("key") or None
    lines = values.get("properties", "").replace("\r\n", "\n").split("\n")
    properties = checked_properties(PUBLISHED_BY | parse_properties(line for line in lines if line.strip()))
    if dry_run:
        return await _preview(client, topic, values, text, properties)
    # The preview chose the schema, so a version that was registered since is not used.
    payload = await _encoded(client, text, whole_number(values, "schema_id"))
    async with client.producer(topic, create=False) as producer:
        id = await producer.send(payload, key=key, properties=properties)
    return Outcome(f"Message {id} was published to {short(topic)}", link=(f"Message {id}", message_path(id)))


async def _preview(client: Client, topic: str, values: Values, text: str, properties: Mapping[str, str]) -> Outcome:
    receivers = await client.admin.subscriptions.list(topic)
    version, schema, warnings = whole_number(values, "version"), None, []
    if values.get("schema") == _WITH_SCHEMA:
        schema = await _schema(client, topic, version)
    elif version is not None:
        raise ValueError("a version needs a schema: select the topic's schema, or empty that field")
    else:
        with suppress(ValueError, MagnetarError):  # Publishing works without the registry.
            await _schema(client, topic, None)
            warnings.append("The topic has a schema, and consumers that use it cannot read a message without it")
    payload = await _encoded(client, text, schema.id if schema else None)
    rows = [
        (Cell(one.subscription), number(one.consumers))
        for one in receivers
        if matches(filter_of(one.where), properties)
    ]
    reason = "No subscription's filter matches" if receivers else "The topic has no subscriptions"
    getting = Section(
        "Subscriptions that will receive the message",
        ("subscription", "connected consumers"),
        rows,
        f"{reason}, so the message will be stored but not delivered.",
    )
    pairs = [(Cell(name, is_code=True), Cell(value, is_code=True)) for name, value in properties.items()]
    subject = f"A message of {human_bytes(len(payload))}" if payload else "The message"
    encoding = f", with version {schema.version} of its {schema.schema.type} schema" if schema else ""
    has_command = text and (schema is None or schema.version == max(schema.versions))
    return Outcome(
        f"{subject} would be published to {short(topic)}{encoding}",
        "Publish message",
        [Section("Properties", ("name", "value"), pairs), getting],
        notes(warnings),
        _command(topic, text, values.get("key", ""), properties, has_schema=bool(schema)) if has_command else "",
        chosen={"schema_id": str(schema.id) if schema else ""},
    )


async def _schema(client: Client, topic: str, version: int | None) -> SubjectDescription:
    """Returns a version of the topic's schema, by default the newest. Raises ValueError or MagnetarError."""
    subject = f"{topic}{VALUE_SUFFIX}"
    try:
        newest = await client.admin.schemas.describe(subject)
    except InvalidArgument:
        register = command("schemas", "register", f"{short(topic)}{VALUE_SUFFIX}", "FILE")
        raise ValueError(f"{short(topic)} has no schema: register one with `{register}`") from None
    if version is None:
        return newest
    if version not in newest.versions:
        raise ValueError(f"the schema has no version {version}: its newest version is {newest.version}")
    return await client.admin.schemas.describe(subject, version)


async def _encoded(client: Client, text: str, schema_id: int | None) -> bytes:
    """Returns the text as it is, or as JSON converted to a schema's format. Raises ValueError or MagnetarError."""
    if schema_id is None:
        return text.encode()
    found = (await schemas_by_id(client, [schema_id])).get(schema_id)
    if found is None:
        raise ValueError("the schema no longer exists: preview the message again")
    return prefix_of(schema_id) + await asyncio.to_thread(lambda: json_converter(*found)(text.encode()))


def _command(topic: str, text: str, key: str, properties: Mapping[str, str], *, has_schema: bool) -> str:
    """Returns the equivalent command, or "" if a page cannot show it exactly."""
    options = [word for name, value in properties.items() for word in ("--property", f"{name}={value}")]
    options += ["--key", key] * bool(key) + ["--schema"] * has_schema
    line = command("produce", short(topic), "--message", text, *options)
    return line if len(line) <= COMMAND_LENGTH_MAX and line.isprintable() and "  " not in line else ""
