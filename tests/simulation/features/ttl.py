"""The shared topic has a TTL. Subscriptions lose no younger message, and a new consumer gets no older one."""

import asyncio
import math
from typing import Any

from simulation.engine import Site
from simulation.features.shared import QUEUE, STREAM, TRIM_S, TopicFeature
from simulation.history import Sent

from magnetar.client import (
    Client,
    Producer,
)

TTL_S = 8.0
LATE_S = 2 * TRIM_S
"""How long a broker may take to notice that a message has expired."""


class Ttl(TopicFeature):
    name = "ttl"
    share = 0.3

    def attach(self) -> None:
        self._calm_since_s = math.inf

    def policy(self) -> dict[str, Any]:
        return {"ttl": TTL_S}

    async def stop(self) -> None:
        self._calm_since_s = self.run.now()

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Lets the backlog age, so that a part of it expires before the next exercise or the one after it."""
        await self.shared.send(site, producer)
        await asyncio.sleep(TTL_S / 2)

    def on_delivery(self, subscription: str, sent: Sent, opened_s: float) -> None:
        """Checks the age of a message sent after the faults. A failover stores old messages behind new ones."""
        if self.run.has("tiers"):  # A new owner does not wait for the object store to learn the age of a message.
            return
        is_in_order = sent.earliest_s > max(self._calm_since_s, self.history.apart_until_s)
        if is_in_order and subscription in (QUEUE, STREAM) and sent.latest_s + TTL_S + LATE_S < opened_s:
            self.fail(f"expired: a consumer of {subscription} that was opened at {opened_s:.3f} got {sent}")

    def explains_loss(self, subscription: str, sent: Sent) -> bool:
        return subscription in self.shared.subscriptions and sent.earliest_s + TTL_S <= self.run.now()
