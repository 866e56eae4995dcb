"""Tells the peer a namespace's term, generation and mode, and adopts the peer's if they are newer (`terms.py`)."""

from typing import cast

from magnetar.broker.geo import terms
from magnetar.broker.geo.callers import check_chosen, check_counter
from magnetar.broker.geo.control.calls import call_peer
from magnetar.broker.geo.control.markers import MarkerExchange
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.terms import SharedState
from magnetar.catalog.errors import geo_conflict, namespace_name
from magnetar.catalog.geo_records import StoredNamespace
from magnetar.catalog.policy import resolved
from magnetar.metadata.model.codec import encode_policy
from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.shard.geo.peer import CALL_S
from magnetar.v1 import geo_pb2 as pb


def state_to_message(record: GeoNamespace | None) -> pb.GeoState:
    state = SharedState() if record is None else terms.state_of(record)
    mode = cast("pb.GeoMode", state.mode.value)
    return pb.GeoState(term=state.term, generation=state.generation, is_enabled=state.is_enabled, mode=mode)


def state_from_message(message: pb.GeoState) -> SharedState:
    check_counter(max(message.term, message.generation))
    return SharedState(message.term, message.generation, message.is_enabled, mode_of(message.mode))


def mode_of(number: int) -> GeoMode:
    """Returns the mode with this number in a request. The default is one-way."""
    try:
        return GeoMode(number or GeoMode.ONE_WAY.value)
    except ValueError:
        raise invalid_argument(f"this broker does not know the mode: upgrade it (mode=`{number}`)") from None


def required_namespace(text: str) -> str:
    """Like `namespace_name`, but refuses an empty name."""
    if not text:
        raise invalid_argument("the request does not name a namespace: use the form tenant/namespace")
    return namespace_name(text)


class StateExchange:
    """Methods raise RpcError or MetadataError."""

    def __init__(self, parts: ControlParts, markers: MarkerExchange) -> None:
        self._parts = parts
        self._markers = markers
        self._records = parts.topics.geo

    async def exchange(self, record: GeoNamespace) -> GeoNamespace:
        """Returns the namespace's record after both clusters have stored the newer of their states.

        A restored cluster only asks, because its original may still be running.
        """
        peer = await self._parts.connections.peer_of(record)
        request = pb.ExchangeStateRequest(
            namespace=record.namespace,
            state=None if peer.is_restored or record.is_restored else state_to_message(record),
        )
        response = await call_peer(self._parts, peer, request, pb.ExchangeStateResponse)
        theirs, instance = state_from_message(response.state), await self._records.instance()

        def adopted(current: GeoNamespace | None) -> GeoNamespace:
            after = terms.merged(record.namespace, current, theirs, instance, peer)
            assert after is not None, "the record of a namespace is never deleted"
            is_confirmed = record.is_restored and after.peer == peer.name
            return terms.with_term_confirmed(after, instance, peer) if is_confirmed else after

        return (await self._records.change(record.namespace, adopted)).record

    async def ask(self, namespace: str, peer: GeoPeer, timeout_s: float = CALL_S) -> SharedState:
        """Returns the peer's state, and changes nothing."""
        request = pb.ExchangeStateRequest(namespace=namespace)
        response = await call_peer(self._parts, peer, request, pb.ExchangeStateResponse, timeout_s=timeout_s)
        return state_from_message(response.state)

    @rpc("ExchangeState", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def respond(self, request: pb.ExchangeStateRequest, _context: Context) -> pb.ExchangeStateResponse:
        namespace = required_namespace(request.namespace)
        peer = await self._parts.callers.identify(request.sender)
        theirs, instance = state_from_message(request.state), await self._records.instance()
        stored = await self._records.read_current(namespace)
        before = None if stored is None else stored.record
        if (first := terms.merged(namespace, before, theirs, instance, peer)) is not None and first != before:
            stored = await self._records.change(
                namespace, lambda current: terms.merged(namespace, current, theirs, instance, peer) or first
            )
        is_primary = stored is not None and stored.record.is_enabled and stored.record.is_primary
        if is_primary:
            await self._markers.verify(peer)  # The standby takes over the policy.
        policy, _ = resolved(await self._parts.topics.policies.over(f"{namespace}/"))
        response = pb.ExchangeStateResponse(state=state_for(stored, peer), policy=encode_policy(policy))
        return await self._parts.callers.stamped(request.sender, response) if is_primary else response


def state_for(stored: StoredNamespace | None, peer: GeoPeer) -> pb.GeoState:
    """Returns the state to report to a peer. Raises RpcError if that peer must not use this cluster's definitions."""
    if stored is not None and stored.record.is_enabled and stored.record.peer != peer.name:
        raise geo_conflict(
            f"the namespace is replicated to {stored.record.peer}, and it can have only one peer: run `magnetar geo "
            f"disable {stored.record.namespace}` at one of the clusters"
        )
    if stored is not None:
        check_chosen(stored.record, is_for_peer=True)
    return state_to_message(None if stored is None else stored.record)
