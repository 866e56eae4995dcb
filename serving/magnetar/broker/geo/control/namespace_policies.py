"""Compares the policies that new topics of a namespace inherit in the two clusters.

A topic follows the primary's topic, but a topic that is created after a change of roles inherits the policies of the
new primary. The standby therefore takes over which subscriptions are replicated. The other values also apply to the
standby's own topics, whose messages a copied retention could delete, so operators only get a warning about those.
"""

from dataclasses import replace

from magnetar.broker.geo.control.calls import call_peer
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import state_from_message
from magnetar.broker.geo.control.topics import inheritable
from magnetar.broker.geo.terms import SharedState, state_of
from magnetar.catalog.errors import geo_conflict
from magnetar.catalog.policy import FIELDS, resolved
from magnetar.metadata.model.codec import DamagedRecord, decode_policy
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.metadata.model.records import Policy
from magnetar.v1 import geo_pb2 as pb


class NamespacePolicies:
    """Methods raise RpcError or MetadataError."""

    def __init__(self, parts: ControlParts) -> None:
        self._parts = parts
        self._policies = parts.topics.policies

    async def warnings(self, namespace: str, peer: GeoPeer) -> list[str]:
        own, (_, theirs) = resolved(await self._policies.over(f"{namespace}/"))[0], await self._of_peer(namespace, peer)
        different = [
            name
            for name, (part, field) in FIELDS.items()
            if (part == "keeping" or name == "geo")
            and getattr(getattr(own, part), field) != getattr(getattr(theirs, part), field)
        ]
        if not different:
            return []
        return [
            f"topics that are created while {peer.name} is the primary get other values for {', '.join(different)}: "
            f"set the same values with `magnetar namespaces policy {namespace}` in both clusters"
        ]

    async def follow(self, record: GeoNamespace) -> None:
        """At the standby, takes over the primary's value of `geo_subscriptions`."""
        if record.is_primary:
            return
        before, cluster = await self._policies.read(record.namespace), await self._policies.read("")
        state, theirs = await self._of_peer(record.namespace, await self._parts.connections.peer_of(record))
        usual = cluster.geo.geo_subscriptions
        wanted = inheritable(theirs.geo.geo_subscriptions, usual, record.mode)
        current = usual if before.geo.geo_subscriptions is None else before.geo.geo_subscriptions
        if state == state_of(record) and wanted != current:
            after = replace(before, geo=replace(before.geo, geo_subscriptions=wanted))
            # Any other change of the policy makes the elected broker compare the policies again.
            await self._policies.change(record.namespace, lambda policy: after if policy == before else policy)

    async def _of_peer(self, namespace: str, peer: GeoPeer) -> tuple[SharedState, Policy]:
        request = pb.ExchangeStateRequest(namespace=namespace)
        response = await call_peer(self._parts, peer, request, pb.ExchangeStateResponse)
        try:
            return state_from_message(response.state), decode_policy(response.policy)
        except DamagedRecord as error:
            raise geo_conflict(f"a policy of the peer cannot be read: upgrade this cluster (cause=`{error}`)") from None
