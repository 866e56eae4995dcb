from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ResetGroupOffsetsRequest(_message.Message):
    __slots__ = ("topic", "subscription", "position", "shift", "partitions", "plan", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    SHIFT_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    position: _metadata_pb2.StartPosition
    shift: int
    partitions: _containers.RepeatedScalarFieldContainer[int]
    plan: _containers.RepeatedCompositeFieldContainer[OffsetChange]
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., position: _Optional[_Union[_metadata_pb2.StartPosition, _Mapping]] = ..., shift: _Optional[int] = ..., partitions: _Optional[_Iterable[int]] = ..., plan: _Optional[_Iterable[_Union[OffsetChange, _Mapping]]] = ..., dry_run: bool = ...) -> None: ...

class ResetGroupOffsetsResponse(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[OffsetChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[OffsetChange, _Mapping]]] = ...) -> None: ...

class OffsetChange(_message.Message):
    __slots__ = ("partition", "before", "after", "start_offset", "end_offset")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    partition: int
    before: int
    after: int
    start_offset: int
    end_offset: int
    def __init__(self, partition: _Optional[int] = ..., before: _Optional[int] = ..., after: _Optional[int] = ..., start_offset: _Optional[int] = ..., end_offset: _Optional[int] = ...) -> None: ...

class CommitGroupOffsetsRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "group", "consumed_topic", "changes")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONSUMED_TOPIC_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    group: str
    consumed_topic: str
    changes: _containers.RepeatedCompositeFieldContainer[OffsetChange]
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., group: _Optional[str] = ..., consumed_topic: _Optional[str] = ..., changes: _Optional[_Iterable[_Union[OffsetChange, _Mapping]]] = ...) -> None: ...

class CommitGroupOffsetsResponse(_message.Message):
    __slots__ = ("offsets",)
    class OffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.ScalarMap[int, int]
    def __init__(self, offsets: _Optional[_Mapping[int, int]] = ...) -> None: ...

class FindPartitionOffsetsRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "timestamp_ms")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_MS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    timestamp_ms: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., timestamp_ms: _Optional[int] = ...) -> None: ...

class FindPartitionOffsetsResponse(_message.Message):
    __slots__ = ("start_offset", "end_offset", "at_timestamp")
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    AT_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    start_offset: int
    end_offset: int
    at_timestamp: int
    def __init__(self, start_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., at_timestamp: _Optional[int] = ...) -> None: ...

class RestoreGroupOffsetsRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "former", "partitions", "dry_run", "removes_members", "later_shards")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    FORMER_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    REMOVES_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    LATER_SHARDS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    former: _metadata_pb2.TopicRecord
    partitions: _containers.RepeatedCompositeFieldContainer[RestoredPartition]
    dry_run: bool
    removes_members: bool
    later_shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., former: _Optional[_Union[_metadata_pb2.TopicRecord, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[RestoredPartition, _Mapping]]] = ..., dry_run: bool = ..., removes_members: bool = ..., later_shards: _Optional[_Iterable[int]] = ...) -> None: ...

class RestoredPartition(_message.Message):
    __slots__ = ("former_id", "restored_ends", "shard_id", "end_offset", "partition")
    FORMER_ID_FIELD_NUMBER: _ClassVar[int]
    RESTORED_ENDS_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    former_id: int
    restored_ends: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.RestoredEnd]
    shard_id: int
    end_offset: int
    partition: int
    def __init__(self, former_id: _Optional[int] = ..., restored_ends: _Optional[_Iterable[_Union[_metadata_pb2.RestoredEnd, _Mapping]]] = ..., shard_id: _Optional[int] = ..., end_offset: _Optional[int] = ..., partition: _Optional[int] = ...) -> None: ...

class RestoreGroupOffsetsResponse(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[RestoredGroup]
    def __init__(self, groups: _Optional[_Iterable[_Union[RestoredGroup, _Mapping]]] = ...) -> None: ...

class RestoredGroup(_message.Message):
    __slots__ = ("group", "offsets", "is_unsettled", "repeated_messages")
    class OffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    GROUP_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    IS_UNSETTLED_FIELD_NUMBER: _ClassVar[int]
    REPEATED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    group: str
    offsets: _containers.ScalarMap[int, int]
    is_unsettled: bool
    repeated_messages: int
    def __init__(self, group: _Optional[str] = ..., offsets: _Optional[_Mapping[int, int]] = ..., is_unsettled: bool = ..., repeated_messages: _Optional[int] = ...) -> None: ...
