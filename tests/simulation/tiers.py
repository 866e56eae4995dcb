"""Runs seeds with tiered storage: `make sim-tiers SEEDS=n`, `make sim-tiers SEED=x`. See README.md.

The workload, faults and checks are those of `run.py`, with topics that are offloaded to the store in `bucket.py`.
Afterwards, the run checks that no orphan stays, and makes one drill with a topic that is completely evicted.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, "PYTHONHASHSEED": "0"})

from simulation.run import Simulation, main  # First: see `shortcuts.py`.

# isort: split
from prometheus_client import CollectorRegistry
from simulation import planted_tiers
from simulation.bucket import COPY, Bucket, SimulatedBucket
from simulation.checkers import HEALED_S
from simulation.loop import Process
from simulation.moments import OF_TIERS
from simulation.workload import TOPICS
from simulation.world import DAY_US

from magnetar.broker import broker
from magnetar.broker.tier.claims import claim
from magnetar.broker.tier.sweep_task import Sweeper
from magnetar.client import EARLIEST, LATEST, ArchiveDamaged, Client, InvalidArgument, MagnetarError
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.tier_access import TierAccess, TierSettings
from magnetar.metadata.model.codec import encode_restored
from magnetar.metadata.model.records import Restored, ShardRecord
from magnetar.metadata.store import DeletePrefix, Put
from magnetar.tier.store import StoreError

HISTORY = "public/default/history"
"""The topic of the drills. It retains all of its messages."""
MESSAGES = [b"%d" % number for number in range(6)]
SETTINGS = TierSettings(keep_deleted_s=8, request_s=3, upload_s=4, poll_s=0.5, claim_s=3, survey_s=2, sweep_s=1)
SWEPT_S = 25.0
"""Enough time to mark an object and to delete it."""


class TierSimulation(Simulation):
    CALLS = 300

    def __init__(self, seed: int, calls: int, cut_seeds: float) -> None:
        super().__init__(seed, calls, cut_seeds)
        world = self.world
        self.rng = random.Random(f"tiers {seed}")
        self.bucket = Bucket(world, self._fail)
        self.records: dict[int, ShardRecord] = {}
        self.has_copy = False
        world.shape = replace(world.shape, segment_s=self.rng.choice([1, 3]), trim_interval_s=self.rng.choice([0.3, 1]))
        world.tier_settings = self._settings
        world.boundaries.on_shard = self._shard_changed
        world.moments.changes += OF_TIERS * 3
        cache_bytes = self.rng.choice([16 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)

    @property
    def facts(self) -> str:
        bucket = self.bucket
        return f"{super().facts} uploads={bucket.uploads} cold_reads={bucket.reads} swept={bucket.deletions}"

    def log(self, logger: Any, level: str, event: dict[str, Any]) -> NoReturn:
        super().log(logger, "warning" if self.has_copy and "a copy" in event["event"] else level, event)

    def _settings(self, process: Process) -> TierSettings:
        """Each process has its own part size, so that a new owner finds objects that end somewhere else."""
        store = SimulatedBucket(self.bucket, process)
        return replace(SETTINGS, part_bytes=self.rng.choice([2_000, 20_000, 1 << 20]), open_store=lambda _: store)

    def _shard_changed(self, record: ShardRecord) -> None:
        before, self.records[record.shard_id] = self.records.get(record.shard_id, record), record
        if record.state.name == "DELETING" or (before.archive, before.start_offset) == (
            record.archive,
            record.start_offset,
        ):
            return
        self.bucket.check_archive(record)
        if record.log_start < before.log_start or record.archive.first < before.archive.first:
            self._fail(f"archive: trimmed messages came back: {before.archive} {record.archive}")
        if record.topic == HISTORY and record.log_start:
            self._fail(f"retention: retained messages are in no tier: {record}")

    async def _as_operator(self, work: Callable[[Client], Any]) -> None:
        async def run() -> None:
            async with self.world.client(process) as client:
                await work(client)

        process = Process("archivist")
        await self.world.spawn(process, run(), "archivist")

    async def _prepare(self) -> None:
        await super()._prepare()
        await self._as_operator(self._set_up)
        self._storm = asyncio.create_task(self._disturb_store())
        self._passing = asyncio.create_task(self._as_operator(self._use_passing_topics))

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

    async def _disturb_store(self) -> None:
        while self.workload.left > 0:
            self.bucket.fault_rate = self.rng.choice([0, 0.05, 0.2])
            self.bucket.is_frozen = self.rng.random() < 0.1
            await asyncio.sleep(4 * self.rng.random())
            self.bucket.remove_damaged_uploads()
        self.bucket.fault_rate, self.bucket.is_frozen = 0, False
        self.bucket.remove_damaged_uploads()

    async def _use_passing_topics(self, client: Client) -> None:
        """Creates topics, and deletes them while they are being uploaded."""
        for number in itertools.takewhile(lambda _: self.workload.left > 0, itertools.count()):
            topic = f"other/passing/t{number % 2}"
            with suppress(MagnetarError):
                async with client.producer(topic) as producer:
                    await producer.send(b"x")
                await client.admin.topics.policy(topic, offload_after=0)
                await client.admin.tier.offload(topic)
                await asyncio.sleep(3 * self.rng.random())
                await client.admin.topics.delete(topic)
            await asyncio.sleep(self.rng.random())

    async def _verify(self) -> None:
        await asyncio.gather(self._storm, self._passing)
        try:
            await super()._verify()
            await self._as_operator(self._start_by_time)
        except InvalidArgument as error:
            self._fail(f"skipped: retained messages cannot be read: {error}")
        await self._until(self._leftovers, "orphans: the objects do not equal the recorded ranges")
        await self._until(lambda: self.records[self.history].segments, "eviction: segments stay on the bookies")
        drills = [
            self._overtake,
            self._depose,
            self._freeze,
            self._hide_object,
            self._jump_clocks,
            self._restore,
            self._copy,
            self._damage_object,
        ]
        drill = drills[self.seed % len(drills)]
        self.world.transcript.note("drill", drill.__name__)
        await self._as_operator(drill)

    def _leftovers(self) -> list[str]:
        records = filter(None, map(self.bucket.record, self.records))
        recorded = {name for record in records for name in self.bucket.names_of(record)}
        return sorted(recorded ^ {name for name in self.bucket.objects if name.endswith(".mgs")})

    async def _until(self, left: Callable[[], Any], violation: str) -> None:
        deadline = self.world.loop.time() + HEALED_S
        while found := left():
            if self.world.loop.time() > deadline:
                self._fail(f"{violation}: {found}")
            await asyncio.sleep(1)

    async def _restart_brokers(self) -> None:
        world = self.world
        for name in world.brokers():
            world.kill(name)
            world.start_host(name)
        await self._until(lambda: [name for name in world.brokers() if not world.hosts[name].running], "no start")

    # --- drills ---

    async def _start_by_time(self, client: Client) -> None:
        start, skipped = EARLIEST, self.rng.randrange(len(MESSAGES))
        for expected in (MESSAGES, MESSAGES[skipped:]):
            async with client.reader(HISTORY, start=start, stop=LATEST) as reader:
                found = [message async for message in reader]
            if [message.payload for message in found] != expected:
                self._fail(f"skipped: a reader from {start} got {len(found)} of {len(expected)} archived messages")
            start = found[min(skipped, len(found) - 1)].publish_time

    async def _freeze(self, client: Client) -> None:
        self.bucket.is_frozen = True
        await self._restart_brokers()
        began = self.world.loop.time()
        async with client.producer(HISTORY) as producer:
            await producer.send(b"new")
        if self.world.loop.time() - began >= 2 * SETTINGS.request_s:
            self._fail("frozen store: publishing waited for it")

    async def _depose(self, client: Client) -> None:
        """Cuts an owner off from the metadata between an upload and its commit, until a new owner has committed."""
        world = self.world
        async with client.producer(HISTORY) as producer:
            await producer.send(b"new")
        await client.admin.topics.policy(HISTORY, offload_after=0)
        owner = await world.moments.next("create object", applied=True)
        world.network.cut(owner, world.metadata.process.name)
        await self._until(lambda: self.records[self.history].segments, "eviction: the new owner does not continue")
        world.network.heal(owner, world.metadata.process.name)
        await asyncio.sleep(10)

    async def _overtake(self, client: Client) -> None:
        """Trims a segment between its upload and the commit."""
        topic = "other/passing/acknowledged"
        async with client.stream_consumer(topic, subscription="s") as consumer, client.producer(topic) as producer:
            await producer.send(b"x")
            await client.admin.topics.policy(topic, offload_after=0)
            await self.world.moments.next("create object", applied=True)
            self.bucket.latency_s = 0.6
            await consumer.ack(await consumer.receive())
            await asyncio.sleep(3)
        self.bucket.latency_s = 0
        await self._until(self._leftovers, "orphans: the object of a trimmed segment stays")

    async def _hide_object(self, client: Client) -> None:
        self.bucket.hidden.add(self.bucket.names_of(self.records[self.history])[1])
        await self._restart_brokers()
        with suppress(ArchiveDamaged):
            async with client.stream_consumer(HISTORY, subscription="s", start=EARLIEST) as consumer:
                for payload in MESSAGES:
                    if [one.payload for one in await consumer.receive_batch(1, timeout=HEALED_S)] != [payload]:
                        self._fail("skipped: a consumer passed a missing object")

    async def _damage_object(self, client: Client) -> None:
        """Damages an object between its commit and the eviction of its segment, and later puts back a copy."""
        await client.admin.topics.policy(HISTORY, local_retention=3600)
        await self._restart_brokers()  # No owner may still follow the former policy.
        async with client.producer(HISTORY) as producer:
            await producer.send(b"new")
        await client.admin.tier.offload(HISTORY, wait=True)
        name = self.bucket.names_of(self.records[self.history])[-1]
        intact = data, created_us = self.bucket.objects[name]
        self.bucket.objects[name] = data[:-1] + bytes([data[-1] ^ 1]), created_us
        await client.admin.topics.policy(HISTORY, local_retention=0)
        await asyncio.sleep(10)
        self.bucket.objects[name] = intact
        await self._until(lambda: self.records[self.history].segments, "eviction: it does not resume after a repair")

    async def _jump_clocks(self, client: Client) -> None:
        for name in self.world.hosts:
            self.world.jump_clock(name, 60 * DAY_US)
        await self._restart_brokers()
        async with client.reader(HISTORY, start=LATEST):
            await asyncio.sleep(5)

    async def _restore(self, client: Client) -> None:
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
        access = TierAccess(metadata, keyspace, self._settings(Process(COPY)), CollectorRegistry())
        for _round in range(int(SWEPT_S / 2)):
            with suppress(StoreError):
                await claim(access, self.rng)
                await Sweeper(access, metadata, keyspace).sweep()
            await asyncio.sleep(2)


if __name__ == "__main__":
    sys.exit(main(TierSimulation, planted_tiers.PLANTS, "make sim-tiers"))
