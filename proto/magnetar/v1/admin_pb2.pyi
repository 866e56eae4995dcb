from magnetar.v1 import archive_pb2 as _archive_pb2
from magnetar.v1 import common_pb2 as _common_pb2
from magnetar.v1 import compaction_pb2 as _compaction_pb2
from magnetar.v1 import controls_pb2 as _controls_pb2
from magnetar.v1 import cursor_pb2 as _cursor_pb2
from magnetar.v1 import group_offsets_pb2 as _group_offsets_pb2
from magnetar.v1 import limits_pb2 as _limits_pb2
from magnetar.v1 import metadata_pb2 as _metadata_pb2
from magnetar.v1 import rebalance_pb2 as _rebalance_pb2
from magnetar.v1 import repair_pb2 as _repair_pb2
from magnetar.v1 import tier_pb2 as _tier_pb2
from magnetar.v1 import undo_pb2 as _undo_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OffsetCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OFFSET_CAUSE_UNSPECIFIED: _ClassVar[OffsetCause]
    OFFSET_CAUSE_STORED: _ClassVar[OffsetCause]
    OFFSET_CAUSE_ABORTED: _ClassVar[OffsetCause]
    OFFSET_CAUSE_COMPACTED: _ClassVar[OffsetCause]
    OFFSET_CAUSE_REPUBLISHED: _ClassVar[OffsetCause]
    OFFSET_CAUSE_TRIMMED: _ClassVar[OffsetCause]
    OFFSET_CAUSE_LOST: _ClassVar[OffsetCause]

class DeliveryState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DELIVERY_STATE_UNSPECIFIED: _ClassVar[DeliveryState]
    DELIVERY_STATE_WAITING: _ClassVar[DeliveryState]
    DELIVERY_STATE_PENDING: _ClassVar[DeliveryState]
    DELIVERY_STATE_DELAYED: _ClassVar[DeliveryState]

class BrokerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BROKER_STATE_UNSPECIFIED: _ClassVar[BrokerState]
    BROKER_STATE_SERVING: _ClassVar[BrokerState]
    BROKER_STATE_DRAINING: _ClassVar[BrokerState]
    BROKER_STATE_LEAVING: _ClassVar[BrokerState]
OFFSET_CAUSE_UNSPECIFIED: OffsetCause
OFFSET_CAUSE_STORED: OffsetCause
OFFSET_CAUSE_ABORTED: OffsetCause
OFFSET_CAUSE_COMPACTED: OffsetCause
OFFSET_CAUSE_REPUBLISHED: OffsetCause
OFFSET_CAUSE_TRIMMED: OffsetCause
OFFSET_CAUSE_LOST: OffsetCause
DELIVERY_STATE_UNSPECIFIED: DeliveryState
DELIVERY_STATE_WAITING: DeliveryState
DELIVERY_STATE_PENDING: DeliveryState
DELIVERY_STATE_DELAYED: DeliveryState
BROKER_STATE_UNSPECIFIED: BrokerState
BROKER_STATE_SERVING: BrokerState
BROKER_STATE_DRAINING: BrokerState
BROKER_STATE_LEAVING: BrokerState

class CreateTopicRequest(_message.Message):
    __slots__ = ("topic", "shards", "dry_run", "partitions")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shards: int
    dry_run: bool
    partitions: int
    def __init__(self, topic: _Optional[str] = ..., shards: _Optional[int] = ..., dry_run: bool = ..., partitions: _Optional[int] = ...) -> None: ...

class CreateTopicResponse(_message.Message):
    __slots__ = ("topic",)
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    topic: TopicDescription
    def __init__(self, topic: _Optional[_Union[TopicDescription, _Mapping]] = ...) -> None: ...

class AddPartitionsRequest(_message.Message):
    __slots__ = ("topic", "total", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    total: int
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., total: _Optional[int] = ..., dry_run: bool = ...) -> None: ...

class AddPartitionsResponse(_message.Message):
    __slots__ = ("before",)
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    before: int
    def __init__(self, before: _Optional[int] = ...) -> None: ...

class ShareTopicRequest(_message.Message):
    __slots__ = ("topic", "newest_known")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NEWEST_KNOWN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    newest_known: int
    def __init__(self, topic: _Optional[str] = ..., newest_known: _Optional[int] = ...) -> None: ...

class ShareTopicResponse(_message.Message):
    __slots__ = ("epoch", "outdated")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    outdated: bool
    def __init__(self, epoch: _Optional[int] = ..., outdated: bool = ...) -> None: ...

class ListTopicsRequest(_message.Message):
    __slots__ = ("prefix", "after", "limit", "with_namespaces")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    WITH_NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    prefix: str
    after: str
    limit: int
    with_namespaces: bool
    def __init__(self, prefix: _Optional[str] = ..., after: _Optional[str] = ..., limit: _Optional[int] = ..., with_namespaces: bool = ...) -> None: ...

class ListTopicsResponse(_message.Message):
    __slots__ = ("topics", "more", "namespaces_with_policy")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_WITH_POLICY_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedScalarFieldContainer[str]
    more: bool
    namespaces_with_policy: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topics: _Optional[_Iterable[str]] = ..., more: bool = ..., namespaces_with_policy: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeTopicRequest(_message.Message):
    __slots__ = ("topic", "open_only")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    OPEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    open_only: bool
    def __init__(self, topic: _Optional[str] = ..., open_only: bool = ...) -> None: ...

class DescribeTopicResponse(_message.Message):
    __slots__ = ("topic",)
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    topic: TopicDescription
    def __init__(self, topic: _Optional[_Union[TopicDescription, _Mapping]] = ...) -> None: ...

class TopicDescription(_message.Message):
    __slots__ = ("topic", "epoch", "shards", "subscriptions", "cuts", "partitions", "exclusive")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    CUTS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    epoch: int
    shards: _containers.RepeatedCompositeFieldContainer[ShardDescription]
    subscriptions: _containers.RepeatedScalarFieldContainer[str]
    cuts: _containers.RepeatedCompositeFieldContainer[PastCut]
    partitions: _containers.RepeatedScalarFieldContainer[int]
    exclusive: bool
    def __init__(self, topic: _Optional[str] = ..., epoch: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[ShardDescription, _Mapping]]] = ..., subscriptions: _Optional[_Iterable[str]] = ..., cuts: _Optional[_Iterable[_Union[PastCut, _Mapping]]] = ..., partitions: _Optional[_Iterable[int]] = ..., exclusive: bool = ...) -> None: ...

class PastCut(_message.Message):
    __slots__ = ("time_us", "kind", "reason", "parents", "children")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    CHILDREN_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    kind: _metadata_pb2.CutKind
    reason: str
    parents: _containers.RepeatedCompositeFieldContainer[CutPart]
    children: _containers.RepeatedCompositeFieldContainer[CutPart]
    def __init__(self, time_us: _Optional[int] = ..., kind: _Optional[_Union[_metadata_pb2.CutKind, str]] = ..., reason: _Optional[str] = ..., parents: _Optional[_Iterable[_Union[CutPart, _Mapping]]] = ..., children: _Optional[_Iterable[_Union[CutPart, _Mapping]]] = ...) -> None: ...

class ShardDescription(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot", "state", "parents", "owner", "start_offset", "end_offset", "segments", "stalled_because", "compacted_to", "dirty_bytes", "compaction_problem", "archive", "evicted_bytes", "local_since_us", "added", "end_unknown")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    STALLED_BECAUSE_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_TO_FIELD_NUMBER: _ClassVar[int]
    DIRTY_BYTES_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_FIELD_NUMBER: _ClassVar[int]
    EVICTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LOCAL_SINCE_US_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    END_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    state: _metadata_pb2.ShardState
    parents: _containers.RepeatedScalarFieldContainer[int]
    owner: str
    start_offset: int
    end_offset: int
    segments: _containers.RepeatedCompositeFieldContainer[SegmentDescription]
    stalled_because: str
    compacted_to: int
    dirty_bytes: int
    compaction_problem: str
    archive: _metadata_pb2.ArchiveRange
    evicted_bytes: int
    local_since_us: int
    added: bool
    end_unknown: bool
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., state: _Optional[_Union[_metadata_pb2.ShardState, str]] = ..., parents: _Optional[_Iterable[int]] = ..., owner: _Optional[str] = ..., start_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., segments: _Optional[_Iterable[_Union[SegmentDescription, _Mapping]]] = ..., stalled_because: _Optional[str] = ..., compacted_to: _Optional[int] = ..., dirty_bytes: _Optional[int] = ..., compaction_problem: _Optional[str] = ..., archive: _Optional[_Union[_metadata_pb2.ArchiveRange, _Mapping]] = ..., evicted_bytes: _Optional[int] = ..., local_since_us: _Optional[int] = ..., added: bool = ..., end_unknown: bool = ...) -> None: ...

