"""Reads the registry's records from the metadata store, and builds the transactions that change them.

The id counter also serializes changes to references. Every transaction that adds a reference or deletes a version does
a compare-and-set on the counter, so only one of two concurrent transactions succeeds. A schema therefore cannot start
to reference a version while another broker deletes it.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import dataclass, field, replace

from magnetar.catalog.updates import RecordUpdater
from magnetar.metadata import listing
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import decode_counter, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.schema_codec import (
    decode_schema,
    decode_subject_settings,
    decode_subject_version,
    encode_schema,
    encode_subject_settings,
    encode_subject_version,
)
from magnetar.metadata.model.schema_records import (
    SCHEMA_ID_MAX,
    Compatibility,
    RegistryMode,
    SchemaRecord,
    SubjectSettings,
    SubjectVersion,
)
from magnetar.metadata.outage import READ_S
from magnetar.metadata.store import (
    Compare,
    Delete,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    Put,
    absent,
    unchanged,
)
from magnetar.runtime.sized_cache import SizedCache
from magnetar.schema_registry.compatibility import DEFAULT
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem, no_schema
from magnetar.schema_registry.subjects import from_key, to_key

RESIDUES = 16
"""Clusters that replicate to each other take new schema ids from different residue classes modulo this number."""

CACHE_BYTES_MAX = 16 << 20
RECORD_BYTES_MAX = 1_000_000
"""A schema record that would exceed this size is stored without its descriptor."""


@dataclass(slots=True)
class Change:
    """A transaction that is being built. `next_id` and `revision` are the id counter as it was read at the start."""

    next_id: int
    revision: int
    is_fenced: bool = False
    compares: list[Compare] = field(default_factory=list)
    writes: list[Operation] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class EffectiveSettings:
    """The settings that apply to a subject, including the inherited ones."""

    compatibility: Compatibility
    normalize: bool
    mode: RegistryMode


class SchemaStore:
    """The stored state of the registry. It checks no permissions. Methods raise MetadataUnavailable."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._records = SizedCache[int, SchemaRecord](CACHE_BYTES_MAX)
        self._revision = 0
        """The versions of a subject are never read from before this revision."""

    async def catch_up(self) -> None:
        """Makes `versions` reflect all earlier changes, including those of other brokers."""
        present = await compare_with_present(self._store, self._keyspace)
        self._revision = max(self._revision, present.revision)

    # --- schemas and versions ---

    async def find(self, schema_id: int) -> SchemaRecord | None:
        record = self._records.get(schema_id)
        if record is None and 0 < schema_id <= SCHEMA_ID_MAX:
            found = await self._store.get(self._keyspace.schema(schema_id))
            if found is not None:
                record = decode_schema(found.value)
                self._records.put(schema_id, record, len(found.value))
        return record

    async def record(self, schema_id: int) -> SchemaRecord:
        """Returns the schema with this id. Raises SchemaProblem if there is none."""
        record = await self.find(schema_id)
        if record is None:
            raise no_schema(schema_id)
        return record

    async def id_of(self, digests: Iterable[str]) -> int:
        """Returns the id that is indexed under the first known digest, or 0."""
        for digest in digests:
            if (found := await self._store.get(self._keyspace.schema_hash(digest))) is not None:
                return decode_counter(found.value)
        return 0

    async def versions(self, subject: str) -> dict[int, SubjectVersion]:
        """Returns the subject's versions in ascending order, including deleted versions."""
        prefix = self._keyspace.subject_versions_prefix(to_key(subject))
        return {
            self._keyspace.parse_subject_version(item.key)[1]: decode_subject_version(item.value)
            async for item in listing.items(self._store, prefix, at_least=self._revision)
        }

    async def has_changed(self, subject: str, number: int, version: SubjectVersion) -> bool:
        """Returns whether a version that was read is out of date. During an outage, known versions stay usable."""
        try:
            async with asyncio.timeout(READ_S):
                await self.catch_up()
        except MetadataUnavailable, TimeoutError:
            return False
        return (await self.versions(subject)).get(number) != version

    async def subjects(
        self, *, after: str = "", with_deleted: bool
    ) -> AsyncIterator[tuple[str, dict[int, SubjectVersion]]]:
        """Yields the subjects after `after`, with their versions."""
        name, versions = "", dict[int, SubjectVersion]()
        begin = f"{self._keyspace.subject_versions_prefix(to_key(after))}~" if after else ""
        async for item in listing.items(self._store, self._keyspace.subject_versions_prefix(), after=begin):
            part, version = self._keyspace.parse_subject_version(item.key)
            if from_key(part) != name:
                if versions:
                    yield name, versions
                name, versions = from_key(part), {}
            found = decode_subject_version(item.value)
            if with_deleted or not found.deleted:
                versions[version] = found
        if versions:
            yield name, versions

    async def referrers(
        self, subject: str, versions: Mapping[int, SubjectVersion], *, with_deleted: bool
    ) -> AsyncIterator[tuple[str, int]]:
        """Yields the subject and the schema id of each version that references one of these versions."""
        wanted = {(subject, number, known.schema_id) for number, known in versions.items()}
        async for name, others in self.subjects(with_deleted=with_deleted):
            for other in others.values():
                references = (await self.record(other.schema_id)).references
                if any((one.subject, one.version, one.schema_id) in wanted for one in references):
                    yield name, other.schema_id

    # --- transactions ---

    async def begin(self) -> Change:
        """Starts a transaction. Call this before reading anything that the transaction depends on."""
        found = await self._store.get(self._keyspace.schema_next())
        return Change(1, 0) if found is None else Change(decode_counter(found.value), found.mod_revision)

    async def residue(self) -> int | None:
        """Returns the residue class from which new ids are taken, or None if this cluster has never had a peer."""
        found = await self._store.get(self._keyspace.schema_residue())
        return None if found is None else decode_counter(found.value) % RESIDUES

    def set_residue(self, change: Change, residue: int, next_id_min: int) -> None:
        change.next_id, change.is_fenced = max(change.next_id, min(next_id_min, SCHEMA_ID_MAX)), True
        change.writes.append(Put(self._keyspace.schema_residue(), encode_counter(residue or RESIDUES)))  # Never 0.

    async def new_id(self, change: Change) -> int:
        """Returns the id for a new schema."""
        key = self._keyspace.schema_residue()
        found = await self._store.get(key)
        change.compares.append(unchanged(key, 0 if found is None else found.mod_revision))
        return change.next_id + (0 if found is None else (decode_counter(found.value) - change.next_id) % RESIDUES)

    async def add_schema(self, change: Change, schema_id: int, record: SchemaRecord, digests: Iterable[str]) -> None:
        """Adds a schema under an unused id. A digest that is already indexed keeps its first id."""
        if schema_id > SCHEMA_ID_MAX:
            raise SchemaProblem(RegistryCode.STORE, "all schema ids are in use")
        data = encode_schema(record)
        if len(data) > RECORD_BYTES_MAX:
            data = encode_schema(replace(record, descriptor=b""))
        change.next_id, change.is_fenced = max(change.next_id, schema_id + 1), True
        change.compares.append(absent(self._keyspace.schema(schema_id)))
        change.writes.append(Put(self._keyspace.schema(schema_id), data))
        for digest in dict.fromkeys(digests):
            if not await self.id_of([digest]):
                change.writes.append(Put(self._keyspace.schema_hash(digest), encode_counter(schema_id)))

    def add_version(self, change: Change, subject: str, number: int, version: SubjectVersion) -> None:
        key = self._keyspace.subject_version(to_key(subject), number)
        change.compares.append(absent(key))
        change.writes.append(Put(key, encode_subject_version(version)))

    async def commit(self, change: Change) -> bool:
        """Applies the change, and returns False if something that it depends on has changed."""
        if change.is_fenced:
            change.compares.append(unchanged(self._keyspace.schema_next(), change.revision))
            change.writes.append(Put(self._keyspace.schema_next(), encode_counter(change.next_id)))
        result = await self._store.txn(change.compares, change.writes)
        self._revision = max(self._revision, result.revision)
        return result.succeeded

    async def delete(
        self, change: Change, subject: str, versions: Mapping[int, SubjectVersion], *, permanent: bool
    ) -> bool:
        """Deletes the given versions unless they have changed since they were read.

        Returns False if the caller must retry.
        """
        change.is_fenced, last = True, None
        for number, version in versions.items():
            key = self._keyspace.subject_version(to_key(subject), number)
            found = await self._store.get(key)
            change.compares.append(unchanged(key, 0 if found is None else found.mod_revision))
            if found is None or decode_subject_version(found.value) != version:
                continue  # Another deletion came first, and the number may now belong to a new version.
            deleted = encode_subject_version(replace(version, deleted=True))
            change.writes.append(Delete(found.key) if permanent else Put(found.key, deleted))
            last = number
        try:
            return await self.commit(change)
        except MetadataUnavailable:
            if last is None or (await self.versions(subject)).get(last) == versions[last]:
                raise
            return True  # The deletion took effect, so a retry by the client would find no such version.

    # --- settings ---

    async def settings(self, subject: str) -> SubjectSettings:
        """Returns the subject's own settings, or those of the cluster if `subject` is ""."""
        found = await self._store.get(self._keyspace.schema_settings(to_key(subject)))
        return SubjectSettings() if found is None else decode_subject_settings(found.value)

    async def has_settings(self, subject: str) -> bool:
        """Returns whether the subject has its own settings, as of the last `catch_up` or later."""
        key = self._keyspace.schema_settings(to_key(subject))
        return key in [item.key async for item in listing.items(self._store, key, at_least=self._revision)]

    async def effective_settings(self, subject: str) -> EffectiveSettings:
        cluster = await self.settings("")
        own = await self.settings(subject) if subject else cluster
        mode = cluster.mode if cluster.mode is RegistryMode.READONLY_OVERRIDE else own.mode or cluster.mode
        return EffectiveSettings(
            own.compatibility or cluster.compatibility or DEFAULT,
            bool(cluster.normalize if own.normalize is None else own.normalize),
            mode or RegistryMode.READWRITE,
        )

    async def update_settings(self, subject: str, values: SubjectSettings, names: Iterable[str]) -> None:
        """Copies the named settings from `values`, and keeps all others."""
        key = self._keyspace.schema_settings(to_key(subject))
        changed = {name: getattr(values, name) for name in names}
        updater = RecordUpdater(
            self._store, self._keyspace, "subject", decode_subject_settings, encode_subject_settings, SubjectSettings()
        )
        await updater.update(key, subject, lambda settings: replace(settings, **changed))
