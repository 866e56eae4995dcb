"""Topic and broker configurations, as Kafka clients see them.

1. Clients receive every setting that a Kafka 2.8 topic has, because some programs fail if a setting is missing.
   They receive the settings of later Kafka releases only for topics that have set them.
2. Values that Kafka accepts are stored and returned verbatim, even if the broker has a lower limit. If they were
   rejected, MirrorMaker would go on to create the topic with none of its settings.
3. `retention.ms`, `retention.bytes` and `cleanup.policy` are translated into the topic's policy, which is Magnetar's
   own form of these settings. If an operator changes the policy directly, Kafka clients see the policy's values.
   `max.message.bytes` and the settings for timestamps take effect when messages are published. The settings for tiered
   storage change the policy only if the cluster has an object store at the time when a client sets them. Apart from
   those for compaction and `min.insync.replicas` (`catalog/placement.py`), all other settings have no effect.
4. `catalog/compaction.py` translates the settings for compaction.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import NamedTuple

from magnetar.catalog.compaction import CLEANUP, CLEANUP_NAMES, DURATIONS, RATIO, compaction_after, requested_cleanup
from magnetar.catalog.policy import KAFKA_RETENTION_US, TIME_MAX_US
from magnetar.metadata.model.records import NEVER_OFFLOAD, Cleanup, RetentionPolicy, TieringPolicy
from magnetar.rpc.message_sizes import LARGEST_MESSAGE_BYTES

MESSAGE_BYTES = "max.message.bytes"
TIMESTAMP_TYPE = "message.timestamp.type"
RETENTION_MS = "retention.ms"
RETENTION_BYTES = "retention.bytes"
REMOTE_ENABLE = "remote.storage.enable"
REMOTE_COPY_DISABLE = "remote.log.copy.disable"
LOCAL_MS = "local.retention.ms"
LOCAL_BYTES = "local.retention.bytes"
TIERING_SETTINGS = frozenset({REMOTE_ENABLE, REMOTE_COPY_DISABLE, LOCAL_MS, LOCAL_BYTES})

VALUE_LENGTH_MAX = 4096
INT_MAX = (1 << 31) - 1
LONG_MAX = (1 << 63) - 1
UNLIMITED = "-1"

RECORDS_OVERHEAD_BYTES = 64 << 10
"""The bytes by which a batch may exceed the message size limit, for its header and its records' keys and headers."""


class InvalidSetting(ValueError):
    """A setting is invalid. The error message gives the reason and says how to fix it."""


class ValueType(IntEnum):
    """The type of a setting, as DescribeConfigs reports it."""

    BOOLEAN = 1
    STRING = 2
    INT = 3
    LONG = 5
    DOUBLE = 6
    LIST = 7


class SettingSource(IntEnum):
    """Where the value of a setting comes from, as DescribeConfigs reports it."""

    TOPIC = 1
    BROKER = 4
    DEFAULT = 5


