"""The shared topic is replicated to a second cluster over a faulty link. A `Transition` changes the clusters' roles."""

import asyncio
import fnmatch
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from simulation.engine import Site
from simulation.features.compaction import TOMBSTONE_S
from simulation.features.shared import DAY_S, TOPIC, TRIM_S, TopicFeature
from simulation.features.tiers import Tiers
from simulation.features.ttl import LATE_S, TTL_S
from simulation.geo_operator import Operator
from simulation.geo_sites import NAMESPACE, REPLICATED, Sites
from simulation.history import Outcome
from simulation.world import Shape

from magnetar.client import (
    Client,
    ClusterUnavailable,
    NotPrimary,
    Schema,
)
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.v1 import geo_admin_pb2 as pb

STAGES = 2
NOTICED_S = 0.5
"""The time in which all brokers of a cluster learn of its new role."""
COPIED_S = 4.0
"""The time in which a working link copies policies, subscriptions and acknowledgements."""


class Geo(TopicFeature):
    """`commands` is what the operator does during the faults."""

    name = "geo"
    share = 0.1
    errors = (NotPrimary, ClusterUnavailable)
    needs_retention = True

    def shape(self, shape: Shape) -> Shape:
        return replace(shape, has_peer=True)

    def attach(self) -> None:
        self.sites = Sites(self.run)
        self.operator = Operator(self.sites, [TOPIC], self.rng)
        self.commands = self.operator.watch
        self._stages = 0
        self.shared.is_primary = lambda site: self.sites.history.records[site.name].is_primary

    @property
    def facts(self) -> str:
        return f"{self.commands.__name__} switches={self.sites.switches}"

    async def prepare(self) -> None:
        for site in self.run.sites:
            await site.call(lambda client: client.admin.namespaces.policy(NAMESPACE, geo_subscriptions=REPLICATED))
        await self.sites.enable(GeoMode.ONE_WAY)
        await self.sites.until(partial(self.run.sites[1].call, self.shared.absence))

    async def start(self) -> None:
        self._operating = self.operator.start(self.commands, self.run.faults_s)

    def heal(self) -> None:
        self.operator.heal()

    async def stop(self) -> None:
        await self.run.finish(self._operating, "the operator's commands")
        for site in self.sites.named:
            await self.sites.must(site, "ConfigureGeo", pb.ConfigureGeoRequest(namespace=NAMESPACE, is_paused=False))
        await self.sites.agreed()
        await asyncio.sleep(NOTICED_S)

    async def status(self) -> Any:
        return await self.shared.primary.call(lambda client: client.admin.geo.status(NAMESPACE))

    async def obstacle(self) -> str:
        if not (status := await self.status()).is_caught_up:
            return f"the clusters have not caught up: {status}"
        self.history.reunite()
        return ""

    async def check(self) -> None:
        self._stages += 1
        if self._stages == STAGES:
            found = await self.shared.primary.call(lambda client: client.admin.geo.verify(NAMESPACE))
            self.run.note("verified", found.result, found.compared)
            if found.result != "ok":
                self.fail(f"diverged: {found.differences}")


class Transition(TopicFeature):
    """Replaces the restart in the second stage of a run. A run has at most one transition."""

    needs = ("geo",)
    share = 0.17

    def attach(self) -> None:
        self.geo = self.run.get(Geo)
        self.sites = self.geo.sites
        self.shared.transition = self.steps

    async def steps(self) -> None:
        raise NotImplementedError

    async def use_primary(self) -> None:
        await asyncio.sleep(NOTICED_S)
        await self.shared.exercise_all(self.sites.named[self.sites.primary])

    async def catch_up(self) -> None:
        await self.sites.until(self.geo.obstacle)

    async def reseed(self, topic: str) -> None:
        await self.sites.must(self.sites.standby, "ReseedTopic", pb.ReseedTopicRequest(topic=topic, accept_loss=True))
        if topic == TOPIC:
            self.history.discard_copy(self.sites.standby)

    async def stopped_topics(self) -> list[str]:
        status = await self.geo.status()
        topics = [one for direction in (status.outgoing, status.incoming) if direction for one in direction.topics]
        return sorted({one.topic for one in topics if one.stopped})

    async def repair(self) -> str:
        """Reseeds the stopped topics, as the manual advises, and returns what is left to wait for."""
        for topic in await self.stopped_topics():
            await self.reseed(topic)
            await asyncio.sleep(COPIED_S)
        return await self.geo.obstacle()


class Switch(Transition):
    """A planned switch follows an outage of the link. It may neither lose nor repeat anything."""

    name = "switch"

    def attach(self) -> None:
        super().attach()
        self.geo.commands = self.geo.operator.switch

    async def steps(self) -> None:
        await self.use_primary()
        self.sites.link.cut()
        await self.use_primary()
        self.sites.link.mend()
        mended_s = self.run.now()
        await self.sites.switch()
        if self.run.has("ttl") and self.run.has_part("idle", self.rng.random() < 0.5):
            # The messages of the outage expire, although they arrived less than the TTL ago.
            await asyncio.sleep(mended_s + TTL_S / 2 + LATE_S - self.run.now())
        await self.use_primary()


