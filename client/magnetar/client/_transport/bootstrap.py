"""Tracks the known brokers, and sends the requests that any broker can handle."""

import asyncio
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from magnetar.client._transport.broker_error import BrokerError, unavailable
from magnetar.client._transport.routed_rpc import RoutedRpc
from magnetar.client._transport.rpc import BrokerRpc, GrpcRpc, RpcStream
from magnetar.client.errors import InvalidArgument
from magnetar.rpc.channel import ChannelTls
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.waits import Wait, reporting

ATTEMPT_S_MAX = 5.0
"""The time that one broker has to respond to a request that other brokers could also handle."""

ATTEMPT_S_MIN = 0.001

CHANGE_S_MAX = 15.0
"""The time that one broker has to apply a change before the client tries another broker, if it knows any.

This is longer than ATTEMPT_S_MAX, because the broker may itself have to wait for other brokers.
"""

SILENCE_S_MAX = 1.0
"""After this long without a response, a request that is safe to duplicate is also sent to another broker."""

KNOWN_BROKERS_MAX = 64

T = TypeVar("T")


class NoBroker(InvalidArgument):
    """The client's address is not that of a broker, or its TLS settings do not match those of the broker."""


class Brokers:
    """The brokers that the client knows: those that the application configured, and those learned from layouts."""

    def __init__(self, rpc: BrokerRpc, servers: Sequence[str], timeout_s: float) -> None:
        self._rpc = rpc
        if isinstance(rpc, GrpcRpc):
            rpc.configure(servers)
        self._servers = tuple(servers)
        self._learned: dict[str, None] = {}
        self._preferred = self._servers[0]
        self._timeout_s = timeout_s

    @property
    def preferred(self) -> str:
        """The broker that responded last."""
        return self._preferred

    @property
    def tls(self) -> ChannelTls | None:
        """The TLS credentials of the connections to brokers, or None if they are not encrypted."""
        return self._rpc.tls if isinstance(self._rpc, GrpcRpc) else None

    @property
    def has_changed_cluster(self) -> bool:
        """Whether more than one cluster has answered at the configured addresses."""
        return isinstance(self._rpc, GrpcRpc) and self._rpc.identities.has_changed_cluster

    def learn(self, addresses: Iterable[str]) -> None:
        """Adds these addresses to the known brokers."""
        for address in addresses:
            if address and address not in self._servers:
                self._learned.pop(address, None)
                self._learned[address] = None
                if len(self._learned) > KNOWN_BROKERS_MAX:
                    del self._learned[next(iter(self._learned))]

    def registered(self, addresses: Iterable[str]) -> None:
        """Records that these brokers have just joined the cluster, possibly after a restart."""
        if isinstance(self._rpc, GrpcRpc):
            for address in addresses:
                self._rpc.end_backoff(address)

    async def bootstrap_for(self, address: str) -> str:
        """Returns a configured address through which this broker answers now, or "" if there is none."""
        return await self._rpc.bootstrap_for(address) if isinstance(self._rpc, RoutedRpc) else ""

    def known(self) -> list[str]:
        """Returns the broker that responded last, then the configured brokers, then the learned brokers."""
        return list(dict.fromkeys((self._preferred, *self._servers, *reversed(self._learned))))

    async def ask(self, method: str, request: bytes, deadline: float) -> bytes:
        """Tries one broker after another until one responds or the deadline passes. Raises BrokerError on failure."""
        loop = asyncio.get_running_loop()
        failure: BrokerError | None = None
        addresses = self.known()
        for left, address in zip(range(len(addresses), 0, -1), addresses, strict=True):
            remaining_s = deadline - loop.time()
            if failure is not None and remaining_s <= 0.0:
                break
            try:
                share_s = max(CHANGE_S_MAX, remaining_s / left)
                attempt_s = max(ATTEMPT_S_MIN, min(share_s, remaining_s))
                response = await self._rpc.call(address, method, request, attempt_s)
            except BrokerError as refused:
                if refused.final:
                    raise
                failure = _clearer(failure, refused)
            else:
                self._preferred = address
                return response
        raise failure or unavailable("no broker is known: name one in connect()")

    async def ask_several(
        self,
        method: str,
        request: bytes,
        deadline: float,
        attempt_s: float = math.inf,
        check: str = "",
        is_stale: Callable[[bytes], bool] | None = None,
    ) -> bytes:
        """Like `ask`, but tries the next broker in parallel if a broker is silent. For requests without side effects.

        Args:
            attempt_s: The timeout for each broker.
            check: A method that takes an empty request. While a broker responds to it, the broker counts as busy with
                the request and not as silent.
            is_stale: Returns whether a response comes from a broker that cannot reach the metadata store. Such a
                response is returned only after all other attempts have ended, because that broker may be cut off alone.
                That includes the brokers that the client has learned meanwhile.
        """
        loop = asyncio.get_running_loop()
        known = self.known()
        addresses = deque(known)
        asked: dict[asyncio.Task[bytes], str] = {}
        failure: BrokerError | None = None
        stale: bytes | None = None
        try:
            while True:
                remaining_s = deadline - loop.time()
                address = addresses.popleft() if addresses and (failure is None or remaining_s > 0.0) else None
                if address is not None:
                    time_s = max(ATTEMPT_S_MIN, min(attempt_s, remaining_s))
                    asked[asyncio.create_task(self._rpc.call(address, method, request, time_s))] = address
                elif stale is not None and not asked:
                    return stale
                elif not asked:
                    raise failure or unavailable("no broker is known: name one in connect()")
                wait_s = None if address is None else SILENCE_S_MAX
                done, _ = await asyncio.wait(asked, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                while check and address and not done and await self.is_responding(address, check, b""):
                    done, _ = await asyncio.wait(asked, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    address = asked.pop(task)
                    error = task.exception()
                    if error is None and is_stale is not None and is_stale(task.result()):
                        stale = stale or task.result()
                        learned = [other for other in self.known() if other not in known]
                        known += learned
                        addresses += learned
                        continue
                    if error is None:
                        self._preferred = address
                        return task.result()
                    if not isinstance(error, BrokerError) or error.final:
                        raise error
                    failure = _clearer(failure, error)
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)

    def watch(self, address: str, method: str, request: bytes) -> RpcStream:
        return self._rpc.responses(address, method, request)

    def stream(self, address: str, method: str) -> RpcStream:
        return self._rpc.stream(address, method)

    async def is_responding(self, address: str, method: str, request: bytes) -> bool:
        """Returns whether the broker responds to the request within SILENCE_S_MAX."""
        return await self.try_at(address, method, request, SILENCE_S_MAX) is not None

    async def try_at(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes | None:
        """Returns the broker's response, or None if the broker returns an error or does not respond in time."""
        try:
            return await self._rpc.call(address, method, request, timeout_s)
        except BrokerError:
            return None

    async def call(
        self,
        method: str,
        request: bytes,
        *,
        attempt_s: float = math.inf,
        several: bool = False,
        check: str = "",
        timeout_s: float | None = None,
    ) -> bytes:
        """Retries `ask`, or `ask_several` if `several` is true, until there is a response. See `retry`."""
        if several:
            return await self.retry(lambda end: self.ask_several(method, request, end, attempt_s, check), timeout_s)
        return await self.retry(lambda end: self.ask(method, request, end), timeout_s)

    async def retry(self, attempt: Callable[[float], Awaitable[T]], timeout_s: float | None = None) -> T:
        """Calls `attempt` with the deadline until it raises no BrokerError. Raises only public errors.

        Raises:
            ClusterUnavailable: The timeout expired. The default is the client's timeout.
            InvalidArgument: None of the known addresses belongs to a broker. This is raised without retrying.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (self._timeout_s if timeout_s is None else timeout_s)
        delays = ExponentialBackoff(random.random)
        failure: BrokerError | None = None
        with reporting(lambda: Wait(f"the cluster at {self._preferred}", failure.message if failure else "")):
            while True:
                try:
                    return await attempt(deadline)
                except BrokerError as refused:
                    if refused.no_broker and (failure is None or failure.no_broker):
                        raise NoBroker(refused.message) from None
                    failure = _clearer(failure, refused)
                    wait_s = delays.next_s(at_least_s=refused.retry_after_s)
                    if refused.final or loop.time() + wait_s >= deadline:
                        raise failure.public() from None
                await asyncio.sleep(wait_s)


def _clearer(before: BrokerError | None, refused: BrokerError) -> BrokerError:
    """Returns the more informative of two failures.

    A failure from a broker is preferred to one from a server that is not a broker. Next, any failure is preferred to a
    timeout. Otherwise the newer failure is returned.
    """
    if before is None or before.no_broker != refused.no_broker:
        return refused if before is None or before.no_broker else before
    return before if refused.silence and not before.silence else refused
