"""An operator pauses, resumes and limits a subscription while two consumers work on it.

1. `shared.py` checks that no message is lost. The subscription is drained under its last limits.
2. A stream, and a queue with key order, deliver the messages of a key in order. In a queue, later messages may
   overtake a delayed message of a Pulsar producer.
3. A message that was sent after a pause was confirmed is not delivered while that pause lasts. Older messages prove
   nothing during faults, because a consumer that is cut off does not learn of the pause.
4. Without faults, a queue's consumer also gives up its buffer at a pause, and that uses up no attempt.
5. The pause and the limits survive a restart and a switch.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from typing import Any

from simulation.backlogs import counted
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TOPIC, TopicFeature
from simulation.history import Outcome, Sent
from simulation.workload import Actor

from magnetar.client import EARLIEST, Client, Message, OperationRefused, Producer, SubscriptionPause

CONTROLLED = "replicated-controlled"
RATES = (8, 40, 1000)
NOTICED_S = 1.0


class Controls(TopicFeature):
    name = "controls"

    def attach(self) -> None:
        self._kind = self.shared.subscriptions[CONTROLLED] = self.rng.choice(["stream", "queue", "queue"])
        self._is_key_ordered = self.rng.random() < 0.6
        # A consumer can still have a message that was dropped, or that one cluster has lost, in its buffer.
        drops = any(map(self.run.has, ("restore", "rejoin", "failover", "quotas", "compaction", "ttl")))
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
                await subscriptions.limit(TOPIC, CONTROLLED, unset=[rng.choice(["rate", "concurrency"])])
            else:
                concurrency = rng.choice([None, 2, 4, 20]) if self._kind == "queue" else None
                with suppress(OperationRefused):  # The topic has more shards than that.
                    await subscriptions.limit(TOPIC, CONTROLLED, rate=rng.choice(RATES), concurrency=concurrency)
                    self._counts["limits"] += 1
            await asyncio.sleep(2 * rng.random())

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
        await self.shared.acknowledge(site, consumer, messages)
        return messages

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
        if self._keeps_changes and self._left not in (None, (found.paused, found.rate, found.concurrency)):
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
        await self._pause(site, client, None)
        found = await subscriptions.limit(TOPIC, CONTROLLED, rate=self.rng.choice(RATES))
        self._left = found.paused, found.rate, found.concurrency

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
