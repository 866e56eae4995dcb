"""The routes of Pulsar's HTTP API that a broker serves. Every other route under their prefixes has status 501.

Any broker answers any request, so there are no redirects. A handler returns a JSON value, bytes of plain text, or None
for a response without a body. Every handler checks a permission, usually by calling the native admin service.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import TypeAlias
from urllib.parse import unquote

from starlette.routing import compile_path

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import rpc_error_of
from magnetar.node.rpc import Context
from magnetar.pulsar.admin import namespaces, schemas, stats, subscriptions, topics
from magnetar.pulsar.admin.call import AdminRequest, Call, HttpProblem, unsupported
from magnetar.pulsar.protocol.errors import ErrorCode, refusal_of
from magnetar.v1 import common_pb2

Handler: TypeAlias = Callable[[Call], Awaitable[object]]

_NAMESPACE = "/admin/v2/namespaces/{tenant}/{namespace}"
_TOPICS = "/admin/v2/persistent/{tenant}/{namespace}"
_TOPIC = _TOPICS + "/{topic}"
_SUBSCRIPTION = _TOPIC + "/subscription/{subscription}"
_SCHEMAS = "/admin/v2/schemas/{tenant}/{namespace}/{topic}"


def _policy(read: Handler, write: Handler, *fields: str) -> dict[str, Handler]:
    return {"GET": read, "POST": write, "DELETE": partial(namespaces.unset, fields)}


ROUTES: Mapping[str, Mapping[str, Handler]] = {
    "/lookup/v2/topic/persistent/{tenant}/{namespace}/{topic}": {"GET": topics.lookup},
    "/admin/v2/clusters": {"GET": namespaces.clusters},
    "/admin/v2/brokers/health": {"GET": namespaces.health},
    "/admin/v2/tenants": {"GET": namespaces.tenants},
    "/admin/v2/tenants/{tenant}": {"PUT": namespaces.create_tenant},
    "/admin/v2/namespaces/{tenant}": {"GET": namespaces.of_tenant},
    _NAMESPACE: {"PUT": namespaces.create},
    _NAMESPACE + "/retention": _policy(namespaces.retention, namespaces.set_retention, "retention", "retention_bytes"),
    _NAMESPACE + "/messageTTL": _policy(namespaces.ttl, namespaces.set_ttl, "ttl"),
    _NAMESPACE + "/deduplication": _policy(
        namespaces.deduplication, namespaces.set_deduplication, "pulsar_deduplication"
    ),
    _NAMESPACE + "/schemaCompatibilityStrategy": {
        "GET": namespaces.schema_strategy,
        "PUT": namespaces.set_schema_strategy,
    },
    _NAMESPACE + "/topics": {"GET": topics.listing},
    "/admin/v2/non-persistent/{tenant}/{namespace}": {"GET": topics.non_persistent},
    "/admin/v2/non-persistent/{tenant}/{namespace}/partitioned": {"GET": topics.non_persistent},
    _TOPICS: {"GET": topics.listing},
    _TOPICS + "/partitioned": {"GET": topics.partitioned},
    _TOPIC: {"PUT": topics.create, "DELETE": topics.delete},
    _TOPIC + "/partitions": {
        "GET": topics.partitions,
        "PUT": topics.create_partitioned,
        "POST": topics.add_partitions,
        "DELETE": partial(topics.delete, is_partitioned=True),
    },
    _TOPIC + "/stats": {"GET": stats.of_topic},
    _TOPIC + "/partitioned-stats": {"GET": stats.of_partitions},
    _TOPIC + "/unload": {"PUT": topics.unload},
    _TOPIC + "/compaction": {"GET": topics.compaction, "PUT": topics.compact},
    _TOPIC + "/subscriptions": {"GET": subscriptions.listing},
    _SUBSCRIPTION: {"PUT": subscriptions.create, "DELETE": subscriptions.delete},
    _SUBSCRIPTION + "/skip_all": {"POST": subscriptions.skip_all},
    _SUBSCRIPTION + "/resetcursor": {"POST": subscriptions.reset_to_id},
    _SUBSCRIPTION + "/resetcursor/{time}": {"POST": subscriptions.reset_to_time},
    _SCHEMAS + "/schema": {"GET": schemas.one_version},
    _SCHEMAS + "/schema/{version}": {"GET": schemas.one_version},
    _SCHEMAS + "/schemas": {"GET": schemas.all_versions},
}
_PATTERNS = [(compile_path(path)[0], handlers) for path, handlers in ROUTES.items()]

_STATUS = {
    ErrorCode.NOT_AUTHENTICATED: HTTPStatus.UNAUTHORIZED,
    ErrorCode.NOT_AUTHORIZED: HTTPStatus.FORBIDDEN,
    ErrorCode.TOPIC_NOT_FOUND: HTTPStatus.NOT_FOUND,
    ErrorCode.SUBSCRIPTION_NOT_FOUND: HTTPStatus.NOT_FOUND,
    ErrorCode.NOT_READY: HTTPStatus.SERVICE_UNAVAILABLE,
    ErrorCode.UNKNOWN: HTTPStatus.INTERNAL_SERVER_ERROR,
}


async def handle(broker: BrokerApi, context: Context, request: AdminRequest) -> object:
    """Runs the request's handler. `problem_of` translates its errors."""
    for pattern, handlers in _PATTERNS:
        if request.method in handlers and (found := pattern.match(request.path)):
            variables = {name: unquote(value) for name, value in found.groupdict().items()}
            return await handlers[request.method](Call(broker, context, request, variables))
    raise unsupported("Magnetar does not have this route of Pulsar's API: use the `magnetar` command")


def problem_of(error: Exception) -> HttpProblem | None:
    """Returns what a client is told about an error, or None if the error is a bug."""
    if isinstance(error, HttpProblem):
        return error
    if (known := rpc_error_of(error)) is not None and known.reason == common_pb2.ERROR_REASON_ALREADY_EXISTS:
        return HttpProblem(known.message, HTTPStatus.CONFLICT)
    refusal = refusal_of(error)
    if refusal is None:
        return None
    return HttpProblem(refusal.reason, _STATUS.get(refusal.code, HTTPStatus.PRECONDITION_FAILED))
