"""The schema registry's REST API, with the paths, fields and error codes that Kafka's serialisers expect.

Callers authenticate with a token, sent either as a Bearer token or as the password of Basic authentication.
"""

from __future__ import annotations

import base64
import binascii
import json
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.model.schema_records import Compatibility, SchemaRecord, SchemaReference, SchemaType
from magnetar.node.authorization import ANONYMOUS, Caller, PortKind, bearer_token
from magnetar.node.http_api import HttpRequest, HttpResponse
from magnetar.node.rpc import Context, RpcError
from magnetar.schema_registry.compatibility import DEFAULT
from magnetar.schema_registry.errors import RegistryCode, SchemaProblem
from magnetar.schema_registry.registry import Registered, SchemaRegistry
from magnetar.schema_registry.schema_text import SCHEMA_BYTES_MAX
from magnetar.v1 import common_pb2

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
SUBJECTS_MAX = 10_000
"""Maximum number of subjects in one response."""
READ_WRITE = {"mode": "READWRITE"}

_CODES = {
    common_pb2.ERROR_REASON_UNAUTHENTICATED: (401, 40101),
    common_pb2.ERROR_REASON_NOT_AUTHORIZED: (403, 40301),
    common_pb2.ERROR_REASON_REFUSED: (422, 42205),
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: (422, 42201),
}
"""The HTTP status and error code for each RPC error. All other errors become 503, which clients retry."""

log = structlog.get_logger("magnetar.schemas")


