"""Admin handlers that change a replicated namespace and also work while the peer is unavailable."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from magnetar.broker.geo import terms
from magnetar.broker.geo.control.calls import shown
from magnetar.broker.geo.control.definitions import Definitions
from magnetar.broker.geo.control.draining import Draining, shards_of
from magnetar.broker.geo.control.fresh_ids import ensure_fresh_ids
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import required_namespace
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.geo_topics import why_stopped
from magnetar.metadata.model.geo_codec import namespace_to_message
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer, GeoPhase
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc, sets_more_than
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.v1 import geo_admin_pb2 as pb

CONFIRM_S = 2.0
"""How long `failover` waits for a peer that is probably gone, and for the links of compacted topics."""

UNPROTECTED_MAX = 1_000
"""The maximum number of unprotected subscriptions in a response."""

STOPPED_MAX = 20
"""The maximum number of stopped topics that a response names."""

ALL_OF_TOPIC = "(all subscriptions)"

BYTES_PER_S_MIN = 1_000


def enabled(namespace: str, record: GeoNamespace | None) -> GeoNamespace:
    """Returns the record. Raises RpcError unless the namespace is replicated."""
    if record is None or not record.is_enabled:
        raise operation_refused(
            f"the namespace is not replicated: see `magnetar geo status`, or run `magnetar geo enable {namespace}`"
        )
    return record


class NamespaceAdmin:
    def __init__(self, parts: ControlParts, definitions: Definitions, draining: Draining) -> None:
        self._draining = draining
        self._parts = parts
        self._records = parts.topics.geo
        self._definitions = definitions

    @rpc("DisableGeo", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def disable(self, request: pb.DisableGeoRequest, _context: Context) -> pb.DisableGeoResponse:
        """Stops replicating in both clusters. Each keeps its topics, and unsent messages stay unsent.

        The primary stays in charge of the scheduled messages. A standby that cannot reach it therefore takes over.
        """
        namespace = required_namespace(request.namespace)

        stored, instance, lost = await self._records.read_current(namespace), await self._records.instance(), None
        if stored is not None and stored.record.is_enabled and not stored.record.is_primary:
            peer = await self._parts.connections.peer_of(stored.record)
            lost = peer if stored.record.is_restored or not await self._is_reachable(namespace, peer) else None

        def change(record: GeoNamespace | None) -> GeoNamespace:
            if record is not None and not record.is_enabled:
                return record
            record = enabled(namespace, record)
            if lost is not None:
                record = terms.failed_over(record, instance, lost)
            return terms.disabled(record, record.generation + 1)

        warnings = [] if lost is None else await ensure_fresh_ids(self._parts, namespace, dry_run=request.dry_run)
        record = await self._change(namespace, change, dry_run=request.dry_run)
        if not request.dry_run and await self._records.read_peer(record.peer) is not None:
            warnings += await self._definitions.try_sync(namespace, await self._definitions.topics.names(namespace))
        return pb.DisableGeoResponse(record=namespace_to_message(record), warnings=warnings)

    @rpc("ConfigureGeo", needs=Rule.ADMIN, changes=sets_more_than("namespace"))
    async def configure(self, request: pb.ConfigureGeoRequest, _context: Context) -> pb.ConfigureGeoResponse:
        namespace = required_namespace(request.namespace)
        if 0 < request.bytes_per_s < BYTES_PER_S_MIN:
            raise invalid_argument(f"the rate must be at least {BYTES_PER_S_MIN} bytes a second, or 0 for no limit")

        def change(current: GeoNamespace | None) -> GeoNamespace:
            record = enabled(namespace, current)
            if request.merge and not record.is_primary:
                raise operation_refused(
                    "the primary decides whether older messages may supersede its values: run the command at "
                    f"{record.peer} (namespace=`{namespace}`)"
                )
            return replace(
                record,
                is_paused=request.is_paused if request.HasField("is_paused") else record.is_paused,
                bytes_per_s=request.bytes_per_s if request.HasField("bytes_per_s") else record.bytes_per_s,
                merges=record.merges or request.merge,
            )

        record = await self._change(namespace, change, dry_run=request.dry_run)
        resumes = request.HasField("is_paused") and not request.is_paused
        warnings = await self._still_stopped(record) if resumes else ()
        return pb.ConfigureGeoResponse(record=namespace_to_message(record), warnings=warnings)

    async def _still_stopped(self, record: GeoNamespace) -> list[str]:
        """Returns the conflicts that neither resuming nor accepting a merge resolves."""
        if record.conflict:
            return [f"all topics stay stopped: {record.conflict}"]
        topics = self._parts.topics.beginning_with(f"{record.namespace}/")
        stopped = [one async for one, _ in topics if one.geo.is_linked and not one.is_hidden and why_stopped(one)]
        warnings = [f"{one.topic} stays stopped: {why_stopped(one)}" for one in stopped[:STOPPED_MAX]]
        if len(stopped) > STOPPED_MAX:
            warnings.append(f"{len(stopped):,} topics stay stopped in all: see `magnetar geo status`")
        return warnings

    @rpc("FailOver", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def fail_over(self, request: pb.FailOverRequest, _context: Context) -> pb.FailOverResponse:
        """Makes this cluster the primary in a new term. The elected broker tells the peer as soon as it responds."""
        namespace = required_namespace(request.namespace)
        stored = await self._records.read_current(namespace)
        record = enabled(namespace, None if stored is None else stored.record)
        if await self._is_confirmed_primary(record):
            return pb.FailOverResponse(record=namespace_to_message(record))
        unprotected = await self.unprotected(namespace)
        if unprotected and not request.accept_loss:
            raise operation_refused(
                "this cluster lacks messages that subscriptions may not have consumed, and replication will not bring "
                f"them: pass --accept-loss to fail over anyway (subscriptions=`{shown(unprotected)}`)"
            )
        peer, instance = await self._parts.connections.peer_of(record), await self._records.instance()
        warnings = await ensure_fresh_ids(self._parts, namespace, dry_run=request.dry_run)
        held_back, was_restored = await self._held_back(record), record.is_restored
        for topic in [] if request.dry_run else held_back:
            await self._parts.topics.mark_diverged(topic)

        def change(current: GeoNamespace | None) -> GeoNamespace:
            return terms.failed_over(enabled(namespace, current), instance, peer)

        record = await self._change(namespace, change, dry_run=request.dry_run)
        response = pb.FailOverResponse(record=namespace_to_message(record), unprotected=unprotected, warnings=warnings)
        if held_back:
            response.warnings.append(
                f"these compacted topics have older messages that {peer.name} has not accepted, so their replication "
                f"stops until you run `magnetar geo reseed` there: {shown(held_back)}"
            )
        if request.dry_run and not was_restored and await self._is_reachable(namespace, peer):
            response.warnings.append(
                f"{peer.name} responds, so you may be able to switch instead, which repeats and delays no message: see "
                f"`magnetar geo status {namespace}`, and run `magnetar geo switch` there"
            )
        return response

    async def _is_reachable(self, namespace: str, peer: GeoPeer) -> bool:
        try:
            await self._definitions.states.ask(namespace, peer, CONFIRM_S)
        except RpcError:
            return False
        return True

    async def _held_back(self, record: GeoNamespace) -> list[str]:
        """Returns the compacted topics that still have unsent messages from this standby's time as the primary.

        The peer refuses these messages only while it is the primary. As the standby it would append them after its
        newer messages, and so end up with other values than this cluster. If an owner does not respond, its topic is
        counted too.
        """
        if record.is_primary or not record.is_failover:
            return []
        found = self._parts.topics.beginning_with(f"{record.namespace}/")
        topics = [one async for one, _ in found if one.policy.keeping.compacts and one.geo.peer_origin]
        shards = shards_of(one for one in topics if not one.is_hidden and not why_stopped(one))
        shards = list(await self._draining.ask(shards, pb.DRAIN_STEP_CHECK_SENT))
        # A link that has just started counts the messages from the peer as unsent until it has read them.
        time = asyncio.get_running_loop().time
        deadline = time() + CONFIRM_S
        while shards and time() < deadline:
            await asyncio.sleep(CONFIRM_S / 20)
            shards = list(await self._draining.ask(shards, pb.DRAIN_STEP_CHECK_SENT))
        return sorted({shard.topic for shard in shards})

    async def _is_confirmed_primary(self, record: GeoNamespace) -> bool:
        """Returns whether this cluster is the primary, and the peer has no higher term.

        Otherwise even a primary needs a new term. The peer may have failed over before, and its term must not win over
        the operator's last command.
        """
        if record.is_primary and record.phase is GeoPhase.ACTIVE:
            with suppress(RpcError):
                peer = await self._parts.connections.peer_of(record)
                theirs = await self._definitions.states.ask(record.namespace, peer, CONFIRM_S)
                if theirs.term <= record.term:
                    return True
                await self._parts.callers.adopt_term(record, peer, theirs.term)
        return False

    async def unprotected(self, namespace: str) -> list[str]:
        """Returns the unprotected subscriptions as "topic subscription". Those of a stopped topic are one item."""
        found: list[str] = []
        async for record, _ in self._parts.topics.beginning_with(f"{namespace}/"):
            if record.geo.is_linked and not record.is_hidden:
                is_stopped = bool(why_stopped(record))
                names = [ALL_OF_TOPIC] if is_stopped else await self._parts.subscriptions.unprotected(record.topic)
                found += [f"{record.topic} {name}" for name in names]
            if len(found) >= UNPROTECTED_MAX:
                break
        return found[:UNPROTECTED_MAX]

    async def _change(
        self, namespace: str, change: Callable[[GeoNamespace | None], GeoNamespace], *, dry_run: bool
    ) -> GeoNamespace:
        if dry_run:
            stored = await self._records.read(namespace)
            return change(None if stored is None else stored.record)
        return (await self._records.change(namespace, change)).record
