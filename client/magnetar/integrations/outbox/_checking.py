"""Finds the schemas that their topics would refuse, before the code that declares them is deployed."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from magnetar.client import Client, sync
from magnetar.client._tooling.connections import in_loop
from magnetar.client._tooling.schemas import VALUE_SUFFIX, registered_prefix
from magnetar.client._tooling.shared import declared_schemas
from magnetar.client.app import SharedClient, shared
from magnetar.client.errors import InvalidArgument, SchemaMismatch
from magnetar.integrations.outbox._rows import schema_from_text, schema_to_text
from magnetar.integrations.outbox._sending import declared_outboxes

SEVERAL_SCHEMAS = (
    "the topic has no schema yet, and the first of several would be registered, after which it may refuse the others: "
    "declare them as one union, such as schema=Placed | Cancelled"
)


@dataclass(frozen=True, slots=True)
class SchemaCheck:
    """The result for one topic. `problems` is empty if the topic accepts all schemas that are declared for it."""

    topic: str
    problems: tuple[str, ...]


def check_schemas(client: sync.Client | SharedClient | None = None) -> list[SchemaCheck]:
    """Asks the registry about the schemas of this process's outboxes and shared producers, and registers nothing.

    Import the modules that declare them first. If no schema is declared, the call does not connect.

    Args:
        client: An open blocking client, or a shared client. The default is `shared()`.

    Returns:
        A result for each topic with a declared schema.

    Raises:
        MagnetarError: The registry cannot be asked.
    """
    declared = [*declared_outboxes(), *((topic, schema_to_text(schema)) for topic, schema in declared_schemas())]
    if not declared:
        return []
    if isinstance(client, sync.Client):
        return in_loop(client, partial(_check_all, declared=declared)).result()
    with (client or shared()).connection() as connected:
        return check_schemas(connected)


async def _check_all(client: Client, declared: Iterable[tuple[str, str]]) -> list[SchemaCheck]:
    by_topic: dict[str, list[str]] = {}
    for topic, text in sorted(set(declared)):
        by_topic.setdefault(topic, []).append(text)
    return [await _check(client, topic, texts) for topic, texts in by_topic.items()]


async def _check(client: Client, topic: str, texts: Sequence[str]) -> SchemaCheck:
    problems = [problem for text in texts if (problem := await refusal_of(client, topic, text))]
    if len(texts) > 1 and not problems:
        try:
            await client.admin.schemas.describe(subject := f"{topic}{VALUE_SUFFIX}")
        except InvalidArgument:
            if await client.admin.schemas.compatibility(subject) != "none":
                problems.append(SEVERAL_SCHEMAS)
    return SchemaCheck(topic, tuple(problems))


async def refusal_of(client: Client, topic: str, text: str) -> str:
    """Returns why the topic would refuse a schema in its stored form, or an empty string."""
    try:
        await registered_prefix(client.admin.schemas, topic, schema_from_text(text), dry_run=True)
    except (SchemaMismatch, InvalidArgument) as error:
        return str(error)
    return ""
