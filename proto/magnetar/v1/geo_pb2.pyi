from magnetar.v1 import cursor_pb2 as _cursor_pb2
from magnetar.v1 import geo_inspection_pb2 as _geo_inspection_pb2
from magnetar.v1 import geo_status_pb2 as _geo_status_pb2
from magnetar.v1 import metadata_pb2 as _metadata_pb2
from magnetar.v1 import schemas_pb2 as _schemas_pb2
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
    __slots__ = ("name", "instance", "context", "without_schemas", "is_restored", "address")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    IS_RESTORED_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    name: str
    instance: str
    context: str
    without_schemas: bool
    is_restored: bool
    address: str
    def __init__(self, name: _Optional[str] = ..., instance: _Optional[str] = ..., context: _Optional[str] = ..., without_schemas: bool = ..., is_restored: bool = ..., address: _Optional[str] = ...) -> None: ...

class GeoMarker(_message.Message):
    __slots__ = ("number", "value")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    number: int
    value: bytes
    def __init__(self, number: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...

class GeoMarkersRecord(_message.Message):
    __slots__ = ("confirmed", "offered", "of_peer", "peer_residue")
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    OFFERED_FIELD_NUMBER: _ClassVar[int]
    OF_PEER_FIELD_NUMBER: _ClassVar[int]
    PEER_RESIDUE_FIELD_NUMBER: _ClassVar[int]
    confirmed: GeoMarker
    offered: GeoMarker
    of_peer: GeoMarker
    peer_residue: int
    def __init__(self, confirmed: _Optional[_Union[GeoMarker, _Mapping]] = ..., offered: _Optional[_Union[GeoMarker, _Mapping]] = ..., of_peer: _Optional[_Union[GeoMarker, _Mapping]] = ..., peer_residue: _Optional[int] = ...) -> None: ...

class GeoStamp(_message.Message):
    __slots__ = ("count", "run", "run_id", "first_count")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_COUNT_FIELD_NUMBER: _ClassVar[int]
    count: int
    run: int
    run_id: bytes
    first_count: int
    def __init__(self, count: _Optional[int] = ..., run: _Optional[int] = ..., run_id: _Optional[bytes] = ..., first_count: _Optional[int] = ...) -> None: ...

class GeoNamespaceRecord(_message.Message):
    __slots__ = ("namespace", "peer", "mode", "term", "is_primary", "phase", "is_paused", "bytes_per_s", "generation", "is_failover", "merges", "is_restored", "subjects_term", "conflict", "deadline_us", "switch_problem", "compared_keys")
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
    COMPARED_KEYS_FIELD_NUMBER: _ClassVar[int]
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
    compared_keys: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, namespace: _Optional[str] = ..., peer: _Optional[str] = ..., mode: _Optional[_Union[GeoMode, str]] = ..., term: _Optional[int] = ..., is_primary: bool = ..., phase: _Optional[_Union[GeoPhase, str]] = ..., is_paused: bool = ..., bytes_per_s: _Optional[int] = ..., generation: _Optional[int] = ..., is_failover: bool = ..., merges: bool = ..., is_restored: bool = ..., subjects_term: _Optional[int] = ..., conflict: _Optional[str] = ..., deadline_us: _Optional[int] = ..., switch_problem: _Optional[str] = ..., compared_keys: _Optional[_Iterable[int]] = ...) -> None: ...

class GeoSender(_message.Message):
    __slots__ = ("instance", "target_instance", "term", "stamp")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    instance: str
    target_instance: str
    term: int
    stamp: GeoStamp
    def __init__(self, instance: _Optional[str] = ..., target_instance: _Optional[str] = ..., term: _Optional[int] = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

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
    __slots__ = ("topic", "sender", "origin", "target_origin", "shard_id", "batches", "source_shard_id", "periodic_positions")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TARGET_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    SOURCE_SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PERIODIC_POSITIONS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    sender: GeoSender
    origin: bytes
    target_origin: bytes
    shard_id: int
    batches: _containers.RepeatedScalarFieldContainer[bytes]
    source_shard_id: int
    periodic_positions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., origin: _Optional[bytes] = ..., target_origin: _Optional[bytes] = ..., shard_id: _Optional[int] = ..., batches: _Optional[_Iterable[bytes]] = ..., source_shard_id: _Optional[int] = ..., periodic_positions: _Optional[_Iterable[int]] = ...) -> None: ...

