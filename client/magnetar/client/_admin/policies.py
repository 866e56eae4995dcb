"""Policies, which control automatic shard splits and merges, and retention.

The wire encoding of each setting follows from its row in the table in `runtime/policies.py`.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, TypedDict

from magnetar.client._admin.results import CopyShortfall, copy_shortfall
from magnetar.client._core.text_forms import quantity_of, seconds_of
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.runtime.policies import NEVER, ON_OFF, PERIOD_MAX, PERIOD_WORDS, POLICIES, Kind, PolicySetting
from magnetar.runtime.sizes import parse_size, parse_traffic
from magnetar.v1 import admin_pb2, metadata_pb2
from magnetar.wire.idempotency import WINDOW_DEFAULT_US
from magnetar.wire.pulsar.policy import SCHEMA_RULE_DEFAULT

NEVER_US = -1
NUMBER_MAX = 1 << 31
RATE_MAX = 1 << 60
SIZE_MAX = 1 << 60


class PolicyValues(TypedDict, total=False):
    """The policy settings to change. PolicyDescription explains each setting. A value of None changes nothing."""

    auto: str | None
    min_shards: int | None
    max_shards: int | None
    split_above: int | str | None
    retention: float | timedelta | str | None
    retention_bytes: int | str | None
    ttl: float | timedelta | str | None
    quota_bytes: int | str | None
    quota_action: str | None
    expire_subscriptions: float | timedelta | str | None
    replicas: str | None
    racks: str | None
    offload_after: float | timedelta | str | None
    local_retention: float | timedelta | str | None
    local_bytes: int | str | None
    cleanup: str | None
    compaction_lag: float | timedelta | str | None
    compaction_max_lag: float | timedelta | str | None
    compaction_ratio: float | None
    tombstone_retention: float | timedelta | str | None
    geo: str | None
    geo_subscriptions: str | Sequence[str] | None
    compare_keys: str | None
    idempotency_window: float | timedelta | str | None
    pulsar_deduplication: str | None
    pulsar_schemas: str | None
    erase_deleted: str | None
    max_message_bytes: int | str | None


@dataclass(frozen=True, slots=True)
class Encoding:
    """Converts a setting's value to and from its field in a message. `encode` raises InvalidArgument."""

    encode: Callable[[str, Any], object]
    decode: Callable[[Any], Any]


def _choice(setting: PolicySetting) -> Encoding:
    part, wire_name = setting.field.split(".")
    field = getattr(admin_pb2.ConfigurePolicyRequest(), part).DESCRIPTOR.fields_by_name[wire_name]
    choices: Mapping[str, int | str] = {choice: choice for choice in setting.choices}
    if field.type == field.TYPE_BOOL:
        choices = dict(zip(ON_OFF, (True, False), strict=True))
    elif field.enum_type is not None:
        prefix, numbers = field.enum_type.values[0].name.removesuffix("UNSPECIFIED"), field.enum_type.values_by_name
        choices = {choice: numbers[prefix + re.sub("[-,]", "_", choice.upper())].number for choice in setting.choices}

    def encode(name: str, value: object) -> int | str:
        if not isinstance(value, str) or value not in choices:
            *others, last = choices
            raise InvalidArgument(f"{name} must be {', '.join(others)} or {last} ({name}=`{value}`)")
        return choices[value]

    return Encoding(encode, lambda sent: next((name for name, value in choices.items() if value == sent), ""))


def _number(least: int, end: int, parse: Callable[[str], int] | None = None) -> Encoding:
    def encode(name: str, value: object) -> int:
        if parse is not None:
            value = quantity_of(name, value, parse)
        if not isinstance(value, int) or not least <= value < end:
            kind = "a positive whole number" if least else "a whole number of at least 0"
            raise InvalidArgument(f"{name} must be {kind} ({name}=`{value}`)")
        return value

    return Encoding(encode, int)


def _period(words: Mapping[str, timedelta | str]) -> Encoding:
    def encode(name: str, value: object) -> int:
        meant = words.get(value, value) if isinstance(value, str) else value
        if meant == NEVER and NEVER in words:
            return NEVER_US
        seconds = seconds_of(meant)
        if seconds is None or not 0 <= seconds <= PERIOD_MAX.total_seconds():
            others = "".join(f', or "{word}"' for word in words)
            raise InvalidArgument(
                f"{name} must be a number of seconds or a timedelta, at most 100 years{others} ({name}=`{value}`)"
            )
        return round(seconds * 1e6)

    return Encoding(encode, lambda time_us: None if time_us < 0 else timedelta(microseconds=time_us))


def _encode_ratio(name: str, value: object) -> float:
    if not isinstance(value, int | float) or not 0 <= value <= 1:
        raise InvalidArgument(f"{name} must be a number from 0 to 1 ({name}=`{value}`)")
    return value


