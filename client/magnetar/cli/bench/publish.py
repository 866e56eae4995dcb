"""`magnetar bench publish`: publishes as fast as possible or at a rate, with any of the three calls that send."""

from __future__ import annotations

import asyncio
import enum
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.bench.backlog import fill, group_of
from magnetar.cli.bench.load import Load, ReadyLoad, Tally
from magnetar.cli.bench.payloads import Payloads, generated, rows_of
from magnetar.cli.bench.schedule import IN_FLIGHT_MAX, Schedule, call_when_due, call_when_free, in_flight_at_a_rate
from magnetar.cli.bench.target import Target
from magnetar.cli.bench.topics import TOPICS_MAX, in_groups, new_producers, new_topics
from magnetar.cli.bench.verb import RateOption, SizeOption, verb
from magnetar.cli.data.produce import Compression
from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed

if TYPE_CHECKING:
    from magnetar.client import Client, Producer, Receipt

GROUP_MAX = 1000
GROUP_BYTES = 1 << 20
IN_FLIGHT_MANY = 8
NOWAIT_BURST = 100
"""Calls of send_nowait between two readings of the clock; the latency of the last one is recorded."""
RECEIPTS_MAX = 1000
"""One for each burst. When the producer's budget is used up, the load waits for the oldest."""


class Mode(enum.StrEnum):
    many = "many"
    nowait = "nowait"
    single = "single"


