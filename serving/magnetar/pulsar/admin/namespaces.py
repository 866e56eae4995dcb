"""The routes for the cluster, tenants and namespaces.

Topics need no tenant or namespace to exist. These routes show one if it was created here, or has a topic or a policy.
"""

import json
from dataclasses import replace
from http import HTTPStatus
from typing import Any

from magnetar.catalog.policy import FIELDS
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import unavailable
from magnetar.node.settings import is_every_interface
from magnetar.pulsar.admin import policies, topics
from magnetar.pulsar.admin.call import Call, HttpProblem, unsupported
from magnetar.pulsar.protocol.names import shown
from magnetar.rpc.address import split_address
from magnetar.rpc.version import VERSION
from magnetar.v1 import admin_pb2 as pb

DEFAULT_NAMESPACE = "public/default"
PAGES_MAX = 1000
"""The maximum number of pages of topics that are searched for namespaces."""

_POLICIES = {
    "retention_policies": policies.RETENTION,
    "message_ttl_in_seconds": policies.TTL,
    "deduplicationEnabled": policies.DEDUPLICATION,
    "schema_compatibility_strategy": policies.SCHEMAS,
}
_WITHOUT_EFFECT = ("bundles", "replication_clusters", "is_allow_auto_update_schema", "properties")
"""The fields of a new namespace that are set by default, or that change nothing for clients."""


async def clusters(call: Call) -> list[str]:
    call.context.check(Rule.DESCRIBE, Resource())
    return [call.broker.settings.cluster]


async def cluster(call: Call) -> dict[str, str]:
    if call.variables["cluster"] not in await clusters(call):
        raise HttpProblem(f"the cluster does not exist: use {call.broker.settings.cluster}", HTTPStatus.NOT_FOUND)
    found = sorted(split_address(one.pulsar_address) for one in call.broker.lookup.brokers() if one.pulsar_address)
    own_host = split_address(call.request.local)[0]
    addresses = ",".join(f"{own_host if is_every_interface(host) else host}:{port}" for host, port in found)
    return {"serviceUrl": f"http://{call.request.local}", "brokerServiceUrl": f"pulsar://{addresses}"}


async def version(call: Call) -> bytes:
    call.context.check(Rule.DESCRIBE, Resource())
    return VERSION.encode()


async def set_clusters(call: Call) -> None:
    call.context.check(Rule.ADMIN, Resource(f"{call.namespace}/*"))
    _check_clusters(call.body(list))


def _check_clusters(names: object) -> None:
    if isinstance(names, list) and len(names) > 1:
        raise unsupported("the topics of Pulsar's clients cannot be geo-replicated: name only one cluster")


async def health(call: Call) -> bytes:
    call.context.check(Rule.DESCRIBE, Resource())
    if call.broker.lookup.is_cut_off():
        raise unavailable("the metadata store does not respond: see `magnetar cluster health`")
    return b"ok"


# --- tenants ---


async def tenants(call: Call) -> list[str]:
    return sorted({shown(name.partition("/")[0]) for name in await _names(call, "")})


async def of_tenant(call: Call) -> list[str]:
    return sorted(shown(name) for name in await _names(call, call.tenant) if not name.endswith("/*"))


async def _names(call: Call, tenant: str) -> set[str]:
    """Returns the namespaces that the caller may see, and `tenant/*` for each tenant that was created here."""
    request = pb.ListTopicsRequest(prefix=tenant, with_namespaces=True)
    found = {*await call.broker.topics.declared.all(tenant), *[DEFAULT_NAMESPACE] * (tenant in ("", "public"))}
    found = {name for name in found if call.context.allows(Rule.DESCRIBE, Resource(f"{name}/*"))}
    for _ in range(PAGES_MAX):
        page = await call.native(request, pb.ListTopicsResponse)
        found.update(page.namespaces_with_policy, (topic.rpartition("/")[0] for topic in page.topics))
        if not page.more:
            return found
        request = pb.ListTopicsRequest(prefix=tenant, after=page.topics[-1])
    raise HttpProblem("there are too many topics to search for namespaces: use `magnetar topics list`")


async def tenant(call: Call) -> dict[str, object]:
    await _existing_tenant(call)
    given = json.loads((await call.broker.topics.declared.all(call.tenant)).get(f"{call.tenant}/*", "{}"))
    return {"adminRoles": [], "allowedClusters": given.get("allowedClusters") or [call.broker.settings.cluster]}


async def create_tenant(call: Call) -> None:
    name = f"{call.tenant}/*"
    call.context.check(Rule.ADMIN, Resource(f"{name}/*"))
    try:
        given = call.body(dict, {})
    except HttpProblem as problem:
        call.warn(str(problem))
        given = {}
    if given.get("adminRoles"):
        call.warn("adminRoles has no effect: use `magnetar access grant`")
    if name in await call.broker.topics.declared.all(call.tenant):
        call.warn("the tenant exists already")
    else:
        await _declare(call, "CreateTenant", name, {"allowedClusters": given.get("allowedClusters")})


