"""Policies: when brokers split and merge shards by themselves, and what topics keep for how long.

A new value is a field of PolicyDescription, which says how it is sent, and its type in PolicyValues.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, fields
from datetime import timedelta
from typing import Any, TypedDict

from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument, OrderRefused
from magnetar.v1 import admin_pb2, metadata_pb2

AUTO_SCALING = {
    "on": metadata_pb2.AUTO_SCALING_ON,
    "off": metadata_pb2.AUTO_SCALING_OFF,
    "by-use": metadata_pb2.AUTO_SCALING_BY_USE,
}
QUOTA_ACTIONS = {
    "wait": metadata_pb2.QUOTA_ACTION_WAIT,
    "drop-oldest": metadata_pb2.QUOTA_ACTION_DROP_OLDEST,
}
NUMBER_MAX = 1 << 31
RATE_MAX = 1 << 60
SIZE_MAX = 1 << 60
TIME_S_MAX = 36_500 * 24 * 3600
"""100 years."""


class PolicyValues(TypedDict, total=False):
    """Values of a policy to change, as PolicyDescription explains them. None changes nothing."""

    auto: str | None
    min_shards: int | None
    max_shards: int | None
    split_above: int | None
    retention: float | timedelta | None
    retention_bytes: int | None
    ttl: float | timedelta | None
    quota_bytes: int | None
    quota_action: str | None
    expire_subscriptions: float | timedelta | None


@dataclass(frozen=True, slots=True)
class _Sent:
    """How a value is sent: in which field of which part of a request. `encode` raises InvalidArgument."""

    part: str
    wire_name: str
    encode: Callable[[str, Any], int]
    decode: Callable[[int], Any]


def _choice(part: str, wire_name: str, choices: Mapping[str, int]) -> dict[str, _Sent]:
    def encode(name: str, value: object) -> int:
        if not isinstance(value, str) or value not in choices:
            *others, last = choices
            raise InvalidArgument(f"{name} is {', '.join(others)} or {last}: {name}=`{value}`")
        return choices[value]

    def decode(number: int) -> str:
        return next((name for name, value in choices.items() if value == number), "")

    return {"sent": _Sent(part, wire_name, encode, decode)}


def _number(part: str, wire_name: str, least: int, end: int) -> dict[str, _Sent]:
    def encode(name: str, value: object) -> int:
        if not isinstance(value, int) or not least <= value < end:
            kind = "a positive whole number" if least else "a whole number, not below 0"
            raise InvalidArgument(f"{name} must be {kind}: {name}=`{value}`")
        return value

    return {"sent": _Sent(part, wire_name, encode, int)}


def _time(part: str, wire_name: str) -> dict[str, _Sent]:
    def encode(name: str, value: float | timedelta) -> int:
        seconds = value.total_seconds() if isinstance(value, timedelta) else value
        if not isinstance(seconds, int | float) or not math.isfinite(seconds) or not 0 <= seconds <= TIME_S_MAX:
            raise InvalidArgument(f"{name} must be seconds, up to 100 years, or a timedelta: {name}=`{value}`")
        return round(seconds * 1e6)

    return {"sent": _Sent(part, wire_name, encode, lambda time_us: timedelta(microseconds=time_us))}


@dataclass(frozen=True, slots=True)
class PolicyDescription:
    """What applies to a topic, or to topics without a policy of their own.

    auto          whether brokers split and merge shards by themselves: `on`, `off`, or `by-use`, which is on for topics
                  that appeared with their first use
    min_shards, max_shards   they keep the number of open shards between these
    split_above   bytes per second, published to a shard, above which it is split
    sources       where each value comes from, by its name: `topic`, `namespace`, `cluster` or `default`
    retention     acknowledged messages are kept for so long after they were published; 0: no longer than needed
    retention_bytes   of a shard, at most so many bytes of acknowledged messages are kept; 0: no limit. Without
                  `retention`, so many are kept however old they are
    ttl           older messages count as acknowledged, in every subscription; 0: never
    quota_bytes   of a shard, that a subscription may leave unacknowledged; 0: no limit. Then `quota_action` says what
                  happens: `wait` lets producers wait, `drop-oldest` lets subscriptions lose their oldest messages
    expire_subscriptions   a subscription without a consumer for so long is deleted; 0: never
    """

    auto: str = field(metadata=_choice("scaling", "auto", AUTO_SCALING))
    min_shards: int = field(metadata=_number("scaling", "min_shards", 1, NUMBER_MAX))
    max_shards: int = field(metadata=_number("scaling", "max_shards", 1, NUMBER_MAX))
    split_above: int = field(metadata=_number("scaling", "split_above", 1, RATE_MAX))
    sources: Mapping[str, str]
    retention: timedelta = field(default=timedelta(0), metadata=_time("keeping", "retention_us"))
    retention_bytes: int = field(default=0, metadata=_number("keeping", "retention_bytes", 0, SIZE_MAX))
    ttl: timedelta = field(default=timedelta(0), metadata=_time("keeping", "ttl_us"))
    quota_bytes: int = field(default=0, metadata=_number("keeping", "quota_bytes", 0, SIZE_MAX))
    quota_action: str = field(default="wait", metadata=_choice("keeping", "quota_action", QUOTA_ACTIONS))
    expire_subscriptions: timedelta = field(default=timedelta(0), metadata=_time("keeping", "expire_subscriptions_us"))


_SENT: Mapping[str, _Sent] = {one.name: one.metadata["sent"] for one in fields(PolicyDescription) if one.metadata}


class PolicyCalls(AdminCalls):
    """A part of `client.admin` whose subject has a policy."""

    async def _configure(
        self, values: PolicyValues, unset: Iterable[str], dry_run: bool, *, topic: str = "", namespace: str = ""
    ) -> PolicyDescription:
        """Raises InvalidArgument; OrderRefused also if the broker does not know what was requested."""
        names = [unset] if isinstance(unset, str) else unset
        request = admin_pb2.ConfigurePolicyRequest(topic=topic, namespace=namespace, unset=names, dry_run=dry_run)
        for name, value in values.items():
            if name not in _SENT:
                raise InvalidArgument(f"a policy has no value {name}: name one of {', '.join(_SENT)}")
            if value is not None:
                sent = _SENT[name]
                setattr(getattr(request, sent.part), sent.wire_name, sent.encode(name, value))
        response = await self._call("ConfigurePolicy", request, admin_pb2.ConfigurePolicyResponse)
        if request.HasField("keeping") and not response.HasField("keeping"):
            raise OrderRefused("the broker runs an older version, which does not store what topics keep: upgrade it")
        return _description(response)


def _description(response: admin_pb2.ConfigurePolicyResponse) -> PolicyDescription:
    return PolicyDescription(
        **{name: sent.decode(getattr(getattr(response, sent.part), sent.wire_name)) for name, sent in _SENT.items()},
        sources={name: response.sources.get(name, "default") for name in _SENT},
    )
