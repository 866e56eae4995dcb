from magnetar.v1 import archive_pb2 as _archive_pb2
from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class UndoSettings(_message.Message):
    __slots__ = ("period_s", "disk_share", "since_us")
    PERIOD_S_FIELD_NUMBER: _ClassVar[int]
    DISK_SHARE_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    period_s: int
    disk_share: float
    since_us: int
    def __init__(self, period_s: _Optional[int] = ..., disk_share: _Optional[float] = ..., since_us: _Optional[int] = ...) -> None: ...

class Erasure(_message.Message):
    __slots__ = ("until_us", "shard_ids", "done_bookies", "blocked_bookies", "was_replicated")
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    SHARD_IDS_FIELD_NUMBER: _ClassVar[int]
    DONE_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    BLOCKED_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    WAS_REPLICATED_FIELD_NUMBER: _ClassVar[int]
    until_us: int
    shard_ids: _containers.RepeatedScalarFieldContainer[int]
    done_bookies: _containers.RepeatedScalarFieldContainer[str]
    blocked_bookies: _containers.RepeatedScalarFieldContainer[str]
    was_replicated: bool
    def __init__(self, until_us: _Optional[int] = ..., shard_ids: _Optional[_Iterable[int]] = ..., done_bookies: _Optional[_Iterable[str]] = ..., blocked_bookies: _Optional[_Iterable[str]] = ..., was_replicated: bool = ...) -> None: ...

class ConfigureUndoRequest(_message.Message):
    __slots__ = ("period_s", "disk_share", "dry_run")
    PERIOD_S_FIELD_NUMBER: _ClassVar[int]
    DISK_SHARE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    period_s: int
    disk_share: float
    dry_run: bool
    def __init__(self, period_s: _Optional[int] = ..., disk_share: _Optional[float] = ..., dry_run: bool = ...) -> None: ...

class ConfigureUndoResponse(_message.Message):
    __slots__ = ("window",)
    WINDOW_FIELD_NUMBER: _ClassVar[int]
    window: UndoWindow
    def __init__(self, window: _Optional[_Union[UndoWindow, _Mapping]] = ...) -> None: ...

class UndoWindow(_message.Message):
    __slots__ = ("settings", "reach_s", "kept_bytes")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    REACH_S_FIELD_NUMBER: _ClassVar[int]
    KEPT_BYTES_FIELD_NUMBER: _ClassVar[int]
    settings: UndoSettings
    reach_s: float
    kept_bytes: int
    def __init__(self, settings: _Optional[_Union[UndoSettings, _Mapping]] = ..., reach_s: _Optional[float] = ..., kept_bytes: _Optional[int] = ...) -> None: ...

class DescribeUndoRequest(_message.Message):
    __slots__ = ("topic", "former_shards", "producers", "changes")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    FORMER_SHARDS_FIELD_NUMBER: _ClassVar[int]
    PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    former_shards: _containers.RepeatedScalarFieldContainer[int]
    producers: bool
    changes: bool
    def __init__(self, topic: _Optional[str] = ..., former_shards: _Optional[_Iterable[int]] = ..., producers: bool = ..., changes: bool = ...) -> None: ...

class DescribeUndoResponse(_message.Message):
    __slots__ = ("at_us", "restores_parts", "kept_bytes_max", "merges", "restored", "deleted", "producers", "producer_names", "undoable")
    AT_US_FIELD_NUMBER: _ClassVar[int]
    RESTORES_PARTS_FIELD_NUMBER: _ClassVar[int]
    KEPT_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    MERGES_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_NAMES_FIELD_NUMBER: _ClassVar[int]
    UNDOABLE_FIELD_NUMBER: _ClassVar[int]
    at_us: int
    restores_parts: bool
    kept_bytes_max: int
    merges: bool
    restored: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FormerShard]
    deleted: _containers.RepeatedCompositeFieldContainer[DeletedTopic]
    producers: int
    producer_names: _containers.RepeatedScalarFieldContainer[str]
    undoable: UndoableChanges
    def __init__(self, at_us: _Optional[int] = ..., restores_parts: bool = ..., kept_bytes_max: _Optional[int] = ..., merges: bool = ..., restored: _Optional[_Iterable[_Union[_metadata_pb2.FormerShard, _Mapping]]] = ..., deleted: _Optional[_Iterable[_Union[DeletedTopic, _Mapping]]] = ..., producers: _Optional[int] = ..., producer_names: _Optional[_Iterable[str]] = ..., undoable: _Optional[_Union[UndoableChanges, _Mapping]] = ...) -> None: ...

