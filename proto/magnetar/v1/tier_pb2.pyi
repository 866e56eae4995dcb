from magnetar.v1 import metadata_pb2 as _metadata_pb2
from magnetar.v1 import schemas_pb2 as _schemas_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TierState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TIER_STATE_UNSPECIFIED: _ClassVar[TierState]
    TIER_STATE_ACTIVE: _ClassVar[TierState]
    TIER_STATE_PAUSED: _ClassVar[TierState]
    TIER_STATE_CONFLICT: _ClassVar[TierState]
    TIER_STATE_RESTORED: _ClassVar[TierState]
TIER_STATE_UNSPECIFIED: TierState
TIER_STATE_ACTIVE: TierState
TIER_STATE_PAUSED: TierState
TIER_STATE_CONFLICT: TierState
TIER_STATE_RESTORED: TierState

class ArchiveHeader(_message.Message):
    __slots__ = ("topic", "shard_id", "first_slot", "last_slot", "number", "ledger_id", "ends_segment", "first_entry", "end_entry", "first_offset", "end_offset", "first_time_us", "last_time_us", "bytes_before", "payload_bytes", "body_bytes", "log_start", "index", "timestamps", "block_max_ms")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    ENDS_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    FIRST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    END_ENTRY_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    FIRST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    BYTES_BEFORE_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    BODY_BYTES_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMPS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_MAX_MS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    first_slot: int
    last_slot: int
    number: int
    ledger_id: int
    ends_segment: bool
    first_entry: int
    end_entry: int
    first_offset: int
    end_offset: int
    first_time_us: int
    last_time_us: int
    bytes_before: int
    payload_bytes: int
    body_bytes: int
    log_start: int
    index: _containers.RepeatedCompositeFieldContainer[ArchiveIndexRow]
    timestamps: _metadata_pb2.TimestampBounds
    block_max_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., number: _Optional[int] = ..., ledger_id: _Optional[int] = ..., ends_segment: bool = ..., first_entry: _Optional[int] = ..., end_entry: _Optional[int] = ..., first_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., first_time_us: _Optional[int] = ..., last_time_us: _Optional[int] = ..., bytes_before: _Optional[int] = ..., payload_bytes: _Optional[int] = ..., body_bytes: _Optional[int] = ..., log_start: _Optional[int] = ..., index: _Optional[_Iterable[_Union[ArchiveIndexRow, _Mapping]]] = ..., timestamps: _Optional[_Union[_metadata_pb2.TimestampBounds, _Mapping]] = ..., block_max_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class ArchiveIndexRow(_message.Message):
    __slots__ = ("position", "entry_id", "offset", "time_us")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    ENTRY_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    position: int
    entry_id: int
    offset: int
    time_us: int
    def __init__(self, position: _Optional[int] = ..., entry_id: _Optional[int] = ..., offset: _Optional[int] = ..., time_us: _Optional[int] = ...) -> None: ...

class ArchiveDescription(_message.Message):
    __slots__ = ("topic", "policy", "schemas", "versions")
    class SchemasEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: _schemas_pb2.Schema
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[_schemas_pb2.Schema, _Mapping]] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    topic: _metadata_pb2.TopicRecord
    policy: _metadata_pb2.Policy
    schemas: _containers.MessageMap[int, _schemas_pb2.Schema]
    versions: _containers.RepeatedCompositeFieldContainer[ArchivedSubjectVersion]
    def __init__(self, topic: _Optional[_Union[_metadata_pb2.TopicRecord, _Mapping]] = ..., policy: _Optional[_Union[_metadata_pb2.Policy, _Mapping]] = ..., schemas: _Optional[_Mapping[int, _schemas_pb2.Schema]] = ..., versions: _Optional[_Iterable[_Union[ArchivedSubjectVersion, _Mapping]]] = ...) -> None: ...

class ArchivedSubjectVersion(_message.Message):
    __slots__ = ("subject", "version", "schema_id", "deleted")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_ID_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    subject: str
    version: int
    schema_id: int
    deleted: bool
    def __init__(self, subject: _Optional[str] = ..., version: _Optional[int] = ..., schema_id: _Optional[int] = ..., deleted: bool = ...) -> None: ...

