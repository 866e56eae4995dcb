from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ErrorReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ERROR_REASON_UNSPECIFIED: _ClassVar[ErrorReason]
    ERROR_REASON_MALFORMED: _ClassVar[ErrorReason]
    ERROR_REASON_INVALID_ARGUMENT: _ClassVar[ErrorReason]
    ERROR_REASON_TOPIC_NOT_FOUND: _ClassVar[ErrorReason]
    ERROR_REASON_SUBSCRIPTION_NOT_FOUND: _ClassVar[ErrorReason]
    ERROR_REASON_LEDGER_NOT_FOUND: _ClassVar[ErrorReason]
    ERROR_REASON_ALREADY_EXISTS: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_OWNER: _ClassVar[ErrorReason]
    ERROR_REASON_WRONG_SHARD: _ClassVar[ErrorReason]
    ERROR_REASON_MESSAGE_TOO_LARGE: _ClassVar[ErrorReason]
    ERROR_REASON_PRODUCER_FENCED: _ClassVar[ErrorReason]
    ERROR_REASON_OUT_OF_ORDER: _ClassVar[ErrorReason]
    ERROR_REASON_CONSUMER_BUSY: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_AUTHORIZED: _ClassVar[ErrorReason]
    ERROR_REASON_UNAVAILABLE: _ClassVar[ErrorReason]
    ERROR_REASON_PROTOCOL_VIOLATION: _ClassVar[ErrorReason]
    ERROR_REASON_UNSUPPORTED_VERSION: _ClassVar[ErrorReason]
    ERROR_REASON_OFFSET_TRIMMED: _ClassVar[ErrorReason]
    ERROR_REASON_INTERNAL: _ClassVar[ErrorReason]
    ERROR_REASON_REFUSED: _ClassVar[ErrorReason]
    ERROR_REASON_UNAUTHENTICATED: _ClassVar[ErrorReason]
    ERROR_REASON_QUOTA_EXCEEDED: _ClassVar[ErrorReason]
    ERROR_REASON_SCHEMA_MISMATCH: _ClassVar[ErrorReason]
    ERROR_REASON_TRANSACTION_ABORTED: _ClassVar[ErrorReason]
    ERROR_REASON_TRANSACTION_CONFLICT: _ClassVar[ErrorReason]
    ERROR_REASON_ARCHIVE_DAMAGED: _ClassVar[ErrorReason]
    ERROR_REASON_NOT_PRIMARY: _ClassVar[ErrorReason]
    ERROR_REASON_GEO_CONFLICT: _ClassVar[ErrorReason]
    ERROR_REASON_CONNECTION_LIMIT: _ClassVar[ErrorReason]
    ERROR_REASON_LEASE_LIMIT: _ClassVar[ErrorReason]
    ERROR_REASON_REPEATED: _ClassVar[ErrorReason]
    ERROR_REASON_IDEMPOTENCY_UNSUPPORTED: _ClassVar[ErrorReason]
    ERROR_REASON_WRONG_SERVER: _ClassVar[ErrorReason]
    ERROR_REASON_RELAY_FAILED: _ClassVar[ErrorReason]
ERROR_REASON_UNSPECIFIED: ErrorReason
ERROR_REASON_MALFORMED: ErrorReason
ERROR_REASON_INVALID_ARGUMENT: ErrorReason
ERROR_REASON_TOPIC_NOT_FOUND: ErrorReason
ERROR_REASON_SUBSCRIPTION_NOT_FOUND: ErrorReason
ERROR_REASON_LEDGER_NOT_FOUND: ErrorReason
ERROR_REASON_ALREADY_EXISTS: ErrorReason
ERROR_REASON_NOT_OWNER: ErrorReason
ERROR_REASON_WRONG_SHARD: ErrorReason
ERROR_REASON_MESSAGE_TOO_LARGE: ErrorReason
ERROR_REASON_PRODUCER_FENCED: ErrorReason
ERROR_REASON_OUT_OF_ORDER: ErrorReason
ERROR_REASON_CONSUMER_BUSY: ErrorReason
ERROR_REASON_NOT_AUTHORIZED: ErrorReason
ERROR_REASON_UNAVAILABLE: ErrorReason
ERROR_REASON_PROTOCOL_VIOLATION: ErrorReason
ERROR_REASON_UNSUPPORTED_VERSION: ErrorReason
ERROR_REASON_OFFSET_TRIMMED: ErrorReason
ERROR_REASON_INTERNAL: ErrorReason
ERROR_REASON_REFUSED: ErrorReason
ERROR_REASON_UNAUTHENTICATED: ErrorReason
ERROR_REASON_QUOTA_EXCEEDED: ErrorReason
ERROR_REASON_SCHEMA_MISMATCH: ErrorReason
ERROR_REASON_TRANSACTION_ABORTED: ErrorReason
ERROR_REASON_TRANSACTION_CONFLICT: ErrorReason
ERROR_REASON_ARCHIVE_DAMAGED: ErrorReason
ERROR_REASON_NOT_PRIMARY: ErrorReason
ERROR_REASON_GEO_CONFLICT: ErrorReason
ERROR_REASON_CONNECTION_LIMIT: ErrorReason
ERROR_REASON_LEASE_LIMIT: ErrorReason
ERROR_REASON_REPEATED: ErrorReason
ERROR_REASON_IDEMPOTENCY_UNSUPPORTED: ErrorReason
ERROR_REASON_WRONG_SERVER: ErrorReason
ERROR_REASON_RELAY_FAILED: ErrorReason

