"""An operator pauses, resumes and limits a subscription while two consumers work on it.

1. `shared.py` checks that no message is lost. The subscription is drained under its last limits.
2. A stream, and a queue with key order, deliver the messages of a key in order. In a queue, later messages may
   overtake a delayed message of a Pulsar producer.
3. A message that was sent after a pause was confirmed is not delivered while that pause lasts. Older messages prove
   nothing during faults, because a consumer that is cut off does not learn of the pause.
4. Without faults, a queue's consumer also gives up its buffer at a pause, and that uses up no attempt.
5. The pause and the limits survive a restart and a switch.
6. Without faults, the consumers of a queue together hold no more messages of a key than its limit per key.
7. Without faults, no key of a fair queue starves: its message starts early in the backlog of a busy key.
"""

import asyncio
import random
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

from simulation.backlogs import counted
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TOPIC, TopicFeature
from simulation.history import Outcome, Sent
from simulation.workload import Actor

from magnetar.client import (
    EARLIEST,
    Client,
    Message,
    OperationRefused,
    Producer,
    SubscriptionControls,
    SubscriptionPause,
)

CONTROLLED = "replicated-controlled"
RATES = (8, 40, 1000)
LIMITS = ("rate", "concurrency", "fair", "per_key")
PER_KEY = (1, 2, 4)
NOTICED_S = 1.0
BUSY, QUIET = "busy", ("quiet-a", "quiet-b", "quiet-c")
BUSY_MESSAGES = 20
OVERTAKING_MAX = 8
"""How many messages of the busy key may start before a quiet key's. Each shard has its own rounds."""