def _encode_replicas(name: str, value: object) -> metadata_pb2.Replicas:
    if not isinstance(value, str) or not re.fullmatch(r"[0-9]{1,4}(/[0-9]{1,4}){2}", value):
        raise InvalidArgument(
            f"{name} must be the ensemble size, write quorum and ack quorum, such as 3/3/2 ({name}=`{value}`)"
        )
    ensemble_size, write_quorum, ack_quorum = map(int, value.split("/"))
    return metadata_pb2.Replicas(ensemble_size=ensemble_size, write_quorum=write_quorum, ack_quorum=ack_quorum)


def _decode_replicas(found: metadata_pb2.Replicas) -> str:
    return f"{found.ensemble_size}/{found.write_quorum}/{found.ack_quorum}" if found.ensemble_size else ""


def _encode_names(name: str, value: object) -> str:
    names = value.split(",") if isinstance(value, str) else value
    if not isinstance(names, list | tuple) or not all(isinstance(one, str) for one in names):
        raise InvalidArgument(f"{name} must be a list of names, such as billing,audit-* ({name}=`{value}`)")
    return ",".join(filter(None, map(str.strip, names)))


_OF_KIND = {
    Kind.SHARDS: _number(1, NUMBER_MAX),
    Kind.RATIO: Encoding(_encode_ratio, float),
    Kind.RATE: _number(1, RATE_MAX, parse_traffic),
    Kind.SIZE: _number(0, SIZE_MAX, parse_size),
    Kind.REPLICAS: Encoding(_encode_replicas, _decode_replicas),
    Kind.NAMES: Encoding(_encode_names, str),
    **{kind: _period(words) for kind, words in PERIOD_WORDS.items()},
}
ENCODINGS = {name: _choice(one) if one.kind is Kind.CHOICE else _OF_KIND[one.kind] for name, one in POLICIES.items()}


@dataclass(frozen=True, slots=True)
class PolicyDescription:
    """The effective policy of a topic, or the policy that topics inherit if they have none of their own.

    Attributes:
        auto: Whether brokers split and merge shards automatically: `on`, `off` or `by-use`. `by-use` enables this only
            for topics that were created automatically on first use.
        min_shards: The minimum number of open shards that automatic resharding maintains.
        max_shards: The maximum number of open shards that automatic resharding maintains.
        split_above: The publish rate, in bytes per second, above which a shard is split.
        sources: The origin of each setting, by name: `topic`, `namespace`, `cluster` or `default`. It is `compaction`
            for an `offload_after` that does not apply because the topic is compacted.
        retention: How long acknowledged messages are retained, measured from their publish time. With 0, age alone is
            no reason to retain them. To set the maximum of 100 years, pass `"forever"`.
        retention_bytes: The maximum bytes of acknowledged messages retained per shard; 0 means no limit. Without
            `retention`, this many bytes are retained regardless of age.
        ttl: The age at which messages count as acknowledged in every subscription; 0 means never.
        quota_bytes: The maximum bytes per shard that a subscription may leave unacknowledged; 0 means no limit.
        quota_action: What happens at the quota: `wait` blocks producers, and `drop-oldest` drops the subscription's
            oldest messages.
        expire_subscriptions: How long a subscription may have no consumer before it is deleted; 0 means forever.
        replicas: The ensemble size, write quorum and ack quorum of new segments, such as `3/3/2`. The default comes
            from the broker's settings. Empty if the broker is too old to report it.
        racks: `prefer` spreads the replicas over the available racks. `strict` confirms a message only when two racks
            have stored it.
        offload_after: The age at which a closed segment is uploaded to the object store. None means never; to set that,
            pass `"never"`.
        local_retention: The age at which an archived segment is removed from the bookies.
        local_bytes: Archived segments are removed earlier while a shard has more than this on bookies; 0 means no
            limit.
        cleanup: `delete` lets retention delete old messages. `compact` keeps the last message of each key instead, and
            `compact,delete` does both. It can be set only on a topic.
        compaction_lag: Messages are not compacted until they are this old.
        compaction_max_lag: Messages of this age are compacted regardless of the ratio; 0 means a week after the lag.
        compaction_ratio: The share of a shard's bytes that must be uncompacted before the shard is compacted.
        tombstone_retention: How long a tombstone is retained after it was first compacted.
        geo: Whether the topic is copied to the peer if its namespace is geo-replicated: `on` or `off`.
        geo_subscriptions: The comma-separated names of the subscriptions and Kafka groups that fail over. A name may
            end in `*`, and a leading `!` leaves it out. None means all of them in one-way mode, and none in
            active-active mode.
        compare_keys: Whether a partition looks for older values of its keys in the other partitions before it deletes
            messages: `on` or `off`. Only tables need this. A compacted topic ignores the setting, and always looks.
        idempotency_window: How long after a message was stored a send with the same idempotency key is a repeat.
        pulsar_deduplication: Whether the broker drops repeated sequence ids of Pulsar's producers: `on` or `off`.
        pulsar_schemas: How the schema of a Pulsar client must relate to the topic's schemas: `backward`, `forward` or
            `full`, each optionally followed by `-transitive`, or `none` or `identical`.
        erase_deleted: Whether deleted messages are erased instead of being kept for undo: `on` or `off`.
        max_message_bytes: The size limit of messages and batches, up to 64 MiB. 0 stands for the brokers' setting.
        below_policy: If the call has named `replicas` or `racks`, the segments of the topic, namespace or cluster that
            now have fewer copies than their policy demands. None otherwise, or if they could not be counted.
    """

    auto: str
    min_shards: int
    max_shards: int
    split_above: int
    sources: Mapping[str, str]
    retention: timedelta = timedelta(0)
    retention_bytes: int = 0
    ttl: timedelta = timedelta(0)
    quota_bytes: int = 0
    quota_action: str = "wait"
    expire_subscriptions: timedelta = timedelta(0)
    replicas: str = ""
    racks: str = "prefer"
    offload_after: timedelta | None = None
    local_retention: timedelta = timedelta(hours=4)
    local_bytes: int = 0
    cleanup: str = "delete"
    compaction_lag: timedelta = timedelta(0)
    compaction_max_lag: timedelta = timedelta(0)
    compaction_ratio: float = 0.5
    tombstone_retention: timedelta = timedelta(1)
    geo: str = "on"
    geo_subscriptions: str | None = None
    compare_keys: str = "on"
    idempotency_window: timedelta = timedelta(microseconds=WINDOW_DEFAULT_US)
    pulsar_deduplication: str = "off"
    pulsar_schemas: str = SCHEMA_RULE_DEFAULT
    erase_deleted: str = "off"
    max_message_bytes: int = 0
    below_policy: CopyShortfall | None = field(default=None, compare=False)


