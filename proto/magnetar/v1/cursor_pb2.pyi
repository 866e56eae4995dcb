from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CursorEntry(_message.Message):
    __slots__ = ("delta", "snapshot", "time_us")
    DELTA_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    delta: CursorDelta
    snapshot: CursorSnapshotPart
    time_us: int
    def __init__(self, delta: _Optional[_Union[CursorDelta, _Mapping]] = ..., snapshot: _Optional[_Union[CursorSnapshotPart, _Mapping]] = ..., time_us: _Optional[int] = ...) -> None: ...

class CursorDelta(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[CursorChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[CursorChange, _Mapping]]] = ...) -> None: ...

class CursorChange(_message.Message):
    __slots__ = ("subscription", "created", "deleted", "acked", "seeked_to", "held", "settled", "finished_to", "seeks", "positions", "finished_ranges")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    ACKED_FIELD_NUMBER: _ClassVar[int]
    SEEKED_TO_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    FINISHED_TO_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_RANGES_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    created: CursorCreated
    deleted: bool
    acked: CursorAcked
    seeked_to: int
    held: CursorHold
    settled: TransactionSettled
    finished_to: int
    seeks: int
    positions: int
    finished_ranges: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, subscription: _Optional[str] = ..., created: _Optional[_Union[CursorCreated, _Mapping]] = ..., deleted: bool = ..., acked: _Optional[_Union[CursorAcked, _Mapping]] = ..., seeked_to: _Optional[int] = ..., held: _Optional[_Union[CursorHold, _Mapping]] = ..., settled: _Optional[_Union[TransactionSettled, _Mapping]] = ..., finished_to: _Optional[int] = ..., seeks: _Optional[int] = ..., positions: _Optional[int] = ..., finished_ranges: _Optional[_Iterable[int]] = ...) -> None: ...

class CursorHold(_message.Message):
    __slots__ = ("tag", "ranges")
    TAG_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    tag: bytes
    ranges: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, tag: _Optional[bytes] = ..., ranges: _Optional[_Iterable[int]] = ...) -> None: ...

class TransactionSettled(_message.Message):
    __slots__ = ("tag", "committed", "offsets")
    TAG_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    tag: bytes
    committed: bool
    offsets: bytes
    def __init__(self, tag: _Optional[bytes] = ..., committed: bool = ..., offsets: _Optional[bytes] = ...) -> None: ...

class TransactionPiece(_message.Message):
    __slots__ = ("kind", "offsets", "covered_offset", "tag")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        KIND_UNSPECIFIED: _ClassVar[TransactionPiece.Kind]
        KIND_DOUBTFUL: _ClassVar[TransactionPiece.Kind]
        KIND_ABORTED: _ClassVar[TransactionPiece.Kind]
        KIND_SETTLED: _ClassVar[TransactionPiece.Kind]
    KIND_UNSPECIFIED: TransactionPiece.Kind
    KIND_DOUBTFUL: TransactionPiece.Kind
    KIND_ABORTED: TransactionPiece.Kind
    KIND_SETTLED: TransactionPiece.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    COVERED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    kind: TransactionPiece.Kind
    offsets: bytes
    covered_offset: int
    tag: bytes
    def __init__(self, kind: _Optional[_Union[TransactionPiece.Kind, str]] = ..., offsets: _Optional[bytes] = ..., covered_offset: _Optional[int] = ..., tag: _Optional[bytes] = ...) -> None: ...

class CursorCreated(_message.Message):
    __slots__ = ("subscription_id", "type", "floor", "seeks")
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    subscription_id: int
    type: _metadata_pb2.SubscriptionType
    floor: int
    seeks: int
    def __init__(self, subscription_id: _Optional[int] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., floor: _Optional[int] = ..., seeks: _Optional[int] = ...) -> None: ...

