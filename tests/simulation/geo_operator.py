"""An operator who changes the primary while the link between the clusters has faults."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from simulation.geo_history import SITES
from simulation.geo_link import LinkFaults, every_call
from simulation.geo_sites import NAMESPACE, Sites

from magnetar.v1 import geo_admin_pb2

Commands = Callable[[], Coroutine[Any, Any, None]]


class Operator:
    def __init__(self, sites: Sites, topics: Sequence[str], rng: random.Random) -> None:
        self.sites = sites
        self.rng = rng
        self._topics = topics

    def start(self, commands: Commands, duration_s: float) -> asyncio.Task[None]:
        """Starts the faults of the link, and `commands`, which is one of this class's coroutines."""
        faults = LinkFaults(self.sites.link, self._topics, self.rng.getrandbits(40))
        self.link_faults = asyncio.create_task(faults.run())
        self.ends_s = self.sites.now() + duration_s
        return asyncio.create_task(commands())

    def heal(self) -> None:
        self.link_faults.cancel()
        self.ends_s = self.sites.now()

    async def watch(self) -> None:
        """Leaves the roles as they are."""

    async def _waited(self, mean_s: float) -> bool:
        """Waits for the next command, and returns whether there is still time for it."""
        await asyncio.sleep(min(self.rng.expovariate(1 / mean_s), max(0.0, self.ends_s - self.sites.now())))
        return self.sites.now() < self.ends_s

    async def switch(self) -> None:
        """Switches again and again. Some timeouts are so short that they expire during a switch."""
        while await self._waited(2.0):
            if self.rng.random() < 0.15:
                await self._pause(self.rng.choice(SITES))
            await self.sites.try_switch(self.rng.choice([0.5, 2.0, 10.0]) * (0.5 + self.rng.random()))

    async def _pause(self, site: str) -> None:
        request = geo_admin_pb2.ConfigureGeoRequest(namespace=NAMESPACE, is_paused=True)
        await self.sites.command(site, "ConfigureGeo", request)
        await asyncio.sleep(2 * self.rng.random())
        request.is_paused = False
        await self.sites.command(site, "ConfigureGeo", request)

    async def fail_over(self) -> None:
        """Fails over at either cluster, also during a switch, and mostly while the link is down."""
        sites, rng = self.sites, self.rng
        switching = asyncio.create_task(self.switch()) if rng.random() < 0.5 else None
        while await self._waited(4.0):
            if rng.random() < 0.6:
                sites.link.cut()
                await asyncio.sleep(2 * rng.random())
            await sites.try_failover(sites.standby if rng.random() < 0.8 else sites.primary)
        if switching is not None:
            await switching
        sites.link.mend()

    async def outage(self) -> None:
        """Loses the responses to the last calls before a long outage, so that they are repeated afterwards."""
        await self._waited(3.0)
        self.link_faults.cancel()
        await asyncio.wait({self.link_faults})
        self.sites.link.loses_response = every_call
        await asyncio.sleep(2.0)
        await self.sites.long_outage()
        self.sites.link.mend()
