"""Reads the schema subjects of a namespace from the peer, and updates this cluster's copies (`subjects.py`).

Each cluster changes only its own copies, with a compare-and-set on what it read before it asked the peer. A late
response can therefore not undo a newer change.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from magnetar.broker.geo.control.calls import call_peer, shown
from magnetar.broker.geo.control.markers import MarkerExchange
from magnetar.broker.geo.control.parts import ControlParts
from magnetar.broker.geo.control.states import required_namespace, state_for
from magnetar.broker.geo.control.subjects import Subject, conflicting_version, is_contained, merged, without_withdrawn
from magnetar.catalog.errors import geo_conflict
from magnetar.catalog.geo_records import StoredNamespace, namespace_of
from magnetar.metadata import listing
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPeer
from magnetar.metadata.model.schema_codec import (
    decode_subject_settings,
    decode_subject_version,
    encode_subject_settings,
    encode_subject_version,
)
from magnetar.metadata.model.schema_records import SubjectSettings, SubjectVersion
from magnetar.metadata.store import COMPARES_MAX, Delete, Put, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.schema_registry.store import SchemaStore
from magnetar.schema_registry.subjects import checked_subject, from_key, to_key
from magnetar.v1 import geo_pb2 as pb
from magnetar.wire.names import InvalidName

PAGE_BYTES = 1 << 20
WRITES_MAX = COMPARES_MAX - 1


@dataclass(slots=True)
class PeerSubjects:
    """The peer's subjects. `follows` is true if the peer is a standby that has finished merging in `term`."""

    subjects: dict[str, Subject] = field(default_factory=dict)
    term: int = 0
    follows: bool = False


def subject_conflict(own: Mapping[str, Subject], peer: Mapping[str, Subject]) -> str:
    """Returns the error message for the subjects that both clusters have changed, or "" if there are none."""
    found = [(name, conflicting_version(own[name], peer[name])) for name in sorted(own.keys() & peer.keys())]
    names = [f"{name} version {version}" for name, version in found if version]
    if not names:
        return ""
    return (
        "the clusters have different schemas under the same version of a subject: run `magnetar schemas delete "
        "SUBJECT` at the standby, which keeps its messages readable, and register its schema again at the primary "
        f"(subjects=`{shown(names)}`)"
    )


