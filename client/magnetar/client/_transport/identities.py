"""Decides which broker must answer at an address.

The application's *configured* addresses define the cluster. A new cluster may take them over, so that a client
continues when its server is recreated or replaced by another region (see `one_cluster.py`). All other addresses were
learned from a cluster, and only the broker that this cluster means may answer there.
"""

from collections.abc import Iterable

from magnetar.rpc.addressing import OWNER_METHODS, PROBE_METHOD
from magnetar.v1.common_pb2 import BrokerIdentity, CallTarget

_GEO_SERVICE = "/magnetar.v1.GeoService/"


class Identities:
    """Remembers who last answered at each configured address. Without such addresses, any broker may answer."""

    def __init__(self, configured: Iterable[str] = ()) -> None:
        self.configured: dict[str, BrokerIdentity | None] = dict.fromkeys(configured)
        """The identity is None before the first response, and empty if the broker is too old to name itself."""
        self.has_changed_cluster = False
        """Whether more than one cluster has answered at the configured addresses."""
        self._first_cluster_id = ""

    def answered(self, address: str, identity: BrokerIdentity) -> None:
        if address in self.configured:
            self.configured[address] = identity
            self._first_cluster_id = self._first_cluster_id or identity.cluster_id
            self.has_changed_cluster |= identity.cluster_id not in ("", self._first_cluster_id)

    def names_itself(self, address: str) -> bool:
        return self.configured[address] not in (None, BrokerIdentity())

    def bootstrap_addresses(self) -> list[str]:
        """Returns the configured addresses, beginning with those at which a broker has named itself."""
        return sorted(self.configured, key=lambda address: not self.names_itself(address))

    def bootstrap_of(self, learned: str) -> str:
        """Returns the configured address at which the broker with this learned address has answered, or ""."""
        found = (bootstrap for bootstrap, one in self.configured.items() if one is not None and one.address == learned)
        return "" if learned in self.configured else next(found, "")

    def target(self, address: str, method: str) -> CallTarget:
        """Returns who must answer a call of this method at this address."""
        if self.configured and address not in self.configured:
            clusters = {identity.cluster_id for identity in self.configured.values() if identity is not None}
            return CallTarget(address=address, cluster_ids=() if "" in clusters else sorted(clusters))
        needs_owner = method in OWNER_METHODS or method == PROBE_METHOD or method.startswith(_GEO_SERVICE)
        return CallTarget(address=address if needs_owner else "", is_configured=True)
