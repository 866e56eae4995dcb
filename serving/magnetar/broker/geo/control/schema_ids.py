"""Copies schemas to the peer under their own ids, because the payloads of messages contain those ids.

Brokers do not look into payloads, so they copy all schemas of the cluster. An id never changes its meaning, so the
order of the calls does not matter, and an id that the peer has confirmed need not be offered again.

Each cluster takes new ids only from its own residue class modulo 16. Two clusters therefore cannot give one id to
different schemas while they are disconnected.
"""

import hashlib
import json
from collections.abc import AsyncIterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from graphlib import TopologicalSorter

from magnetar.broker.geo.control.calls import call_peer_of, shown
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import required_namespace
from magnetar.catalog.errors import geo_conflict, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata import listing
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.schema_codec import decode_schema, schema_from_message, schema_to_message
from magnetar.metadata.model.schema_records import SCHEMA_ID_MAX, SchemaRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.schema_registry.checker import SchemaChecker
from magnetar.schema_registry.errors import SchemaProblem
from magnetar.schema_registry.identity import Match, guid_digest
from magnetar.schema_registry.store import RESIDUES, SchemaStore
from magnetar.shard.geo.peer import PeerConnection
from magnetar.v1 import geo_pb2 as pb

DIGESTS_MAX = 500
"""The maximum number of schemas that one call compares."""

COPIES_MAX = 20
COPY_BYTES = 1 << 20
"""A call that copies schemas is full when it has this many schemas or bytes."""


def digest_of(schema: SchemaRecord) -> bytes:
    """Returns a digest of everything that determines how messages with this schema are decoded."""
    meaning = [schema.type.value, schema.text, [(used.name, used.schema_id) for used in schema.references]]
    return hashlib.sha256(json.dumps(meaning).encode()).digest()[:16]


def chosen_residue(
    instance: str, own: int | None, peer: str, of_peer: int | None, others: Set[int] = frozenset()
) -> int:
    """Returns a residue that differs from the peer's, even if the peer is choosing its residue at the same time.

    Args:
        peer: The peer's instance id.
        others: The residues of the other peers of both clusters. Schemas are passed on from peer to peer.
    """
    if own is not None and own != of_peer and own not in others:
        return own

    def first_free(cluster: str, taken: Set[int | None]) -> int:
        first = hashlib.sha256(cluster.encode()).digest()[0]
        return min((one % RESIDUES for one in range(first, first + RESIDUES)), key=taken.__contains__)

    if of_peer is None and instance > peer:
        of_peer = first_free(peer, others)
    return first_free(instance, {of_peer, *others})


@dataclass(slots=True)
class Comparison:
    """The ids that the peer lacks, each with the ids that it references, and the ids that differ at the peer."""

    missing: dict[int, list[int]] = field(default_factory=dict)
    conflicting: list[int] = field(default_factory=list)


def id_conflict(ids: Sequence[int]) -> str:
    return (
        "the clusters use the same schema ids for different schemas, so consumers would misread messages: use a "
        "cluster without these ids, or add the peer with --without-schemas at both clusters if the replicated topics "
        f"use no schemas (schema_ids=`{shown(ids)}`)"
    )


