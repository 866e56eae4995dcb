import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SubscriptionType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SUBSCRIPTION_TYPE_UNSPECIFIED: _ClassVar[SubscriptionType]
    SUBSCRIPTION_TYPE_QUEUE: _ClassVar[SubscriptionType]
    SUBSCRIPTION_TYPE_KEY_ORDERED_QUEUE: _ClassVar[SubscriptionType]
    SUBSCRIPTION_TYPE_STREAM: _ClassVar[SubscriptionType]
SUBSCRIPTION_TYPE_UNSPECIFIED: SubscriptionType
SUBSCRIPTION_TYPE_QUEUE: SubscriptionType
SUBSCRIPTION_TYPE_KEY_ORDERED_QUEUE: SubscriptionType
SUBSCRIPTION_TYPE_STREAM: SubscriptionType

class NewMessage(_message.Message):
    __slots__ = ("payload", "key", "properties", "event_time", "binary_properties", "idempotency_key")
    class PropertiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class BinaryPropertiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_FIELD_NUMBER: _ClassVar[int]
    BINARY_PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    key: bytes
    properties: _containers.ScalarMap[str, str]
    event_time: _timestamp_pb2.Timestamp
    binary_properties: _containers.ScalarMap[str, bytes]
    idempotency_key: str
    def __init__(self, payload: _Optional[bytes] = ..., key: _Optional[bytes] = ..., properties: _Optional[_Mapping[str, str]] = ..., event_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., binary_properties: _Optional[_Mapping[str, bytes]] = ..., idempotency_key: _Optional[str] = ...) -> None: ...

class Message(_message.Message):
    __slots__ = ("id", "payload", "key", "properties", "event_time", "publish_time", "redelivery_count", "receipt", "deleted", "binary_properties", "original_id", "idempotency_key")
    class PropertiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class BinaryPropertiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    EVENT_TIME_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_TIME_FIELD_NUMBER: _ClassVar[int]
    REDELIVERY_COUNT_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    BINARY_PROPERTIES_FIELD_NUMBER: _ClassVar[int]
    ORIGINAL_ID_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    id: str
    payload: bytes
    key: bytes
    properties: _containers.ScalarMap[str, str]
    event_time: _timestamp_pb2.Timestamp
    publish_time: _timestamp_pb2.Timestamp
    redelivery_count: int
    receipt: str
    deleted: bool
    binary_properties: _containers.ScalarMap[str, bytes]
    original_id: str
    idempotency_key: str
    def __init__(self, id: _Optional[str] = ..., payload: _Optional[bytes] = ..., key: _Optional[bytes] = ..., properties: _Optional[_Mapping[str, str]] = ..., event_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., publish_time: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., redelivery_count: _Optional[int] = ..., receipt: _Optional[str] = ..., deleted: bool = ..., binary_properties: _Optional[_Mapping[str, bytes]] = ..., original_id: _Optional[str] = ..., idempotency_key: _Optional[str] = ...) -> None: ...

class PublishRequest(_message.Message):
    __slots__ = ("topic", "messages", "producer", "sequence", "deliver_after_seconds")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    DELIVER_AFTER_SECONDS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    messages: _containers.RepeatedCompositeFieldContainer[NewMessage]
    producer: str
    sequence: int
    deliver_after_seconds: float
    def __init__(self, topic: _Optional[str] = ..., messages: _Optional[_Iterable[_Union[NewMessage, _Mapping]]] = ..., producer: _Optional[str] = ..., sequence: _Optional[int] = ..., deliver_after_seconds: _Optional[float] = ...) -> None: ...

class PublishResponse(_message.Message):
    __slots__ = ("ids",)
    IDS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ids: _Optional[_Iterable[str]] = ...) -> None: ...

