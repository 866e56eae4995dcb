"""An operator who splits and merges at random, and what is left of its cuts in a cluster."""

import asyncio
import random
import time
from dataclasses import dataclass, field

from cluster.harness import METADATA, Cluster

from magnetar.client import CutDescription, CutPart
from magnetar.client.sync import Client
from magnetar.metadata import listing
from magnetar.metadata.backends.etcd import EtcdMetadata

PARTS_MAX = 3
RETIRED_S = 60.0
LOOK_S = 0.2


@dataclass
class Operator:
    """Splits and merges the topic's shards at random. `shards`: the open ones, by slot; `paused_s`: by each cut."""

    client: Client
    topic: str
    rng: random.Random
    shards: list[CutPart]
    paused_s: list[float] = field(default_factory=list)

    @classmethod
    def of(cls, client: Client, topic: str) -> Operator:
        """With a new seed, which is printed. The topic was not cut yet."""
        seed = random.randrange(1 << 32)
        print(f"\nseed {seed}")
        shards = [CutPart(shard.shard, shard.slots, None) for shard in client.admin.topics.describe(topic).shards]
        return cls(client, topic, random.Random(seed), shards)

    def split(self, parts_max: int = PARTS_MAX) -> None:
        """In equal parts, or at any slot."""
        rng, topics = self.rng, self.client.admin.topics
        shard = rng.choice([shard for shard in self.shards if shard.slots[1] - shard.slots[0] >= parts_max])
        if rng.random() < 0.5:
            self._cut(topics.split(self.topic, shard.shard, parts=rng.randint(2, parts_max)))
        else:
            self._cut(topics.split(self.topic, shard.shard, at=[rng.randint(shard.slots[0] + 1, shard.slots[1])]))

    def merge(self) -> None:
        first = self.rng.randrange(len(self.shards) - 1)
        some = self.shards[first : first + self.rng.randint(2, 4)]
        self._cut(self.client.admin.topics.merge(self.topic, [shard.shard for shard in some]))

    def _cut(self, cut: CutDescription) -> None:
        sealed = {parent.shard for parent in cut.parents}
        left = [shard for shard in self.shards if shard.shard not in sealed]
        self.shards = sorted([*left, *cut.children], key=lambda shard: shard.slots)
        self.paused_s.append(cut.paused_s)

    def owners(self) -> list[str | None]:
        """Of the open shards, by slot."""
        found = self.client.admin.topics.describe(self.topic).shards
        return [shard.owner for shard in sorted(found, key=lambda shard: shard.slots) if shard.state == "OPEN"]


async def records_bytes(cluster: Cluster) -> int:
    """The size of all records, once the sealed shards are gone."""
    deadline = time.monotonic() + RETIRED_S
    while any(cluster.metric(broker, "magnetar_broker_sealed_shards") for broker in cluster.brokers):
        assert time.monotonic() < deadline, "sealed shards are kept that all subscriptions have finished"
        await asyncio.sleep(LOOK_S)
    async with await EtcdMetadata.open(f"etcd://{cluster.address(METADATA)}") as store:
        return sum([len(item.key) + len(item.value) async for item in listing.items(store, "")])
