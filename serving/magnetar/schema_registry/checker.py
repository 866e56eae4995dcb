"""Parses, compiles and compares schemas in a limited number of threads, so that the event loop keeps running."""

import asyncio
import base64
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from magnetar.metadata.model.schema_records import (
    Compatibility,
    SchemaRecord,
    SchemaReference,
    SchemaType,
    SubjectVersion,
)
from magnetar.runtime.shielding import shield
from magnetar.runtime.sized_cache import SizedCache
from magnetar.schema_registry.avro_schema import unread_fields
from magnetar.schema_registry.compatibility import canonical, compared_versions, problems, stored
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.identity import CheckedSchema, Match
from magnetar.schema_registry.schema_text import SCHEMA_BYTES_MAX, Canonical, InvalidSchema, SchemaText
from magnetar.schema_registry.store import SchemaStore
from magnetar.wire.protobuf.compiler import CompilerUnavailable

T = TypeVar("T")

REFERENCES_MAX = 100
"""Maximum number of schemas that a schema references, directly or indirectly."""
REFERENCED_CHARACTERS_MAX = 2 << 20
"""Maximum total number of characters in the referenced schemas."""
CHECKS_MAX = 2
"""Maximum number of schemas parsed or compared concurrently, and thus of protoc processes."""
CACHE_BYTES_MAX = 16 << 20


def check_size(schema: SchemaRecord) -> None:
    """Raises SchemaProblem if the schema is too large to store."""
    texts = schema.text, schema.metadata, *(one.name + one.subject for one in schema.references)
    if sum(len(text.encode(errors="replace")) for text in texts) > SCHEMA_BYTES_MAX:
        raise SchemaProblem(
            RegistryCode.TOO_LARGE, f"a schema may have at most {SCHEMA_BYTES_MAX} bytes: split it, and use references"
        )
    if len(schema.references) > REFERENCES_MAX:
        raise _too_many_references()


