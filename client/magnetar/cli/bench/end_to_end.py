"""`magnetar bench end-to-end`: measures the latency from producer to consumer."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.bench.load import Load, ReadyLoad
from magnetar.cli.bench.subcommand import RATE_MAX, TimedSizeOption, subcommand
from magnetar.cli.bench.tail import new_tail
from magnetar.cli.bench.target import Target
from magnetar.cli.bench.topics import new_topics

if TYPE_CHECKING:
    from magnetar.client import Client


@dataclass(frozen=True, slots=True)
class EndToEnd(Load):
    """A load that publishes `rate` messages per second and consumes them immediately."""

    size: int
    rate: float

    subcommand = "end-to-end"

    @property
    def fills_disk(self) -> bool:
        return True

    @asynccontextmanager
    async def ready(self, client: Client, target: Target) -> AsyncIterator[ReadyLoad]:
        async with new_topics(client) as [topic], new_tail(client, topic, self.size, self.rate) as tail:
            yield ReadyLoad(topic, tail.run)


@subcommand
def end_to_end(
    size: TimedSizeOption = 1024,
    rate: Annotated[float, typer.Option(min=0.1, max=RATE_MAX, help="Messages per second.")] = 1000.0,
) -> Load:
    """Publishes at a fixed rate and measures the latency from each message's scheduled send time to its receipt."""
    return EndToEnd(size, rate)
