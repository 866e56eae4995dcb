"""Implements SchemaService for native clients."""

from dataclasses import replace

from magnetar.broker.server.limits import page_size
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.schema_codec import (
    compatibility_from_message,
    compatibility_to_message,
    schema_from_message,
    schema_to_message,
    type_to_message,
)
from magnetar.metadata.model.schema_records import Compatibility, SchemaRecord, SchemaType, SubjectSettings
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem, no_schema
from magnetar.schema_registry.identity import checked_guid, checked_metadata
from magnetar.schema_registry.outage import Registries
from magnetar.schema_registry.registry import Registered, SchemaRegistry
from magnetar.v1 import schemas_pb2 as pb
from magnetar.wire.protobuf.builtin_files import builtin_imports

READ_MAX = 100
"""Maximum number of schemas read in one call."""


class SchemaCalls:
    def __init__(self, registries: Registries) -> None:
        self._registries = registries
        self._registry = registries.current

    @rpc("RegisterSchema", needs=Rule.PRODUCE, changes=Changes.REPORTED)
    async def register(self, request: pb.RegisterSchemaRequest, context: Context) -> pb.RegisterSchemaResponse:
        with self._registries.available() as registry:
            found = await registry.register(context, request.subject, _schema(request.schema), dry_run=request.dry_run)
        return pb.RegisterSchemaResponse(schema_id=found.schema_id, version=found.version)

    @rpc("CheckSchema", needs=Rule.PRODUCE, changes=Changes.NOTHING)
    async def check(self, request: pb.CheckSchemaRequest, context: Context) -> pb.CheckSchemaResponse:
        problems = await self._registry.check(context, request.subject, _schema(request.schema))
        return pb.CheckSchemaResponse(problems=problems)

    @rpc("ReadSchemas", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def read(self, request: pb.ReadSchemasRequest, context: Context) -> pb.ReadSchemasResponse:
        """Returns schemas by id, omitting any that do not exist or that the caller may not read."""
        response = pb.ReadSchemasResponse()
        asked = request.schema_ids[:READ_MAX]
        with self._registries.available() as registry:
            found = await registry.schemas(context, asked)
            if registry is self._registries.last_known and (unknown := set(asked) - found.keys()):
                raise no_schema(min(unknown))  # The client would conclude that an omitted schema does not exist.
        for schema_id, schema in found.items():
            descriptor = await self._descriptor(registry, schema_id, schema) if request.descriptors else b""
            sent = replace(schema, text="" if descriptor else schema.text, descriptor=descriptor)
            response.schemas[schema_id].CopyFrom(schema_to_message(sent))
            if descriptor:
                response.builtin_files.update(builtin_imports(descriptor))
        return response

    async def _descriptor(self, registry: SchemaRegistry, schema_id: int, schema: SchemaRecord) -> bytes:
        """Returns a Protobuf schema's descriptor, or b"" if it does not compile, so that other schemas can still be
        read.
        """
        try:
            return await registry.descriptor(schema_id) if schema.type is SchemaType.PROTOBUF else b""
        except SchemaProblem as problem:
            if problem.code is RegistryCode.INVALID_SCHEMA:
                return b""
            raise

    @rpc("ImportSchema", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def import_version(self, request: pb.ImportSchemaRequest, context: Context) -> pb.ImportSchemaResponse:
        wanted = Registered(
            request.subject, request.version, request.schema_id, _schema(request.schema), request.deleted
        )
        _, is_new = await self._registry.import_version(context, wanted, dry_run=request.dry_run)
        return pb.ImportSchemaResponse(is_new=is_new)

    @rpc("ListSubjects", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def list(self, request: pb.ListSubjectsRequest, context: Context) -> pb.ListSubjectsResponse:
        size = page_size(request.limit)
        response = pb.ListSubjectsResponse()
        async for subject, versions in self._registry.subjects(context, after=request.after):
            if len(response.subjects) == size:
                response.more = True
                break
            response.last = subject
            newest = max(versions)
            schema_id = versions[newest].schema_id
            schema = (await self._registry.with_schema(subject, newest, versions[newest])).schema
            response.subjects.add(
                subject=subject,
                versions=len(versions),
                version=newest,
                schema_id=schema_id,
                type=type_to_message(schema.type),
            )
        return response

    @rpc("DescribeSubject", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def describe(self, request: pb.DescribeSubjectRequest, context: Context) -> pb.DescribeSubjectResponse:
        found = await self._registry.version(context, request.subject, request.version)
        return pb.DescribeSubjectResponse(
            subject=found.subject,
            version=found.version,
            schema_id=found.schema_id,
            schema=schema_to_message(replace(found.schema, descriptor=b"")),
            versions=[*await self._registry.versions(context, request.subject)],
            compatibility=compatibility_to_message(await self._compatibility(context, request.subject)),
        )

    @rpc("DeleteSubject", needs=Rule.SCHEMAS, changes=Changes.AUDITED)
    async def delete(self, request: pb.DeleteSubjectRequest, context: Context) -> pb.DeleteSubjectResponse:
        versions = await self._registry.delete(
            context, request.subject, request.version or None, dry_run=request.dry_run
        )
        return pb.DeleteSubjectResponse(versions=versions)

    @rpc("ConfigureSubject", needs=Rule.DESCRIBE, changes=lambda request: request.compatibility)
    async def configure(self, request: pb.ConfigureSubjectRequest, context: Context) -> pb.ConfigureSubjectResponse:
        try:
            compatibility = compatibility_from_message(request.compatibility)
        except DamagedRecord as error:
            raise invalid_argument(str(error)) from None
        if compatibility is None:
            compatibility = await self._compatibility(context, request.subject)
        else:
            settings = SubjectSettings(compatibility)
            await self._registry.configuration.update(
                context, request.subject, settings, ["compatibility"], dry_run=request.dry_run
            )
        return pb.ConfigureSubjectResponse(compatibility=compatibility_to_message(compatibility))

    async def _compatibility(self, context: Context, subject: str) -> Compatibility:
        return (await self._registry.configuration.effective(context, subject)).compatibility


def _schema(message: pb.Schema) -> SchemaRecord:
    try:
        return replace(
            schema_from_message(message), metadata=checked_metadata(message.metadata), guid=checked_guid(message.guid)
        )
    except DamagedRecord as error:
        raise invalid_argument(str(error)) from None
