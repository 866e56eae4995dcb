"""`magnetar bench failover`: publishes at a rate while a broker is killed or a bookie is stopped."""

import enum
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.bench.load import Load, ReadyLoad, Tally
from magnetar.cli.bench.local_cluster import ClusterSize
from magnetar.cli.bench.payloads import Payloads, generated
from magnetar.cli.bench.schedule import Schedule, call_when_due, in_flight_at_a_rate
from magnetar.cli.bench.subcommand import RATE_MAX, SizeOption, subcommand
from magnetar.cli.bench.tail import ratio
from magnetar.cli.bench.target import Target
from magnetar.cli.bench.topics import new_topics
from magnetar.cli.framework.command import EXIT_USAGE, CommandFailed

if TYPE_CHECKING:
    from magnetar.client import Client, Producer


class Fault(enum.StrEnum):
    broker = "broker"
    bookie = "bookie"


@dataclass(frozen=True, slots=True)
class Failover(Load):
    """A load whose run publishes for the run duration before a fault, and for the same duration after it.

    `latency_ms` reports the latencies after the fault.
    """

    size: int
    rate: float
    fault: Fault

    subcommand = "failover"
    cluster = "3,2"

    def check(self, local: ClusterSize | None, runs: int) -> None:
        if local is None:
            raise CommandFailed(
                "failover only kills processes that it started: use --local BOOKIES,BROKERS", EXIT_USAGE
            )
        if self.fault is Fault.broker and local.brokers <= runs:
            raise CommandFailed(
                f"each run kills a broker, and one broker must remain: use --local {local.bookies},{runs + 1}",
                EXIT_USAGE,
            )
        if self.fault is Fault.bookie and local.bookies < 3:
            raise CommandFailed(
                "with one bookie paused, the other bookies would have no quorum: use --local 3,1 or more",
                EXIT_USAGE,
            )

    @property
    def fills_disk(self) -> bool:
        return True

    @asynccontextmanager
    async def ready(self, client: Client, target: Target) -> AsyncIterator[ReadyLoad]:
        async with new_topics(client) as [topic], client.producer(topic) as producer:
            publishing = _Publishing(producer, generated(self.size, 0, 1), self.rate)
            yield ReadyLoad(topic, partial(self._run, client, target, topic, publishing), warm_up=publishing.run)

    async def _run(self, client: Client, target: Target, topic: str, publishing: _Publishing, seconds: float) -> Tally:
        quiet = await publishing.run(seconds)
        victim = target.member(await self._victim(client, topic)).process
        publishing.longest_pause_s, publishing.last_stored = 0.0, time.perf_counter()
        victim.send_signal(signal.SIGKILL if self.fault is Fault.broker else signal.SIGSTOP)
        try:
            tally = await publishing.run(seconds)
        finally:
            if self.fault is Fault.bookie:
                victim.send_signal(signal.SIGCONT)
        tally.add(quiet.messages, quiet.payload_bytes)
        tally.elapsed_s += quiet.elapsed_s
        tally.facts = {
            "quiet_ms": quiet.latencies.figures_ms(),
            "pause_s": round(publishing.longest_pause_s, 3),
            "p999_ratio": ratio(tally.latencies, quiet.latencies, "p999"),
        }
        return tally

    async def _victim(self, client: Client, topic: str) -> str:
        """Returns the name of the broker that owns the topic's shard, or of a bookie that stores the shard."""
        [shard] = (await client.admin.topics.describe(topic)).shards
        return str(shard.owner) if self.fault is Fault.broker else shard.segments[-1].ensemble[0]


class _Publishing:
    """Publishes single messages at a rate, and measures the longest time in which none was stored."""

    def __init__(self, producer: Producer, payloads: Payloads, per_s: float) -> None:
        self._producer = producer
        self._payload = payloads.next().payloads[0]
        self._per_s = per_s
        self.last_stored = time.perf_counter()
        self.longest_pause_s = 0.0

    async def run(self, seconds: float) -> Tally:
        tally = Tally()
        begin = time.perf_counter()
        at_once = in_flight_at_a_rate(len(self._payload))
        await call_when_due(Schedule(seconds, self._per_s), partial(self._send, tally), at_once)
        tally.elapsed_s = time.perf_counter() - begin
        return tally

    async def _send(self, tally: Tally, due: float) -> None:
        await self._producer.send(self._payload)
        now = time.perf_counter()
        self.longest_pause_s = max(self.longest_pause_s, now - self.last_stored)
        self.last_stored = now
        tally.latencies.record(now - due)
        tally.add(1, len(self._payload))


@subcommand
def failover(
    size: SizeOption = 1024,
    rate: Annotated[float, typer.Option(min=1.0, max=RATE_MAX, help="Messages per second.")] = 1000.0,
    fault: Annotated[
        Fault, typer.Option(help="broker: kill the topic's broker. bookie: pause one of its bookies.")
    ] = Fault.broker,
) -> Load:
    """Starts a cluster, and measures the pause and the publish latencies when a broker or bookie fails."""
    return Failover(size, rate, fault)