async def update_tenant(call: Call) -> None:
    await _existing_tenant(call)
    if (given := call.body(dict)).get("adminRoles"):
        raise unsupported("a tenant cannot have admin roles: use `magnetar access grant`")
    _check_clusters(given.get("allowedClusters"))
    await _declare(call, "UpdateTenant", f"{call.tenant}/*", {"allowedClusters": given.get("allowedClusters")})


async def delete_tenant(call: Call) -> None:
    namespaces = sorted(await _existing_tenant(call) - {f"{call.tenant}/*"})
    if namespaces and not call.flag("force"):
        raise HttpProblem("the tenant has namespaces: delete them first", HTTPStatus.CONFLICT)
    for name in namespaces:
        await delete(replace(call, variables={**call.variables, "namespace": shown(name.partition("/")[2])}))
    await _declare(call, "DeleteTenant", f"{call.tenant}/*", None)


async def _existing_tenant(call: Call) -> set[str]:
    call.context.check(Rule.ADMIN, Resource(f"{call.tenant}/*/*"))
    if not (found := await _names(call, call.tenant)):
        raise HttpProblem(f"the tenant does not exist (tenant=`{call.tenant}`)", HTTPStatus.NOT_FOUND)
    return found


async def _declare(call: Call, method: str, name: str, settings: dict[str, object] | None) -> None:
    with call.context.for_method(method).auditing({"namespace": name}):
        await call.broker.topics.declared.set(name, None if settings is None else json.dumps(settings))


# --- namespaces ---


async def namespace(call: Call) -> dict[str, object]:
    found = await _existing(call)
    named = {**_POLICIES, "backlog_quota_map": policies.QUOTA}
    return {
        "replication_clusters": [call.broker.settings.cluster],
        "bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1},
        **{
            name: policy.shown(found.keeping)
            for name, policy in named.items()
            if any(found.sources[field] != "default" for field in policy.fields)
        },
    }


async def create(call: Call) -> None:
    call.context.check(Rule.ADMIN, Resource(f"{call.namespace}/*"))
    given, values = call.body(dict, {}), dict[str, Any]()
    _check_clusters(given.get("replication_clusters"))
    for name, policy in _POLICIES.items():
        if given.get(name) is not None:
            if type(given[name]) is not policy.kind:
                raise HttpProblem(f"{name} has the wrong type", HTTPStatus.BAD_REQUEST)
            values |= policy.values(given[name])
    if ignored := [name for name in given if name not in (*_POLICIES, *_WITHOUT_EFFECT) and _is_set(given[name])]:
        call.warn(f"these policies have no effect: {ascii(ignored)[:500]}")
    if call.namespace in (DEFAULT_NAMESPACE, *await call.broker.topics.declared.all(call.tenant)):
        if values:
            raise HttpProblem("the namespace exists already: set its policies one by one", HTTPStatus.CONFLICT)
        call.warn("the namespace exists already")
        return
    if values:
        await policies.configure(call, values)
    await _declare(call, "CreateNamespace", call.namespace, {})


def _is_set(value: object) -> bool:
    if isinstance(value, dict):
        return any(one not in (None, {}, []) for one in value.values())
    return value not in (None, 0, -1, "", [], "UNDEFINED")


async def delete(call: Call) -> None:
    """Deletes the namespace's policy and record. With `force=true`, it first deletes its topics."""
    found, request = await _existing(call), pb.ListTopicsRequest(prefix=call.namespace)
    for _ in range(PAGES_MAX):
        if not (page := await call.native(request, pb.ListTopicsResponse)).topics:
            await policies.configure(call, unset=tuple(one for one in FIELDS if found.sources.get(one) == "namespace"))
            await _declare(call, "DeleteNamespace", call.namespace, None)
            return
        if not call.flag("force"):
            break
        await topics.delete_with_schemas(call, page.topics)
    raise HttpProblem("the namespace has topics: delete them, or pass force=true", HTTPStatus.CONFLICT)


async def _existing(call: Call) -> pb.ConfigurePolicyResponse:
    """Returns the namespace's effective policy, if the namespace exists."""
    found, name = await policies.configure(call), call.namespace
    if name == DEFAULT_NAMESPACE or "namespace" in found.sources.values():
        return found
    if name not in await call.broker.topics.declared.all(call.tenant):
        page = await call.native(pb.ListTopicsRequest(prefix=name, limit=1), pb.ListTopicsResponse)
        if not page.topics:
            raise HttpProblem(f"the namespace does not exist (namespace=`{name}`)", HTTPStatus.NOT_FOUND)
    return found
