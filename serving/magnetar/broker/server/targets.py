"""Decides whether a call is meant for this broker. See `CallTarget` in `common.proto`."""

from magnetar.broker.server.relay import Relay
from magnetar.node.authorization import PortKind
from magnetar.node.rpc import RpcError
from magnetar.node.server import PortCertificate
from magnetar.placement.cluster_view import ClusterView, Reachable, address_at, is_at
from magnetar.shard.metrics import RelayMetrics
from magnetar.v1.common_pb2 import ERROR_REASON_WRONG_SERVER, BrokerIdentity, CallTarget


class BrokerTargets:
    """Implements `node.rpc.Targets`. `cluster_id` is set before the ports are opened."""

    def __init__(
        self,
        own: Reachable,
        view: ClusterView,
        certificate: PortCertificate | None,
        metrics: RelayMetrics,
        *,
        relays: bool,
    ) -> None:
        self.relay = Relay(view, self.peer, certificate, metrics, is_enabled=relays)
        self.cluster_id = ""
        self._own = own
        self._view = view

    def identity(self, port: PortKind) -> BrokerIdentity:
        return BrokerIdentity(cluster_id=self.cluster_id, address=address_at(self._own, port))

    def peer(self, address: str) -> CallTarget:
        """Returns the target of a call to the broker of this cluster that has this address."""
        return CallTarget(address=address, cluster_ids=[self.cluster_id] if self.cluster_id else [])

    def check(self, target: CallTarget) -> str:
        # The caller is not authenticated yet, so the errors say nothing about this broker.
        if self.cluster_id and target.cluster_ids and self.cluster_id not in target.cluster_ids:
            raise _wrong_server("a broker of another cluster")
        if not target.address or is_at(self._own, target.address):
            return ""
        if target.may_relay:
            return target.address
        if not target.is_configured or self._view.at(target.address) is not None:
            raise _wrong_server("a different broker")
        return ""


def _wrong_server(who: str) -> RpcError:
    return RpcError(ERROR_REASON_WRONG_SERVER, f"{who} answers at this address: check DNS and advertised_address")