class Hello(_message.Message):
    __slots__ = ("protocol_min", "protocol_max", "features", "name", "credential")
    PROTOCOL_MIN_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_MAX_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CREDENTIAL_FIELD_NUMBER: _ClassVar[int]
    protocol_min: int
    protocol_max: int
    features: _containers.RepeatedScalarFieldContainer[str]
    name: str
    credential: bytes
    def __init__(self, protocol_min: _Optional[int] = ..., protocol_max: _Optional[int] = ..., features: _Optional[_Iterable[str]] = ..., name: _Optional[str] = ..., credential: _Optional[bytes] = ...) -> None: ...

class HelloReply(_message.Message):
    __slots__ = ("protocol", "features", "node_id", "cluster", "max_message_bytes", "max_frame_bytes", "address", "max_producer_changes", "cluster_id", "grants_turns")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_FRAME_BYTES_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MAX_PRODUCER_CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GRANTS_TURNS_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    features: _containers.RepeatedScalarFieldContainer[str]
    node_id: str
    cluster: str
    max_message_bytes: int
    max_frame_bytes: int
    address: str
    max_producer_changes: int
    cluster_id: str
    grants_turns: bool
    def __init__(self, protocol: _Optional[int] = ..., features: _Optional[_Iterable[str]] = ..., node_id: _Optional[str] = ..., cluster: _Optional[str] = ..., max_message_bytes: _Optional[int] = ..., max_frame_bytes: _Optional[int] = ..., address: _Optional[str] = ..., max_producer_changes: _Optional[int] = ..., cluster_id: _Optional[str] = ..., grants_turns: bool = ...) -> None: ...

class CallTarget(_message.Message):
    __slots__ = ("address", "cluster_ids", "is_configured", "may_relay")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_IDS_FIELD_NUMBER: _ClassVar[int]
    IS_CONFIGURED_FIELD_NUMBER: _ClassVar[int]
    MAY_RELAY_FIELD_NUMBER: _ClassVar[int]
    address: str
    cluster_ids: _containers.RepeatedScalarFieldContainer[str]
    is_configured: bool
    may_relay: bool
    def __init__(self, address: _Optional[str] = ..., cluster_ids: _Optional[_Iterable[str]] = ..., is_configured: bool = ..., may_relay: bool = ...) -> None: ...

class BrokerIdentity(_message.Message):
    __slots__ = ("cluster_id", "address")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    address: str
    def __init__(self, cluster_id: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("reason", "message", "owner", "retry_after_ms", "primary", "repeats")
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    REPEATS_FIELD_NUMBER: _ClassVar[int]
    reason: ErrorReason
    message: str
    owner: str
    retry_after_ms: int
    primary: str
    repeats: _containers.RepeatedCompositeFieldContainer[RepeatedMessage]
    def __init__(self, reason: _Optional[_Union[ErrorReason, str]] = ..., message: _Optional[str] = ..., owner: _Optional[str] = ..., retry_after_ms: _Optional[int] = ..., primary: _Optional[str] = ..., repeats: _Optional[_Iterable[_Union[RepeatedMessage, _Mapping]]] = ...) -> None: ...

class RepeatedMessage(_message.Message):
    __slots__ = ("index", "shard_id", "offset", "payload_differs", "is_refused", "is_cancelled")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_DIFFERS_FIELD_NUMBER: _ClassVar[int]
    IS_REFUSED_FIELD_NUMBER: _ClassVar[int]
    IS_CANCELLED_FIELD_NUMBER: _ClassVar[int]
    index: int
    shard_id: int
    offset: int
    payload_differs: bool
    is_refused: bool
    is_cancelled: bool
    def __init__(self, index: _Optional[int] = ..., shard_id: _Optional[int] = ..., offset: _Optional[int] = ..., payload_differs: bool = ..., is_refused: bool = ..., is_cancelled: bool = ...) -> None: ...

class Range(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: int
    end: int
    def __init__(self, start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...