class SegmentDescription(_message.Message):
    __slots__ = ("ledger_id", "first_offset", "messages", "bytes", "state", "ensemble")
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ENSEMBLE_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    first_offset: int
    messages: int
    bytes: int
    state: _metadata_pb2.LedgerState
    ensemble: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ledger_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., state: _Optional[_Union[_metadata_pb2.LedgerState, str]] = ..., ensemble: _Optional[_Iterable[str]] = ...) -> None: ...

class DeleteTopicRequest(_message.Message):
    __slots__ = ("topic", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class DeleteTopicResponse(_message.Message):
    __slots__ = ("shards", "messages", "bytes", "scheduled_messages", "evicted_bytes")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    EVICTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    shards: int
    messages: int
    bytes: int
    scheduled_messages: int
    evicted_bytes: int
    def __init__(self, shards: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., scheduled_messages: _Optional[int] = ..., evicted_bytes: _Optional[int] = ...) -> None: ...

class ConfigurePolicyRequest(_message.Message):
    __slots__ = ("topic", "namespace", "scaling", "unset", "dry_run", "keeping", "tiering", "placement", "geo")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SCALING_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    KEEPING_FIELD_NUMBER: _ClassVar[int]
    TIERING_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    GEO_FIELD_NUMBER: _ClassVar[int]
    topic: str
    namespace: str
    scaling: _metadata_pb2.ScalingPolicy
    unset: _containers.RepeatedScalarFieldContainer[str]
    dry_run: bool
    keeping: _metadata_pb2.KeepingPolicy
    tiering: _metadata_pb2.TieringPolicy
    placement: _metadata_pb2.PlacementPolicy
    geo: _metadata_pb2.GeoPolicy
    def __init__(self, topic: _Optional[str] = ..., namespace: _Optional[str] = ..., scaling: _Optional[_Union[_metadata_pb2.ScalingPolicy, _Mapping]] = ..., unset: _Optional[_Iterable[str]] = ..., dry_run: bool = ..., keeping: _Optional[_Union[_metadata_pb2.KeepingPolicy, _Mapping]] = ..., tiering: _Optional[_Union[_metadata_pb2.TieringPolicy, _Mapping]] = ..., placement: _Optional[_Union[_metadata_pb2.PlacementPolicy, _Mapping]] = ..., geo: _Optional[_Union[_metadata_pb2.GeoPolicy, _Mapping]] = ...) -> None: ...

class ConfigurePolicyResponse(_message.Message):
    __slots__ = ("scaling", "sources", "keeping", "tiering", "placement", "geo", "below_policy")
    class SourcesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SCALING_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    KEEPING_FIELD_NUMBER: _ClassVar[int]
    TIERING_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    GEO_FIELD_NUMBER: _ClassVar[int]
    BELOW_POLICY_FIELD_NUMBER: _ClassVar[int]
    scaling: _metadata_pb2.ScalingPolicy
    sources: _containers.ScalarMap[str, str]
    keeping: _metadata_pb2.KeepingPolicy
    tiering: _metadata_pb2.TieringPolicy
    placement: _metadata_pb2.PlacementPolicy
    geo: _metadata_pb2.GeoPolicy
    below_policy: CopyShortfall
    def __init__(self, scaling: _Optional[_Union[_metadata_pb2.ScalingPolicy, _Mapping]] = ..., sources: _Optional[_Mapping[str, str]] = ..., keeping: _Optional[_Union[_metadata_pb2.KeepingPolicy, _Mapping]] = ..., tiering: _Optional[_Union[_metadata_pb2.TieringPolicy, _Mapping]] = ..., placement: _Optional[_Union[_metadata_pb2.PlacementPolicy, _Mapping]] = ..., geo: _Optional[_Union[_metadata_pb2.GeoPolicy, _Mapping]] = ..., below_policy: _Optional[_Union[CopyShortfall, _Mapping]] = ...) -> None: ...

class DescribePolicyRequest(_message.Message):
    __slots__ = ("topic", "namespace")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    namespace: str
    def __init__(self, topic: _Optional[str] = ..., namespace: _Optional[str] = ...) -> None: ...

class DescribePolicyResponse(_message.Message):
    __slots__ = ("policy",)
    POLICY_FIELD_NUMBER: _ClassVar[int]
    policy: ConfigurePolicyResponse
    def __init__(self, policy: _Optional[_Union[ConfigurePolicyResponse, _Mapping]] = ...) -> None: ...

class CreateSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "type", "start", "mark", "local", "where")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    type: _metadata_pb2.SubscriptionType
    start: _metadata_pb2.StartPosition
    mark: bytes
    local: bool
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., start: _Optional[_Union[_metadata_pb2.StartPosition, _Mapping]] = ..., mark: _Optional[bytes] = ..., local: bool = ..., where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ...) -> None: ...

class CreateSubscriptionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SetFilterRequest(_message.Message):
    __slots__ = ("topic", "subscription", "where", "allow_drop", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    ALLOW_DROP_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    allow_drop: bool
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ..., allow_drop: bool = ..., dry_run: bool = ...) -> None: ...

class SetFilterResponse(_message.Message):
    __slots__ = ("before",)
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    before: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    def __init__(self, before: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ...) -> None: ...

class ListSubscriptionsRequest(_message.Message):
    __slots__ = ("topic", "open_only")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    OPEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    open_only: bool
    def __init__(self, topic: _Optional[str] = ..., open_only: bool = ...) -> None: ...

class ListSubscriptionsResponse(_message.Message):
    __slots__ = ("subscriptions",)
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionSummary]
    def __init__(self, subscriptions: _Optional[_Iterable[_Union[SubscriptionSummary, _Mapping]]] = ...) -> None: ...

class SubscriptionSummary(_message.Message):
    __slots__ = ("subscription", "type", "backlog_messages", "consumers", "uncounted_shards", "where", "controls")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    type: _metadata_pb2.SubscriptionType
    backlog_messages: int
    consumers: int
    uncounted_shards: int
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    controls: _metadata_pb2.DeliveryControls
    def __init__(self, subscription: _Optional[str] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., backlog_messages: _Optional[int] = ..., consumers: _Optional[int] = ..., uncounted_shards: _Optional[int] = ..., where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ..., controls: _Optional[_Union[_metadata_pb2.DeliveryControls, _Mapping]] = ...) -> None: ...

class DescribeSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "open_only", "aborted_in", "gaps", "by_key")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    OPEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    ABORTED_IN_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    BY_KEY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    open_only: bool
    aborted_in: OffsetRange
    gaps: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    by_key: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., open_only: bool = ..., aborted_in: _Optional[_Union[OffsetRange, _Mapping]] = ..., gaps: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., by_key: bool = ...) -> None: ...

class BacklogByKey(_message.Message):
    __slots__ = ("slots", "counted_messages", "is_complete")
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    COUNTED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    slots: _containers.RepeatedCompositeFieldContainer[SlotBacklog]
    counted_messages: int
    is_complete: bool
    def __init__(self, slots: _Optional[_Iterable[_Union[SlotBacklog, _Mapping]]] = ..., counted_messages: _Optional[int] = ..., is_complete: bool = ...) -> None: ...

class SlotBacklog(_message.Message):
    __slots__ = ("slot", "messages", "key", "is_key_cut")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    IS_KEY_CUT_FIELD_NUMBER: _ClassVar[int]
    slot: int
    messages: int
    key: bytes
    is_key_cut: bool
    def __init__(self, slot: _Optional[int] = ..., messages: _Optional[int] = ..., key: _Optional[bytes] = ..., is_key_cut: bool = ...) -> None: ...

class DescribeSubscriptionResponse(_message.Message):
    __slots__ = ("subscription", "aborted", "offset_causes")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    ABORTED_FIELD_NUMBER: _ClassVar[int]
    OFFSET_CAUSES_FIELD_NUMBER: _ClassVar[int]
    subscription: SubscriptionDescription
    aborted: AbortedRanges
    offset_causes: OffsetCauses
    def __init__(self, subscription: _Optional[_Union[SubscriptionDescription, _Mapping]] = ..., aborted: _Optional[_Union[AbortedRanges, _Mapping]] = ..., offset_causes: _Optional[_Union[OffsetCauses, _Mapping]] = ...) -> None: ...

class OffsetCauses(_message.Message):
    __slots__ = ("ranges", "explained_to")
    class Offsets(_message.Message):
        __slots__ = ("start", "end", "cause")
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        CAUSE_FIELD_NUMBER: _ClassVar[int]
        start: int
        end: int
        cause: OffsetCause
        def __init__(self, start: _Optional[int] = ..., end: _Optional[int] = ..., cause: _Optional[_Union[OffsetCause, str]] = ...) -> None: ...
    RANGES_FIELD_NUMBER: _ClassVar[int]
    EXPLAINED_TO_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[OffsetCauses.Offsets]
    explained_to: int
    def __init__(self, ranges: _Optional[_Iterable[_Union[OffsetCauses.Offsets, _Mapping]]] = ..., explained_to: _Optional[int] = ...) -> None: ...

