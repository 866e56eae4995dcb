"""Compares the policies that new topics of a namespace inherit in the two clusters.

A topic follows the primary's topic, but a topic that is created after a change of roles inherits the policies of the
new primary. The standby therefore takes over which subscriptions are replicated, and a retention time that is longer
than its own. Other values could delete messages of the standby's own topics, so operators only get a warning.
"""

from dataclasses import replace

from magnetar.broker.geo.control.calls import call_peer
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import state_from_message
from magnetar.broker.geo.control.topics import inheritable
from magnetar.broker.geo.terms import SharedState, state_of
from magnetar.catalog.errors import geo_conflict
from magnetar.catalog.policy import FIELDS, KAFKA_RETENTION_US, resolved
from magnetar.metadata.model.codec import DamagedRecord, decode_policy
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.metadata.model.records import Policy, RetentionPolicy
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
        """At the standby, takes over the primary's value of `geo_subscriptions`, and a longer retention time."""
        if record.is_primary:
            return
        before, cluster = await self._policies.read(record.namespace), await self._policies.read("")
        state, theirs = await self._of_peer(record.namespace, await self._parts.connections.peer_of(record))
        usual = cluster.geo.geo_subscriptions
        wanted = inheritable(theirs.geo.geo_subscriptions, usual, record.mode)
        current = usual if before.geo.geo_subscriptions is None else before.geo.geo_subscriptions
        after = before if wanted == current else replace(before, geo=replace(before.geo, geo_subscriptions=wanted))
        if _keeps_longer(theirs.keeping, resolved({"namespace": before, "cluster": cluster})[0].keeping):
            after = replace(after, keeping=replace(after.keeping, retention_us=theirs.keeping.retention_us))
        if state == state_of(record) and after != before:
            # Any other change of the policy makes the elected broker compare the policies again.
            await self._policies.change(record.namespace, lambda policy: after if policy == before else policy)

    async def _of_peer(self, namespace: str, peer: GeoPeer) -> tuple[SharedState, Policy]:
        request = pb.ExchangeStateRequest(namespace=namespace)
        response = await call_peer(self._parts, peer, request, pb.ExchangeStateResponse)
        try:
            return state_from_message(response.state), decode_policy(response.policy)
        except DamagedRecord as error:
            raise geo_conflict(f"a policy of the peer cannot be read: upgrade this cluster (cause=`{error}`)") from None


def _keeps_longer(theirs: RetentionPolicy, own: RetentionPolicy) -> bool:
    """Returns whether their retention time would only keep more here. Without one, a size limit keeps for any time."""
    if theirs.retention_bytes != own.retention_bytes or (own.retention_bytes and not own.retention_us):
        return False
    return (theirs.retention_us or 0) > (own.retention_us or KAFKA_RETENTION_US)
