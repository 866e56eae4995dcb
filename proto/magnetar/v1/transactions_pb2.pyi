from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TransactionState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRANSACTION_STATE_UNSPECIFIED: _ClassVar[TransactionState]
    TRANSACTION_STATE_OPEN: _ClassVar[TransactionState]
    TRANSACTION_STATE_COMMITTED: _ClassVar[TransactionState]
    TRANSACTION_STATE_ABORTED: _ClassVar[TransactionState]
    TRANSACTION_STATE_FORGOTTEN: _ClassVar[TransactionState]
TRANSACTION_STATE_UNSPECIFIED: TransactionState
TRANSACTION_STATE_OPEN: TransactionState
TRANSACTION_STATE_COMMITTED: TransactionState
TRANSACTION_STATE_ABORTED: TransactionState
TRANSACTION_STATE_FORGOTTEN: TransactionState

class TransactionParticipant(_message.Message):
    __slots__ = ("topic", "shard_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ...) -> None: ...

class TransactionRecord(_message.Message):
    __slots__ = ("id", "principal", "timeout_ms", "number", "state", "started_us", "participants", "used_us", "abort_cause", "name", "producer_id", "epoch", "previous_producer_id", "previous_epoch", "last_aborted")
    ID_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    STARTED_US_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    USED_US_FIELD_NUMBER: _ClassVar[int]
    ABORT_CAUSE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LAST_ABORTED_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    principal: str
    timeout_ms: int
    number: int
    state: TransactionState
    started_us: int
    participants: _containers.RepeatedCompositeFieldContainer[TransactionParticipant]
    used_us: int
    abort_cause: str
    name: str
    producer_id: int
    epoch: int
    previous_producer_id: int
    previous_epoch: int
    last_aborted: int
    def __init__(self, id: _Optional[bytes] = ..., principal: _Optional[str] = ..., timeout_ms: _Optional[int] = ..., number: _Optional[int] = ..., state: _Optional[_Union[TransactionState, str]] = ..., started_us: _Optional[int] = ..., participants: _Optional[_Iterable[_Union[TransactionParticipant, _Mapping]]] = ..., used_us: _Optional[int] = ..., abort_cause: _Optional[str] = ..., name: _Optional[str] = ..., producer_id: _Optional[int] = ..., epoch: _Optional[int] = ..., previous_producer_id: _Optional[int] = ..., previous_epoch: _Optional[int] = ..., last_aborted: _Optional[int] = ...) -> None: ...

class InitTransactionRequest(_message.Message):
    __slots__ = ("slot", "timeout_ms")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    slot: int
    timeout_ms: int
    def __init__(self, slot: _Optional[int] = ..., timeout_ms: _Optional[int] = ...) -> None: ...

class InitTransactionResponse(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    def __init__(self, id: _Optional[bytes] = ...) -> None: ...

class EndTransactionRequest(_message.Message):
    __slots__ = ("tag", "commit", "participants")
    TAG_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    tag: bytes
    commit: bool
    participants: _containers.RepeatedCompositeFieldContainer[TransactionParticipant]
    def __init__(self, tag: _Optional[bytes] = ..., commit: bool = ..., participants: _Optional[_Iterable[_Union[TransactionParticipant, _Mapping]]] = ...) -> None: ...

class EndTransactionResponse(_message.Message):
    __slots__ = ("state", "settled", "abort_cause")
    STATE_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    ABORT_CAUSE_FIELD_NUMBER: _ClassVar[int]
    state: TransactionState
    settled: bool
    abort_cause: str
    def __init__(self, state: _Optional[_Union[TransactionState, str]] = ..., settled: bool = ..., abort_cause: _Optional[str] = ...) -> None: ...

class ListTransactionsRequest(_message.Message):
    __slots__ = ("topic", "id", "passed_on", "shard_id")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    topic: str
    id: str
    passed_on: bool
    shard_id: int
    def __init__(self, topic: _Optional[str] = ..., id: _Optional[str] = ..., passed_on: bool = ..., shard_id: _Optional[int] = ...) -> None: ...

class ListTransactionsResponse(_message.Message):
    __slots__ = ("transactions",)
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    transactions: _containers.RepeatedCompositeFieldContainer[TransactionInfo]
    def __init__(self, transactions: _Optional[_Iterable[_Union[TransactionInfo, _Mapping]]] = ...) -> None: ...

class TransactionInfo(_message.Message):
    __slots__ = ("record", "unsettled", "age_ms")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    UNSETTLED_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    record: TransactionRecord
    unsettled: _containers.RepeatedCompositeFieldContainer[TransactionParticipant]
    age_ms: int
    def __init__(self, record: _Optional[_Union[TransactionRecord, _Mapping]] = ..., unsettled: _Optional[_Iterable[_Union[TransactionParticipant, _Mapping]]] = ..., age_ms: _Optional[int] = ...) -> None: ...

class AbortTransactionRequest(_message.Message):
    __slots__ = ("id", "release", "passed_on", "shard_id", "for_restore")
    ID_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FOR_RESTORE_FIELD_NUMBER: _ClassVar[int]
    id: str
    release: bool
    passed_on: bool
    shard_id: int
    for_restore: bool
    def __init__(self, id: _Optional[str] = ..., release: bool = ..., passed_on: bool = ..., shard_id: _Optional[int] = ..., for_restore: bool = ...) -> None: ...

class AbortTransactionResponse(_message.Message):
    __slots__ = ("transaction",)
    TRANSACTION_FIELD_NUMBER: _ClassVar[int]
    transaction: TransactionInfo
    def __init__(self, transaction: _Optional[_Union[TransactionInfo, _Mapping]] = ...) -> None: ...

class JoinTransactionRequest(_message.Message):
    __slots__ = ("tag", "participant", "name", "producer_id", "epoch", "may_open", "principal")
    TAG_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANT_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MAY_OPEN_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    tag: bytes
    participant: TransactionParticipant
    name: str
    producer_id: int
    epoch: int
    may_open: bool
    principal: str
    def __init__(self, tag: _Optional[bytes] = ..., participant: _Optional[_Union[TransactionParticipant, _Mapping]] = ..., name: _Optional[str] = ..., producer_id: _Optional[int] = ..., epoch: _Optional[int] = ..., may_open: bool = ..., principal: _Optional[str] = ...) -> None: ...

class JoinTransactionResponse(_message.Message):
    __slots__ = ("state", "time_left_ms", "tag", "last_aborted", "kafka_error")
    STATE_FIELD_NUMBER: _ClassVar[int]
    TIME_LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    LAST_ABORTED_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ERROR_FIELD_NUMBER: _ClassVar[int]
    state: TransactionState
    time_left_ms: int
    tag: bytes
    last_aborted: int
    kafka_error: int
    def __init__(self, state: _Optional[_Union[TransactionState, str]] = ..., time_left_ms: _Optional[int] = ..., tag: _Optional[bytes] = ..., last_aborted: _Optional[int] = ..., kafka_error: _Optional[int] = ...) -> None: ...

class SettleTransactionRequest(_message.Message):
    __slots__ = ("tag", "committed", "participants")
    TAG_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    PARTICIPANTS_FIELD_NUMBER: _ClassVar[int]
    tag: bytes
    committed: bool
    participants: _containers.RepeatedCompositeFieldContainer[TransactionParticipant]
    def __init__(self, tag: _Optional[bytes] = ..., committed: bool = ..., participants: _Optional[_Iterable[_Union[TransactionParticipant, _Mapping]]] = ...) -> None: ...

class SettleTransactionResponse(_message.Message):
    __slots__ = ("settled",)
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    settled: _containers.RepeatedCompositeFieldContainer[TransactionParticipant]
    def __init__(self, settled: _Optional[_Iterable[_Union[TransactionParticipant, _Mapping]]] = ...) -> None: ...

class ReportAbortedRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "first_offset", "end_offset")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    first_offset: int
    end_offset: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., end_offset: _Optional[int] = ...) -> None: ...

class ReportAbortedResponse(_message.Message):
    __slots__ = ("offsets",)
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    offsets: bytes
    def __init__(self, offsets: _Optional[bytes] = ...) -> None: ...