class AbortedRanges(_message.Message):
    __slots__ = ("ranges", "has_more")
    RANGES_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    has_more: bool
    def __init__(self, ranges: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., has_more: bool = ...) -> None: ...

class SubscriptionDescription(_message.Message):
    __slots__ = ("subscription", "type", "backlog_messages", "backlog_bytes", "oldest_age_s", "shards", "consumers", "waiting_for", "causes", "uncounted_shards", "key_ordered", "where", "controls", "by_key")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_AGE_S_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FOR_FIELD_NUMBER: _ClassVar[int]
    CAUSES_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEY_ORDERED_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    BY_KEY_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    type: _metadata_pb2.SubscriptionType
    backlog_messages: int
    backlog_bytes: int
    oldest_age_s: float
    shards: _containers.RepeatedCompositeFieldContainer[CursorDescription]
    consumers: _containers.RepeatedCompositeFieldContainer[ConsumerDescription]
    waiting_for: _containers.RepeatedScalarFieldContainer[str]
    causes: _containers.RepeatedCompositeFieldContainer[Cause]
    uncounted_shards: int
    key_ordered: bool
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    controls: _metadata_pb2.DeliveryControls
    by_key: BacklogByKey
    def __init__(self, subscription: _Optional[str] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., backlog_messages: _Optional[int] = ..., backlog_bytes: _Optional[int] = ..., oldest_age_s: _Optional[float] = ..., shards: _Optional[_Iterable[_Union[CursorDescription, _Mapping]]] = ..., consumers: _Optional[_Iterable[_Union[ConsumerDescription, _Mapping]]] = ..., waiting_for: _Optional[_Iterable[str]] = ..., causes: _Optional[_Iterable[_Union[Cause, _Mapping]]] = ..., uncounted_shards: _Optional[int] = ..., key_ordered: bool = ..., where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ..., controls: _Optional[_Union[_metadata_pb2.DeliveryControls, _Mapping]] = ..., by_key: _Optional[_Union[BacklogByKey, _Mapping]] = ...) -> None: ...

class CursorDescription(_message.Message):
    __slots__ = ("shard_id", "floor", "acked_above_floor", "end_offset", "backlog_messages", "backlog_bytes", "unacked_messages", "none_due_before_us")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    ACKED_ABOVE_FLOOR_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNACKED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NONE_DUE_BEFORE_US_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    floor: int
    acked_above_floor: int
    end_offset: int
    backlog_messages: int
    backlog_bytes: int
    unacked_messages: int
    none_due_before_us: int
    def __init__(self, shard_id: _Optional[int] = ..., floor: _Optional[int] = ..., acked_above_floor: _Optional[int] = ..., end_offset: _Optional[int] = ..., backlog_messages: _Optional[int] = ..., backlog_bytes: _Optional[int] = ..., unacked_messages: _Optional[int] = ..., none_due_before_us: _Optional[int] = ...) -> None: ...

class ConsumerDescription(_message.Message):
    __slots__ = ("consumer", "shard_id", "active", "unacked_messages", "credit_messages", "credit_bytes", "client", "labels")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    UNACKED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CREDIT_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    consumer: str
    shard_id: int
    active: bool
    unacked_messages: int
    credit_messages: int
    credit_bytes: int
    client: str
    labels: _containers.ScalarMap[str, str]
    def __init__(self, consumer: _Optional[str] = ..., shard_id: _Optional[int] = ..., active: bool = ..., unacked_messages: _Optional[int] = ..., credit_messages: _Optional[int] = ..., credit_bytes: _Optional[int] = ..., client: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SeekSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "position", "shard_id", "dry_run", "passed_on", "mark")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    position: _metadata_pb2.StartPosition
    shard_id: int
    dry_run: bool
    passed_on: bool
    mark: bytes
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., position: _Optional[_Union[_metadata_pb2.StartPosition, _Mapping]] = ..., shard_id: _Optional[int] = ..., dry_run: bool = ..., passed_on: bool = ..., mark: _Optional[bytes] = ...) -> None: ...

class SeekSubscriptionResponse(_message.Message):
    __slots__ = ("shards", "without_children")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_CHILDREN_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[CursorDescription]
    without_children: bool
    def __init__(self, shards: _Optional[_Iterable[_Union[CursorDescription, _Mapping]]] = ..., without_children: bool = ...) -> None: ...

class ExplainSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "open_only")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    OPEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    open_only: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., open_only: bool = ...) -> None: ...

class ExplainSubscriptionResponse(_message.Message):
    __slots__ = ("causes",)
    CAUSES_FIELD_NUMBER: _ClassVar[int]
    causes: _containers.RepeatedCompositeFieldContainer[Cause]
    def __init__(self, causes: _Optional[_Iterable[_Union[Cause, _Mapping]]] = ...) -> None: ...

class Cause(_message.Message):
    __slots__ = ("code", "text", "remedy", "shard_id", "consumer", "messages", "until_us", "subscription", "last_published_us")
    CODE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    LAST_PUBLISHED_US_FIELD_NUMBER: _ClassVar[int]
    code: str
    text: str
    remedy: str
    shard_id: int
    consumer: str
    messages: int
    until_us: int
    subscription: str
    last_published_us: int
    def __init__(self, code: _Optional[str] = ..., text: _Optional[str] = ..., remedy: _Optional[str] = ..., shard_id: _Optional[int] = ..., consumer: _Optional[str] = ..., messages: _Optional[int] = ..., until_us: _Optional[int] = ..., subscription: _Optional[str] = ..., last_published_us: _Optional[int] = ...) -> None: ...

class PeekSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "state", "limit", "shard_id", "first_offset", "passed_on")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    state: DeliveryState
    limit: int
    shard_id: int
    first_offset: int
    passed_on: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., state: _Optional[_Union[DeliveryState, str]] = ..., limit: _Optional[int] = ..., shard_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., passed_on: bool = ...) -> None: ...

class PeekSubscriptionResponse(_message.Message):
    __slots__ = ("batches", "more")
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    batches: _containers.RepeatedCompositeFieldContainer[PeekedBatch]
    more: bool
    def __init__(self, batches: _Optional[_Iterable[_Union[PeekedBatch, _Mapping]]] = ..., more: bool = ...) -> None: ...

class PeekedBatch(_message.Message):
    __slots__ = ("shard_id", "first_offset", "publish_time_us", "batch", "messages")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_TIME_US_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_offset: int
    publish_time_us: int
    batch: bytes
    messages: _containers.RepeatedCompositeFieldContainer[PeekedMessage]
    def __init__(self, shard_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., publish_time_us: _Optional[int] = ..., batch: _Optional[bytes] = ..., messages: _Optional[_Iterable[_Union[PeekedMessage, _Mapping]]] = ...) -> None: ...

class PeekedMessage(_message.Message):
    __slots__ = ("index", "state", "consumer", "deliveries", "due_us")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    DUE_US_FIELD_NUMBER: _ClassVar[int]
    index: int
    state: DeliveryState
    consumer: str
    deliveries: int
    due_us: int
    def __init__(self, index: _Optional[int] = ..., state: _Optional[_Union[DeliveryState, str]] = ..., consumer: _Optional[str] = ..., deliveries: _Optional[int] = ..., due_us: _Optional[int] = ...) -> None: ...

class LocateMessageRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "offset", "subscriptions", "passed_on")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    offset: int
    subscriptions: _containers.RepeatedScalarFieldContainer[str]
    passed_on: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., offset: _Optional[int] = ..., subscriptions: _Optional[_Iterable[str]] = ..., passed_on: bool = ...) -> None: ...

class LocateMessageResponse(_message.Message):
    __slots__ = ("topic", "stored", "places")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    stored: bool
    places: _containers.RepeatedCompositeFieldContainer[MessagePlace]
    def __init__(self, topic: _Optional[str] = ..., stored: bool = ..., places: _Optional[_Iterable[_Union[MessagePlace, _Mapping]]] = ...) -> None: ...

class MessagePlace(_message.Message):
    __slots__ = ("subscription", "state", "consumer", "due_us", "before")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    DUE_US_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    state: DeliveryState
    consumer: str
    due_us: int
    before: int
    def __init__(self, subscription: _Optional[str] = ..., state: _Optional[_Union[DeliveryState, str]] = ..., consumer: _Optional[str] = ..., due_us: _Optional[int] = ..., before: _Optional[int] = ...) -> None: ...

class SkipMessagesRequest(_message.Message):
    __slots__ = ("topic", "subscription", "count", "before_us", "offset", "shard_id", "passed_on", "dry_run", "ranges", "is_original_id", "is_listed")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    BEFORE_US_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    IS_ORIGINAL_ID_FIELD_NUMBER: _ClassVar[int]
    IS_LISTED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    count: int
    before_us: int
    offset: int
    shard_id: int
    passed_on: bool
    dry_run: bool
    ranges: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    is_original_id: bool
    is_listed: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., count: _Optional[int] = ..., before_us: _Optional[int] = ..., offset: _Optional[int] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., dry_run: bool = ..., ranges: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., is_original_id: bool = ..., is_listed: bool = ...) -> None: ...

