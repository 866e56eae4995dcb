from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GeoBacklog(_message.Message):
    __slots__ = ("messages", "bytes", "lag_s", "acks", "unknown_shards", "definitions")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    LAG_S_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_SHARDS_FIELD_NUMBER: _ClassVar[int]
    DEFINITIONS_FIELD_NUMBER: _ClassVar[int]
    messages: int
    bytes: int
    lag_s: float
    acks: int
    unknown_shards: int
    definitions: int
    def __init__(self, messages: _Optional[int] = ..., bytes: _Optional[int] = ..., lag_s: _Optional[float] = ..., acks: _Optional[int] = ..., unknown_shards: _Optional[int] = ..., definitions: _Optional[int] = ...) -> None: ...

class GeoTopicStatus(_message.Message):
    __slots__ = ("topic", "backlog", "problem", "is_stopped", "unprotected")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPED_FIELD_NUMBER: _ClassVar[int]
    UNPROTECTED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    backlog: GeoBacklog
    problem: str
    is_stopped: bool
    unprotected: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, topic: _Optional[str] = ..., backlog: _Optional[_Union[GeoBacklog, _Mapping]] = ..., problem: _Optional[str] = ..., is_stopped: bool = ..., unprotected: _Optional[_Iterable[str]] = ...) -> None: ...

class GeoDirection(_message.Message):
    __slots__ = ("backlog", "topic_count", "topics", "is_paused", "pairs")
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    TOPIC_COUNT_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    PAIRS_FIELD_NUMBER: _ClassVar[int]
    backlog: GeoBacklog
    topic_count: int
    topics: _containers.RepeatedCompositeFieldContainer[GeoTopicStatus]
    is_paused: bool
    pairs: bytes
    def __init__(self, backlog: _Optional[_Union[GeoBacklog, _Mapping]] = ..., topic_count: _Optional[int] = ..., topics: _Optional[_Iterable[_Union[GeoTopicStatus, _Mapping]]] = ..., is_paused: bool = ..., pairs: _Optional[bytes] = ...) -> None: ...

class ReportGeoRequest(_message.Message):
    __slots__ = ("namespace", "reviews_groups")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    REVIEWS_GROUPS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    reviews_groups: bool
    def __init__(self, namespace: _Optional[str] = ..., reviews_groups: bool = ...) -> None: ...

class ReportGeoResponse(_message.Message):
    __slots__ = ("shards", "commits", "reviewed")
    class ShardsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: GeoShardStatus
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[GeoShardStatus, _Mapping]] = ...) -> None: ...
    class CommitsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    REVIEWED_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.MessageMap[int, GeoShardStatus]
    commits: _containers.ScalarMap[str, int]
    reviewed: ReviewedGroups
    def __init__(self, shards: _Optional[_Mapping[int, GeoShardStatus]] = ..., commits: _Optional[_Mapping[str, int]] = ..., reviewed: _Optional[_Union[ReviewedGroups, _Mapping]] = ...) -> None: ...

class ReviewedGroups(_message.Message):
    __slots__ = ("shard_ids",)
    SHARD_IDS_FIELD_NUMBER: _ClassVar[int]
    shard_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, shard_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class GeoShardStatus(_message.Message):
    __slots__ = ("backlog", "problem", "is_stopped")
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    IS_STOPPED_FIELD_NUMBER: _ClassVar[int]
    backlog: GeoBacklog
    problem: str
    is_stopped: bool
    def __init__(self, backlog: _Optional[_Union[GeoBacklog, _Mapping]] = ..., problem: _Optional[str] = ..., is_stopped: bool = ...) -> None: ...