class ReplicateResponse(_message.Message):
    __slots__ = ("is_complete", "frontiers", "term", "known_end", "stamp")
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    FRONTIERS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    KNOWN_END_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    is_complete: bool
    frontiers: _containers.RepeatedCompositeFieldContainer[_cursor_pb2.FrontierStep]
    term: int
    known_end: int
    stamp: GeoStamp
    def __init__(self, is_complete: bool = ..., frontiers: _Optional[_Iterable[_Union[_cursor_pb2.FrontierStep, _Mapping]]] = ..., term: _Optional[int] = ..., known_end: _Optional[int] = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class GreetPeerRequest(_message.Message):
    __slots__ = ("instance",)
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    instance: str
    def __init__(self, instance: _Optional[str] = ...) -> None: ...

class GreetPeerResponse(_message.Message):
    __slots__ = ("instance", "obstacle", "max_message_bytes", "knows_caller", "without_schemas", "schema_residue", "next_schema_id", "kafka_namespace", "other_residues", "takes_large_messages")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    KNOWS_CALLER_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_RESIDUE_FIELD_NUMBER: _ClassVar[int]
    NEXT_SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    KAFKA_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    OTHER_RESIDUES_FIELD_NUMBER: _ClassVar[int]
    TAKES_LARGE_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    instance: str
    obstacle: str
    max_message_bytes: int
    knows_caller: bool
    without_schemas: bool
    schema_residue: int
    next_schema_id: int
    kafka_namespace: str
    other_residues: _containers.RepeatedScalarFieldContainer[int]
    takes_large_messages: bool
    def __init__(self, instance: _Optional[str] = ..., obstacle: _Optional[str] = ..., max_message_bytes: _Optional[int] = ..., knows_caller: bool = ..., without_schemas: bool = ..., schema_residue: _Optional[int] = ..., next_schema_id: _Optional[int] = ..., kafka_namespace: _Optional[str] = ..., other_residues: _Optional[_Iterable[int]] = ..., takes_large_messages: bool = ...) -> None: ...

class ExchangeMarkerRequest(_message.Message):
    __slots__ = ("sender", "confirmed", "offered", "schema_residue", "stamp")
    SENDER_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    OFFERED_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_RESIDUE_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    sender: GeoSender
    confirmed: GeoMarker
    offered: GeoMarker
    schema_residue: int
    stamp: GeoStamp
    def __init__(self, sender: _Optional[_Union[GeoSender, _Mapping]] = ..., confirmed: _Optional[_Union[GeoMarker, _Mapping]] = ..., offered: _Optional[_Union[GeoMarker, _Mapping]] = ..., schema_residue: _Optional[int] = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class ExchangeMarkerResponse(_message.Message):
    __slots__ = ("is_accepted", "stamp_count")
    IS_ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    STAMP_COUNT_FIELD_NUMBER: _ClassVar[int]
    is_accepted: bool
    stamp_count: int
    def __init__(self, is_accepted: bool = ..., stamp_count: _Optional[int] = ...) -> None: ...

class GeoState(_message.Message):
    __slots__ = ("term", "generation", "is_enabled", "mode")
    TERM_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    IS_ENABLED_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    term: int
    generation: int
    is_enabled: bool
    mode: GeoMode
    def __init__(self, term: _Optional[int] = ..., generation: _Optional[int] = ..., is_enabled: bool = ..., mode: _Optional[_Union[GeoMode, str]] = ...) -> None: ...

class ExchangeStateRequest(_message.Message):
    __slots__ = ("namespace", "sender", "state")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    state: GeoState
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., state: _Optional[_Union[GeoState, _Mapping]] = ...) -> None: ...

class ExchangeStateResponse(_message.Message):
    __slots__ = ("state", "policy", "stamp")
    STATE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    state: GeoState
    policy: bytes
    stamp: GeoStamp
    def __init__(self, state: _Optional[_Union[GeoState, _Mapping]] = ..., policy: _Optional[bytes] = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class CompareSchemasRequest(_message.Message):
    __slots__ = ("digests",)
    class DigestsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    digests: _containers.ScalarMap[int, bytes]
    def __init__(self, digests: _Optional[_Mapping[int, bytes]] = ...) -> None: ...

class CompareSchemasResponse(_message.Message):
    __slots__ = ("missing", "conflicting")
    MISSING_FIELD_NUMBER: _ClassVar[int]
    CONFLICTING_FIELD_NUMBER: _ClassVar[int]
    missing: _containers.RepeatedScalarFieldContainer[int]
    conflicting: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, missing: _Optional[_Iterable[int]] = ..., conflicting: _Optional[_Iterable[int]] = ...) -> None: ...

class SchemaCopy(_message.Message):
    __slots__ = ("schema_id", "schema")
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    schema_id: int
    schema: _schemas_pb2.Schema
    def __init__(self, schema_id: _Optional[int] = ..., schema: _Optional[_Union[_schemas_pb2.Schema, _Mapping]] = ...) -> None: ...

class CopySchemasRequest(_message.Message):
    __slots__ = ("namespace", "sender", "schemas")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    schemas: _containers.RepeatedCompositeFieldContainer[SchemaCopy]
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., schemas: _Optional[_Iterable[_Union[SchemaCopy, _Mapping]]] = ...) -> None: ...

