"""`magnetar why`: why messages of a topic are not delivered."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    run_with_client,
)
from magnetar.cli.framework.output import emit_json, plain, printable
from magnetar.text.backlog_by_key import has_keys, key_text, partial_count

if TYPE_CHECKING:
    from magnetar.client import Cause, Client

QUEUES_MAX = 5
"""The number of queues whose backlog is counted by key, if the command names none."""
KEYS_MAX = 5


def why(
    topic: TopicArgument,
    subscription: Annotated[
        str | None, typer.Argument(help="Name of the subscription. Default: check publishing and all subscriptions.")
    ] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Explains why messages are not delivered, and what to do about it."""

    async def body(client: Client) -> tuple[Sequence[Cause], list[tuple[str, str | None]], list[str]]:
        found = await client.admin.subscriptions.explain(topic, subscription)
        if output is Output.json:
            return found, [], []
        if subscription is not None:
            return found, [(subscription, None)], await _largest_keys(client, topic, [subscription])
        summaries = await client.admin.subscriptions.list(topic)
        waiting = [one for one in summaries if one.type in ("queue", None) and one.backlog_messages]
        queues = [one.subscription for one in sorted(waiting, key=lambda one: -one.backlog_messages)[:QUEUES_MAX]]
        return found, [(one.subscription, one.type) for one in summaries], await _largest_keys(client, topic, queues)

    causes, listed, keys = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(causes))
    else:
        print("\n".join([*_lines(topic, causes, listed), *keys]))


async def _largest_keys(client: Client, topic: str, names: Iterable[str]) -> list[str]:
    """Returns the lines that say which keys fill these queues."""
    from magnetar.client import MagnetarError

    lines = []
    for name in names:
        with suppress(MagnetarError):  # The causes explain an outage or a missing permission, and must still be shown.
            described = await client.admin.subscriptions.describe(topic, name, by_key=True)
            if (found := described.by_key) is not None and has_keys(found):
                shown = found.slots[:KEYS_MAX]
                width = len(f"{shown[0].messages:,}")
                lines.append(f"{name}: these keys have the largest backlog")
                lines += [f"    {one.messages:>{width},}  {printable(key_text(one))}" for one in shown]
                lines += [f"    {text}" for text in [partial_count(found, described.backlog_messages)] if text]
    return lines


def _lines(topic: str, causes: Sequence[Cause], listed: Iterable[tuple[str, str | None]]) -> Iterable[str]:
    """Yields each cause with its remedy, and then the subscriptions without a cause.

    `listed` holds the names and types of the subscriptions.
    """
    for cause in causes:
        yield f"{cause.subscription or 'topic'}: {printable(cause.text)}"
        if cause.remedy:
            yield f"    {printable(cause.remedy)}"
    explained = {cause.subscription for cause in causes}
    for name, type in listed:
        if type == "kafka":
            group = printable(quote(name))
            yield f"{group}: a group of Kafka clients; `magnetar subscriptions describe {topic} {group}` shows its lag"
        elif name not in explained:
            yield f"{name}: messages are being delivered"
