"""Stores schemas in the metadata store, and checks who may read and change them.

1. A schema has one id, regardless of its subjects. The transaction that stores it compares its hash, the id counter and
   the subject's next version. Two brokers therefore never store the same schema twice, and a new version is always
   checked against its actual predecessor.
2. A schema can always be read by id, because messages that use it may be retained for years. Deletion removes only
   versions of a subject.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from magnetar.catalog.errors import operation_refused, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata import listing
from magnetar.metadata.cluster.feature_level import feature_blocker
from magnetar.metadata.model.codec import decode_counter, encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import SCHEMAS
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
    SchemaRecord,
    SchemaReference,
    SubjectSettings,
    SubjectVersion,
)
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
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.schema_registry.compatibility import DEFAULT, canonical, compared_versions, problems
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.schema_text import SCHEMA_BYTES_MAX, InvalidSchema, SchemaText
from magnetar.schema_registry.subjects import checked_subject, from_key, to_key
from magnetar.wire.names import InvalidName

T = TypeVar("T")

VERSIONS_MAX = 1_000
"""Maximum number of versions of a subject, including deleted versions."""
REFERENCES_MAX = 100
"""Maximum number of schemas that a schema references, directly or indirectly."""
REFERENCED_CHARACTERS_MAX = 2 << 20
"""Maximum total number of characters in the referenced schemas."""
CHECKS_MAX = 2
"""Maximum number of schemas parsed or compared concurrently. This runs in threads, since large schemas are slow."""


@dataclass(frozen=True, slots=True)
class Registered:
    """A schema as a version of a subject."""

    subject: str
    version: int
    schema_id: int
    schema: SchemaRecord


@dataclass(frozen=True, slots=True)
class CheckedSchema:
    """A validated schema: the record to store, its text with references resolved, and its hash."""

    record: SchemaRecord
    text: SchemaText
    digest: str


class SchemaRegistry:
    """The schema registry. `namespace` is the namespace that Kafka clients use.

    Methods raise SchemaProblem, RpcError or MetadataUnavailable.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace, namespace: str) -> None:
        self._store = store
        self._keyspace = keyspace
        self._namespace = namespace
        self._checks = asyncio.Semaphore(CHECKS_MAX)
        self._is_allowed = False

    # --- registering ---

    async def register(
        self, context: Context, subject: str, schema: SchemaRecord, *, dry_run: bool = False
    ) -> Registered:
        """Durably registers a schema. If the subject already has this schema, returns the existing version."""
        subject = self._subject(context, Rule.PRODUCE, subject)
        prepared = await self._prepared(context, schema)
        await self._check_level()
        for _ in range(CAS_ATTEMPTS):
            versions = await self._versions(subject)
            schema_id, still = await self._id_of(prepared)
            for version, known in versions.items():
                if known.schema_id == schema_id and not known.deleted:
                    return Registered(subject, version, schema_id, prepared.record)
            if found := await self._problems(subject, prepared, versions):
                raise SchemaProblem(RegistryCode.INCOMPATIBLE, incompatible(subject, found))
            version = max(versions, default=0) + 1
            if version > VERSIONS_MAX:
                raise SchemaProblem(
                    RegistryCode.INVALID_VERSION,
                    f"a subject has at most {VERSIONS_MAX} versions: use another subject subject=`{subject}`",
                )
            if dry_run:
                return Registered(subject, version, schema_id, prepared.record)
            new_id = schema_id or await self._next_id(still)
            writes: list[Operation] = [
                Put(
                    self._keyspace.subject_version(to_key(subject), version),
                    encode_subject_version(SubjectVersion(new_id)),
                )
            ]
            if not schema_id:
                writes += [
                    Put(self._keyspace.schema(new_id), encode_schema(prepared.record)),
                    Put(self._keyspace.schema_hash(prepared.digest), encode_counter(new_id)),
                    Put(self._keyspace.schema_next(), encode_counter(new_id + 1)),
                ]
            still.append(absent(self._keyspace.subject_version(to_key(subject), version)))
            if (await self._store.txn(still, writes)).succeeded:
                return Registered(subject, version, new_id, prepared.record)
        raise too_many_changes("subject", subject)

    async def check(
        self, context: Context, subject: str, schema: SchemaRecord, version: int | None = None
    ) -> list[str]:
        """Returns the reasons why the schema could not be registered.

        If `version` is given, checks compatibility with only that version, where 0 means the latest.
        """
        subject = self._subject(context, Rule.PRODUCE, subject)
        prepared = await self._prepared(context, schema)
        versions = await self._versions(subject)
        if version is not None:
            number = _chosen(subject, versions, version)
            versions = {number: versions[number]}
        return await self._problems(subject, prepared, versions)

    async def lookup(
        self, context: Context, subject: str, schema: SchemaRecord, *, with_deleted: bool = False
    ) -> Registered:
        """The version of the subject that has this schema."""
        subject = self._subject(context, Rule.DESCRIBE, subject)
        versions = await self._versions(subject)
        if all(known.deleted and not with_deleted for known in versions.values()):
            raise no_subject(subject)
        prepared = await self._prepared(context, schema)
        schema_id, _ = await self._id_of(prepared)
        for version, known in versions.items():
            if known.schema_id == schema_id and (with_deleted or not known.deleted):
                return Registered(subject, version, schema_id, prepared.record)
        raise SchemaProblem(RegistryCode.NO_SCHEMA, f"no version of the subject has this schema subject=`{subject}`")

    async def _check_level(self) -> None:
        """Checks the feature level, since older brokers do not know these records. The level never decreases."""
        if not self._is_allowed:
            if obstacle := await feature_blocker(self._store, self._keyspace, SCHEMAS):
                raise operation_refused(f"schemas cannot be registered yet: {obstacle}")
            self._is_allowed = True

    async def _id_of(self, prepared: CheckedSchema) -> tuple[int, list[Compare]]:
        """Returns the schema's id, or 0 if it has none, and the comparisons that must hold to assign one."""
        key = self._keyspace.schema_hash(prepared.digest)
        found = await self._store.get(key)
        return (0, [absent(key)]) if found is None else (decode_counter(found.value), [])

    async def _next_id(self, still: list[Compare]) -> int:
        key = self._keyspace.schema_next()
        found = await self._store.get(key)
        still.append(unchanged(key, 0 if found is None else found.mod_revision))
        number = 1 if found is None else decode_counter(found.value)
        if number > SCHEMA_ID_MAX:
            raise SchemaProblem(RegistryCode.STORE, "there are no more ids for schemas")
        return number

    async def _prepared(self, context: Context, schema: SchemaRecord) -> CheckedSchema:
        stored_texts = schema.text, *(reference.name for reference in schema.references)
        if sum(len(text.encode(errors="replace")) for text in stored_texts) > SCHEMA_BYTES_MAX:
            raise SchemaProblem(
                RegistryCode.INVALID_SCHEMA,
                f"a schema has at most {SCHEMA_BYTES_MAX} bytes: divide it, and use references",
            )
        if len(schema.references) > REFERENCES_MAX:
            raise _too_many_references()
        references = tuple([await self._found(context, reference) for reference in schema.references])
        named = await self._named(references)
        try:
            stored, same = await self._in_thread(canonical, SchemaText(schema.type, schema.text, named))
        except InvalidSchema as error:
            raise SchemaProblem(RegistryCode.INVALID_SCHEMA, str(error)) from None
        used = [(one.name, one.subject, one.version, one.schema_id) for one in references]
        digest = hashlib.sha256(json.dumps([schema.type.value, same, used]).encode()).hexdigest()
        return CheckedSchema(
            SchemaRecord(schema.type, stored, references), SchemaText(schema.type, stored, named), digest
        )

    async def _found(self, context: Context, reference: SchemaReference) -> SchemaReference:
        """Resolves a reference. This reveals whether its subject exists, so the caller needs access to that topic."""
        try:
            subject = self._subject(context, Rule.DESCRIBE, reference.subject)
            versions = await self._versions(subject)
            version = _chosen(subject, versions, reference.version)
        except SchemaProblem as error:
            raise SchemaProblem(RegistryCode.INVALID_SCHEMA, f"a reference is unknown: {error}") from None
        return replace(reference, subject=subject, version=version, schema_id=versions[version].schema_id)

    async def _named(self, references: Sequence[SchemaReference]) -> tuple[tuple[str, str], ...]:
        """Returns the names and texts of the references, each preceded by the schemas that it references in turn.

        Each schema is read only once. In a chain where every schema references the next one twice, the number of paths
        to the last schema is exponential.
        """
        found: dict[str, str] = {}
        records: dict[int, SchemaRecord] = {}

        async def add(references: Sequence[SchemaReference]) -> None:
            for reference in references:
                record = records.get(reference.schema_id)
                if record is None:
                    if len(records) == REFERENCES_MAX:
                        raise _too_many_references()
                    record = records[reference.schema_id] = await self._record(reference.schema_id)
                    if sum(len(known.text) for known in records.values()) > REFERENCED_CHARACTERS_MAX:
                        raise _too_many_references()
                    await add(record.references)
                found.setdefault(reference.name, record.text)

        await add(references)
        return tuple(found.items())

    async def _problems(
        self, subject: str, prepared: CheckedSchema, versions: Mapping[int, SubjectVersion]
    ) -> list[str]:
        compatibility = await self._compatibility(subject)
        living = [version for version, known in versions.items() if not known.deleted]
        for version in reversed(compared_versions(compatibility, living)):
            record = await self._record(versions[version].schema_id)
            old = SchemaText(record.type, record.text, await self._named(record.references))
            found = await self._in_thread(problems, compatibility, prepared.text, old)
            if found:
                return [*found, f"compared with version {version} ({compatibility.value.lower()})"]
        return []

    async def _in_thread(self, work: Callable[..., T], *values: object) -> T:
        """Runs the work in a thread. Threads cannot be stopped, so it holds its slot even if the client gives up."""
        await self._checks.acquire()
        running = asyncio.create_task(asyncio.to_thread(work, *values))
        running.add_done_callback(self._ended)
        return await asyncio.shield(running)

    def _ended(self, running: asyncio.Task[Any]) -> None:
        self._checks.release()
        if not running.cancelled():
            running.exception()  # Mark the exception as retrieved, since the caller may be gone.

    # --- reading ---

    async def schema(self, context: Context, schema_id: int) -> SchemaRecord:
        context.check(Rule.DESCRIBE, Resource())
        return await self._record(schema_id)

    async def text(self, schema_id: int) -> SchemaText:
        """Returns a schema's text together with all schemas that it references."""
        record = await self._record(schema_id)
        return SchemaText(record.type, record.text, await self._named(record.references))

    async def _record(self, schema_id: int) -> SchemaRecord:
        found = await self._store.get(self._keyspace.schema(schema_id)) if 0 < schema_id <= SCHEMA_ID_MAX else None
        if found is None:
            raise SchemaProblem(RegistryCode.NO_SCHEMA, f"there is no schema with this id schema_id=`{schema_id}`")
        return decode_schema(found.value)

    async def version(self, context: Context, subject: str, version: int, *, with_deleted: bool = False) -> Registered:
        """Returns a version of the subject, where 0 means the latest."""
        subject = self._subject(context, Rule.DESCRIBE, subject)
        versions = await self._versions(subject)
        number = _chosen(subject, versions, version, with_deleted=with_deleted)
        schema_id = versions[number].schema_id
        return Registered(subject, number, schema_id, await self._record(schema_id))

    async def versions(self, context: Context, subject: str, *, with_deleted: bool = False) -> list[int]:
        subject = self._subject(context, Rule.DESCRIBE, subject)
        return _living(subject, await self._versions(subject), with_deleted=with_deleted)

    async def subjects(
        self, context: Context, *, after: str = "", with_deleted: bool = False
    ) -> AsyncIterator[tuple[str, Mapping[int, SubjectVersion]]]:
        """Yields the subjects after `after` that the caller may see, with their versions."""
        name, versions = "", dict[int, SubjectVersion]()
        prefix = self._keyspace.subject_versions_prefix()
        begin = f"{self._keyspace.subject_versions_prefix(to_key(after))}~" if after else ""
        async for item in listing.items(self._store, prefix, after=begin):
            part, version = self._keyspace.parse_subject_version(item.key)
            if from_key(part) != name:
                if versions:
                    yield name, versions
                name, versions = from_key(part), {}
            found = decode_subject_version(item.value)
            if (with_deleted or not found.deleted) and self._allows(context, Rule.DESCRIBE, name):
                versions[version] = found
        if versions:
            yield name, versions

    async def uses(self, context: Context, schema_id: int, *, with_deleted: bool = False) -> list[tuple[str, int]]:
        """The subjects and versions that have a schema."""
        await self.schema(context, schema_id)
        return [
            (subject, version)
            async for subject, versions in self.subjects(context, with_deleted=with_deleted)
            for version, known in versions.items()
            if known.schema_id == schema_id
        ]

    async def referenced_by(self, context: Context, subject: str, version: int) -> list[int]:
        """Returns the ids of the schemas that reference a version, where 0 means the latest.

        Only schemas of subjects that the caller may see are included.
        """
        subject = self._subject(context, Rule.DESCRIBE, subject)
        number = _chosen(subject, await self._versions(subject), version)
        ids = {known.schema_id async for _, versions in self.subjects(context) for known in versions.values()}
        used = {schema_id: (await self._record(schema_id)).references for schema_id in sorted(ids)}
        return [id for id, some in used.items() if any((one.subject, one.version) == (subject, number) for one in some)]

    async def _versions(self, subject: str) -> dict[int, SubjectVersion]:
        """Returns the subject's versions in ascending order, including deleted versions."""
        prefix = self._keyspace.subject_versions_prefix(to_key(subject))
        return {
            self._keyspace.parse_subject_version(item.key)[1]: decode_subject_version(item.value)
            async for item in listing.items(self._store, prefix)
        }

    # --- deleting ---

    async def delete(
        self,
        context: Context,
        subject: str,
        version: int | None = None,
        *,
        permanent: bool = False,
        dry_run: bool = False,
    ) -> list[int]:
        """Deletes one version of a subject (0 means the latest) or all versions, and returns their numbers.

        With `permanent`, permanently removes versions that were already soft-deleted.
        """
        subject = self._subject(context, Rule.SCHEMAS, subject)
        versions = await self._versions(subject)
        if version is not None:
            chosen = [_chosen(subject, versions, version, with_deleted=permanent)]
        else:
            chosen = _living(subject, versions, with_deleted=permanent)
        if permanent and not all(versions[number].deleted for number in chosen):
            code = RegistryCode.SUBJECT_NOT_DELETED if version is None else RegistryCode.VERSION_NOT_DELETED
            raise SchemaProblem(code, f"delete it without `permanent` first subject=`{subject}`")
        for number in () if dry_run else chosen:
            key = self._keyspace.subject_version(to_key(subject), number)
            deleted = encode_subject_version(replace(versions[number], deleted=True))
            found = await self._store.get(key)
            if found is None or decode_subject_version(found.value) != versions[number]:
                continue  # Another deletion came first; the number may belong to a new version.
            change = Delete(key) if permanent else Put(key, deleted)
            try:
                await self._store.txn([unchanged(key, found.mod_revision)], [change])
            except MetadataUnavailable:
                if await self._store.get(key) == found:
                    raise  # Otherwise it took effect, and a retry by the caller would find no such version.
        return chosen

    # --- compatibility ---

    async def compatibility(self, context: Context, subject: str, *, or_default: bool = True) -> Compatibility:
        """Returns the compatibility level of a subject, or of the cluster if `subject` is "".

        If `or_default` is false, returns only an explicitly set level, and raises SchemaProblem if there is none.
        """
        if subject:
            subject = self._subject(context, Rule.DESCRIBE, subject)
        else:
            context.check(Rule.DESCRIBE, Resource())
        if or_default:
            return await self._compatibility(subject)
        found = await self._set_compatibility(subject)
        if found is None:
            raise SchemaProblem(
                RegistryCode.NO_SETTINGS, f"no compatibility is set for the subject subject=`{subject}`"
            )
        return found

    async def configure(
        self, context: Context, subject: str, compatibility: Compatibility | None, *, dry_run: bool = False
    ) -> None:
        """Sets the compatibility level of a subject, or of the cluster if `subject` is "". None unsets it.

        A producer may request the level that already applies, as some clients do before they register a schema.
        """
        if subject:
            subject = self._subject(context, Rule.PRODUCE, subject)
            if not self._allows(context, Rule.SCHEMAS, subject) and compatibility is await self._compatibility(subject):
                return
            self._subject(context, Rule.SCHEMAS, subject)
        else:
            context.check(Rule.OPERATE, Resource())
        await self._check_level()
        key = self._keyspace.schema_settings(to_key(subject))
        if not dry_run:
            change = (
                Delete(key)
                if compatibility is None
                else Put(key, encode_subject_settings(SubjectSettings(compatibility)))
            )
            await self._store.txn([], [change])

    async def _compatibility(self, subject: str) -> Compatibility:
        own = await self._set_compatibility(subject) if subject else None
        return own or await self._set_compatibility("") or DEFAULT

    async def _set_compatibility(self, subject: str) -> Compatibility | None:
        found = await self._store.get(self._keyspace.schema_settings(to_key(subject)))
        return None if found is None else decode_subject_settings(found.value).compatibility

    # --- permissions ---

    def _subject(self, context: Context, rule: Rule, name: str) -> str:
        """Returns the subject's stored name, after checking that the caller has this permission on its topic."""
        try:
            subject, topic = checked_subject(name, self._namespace)
        except InvalidName as error:
            raise SchemaProblem(RegistryCode.INVALID_SUBJECT, str(error)) from None
        context.check(rule, Resource(topic))
        return subject

    def _allows(self, context: Context, rule: Rule, subject: str) -> bool:
        return context.allows(rule, Resource(checked_subject(subject, self._namespace)[1]))


def incompatible(subject: str, found: Sequence[str]) -> str:
    return f"the schema does not fit earlier ones: {'; '.join(found)} subject=`{subject}`"


def _too_many_references() -> SchemaProblem:
    return SchemaProblem(RegistryCode.INVALID_SCHEMA, f"a schema uses at most {REFERENCES_MAX} others, with 2 MiB")


def no_subject(subject: str) -> SchemaProblem:
    return SchemaProblem(RegistryCode.NO_SUBJECT, f"there is no such subject subject=`{subject}`")


def _living(subject: str, versions: Mapping[int, SubjectVersion], *, with_deleted: bool = False) -> list[int]:
    found = [number for number, known in versions.items() if with_deleted or not known.deleted]
    if not found:
        raise no_subject(subject)
    return found


def _chosen(subject: str, versions: Mapping[int, SubjectVersion], version: int, *, with_deleted: bool = False) -> int:
    """Returns the number of an existing version, where 0 selects the latest."""
    living = _living(subject, versions, with_deleted=with_deleted)
    if not version:
        return living[-1]
    if version not in living:
        raise SchemaProblem(
            RegistryCode.NO_VERSION, f"the subject has no such version subject=`{subject}` version=`{version}`"
        )
    return version