class SkipMessagesResponse(_message.Message):
    __slots__ = ("messages", "ranges", "states")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    STATES_FIELD_NUMBER: _ClassVar[int]
    messages: int
    ranges: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    states: SkippedStates
    def __init__(self, messages: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., states: _Optional[_Union[SkippedStates, _Mapping]] = ...) -> None: ...

class SkippedStates(_message.Message):
    __slots__ = ("waiting", "running", "finished")
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    waiting: int
    running: int
    finished: int
    def __init__(self, waiting: _Optional[int] = ..., running: _Optional[int] = ..., finished: _Optional[int] = ...) -> None: ...

class OffsetRange(_message.Message):
    __slots__ = ("shard_id", "first_offset", "end_offset")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_offset: int
    end_offset: int
    def __init__(self, shard_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., end_offset: _Optional[int] = ...) -> None: ...

class DeleteSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class DeleteSubscriptionResponse(_message.Message):
    __slots__ = ("backlog_messages",)
    BACKLOG_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    backlog_messages: int
    def __init__(self, backlog_messages: _Optional[int] = ...) -> None: ...

class AdminServiceListLedgersRequest(_message.Message):
    __slots__ = ("topic", "after", "limit")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    after: int
    limit: int
    def __init__(self, topic: _Optional[str] = ..., after: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class AdminServiceListLedgersResponse(_message.Message):
    __slots__ = ("ledgers", "more")
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    ledgers: _containers.RepeatedCompositeFieldContainer[LedgerDescription]
    more: bool
    def __init__(self, ledgers: _Optional[_Iterable[_Union[LedgerDescription, _Mapping]]] = ..., more: bool = ...) -> None: ...

class LedgerDescription(_message.Message):
    __slots__ = ("record", "topic")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    record: _metadata_pb2.LedgerRecord
    topic: str
    def __init__(self, record: _Optional[_Union[_metadata_pb2.LedgerRecord, _Mapping]] = ..., topic: _Optional[str] = ...) -> None: ...

class DescribeLedgerRequest(_message.Message):
    __slots__ = ("ledger_id",)
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    def __init__(self, ledger_id: _Optional[int] = ...) -> None: ...

class DescribeLedgerResponse(_message.Message):
    __slots__ = ("ledger",)
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    ledger: LedgerDescription
    def __init__(self, ledger: _Optional[_Union[LedgerDescription, _Mapping]] = ...) -> None: ...

class RecoverLedgerRequest(_message.Message):
    __slots__ = ("ledger_id", "accept_loss")
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    accept_loss: bool
    def __init__(self, ledger_id: _Optional[int] = ..., accept_loss: bool = ...) -> None: ...

class RecoverLedgerResponse(_message.Message):
    __slots__ = ("state", "entries", "lost_entries", "lost_messages", "needed", "waits_for", "end_known")
    class WaitsForEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    STATE_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LOST_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LOST_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NEEDED_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    END_KNOWN_FIELD_NUMBER: _ClassVar[int]
    state: _metadata_pb2.LedgerState
    entries: int
    lost_entries: int
    lost_messages: int
    needed: bool
    waits_for: _containers.ScalarMap[str, str]
    end_known: bool
    def __init__(self, state: _Optional[_Union[_metadata_pb2.LedgerState, str]] = ..., entries: _Optional[int] = ..., lost_entries: _Optional[int] = ..., lost_messages: _Optional[int] = ..., needed: bool = ..., waits_for: _Optional[_Mapping[str, str]] = ..., end_known: bool = ...) -> None: ...

class ClusterHealthRequest(_message.Message):
    __slots__ = ("fresh",)
    FRESH_FIELD_NUMBER: _ClassVar[int]
    fresh: bool
    def __init__(self, fresh: bool = ...) -> None: ...

class ClusterHealthResponse(_message.Message):
    __slots__ = ("healthy", "brokers", "bookies", "under_replicated_ledgers", "unavailable_shards", "problems", "notices", "findings", "incidents", "cache_age_s", "down", "overview", "below_policy")
    HEALTHY_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    BOOKIES_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_LEDGERS_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_SHARDS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    INCIDENTS_FIELD_NUMBER: _ClassVar[int]
    CACHE_AGE_S_FIELD_NUMBER: _ClassVar[int]
    DOWN_FIELD_NUMBER: _ClassVar[int]
    OVERVIEW_FIELD_NUMBER: _ClassVar[int]
    BELOW_POLICY_FIELD_NUMBER: _ClassVar[int]
    healthy: bool
    brokers: int
    bookies: int
    under_replicated_ledgers: int
    unavailable_shards: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    notices: _containers.RepeatedScalarFieldContainer[str]
    findings: _containers.RepeatedCompositeFieldContainer[HealthFinding]
    incidents: _containers.RepeatedCompositeFieldContainer[HealthIncident]
    cache_age_s: float
    down: _containers.RepeatedCompositeFieldContainer[DownServer]
    overview: ClusterOverview
    below_policy: CopyShortfall
    def __init__(self, healthy: bool = ..., brokers: _Optional[int] = ..., bookies: _Optional[int] = ..., under_replicated_ledgers: _Optional[int] = ..., unavailable_shards: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., notices: _Optional[_Iterable[str]] = ..., findings: _Optional[_Iterable[_Union[HealthFinding, _Mapping]]] = ..., incidents: _Optional[_Iterable[_Union[HealthIncident, _Mapping]]] = ..., cache_age_s: _Optional[float] = ..., down: _Optional[_Iterable[_Union[DownServer, _Mapping]]] = ..., overview: _Optional[_Union[ClusterOverview, _Mapping]] = ..., below_policy: _Optional[_Union[CopyShortfall, _Mapping]] = ...) -> None: ...

class CopyShortfall(_message.Message):
    __slots__ = ("ledgers", "single", "striped", "open", "size_bytes", "missing_bytes")
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    SINGLE_FIELD_NUMBER: _ClassVar[int]
    STRIPED_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MISSING_BYTES_FIELD_NUMBER: _ClassVar[int]
    ledgers: int
    single: int
    striped: int
    open: int
    size_bytes: int
    missing_bytes: int
    def __init__(self, ledgers: _Optional[int] = ..., single: _Optional[int] = ..., striped: _Optional[int] = ..., open: _Optional[int] = ..., size_bytes: _Optional[int] = ..., missing_bytes: _Optional[int] = ...) -> None: ...

class DownServer(_message.Message):
    __slots__ = ("role", "id", "address", "since_us")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    role: str
    id: str
    address: str
    since_us: int
    def __init__(self, role: _Optional[str] = ..., id: _Optional[str] = ..., address: _Optional[str] = ..., since_us: _Optional[int] = ...) -> None: ...

class ClusterOverview(_message.Message):
    __slots__ = ("disk_total_bytes", "disk_free_bytes", "fullest_disk", "messages_per_s", "bytes_per_s", "delivered_bytes_per_s", "traffic_incomplete", "pending_copies", "rebalances", "undo")
    DISK_TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    FULLEST_DISK_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_PER_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    PENDING_COPIES_FIELD_NUMBER: _ClassVar[int]
    REBALANCES_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    disk_total_bytes: int
    disk_free_bytes: int
    fullest_disk: float
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float
    traffic_incomplete: bool
    pending_copies: int
    rebalances: _containers.RepeatedCompositeFieldContainer[RunningRebalance]
    undo: _undo_pb2.UndoWindow
    def __init__(self, disk_total_bytes: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., fullest_disk: _Optional[float] = ..., messages_per_s: _Optional[float] = ..., bytes_per_s: _Optional[float] = ..., delivered_bytes_per_s: _Optional[float] = ..., traffic_incomplete: bool = ..., pending_copies: _Optional[int] = ..., rebalances: _Optional[_Iterable[_Union[RunningRebalance, _Mapping]]] = ..., undo: _Optional[_Union[_undo_pb2.UndoWindow, _Mapping]] = ...) -> None: ...

class RunningRebalance(_message.Message):
    __slots__ = ("operation_id", "of_bookies", "paused", "moves", "moves_done")
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    OF_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    MOVES_DONE_FIELD_NUMBER: _ClassVar[int]
    operation_id: str
    of_bookies: bool
    paused: bool
    moves: int
    moves_done: int
    def __init__(self, operation_id: _Optional[str] = ..., of_bookies: bool = ..., paused: bool = ..., moves: _Optional[int] = ..., moves_done: _Optional[int] = ...) -> None: ...

class CheckPortsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CheckPortsResponse(_message.Message):
    __slots__ = ("attempts", "client_ports", "silent_brokers")
    class SilentBrokersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_PORTS_FIELD_NUMBER: _ClassVar[int]
    SILENT_BROKERS_FIELD_NUMBER: _ClassVar[int]
    attempts: _containers.RepeatedCompositeFieldContainer[PortAttempt]
    client_ports: _containers.RepeatedCompositeFieldContainer[ServerPort]
    silent_brokers: _containers.ScalarMap[str, str]
    def __init__(self, attempts: _Optional[_Iterable[_Union[PortAttempt, _Mapping]]] = ..., client_ports: _Optional[_Iterable[_Union[ServerPort, _Mapping]]] = ..., silent_brokers: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ReportPortsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportPortsResponse(_message.Message):
    __slots__ = ("attempts",)
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    attempts: _containers.RepeatedCompositeFieldContainer[PortAttempt]
    def __init__(self, attempts: _Optional[_Iterable[_Union[PortAttempt, _Mapping]]] = ...) -> None: ...

class ServerPort(_message.Message):
    __slots__ = ("role", "id", "address", "is_tls")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    IS_TLS_FIELD_NUMBER: _ClassVar[int]
    role: str
    id: str
    address: str
    is_tls: bool
    def __init__(self, role: _Optional[str] = ..., id: _Optional[str] = ..., address: _Optional[str] = ..., is_tls: bool = ...) -> None: ...

class PortAttempt(_message.Message):
    __slots__ = ("port", "broker_id", "failure")
    PORT_FIELD_NUMBER: _ClassVar[int]
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    port: ServerPort
    broker_id: str
    failure: str
    def __init__(self, port: _Optional[_Union[ServerPort, _Mapping]] = ..., broker_id: _Optional[str] = ..., failure: _Optional[str] = ...) -> None: ...

class HealthIncident(_message.Message):
    __slots__ = ("kind", "cause", "effect", "action", "details", "servers", "topics", "topic_count", "since_us", "problems")
    KIND_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_COUNT_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    kind: str
    cause: str
    effect: str
    action: str
    details: _containers.RepeatedScalarFieldContainer[str]
    servers: _containers.RepeatedScalarFieldContainer[str]
    topics: _containers.RepeatedScalarFieldContainer[str]
    topic_count: int
    since_us: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, kind: _Optional[str] = ..., cause: _Optional[str] = ..., effect: _Optional[str] = ..., action: _Optional[str] = ..., details: _Optional[_Iterable[str]] = ..., servers: _Optional[_Iterable[str]] = ..., topics: _Optional[_Iterable[str]] = ..., topic_count: _Optional[int] = ..., since_us: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ...) -> None: ...

class HealthFinding(_message.Message):
    __slots__ = ("is_notice", "text", "about", "name", "topic", "commands")
    IS_NOTICE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    ABOUT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    is_notice: bool
    text: str
    about: str
    name: str
    topic: str
    commands: _containers.RepeatedCompositeFieldContainer[RecommendedCommand]
    def __init__(self, is_notice: bool = ..., text: _Optional[str] = ..., about: _Optional[str] = ..., name: _Optional[str] = ..., topic: _Optional[str] = ..., commands: _Optional[_Iterable[_Union[RecommendedCommand, _Mapping]]] = ...) -> None: ...

class RecommendedCommand(_message.Message):
    __slots__ = ("arguments",)
    ARGUMENTS_FIELD_NUMBER: _ClassVar[int]
    arguments: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, arguments: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "segments", "subscriptions", "ages", "causes", "positions", "open_only", "traffic", "last_batch", "batch_at", "aborted_in", "gaps", "by_key_bytes")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    AGES_FIELD_NUMBER: _ClassVar[int]
    CAUSES_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    OPEN_ONLY_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    LAST_BATCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_AT_FIELD_NUMBER: _ClassVar[int]
    ABORTED_IN_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    BY_KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    segments: bool
    subscriptions: _containers.RepeatedScalarFieldContainer[str]
    ages: bool
    causes: bool
    positions: _containers.RepeatedScalarFieldContainer[int]
    open_only: bool
    traffic: bool
    last_batch: bool
    batch_at: int
    aborted_in: _common_pb2.Range
    gaps: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    by_key_bytes: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., segments: bool = ..., subscriptions: _Optional[_Iterable[str]] = ..., ages: bool = ..., causes: bool = ..., positions: _Optional[_Iterable[int]] = ..., open_only: bool = ..., traffic: bool = ..., last_batch: bool = ..., batch_at: _Optional[int] = ..., aborted_in: _Optional[_Union[_common_pb2.Range, _Mapping]] = ..., gaps: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., by_key_bytes: _Optional[int] = ...) -> None: ...

