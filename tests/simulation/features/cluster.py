"""A cluster of four or more bookies, whose operators move shards, repair ledgers and rebalance bookies."""

import asyncio
import os
import random
from dataclasses import replace

from simulation import returns, suspects
from simulation.checkers import HEALED_S
from simulation.faults import KINDS
from simulation.feature import Feature
from simulation.moves import Moves
from simulation.rebalancing import Rebalancing
from simulation.repair import Repair
from simulation.workload import KEPT, TRIMMED, Scene
from simulation.world import Shape

FAULTS = {f"fault-{kind.replace(' ', '-')}": kind for kind in KINDS}
PARTS = ("plain", "moves", "repair", "rebalancing", "racks", "strict", *FAULTS)
"""`plain` adds nothing, so naming it turns the other parts off."""
MOVED_SEEDS = 0.6
"""The share of the seeds in which an operator moves shards between brokers."""
REPAIRED_SEEDS = 0.6
"""The share of the seeds with busy collectors in which copies of closed ledgers are moved."""
REBALANCED_SEEDS = 0.3
"""The share of the other seeds in which an operator rebalances bookies, and they repair what is lost."""
RACKED_SEEDS = 0.4
"""The share of both kinds of seeds in which bookies are in racks."""
RACKS = ("r1", "r2", "r3", "r4", "r4")
STRICT_SEEDS = float(os.environ.get("STRICT") or 0.2)
"""The share of the seeds without those racks in which all topics have strict placement."""
STRICT_RACKS = ("r1", "r1", "r2", "r3")
"""The only spare bookie is in the wrong rack for two of the members."""
STRICT_RACKS_TO_DRAIN = ("r1", "r1", "r2", "r2", "r3", "r3")
BUSY_GC_S = 0.5
SHORT_SEGMENT_S = 1.0
"""This gives a rebalancing enough ledgers to move."""


class Cluster(Feature):
    """The workload that needs this feature creates the topic `KEPT`. `shards` lists the shards that are moved."""

    name = "cluster"

    def draws(self, part: str, share: float) -> bool:
        return self.run.has_part(part, random.Random(f"{part} in {self.run.seed}").random() < share)

    def shape(self, shape: Shape) -> Shape:
        rng = self.rng
        shape = Shape(
            rest_after_s=rng.choice([1.0, 1.0, 3.0, 3600.0]),
            trim_interval_s=rng.choice([0.3, 1.0, 5.0]),
            lease_s=rng.choice([1.0, 2.0, 5.0]),
            segment_s=rng.choice([3.0, 10.0, 3600.0]),
            gc_interval_s=rng.choice([BUSY_GC_S, BUSY_GC_S, 5.0, 60.0]),
            cursor_ledger_bytes=rng.choice([300, 300, 4 << 20]),
        )
        self._repairs = self.draws("repair", REPAIRED_SEEDS if shape.gc_interval_s == BUSY_GC_S else 0)
        self._rebalances = self.run.has("core") and not self._repairs and self.draws("rebalancing", REBALANCED_SEEDS)
        if self.run.has("replicas"):  # That feature has its own operator, and its bookies repair.
            self._repairs = self._rebalances = False
            shape = replace(shape, segment_s=min(shape.segment_s, 3.0))
        if self.run.has("ensembles"):  # That feature has its own operator, and two of its bookies start late.
            self._repairs = self._rebalances = False
        if self._repairs:
            shape = replace(shape, gc_interval_s=BUSY_GC_S)
        if self._rebalances:
            shape = replace(shape, segment_s=SHORT_SEGMENT_S)
        if (self._repairs or self._rebalances) and self.draws("racks", RACKED_SEEDS):
            return replace(shape, bookies=len(RACKS), racks=RACKS)
        if self.draws("strict", STRICT_SEEDS):
            racks = STRICT_RACKS_TO_DRAIN if self._rebalances else STRICT_RACKS
            return replace(shape, bookies=len(racks), racks=racks, is_strict=True)
        return shape

    def attach(self) -> None:
        site = self.run.site
        site.workload.scene = Scene.draw(self.rng, self.run.calls)
        site.faults.kinds = [kind for part, kind in FAULTS.items() if self.draws(part, 0)] or site.faults.kinds
        suspects.observe(site.oracle)
        returns.observe(site.oracle)
        self._rebalancing = Rebalancing(site.world, [KEPT, TRIMMED], self.run.seed) if self._rebalances else None

    async def start(self) -> None:
        world, seed = self.run.world, self.run.seed
        kept = await self.run.site.workload.shards_of(KEPT)
        self.shards = sorted(kept)
        self._repair = Repair(world, kept, seed) if self._repairs else None
        self._moves = Moves(world, self.shards, seed) if self.draws("moves", MOVED_SEEDS) else None
        if self._rebalancing is not None:
            self._rebalancing.start()

    async def stop(self) -> None:
        for name, mover in (("operator", self._moves), ("repair", self._repair)):
            if mover is not None:
                await asyncio.wait({asyncio.create_task(mover.stop())}, timeout=HEALED_S)
                self.run.note(name, "moved", mover.moved)
        if self._rebalancing is not None:
            await self._rebalancing.stop()
