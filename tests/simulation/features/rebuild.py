"""The metadata store is wiped at random moments, and the cluster is rebuilt from its bookies.

This feature can be added to `shared` and its features, and to the workloads that need `cluster`. It turns on the
bookies' copies and the barrier, and leaves the checks of messages as they are. Each disaster has these steps:

1. The watches of some or all bookies fall behind, so that their copies lack the last changes.
2. The store dies at a random moment, or just after a broker has changed a shard. Brokers keep confirming messages.
3. The operator rebuilds the metadata into a new store, without one bookie if the ack quorum allows that.
4. All servers restart. The changes that no copy had are undone, also for the observers of the metadata.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from simulation.boundaries import Boundaries
from simulation.engine import Site
from simulation.feature import Feature
from simulation.features.tiers import Tiers
from simulation.world import Shape

from magnetar.bookie.metadata_copy.rebuilding import Options, Sources, rebuild
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.client import Client, MagnetarError
from magnetar.metadata.cluster.backup_task import BackupError
from magnetar.metadata.model.codec import decode_shard
from testing.memory_store import MemoryStore

DISASTERS_MAX = 3


class Rebuild(Feature):
    name = "rebuild"
    share = 0.2

    def shape(self, shape: Shape) -> Shape:
        if shape.bookies == 1 and self.rng.random() < 0.5:
            shape = replace(shape, bookies=3, write_quorum=3, ack_quorum=2)
        return replace(shape, has_copies=True)

    def attach(self) -> None:
        self.run.site.spare("full disk", "failing sync", "lose disk", "unreadable")
        self.run.world.metadata.applied = []
        self._is_over = asyncio.Event()
        self._rebuilds = self._undone = 0

    async def start(self) -> None:
        self._task = asyncio.create_task(self._strike())

    def heal(self) -> None:
        self._is_over.set()

    async def stop(self) -> None:
        await self.run.finish(self._task, "the rebuilds")
        for tiers in self.run.all(Tiers):
            await tiers.stop()  # While the object store still hangs, tiering cannot be resumed.
        await self.run.site.call(self._resume_tiering)

    @property
    def facts(self) -> str:
        return f"rebuilds={self._rebuilds} undone={self._undone}"

    async def _strike(self) -> None:
        while self._rebuilds < DISASTERS_MAX:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_over.wait(), self.rng.uniform(0.2, self.run.faults_s / 3))
            if self._is_over.is_set() and self._rebuilds:
                return
            await self._lose_store(self.run.site)
            await self._rebuild(self.run.site)
            self._rebuilds += 1

    async def _lose_store(self, site: Site) -> None:
        world, rng = site.world, self.rng
        server, bookies = world.metadata, world.bookies()
        server.lagging = set(rng.sample(bookies, rng.choice([len(bookies), rng.randrange(len(bookies) + 1)])))
        if rng.random() < 0.5:
            with suppress(TimeoutError):
                await asyncio.wait_for(world.moments.next(rng.choice(world.moments.changes), applied=True), 3.0)
        await asyncio.sleep(rng.choice([0.0, 0.01, 3.0]) * rng.random())
        self.run.note("the metadata store is lost; lagging:", *sorted(server.lagging))
        server.is_lost = True
        await asyncio.sleep(4.0 * rng.random())

    async def _rebuild(self, site: Site) -> None:
        world, store = site.world, MemoryStore()
        services = {name: CopyService(name, world.copies[name]) for name in world.bookies()}
        present = self.rng.sample(sorted(services), len(services) - self.rng.randrange(world.shape.ack_quorum))

        async def attempt(names: list[str]) -> int:
            sources, now_us = Sources(names, services.__getitem__, lambda _: ""), world.clock(names[0])()
            rebuilt = await rebuild(store, sources, Options(has_servers=False), now_us=now_us)
            if not rebuilt.is_exact:
                self.fail(f"rebuild: it is not exact: {rebuilt}")
            self.run.note("rebuilt from", rebuilt.source, "at", rebuilt.backup.header.revision, "of", *names)
            return rebuilt.backup.header.revision if (await self._is_current(services[rebuilt.source], site)) else 0

        try:
            revision = await attempt(present)
        except BackupError:  # Without ledgers, the ack quorum is unknown.
            revision = await attempt(sorted(services))
        await asyncio.sleep(self.rng.random())  # The old brokers are still running.
        for name in world.hosts:
            world.kill(name)
        world.metadata.replace(store)
        await self._rewind_observers(site, revision, store)
        for name in world.hosts:
            world.start_host(name)
        with suppress(MagnetarError):  # The faults may prevent it.
            await site.call(self._resume_tiering)

    async def _is_current(self, copy: CopyService, site: Site) -> bool:
        """Returns false if the copy is still that of the store before the last rebuild."""
        found = await site.world.metadata.store.get(site.world.keyspace.restore_id())
        return (await copy.describe()).header.restore_id == (found.value.decode() if found else "")

    async def _resume_tiering(self, client: Client) -> None:
        if self.run.has("tiers") or self.run.has("tier-drills"):
            await client.admin.tier.resume(take_over=True)
            await client.admin.cluster.repair(forget_unknown=True)

    async def _rewind_observers(self, site: Site, revision: int, store: MemoryStore) -> None:
        """Makes the observers forget the undone changes. They remember what clients and bookies have seen."""
        world = site.world
        kept = [one for one in world.metadata.applied if one[0] <= revision]
        self._undone += len(world.metadata.applied) - len(kept)
        world.metadata.applied = [(0, by, operations) for _, by, operations in kept]
        past, observers = Boundaries(lambda _: None, world.disks, store, world.keyspace), world.boundaries
        for _, by, operations in kept:
            past.applied(by, operations)
        for name in ("ledgers", "tasks", "owners", "history", "operations", "moves", "_carried", "_arrived"):
            setattr(observers.copies, name, getattr(past.copies, name))
        for name in ("_starts", "_ends", "_parents", "_layouts", "restoring"):
            setattr(observers.lineages, name, getattr(past.lineages, name))
        observers._store, observers._ledgers, observers._shards = store, past._ledgers, {}
        observers.on_copied(past._shards)
        for item in (await store.range(world.keyspace.shards_prefix())).items:
            if item.key.endswith("/record"):
                record = decode_shard(item.value)
                observers._shards[record.shard_id] = record
                observers.on_rewound(record)
