"""Each cluster moves the shared topic to its own faulty object store. `bucket.py` checks the archives."""

import asyncio
from functools import partial

from simulation.bucket import Bucket
from simulation.engine import Site
from simulation.features.shared import TOPIC, TopicFeature

from magnetar.client import (
    Client,
    Producer,
)


class Tiers(TopicFeature):
    name = "tiers"
    share = 0.5

    def attach(self) -> None:
        self.buckets = {site.name: Bucket(site.world, self.fail) for site in self.run.sites}

    @property
    def facts(self) -> str:
        return " ".join(bucket.facts for bucket in self.buckets.values())

    async def prepare(self) -> None:
        async def set_up(bucket: Bucket, client: Client) -> None:
            bucket.store_id = (await client.admin.tier.set("file:///simulated")).store_id
            await client.admin.namespaces.policy("public/default", offload_after=0, local_retention=0)

        for site in self.run.sites:
            await site.call(partial(set_up, self.buckets[site.name]))

    async def start(self) -> None:
        storms = [bucket.disturb(lambda: self.run.site.workload.left > 0) for bucket in self.buckets.values()]
        self._storms = asyncio.gather(*storms)

    async def stop(self) -> None:
        await self._storms

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        await client.admin.tier.offload(TOPIC, wait=True)