class CopySchemasResponse(_message.Message):
    __slots__ = ("stamp",)
    STAMP_FIELD_NUMBER: _ClassVar[int]
    stamp: GeoStamp
    def __init__(self, stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class SubjectCopy(_message.Message):
    __slots__ = ("subject", "versions", "settings")
    class VersionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: bytes
        def __init__(self, key: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    subject: str
    versions: _containers.ScalarMap[int, bytes]
    settings: bytes
    def __init__(self, subject: _Optional[str] = ..., versions: _Optional[_Mapping[int, bytes]] = ..., settings: _Optional[bytes] = ...) -> None: ...

class ListSubjectCopiesRequest(_message.Message):
    __slots__ = ("namespace", "sender", "after")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    after: str
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., after: _Optional[str] = ...) -> None: ...

class ListSubjectCopiesResponse(_message.Message):
    __slots__ = ("state", "follows", "subjects", "more", "stamp")
    STATE_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    state: GeoState
    follows: bool
    subjects: _containers.RepeatedCompositeFieldContainer[SubjectCopy]
    more: bool
    stamp: GeoStamp
    def __init__(self, state: _Optional[_Union[GeoState, _Mapping]] = ..., follows: bool = ..., subjects: _Optional[_Iterable[_Union[SubjectCopy, _Mapping]]] = ..., more: bool = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class TopicDefinition(_message.Message):
    __slots__ = ("record", "origin", "is_included", "applied_policy", "has_messages")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    IS_INCLUDED_FIELD_NUMBER: _ClassVar[int]
    APPLIED_POLICY_FIELD_NUMBER: _ClassVar[int]
    HAS_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    record: bytes
    origin: bytes
    is_included: bool
    applied_policy: bytes
    has_messages: bool
    def __init__(self, record: _Optional[bytes] = ..., origin: _Optional[bytes] = ..., is_included: bool = ..., applied_policy: _Optional[bytes] = ..., has_messages: bool = ...) -> None: ...

class ListDefinitionsRequest(_message.Message):
    __slots__ = ("namespace", "sender", "topics", "after", "with_contents")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    WITH_CONTENTS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    topics: _containers.RepeatedScalarFieldContainer[str]
    after: str
    with_contents: bool
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., topics: _Optional[_Iterable[str]] = ..., after: _Optional[str] = ..., with_contents: bool = ...) -> None: ...

class ListDefinitionsResponse(_message.Message):
    __slots__ = ("state", "topics", "next_after", "stamp")
    STATE_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    NEXT_AFTER_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    state: GeoState
    topics: _containers.RepeatedCompositeFieldContainer[TopicDefinition]
    next_after: str
    stamp: GeoStamp
    def __init__(self, state: _Optional[_Union[GeoState, _Mapping]] = ..., topics: _Optional[_Iterable[_Union[TopicDefinition, _Mapping]]] = ..., next_after: _Optional[str] = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class RefreshDefinitionsRequest(_message.Message):
    __slots__ = ("namespace", "sender", "topics", "subjects")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    topics: _containers.RepeatedScalarFieldContainer[str]
    subjects: bool
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., topics: _Optional[_Iterable[str]] = ..., subjects: bool = ...) -> None: ...

class RefreshDefinitionsResponse(_message.Message):
    __slots__ = ("is_complete",)
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    is_complete: bool
    def __init__(self, is_complete: bool = ...) -> None: ...

class DescribeStandbyRequest(_message.Message):
    __slots__ = ("namespace", "sender", "needs_all_sent")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    NEEDS_ALL_SENT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    needs_all_sent: bool
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., needs_all_sent: bool = ...) -> None: ...

class DescribeStandbyResponse(_message.Message):
    __slots__ = ("problem", "enforces_access", "permissions", "is_inspectable")
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    ENFORCES_ACCESS_FIELD_NUMBER: _ClassVar[int]
    PERMISSIONS_FIELD_NUMBER: _ClassVar[int]
    IS_INSPECTABLE_FIELD_NUMBER: _ClassVar[int]
    problem: str
    enforces_access: bool
    permissions: _containers.RepeatedScalarFieldContainer[str]
    is_inspectable: bool
    def __init__(self, problem: _Optional[str] = ..., enforces_access: bool = ..., permissions: _Optional[_Iterable[str]] = ..., is_inspectable: bool = ...) -> None: ...

