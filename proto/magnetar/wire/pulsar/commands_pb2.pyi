from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Command(_message.Message):
    __slots__ = ("kind", "hello", "welcome", "ping", "pong", "challenge", "challenge_answer", "done", "failed", "count_partitions", "partition_count", "find_owner", "owner", "list_topics", "topic_list", "watch_topics", "watch_opened", "watch_update", "close_watch", "open_producer", "producer_opened", "send", "receipt", "send_failed", "close_producer", "subscribe", "permits", "delivery", "ack", "ack_result", "redeliver", "seek", "get_last_id", "last_id", "activity", "get_consumer_stats", "consumer_stats", "unsubscribe", "close_consumer", "get_schema", "schema_found", "register_schema", "schema_registered", "open_coordinator", "coordinator_refused", "begin_transaction", "transaction_refused")
    KIND_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    PONG_FIELD_NUMBER: _ClassVar[int]
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    CHALLENGE_ANSWER_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    COUNT_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    FIND_OWNER_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    LIST_TOPICS_FIELD_NUMBER: _ClassVar[int]
    TOPIC_LIST_FIELD_NUMBER: _ClassVar[int]
    WATCH_TOPICS_FIELD_NUMBER: _ClassVar[int]
    WATCH_OPENED_FIELD_NUMBER: _ClassVar[int]
    WATCH_UPDATE_FIELD_NUMBER: _ClassVar[int]
    CLOSE_WATCH_FIELD_NUMBER: _ClassVar[int]
    OPEN_PRODUCER_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_OPENED_FIELD_NUMBER: _ClassVar[int]
    SEND_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    SEND_FAILED_FIELD_NUMBER: _ClassVar[int]
    CLOSE_PRODUCER_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    PERMITS_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    ACK_RESULT_FIELD_NUMBER: _ClassVar[int]
    REDELIVER_FIELD_NUMBER: _ClassVar[int]
    SEEK_FIELD_NUMBER: _ClassVar[int]
    GET_LAST_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_ID_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    GET_CONSUMER_STATS_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_STATS_FIELD_NUMBER: _ClassVar[int]
    UNSUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    CLOSE_CONSUMER_FIELD_NUMBER: _ClassVar[int]
    GET_SCHEMA_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FOUND_FIELD_NUMBER: _ClassVar[int]
    REGISTER_SCHEMA_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_REGISTERED_FIELD_NUMBER: _ClassVar[int]
    OPEN_COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_REFUSED_FIELD_NUMBER: _ClassVar[int]
    BEGIN_TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_REFUSED_FIELD_NUMBER: _ClassVar[int]
    kind: int
    hello: Hello
    welcome: Welcome
    ping: Empty
    pong: Empty
    challenge: Reauthentication
    challenge_answer: Reauthentication
    done: Done
    failed: Failed
    count_partitions: CountPartitions
    partition_count: PartitionCount
    find_owner: FindOwner
    owner: Owner
    list_topics: ListTopics
    topic_list: TopicList
    watch_topics: WatchTopics
    watch_opened: WatchOpened
    watch_update: WatchUpdate
    close_watch: CloseWatch
    open_producer: OpenProducer
    producer_opened: ProducerOpened
    send: Send
    receipt: Receipt
    send_failed: SendFailed
    close_producer: ProducerRequest
    subscribe: Subscribe
    permits: Permits
    delivery: Delivery
    ack: Ack
    ack_result: AckResult
    redeliver: Redeliver
    seek: Seek
    get_last_id: ConsumerRequest
    last_id: LastId
    activity: Activity
    get_consumer_stats: GetConsumerStats
    consumer_stats: ConsumerStats
    unsubscribe: Unsubscribe
    close_consumer: ConsumerRequest
    get_schema: GetSchema
    schema_found: SchemaFound
    register_schema: RegisterSchema
    schema_registered: SchemaRegistered
    open_coordinator: Done
    coordinator_refused: Failed
    begin_transaction: Done
    transaction_refused: TransactionRefused
    def __init__(self, kind: _Optional[int] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., ping: _Optional[_Union[Empty, _Mapping]] = ..., pong: _Optional[_Union[Empty, _Mapping]] = ..., challenge: _Optional[_Union[Reauthentication, _Mapping]] = ..., challenge_answer: _Optional[_Union[Reauthentication, _Mapping]] = ..., done: _Optional[_Union[Done, _Mapping]] = ..., failed: _Optional[_Union[Failed, _Mapping]] = ..., count_partitions: _Optional[_Union[CountPartitions, _Mapping]] = ..., partition_count: _Optional[_Union[PartitionCount, _Mapping]] = ..., find_owner: _Optional[_Union[FindOwner, _Mapping]] = ..., owner: _Optional[_Union[Owner, _Mapping]] = ..., list_topics: _Optional[_Union[ListTopics, _Mapping]] = ..., topic_list: _Optional[_Union[TopicList, _Mapping]] = ..., watch_topics: _Optional[_Union[WatchTopics, _Mapping]] = ..., watch_opened: _Optional[_Union[WatchOpened, _Mapping]] = ..., watch_update: _Optional[_Union[WatchUpdate, _Mapping]] = ..., close_watch: _Optional[_Union[CloseWatch, _Mapping]] = ..., open_producer: _Optional[_Union[OpenProducer, _Mapping]] = ..., producer_opened: _Optional[_Union[ProducerOpened, _Mapping]] = ..., send: _Optional[_Union[Send, _Mapping]] = ..., receipt: _Optional[_Union[Receipt, _Mapping]] = ..., send_failed: _Optional[_Union[SendFailed, _Mapping]] = ..., close_producer: _Optional[_Union[ProducerRequest, _Mapping]] = ..., subscribe: _Optional[_Union[Subscribe, _Mapping]] = ..., permits: _Optional[_Union[Permits, _Mapping]] = ..., delivery: _Optional[_Union[Delivery, _Mapping]] = ..., ack: _Optional[_Union[Ack, _Mapping]] = ..., ack_result: _Optional[_Union[AckResult, _Mapping]] = ..., redeliver: _Optional[_Union[Redeliver, _Mapping]] = ..., seek: _Optional[_Union[Seek, _Mapping]] = ..., get_last_id: _Optional[_Union[ConsumerRequest, _Mapping]] = ..., last_id: _Optional[_Union[LastId, _Mapping]] = ..., activity: _Optional[_Union[Activity, _Mapping]] = ..., get_consumer_stats: _Optional[_Union[GetConsumerStats, _Mapping]] = ..., consumer_stats: _Optional[_Union[ConsumerStats, _Mapping]] = ..., unsubscribe: _Optional[_Union[Unsubscribe, _Mapping]] = ..., close_consumer: _Optional[_Union[ConsumerRequest, _Mapping]] = ..., get_schema: _Optional[_Union[GetSchema, _Mapping]] = ..., schema_found: _Optional[_Union[SchemaFound, _Mapping]] = ..., register_schema: _Optional[_Union[RegisterSchema, _Mapping]] = ..., schema_registered: _Optional[_Union[SchemaRegistered, _Mapping]] = ..., open_coordinator: _Optional[_Union[Done, _Mapping]] = ..., coordinator_refused: _Optional[_Union[Failed, _Mapping]] = ..., begin_transaction: _Optional[_Union[Done, _Mapping]] = ..., transaction_refused: _Optional[_Union[TransactionRefused, _Mapping]] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("client_version", "protocol_version", "abilities", "method", "credential", "proxy_target", "proxied_principal", "relayed_to")
    class Abilities(_message.Message):
        __slots__ = ("answers_challenges",)
        ANSWERS_CHALLENGES_FIELD_NUMBER: _ClassVar[int]
        answers_challenges: bool
        def __init__(self, answers_challenges: bool = ...) -> None: ...
    class Broker(_message.Message):
        __slots__ = ("cluster_id", "broker_id")
        CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
        BROKER_ID_FIELD_NUMBER: _ClassVar[int]
        cluster_id: str
        broker_id: str
        def __init__(self, cluster_id: _Optional[str] = ..., broker_id: _Optional[str] = ...) -> None: ...
    CLIENT_VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    ABILITIES_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
    PROXY_TARGET_FIELD_NUMBER: _ClassVar[int]
    PROXIED_PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    RELAYED_TO_FIELD_NUMBER: _ClassVar[int]
    client_version: str
    protocol_version: int
    abilities: Hello.Abilities
    method: str
    credential: bytes
    proxy_target: str
    proxied_principal: str
    relayed_to: Hello.Broker
    def __init__(self, client_version: _Optional[str] = ..., protocol_version: _Optional[int] = ..., abilities: _Optional[_Union[Hello.Abilities, _Mapping]] = ..., method: _Optional[str] = ..., credential: _Optional[bytes] = ..., proxy_target: _Optional[str] = ..., proxied_principal: _Optional[str] = ..., relayed_to: _Optional[_Union[Hello.Broker, _Mapping]] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("server_version", "protocol_version", "message_bytes_max", "abilities")
    class Abilities(_message.Message):
        __slots__ = ("watches_topics", "counts_without_creating")
        WATCHES_TOPICS_FIELD_NUMBER: _ClassVar[int]
        COUNTS_WITHOUT_CREATING_FIELD_NUMBER: _ClassVar[int]
        watches_topics: bool
        counts_without_creating: bool
        def __init__(self, watches_topics: bool = ..., counts_without_creating: bool = ...) -> None: ...
    SERVER_VERSION_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    ABILITIES_FIELD_NUMBER: _ClassVar[int]
    server_version: str
    protocol_version: int
    message_bytes_max: int
    abilities: Welcome.Abilities
    def __init__(self, server_version: _Optional[str] = ..., protocol_version: _Optional[int] = ..., message_bytes_max: _Optional[int] = ..., abilities: _Optional[_Union[Welcome.Abilities, _Mapping]] = ...) -> None: ...

class Reauthentication(_message.Message):
    __slots__ = ("proof", "protocol_version")
    class Proof(_message.Message):
        __slots__ = ("method", "credential")
        METHOD_FIELD_NUMBER: _ClassVar[int]
        CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
        method: str
        credential: bytes
        def __init__(self, method: _Optional[str] = ..., credential: _Optional[bytes] = ...) -> None: ...
    PROOF_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    proof: Reauthentication.Proof
    protocol_version: int
    def __init__(self, proof: _Optional[_Union[Reauthentication.Proof, _Mapping]] = ..., protocol_version: _Optional[int] = ...) -> None: ...

class Empty(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Done(_message.Message):
    __slots__ = ("request_id",)
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    def __init__(self, request_id: _Optional[int] = ...) -> None: ...

class Failed(_message.Message):
    __slots__ = ("request_id", "code", "reason")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class TransactionRefused(_message.Message):
    __slots__ = ("request_id", "code", "reason")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class CountPartitions(_message.Message):
    __slots__ = ("request_id", "topic", "may_create")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    MAY_CREATE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    topic: str
    may_create: bool
    def __init__(self, request_id: _Optional[int] = ..., topic: _Optional[str] = ..., may_create: bool = ...) -> None: ...

class PartitionCount(_message.Message):
    __slots__ = ("request_id", "count", "has_failed", "code", "reason")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    HAS_FAILED_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    count: int
    has_failed: bool
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., count: _Optional[int] = ..., has_failed: bool = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class FindOwner(_message.Message):
    __slots__ = ("request_id", "topic", "listener")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    LISTENER_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    topic: str
    listener: str
    def __init__(self, request_id: _Optional[int] = ..., topic: _Optional[str] = ..., listener: _Optional[str] = ...) -> None: ...

class Owner(_message.Message):
    __slots__ = ("request_id", "outcome", "url", "tls_url", "is_final", "keeps_service_url", "code", "reason")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        ASK_THERE: _ClassVar[Owner.Outcome]
        FOUND: _ClassVar[Owner.Outcome]
        FAILED: _ClassVar[Owner.Outcome]
    ASK_THERE: Owner.Outcome
    FOUND: Owner.Outcome
    FAILED: Owner.Outcome
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    TLS_URL_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    KEEPS_SERVICE_URL_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    outcome: Owner.Outcome
    url: str
    tls_url: str
    is_final: bool
    keeps_service_url: bool
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., outcome: _Optional[_Union[Owner.Outcome, str]] = ..., url: _Optional[str] = ..., tls_url: _Optional[str] = ..., is_final: bool = ..., keeps_service_url: bool = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class ListTopics(_message.Message):
    __slots__ = ("request_id", "namespace", "storage")
    class Storage(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STORED: _ClassVar[ListTopics.Storage]
        NOT_STORED: _ClassVar[ListTopics.Storage]
        EITHER: _ClassVar[ListTopics.Storage]
    STORED: ListTopics.Storage
    NOT_STORED: ListTopics.Storage
    EITHER: ListTopics.Storage
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    STORAGE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    namespace: str
    storage: ListTopics.Storage
    def __init__(self, request_id: _Optional[int] = ..., namespace: _Optional[str] = ..., storage: _Optional[_Union[ListTopics.Storage, str]] = ...) -> None: ...

class TopicList(_message.Message):
    __slots__ = ("request_id", "topics")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    topics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, request_id: _Optional[int] = ..., topics: _Optional[_Iterable[str]] = ...) -> None: ...

class WatchTopics(_message.Message):
    __slots__ = ("request_id", "watch_id", "namespace", "pattern")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PATTERN_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    watch_id: int
    namespace: str
    pattern: str
    def __init__(self, request_id: _Optional[int] = ..., watch_id: _Optional[int] = ..., namespace: _Optional[str] = ..., pattern: _Optional[str] = ...) -> None: ...

class WatchOpened(_message.Message):
    __slots__ = ("request_id", "watch_id", "topics", "digest")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    watch_id: int
    topics: _containers.RepeatedScalarFieldContainer[str]
    digest: str
    def __init__(self, request_id: _Optional[int] = ..., watch_id: _Optional[int] = ..., topics: _Optional[_Iterable[str]] = ..., digest: _Optional[str] = ...) -> None: ...

class WatchUpdate(_message.Message):
    __slots__ = ("watch_id", "created", "deleted", "digest")
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    watch_id: int
    created: _containers.RepeatedScalarFieldContainer[str]
    deleted: _containers.RepeatedScalarFieldContainer[str]
    digest: str
    def __init__(self, watch_id: _Optional[int] = ..., created: _Optional[_Iterable[str]] = ..., deleted: _Optional[_Iterable[str]] = ..., digest: _Optional[str] = ...) -> None: ...

class CloseWatch(_message.Message):
    __slots__ = ("request_id", "watch_id")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WATCH_ID_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    watch_id: int
    def __init__(self, request_id: _Optional[int] = ..., watch_id: _Optional[int] = ...) -> None: ...

class MessageId(_message.Message):
    __slots__ = ("ledger", "entry", "partition", "batch_index", "batch_size", "unacked_bits")
    LEDGER_FIELD_NUMBER: _ClassVar[int]
    ENTRY_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    UNACKED_BITS_FIELD_NUMBER: _ClassVar[int]
    ledger: int
    entry: int
    partition: int
    batch_index: int
    batch_size: int
    unacked_bits: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ledger: _Optional[int] = ..., entry: _Optional[int] = ..., partition: _Optional[int] = ..., batch_index: _Optional[int] = ..., batch_size: _Optional[int] = ..., unacked_bits: _Optional[_Iterable[int]] = ...) -> None: ...

class Property(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class MessageProperty(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    value: bytes
    def __init__(self, name: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class Envelope(_message.Message):
    __slots__ = ("producer", "sequence", "highest_sequence", "publish_time_ms", "deliver_at_ms", "schema_version", "external_schema", "batch_size", "codec", "plain_bytes", "properties", "key", "key_is_base64", "key_is_null", "ordering_key", "event_time_ms", "value_is_null", "encryption_keys", "source_cluster", "marker", "transaction_low", "transaction_high", "chunked_id", "chunk_count", "chunked_bytes", "chunk_index")
    class Codec(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        PLAIN: _ClassVar[Envelope.Codec]
        LZ4: _ClassVar[Envelope.Codec]
        ZLIB: _ClassVar[Envelope.Codec]
        ZSTD: _ClassVar[Envelope.Codec]
        SNAPPY: _ClassVar[Envelope.Codec]
    PLAIN: Envelope.Codec
    LZ4: Envelope.Codec
    ZLIB: Envelope.Codec
    ZSTD: Envelope.Codec
    SNAPPY: Envelope.Codec
    PRODUCER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    HIGHEST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    DELIVER_AT_MS_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_VERSION_FIELD_NUMBER: _ClassVar[int]
    EXTERNAL_SCHEMA_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    CODEC_FIELD_NUMBER: _ClassVar[int]
    PLAIN_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_IS_BASE64_FIELD_NUMBER: _ClassVar[int]
    KEY_IS_NULL_FIELD_NUMBER: _ClassVar[int]
    ORDERING_KEY_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_IS_NULL_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_KEYS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MARKER_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_LOW_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_HIGH_FIELD_NUMBER: _ClassVar[int]
    CHUNKED_ID_FIELD_NUMBER: _ClassVar[int]
    CHUNK_COUNT_FIELD_NUMBER: _ClassVar[int]
    CHUNKED_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHUNK_INDEX_FIELD_NUMBER: _ClassVar[int]
    producer: str
    sequence: int
    highest_sequence: int
    publish_time_ms: int
    deliver_at_ms: int
    schema_version: bytes
    external_schema: bytes
    batch_size: int
    codec: Envelope.Codec
    plain_bytes: int
    properties: _containers.RepeatedScalarFieldContainer[bytes]
    key: bytes
    key_is_base64: bool
    key_is_null: bool
    ordering_key: bytes
    event_time_ms: int
    value_is_null: bool
    encryption_keys: _containers.RepeatedScalarFieldContainer[bytes]
    source_cluster: bytes
    marker: int
    transaction_low: int
    transaction_high: int
    chunked_id: str
    chunk_count: int
    chunked_bytes: int
    chunk_index: int
    def __init__(self, producer: _Optional[str] = ..., sequence: _Optional[int] = ..., highest_sequence: _Optional[int] = ..., publish_time_ms: _Optional[int] = ..., deliver_at_ms: _Optional[int] = ..., schema_version: _Optional[bytes] = ..., external_schema: _Optional[bytes] = ..., batch_size: _Optional[int] = ..., codec: _Optional[_Union[Envelope.Codec, str]] = ..., plain_bytes: _Optional[int] = ..., properties: _Optional[_Iterable[bytes]] = ..., key: _Optional[bytes] = ..., key_is_base64: bool = ..., key_is_null: bool = ..., ordering_key: _Optional[bytes] = ..., event_time_ms: _Optional[int] = ..., value_is_null: bool = ..., encryption_keys: _Optional[_Iterable[bytes]] = ..., source_cluster: _Optional[bytes] = ..., marker: _Optional[int] = ..., transaction_low: _Optional[int] = ..., transaction_high: _Optional[int] = ..., chunked_id: _Optional[str] = ..., chunk_count: _Optional[int] = ..., chunked_bytes: _Optional[int] = ..., chunk_index: _Optional[int] = ...) -> None: ...

class Item(_message.Message):
    __slots__ = ("value_bytes", "sequence", "properties", "key", "key_is_base64", "key_is_null", "ordering_key", "event_time_ms", "value_is_null")
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_IS_BASE64_FIELD_NUMBER: _ClassVar[int]
    KEY_IS_NULL_FIELD_NUMBER: _ClassVar[int]
    ORDERING_KEY_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_IS_NULL_FIELD_NUMBER: _ClassVar[int]
    value_bytes: int
    sequence: int
    properties: _containers.RepeatedScalarFieldContainer[bytes]
    key: bytes
    key_is_base64: bool
    key_is_null: bool
    ordering_key: bytes
    event_time_ms: int
    value_is_null: bool
    def __init__(self, value_bytes: _Optional[int] = ..., sequence: _Optional[int] = ..., properties: _Optional[_Iterable[bytes]] = ..., key: _Optional[bytes] = ..., key_is_base64: bool = ..., key_is_null: bool = ..., ordering_key: _Optional[bytes] = ..., event_time_ms: _Optional[int] = ..., value_is_null: bool = ...) -> None: ...

class OpenProducer(_message.Message):
    __slots__ = ("request_id", "producer_id", "topic", "name", "named_by_user", "attempt", "schema", "initial_subscription", "encrypts", "labels", "access", "access_epoch")
    class Access(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        SHARED: _ClassVar[OpenProducer.Access]
        EXCLUSIVE: _ClassVar[OpenProducer.Access]
        WAIT: _ClassVar[OpenProducer.Access]
        FENCE: _ClassVar[OpenProducer.Access]
    SHARED: OpenProducer.Access
    EXCLUSIVE: OpenProducer.Access
    WAIT: OpenProducer.Access
    FENCE: OpenProducer.Access
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    NAMED_BY_USER_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    INITIAL_SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    producer_id: int
    topic: str
    name: str
    named_by_user: bool
    attempt: int
    schema: Schema
    initial_subscription: str
    encrypts: bool
    labels: _containers.RepeatedCompositeFieldContainer[MessageProperty]
    access: OpenProducer.Access
    access_epoch: int
    def __init__(self, request_id: _Optional[int] = ..., producer_id: _Optional[int] = ..., topic: _Optional[str] = ..., name: _Optional[str] = ..., named_by_user: bool = ..., attempt: _Optional[int] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ..., initial_subscription: _Optional[str] = ..., encrypts: bool = ..., labels: _Optional[_Iterable[_Union[MessageProperty, _Mapping]]] = ..., access: _Optional[_Union[OpenProducer.Access, str]] = ..., access_epoch: _Optional[int] = ...) -> None: ...

class ProducerOpened(_message.Message):
    __slots__ = ("request_id", "name", "last_sequence", "schema_version", "access_epoch", "is_ready")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_VERSION_FIELD_NUMBER: _ClassVar[int]
    ACCESS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    IS_READY_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    name: str
    last_sequence: int
    schema_version: bytes
    access_epoch: int
    is_ready: bool
    def __init__(self, request_id: _Optional[int] = ..., name: _Optional[str] = ..., last_sequence: _Optional[int] = ..., schema_version: _Optional[bytes] = ..., access_epoch: _Optional[int] = ..., is_ready: bool = ...) -> None: ...

class Send(_message.Message):
    __slots__ = ("producer_id", "sequence", "highest_sequence")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    HIGHEST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    sequence: int
    highest_sequence: int
    def __init__(self, producer_id: _Optional[int] = ..., sequence: _Optional[int] = ..., highest_sequence: _Optional[int] = ...) -> None: ...

class Receipt(_message.Message):
    __slots__ = ("producer_id", "sequence", "highest_sequence", "id")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    HIGHEST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    sequence: int
    highest_sequence: int
    id: MessageId
    def __init__(self, producer_id: _Optional[int] = ..., sequence: _Optional[int] = ..., highest_sequence: _Optional[int] = ..., id: _Optional[_Union[MessageId, _Mapping]] = ...) -> None: ...

class SendFailed(_message.Message):
    __slots__ = ("producer_id", "sequence", "code", "reason")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    producer_id: int
    sequence: int
    code: int
    reason: str
    def __init__(self, producer_id: _Optional[int] = ..., sequence: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class ProducerRequest(_message.Message):
    __slots__ = ("request_id", "producer_id")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    producer_id: int
    def __init__(self, request_id: _Optional[int] = ..., producer_id: _Optional[int] = ...) -> None: ...

class Subscribe(_message.Message):
    __slots__ = ("request_id", "consumer_id", "topic", "may_create_topic", "schema", "subscription", "type", "key_sharing", "durable", "replicated", "subscription_properties", "labels", "from_earliest", "start_id", "start_seconds_ago", "consumer_name", "priority", "epoch")
    class Type(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        EXCLUSIVE: _ClassVar[Subscribe.Type]
        SHARED: _ClassVar[Subscribe.Type]
        FAILOVER: _ClassVar[Subscribe.Type]
        KEY_SHARED: _ClassVar[Subscribe.Type]
    EXCLUSIVE: Subscribe.Type
    SHARED: Subscribe.Type
    FAILOVER: Subscribe.Type
    KEY_SHARED: Subscribe.Type
    class KeySharing(_message.Message):
        __slots__ = ("has_fixed_ranges", "allows_disorder")
        HAS_FIXED_RANGES_FIELD_NUMBER: _ClassVar[int]
        ALLOWS_DISORDER_FIELD_NUMBER: _ClassVar[int]
        has_fixed_ranges: bool
        allows_disorder: bool
        def __init__(self, has_fixed_ranges: bool = ..., allows_disorder: bool = ...) -> None: ...
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    MAY_CREATE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    KEY_SHARING_FIELD_NUMBER: _ClassVar[int]
    DURABLE_FIELD_NUMBER: _ClassVar[int]
    REPLICATED_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    FROM_EARLIEST_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    START_SECONDS_AGO_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    topic: str
    may_create_topic: bool
    schema: Schema
    subscription: str
    type: Subscribe.Type
    key_sharing: Subscribe.KeySharing
    durable: bool
    replicated: bool
    subscription_properties: _containers.RepeatedCompositeFieldContainer[Property]
    labels: _containers.RepeatedCompositeFieldContainer[MessageProperty]
    from_earliest: bool
    start_id: MessageId
    start_seconds_ago: int
    consumer_name: str
    priority: int
    epoch: int
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ..., topic: _Optional[str] = ..., may_create_topic: bool = ..., schema: _Optional[_Union[Schema, _Mapping]] = ..., subscription: _Optional[str] = ..., type: _Optional[_Union[Subscribe.Type, str]] = ..., key_sharing: _Optional[_Union[Subscribe.KeySharing, _Mapping]] = ..., durable: bool = ..., replicated: bool = ..., subscription_properties: _Optional[_Iterable[_Union[Property, _Mapping]]] = ..., labels: _Optional[_Iterable[_Union[MessageProperty, _Mapping]]] = ..., from_earliest: bool = ..., start_id: _Optional[_Union[MessageId, _Mapping]] = ..., start_seconds_ago: _Optional[int] = ..., consumer_name: _Optional[str] = ..., priority: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class ConsumerRequest(_message.Message):
    __slots__ = ("request_id", "consumer_id")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ...) -> None: ...

class Unsubscribe(_message.Message):
    __slots__ = ("request_id", "consumer_id", "force")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    force: bool
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ..., force: bool = ...) -> None: ...

class Permits(_message.Message):
    __slots__ = ("consumer_id", "count")
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    consumer_id: int
    count: int
    def __init__(self, consumer_id: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class Delivery(_message.Message):
    __slots__ = ("consumer_id", "id", "redeliveries", "epoch")
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REDELIVERIES_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    consumer_id: int
    id: MessageId
    redeliveries: int
    epoch: int
    def __init__(self, consumer_id: _Optional[int] = ..., id: _Optional[_Union[MessageId, _Mapping]] = ..., redeliveries: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class Ack(_message.Message):
    __slots__ = ("request_id", "consumer_id", "ids", "cumulative", "damage", "transaction_low", "transaction_high")
    class Damage(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        WRONG_SIZE: _ClassVar[Ack.Damage]
        CANNOT_DECOMPRESS: _ClassVar[Ack.Damage]
        WRONG_CHECKSUM: _ClassVar[Ack.Damage]
        CANNOT_SPLIT: _ClassVar[Ack.Damage]
        CANNOT_DECRYPT: _ClassVar[Ack.Damage]
    WRONG_SIZE: Ack.Damage
    CANNOT_DECOMPRESS: Ack.Damage
    WRONG_CHECKSUM: Ack.Damage
    CANNOT_SPLIT: Ack.Damage
    CANNOT_DECRYPT: Ack.Damage
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    CUMULATIVE_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_LOW_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_HIGH_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    ids: _containers.RepeatedCompositeFieldContainer[MessageId]
    cumulative: bool
    damage: Ack.Damage
    transaction_low: int
    transaction_high: int
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ..., ids: _Optional[_Iterable[_Union[MessageId, _Mapping]]] = ..., cumulative: bool = ..., damage: _Optional[_Union[Ack.Damage, str]] = ..., transaction_low: _Optional[int] = ..., transaction_high: _Optional[int] = ...) -> None: ...

class AckResult(_message.Message):
    __slots__ = ("request_id", "consumer_id", "code", "reason")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Redeliver(_message.Message):
    __slots__ = ("consumer_id", "ids", "epoch")
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    consumer_id: int
    ids: _containers.RepeatedCompositeFieldContainer[MessageId]
    epoch: int
    def __init__(self, consumer_id: _Optional[int] = ..., ids: _Optional[_Iterable[_Union[MessageId, _Mapping]]] = ..., epoch: _Optional[int] = ...) -> None: ...

class Seek(_message.Message):
    __slots__ = ("request_id", "consumer_id", "id", "time_ms")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    id: MessageId
    time_ms: int
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ..., id: _Optional[_Union[MessageId, _Mapping]] = ..., time_ms: _Optional[int] = ...) -> None: ...

class LastId(_message.Message):
    __slots__ = ("request_id", "id", "acked_through")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ACKED_THROUGH_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    id: MessageId
    acked_through: MessageId
    def __init__(self, request_id: _Optional[int] = ..., id: _Optional[_Union[MessageId, _Mapping]] = ..., acked_through: _Optional[_Union[MessageId, _Mapping]] = ...) -> None: ...

class Activity(_message.Message):
    __slots__ = ("consumer_id", "is_active")
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    IS_ACTIVE_FIELD_NUMBER: _ClassVar[int]
    consumer_id: int
    is_active: bool
    def __init__(self, consumer_id: _Optional[int] = ..., is_active: bool = ...) -> None: ...

class GetConsumerStats(_message.Message):
    __slots__ = ("request_id", "consumer_id")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    consumer_id: int
    def __init__(self, request_id: _Optional[int] = ..., consumer_id: _Optional[int] = ...) -> None: ...

class ConsumerStats(_message.Message):
    __slots__ = ("request_id", "code", "reason", "consumer_name", "address", "type", "permits", "unacked", "backlog")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    PERMITS_FIELD_NUMBER: _ClassVar[int]
    UNACKED_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    code: int
    reason: str
    consumer_name: str
    address: str
    type: str
    permits: int
    unacked: int
    backlog: int
    def __init__(self, request_id: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ..., consumer_name: _Optional[str] = ..., address: _Optional[str] = ..., type: _Optional[str] = ..., permits: _Optional[int] = ..., unacked: _Optional[int] = ..., backlog: _Optional[int] = ...) -> None: ...

class Schema(_message.Message):
    __slots__ = ("type", "name", "definition", "properties")
    TYPE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    type: int
    name: str
    definition: bytes
    properties: _containers.RepeatedCompositeFieldContainer[Property]
    def __init__(self, type: _Optional[int] = ..., name: _Optional[str] = ..., definition: _Optional[bytes] = ..., properties: _Optional[_Iterable[_Union[Property, _Mapping]]] = ...) -> None: ...

class GetSchema(_message.Message):
    __slots__ = ("request_id", "topic", "version")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    topic: str
    version: bytes
    def __init__(self, request_id: _Optional[int] = ..., topic: _Optional[str] = ..., version: _Optional[bytes] = ...) -> None: ...

class SchemaFound(_message.Message):
    __slots__ = ("request_id", "schema", "version", "code", "reason")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    schema: Schema
    version: bytes
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ..., version: _Optional[bytes] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class RegisterSchema(_message.Message):
    __slots__ = ("request_id", "topic", "schema")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    topic: str
    schema: Schema
    def __init__(self, request_id: _Optional[int] = ..., topic: _Optional[str] = ..., schema: _Optional[_Union[Schema, _Mapping]] = ...) -> None: ...

class SchemaRegistered(_message.Message):
    __slots__ = ("request_id", "version", "code", "reason")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    version: bytes
    code: int
    reason: str
    def __init__(self, request_id: _Optional[int] = ..., version: _Optional[bytes] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
