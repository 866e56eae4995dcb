"""Tests tiered storage in depth.

The workload, faults and checks are those of `core.py`, with topics that are offloaded to the store in `bucket.py`.
Afterwards, the run checks that no orphan stays, and makes one drill with a topic that is completely evicted.
"""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace

from prometheus_client import CollectorRegistry
from simulation.bucket import COPY, SETTINGS, Bucket
from simulation.checkers import HEALED_S
from simulation.feature import Feature
from simulation.loop import Process
from simulation.workload import TOPICS
from simulation.world import DAY_US, Shape

from magnetar.broker import broker
from magnetar.broker.tier.claims import claim
from magnetar.broker.tier.sweep_task import Sweeper
from magnetar.client import EARLIEST, LATEST, ArchiveDamaged, Client, InvalidArgument, MagnetarError
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.model.codec import encode_restored
from magnetar.metadata.model.records import Restored
from magnetar.metadata.store import DeletePrefix, Put
from magnetar.tier.store import StoreError

HISTORY = "public/default/history"
"""The topic of the drills. It retains all of its messages."""
MESSAGES = [b"%d" % number for number in range(6)]
PARTS = ("overtake", "depose", "freeze-store", "hide-object", "jump-clocks", "old-metadata", "copy", "damage-object")
"""The drills, each of which is a method of `TierDrills`."""
SWEPT_S = 25.0
"""Enough time to mark an object and to delete it."""


