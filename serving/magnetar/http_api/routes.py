"""The routes of the schema registry, with the paths and fields of Confluent's API.

A handler returns a value to encode as JSON, or the bytes of the response.
"""

import base64
import json
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, TypeAlias

from magnetar.http_api.formats import (
    HttpRequest,
    config_json,
    parse_config,
    parse_mode,
    parse_schema,
    parse_wanted,
    schema_json,
)
from magnetar.metadata.model.schema_records import (
    RegistryMode,
    SchemaRecord,
    SchemaType,
    SubjectSettings,
    SubjectVersion,
)
from magnetar.node.rpc import Context
from magnetar.schema_registry.configuration import CONFIG
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.identity import guid_of
from magnetar.schema_registry.registry import Registered, SchemaRegistry

LIST_CHARACTERS_MAX = 32 << 20
"""Maximum total size of the schemas in one response."""

PINNED = "/pinned/{pinned}"
"""The base path for a reader that cannot notice new fields by itself, such as a table of Flink.

It lists the ids of the schemas that the reader knows, such as `3-8`. The last one is the reader's own.
"""


@dataclass(frozen=True, slots=True)
class Call:
    """An authenticated request."""

    registry: SchemaRegistry
    context: Context
    request: HttpRequest

    def auditing(self, **values: object) -> AbstractContextManager[None]:
        """Audits the administrative change that the block makes. `values` describe the request's body."""
        options = {
            name: value for name, value in self.request.query.items() if name in ("permanent", "force", "normalize")
        }
        return self.context.auditing({**options, **values, "path": self.request.path}, SchemaProblem)


Handler: TypeAlias = Callable[[Call], Awaitable[Any]]

ROUTES: list[tuple[str, str, Handler]] = []
"""The method, path and handler of each route."""


def _route(method: str, *paths: str) -> Callable[[Handler], Handler]:
    def add(handler: Handler) -> Handler:
        ROUTES.extend((method, path, handler) for path in paths)
        return handler

    return add


async def _text(call: Call, schema_id: int, schema: SchemaRecord) -> str:
    """Returns the schema's text or, if requested, the serialized descriptor that Python clients read."""
    if schema.type is SchemaType.PROTOBUF and call.request.query.get("format") == "serialized":
        return base64.b64encode(await call.registry.descriptor(schema_id)).decode()
    return schema.text


async def _version_json(call: Call, found: Registered) -> dict[str, Any]:
    schema = schema_json(found.schema_id, found.schema, await _text(call, found.schema_id, found.schema))
    deleted = {"deleted": True} if found.deleted else {}
    return {"subject": found.subject, "version": found.version, "id": found.schema_id, **schema, **deleted}


# --- schemas ---


@_route("GET", "/")
async def _root(_call: Call) -> Any:
    return {}


@_route("GET", "/contexts")
async def _contexts(_call: Call) -> Any:
    return ["."]


@_route("GET", "/schemas/types")
async def _types(_call: Call) -> Any:
    return [type.value for type in SchemaType]


@_route("GET", "/schemas")
async def _list_schemas(call: Call) -> Any:
    page, position, size, found = call.request.page, 0, 0, []
    async for subject, versions in _matching_subjects(call):
        for number in [max(versions)] if call.request.is_set("latestOnly") else versions:
            position += 1
            if position > page.start:
                found.append(
                    await _version_json(call, await call.registry.with_schema(subject, number, versions[number]))
                )
                size += len(found[-1]["schema"])
            if size > LIST_CHARACTERS_MAX:
                raise SchemaProblem(RegistryCode.TOO_LARGE, "the list is too large: use `offset` and `limit`")
            if position == page.stop:
                return found
    return found


@_route("GET", "/schemas/ids/{id}")
async def _get_schema(call: Call) -> Any:
    schema_id = call.request.schema_id
    schema = await call.registry.schema(call.context, schema_id)
    await call.registry.check_references(schema)
    return schema_json(schema_id, schema, await _text(call, schema_id, schema))


@_route("GET", PINNED + "/schemas/ids/{id}")
async def _get_schema_without_new_fields(call: Call) -> Any:
    *earlier, reader_id = call.request.pinned_ids
    if (writer_id := call.request.schema_id) != reader_id:
        await call.registry.check_fields(call.context, reader_id, writer_id, is_earlier=writer_id in earlier)
    return await _get_schema(call)


@_route("GET", "/schemas/ids/{id}/schema")
async def _get_schema_text(call: Call) -> Any:
    return (await _get_schema(call))["schema"].encode()


async def _uses(call: Call) -> list[tuple[str, int]]:
    return await call.registry.uses(call.context, call.request.schema_id, with_deleted=call.request.is_set("deleted"))


