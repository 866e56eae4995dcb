from magnetar.v1 import geo_pb2 as _geo_pb2
from magnetar.v1 import geo_groups_pb2 as _geo_groups_pb2
from magnetar.v1 import geo_inspection_pb2 as _geo_inspection_pb2
from magnetar.v1 import geo_status_pb2 as _geo_status_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DrainStep(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DRAIN_STEP_UNSPECIFIED: _ClassVar[DrainStep]
    DRAIN_STEP_CHECK_LAG: _ClassVar[DrainStep]
    DRAIN_STEP_CHECK_SENT: _ClassVar[DrainStep]
    DRAIN_STEP_STOP: _ClassVar[DrainStep]
    DRAIN_STEP_CATCH_UP: _ClassVar[DrainStep]
    DRAIN_STEP_REPORT: _ClassVar[DrainStep]
DRAIN_STEP_UNSPECIFIED: DrainStep
DRAIN_STEP_CHECK_LAG: DrainStep
DRAIN_STEP_CHECK_SENT: DrainStep
DRAIN_STEP_STOP: DrainStep
DRAIN_STEP_CATCH_UP: DrainStep
DRAIN_STEP_REPORT: DrainStep

class AddPeerRequest(_message.Message):
    __slots__ = ("name", "context", "without_schemas", "dry_run")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    name: str
    context: str
    without_schemas: bool
    dry_run: bool
    def __init__(self, name: _Optional[str] = ..., context: _Optional[str] = ..., without_schemas: bool = ..., dry_run: bool = ...) -> None: ...

class AddPeerResponse(_message.Message):
    __slots__ = ("peer",)
    PEER_FIELD_NUMBER: _ClassVar[int]
    peer: _geo_pb2.GeoPeerRecord
    def __init__(self, peer: _Optional[_Union[_geo_pb2.GeoPeerRecord, _Mapping]] = ...) -> None: ...

class RemovePeerRequest(_message.Message):
    __slots__ = ("name", "dry_run")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    name: str
    dry_run: bool
    def __init__(self, name: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class RemovePeerResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListPeersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListPeersResponse(_message.Message):
    __slots__ = ("peers",)
    PEERS_FIELD_NUMBER: _ClassVar[int]
    peers: _containers.RepeatedCompositeFieldContainer[_geo_pb2.GeoPeerRecord]
    def __init__(self, peers: _Optional[_Iterable[_Union[_geo_pb2.GeoPeerRecord, _Mapping]]] = ...) -> None: ...

class EnableGeoRequest(_message.Message):
    __slots__ = ("namespace", "peer", "mode", "merge", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    peer: str
    mode: _geo_pb2.GeoMode
    merge: bool
    dry_run: bool
    def __init__(self, namespace: _Optional[str] = ..., peer: _Optional[str] = ..., mode: _Optional[_Union[_geo_pb2.GeoMode, str]] = ..., merge: bool = ..., dry_run: bool = ...) -> None: ...

class EnableGeoResponse(_message.Message):
    __slots__ = ("record", "topics", "warnings")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    record: _geo_pb2.GeoNamespaceRecord
    topics: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, record: _Optional[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]] = ..., topics: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class DisableGeoRequest(_message.Message):
    __slots__ = ("namespace", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    dry_run: bool
    def __init__(self, namespace: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class DisableGeoResponse(_message.Message):
    __slots__ = ("record", "warnings")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    record: _geo_pb2.GeoNamespaceRecord
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, record: _Optional[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class ConfigureGeoRequest(_message.Message):
    __slots__ = ("namespace", "is_paused", "bytes_per_s", "merge", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    is_paused: bool
    bytes_per_s: int
    merge: bool
    dry_run: bool
    def __init__(self, namespace: _Optional[str] = ..., is_paused: bool = ..., bytes_per_s: _Optional[int] = ..., merge: bool = ..., dry_run: bool = ...) -> None: ...

class ConfigureGeoResponse(_message.Message):
    __slots__ = ("record", "warnings")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    record: _geo_pb2.GeoNamespaceRecord
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, record: _Optional[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class SwitchPrimaryRequest(_message.Message):
    __slots__ = ("namespace", "to", "timeout_ms", "dry_run", "can_wait")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    CAN_WAIT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    to: str
    timeout_ms: int
    dry_run: bool
    can_wait: bool
    def __init__(self, namespace: _Optional[str] = ..., to: _Optional[str] = ..., timeout_ms: _Optional[int] = ..., dry_run: bool = ..., can_wait: bool = ...) -> None: ...

class SwitchPrimaryResponse(_message.Message):
    __slots__ = ("record", "warnings", "topics_to_compare")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_TO_COMPARE_FIELD_NUMBER: _ClassVar[int]
    record: _geo_pb2.GeoNamespaceRecord
    warnings: _containers.RepeatedScalarFieldContainer[str]
    topics_to_compare: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, record: _Optional[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]] = ..., warnings: _Optional[_Iterable[str]] = ..., topics_to_compare: _Optional[_Iterable[str]] = ...) -> None: ...

class DrainShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "step")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    step: DrainStep
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., step: _Optional[_Union[DrainStep, str]] = ...) -> None: ...

class DrainShardResponse(_message.Message):
    __slots__ = ("waits_for",)
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    waits_for: str
    def __init__(self, waits_for: _Optional[str] = ...) -> None: ...

class FailOverRequest(_message.Message):
    __slots__ = ("namespace", "accept_loss", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    accept_loss: bool
    dry_run: bool
    def __init__(self, namespace: _Optional[str] = ..., accept_loss: bool = ..., dry_run: bool = ...) -> None: ...

class FailOverResponse(_message.Message):
    __slots__ = ("record", "unprotected", "warnings")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    UNPROTECTED_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    record: _geo_pb2.GeoNamespaceRecord
    unprotected: _containers.RepeatedScalarFieldContainer[str]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, record: _Optional[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]] = ..., unprotected: _Optional[_Iterable[str]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class ReseedTopicRequest(_message.Message):
    __slots__ = ("topic", "accept_loss", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    accept_loss: bool
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., accept_loss: bool = ..., dry_run: bool = ...) -> None: ...

class ReseedTopicResponse(_message.Message):
    __slots__ = ("discarded_messages", "discarded_bytes", "local_subscriptions", "warnings")
    DISCARDED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LOCAL_SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    discarded_messages: int
    discarded_bytes: int
    local_subscriptions: _containers.RepeatedScalarFieldContainer[str]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, discarded_messages: _Optional[int] = ..., discarded_bytes: _Optional[int] = ..., local_subscriptions: _Optional[_Iterable[str]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class ActOnShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "apply", "flush", "await_link", "examine", "adopt", "check", "find_copy")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    APPLY_FIELD_NUMBER: _ClassVar[int]
    FLUSH_FIELD_NUMBER: _ClassVar[int]
    AWAIT_LINK_FIELD_NUMBER: _ClassVar[int]
    EXAMINE_FIELD_NUMBER: _ClassVar[int]
    ADOPT_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    FIND_COPY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    apply: _geo_pb2.AckReport
    flush: _geo_pb2.AckReport
    await_link: bool
    examine: bool
    adopt: bool
    check: _geo_pb2.AckReport
    find_copy: OriginalId
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., apply: _Optional[_Union[_geo_pb2.AckReport, _Mapping]] = ..., flush: _Optional[_Union[_geo_pb2.AckReport, _Mapping]] = ..., await_link: bool = ..., examine: bool = ..., adopt: bool = ..., check: _Optional[_Union[_geo_pb2.AckReport, _Mapping]] = ..., find_copy: _Optional[_Union[OriginalId, _Mapping]] = ...) -> None: ...

class OriginalId(_message.Message):
    __slots__ = ("shard_id", "offset", "local_shard_id", "peer_origin")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LOCAL_SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    offset: int
    local_shard_id: int
    peer_origin: bytes
    def __init__(self, shard_id: _Optional[int] = ..., offset: _Optional[int] = ..., local_shard_id: _Optional[int] = ..., peer_origin: _Optional[bytes] = ...) -> None: ...

class ActOnShardResponse(_message.Message):
    __slots__ = ("is_sealed", "start_offset", "end_offset", "is_confirmed", "is_finished", "copy_offset", "has_finished_copy", "is_local_waiting", "is_local_copy", "has_unidentified_copy", "has_passed_offset")
    IS_SEALED_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    IS_CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    IS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    COPY_OFFSET_FIELD_NUMBER: _ClassVar[int]
    HAS_FINISHED_COPY_FIELD_NUMBER: _ClassVar[int]
    IS_LOCAL_WAITING_FIELD_NUMBER: _ClassVar[int]
    IS_LOCAL_COPY_FIELD_NUMBER: _ClassVar[int]
    HAS_UNIDENTIFIED_COPY_FIELD_NUMBER: _ClassVar[int]
    HAS_PASSED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    is_sealed: bool
    start_offset: int
    end_offset: int
    is_confirmed: bool
    is_finished: bool
    copy_offset: int
    has_finished_copy: bool
    is_local_waiting: bool
    is_local_copy: bool
    has_unidentified_copy: bool
    has_passed_offset: bool
    def __init__(self, is_sealed: bool = ..., start_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., is_confirmed: bool = ..., is_finished: bool = ..., copy_offset: _Optional[int] = ..., has_finished_copy: bool = ..., is_local_waiting: bool = ..., is_local_copy: bool = ..., has_unidentified_copy: bool = ..., has_passed_offset: bool = ...) -> None: ...

class ListGeoRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListGeoResponse(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[_geo_pb2.GeoNamespaceRecord]
    def __init__(self, records: _Optional[_Iterable[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]]] = ...) -> None: ...

class DescribeGeoRequest(_message.Message):
    __slots__ = ("namespace", "count")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    count: int
    def __init__(self, namespace: _Optional[str] = ..., count: _Optional[int] = ...) -> None: ...

class DescribeGeoResponse(_message.Message):
    __slots__ = ("record", "outgoing", "incoming", "peer_problem")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    OUTGOING_FIELD_NUMBER: _ClassVar[int]
    INCOMING_FIELD_NUMBER: _ClassVar[int]
    PEER_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    record: _geo_pb2.GeoNamespaceRecord
    outgoing: _geo_status_pb2.GeoDirection
    incoming: _geo_status_pb2.GeoDirection
    peer_problem: str
    def __init__(self, record: _Optional[_Union[_geo_pb2.GeoNamespaceRecord, _Mapping]] = ..., outgoing: _Optional[_Union[_geo_status_pb2.GeoDirection, _Mapping]] = ..., incoming: _Optional[_Union[_geo_status_pb2.GeoDirection, _Mapping]] = ..., peer_problem: _Optional[str] = ...) -> None: ...

class InspectGeoRequest(_message.Message):
    __slots__ = ("namespace", "at_peer", "query")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    AT_PEER_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    at_peer: bool
    query: _geo_inspection_pb2.CopyQuery
    def __init__(self, namespace: _Optional[str] = ..., at_peer: bool = ..., query: _Optional[_Union[_geo_inspection_pb2.CopyQuery, _Mapping]] = ...) -> None: ...

class InspectGeoResponse(_message.Message):
    __slots__ = ("facts",)
    FACTS_FIELD_NUMBER: _ClassVar[int]
    facts: _geo_inspection_pb2.CopyFacts
    def __init__(self, facts: _Optional[_Union[_geo_inspection_pb2.CopyFacts, _Mapping]] = ...) -> None: ...

class InspectShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "query", "passed_on")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    query: _geo_inspection_pb2.CopyQuery
    passed_on: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., query: _Optional[_Union[_geo_inspection_pb2.CopyQuery, _Mapping]] = ..., passed_on: bool = ...) -> None: ...

class InspectShardResponse(_message.Message):
    __slots__ = ("facts",)
    FACTS_FIELD_NUMBER: _ClassVar[int]
    facts: _geo_inspection_pb2.CopyFacts
    def __init__(self, facts: _Optional[_Union[_geo_inspection_pb2.CopyFacts, _Mapping]] = ...) -> None: ...
