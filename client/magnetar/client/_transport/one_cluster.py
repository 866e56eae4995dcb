"""Keeps a client in one cluster, although each of its configured addresses could lead to another one.

1. The client belongs to the first cluster that answers. If it has several addresses, every later call names that
   cluster, and a broker of another cluster rejects the call before acting on it.
2. A *survey* asks all configured addresses which cluster they lead to. One runs with the first call, and another one
   after each rejection. Calls fail for as long as the addresses lead to different clusters.
3. The client follows a new cluster only when that has answered at every address at which the former one did, as after a
   start with empty data directories. A cluster that is merely down has not been replaced.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from magnetar.client._transport.broker_error import INVALID_ARGUMENT, BrokerError, unavailable
from magnetar.runtime.tasks import TaskSet

STRAGGLERS_S = 0.1
"""How long the first calls wait for the other addresses after one has answered. A host that is down never answers."""


class OneCluster:
    """Applies the rules above to the configured addresses.

    Args:
        ask: Calls the broker at an address without naming a cluster, so that `answered` is called if it responds.
        left: Called when the client has left its cluster for another one.
    """

    def __init__(
        self,
        addresses: Collection[str],
        ask: Callable[[str], Awaitable[None]],
        left: Callable[[], None],
        tasks: TaskSet,
    ) -> None:
        self._addresses = addresses
        self._ask, self._left, self._tasks = ask, left, tasks
        self._own = ""
        self._clusters: dict[str, str] = {}
        """The cluster that last answered at each address. Other clusters are forgotten when they fall silent."""
        self._of_own: set[str] = set()
        """The addresses at which the client's cluster has ever answered."""
        self._silent: set[str] = set()
        """The addresses that have not answered since the last survey began."""
        self._survey: asyncio.Task[None] | None = None
        self._may_begin = asyncio.Event()

    @property
    def required(self) -> str:
        """The cluster that calls must name, or "". A single address defines the cluster, so it needs no such check."""
        return self._own if len(self._addresses) > 1 else ""

    def answered(self, address: str, cluster_id: str) -> None:
        if not cluster_id or address not in self._addresses:
            return
        if not self._own:
            self._may_begin.clear()
            self.survey()  # The first one has ended if the client started before the brokers.
            asyncio.get_running_loop().call_later(STRAGGLERS_S, self._may_begin.set)
        self._clusters[address] = cluster_id
        self._silent.discard(address)
        if cluster_id == self._own:
            self._of_own.add(address)
        elif set(self._clusters.values()) == {cluster_id}:
            former, self._own, self._of_own = self._own, cluster_id, set(self._clusters)
            if former:
                self._left()

    def begin(self) -> None:
        """Starts the first survey, unless it has been started."""
        if self._survey is None:
            self.survey()

    def survey(self) -> None:
        """Starts a survey, unless one is running."""
        if len(self._addresses) > 1 and (self._survey is None or self._survey.done()):
            self._survey = self._tasks.spawn(self._ask_all(), "ask the configured addresses for their cluster")

    async def check(self, deadline: float) -> None:
        """Raises BrokerError if the configured addresses lead to different clusters."""
        if self._survey is None or (self._may_begin.is_set() and not self._others()):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self._may_begin.wait()
                if self._others():
                    self.survey()  # What the addresses answered earlier may no longer be true.
                    await asyncio.wait({self._survey})
        if others := self._others():
            raise self._conflict(others)

    async def _ask_all(self) -> None:
        self._silent = set(self._addresses)
        with suppress(asyncio.CancelledError):  # The traceback would keep gRPC's objects alive.
            await asyncio.gather(*map(self._ask, self._addresses))
        for address in self._silent.intersection(self._others()):
            del self._clusters[address]
        self._may_begin.set()

    def _others(self) -> list[str]:
        return [address for address, cluster_id in self._clusters.items() if cluster_id != self._own]

    def _conflict(self, others: list[str]) -> BrokerError:
        own = [address for address in self._clusters if address not in others]
        named = {self._clusters[address]: address for address in reversed((*own, *others))}
        details = " ".join(f"{address}=`{cluster_id}`" for cluster_id, address in reversed(named.items()))
        if own and self._silent.issuperset(own) and self._of_own.intersection(others):
            return unavailable(
                "a new cluster has replaced the client's cluster at only some of its addresses: start the brokers at "
                f"the others, or restart the client ({details})"
            )
        return BrokerError(
            INVALID_ARGUMENT,
            "the client's addresses lead to different clusters: list only the brokers of one cluster, or correct the "
            f"brokers' settings `cluster` and `metadata` ({details})",
        )