class DescribeShardResponse(_message.Message):
    __slots__ = ("shard", "subscriptions", "causes", "positions", "ages_s", "idle", "traffic", "last_batch", "batch_at", "aborted", "offset_causes")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    CAUSES_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    AGES_S_FIELD_NUMBER: _ClassVar[int]
    IDLE_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    LAST_BATCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_AT_FIELD_NUMBER: _ClassVar[int]
    ABORTED_FIELD_NUMBER: _ClassVar[int]
    OFFSET_CAUSES_FIELD_NUMBER: _ClassVar[int]
    shard: ShardDescription
    subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionDescription]
    causes: _containers.RepeatedCompositeFieldContainer[Cause]
    positions: _containers.RepeatedCompositeFieldContainer[CursorDescription]
    ages_s: _containers.RepeatedScalarFieldContainer[float]
    idle: bool
    traffic: ShardTraffic
    last_batch: PeekedBatch
    batch_at: PeekedBatch
    aborted: AbortedRanges
    offset_causes: OffsetCauses
    def __init__(self, shard: _Optional[_Union[ShardDescription, _Mapping]] = ..., subscriptions: _Optional[_Iterable[_Union[SubscriptionDescription, _Mapping]]] = ..., causes: _Optional[_Iterable[_Union[Cause, _Mapping]]] = ..., positions: _Optional[_Iterable[_Union[CursorDescription, _Mapping]]] = ..., ages_s: _Optional[_Iterable[float]] = ..., idle: bool = ..., traffic: _Optional[_Union[ShardTraffic, _Mapping]] = ..., last_batch: _Optional[_Union[PeekedBatch, _Mapping]] = ..., batch_at: _Optional[_Union[PeekedBatch, _Mapping]] = ..., aborted: _Optional[_Union[AbortedRanges, _Mapping]] = ..., offset_causes: _Optional[_Union[OffsetCauses, _Mapping]] = ...) -> None: ...

class ShardTraffic(_message.Message):
    __slots__ = ("published", "producers", "subscriptions", "created_us", "lost_ends", "producer_details")
    PUBLISHED_FIELD_NUMBER: _ClassVar[int]
    PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    LOST_ENDS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_DETAILS_FIELD_NUMBER: _ClassVar[int]
    published: Throughput
    producers: _containers.RepeatedScalarFieldContainer[str]
    subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionTraffic]
    created_us: int
    lost_ends: int
    producer_details: _containers.RepeatedCompositeFieldContainer[ProducerDetails]
    def __init__(self, published: _Optional[_Union[Throughput, _Mapping]] = ..., producers: _Optional[_Iterable[str]] = ..., subscriptions: _Optional[_Iterable[_Union[SubscriptionTraffic, _Mapping]]] = ..., created_us: _Optional[int] = ..., lost_ends: _Optional[int] = ..., producer_details: _Optional[_Iterable[_Union[ProducerDetails, _Mapping]]] = ...) -> None: ...

class ProducerDetails(_message.Message):
    __slots__ = ("software", "labels")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SOFTWARE_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    software: str
    labels: _containers.ScalarMap[str, str]
    def __init__(self, software: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SubscriptionTraffic(_message.Message):
    __slots__ = ("delivered", "delayed_messages", "delivered_us", "acknowledged_us")
    DELIVERED_FIELD_NUMBER: _ClassVar[int]
    DELAYED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_US_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_US_FIELD_NUMBER: _ClassVar[int]
    delivered: Throughput
    delayed_messages: int
    delivered_us: int
    acknowledged_us: int
    def __init__(self, delivered: _Optional[_Union[Throughput, _Mapping]] = ..., delayed_messages: _Optional[int] = ..., delivered_us: _Optional[int] = ..., acknowledged_us: _Optional[int] = ...) -> None: ...

class Throughput(_message.Message):
    __slots__ = ("messages", "bytes", "messages_per_s", "bytes_per_s")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_PER_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    messages: int
    bytes: int
    messages_per_s: float
    bytes_per_s: float
    def __init__(self, messages: _Optional[int] = ..., bytes: _Optional[int] = ..., messages_per_s: _Optional[float] = ..., bytes_per_s: _Optional[float] = ...) -> None: ...

class SettleSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "subscription", "consumer")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    subscription: str
    consumer: str
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., subscription: _Optional[str] = ..., consumer: _Optional[str] = ...) -> None: ...

