"""Sends each call along the route to its broker (see `routes.py`). The layers above use only advertised addresses."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from magnetar.client._transport.broker_error import BrokerError, ClientEnded, unavailable, wrong_server
from magnetar.client._transport.credentials import Credentials
from magnetar.client._transport.routes import DIRECT, PROBE_S, Path, Route
from magnetar.client._transport.rpc import (
    BROKER_SERVICE,
    CHANNELS_MAX,
    NO_ANSWER,
    START_ONE,
    GrpcRpc,
    GrpcStream,
    RpcStream,
)
from magnetar.rpc.addressing import OWNER_METHODS, PROBE_METHOD, RELAYED_METHODS

CONNECT_AHEAD_MAX = 3
"""How many configured addresses the client connects to while it looks up its first topic."""

T = TypeVar("T")


class RoutedRpc(GrpcRpc):
    """The transport of an application's client. It also implements `routes.Network`."""

    def __init__(self, credentials: Credentials = Credentials()) -> None:
        super().__init__(credentials)
        self._routes: dict[str, Route] = {}
        self._has_looked_up = False

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        if not self._has_looked_up and method == BROKER_SERVICE + "Resolve":
            self._has_looked_up = True
            # One of these brokers may own the shard, and connecting only afterwards would take two more round trips.
            for other in self.identities.bootstrap_addresses()[:CONNECT_AHEAD_MAX]:
                if other != address:
                    self._begin_connecting(other)
        if (route := self._route(address, method)) is None:
            return await super().call(self._any_broker(address), method, request, timeout_s)
        path, deadline = route.path, asyncio.get_running_loop().time() + timeout_s
        call = self._call(path.bootstrap or address, method, request, timeout_s, path.target(address))
        try:
            response = await route.attempt(path, call, deadline)
        except BrokerError as refused:
            raise _explained(refused, route, path) if method in OWNER_METHODS else refused from None
        route.responded()
        return response

    def stream(self, address: str, method: str) -> RpcStream:
        if (route := self._route(address, method)) is None:
            return super().stream(self._any_broker(address), method)
        stream = self._stream(route.path.bootstrap or address, method, route.path.target(address))
        return RoutedStream(stream, route)

    def responses(self, address: str, method: str, request: bytes) -> RpcStream:
        return super().responses(self._any_broker(address), method, request)

    def end_backoff(self, address: str) -> None:
        if (route := self._routes.get(address)) is not None:
            route.registered()
        super().end_backoff(address)
        super().end_backoff(self._any_broker(address))

    async def bootstrap_for(self, address: str) -> str:
        """Returns a configured address through which this broker answers now, or "" if there is none."""
        if self._credentials.certificate is not None and self._credentials.token is None:
            return ""  # A response at the port for servers says nothing about the broker's port for clients.
        for bootstrap in self.identities.bootstrap_addresses():
            if await self.probe(address, Path(bootstrap, may_relay=True), PROBE_S) is None:
                return bootstrap
        return ""

    async def probe(self, address: str, path: Path, timeout_s: float) -> BrokerError | None:
        if path == DIRECT:
            super().end_backoff(address)
        try:
            await self._ask(path.bootstrap or address, PROBE_METHOD, b"", timeout_s, path.target(address))
        except BrokerError as refused:
            return refused
        if path.bootstrap and not self.identities.names_itself(path.bootstrap):
            return unavailable(f"brokers before 0.5.0 do not relay (relay=`{path.bootstrap}`)")
        return None

    async def answers_directly(self, address: str) -> bool:
        other = GrpcRpc(self._credentials)
        try:
            await other._ask(address, PROBE_METHOD, b"", PROBE_S, self.identities.target(address, PROBE_METHOD))
        except BrokerError:
            return False
        finally:
            await other.close()
        return True

    def _route(self, address: str, method: str) -> Route | None:
        """Returns the route for a call, or None if any broker can serve the call."""
        if self.is_closed:
            raise ClientEnded
        if method not in (OWNER_METHODS if address in self.identities.configured else RELAYED_METHODS):
            return None
        known = self._routes.pop(address, None)
        route = self._routes[address] = known or Route(address, self, self._tasks)
        if len(self._routes) > CHANNELS_MAX:
            del self._routes[next(iter(self._routes))]
        return route

    def _any_broker(self, address: str) -> str:
        """Returns where to send a call that any broker can serve. Such a call is never relayed."""
        route = self._routes.get(address)
        if route is None or address in self.identities.configured:
            return self.identities.bootstrap_of(address) or address
        return route.path.bootstrap or address


class RoutedStream:
    """A stream on the path that its route had when the stream was opened."""

    def __init__(self, stream: GrpcStream, route: Route) -> None:
        self._stream = stream
        self._route = route
        self._path = route.path
        self._has_responded = False

    async def write(self, frame: bytes) -> None:
        await (self._stream.write(frame) if self._has_responded else self._attempt(self._stream.write(frame)))

    async def read(self) -> bytes | None:
        if self._has_responded:
            return await self._stream.read()
        frame = await self._attempt(self._stream.read())
        self._has_responded = True
        self._route.responded()
        if self._path.may_relay and self._route.path == DIRECT:
            self._stream.cancel()
        elif self._path.may_relay:
            self._route.relayed_streams.add(self._stream.cancel)
        return frame

    async def close(self) -> None:
        self._route.relayed_streams.discard(self._stream.cancel)
        await self._stream.close()

    def check_broker(self, registered: str) -> None:
        """Raises BrokerError if the handshake names another broker. Brokers before 0.5.0 ignore a call's target."""
        route = self._route
        if registered != route.address and (self._path.bootstrap or not route.is_configured):
            refused = wrong_server(f"the broker {registered} answers at this address", route.address)
            self._stream.failed(refused)
            route.failed(self._path, wrong_server=True)
            raise refused

    async def _attempt(self, step: Coroutine[Any, Any, T]) -> T:
        try:
            return await self._route.attempt(self._path, step)
        except BrokerError as refused:
            raise _explained(refused, self._route, self._path) from None


def _explained(refused: BrokerError, route: Route, path: Path) -> BrokerError:
    """Returns an error that says where the cluster has sent the client, if the application never named that address."""
    is_bootstrap_down = path.bootstrap and refused.message.startswith(NO_ANSWER)
    if refused.is_response or refused.final or route.is_configured or is_bootstrap_down:
        return refused
    cause = refused.message.replace(
        START_ONE, "check that it runs, and that this host can reach its advertised address"
    )
    relay = f"; relaying failed too: {route.relay_problem}" if route.relay_problem and path == DIRECT else ""
    refused.message = f"the cluster sent this client to {route.address}, but {cause}{relay}"
    refused.args = (refused.message,)
    return refused