class TierDrills(Feature):
    name = "tier-drills"
    needs = ("core",)
    calls = 300

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, segment_s=self.rng.choice([1, 3]), trim_interval_s=self.rng.choice([0.3, 1]))

    def attach(self) -> None:
        self.world = self.run.world
        self.bucket = Bucket(self.world, self.fail)
        self.bucket.retained_topics.add(HISTORY)
        self.records = self.bucket.records
        self.has_copy = False
        cache_bytes = self.rng.choice([16 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)

    @property
    def facts(self) -> str:
        return self.bucket.facts

    def expects_error(self, event: str) -> bool:
        return self.has_copy and "a copy" in event

    async def prepare(self) -> None:
        await self.run.site.call(self._set_up)

    async def start(self) -> None:
        self._storm = asyncio.create_task(self.bucket.disturb(lambda: self.run.site.workload.left > 0))
        self._passing = asyncio.create_task(self.run.site.call(self._use_passing_topics, 4 * HEALED_S))

    async def _set_up(self, client: Client) -> None:
        self.bucket.store_id = (await client.admin.tier.set("file:///simulated")).store_id
        self.history = (await client.admin.topics.create(HISTORY)).shards[0].shard
        await client.admin.topics.policy(HISTORY, retention=30 * 86_400, local_retention=0)
        async with client.producer(HISTORY) as producer:
            for number, payload in enumerate(MESSAGES):
                await producer.send(payload)
                if number % 2:
                    await client.admin.tier.offload(HISTORY, wait=True)
        for topic in TOPICS:
            await client.admin.topics.policy(topic, offload_after=0, local_retention=self.rng.choice([0, 0, 2]))

    async def _use_passing_topics(self, client: Client) -> None:
        """Creates topics, and deletes them while they are being uploaded."""
        for number in itertools.takewhile(lambda _: self.run.site.workload.left > 0, itertools.count()):
            topic = f"other/passing/t{number % 2}"
            with suppress(MagnetarError):
                async with client.producer(topic) as producer:
                    await producer.send(b"x")
                await client.admin.topics.policy(topic, offload_after=0)
                await client.admin.tier.offload(topic)
                await asyncio.sleep(3 * self.rng.random())
                await client.admin.topics.delete(topic)
            await asyncio.sleep(self.rng.random())

    async def stop(self) -> None:
        await asyncio.gather(self._storm, self._passing)

    async def verify(self) -> None:
        try:
            await self.run.site.call(self._start_by_time)
        except InvalidArgument as error:
            self.fail(f"skipped: retained messages cannot be read: {error}")
        await self.run.site.until(self._leftovers, "orphans: the objects do not equal the recorded ranges")
        await self.run.site.until(lambda: self.records[self.history].segments, "eviction: segments stay on the bookies")

    async def drill(self) -> None:
        drill = getattr(self, "_" + self.run.one_of(PARTS).replace("-", "_"))
        self.world.transcript.note("drill", drill.__name__)
        await self.run.site.call(drill)

    def _leftovers(self) -> list[str]:
        records = filter(None, map(self.bucket.record, self.records))
        recorded = {name for record in records for name in self.bucket.names_of(record)}
        return sorted(recorded ^ {name for name in self.bucket.objects if name.endswith(".mgs")})

    # --- drills ---

    async def _start_by_time(self, client: Client) -> None:
        start, skipped = EARLIEST, self.rng.randrange(len(MESSAGES))
        for expected in (MESSAGES, MESSAGES[skipped:]):
            async with client.reader(HISTORY, start=start, stop=LATEST) as reader:
                found = [message async for message in reader]
            if [message.payload for message in found] != expected:
                self.fail(f"skipped: a reader from {start} got {len(found)} of {len(expected)} archived messages")
            start = found[min(skipped, len(found) - 1)].publish_time

    async def _freeze_store(self, client: Client) -> None:
        self.bucket.is_frozen = True
        await self.run.site.restart_brokers()
        began = self.world.loop.time()
        async with client.producer(HISTORY) as producer:
            await producer.send(b"new")
        if self.world.loop.time() - began >= 2 * SETTINGS.request_s:
            self.fail("frozen store: publishing waited for it")

    async def _depose(self, client: Client) -> None:
        """Cuts an owner off from the metadata between an upload and its commit, until a new owner has committed."""
        world = self.world
        async with client.producer(HISTORY) as producer:
            await producer.send(b"new")
        await client.admin.topics.policy(HISTORY, offload_after=0)
        owner = await world.moments.next("create object", applied=True)
        world.network.cut(owner, world.metadata.process.name)
        await self.run.site.until(
            lambda: self.records[self.history].segments, "eviction: the new owner does not continue"
        )
        world.network.heal(owner, world.metadata.process.name)
        await asyncio.sleep(10)

    async def _overtake(self, client: Client) -> None:
        """Trims a segment between its upload and the commit."""
        topic = "other/passing/acknowledged"
        async with client.stream_consumer(topic, subscription="s") as consumer, client.producer(topic) as producer:
            await producer.send(b"x")
            await client.admin.topics.policy(topic, retention=0, offload_after=0)
            await self.world.moments.next("create object", applied=True)
            self.bucket.latency_s = 0.6
            await consumer.ack(await consumer.receive())
            await asyncio.sleep(3)
        self.bucket.latency_s = 0
        await self.run.site.until(self._leftovers, "orphans: the object of a trimmed segment stays")

    async def _hide_object(self, client: Client) -> None:
        self.bucket.hidden.add(self.bucket.names_of(self.records[self.history])[1])
        await self.run.site.restart_brokers()
        with suppress(ArchiveDamaged):
            async with client.stream_consumer(HISTORY, subscription="s", start=EARLIEST) as consumer:
                for payload in MESSAGES:
                    if [one.payload for one in await consumer.receive_batch(1, timeout=HEALED_S)] != [payload]:
                        self.fail("skipped: a consumer passed a missing object")

    async def _damage_object(self, client: Client) -> None:
        """Damages an object between its commit and the eviction of its segment, and later puts back a copy."""
        await client.admin.topics.policy(HISTORY, local_retention=3600)
        await self.run.site.restart_brokers()  # No owner may still follow the former policy.
        async with client.producer(HISTORY) as producer:
            await producer.send(b"new")
        await client.admin.tier.offload(HISTORY, wait=True)
        name = self.bucket.names_of(self.records[self.history])[-1]
        intact = data, created_us = self.bucket.objects[name]
        self.bucket.objects[name] = data[:-1] + bytes([data[-1] ^ 1]), created_us
        await client.admin.topics.policy(HISTORY, local_retention=0)
        await asyncio.sleep(10)
        self.bucket.objects[name] = intact
        await self.run.site.until(
            lambda: self.records[self.history].segments, "eviction: it does not resume after a repair"
        )

    async def _jump_clocks(self, client: Client) -> None:
        for name in self.world.hosts:
            self.world.jump_clock(name, 60 * DAY_US)
        await self.run.site.restart_brokers()
        async with client.reader(HISTORY, start=LATEST):
            await asyncio.sleep(5)

    async def _old_metadata(self, client: Client) -> None:
        """Makes the metadata lack a topic, as a backup from before its creation does."""
        await self.world.metadata.store.txn(
            [], [Put(self.world.keyspace.restored(), encode_restored(Restored(1, 1, 1)))]
        )
        await asyncio.sleep(12)  # Deletions that were sent earlier may still arrive.
        self.bucket.is_restored = True
        await client.admin.topics.delete(HISTORY)
        await asyncio.sleep(SWEPT_S)

    async def _copy(self, _: Client) -> None:
        """Runs the claims and sweeps of a copy of the metadata in which all topics were deleted."""
        self.has_copy, keyspace, metadata = True, self.world.keyspace, self.world.metadata.store.snapshot()
        await metadata.txn([], [DeletePrefix(keyspace.shards_prefix()), DeletePrefix(keyspace.topics_prefix())])
        access = TierAccess(metadata, keyspace, self.bucket.settings(Process(COPY)), CollectorRegistry())
        # The original only makes its claims. Its sweeps would remove the copy's markers before they are old enough.
        sweep, Sweeper.sweep = Sweeper.sweep, lambda _: asyncio.sleep(0)
        for _round in range(int(SWEPT_S / 2)):
            with suppress(StoreError):
                await claim(access, self.rng)
                await sweep(Sweeper(access, metadata, keyspace))
            await asyncio.sleep(2)
