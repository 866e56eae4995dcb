"""The routes for the policies of namespaces and topics. A policy that Magnetar would not honour is refused."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from magnetar.catalog.policy import TIME_MAX_US
from magnetar.node.authorization import Resource, Rule
from magnetar.pulsar.admin.call import Call, HttpProblem, number_from, unquoted, unsupported
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1.metadata_pb2 import QUOTA_ACTION_DROP_OLDEST, QUOTA_ACTION_WAIT, KeepingPolicy
from magnetar.wire.pulsar.policy import SCHEMA_RULE_DEFAULT, SCHEMA_RULES

_SECOND_US, _MINUTE_US, _MEGABYTE = 1_000_000, 60_000_000, 1 << 20
_UNLIMITED = -1
_STRATEGIES = {rule: rule.upper().replace("-", "_") for rule in SCHEMA_RULES} | {
    "none": "ALWAYS_COMPATIBLE",
    "identical": "ALWAYS_INCOMPATIBLE",
}
_QUOTA_ACTIONS = {QUOTA_ACTION_WAIT: "producer_request_hold", QUOTA_ACTION_DROP_OLDEST: "consumer_backlog_eviction"}
_BY_SIZE = "destination_storage"


class Policy(NamedTuple):
    """One of Pulsar's policies.

    Attributes:
        fields: The native fields that it stands for.
        kind: The type of its JSON value.
        shown: Returns its JSON value.
        values: Returns the values of the native fields for a JSON value. No values mean that it is removed.
    """

    fields: tuple[str, ...]
    kind: type
    shown: Callable[[KeepingPolicy], object]
    values: Callable[[Any], dict[str, Any]]


def _shown_retention(policy: KeepingPolicy) -> dict[str, int]:
    if not (policy.retention_us or policy.retention_bytes):
        return {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0}
    has_age = 0 < policy.retention_us < TIME_MAX_US
    return {
        "retentionTimeInMinutes": _rounded_up(policy.retention_us, _MINUTE_US) if has_age else _UNLIMITED,
        "retentionSizeInMB": _rounded_up(policy.retention_bytes, _MEGABYTE) or _UNLIMITED,
    }


def _retention(given: Mapping[str, object]) -> dict[str, Any]:
    minutes, size = (number_from(-1, given.get(name), name) for name in ("retentionTimeInMinutes", "retentionSizeInMB"))
    if (minutes == 0) != (size == 0):
        raise HttpProblem("only one of the limits is 0: use -1 for no limit, or set both to 0 to retain nothing")
    age_us = TIME_MAX_US if minutes == _UNLIMITED else min(minutes * _MINUTE_US, TIME_MAX_US)
    return {"retention_us": age_us, "retention_bytes": max(size, 0) * _MEGABYTE}


def _schema_rule(strategy: str) -> dict[str, Any]:
    rules = {name: rule for rule, name in _STRATEGIES.items()}
    if strategy not in (*rules, "UNDEFINED"):
        raise HttpProblem(f"there is no such strategy: use one of {', '.join(rules)}")
    return {"pulsar_schemas": rules[strategy]} if strategy in rules else {}


def _shown_quota(policy: KeepingPolicy) -> dict[str, object]:
    size, action = policy.quota_bytes, _QUOTA_ACTIONS.get(policy.quota_action)
    return {_BY_SIZE: {"limit": size, "limitSize": size, "limitTime": _UNLIMITED, "policy": action}} if size else {}


def _quota(given: Mapping[str, object]) -> dict[str, Any]:
    size = unquoted(given.get("limitSize")) or unquoted(given.get("limit"))
    action = next((one for one, name in _QUOTA_ACTIONS.items() if name == given.get("policy")), None)
    if action is None:
        raise unsupported(f"a backlog quota cannot have this policy: use {' or '.join(_QUOTA_ACTIONS.values())}")
    if type(size) is not int or not size or not _UNLIMITED <= size < 1 << 63:
        raise HttpProblem("limitSize must be a positive number of bytes, or -1")
    return {"quota_bytes": max(size, 0), "quota_action": action}


def _rounded_up(value: int, unit: int) -> int:
    return -(-value // unit)


RETENTION = Policy(("retention", "retention_bytes"), dict, _shown_retention, _retention)
TTL = Policy(
    ("ttl",),
    int,
    lambda policy: _rounded_up(policy.ttl_us, _SECOND_US),
    lambda seconds: {"ttl_us": number_from(0, seconds, "the TTL in seconds") * _SECOND_US},
)
DEDUPLICATION = Policy(
    ("pulsar_deduplication",),
    bool,
    lambda policy: policy.pulsar_deduplication,
    lambda is_on: {"pulsar_deduplication": is_on},
)
SCHEMAS = Policy(
    ("pulsar_schemas",), str, lambda policy: _STRATEGIES[policy.pulsar_schemas or SCHEMA_RULE_DEFAULT], _schema_rule
)
QUOTA = Policy(("quota_bytes", "quota_action"), dict, _shown_quota, _quota)


async def read(policy: Policy, call: Call) -> object:
    """Returns the effective value. As in Pulsar, a topic shows an inherited value only with `applied=true`."""
    found = await configure(call)
    if "topic" in call.variables and not call.flag("applied") and "topic" not in map(found.sources.get, policy.fields):
        return {} if policy is QUOTA else None
    return policy.shown(found.keeping)


async def write(policy: Policy, call: Call) -> None:
    query = call.request.query
    if policy is QUOTA and query.get("backlogQuotaType", _BY_SIZE) != _BY_SIZE:
        raise unsupported("a backlog quota cannot limit the age of messages: limit its size, or set a TTL")
    seconds = query.get("messageTTL", "") if policy is TTL and "topic" in call.variables else ""
    given = int(seconds) if seconds.isdecimal() and len(seconds) < 20 else call.body(policy.kind)
    values = policy.values(given)
    await configure(call, values, () if values else policy.fields)


async def remove(policy: Policy, call: Call) -> None:
    if call.request.query.get("backlogQuotaType", _BY_SIZE) == _BY_SIZE:
        await configure(call, unset=policy.fields)


async def configure(
    call: Call, values: Mapping[str, Any] | None = None, unset: tuple[str, ...] = ()
) -> pb.ConfigurePolicyResponse:
    """Changes the policy of the request's topic, or else of its namespace, and returns the effective policy."""
    topic = call.whole_topic() if "topic" in call.variables else ""
    keeping = KeepingPolicy(**values) if values else None
    request = pb.ConfigurePolicyRequest(
        topic=topic, namespace="" if topic else call.namespace, keeping=keeping, unset=unset
    )
    return await call.native(request, pb.ConfigurePolicyResponse)


# --- policies that have only one value ---


async def read_fixed(value: object, call: Call) -> object:
    call.context.check(Rule.ADMIN, Resource(f"{call.namespace}/*"))
    return value


async def write_fixed(value: object, call: Call) -> None:
    await read_fixed(value, call)
    given = call.body(type(value))
    if isinstance(given, dict) and isinstance(value, dict):
        given = {name: given.get(name) for name in value}
    if given != value:
        raise unsupported(f"this policy cannot be changed: leave it out (value=`{value}`)")