@_route("GET", "/schemas/ids/{id}/subjects")
async def _subjects_of_schema(call: Call) -> Any:
    return sorted({subject for subject, _ in await _uses(call)})[call.request.page]


@_route("GET", "/schemas/ids/{id}/versions")
async def _versions_of_schema(call: Call) -> Any:
    return [{"subject": subject, "version": version} for subject, version in await _uses(call)][call.request.page]


async def _by_guid(call: Call) -> tuple[int, SchemaRecord]:
    try:
        guid = uuid.UUID(call.request.parameters["guid"])
    except ValueError:
        raise SchemaProblem(RegistryCode.NO_SCHEMA, "there is no schema with this GUID") from None
    return await call.registry.schema_by_guid(call.context, guid)


@_route("GET", "/schemas/guids/{guid}")
async def _get_schema_by_guid(call: Call) -> Any:
    schema_id, schema = await _by_guid(call)
    await call.registry.check_references(schema)
    return schema_json(schema_id, schema, await _text(call, schema_id, schema))


@_route("GET", "/schemas/guids/{guid}/ids")
async def _ids_of_guid(call: Call) -> Any:
    return [{"context": ".", "id": (await _by_guid(call))[0]}]


# --- subjects ---


async def _matching_subjects(call: Call) -> AsyncIterator[tuple[str, dict[int, SubjectVersion]]]:
    prefix = call.request.query.get("subjectPrefix", "").removeprefix(":*:").removeprefix(":.:")
    deleted_only = call.request.is_set("deletedOnly")
    with_deleted = deleted_only or call.request.is_set("deleted")
    async for subject, versions in call.registry.subjects(call.context, with_deleted=with_deleted):
        if subject.startswith(prefix) and (not deleted_only or all(known.deleted for known in versions.values())):
            yield subject, dict(versions)


@_route("GET", "/subjects")
async def _list_subjects(call: Call) -> Any:
    page, names = call.request.page, []
    async for subject, _ in _matching_subjects(call):
        names.append(subject)
        if len(names) == page.stop:
            break
    return names[page]


@_route("POST", "/subjects/{subject}")
async def _look_up(call: Call) -> Any:
    request = call.request
    found = await call.registry.lookup(
        call.context,
        request.subject,
        parse_schema(request.fields()),
        normalize=request.is_set("normalize"),
        with_deleted=request.is_set("deleted"),
    )
    return await _version_json(call, found)


@_route("GET", "/subjects/{subject}/versions")
async def _list_versions(call: Call) -> Any:
    request = call.request
    deleted_only = request.is_set("deletedOnly")
    versions = await call.registry.versions(
        call.context, request.subject, with_deleted=deleted_only or request.is_set("deleted")
    )
    sign = -1 if request.is_set("deletedAsNegative") else 1
    numbers = [
        sign * number if known.deleted else number
        for number, known in versions.items()
        if known.deleted or not deleted_only
    ]
    return numbers[request.page]


@_route("GET", "/subjects/{subject}/metadata")
async def _latest_with_metadata(call: Call) -> Any:
    request = call.request
    wanted = dict(zip(request.repeated.get("key", ()), request.repeated.get("value", ()), strict=False))
    versions = await call.registry.versions(call.context, request.subject, with_deleted=request.is_set("deleted"))
    for number in reversed(versions):
        found = await call.registry.with_schema(request.subject, number, versions[number])
        properties = json.loads(found.schema.metadata or "{}").get("properties")
        if isinstance(properties, dict) and all(properties.get(key) == value for key, value in wanted.items()):
            return await _version_json(call, found)
    raise SchemaProblem(RegistryCode.NO_SCHEMA, "no version of the subject has this metadata")


@_route("POST", "/subjects/{subject}/versions", PINNED + "/subjects/{subject}/versions")
async def _register(call: Call) -> Any:
    registry, context, request = call.registry, call.context, call.request
    fields = request.fields()
    schema, schema_id, version = parse_schema(fields), parse_wanted(fields, "id"), parse_wanted(fields, "version")
    if schema_id and (await registry.configuration.effective(context, request.subject)).mode is RegistryMode.IMPORT:
        with call.auditing(id=schema_id, version=version):
            found, _ = await registry.import_version(context, Registered(request.subject, version, schema_id, schema))
    else:
        normalize = request.is_set("normalize")
        if schema_id:
            planned = await registry.register(context, request.subject, schema, normalize=normalize, dry_run=True)
            if planned.schema_id != schema_id:
                raise SchemaProblem(RegistryCode.NOT_PERMITTED, "an id can be chosen only in IMPORT mode: omit `id`")
        found = await registry.register(context, request.subject, schema, normalize=normalize, version=version)
    # The schema's text is omitted because clients would cache it, and it may be formatted differently from the text
    # that they sent.
    return {"id": found.schema_id, "version": found.version, "guid": guid_of(found.schema_id, found.schema)}


