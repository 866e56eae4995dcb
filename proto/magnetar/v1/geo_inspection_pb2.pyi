from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CopyQuery(_message.Message):
    __slots__ = ("topic", "shard_id", "first_offset", "end_offset", "topics_after", "describe", "messages", "backlog", "definitions", "offsets")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOPICS_AFTER_FIELD_NUMBER: _ClassVar[int]
    DESCRIBE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    DEFINITIONS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    first_offset: int
    end_offset: int
    topics_after: str
    describe: bool
    messages: bool
    backlog: BacklogQuery
    definitions: bool
    offsets: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., topics_after: _Optional[str] = ..., describe: bool = ..., messages: bool = ..., backlog: _Optional[_Union[BacklogQuery, _Mapping]] = ..., definitions: bool = ..., offsets: bool = ...) -> None: ...

class BacklogQuery(_message.Message):
    __slots__ = ("subscription", "replication_id", "confirmed")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    replication_id: int
    confirmed: bool
    def __init__(self, subscription: _Optional[str] = ..., replication_id: _Optional[int] = ..., confirmed: bool = ...) -> None: ...

class CopyFacts(_message.Message):
    __slots__ = ("topics", "next_after", "topic", "shard", "batches", "backlog_edges", "next_offset", "read_bytes", "definitions")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    NEXT_AFTER_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_EDGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    READ_BYTES_FIELD_NUMBER: _ClassVar[int]
    DEFINITIONS_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedScalarFieldContainer[str]
    next_after: str
    topic: TopicCopy
    shard: ShardCopy
    batches: _containers.RepeatedCompositeFieldContainer[BatchDigests]
    backlog_edges: _containers.RepeatedScalarFieldContainer[int]
    next_offset: int
    read_bytes: int
    definitions: DefinitionDifferences
    def __init__(self, topics: _Optional[_Iterable[str]] = ..., next_after: _Optional[str] = ..., topic: _Optional[_Union[TopicCopy, _Mapping]] = ..., shard: _Optional[_Union[ShardCopy, _Mapping]] = ..., batches: _Optional[_Iterable[_Union[BatchDigests, _Mapping]]] = ..., backlog_edges: _Optional[_Iterable[int]] = ..., next_offset: _Optional[int] = ..., read_bytes: _Optional[int] = ..., definitions: _Optional[_Union[DefinitionDifferences, _Mapping]] = ...) -> None: ...

class TopicCopy(_message.Message):
    __slots__ = ("origin", "peer_origin", "term", "is_primary", "is_failover", "is_paused", "problem", "is_schedule", "compacts", "deletes", "settings", "shards", "subscriptions")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    PEER_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_PRIMARY_FIELD_NUMBER: _ClassVar[int]
    IS_FAILOVER_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    IS_SCHEDULE_FIELD_NUMBER: _ClassVar[int]
    COMPACTS_FIELD_NUMBER: _ClassVar[int]
    DELETES_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    origin: bytes
    peer_origin: bytes
    term: int
    is_primary: bool
    is_failover: bool
    is_paused: bool
    problem: str
    is_schedule: bool
    compacts: bool
    deletes: bool
    settings: _containers.ScalarMap[str, str]
    shards: _containers.RepeatedCompositeFieldContainer[ShardCopy]
    subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionCopy]
    def __init__(self, origin: _Optional[bytes] = ..., peer_origin: _Optional[bytes] = ..., term: _Optional[int] = ..., is_primary: bool = ..., is_failover: bool = ..., is_paused: bool = ..., problem: _Optional[str] = ..., is_schedule: bool = ..., compacts: bool = ..., deletes: bool = ..., settings: _Optional[_Mapping[str, str]] = ..., shards: _Optional[_Iterable[_Union[ShardCopy, _Mapping]]] = ..., subscriptions: _Optional[_Iterable[_Union[SubscriptionCopy, _Mapping]]] = ...) -> None: ...

class ShardCopy(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot", "parents", "partition", "start_offset", "stable_offset", "end_offset", "sent_offset", "rewrites", "problem", "may_delete")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    STABLE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    SENT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    REWRITES_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    MAY_DELETE_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    parents: _containers.RepeatedScalarFieldContainer[int]
    partition: int
    start_offset: int
    stable_offset: int
    end_offset: int
    sent_offset: int
    rewrites: int
    problem: str
    may_delete: bool
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., parents: _Optional[_Iterable[int]] = ..., partition: _Optional[int] = ..., start_offset: _Optional[int] = ..., stable_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., sent_offset: _Optional[int] = ..., rewrites: _Optional[int] = ..., problem: _Optional[str] = ..., may_delete: bool = ...) -> None: ...

class SubscriptionCopy(_message.Message):
    __slots__ = ("name", "replication_id", "problem")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    name: str
    replication_id: int
    problem: str
    def __init__(self, name: _Optional[str] = ..., replication_id: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class BatchDigests(_message.Message):
    __slots__ = ("origin", "first_slot", "last_slot", "offsets", "positions", "slots", "digests", "keys", "tombstones")
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    origin: bytes
    first_slot: int
    last_slot: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    slots: _containers.RepeatedScalarFieldContainer[int]
    digests: _containers.RepeatedScalarFieldContainer[bytes]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    tombstones: _containers.RepeatedScalarFieldContainer[bool]
    def __init__(self, origin: _Optional[bytes] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., positions: _Optional[_Iterable[int]] = ..., slots: _Optional[_Iterable[int]] = ..., digests: _Optional[_Iterable[bytes]] = ..., keys: _Optional[_Iterable[bytes]] = ..., tombstones: _Optional[_Iterable[bool]] = ...) -> None: ...

class DefinitionDifferences(_message.Message):
    __slots__ = ("subjects", "conflicting", "unsent", "policy_warnings", "without_schemas")
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    CONFLICTING_FIELD_NUMBER: _ClassVar[int]
    UNSENT_FIELD_NUMBER: _ClassVar[int]
    POLICY_WARNINGS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    subjects: int
    conflicting: _containers.RepeatedScalarFieldContainer[str]
    unsent: _containers.RepeatedScalarFieldContainer[str]
    policy_warnings: _containers.RepeatedScalarFieldContainer[str]
    without_schemas: bool
    def __init__(self, subjects: _Optional[int] = ..., conflicting: _Optional[_Iterable[str]] = ..., unsent: _Optional[_Iterable[str]] = ..., policy_warnings: _Optional[_Iterable[str]] = ..., without_schemas: bool = ...) -> None: ...
