"""Registers, imports, reads and deletes schemas on behalf of a caller.

1. Registering a schema again, under any subject, returns its first id. The transaction that stores a schema fails if
   the id counter has changed or the subject's next version number was taken. Two brokers therefore never store the same
   schema twice, and a new version is always checked against its actual predecessor.
2. An id never changes its meaning and stays readable, because messages that use it may be retained for years. Deletion
   removes only versions of a subject. An import takes only unused ids, and moves the counter past them.
3. A version cannot be deleted while another subject references it.
"""

import uuid
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from magnetar.auth.authorizer import AccessView
from magnetar.catalog.errors import too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.schema_records import (
    SCHEMA_ID_MAX,
    Compatibility,
    RegistryMode,
    SchemaRecord,
    SchemaReference,
    SchemaType,
    SubjectSettings,
    SubjectVersion,
)
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import Context
from magnetar.schema_registry.checker import SchemaChecker, check_size
from magnetar.schema_registry.configuration import CONFIG, Configuration, check_writable
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem, no_schema
from magnetar.schema_registry.identity import CheckedSchema, Match, guid_digest, guid_of, id_in_guid
from magnetar.schema_registry.permissions import SubjectPermissions, TenantsOf, isolated_tenants
from magnetar.schema_registry.replicated import ReplicatedSubjects
from magnetar.schema_registry.store import Change, SchemaStore
from magnetar.schema_registry.subjects import PULSAR_CONTEXT, checked_subject
from magnetar.schema_registry.versions import (
    active,
    check_capacity,
    next_version,
    select_for_deletion,
    select_version,
    visible,
)

DELETIONS_MAX = 90
"""Maximum number of versions deleted in one transaction. The metadata store limits a transaction's size."""


@dataclass(frozen=True, slots=True)
class Registered:
    """A schema as a version of a subject."""

    subject: str
    version: int
    schema_id: int
    schema: SchemaRecord
    deleted: bool = False


