"""The client of the cluster's schema registry, available as `client.admin.schemas`."""

import base64
import builtins
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.rpc import SCHEMA_SERVICE
from magnetar.client.errors import InvalidArgument
from magnetar.client.schema import Schema, SchemaLike, protobuf_classes, protobuf_schema, schema_of
from magnetar.v1 import schemas_pb2 as pb

CompatibilityName: TypeAlias = Literal[
    "none", "backward", "backward_transitive", "forward", "forward_transitive", "full", "full_transitive"
]

VALUE_SUFFIX = "-value"
"""The suffix appended to a topic name to form the subject of its payload schemas."""

PAGE_SIZE = 500
READ_MAX = 12
"""The maximum number of schemas per request. A schema can be up to 512 KiB, and a response up to 8 MiB."""


_TYPES: Mapping[str, pb.SchemaType] = {
    "AVRO": pb.SCHEMA_TYPE_AVRO,
    "JSON": pb.SCHEMA_TYPE_JSON,
    "PROTOBUF": pb.SCHEMA_TYPE_PROTOBUF,
}
_COMPATIBILITIES: Mapping[str, pb.Compatibility] = {
    "none": pb.COMPATIBILITY_NONE,
    "backward": pb.COMPATIBILITY_BACKWARD,
    "backward_transitive": pb.COMPATIBILITY_BACKWARD_TRANSITIVE,
    "forward": pb.COMPATIBILITY_FORWARD,
    "forward_transitive": pb.COMPATIBILITY_FORWARD_TRANSITIVE,
    "full": pb.COMPATIBILITY_FULL,
    "full_transitive": pb.COMPATIBILITY_FULL_TRANSITIVE,
}


@dataclass(frozen=True, slots=True)
class RegisteredSchema:
    """A schema that is registered as a version of a subject. `id` is 0 in a dry run if the schema has no id yet."""

    subject: str
    version: int
    id: int


@dataclass(frozen=True, slots=True)
class SchemaSubject:
    """A subject and its newest version. `versions` is the number of versions."""

    subject: str
    versions: int
    version: int
    id: int
    type: str


@dataclass(frozen=True, slots=True)
class SubjectDescription:
    """One version of a subject. `compatibility` is the rule that applies to new versions."""

    subject: str
    version: int
    id: int
    schema: Schema
    versions: tuple[int, ...]
    compatibility: str