class SchemaIds:
    """Methods raise RpcError or MetadataError."""

    def __init__(self, parts: ControlParts) -> None:
        self._parts = parts
        self.store = SchemaStore(parts.store, parts.keyspace)
        self._checker = SchemaChecker(self.store)

    # --- sending ---

    async def revision(self) -> int:
        """Returns a revision that increases whenever a schema is added."""
        return (await self.store.begin()).revision

    async def compare(self, connection: PeerConnection, *, since: int = 0, at_least: int = 0) -> Comparison:
        """Compares the schemas that were stored after the revision `since` with those of the peer."""
        result = Comparison()
        async for page in self._pages(since, at_least):
            request = pb.CompareSchemasRequest(digests={one: digest_of(schema) for one, schema in page.items()})
            response = await connection.call("CompareSchemas", request, pb.CompareSchemasResponse)
            result.conflicting += response.conflicting
            for one in page.keys() & set(response.missing):
                result.missing[one] = [used.schema_id for used in page[one].references]
        return result

    async def _pages(self, since: int, at_least: int) -> AsyncIterator[dict[int, SchemaRecord]]:
        keyspace = self._parts.keyspace
        prefix = keyspace.schemas_prefix()
        async for page in listing.pages(self._parts.store, prefix, page_keys=DIGESTS_MAX, at_least=at_least):
            if new := [item for item in page.items if item.create_revision > since]:
                yield {keyspace.parse_schema(item.key): decode_schema(item.value) for item in new}

    async def copy(self, record: GeoNamespace, *, since: int, at_least: int) -> bool:
        """Makes the peer store the schemas of `compare`, and returns whether it lacked any.

        A schema is sent after the schemas that it references.
        """
        connection, _ = await self._parts.connections.to(record)
        compared = await self.compare(connection, since=since, at_least=at_least)
        if compared.conflicting:
            raise geo_conflict(id_conflict(compared.conflicting))
        order = [one for one in TopologicalSorter(compared.missing).static_order() if one in compared.missing]
        request = pb.CopySchemasRequest(namespace=record.namespace)
        for schema_id in order:
            request.schemas.add(schema_id=schema_id, schema=schema_to_message(await self.store.record(schema_id)))
            if schema_id == order[-1] or len(request.schemas) == COPIES_MAX or request.ByteSize() >= COPY_BYTES:
                await call_peer_of(self._parts, record, request, pb.CopySchemasResponse)
                request.ClearField("schemas")
        return bool(order)

    # --- receiving ---

    @rpc("CompareSchemas", needs=Rule.REPLICATE, changes=Changes.NOTHING)
    async def respond_to_comparison(
        self, request: pb.CompareSchemasRequest, _context: Context
    ) -> pb.CompareSchemasResponse:
        digests: Mapping[int, bytes] = request.digests
        if len(digests) > DIGESTS_MAX:
            raise invalid_argument(f"a call may compare at most {DIGESTS_MAX} schemas")
        response = pb.CompareSchemasResponse()
        for schema_id in sorted(digests):
            if (found := await self.store.find(schema_id)) is None:
                response.missing.append(schema_id)
            elif digest_of(found) != digests[schema_id]:
                response.conflicting.append(schema_id)
        return response

    @rpc("CopySchemas", needs=Rule.REPLICATE, changes=Changes.ROUTINE)
    async def receive(self, request: pb.CopySchemasRequest, _context: Context) -> pb.CopySchemasResponse:
        record = await self._parts.callers.admit(required_namespace(request.namespace), request.sender)
        if (await self._parts.connections.peer_of(record)).without_schemas:
            raise geo_conflict("only one cluster has added its peer with --without-schemas: use it at both or neither")
        if len(request.schemas) > COPIES_MAX or not all(0 < one.schema_id <= SCHEMA_ID_MAX for one in request.schemas):
            raise invalid_argument(f"a call may copy at most {COPIES_MAX} schemas, with ids up to {SCHEMA_ID_MAX}")
        for one in request.schemas:
            try:
                await self._store_copy(one.schema_id, schema_from_message(one.schema))
            except DamagedRecord as error:
                raise geo_conflict(f"a schema cannot be copied: {error}") from None
        return await self._parts.callers.stamped(request.sender, pb.CopySchemasResponse())

    async def _store_copy(self, schema_id: int, schema: SchemaRecord) -> None:
        digests = [guid_digest(schema.guid)] if schema.guid else []
        # An older broker may have accepted an invalid schema. Consumers need only its id, and not its digests.
        with suppress(SchemaProblem):
            digests += (await self._checker.checked(schema)).digests(Match.NORMALIZED)
        for _ in range(CAS_ATTEMPTS):
            change = await self.store.begin()
            if (found := await self.store.find(schema_id)) is not None:
                if digest_of(found) != digest_of(schema):
                    raise geo_conflict(id_conflict([schema_id]))
                return
            await self.store.add_schema(change, schema_id, schema, digests)
            if await self.store.commit(change):
                return
        raise too_many_changes("schema", str(schema_id))
