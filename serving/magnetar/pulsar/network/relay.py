"""Serves Pulsar clients that can reach only one address, as Pulsar's proxy does.

A lookup tells such a client to keep its service URL. The client then opens one connection for each owner, and names
the owner in its Hello.

1. The broker authenticates the client, and serves the connection itself if it is the owner. A standalone server is the
   owner whatever the client names.
2. Otherwise it connects to the owner's registered Pulsar address, and never to any other. It uses TLS if the client
   does, and presents no certificate. A client that has logged in with its certificate is therefore refused.
3. It passes the Hello on with the client's own token, so the owner applies the client's permissions and limits. That
   Hello has no proxy target, so there is no second hop. It has the owner's identity, which the owner checks.
4. All later bytes pass unchanged (`splice.py`).
"""

import asyncio
from collections.abc import Callable
from functools import lru_cache

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.network.listener import SOCKET_OPTIONS, address_of
from magnetar.node.authorization import ANONYMOUS, Caller, PortKind
from magnetar.node.settings import is_loopback
from magnetar.pulsar.network.splice import STALL_S, End
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.pulsar.protocol.frames import frame
from magnetar.rpc.address import split_address
from magnetar.rpc.channel import ChannelTls
from magnetar.rpc.trust import trusting
from magnetar.wire.pulsar import commands_pb2 as pb

CONNECT_S = 3.0

_trusting = lru_cache(1)(trusting)


class Relay:
    """Implements the rules in the module docstring. `tls` returns the CAs that the broker currently trusts.

    Attributes:
        address: This broker's advertised Pulsar address.
    """

    def __init__(
        self, broker: BrokerApi, tls: Callable[[], ChannelTls] | None, cluster_id: str, *, is_standalone: bool
    ) -> None:
        self.address = ""
        self._broker, self._tls, self._cluster_id, self._is_standalone = broker, tls, cluster_id, is_standalone
        metrics = broker.metrics.relay
        self._streams, self._bytes = metrics.streams.labels("pulsar"), metrics.bytes.labels("pulsar")
        self._failures = metrics.failures.labels("pulsar")

    def is_for_this_broker(self, hello: pb.Hello, *, may_relay: bool) -> bool:
        """Returns False if the connection must be relayed. Raises Refusal if the broker can do neither."""
        if hello.HasField("relayed_to"):
            if hello.relayed_to != self._identity(self._broker.settings.id):
                raise Refusal("the connection was relayed to the address of another broker", ErrorCode.NOT_READY)
            return True
        if not hello.proxy_target or self._is_standalone or _plain(hello.proxy_target) == _plain(self.address):
            return True
        if not may_relay:
            raise Refusal("this port does not relay to other brokers: connect to the port of pulsar_relay_listen")
        return False

    async def connect(self, caller: Caller, hello: pb.Hello) -> asyncio.Transport:
        """Connects to the owner that the client has named, and sends it the Hello. Raises Refusal.

        The caller must pass the transport to `join`, or close it, before it yields to the event loop.
        """
        try:
            if caller.is_certified:
                reason = "a client with a certificate cannot be relayed: connect to pulsar_listen, or use a token"
                raise Refusal(reason, ErrorCode.NOT_AUTHENTICATED)
            owner, address = self._registered(hello.proxy_target)
            transport = await self._dial(address, is_encrypted=caller.port is PortKind.CLIENTS)
        except Refusal:
            self._failures.inc()
            raise
        passed = pb.Hello(relayed_to=self._identity(owner))
        passed.MergeFrom(hello)
        passed.ClearField("proxy_target")
        if caller.port is PortKind.PLAIN:
            if caller.principal == ANONYMOUS:
                # An owner on this host would accept a token that has crossed the network in plain text.
                passed.ClearField("method")
                passed.ClearField("credential")
            elif not is_loopback(split_address(address_of(transport.get_extra_info("peername")))[0]):
                transport.abort()
                raise Refusal("a token is not relayed in plain text: use pulsar+ssl://", ErrorCode.NOT_AUTHENTICATED)
        transport.write(frame("hello", passed))
        return transport

    def join(self, client: asyncio.Transport, owner: asyncio.Transport, on_client_lost: Callable[[], None]) -> None:
        def lost() -> None:
            self._streams.dec()
            on_client_lost()

        self._streams.inc()
        End(client, self._bytes.inc, lost, STALL_S).join(End(owner, self._bytes.inc))

    def _identity(self, broker_id: str) -> pb.Hello.Broker:
        return pb.Hello.Broker(cluster_id=self._cluster_id, broker_id=broker_id)

    def _registered(self, target: str) -> tuple[str, str]:
        """Returns the id and the address of the broker that a client has named."""
        wanted = _plain(target)
        for broker in self._broker.lookup.brokers():
            if broker.pulsar_address and _plain(broker.pulsar_address) == wanted:
                return broker.owner.broker_id, broker.pulsar_address
        raise Refusal(f"no broker has the address to relay to (address=`{target[:300]}`)", ErrorCode.NOT_READY)

    async def _dial(self, address: str, *, is_encrypted: bool) -> asyncio.Transport:
        host, port = split_address(address)
        context = _trusting(self._tls().roots if self._tls else b"") if is_encrypted else None
        try:
            async with asyncio.timeout(CONNECT_S):
                loop = asyncio.get_running_loop()
                transport, _ = await loop.create_connection(asyncio.Protocol, host.strip("[]"), port, ssl=context)
            if transport.is_closing() or not transport.get_extra_info("peername"):
                transport.abort()
                raise ConnectionResetError("the owner closed the connection")
            for option in SOCKET_OPTIONS:
                transport.get_extra_info("socket").setsockopt(*option)
        except OSError as error:
            raise Refusal(
                "cannot relay to the topic's broker: check that brokers reach each other's Pulsar addresses "
                f"(address=`{address}` cause=`{str(error) or 'no response'}`)",
                ErrorCode.NOT_READY,
            ) from None
        return transport


def _plain(address: str) -> str:
    """Removes the parts of a proxy target that only some clients send."""
    return address.rpartition("://")[2].replace("[", "").replace("]", "").lower()