class Schemas(AdminCalls):
    """Manages message schemas. The schemas of a topic's payloads are registered under the subject `TOPIC-value`."""

    _service = SCHEMA_SERVICE

    async def register(self, subject: str, schema: SchemaLike, *, dry_run: bool = False) -> RegisteredSchema:
        """Registers a schema as the subject's newest version, unless it is already a version of the subject.

        The files that a Protobuf class imports are registered first, each under its file name as the subject.

        Raises:
            SchemaMismatch: The schema is incompatible with earlier versions.
            InvalidArgument: The subject or the schema is invalid.
        """
        message = _to_message(schema)
        message.references.extend(await self._register_imports(_file_of(schema), {}, dry_run=dry_run))
        request = pb.RegisterSchemaRequest(subject=subject, schema=message, dry_run=dry_run)
        response = await self._call("RegisterSchema", request, pb.RegisterSchemaResponse)
        return RegisteredSchema(subject, response.version, response.schema_id)

    async def _register_imports(
        self, file: Any, done: dict[str, int], *, dry_run: bool
    ) -> Sequence[pb.SchemaReference]:
        """Registers the imports of a Protobuf file descriptor, if there is one, and returns references to them.

        `done` holds the versions of the files that were already registered, because several files may import the same
        file.
        """
        imports = [one for one in (file.dependencies if file else ()) if not one.name.startswith("google/protobuf/")]
        for one in imports:
            if one.name not in done:
                message = _to_message(protobuf_schema(one))
                message.references.extend(await self._register_imports(one, done, dry_run=dry_run))
                request = pb.RegisterSchemaRequest(subject=one.name, schema=message, dry_run=dry_run)
                done[one.name] = (await self._call("RegisterSchema", request, pb.RegisterSchemaResponse)).version
        return [pb.SchemaReference(name=one.name, subject=one.name, version=done[one.name]) for one in imports]

    async def _import_version(self, exported: Mapping[str, Any], *, dry_run: bool = False) -> bool:
        """Stores a schema with the id and the version that it has in another registry.

        Args:
            exported: One item of the list that the other registry returns for `GET /schemas`. The versions that it
                references must be imported first.
            dry_run: If true, nothing is changed, and references may be missing.

        Returns:
            False if the subject already had this version.

        Raises:
            InvalidArgument: The item is invalid, or its id or version already belongs to another schema.
        """
        if exported.get("ruleSet"):
            raise InvalidArgument("schema rules are not supported: remove `ruleSet`")
        try:
            schema = pb.Schema(
                type=_TYPES[exported.get("schemaType") or "AVRO"],
                text=exported["schema"],
                metadata=json.dumps(exported["metadata"]) if exported.get("metadata") else "",
                guid=exported.get("guid"),
            )
            for one in exported.get("references") or ():
                schema.references.add(name=one["name"], subject=one["subject"], version=max(one["version"], 0))
            request = pb.ImportSchemaRequest(
                subject=exported["subject"],
                version=exported["version"],
                schema_id=exported["id"],
                schema=schema,
                deleted=bool(exported.get("deleted")),
                dry_run=dry_run,
            )
        except (KeyError, TypeError, ValueError) as error:
            raise InvalidArgument(f"an exported schema needs subject, version, id and schema ({error!r})") from None
        return (await self._call("ImportSchema", request, pb.ImportSchemaResponse)).is_new

    async def check(self, subject: str, schema: SchemaLike) -> builtins.list[str]:
        """Returns the reasons why the schema is incompatible with earlier versions, or an empty list if it is
        compatible.

        Raises:
            InvalidArgument: The schema is invalid.
        """
        message = _to_message(schema)
        message.references.extend(await self._register_imports(_file_of(schema), {}, dry_run=True))
        request = pb.CheckSchemaRequest(subject=subject, schema=message)
        return list((await self._ask("CheckSchema", request, pb.CheckSchemaResponse)).problems)

    async def list(self) -> builtins.list[SchemaSubject]:
        """Returns the subjects of all topics on which the client has any permission."""
        request, found = pb.ListSubjectsRequest(limit=PAGE_SIZE), list[SchemaSubject]()
        while True:
            page = await self._ask("ListSubjects", request, pb.ListSubjectsResponse)
            found += [
                SchemaSubject(one.subject, one.versions, one.version, one.schema_id, _name_of(_TYPES, one.type))
                for one in page.subjects
            ]
            if not page.more or not page.last:
                return found
            request.after = page.last

    async def describe(self, subject: str, version: int | None = None) -> SubjectDescription:
        """Returns one version of a subject with its schema. The default is the newest version.

        Raises:
            InvalidArgument: The version does not exist.
        """
        request = pb.DescribeSubjectRequest(subject=subject, version=version or 0)
        found = await self._ask("DescribeSubject", request, pb.DescribeSubjectResponse)
        return SubjectDescription(
            found.subject,
            found.version,
            found.schema_id,
            _from_message(found.schema),
            tuple(found.versions),
            _name_of(_COMPATIBILITIES, found.compatibility),
        )

    async def delete(self, subject: str, version: int | None = None, *, dry_run: bool = False) -> tuple[int, ...]:
        """Deletes one version of a subject, or all versions if `version` is None, and returns the deleted versions.

        Messages that were written with those schemas can still be read.
        """
        request = pb.DeleteSubjectRequest(subject=subject, version=version or 0, dry_run=dry_run)
        return tuple((await self._call("DeleteSubject", request, pb.DeleteSubjectResponse)).versions)

    async def compatibility(
        self, subject: str | None = None, compatibility: CompatibilityName | None = None, *, dry_run: bool = False
    ) -> str:
        """Reads or changes the compatibility rule, which determines the schema changes that are accepted.

        Args:
            subject: The subject. None selects the default for subjects that have no rule of their own.
            compatibility: The new rule, or None to keep the current rule.
            dry_run: If true, nothing is changed.

        Returns:
            The resulting rule.
        """
        request = pb.ConfigureSubjectRequest(subject=subject or "", dry_run=dry_run)
        if compatibility is not None:
            if compatibility not in _COMPATIBILITIES:
                known = ", ".join(_COMPATIBILITIES)
                raise InvalidArgument(f"compatibility must be one of {known}: compatibility=`{compatibility}`")
            request.compatibility = _COMPATIBILITIES[compatibility]
        response = await self._call("ConfigureSubject", request, pb.ConfigureSubjectResponse)
        return _name_of(_COMPATIBILITIES, response.compatibility)

    async def _newest_of(self, topic: str) -> tuple[Schema, Mapping[str, Schema]] | None:
        """Returns the topic's newest payload schema and the schemas it references, or None if there is none."""
        try:
            schema_id = (await self.describe(f"{topic}{VALUE_SUFFIX}")).id
        except InvalidArgument:
            return None
        return (await self._by_id([schema_id])).get(schema_id)

    async def _by_id(self, ids: Iterable[int]) -> Mapping[int, tuple[Schema, Mapping[str, Schema]]]:
        """Fetches schemas by id, each with the schemas it references. Ids that do not exist are omitted."""
        wanted, found, builtin = sorted(set(ids)), dict[int, pb.Schema](), dict[str, Schema]()
        asked = set(wanted)
        while wanted:
            request = pb.ReadSchemasRequest(schema_ids=wanted[:READ_MAX], descriptors=True)
            response = await self._ask("ReadSchemas", request, pb.ReadSchemasResponse)
            found.update(response.schemas)
            builtin |= {name: _from_descriptor(data) for name, data in response.builtin_files.items()}
            used = {one.schema_id for schema in response.schemas.values() for one in schema.references} - asked
            asked |= used
            wanted = [*wanted[READ_MAX:], *used]
        return with_references(found, builtin)


