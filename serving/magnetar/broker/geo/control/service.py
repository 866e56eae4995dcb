"""Assembles the components of this package. `definitions.py` and `leader.py` say how they work together."""

from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.draining import Draining
from magnetar.broker.geo.control.enabling import Enabling
from magnetar.broker.geo.control.key_checks import KeyChecks
from magnetar.broker.geo.control.leader import Leader
from magnetar.broker.geo.control.lost_keys import Inspect
from magnetar.broker.geo.control.namespaces import NamespaceAdmin
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.peers import PeerAdmin
from magnetar.broker.geo.control.reseeding import Reseeding
from magnetar.broker.geo.control.switching import Switching


class GeoControl:
    def __init__(self, parts: ControlParts, inspect: Inspect) -> None:
        self.definitions = Definitions(parts)
        self.before_send = self.definitions.before_send
        self.check_original = self.definitions.check_original
        self._peers = PeerAdmin(parts, self.definitions)
        self._enabling = Enabling(parts, self.definitions, self._peers)
        self._draining = Draining(parts)
        self._namespaces = NamespaceAdmin(parts, self.definitions, self._draining)
        self._reseeding = Reseeding(parts, self.definitions, self._draining)
        keys = KeyChecks(inspect, parts.tasks)
        self.switching = Switching(parts, self.definitions, self._namespaces, self._draining, keys)
        self.leader = Leader(parts, self.definitions, self.switching.run)

    def rpc_components(self) -> tuple[object, ...]:
        """Returns the components that declare RPC handlers."""
        definitions = self.definitions
        exchanges = definitions.markers, definitions.states, definitions.schemas, definitions.subjects
        commands = self._peers, self._enabling, self._namespaces, self.switching, self._draining, self._reseeding
        return definitions, definitions.topics, *exchanges, *commands