class SchemaRest:
    """Serves the schema registry over HTTP. Implements `node.http_api.HttpApi`."""

    words = frozenset({"subjects", "schemas", "config", "mode", "compatibility", "contexts"})
    body_bytes_max = 4 * SCHEMA_BYTES_MAX
    """A schema is sent as a JSON string, in which many characters are escaped."""

    def __init__(self, broker: Callable[[], Broker | None]) -> None:
        """`broker` returns the broker, or None if it has not started yet."""
        self._started = broker

    @property
    def _broker(self) -> Broker:
        """Raises SchemaProblem."""
        broker = self._started()
        problems = ["the broker is starting"] if broker is None else broker.problems()
        if broker is None or problems:
            raise SchemaProblem(RegistryCode.NOT_READY, f"{problems[0]}: try again")
        return broker

    @property
    def _registry(self) -> SchemaRegistry:
        return self._broker.schemas

    async def response(self, request: HttpRequest) -> HttpResponse:
        status, response = await self._outcome(request)
        broker = self._started()
        if broker is not None:
            broker.metrics.schema_requests.labels(request.method, str(status)).inc()
        return status, CONTENT_TYPE, response if isinstance(response, bytes) else json.dumps(response).encode()

    async def _outcome(self, request: HttpRequest) -> tuple[int, Any]:
        """Returns the HTTP status and the value to encode as JSON."""
        try:
            return 200, await self._response(request)
        except SchemaProblem as problem:
            return problem.code.status, _error(problem.code, problem.message)
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None:
                log.error("a request to the schema registry failed", path=request.path, exc_info=error)
                return 500, _error(RegistryCode.STORE, "internal error: the server's log has the details")
            status, code = _CODES.get(refused.reason, (503, 50301))
            return status, _error(code, refused.message)

    async def _response(self, request: HttpRequest) -> Any:
        context = await self._context(request)
        match request.method, *request.path:
            case "GET", "schemas", "types":
                return [type.value for type in SchemaType]
            case ("GET", "contexts"):
                return ["."]  # There is only one context.
            case "GET", "schemas", "ids", schema_id, *rest if len(rest) <= 1:
                return await self._schema(context, request, _number(schema_id, RegistryCode.NO_SCHEMA), *rest)
            case _, "subjects", *rest:
                return await self._subjects(context, request, *rest)
            case "POST", "compatibility", "subjects", subject, "versions", *rest if len(rest) <= 1:
                version = _version(rest[0]) if rest else None
                found = await self._registry.check(context, subject, _schema(request.body), version)
                return {"is_compatible": not found, "messages": found}
            case _, "config", *rest if len(rest) <= 1:
                return await self._config(context, request, *rest)
            case "GET", "mode", *rest if len(rest) <= 1:
                return READ_WRITE
            case "PUT", "mode", *rest if len(rest) <= 1:
                if _object(request.body).get("mode") != READ_WRITE["mode"]:
                    raise SchemaProblem(RegistryCode.INVALID_MODE, "the only mode is READWRITE")
                return READ_WRITE
        raise _no_path(request)

    async def _context(self, request: HttpRequest) -> Context:
        """Raises RpcError."""
        authorizer = self._broker.authorizer
        port = PortKind.CLIENTS if request.is_encrypted else PortKind.PLAIN
        caller = Caller(ANONYMOUS, request.peer, port, f"{request.method} {request.path[0]}")
        if self._broker.access.is_enforced and not request.is_encrypted:
            raise RpcError(
                common_pb2.ERROR_REASON_NOT_AUTHORIZED,
                "access is enforced, so schemas are not sent in plain text: use https",
            )
        if token := _token(request.authorization):
            caller = await authorizer.authenticate(token, caller)
        return Context(caller, authorizer.authorize, decided=authorizer.decided)

    # --- schemas by id ---

    async def _schema(self, context: Context, request: HttpRequest, schema_id: int, part: str = "") -> Any:
        registry = self._registry
        if part in ("subjects", "versions"):
            uses = await registry.uses(context, schema_id, with_deleted=_is_set(request, "deleted"))
            if part == "subjects":
                return sorted({subject for subject, _ in uses})
            return [{"subject": subject, "version": version} for subject, version in uses]
        schema = await registry.schema(context, schema_id)
        text = await self._text_of(request, schema_id, schema)
        if part == "schema":
            return text.encode()
        if part:
            raise _no_path(request)
        return _shown(schema, text)

    async def _text_of(self, request: HttpRequest, schema_id: int, schema: SchemaRecord) -> str:
        """Returns the schema's text or, if requested, the serialized descriptor that Python clients read."""
        if schema.type is SchemaType.PROTOBUF and request.query.get("format") == "serialized":
            from magnetar.schema_registry.protobuf_schema import serialized_protobuf

            return serialized_protobuf(await self._registry.text(schema_id))
        return schema.text

    # --- subjects ---

    async def _subjects(self, context: Context, request: HttpRequest, *path: str) -> Any:
        registry = self._registry
        with_deleted, permanent = _is_set(request, "deleted"), _is_set(request, "permanent")
        match request.method, *path:
            case ("GET",):
                return await self._names(context, request, with_deleted=with_deleted)
            case "POST", subject:
                schema = _schema(request.body)
                return _found(await registry.lookup(context, subject, schema, with_deleted=with_deleted))
            case "GET", subject, "versions":
                return await registry.versions(context, subject, with_deleted=with_deleted)
            case "POST", subject, "versions":
                # Return only the id, or clients would keep a schema text that is formatted unlike their own.
                return {"id": (await registry.register(context, subject, _schema(request.body))).schema_id}
            case "GET", subject, "versions", version, *rest if rest in ([], ["schema"]):
                found = await registry.version(context, subject, _version(version), with_deleted=with_deleted)
                text = await self._text_of(request, found.schema_id, found.schema)
                return text.encode() if rest else _found(found, text)
            case "GET", subject, "versions", version, "referencedby":
                return await registry.referenced_by(context, subject, _version(version))
            case "DELETE", subject:
                deleted = await registry.delete(context, subject, permanent=permanent)
                self._changed(context, request)
                return deleted
            case "DELETE", subject, "versions", version:
                (number,) = await registry.delete(context, subject, _version(version), permanent=permanent)
                self._changed(context, request)
                return number
        raise _no_path(request)

    async def _names(self, context: Context, request: HttpRequest, *, with_deleted: bool) -> list[str]:
        beginning = request.query.get("subjectPrefix", "").removeprefix(":*:")
        names: list[str] = []
        async for subject, _ in self._registry.subjects(context, with_deleted=with_deleted):
            if subject.startswith(beginning):
                names.append(subject)
            if len(names) == SUBJECTS_MAX:
                break
        return names

    # --- compatibility ---

    async def _config(self, context: Context, request: HttpRequest, subject: str = "") -> Any:
        registry = self._registry
        if request.method == "GET":
            or_default = not subject or _is_set(request, "defaultToGlobal")
            found = await registry.compatibility(context, subject, or_default=or_default)
            return {"compatibilityLevel": found.value}
        if request.method == "PUT":
            wanted = _object(request.body).get("compatibility")
            try:
                compatibility = Compatibility(str(wanted).upper())
            except ValueError:
                known = ", ".join(one.value for one in Compatibility)
                raise SchemaProblem(
                    RegistryCode.INVALID_COMPATIBILITY, f"the compatibility is one of {known}"
                ) from None
            await registry.configure(context, subject, compatibility)
            self._changed(context, request)
            return {"compatibility": compatibility.value}
        if request.method == "DELETE":
            before = await registry.compatibility(context, subject, or_default=not subject)
            await registry.configure(context, subject, None)
            self._changed(context, request)
            return {"compatibilityLevel": (before if subject else DEFAULT).value}
        raise _no_path(request)

    def _changed(self, context: Context, request: HttpRequest) -> None:
        """Records a change in the audit log."""
        self._broker.authorizer.administered(context.caller, {"path": "/".join(request.path), **request.query})


