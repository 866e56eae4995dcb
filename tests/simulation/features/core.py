"""The producers, consumers and readers of `workload.py`, with the checks of `oracle.py` and `checkers.py`."""

import asyncio
import os

from simulation import applications, returns
from simulation.beginnings import Beginnings
from simulation.checkers import HEALED_S, verify
from simulation.cuts import Cuts
from simulation.feature import Feature
from simulation.features.cluster import Cluster
from simulation.moments import OF_CUTS
from simulation.scheduling import OrderedScheduling, Scheduling
from simulation.workload import CALLS

from magnetar.client import InvalidArgument

PARTS = (
    "cuts",
    "calm",
    "reminders",
    "letters",
    "patterns",
    "partitions",
    "exclusive",
    "workers",
    "expiring",
    "ordered-reminders",
)
CUT_SEEDS = float(os.environ.get("CUTS") or 0.4)
"""The share of the seeds in which an operator splits and merges shards."""
CALM_SEEDS = 0.4
"""The share of those seeds that have no faults, and more splits and merges instead."""
SCHEDULED_SEEDS = 0.2
"""The share of the seeds in which messages are sent with a due time."""


class Core(Feature):
    name = "core"
    needs = ("cluster",)
    calls = CALLS

    def attach(self) -> None:
        site, self._cluster = self.run.site, self.run.get(Cluster)
        site.world.on_served = site.oracle.served
        site.workload.add_applications(self._cluster.draws)
        returns.observe_arrivals(site.workload.returns)
        self._beginnings = None
        if self._cluster.draws("cuts", CUT_SEEDS):
            site.has_faults = not self._cluster.draws("calm", CALM_SEEDS)
            site.world.moments.changes += OF_CUTS * 4
            applications.narrow_windows(self.rng)
            self._beginnings = Beginnings(site.workload, self.run.seed)

    async def prepare(self) -> None:
        await self.run.site.workload.prepare()

    async def start(self) -> None:
        site, seed = self.run.site, self.run.seed
        self._cuts = None
        if self._beginnings is not None:
            self._cuts = Cuts(site.workload, self._cluster.shards, self._beginnings, seed, is_calm=not site.has_faults)
        self._scheduling = Scheduling(site.world, seed) if self._cluster.draws("reminders", SCHEDULED_SEEDS) else None
        if self._scheduling is None and self._cluster.draws("ordered-reminders", 0):
            self._scheduling = OrderedScheduling(site.world, seed)

    async def stop(self) -> None:
        if self._cuts is not None:
            await asyncio.wait({asyncio.create_task(self._cuts.stop())}, timeout=HEALED_S)
            self.run.note("operator cut", self._cuts.made, "times")

    async def verify(self) -> None:
        if self._scheduling is not None and (problem := await self._scheduling.finish(HEALED_S)):
            self.fail(problem)
        try:
            await verify(self.run.world, self.run.site.workload, self._beginnings)
        except InvalidArgument as error:
            self.fail(f"skipped: retained messages cannot be read: {error}")

    @property
    def facts(self) -> str:
        world, oracle = self.run.world, self.run.site.oracle
        return (
            f"messages={len(oracle.sent)} failed_calls={oracle.failed_calls} "
            f"rested={world.counted('magnetar_broker_rested_shards_total')} "
            f"claimed_together={world.counted('magnetar_broker_claimed_together_total')} "
            f"joined={world.counted('magnetar_broker_joining_moves_total', outcome='done')}"
        )