class CursorAcked(_message.Message):
    __slots__ = ("floor", "ranges", "delivery_counts", "returned", "outgoing", "handled")
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_COUNTS_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIELD_NUMBER: _ClassVar[int]
    OUTGOING_FIELD_NUMBER: _ClassVar[int]
    HANDLED_FIELD_NUMBER: _ClassVar[int]
    floor: int
    ranges: _containers.RepeatedScalarFieldContainer[int]
    delivery_counts: _containers.RepeatedScalarFieldContainer[int]
    returned: _containers.RepeatedCompositeFieldContainer[CursorReturned]
    outgoing: OutgoingMessages
    handled: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, floor: _Optional[int] = ..., ranges: _Optional[_Iterable[int]] = ..., delivery_counts: _Optional[_Iterable[int]] = ..., returned: _Optional[_Iterable[_Union[CursorReturned, _Mapping]]] = ..., outgoing: _Optional[_Union[OutgoingMessages, _Mapping]] = ..., handled: _Optional[_Iterable[int]] = ...) -> None: ...

class OutgoingMessages(_message.Message):
    __slots__ = ("first_number", "offsets", "to_itself")
    FIRST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TO_ITSELF_FIELD_NUMBER: _ClassVar[int]
    first_number: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    to_itself: bool
    def __init__(self, first_number: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., to_itself: bool = ...) -> None: ...

class CursorReturned(_message.Message):
    __slots__ = ("offsets", "count", "due_us", "lost", "slots", "time_us", "leases", "excused")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DUE_US_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    EXCUSED_FIELD_NUMBER: _ClassVar[int]
    offsets: bytes
    count: int
    due_us: int
    lost: bool
    slots: bytes
    time_us: int
    leases: bytes
    excused: int
    def __init__(self, offsets: _Optional[bytes] = ..., count: _Optional[int] = ..., due_us: _Optional[int] = ..., lost: bool = ..., slots: _Optional[bytes] = ..., time_us: _Optional[int] = ..., leases: _Optional[bytes] = ..., excused: _Optional[int] = ...) -> None: ...

class CursorSnapshotPart(_message.Message):
    __slots__ = ("snapshot_id", "part", "parts", "cursors", "producers", "producers_covered_offset", "transactions", "finished_to", "finished_ranges")
    SNAPSHOT_ID_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    PRODUCERS_COVERED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TRANSACTIONS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_TO_FIELD_NUMBER: _ClassVar[int]
    FINISHED_RANGES_FIELD_NUMBER: _ClassVar[int]
    snapshot_id: int
    part: int
    parts: int
    cursors: _containers.RepeatedCompositeFieldContainer[CursorState]
    producers: _containers.RepeatedScalarFieldContainer[bytes]
    producers_covered_offset: int
    transactions: _containers.RepeatedCompositeFieldContainer[TransactionPiece]
    finished_to: int
    finished_ranges: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, snapshot_id: _Optional[int] = ..., part: _Optional[int] = ..., parts: _Optional[int] = ..., cursors: _Optional[_Iterable[_Union[CursorState, _Mapping]]] = ..., producers: _Optional[_Iterable[bytes]] = ..., producers_covered_offset: _Optional[int] = ..., transactions: _Optional[_Iterable[_Union[TransactionPiece, _Mapping]]] = ..., finished_to: _Optional[int] = ..., finished_ranges: _Optional[_Iterable[int]] = ...) -> None: ...

class CursorState(_message.Message):
    __slots__ = ("subscription", "subscription_id", "type", "floor", "acked", "delivery_counts", "seeks", "returned", "outgoing", "positions", "holds")
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    ACKED_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_COUNTS_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIELD_NUMBER: _ClassVar[int]
    OUTGOING_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    subscription: str
    subscription_id: int
    type: _metadata_pb2.SubscriptionType
    floor: int
    acked: bytes
    delivery_counts: _containers.RepeatedScalarFieldContainer[int]
    seeks: int
    returned: _containers.RepeatedCompositeFieldContainer[CursorReturned]
    outgoing: OutgoingMessages
    positions: int
    holds: _containers.RepeatedCompositeFieldContainer[CursorHold]
    def __init__(self, subscription: _Optional[str] = ..., subscription_id: _Optional[int] = ..., type: _Optional[_Union[_metadata_pb2.SubscriptionType, str]] = ..., floor: _Optional[int] = ..., acked: _Optional[bytes] = ..., delivery_counts: _Optional[_Iterable[int]] = ..., seeks: _Optional[int] = ..., returned: _Optional[_Iterable[_Union[CursorReturned, _Mapping]]] = ..., outgoing: _Optional[_Union[OutgoingMessages, _Mapping]] = ..., positions: _Optional[int] = ..., holds: _Optional[_Iterable[_Union[CursorHold, _Mapping]]] = ...) -> None: ...

