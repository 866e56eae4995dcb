"""`magnetar why`: why messages of a topic are not delivered."""

from collections.abc import Iterable, Sequence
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

if TYPE_CHECKING:
    from magnetar.client import Cause, Client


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

    async def body(client: Client) -> tuple[Sequence[Cause], list[tuple[str, str | None]]]:
        found = await client.admin.subscriptions.explain(topic, subscription)
        if subscription is not None:
            return found, [(subscription, None)]
        return found, [(one.subscription, one.type) for one in await client.admin.subscriptions.list(topic)]

    causes, listed = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(causes))
    else:
        print("\n".join(_lines(topic, causes, listed)))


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