class SettleSubscriptionResponse(_message.Message):
    __slots__ = ("consumer", "backlog_messages", "has_open_transaction")
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    HAS_OPEN_TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    consumer: str
    backlog_messages: int
    has_open_transaction: bool
    def __init__(self, consumer: _Optional[str] = ..., backlog_messages: _Optional[int] = ..., has_open_transaction: bool = ...) -> None: ...

class ClusterLevelRequest(_message.Message):
    __slots__ = ("raise_it", "dry_run")
    RAISE_IT_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    raise_it: bool
    dry_run: bool
    def __init__(self, raise_it: bool = ..., dry_run: bool = ...) -> None: ...

class ClusterLevelResponse(_message.Message):
    __slots__ = ("level", "possible_level", "features", "outdated_brokers", "outdated_bookies")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    POSSIBLE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_BROKERS_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    level: int
    possible_level: int
    features: _containers.RepeatedScalarFieldContainer[str]
    outdated_brokers: _containers.RepeatedScalarFieldContainer[str]
    outdated_bookies: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, level: _Optional[int] = ..., possible_level: _Optional[int] = ..., features: _Optional[_Iterable[str]] = ..., outdated_brokers: _Optional[_Iterable[str]] = ..., outdated_bookies: _Optional[_Iterable[str]] = ...) -> None: ...

class ListBrokersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListBrokersResponse(_message.Message):
    __slots__ = ("brokers", "crashed")
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    CRASHED_FIELD_NUMBER: _ClassVar[int]
    brokers: _containers.RepeatedCompositeFieldContainer[BrokerDescription]
    crashed: _containers.RepeatedCompositeFieldContainer[DownServer]
    def __init__(self, brokers: _Optional[_Iterable[_Union[BrokerDescription, _Mapping]]] = ..., crashed: _Optional[_Iterable[_Union[DownServer, _Mapping]]] = ...) -> None: ...

class BrokerDescription(_message.Message):
    __slots__ = ("broker_id", "address", "http_address", "version", "shards", "state")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    address: str
    http_address: str
    version: str
    shards: int
    state: BrokerState
    def __init__(self, broker_id: _Optional[str] = ..., address: _Optional[str] = ..., http_address: _Optional[str] = ..., version: _Optional[str] = ..., shards: _Optional[int] = ..., state: _Optional[_Union[BrokerState, str]] = ...) -> None: ...

class DrainBrokerRequest(_message.Message):
    __slots__ = ("broker_id", "dry_run")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    dry_run: bool
    def __init__(self, broker_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class DrainBrokerResponse(_message.Message):
    __slots__ = ("shards", "shares")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SHARES_FIELD_NUMBER: _ClassVar[int]
    shards: int
    shares: _containers.RepeatedCompositeFieldContainer[BrokerShare]
    def __init__(self, shards: _Optional[int] = ..., shares: _Optional[_Iterable[_Union[BrokerShare, _Mapping]]] = ...) -> None: ...

class BrokerShare(_message.Message):
    __slots__ = ("broker_id", "shards")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    shards: int
    def __init__(self, broker_id: _Optional[str] = ..., shards: _Optional[int] = ...) -> None: ...

class UndrainBrokerRequest(_message.Message):
    __slots__ = ("broker_id", "dry_run")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    dry_run: bool
    def __init__(self, broker_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class UndrainBrokerResponse(_message.Message):
    __slots__ = ("was_draining",)
    WAS_DRAINING_FIELD_NUMBER: _ClassVar[int]
    was_draining: bool
    def __init__(self, was_draining: bool = ...) -> None: ...

class ForgetBrokerRequest(_message.Message):
    __slots__ = ("broker_id", "dry_run")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    dry_run: bool
    def __init__(self, broker_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class ForgetBrokerResponse(_message.Message):
    __slots__ = ("was_crashed",)
    WAS_CRASHED_FIELD_NUMBER: _ClassVar[int]
    was_crashed: bool
    def __init__(self, was_crashed: bool = ...) -> None: ...

class MoveShardRequest(_message.Message):
    __slots__ = ("shard_id", "to_broker_id", "reason", "passed_on")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    TO_BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    to_broker_id: str
    reason: str
    passed_on: bool
    def __init__(self, shard_id: _Optional[int] = ..., to_broker_id: _Optional[str] = ..., reason: _Optional[str] = ..., passed_on: bool = ...) -> None: ...

class MoveShardResponse(_message.Message):
    __slots__ = ("from_broker_id", "paused_s")
    FROM_BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    PAUSED_S_FIELD_NUMBER: _ClassVar[int]
    from_broker_id: str
    paused_s: float
    def __init__(self, from_broker_id: _Optional[str] = ..., paused_s: _Optional[float] = ...) -> None: ...

class ReceiveShardRequest(_message.Message):
    __slots__ = ("shard_id", "topic", "epoch", "source", "source_address")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    topic: str
    epoch: int
    source: _metadata_pb2.Owner
    source_address: str
    def __init__(self, shard_id: _Optional[int] = ..., topic: _Optional[str] = ..., epoch: _Optional[int] = ..., source: _Optional[_Union[_metadata_pb2.Owner, _Mapping]] = ..., source_address: _Optional[str] = ...) -> None: ...

class ReceiveShardResponse(_message.Message):
    __slots__ = ("session", "ledger")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    session: int
    ledger: _metadata_pb2.LedgerRecord
    def __init__(self, session: _Optional[int] = ..., ledger: _Optional[_Union[_metadata_pb2.LedgerRecord, _Mapping]] = ...) -> None: ...

class TakeShardRequest(_message.Message):
    __slots__ = ("shard_id", "passed_on", "consumers", "inheritance", "epoch")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    INHERITANCE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    passed_on: bool
    consumers: _containers.RepeatedCompositeFieldContainer[SubscriptionConsumers]
    inheritance: ShardInheritance
    epoch: int
    def __init__(self, shard_id: _Optional[int] = ..., passed_on: bool = ..., consumers: _Optional[_Iterable[_Union[SubscriptionConsumers, _Mapping]]] = ..., inheritance: _Optional[_Union[ShardInheritance, _Mapping]] = ..., epoch: _Optional[int] = ...) -> None: ...

class SubscriptionConsumers(_message.Message):
    __slots__ = ("subscription", "consumers")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    consumers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, subscription: _Optional[str] = ..., consumers: _Optional[_Iterable[str]] = ...) -> None: ...

class ShardInheritance(_message.Message):
    __slots__ = ("last_time_us", "cursors", "cursor_ledger")
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    CURSOR_LEDGER_FIELD_NUMBER: _ClassVar[int]
    last_time_us: int
    cursors: _containers.RepeatedScalarFieldContainer[bytes]
    cursor_ledger: _metadata_pb2.LedgerRecord
    def __init__(self, last_time_us: _Optional[int] = ..., cursors: _Optional[_Iterable[bytes]] = ..., cursor_ledger: _Optional[_Union[_metadata_pb2.LedgerRecord, _Mapping]] = ...) -> None: ...

class TakeShardResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class HandOffShardsRequest(_message.Message):
    __slots__ = ("receive", "take")
    RECEIVE_FIELD_NUMBER: _ClassVar[int]
    TAKE_FIELD_NUMBER: _ClassVar[int]
    receive: _containers.RepeatedCompositeFieldContainer[ReceiveShardRequest]
    take: _containers.RepeatedCompositeFieldContainer[TakeShardRequest]
    def __init__(self, receive: _Optional[_Iterable[_Union[ReceiveShardRequest, _Mapping]]] = ..., take: _Optional[_Iterable[_Union[TakeShardRequest, _Mapping]]] = ...) -> None: ...

class HandOffShardsResponse(_message.Message):
    __slots__ = ("ready", "taken")
    class ReadyEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: ReceiveShardResponse
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[ReceiveShardResponse, _Mapping]] = ...) -> None: ...
    class TakenEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: TakeShardResponse
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[TakeShardResponse, _Mapping]] = ...) -> None: ...
    READY_FIELD_NUMBER: _ClassVar[int]
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    ready: _containers.MessageMap[int, ReceiveShardResponse]
    taken: _containers.MessageMap[int, TakeShardResponse]
    def __init__(self, ready: _Optional[_Mapping[int, ReceiveShardResponse]] = ..., taken: _Optional[_Mapping[int, TakeShardResponse]] = ...) -> None: ...

class AskHandOffRequest(_message.Message):
    __slots__ = ("shard_id", "to_broker_id")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    TO_BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    to_broker_id: str
    def __init__(self, shard_id: _Optional[int] = ..., to_broker_id: _Optional[str] = ...) -> None: ...

class AskHandOffResponse(_message.Message):
    __slots__ = ("under_way",)
    UNDER_WAY_FIELD_NUMBER: _ClassVar[int]
    under_way: bool
    def __init__(self, under_way: bool = ...) -> None: ...

