"""Chooses how the client reaches one broker: directly, or through a *bootstrap address*, which the user has configured.

    KEPT ── fails ──▶ DIRECT ── fails, and a bootstrap address reaches the broker ──▶ RELAYED
                        ▲                                                                │
                        └──────────────────── the broker answers a probe ◀───────────────┘

A route starts as KEPT if the broker itself has answered at a bootstrap address, and as DIRECT otherwise. Calls never
wait for a probe before they start, so a route that works costs no round trip. When a call fails without a response, or
its connection takes SLOW_CONNECT_S, the route tries the bootstrap addresses in the background. A crashed broker answers
through none of them, and its route stays as it is. When it is back, a route that last worked as KEPT becomes KEPT
again.

A broker that advertises a loopback address and answers at a bootstrap address is never called directly. The bootstrap
address may be a tunnel, and the server at the advertised address on this host may be too old to reject the call, or a
copy with the same identity.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, NamedTuple, Protocol, TypeVar

from magnetar.client._transport.broker_error import BrokerError, unavailable
from magnetar.client._transport.identities import Identities
from magnetar.rpc.address import is_loopback_address
from magnetar.runtime.tasks import TaskSet
from magnetar.v1.common_pb2 import CallTarget

SLOW_CONNECT_S = 0.25
"""A direct connection has this time before the search, and as much again after a relay has reached the broker."""
PROBE_S = 3.0
SEARCH_S = 10.0
"""The time that the bootstrap addresses share in a search. If there is only one, it is worth waiting for."""
SEARCH_WAIT_S = 1.0
"""How long a failed call waits for the search. It does not wait if the route has worked before, as in a failover."""
SEARCH_EVERY_S = 0.5
RETURN_FIRST_S = 1.0
RETURN_S_MAX = 30.0
"""A relayed route that is in use probes the direct address, at intervals that double up to this time."""

log = logging.getLogger("magnetar.client")
T = TypeVar("T")


class Path(NamedTuple):
    """The bootstrap address of a route, and whether the broker there may pass calls on."""

    bootstrap: str = ""
    may_relay: bool = False

    def target(self, address: str) -> CallTarget | None:
        return CallTarget(address=address, may_relay=self.may_relay) if self.bootstrap else None


DIRECT = Path()


class Network(Protocol):
    """What a route needs of the client's connections."""

    identities: Identities
    is_closed: bool

    async def probe(self, address: str, path: Path, timeout_s: float) -> BrokerError | None:
        """Returns why the broker does not answer on this path, or None if it does."""

    async def answers_directly(self, address: str) -> bool:
        """Probes the broker on a connection of its own."""

    def is_connected(self, address: str) -> bool: ...

    def disconnect(self, address: str) -> None: ...


