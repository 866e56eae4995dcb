"""How a broker connects to brokers, itself included: by TLS, if both sides have a port for it.

Records and messages name brokers by their registered address. So servers get TLS one at a time: each call finds out
which address the other broker has at the moment.
"""

from __future__ import annotations

from collections.abc import Callable

from magnetar.node.authorization import PortKind
from magnetar.placement.cluster_view import ClusterView, Reachable, address_at, is_at
from magnetar.rpc.channel import CHANNEL_OPTIONS, Channel, ChannelTls, open_channel
from magnetar.rpc.renewed_channel import RenewedChannel


class BrokerLinks:
    """tls    returns the newest certificate of this broker; None: it has no port for TLS between servers
    here      the address by which this process reaches itself. The one that others use may not work from its own host
    """

    def __init__(self, view: ClusterView, own: Reachable, tls: Callable[[], ChannelTls] | None) -> None:
        self._view = view
        self._own = own
        self._tls = tls
        self.here = ""

    def route(self, address: str) -> str:
        """Where to connect to the broker with this address."""
        if is_at(self._own, address):
            return self.here
        broker = None if self._tls is None else self._view.at(address)
        return address if broker is None else address_at(broker, PortKind.SERVERS)

    def connect(self, address: str) -> Channel:
        """Takes an address that `route` returned."""
        if self._tls is not None and address == self.here:
            # The certificate names the host that others use.
            name = self._own.internal_address.rpartition(":")[0].strip("[]")
            return RenewedChannel(address, self._tls, (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", name)))
        if self._tls is not None:
            return RenewedChannel(address, self._tls_at(address, self._tls))
        plain: Channel = open_channel(address)
        return plain

    def _tls_at(self, address: str, newest: Callable[[], ChannelTls]) -> Callable[[], ChannelTls | None]:
        """For each call: a broker that is not registered may come back, also with another kind of port there."""
        is_encrypted = False

        def tls() -> ChannelTls | None:
            nonlocal is_encrypted
            broker = self._view.at(address)
            if broker is not None:
                is_encrypted = broker.internal_address == address
            return newest() if is_encrypted else None

        return tls
