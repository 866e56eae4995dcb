"""Exclusive producers take a topic over from each other and from a plain producer, while its shards split and merge.

1. Once an exclusive producer has opened, no message of an earlier producer is added to the topic.
2. Every confirmed message is stored.
"""

from typing import Any

from simulation.oracle import Oracle

from magnetar.client import EARLIEST, LATEST, OperationRefused, ProducerFenced, RetriableError
from magnetar.client.client import Client

LED = "public/default/led"
SHARE = 0.25
"""The share of the seeds that have this topic."""
RESHARDS = 6


class Leadership:
    """What the actors know about the topic. A payload consists of its producer's epoch and a number."""

    def __init__(self, oracle: Oracle) -> None:
        self.sent = 0
        self.reshards = 0
        self.confirmed: set[bytes] = set()
        self.seen: dict[int, set[bytes]] = {}
        """The messages that each exclusive producer found in the topic after it had opened, by its epoch."""
        self._oracle = oracle

    async def prepare(self, client: Client) -> None:
        await client.admin.topics.create(LED, shards=2)

    async def read(self, client: Client) -> set[bytes]:
        async with client.reader(LED, start=EARLIEST, stop=LATEST) as reader:
            return {message.payload async for message in reader}

    async def check(self, client: Client) -> None:
        stored = await self.read(client)
        for epoch, seen in self.seen.items():
            if late := sorted(payload for payload in stored - seen if int(payload.split()[0]) < epoch):
                self._oracle.fail(f"exclusive: earlier producers published after an opening: epoch={epoch} {late}")
        if lost := self.confirmed - stored:
            self._oracle.fail(f"lost: confirmed messages of an exclusive topic are nowhere: {sorted(lost)}")


class Leading:
    """Opens a producer, and publishes until it is fenced."""

    errors = (ProducerFenced,)

    def __init__(self, actor: Any, topic: Leadership, access: str) -> None:
        self._actor = actor
        self._topic = topic
        self._access = access

    async def live(self, client: Client) -> None:
        actor, topic = self._actor, self._topic
        if not actor.take():
            return
        async with client.producer(LED, access=self._access) as producer:
            if epoch := producer._router.exclusive_epoch:
                topic.seen[epoch] = await topic.read(client)
            while actor.take():
                topic.sent += 1
                payload = b"%d %d" % (epoch, topic.sent)
                await producer.send(payload, key=str(actor.rng.randrange(100)))
                topic.confirmed.add(payload)
                if actor.rng.random() < 0.5:
                    await actor.pause()


class Resharding:
    """Splits and merges the topic's shards a few times."""

    errors = (OperationRefused, RetriableError)

    def __init__(self, actor: Any, topic: Leadership) -> None:
        self._actor = actor
        self._topic = topic

    async def live(self, client: Client) -> None:
        actor, topic = self._actor, self._topic
        if actor.take() and topic.reshards < RESHARDS and actor.rng.random() < 0.3:
            topic.reshards += 1
            found = (await client.admin.topics.describe(LED, open_only=True)).shards
            shards = [one.shard for one in sorted(found, key=lambda one: one.slots) if one.state == "OPEN"]
            if len(shards) > 2:
                await client.admin.topics.merge(LED, shards[:2])
            else:
                await client.admin.topics.split(LED, shard=actor.rng.choice(shards))