class SubscribeRequest(_message.Message):
    __slots__ = ("open", "ack", "nack", "extend", "release", "dead_letter")
    class Open(_message.Message):
        __slots__ = ("topic", "subscription", "type", "start", "max_in_flight", "visibility_timeout_seconds", "max_deliveries", "where")
        class WhereEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: SubscribeRequest.Values
            def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[SubscribeRequest.Values, _Mapping]] = ...) -> None: ...
        TOPIC_FIELD_NUMBER: _ClassVar[int]
        SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
        TYPE_FIELD_NUMBER: _ClassVar[int]
        START_FIELD_NUMBER: _ClassVar[int]
        MAX_IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
        VISIBILITY_TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
        MAX_DELIVERIES_FIELD_NUMBER: _ClassVar[int]
        WHERE_FIELD_NUMBER: _ClassVar[int]
        topic: str
        subscription: str
        type: SubscriptionType
        start: str
        max_in_flight: int
        visibility_timeout_seconds: float
        max_deliveries: int
        where: _containers.MessageMap[str, SubscribeRequest.Values]
        def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., type: _Optional[_Union[SubscriptionType, str]] = ..., start: _Optional[str] = ..., max_in_flight: _Optional[int] = ..., visibility_timeout_seconds: _Optional[float] = ..., max_deliveries: _Optional[int] = ..., where: _Optional[_Mapping[str, SubscribeRequest.Values]] = ...) -> None: ...
    class Values(_message.Message):
        __slots__ = ("values",)
        VALUES_FIELD_NUMBER: _ClassVar[int]
        values: _containers.RepeatedScalarFieldContainer[str]
        def __init__(self, values: _Optional[_Iterable[str]] = ...) -> None: ...
    class Ack(_message.Message):
        __slots__ = ("receipts",)
        RECEIPTS_FIELD_NUMBER: _ClassVar[int]
        receipts: _containers.RepeatedScalarFieldContainer[str]
        def __init__(self, receipts: _Optional[_Iterable[str]] = ...) -> None: ...
    class Nack(_message.Message):
        __slots__ = ("receipts", "delay_seconds")
        RECEIPTS_FIELD_NUMBER: _ClassVar[int]
        DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
        receipts: _containers.RepeatedScalarFieldContainer[str]
        delay_seconds: float
        def __init__(self, receipts: _Optional[_Iterable[str]] = ..., delay_seconds: _Optional[float] = ...) -> None: ...
    class Extend(_message.Message):
        __slots__ = ("receipts", "visibility_timeout_seconds")
        RECEIPTS_FIELD_NUMBER: _ClassVar[int]
        VISIBILITY_TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
        receipts: _containers.RepeatedScalarFieldContainer[str]
        visibility_timeout_seconds: float
        def __init__(self, receipts: _Optional[_Iterable[str]] = ..., visibility_timeout_seconds: _Optional[float] = ...) -> None: ...
    class Release(_message.Message):
        __slots__ = ("receipts", "delay_seconds")
        RECEIPTS_FIELD_NUMBER: _ClassVar[int]
        DELAY_SECONDS_FIELD_NUMBER: _ClassVar[int]
        receipts: _containers.RepeatedScalarFieldContainer[str]
        delay_seconds: float
        def __init__(self, receipts: _Optional[_Iterable[str]] = ..., delay_seconds: _Optional[float] = ...) -> None: ...
    class DeadLetter(_message.Message):
        __slots__ = ("receipts", "reason")
        RECEIPTS_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        receipts: _containers.RepeatedScalarFieldContainer[str]
        reason: str
        def __init__(self, receipts: _Optional[_Iterable[str]] = ..., reason: _Optional[str] = ...) -> None: ...
    OPEN_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    NACK_FIELD_NUMBER: _ClassVar[int]
    EXTEND_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTER_FIELD_NUMBER: _ClassVar[int]
    open: SubscribeRequest.Open
    ack: SubscribeRequest.Ack
    nack: SubscribeRequest.Nack
    extend: SubscribeRequest.Extend
    release: SubscribeRequest.Release
    dead_letter: SubscribeRequest.DeadLetter
    def __init__(self, open: _Optional[_Union[SubscribeRequest.Open, _Mapping]] = ..., ack: _Optional[_Union[SubscribeRequest.Ack, _Mapping]] = ..., nack: _Optional[_Union[SubscribeRequest.Nack, _Mapping]] = ..., extend: _Optional[_Union[SubscribeRequest.Extend, _Mapping]] = ..., release: _Optional[_Union[SubscribeRequest.Release, _Mapping]] = ..., dead_letter: _Optional[_Union[SubscribeRequest.DeadLetter, _Mapping]] = ...) -> None: ...

class SubscribeResponse(_message.Message):
    __slots__ = ("messages", "acknowledged", "expired")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[Message]
    acknowledged: _containers.RepeatedScalarFieldContainer[str]
    expired: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, messages: _Optional[_Iterable[_Union[Message, _Mapping]]] = ..., acknowledged: _Optional[_Iterable[str]] = ..., expired: _Optional[_Iterable[str]] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("topic", "start", "follow")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    topic: str
    start: str
    follow: bool
    def __init__(self, topic: _Optional[str] = ..., start: _Optional[str] = ..., follow: bool = ...) -> None: ...

class ReadResponse(_message.Message):
    __slots__ = ("messages", "position")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    messages: _containers.RepeatedCompositeFieldContainer[Message]
    position: str
    def __init__(self, messages: _Optional[_Iterable[_Union[Message, _Mapping]]] = ..., position: _Optional[str] = ...) -> None: ...

class CreateTopicRequest(_message.Message):
    __slots__ = ("topic", "ttl_seconds", "retention_seconds")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    RETENTION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    topic: str
    ttl_seconds: float
    retention_seconds: float
    def __init__(self, topic: _Optional[str] = ..., ttl_seconds: _Optional[float] = ..., retention_seconds: _Optional[float] = ...) -> None: ...

class CreateTopicResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CreateSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "start")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    start: str
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., start: _Optional[str] = ...) -> None: ...

class CreateSubscriptionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetBacklogRequest(_message.Message):
    __slots__ = ("topic", "subscription")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ...) -> None: ...

class GetBacklogResponse(_message.Message):
    __slots__ = ("backlog", "scheduled")
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    backlog: int
    scheduled: int
    def __init__(self, backlog: _Optional[int] = ..., scheduled: _Optional[int] = ...) -> None: ...

class PurgeRequest(_message.Message):
    __slots__ = ("topic", "subscription", "scheduled")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    scheduled: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., scheduled: bool = ...) -> None: ...

class PurgeResponse(_message.Message):
    __slots__ = ("backlog", "scheduled", "running")
    BACKLOG_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    backlog: int
    scheduled: int
    running: int
    def __init__(self, backlog: _Optional[int] = ..., scheduled: _Optional[int] = ..., running: _Optional[int] = ...) -> None: ...
