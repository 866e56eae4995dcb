"""A subscription has a filter. It gets every matching message and every tombstone, and no other message."""

from functools import partial

from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TopicFeature
from simulation.history import NUMBER, Sent

from magnetar.client import Client, Producer

FILTERED = "replicated-filtered"
NUMBERS = range(0, 3_000, 3)


def passes(sent: Sent) -> bool:
    return sent.number in NUMBERS or sent.value is None


class Filters(TopicFeature):
    name = "filters"
    share = 0.3

    def attach(self) -> None:
        self.shared.subscriptions[FILTERED] = self.rng.choice(["stream", "queue"])
        self.shared.filters[FILTERED] = {NUMBER: [str(number) for number in NUMBERS]}

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, partial(self.shared.consume_some, FILTERED))]

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Leaves a matching message between others that the broker skips."""
        for _ in range(4):
            await self.shared.send(site, producer)

    async def drain(self) -> None:
        site = self.shared.primary
        await site.call(partial(self.shared.consume_all, site, FILTERED))

    def on_delivery(self, subscription: str, sent: Sent, opened_s: float) -> None:
        if subscription == FILTERED and not passes(sent):
            self.fail(f"filter: {FILTERED} got {sent}")

    def explains_loss(self, subscription: str, sent: Sent) -> bool:
        return subscription == FILTERED and not passes(sent)
