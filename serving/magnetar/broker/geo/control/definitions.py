"""Brings the definitions of a namespace in the two clusters into agreement: schemas, subjects and topics.

A cluster first asks the peer to *refresh* some definitions, which the peer does by reading them from this cluster. It
then reads the peer's definitions itself. After both steps, a new topic exists and is paired in both clusters.

Each cluster changes only its own records, so a late call cannot bring back an older definition. Schemas never change,
so they are sent directly, before their messages.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from magnetar.broker.geo.callers import check_chosen, check_not_restored
from magnetar.broker.geo.control.calls import SharedRuns, call_peer_of
from magnetar.broker.geo.control.markers import MarkerExchange
from magnetar.broker.geo.control.namespace_policies import NamespacePolicies
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.schema_ids import SchemaIds
from magnetar.broker.geo.control.states import StateExchange, required_namespace
from magnetar.broker.geo.control.subjects_task import SubjectSync
from magnetar.broker.geo.control.topics_task import TOPICS_MAX, TopicSync, checked_topics
from magnetar.catalog.errors import RETRY_AFTER_MS, geo_conflict
from magnetar.catalog.geo_records import StoredNamespace
from magnetar.catalog.geo_topics import why_stopped
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import geo_pb2 as pb

SYNC_S = 10.0
SYNC_ATTEMPTS = 4
"""An admin call waits this long, and makes this many attempts, for its change to reach the peer."""


class Definitions:
    """The steps that the elected broker and the admin calls share. All of them can be repeated, by any broker.

    Methods raise RpcError or MetadataError.
    """

    def __init__(self, parts: ControlParts) -> None:
        self._parts = parts
        self._records = parts.topics.geo
        self.markers = MarkerExchange(parts)
        self.states = StateExchange(parts, self.markers)
        self.schemas = SchemaIds(parts)
        self.subjects = SubjectSync(parts, self.schemas.store, self.markers)
        self.topics = TopicSync(parts, self.markers)
        self.policies = NamespacePolicies(parts)
        self._schema_runs: dict[str, SharedRuns] = {}
        self._copied: dict[str, tuple[int, int]] = {}
        """By namespace, the revisions of its record and of the schemas when the peer last had all schemas."""

    async def stored(self, namespace: str) -> StoredNamespace:
        """Returns the known record of a namespace that is or was replicated."""
        stored = self._records.namespaces.get(namespace) or await self._records.read(namespace)
        if stored is None:
            raise geo_conflict(f"the namespace is not replicated: run `magnetar geo enable {namespace}`")
        return stored

    async def before_send(self, namespace: str) -> None:
        """Returns when the peer may be sent the messages that were read before this call.

        Raises RpcError(GEO_CONFLICT) if this cluster is a copy, or if the clusters disagree about a schema.
        """
        await self.check_original(namespace)
        if conflict := (await self.stored(namespace)).record.conflict:
            raise geo_conflict(conflict)
        await self.copy_schemas(namespace)

    async def check_original(self, namespace: str) -> None:
        """Raises RpcError(GEO_CONFLICT) if this cluster is a copy of the cluster that the namespace's peer knows."""
        peer = await self._parts.connections.peer_of((await self.stored(namespace)).record)
        await self.markers.verify(peer)
        check_chosen((await self.stored(namespace)).record)
        self.markers.note_traffic(peer)

    async def agree(self, record: GeoNamespace) -> GeoNamespace:
        """Exchanges the namespace's state with the peer, after checking that this cluster is not a copy."""
        peer = await self._parts.connections.peer_of(record)
        if not peer.is_restored:
            await self.markers.verify(peer)
        return await self.states.exchange(record)

    async def sync(self, namespace: str, topics: Sequence[str]) -> None:
        """Takes all steps for the given topics."""
        names = sorted(set(topics))
        record = (await self.stored(namespace)).record
        if not record.is_enabled:
            await self.attach(namespace, names)
        if (await self.agree(record)).is_enabled:
            await self.check_original(namespace)
            failed = await self.sync_topics(namespace, names)
            await self.sync_namespace(namespace)
            if failed:
                raise next(iter(failed.values()))

    async def try_sync(self, namespace: str, topics: Sequence[str]) -> list[str]:
        """Like `sync`, for an admin call whose change is stored already. Returns a warning instead of failing."""
        problem, backoff = "it takes more than a few seconds", ExponentialBackoff(self._parts.rng.random)
        with suppress(TimeoutError):
            async with asyncio.timeout(SYNC_S):
                for _ in range(SYNC_ATTEMPTS):
                    try:
                        await self.sync(namespace, topics)
                        return []
                    except (RpcError, MetadataError) as error:
                        problem = str(error)
                    await asyncio.sleep(backoff.next_s())
        return [f"the change is stored, and the brokers keep trying to apply it at the peer: {problem}"]

    # --- schemas and subjects ---

    async def copy_schemas(self, namespace: str) -> None:
        if namespace not in self._schema_runs:
            self._schema_runs[namespace] = SharedRuns(partial(self._copy_schemas, namespace))
        await self._schema_runs[namespace].run()

    async def _copy_schemas(self, namespace: str) -> None:
        stored = await self.stored(namespace)
        if (await self._parts.connections.peer_of(stored.record)).without_schemas:
            return
        revision = await self.schemas.revision()
        record_revision, since = self._copied.get(namespace, (0, 0))
        if record_revision != stored.mod_revision:
            since = 0  # The peer may have been replaced or restored.
        elif revision <= since:
            return
        if await self.schemas.copy(stored.record, since=since, at_least=revision):
            # A cluster that isolates tenants lets consumers read only the schemas that are in their tenant's subjects.
            await self._ask_to_refresh(stored.record, [], subjects=True)
        self._copied[namespace] = stored.mod_revision, revision

    async def sync_namespace(self, namespace: str) -> None:
        """Brings the definitions that belong to no single topic into agreement: schemas, subjects and the policy."""
        await self.copy_schemas(namespace)
        is_complete = await self._ask_to_refresh((await self.stored(namespace)).record, [], subjects=True)
        if not await self._pull_namespace(namespace) or not is_complete:
            raise unavailable(
                f"the schema subjects are still being copied: try again (namespace=`{namespace}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )

    async def _pull_namespace(self, namespace: str) -> bool:
        await self.policies.follow((await self.stored(namespace)).record)
        return await self.subjects.pull(await self.stored(namespace))

    # --- topics ---

    async def attach(self, namespace: str, names: Sequence[str]) -> None:
        """Links and unlinks topics as their policies demand. This works without the peer."""
        policies = await self.topics.policies(namespace)

        async def one(name: str) -> None:
            found = await self.topics.attach(name, policies)
            if found is not None and not found.record.is_hidden and not found.record.geo.is_linked:
                await self._parts.subscriptions.sync(name)

        await bounded_map(one, names)

    async def sync_topics(self, namespace: str, names: Sequence[str]) -> dict[str, RpcError]:
        """Brings topics and their subscriptions into agreement, and returns the errors of single topics by name."""
        for first in range(0, len(names), TOPICS_MAX):
            some = names[first : first + TOPICS_MAX]
            await self._ask_to_refresh((await self.stored(namespace)).record, some)
            if await self.topics.pull(namespace, some):
                # This cluster has created topics, with which the peer can now pair its own.
                await self._ask_to_refresh((await self.stored(namespace)).record, some)
        errors = zip(names, await bounded_map(self._sync_subscriptions, names), strict=True)
        return {name: error for name, error in errors if error is not None}

    async def _sync_subscriptions(self, topic: str) -> RpcError | None:
        found = await self._parts.topics.find(topic)
        if found is not None and not found.record.is_hidden and found.record.geo.is_linked:
            try:
                await self._parts.subscriptions.sync(topic)
            except RpcError as refused:
                # Repeating is useless for a stopped topic. It is compared again when its record changes.
                return None if why_stopped(found.record) else refused
        return None

    async def _ask_to_refresh(self, record: GeoNamespace, topics: Sequence[str], *, subjects: bool = False) -> bool:
        check_not_restored(peer := await self._parts.connections.peer_of(record))
        await self.markers.renew(peer)  # No copy of the disks that has older definitions is accepted from now on.
        request = pb.RefreshDefinitionsRequest(namespace=record.namespace, topics=topics, subjects=subjects)
        return (await call_peer_of(self._parts, record, request, pb.RefreshDefinitionsResponse)).is_complete

    @rpc("RefreshDefinitions", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def refresh(self, request: pb.RefreshDefinitionsRequest, _context: Context) -> pb.RefreshDefinitionsResponse:
        """Handles the peer's request to read its definitions."""
        namespace = required_namespace(request.namespace)
        names = checked_topics(request.topics, namespace)
        await self._parts.callers.admit(namespace, request.sender)
        await self._records.read(namespace)
        is_complete = not request.subjects or await self._pull_namespace(namespace)
        if names:
            await self.topics.pull(namespace, names)
        return pb.RefreshDefinitionsResponse(is_complete=is_complete)