@_route("GET", "/subjects/{subject}/versions/{version}", PINNED + "/subjects/{subject}/versions/{version}")
async def _get_version(call: Call) -> Any:
    request = call.request
    found = await call.registry.version(
        call.context, request.subject, request.version, with_deleted=request.is_set("deleted")
    )
    return await _version_json(call, found)


@_route("GET", "/subjects/{subject}/versions/{version}/schema")
async def _get_version_text(call: Call) -> Any:
    return (await _get_version(call))["schema"].encode()


@_route("GET", "/subjects/{subject}/versions/{version}/referencedby")
async def _referenced_by(call: Call) -> Any:
    return (await call.registry.referenced_by(call.context, call.request.subject, call.request.version))[
        call.request.page
    ]


@_route("DELETE", "/subjects/{subject}", "/subjects/{subject}/versions/{version}")
async def _delete(call: Call) -> Any:
    request = call.request
    version = request.version if "version" in request.parameters else None
    with call.auditing():
        numbers = await call.registry.delete(
            call.context, request.subject, version, permanent=request.is_set("permanent")
        )
    return numbers if version is None else numbers[0]


@_route("POST", "/compatibility/subjects/{subject}/versions", "/compatibility/subjects/{subject}/versions/{version}")
async def _check(call: Call) -> Any:
    request = call.request
    version = request.version if "version" in request.parameters else None
    found = await call.registry.check(call.context, request.subject, parse_schema(request.fields()), version)
    return {"is_compatible": not found, "messages": found}


# --- configuration and modes ---


@_route("GET", "/config", "/config/{subject}")
async def _get_config(call: Call) -> Any:
    subject, configuration = call.request.subject, call.registry.configuration
    own, effective = (
        await configuration.own(call.context, subject),
        await configuration.effective(call.context, subject),
    )
    if subject and own.compatibility is None and own.normalize is None and not call.request.is_set("defaultToGlobal"):
        raise SchemaProblem(RegistryCode.NO_SETTINGS, "the subject has no configuration: add defaultToGlobal=true")
    return config_json(effective.compatibility, effective.normalize or own.normalize, "compatibilityLevel")


@_route("PUT", "/config", "/config/{subject}")
async def _set_config(call: Call) -> Any:
    settings, names = parse_config(call.request.fields())
    shown = config_json(settings.compatibility, settings.normalize, "compatibility")
    with call.auditing(**dict.fromkeys(names) | shown):
        await call.registry.configuration.update(call.context, call.request.subject, settings, names)
    return shown


@_route("DELETE", "/config", "/config/{subject}")
async def _delete_config(call: Call) -> Any:
    subject, configuration = call.request.subject, call.registry.configuration
    own, effective = (
        await configuration.own(call.context, subject),
        await configuration.effective(call.context, subject),
    )
    if subject and own.compatibility is None and own.normalize is None:
        raise SchemaProblem(RegistryCode.NO_SUBJECT, "the subject has no configuration")
    with call.auditing():
        await configuration.update(call.context, subject, SubjectSettings(), CONFIG)
    return config_json(effective.compatibility, own.normalize, "compatibilityLevel")


@_route("GET", "/mode", "/mode/{subject}")
async def _get_mode(call: Call) -> Any:
    """Returns the mode that applies to the subject.

    Confluent's registry responds with error 40409 if the mode is inherited. Earlier Magnetar releases returned the
    mode, and callers rely on that.
    """
    return {"mode": (await call.registry.configuration.effective(call.context, call.request.subject)).mode.value}


@_route("PUT", "/mode", "/mode/{subject}")
async def _set_mode(call: Call) -> Any:
    request, configuration = call.request, call.registry.configuration
    mode = parse_mode(request.fields())
    with call.auditing(mode=mode.value):
        await configuration.set_mode(call.context, request.subject, mode, force=request.is_set("force"))
    return {"mode": mode.value}


@_route("DELETE", "/mode", "/mode/{subject}")
async def _delete_mode(call: Call) -> Any:
    subject, configuration = call.request.subject, call.registry.configuration
    mode = (await configuration.own(call.context, subject)).mode
    if subject and mode is None:
        raise SchemaProblem(RegistryCode.NO_SUBJECT, "the subject has no mode")
    with call.auditing():
        await configuration.set_mode(call.context, subject, None)
    return {"mode": (mode or RegistryMode.READWRITE).value}
