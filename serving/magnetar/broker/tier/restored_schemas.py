"""Stores the schemas of a restored topic under their original ids, which its messages contain."""

from collections import defaultdict
from copy import deepcopy
from graphlib import CycleError, TopologicalSorter

from magnetar.catalog.errors import operation_refused, too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata.model.schema_codec import schema_from_message
from magnetar.metadata.model.schema_records import SchemaRecord, SubjectVersion
from magnetar.schema_registry.checker import SchemaChecker
from magnetar.schema_registry.identity import Match, guid_digest
from magnetar.schema_registry.store import SchemaStore
from magnetar.schema_registry.subjects import PULSAR_CONTEXT
from magnetar.tier.discovery import subject_form
from magnetar.tier.objects import DamagedObject
from magnetar.v1.tier_pb2 import ArchiveDescription


def with_new_subjects(source: ArchiveDescription, old: str, new: str, kafka_namespace: str) -> ArchiveDescription:
    """Returns a description in which the subjects of the topic `old` are those of the topic `new`."""
    description = deepcopy(source)
    for version in description.versions:
        if form := subject_form(version.subject, old):
            version.subject = form.format(new.removeprefix(f"{kafka_namespace}/"))
    return description


class RestoredSchemas:
    """The schemas of one description. The methods can be repeated, and raise RpcError or SchemaProblem."""

    def __init__(self, store: SchemaStore, description: ArchiveDescription) -> None:
        self._store = store
        self._checker = SchemaChecker(store)
        self._schemas = {id: schema_from_message(schema) for id, schema in sorted(description.schemas.items())}
        self._subjects = defaultdict[str, dict[int, SubjectVersion]](dict)
        for schema in self._schemas.values():
            for used in schema.references:
                self._subjects[used.subject][used.version] = SubjectVersion(used.schema_id)
        for one in description.versions:
            self._subjects[one.subject][one.version] = SubjectVersion(one.schema_id, one.deleted)
        needed = {id: [used.schema_id for used in schema.references] for id, schema in self._schemas.items()}
        try:
            self._order = list(TopologicalSorter(needed).static_order())
        except CycleError:
            raise DamagedObject("the schemas in the archived topic description have circular references") from None
        if not {*self._order, *(one.schema_id for one in description.versions)} <= self._schemas.keys():
            raise DamagedObject("the archived topic description lacks a referenced schema: choose another description")

    async def check(self) -> None:
        """Checks that no id, and no version of Pulsar's schemas, has another meaning in this cluster."""
        for schema_id in self._order:
            await self._is_stored(schema_id)
        for subject, wanted in self._subjects.items():
            if subject.startswith(PULSAR_CONTEXT) and _differ(await self._store.versions(subject), wanted):
                raise operation_refused(
                    "the topic's messages use versions that belong to other schemas in this cluster: restore the topic "
                    f"under another name (subject=`{subject}`)"
                )

    async def store(self) -> None:
        for schema_id in self._order:
            await self._store_schema(schema_id)
        for subject, versions in self._subjects.items():
            await self._store_versions(subject, versions)

    async def _is_stored(self, schema_id: int) -> bool:
        found = await self._store.find(schema_id)
        if found is not None and _meaning(found) != _meaning(self._schemas[schema_id]):
            raise operation_refused(
                "the topic's messages use a schema id that belongs to another schema in this cluster: restore the "
                f"topic into a cluster that does not use this id (schema_id=`{schema_id}`)"
            )
        return found is not None

    async def _store_schema(self, schema_id: int) -> None:
        for _ in range(CAS_ATTEMPTS):
            change, schema = await self._store.begin(), self._schemas[schema_id]
            if await self._is_stored(schema_id):
                return
            digests = (await self._checker.checked(schema)).digests(Match.NORMALIZED)
            await self._store.add_schema(
                change, schema_id, schema, digests + [guid_digest(schema.guid)] * bool(schema.guid)
            )
            await self._store.commit(change)
        raise too_many_changes("schema", str(schema_id))

    async def _store_versions(self, subject: str, wanted: dict[int, SubjectVersion]) -> None:
        """Adds a subject's missing versions, unless the subject has different versions in this cluster.

        Skipping the versions is harmless, because messages refer to schemas by id. Those of Pulsar's clients do not,
        so `check` refuses their topic in this case.
        """
        for _ in range(len(wanted) + CAS_ATTEMPTS):
            change, stored = await self._store.begin(), await self._store.versions(subject)
            missing = wanted.keys() - stored.keys()
            if not missing or _differ(stored, wanted):
                return
            change.is_fenced = True
            self._store.add_version(change, subject, min(missing), wanted[min(missing)])
            await self._store.commit(change)
        raise too_many_changes("subject", subject)


def _differ(stored: dict[int, SubjectVersion], wanted: dict[int, SubjectVersion]) -> bool:
    return any(stored[n].schema_id != wanted[n].schema_id for n in wanted.keys() & stored.keys())


def _meaning(schema: SchemaRecord) -> object:
    of_pulsar = schema.metadata if '"pulsar.schema"' in schema.metadata else ""  # It has the type and the encoding.
    return schema.type, schema.text, of_pulsar, [(used.name, used.schema_id) for used in schema.references]