class Route:
    """The path to the broker with one advertised address.

    Attributes:
        relay_problem: Why the last search found no relay, or "".
        relayed_streams: Functions that end the open streams of a relayed path, whose users then connect again.
    """

    def __init__(self, address: str, network: Network, tasks: TaskSet) -> None:
        self.address = address
        self.is_configured = address in network.identities.configured
        self.path = Path(network.identities.bootstrap_of(address))
        self.relay_problem = ""
        self.relayed_streams: set[Callable[[], None]] = set()
        self._network = network
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._worked_on: Path | None = None
        self._connecting: set[asyncio.Timeout] = set()
        """Interrupts the direct calls that have no response yet."""
        self._search: asyncio.Task[None] | None = None
        self._searched_at = -math.inf
        self._return: asyncio.Task[None] | None = None
        self._return_after_s = RETURN_FIRST_S

    async def attempt(self, path: Path, work: Coroutine[Any, Any, T], deadline: float = math.inf) -> T:
        """Awaits a unary call, or a step of a stream that has no response yet.

        Raises:
            BrokerError: The work has failed. It is never repeated here, because it may have been carried out.
        """
        timer = self._loop.call_later(PROBE_S if path.bootstrap else SLOW_CONNECT_S, self._slow, path)
        try:
            async with asyncio.timeout(None) as interruption:
                if path == DIRECT:
                    self._connecting.add(interruption)
                return await work
        except TimeoutError:
            refused = unavailable(f"the broker cannot be reached directly (broker=`{self.address}`)")
        except BrokerError as error:
            if error.is_response or error.final:
                raise
            refused = error
        finally:
            timer.cancel()
            self._connecting.discard(interruption)
        self.failed(path, refused.wrong_server)
        if self.path == path and self._worked_on is None and self._search is not None:
            await asyncio.wait({self._search}, timeout=min(SEARCH_WAIT_S, deadline - self._loop.time()))
        refused.is_rerouted = self.path != path
        raise refused

    def responded(self) -> None:
        """Records that the broker has responded."""
        self._worked_on, self.relay_problem = self.path, ""
        if self.path.may_relay and not self._network.is_closed and (self._return is None or self._return.done()):
            self._return = self._tasks.spawn(self._return_to_direct(), f"probe {self.address}")

    def registered(self) -> None:
        """Records that the broker may have restarted. Its consumers must return sooner than a search would allow."""
        kept = self._worked_on
        if self.path == DIRECT and kept is not None and kept.bootstrap and not kept.may_relay:
            self._switch(kept)

    def failed(self, path: Path, wrong_server: bool = False) -> None:
        """Records that the broker did not answer on this path."""
        if path != self.path or self._network.is_closed:
            return
        if path.bootstrap and not path.may_relay and not self._avoids_direct():
            self._switch(DIRECT)
        elif (self._search is None or self._search.done()) and self._loop.time() >= self._searched_at + SEARCH_EVERY_S:
            # The broker's own address can relay only if it leads to another broker, like a tunnel on the same port.
            leads_elsewhere = wrong_server or path.bootstrap == self.address
            addresses = self._network.identities.bootstrap_addresses()
            candidates = [one for one in addresses if one != self.address or leads_elsewhere]
            if candidates:
                candidates.sort(key=lambda bootstrap: bootstrap != path.bootstrap)
                self._searched_at = self._loop.time()
                self._search = self._tasks.spawn(self._find_path(candidates), f"find a route to {self.address}")

    def _slow(self, path: Path) -> None:
        if path.bootstrap or not self._network.is_connected(self.address):
            self.failed(path)

    async def _find_path(self, candidates: list[str]) -> None:
        with suppress(asyncio.CancelledError):  # The traceback would keep gRPC's objects alive.
            relayed = await self._first_relay(candidates)
            if relayed is None:
                if self.path.may_relay and await self._may_return():
                    self._switch(DIRECT)
            elif self.path != DIRECT or not await self._has_recovered():
                self._switch(relayed)

    async def _first_relay(self, candidates: list[str]) -> Path | None:
        timeout_s = max(PROBE_S, SEARCH_S / len(candidates))
        for bootstrap in candidates:
            path = Path(bootstrap, may_relay=True)
            if (refused := await self._network.probe(self.address, path, timeout_s)) is None:
                return path
            if bootstrap == candidates[0]:
                self.relay_problem = refused.message
        return None

    async def _has_recovered(self) -> bool:
        """Gives the direct path another chance, because the broker may just have restarted, or may be far away."""
        if self._avoids_direct():
            return False
        refused = await self._network.probe(self.address, DIRECT, SLOW_CONNECT_S)
        return refused is None or (refused.silence and self._network.is_connected(self.address))

    async def _return_to_direct(self) -> None:
        with suppress(asyncio.CancelledError):
            while True:
                await asyncio.sleep(self._return_after_s)
                self._return_after_s = min(2 * self._return_after_s, RETURN_S_MAX)
                if self.path.may_relay and await self._may_return():
                    self._switch(DIRECT)
                if not (self.path.may_relay and self.relayed_streams):
                    return

    async def _may_return(self) -> bool:
        return not self._avoids_direct() and await self._network.answers_directly(self.address)

    def _avoids_direct(self) -> bool:
        return is_loopback_address(self.address) and bool(self._network.identities.bootstrap_of(self.address))

    def _switch(self, path: Path) -> None:
        before, self.path, self.relay_problem = self.path, path, ""
        if path == before:
            return
        log.info(
            "the route to a broker has changed (broker=`%s` through=`%s`)", self.address, path.bootstrap or "direct"
        )
        if DIRECT in (path, before) and path.bootstrap != self.address:
            self._network.disconnect(self.address)  # The channel leads elsewhere, or keeps trying to connect.
        while path != DIRECT and self._connecting:
            self._connecting.pop().reschedule(self._loop.time())
        while path == DIRECT and self.relayed_streams:
            self.relayed_streams.pop()()
