"""Injects one fault at a time, and checks how long clients wait, and which sessions end for which reason.

The topic has shards on every broker, and its consumer has nothing pending when a fault begins.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.loop import Process
from simulation.workload import Actor
from simulation.world import Shape

from magnetar.client import EARLIEST, Backoff, Client, DeadLetter
from magnetar.metadata.model.codec import encode_text
from magnetar.placement.balancing.balance_task import ELECTION
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.detection.sessions import reason_of

PARTS = ("crash", "freeze", "no-bookies", "harmless-cuts", "flapping-bookies", "flapping-host", "turned-off")
TOPIC, HELD = "drilled", "held"
SHARDS, KEYS, CONSUMERS = 6, 24, 4


class DetectionDrills(Feature):
    name = "detection-drills"
    calls = 1

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, bookies=3, brokers=2 + self.run.seed % 2, lease_s=5.0, segment_s=3600.0)

    def attach(self) -> None:
        self._world, self._part = self.run.world, self.run.one_of(PARTS)
        self._world.broker_settings["failure_detection"] = self._part != "turned-off"
        self.run.site.has_faults = False
        self._ended: list[str] = []
        self._pauses: list[float] = []
        self._sent = 0
        self._received: list[set[bytes]] = [set() for _ in range(CONSUMERS)]

    def actors(self, site: Site) -> list[Life]:
        return [self._wait]

    async def _wait(self, actor: Actor, client: Client) -> None:
        actor.take()

    async def drill(self) -> None:
        view = ClusterView(self._world.metadata.store, self._world.keyspace)
        view.on_session_end(lambda ended: self._ended.append(f"{ended.owner.broker_id} {reason_of(ended)}"))
        await view.start()
        await self.run.site.call(self._drill, timeout_s=600)

    async def _drill(self, client: Client) -> None:
        self._admin, world = client.admin, self._world
        self._victim = await self._balancer()
        self._others = [name for name in world.brokers() if name != self._victim]
        await client.admin.topics.create(TOPIC, shards=SHARDS)
        for number in range(CONSUMERS):
            process = Process(f"consumer{number}")
            world.spawn(process, self._consume(world.client(process), number), process.name)
        async with client.producer(TOPIC) as self._producer:
            await self._round_trip(10.0)
            await asyncio.sleep(2 + self.rng.random())
            await getattr(self, "_" + self._part.replace("-", "_"))()

    async def _consume(self, client: Client, number: int) -> None:
        """Holds its first messages for ever. A takeover must not use up their only delivery."""
        options = {"subscription": f"s{number}", "start": EARLIEST, "dead_letter": DeadLetter(after=1, topic=HELD)}
        async with client, client.queue_consumer(TOPIC, **options, redelivery=Backoff(0.1, 60)) as queue:
            async for message in queue:
                self._received[number].add(message.payload)
                if int(message.payload) >= KEYS:
                    queue.ack(message)

    async def _round_trip(self, within_s: float) -> None:
        """Publishes to every shard, and waits until all consumers have the messages."""
        began, numbers = self.run.now(), range(self._sent, self._sent + KEYS)
        self._sent += KEYS
        try:
            async with asyncio.timeout(within_s):
                await asyncio.gather(*(self._producer.send(b"%d" % one, key=str(one % KEYS)) for one in numbers))
                while any(len(received) < self._sent for received in self._received):  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
        except TimeoutError:
            self.fail(f"pause: clients waited more than {within_s} s: ended={self._ended}")
        self._pauses.append(round(self.run.now() - began, 2))

    async def _balancer(self) -> str:
        await asyncio.sleep(1.0)
        found = await self._world.metadata.store.get(self._world.keyspace.election(ELECTION))
        return next((name for name in self._world.brokers() if found and found.value == encode_text(name)), "")

    @contextmanager
    def _cut(self, some: Iterable[str], others: list[str]) -> Iterator[None]:
        for one in some:
            for other in others:
                self._world.network.cut(one, other)
                self._world.network.cut(other, one)
        yield
        self._world.network.heal_all()

    def _expect_ended(self, *reasons: str) -> None:
        if self._ended != [f"{self._victim} {reason}" for reason in reasons]:
            self.fail(f"detection: expected {self._victim} to end as {reasons}: ended={self._ended}")

    async def _expect_takeover(self, reason: str, within_s: float) -> None:
        await self._round_trip(within_s)
        self._expect_ended(reason)
        if await self._balancer() not in self._others:
            self.fail("detection: no other broker has become the balancer")
        if self._world.counted("magnetar_broker_takeovers_total", reason=reason) != len(self._others):
            self.fail(f"detection: the takeover was not counted as {reason}")

    async def _expect_problem(self, words: str) -> None:
        problems = (await self._admin.cluster.health()).problems
        if not any(words in problem for problem in problems):
            self.fail(f"detection: health does not say {words!r}: {problems}")

    async def _expect_return(self) -> None:
        """The victim gets shards again, and no held message has become a dead letter."""
        host = self._world.hosts[self._victim]
        await self.run.site.until(lambda: not (host.running and host.running.ownership.mine()), "detection")
        await self._round_trip(10.0)
        if any(shard.end_offset for shard in (await self._admin.topics.describe(HELD)).shards):
            self.fail("detection: a takeover has turned a message into a dead letter")

    # --- the drills ---

    async def _crash(self) -> None:
        self._world.kill(self._victim)
        await self._expect_takeover("crashed", 2.0)
        self._world.start_host(self._victim)
        await self._expect_return()
        self._world.kill(self._victim)
        self._world.start_host(self._victim)
        await self._round_trip(2.5)
        self._expect_ended("crashed", "crashed")

    async def _freeze(self) -> None:
        self._world.pause(self._victim)
        await self._expect_takeover("unresponsive", 4.5)
        self._world.resume(self._victim)
        await asyncio.sleep(1.0)
        await self._expect_return()
        self._expect_ended("unresponsive")

    async def _no_bookies(self) -> None:
        with self._cut([self._victim], self._world.bookies()[self.rng.randrange(2) :]):
            await self._expect_takeover("unfit", 5.0)
            await self._expect_problem(f"broker {self._victim} accepts no shards")
            if not self._world.hosts[self._victim].running.problems():
                self.fail("detection: an unfit broker is ready")
        for name in self._others:  # The only broker that is left does not wait for its stable period.
            await self._world.stop(name)
        await self._round_trip(7.0)
        await self._expect_return()

    async def _harmless_cuts(self) -> None:
        brokers, bookies = self._world.brokers(), self._world.bookies()
        with self._cut([self._victim], self._others[:1]):
            await asyncio.sleep(6.0)
            await self._expect_problem("gets no heartbeats from broker")
        for some, others in (([self._victim], bookies[:1]), (brokers, bookies)):
            with self._cut(some, others):
                sending = asyncio.create_task(self._round_trip(20.0))
                await asyncio.sleep(8.0)
            await sending
        for name in brokers:  # A virtual machine with all brokers is paused.
            self._world.pause(name)
        await asyncio.sleep(2.5)
        for name in brokers:
            self._world.resume(name)
            await asyncio.sleep(0.1)
        await asyncio.sleep(3.0)
        self._expect_ended()

    async def _flap(self, others: list[str]) -> None:
        for _ in range(5):
            with self._cut([self._victim], others):
                await asyncio.sleep(5.0)
            await self._round_trip(5.0)
            await asyncio.sleep(6.0)
            if self._world.hosts[self._victim].running.ownership.mine():
                self.fail("detection: a broker with a failing link has shards")
        await self._expect_return()

    async def _flapping_bookies(self) -> None:
        await self._flap(self._world.bookies())
        self._expect_ended("unfit")

    async def _flapping_host(self) -> None:
        await self._flap([*self._others, *self._world.bookies()])
        with self._cut([self._victim], [*self._others, *self._world.bookies()]):
            self._world.kill(self._victim)
            self._world.start_host(self._victim)  # No observer ever reaches its new session.
            await asyncio.sleep(25.0)
            if not self._world.hosts[self._victim].running.ownership.unfit:
                self.fail("detection: a broker that restarted while it was cut off is fit")
            await self._round_trip(10.0)

    async def _turned_off(self) -> None:
        self._world.kill(self._victim)
        await self._round_trip(10.0)
        self._expect_ended("lease_expired")

    @property
    def facts(self) -> str:
        return f"{self._part} pauses={self._pauses[1:]} ended={self._ended}"
