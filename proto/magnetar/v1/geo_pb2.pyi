from magnetar.v1 import cursor_pb2 as _cursor_pb2
from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GeoMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GEO_MODE_UNSPECIFIED: _ClassVar[GeoMode]
    GEO_MODE_ONE_WAY: _ClassVar[GeoMode]
    GEO_MODE_ACTIVE_ACTIVE: _ClassVar[GeoMode]

class GeoPhase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GEO_PHASE_UNSPECIFIED: _ClassVar[GeoPhase]
    GEO_PHASE_ACTIVE: _ClassVar[GeoPhase]
    GEO_PHASE_DRAINING: _ClassVar[GeoPhase]
    GEO_PHASE_DISABLED: _ClassVar[GeoPhase]
GEO_MODE_UNSPECIFIED: GeoMode
GEO_MODE_ONE_WAY: GeoMode
GEO_MODE_ACTIVE_ACTIVE: GeoMode
GEO_PHASE_UNSPECIFIED: GeoPhase
GEO_PHASE_ACTIVE: GeoPhase
GEO_PHASE_DRAINING: GeoPhase
GEO_PHASE_DISABLED: GeoPhase

class GeoPeerRecord(_message.Message):
    __slots__ = ("name", "instance", "context", "without_schemas", "is_restored")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    IS_RESTORED_FIELD_NUMBER: _ClassVar[int]
    name: str
    instance: str
    context: str
    without_schemas: bool
    is_restored: bool
    def __init__(self, name: _Optional[str] = ..., instance: _Optional[str] = ..., context: _Optional[str] = ..., without_schemas: bool = ..., is_restored: bool = ...) -> None: ...

class GeoMarker(_message.Message):
    __slots__ = ("number", "value")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    number: int
    value: bytes
    def __init__(self, number: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...

class GeoMarkersRecord(_message.Message):
    __slots__ = ("confirmed", "offered", "of_peer")
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    OFFERED_FIELD_NUMBER: _ClassVar[int]
    OF_PEER_FIELD_NUMBER: _ClassVar[int]
    confirmed: GeoMarker
    offered: GeoMarker
    of_peer: GeoMarker
    def __init__(self, confirmed: _Optional[_Union[GeoMarker, _Mapping]] = ..., offered: _Optional[_Union[GeoMarker, _Mapping]] = ..., of_peer: _Optional[_Union[GeoMarker, _Mapping]] = ...) -> None: ...

class GeoNamespaceRecord(_message.Message):
    __slots__ = ("namespace", "peer", "mode", "term", "is_primary", "phase", "is_paused", "bytes_per_s", "generation", "is_failover", "merges", "is_restored", "subjects_term", "conflict", "deadline_us", "switch_problem")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_PRIMARY_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    IS_FAILOVER_FIELD_NUMBER: _ClassVar[int]
    MERGES_FIELD_NUMBER: _ClassVar[int]
    IS_RESTORED_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_TERM_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_US_FIELD_NUMBER: _ClassVar[int]
    SWITCH_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    peer: str
    mode: GeoMode
    term: int
    is_primary: bool
    phase: GeoPhase
    is_paused: bool
    bytes_per_s: int
    generation: int
    is_failover: bool
    merges: bool
    is_restored: bool
    subjects_term: int
    conflict: str
    deadline_us: int
    switch_problem: str
    def __init__(self, namespace: _Optional[str] = ..., peer: _Optional[str] = ..., mode: _Optional[_Union[GeoMode, str]] = ..., term: _Optional[int] = ..., is_primary: bool = ..., phase: _Optional[_Union[GeoPhase, str]] = ..., is_paused: bool = ..., bytes_per_s: _Optional[int] = ..., generation: _Optional[int] = ..., is_failover: bool = ..., merges: bool = ..., is_restored: bool = ..., subjects_term: _Optional[int] = ..., conflict: _Optional[str] = ..., deadline_us: _Optional[int] = ..., switch_problem: _Optional[str] = ...) -> None: ...

class GeoSender(_message.Message):
    __slots__ = ("instance", "target_instance", "term")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    instance: str
    target_instance: str
    term: int
    def __init__(self, instance: _Optional[str] = ..., target_instance: _Optional[str] = ..., term: _Optional[int] = ...) -> None: ...

class ResolveCopyRequest(_message.Message):
    __slots__ = ("topic", "sender", "origin", "target_origin")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TARGET_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    sender: GeoSender
    origin: bytes
    target_origin: bytes
    def __init__(self, topic: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., origin: _Optional[bytes] = ..., target_origin: _Optional[bytes] = ...) -> None: ...

class ResolveCopyResponse(_message.Message):
    __slots__ = ("shards", "partitions")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[CopyShard]
    partitions: int
    def __init__(self, shards: _Optional[_Iterable[_Union[CopyShard, _Mapping]]] = ..., partitions: _Optional[int] = ...) -> None: ...

class CopyShard(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ...) -> None: ...

class ReplicateRequest(_message.Message):
    __slots__ = ("topic", "sender", "origin", "target_origin", "shard_id", "batches")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TARGET_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    sender: GeoSender
    origin: bytes
    target_origin: bytes
    shard_id: int
    batches: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, topic: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., origin: _Optional[bytes] = ..., target_origin: _Optional[bytes] = ..., shard_id: _Optional[int] = ..., batches: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ReplicateResponse(_message.Message):
    __slots__ = ("is_complete", "frontiers", "term")
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    FRONTIERS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    is_complete: bool
    frontiers: _containers.RepeatedCompositeFieldContainer[_cursor_pb2.FrontierStep]
    term: int
    def __init__(self, is_complete: bool = ..., frontiers: _Optional[_Iterable[_Union[_cursor_pb2.FrontierStep, _Mapping]]] = ..., term: _Optional[int] = ...) -> None: ...

class GreetPeerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GreetPeerResponse(_message.Message):
    __slots__ = ("instance", "obstacle", "max_message_bytes")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    instance: str
    obstacle: str
    max_message_bytes: int
    def __init__(self, instance: _Optional[str] = ..., obstacle: _Optional[str] = ..., max_message_bytes: _Optional[int] = ...) -> None: ...

class SyncSubscriptionsRequest(_message.Message):
    __slots__ = ("topic", "sender", "origin", "target_origin", "listed_after", "listed_before", "subscriptions", "removed")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TARGET_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LISTED_AFTER_FIELD_NUMBER: _ClassVar[int]
    LISTED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    sender: GeoSender
    origin: bytes
    target_origin: bytes
    listed_after: int
    listed_before: int
    subscriptions: _containers.RepeatedCompositeFieldContainer[ReplicatedSubscription]
    removed: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., origin: _Optional[bytes] = ..., target_origin: _Optional[bytes] = ..., listed_after: _Optional[int] = ..., listed_before: _Optional[int] = ..., subscriptions: _Optional[_Iterable[_Union[ReplicatedSubscription, _Mapping]]] = ..., removed: _Optional[_Iterable[int]] = ...) -> None: ...

