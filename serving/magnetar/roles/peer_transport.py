"""Connects a broker to the brokers of another cluster, using the client library's transport."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from magnetar.client._tooling.connections import (
    NO_ANSWER,
    UNAUTHENTICATED,
    BrokerError,
    Credentials,
    GrpcRpc,
    Identities,
    NamedFile,
    credentials,
    read_context,
)
from magnetar.client.client import parse_servers
from magnetar.client.errors import InvalidArgument
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.v1 import common_pb2

REREAD_S = 5.0
"""While calls fail, the context file is read again at this interval, because an operator may have corrected it."""

_CAUSES = ("connection refused", "no route to host", "network is unreachable", "timed out", "name not found")
"""The phrases in gRPC's long descriptions of a failed connection that help an operator."""


class PeerSettings(NamedTuple):
    servers: tuple[str, ...]
    credentials: Credentials
    token_file: Path | None

    def is_like(self, other: PeerSettings) -> bool:
        return (self.credentials.tls, self.token_file) == (other.credentials.tls, other.token_file)


def read_settings(context: str) -> PeerSettings:
    """Reads a context file and the files that it names. Raises RpcError(INVALID_ARGUMENT)."""
    try:
        found = read_context(NamedFile(Path(context), "on the broker,"))
        if not found.server:
            raise InvalidArgument(
                f'the context does not name the peer: add a line such as server = "west:7650" (file=`{context}`)'
            )
        token_file = None if found.token_file is None else found.token_file.path
        return PeerSettings(parse_servers(found.server), credentials(None, None, None, None, found), token_file)
    except InvalidArgument as error:
        raise invalid_argument(str(error)) from None


class GrpcPeerTransport:
    """A PeerTransport with the addresses and credentials of a context file. The token file is read for each call."""

    def __init__(self, context: str, settings: PeerSettings) -> None:
        self._context = context
        self._settings = settings
        self._rpc = GrpcRpc(settings.credentials)
        self._read_at = asyncio.get_running_loop().time()
        self._is_closed = False

    @property
    def servers(self) -> tuple[str, ...]:
        return self._settings.servers

    async def call(self, address: str, method: str, request: bytes, timeout_s: float) -> bytes:
        if tuple(self._rpc.identities.configured) != self.servers:
            self._rpc.identities = Identities(self.servers)
        try:
            return await self._rpc.call(address, method, request, timeout_s)
        except BrokerError as refused:
            retry_after_ms = round(refused.retry_after_s * 1000)
            message = _for_operator(refused, address, self._context)
            error = RpcError(refused.reason, message, owner=refused.owner, retry_after_ms=retry_after_ms)
        if not error.owner:
            await self._reread()
        raise error

    async def close(self) -> None:
        self._is_closed = True
        await self._rpc.close()

    async def _reread(self) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._read_at < REREAD_S:
            return
        self._read_at = now
        with suppress(RpcError):  # The file may be being replaced. The last settings stay in use until then.
            settings = await asyncio.to_thread(read_settings, self._context)
            before, self._settings = self._settings, settings
            if not self._is_closed and not settings.is_like(before):
                replaced, self._rpc = self._rpc, GrpcRpc(settings.credentials)
                await replaced.close()


def _for_operator(refused: BrokerError, address: str, context: str) -> str:
    """Rewords an error whose remedy is meant for an application. The other errors are returned unchanged."""
    if refused.silence:
        return f"{address} does not respond in time: check the peer and the network"
    if refused.message.startswith(NO_ANSWER):
        cause = next((cause for cause in _CAUSES if cause in refused.message.lower()), "the connection failed")
        return f"no broker responds at {address} ({cause}): check the peer, the network and the server in {context}"
    if refused.reason == UNAUTHENTICATED:
        return f"{address} does not accept the token that {context} names: {refused.message}"
    if refused.reason == common_pb2.ERROR_REASON_NOT_AUTHORIZED:
        return f"in the cluster at {address}, which {context} names, {refused.message}"
    return refused.message


async def open_grpc_transport(context: str) -> GrpcPeerTransport:
    """Implements `OpenTransport`."""
    return GrpcPeerTransport(context, await asyncio.to_thread(read_settings, context))
