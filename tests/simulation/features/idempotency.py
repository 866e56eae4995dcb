"""Applications send each other's messages again with the same idempotency key, and must all get the same id.

`history.py` finds a message that is stored twice, or that is confirmed and missing.
"""

import asyncio
from typing import Any

from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import DAY_S, TOPIC, TopicFeature
from simulation.history import NUMBER, Outcome, Sent
from simulation.workload import Actor

from magnetar.client import LATEST, Client, InvalidArgument, MessageId, Producer
from magnetar.shard.producers import idempotency

RECENT = 4
"""Most repeats are of one of this many messages, which may still be in flight."""


class Idempotency(TopicFeature):
    name = "idempotency"

    def attach(self) -> None:
        self._sent: list[Sent] = []
        self._ids: dict[int, MessageId] = {}
        self._repeats = self._undeleted = 0
        idempotency.CHUNK_KEYS = 3

    @property
    def facts(self) -> str:
        return f"repeats={self._repeats}"

    def policy(self) -> dict[str, Any]:
        return {"idempotency_window": 365 * DAY_S}

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, self._request) for _ in range(2)]

    async def _request(self, site: Site, actor: Actor, client: Client) -> None:
        rng = actor.rng
        async with client.producer(TOPIC) as producer:
            while actor.take():
                earlier = self._repeatable(site)
                chosen = [self._new(site, rng.choice([0, 0, 0.3])), *earlier[-rng.randrange(1, RECENT) :]]
                chosen += rng.sample(earlier, min(1, len(earlier)))
                rng.shuffle(chosen)
                await asyncio.gather(*(self._send(producer, sent) for sent in chosen))
                await actor.pause()

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        new = [self._new(site, delay_s) for delay_s in (0, 0, 0.3)]
        await asyncio.gather(*(self._send(producer, sent) for sent in (*new, *self._repeatable(site))))

    def on_undeleted(self) -> None:
        """A repeat still returns its first id, whereas consumers see the id in the new topic."""
        self._undeleted = len(self.history.sent)

    async def check(self) -> None:
        """Each cluster has the messages with their idempotency keys, also after they were due or compacted."""

        async def read(client: Client) -> dict[int, str | None]:
            keys = {}
            try:
                async with client.reader(TOPIC, stop=LATEST) as reader:
                    async for message in reader:
                        keys[int(message.properties[NUMBER])] = message.idempotency_key
            except InvalidArgument as error:
                # Without retention, the acknowledged messages can be deleted while they are read.
                if self.shared.retains or "messages were trimmed" not in str(error):
                    raise
            return keys

        expected = {sent.number: f"request-{sent.number}" for sent in self._sent}
        for site in self.run.sites:
            for number, found in (await site.call(read)).items():
                if found != expected.get(number):
                    self.fail(f"idempotency: message {number} has the idempotency key {found} {site.name}")

    def _new(self, site: Site, delay_s: float) -> Sent:
        self._sent.append(
            self.history.new(site.name, self.shared.key(), 10, delay_s if self.run.has("schedules") else 0)
        )
        return self._sent[-1]

    def _repeatable(self, site: Site) -> list[Sent]:
        """Returns the messages that the cluster must remember. A cluster that replaces its data forgets them."""
        since_s = self.history.repeats_until_s
        return [one for one in self._sent if one.site == site.name and not one.is_void and one.earliest_s > since_s]

    async def _send(self, producer: Producer, sent: Sent) -> None:
        delay = {"deliver_after": sent.earliest_s - self.run.now()} if sent.is_scheduled else {}
        id = await producer.send(sent.value, idempotency_key=f"request-{sent.number}", **sent.options, **delay)
        self.history.ended([sent], Outcome.CONFIRMED)
        self._repeats += sent.number in self._ids
        if id.offset is not None:
            if sent.number >= self._undeleted:
                self.history.identified(sent, str(id))
            if (first := self._ids.setdefault(sent.number, id)) != id:
                self.fail(f"idempotency: {sent} was confirmed as {first} and as {id}")
