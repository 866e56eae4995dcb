from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StoredConsumerGroup(_message.Message):
    __slots__ = ("generation", "protocol_type", "protocol", "leader", "members", "time_us", "incremental", "topics", "leader_epochs")
    class LeaderEpochsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_TYPE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    INCREMENTAL_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    generation: int
    protocol_type: str
    protocol: str
    leader: str
    members: _containers.RepeatedCompositeFieldContainer[StoredGroupMember]
    time_us: int
    incremental: bool
    topics: _containers.RepeatedCompositeFieldContainer[StoredGroupTopic]
    leader_epochs: _containers.ScalarMap[int, int]
    def __init__(self, generation: _Optional[int] = ..., protocol_type: _Optional[str] = ..., protocol: _Optional[str] = ..., leader: _Optional[str] = ..., members: _Optional[_Iterable[_Union[StoredGroupMember, _Mapping]]] = ..., time_us: _Optional[int] = ..., incremental: bool = ..., topics: _Optional[_Iterable[_Union[StoredGroupTopic, _Mapping]]] = ..., leader_epochs: _Optional[_Mapping[int, int]] = ...) -> None: ...

class StoredGroupMember(_message.Message):
    __slots__ = ("member_id", "instance_id", "client_id", "client_host", "session_ms", "rebalance_ms", "metadata", "assignment")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_HOST_FIELD_NUMBER: _ClassVar[int]
    SESSION_MS_FIELD_NUMBER: _ClassVar[int]
    REBALANCE_MS_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENT_FIELD_NUMBER: _ClassVar[int]
    member_id: str
    instance_id: str
    client_id: str
    client_host: str
    session_ms: int
    rebalance_ms: int
    metadata: bytes
    assignment: bytes
    def __init__(self, member_id: _Optional[str] = ..., instance_id: _Optional[str] = ..., client_id: _Optional[str] = ..., client_host: _Optional[str] = ..., session_ms: _Optional[int] = ..., rebalance_ms: _Optional[int] = ..., metadata: _Optional[bytes] = ..., assignment: _Optional[bytes] = ...) -> None: ...

class StoredGroupOffset(_message.Message):
    __slots__ = ("topic", "partition", "offset", "metadata", "time_us", "leader_epoch", "restore_skips", "loss_epoch", "term")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    RESTORE_SKIPS_FIELD_NUMBER: _ClassVar[int]
    LOSS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    topic: str
    partition: int
    offset: int
    metadata: str
    time_us: int
    leader_epoch: int
    restore_skips: int
    loss_epoch: int
    term: int
    def __init__(self, topic: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., metadata: _Optional[str] = ..., time_us: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., restore_skips: _Optional[int] = ..., loss_epoch: _Optional[int] = ..., term: _Optional[int] = ...) -> None: ...

class StoredGroupTopic(_message.Message):
    __slots__ = ("topic_id", "name", "partitions")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    name: str
    partitions: int
    def __init__(self, topic_id: _Optional[bytes] = ..., name: _Optional[str] = ..., partitions: _Optional[int] = ...) -> None: ...

class StoredIncrementalMember(_message.Message):
    __slots__ = ("member_id", "instance_id", "rack_id", "client_id", "client_host", "rebalance_ms", "assignor", "topic_names", "topic_pattern", "topic_ids", "epoch", "previous_epoch", "released_epoch", "assigned", "revoking")
    MEMBER_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    RACK_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_HOST_FIELD_NUMBER: _ClassVar[int]
    REBALANCE_MS_FIELD_NUMBER: _ClassVar[int]
    ASSIGNOR_FIELD_NUMBER: _ClassVar[int]
    TOPIC_NAMES_FIELD_NUMBER: _ClassVar[int]
    TOPIC_PATTERN_FIELD_NUMBER: _ClassVar[int]
    TOPIC_IDS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    RELEASED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ASSIGNED_FIELD_NUMBER: _ClassVar[int]
    REVOKING_FIELD_NUMBER: _ClassVar[int]
    member_id: str
    instance_id: str
    rack_id: str
    client_id: str
    client_host: str
    rebalance_ms: int
    assignor: str
    topic_names: _containers.RepeatedScalarFieldContainer[str]
    topic_pattern: str
    topic_ids: _containers.RepeatedScalarFieldContainer[bytes]
    epoch: int
    previous_epoch: int
    released_epoch: int
    assigned: _containers.RepeatedCompositeFieldContainer[StoredTopicPartitions]
    revoking: _containers.RepeatedCompositeFieldContainer[StoredTopicPartitions]
    def __init__(self, member_id: _Optional[str] = ..., instance_id: _Optional[str] = ..., rack_id: _Optional[str] = ..., client_id: _Optional[str] = ..., client_host: _Optional[str] = ..., rebalance_ms: _Optional[int] = ..., assignor: _Optional[str] = ..., topic_names: _Optional[_Iterable[str]] = ..., topic_pattern: _Optional[str] = ..., topic_ids: _Optional[_Iterable[bytes]] = ..., epoch: _Optional[int] = ..., previous_epoch: _Optional[int] = ..., released_epoch: _Optional[int] = ..., assigned: _Optional[_Iterable[_Union[StoredTopicPartitions, _Mapping]]] = ..., revoking: _Optional[_Iterable[_Union[StoredTopicPartitions, _Mapping]]] = ...) -> None: ...

class StoredTopicPartitions(_message.Message):
    __slots__ = ("topic_id", "partitions")
    TOPIC_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, topic_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...