class SubjectSync:
    """Methods raise RpcError or MetadataError."""

    def __init__(self, parts: ControlParts, schemas: SchemaStore, markers: MarkerExchange) -> None:
        self._parts = parts
        self._markers = markers
        self._keyspace = parts.keyspace
        self._schemas = schemas

    async def pull(self, stored: StoredNamespace) -> bool:
        """Updates this cluster's subjects. Returns False if the update is incomplete and has to be repeated."""
        record = stored.record
        peer = await self._parts.connections.peer_of(record)
        if peer.without_schemas:
            await self._note(stored, replace(record, conflict=""))
            return True
        own, revisions = await self.own(record.namespace)
        theirs = await self.of_peer(record.namespace, peer)
        if theirs.term != record.term:
            return False
        if record.is_primary and theirs.follows:
            await self._note(stored, replace(record, conflict=""))
            return True
        mine, other = own, theirs.subjects
        if record.is_primary:
            other = without_withdrawn(other, mine)
        else:
            mine = without_withdrawn(mine, other)
        pairs = {name: (mine.get(name, Subject()), other.get(name, Subject())) for name in sorted({*mine, *other})}
        follows = not record.is_primary and (
            record.subjects_term == record.term or all(is_contained(*pair) for pair in pairs.values())
        )
        is_complete = True
        for name, pair in pairs.items():
            after = pair[1] if follows else merged(*pair)
            is_complete &= await self._store(stored, name, own.get(name, Subject()), after, revisions)
        conflict, term = ("", record.term) if follows else (subject_conflict(mine, other), record.subjects_term)
        await self._note(stored, replace(record, conflict=conflict, subjects_term=term))
        return is_complete and (follows or record.is_primary or bool(conflict))

    async def _note(self, stored: StoredNamespace, after: GeoNamespace) -> None:
        """Stores the outcome in the namespace's record, unless that record has changed in the meantime."""
        if after != stored.record:
            await self._parts.topics.geo.change(
                after.namespace, lambda current: after if current is None or current == stored.record else current
            )

    async def _store(
        self, stored: StoredNamespace, name: str, before: Subject, after: Subject, revisions: Mapping[str, int]
    ) -> bool:
        """Replaces a subject. Returns False if one of its schemas has not arrived yet, or after a concurrent change."""
        if before == after:
            return True
        for version in after.versions.values():
            if await self._schemas.find(version.schema_id) is None:
                return False
        old, new = dict(self._encoded(name, before)), dict(self._encoded(name, after))
        keys = sorted(key for key in old.keys() | new.keys() if old.get(key) != new.get(key))
        in_role = self._parts.topics.geo.is_unchanged(stored.record.namespace, stored)
        for first in range(0, len(keys), WRITES_MAX):
            some = keys[first : first + WRITES_MAX]
            compares = [in_role, *(unchanged(key, revisions.get(key, 0)) for key in some)]
            writes = [Put(key, new[key]) if key in new else Delete(key) for key in some]
            if not (await self._parts.store.txn(compares, writes)).succeeded:
                return False
        return True

    def _encoded(self, name: str, subject: Subject) -> Iterator[tuple[str, bytes]]:
        for number, version in subject.versions.items():
            yield self._keyspace.subject_version(to_key(name), number), encode_subject_version(version)
        if subject.settings != SubjectSettings():
            yield self._keyspace.schema_settings(to_key(name)), encode_subject_settings(subject.settings)

    # --- listing ---

    async def own(self, namespace: str) -> tuple[dict[str, Subject], dict[str, int]]:
        """Returns this cluster's subjects of a namespace, and the revisions of their keys."""
        versions, settings = defaultdict[str, dict[int, SubjectVersion]](dict), dict[str, SubjectSettings]()
        revisions = {}
        async for item in listing.items(self._parts.store, self._keyspace.subject_versions_prefix()):
            part, number = self._keyspace.parse_subject_version(item.key)
            if self._belongs(name := from_key(part), namespace):
                versions[name][number], revisions[item.key] = decode_subject_version(item.value), item.mod_revision
        async for item in listing.items(self._parts.store, self._keyspace.schema_settings_prefix()):
            if self._belongs(name := from_key(item.key.rpartition("/")[2]), namespace):
                settings[name], revisions[item.key] = decode_subject_settings(item.value), item.mod_revision
        names = sorted(versions.keys() | settings.keys())
        return {name: Subject(versions[name], settings.get(name, SubjectSettings())) for name in names}, revisions

    def _belongs(self, subject: str, namespace: str) -> bool:
        try:
            name, topic = checked_subject(subject, self._parts.settings.kafka_namespace)
        except InvalidName:
            return False
        return name == subject and namespace_of(topic) == namespace

    async def of_peer(self, namespace: str, peer: GeoPeer) -> PeerSubjects:
        result, after = PeerSubjects(), ""
        for _ in range(listing.PAGES_MAX):
            request = pb.ListSubjectCopiesRequest(namespace=namespace, after=after)
            response = await call_peer(self._parts, peer, request, pb.ListSubjectCopiesResponse)
            for one in response.subjects:
                if not self._belongs(one.subject, namespace):
                    raise geo_conflict(
                        "a subject of the peer belongs to another namespace in this cluster: give the brokers of both "
                        f"clusters the same kafka_namespace (subject=`{one.subject[:300]}`)"
                    )
                versions = {number: decode_subject_version(data) for number, data in one.versions.items()}
                result.subjects[one.subject] = Subject(versions, decode_subject_settings(one.settings))
            if not after:
                result.term, result.follows = response.state.term, response.follows
            if not response.more or not response.subjects:
                return result
            after = response.subjects[-1].subject
        raise geo_conflict(f"the peer has too many subjects: delete some (namespace=`{namespace}`)")

    @rpc("ListSubjectCopies", needs=Rule.REPLICATE, changes=Changes.NOTHING)
    async def list_copies(
        self, request: pb.ListSubjectCopiesRequest, _context: Context
    ) -> pb.ListSubjectCopiesResponse:
        namespace = required_namespace(request.namespace)
        peer = await self._parts.callers.identify(request.sender)
        await self._markers.verify(peer)
        # The record is read first. A standby that has the term can no longer register the versions of an older term.
        stored = await self._parts.topics.geo.read(namespace)
        follows = stored is not None and stored.record.subjects_term == stored.record.term
        response, size_bytes = pb.ListSubjectCopiesResponse(state=state_for(stored, peer), follows=follows), 0
        for name, subject in (await self.own(namespace))[0].items():
            if name > request.after:
                response.more = size_bytes >= PAGE_BYTES
                if response.more:
                    break
                versions = {number: encode_subject_version(version) for number, version in subject.versions.items()}
                settings = encode_subject_settings(subject.settings)
                size_bytes += response.subjects.add(subject=name, versions=versions, settings=settings).ByteSize()
        return await self._parts.callers.stamped(request.sender, response)
