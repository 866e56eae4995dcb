from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class KeyKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KEY_KIND_UNSPECIFIED: _ClassVar[KeyKind]
    KEY_KIND_UNSENT: _ClassVar[KeyKind]
    KEY_KIND_VALUES: _ClassVar[KeyKind]
KEY_KIND_UNSPECIFIED: KeyKind
KEY_KIND_UNSENT: KeyKind
KEY_KIND_VALUES: KeyKind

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

class TrimAncestorRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "following_bytes")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    FOLLOWING_BYTES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    following_bytes: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., following_bytes: _Optional[int] = ...) -> None: ...

class TrimAncestorResponse(_message.Message):
    __slots__ = ("is_empty",)
    IS_EMPTY_FIELD_NUMBER: _ClassVar[int]
    is_empty: bool
    def __init__(self, is_empty: bool = ...) -> None: ...

class PartitionPlace(_message.Message):
    __slots__ = ("partition", "partitions", "first_slot", "end_slot")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    END_SLOT_FIELD_NUMBER: _ClassVar[int]
    partition: int
    partitions: int
    first_slot: int
    end_slot: int
    def __init__(self, partition: _Optional[int] = ..., partitions: _Optional[int] = ..., first_slot: _Optional[int] = ..., end_slot: _Optional[int] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "salt", "kind", "peer_origin", "place", "unless_following", "until_us", "offset", "end_offset", "followed")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    PEER_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    UNLESS_FOLLOWING_FIELD_NUMBER: _ClassVar[int]
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    salt: bytes
    kind: KeyKind
    peer_origin: bytes
    place: PartitionPlace
    unless_following: int
    until_us: int
    offset: int
    end_offset: int
    followed: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., salt: _Optional[bytes] = ..., kind: _Optional[_Union[KeyKind, str]] = ..., peer_origin: _Optional[bytes] = ..., place: _Optional[_Union[PartitionPlace, _Mapping]] = ..., unless_following: _Optional[int] = ..., until_us: _Optional[int] = ..., offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., followed: _Optional[int] = ...) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("keys", "next_offset", "end_offset", "offsets", "times_us", "followed", "read_bytes")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TIMES_US_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    READ_BYTES_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    next_offset: int
    end_offset: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    times_us: _containers.RepeatedScalarFieldContainer[int]
    followed: int
    read_bytes: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., next_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., times_us: _Optional[_Iterable[int]] = ..., followed: _Optional[int] = ..., read_bytes: _Optional[int] = ...) -> None: ...

class SupersedeValuesRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on", "edges", "end_offset")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    EDGES_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    edges: _containers.RepeatedScalarFieldContainer[int]
    end_offset: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ..., edges: _Optional[_Iterable[int]] = ..., end_offset: _Optional[int] = ...) -> None: ...

class SupersedeValuesResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
