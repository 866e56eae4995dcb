"""An operator splits and merges shards."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TOPIC, TopicFeature
from simulation.moments import OF_CUTS
from simulation.workload import Actor

from magnetar.client import (
    Client,
    ClusterUnavailable,
    InvalidArgument,
    MessageId,
    OperationRefused,
    Producer,
)

SHARDS_MAX = 12
"""The operator stops while the topic has this many shards, including sealed ones."""


async def reshard(topics: Sequence[str], mean_pause_s: float, actor: Actor, client: Client) -> None:
    """Waits, and then splits or merges shards of one of the topics."""
    rng = actor.rng
    await asyncio.sleep(min(rng.expovariate(1 / mean_pause_s), 2 * mean_pause_s))
    if not actor.take():
        return
    topic = rng.choice(topics)
    shards = (await client.admin.topics.describe(topic)).shards
    is_open = [one.shard for one in sorted(shards, key=lambda one: one.slots) if one.state == "OPEN"]
    if len(shards) >= SHARDS_MAX:
        return
    with suppress(OperationRefused, ClusterUnavailable if actor.world.shape.has_peer else ()):
        if len(is_open) > rng.choice([1, 2]):
            first = rng.randrange(len(is_open) - 1)
            await client.admin.topics.merge(topic, is_open[first : first + 2])
        else:
            await client.admin.topics.split(topic, rng.choice(is_open), parts=rng.choice([2, 2, 3]))


class Resharding(TopicFeature):
    name = "resharding"

    def actors(self, site: Site) -> list[Life]:
        site.world.moments.changes += OF_CUTS
        return [partial(reshard, [TOPIC], 4.0)]

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        shards = sorted((await client.admin.topics.describe(TOPIC, open_only=True)).shards, key=lambda one: one.slots)
        with suppress(OperationRefused):
            if len(shards) > 1:
                await client.admin.topics.merge(TOPIC, [one.shard for one in shards[:2]])
            else:
                await client.admin.topics.split(TOPIC, shards[0].shard)

    async def check(self) -> None:
        """A reader accepts the id of a current or retired shard only in the cluster that has issued it."""
        for issuer in self.run.sites if self.run.has("geo") else ():
            topic = await issuer.call(lambda client: client.admin.topics.describe(TOPIC))
            oldest = MessageId(min(id for one in topic.shards for id in (one.shard, *one.parents)), 0)
            for site in self.run.sites:
                if (accepts := await site.call(partial(_accepts, oldest))) != (site is issuer):
                    self.fail(f"identity: {site.name} {'accepts' if accepts else 'refuses'} {oldest} of {issuer.name}")


async def _accepts(id: MessageId, client: Client) -> bool:
    with suppress(InvalidArgument):
        async with client.reader(TOPIC, start={id.shard: id.offset}):
            return True
    return False
