"""Runs seeds with two replicating clusters: `make sim-geo SEEDS=n`, `make sim-geo SEED=x`. See README.md.

Each cluster has its own faults, clients, splits and merges, and the link between the clusters has faults, too. The seed
decides the mode, and whether an operator switches, fails over, or the link is down for ten days. When the faults have
ended, both clusters must have the same messages and acknowledgements. One drill of `geo_drills.py` follows.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
if __name__ == "__main__" and os.environ.get("PYTHONHASHSEED") != "0":
    os.execve(sys.executable, [sys.executable, *sys.argv], {**os.environ, "PYTHONHASHSEED": "0"})

from simulation.run import Simulation, main  # First: see `shortcuts.py`.

# isort: split
from simulation import geo_drills, planted_geo
from simulation.checkers import HEALED_S, check_storage
from simulation.compaction import Role
from simulation.faults import Faults
from simulation.geo_clients import (
    JOBS,
    KEYED,
    LATE,
    OBSERVER,
    ORDERS,
    QUEUE,
    RECEIVE_S,
    STREAM,
    SUBSCRIPTIONS,
    TOPICS,
    Applications,
)
from simulation.geo_history import EAST, SITES
from simulation.geo_link import LinkFaults, every_call
from simulation.geo_sites import NAMESPACE, REPLICATED, Sites
from simulation.loop import PROCESS, Process
from simulation.moments import OF_CUTS
from simulation.oracle import Oracle
from simulation.workload import Scene, Workload
from simulation.world import Shape

from magnetar.broker import broker
from magnetar.client import EARLIEST, Client
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.shard import shard as served_shard
from magnetar.shard.subscriptions import expiry_task
from magnetar.v1 import geo_admin_pb2
from magnetar.wire.names import REDRIVE

CALLS_PER_S = 10
"""The faults last one second for this many calls of each cluster, so `--calls 1` runs little more than the drill."""
DISK_FAULTS = ("full disk", "failing sync", "lose disk", "unreadable")
"""These are left out, because each cluster has a single bookie."""


class GeoSimulation(Simulation):
    CALLS = 120

    def __init__(self, seed: int, calls: int, _cut_seeds: float) -> None:
        self.seed, self.faults_s = seed, calls / CALLS_PER_S
        self.rng = rng = random.Random(f"geo {seed}")
        shape = Shape(
            bookies=1,
            write_quorum=1,
            ack_quorum=1,
            lease_s=rng.choice([3.0, 5.0]),
            segment_s=rng.choice([1.0, 3.0, 30.0]),
            cursor_ledger_bytes=rng.choice([300, 4 << 20]),
            rest_after_s=rng.choice([1.0, 3.0, 3600.0]),
            trim_interval_s=rng.choice([1.0, 1.0, 5.0]),
        )
        self.sites = Sites(seed, shape, self._fail, self._unexpected)
        self.world, self.history = self.sites.worlds[EAST], self.sites.history
        self.mode = rng.choice([GeoMode.ONE_WAY, GeoMode.ONE_WAY, GeoMode.ACTIVE_ACTIVE])
        self.operator = rng.choice([self._switch, self._switch, self._fail_over, self._fail_over, self._outage])
        self.drill = geo_drills.DRILLS[seed % len(geo_drills.DRILLS)]
        self.has_partitions = rng.random() < 0.2
        cache_bytes = rng.choice([1 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)
        broker.FORGET_INTERVAL_S, served_shard.RETURN_S, expiry_task.CHECK_INTERVAL_S = 2.0, 2.0, 0.5
        schemas: dict[int, str] = {}
        self.applications = {site: Applications(site, self.history, schemas, self._fail) for site in SITES}
        self.extras = [name for name in ("transact", "schedule", "evolve", "subscribe") if rng.random() < 0.4]
        self.workloads = {site: self._workload(site, calls, self.extras) for site in SITES}
        self._follow_cursors()

    def _workload(self, site: str, calls: int, extras: list[str]) -> Workload:
        world, applications, rng = self.sites.worlds[site], self.applications[site], self.rng
        oracle = Oracle(world.loop.time, self._fail, world.boundaries.lineages)
        pause_s = rng.choice([0.5, 1.0]) * (1 if self.mode is GeoMode.ONE_WAY else 2)
        workload = Workload(world, oracle, Scene(calls, pause_s, {}, "", 0.0), self.seed)
        workload.actors.clear()
        names = ["publish", "publish", "observe", *extras]
        if rng.random() < 0.7:
            names.append("reshard")
            world.moments.changes += OF_CUTS
        roles = [(name, getattr(applications, name)) for name in names]
        roles += [
            (name, partial(applications.consume, name))
            for name in SUBSCRIPTIONS
            if name != LATE or "subscribe" in extras
        ]
        for number, (name, role) in enumerate(roles):
            workload.add(f"{name}{number}-{site}", partial(Role, role))
        return workload

    def _follow_cursors(self) -> None:
        """Tells the history what a cursor has acknowledged, whenever an acknowledgement is applied to it."""
        ack = ManagedLog.ack

        def following(log: ManagedLog, name: str, **offsets: Any) -> asyncio.Future[None]:
            durable = ack(log, name, **offsets)
            self._look_at(PROCESS.get().name.rpartition("-")[2], log, name)
            return durable

        ManagedLog.ack = following

    def _look_at(self, site: str, log: ManagedLog, name: str) -> None:
        if name in SUBSCRIPTIONS and name in log.cursors:
            shard = log.record.shard_id
            start = self.sites.worlds[site].boundaries.lineages.start_of(shard)
            self.history.saw_cursor(site, shard, start, log.cursors[name])

    @property
    def facts(self) -> str:
        return (
            f"{self.mode.name} {self.operator.__name__} {self.drill.__name__} {','.join(self.extras)} "
            f"{self.history.facts} "
            f"switches={self.sites.switches} failed_over={self.history.has_failed_over} {dict(self.sites.link.counts)}"
        )

    async def _main(self) -> None:
        sites = self.sites
        sites.note("seed", self.seed, self.facts)
        await asyncio.gather(*(world.start() for world in sites.worlds.values()))
        await self._prepare()
        faults = [Faults(world, self.rng.getrandbits(40)) for world in sites.worlds.values()]
        for some in faults:
            some.kinds = [kind for kind in some.kinds if kind not in DISK_FAULTS] or ["kill broker"]
            if self.rng.random() < 0.7:
                some.start()
        self.link_faults = asyncio.create_task(LinkFaults(sites.link, TOPICS, self.seed).run())
        working = asyncio.gather(*(workload.run() for workload in self.workloads.values()))
        self.ends_s = sites.now() + self.faults_s
        operating = asyncio.create_task(self.operator())
        await asyncio.sleep(self.faults_s)
        self.link_faults.cancel()
        await asyncio.gather(*(some.stop() for some in faults))
        await self._finish(operating, "the operator's commands")
        for workload in self.workloads.values():
            workload.stop()
        await self._finish(working, "the calls of clients")
        await self._verify()
        sites.note("drill", self.drill.__name__)
        await self.drill(geo_drills.Drill(sites, self.rng))

    async def _finish(self, work: asyncio.Future[Any], what: str) -> None:
        if not (await asyncio.wait({work}, timeout=HEALED_S))[0]:
            self._fail(f"liveness: {what} do not end within {HEALED_S} s after all faults ended")
        work.result()

    async def _prepare(self) -> None:
        """Creates the topics at east, in some seeds before the namespace is replicated."""

        async def create(client: Client) -> None:
            for topic in TOPICS:
                if topic == JOBS and self.has_partitions:
                    await client.admin.topics.create(topic, partitions=2)
                else:
                    await client.admin.topics.create(topic, shards=self.rng.choice([1, 2]))
            for name in (STREAM, KEYED, QUEUE):
                self.history.created_s[name], topic = 0.0, SUBSCRIPTIONS[name]
                kind = "stream" if name == STREAM else "queue"
                await client.admin.subscriptions.create(topic, name, type=kind, start=EARLIEST)

        async def add_observers(client: Client) -> None:
            async def lacking() -> set[str]:
                return set(TOPICS) - set(await client.admin.topics.list())

            await self.sites.until(lacking)
            for topic in TOPICS:
                await client.admin.subscriptions.create(topic, OBSERVER, type="stream", start=EARLIEST)

        for site in SITES:
            await self.sites.at(site, lambda to: to.admin.namespaces.policy(NAMESPACE, geo_subscriptions=REPLICATED))
        steps = [partial(self.sites.at, EAST, create), partial(self.sites.enable, self.mode)]
        for step in self.rng.sample(steps, len(steps)):
            await step()
        for site in SITES:
            await self.sites.at(site, add_observers)

    # --- what the operator does during the faults ---

    async def _waited(self, mean_s: float) -> bool:
        """Waits for the next command, and returns whether there is still time for it."""
        await asyncio.sleep(min(self.rng.expovariate(1 / mean_s), max(0.0, self.ends_s - self.sites.now())))
        return self.sites.now() < self.ends_s

    async def _switch(self) -> None:
        """Switches again and again. Some timeouts are so short that they expire during a switch."""
        while await self._waited(2.0):
            if self.rng.random() < 0.15:
                await self._pause(self.rng.choice(SITES))
            await self.sites.try_switch(self.rng.choice([0.5, 2.0, 10.0]) * (0.5 + self.rng.random()))

    async def _pause(self, site: str) -> None:
        request = geo_admin_pb2.ConfigureGeoRequest(namespace=NAMESPACE, is_paused=True)
        await self.sites.command(site, "ConfigureGeo", request)
        await asyncio.sleep(2 * self.rng.random())
        request.is_paused = False
        await self.sites.command(site, "ConfigureGeo", request)

    async def _fail_over(self) -> None:
        """Fails over at either cluster, also during a switch, and mostly while the link is down."""
        sites, rng = self.sites, self.rng
        switching = asyncio.create_task(self._switch()) if rng.random() < 0.5 else None
        while await self._waited(4.0):
            if rng.random() < 0.6:
                sites.link.cut()
                await asyncio.sleep(2 * rng.random())
            await sites.try_failover(sites.standby if rng.random() < 0.8 else sites.primary)
        if switching is not None:
            await switching
        sites.link.mend()

    async def _outage(self) -> None:
        """Loses the responses to the last calls before a long outage, so that they are repeated afterwards."""
        await self._waited(3.0)
        self.link_faults.cancel()
        await asyncio.wait({self.link_faults})
        self.sites.link.loses_response = every_call
        await asyncio.sleep(2.0)
        await self.sites.long_outage()
        self.sites.link.mend()

    # --- the end ---

    async def _verify(self) -> None:
        sites, history = self.sites, self.history
        sites.link.mend()
        latest_us = max(host.clock_offset_us for world in sites.worlds.values() for host in world.hosts.values())
        for site, world in sites.worlds.items():
            for name, host in world.hosts.items():
                world.jump_clock(name, latest_us - host.clock_offset_us)
            await sites.must(
                site, "ConfigureGeo", geo_admin_pb2.ConfigureGeoRequest(namespace=NAMESPACE, is_paused=False)
            )
        await sites.agreed()
        for site, world in sites.worlds.items():
            process = world.client_process(f"verifier-{site}")
            world.spawn(process, self._observe(site, process), process.name)
        await sites.until(history.missing, "lost")
        await sites.at(sites.primary, self._find_late_subscription)
        if LATE in history.created_s:  # A switch is refused until it has consumed what the standby may have deleted.
            await sites.at(sites.primary, partial(self._drain, names=[LATE]))
        await sites.switch()
        await sites.at(sites.primary, partial(self._drain, names=list(history.created_s)))
        await sites.until(history.missing, "lost")
        for site in SITES:
            await sites.at(site, self._await_acknowledgements)
        await sites.until(history.missing, "lost")
        for topic in TOPICS:
            history.check_messages(topic)
        for name, topic in self._subscriptions():
            history.check_cursors(topic, name, is_ordered=name != QUEUE)
            if unhandled := history.unhandled(topic, name):
                self._fail(f"skipped: no consumer of {name} has handled {unhandled[:3]}")
        await sites.until(self._holding_cursor)
        for site, world in sites.worlds.items():
            world.kill_client(f"verifier-{site}")
            await check_storage(world, self.workloads[site].oracle)

    async def _observe(self, site: str, process: Process) -> None:
        async with self.sites.worlds[site].client(process) as client:
            await self.applications[site].observe(None, client)

    def _subscriptions(self) -> list[tuple[str, str]]:
        return [(name, SUBSCRIPTIONS[name]) for name in self.history.created_s]

    async def _find_late_subscription(self, client: Client) -> None:
        """Notes the subscription LATE if it exists although the call that created it had no response."""
        await asyncio.sleep(geo_drills.REPORTED_S * 2 * ("subscribe" in self.extras))
        if any(one.subscription == LATE for one in await client.admin.subscriptions.list(ORDERS)):
            self.history.created_s.setdefault(LATE, self.sites.now())

    async def _drain(self, client: Client, names: list[str]) -> None:
        async def drain(name: str, topic: str) -> None:
            async with applications.consumer(client, name) as consumer:
                while (await client.admin.subscriptions.describe(topic, name)).backlog_messages:
                    messages = await consumer.receive_batch(1000, timeout=RECEIVE_S)
                    for message in messages:
                        self.history.delivered(site, name, message.payload, opened_s)
                    await applications.acknowledge(name, consumer, messages)

        site, opened_s = self.sites.primary, self.sites.now()
        applications = self.applications[site]
        await asyncio.gather(*(drain(name, SUBSCRIPTIONS[name]) for name in names))

    async def _await_acknowledgements(self, client: Client) -> None:
        async def backlog() -> str:
            for name, topic in self._subscriptions():
                if count := (await client.admin.subscriptions.describe(topic, name)).backlog_messages:
                    return f"{name} has a backlog of {count} messages"
            return ""

        await self.sites.until(backlog)

    def _holding_cursor(self) -> str:
        """Describes a cursor that keeps messages although all are replicated and acknowledged."""
        for site, world in self.sites.worlds.items():
            for name in world.brokers():
                for shard in filter(lambda shard: shard.topic in TOPICS, world.hosts[name].running.served):
                    for cursor in shard.log.cursors.values():
                        if cursor.backlog(shard.log.end_offset) and not cursor.name.endswith(REDRIVE):
                            return f"{cursor} at {site} still keeps messages: shard={shard.shard_id}"
        return ""


if __name__ == "__main__":
    sys.exit(main(GeoSimulation, planted_geo.PLANTS, "make sim-geo"))
