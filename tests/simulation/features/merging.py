"""Brokers merge closed segments as soon as they can, and the checks of messages stay as they are.

This feature can be added to any workload. It shortens segments and pages, and lifts the rules about a group's age, so
that merges, dissolved pages and trims inside merged segments meet the faults and the other features. With `tiers`, an
operator turns offloading off and on, because only a topic that is not offloaded is merged.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from simulation.engine import Site
from simulation.feature import Feature, Life
from simulation.features.shared import TOPIC, Shared
from simulation.workload import Actor
from simulation.world import Shape

from magnetar.client import EARLIEST, LATEST, Client, InvalidArgument, MagnetarError
from magnetar.managed_log import trimming
from magnetar.managed_log.merging import groups
from magnetar.managed_log.segments import chain
from magnetar.metadata.model.records import Segment, ShardRecord


class Merging(Feature):
    name = "merging"
    share = 0.3

    def shape(self, shape: Shape) -> Shape:
        gc_interval_s = min(shape.gc_interval_s, self.rng.choice([0.5, 5.0]))
        return replace(
            shape, segment_s=self.rng.choice([0.1, 0.5]), trim_interval_s=0.3, gc_interval_s=gc_interval_s, merges=True
        )

    def attach(self) -> None:
        groups.GROUP_MIN = self.rng.choice([2, 2, 4])
        groups.AGE_PARTS, groups.AGE_SEGMENTS_MIN, groups.SOON_SEGMENTS = self.rng.choice([0, 0, 1]), 0, 0
        groups.RETENTION_PARTS = 1
        groups.SEGMENTS_PER_PAGE = chain.SEGMENTS_PER_PAGE = self.rng.choice([6, 12, 256])
        self._is_over, self._cut = False, set[tuple[int, int]]()
        self._task: asyncio.Task[None] | None = None
        drop_oldest = trimming.drop_oldest

        def counting(record: ShardRecord, oldest: tuple[Segment, ...], count: int) -> chain.Trimmed:
            self._cut.update((one.ledger_id, one.trimmed) for one in oldest if one.trimmed)
            return drop_oldest(record, oldest, count)

        trimming.drop_oldest = counting

    def actors(self, site: Site) -> list[Life]:
        return [self.run.get(Shared).application(site, self._read)] if self._has_shared_topic else []

    @property
    def _has_shared_topic(self) -> bool:
        return self.run.has("shared") and not self.run.has("recreation")

    async def _read(self, site: Site, actor: Actor, client: Client) -> None:
        """Reads the oldest messages, which are the ones that are merged and trimmed."""
        await asyncio.sleep(2 * self.rng.random())
        with suppress(InvalidArgument, TimeoutError):  # A trim can overtake the reader.
            async with client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader, asyncio.timeout(2):
                async for message in reader:
                    self.run.get(Shared).seen(site, message)

    async def prepare(self) -> None:
        if self._has_shared_topic and not self.run.get(Shared).retains:
            retention_s = self.rng.choice([0, 4, 8])
            await self.run.site.call(lambda client: client.admin.topics.policy(TOPIC, retention=retention_s))

    async def start(self) -> None:
        if self.run.has("tiers") and self._has_shared_topic:
            self._task = asyncio.create_task(self.run.site.call(self._toggle_tiering, timeout_s=3600))

    def heal(self) -> None:
        self._is_over = True

    async def stop(self) -> None:
        if self._task is not None:
            await self.run.finish(self._task, "the changes of the tiering policy")

    async def _toggle_tiering(self, client: Client) -> None:
        while not self._is_over:
            for offload_after, pause_s in (("never", 6.0), (0, 2.0)):
                with suppress(MagnetarError):
                    await client.admin.topics.policy(TOPIC, offload_after=offload_after)
                await asyncio.sleep(pause_s * self.rng.uniform(0.5, 1))

    @property
    def facts(self) -> str:
        merges = sum(ledger.merged is not None for ledger in self.run.world.boundaries.ledgers())
        return f"merges={merges} cuts={len(self._cut)}"