class TierLocation(_message.Message):
    __slots__ = ("url", "region", "endpoint", "allow_http")
    URL_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    ALLOW_HTTP_FIELD_NUMBER: _ClassVar[int]
    url: str
    region: str
    endpoint: str
    allow_http: bool
    def __init__(self, url: _Optional[str] = ..., region: _Optional[str] = ..., endpoint: _Optional[str] = ..., allow_http: bool = ...) -> None: ...

class TierRecord(_message.Message):
    __slots__ = ("location", "store_id", "state", "is_default", "claim", "token", "held_claim", "held_us", "sweep_due_us")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    IS_DEFAULT_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    HELD_CLAIM_FIELD_NUMBER: _ClassVar[int]
    HELD_US_FIELD_NUMBER: _ClassVar[int]
    SWEEP_DUE_US_FIELD_NUMBER: _ClassVar[int]
    location: TierLocation
    store_id: str
    state: TierState
    is_default: bool
    claim: int
    token: str
    held_claim: int
    held_us: int
    sweep_due_us: int
    def __init__(self, location: _Optional[_Union[TierLocation, _Mapping]] = ..., store_id: _Optional[str] = ..., state: _Optional[_Union[TierState, str]] = ..., is_default: bool = ..., claim: _Optional[int] = ..., token: _Optional[str] = ..., held_claim: _Optional[int] = ..., held_us: _Optional[int] = ..., sweep_due_us: _Optional[int] = ...) -> None: ...

class ConfigureTierRequest(_message.Message):
    __slots__ = ("location", "pause", "resume", "take_over", "dry_run")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    TAKE_OVER_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    location: TierLocation
    pause: bool
    resume: bool
    take_over: bool
    dry_run: bool
    def __init__(self, location: _Optional[_Union[TierLocation, _Mapping]] = ..., pause: bool = ..., resume: bool = ..., take_over: bool = ..., dry_run: bool = ...) -> None: ...

class ConfigureTierResponse(_message.Message):
    __slots__ = ("location", "store_id", "state", "archived_bytes", "objects", "waiting_bytes", "upload_lag_s", "problems")
    LOCATION_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    WAITING_BYTES_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_LAG_S_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    location: TierLocation
    store_id: str
    state: TierState
    archived_bytes: int
    objects: int
    waiting_bytes: int
    upload_lag_s: float
    problems: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, location: _Optional[_Union[TierLocation, _Mapping]] = ..., store_id: _Optional[str] = ..., state: _Optional[_Union[TierState, str]] = ..., archived_bytes: _Optional[int] = ..., objects: _Optional[int] = ..., waiting_bytes: _Optional[int] = ..., upload_lag_s: _Optional[float] = ..., problems: _Optional[_Iterable[str]] = ...) -> None: ...

class OffloadTopicRequest(_message.Message):
    __slots__ = ("topic", "end_offsets", "dry_run")
    class EndOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    END_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    end_offsets: _containers.ScalarMap[int, int]
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., end_offsets: _Optional[_Mapping[int, int]] = ..., dry_run: bool = ...) -> None: ...

class OffloadTopicResponse(_message.Message):
    __slots__ = ("topic", "end_offsets", "waiting_bytes", "problem")
    class EndOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    END_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    WAITING_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    topic: str
    end_offsets: _containers.ScalarMap[int, int]
    waiting_bytes: int
    problem: str
    def __init__(self, topic: _Optional[str] = ..., end_offsets: _Optional[_Mapping[int, int]] = ..., waiting_bytes: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class OffloadShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "end_offset", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    end_offset: int
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., end_offset: _Optional[int] = ..., dry_run: bool = ...) -> None: ...

class OffloadShardResponse(_message.Message):
    __slots__ = ("end_offset", "waiting_bytes", "problem")
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    WAITING_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    end_offset: int
    waiting_bytes: int
    problem: str
    def __init__(self, end_offset: _Optional[int] = ..., waiting_bytes: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class ReportTierRequest(_message.Message):
    __slots__ = ("probe", "probe_name")
    PROBE_FIELD_NUMBER: _ClassVar[int]
    PROBE_NAME_FIELD_NUMBER: _ClassVar[int]
    probe: TierLocation
    probe_name: str
    def __init__(self, probe: _Optional[_Union[TierLocation, _Mapping]] = ..., probe_name: _Optional[str] = ...) -> None: ...

class ReportTierResponse(_message.Message):
    __slots__ = ("store_error", "damage")
    STORE_ERROR_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    store_error: str
    damage: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, store_error: _Optional[str] = ..., damage: _Optional[_Iterable[str]] = ...) -> None: ...
