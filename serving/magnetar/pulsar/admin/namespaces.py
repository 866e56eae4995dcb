"""The routes for the cluster, tenants, namespaces and their policies.

Tenants and namespaces are implicit. They are listed once they have a topic or a policy, and creating one stores
nothing.
"""

from __future__ import annotations

from typing import Any

from magnetar.catalog.errors import checked_name
from magnetar.catalog.policy import TIME_MAX_US
from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import unavailable
from magnetar.pulsar.admin.call import Call, HttpProblem, number_from, unsupported
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1.metadata_pb2 import KeepingPolicy
from magnetar.wire.pulsar.policy import SCHEMA_RULE_DEFAULT, SCHEMA_RULES

DEFAULT_NAMESPACE = "public/default"
PAGES_MAX = 1000
"""The maximum number of pages of topics that are searched for namespaces."""

_SECOND_US, _MINUTE_US, _MEGABYTE = 1_000_000, 60_000_000, 1 << 20
_UNLIMITED = -1
_STRATEGIES = {rule: rule.upper().replace("-", "_") for rule in SCHEMA_RULES} | {
    "none": "ALWAYS_COMPATIBLE",
    "identical": "ALWAYS_INCOMPATIBLE",
}
_POLICIES = ("retention_policies", "message_ttl_in_seconds", "deduplicationEnabled", "schema_compatibility_strategy")


async def clusters(call: Call) -> list[str]:
    call.context.check(Rule.DESCRIBE, Resource())
    return [call.broker.settings.cluster]


async def health(call: Call) -> bytes:
    call.context.check(Rule.DESCRIBE, Resource())
    if call.broker.lookup.is_cut_off():
        raise unavailable("the metadata store does not respond: see `magnetar cluster health`")
    return b"ok"


async def tenants(call: Call) -> list[str]:
    return sorted({name.partition("/")[0] for name in await _namespaces(call, "")})


async def of_tenant(call: Call) -> list[str]:
    return sorted(await _namespaces(call, checked_name("tenant", call.variables["tenant"])))


async def _namespaces(call: Call, tenant: str) -> set[str]:
    has_default = tenant in ("", "public") and call.context.allows(Rule.DESCRIBE, Resource(f"{DEFAULT_NAMESPACE}/*"))
    found = {DEFAULT_NAMESPACE} if has_default else set()
    request = pb.ListTopicsRequest(prefix=tenant, with_namespaces=True)
    for _ in range(PAGES_MAX):
        page = await call.native(request, pb.ListTopicsResponse)
        found.update(page.namespaces_with_policy, (topic.rpartition("/")[0] for topic in page.topics))
        if not page.more:
            return found
        request = pb.ListTopicsRequest(prefix=tenant, after=page.topics[-1])
    raise HttpProblem("there are too many topics to search for namespaces: use `magnetar topics list`")


async def create_tenant(call: Call) -> None:
    call.context.check(Rule.ADMIN, Resource(f"{checked_name('tenant', call.variables['tenant'])}/*/*"))


async def create(call: Call) -> None:
    call.context.check(Rule.ADMIN, Resource(f"{call.namespace}/*"))
    policies = call.body(dict, {})
    if isinstance(peers := policies.get("replication_clusters"), list) and len(peers) > 1:
        raise unsupported("the topics of Pulsar's clients cannot be geo-replicated: name only one cluster")
    if given := [name for name in _POLICIES if policies.get(name) not in (None, "UNDEFINED")]:
        raise unsupported(f"a namespace cannot be created with {given[0]}: set the policy afterwards")


async def retention(call: Call) -> dict[str, int]:
    policy = await _configure(call)
    if not (policy.retention_us or policy.retention_bytes):
        return {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0}
    has_age = 0 < policy.retention_us < TIME_MAX_US
    return {
        "retentionTimeInMinutes": _rounded_up(policy.retention_us, _MINUTE_US) if has_age else _UNLIMITED,
        "retentionSizeInMB": _rounded_up(policy.retention_bytes, _MEGABYTE) or _UNLIMITED,
    }


async def set_retention(call: Call) -> None:
    body = call.body(dict)
    minutes, size = (number_from(-1, body.get(name), name) for name in ("retentionTimeInMinutes", "retentionSizeInMB"))
    if (minutes == 0) != (size == 0):
        raise HttpProblem("only one of the limits is 0: use -1 for no limit, or set both to 0 to retain nothing")
    age_us = TIME_MAX_US if minutes == _UNLIMITED else min(minutes * _MINUTE_US, TIME_MAX_US)
    await _configure(call, retention_us=age_us, retention_bytes=max(size, 0) * _MEGABYTE)


async def ttl(call: Call) -> int:
    return _rounded_up((await _configure(call)).ttl_us, _SECOND_US)


async def set_ttl(call: Call) -> None:
    await _configure(call, ttl_us=number_from(0, call.body(int), "the TTL in seconds") * _SECOND_US)


async def deduplication(call: Call) -> bool:
    return (await _configure(call)).pulsar_deduplication


async def set_deduplication(call: Call) -> None:
    await _configure(call, pulsar_deduplication=call.body(bool))


async def schema_strategy(call: Call) -> str:
    return _STRATEGIES[(await _configure(call)).pulsar_schemas or SCHEMA_RULE_DEFAULT]


async def set_schema_strategy(call: Call) -> None:
    strategy, rules = call.body(str), {name: rule for rule, name in _STRATEGIES.items()}
    if strategy == "UNDEFINED":
        await unset(("pulsar_schemas",), call)
    elif strategy in rules:
        await _configure(call, pulsar_schemas=rules[strategy])
    else:
        raise HttpProblem(f"there is no such strategy: use one of {', '.join(rules)}")


async def unset(names: tuple[str, ...], call: Call) -> None:
    await call.native(pb.ConfigurePolicyRequest(namespace=call.namespace, unset=names), pb.ConfigurePolicyResponse)


async def _configure(call: Call, **values: Any) -> KeepingPolicy:
    """Sets the values, if any, and returns the namespace's effective policy."""
    request = pb.ConfigurePolicyRequest(namespace=call.namespace, keeping=KeepingPolicy(**values) if values else None)
    return (await call.native(request, pb.ConfigurePolicyResponse)).keeping


def _rounded_up(value: int, unit: int) -> int:
    return -(-value // unit)
