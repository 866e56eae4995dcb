"""A simulated cluster that can skip hours at no cost, and that is deployed again and again."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Any, TypeVar
from weakref import WeakSet

from simulation import entropy
from simulation.client_port import ClientEnd, SimulatedPort
from simulation.loop import Process
from simulation.metadata import SimulatedLease, SimulatedWatch
from simulation.rebalancing import Workers
from simulation.world import Host, Shape, World

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.deleted.origins import Origins
from magnetar.client import Client
from magnetar.kafka import server as kafka_server
from magnetar.kafka.network import listeners as kafka_listeners
from magnetar.pulsar import server as pulsar_server
from testing.memory_store import MemoryStore

T = TypeVar("T")

NOTICED_S = 0.5
"""The time in which the other brokers learn that one has left."""
SURVIVORS = ("broker0", "bookie0")
"""These servers are never restarted, because a restart would hide a leak in memory."""


class AgingCluster:
    """Create it in a process of its own, because it replaces the clocks of the standard library.

    Attributes:
        errors: The exceptions that nothing has handled, and the errors that servers have logged.
    """

    def __init__(self, seed: int, shape: Shape) -> None:
        self.errors: list[str] = []
        self.world = world = World(seed, shape, self.errors.append)
        self.loop = world.loop
        self.kafka_ports: dict[str, SimulatedPort] = {}
        self.pulsar_ports: dict[str, SimulatedPort] = {}
        self._skipped_s = 0.0
        self._leases, self._watches = _instances(SimulatedLease), _instances(SimulatedWatch)
        self._numbers = count(shape.brokers)
        entropy.take_over(seed, world.loop)
        world.transcript.note = lambda *_: None
        world.metadata.store = MemoryStore(lambda: world.loop.time() - self._skipped_s, history_changes_max=2_000)
        world.with_workers = self._with_workers
        world.broker_settings = {"clock_tolerance_s": 30.0, "share_after_s": 2.0, "cache_bytes": 8 << 10}
        world.protocols += [
            partial(kafka_server.KafkaServer, keyspace=world.keyspace),
            lambda _: pulsar_server.PulsarServer(),
        ]
        kafka_listeners.ClientPort = partial(SimulatedPort, self.kafka_ports)
        pulsar_server.ClientPort = partial(SimulatedPort, self.pulsar_ports)

    async def _with_workers(self, name: str, process: Process, bookie: Bookie) -> Workers:
        if self.world.shape.has_copies:  # The simulator turns undo off, but kept ledgers can leak too.
            bookie.collector.kept.find_origins = Origins(self.world.copies[name], self.world.keyspace).find
        return await Workers.start(self.world, name, process, bookie, balances=True)

    async def call(self, work: Callable[[Client], Awaitable[T]]) -> T:
        """Runs `work` with a new client in a new process."""
        process = self.world.client_process("client")

        async def run() -> T:
            async with self.world.client(process) as client:
                return await work(client)

        return await self.world.spawn(process, run(), "client")

    def connect(self, ports: dict[str, SimulatedPort], host: str) -> ClientEnd:
        return ClientEnd(self.world.network, ports.get(host))

    def skip(self, seconds: float) -> None:
        """Advances all clocks at once, so that each timer fires only once. Leases last, as if they were renewed."""
        self._skipped_s += seconds
        self.loop._now += seconds
        self.loop.turns = 0
        for lease in self._leases:
            lease._deadline += seconds

    async def start(self, name: str) -> None:
        self.world.start_host(name)
        while self.world.hosts[name].running is None:  # noqa: ASYNC110  # Waiting costs nothing.
            await asyncio.sleep(0.1)

    async def restart(self, name: str) -> None:
        await self.world.stop(name)
        await self.start(name)

    async def replace_broker(self, old: str, *, crashes: bool, overlaps: bool) -> None:
        """Starts a broker with a name that was never used, as a Kubernetes Deployment does, and ends the old one.

        Unless the two overlap, the surviving broker gets all shards.
        """
        world, name = self.world, f"broker{next(self._numbers)}"
        world.hosts[name] = Host(name, partial(world._start_broker, name))
        if overlaps:
            await self.start(name)
        if crashes:
            world.kill(old)
            await asyncio.sleep(world.shape.lease_s)
        else:
            await world.stop(old)
        while self.world.keyspace.broker(old) in world.metadata.store._current:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await asyncio.sleep(NOTICED_S)
        await self.start(name)
        del world.hosts[old]
        for watch in [watch for watch in self._watches if not watch._process.alive]:  # They would slow the run down.
            self._watches.remove(watch)
            watch._end()
        self.kafka_ports.pop(old, None)
        self.pulsar_ports.pop(old, None)


def _instances[T](kind: type[T]) -> WeakSet[T]:
    """Returns a set to which all future instances of the class are added."""
    found, create = WeakSet(), kind.__init__

    def noted(one: T, *arguments: Any) -> None:
        create(one, *arguments)
        found.add(one)

    kind.__init__ = noted
    return found


def leave(code: int) -> None:
    """Exits without running the `finally` blocks of the simulated processes."""
    print(end="", flush=True)
    os._exit(code)
