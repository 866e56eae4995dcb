"""A subscription of the first cluster seeks backwards. It is local, because a replicated one cannot seek."""

from functools import partial

from simulation.engine import Site
from simulation.feature import Life
from simulation.features.shared import TOPIC, TopicFeature
from simulation.workload import Actor

from magnetar.client import (
    EARLIEST,
    Client,
    Producer,
)

REWOUND = "rewound"


class Seeks(TopicFeature):
    name = "seeks"
    needs_retention = True

    def attach(self) -> None:
        self.shared.subscriptions[REWOUND] = self.rng.choice(["stream", "queue"])
        self.shared.rewound.add(REWOUND)

    def actors(self, site: Site) -> list[Life]:
        return [self.shared.application(site, self._seek, anywhere=True)] if site is self.run.site else []

    async def _seek(self, site: Site, actor: Actor, client: Client) -> None:
        async with self.shared.consumer(client, REWOUND) as consumer:
            while actor.take():
                await self.shared.acknowledge(site, consumer, await self.shared.receive(site, consumer, 0.0))
                if actor.rng.random() < 0.2:
                    await consumer.seek(EARLIEST)
                await actor.pause()

    async def drain(self) -> None:
        await self.run.site.call(partial(self.shared.consume_all, self.run.site, REWOUND))

    async def exercise(self, site: Site, client: Client, producer: Producer) -> None:
        """Seeks to the beginning, after which the subscription must deliver every message again."""
        await self.drain()
        await self.run.site.call(lambda client: client.admin.subscriptions.seek(TOPIC, REWOUND, EARLIEST))
        self.history.handled[REWOUND].clear()
        await self.drain()
