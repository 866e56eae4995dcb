"""Applications publish to the shared topic and acknowledge its queue in transactions, and abort some of them."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta

from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import QUEUE, SIZES, TOPIC, TopicFeature
from simulation.history import Outcome, Sent
from simulation.workload import Actor

from magnetar.client import (
    Client,
    Message,
    Producer,
    Transaction,
    TransactionAborted,
    TransactionUnknown,
)
from testing.open_transaction import OpenTransaction

TIMEOUT_S = 4.0


class Transactions(TopicFeature):
    name = "transactions"
    errors = (TransactionAborted, TransactionUnknown)

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, self._transact)]

    async def _transact(self, site: Site, actor: Actor, client: Client) -> None:
        opened_s, rng = self.run.now(), actor.rng
        async with client.producer(TOPIC, compression="none") as producer, self.shared.consumer(client, QUEUE) as queue:
            while actor.take():
                inputs = await self.shared.receive(site, queue, opened_s, 5)
                stored, messages = await self.begin(site, client, producer, rng.choices(SIZES, k=3), inputs)
                await asyncio.sleep(rng.choice([0, 1.5]) * rng.random())
                if rng.random() < 0.05:
                    await actor.die()
                if commits := rng.random() < 0.7:
                    self.history.handled[QUEUE].update(self.shared.seen(site, one).number for one in inputs)
                await self.end(stored, messages, commits=commits)
                await actor.pause()

    async def begin(
        self,
        site: Site,
        client: Client,
        producer: Producer,
        sizes: Sequence[int],
        inputs: Sequence[Message] = (),
        key: str = "",
    ) -> tuple[OpenTransaction, list[Sent]]:
        """Stores messages of these sizes in a transaction. If the run has schedules, the last one is scheduled."""

        def collect(transaction: Transaction) -> None:
            for message in inputs:
                transaction.ack(message)
            for sent in messages:
                due = {"deliver_after": timedelta(seconds=1)} if sent.is_scheduled else {}
                transaction.send(producer, sent.value, **sent.options, **due)

        messages = [self.history.new(site.name, key or self.shared.key(), size) for size in sizes[:-1]]
        messages.append(
            self.history.new(site.name, key or self.shared.key(), sizes[-1], float(self.run.has("schedules")))
        )
        for sent in messages:
            sent.transaction, sent.outcome = messages, Outcome.UNCOMMITTED
        return await OpenTransaction.begin(client, collect, TIMEOUT_S), messages

    async def end(self, stored: OpenTransaction, messages: list[Sent], *, commits: bool) -> None:
        if not commits:
            self.history.ended(messages, Outcome.ABORTED)
            await stored.abort()
            return
        self.history.ended(messages, Outcome.UNKNOWN)
        try:
            await stored.commit()
        except TransactionAborted:
            self.history.ended(messages, Outcome.ABORTED)
            raise
        self.history.ended(messages, Outcome.CONFIRMED)

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        for commits in (True, False):
            await self.end(*await self.begin(site, client, producer, [10] * 3), commits=commits)

    async def obstacle(self) -> str:
        for site in self.run.sites:
            if left := await site.call(lambda client: client.admin.transactions.list()):
                return f"transactions have not ended: {left}"
        return ""
