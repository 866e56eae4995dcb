"""The shared topic is compacted, and has tombstones. Table views must have the last values, in both clusters."""

import asyncio
from functools import partial
from typing import Any

from simulation import world as worlds
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import READER, TOPIC, TopicFeature
from simulation.history import Sent
from simulation.moments import OF_COMPACTION
from simulation.workload import Actor

from magnetar.client import (
    Client,
    Producer,
)
from magnetar.managed_log.settings import LogSettings

TOMBSTONE_S = 2.0


class Compaction(TopicFeature):
    name = "compaction"
    share = 0.5
    needs_retention = True

    def attach(self) -> None:
        worlds.LogSettings = partial(LogSettings, compaction_dirty_bytes=1, compaction_interval_s=1)
        self._exercises = 0

    @property
    def facts(self) -> str:
        return f"compacted={len(self.history.unhandled(READER))}"

    def policy(self) -> dict[str, Any]:
        return {"cleanup": "compact", "compaction_ratio": 0, "tombstone_retention": TOMBSTONE_S}

    def actors(self, site: Site) -> list[Life]:
        site.world.moments.changes += OF_COMPACTION * 4
        return [self.shared.application(site, self._delete)]

    async def _delete(self, site: Site, actor: Actor, client: Client) -> None:
        async with client.producer(TOPIC) as producer:
            while actor.take():
                await self.shared.send(site, producer, None)
                await actor.pause()

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Deletes the key of the previous exercise, which nothing writes again, and writes a new one."""
        await self.shared.send(site, producer, None, f"once {self._exercises}")
        self._exercises += 1
        await self.shared.send(site, producer, key=f"once {self._exercises}")
        await client.admin.topics.compact(TOPIC)

    def explains_loss(self, subscription: str, sent: Sent) -> bool:
        is_held = subscription in self.shared.subscriptions.keys() - self.shared.rewound
        return not is_held and (sent.value is None or self.history.may_be_superseded(sent))

    async def check(self) -> None:
        async def load(client: Client) -> dict[str, bytes]:
            await client.admin.topics.compact(TOPIC)
            await asyncio.sleep(1.0)
            async with client.table(TOPIC) as view:
                return view.snapshot()

        tables = await asyncio.gather(*(site.call(load) for site in self.run.sites))
        for site, table in zip(self.run.sites, tables, strict=True):
            self.history.check_table(site.name, table)
        if different := sorted({key for key, _ in tables[0].items() ^ tables[-1].items()}):
            self.fail(f"table: the clusters have different values for {different}")
