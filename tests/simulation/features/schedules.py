"""Applications schedule messages for the shared topic, and cancel some of them by the id that they have stored."""

import asyncio
from contextlib import suppress
from datetime import timedelta

from simulation.backlogs import counted
from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TOPIC, TopicFeature
from simulation.history import Outcome, Sent
from simulation.workload import Actor

from magnetar.client import (
    Client,
    OperationRefused,
    Producer,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.shard.scheduling import finished_messages

LATER = f"{TOPIC}.later"
AHEAD_S = 10.0
"""An exercise leaves messages that are due after this time, which is usually after the next exercise."""
FAILOVER_AHEAD_S = 24.0
"""This outlasts a failover and the return of the former primary."""


class Schedules(TopicFeature):
    name = "schedules"

    def attach(self) -> None:
        self._stored: list[tuple[Sent, str]] = []
        finished_messages.SPARSE, finished_messages.SPARSE_BYTES_MIN = 1, 0  # Ids have to survive rewrites.

    @property
    def facts(self) -> str:
        return f"cancelled={sum(sent.outcome is Outcome.CANCELLED for sent in self.history.sent)}"

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, self._remind)]

    async def _remind(self, site: Site, actor: Actor, client: Client) -> None:
        async with client.producer(TOPIC) as producer:
            while actor.take():
                stored = await self._schedule(site, producer, actor.rng.choice([0.3, 1.0, 4.0]))
                await actor.pause()
                if actor.rng.random() < 0.4:
                    await self._cancel(producer, *stored)

    async def _schedule(self, site: Site, producer: Producer, delay_s: float) -> tuple[Sent, str]:
        sent = self.history.new(site.name, self.shared.key(), 10, delay_s)
        message_id = await producer.send(sent.value, deliver_after=timedelta(seconds=delay_s), **sent.options)
        self.history.ended([sent], Outcome.CONFIRMED)
        return sent, "" if message_id.offset is None else str(message_id)

    async def _cancel(self, producer: Producer, sent: Sent, message_id: str) -> None:
        """Under faults, False may be the response to a repeated call, whose first attempt cancelled the message."""
        if not message_id or sent.is_void:
            return
        if not self.shared.is_calm:
            sent.outcome = Outcome.UNKNOWN
        if await producer.cancel(message_id):
            self.history.ended([sent], Outcome.CANCELLED)
        elif self.shared.is_calm and self.run.now() < sent.earliest_s:
            self.fail(f"identity: the id {message_id} does not cancel {sent}")

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Schedules four messages, cancels one of them, and cancels one of the previous exercise."""
        ahead_s = FAILOVER_AHEAD_S if self.run.has("failover") else AHEAD_S
        earlier, self._stored = self._stored, [await self._schedule(site, producer, ahead_s)]
        for delay_s in (0.3, ahead_s):
            await self._schedule(site, producer, delay_s)
        await self._cancel(producer, *await self._schedule(site, producer, ahead_s))
        for sent, message_id in earlier:
            with suppress(
                OperationRefused if sent.site != site.name and self.run.has("failover") else ()
            ):  # It is unsent.
                await self._cancel(producer, sent, message_id)

    async def obstacle(self) -> str:
        async def waiting(client: Client) -> int:
            with suppress(TopicNotFound, SubscriptionNotFound):
                return (await counted(client, LATER, "schedule")).backlog_messages
            return 0

        await asyncio.sleep(max(sent.earliest_s for sent in self.history.sent) - self.run.now())
        count = await self.shared.primary.call(waiting)
        return f"{count} scheduled messages are overdue" if count else ""
