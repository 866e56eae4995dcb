"""An operator adds partitions to a topic while native producers publish messages with keys to it.

1. A partition keeps its number, and the number of partitions never decreases.
2. Kafka clients see only numbers of partitions that the operator has requested.
3. A key's confirmed messages are stored once, and each shard has them in the order in which they were sent.
4. In a topic from before level 13, every key stays in one shard. In a later topic, a message is in the partition that
   Kafka's hash chooses among a number of partitions that was requested before the message was confirmed.
"""

import random
from collections import defaultdict
from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock, patch

from simulation.oracle import Oracle

from magnetar.catalog import topics
from magnetar.client import EARLIEST, LATEST, Message
from magnetar.client.client import Client
from magnetar.wire.slots import murmur2

GROWING = "public/default/growing"
SHARE = 0.25
"""The share of the seeds that have this topic."""
KEYS = 16
ADDITIONS = 3
LARGE_SHARE = 0.1
"""The share of the seeds with this topic in which an addition needs several transactions."""


class Partitioned:
    """What the actors know about the topic."""

    def __init__(self, rng: random.Random, oracle: Oracle, *, is_older: bool) -> None:
        self._is_older = is_older
        """Whether the topic is created as before level 13."""
        self.totals = [rng.choice([1, 2, 3, 4])]
        """The numbers of partitions that were requested."""
        self.is_large = rng.random() < LARGE_SHARE
        self.sent = 0
        self.confirmed: dict[bytes, list[int]] = {}
        """For each confirmed payload, the numbers of partitions that had been requested by then."""
        self._numbered: tuple[int, ...] = ()
        self._oracle = oracle

    async def prepare(self, client: Client) -> None:
        below_level = patch.object(topics, "feature_blocker", AsyncMock(return_value="the level is 12"))
        with below_level if self._is_older else nullcontext():
            created = await client.admin.topics.create(GROWING, partitions=self.totals[0])
        self._numbered = created.partitions

    async def check_numbers(self, client: Client) -> int:
        """Checks rules 1 and 2, and returns the number of partitions. A broker may describe an earlier state."""
        found = (await client.admin.topics.describe(GROWING, open_only=True)).partitions
        if found[: len(self._numbered)] != self._numbered[: len(found)]:
            self._oracle.fail(f"partitions: their numbers changed: before={self._numbered} after={found}")
        if len(found) not in self.totals:
            self._oracle.fail(f"partitions: nobody requested {len(found)} of them: requested={self.totals}")
        self._numbered = max(self._numbered, found, key=len)
        return len(found)

    async def check(self, client: Client) -> None:
        await client.admin.topics.add_partitions(GROWING, total=self.totals[-1])
        await self.check_numbers(client)
        by_key: dict[Any, list[Message]] = defaultdict(list)
        async with client.reader(GROWING, start=EARLIEST, stop=LATEST) as reader:
            async for message in reader:
                by_key[message.key].append(message)
        for key, messages in by_key.items():
            self._check_placement(key, messages)
            confirmed = [(one.id.shard, int(one.payload)) for one in messages if one.payload in self.confirmed]
            by_shard = sorted(confirmed, key=lambda one: one[0])
            if by_shard != sorted(confirmed) or len({number for _, number in confirmed}) < len(confirmed):
                self._oracle.fail(f"key order: messages are stored out of order or twice: key={key} sent={by_shard}")
        if lost := self.confirmed.keys() - {message.payload for messages in by_key.values() for message in messages}:
            self._oracle.fail(f"lost: confirmed messages of a partitioned topic are nowhere: {sorted(lost)}")

    def _check_placement(self, key: str, messages: list[Message]) -> None:
        if self._is_older:
            if len(shards := {message.id.shard for message in messages}) > 1:
                self._oracle.fail(f"key order: a key is in several partitions: key={key} shards={sorted(shards)}")
            return
        hashed = murmur2(key.encode()) & 0x7FFFFFFF
        for message in messages:
            totals = self.confirmed.get(message.payload, self.totals)
            if self._numbered.index(message.id.shard) not in {hashed % total for total in totals}:
                self._oracle.fail(f"key order: a key is in the wrong partition: key={key} id={message.id} of={totals}")


class Publishing:
    """Publishes numbered messages, and sometimes replaces its producer with one that starts from the new layout."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, topic: Partitioned, name: str | None) -> None:
        self._actor = actor
        self._topic = topic
        self._name = name

    async def live(self, client: Client) -> None:
        actor, topic = self._actor, self._topic
        async with client.producer(GROWING, name=self._name) as producer:
            while actor.take():
                for _ in range(KEYS // 4):
                    topic.sent += 1
                    payload = b"%d" % topic.sent
                    await producer.send(payload, key=f"{actor.name}-{actor.rng.randrange(KEYS)}")
                    topic.confirmed[payload] = list(topic.totals)
                if actor.rng.random() < 0.1:
                    return
                await actor.pause()


class Adding:
    """Adds partitions a few times."""

    errors: tuple[type[Exception], ...] = ()

    def __init__(self, actor: Any, topic: Partitioned) -> None:
        self._actor = actor
        self._topic = topic

    async def live(self, client: Client) -> None:
        actor, topic = self._actor, self._topic
        while actor.take():
            await actor.pause()
            if len(topic.totals) <= ADDITIONS and actor.rng.random() < 0.3:
                is_large = topic.is_large and len(topic.totals) == ADDITIONS
                topic.totals.append(topic.totals[-1] + (70 if is_large else actor.rng.randint(1, 3)))
                await client.admin.topics.add_partitions(GROWING, total=topic.totals[-1])
            await topic.check_numbers(client)