class SyncSubscriptionsRequest(_message.Message):
    __slots__ = ("topic", "sender", "origin", "target_origin", "listed_after", "listed_before", "subscriptions", "removed", "filtered")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TARGET_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LISTED_AFTER_FIELD_NUMBER: _ClassVar[int]
    LISTED_BEFORE_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    FILTERED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    sender: GeoSender
    origin: bytes
    target_origin: bytes
    listed_after: int
    listed_before: int
    subscriptions: _containers.RepeatedCompositeFieldContainer[ReplicatedSubscription]
    removed: _containers.RepeatedScalarFieldContainer[str]
    filtered: _containers.RepeatedCompositeFieldContainer[ReplicatedSubscription]
    def __init__(self, topic: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., origin: _Optional[bytes] = ..., target_origin: _Optional[bytes] = ..., listed_after: _Optional[int] = ..., listed_before: _Optional[int] = ..., subscriptions: _Optional[_Iterable[_Union[ReplicatedSubscription, _Mapping]]] = ..., removed: _Optional[_Iterable[str]] = ..., filtered: _Optional[_Iterable[_Union[ReplicatedSubscription, _Mapping]]] = ...) -> None: ...

class ReplicatedSubscription(_message.Message):
    __slots__ = ("name", "replication_id", "type", "is_new", "is_protected", "key_ordered", "where", "former_filters", "controls")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    IS_PROTECTED_FIELD_NUMBER: _ClassVar[int]
    KEY_ORDERED_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    FORMER_FILTERS_FIELD_NUMBER: _ClassVar[int]
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    name: str
    replication_id: int
    type: _metadata_pb2.SubscriptionType
    is_new: bool
    is_protected: bool
    key_ordered: bool
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    former_filters: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FormerFilter]
    controls: _metadata_pb2.DeliveryControls
    def __init__(self, name: _Optional[str] = ..., replication_id: _Optional[int] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., is_new: bool = ..., is_protected: bool = ..., key_ordered: bool = ..., where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ..., former_filters: _Optional[_Iterable[_Union[_metadata_pb2.FormerFilter, _Mapping]]] = ..., controls: _Optional[_Union[_metadata_pb2.DeliveryControls, _Mapping]] = ...) -> None: ...

class SyncSubscriptionsResponse(_message.Message):
    __slots__ = ("is_complete", "subscriptions", "conflicts", "stamp", "filtered")
    IS_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    FILTERED_FIELD_NUMBER: _ClassVar[int]
    is_complete: bool
    subscriptions: _containers.RepeatedCompositeFieldContainer[ReplicatedSubscription]
    conflicts: _containers.RepeatedScalarFieldContainer[str]
    stamp: GeoStamp
    filtered: _containers.RepeatedCompositeFieldContainer[ReplicatedSubscription]
    def __init__(self, is_complete: bool = ..., subscriptions: _Optional[_Iterable[_Union[ReplicatedSubscription, _Mapping]]] = ..., conflicts: _Optional[_Iterable[str]] = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ..., filtered: _Optional[_Iterable[_Union[ReplicatedSubscription, _Mapping]]] = ...) -> None: ...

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
    __slots__ = ("is_confirmed", "stamp")
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    is_confirmed: bool
    stamp: GeoStamp
    def __init__(self, is_confirmed: bool = ..., stamp: _Optional[_Union[GeoStamp, _Mapping]] = ...) -> None: ...

class DescribeLinkRequest(_message.Message):
    __slots__ = ("namespace", "sender", "count")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    count: int
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., count: _Optional[int] = ...) -> None: ...

class DescribeLinkResponse(_message.Message):
    __slots__ = ("outgoing",)
    OUTGOING_FIELD_NUMBER: _ClassVar[int]
    outgoing: _geo_status_pb2.GeoDirection
    def __init__(self, outgoing: _Optional[_Union[_geo_status_pb2.GeoDirection, _Mapping]] = ...) -> None: ...

class InspectCopyRequest(_message.Message):
    __slots__ = ("namespace", "sender", "query")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    sender: GeoSender
    query: _geo_inspection_pb2.CopyQuery
    def __init__(self, namespace: _Optional[str] = ..., sender: _Optional[_Union[GeoSender, _Mapping]] = ..., query: _Optional[_Union[_geo_inspection_pb2.CopyQuery, _Mapping]] = ...) -> None: ...

class InspectCopyResponse(_message.Message):
    __slots__ = ("facts",)
    FACTS_FIELD_NUMBER: _ClassVar[int]
    facts: _geo_inspection_pb2.CopyFacts
    def __init__(self, facts: _Optional[_Union[_geo_inspection_pb2.CopyFacts, _Mapping]] = ...) -> None: ...
