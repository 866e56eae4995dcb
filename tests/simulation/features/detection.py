"""Turns failure detection on, and makes brokers accuse each other at random. The workload's own rules must hold."""

import asyncio
from contextlib import suppress
from dataclasses import replace

from simulation.feature import Feature
from simulation.features.shared import TopicFeature
from simulation.world import Shape, World

from magnetar.broker.broker import Broker
from magnetar.metadata.store import MetadataError
from magnetar.placement.detection.detector import Reason

PAUSE_S = 2.0


class Accusations(Feature):
    name = "accusations"

    def shape(self, shape: Shape) -> Shape:
        return shape if shape.has_peer else replace(shape, brokers=self.rng.choice([2, 3]))

    def attach(self) -> None:
        self._ended = 0
        for site in self.run.sites:
            site.world.broker_settings["failure_detection"] = True

    async def start(self) -> None:
        self._tasks = [
            asyncio.create_task(self._keep_accusing(site.world)) for site in self.run.sites if site.has_faults
        ]

    def heal(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _keep_accusing(self, world: World) -> None:
        while True:
            await asyncio.sleep(self.rng.expovariate(1 / PAUSE_S))
            host = world.hosts[self.rng.choice(world.brokers())]
            if host.running is not None:
                world.spawn(host.process, self._accuse(host.running), "accuse")

    async def _accuse(self, broker: Broker) -> None:
        """Ends any session, the broker's own included, without a suspicion or a witness."""
        me, sessions = broker.ownership.session, broker.detector._sessions
        if me is not None and broker.view.brokers():
            accused = self.rng.choice(broker.view.brokers()).owner
            with suppress(MetadataError):
                if await sessions.end(accused, Reason.UNFIT if accused == me else Reason.UNRESPONSIVE, [me]):
                    self._ended += 1
                    await sessions.end_duties(accused.broker_id)

    @property
    def facts(self) -> str:
        return f"accused={self._ended}"


class Detection(TopicFeature):
    name = "detection"
    needs = ("shared", "accusations")
    share = 0.15