class ReportLoadsRequest(_message.Message):
    __slots__ = ("recent",)
    RECENT_FIELD_NUMBER: _ClassVar[int]
    recent: bool
    def __init__(self, recent: bool = ...) -> None: ...

class ReportLoadsResponse(_message.Message):
    __slots__ = ("loads",)
    LOADS_FIELD_NUMBER: _ClassVar[int]
    loads: _containers.RepeatedCompositeFieldContainer[ShardLoad]
    def __init__(self, loads: _Optional[_Iterable[_Union[ShardLoad, _Mapping]]] = ...) -> None: ...

class ShardLoad(_message.Message):
    __slots__ = ("shard_id", "bytes_per_s", "messages_per_s", "batches_per_s", "delivered_bytes_per_s", "topic", "cores")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_PER_S_FIELD_NUMBER: _ClassVar[int]
    BATCHES_PER_S_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    CORES_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    bytes_per_s: float
    messages_per_s: float
    batches_per_s: float
    delivered_bytes_per_s: float
    topic: str
    cores: float
    def __init__(self, shard_id: _Optional[int] = ..., bytes_per_s: _Optional[float] = ..., messages_per_s: _Optional[float] = ..., batches_per_s: _Optional[float] = ..., delivered_bytes_per_s: _Optional[float] = ..., topic: _Optional[str] = ..., cores: _Optional[float] = ...) -> None: ...

class ReportUnattendedRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportUnattendedResponse(_message.Message):
    __slots__ = ("subscriptions", "refused", "notices", "behind", "failing_tasks", "link_problems")
    class FailingTasksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    FAILING_TASKS_FIELD_NUMBER: _ClassVar[int]
    LINK_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    subscriptions: _containers.RepeatedCompositeFieldContainer[UnattendedSubscription]
    refused: _containers.RepeatedCompositeFieldContainer[RefusedMessages]
    notices: _containers.RepeatedScalarFieldContainer[str]
    behind: _containers.RepeatedCompositeFieldContainer[SubscriptionBehind]
    failing_tasks: _containers.ScalarMap[str, str]
    link_problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, subscriptions: _Optional[_Iterable[_Union[UnattendedSubscription, _Mapping]]] = ..., refused: _Optional[_Iterable[_Union[RefusedMessages, _Mapping]]] = ..., notices: _Optional[_Iterable[str]] = ..., behind: _Optional[_Iterable[_Union[SubscriptionBehind, _Mapping]]] = ..., failing_tasks: _Optional[_Mapping[str, str]] = ..., link_problems: _Optional[_Iterable[str]] = ...) -> None: ...

class RefusedMessages(_message.Message):
    __slots__ = ("topic", "messages", "problem")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    topic: str
    messages: int
    problem: str
    def __init__(self, topic: _Optional[str] = ..., messages: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class SubscriptionBehind(_message.Message):
    __slots__ = ("topic", "subscription", "messages", "bytes", "oldest_age_s", "consumers")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_AGE_S_FIELD_NUMBER: _ClassVar[int]
    CONSUMERS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    messages: int
    bytes: int
    oldest_age_s: float
    consumers: int
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., oldest_age_s: _Optional[float] = ..., consumers: _Optional[int] = ...) -> None: ...

class DescribeTrafficRequest(_message.Message):
    __slots__ = ("limit", "recent")
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    RECENT_FIELD_NUMBER: _ClassVar[int]
    limit: int
    recent: bool
    def __init__(self, limit: _Optional[int] = ..., recent: bool = ...) -> None: ...

class DescribeTrafficResponse(_message.Message):
    __slots__ = ("total", "topics", "behind", "silent_brokers")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    SILENT_BROKERS_FIELD_NUMBER: _ClassVar[int]
    total: TopicTraffic
    topics: _containers.RepeatedCompositeFieldContainer[TopicTraffic]
    behind: _containers.RepeatedCompositeFieldContainer[SubscriptionBehind]
    silent_brokers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, total: _Optional[_Union[TopicTraffic, _Mapping]] = ..., topics: _Optional[_Iterable[_Union[TopicTraffic, _Mapping]]] = ..., behind: _Optional[_Iterable[_Union[SubscriptionBehind, _Mapping]]] = ..., silent_brokers: _Optional[_Iterable[str]] = ...) -> None: ...

class TopicTraffic(_message.Message):
    __slots__ = ("topic", "messages_per_s", "bytes_per_s", "delivered_bytes_per_s")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_PER_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    DELIVERED_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    topic: str
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float
    def __init__(self, topic: _Optional[str] = ..., messages_per_s: _Optional[float] = ..., bytes_per_s: _Optional[float] = ..., delivered_bytes_per_s: _Optional[float] = ...) -> None: ...

class UnattendedSubscription(_message.Message):
    __slots__ = ("topic", "subscription", "messages", "bytes")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    messages: int
    bytes: int
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class DescribeUsageRequest(_message.Message):
    __slots__ = ("limit", "bookie_id")
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    limit: int
    bookie_id: str
    def __init__(self, limit: _Optional[int] = ..., bookie_id: _Optional[str] = ...) -> None: ...

class DescribeUsageResponse(_message.Message):
    __slots__ = ("bytes", "topics", "silent_brokers")
    BYTES_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    SILENT_BROKERS_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    topics: _containers.RepeatedCompositeFieldContainer[TopicUsage]
    silent_brokers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, bytes: _Optional[int] = ..., topics: _Optional[_Iterable[_Union[TopicUsage, _Mapping]]] = ..., silent_brokers: _Optional[_Iterable[str]] = ...) -> None: ...

class TopicUsage(_message.Message):
    __slots__ = ("topic", "bytes")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    bytes: int
    def __init__(self, topic: _Optional[str] = ..., bytes: _Optional[int] = ...) -> None: ...

class SearchSubscriptionsRequest(_message.Message):
    __slots__ = ("contains", "skip", "limit")
    CONTAINS_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    contains: str
    skip: int
    limit: int
    def __init__(self, contains: _Optional[str] = ..., skip: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class SearchSubscriptionsResponse(_message.Message):
    __slots__ = ("matches", "total", "silent_brokers")
    MATCHES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    SILENT_BROKERS_FIELD_NUMBER: _ClassVar[int]
    matches: _containers.RepeatedCompositeFieldContainer[SubscriptionMatch]
    total: int
    silent_brokers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, matches: _Optional[_Iterable[_Union[SubscriptionMatch, _Mapping]]] = ..., total: _Optional[int] = ..., silent_brokers: _Optional[_Iterable[str]] = ...) -> None: ...

class SubscriptionMatch(_message.Message):
    __slots__ = ("subscription", "topic", "kafka")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    KAFKA_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    topic: str
    kafka: bool
    def __init__(self, subscription: _Optional[str] = ..., topic: _Optional[str] = ..., kafka: bool = ...) -> None: ...

