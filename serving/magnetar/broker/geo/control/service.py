"""Assembles the components of this package. `definitions.py` and `leader.py` say how they work together."""

from __future__ import annotations

from collections.abc import Mapping

from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.draining import Draining
from magnetar.broker.geo.control.enabling import Enabling
from magnetar.broker.geo.control.leader import Leader
from magnetar.broker.geo.control.namespaces import NamespaceAdmin
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.peers import PeerAdmin
from magnetar.broker.geo.control.reseeding import Reseeding
from magnetar.broker.geo.control.switching import Switching
from magnetar.node.rpc import UnaryHandler


class GeoControl:
    def __init__(self, parts: ControlParts) -> None:
        self.definitions = Definitions(parts)
        self.before_send = self.definitions.before_send
        self.check_original = self.definitions.check_original
        self._peers = PeerAdmin(parts, self.definitions)
        self._enabling = Enabling(parts, self.definitions, self._peers)
        self._draining = Draining(parts)
        self._namespaces = NamespaceAdmin(parts, self.definitions, self._draining)
        self._reseeding = Reseeding(parts, self.definitions)
        self.switching = Switching(parts, self.definitions, self._namespaces, self._draining)
        self.leader = Leader(parts, self.definitions, self.switching.run)

    def peer_methods(self) -> Mapping[str, UnaryHandler]:
        definitions = self.definitions
        return {
            "GreetPeer": self._peers.greet,
            "ExchangeMarker": definitions.markers.exchange,
            "ExchangeState": definitions.states.respond,
            "CompareSchemas": definitions.schemas.respond_to_comparison,
            "CopySchemas": definitions.schemas.receive,
            "ListSubjectCopies": definitions.subjects.list_copies,
            "ListDefinitions": definitions.topics.list_definitions,
            "RefreshDefinitions": definitions.refresh,
            "DescribeStandby": self.switching.describe_standby,
        }

    def admin_methods(self) -> Mapping[str, UnaryHandler]:
        return {
            "AddPeer": self._peers.add,
            "RemovePeer": self._peers.remove,
            "ListPeers": self._peers.list_peers,
            "EnableGeo": self._enabling.enable,
            "DisableGeo": self._namespaces.disable,
            "ConfigureGeo": self._namespaces.configure,
            "SwitchPrimary": self.switching.begin,
            "DrainShard": self._draining.respond,
            "FailOver": self._namespaces.fail_over,
            "ReseedTopic": self._reseeding.reseed,
        }