class UndoableChanges(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[UndoableChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[UndoableChange, _Mapping]]] = ...) -> None: ...

class UndoableChange(_message.Message):
    __slots__ = ("kind", "topic", "subscription", "time_us", "until_us", "is_within_reach", "at_us", "only", "merges")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    IS_WITHIN_REACH_FIELD_NUMBER: _ClassVar[int]
    AT_US_FIELD_NUMBER: _ClassVar[int]
    ONLY_FIELD_NUMBER: _ClassVar[int]
    MERGES_FIELD_NUMBER: _ClassVar[int]
    kind: str
    topic: str
    subscription: str
    time_us: int
    until_us: int
    is_within_reach: bool
    at_us: int
    only: str
    merges: bool
    def __init__(self, kind: _Optional[str] = ..., topic: _Optional[str] = ..., subscription: _Optional[str] = ..., time_us: _Optional[int] = ..., until_us: _Optional[int] = ..., is_within_reach: bool = ..., at_us: _Optional[int] = ..., only: _Optional[str] = ..., merges: bool = ...) -> None: ...

class DeletedTopic(_message.Message):
    __slots__ = ("at_us", "starts", "ends")
    class StartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class EndsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    AT_US_FIELD_NUMBER: _ClassVar[int]
    STARTS_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    at_us: int
    starts: _containers.ScalarMap[int, int]
    ends: _containers.ScalarMap[int, int]
    def __init__(self, at_us: _Optional[int] = ..., starts: _Optional[_Mapping[int, int]] = ..., ends: _Optional[_Mapping[int, int]] = ...) -> None: ...

class RestoreTopicAtRequest(_message.Message):
    __slots__ = ("job_id", "topic", "source_topic", "at_us", "accept_loss", "dry_run", "subscription", "hide_from_patterns", "only", "former_filter", "last_positions", "merge")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SOURCE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    AT_US_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    HIDE_FROM_PATTERNS_FIELD_NUMBER: _ClassVar[int]
    ONLY_FIELD_NUMBER: _ClassVar[int]
    FORMER_FILTER_FIELD_NUMBER: _ClassVar[int]
    LAST_POSITIONS_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    job_id: bytes
    topic: str
    source_topic: str
    at_us: int
    accept_loss: bool
    dry_run: bool
    subscription: str
    hide_from_patterns: bool
    only: str
    former_filter: bool
    last_positions: bool
    merge: bool
    def __init__(self, job_id: _Optional[bytes] = ..., topic: _Optional[str] = ..., source_topic: _Optional[str] = ..., at_us: _Optional[int] = ..., accept_loss: bool = ..., dry_run: bool = ..., subscription: _Optional[str] = ..., hide_from_patterns: bool = ..., only: _Optional[str] = ..., former_filter: bool = ..., last_positions: bool = ..., merge: bool = ...) -> None: ...

class RestoreTopicAtResponse(_message.Message):
    __slots__ = ("report",)
    REPORT_FIELD_NUMBER: _ClassVar[int]
    report: _archive_pb2.ArchiveReport
    def __init__(self, report: _Optional[_Union[_archive_pb2.ArchiveReport, _Mapping]] = ...) -> None: ...

class CancelRestoreRequest(_message.Message):
    __slots__ = ("topic", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class CancelRestoreResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RestoreCursorRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "snapshot")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    snapshot: bytes
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., snapshot: _Optional[bytes] = ...) -> None: ...

class RestoreCursorResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EraseTopicRequest(_message.Message):
    __slots__ = ("topic", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class EraseTopicResponse(_message.Message):
    __slots__ = ("existed", "copies")
    EXISTED_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    existed: bool
    copies: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, existed: bool = ..., copies: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeErasureRequest(_message.Message):
    __slots__ = ("topic",)
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    topic: str
    def __init__(self, topic: _Optional[str] = ...) -> None: ...

class DescribeErasureResponse(_message.Message):
    __slots__ = ("requested_us", "waiting", "unreachable", "copies")
    REQUESTED_US_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    requested_us: int
    waiting: _containers.RepeatedScalarFieldContainer[str]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    copies: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, requested_us: _Optional[int] = ..., waiting: _Optional[_Iterable[str]] = ..., unreachable: _Optional[_Iterable[str]] = ..., copies: _Optional[_Iterable[str]] = ...) -> None: ...
