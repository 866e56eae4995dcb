"""`magnetar read`: prints the messages of a topic without changing anything."""

import asyncio
import base64
import json
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.data.printing import SHAPE_HELP, Shape, Stdout, as_text, schema_for
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CountOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    run_with_client,
)
from magnetar.cli.framework.output import note, printable
from magnetar.cli.framework.position import parse_position
from magnetar.cli.framework.waiting import explaining_reads

if TYPE_CHECKING:
    from magnetar.client import Client, Position
    from magnetar.wire.filters import Filter

PRINTED_AT_ONCE = 1000
TRANSACTION_CHECK_S = 2.0
"""How often a running command asks whether an open transaction delays it."""


def read(
    topic: TopicArgument,
    start: Annotated[str, typer.Option("--from", "-o", help="earliest, latest or an ISO 8601 time.")] = "earliest",
    key: Annotated[str | None, typer.Option("--key", help="Print only the messages with this key.")] = None,
    after: Annotated[
        str | None, typer.Option("--after", metavar="ID", help="With --key: start after the message with this id.")
    ] = None,
    count: CountOption = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep waiting for new messages.")] = False,
    table: Annotated[bool, typer.Option("--table", help="Print only the last value of each key.")] = False,
    output: Annotated[Shape, typer.Option("--output", help=SHAPE_HELP)] = Shape.raw,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints the stored messages of a topic, without creating a subscription or acknowledging anything."""
    position = parse_position(start, message_ids=False) if after is None else _after(after, key, start)
    if table:
        if follow or start != "earliest" or key is not None or output is Shape.value:
            raise typer.BadParameter("--table cannot be combined with --follow, --from, --key or --output value")
        run_with_client(
            server, timeout, lambda client: _explained(client, topic, _print_table(client, topic, count, output))
        )
        return

    async def body(client: Client) -> None:
        # Check that the topic exists, because opening a reader could create it.
        await client.admin.topics.describe(topic)
        encoded = None if key is None else key.encode(errors="surrogateescape")  # A key need not be UTF-8.
        printing = print_topic(client, topic, start=position, count=count, follow=follow, shape=output, key=encoded)
        await (printing if follow else _explained(client, topic, printing))

    run_with_client(server, timeout, body)


def _after(id: str, key: str | None, start: str) -> Position:
    from magnetar.client import After, InvalidArgument

    if key is None or start != "earliest":
        raise typer.BadParameter("--after needs --key, and cannot be combined with --from")
    try:
        return After(id)
    except InvalidArgument as error:
        raise typer.BadParameter(f"--after: {error}") from None


async def _explained(client: Client, topic: str, printing: Awaitable[None]) -> None:
    """Awaits `printing`, and reports on stderr if an open transaction delays it, which can last for an hour."""
    reporting = asyncio.create_task(_report_transaction(client, topic))
    try:
        await printing
    finally:
        reporting.cancel()
        await asyncio.wait([reporting])


async def _report_transaction(client: Client, topic: str) -> None:
    from magnetar.client import MagnetarError

    with suppress(MagnetarError):  # The report is optional, and the reader raises the errors that affect it.
        while True:
            await asyncio.sleep(TRANSACTION_CHECK_S)
            for cause in await client.admin.subscriptions.explain(topic, open_only=True):
                if cause.code == "open-transaction":
                    note(f"magnetar: {printable(cause.text)}; {printable(cause.remedy)}")
                    return


async def _print_table(client: Client, topic: str, count: int | None, shape: Shape) -> None:
    """Prints the rows of a table view, sorted by key."""
    async with explaining_reads(client, topic), client.table(topic) as table:
        rows = sorted((key.encode() if isinstance(key, str) else key, value) for key, value in table.items())[:count]
    if shape is Shape.json:
        lines = [json.dumps(_field("key", key) | _field("payload", value)).encode() for key, value in rows]
    else:
        lines = [b"%s: %s" % row for row in rows]
    await Stdout().write(b"".join(line + b"\n" for line in lines))


def _field(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


async def print_topic(
    client: Client,
    topic: str,
    *,
    start: Position,
    count: int | None,
    follow: bool,
    shape: Shape,
    floors: Mapping[int, int] | None = None,
    where: Filter = (),
    key: bytes | None = None,
) -> None:
    """Prints a topic's messages through a reader. `floors` gives the first offset to print in each shard."""
    from magnetar.client import LATEST
    from magnetar.wire.filters import matches

    stdout = Stdout()
    left = count
    async with (
        client.reader(
            topic, key=key, start=start, stop=None if follow else LATEST, create=False, schema=schema_for(shape)
        ) as reader,
        explaining_reads(client, topic),
    ):
        while messages := await stdout.while_read(reader.receive_batch(PRINTED_AT_ONCE)):
            if floors:
                messages = [one for one in messages if (one.id.offset or 0) >= floors.get(one.id.shard, 0)]
            messages = [one for one in messages if not where or one.deleted or matches(where, one.properties)][:left]
            stdout.check()
            await stdout.write(as_text(messages, shape))
            left = None if left is None else left - len(messages)
            if left == 0:
                return
