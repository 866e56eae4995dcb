"""Schemas in the cluster, as `client.admin.schemas`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.rpc import SCHEMA_SERVICE
from magnetar.client.errors import InvalidArgument
from magnetar.client.schema import Schema, SchemaLike, schema_of
from magnetar.v1 import schemas_pb2 as pb

CompatibilityName: TypeAlias = Literal[
    "none", "backward", "backward_transitive", "forward", "forward_transitive", "full", "full_transitive"
]

VALUE_SUFFIX = "-value"
"""What is behind the topic in the name of its payloads' subject."""

PAGE_SIZE = 500
READ_MAX = 12
"""Schemas in one call: each has up to 512 KiB, and an answer up to 8 MiB."""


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
    """A schema as a version of a subject. id: 0 in a dry run, if it has none yet."""

    subject: str
    version: int
    id: int


@dataclass(frozen=True, slots=True)
class SchemaSubject:
    """The newest version of a subject. versions: how many there are."""

    subject: str
    versions: int
    version: int
    id: int
    type: str


@dataclass(frozen=True, slots=True)
class SubjectDescription:
    """One version of a subject. compatibility: which one applies to new versions."""

    subject: str
    version: int
    id: int
    schema: Schema
    versions: tuple[int, ...]
    compatibility: str


class Schemas(AdminCalls):
    """Schemas of messages. Those of a topic's payloads have the subject `TOPIC-value`."""

    _service = SCHEMA_SERVICE

    async def register(self, subject: str, schema: SchemaLike, *, dry_run: bool = False) -> RegisteredSchema:
        """Make a schema the newest version, unless it is one already. Raises SchemaMismatch, InvalidArgument."""
        request = pb.RegisterSchemaRequest(subject=subject, schema=_to_message(schema), dry_run=dry_run)
        response = await self._call("RegisterSchema", request, pb.RegisterSchemaResponse)
        return RegisteredSchema(subject, response.version, response.schema_id)

    async def check(self, subject: str, schema: SchemaLike) -> list[str]:
        """Why it would not fit earlier versions; empty if it does. Raises InvalidArgument if it is not a schema."""
        request = pb.CheckSchemaRequest(subject=subject, schema=_to_message(schema))
        return list((await self._ask("CheckSchema", request, pb.CheckSchemaResponse)).problems)

    async def list(self) -> list[SchemaSubject]:
        """Subjects of all topics on which the client has a right."""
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
        """One version with its schema; None: the newest. Raises InvalidArgument if there is none."""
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
        """Take versions away; None: all. Returns them. Messages that have their ids can still be read."""
        request = pb.DeleteSubjectRequest(subject=subject, version=version or 0, dry_run=dry_run)
        return tuple((await self._call("DeleteSubject", request, pb.DeleteSubjectResponse)).versions)

    async def compatibility(
        self, subject: str | None = None, compatibility: CompatibilityName | None = None, *, dry_run: bool = False
    ) -> str:
        """Which changes are accepted for a subject; None: for all that have no own one. With an argument it is set."""
        request = pb.ConfigureSubjectRequest(subject=subject or "", dry_run=dry_run)
        if compatibility is not None:
            if compatibility not in _COMPATIBILITIES:
                known = ", ".join(_COMPATIBILITIES)
                raise InvalidArgument(f"a compatibility is one of {known}: compatibility=`{compatibility}`")
            request.compatibility = _COMPATIBILITIES[compatibility]
        response = await self._call("ConfigureSubject", request, pb.ConfigureSubjectResponse)
        return _name_of(_COMPATIBILITIES, response.compatibility)

    async def _newest_of(self, topic: str) -> tuple[Schema, Mapping[str, Schema]] | None:
        """That of the topic's payloads, with the schemas that it uses. None: it has none."""
        try:
            schema_id = (await self.describe(f"{topic}{VALUE_SUFFIX}")).id
        except InvalidArgument:
            return None
        return (await self._by_id([schema_id])).get(schema_id)

    async def _by_id(self, ids: Iterable[int]) -> Mapping[int, tuple[Schema, Mapping[str, Schema]]]:
        """The schemas that exist, each with those that it uses."""
        wanted, found = sorted(set(ids)), dict[int, pb.Schema]()
        asked = set(wanted)
        while wanted:
            request = pb.ReadSchemasRequest(schema_ids=wanted[:READ_MAX])
            response = (await self._ask("ReadSchemas", request, pb.ReadSchemasResponse)).schemas
            found.update(response)
            used = {reference.schema_id for schema in response.values() for reference in schema.references} - asked
            asked |= used
            wanted = [*wanted[READ_MAX:], *used]
        return {one: (_from_message(schema), _named(schema, found)) for one, schema in found.items()}


def _named(schema: pb.Schema, found: Mapping[int, pb.Schema]) -> dict[str, Schema]:
    """By name, each after those that it uses itself. Each is looked at once, however many ways lead to it."""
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


def _to_message(schema: SchemaLike) -> pb.Schema:
    checked = schema_of(schema)
    return pb.Schema(type=_TYPES[checked.type], text=checked.text)


def _from_message(schema: pb.Schema) -> Schema:
    return Schema(_name_of(_TYPES, schema.type), schema.text)


def _name_of(names: Mapping[str, int], number: int) -> str:
    """A newer broker may know more than this client."""
    return next((name for name, value in names.items() if value == number), str(number))