def with_references(
    found: Mapping[int, pb.Schema], builtin: dict[str, Schema]
) -> dict[int, tuple[Schema, Mapping[str, Schema]]]:
    """Returns each schema with the schemas that it references. `builtin` has the built-in Protobuf files by name."""
    return {
        one: (_from_message(schema), (builtin if schema.file_descriptor else {}) | _named(schema, found))
        for one, schema in found.items()
    }


def _named(schema: pb.Schema, found: Mapping[int, pb.Schema]) -> dict[str, Schema]:
    """Returns the referenced schemas by name, in dependency order. Each schema is visited only once."""
    named: dict[str, Schema] = {}
    seen: set[int] = set()

    def add(schema: pb.Schema) -> None:
        for reference in schema.references:
            used = found.get(reference.schema_id)
            if used is not None:
                if reference.schema_id not in seen:
                    seen.add(reference.schema_id)
                    add(used)
                named.setdefault(reference.name, _from_message(used))

    add(schema)
    return named


def _file_of(schema: SchemaLike) -> Any:
    """Returns the file descriptor of a Protobuf class, or None for other schemas."""
    return next((one.DESCRIPTOR.file for one in protobuf_classes(schema)), None)


def _to_message(schema: SchemaLike) -> pb.Schema:
    checked = schema_of(schema)
    return pb.Schema(type=_TYPES[checked.type], text=checked.text)


def _from_message(schema: pb.Schema) -> Schema:
    if schema.file_descriptor and not schema.text:
        return _from_descriptor(schema.file_descriptor)
    return Schema(_name_of(_TYPES, schema.type), schema.text)


def _from_descriptor(data: bytes) -> Schema:
    """Returns a Protobuf schema whose text is the descriptor in base64, as Kafka's serialisers for Python send it."""
    return Schema.protobuf(base64.b64encode(data).decode())


def _name_of(names: Mapping[str, int], number: int) -> str:
    """Returns the name of an enum value, or its number if the value comes from a newer broker and is unknown."""
    return next((name for name, value in names.items() if value == number), str(number))
