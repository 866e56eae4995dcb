"""What the links of one namespace share on a broker: the availability of the peer, and the limits on sending."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.geo_records import GeoRecords
from magnetar.ledger.pacing.throttle import Throttle
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.geo.peer import PeerConnections
from magnetar.shard.producers.budget import ByteBudget
from magnetar.v1 import geo_pb2

IN_FLIGHT_BYTES_MAX = 32 << 20
"""The size of the rounds that a broker has in flight for one namespace. Further rounds wait."""

PROBE_FIRST_S = 0.05
PROBE_S_MAX = 5.0
"""The first and the longest pause between two attempts to reach a peer that does not respond."""

THROTTLE_CHECKED_S = 0.25
"""How soon a waiting link notices that the rate limit was changed."""

log = structlog.get_logger("magnetar.geo")


class Outbound:
    """The sending side of one namespace on one broker.

    While the peer does not respond, one task keeps calling it, and the links wait for that task. An outage therefore
    costs the same for any number of shards.

    Args:
        on_reachable: Called when the peer responds again.

    Attributes:
        problem: Why the peer cannot be reached, or "" if it is not known to be unreachable.
    """

    def __init__(
        self,
        namespace: str,
        records: GeoRecords,
        connections: PeerConnections,
        rng: random.Random,
        on_reachable: Callable[[], None],
        tasks: Supervisor,
    ) -> None:
        self._tasks = tasks
        self.namespace = namespace
        self.problem = ""
        self._records = records
        self._connections = connections
        self._rng = rng
        self._on_reachable = on_reachable
        self._budget = ByteBudget(IN_FLIGHT_BYTES_MAX)
        self._throttle: Throttle | None = None
        self._probe: asyncio.Task[None] | None = None

    @property
    def record(self) -> GeoNamespace | None:
        """The known record of the namespace, or None if the namespace is not replicated."""
        stored = self._records.namespaces.get(self.namespace)
        return stored.record if stored is not None and stored.record.is_enabled else None

    @property
    def may_send(self) -> bool:
        """Whether the namespace is replicated, is not paused, and has a peer that is not known to be unreachable."""
        record = self.record
        return record is not None and not record.is_paused and not self.problem

    # --- availability ---

    def check_peer(self) -> None:
        """Finds out in the background whether the peer responds. Call this after a call has failed."""
        if self._probe is None or self._probe.done():
            self._probe = self._tasks.keep_running(self._call_until_reachable, "probe a peer", namespace=self.namespace)

    async def _call_until_reachable(self) -> None:
        backoff = ExponentialBackoff(self._rng.random, first_s=PROBE_FIRST_S, max_s=PROBE_S_MAX)
        while (record := self.record) is not None and (problem := await self._why_unreachable(record)):
            if not self.problem:
                log.warning("the peer cannot be reached", namespace=self.namespace, problem=problem)
            self.problem = problem
            await asyncio.sleep(backoff.next_s())
        if self.problem:
            log.info("the peer can be reached again", namespace=self.namespace)
            self.problem = ""
            self._on_reachable()

    async def _why_unreachable(self, record: GeoNamespace) -> str:
        try:
            connection, _ = await self._connections.to(record)
            await connection.call("GreetPeer", geo_pb2.GreetPeerRequest(), geo_pb2.GreetPeerResponse)
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None:
                log.exception("calling the peer failed", namespace=self.namespace)
            return f"cannot reach {record.peer}: {error if refused is None else refused.message}"
        return ""

    # --- limits ---

    @asynccontextmanager
    async def reserving(self, size_bytes: int) -> AsyncIterator[None]:
        """Waits until the broker may read another round into memory, and counts the round until the context exits."""
        while self._budget.exhausted:
            await self._budget.capacity()
        self._budget.take(size_bytes)
        try:
            yield
        finally:
            self._budget.release(size_bytes)

    async def spend(self, size_bytes: int) -> None:
        """Waits until the rate limit allows another request, and charges its size."""
        time = asyncio.get_running_loop().time
        while (record := self.record) is not None and record.bytes_per_s:
            throttle = self._throttle = self._throttle or Throttle(record.bytes_per_s, time())
            throttle.set_rate(record.bytes_per_s, time())
            if not (wait_s := throttle.wait_s(time())):
                throttle.spend(size_bytes, time())
                return
            await asyncio.sleep(min(max(wait_s, 0.001), THROTTLE_CHECKED_S))
        self._throttle = None
