"""Connections from a broker to other brokers and to itself, using TLS if both sides have a TLS port.

Records and messages identify brokers by their registered address. Each call looks up the ports that the other broker
currently has, so TLS can be enabled on one server at a time.
"""

from collections.abc import Callable

from magnetar.node.authorization import PortKind
from magnetar.placement.cluster_view import ClusterView, Reachable, address_at, is_at
from magnetar.rpc.channel import CHANNEL_OPTIONS, Channel, ChannelTls, open_channel
from magnetar.rpc.renewed_channel import RenewedChannel


class BrokerLinks:
    """Chooses the address and the channel type for calls to a broker.

    Args:
        tls: Returns this broker's newest certificate. The argument is None if the broker has no port for TLS between
            servers.

    Attributes:
        here: The address at which this process reaches itself. The advertised address may not work from its own host.
    """

    def __init__(self, view: ClusterView, own: Reachable, tls: Callable[[], ChannelTls] | None) -> None:
        self._view = view
        self._own = own
        self._tls = tls
        self.here = ""

    def route(self, address: str) -> str:
        """Returns the address to connect to for the broker with this registered address."""
        if is_at(self._own, address):
            return self.here
        broker = None if self._tls is None else self._view.at(address)
        return address if broker is None else address_at(broker, PortKind.SERVERS)

    def connect(self, address: str) -> Channel:
        """Opens a channel to an address that `route` returned."""
        if self._tls is not None and address == self.here:
            # Verify the certificate against the advertised host name, because the certificate was issued for that name.
            name = self._own.internal_address.rpartition(":")[0].strip("[]")
            return RenewedChannel(address, self._tls, (*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", name)))
        if self._tls is not None:
            return RenewedChannel(address, self._tls_at(address, self._tls))
        plain: Channel = open_channel(address)
        return plain

    def _tls_at(self, address: str, newest: Callable[[], ChannelTls]) -> Callable[[], ChannelTls | None]:
        """Returns a function that decides on each call whether to use TLS.

        The choice cannot be made just once, because a broker may restart at the same address with TLS turned on or off.
        """
        is_encrypted = False

        def tls() -> ChannelTls | None:
            nonlocal is_encrypted
            broker = self._view.at(address)
            if broker is not None:
                is_encrypted = broker.internal_address == address
            return newest() if is_encrypted else None

        return tls