class PolicyCalls(AdminCalls):
    """Base class of the admin APIs for objects that have a policy: topics, namespaces and the cluster."""

    async def _configure(
        self,
        values: PolicyValues,
        unset: Iterable[str],
        dry_run: bool,
        *,
        topic: str = "",
        namespace: str = "",
        as_viewer: bool = False,
    ) -> PolicyDescription:
        """Applies the changes and returns the resulting policy. `as_viewer` only reads it, with the permission `view`.

        Raises:
            InvalidArgument: A setting's name or value is invalid.
            OperationRefused: The broker rejected the change, or is too old to support a requested setting.
        """
        names = [unset] if isinstance(unset, str) else unset
        request = admin_pb2.ConfigurePolicyRequest(topic=topic, namespace=namespace, unset=names, dry_run=dry_run)
        for name, value in values.items():
            if name not in POLICIES:
                raise InvalidArgument(f"a policy has no setting {name}: use one of {', '.join(POLICIES)}")
            if value is not None:
                part_name, wire_name = POLICIES[name].field.split(".")
                part = getattr(request, part_name)
                part.MergeFrom(type(part)(**{wire_name: ENCODINGS[name].encode(name, value)}))
        if as_viewer:
            asked = admin_pb2.DescribePolicyRequest(topic=topic, namespace=namespace)
            response = (await self._ask("DescribePolicy", asked, admin_pb2.DescribePolicyResponse)).policy
        else:
            response = await self._call("ConfigurePolicy", request, admin_pb2.ConfigurePolicyResponse)
        response.keeping.pulsar_schemas = response.keeping.pulsar_schemas or SCHEMA_RULE_DEFAULT
        if not response.keeping.HasField("compare_keys"):
            response.keeping.compare_keys = True
        if not response.keeping.HasField("idempotency_window_us"):
            response.keeping.idempotency_window_us = WINDOW_DEFAULT_US
        if unknown := [name for name, value in values.items() if value is not None and name not in response.sources]:
            raise OperationRefused(f"the broker runs an older version, which has no setting {unknown[0]}: upgrade it")
        return _description(response)


def _description(response: admin_pb2.ConfigurePolicyResponse) -> PolicyDescription:
    def value(name: str, setting: PolicySetting) -> Any:
        part_name, wire_name = setting.field.split(".")
        part = getattr(response, part_name)
        is_unset = setting.kind is Kind.NAMES and not part.HasField(wire_name)
        return None if is_unset else ENCODINGS[name].decode(getattr(part, wire_name))

    return PolicyDescription(
        **{name: value(name, setting) for name, setting in POLICIES.items()},
        sources={name: response.sources.get(name, "default") for name in POLICIES},
        below_policy=copy_shortfall(response),
    )