# --- requests ---


def _token(authorization: str) -> str:
    kind, _, value = authorization.partition(" ")
    if kind.lower() != "basic":
        return bearer_token([("authorization", authorization)])
    try:
        return base64.b64decode(value, validate=True).decode().partition(":")[2]
    except (binascii.Error, UnicodeDecodeError):
        return ""


def _is_set(request: HttpRequest, name: str) -> bool:
    return request.query.get(name, "").lower() == "true"


def _number(text: str, code: RegistryCode) -> int:
    if not text.isdecimal() or len(text) > 10:
        raise SchemaProblem(code, f"this is not a number: `{ascii(text[:40])[1:-1]}`")
    return int(text)


def _version(text: str) -> int:
    """Parses a version number, returning 0 for the latest version."""
    if text in ("latest", "-1"):
        return 0
    number = _number(text, RegistryCode.INVALID_VERSION)
    if not number:
        raise SchemaProblem(RegistryCode.INVALID_VERSION, "a version is `latest` or a number from 1 on")
    return number


def _object(body: bytes) -> Mapping[str, Any]:
    try:
        parsed = json.loads(body)
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, dict):
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, "the body of the request is not a JSON object")
    return parsed


def _schema(body: bytes) -> SchemaRecord:
    fields = _object(body)
    text, references = fields.get("schema"), fields.get("references") or []
    if not isinstance(text, str):
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, 'the request needs `schema`, as a string: {"schema": "..."}')
    if fields.get("ruleSet"):
        raise SchemaProblem(RegistryCode.INVALID_SCHEMA, "rules of schemas are not supported: leave out `ruleSet`")
    try:
        type = SchemaType(str(fields.get("schemaType") or "AVRO").upper())
        found = [SchemaReference(_text(one["name"]), str(one["subject"]), int(one["version"])) for one in references]
    except (ValueError, TypeError, KeyError, OverflowError):
        raise SchemaProblem(
            RegistryCode.INVALID_SCHEMA,
            "`schemaType` is AVRO, JSON or PROTOBUF, and each of `references` has name, subject and version",
        ) from None
    return SchemaRecord(type, text, tuple(found))


def _text(value: object) -> str:
    """Converts to a string. Raises ValueError for a lone surrogate, which JSON allows but the store does not."""
    return str(value).encode().decode()


# --- responses ---


def _shown(schema: SchemaRecord, text: str = "") -> dict[str, Any]:
    """Formats a schema. The type is omitted for Avro, which clients assume, as some clients do not know types."""
    shown: dict[str, Any] = {"schema": text or schema.text}
    if schema.type is not SchemaType.AVRO:
        shown["schemaType"] = schema.type.value
    if schema.references:
        shown["references"] = [
            {"name": one.name, "subject": one.subject, "version": one.version} for one in schema.references
        ]
    return shown


def _found(found: Registered, text: str = "") -> dict[str, Any]:
    return {
        "subject": found.subject,
        "version": found.version,
        "id": found.schema_id,
        **_shown(found.schema, text),
    }


def _error(code: int, message: str) -> dict[str, Any]:
    return {"error_code": code, "message": message}


def _no_path(request: HttpRequest) -> SchemaProblem:
    shown = ascii("/".join(request.path)[:100])[1:-1]
    return SchemaProblem(RegistryCode.NO_PATH, f"the registry has no such request: {request.method} /{shown}")