@dataclass(frozen=True, slots=True)
class Publish(Load):
    """batch     messages of one send_many; in the other modes the most per batch, None: the client's default
    rate      messages a second, 0: as many as possible
    backlog   bytes in all topics together before the measurement
    file      its rows are the payloads, instead of `size` bytes
    """

    size: int = 1024
    mode: Mode = Mode.many
    batch: int | None = None
    in_flight: int = IN_FLIGHT_MANY
    keys: int = 0
    topics: int = 1
    rate: float = 0.0
    compression: Compression = Compression.none
    backlog: int = 0
    file: str | None = None
    key_column: str | None = None

    verb = "publish"

    @property
    def fills_disk(self) -> bool:
        return self.compression is Compression.none

    @asynccontextmanager
    async def ready(self, client: Client, target: Target) -> AsyncIterator[ReadyLoad]:
        from magnetar.client import Batching

        group = _messages_of_a_call(self.mode, self.batch, self.size)
        batching = Batching(max_messages=self.batch) if self.batch and self.mode is not Mode.many else Batching()
        payloads = self._payloads(group)
        async with (
            new_topics(client, self.topics) as topics,
            new_producers(client, topics, compression=self.compression.value, batching=batching) as producers,
        ):
            # A topic's first message creates a ledger. With thousands of topics this would dominate the measurement.
            await in_groups(producers, lambda producer: producer.send(b""))
            if self.backlog:
                await self._fill(producers)
            yield ReadyLoad(topics[0], partial(self._run, producers, payloads, group))

    async def _fill(self, producers: list[Producer]) -> None:
        payloads = self._payloads(group_of(self.size))
        await fill(producers, payloads, -(-self.backlog // max(1, payloads.next().payload_bytes)))

    def _payloads(self, group: int) -> Payloads:
        if self.file is not None:
            return rows_of(Path(self.file), self.key_column, group)
        return generated(self.size, self.keys, group, compressible=self.compression is not Compression.none)

    async def _run(self, producers: list[Producer], payloads: Payloads, group: int, seconds: float) -> Tally:
        tally = Tally()
        begin = time.perf_counter()
        schedule = Schedule(seconds, self.rate / group)
        turns = _ProducerRotation(producers)
        if self.mode is Mode.nowait:
            await _send_nowait(schedule, turns, payloads, tally)
        else:
            send = partial(_send_many if self.mode is Mode.many else _send_single, turns, payloads, tally)
            await (call_when_due if self.rate else call_when_free)(schedule, send, self.in_flight)
        for producer in producers:
            await producer.flush()
        tally.elapsed_s = time.perf_counter() - begin
        return tally


def _messages_of_a_call(mode: Mode, batch: int | None, size: int) -> int:
    """The messages of one call; for send_nowait, the calls between two readings of the clock."""
    many = batch or max(1, min(GROUP_MAX, GROUP_BYTES // max(1, size)))
    return {Mode.many: many, Mode.nowait: NOWAIT_BURST, Mode.single: 1}[mode]


class _ProducerRotation:
    """The producers in turn."""

    def __init__(self, producers: list[Producer]) -> None:
        self._producers = producers
        self._next = 0

    def next(self) -> Producer:
        producer = self._producers[self._next]
        self._next = (self._next + 1) % len(self._producers)
        return producer


async def _send_many(turns: _ProducerRotation, payloads: Payloads, tally: Tally, due: float) -> None:
    group = payloads.next()
    await turns.next().send_many(group.payloads, keys=group.keys)
    tally.latencies.record(time.perf_counter() - due)
    tally.add(len(group.payloads), group.payload_bytes)


async def _send_single(turns: _ProducerRotation, payloads: Payloads, tally: Tally, due: float) -> None:
    group = payloads.next()
    await turns.next().send(group.payloads[0], key=group.keys[0] if group.keys else None)
    tally.latencies.record(time.perf_counter() - due)
    tally.add(1, group.payload_bytes)


async def _send_nowait(schedule: Schedule, turns: _ProducerRotation, payloads: Payloads, tally: Tally) -> None:
    from magnetar.client import QueueFull

    def stored(due: float, _receipt: Receipt) -> None:
        tally.latencies.record(time.perf_counter() - due)

    receipts: deque[Receipt] = deque(maxlen=RECEIPTS_MAX)
    while (due := await schedule.next()) is not None:
        group, producer = payloads.next(), turns.next()
        receipt: Receipt | None = None
        for payload, key in zip(group.payloads, group.keys or [None] * NOWAIT_BURST, strict=True):
            while True:
                try:
                    receipt = producer.send_nowait(payload, key=key)
                    break
                except QueueFull:
                    await (receipts.popleft() if receipts else producer.flush())
        assert receipt is not None
        receipt.add_done_callback(partial(stored, due))
        receipts.append(receipt)
        tally.add(len(group.payloads), group.payload_bytes)
        await asyncio.sleep(0)


@verb
def publish(
    size: SizeOption = 1024,
    mode: Annotated[Mode, typer.Option(help="many: send_many. nowait: send_nowait. single: await send.")] = Mode.many,
    batch: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=100_000,
            help="Messages per send_many, default 1000 or 1 MiB; in other modes the most per batch.",
        ),
    ] = None,
    in_flight: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=IN_FLIGHT_MAX,
            help="Concurrent calls; default: many 8, single 1, at a rate 10,000 or 100 MB.",
        ),
    ] = None,
    keys: Annotated[int, typer.Option(min=0, max=1_000_000, help="Distinct keys; 0 sends without keys.")] = 0,
    topics: Annotated[int, typer.Option(min=1, max=TOPICS_MAX, help="Topics to publish to, in turn.")] = 1,
    rate: RateOption = 0.0,
    backlog: Annotated[int, typer.Option(min=0, help="Bytes of payload to publish before the first run.")] = 0,
    compression: Annotated[Compression, typer.Option(help="Also makes the payloads compressible.")] = Compression.none,
    file: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Send the rows of this CSV file (.gz too); --size is ignored."),
    ] = None,
    key_column: Annotated[str | None, typer.Option(help="Column of --file with the keys.")] = None,
) -> Load:
    """Publishes: rate, latency, CPU, memory and bytes written, next to the machine's own limits."""
    if key_column is not None and file is None:
        raise CommandFailed("--key-column needs --file: it names one of its columns", EXIT_USAGE)
    if in_flight is None:
        in_flight = IN_FLIGHT_MANY if mode is Mode.many else 1
        if rate:
            in_flight = in_flight_at_a_rate(_messages_of_a_call(mode, batch, size) * size)
    return Publish(
        size, mode, batch, in_flight, keys, topics, rate, compression, backlog, str(file) if file else None, key_column
    )