class ReplicatedSubscription(_message.Message):
    __slots__ = ("name", "replication_id", "type", "is_new", "is_protected")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    IS_PROTECTED_FIELD_NUMBER: _ClassVar[int]
    name: str
    replication_id: int
    type: _metadata_pb2.SubscriptionType
    is_new: bool
    is_protected: bool
    def __init__(self, name: _Optional[str] = ..., replication_id: _Optional[int] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., is_new: bool = ..., is_protected: bool = ...) -> None: ...

class SyncSubscriptionsResponse(_message.Message):
    __slots__ = ("is_complete", "subscriptions", "conflicts")
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    is_complete: bool
    subscriptions: _containers.RepeatedCompositeFieldContainer[ReplicatedSubscription]
    conflicts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, is_complete: bool = ..., subscriptions: _Optional[_Iterable[_Union[ReplicatedSubscription, _Mapping]]] = ..., conflicts: _Optional[_Iterable[str]] = ...) -> None: ...

class AcknowledgedPositions(_message.Message):
    __slots__ = ("origin", "first_slot", "last_slot", "below", "edges")
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    BELOW_FIELD_NUMBER: _ClassVar[int]
    EDGES_FIELD_NUMBER: _ClassVar[int]
    origin: bytes
    first_slot: int
    last_slot: int
    below: int
    edges: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, origin: _Optional[bytes] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., below: _Optional[int] = ..., edges: _Optional[_Iterable[int]] = ...) -> None: ...

class AckReport(_message.Message):
    __slots__ = ("subscription", "replication_id", "added_partition", "acknowledged")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    ADDED_PARTITION_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    replication_id: int
    added_partition: int
    acknowledged: _containers.RepeatedCompositeFieldContainer[AcknowledgedPositions]
    def __init__(self, subscription: _Optional[str] = ..., replication_id: _Optional[int] = ..., added_partition: _Optional[int] = ..., acknowledged: _Optional[_Iterable[_Union[AcknowledgedPositions, _Mapping]]] = ...) -> None: ...

class ReportAcksRequest(_message.Message):
    __slots__ = ("topic", "sender", "origin", "target_origin", "report")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TARGET_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    sender: GeoSender
    origin: bytes
    target_origin: bytes
    report: AckReport
    def __init__(self, topic: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., origin: _Optional[bytes] = ..., target_origin: _Optional[bytes] = ..., report: _Optional[_Union[AckReport, _Mapping]] = ...) -> None: ...

class ReportAcksResponse(_message.Message):
    __slots__ = ("is_confirmed",)
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    is_confirmed: bool
    def __init__(self, is_confirmed: bool = ...) -> None: ...
