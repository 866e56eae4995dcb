"""Tests geo-replication in depth.

Each cluster has its own faults, clients, splits and merges, and the link between the clusters has faults, too. The seed
decides the mode, and whether an operator switches, fails over, or the link is down for ten days. When the faults have
ended, both clusters must have the same messages and acknowledgements. One drill of `geo_scenarios.py` follows.
"""

import asyncio
from functools import partial
from typing import Any

from simulation import geo_scenarios
from simulation.checkers import check_storage
from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.features.resharding import reshard
from simulation.geo_clients import (
    DEAD,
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
from simulation.geo_operator import Operator
from simulation.geo_sites import NAMESPACE, REPLICATED, Sites
from simulation.loop import PROCESS, Process
from simulation.moments import OF_CUTS
from simulation.workload import Scene
from simulation.world import Shape

from magnetar.broker import broker
from magnetar.client import EARLIEST, Client
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.shard import shard as served_shard
from magnetar.shard.subscriptions.retention import expiry_task
from magnetar.v1 import geo_admin_pb2
from magnetar.wire.names import REDRIVE

PARTS = {drill.__name__.replace("_", "-"): drill for drill in geo_scenarios.DRILLS}
CALLS_PER_S = 10
"""The faults last one second for this many calls of each cluster, so `--calls 1` runs little more than the drill."""


class GeoDrills(Feature):
    name = "geo-drills"
    calls = 120

    def shape(self, shape: Shape) -> Shape:
        rng = self.rng
        return Shape(
            has_peer=True,
            bookies=1,
            write_quorum=1,
            ack_quorum=1,
            lease_s=rng.choice([3.0, 5.0]),
            segment_s=rng.choice([1.0, 3.0, 30.0]),
            cursor_ledger_bytes=rng.choice([300, 4 << 20]),
            rest_after_s=rng.choice([1.0, 3.0, 3600.0]),
            trim_interval_s=rng.choice([1.0, 1.0, 5.0]),
        )

    def attach(self) -> None:
        rng, self.run.faults_s = self.rng, self.run.calls / CALLS_PER_S
        self.sites = Sites(self.run)
        self.history = self.sites.history
        self.operator = operator = Operator(self.sites, TOPICS, rng)
        self.mode = rng.choice([GeoMode.ONE_WAY, GeoMode.ONE_WAY, GeoMode.ACTIVE_ACTIVE])
        self.commands = rng.choice([operator.switch, operator.fail_over] * 2 + [operator.outage])
        self.scenario = PARTS[self.run.one_of(list(PARTS))]
        self.has_partitions = rng.random() < 0.2
        cache_bytes = rng.choice([1 << 10, 1 << 20])
        broker.ReadCache = lambda _: ReadCache(cache_bytes)
        broker.FORGET_INTERVAL_S, served_shard.RETURN_S, expiry_task.CHECK_INTERVAL_S = 2.0, 2.0, 0.5
        schemas: dict[int, str] = {}
        self.applications = {site: Applications(site, self.history, schemas, self.fail) for site in SITES}
        self.extras = [name for name in ("transact", "schedule", "evolve", "subscribe") if rng.random() < 0.4]
        self._follow_cursors()

    def actors(self, site: Site) -> list[Life]:
        applications, rng = self.applications[site.name], self.rng
        pause_s = rng.choice([0.5, 1.0]) * (1 if self.mode is GeoMode.ONE_WAY else 2)
        site.workload.scene, site.has_faults = Scene(self.run.calls, pause_s), rng.random() < 0.7
        roles = [getattr(applications, name) for name in ("publish", "publish", "observe", *self.extras)]
        if rng.random() < 0.7:
            roles.append(partial(reshard, [ORDERS, ORDERS, JOBS], 2.5))
            site.world.moments.changes += OF_CUTS
        names = [name for name in SUBSCRIPTIONS if name != LATE or "subscribe" in self.extras]
        return roles + [partial(applications.consume, name) for name in names]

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
            f"{self.mode.name} {self.commands.__name__} {self.scenario.__name__} {','.join(self.extras)} "
            f"{self.history.facts} "
            f"switches={self.sites.switches} failed_over={self.history.has_failed_over} {dict(self.sites.link.counts)}"
        )

    async def prepare(self) -> None:
        """Creates the topics at east, in some seeds before the namespace is replicated."""

        async def create(client: Client) -> None:
            for topic in TOPICS:
                if topic == JOBS and self.has_partitions:
                    await client.admin.topics.create(topic, partitions=2)
                else:
                    await client.admin.topics.create(topic, shards=self.rng.choice([1, 2]))
                    await client.admin.topics.policy(topic, retention=0)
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

    async def start(self) -> None:
        self._operating = self.operator.start(self.commands, self.run.faults_s)

    def heal(self) -> None:
        self.operator.heal()

    async def stop(self) -> None:
        await self.run.finish(self._operating, "the operator's commands")

    async def drill(self) -> None:
        self.run.note("drill", self.scenario.__name__)
        await self.scenario(geo_scenarios.Drill(self.sites, self.rng))

    # --- the end ---

    async def verify(self) -> None:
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
        await sites.switch(partial(sites.at, sites.primary, self._catch_up) if history.has_failed_over else None)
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
                self.fail(f"skipped: no consumer of {name} has handled {unhandled[:3]}")
        await sites.until(self._holding_cursor)
        for site, world in sites.worlds.items():
            world.kill_client(f"verifier-{site}")
            await check_storage(world, sites.named[site].oracle)

    async def _observe(self, site: str, process: Process) -> None:
        async with self.sites.worlds[site].client(process) as client:
            await self.applications[site].observe(None, client)

    def _subscriptions(self) -> list[tuple[str, str]]:
        return [(name, SUBSCRIPTIONS[name]) for name in self.history.created_s]

    async def _find_late_subscription(self, client: Client) -> None:
        """Notes the subscription LATE if it exists although the call that created it had no response."""
        await asyncio.sleep(geo_scenarios.REPORTED_S * 2 * ("subscribe" in self.extras))
        if any(one.subscription == LATE for one in await client.admin.subscriptions.list(ORDERS)):
            self.history.created_s.setdefault(LATE, self.sites.now())

    async def _catch_up(self, client: Client) -> None:
        """Protects the subscriptions that the standby had not yet received when it took over, as the manual advises."""
        await self._drain(client, list(self.history.created_s))
        if f"{DEAD} redrive" in self.sites.refusal:
            async with client.stream_consumer(DEAD, subscription="redrive") as letters:
                for message in await letters.receive_batch(1000, timeout=RECEIVE_S):
                    await letters.ack(message)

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
