"""The shared topic is deleted with the unfinished work of all features, and created again before the faults begin.

Nothing of the former topic may appear in the new one, and no position in it may make a consumer skip new messages.
"""

import asyncio
from contextlib import suppress
from functools import partial

from simulation.features.shared import TOPIC, TopicFeature
from simulation.history import Outcome

from magnetar.client import (
    Client,
    OperationRefused,
    TopicNotFound,
)


class Recreation(TopicFeature):
    name = "recreation"
    share = 0.3

    async def prepare(self) -> None:
        primary = self.shared.primary
        await self.shared.exercise_all(primary)
        if self.run.has("geo"):
            await primary.call(lambda client: client.admin.topics.policy(TOPIC, geo="off"))
        for site in reversed(self.run.sites):
            deleting = asyncio.create_task(site.until(partial(site.call, self._delete)))
            if self.rng.random() < 0.5:
                await asyncio.sleep(0.05 * self.rng.random())
                await site.restart_brokers()
            await deleting
        self.history.ended(self.history.sent, Outcome.DELETED)
        await primary.call(self.shared.create)
        for site in self.run.sites:
            await site.until(partial(site.call, self.shared.absence))

    async def _delete(self, client: Client) -> str:
        try:
            with suppress(TopicNotFound):
                await client.admin.topics.delete(TOPIC)
        except OperationRefused as error:  # A cluster learns a moment later that the topic is no longer replicated.
            return str(error)
        return ""