class ProducerTableChunk(_message.Message):
    __slots__ = ("producers", "frontiers", "idempotency_keys", "awaits_idempotency_keys")
    PRODUCERS_FIELD_NUMBER: _ClassVar[int]
    FRONTIERS_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEYS_FIELD_NUMBER: _ClassVar[int]
    AWAITS_IDEMPOTENCY_KEYS_FIELD_NUMBER: _ClassVar[int]
    producers: _containers.RepeatedCompositeFieldContainer[ProducerTableEntry]
    frontiers: _containers.RepeatedCompositeFieldContainer[FrontierStep]
    idempotency_keys: IdempotencyKeys
    awaits_idempotency_keys: bool
    def __init__(self, producers: _Optional[_Iterable[_Union[ProducerTableEntry, _Mapping]]] = ..., frontiers: _Optional[_Iterable[_Union[FrontierStep, _Mapping]]] = ..., idempotency_keys: _Optional[_Union[IdempotencyKeys, _Mapping]] = ..., awaits_idempotency_keys: bool = ...) -> None: ...

class IdempotencyKeys(_message.Message):
    __slots__ = ("shard_id", "fingerprints", "offsets", "times_us", "checksums")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINTS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    TIMES_US_FIELD_NUMBER: _ClassVar[int]
    CHECKSUMS_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    fingerprints: bytes
    offsets: bytes
    times_us: bytes
    checksums: bytes
    def __init__(self, shard_id: _Optional[int] = ..., fingerprints: _Optional[bytes] = ..., offsets: _Optional[bytes] = ..., times_us: _Optional[bytes] = ..., checksums: _Optional[bytes] = ...) -> None: ...

class FrontierStep(_message.Message):
    __slots__ = ("origin", "first_slot", "last_slot", "end_position")
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    END_POSITION_FIELD_NUMBER: _ClassVar[int]
    origin: bytes
    first_slot: int
    last_slot: int
    end_position: int
    def __init__(self, origin: _Optional[bytes] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., end_position: _Optional[int] = ...) -> None: ...

class ProducerTableEntry(_message.Message):
    __slots__ = ("producer_id", "epoch", "last_sequence", "named", "last_time_us", "batches", "stored_epoch", "inherited", "inherited_last")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    NAMED_FIELD_NUMBER: _ClassVar[int]
    LAST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    STORED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    INHERITED_LAST_FIELD_NUMBER: _ClassVar[int]
    producer_id: bytes
    epoch: int
    last_sequence: int
    named: bool
    last_time_us: int
    batches: _containers.RepeatedCompositeFieldContainer[StoredBatch]
    stored_epoch: int
    inherited: _containers.RepeatedCompositeFieldContainer[InheritedSequence]
    inherited_last: int
    def __init__(self, producer_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., last_sequence: _Optional[int] = ..., named: bool = ..., last_time_us: _Optional[int] = ..., batches: _Optional[_Iterable[_Union[StoredBatch, _Mapping]]] = ..., stored_epoch: _Optional[int] = ..., inherited: _Optional[_Iterable[_Union[InheritedSequence, _Mapping]]] = ..., inherited_last: _Optional[int] = ...) -> None: ...

class InheritedSequence(_message.Message):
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

class StoredBatch(_message.Message):
    __slots__ = ("first_sequence", "last_sequence", "first_offset")
    FIRST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    LAST_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    first_sequence: int
    last_sequence: int
    first_offset: int
    def __init__(self, first_sequence: _Optional[int] = ..., last_sequence: _Optional[int] = ..., first_offset: _Optional[int] = ...) -> None: ...