class Failover(Transition):
    """The primary works on while the link is down, the standby takes over, and the former primary returns."""

    name = "failover"

    def attach(self) -> None:
        super().attach()
        # Each failover can stop a compacted topic until an operator discards messages.
        if not self.run.has("compaction") and self.run.calls > 1 and self.rng.random() < 0.6:
            self.geo.commands = self.geo.operator.fail_over
            self.history.separate(repeats=True)

    async def steps(self) -> None:
        sites, history = self.sites, self.history
        await self.use_primary()
        await self.catch_up()
        sites.link.cut()
        history.separate(repeats=True)
        first = len(history.sent)
        await self.use_primary()
        unsent = history.sent[first:]
        await sites.failover(sites.standby)
        await self.use_primary()
        sites.link.mend()
        await sites.agreed()
        if self.run.has("compaction"):
            for sent in unsent:
                sent.outcome, sent.transaction = sent.outcome if sent.is_void else Outcome.UNKNOWN, []
            await sites.until(self.repair)
        await self.catch_up()


class Rejoin(Transition):
    """Replication of the namespace or the topic is turned off and on again, while the primary works on."""

    name = "rejoin"

    async def steps(self) -> None:
        sites = self.sites
        primary, standby = sites.named[sites.primary], sites.named[sites.standby]
        await self.use_primary()
        await self.catch_up()
        self.history.separate(repeats=False)
        if only_topic := self.run.has_part("topic-off", self.rng.random() < 0.5):
            await primary.call(lambda client: client.admin.topics.policy(TOPIC, geo="off"))
            await asyncio.sleep(COPIED_S)
        else:
            await primary.call(lambda client: client.admin.geo.disable(NAMESPACE))
        await self.use_primary()
        if self.run.has("compaction"):
            await self._expire_tombstones(primary)
        if only_topic:
            await primary.call(lambda client: client.admin.topics.policy(TOPIC, geo="on"))
        else:
            sites.history.forget_roles()
            await primary.call(lambda client: client.admin.geo.enable(NAMESPACE, standby.name, merge=True))
            await sites.agreed()
        await asyncio.sleep(COPIED_S * (3 if self.run.has_part("resting", False) else self.rng.random()))
        await standby.call(self._delete_former_copies)
        await sites.until(self.repair)
        await sites.switch(self.shared.drain_all)
        await self.use_primary()

    async def _expire_tombstones(self, primary: Site) -> None:
        for _ in range(2):
            await self.shared.drain_all()
            await primary.call(lambda client: client.admin.topics.compact(TOPIC))
            await asyncio.sleep(TOMBSTONE_S + TRIM_S)

    async def _delete_former_copies(self, client: Client) -> None:
        for name in fnmatch.filter(self.shared.subscriptions, REPLICATED):
            with suppress(NotPrimary):  # The subscriptions of an idle topic may never have become local.
                await client.admin.subscriptions.delete(TOPIC, name)


class Restore(Transition):
    """A cluster starts from an older copy of its data. The operator follows the manual, and keeps the other's state."""

    name = "restore"

    async def steps(self) -> None:
        sites = self.sites
        restored, intact = sites.primary, sites.standby
        if self.run.has_part("standby", self.run.calls > 1 and self.rng.random() < 0.3):
            restored, intact = intact, restored
        await self.use_primary()
        buckets = [tiers.buckets[restored] for tiers in self.run.all(Tiers)]
        copy = await sites.copy_data(restored, buckets)
        await sites.at(sites.primary, self._change_definitions)
        await self.use_primary()
        await self.catch_up()
        kept = await sites.at(intact, self._definitions)
        for name in sites.worlds[restored].brokers():
            sites.worlds[restored].kill(name)
        self.history.primary_lost_s = self.run.now()
        await sites.restore_data(restored, copy)
        await asyncio.sleep(COPIED_S)
        await sites.add_peer(restored)
        await asyncio.sleep(COPIED_S)
        if (found := await sites.at(intact, self._definitions)) != kept:
            self.fail(f"overwritten: the restored cluster changed its peer's definitions from {kept} to {found}")
        if sites.history.records[restored].is_primary:
            self.fail("overwritten: the restored cluster is the primary, although no operator has chosen its copy")
        if not sites.history.records[intact].is_primary:
            await sites.until(lambda: sites.try_failover(intact, accept_loss=True))
        await sites.agreed()
        await sites.until(self.repair)
        await self.use_primary()

    async def _change_definitions(self, client: Client) -> None:
        await client.admin.topics.policy(TOPIC, retention=2 * DAY_S)
        await client.admin.schemas.register("newer", Schema.avro('"string"'))

    async def _definitions(self, client: Client) -> tuple[Any, ...]:
        return (await client.admin.topics.policy(TOPIC)).retention, await client.admin.schemas.list()
