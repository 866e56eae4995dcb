"""`magnetar read`: prints the messages of a topic without changing anything."""

from __future__ import annotations

from collections.abc import Mapping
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
from magnetar.cli.framework.position import parse_position

if TYPE_CHECKING:
    from magnetar.client import Client, Position


def read(
    topic: TopicArgument,
    start: Annotated[str, typer.Option("--from", "-o", help="earliest, latest or an ISO 8601 time.")] = "earliest",
    count: CountOption = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep waiting for new messages.")] = False,
    output: Annotated[Shape, typer.Option("--output", help=SHAPE_HELP)] = Shape.raw,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Prints the stored messages of a topic, without creating a subscription or acknowledging anything."""
    position = parse_position(start, message_ids=False)

    async def body(client: Client) -> None:
        # Check that the topic exists, because opening a reader could create it.
        await client.admin.topics.describe(topic)
        await print_topic(client, topic, start=position, count=count, follow=follow, shape=output)

    run_with_client(server, timeout, body)


async def print_topic(
    client: Client,
    topic: str,
    *,
    start: Position,
    count: int | None,
    follow: bool,
    shape: Shape,
    floors: Mapping[int, int] | None = None,
) -> None:
    """Prints a topic's messages through a reader. `floors` gives the first offset to print in each shard."""
    from magnetar.client import LATEST

    stdout = Stdout()
    left = count
    async with client.reader(
        topic, start=start, stop=None if follow else LATEST, create=False, schema=schema_for(shape)
    ) as reader:
        batches = reader.batches()
        while (batch := await stdout.while_read(anext(batches, None))) is not None:
            floor = (floors or {}).get(batch.shard, 0)
            messages = [message for message in batch if (message.id.offset or 0) >= floor][:left]
            stdout.check()
            await stdout.write(as_text(messages, shape))
            left = None if left is None else left - len(messages)
            if left == 0:
                return
