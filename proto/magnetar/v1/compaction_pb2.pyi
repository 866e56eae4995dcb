from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class CompactTopicRequest(_message.Message):
    __slots__ = ("topic", "end_offsets", "dry_run", "requested", "force")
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
    REQUESTED_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    end_offsets: _containers.ScalarMap[int, int]
    dry_run: bool
    requested: bool
    force: bool
    def __init__(self, topic: _Optional[str] = ..., end_offsets: _Optional[_Mapping[int, int]] = ..., dry_run: bool = ..., requested: bool = ..., force: bool = ...) -> None: ...

class CompactTopicResponse(_message.Message):
    __slots__ = ("topic", "end_offsets", "dirty_bytes", "problem")
    class EndOffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    END_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    DIRTY_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    topic: str
    end_offsets: _containers.ScalarMap[int, int]
    dirty_bytes: int
    problem: str
    def __init__(self, topic: _Optional[str] = ..., end_offsets: _Optional[_Mapping[int, int]] = ..., dirty_bytes: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class CompactShardRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "end_offset", "dry_run", "keeps_active_segment")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    KEEPS_ACTIVE_SEGMENT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    end_offset: int
    dry_run: bool
    keeps_active_segment: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., end_offset: _Optional[int] = ..., dry_run: bool = ..., keeps_active_segment: bool = ...) -> None: ...

class CompactShardResponse(_message.Message):
    __slots__ = ("end_offset", "dirty_bytes", "problem")
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    DIRTY_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    end_offset: int
    dirty_bytes: int
    problem: str
    def __init__(self, end_offset: _Optional[int] = ..., dirty_bytes: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class DropKeysRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "salt", "count", "first", "keys")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    salt: bytes
    count: int
    first: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., salt: _Optional[bytes] = ..., count: _Optional[int] = ..., first: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class DropKeysResponse(_message.Message):
    __slots__ = ("admitted", "received", "done", "problem", "size_bytes", "waits")
    ADMITTED_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    admitted: bool
    received: int
    done: bool
    problem: str
    size_bytes: int
    waits: bool
    def __init__(self, admitted: bool = ..., received: _Optional[int] = ..., done: bool = ..., problem: _Optional[str] = ..., size_bytes: _Optional[int] = ..., waits: bool = ...) -> None: ...
