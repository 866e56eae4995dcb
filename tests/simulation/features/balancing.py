"""Automatic balancing fills an empty bookie under faults, and then leaves the cluster alone.

One topic keeps its messages, and retention will soon delete those of another. `copies.py` checks each move.
"""

import asyncio
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from functools import partial

from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.rebalancing import Workers
from simulation.workload import Actor
from simulation.world import Shape

from magnetar.client import EARLIEST, LATEST, Client
from magnetar.metadata.model.records import CopyMove

KEPT, EXPIRING = "kept", "expiring"
NEW = "bookie3"
SEGMENTS = 24
MESSAGE_BYTES = 70_000
"""Each message fills a segment."""
DELAY_S = 2.0
QUIET_S = 20.0


class Balancing(Feature):
    name = "balancing"
    calls = 40

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, bookies=4, segment_s=3600.0)

    def attach(self) -> None:
        world = self.run.world
        world.with_workers = partial(Workers.start, world, balances=True)
        # A full disk may shed any segment, a lost disk has its copies restored first, and ages need clocks.
        self.run.site.spare("full disk", "lose disk", "jump clock")
        self._copies = world.boundaries.copies
        self._payloads = [self.rng.randbytes(MESSAGE_BYTES) for _ in range(SEGMENTS)]

    def actors(self, site: Site) -> list[Life]:
        return [self._wait]

    async def _wait(self, actor: Actor, client: Client) -> None:
        while actor.take():  # noqa: ASYNC110  # The faults last as long as an application runs.
            await asyncio.sleep(1.0)

    async def prepare(self) -> None:
        await self.run.world.stop(NEW)
        await self.run.site.call(self._fill)
        self.run.world.start_host(NEW)
        await asyncio.sleep(self.rng.uniform(0, 4 * DELAY_S))

    async def _fill(self, client: Client) -> None:
        self._ledgers = {}
        for topic, retention in ((KEPT, timedelta(days=3650)), (EXPIRING, timedelta(minutes=30))):
            await client.admin.topics.create(topic, shards=1)
            await client.admin.topics.policy(topic, retention=retention)
            await client.admin.subscriptions.create(topic, "held", start=EARLIEST)
            async with client.producer(topic) as producer:
                for payload in self._payloads:
                    await producer.send(payload)
                    await asyncio.sleep(0.5)  # The broker needs time to start the next segment.
            self._ledgers[topic] = {one.ledger for one in await client.admin.ledgers.list(topic) if one.bytes}
        await client.admin.rebalance.auto(delay=DELAY_S, throttle=self.rng.choice([100_000, 10_000_000]))

    def _held(self) -> Counter[str]:
        return Counter(
            name for number in sorted(self._ledgers[KEPT]) for name in self._copies.ledgers[number].bookies()
        )

    async def _until(self, state: str) -> None:
        async def obstacle() -> object:
            found = await self.run.site.call(lambda client: client.admin.rebalance.auto())
            return found.state != state and found

        await asyncio.sleep(3 * DELAY_S)
        await self.run.site.until(obstacle, "balancing")

    async def _check_quiet(self, situation: str) -> None:
        before = len(self._copies.operations)
        await asyncio.sleep(QUIET_S)
        if len(self._copies.operations) != before:
            self.fail(f"balancing: a round started {situation}: {self._held()}")

    async def verify(self) -> None:
        def uneven() -> object:
            held = self._held()
            return any(abs(held[name] - held.total() / 4) > 2 for name in self.run.world.bookies()) and held

        await self._until("IDLE")
        for name in [name for name, one in self._copies.operations.items() if one.trigger]:
            for move in self._copies.moves_of(name):
                if isinstance(move, CopyMove) and move.ledger_id in self._ledgers[EXPIRING]:
                    self.fail(f"balancing: {name} moves a segment that will soon be deleted: {move}")
        await self.run.site.until(uneven, "balancing")
        await self._until("IDLE")
        await self._check_quiet("in a balanced cluster")

    async def drill(self) -> None:
        """An operator empties the new bookie by hand. That must last until balancing is turned on again."""
        await self.run.site.call(self._empty_new_bookie)
        await self._until("HELD")
        await self._check_quiet("after an operator's moves")
        await self.run.site.call(lambda client: client.admin.rebalance.auto(enabled=True))
        await self.verify()
        await self.run.site.call(self._read)

    async def _empty_new_bookie(self, client: Client) -> None:
        plan = await client.admin.rebalance.plan(drain=[NEW])
        await client.admin.rebalance.apply(replace(plan, drain=()), throttle="auto")

    async def _read(self, client: Client) -> None:
        async with client.reader(KEPT, start=EARLIEST, stop=LATEST) as reader:
            if [message.payload async for message in reader] != self._payloads:
                self.fail("lost: the moved segments do not hold the published messages")

    @property
    def facts(self) -> str:
        return f"rounds={sum(bool(one.trigger) for one in self._copies.operations.values())}"