class SettingChange(IntEnum):
    """What IncrementalAlterConfigs does to a setting. APPEND and SUBTRACT change a list."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


@dataclass(frozen=True, slots=True)
class TopicSetting:
    """The default value, type and valid values of a topic setting.

    Attributes:
        allowed: The minimum and maximum of a number, or the allowed words. If empty, any value is allowed.
    """

    default: str
    type: ValueType
    allowed: tuple[int, int] | tuple[str, ...] = ()


_CODECS = ("uncompressed", "zstd", "lz4", "snappy", "gzip", "producer")
_BOOLEAN = ValueType.BOOLEAN, ("true", "false")
_INT, _LONG = ValueType.INT, ValueType.LONG

TOPIC_SETTINGS: Mapping[str, TopicSetting] = {
    CLEANUP: TopicSetting("delete", ValueType.LIST, ("compact", "delete")),
    "compression.type": TopicSetting("producer", ValueType.STRING, _CODECS),
    "delete.retention.ms": TopicSetting("86400000", _LONG, (0, LONG_MAX)),
    "file.delete.delay.ms": TopicSetting("60000", _LONG, (0, LONG_MAX)),
    "flush.messages": TopicSetting(str(LONG_MAX), _LONG, (0, LONG_MAX)),
    "flush.ms": TopicSetting(str(LONG_MAX), _LONG, (0, LONG_MAX)),
    "follower.replication.throttled.replicas": TopicSetting("", ValueType.LIST),
    "index.interval.bytes": TopicSetting("4096", _INT, (0, INT_MAX)),
    "leader.replication.throttled.replicas": TopicSetting("", ValueType.LIST),
    "max.compaction.lag.ms": TopicSetting(str(LONG_MAX), _LONG, (1, LONG_MAX)),
    MESSAGE_BYTES: TopicSetting("1048588", _INT, (0, INT_MAX)),
    "message.downconversion.enable": TopicSetting("true", *_BOOLEAN),
    "message.format.version": TopicSetting("2.8-IV1", ValueType.STRING),
    "message.timestamp.difference.max.ms": TopicSetting(str(LONG_MAX), _LONG, (0, LONG_MAX)),
    TIMESTAMP_TYPE: TopicSetting("CreateTime", ValueType.STRING, ("CreateTime", "LogAppendTime")),
    "min.cleanable.dirty.ratio": TopicSetting("0.5", ValueType.DOUBLE, (0, 1)),
    "min.compaction.lag.ms": TopicSetting("0", _LONG, (0, LONG_MAX)),
    "min.insync.replicas": TopicSetting("1", _INT, (1, INT_MAX)),
    "preallocate": TopicSetting("false", *_BOOLEAN),
    RETENTION_BYTES: TopicSetting(UNLIMITED, _LONG, (-LONG_MAX - 1, LONG_MAX)),
    RETENTION_MS: TopicSetting("604800000", _LONG, (-1, LONG_MAX)),
    "segment.bytes": TopicSetting("1073741824", _INT, (14, INT_MAX)),
    "segment.index.bytes": TopicSetting("10485760", _INT, (0, INT_MAX)),
    "segment.jitter.ms": TopicSetting("0", _LONG, (0, LONG_MAX)),
    "segment.ms": TopicSetting("604800000", _LONG, (1, LONG_MAX)),
    "unclean.leader.election.enable": TopicSetting("false", *_BOOLEAN),
}
NEWER_SETTINGS: Mapping[str, TopicSetting] = {
    "compression.gzip.level": TopicSetting("-1", _INT, (-1, 9)),
    "compression.lz4.level": TopicSetting("9", _INT, (1, 17)),
    "compression.zstd.level": TopicSetting("3", _INT, (-131072, 22)),
    "errors.deadletterqueue.group.enable": TopicSetting("false", *_BOOLEAN),
    "internal.segment.bytes": TopicSetting("1073741824", _INT, (-INT_MAX - 1, INT_MAX)),
    "local.retention.bytes": TopicSetting("-2", _LONG, (-2, LONG_MAX)),
    "local.retention.ms": TopicSetting("-2", _LONG, (-2, LONG_MAX)),
    "max.decompressed.message.bytes": TopicSetting(str(INT_MAX - 8), _INT, (1, INT_MAX - 8)),
    "message.timestamp.after.max.ms": TopicSetting(str(LONG_MAX), _LONG, (0, LONG_MAX)),
    "message.timestamp.before.max.ms": TopicSetting(str(LONG_MAX), _LONG, (0, LONG_MAX)),
    "remote.copy.lag.bytes": TopicSetting(UNLIMITED, _LONG, (-1, LONG_MAX)),
    "remote.copy.lag.ms": TopicSetting("0", _LONG, (-1, LONG_MAX)),
    "remote.log.copy.disable": TopicSetting("false", *_BOOLEAN),
    "remote.log.delete.on.disable": TopicSetting("false", *_BOOLEAN),
    "remote.storage.enable": TopicSetting("false", *_BOOLEAN),
}
"""The topic settings that Kafka 3 and 4 added."""


@dataclass(frozen=True, slots=True)
class ShownSetting:
    name: str
    value: str
    type: ValueType
    source: SettingSource
    is_read_only: bool = False


# --- what clients set ---


def checked(settings: Iterable[tuple[str, str | None]]) -> dict[str, str]:
    """Validates the settings and returns them as a dict. Raises InvalidSetting."""
    return {name: _checked(name, value) for name, value in settings}


def altered(settings: Mapping[str, str], changes: Iterable[tuple[str, int, str | None]]) -> dict[str, str]:
    """Returns the settings after the changes, each given as (name, SettingChange, value). Raises InvalidSetting."""
    after = dict(settings)
    for name, kind, value in changes:
        known = _known(name)
        if kind == SettingChange.DELETE:
            after.pop(name, None)
        elif kind == SettingChange.SET:
            after[name] = _checked(name, value)
        elif kind in (SettingChange.APPEND, SettingChange.SUBTRACT) and known.type is ValueType.LIST:
            # As in Kafka, only the result must be valid, so any word can be subtracted.
            is_any = kind == SettingChange.SUBTRACT and len(value or "") <= VALUE_LENGTH_MAX
            given = _words(value if value and is_any else _checked(name, value))
            words = _words(after.get(name, known.default))
            if kind == SettingChange.APPEND:
                words += [word for word in dict.fromkeys(given) if word not in words]
            else:
                words = [word for word in words if word not in given]
            after[name] = _checked(name, ",".join(words))
        else:
            raise InvalidSetting(
                f"cannot apply operation {kind} to {name} because the operation is unknown or the setting is not "
                "a list: set the whole value"
            )
    return after


def retention_of(settings: Mapping[str, str]) -> RetentionPolicy:
    """Returns the retention policy that the settings imply. A field is None if the client has not set it."""
    if forbids_deletion(settings):
        return RetentionPolicy(TIME_MAX_US, 0)
    kept_ms, kept_bytes = settings.get(RETENTION_MS), settings.get(RETENTION_BYTES)
    return RetentionPolicy(
        None if kept_ms is None else _kept_us(int(kept_ms)),
        None if kept_bytes is None else max(int(kept_bytes), 1) if int(kept_bytes) >= 0 else 0,
    )


def retention_after(
    policy: RetentionPolicy, before: Mapping[str, str], after: Mapping[str, str], changed: Collection[str]
) -> RetentionPolicy:
    """Returns the topic's policy after a client has changed these settings. Other fields keep their values."""
    was, wanted = retention_of(before), retention_of(after)
    if RETENTION_MS in changed or was.retention_us != wanted.retention_us:
        policy = replace(policy, retention_us=wanted.retention_us)
    if RETENTION_BYTES in changed or was.retention_bytes != wanted.retention_bytes:
        policy = replace(policy, retention_bytes=wanted.retention_bytes)
    return policy


