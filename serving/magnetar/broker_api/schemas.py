"""Stores the schemas of Pulsar's clients, whose messages name a version of their topic instead of a schema id."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from magnetar.metadata.model.schema_records import Compatibility, SchemaRecord
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.outage import Registries
from magnetar.schema_registry.registry import Registered, SchemaRegistry
from magnetar.schema_registry.subjects import PULSAR_CONTEXT
from magnetar.schema_registry.versions import VersionTaken, active
from magnetar.v1 import common_pb2


def subject_of(topic: str) -> str:
    return PULSAR_CONTEXT + topic


class TopicSchemas:
    """Methods check the caller's permission on the topic, and raise RpcError or MetadataUnavailable."""

    def __init__(self, registries: Registries) -> None:
        self._registries = registries

    async def versions(self, context: Context, topic: str, *, is_current: bool) -> AsyncIterator[Registered]:
        """Yields all versions in ascending order, including deleted ones. With `is_current`, none is missing."""
        subject = subject_of(topic)
        with self._registry() as registry:
            for number, version in (await registry.history(context, subject, is_current=is_current)).items():
                yield await registry.with_schema(subject, number, version)

    async def version(self, context: Context, topic: str, number: int) -> Registered | None:
        """Returns a version, or the latest one if `number` is 0.

        A soft-deleted version can still be read by its number, because retained messages may have it.
        """
        subject = subject_of(topic)
        with self._registry() as registry:
            versions = await registry.history(context, subject)
            if number not in versions:
                versions = await registry.history(context, subject, is_current=True)
            number = number or max(active(versions), default=0)
            return await registry.with_schema(subject, number, versions[number]) if number in versions else None

    async def problems(self, context: Context, topic: str, schema: SchemaRecord, mode: Compatibility) -> list[str]:
        """Returns why a schema is incompatible with the versions. Refuses it if the topic has the other kind."""
        with self._registry() as registry:
            await registry.check_kind(subject_of(topic), for_pulsar=True)
            return await registry.compare(context, subject_of(topic), schema, mode)

    async def avro_problems(self, new: str, old: str, mode: Compatibility) -> list[str]:
        """Returns why one Avro definition is incompatible with another."""
        with self._registry() as registry:
            return await registry.compare_avro(new, old, mode)

    async def add(self, context: Context, topic: str, schema: SchemaRecord, number: int) -> int:
        """Durably adds a version without comparing it, and returns its number. Returns 0 if `number` is taken."""
        with self._registry() as registry:
            try:
                added = await registry.register(context, subject_of(topic), schema, version=number, for_pulsar=True)
            except VersionTaken:
                return 0
            return added.version

    async def delete(self, context: Context, topic: str) -> None:
        """Soft-deletes the topic's versions, so that a new topic of this name may have any schema."""
        subject = subject_of(topic)
        with self._registry() as registry:
            if active(await registry.history(context, subject, is_current=True)):
                with context.auditing({"subject": subject}, SchemaProblem):
                    await registry.delete(context, subject)

    @contextmanager
    def _registry(self) -> Iterator[SchemaRegistry]:
        try:
            with self._registries.available() as registry:
                yield registry
        except SchemaProblem as problem:
            if problem.code is RegistryCode.NOT_READY:
                raise unavailable(problem.message) from None
            raise RpcError(common_pb2.ERROR_REASON_SCHEMA_MISMATCH, problem.message) from None
