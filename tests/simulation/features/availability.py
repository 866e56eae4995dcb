"""Automatic work never makes the cluster less available.

Three hosts have two bookies each. The third host joins late, and a one-way link cuts the brokers off from one of its
bookies. Balancing runs under faults. The drill then loses a bookie while the other disks are nearly full.

Whenever a copy is finished, these rules must hold:

1. The target is not a bookie that a broker has never been able to reach.
2. The target's disk is not nearly full. This is checked in the drill, where two other copies always exist.
3. A rebalance has not put more copies on one host.
4. The copy does not replace a bookie in maintenance.
"""

import asyncio
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import combinations

from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.rebalancing import Workers
from simulation.workload import Actor
from simulation.world import Shape

from magnetar.client import EARLIEST, LATEST, Client
from magnetar.metadata.model.records import VACANT, CopyReason, CopyTask, LedgerRecord

TOPIC = "kept"
HOSTS = ("a", "a", "b", "b", "c", "c")
REACHED, CUT_OFF = "bookie4", "bookie5"
SEGMENTS = 10
MESSAGE_BYTES = 70_000
"""Each message fills a segment."""
DELAY_S = 2.0
QUIET_S = 25.0
NEARLY_FULL = 0.92


class Availability(Feature):
    name = "availability"
    calls = 25

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, bookies=len(HOSTS), hosts=HOSTS, segment_s=3600.0, has_probes=True)

    def attach(self) -> None:
        world = self._world = self.run.world
        world.with_workers = partial(Workers.start, world, balances=True)
        self.run.site.spare("full disk", "lose disk", "jump clock")
        self._copies = world.boundaries.copies
        self._copies.on_copied = self._check_copy
        self._payloads = [self.rng.randbytes(MESSAGE_BYTES) for _ in range(SEGMENTS)]
        self._links: list[tuple[str, str]] = []
        self._in_maintenance = ""
        self._is_calm = False

    def actors(self, site: Site) -> list[Life]:
        return [self._wait]

    async def _wait(self, actor: Actor, client: Client) -> None:
        while actor.take():  # noqa: ASYNC110  # The faults last as long as an application runs.
            await asyncio.sleep(1.0)

    def _check_copy(self, task: CopyTask, before: LedgerRecord, after: LedgerRecord) -> None:
        world = self._world
        if task.reason is CopyReason.REBALANCE and self._pairs(after) > self._pairs(before):
            self.fail(f"availability: a rebalance put more copies on one host: {before} {after}")
        if task.target == CUT_OFF and self._links:
            self.fail(f"availability: a copy moved to a bookie that the brokers cannot reach: {task}")
        if self._is_calm and world.disks[task.target].used_share >= NEARLY_FULL:
            self.fail(f"availability: a copy was made on a nearly full disk: {task}")
        if task.replica_slot == self._in_maintenance != VACANT:
            self.fail(f"availability: a bookie in maintenance was repaired: {task}")

    def _pairs(self, record: LedgerRecord) -> int:
        """Counts the pairs of copies that share a host."""
        hosts = [[self._world.host_of[name] for name in one.bookies if name != VACANT] for one in record.fragments]
        return sum(one == other for some in hosts for one, other in combinations(some, 2))

    async def prepare(self) -> None:
        world = self._world
        for name in (REACHED, CUT_OFF):
            await world.stop(name)
        await self.run.site.call(self._fill)
        loses_responses = self.run.seed % 2
        self._links = [(CUT_OFF, name) if loses_responses else (name, CUT_OFF) for name in world.brokers()]
        for link in self._links:
            world.network.block(*link)
        for name in (REACHED, CUT_OFF):
            world.start_host(name)
        await asyncio.sleep(self.rng.uniform(0, 4 * DELAY_S))

    async def _fill(self, client: Client) -> None:
        await client.admin.topics.create(TOPIC, shards=1)
        await client.admin.topics.policy(TOPIC, retention=timedelta(days=3650))
        await client.admin.subscriptions.create(TOPIC, "held", start=EARLIEST)
        async with client.producer(TOPIC) as producer:
            for payload in self._payloads:
                await producer.send(payload)
                await asyncio.sleep(0.5)  # The broker needs time to start the next segment.
        filled = sorted(one.ledger for one in await client.admin.ledgers.list(TOPIC) if one.bytes)
        # A broker whose watch lags can put a ledger on the bookie that has just stopped. That ledger need not move.
        self._ledgers = [number for number in filled if CUT_OFF not in self._copies.ledgers[number].bookies()]
        await client.admin.rebalance.auto(delay=DELAY_S)

    async def _until_spread(self, over: str) -> None:
        def obstacle() -> object:
            records = [self._copies.ledgers[number] for number in self._ledgers]
            return [one.fragments for one in records if self._pairs(one) or over not in one.bookies()][:1]

        await self.run.site.until(obstacle, "availability")

    async def verify(self) -> None:
        await self._until_spread(REACHED)
        await self.run.site.until(lambda: list(self._copies.tasks.values()))
        await self.run.site.call(self._read)

    async def drill(self) -> None:
        """Repair waits while its targets are nearly full or unreachable, and then during a maintenance."""
        world, site = self._world, self.run.site
        for name in world.bookies()[:4]:
            world.disks[name].used_share = NEARLY_FULL
        await site.call(lambda client: client.admin.cluster.repair(delay=1))
        await asyncio.sleep(QUIET_S)  # A round that began before the disks were measured again may still run.
        self._is_calm = True
        world.kill(REACHED)
        await asyncio.sleep(QUIET_S)
        await site.call(self._publish)
        links, self._links = self._links, []
        for link in links:
            world.network.unblock(*link)
        await self._until_spread(CUT_OFF)

        world.start_host(REACHED)
        await site.call(lambda client: client.admin.bookies.maintenance(CUT_OFF, 2 * QUIET_S))
        await asyncio.sleep(DELAY_S)
        world.kill(CUT_OFF)
        self._in_maintenance = CUT_OFF
        await asyncio.sleep(QUIET_S)
        self._in_maintenance = ""
        await self._until_spread(REACHED)
        await site.call(self._read)

    async def _publish(self, client: Client) -> None:
        self._payloads.append(b"while repair waits")
        async with client.producer(TOPIC) as producer:
            await producer.send(self._payloads[-1])

    async def _read(self, client: Client) -> None:
        async with client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
            if [message.payload async for message in reader] != self._payloads:
                self.fail("lost: the moved segments do not hold the published messages")
