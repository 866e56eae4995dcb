from magnetar.v1 import common_pb2 as _common_pb2
from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LeaseAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEASE_ACTION_UNSPECIFIED: _ClassVar[LeaseAction]
    LEASE_ACTION_TAKE: _ClassVar[LeaseAction]
    LEASE_ACTION_RENEW: _ClassVar[LeaseAction]
    LEASE_ACTION_COUNT: _ClassVar[LeaseAction]
    LEASE_ACTION_EXTEND: _ClassVar[LeaseAction]
    LEASE_ACTION_NACK: _ClassVar[LeaseAction]
    LEASE_ACTION_RELEASE: _ClassVar[LeaseAction]
    LEASE_ACTION_ACK: _ClassVar[LeaseAction]
    LEASE_ACTION_CHECK: _ClassVar[LeaseAction]
    LEASE_ACTION_RETURN: _ClassVar[LeaseAction]
LEASE_ACTION_UNSPECIFIED: LeaseAction
LEASE_ACTION_TAKE: LeaseAction
LEASE_ACTION_RENEW: LeaseAction
LEASE_ACTION_COUNT: LeaseAction
LEASE_ACTION_EXTEND: LeaseAction
LEASE_ACTION_NACK: LeaseAction
LEASE_ACTION_RELEASE: LeaseAction
LEASE_ACTION_ACK: LeaseAction
LEASE_ACTION_CHECK: LeaseAction
LEASE_ACTION_RETURN: LeaseAction

class Layout(_message.Message):
    __slots__ = ("topic", "epoch", "shards", "created_us", "requires_keys", "knows_finished", "batch_bytes_max", "message_bytes_max", "has_partitions", "has_pulsar_keys", "partition_shards", "key_partitions")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    REQUIRES_KEYS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    BATCH_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    HAS_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    HAS_PULSAR_KEYS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEY_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    epoch: int
    shards: _containers.RepeatedCompositeFieldContainer[ShardLocation]
    created_us: int
    requires_keys: bool
    knows_finished: bool
    batch_bytes_max: int
    message_bytes_max: int
    has_partitions: bool
    has_pulsar_keys: bool
    partition_shards: _containers.RepeatedScalarFieldContainer[int]
    key_partitions: int
    def __init__(self, topic: _Optional[str] = ..., epoch: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[ShardLocation, _Mapping]]] = ..., created_us: _Optional[int] = ..., requires_keys: bool = ..., knows_finished: bool = ..., batch_bytes_max: _Optional[int] = ..., message_bytes_max: _Optional[int] = ..., has_partitions: bool = ..., has_pulsar_keys: bool = ..., partition_shards: _Optional[_Iterable[int]] = ..., key_partitions: _Optional[int] = ...) -> None: ...

class ShardLocation(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot", "state", "parents", "owner")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    state: _metadata_pb2.ShardState
    parents: _containers.RepeatedScalarFieldContainer[int]
    owner: str
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., state: _Optional[_Union[_metadata_pb2.ShardState, str]] = ..., parents: _Optional[_Iterable[int]] = ..., owner: _Optional[str] = ...) -> None: ...

class ResolveRequest(_message.Message):
    __slots__ = ("topic", "create", "purpose", "source", "accepts_stale", "position_shards", "for_reading", "previews_missing")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    CREATE_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_STALE_FIELD_NUMBER: _ClassVar[int]
    POSITION_SHARDS_FIELD_NUMBER: _ClassVar[int]
    FOR_READING_FIELD_NUMBER: _ClassVar[int]
    PREVIEWS_MISSING_FIELD_NUMBER: _ClassVar[int]
    topic: str
    create: bool
    purpose: _metadata_pb2.TopicPurpose
    source: str
    accepts_stale: bool
    position_shards: _containers.RepeatedScalarFieldContainer[int]
    for_reading: bool
    previews_missing: bool
    def __init__(self, topic: _Optional[str] = ..., create: bool = ..., purpose: _Optional[_Union[_metadata_pb2.TopicPurpose, str]] = ..., source: _Optional[str] = ..., accepts_stale: bool = ..., position_shards: _Optional[_Iterable[int]] = ..., for_reading: bool = ..., previews_missing: bool = ...) -> None: ...

