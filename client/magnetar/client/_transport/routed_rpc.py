"""Sends each call along the route to its broker (see `routes.py`). The layers above use only advertised addresses."""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from magnetar.client._transport.broker_error import BrokerError, ClientEnded, wrong_server
from magnetar.client._transport.credentials import Credentials
from magnetar.client._transport.one_cluster import OneCluster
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
from magnetar.rpc.addressing import OWNER_METHODS, PROBE_METHOD, RELAYED_METHODS, CallMetadata, target_metadata
from magnetar.v1.common_pb2 import BrokerIdentity, CallTarget

_RESOLVE = BROKER_SERVICE + "Resolve"
_ANY_CLUSTER = CallTarget(is_configured=True)

T = TypeVar("T")


class RoutedRpc(GrpcRpc):
    """The transport of an application's client. It also implements `routes.Network`."""

    def __init__(self, credentials: Credentials = Credentials()) -> None:
        super().__init__(credentials)
        self._routes: dict[str, Route] = {}
        self.configure(())

    def configure(self, servers: Sequence[str]) -> None:
        super().configure(servers)
        self._cluster = OneCluster(self.identities.configured, self._identify, self._leave_cluster, self._tasks)

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        if self.is_closed:
            raise ClientEnded
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_s
        # The survey also opens the connections to the other brokers, one of which may own the first shard.
        self._cluster.begin()
        if method != _RESOLVE:  # A lookup does not wait for the survey, which would cost every client a round trip.
            await self._cluster.check(now() + timeout_s / 2)
        try:
            response = await self._routed_call(address, method, request, max(deadline - now(), timeout_s / 2))
        except BrokerError as refused:
            if method == _RESOLVE and (refused.is_response or refused.wrong_server):
                await self._cluster.check(deadline)
            raise
        if method == _RESOLVE:
            await self._cluster.check(deadline)
        return response

    async def _routed_call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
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

    async def _identify(self, address: str) -> None:
        """Makes the broker at a configured address name its cluster. Only a lookup does that for every client."""
        with suppress(BrokerError):
            await self._ask(address, PROBE_METHOD, b"", PROBE_S, _ANY_CLUSTER)
            if not self.identities.names_itself(address):
                await self._ask(address, _RESOLVE, b"", PROBE_S, _ANY_CLUSTER)

    def _answered(self, address: str, identity: BrokerIdentity) -> None:
        super()._answered(address, identity)
        self._cluster.answered(address, identity.cluster_id)

    def _naming(self, address: str, method: str, target: CallTarget | None) -> CallMetadata:
        if target is _ANY_CLUSTER or not self._cluster.required:
            return super()._naming(address, method, target)
        named = CallTarget()
        named.CopyFrom(target or self.identities.target(address, method))
        named.cluster_ids[:] = [self._cluster.required]
        return target_metadata(named)

    def _failed(self, address: str, target: CallTarget | None, refused: BrokerError) -> None:
        super()._failed(address, target, refused)
        if refused.wrong_server and address in self.identities.configured and not self.is_closed:
            self._cluster.survey()

    def _leave_cluster(self) -> None:
        """Ends the streams to the former cluster's other brokers, which may still be running."""
        for address in self._channels.keys() - self.identities.configured:
            self.disconnect(address)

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
        """Raises BrokerError if the handshake names another broker."""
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
