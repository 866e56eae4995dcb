"""The shared topic has a backlog quota, which makes producers wait or drops the oldest messages."""

import asyncio
from typing import Any

from simulation.engine import Site
from simulation.features.shared import QUEUE, TRIM_S, TopicFeature
from simulation.features.transactions import Transactions
from simulation.history import Sent

from magnetar.client import (
    Client,
    Producer,
    QuotaExceeded,
)

QUOTA_BYTES = 20_000
HEADER_BYTES = 300
"""More than what a stored message takes besides its value."""
LARGE_BYTES = 7_000


class Quotas(TopicFeature):
    name = "quotas"
    errors = (QuotaExceeded,)

    def attach(self) -> None:
        self._drops = self.run.has_part("drop-oldest", self.rng.random() < 0.6)

    @property
    def facts(self) -> str:
        return self.policy()["quota_action"]

    def policy(self) -> dict[str, Any]:
        return {"quota_bytes": QUOTA_BYTES, "quota_action": "drop-oldest" if self._drops else "wait"}

    def heal(self) -> None:
        """Kills the applications if producers may be waiting, because the consumers have stopped."""
        for site in () if self._drops else self.run.sites:
            for actor in site.workload.actors:
                site.world.kill_client(actor.name)

    async def obstacle(self) -> str:
        if not self._drops:
            await self.shared.drain_all()  # The link and the scheduler wait for the quota, too.
        return ""

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Sends more than the quota past a job that waits in the queue. The job must not be dropped."""
        if not self._drops:
            return
        shared, opened_s = self.shared, self.run.now()
        async with shared.consumer(client, QUEUE) as queue:
            while messages := await shared.receive(site, queue, opened_s):
                await shared.acknowledge(site, queue, messages)
            job = await shared.send(site, producer, key="job")
            for _ in range(QUOTA_BYTES // LARGE_BYTES + 2):
                await shared.send(site, producer, LARGE_BYTES, job.key)
                messages = await shared.receive(site, queue, opened_s)
                await shared.acknowledge(site, queue, [one for one in messages if one.payload != job.value])
        for transactions in self.run.all(Transactions):
            stored, messages = await transactions.begin(site, client, producer, [QUOTA_BYTES] * 3, key=job.key)
            await transactions.end(stored, messages, commits=False)
        await asyncio.sleep(2 * TRIM_S)

    def explains_loss(self, subscription: str, sent: Sent) -> bool:
        """Returns whether the message and the newer unacknowledged ones can have exceeded the quota at some time."""
        if not self._drops or subscription not in self.shared.subscriptions:
            return False
        history = self.history
        newer = [
            (one.earliest_s, history.acknowledged_s(subscription, one), len(one.value or b"") + HEADER_BYTES)
            for one in history.sent
            if not one.is_void and not history.precedes(one, sent)
        ]
        backlogs = (sum(size for from_s, to_s, size in newer if from_s <= at_s <= to_s) for at_s, _, _ in newer)
        return max(backlogs) > QUOTA_BYTES
