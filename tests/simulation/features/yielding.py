"""The disks are more than half full, so the default retention yields the shared topic's finished messages.

The feature explains no loss: every subscription and the Kafka group must still get every message.
"""

import asyncio

from simulation.disk import SIZE_BYTES
from simulation.engine import Site
from simulation.features.kafka import Kafka, Member
from simulation.features.shared import TOPIC, TRIM_S, Shared, TopicFeature

from magnetar.client import Client, Producer


class Yielding(TopicFeature):
    """If another feature needs a retention, the topic sets one, which must not yield."""

    name = "yielding"

    def attach(self) -> None:
        others = [one for one in self.shared.features if not isinstance(one, Shared | Kafka | Yielding)]
        self._is_alone = not others
        # Other features can reset the group's offsets, and a group without offsets holds nothing back.
        self.shared.has_default = self._is_alone or not any(one.needs_retention for one in self.shared.features)
        self.shared.retains = not self.shared.has_default
        self._share = self.rng.choice([0.55, 0.65, 0.75])
        for site in self.run.sites:
            site.spare("full disk")  # From 80 %, the group may lose messages.

    @property
    def facts(self) -> str:
        return f"fill={self._share} default={self.shared.has_default}"

    async def prepare(self) -> None:
        if not self.run.all(Kafka):
            self._fill(self._share)

    def _fill(self, share: float) -> None:
        for site in self.run.sites:
            for disk in site.world.disks.values():
                disk.used_share, disk.ballast_bytes = share, int(share * SIZE_BYTES)

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Finishes a message that the group has not read. The earlier ones have to go, and this one has to stay."""
        if not self._is_alone:
            return self._fill(self._share)
        await self.shared.send(site, producer)
        for kafka in self.run.all(Kafka):
            await site.until(Member(kafka, site).consume)
        before = await _start_offsets(client)
        await self._finish(site, client, producer, pause_s=6.0)
        self._fill(0.75)
        await self._finish(site, client, producer, pause_s=10 * TRIM_S)
        if not before and not await _start_offsets(client):
            self.run.fail("yielding: finished messages stay on a disk that is 75 % full")
        return None

    async def _finish(self, site: Site, client: Client, producer: Producer, pause_s: float) -> None:
        await self.shared.send(site, producer)
        for name in self.shared.subscriptions:
            await self.shared.consume_all(site, name, client)
        await asyncio.sleep(pause_s)


async def _start_offsets(client: Client) -> int:
    return sum(shard.start_offset for shard in (await client.admin.topics.describe(TOPIC)).shards)
