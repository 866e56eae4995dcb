"""`magnetar bench catch-up`: reads an uncached backlog, alone or alongside live traffic (the *tail*)."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.bench.backlog import Backlog, new_backlog
from magnetar.cli.bench.load import Load, ReadyLoad, Run, Tally
from magnetar.cli.bench.subcommand import BacklogOption, TimedSizeOption, subcommand
from magnetar.cli.bench.tail import Tail, new_tail, ratio
from magnetar.cli.bench.target import Target
from magnetar.cli.bench.topics import new_topics

if TYPE_CHECKING:
    from magnetar.client import Client

BACKLOG_BYTES = 512_000_000
"""The default size of the backlog, which is several times the default size of a broker's cache."""


@dataclass(frozen=True, slots=True)
class CatchUp(Load):
    """A load that reads the backlog from its start until the time is up or the end is reached.

    On a cluster started for the benchmark, the data is read from disk and not from the kernel's page cache.

    Attributes:
        tail_rate: The MB/s published to another topic and consumed immediately. This tail first runs alone for the
            duration of a run, and then alongside the backlog read.
    """

    size: int
    bytes: int
    tail_rate: float

    subcommand = "catch-up"

    @asynccontextmanager
    async def ready(self, client: Client, target: Target) -> AsyncIterator[ReadyLoad]:
        from magnetar.client import connect

        async with new_backlog(client, self.size, self.bytes) as backlog:
            read = partial(self._read, client, backlog, target)
            if not self.tail_rate:
                yield ReadyLoad(backlog.topic, read)
                return
            # This simulates two programs, one that reads the backlog and one that consumes live traffic, so each has
            # its own connections.
            async with (
                new_topics(client) as [topic],
                connect(target.servers, tls=target.tls) as other,
                new_tail(other, topic, self.size, self.tail_rate * 1e6 / self.size) as tail,
            ):
                yield ReadyLoad(backlog.topic, partial(self._read_beside, tail, read), warm_up=tail.run)

    async def _read(self, client: Client, backlog: Backlog, target: Target, seconds: float) -> Tally:
        from magnetar.client import LATEST
        from magnetar.client._tooling.consumers import batches_until_outage

        if target.members:
            await asyncio.to_thread(_forget_pages, target.folder)
        tally = Tally()
        begin = time.perf_counter()
        async with client.reader(backlog.topic, stop=LATEST) as reader:
            async for batch in batches_until_outage(reader):
                messages = len(batch.payloads)
                tally.add(messages, messages * backlog.size)
                if time.perf_counter() - begin >= seconds:
                    break
            tally.elapsed_s = time.perf_counter() - begin
        return tally

    async def _read_beside(self, tail: Tail, read: Run, seconds: float) -> Tally:
        quiet = (await tail.run(seconds)).latencies
        running = asyncio.create_task(tail.run(seconds))
        try:
            tally = await read(seconds)
        finally:
            tail.stop()
            beside = (await running).latencies
        tally.facts = {
            "tail_quiet_ms": quiet.figures_ms(),
            "tail_beside_ms": beside.figures_ms(),
            "tail_p99_ratio": ratio(beside, quiet, "p99"),
        }
        return tally


def _forget_pages(folder: Path) -> None:
    """Has the kernel drop its cached pages, so that data that was read before is read from the disk again."""
    for place, _, names in os.walk(folder):
        for name in names:
            try:
                descriptor = os.open(os.path.join(place, name), os.O_RDONLY)
            except OSError:
                continue  # The file may have been deleted in the meantime.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(descriptor)


@subcommand
def catch_up(
    size: TimedSizeOption = 1024,
    backlog: BacklogOption = BACKLOG_BYTES,
    tail_rate: Annotated[
        float, typer.Option(min=0, max=10_000, help=("MB/s of concurrent live traffic, or 0 for none."))
    ] = 0.0,
) -> Load:
    """Reads a backlog larger than the broker's cache. With --tail-rate, also measures the effect on live traffic."""
    return CatchUp(size, backlog, tail_rate)