class SchemaRegistry:
    """The schema registry. Methods raise SchemaProblem, RpcError or MetadataUnavailable.

    A `version` of 0 selects the latest version. `namespace` is the namespace that Kafka clients use.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        namespace: str,
        tenants_of: TenantsOf = lambda _: None,
    ) -> None:
        self._store = SchemaStore(store, keyspace)
        self._namespace = namespace
        self._checker = SchemaChecker(self._store)
        self._permissions = SubjectPermissions(self._store, namespace, tenants_of)
        self._replicated = ReplicatedSubjects(store, keyspace, namespace)
        self.configuration = Configuration(self._store, self._permissions, self._replicated)

    def isolate_tenants(self, access: AccessView) -> None:
        """Lets callers read by id only the schemas of their own tenants while access is enforced."""
        self._permissions.tenants_of = partial(isolated_tenants, access)

    # --- registering ---

    async def register(
        self,
        context: Context,
        subject: str,
        schema: SchemaRecord,
        *,
        normalize: bool = False,
        version: int = 0,
        dry_run: bool = False,
        for_pulsar: bool = False,
    ) -> Registered:
        """Durably registers a schema. If the subject already has this schema, returns the existing version.

        An existing version is also returned in the read-only and import modes, so that producers can still start. If
        `version` is given, a new version must get that number. With `for_pulsar`, the caller has checked that the
        schema is compatible with the versions before it.
        """
        subject = self._permissions.check(context, Rule.PRODUCE, subject)
        for _ in range(CAS_ATTEMPTS):
            change = await self._store.begin()
            checked = await self._checked(context, replace(schema, guid=""))
            versions, settings = await self._store.versions(subject), await self._store.effective_settings(subject)
            match = Match.NORMALIZED if normalize or settings.normalize else Match.EXACT
            current = active(versions)
            if number := await self._checker.find_version(checked, current, match):
                if not dry_run and await self._store.has_changed(subject, number, current[number]):
                    continue
                return await self.with_schema(subject, number, current[number])
            check_writable(subject, settings)
            change.compares.append(await self._replicated.check_changeable(subject))
            if settings.mode is RegistryMode.IMPORT:
                raise SchemaProblem(
                    RegistryCode.NOT_PERMITTED,
                    f"the mode is IMPORT: send the schema's id, or set the mode to READWRITE (subject=`{subject}`)",
                )
            await self.check_kind(subject, for_pulsar=for_pulsar)
            if not for_pulsar and (found := await self._checker.problems(checked, current, settings.compatibility)):
                raise _incompatible(subject, found)
            number = next_version(subject, versions, version)
            if current and not checked.record.metadata:
                inherited = (await self._store.record(current[max(current)].schema_id)).metadata
                checked = replace(checked, record=replace(checked.record, metadata=inherited))
                check_size(checked.record)
            schema_id = await self._store.id_of(checked.digests(match))
            if dry_run:
                return Registered(subject, number, schema_id, checked.record)
            if not schema_id:
                schema_id = await self._store.new_id(change)
                await self._store.add_schema(change, schema_id, checked.record, checked.digests(Match.NORMALIZED))
            change.is_fenced |= bool(schema.references)
            self._store.add_version(change, subject, number, SubjectVersion(schema_id))
            if await self._commit(context, change, {"subject": subject, "version": number, "schema_id": schema_id}):
                return await self.with_schema(subject, number, SubjectVersion(schema_id))
        raise too_many_changes("subject", subject)

    async def check_kind(self, subject: str, *, for_pulsar: bool) -> None:
        """Refuses to mix Pulsar's schemas with others in a topic, because only the others put an id before a value."""
        subject = checked_subject(subject, self._namespace)[0]
        if subject.startswith(PULSAR_CONTEXT) != for_pulsar:
            raise SchemaProblem(
                RegistryCode.INVALID_SUBJECT,
                f"only Pulsar's clients register schemas in this subject: choose another one (subject=`{subject}`)",
            )
        if for_pulsar:
            other = f"{subject.removeprefix(PULSAR_CONTEXT)}-value"
        else:
            other = PULSAR_CONTEXT + subject.removesuffix("-value")
        if (for_pulsar or subject.endswith("-value")) and active(await self._store.versions(other)):
            raise SchemaProblem(
                RegistryCode.INCOMPATIBLE,
                "a topic cannot have both Pulsar's schemas and those of other clients: use plain bytes or another "
                f"topic, or run `magnetar schemas delete {other}`",
            )

    async def _commit(self, context: Context, change: Change, audited: Mapping[str, object]) -> bool:
        may_be_stored = True
        with context.auditing(audited, only_if=lambda: may_be_stored):
            may_be_stored = await self._store.commit(change)
        return may_be_stored

    async def import_version(
        self, context: Context, wanted: Registered, *, dry_run: bool = False
    ) -> tuple[Registered, bool]:
        """Stores a schema under a given id, without a compatibility check, and returns whether its version is new.

        A version of 0 selects the next number. Importing the same version again changes nothing. A dry run accepts
        missing references, since an earlier item of the same import may provide them.
        """
        context.check(Rule.OPERATE, Resource())  # An import chooses schema ids, which all tenants share.
        subject = self._permissions.check(context, Rule.DESCRIBE, wanted.subject)
        schema_id = wanted.schema_id
        if not 0 < schema_id < SCHEMA_ID_MAX or wanted.version > SCHEMA_ID_MAX:
            raise SchemaProblem(RegistryCode.INVALID_SCHEMA, f"ids and versions must be from 1 to {SCHEMA_ID_MAX - 1}")
        if not dry_run:
            await self._store.catch_up()
        check_writable(subject, await self._store.effective_settings(subject))
        for _ in range(CAS_ATTEMPTS):
            change, versions = await self._store.begin(), await self._store.versions(subject)
            with_id = (number for number, known in active(versions).items() if known.schema_id == schema_id)
            number = wanted.version or max(with_id, default=0) or next_version(subject, versions, 0)
            if number in versions and versions[number].schema_id != schema_id:
                raise SchemaProblem(
                    RegistryCode.NOT_PERMITTED,
                    f"the version already has another schema id (subject=`{subject}` version=`{number}`)",
                )
            checked = await self._checked_import(context, wanted, dry_run=dry_run)
            result = replace(wanted, subject=subject, version=number)
            if number not in versions:
                check_capacity(subject, versions)
                change.compares.append(await self._replicated.check_changeable(subject))
            if checked is None or dry_run or number in versions:
                return result, number not in versions
            if await self._store.find(schema_id) is None:
                guids = [guid_digest(checked.record.guid)] if checked.record.guid else []
                await self._store.add_schema(
                    change, schema_id, checked.record, checked.digests(Match.NORMALIZED) + guids
                )
            change.is_fenced = True
            self._store.add_version(change, subject, number, SubjectVersion(schema_id, wanted.deleted))
            if await self._store.commit(change):
                return result, True
        raise too_many_changes("subject", subject)

    async def _checked_import(self, context: Context, wanted: Registered, *, dry_run: bool) -> CheckedSchema | None:
        """Validates an imported schema against the current use of its id. Returns None if a dry run lacks
        references."""
        existing = await self._store.find(wanted.schema_id)
        try:
            checked = await self._checked(context, wanted.schema, with_deleted=True)
        except _UnknownReference:
            if not dry_run:
                raise
            checked = None
        if existing is not None and not (
            checked and await self._checker.is_same(checked, wanted.schema_id, Match.NORMALIZED)
        ):
            raise SchemaProblem(
                RegistryCode.NOT_PERMITTED,
                "the id already belongs to another schema: import into a cluster that does not use it "
                f"(schema_id=`{wanted.schema_id}`)",
            )
        return checked

    async def check(
        self, context: Context, subject: str, schema: SchemaRecord, version: int | None = None
    ) -> list[str]:
        """Returns why the schema is incompatible with the subject, or with one `version` of it if that is given."""
        subject = self._permissions.check(context, Rule.PRODUCE, subject)
        checked = await self._checked(context, schema)
        versions = active(await self._store.versions(subject))
        if version is not None and (version or versions):
            number = select_version(subject, versions, version, no_subject=RegistryCode.NO_VERSION)
            versions = {number: versions[number]}
        settings = await self._store.effective_settings(subject)
        return await self._checker.problems(checked, versions, settings.compatibility)

    async def compare(self, context: Context, subject: str, schema: SchemaRecord, mode: Compatibility) -> list[str]:
        """Like `check`, but by Pulsar's rules: with the given mode, for consumers too, and records may be renamed."""
        versions = active(await self.history(context, subject))
        return await self._checker.problems(await self._checked(context, schema), versions, mode, may_rename=True)

    async def compare_avro(self, new: str, old: str, mode: Compatibility) -> list[str]:
        """Like `compare`, for two Avro definitions."""
        return await self._checker.avro_problems(new, old, mode)

    async def lookup(
        self,
        context: Context,
        subject: str,
        schema: SchemaRecord,
        *,
        normalize: bool = False,
        with_deleted: bool = False,
    ) -> Registered:
        """Returns the version of the subject that has this schema."""
        subject = self._permissions.check(context, Rule.DESCRIBE, subject)
        versions = visible(subject, await self._store.versions(subject), with_deleted=with_deleted)
        checked = await self._checked(context, schema, with_deleted=with_deleted)
        normalize = normalize or (await self._store.effective_settings(subject)).normalize
        # A serialiser may send the descriptor of a schema that was registered as text. The two forms order the entry
        # types of map fields differently, which Match.LOOKUP ignores.
        others = [Match.LOOKUP] if checked.forms.descriptor else [Match.NORMALIZED] * normalize
        for match in (Match.EXACT, *others):
            if number := await self._checker.find_version(checked, versions, match):
                return await self.with_schema(subject, number, versions[number])
        raise SchemaProblem(RegistryCode.NO_SCHEMA, f"no version of the subject has this schema (subject=`{subject}`)")

    async def _checked(self, context: Context, schema: SchemaRecord, *, with_deleted: bool = False) -> CheckedSchema:
        check_size(schema)
        references = [await self._resolve(context, one, with_deleted=with_deleted) for one in schema.references]
        return await self._checker.checked(replace(schema, references=tuple(references)))

    async def _resolve(self, context: Context, reference: SchemaReference, *, with_deleted: bool) -> SchemaReference:
        """Resolves a reference. This reveals whether its subject exists, so the caller needs access to that topic."""
        try:
            subject = self._permissions.check(context, Rule.DESCRIBE, reference.subject)
            versions = await self._store.versions(subject)
            number = select_version(subject, versions, reference.version, with_deleted=with_deleted)
        except SchemaProblem as error:
            raise _UnknownReference(RegistryCode.INVALID_SCHEMA, f"a reference is unknown: {error}") from None
        return replace(reference, subject=subject, version=number, schema_id=versions[number].schema_id)

    # --- reading ---

    async def schemas(self, context: Context, ids: Collection[int]) -> dict[int, SchemaRecord]:
        """Returns schemas by id, omitting those that do not exist or that the caller may not read."""
        found = {one: await self._store.find(one) for one in await self._permissions.readable(context, ids)}
        return {schema_id: record for schema_id, record in found.items() if record is not None}

    async def schema(self, context: Context, schema_id: int) -> SchemaRecord:
        record = (await self.schemas(context, [schema_id])).get(schema_id)
        if record is None:
            raise no_schema(schema_id)
        return record

    async def schema_by_guid(self, context: Context, guid: uuid.UUID) -> tuple[int, SchemaRecord]:
        schema_id = await self._store.id_of([guid_digest(guid)]) or id_in_guid(guid)
        record = (await self.schemas(context, [schema_id])).get(schema_id)
        if record is None or guid_of(schema_id, record) != str(guid):
            raise SchemaProblem(RegistryCode.NO_SCHEMA, f"there is no schema with this GUID (guid=`{guid}`)")
        return schema_id, record

    async def check_fields(self, context: Context, reader_id: int, writer_id: int, *, is_earlier: bool) -> None:
        """Refuses a writer's Avro schema if it has a field that the reader's schema would skip or change."""
        for one in (reader_id, writer_id):
            if (await self.schema(context, one)).type is not SchemaType.AVRO:
                raise SchemaProblem(RegistryCode.INCOMPATIBLE, f"the schema is not an Avro schema (id=`{one}`)")
        if fields := await self._checker.unread_fields(reader_id, writer_id, is_earlier=is_earlier):
            problem = (
                "an earlier message has another scale or time unit: copy the topic to a topic of JSON with a pipeline"
                if is_earlier
                else "a message has a field that the table does not declare, or declares with another type: run "
                "`magnetar schemas ddl` again"
            )
            raise SchemaProblem(RegistryCode.INCOMPATIBLE, f"{problem} (fields=`{', '.join(fields)}` id=`{writer_id}`)")

    async def check_references(self, schema: SchemaRecord) -> None:
        """Refuses an Avro schema if a version that it references has since been replaced by another schema.

        Numbers are reused after a permanent deletion. Clients of the REST API resolve references by number, and would
        decode other values than were written.
        """
        for reference in schema.references if schema.type is SchemaType.AVRO else ():
            version = (await self._store.versions(reference.subject)).get(reference.version)
            if version is None or version.schema_id == reference.schema_id:
                continue
            meant, found = await self._store.record(reference.schema_id), await self._store.record(version.schema_id)
            if (meant.text, meant.references) != (found.text, found.references):
                raise SchemaProblem(
                    RegistryCode.NO_SCHEMA,
                    "the schema references a version that was replaced: read its messages with Magnetar's client "
                    f"(subject=`{reference.subject}` version=`{reference.version}`)",
                )

    async def descriptor(self, schema_id: int) -> bytes:
        """Returns the descriptor of a Protobuf schema that the caller has already read."""
        return (await self._store.record(schema_id)).descriptor or (await self._checker.forms(schema_id)).descriptor

    async def version(self, context: Context, subject: str, version: int, *, with_deleted: bool = False) -> Registered:
        subject = self._permissions.check(context, Rule.DESCRIBE, subject)
        versions = await self._store.versions(subject)
        number = select_version(subject, versions, version, with_deleted=with_deleted)
        return await self.with_schema(subject, number, versions[number])

    async def versions(
        self, context: Context, subject: str, *, with_deleted: bool = False
    ) -> dict[int, SubjectVersion]:
        subject = self._permissions.check(context, Rule.DESCRIBE, subject)
        return visible(subject, await self._store.versions(subject), with_deleted=with_deleted)

    async def history(self, context: Context, subject: str, *, is_current: bool = False) -> dict[int, SubjectVersion]:
        """Returns all versions, if any, including deleted ones. With `is_current`, the result is never stale."""
        subject = self._permissions.check(context, Rule.DESCRIBE, subject)
        if is_current:
            await self._store.catch_up()
        return await self._store.versions(subject)

    async def subjects(
        self, context: Context, *, after: str = "", with_deleted: bool = False
    ) -> AsyncIterator[tuple[str, Mapping[int, SubjectVersion]]]:
        """Yields the subjects after `after` that the caller may see, with their versions."""
        async for subject, versions in self._store.subjects(after=after, with_deleted=with_deleted):
            if self._permissions.allows(context, Rule.DESCRIBE, subject):
                yield subject, versions

    async def with_schema(self, subject: str, number: int, version: SubjectVersion) -> Registered:
        """Returns a version that the caller obtained from `subjects` or `versions`, with its schema."""
        record = await self._store.record(version.schema_id)
        return Registered(subject, number, version.schema_id, record, version.deleted)

    async def uses(self, context: Context, schema_id: int, *, with_deleted: bool = False) -> list[tuple[str, int]]:
        """Returns the subjects and versions that have a schema."""
        await self.schema(context, schema_id)
        return [
            (subject, version)
            async for subject, versions in self.subjects(context, with_deleted=with_deleted)
            for version, known in versions.items()
            if known.schema_id == schema_id
        ]

    async def referenced_by(self, context: Context, subject: str, version: int) -> list[int]:
        """Returns the ids of the schemas that reference a version, in the subjects that the caller may see."""
        found = await self.version(context, subject, version)
        referrers = self._store.referrers(
            found.subject, {found.version: SubjectVersion(found.schema_id)}, with_deleted=False
        )
        return sorted({one async for name, one in referrers if self._permissions.allows(context, Rule.DESCRIBE, name)})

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
        """Deletes one version of a subject or all versions, and returns their numbers.

        With `permanent`, removes versions that are already soft-deleted. Removing a whole subject also removes its
        settings.
        """
        subject = self._permissions.check(context, Rule.SCHEMAS, subject)
        check_writable(subject, await self._store.effective_settings(subject))
        if not dry_run:
            await self._store.catch_up()
        selected = select_for_deletion(subject, await self._store.versions(subject), version, permanent=permanent)
        pending, conflicts = list(selected.items()), 0
        while pending:
            change = await self._store.begin()
            change.compares.append(await self._replicated.check_changeable(subject, deletes=True))
            async for name, _ in self._store.referrers(subject, dict(pending), with_deleted=permanent):
                if name != subject or version is not None:
                    raise _referenced(subject, name if self._permissions.allows(context, Rule.DESCRIBE, name) else "")
            if dry_run:
                return list(selected)
            # Delete the newest versions first, because they may reference older versions.
            if await self._store.delete(change, subject, dict(pending[-DELETIONS_MAX:]), permanent=permanent):
                del pending[-DELETIONS_MAX:]
            elif (conflicts := conflicts + 1) == CAS_ATTEMPTS:
                raise too_many_changes("subject", subject)
        if permanent and version is None and await self._store.has_settings(subject):
            await self._store.update_settings(subject, SubjectSettings(), [*CONFIG, "mode"])
        return list(selected)


class _UnknownReference(SchemaProblem):
    """A schema references a version that does not exist."""


def _incompatible(subject: str, found: Sequence[str]) -> SchemaProblem:
    return SchemaProblem(
        RegistryCode.INCOMPATIBLE,
        f"the schema is incompatible with earlier versions: {'; '.join(found)}; for several types of message, use "
        "their union; otherwise change the schema or, if the earlier messages are gone (for example with their "
        f"topic), run `magnetar schemas delete SUBJECT` (subject=`{subject}`)",
    )


def _referenced(subject: str, referrer: str) -> SchemaProblem:
    details = f" referenced_by=`{referrer}`" if referrer else ""
    return SchemaProblem(
        RegistryCode.REFERENCED,
        f"another schema references this one: delete that schema first (subject=`{subject}`{details})",
    )