def with_cleanup(settings: Mapping[str, str], policy: RetentionPolicy) -> dict[str, str]:
    """Returns the settings with the cleanup policy that an operator has given the topic, if it differs."""
    if policy.cleanup is None or policy.cleanup is (requested_cleanup(settings) or Cleanup.DELETE):
        return dict(settings)
    return {**settings, CLEANUP: CLEANUP_NAMES[policy.cleanup]}


def overridden_retention(settings: Mapping[str, str], policy: RetentionPolicy) -> dict[str, str]:
    """Returns, as settings, the limits of the topic's own policy that these settings do not imply."""
    wanted, found = retention_of(settings), {}
    if policy.retention_us and policy.retention_us != wanted.retention_us:
        found[RETENTION_MS] = UNLIMITED if policy.retention_us >= TIME_MAX_US else str(policy.retention_us // 1_000)
    if policy.retention_bytes not in (None, wanted.retention_bytes):
        found[RETENTION_BYTES] = str(policy.retention_bytes or UNLIMITED)
    return found


def limits_only_size(applied: RetentionPolicy) -> bool:
    """Returns whether an effective policy keeps messages of any age, up to a size."""
    return applied.retention_us == 0 and bool(applied.retention_bytes)


def tiering_after(policy: TieringPolicy, settings: Mapping[str, str], changed: Collection[str]) -> TieringPolicy:
    """Returns the topic's policy after a client has changed these settings. A negative limit means no local limit."""
    given = {name: value.strip().lower() for name, value in settings.items()}
    if REMOTE_ENABLE in changed or REMOTE_COPY_DISABLE in changed:
        enabled = "false" if given.get(REMOTE_COPY_DISABLE) == "true" else given.get(REMOTE_ENABLE, "")
        policy = replace(policy, offload_after_us={"true": 0, "false": NEVER_OFFLOAD}.get(enabled))
    if LOCAL_MS in changed:
        policy = replace(policy, local_retention_us=_kept_us(int(given[LOCAL_MS])) if LOCAL_MS in given else None)
    if LOCAL_BYTES in changed:
        policy = replace(policy, local_bytes=max(0, int(given[LOCAL_BYTES]) or 1) if LOCAL_BYTES in given else None)
    return policy


def _kept_us(kept_ms: int) -> int:
    return TIME_MAX_US if kept_ms < 0 else min(max(kept_ms, 1) * 1_000, TIME_MAX_US)


class BatchRules(NamedTuple):
    """The effect of a topic's settings on the batches that Kafka clients publish to it.

    Attributes:
        has_append_time: Whether records are stamped with the time at which the broker appends them.
        size_bytes_max: The maximum size of a batch as sent, that is, after compression.
        before_ms_max: How far a record's timestamp may be before the broker's time. LONG_MAX means no limit.
        after_ms_max: How far it may be after that time.
    """

    has_append_time: bool = False
    size_bytes_max: int = INT_MAX
    before_ms_max: int = LONG_MAX
    after_ms_max: int = LONG_MAX


def batch_rules(settings: Mapping[str, str]) -> BatchRules:
    size_bytes_max = int(settings.get(MESSAGE_BYTES, INT_MAX))
    if settings.get(TIMESTAMP_TYPE, "").strip() == "LogAppendTime":
        return BatchRules(True, size_bytes_max)
    either_ms = settings.get("message.timestamp.difference.max.ms", LONG_MAX)
    before_ms = int(settings.get("message.timestamp.before.max.ms", either_ms))
    return BatchRules(False, size_bytes_max, before_ms, int(settings.get("message.timestamp.after.max.ms", either_ms)))


def forbids_deletion(settings: Mapping[str, str]) -> bool:
    """Returns whether the cleanup policy is `compact` or empty, so that no message is deleted by age or by size."""
    return "delete" not in _words(settings.get(CLEANUP, "delete"))


def _known(name: str) -> TopicSetting:
    known = TOPIC_SETTINGS.get(name) or NEWER_SETTINGS.get(name)
    if known is None:
        raise InvalidSetting(f"unknown topic setting {name[:100]!r}: remove it")
    return known


def _checked(name: str, value: str | None) -> str:
    known = _known(name)
    if value is None or len(value) > VALUE_LENGTH_MAX:
        raise InvalidSetting(
            f"{name} needs a value of at most {VALUE_LENGTH_MAX} characters, but it is missing or longer"
        )
    if known.type is ValueType.DOUBLE and value.strip().endswith(tuple("fFdD")):
        value = value.strip()[:-1]  # Java allows a type suffix, which brokers could not parse later.
    if not _IS_VALID[known.type](value.strip(), known.allowed):
        between = " to " if known.type in _NUMBERS else " or "
        raise InvalidSetting(f"{name} cannot be {value[:100]!r}: choose {between.join(map(str, known.allowed))}")
    return value


def _words(text: str) -> list[str]:
    return [word.strip() for word in text.split(",") if word.strip()]


def _is_number(convert: Callable[[str], float]) -> Callable[[str, Sequence[int | str]], bool]:
    def check(text: str, allowed: Sequence[int | str]) -> bool:
        try:
            return int(allowed[0]) <= convert(text) <= int(allowed[1])
        except ValueError:
            return False

    return check


def _is_word(text: str, allowed: Collection[int | str]) -> bool:
    return not allowed or text in allowed


def _is_list(text: str, allowed: Collection[int | str]) -> bool:
    words = _words(text)
    return not allowed or all(word in allowed for word in words)


_NUMBERS = (ValueType.INT, ValueType.LONG, ValueType.DOUBLE)
_IS_VALID: Mapping[ValueType, Callable[[str, Sequence[int | str]], bool]] = {
    ValueType.BOOLEAN: lambda text, allowed: text.lower() in allowed,
    ValueType.STRING: _is_word,
    ValueType.LIST: _is_list,
    ValueType.INT: _is_number(int),
    ValueType.LONG: _is_number(int),
    ValueType.DOUBLE: _is_number(float),
}


# --- what clients see ---


def shown_topic(settings: Mapping[str, str], applied: RetentionPolicy, message_bytes_max: int) -> list[ShownSetting]:
    """Returns all settings of a topic. `applied` is the retention policy that is in effect for it."""
    policy = _decided_by_policy(retention_of(settings), applied) | _compaction_by_policy(settings, applied)
    # The broker's limit may be below the topic's setting. Show the limit that applies, unless setting the value again
    # would not raise it: a tool that compares the two would then never finish.
    is_higher = int(settings.get(MESSAGE_BYTES, 0)) > message_bytes_max + RECORDS_OVERHEAD_BYTES
    if is_higher and message_bytes_max < LARGEST_MESSAGE_BYTES:
        policy[MESSAGE_BYTES] = str(message_bytes_max)

    def shown(name: str, known: TopicSetting) -> ShownSetting:
        default = str(message_bytes_max) if name == MESSAGE_BYTES else known.default
        value = policy.get(name, settings.get(name, default))
        source = SettingSource.BROKER if name in policy else SettingSource.DEFAULT
        return ShownSetting(name, value, known.type, SettingSource.TOPIC if name in settings else source)

    newer = {name: known for name, known in NEWER_SETTINGS.items() if name in settings}
    return [shown(name, known) for name, known in {**TOPIC_SETTINGS, **newer}.items()]


def _decided_by_policy(wanted: RetentionPolicy, applied: RetentionPolicy) -> dict[str, str]:
    """Returns the retention settings for which the topic's policy overrides the client's value or the default."""
    found = {}
    kept_us, kept_bytes = applied.retention_us or KAFKA_RETENTION_US, applied.retention_bytes or 0
    if limits_only_size(applied):
        kept_us = TIME_MAX_US
    if kept_us != (wanted.retention_us or KAFKA_RETENTION_US):
        found[RETENTION_MS] = UNLIMITED if kept_us >= TIME_MAX_US else str(kept_us // 1_000)
    if kept_bytes != (wanted.retention_bytes or 0):
        found[RETENTION_BYTES] = str(kept_bytes or UNLIMITED)
    return found


def _compaction_by_policy(settings: Mapping[str, str], applied: RetentionPolicy) -> dict[str, str]:
    """Like `_decided_by_policy`, for the compaction settings of a compacted topic."""
    if applied.cleanup is None or not applied.compacts:
        return {}
    wanted = compaction_after(RetentionPolicy(), settings, {CLEANUP})
    found = {} if wanted.cleanup is applied.cleanup else {CLEANUP: CLEANUP_NAMES[applied.cleanup]}
    if applied.compaction_ratio != float(settings.get(RATIO, TOPIC_SETTINGS[RATIO].default)):
        found[RATIO] = str(applied.compaction_ratio)
    for name, field in DURATIONS.items():
        time_us, given_ms = getattr(applied, field), int(settings.get(name, TOPIC_SETTINGS[name].default))
        if time_us != min(given_ms * 1_000, TIME_MAX_US) and (time_us or field != "compaction_max_lag_us"):
            found[name] = str(time_us // 1_000)
    return found


def shown_broker(
    node: int, partitions: int, creates_topics: bool, message_bytes_max: int, address: str
) -> list[ShownSetting]:
    """Returns the broker settings that programs ask for. All of them are read-only."""
    own = {
        "advertised.listeners": (address, ValueType.STRING),
        "auto.create.topics.enable": (str(creates_topics).lower(), ValueType.BOOLEAN),
        "broker.id": (str(node), ValueType.INT),
        "message.max.bytes": (str(message_bytes_max), ValueType.INT),
        "num.partitions": (str(partitions), ValueType.INT),
    }
    fixed = {
        "compression.type": ("producer", ValueType.STRING),
        "default.replication.factor": ("1", ValueType.INT),
        "delete.topic.enable": ("true", ValueType.BOOLEAN),
        "inter.broker.protocol.version": ("2.8-IV1", ValueType.STRING),
        "log.cleanup.policy": ("delete", ValueType.LIST),
        "log.message.timestamp.type": ("CreateTime", ValueType.STRING),
        "log.retention.bytes": (UNLIMITED, ValueType.LONG),
        "log.retention.ms": (TOPIC_SETTINGS[RETENTION_MS].default, ValueType.LONG),
        "min.insync.replicas": ("1", ValueType.INT),
        "offsets.retention.minutes": ("10080", ValueType.INT),
    }
    return [
        ShownSetting(name, value, kind, source, is_read_only=True)
        for settings, source in ((own, SettingSource.BROKER), (fixed, SettingSource.DEFAULT))
        for name, (value, kind) in settings.items()
    ]