class ResolveResponse(_message.Message):
    __slots__ = ("layout", "brokers", "stale")
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    layout: Layout
    brokers: _containers.RepeatedScalarFieldContainer[str]
    stale: bool
    def __init__(self, layout: _Optional[_Union[Layout, _Mapping]] = ..., brokers: _Optional[_Iterable[str]] = ..., stale: bool = ...) -> None: ...

class ResolveTopicsRequest(_message.Message):
    __slots__ = ("lookups",)
    LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    lookups: _containers.RepeatedCompositeFieldContainer[ResolveRequest]
    def __init__(self, lookups: _Optional[_Iterable[_Union[ResolveRequest, _Mapping]]] = ...) -> None: ...

class ResolveTopicsResponse(_message.Message):
    __slots__ = ("brokers", "stale", "results")
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    brokers: _containers.RepeatedScalarFieldContainer[str]
    stale: bool
    results: _containers.RepeatedCompositeFieldContainer[ResolveResult]
    def __init__(self, brokers: _Optional[_Iterable[str]] = ..., stale: bool = ..., results: _Optional[_Iterable[_Union[ResolveResult, _Mapping]]] = ...) -> None: ...

class ResolveResult(_message.Message):
    __slots__ = ("layout", "error")
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    layout: Layout
    error: _common_pb2.Error
    def __init__(self, layout: _Optional[_Union[Layout, _Mapping]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class FollowLayoutsRequest(_message.Message):
    __slots__ = ("add", "remove")
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    add: _containers.RepeatedScalarFieldContainer[str]
    remove: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, add: _Optional[_Iterable[str]] = ..., remove: _Optional[_Iterable[str]] = ...) -> None: ...

class FollowLayoutsResponse(_message.Message):
    __slots__ = ("layouts", "brokers", "address", "missing", "error")
    LAYOUTS_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    layouts: _containers.RepeatedCompositeFieldContainer[Layout]
    brokers: _containers.RepeatedScalarFieldContainer[str]
    address: str
    missing: _containers.RepeatedScalarFieldContainer[str]
    error: _common_pb2.Error
    def __init__(self, layouts: _Optional[_Iterable[_Union[Layout, _Mapping]]] = ..., brokers: _Optional[_Iterable[str]] = ..., address: _Optional[str] = ..., missing: _Optional[_Iterable[str]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class WatchTopicsRequest(_message.Message):
    __slots__ = ("patterns", "subscription")
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    patterns: _containers.RepeatedScalarFieldContainer[str]
    subscription: str
    def __init__(self, patterns: _Optional[_Iterable[str]] = ..., subscription: _Optional[str] = ...) -> None: ...

class WatchTopicsResponse(_message.Message):
    __slots__ = ("topics", "deleted", "oldest_subscription", "left_out")
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    OLDEST_SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    topics: _containers.RepeatedCompositeFieldContainer[MatchingTopic]
    deleted: _containers.RepeatedScalarFieldContainer[str]
    oldest_subscription: int
    left_out: int
    def __init__(self, topics: _Optional[_Iterable[_Union[MatchingTopic, _Mapping]]] = ..., deleted: _Optional[_Iterable[str]] = ..., oldest_subscription: _Optional[int] = ..., left_out: _Optional[int] = ...) -> None: ...

class MatchingTopic(_message.Message):
    __slots__ = ("topic", "created_revision")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    CREATED_REVISION_FIELD_NUMBER: _ClassVar[int]
    topic: str
    created_revision: int
    def __init__(self, topic: _Optional[str] = ..., created_revision: _Optional[int] = ...) -> None: ...

class RegisterProducerRequest(_message.Message):
    __slots__ = ("topic", "name", "newest_known")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    NEWEST_KNOWN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    name: str
    newest_known: int
    def __init__(self, topic: _Optional[str] = ..., name: _Optional[str] = ..., newest_known: _Optional[int] = ...) -> None: ...

class RegisterProducerResponse(_message.Message):
    __slots__ = ("producer_id", "epoch", "outdated", "is_standby", "has_scheduled")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_FIELD_NUMBER: _ClassVar[int]
    IS_STANDBY_FIELD_NUMBER: _ClassVar[int]
    HAS_SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    producer_id: bytes
    epoch: int
    outdated: bool
    is_standby: bool
    has_scheduled: bool
    def __init__(self, producer_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., outdated: bool = ..., is_standby: bool = ..., has_scheduled: bool = ...) -> None: ...

class ClaimTopicRequest(_message.Message):
    __slots__ = ("topic", "newest_known")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NEWEST_KNOWN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    newest_known: int
    def __init__(self, topic: _Optional[str] = ..., newest_known: _Optional[int] = ...) -> None: ...

class ClaimTopicResponse(_message.Message):
    __slots__ = ("epoch", "outdated")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    outdated: bool
    def __init__(self, epoch: _Optional[int] = ..., outdated: bool = ...) -> None: ...

class ProduceRequest(_message.Message):
    __slots__ = ("hello", "open", "batches", "close", "changes", "turn")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    CLOSE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    TURN_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.Hello
    open: OpenProducer
    batches: ProduceBatches
    close: CloseProducer
    changes: ProducerChanges
    turn: RequestTurn
    def __init__(self, hello: _Optional[_Union[_common_pb2.Hello, _Mapping]] = ..., open: _Optional[_Union[OpenProducer, _Mapping]] = ..., batches: _Optional[_Union[ProduceBatches, _Mapping]] = ..., close: _Optional[_Union[CloseProducer, _Mapping]] = ..., changes: _Optional[_Union[ProducerChanges, _Mapping]] = ..., turn: _Optional[_Union[RequestTurn, _Mapping]] = ...) -> None: ...

class RequestTurn(_message.Message):
    __slots__ = ("handle", "size_bytes")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    handle: int
    size_bytes: int
    def __init__(self, handle: _Optional[int] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class ProducerTurn(_message.Message):
    __slots__ = ("handle", "is_granted")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    IS_GRANTED_FIELD_NUMBER: _ClassVar[int]
    handle: int
    is_granted: bool
    def __init__(self, handle: _Optional[int] = ..., is_granted: bool = ...) -> None: ...

class ProducerChanges(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[ProduceRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[ProduceRequest, _Mapping]]] = ...) -> None: ...

class OpenProducer(_message.Message):
    __slots__ = ("handle", "topic", "shard_id", "producer_id", "epoch", "name", "exclusive_epoch", "knows_refused_repeats", "knows_key_partitions")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    KNOWS_REFUSED_REPEATS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_KEY_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    handle: int
    topic: str
    shard_id: int
    producer_id: bytes
    epoch: int
    name: str
    exclusive_epoch: int
    knows_refused_repeats: bool
    knows_key_partitions: bool
    def __init__(self, handle: _Optional[int] = ..., topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., producer_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., name: _Optional[str] = ..., exclusive_epoch: _Optional[int] = ..., knows_refused_repeats: bool = ..., knows_key_partitions: bool = ...) -> None: ...

class ProduceBatches(_message.Message):
    __slots__ = ("handles", "batches", "tags")
    HANDLES_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    handles: _containers.RepeatedScalarFieldContainer[int]
    batches: _containers.RepeatedScalarFieldContainer[bytes]
    tags: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, handles: _Optional[_Iterable[int]] = ..., batches: _Optional[_Iterable[bytes]] = ..., tags: _Optional[_Iterable[bytes]] = ...) -> None: ...

class CloseProducer(_message.Message):
    __slots__ = ("handle",)
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    handle: int
    def __init__(self, handle: _Optional[int] = ...) -> None: ...

class ProduceResponse(_message.Message):
    __slots__ = ("hello", "opened", "stored", "errors", "windows", "turns", "needs_turns", "error")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    WINDOWS_FIELD_NUMBER: _ClassVar[int]
    TURNS_FIELD_NUMBER: _ClassVar[int]
    NEEDS_TURNS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.HelloReply
    opened: _containers.RepeatedCompositeFieldContainer[ProducerOpened]
    stored: StoredBatches
    errors: _containers.RepeatedCompositeFieldContainer[ProducerError]
    windows: _containers.RepeatedCompositeFieldContainer[ProducerWindow]
    turns: _containers.RepeatedCompositeFieldContainer[ProducerTurn]
    needs_turns: bool
    error: _common_pb2.Error
    def __init__(self, hello: _Optional[_Union[_common_pb2.HelloReply, _Mapping]] = ..., opened: _Optional[_Iterable[_Union[ProducerOpened, _Mapping]]] = ..., stored: _Optional[_Union[StoredBatches, _Mapping]] = ..., errors: _Optional[_Iterable[_Union[ProducerError, _Mapping]]] = ..., windows: _Optional[_Iterable[_Union[ProducerWindow, _Mapping]]] = ..., turns: _Optional[_Iterable[_Union[ProducerTurn, _Mapping]]] = ..., needs_turns: bool = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class ProducerOpened(_message.Message):
    __slots__ = ("handle", "last_sequence", "recent", "window_bytes", "parents", "stored_epoch", "checks_idempotency_keys", "gaps_above")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    RECENT_FIELD_NUMBER: _ClassVar[int]
    WINDOW_BYTES_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    STORED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    CHECKS_IDEMPOTENCY_KEYS_FIELD_NUMBER: _ClassVar[int]
    GAPS_ABOVE_FIELD_NUMBER: _ClassVar[int]
    handle: int
    last_sequence: int
    recent: _containers.RepeatedCompositeFieldContainer[BatchStored]
    window_bytes: int
    parents: _containers.RepeatedCompositeFieldContainer[ParentSequence]
    stored_epoch: int
    checks_idempotency_keys: bool
    gaps_above: int
    def __init__(self, handle: _Optional[int] = ..., last_sequence: _Optional[int] = ..., recent: _Optional[_Iterable[_Union[BatchStored, _Mapping]]] = ..., window_bytes: _Optional[int] = ..., parents: _Optional[_Iterable[_Union[ParentSequence, _Mapping]]] = ..., stored_epoch: _Optional[int] = ..., checks_idempotency_keys: bool = ..., gaps_above: _Optional[int] = ...) -> None: ...

class ParentSequence(_message.Message):
    __slots__ = ("first_slot", "last_slot", "last_sequence", "stored_epoch")
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    STORED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    first_slot: int
    last_slot: int
    last_sequence: int
    stored_epoch: int
    def __init__(self, first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., last_sequence: _Optional[int] = ..., stored_epoch: _Optional[int] = ...) -> None: ...

class BatchStored(_message.Message):
    __slots__ = ("first_sequence", "last_sequence", "first_offset")
    FIRST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    first_sequence: int
    last_sequence: int
    first_offset: int
    def __init__(self, first_sequence: _Optional[int] = ..., last_sequence: _Optional[int] = ..., first_offset: _Optional[int] = ...) -> None: ...

class StoredBatches(_message.Message):
    __slots__ = ("handles", "first_sequences", "last_sequences", "first_offsets")
    HANDLES_FIELD_NUMBER: _ClassVar[int]
    FIRST_SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    handles: _containers.RepeatedScalarFieldContainer[int]
    first_sequences: _containers.RepeatedScalarFieldContainer[int]
    last_sequences: _containers.RepeatedScalarFieldContainer[int]
    first_offsets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, handles: _Optional[_Iterable[int]] = ..., first_sequences: _Optional[_Iterable[int]] = ..., last_sequences: _Optional[_Iterable[int]] = ..., first_offsets: _Optional[_Iterable[int]] = ...) -> None: ...

class ProducerError(_message.Message):
    __slots__ = ("handle", "error", "sequence")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    handle: int
    error: _common_pb2.Error
    sequence: int
    def __init__(self, handle: _Optional[int] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ..., sequence: _Optional[int] = ...) -> None: ...

class ProducerWindow(_message.Message):
    __slots__ = ("handle", "window_bytes", "throttled")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    WINDOW_BYTES_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_FIELD_NUMBER: _ClassVar[int]
    handle: int
    window_bytes: int
    throttled: bool
    def __init__(self, handle: _Optional[int] = ..., window_bytes: _Optional[int] = ..., throttled: bool = ...) -> None: ...

class ConsumeRequest(_message.Message):
    __slots__ = ("hello", "open", "open_readers", "credits", "acks", "nacks", "seeks", "close", "leases", "skip_replies")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    OPEN_READERS_FIELD_NUMBER: _ClassVar[int]
    CREDITS_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    NACKS_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    CLOSE_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    SKIP_REPLIES_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.Hello
    open: _containers.RepeatedCompositeFieldContainer[OpenSubscription]
    open_readers: _containers.RepeatedCompositeFieldContainer[OpenReader]
    credits: _containers.RepeatedCompositeFieldContainer[Credit]
    acks: _containers.RepeatedCompositeFieldContainer[Ack]
    nacks: _containers.RepeatedCompositeFieldContainer[Nack]
    seeks: _containers.RepeatedCompositeFieldContainer[Seek]
    close: _containers.RepeatedCompositeFieldContainer[CloseConsumer]
    leases: _containers.RepeatedCompositeFieldContainer[LeaseRequest]
    skip_replies: _containers.RepeatedCompositeFieldContainer[SkipReply]
    def __init__(self, hello: _Optional[_Union[_common_pb2.Hello, _Mapping]] = ..., open: _Optional[_Iterable[_Union[OpenSubscription, _Mapping]]] = ..., open_readers: _Optional[_Iterable[_Union[OpenReader, _Mapping]]] = ..., credits: _Optional[_Iterable[_Union[Credit, _Mapping]]] = ..., acks: _Optional[_Iterable[_Union[Ack, _Mapping]]] = ..., nacks: _Optional[_Iterable[_Union[Nack, _Mapping]]] = ..., seeks: _Optional[_Iterable[_Union[Seek, _Mapping]]] = ..., close: _Optional[_Iterable[_Union[CloseConsumer, _Mapping]]] = ..., leases: _Optional[_Iterable[_Union[LeaseRequest, _Mapping]]] = ..., skip_replies: _Optional[_Iterable[_Union[SkipReply, _Mapping]]] = ...) -> None: ...

class OpenSubscription(_message.Message):
    __slots__ = ("handle", "topic", "shard_id", "subscription", "type", "key_ordered", "start", "consumer", "held", "followed", "nacked", "stands_by", "subscription_id", "positions", "release_timeout_ms", "started_us", "local", "dead_letter_topic", "inherits_key_order", "takes_leases", "must_exist", "where", "consumer_count", "follows_skips", "acknowledging")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    KEY_ORDERED_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    NACKED_FIELD_NUMBER: _ClassVar[int]
    STANDS_BY_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    RELEASE_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    STARTED_US_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_TOPIC_FIELD_NUMBER: _ClassVar[int]
    INHERITS_KEY_ORDER_FIELD_NUMBER: _ClassVar[int]
    TAKES_LEASES_FIELD_NUMBER: _ClassVar[int]
    MUST_EXIST_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_COUNT_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_SKIPS_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGING_FIELD_NUMBER: _ClassVar[int]
    handle: int
    topic: str
    shard_id: int
    subscription: str
    type: _metadata_pb2.SubscriptionType
    key_ordered: bool
    start: _metadata_pb2.StartPosition
    consumer: str
    held: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    followed: int
    nacked: _containers.RepeatedCompositeFieldContainer[ReturnedMessages]
    stands_by: bool
    subscription_id: int
    positions: int
    release_timeout_ms: int
    started_us: int
    local: bool
    dead_letter_topic: str
    inherits_key_order: bool
    takes_leases: bool
    must_exist: bool
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    consumer_count: int
    follows_skips: bool
    acknowledging: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, handle: _Optional[int] = ..., topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., subscription: _Optional[str] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., key_ordered: bool = ..., start: _Optional[_Union[_metadata_pb2.StartPosition, _Mapping]] = ..., consumer: _Optional[str] = ..., held: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., followed: _Optional[int] = ..., nacked: _Optional[_Iterable[_Union[ReturnedMessages, _Mapping]]] = ..., stands_by: bool = ..., subscription_id: _Optional[int] = ..., positions: _Optional[int] = ..., release_timeout_ms: _Optional[int] = ..., started_us: _Optional[int] = ..., local: bool = ..., dead_letter_topic: _Optional[str] = ..., inherits_key_order: bool = ..., takes_leases: bool = ..., must_exist: bool = ..., where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ..., consumer_count: _Optional[int] = ..., follows_skips: bool = ..., acknowledging: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...

class SkipReply(_message.Message):
    __slots__ = ("handle", "running", "waiting", "finished")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    handle: int
    running: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    waiting: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    finished: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, handle: _Optional[int] = ..., running: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., waiting: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., finished: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...

class ReturnedMessages(_message.Message):
    __slots__ = ("ranges", "delay_ms", "uncounted", "keyless")
    RANGES_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    KEYLESS_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    delay_ms: int
    uncounted: bool
    keyless: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, ranges: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., delay_ms: _Optional[int] = ..., uncounted: bool = ..., keyless: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...

class OpenReader(_message.Message):
    __slots__ = ("handle", "topic", "shard_id", "start", "needs_tombstones", "compacted_to", "key")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    NEEDS_TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_TO_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    handle: int
    topic: str
    shard_id: int
    start: _metadata_pb2.StartPosition
    needs_tombstones: bool
    compacted_to: int
    key: bytes
    def __init__(self, handle: _Optional[int] = ..., topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., start: _Optional[_Union[_metadata_pb2.StartPosition, _Mapping]] = ..., needs_tombstones: bool = ..., compacted_to: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class Credit(_message.Message):
    __slots__ = ("handle", "messages", "bytes", "stop", "slot_messages_max", "unused", "withdraw", "leaving")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    SLOT_MESSAGES_MAX_FIELD_NUMBER: _ClassVar[int]
    UNUSED_FIELD_NUMBER: _ClassVar[int]
    WITHDRAW_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    handle: int
    messages: int
    bytes: int
    stop: bool
    slot_messages_max: int
    unused: int
    withdraw: bool
    leaving: bool
    def __init__(self, handle: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., stop: bool = ..., slot_messages_max: _Optional[int] = ..., unused: _Optional[int] = ..., withdraw: bool = ..., leaving: bool = ...) -> None: ...

class Ack(_message.Message):
    __slots__ = ("handle", "request_id", "floor", "ranges", "seeks", "positions", "tag", "deferrable")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    DEFERRABLE_FIELD_NUMBER: _ClassVar[int]
    handle: int
    request_id: int
    floor: int
    ranges: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    seeks: int
    positions: int
    tag: bytes
    deferrable: bool
    def __init__(self, handle: _Optional[int] = ..., request_id: _Optional[int] = ..., floor: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., seeks: _Optional[int] = ..., positions: _Optional[int] = ..., tag: _Optional[bytes] = ..., deferrable: bool = ...) -> None: ...

class Nack(_message.Message):
    __slots__ = ("handle", "ranges", "request_id", "delay_ms", "uncounted", "positions", "keyless")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    KEYLESS_FIELD_NUMBER: _ClassVar[int]
    handle: int
    ranges: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    request_id: int
    delay_ms: int
    uncounted: bool
    positions: int
    keyless: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, handle: _Optional[int] = ..., ranges: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., request_id: _Optional[int] = ..., delay_ms: _Optional[int] = ..., uncounted: bool = ..., positions: _Optional[int] = ..., keyless: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...

class LeaseRequest(_message.Message):
    __slots__ = ("handle", "request_id", "action", "cursor_version", "offsets", "lease_ids", "duration_ms", "excused", "keyless")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    CURSOR_VERSION_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    EXCUSED_FIELD_NUMBER: _ClassVar[int]
    KEYLESS_FIELD_NUMBER: _ClassVar[int]
    handle: int
    request_id: int
    action: LeaseAction
    cursor_version: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    duration_ms: int
    excused: bool
    keyless: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, handle: _Optional[int] = ..., request_id: _Optional[int] = ..., action: _Optional[_Union[LeaseAction, str]] = ..., cursor_version: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., lease_ids: _Optional[_Iterable[int]] = ..., duration_ms: _Optional[int] = ..., excused: bool = ..., keyless: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...

class Seek(_message.Message):
    __slots__ = ("handle", "request_id", "position", "mark")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    handle: int
    request_id: int
    position: _metadata_pb2.StartPosition
    mark: bytes
    def __init__(self, handle: _Optional[int] = ..., request_id: _Optional[int] = ..., position: _Optional[_Union[_metadata_pb2.StartPosition, _Mapping]] = ..., mark: _Optional[bytes] = ...) -> None: ...

class CloseConsumer(_message.Message):
    __slots__ = ("handle", "request_id", "taken")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    handle: int
    request_id: int
    taken: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, handle: _Optional[int] = ..., request_id: _Optional[int] = ..., taken: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...

class ConsumeResponse(_message.Message):
    __slots__ = ("hello", "opened", "deliveries", "acks", "errors", "notices", "error")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.HelloReply
    opened: _containers.RepeatedCompositeFieldContainer[SubscriptionOpened]
    deliveries: _containers.RepeatedCompositeFieldContainer[Delivery]
    acks: _containers.RepeatedCompositeFieldContainer[AckResult]
    errors: _containers.RepeatedCompositeFieldContainer[ConsumerError]
    notices: _containers.RepeatedCompositeFieldContainer[ConsumerNotice]
    error: _common_pb2.Error
    def __init__(self, hello: _Optional[_Union[_common_pb2.HelloReply, _Mapping]] = ..., opened: _Optional[_Iterable[_Union[SubscriptionOpened, _Mapping]]] = ..., deliveries: _Optional[_Iterable[_Union[Delivery, _Mapping]]] = ..., acks: _Optional[_Iterable[_Union[AckResult, _Mapping]]] = ..., errors: _Optional[_Iterable[_Union[ConsumerError, _Mapping]]] = ..., notices: _Optional[_Iterable[_Union[ConsumerNotice, _Mapping]]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class SubscriptionOpened(_message.Message):
    __slots__ = ("handle", "next_offset", "end_offset", "active", "cursor_epoch", "layout_epoch", "seeks", "subscription_id", "positions", "is_new", "start_offset", "compacted_to", "merged_at", "superseded", "uncertain_below", "uncompared_us", "key_ordered", "other_filter", "mode", "selects_key")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    IS_NEW_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_TO_FIELD_NUMBER: _ClassVar[int]
    MERGED_AT_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_FIELD_NUMBER: _ClassVar[int]
    UNCERTAIN_BELOW_FIELD_NUMBER: _ClassVar[int]
    UNCOMPARED_US_FIELD_NUMBER: _ClassVar[int]
    KEY_ORDERED_FIELD_NUMBER: _ClassVar[int]
    OTHER_FILTER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    SELECTS_KEY_FIELD_NUMBER: _ClassVar[int]
    handle: int
    next_offset: int
    end_offset: int
    active: bool
    cursor_epoch: int
    layout_epoch: int
    seeks: int
    subscription_id: int
    positions: int
    is_new: bool
    start_offset: int
    compacted_to: int
    merged_at: int
    superseded: _containers.RepeatedScalarFieldContainer[int]
    uncertain_below: int
    uncompared_us: int
    key_ordered: bool
    other_filter: OtherFilter
    mode: DeliveryMode
    selects_key: bool
    def __init__(self, handle: _Optional[int] = ..., next_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., active: bool = ..., cursor_epoch: _Optional[int] = ..., layout_epoch: _Optional[int] = ..., seeks: _Optional[int] = ..., subscription_id: _Optional[int] = ..., positions: _Optional[int] = ..., is_new: bool = ..., start_offset: _Optional[int] = ..., compacted_to: _Optional[int] = ..., merged_at: _Optional[int] = ..., superseded: _Optional[_Iterable[int]] = ..., uncertain_below: _Optional[int] = ..., uncompared_us: _Optional[int] = ..., key_ordered: bool = ..., other_filter: _Optional[_Union[OtherFilter, _Mapping]] = ..., mode: _Optional[_Union[DeliveryMode, _Mapping]] = ..., selects_key: bool = ...) -> None: ...

class DeliveryMode(_message.Message):
    __slots__ = ("is_paused", "is_limited", "has_rate", "is_fair")
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    IS_LIMITED_FIELD_NUMBER: _ClassVar[int]
    HAS_RATE_FIELD_NUMBER: _ClassVar[int]
    IS_FAIR_FIELD_NUMBER: _ClassVar[int]
    is_paused: bool
    is_limited: bool
    has_rate: bool
    is_fair: bool
    def __init__(self, is_paused: bool = ..., is_limited: bool = ..., has_rate: bool = ..., is_fair: bool = ...) -> None: ...

class OtherFilter(_message.Message):
    __slots__ = ("where",)
    WHERE_FIELD_NUMBER: _ClassVar[int]
    where: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.FilterCondition]
    def __init__(self, where: _Optional[_Iterable[_Union[_metadata_pb2.FilterCondition, _Mapping]]] = ...) -> None: ...

class Delivery(_message.Message):
    __slots__ = ("handle", "cursor_epoch", "first_offset", "publish_time_us", "batch", "selection", "redeliveries", "excused", "expired", "part", "batches", "first_offsets", "publish_times_us")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    CURSOR_EPOCH_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_TIME_US_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    SELECTION_FIELD_NUMBER: _ClassVar[int]
    REDELIVERIES_FIELD_NUMBER: _ClassVar[int]
    EXCUSED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_TIMES_US_FIELD_NUMBER: _ClassVar[int]
    handle: int
    cursor_epoch: int
    first_offset: int
    publish_time_us: int
    batch: bytes
    selection: bytes
    redeliveries: _containers.RepeatedScalarFieldContainer[int]
    excused: _containers.RepeatedScalarFieldContainer[int]
    expired: _containers.RepeatedScalarFieldContainer[int]
    part: _containers.RepeatedScalarFieldContainer[int]
    batches: _containers.RepeatedScalarFieldContainer[bytes]
    first_offsets: _containers.RepeatedScalarFieldContainer[int]
    publish_times_us: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, handle: _Optional[int] = ..., cursor_epoch: _Optional[int] = ..., first_offset: _Optional[int] = ..., publish_time_us: _Optional[int] = ..., batch: _Optional[bytes] = ..., selection: _Optional[bytes] = ..., redeliveries: _Optional[_Iterable[int]] = ..., excused: _Optional[_Iterable[int]] = ..., expired: _Optional[_Iterable[int]] = ..., part: _Optional[_Iterable[int]] = ..., batches: _Optional[_Iterable[bytes]] = ..., first_offsets: _Optional[_Iterable[int]] = ..., publish_times_us: _Optional[_Iterable[int]] = ...) -> None: ...

class AckResult(_message.Message):
    __slots__ = ("request_id", "error", "next_offset", "cursor_epoch", "layout_epoch", "seeks", "positions", "without_effect")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    CURSOR_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_EFFECT_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    error: _common_pb2.Error
    next_offset: int
    cursor_epoch: int
    layout_epoch: int
    seeks: int
    positions: int
    without_effect: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, request_id: _Optional[int] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ..., next_offset: _Optional[int] = ..., cursor_epoch: _Optional[int] = ..., layout_epoch: _Optional[int] = ..., seeks: _Optional[int] = ..., positions: _Optional[int] = ..., without_effect: _Optional[_Iterable[int]] = ...) -> None: ...

class ConsumerError(_message.Message):
    __slots__ = ("handle", "error")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    handle: int
    error: _common_pb2.Error
    def __init__(self, handle: _Optional[int] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class ConsumerNotice(_message.Message):
    __slots__ = ("handle", "active", "caught_up_to", "end_of_shard", "sought", "release_within_ms", "consumer_count", "mode", "passed_to", "seeks", "positions", "acknowledged", "skipped")
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    CAUGHT_UP_TO_FIELD_NUMBER: _ClassVar[int]
    END_OF_SHARD_FIELD_NUMBER: _ClassVar[int]
    SOUGHT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_WITHIN_MS_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_COUNT_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    PASSED_TO_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    handle: int
    active: bool
    caught_up_to: int
    end_of_shard: int
    sought: int
    release_within_ms: int
    consumer_count: int
    mode: DeliveryMode
    passed_to: int
    seeks: int
    positions: int
    acknowledged: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    skipped: _containers.RepeatedCompositeFieldContainer[_common_pb2.Range]
    def __init__(self, handle: _Optional[int] = ..., active: bool = ..., caught_up_to: _Optional[int] = ..., end_of_shard: _Optional[int] = ..., sought: _Optional[int] = ..., release_within_ms: _Optional[int] = ..., consumer_count: _Optional[int] = ..., mode: _Optional[_Union[DeliveryMode, _Mapping]] = ..., passed_to: _Optional[int] = ..., seeks: _Optional[int] = ..., positions: _Optional[int] = ..., acknowledged: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ..., skipped: _Optional[_Iterable[_Union[_common_pb2.Range, _Mapping]]] = ...) -> None: ...