class DescribeBrokerRequest(_message.Message):
    __slots__ = ("broker_id", "limit")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    limit: int
    def __init__(self, broker_id: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class DescribeBrokerResponse(_message.Message):
    __slots__ = ("total", "shards", "settings")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    total: TopicTraffic
    shards: _containers.RepeatedCompositeFieldContainer[ShardLoad]
    settings: _containers.ScalarMap[str, str]
    def __init__(self, total: _Optional[_Union[TopicTraffic, _Mapping]] = ..., shards: _Optional[_Iterable[_Union[ShardLoad, _Mapping]]] = ..., settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ReportSettingsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportSettingsResponse(_message.Message):
    __slots__ = ("settings",)
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: _containers.ScalarMap[str, str]
    def __init__(self, settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ReportOpenLedgersRequest(_message.Message):
    __slots__ = ("by_shard", "bookie_id")
    BY_SHARD_FIELD_NUMBER: _ClassVar[int]
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    by_shard: bool
    bookie_id: str
    def __init__(self, by_shard: bool = ..., bookie_id: _Optional[str] = ...) -> None: ...

class ReportOpenLedgersResponse(_message.Message):
    __slots__ = ("bytes", "shard_bytes")
    class BytesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class ShardBytesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    BYTES_FIELD_NUMBER: _ClassVar[int]
    SHARD_BYTES_FIELD_NUMBER: _ClassVar[int]
    bytes: _containers.ScalarMap[str, int]
    shard_bytes: _containers.ScalarMap[int, int]
    def __init__(self, bytes: _Optional[_Mapping[str, int]] = ..., shard_bytes: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ReportGroupsRequest(_message.Message):
    __slots__ = ("topic", "group", "names_only")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    NAMES_ONLY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    group: str
    names_only: bool
    def __init__(self, topic: _Optional[str] = ..., group: _Optional[str] = ..., names_only: bool = ...) -> None: ...

class ReportGroupsResponse(_message.Message):
    __slots__ = ("coordinated", "groups", "names")
    COORDINATED_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    coordinated: _containers.RepeatedScalarFieldContainer[int]
    groups: _containers.RepeatedCompositeFieldContainer[SubscriptionDescription]
    names: _containers.RepeatedCompositeFieldContainer[SubscriptionMatch]
    def __init__(self, coordinated: _Optional[_Iterable[int]] = ..., groups: _Optional[_Iterable[_Union[SubscriptionDescription, _Mapping]]] = ..., names: _Optional[_Iterable[_Union[SubscriptionMatch, _Mapping]]] = ...) -> None: ...

class ReportStorageRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportStorageResponse(_message.Message):
    __slots__ = ("stalled", "silent_bookies", "overloads", "clock_problems", "clock_notices", "slow_commit_ms", "late_bookies", "setting_notices", "open_gateways")
    class SilentBookiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class SlowCommitMsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class LateBookiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    STALLED_FIELD_NUMBER: _ClassVar[int]
    SILENT_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    OVERLOADS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_NOTICES_FIELD_NUMBER: _ClassVar[int]
    SLOW_COMMIT_MS_FIELD_NUMBER: _ClassVar[int]
    LATE_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    SETTING_NOTICES_FIELD_NUMBER: _ClassVar[int]
    OPEN_GATEWAYS_FIELD_NUMBER: _ClassVar[int]
    stalled: _containers.RepeatedCompositeFieldContainer[StalledShard]
    silent_bookies: _containers.ScalarMap[str, str]
    overloads: _containers.RepeatedScalarFieldContainer[str]
    clock_problems: _containers.RepeatedScalarFieldContainer[str]
    clock_notices: _containers.RepeatedScalarFieldContainer[str]
    slow_commit_ms: _containers.ScalarMap[str, int]
    late_bookies: _containers.ScalarMap[str, str]
    setting_notices: _containers.RepeatedScalarFieldContainer[str]
    open_gateways: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stalled: _Optional[_Iterable[_Union[StalledShard, _Mapping]]] = ..., silent_bookies: _Optional[_Mapping[str, str]] = ..., overloads: _Optional[_Iterable[str]] = ..., clock_problems: _Optional[_Iterable[str]] = ..., clock_notices: _Optional[_Iterable[str]] = ..., slow_commit_ms: _Optional[_Mapping[str, int]] = ..., late_bookies: _Optional[_Mapping[str, str]] = ..., setting_notices: _Optional[_Iterable[str]] = ..., open_gateways: _Optional[_Iterable[str]] = ...) -> None: ...

class StalledShard(_message.Message):
    __slots__ = ("topic", "shard_id", "reason")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    reason: str
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class ListBookiesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListBookiesResponse(_message.Message):
    __slots__ = ("bookies",)
    BOOKIES_FIELD_NUMBER: _ClassVar[int]
    bookies: _containers.RepeatedCompositeFieldContainer[BookieDescription]
    def __init__(self, bookies: _Optional[_Iterable[_Union[BookieDescription, _Mapping]]] = ...) -> None: ...

class BookieDescription(_message.Message):
    __slots__ = ("bookie_id", "address", "http_address", "version", "rack", "state", "ledgers", "bytes", "disk_free_bytes", "disk_total_bytes", "draining", "copies", "unknown_gaps", "disk_full_in_s", "bytes_incomplete", "maintenance_until_us", "unreached_by", "wal_disk_full", "disk_garbage_bytes", "disk_kept_bytes", "cordoned", "write_bytes_per_s")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_GAPS_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_IN_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    UNREACHED_BY_FIELD_NUMBER: _ClassVar[int]
    WAL_DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    DISK_GARBAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_KEPT_BYTES_FIELD_NUMBER: _ClassVar[int]
    CORDONED_FIELD_NUMBER: _ClassVar[int]
    WRITE_BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    address: str
    http_address: str
    version: str
    rack: str
    state: _metadata_pb2.BookieState
    ledgers: int
    bytes: int
    disk_free_bytes: int
    disk_total_bytes: int
    draining: bool
    copies: int
    unknown_gaps: bool
    disk_full_in_s: int
    bytes_incomplete: bool
    maintenance_until_us: int
    unreached_by: _containers.RepeatedScalarFieldContainer[str]
    wal_disk_full: bool
    disk_garbage_bytes: int
    disk_kept_bytes: int
    cordoned: bool
    write_bytes_per_s: int
    def __init__(self, bookie_id: _Optional[str] = ..., address: _Optional[str] = ..., http_address: _Optional[str] = ..., version: _Optional[str] = ..., rack: _Optional[str] = ..., state: _Optional[_Union[_metadata_pb2.BookieState, str]] = ..., ledgers: _Optional[int] = ..., bytes: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., disk_total_bytes: _Optional[int] = ..., draining: bool = ..., copies: _Optional[int] = ..., unknown_gaps: bool = ..., disk_full_in_s: _Optional[int] = ..., bytes_incomplete: bool = ..., maintenance_until_us: _Optional[int] = ..., unreached_by: _Optional[_Iterable[str]] = ..., wal_disk_full: bool = ..., disk_garbage_bytes: _Optional[int] = ..., disk_kept_bytes: _Optional[int] = ..., cordoned: bool = ..., write_bytes_per_s: _Optional[int] = ...) -> None: ...

class SplitShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "at_slots", "parts", "key", "mark", "dry_run", "reason", "passed_on", "parts_max")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    AT_SLOTS_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    PARTS_MAX_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    at_slots: _containers.RepeatedScalarFieldContainer[int]
    parts: int
    key: str
    mark: bytes
    dry_run: bool
    reason: str
    passed_on: bool
    parts_max: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., at_slots: _Optional[_Iterable[int]] = ..., parts: _Optional[int] = ..., key: _Optional[str] = ..., mark: _Optional[bytes] = ..., dry_run: bool = ..., reason: _Optional[str] = ..., passed_on: bool = ..., parts_max: _Optional[int] = ...) -> None: ...

class SplitShardResponse(_message.Message):
    __slots__ = ("cut",)
    CUT_FIELD_NUMBER: _ClassVar[int]
    cut: CutDescription
    def __init__(self, cut: _Optional[_Union[CutDescription, _Mapping]] = ...) -> None: ...

class MergeShardsRequest(_message.Message):
    __slots__ = ("topic", "shard_ids", "mark", "dry_run", "reason", "passed_on", "checked_shard_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_IDS_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    CHECKED_SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_ids: _containers.RepeatedScalarFieldContainer[int]
    mark: bytes
    dry_run: bool
    reason: str
    passed_on: bool
    checked_shard_id: int
    def __init__(self, topic: _Optional[str] = ..., shard_ids: _Optional[_Iterable[int]] = ..., mark: _Optional[bytes] = ..., dry_run: bool = ..., reason: _Optional[str] = ..., passed_on: bool = ..., checked_shard_id: _Optional[int] = ...) -> None: ...

class MergeShardsResponse(_message.Message):
    __slots__ = ("cut",)
    CUT_FIELD_NUMBER: _ClassVar[int]
    cut: CutDescription
    def __init__(self, cut: _Optional[_Union[CutDescription, _Mapping]] = ...) -> None: ...

class CutDescription(_message.Message):
    __slots__ = ("parents", "children", "paused_s", "notices")
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    CHILDREN_FIELD_NUMBER: _ClassVar[int]
    PAUSED_S_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    parents: _containers.RepeatedCompositeFieldContainer[CutPart]
    children: _containers.RepeatedCompositeFieldContainer[CutPart]
    paused_s: float
    notices: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, parents: _Optional[_Iterable[_Union[CutPart, _Mapping]]] = ..., children: _Optional[_Iterable[_Union[CutPart, _Mapping]]] = ..., paused_s: _Optional[float] = ..., notices: _Optional[_Iterable[str]] = ...) -> None: ...

class CutPart(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot", "share")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    share: float
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., share: _Optional[float] = ...) -> None: ...

class InheritKeysRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "first_slot", "last_slot", "skipped_chunks", "is_stored", "cancelled_in", "cancelled")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_CHUNKS_FIELD_NUMBER: _ClassVar[int]
    IS_STORED_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_IN_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    first_slot: int
    last_slot: int
    skipped_chunks: int
    is_stored: bool
    cancelled_in: int
    cancelled: bytes
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., skipped_chunks: _Optional[int] = ..., is_stored: bool = ..., cancelled_in: _Optional[int] = ..., cancelled: _Optional[bytes] = ...) -> None: ...

class InheritKeysResponse(_message.Message):
    __slots__ = ("chunks",)
    CHUNKS_FIELD_NUMBER: _ClassVar[int]
    chunks: _containers.RepeatedCompositeFieldContainer[_cursor_pb2.IdempotencyKeys]
    def __init__(self, chunks: _Optional[_Iterable[_Union[_cursor_pb2.IdempotencyKeys, _Mapping]]] = ...) -> None: ...
