"""The routes of Pulsar's HTTP API that a broker serves. Every other route under their prefixes has status 501.

Any broker answers any request, so there are no redirects. A handler returns a JSON value, bytes of plain text, a
`Binary`, or None for a response without a body. Every handler checks a permission, usually by calling the native
admin service.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import TypeAlias
from urllib.parse import unquote, unquote_plus

from starlette.routing import compile_path

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import rpc_error_of
from magnetar.node.rpc import Context
from magnetar.pulsar.admin import messages, namespaces, permissions, policies, schemas, stats, subscriptions, topics
from magnetar.pulsar.admin.call import AdminRequest, Call, HttpProblem, unsupported
from magnetar.pulsar.protocol.errors import ErrorCode, refusal_of
from magnetar.v1 import common_pb2

Handler: TypeAlias = Callable[[Call], Awaitable[object]]

_NAMESPACE = "/admin/v2/namespaces/{tenant}/{namespace}"
_TOPICS = "/admin/v2/{domain}/{tenant}/{namespace}"
_TOPIC = _TOPICS + "/{topic}"
_SUBSCRIPTION = _TOPIC + "/subscription/{subscription}"
_SCHEMAS = "/admin/v2/schemas/{tenant}/{namespace}/{topic}"


def _policy(policy: policies.Policy, method: str = "POST") -> dict[str, Handler]:
    handlers = {"GET": policies.read, method: policies.write, "DELETE": policies.remove}
    return {name: partial(handler, policy) for name, handler in handlers.items()}


def _fixed(value: object) -> dict[str, Handler]:
    return {"GET": partial(policies.read_fixed, value), "POST": partial(policies.write_fixed, value)}


_POLICIES: dict[str, dict[str, Handler]] = {
    "/retention": _policy(policies.RETENTION),
    "/messageTTL": _policy(policies.TTL),
    "/schemaCompatibilityStrategy": _policy(policies.SCHEMAS, "PUT"),
    "/backlogQuota": _policy(policies.QUOTA),
    "/backlogQuotaMap": {"GET": partial(policies.read, policies.QUOTA)},
}

ROUTES: Mapping[str, Mapping[str, Handler]] = {
    "/lookup/v2/topic/{domain}/{tenant}/{namespace}/{topic}": {"GET": topics.lookup},
    "/admin/v2/clusters": {"GET": namespaces.clusters},
    "/admin/v2/clusters/{cluster}": {"GET": namespaces.cluster},
    "/admin/v2/brokers/version": {"GET": namespaces.version},
    "/admin/v2/brokers/health": {"GET": namespaces.health},
    "/admin/v2/brokers/ready": {"GET": namespaces.health},
    "/admin/v2/tenants": {"GET": namespaces.tenants},
    "/admin/v2/tenants/{tenant}": {
        "GET": namespaces.tenant,
        "PUT": namespaces.create_tenant,
        "POST": namespaces.update_tenant,
        "DELETE": namespaces.delete_tenant,
    },
    "/admin/v2/namespaces/{tenant}": {"GET": namespaces.of_tenant},
    _NAMESPACE: {"GET": namespaces.namespace, "PUT": namespaces.create, "DELETE": namespaces.delete},
    **{scope + path: handlers for scope in (_NAMESPACE, _TOPIC) for path, handlers in _POLICIES.items()},
    _NAMESPACE + "/deduplication": _policy(policies.DEDUPLICATION),
    _TOPIC + "/deduplicationEnabled": _policy(policies.DEDUPLICATION),
    _NAMESPACE + "/replication": {"GET": namespaces.clusters, "POST": namespaces.set_clusters},
    _NAMESPACE + "/autoTopicCreation": _fixed({"allowAutoTopicCreation": True, "topicType": "non-partitioned"}),
    _NAMESPACE + "/isAllowAutoUpdateSchema": _fixed(True),
    _NAMESPACE + "/schemaValidationEnforced": _fixed(False),
    _NAMESPACE + "/permissions": {"GET": permissions.listing},
    _NAMESPACE + "/permissions/{role}": {"POST": permissions.grant, "DELETE": permissions.revoke},
    _NAMESPACE + "/topics": {"GET": topics.listing},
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
    _TOPIC + "/lastMessageId": {"GET": messages.last_id},
    _TOPIC + "/internalStats": {"GET": stats.internal},
    _TOPIC + "/ledger/{ledger}/entry/{entry}": {"GET": messages.by_id},
    _TOPIC + "/unload": {"PUT": topics.unload},
    _TOPIC + "/compaction": {"GET": topics.compaction, "PUT": topics.compact},
    _TOPIC + "/subscriptions": {"GET": subscriptions.listing},
    _SUBSCRIPTION: {"PUT": subscriptions.create, "DELETE": subscriptions.delete},
    _SUBSCRIPTION + "/position/{position}": {"GET": messages.peek},
    _SUBSCRIPTION + "/skip/{count}": {"POST": subscriptions.skip},
    _SUBSCRIPTION + "/expireMessages/{age}": {"POST": subscriptions.expire},
    _SUBSCRIPTION + "/skip_all": {"POST": subscriptions.skip_all},
    _SUBSCRIPTION + "/resetcursor": {"POST": subscriptions.reset_to_id},
    _SUBSCRIPTION + "/resetcursor/{time}": {"POST": subscriptions.reset_to_time},
    _SCHEMAS + "/schema": {"GET": schemas.one_version, "POST": schemas.upload, "DELETE": schemas.delete},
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
            variables = {name: _decoded(name, value) for name, value in found.groupdict().items()}
            if variables.get("domain", "persistent") in ("persistent", "non-persistent"):
                return await handlers[request.method](Call(broker, context, request, variables))
    raise unsupported("Magnetar does not have this route of Pulsar's API: use the `magnetar` command")


def _decoded(name: str, value: str) -> str:
    """Pulsar's clients encode a topic as a form's field, and a subscription once more."""
    return (
        unquote_plus(value)
        if name == "topic"
        else unquote_plus(unquote(value))
        if name == "subscription"
        else unquote(value)
    )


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