class SchemaChecker:
    """Validates and compares schemas whose references are resolved. Methods raise SchemaProblem."""

    def __init__(self, store: SchemaStore) -> None:
        self._store = store
        self._slots = asyncio.Semaphore(CHECKS_MAX)
        self._forms = SizedCache[int | SchemaRecord, Canonical](CACHE_BYTES_MAX)
        """The canonical forms of stored schemas, keyed by id, and of submitted schemas, keyed by record."""

    async def checked(self, schema: SchemaRecord) -> CheckedSchema:
        """Validates a submitted schema."""
        schema = replace(schema, descriptor=b"")
        forms = self._forms.get(schema)
        if forms is None:
            text = SchemaText(schema.type, schema.text, await self._named(schema.references))
            forms = await self._in_thread(canonical, text)
            self._forms.put(schema, forms, forms.size_bytes + len(schema.text) + len(schema.metadata))
        record = replace(schema, text=forms.text, descriptor=forms.descriptor)
        if schema.type is SchemaType.PROTOBUF and len(record.text) > len(schema.text):
            # Check the size again. If a Protobuf descriptor was submitted, the text generated from it can be much
            # longer.
            check_size(record)
        return CheckedSchema(record, forms)

    async def forms(self, schema_id: int) -> Canonical:
        """Returns the canonical forms of a stored schema."""
        forms = self._forms.get(schema_id)
        if forms is None:
            record = await self._store.record(schema_id)
            needs_protoc = record.type is SchemaType.PROTOBUF and not record.descriptor
            text = SchemaText(record.type, record.text, await self._named(record.references) if needs_protoc else ())
            forms = await self._in_thread(stored, text, record.descriptor)
            self._forms.put(schema_id, forms, forms.size_bytes)
        return forms

    async def is_same(self, schema: CheckedSchema, schema_id: int, match: Match) -> bool:
        record = await self._store.record(schema_id)
        if not schema.may_match(record, match):
            return False
        try:
            return record.text == schema.record.text or schema.matches(await self.forms(schema_id), match)
        except SchemaProblem as problem:
            if problem.code is RegistryCode.INVALID_SCHEMA:
                # An older broker stored a schema that protoc rejects. It cannot equal the submitted schema, which is
                # valid.
                return False
            raise

    async def find_version(self, schema: CheckedSchema, versions: Mapping[int, SubjectVersion], match: Match) -> int:
        """Returns the number of the version that has this schema, or 0.

        The index from digests to ids does not suffice, because older brokers indexed schemas by their text, and an
        import can store one schema under several ids.
        """
        indexed = await self._store.id_of(schema.digests(match))
        if number := max((number for number, known in versions.items() if known.schema_id == indexed), default=0):
            return number
        for number, known in reversed(list(versions.items())):
            if await self.is_same(schema, known.schema_id, match):
                return number
        return 0

    async def problems(
        self,
        schema: CheckedSchema,
        versions: Mapping[int, SubjectVersion],
        compatibility: Compatibility,
        *,
        may_rename: bool = False,
    ) -> list[str]:
        """Returns why the schema is incompatible with the versions, or an empty list."""
        for version in reversed(compared_versions(compatibility, list(versions))):
            named = await self._named(schema.record.references)
            new = SchemaText(schema.record.type, _parsable(schema.forms), named, may_rename)
            old = await self.text(versions[version].schema_id)
            if found := await self._in_thread(problems, compatibility, new, old):
                return [*found, f"compared with version {version} ({compatibility.value.lower()})"]
        return []

    async def avro_problems(self, new: str, old: str, compatibility: Compatibility) -> list[str]:
        """Like `problems`, for two Avro definitions that need not be stored. Records may be renamed."""
        texts = SchemaText(SchemaType.AVRO, new, may_rename=True), SchemaText(SchemaType.AVRO, old)
        return await self._in_thread(problems, compatibility, *texts)

    async def unread_fields(self, reader_id: int, writer_id: int, *, is_earlier: bool) -> list[str]:
        """Returns some of the fields of one Avro schema that a reader with another would skip or change."""
        return await self._in_thread(unread_fields, await self.text(reader_id), await self.text(writer_id), is_earlier)

    async def text(self, schema_id: int) -> SchemaText:
        """Returns a stored schema with all schemas that it references. Protobuf is given as base64 descriptors."""
        record = await self._store.record(schema_id)
        return SchemaText(record.type, await self._text_of(schema_id, record), await self._named(record.references))

    async def _text_of(self, schema_id: int, record: SchemaRecord) -> str:
        if record.type is not SchemaType.PROTOBUF:
            return record.text
        return base64.b64encode(record.descriptor or (await self.forms(schema_id)).descriptor).decode()

    async def _named(self, references: Sequence[SchemaReference]) -> tuple[tuple[str, str], ...]:
        """Returns the names and texts of the references, each preceded by the schemas that it references in turn.

        Each schema is read only once, however many paths lead to it. In a chain where every schema references the next
        one twice, the number of paths to the last schema is exponential.
        """
        found: dict[str, str] = {}
        records: dict[int, SchemaRecord] = {}

        async def add(references: Sequence[SchemaReference]) -> None:
            for reference in references:
                record = records.get(reference.schema_id)
                if record is None:
                    if len(records) == REFERENCES_MAX:
                        raise _too_many_references()
                    record = records[reference.schema_id] = await self._store.record(reference.schema_id)
                    if sum(len(known.text) for known in records.values()) > REFERENCED_CHARACTERS_MAX:
                        raise _too_many_references()
                    await add(record.references)
                if reference.name not in found:
                    found[reference.name] = await self._text_of(reference.schema_id, record)

        await add(references)
        return tuple(found.items())

    async def _in_thread(self, work: Callable[..., T], *values: object) -> T:
        """Runs the work in a thread.

        Threads cannot be stopped, so the work keeps its CHECKS_MAX slot even if the client gives up.
        """
        await self._slots.acquire()
        running = asyncio.create_task(asyncio.to_thread(work, *values))
        running.add_done_callback(self._release)
        try:
            return await shield(running)
        except InvalidSchema as error:
            raise SchemaProblem(RegistryCode.INVALID_SCHEMA, str(error)) from None
        except CompilerUnavailable as error:
            raise SchemaProblem(RegistryCode.NOT_READY, str(error)) from None

    def _release(self, running: asyncio.Task[Any]) -> None:
        self._slots.release()
        if not running.cancelled():
            running.exception()  # Mark the exception as retrieved, since the caller may be gone.


def _parsable(forms: Canonical) -> str:
    """Returns a text that can be parsed without protoc."""
    return base64.b64encode(forms.descriptor).decode() if forms.descriptor else forms.text


def _too_many_references() -> SchemaProblem:
    return SchemaProblem(
        RegistryCode.INVALID_SCHEMA, f"a schema may reference at most {REFERENCES_MAX} schemas with 2 MiB in total"
    )
