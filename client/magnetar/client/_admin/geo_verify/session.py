"""What all parts of one comparison share: the calls to both clusters, the limits and the findings."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any

from magnetar.client._admin.geo_results import GeoDifference, GeoVerifyProgress
from magnetar.v1 import geo_inspection_pb2 as pb
from magnetar.v1.geo_admin_pb2 import InspectGeoRequest, InspectGeoResponse

SIDES = HERE, PEER = 0, 1
DIVERGENCE, UNKNOWN, LAG, NOTICE = "divergence", "unknown", "lag", "notice"
POLL_S = 0.2


class Session:
    """One comparison of a namespace.

    Args:
        rate: The limit in bytes per second at which each cluster is read, or 0.
        wait_s: How long a change may take to reach the other cluster before it counts as lag.
    """

    def __init__(
        self,
        call: Callable[[InspectGeoRequest], Awaitable[InspectGeoResponse]],
        namespace: str,
        peer: str,
        rate: int,
        wait_s: float,
        on_progress: Callable[[GeoVerifyProgress], object] | None,
    ) -> None:
        self._call = call
        self._rate = rate
        self._wait_s = wait_s
        self._on_progress = on_progress
        self.namespace = namespace
        self.names = "this cluster", peer
        self.compared: Counter[str] = Counter()
        self.differences: list[GeoDifference] = []
        self.replicated: dict[str, set[str]] = {}
        """The names of the replicated subscriptions of each topic that was described."""
        self.progress = GeoVerifyProgress("", 0, 0, 0, 0)

    async def ask(self, side: int, **query: Any) -> pb.CopyFacts:
        """Makes a query, and pauses in proportion to the bytes that it has read. Raises MagnetarError."""
        time = asyncio.get_running_loop().time
        began = time()
        request = InspectGeoRequest(namespace=self.namespace, at_peer=side == PEER, query=pb.CopyQuery(**query))
        facts = (await self._call(request)).facts
        if self._rate and facts.read_bytes:
            await asyncio.sleep(began + facts.read_bytes / self._rate - time())
        return facts

    async def attempts(self) -> AsyncIterator[None]:
        """Yields until the wait is over. The caller leaves the loop as soon as it finds no lag.

        Once a wait has been in vain, the result cannot be "ok" any more, so the remaining topics do not wait.
        """
        time = asyncio.get_running_loop().time
        deadline = time() + self._wait_s
        yield
        while time() < deadline:
            await asyncio.sleep(POLL_S)
            yield
        self._wait_s = 0

    def show(self, **changes: Any) -> None:
        self.progress = replace(self.progress, **changes)
        if self._on_progress is not None:
            self._on_progress(self.progress)
