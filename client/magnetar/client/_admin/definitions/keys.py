"""The policy keys of a definitions file: how each value is written, and which changes can drop messages.

To support a new field of PolicyDescription, add one line to POLICY_KEYS. The field's own encoder validates the value.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from datetime import timedelta
from typing import Any, TypeAlias

from magnetar.client._admin.policies import PolicyDescription
from magnetar.runtime.durations import parse_seconds
from magnetar.runtime.sizes import parse_size, parse_traffic

Values: TypeAlias = Mapping[str, Any]
"""Policy values by key, in the form in which the `policy` methods accept them."""

NEVER = "never"
UNSUBSCRIBED_RETENTION = timedelta(days=7)
"""How long brokers by default keep the messages of a topic that has no subscription."""
_ENCODINGS = {one.name: one.metadata["sent"] for one in fields(PolicyDescription) if one.metadata}
_PERIOD_UNITS = {"d": timedelta(days=1), "h": timedelta(hours=1), "m": timedelta(minutes=1), "s": timedelta(seconds=1)}
_SIZE_UNITS = {
    "TB": 10**12, "TiB": 1 << 40, "GB": 10**9, "GiB": 1 << 30, "MB": 10**6, "MiB": 1 << 20, "kB": 10**3, "KiB": 1 << 10,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Form:
    """How a file writes a kind of value. `read` raises ValueError, and `write` is its exact inverse."""

    read: Callable[[Any], Any]
    write: Callable[[Any], Any]


def _read_period(value: object) -> float:
    seconds = parse_seconds(str(value))
    if seconds is None:
        raise ValueError(f'{value!r} is not a period: use a number with a unit, such as "90s", "36h" or "7d"')
    if str(value).rstrip().endswith("M"):
        raise ValueError(f'{value!r} could mean months or minutes: write days as in "30d", or minutes as in "30m"')
    return seconds


def _write_period(period: timedelta) -> str | int:
    if not period:
        return 0
    whole = next((f"{period // length}{unit}" for unit, length in _PERIOD_UNITS.items() if not period % length), "")
    return whole or f"{period // _PERIOD_UNITS['s']}.{period.microseconds:06}".rstrip("0") + "s"


def _read_size(value: object) -> object:
    return parse_size(value) if isinstance(value, str) else value


def _write_size(size_bytes: int) -> str | int:
    for unit, scale in _SIZE_UNITS.items():
        if size_bytes and size_bytes % scale == 0 and parse_size(text := f"{size_bytes // scale}{unit}") == size_bytes:
            return text
    return size_bytes


def _write_rate(bytes_per_s: int) -> str:
    size = _write_size(bytes_per_s)
    return f"{size}/s" if isinstance(size, str) else f"{size}B/s"


PLAIN = Form(lambda value: value, lambda value: value)
SIZE = Form(_read_size, _write_size)
RATE = Form(lambda value: value if isinstance(value, float) else parse_traffic(str(value)), _write_rate)
PERIOD = Form(_read_period, _write_period)
DEADLINE = Form(lambda value: 0 if value == NEVER else _read_period(value), lambda value: _write_period(value) or NEVER)
"""A period for which 0 means never."""
DELAY = Form(
    lambda value: NEVER if value == NEVER else _read_period(value),
    lambda value: NEVER if value == NEVER else _write_period(value),
)
"""A period for which 0 means at once."""


@dataclass(frozen=True, slots=True)
class Key:
    """A policy key.

    Attributes:
        keeps: Measures how much an effective policy keeps in this respect. A change that lowers the number can drop
            messages. None if the key never drops any.
        is_inherited: If false, only a topic can have the key.
    """

    form: Form
    keeps: Callable[[Values], float] | None = None
    is_inherited: bool = True


def _age_kept(policy: Values) -> float:
    if policy["cleanup"] == "compact" or (policy["retention_bytes"] and not policy["retention"]):
        return math.inf
    return float(policy["retention"].total_seconds())


def _size_kept(policy: Values) -> float:
    return math.inf if policy["cleanup"] == "compact" else policy["retention_bytes"] or math.inf


def _backlog_kept(policy: Values) -> float:
    return (policy["quota_action"] == "drop-oldest" and policy["quota_bytes"]) or math.inf


def _until(key: str) -> Callable[[Values], float]:
    return lambda policy: policy[key].total_seconds() or math.inf


def _uncompacted_for(key: str) -> Callable[[Values], float]:
    return lambda policy: math.inf if policy["cleanup"] == "delete" else policy[key].total_seconds()


POLICY_KEYS: Mapping[str, Key] = {
    "auto": Key(PLAIN),
    "min_shards": Key(PLAIN),
    "max_shards": Key(PLAIN),
    "split_above": Key(RATE),
    "cleanup": Key(PLAIN, lambda policy: policy["cleanup"] == "delete", is_inherited=False),
    "retention": Key(PERIOD, _age_kept),
    "retention_bytes": Key(SIZE, _size_kept),
    "ttl": Key(DEADLINE, _until("ttl")),
    "quota_bytes": Key(SIZE, _backlog_kept),
    "quota_action": Key(PLAIN, _backlog_kept),
    "expire_subscriptions": Key(DEADLINE, _until("expire_subscriptions")),
    "replicas": Key(PLAIN),
    "racks": Key(PLAIN),
    "offload_after": Key(DELAY),
    "local_retention": Key(PERIOD),
    "local_bytes": Key(SIZE),
    "compaction_lag": Key(PERIOD, _uncompacted_for("compaction_lag")),
    "compaction_max_lag": Key(PERIOD),
    "compaction_ratio": Key(PLAIN),
    "tombstone_retention": Key(PERIOD, _uncompacted_for("tombstone_retention")),
    "compare_keys": Key(PLAIN),
    "idempotency_window": Key(PERIOD),
    "pulsar_deduplication": Key(PLAIN),
    "pulsar_schemas": Key(PLAIN),
    "geo": Key(PLAIN),
    "geo_subscriptions": Key(PLAIN),
}


def read_value(key: str, written: object) -> Any:
    """Converts a file's value to the value that the cluster will report for it. Raises ValueError."""
    encoding = _ENCODINGS[key]
    if encoding.decode in (int, float) and POLICY_KEYS[key].form is PLAIN and isinstance(written, str):
        raise ValueError("must be a number, without quotes")
    # A boolean would pass as the number 0 or 1.
    value = POLICY_KEYS[key].form.read(str(written).lower() if isinstance(written, bool) else written)
    return _accepted(key, encoding.decode(encoding.encode(key, value)))


def written_value(key: str, value: object) -> Any:
    """Returns a value as a file has it."""
    return None if value is None else POLICY_KEYS[key].form.write(value)


def values_of(policy: PolicyDescription) -> dict[str, Any]:
    return {key: _accepted(key, getattr(policy, key)) for key in POLICY_KEYS}


def _accepted(key: str, reported: object) -> Any:
    return NEVER if reported is None and POLICY_KEYS[key].form is DELAY else reported


def drops_once_subscribed(policy: Values) -> bool:
    """Returns whether a topic with this effective policy keeps messages for less time once it has a subscription."""
    return _age_kept(policy) < min(UNSUBSCRIBED_RETENTION.total_seconds(), _until("ttl")(policy))


def dropping_keys(before: Values, after: Values) -> list[str]:
    """Returns the keys because of which a change of a topic's effective policy can drop messages."""
    stricter = [key for key, one in POLICY_KEYS.items() if one.keeps and one.keeps(after) < one.keeps(before)]
    changed = [key for key, one in POLICY_KEYS.items() if one.keeps and before[key] != after[key]]
    # One key can tighten the limit of another. For example, without `retention_bytes`, `retention = 0` keeps nothing.
    return [key for key in stricter if key in changed] or (changed if stricter else [])