class Controls(TopicFeature):
    name = "controls"

    def attach(self) -> None:
        self._kind = self.shared.subscriptions[CONTROLLED] = self.rng.choice(["stream", "queue", "queue"])
        self._is_key_ordered = self.rng.random() < 0.6
        # A consumer can still have a message that was dropped, or that one cluster has lost, in its buffer.
        drops = any(map(self.run.has, ("restore", "rejoin", "failover", "quotas", "compaction", "ttl")))
        self._keeps_buffered = not drops
        self._keeps_order = (self._kind == "stream" or self._is_key_ordered) and not drops
        self._keeps_changes = not any(map(self.run.has, ("restore", "rejoin", "failover", "recreation")))
        self._delivered: dict[str, list[Sent]] = defaultdict(list)
        self._confirmed: tuple[Site, float, SubscriptionPause | None] | None = None
        self._left: object = None
        self._counts = Counter[str]()

    @property
    def facts(self) -> str:
        return f"{self._kind} {dict(self._counts)}"

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, life) for life in (self._operate, self._consume, self._consume)]

    async def _operate(self, site: Site, actor: Actor, client: Client) -> None:
        rng, subscriptions = actor.rng, client.admin.subscriptions
        while actor.take():
            if (roll := rng.random()) < 0.35:
                await self._pause(site, client, rng.choice([None, 0.3, 3.0]))
            elif roll < 0.7:
                await subscriptions.resume(TOPIC, CONTROLLED)
            elif roll < 0.8:
                unset = rng.choice([["rate"], ["concurrency"], ["per_key"], ["fair", "per_key"]])
                await subscriptions.limit(TOPIC, CONTROLLED, unset=unset)
            else:
                with suppress(OperationRefused):  # The topic has more shards than the concurrency.
                    found = await subscriptions.limit(TOPIC, CONTROLLED, **self._draw_limits(rng))
                    self._counts.update(name for name in LIMITS if getattr(found, name))
            await asyncio.sleep(2 * rng.random())

    def _draw_limits(self, rng: random.Random) -> dict[str, Any]:
        if self._kind == "stream":
            return {"rate": rng.choice(RATES)}
        choices = RATES, (None, 2, 4, 20), (None, True), (None, None, *PER_KEY)
        return {name: rng.choice(values) for name, values in zip(LIMITS, choices, strict=True)}

    async def _pause(self, site: Site, client: Client, duration_s: float | None) -> None:
        found = await client.admin.subscriptions.pause(TOPIC, CONTROLLED, duration=duration_s)
        self._confirmed = site, self.run.now(), found.paused
        self._counts["pauses"] += 1
        self.run.note(CONTROLLED, site.name, "is paused for", duration_s)

    def _consumer(self, client: Client) -> Any:
        if self._kind == "stream":
            return client.stream_consumer(TOPIC, subscription=CONTROLLED, start=EARLIEST)
        return client.queue_consumer(TOPIC, subscription=CONTROLLED, start=EARLIEST, key_ordered=self._is_key_ordered)

    async def _consume(self, site: Site, actor: Actor, client: Client) -> None:
        opened_s, rng = self.run.now(), actor.rng
        async with self._consumer(client) as consumer:
            while actor.take() and rng.random() > 0.05:
                await self._work(site, client, consumer, opened_s, rng.choice([1, 5, 30]))
                await actor.pause()

    async def _work(
        self, site: Site, client: Client, consumer: Any, opened_s: float, count: int = 100
    ) -> list[Message]:
        messages = await self.shared.receive(site, consumer, opened_s, count)
        if self._confirmed is not None and self._confirmed[0] is site:
            _, since_s, pause = self._confirmed
            later = [sent for one in messages if (sent := self.shared.seen(site, one)).earliest_s >= since_s]
            # The record decides, because a resume whose caller has given up can still arrive.
            if later and (await client.admin.subscriptions.limit(TOPIC, CONTROLLED)).paused == pause:
                self.fail(f"pause: {later[0]} was delivered, although the pause was confirmed at {since_s:.3f}")
        if self.shared.is_calm:
            await self._check_per_key(client, messages)
        await self.shared.acknowledge(site, consumer, messages)
        return messages

    async def _check_per_key(self, client: Client, held: list[Message]) -> None:
        """Checks messages that consumers hold at the same time. After a fault, the broker may not know of them all."""
        counts = Counter({one.id: one.key for one in held}.values())
        if self._kind == "queue" and self._keeps_buffered and max(counts.values(), default=0) > min(PER_KEY):
            [(key, count)] = counts.most_common(1)
            limit = (await client.admin.subscriptions.limit(TOPIC, CONTROLLED)).per_key
            if limit and count > limit:
                self.fail(f"per key: consumers hold {count} messages of {key}, although the limit is {limit}")

    def on_delivery(self, subscription: str, sent: Sent, opened_s: float) -> None:
        if subscription == CONTROLLED and self._keeps_order and sent not in (earlier := self._delivered[sent.key]):
            may_be_overtaken = self._kind == "queue" and sent.due_ms is not None
            for other in () if may_be_overtaken else earlier:
                if other.outcome is not Outcome.DELETED and self.history.precedes(sent, other):
                    self.fail(f"key order: {CONTROLLED} got {other} before {sent}")
            earlier.append(sent)

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Pauses while the consumer has buffered messages, and leaves the subscription paused."""
        subscriptions, opened_s = client.admin.subscriptions, self.run.now()
        found = await subscriptions.limit(TOPIC, CONTROLLED)
        if self._keeps_changes and self._left not in (None, _stored(found)):
            self.fail(f"pause: {site.name} has {found} instead of {self._left}")
        await subscriptions.resume(TOPIC, CONTROLLED)
        async with self._consumer(client) as consumer:

            async def work_off() -> list[Message]:
                messages: list[Message] = []
                while more := await self._work(site, client, consumer, opened_s):
                    messages += more
                return messages

            await work_off()
            new = await asyncio.gather(*(self.shared.send(site, producer) for _ in range(2)))
            await asyncio.sleep(NOTICED_S / 10)
            await self._pause(site, client, None)
            new.append(await self.shared.send(site, producer))
            await asyncio.sleep(NOTICED_S)
            if await work_off() and self._kind == "queue":
                self.fail("pause: a queue's consumer has kept its buffer")
            await subscriptions.resume(TOPIC, CONTROLLED)
            for message in await work_off():
                if message.redelivery_count and self.shared.seen(site, message) in new:
                    self.fail(f"attempts: a pause has used up an attempt of {self.shared.seen(site, message)}")
        if self._kind == "queue":
            await self._share_with_busy_key(site, client, producer)
            await self._fill_key(site, client, producer)
        await self._pause(site, client, None)
        found = await subscriptions.limit(TOPIC, CONTROLLED, rate=self.rng.choice(RATES))
        self._left = _stored(found)

    async def _share_with_busy_key(self, site: Site, client: Client, producer: Producer) -> None:
        """Handles one message at a time of a backlog that ends with the messages of the quiet keys."""
        subscriptions, opened_s = client.admin.subscriptions, self.run.now()
        await subscriptions.limit(TOPIC, CONTROLLED, fair=True, unset=["per_key"])
        await self._pause(site, client, None)
        await asyncio.gather(*(self.shared.send(site, producer, key=BUSY) for _ in range(BUSY_MESSAGES)))
        await asyncio.gather(*(self.shared.send(site, producer, key=key) for key in QUIET))
        async with self._consumer(client) as consumer:
            await asyncio.sleep(NOTICED_S)  # The broker scans the backlog.
            await subscriptions.resume(TOPIC, CONTROLLED)
            started = Counter[object]()
            while messages := await self._work(site, client, consumer, opened_s, 1):
                started[key := messages[0].key] += 1
                if key in QUIET and started[BUSY] > OVERTAKING_MAX:
                    self.fail(f"starvation: {key} waited for {started[BUSY]} messages of another key in a fair queue")
        self._counts["rounds"] += started[BUSY] > OVERTAKING_MAX

    async def _fill_key(self, site: Site, client: Client, producer: Producer) -> None:
        """Lets two consumers hold as many messages of one key as they get."""
        opened_s = self.run.now()
        await client.admin.subscriptions.limit(TOPIC, CONTROLLED, per_key=(limit := self.rng.choice(PER_KEY)))
        async with AsyncExitStack() as stack:
            consumers = [await stack.enter_async_context(self._consumer(client)) for _ in range(2)]
            await asyncio.gather(*(self.shared.send(site, producer, key=BUSY) for _ in range(limit + 2)))

            async def hold(consumer: Any) -> list[Message]:
                held: list[Message] = []
                while more := await self.shared.receive(site, consumer, opened_s, 1):
                    held += more
                return held

            held = await asyncio.gather(*map(hold, consumers))
            await self._check_per_key(client, [message for messages in held for message in messages])
            for consumer, messages in zip(consumers, held, strict=True):
                await self.shared.acknowledge(site, consumer, messages)

    async def drain(self) -> None:
        self._left = None
        await self.shared.primary.call(partial(self._consume_all, self.shared.primary))

    async def _consume_all(self, site: Site, client: Client) -> None:
        opened_s = self.run.now()
        async with self._consumer(client) as consumer:
            while True:
                if not await self._work(site, client, consumer, opened_s):
                    found = await counted(client, TOPIC, CONTROLLED)
                    if not found.backlog_messages:
                        return
                    if found.paused is not None and found.paused.until is None:
                        await client.admin.subscriptions.resume(TOPIC, CONTROLLED)


def _stored(found: SubscriptionControls) -> object:
    return found.paused, *(getattr(found, name) for name in LIMITS)
