from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ShardState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SHARD_STATE_UNSPECIFIED: _ClassVar[ShardState]
    SHARD_STATE_OPEN: _ClassVar[ShardState]
    SHARD_STATE_SEALED: _ClassVar[ShardState]
    SHARD_STATE_DELETING: _ClassVar[ShardState]

class LedgerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEDGER_STATE_UNSPECIFIED: _ClassVar[LedgerState]
    LEDGER_STATE_OPEN: _ClassVar[LedgerState]
    LEDGER_STATE_IN_RECOVERY: _ClassVar[LedgerState]
    LEDGER_STATE_CLOSED: _ClassVar[LedgerState]

class LedgerPurpose(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEDGER_PURPOSE_UNSPECIFIED: _ClassVar[LedgerPurpose]
    LEDGER_PURPOSE_DATA: _ClassVar[LedgerPurpose]
    LEDGER_PURPOSE_CURSOR: _ClassVar[LedgerPurpose]

class SubscriptionType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SUBSCRIPTION_TYPE_UNSPECIFIED: _ClassVar[SubscriptionType]
    SUBSCRIPTION_TYPE_STREAM: _ClassVar[SubscriptionType]
    SUBSCRIPTION_TYPE_QUEUE: _ClassVar[SubscriptionType]
    SUBSCRIPTION_TYPE_KAFKA: _ClassVar[SubscriptionType]

class CopyReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COPY_REASON_UNSPECIFIED: _ClassVar[CopyReason]
    COPY_REASON_UNREPLICATED: _ClassVar[CopyReason]
    COPY_REASON_LOST: _ClassVar[CopyReason]
    COPY_REASON_DRAINING: _ClassVar[CopyReason]
    COPY_REASON_REBALANCE: _ClassVar[CopyReason]
    COPY_REASON_SCRUB: _ClassVar[CopyReason]

class Goal(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GOAL_UNSPECIFIED: _ClassVar[Goal]
    GOAL_BYTES: _ClassVar[Goal]
    GOAL_SEGMENTS: _ClassVar[Goal]
    GOAL_BROKERS: _ClassVar[Goal]

class OperationState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OPERATION_STATE_UNSPECIFIED: _ClassVar[OperationState]
    OPERATION_STATE_RUNNING: _ClassVar[OperationState]
    OPERATION_STATE_PAUSED: _ClassVar[OperationState]
    OPERATION_STATE_CANCELLED: _ClassVar[OperationState]
    OPERATION_STATE_DONE: _ClassVar[OperationState]

class MoveState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MOVE_STATE_UNSPECIFIED: _ClassVar[MoveState]
    MOVE_STATE_PENDING: _ClassVar[MoveState]
    MOVE_STATE_DONE: _ClassVar[MoveState]
    MOVE_STATE_SKIPPED: _ClassVar[MoveState]

class CutKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CUT_KIND_UNSPECIFIED: _ClassVar[CutKind]
    CUT_KIND_SPLIT: _ClassVar[CutKind]
    CUT_KIND_MERGE: _ClassVar[CutKind]

class AutoScaling(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    AUTO_SCALING_UNSPECIFIED: _ClassVar[AutoScaling]
    AUTO_SCALING_ON: _ClassVar[AutoScaling]
    AUTO_SCALING_OFF: _ClassVar[AutoScaling]
    AUTO_SCALING_BY_USE: _ClassVar[AutoScaling]

class QuotaAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    QUOTA_ACTION_UNSPECIFIED: _ClassVar[QuotaAction]
    QUOTA_ACTION_WAIT: _ClassVar[QuotaAction]
    QUOTA_ACTION_DROP_OLDEST: _ClassVar[QuotaAction]

class Cleanup(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLEANUP_UNSPECIFIED: _ClassVar[Cleanup]
    CLEANUP_DELETE: _ClassVar[Cleanup]
    CLEANUP_COMPACT: _ClassVar[Cleanup]
    CLEANUP_COMPACT_DELETE: _ClassVar[Cleanup]

class RackMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RACK_MODE_UNSPECIFIED: _ClassVar[RackMode]
    RACK_MODE_PREFER: _ClassVar[RackMode]
    RACK_MODE_STRICT: _ClassVar[RackMode]

class LinkState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LINK_STATE_UNSPECIFIED: _ClassVar[LinkState]
    LINK_STATE_WAITING: _ClassVar[LinkState]
    LINK_STATE_PAIRED: _ClassVar[LinkState]
    LINK_STATE_LEAVING: _ClassVar[LinkState]

class TopicPurpose(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TOPIC_PURPOSE_UNSPECIFIED: _ClassVar[TopicPurpose]
    TOPIC_PURPOSE_DEAD_LETTERS: _ClassVar[TopicPurpose]
    TOPIC_PURPOSE_SCHEDULE: _ClassVar[TopicPurpose]

class ReplicationState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REPLICATION_STATE_UNSPECIFIED: _ClassVar[ReplicationState]
    REPLICATION_STATE_ADDING: _ClassVar[ReplicationState]
    REPLICATION_STATE_COPIED: _ClassVar[ReplicationState]
    REPLICATION_STATE_REMOVING: _ClassVar[ReplicationState]
    REPLICATION_STATE_CONFLICT: _ClassVar[ReplicationState]

class BookieState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BOOKIE_STATE_UNSPECIFIED: _ClassVar[BookieState]
    BOOKIE_STATE_WRITABLE: _ClassVar[BookieState]
    BOOKIE_STATE_READ_ONLY: _ClassVar[BookieState]
    BOOKIE_STATE_DRAINING: _ClassVar[BookieState]

class PortRisk(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PORT_RISK_UNSPECIFIED: _ClassVar[PortRisk]
    PORT_RISK_OPEN_UNLESS_ENFORCED: _ClassVar[PortRisk]
    PORT_RISK_OPEN: _ClassVar[PortRisk]
SHARD_STATE_UNSPECIFIED: ShardState
SHARD_STATE_OPEN: ShardState
SHARD_STATE_SEALED: ShardState
SHARD_STATE_DELETING: ShardState
LEDGER_STATE_UNSPECIFIED: LedgerState
LEDGER_STATE_OPEN: LedgerState
LEDGER_STATE_IN_RECOVERY: LedgerState
LEDGER_STATE_CLOSED: LedgerState
LEDGER_PURPOSE_UNSPECIFIED: LedgerPurpose
LEDGER_PURPOSE_DATA: LedgerPurpose
LEDGER_PURPOSE_CURSOR: LedgerPurpose
SUBSCRIPTION_TYPE_UNSPECIFIED: SubscriptionType
SUBSCRIPTION_TYPE_STREAM: SubscriptionType
SUBSCRIPTION_TYPE_QUEUE: SubscriptionType
SUBSCRIPTION_TYPE_KAFKA: SubscriptionType
COPY_REASON_UNSPECIFIED: CopyReason
COPY_REASON_UNREPLICATED: CopyReason
COPY_REASON_LOST: CopyReason
COPY_REASON_DRAINING: CopyReason
COPY_REASON_REBALANCE: CopyReason
COPY_REASON_SCRUB: CopyReason
GOAL_UNSPECIFIED: Goal
GOAL_BYTES: Goal
GOAL_SEGMENTS: Goal
GOAL_BROKERS: Goal
OPERATION_STATE_UNSPECIFIED: OperationState
OPERATION_STATE_RUNNING: OperationState
OPERATION_STATE_PAUSED: OperationState
OPERATION_STATE_CANCELLED: OperationState
OPERATION_STATE_DONE: OperationState
MOVE_STATE_UNSPECIFIED: MoveState
MOVE_STATE_PENDING: MoveState
MOVE_STATE_DONE: MoveState
MOVE_STATE_SKIPPED: MoveState
CUT_KIND_UNSPECIFIED: CutKind
CUT_KIND_SPLIT: CutKind
CUT_KIND_MERGE: CutKind
AUTO_SCALING_UNSPECIFIED: AutoScaling
AUTO_SCALING_ON: AutoScaling
AUTO_SCALING_OFF: AutoScaling
AUTO_SCALING_BY_USE: AutoScaling
QUOTA_ACTION_UNSPECIFIED: QuotaAction
QUOTA_ACTION_WAIT: QuotaAction
QUOTA_ACTION_DROP_OLDEST: QuotaAction
CLEANUP_UNSPECIFIED: Cleanup
CLEANUP_DELETE: Cleanup
CLEANUP_COMPACT: Cleanup
CLEANUP_COMPACT_DELETE: Cleanup
RACK_MODE_UNSPECIFIED: RackMode
RACK_MODE_PREFER: RackMode
RACK_MODE_STRICT: RackMode
LINK_STATE_UNSPECIFIED: LinkState
LINK_STATE_WAITING: LinkState
LINK_STATE_PAIRED: LinkState
LINK_STATE_LEAVING: LinkState
TOPIC_PURPOSE_UNSPECIFIED: TopicPurpose
TOPIC_PURPOSE_DEAD_LETTERS: TopicPurpose
TOPIC_PURPOSE_SCHEDULE: TopicPurpose
REPLICATION_STATE_UNSPECIFIED: ReplicationState
REPLICATION_STATE_ADDING: ReplicationState
REPLICATION_STATE_COPIED: ReplicationState
REPLICATION_STATE_REMOVING: ReplicationState
REPLICATION_STATE_CONFLICT: ReplicationState
BOOKIE_STATE_UNSPECIFIED: BookieState
BOOKIE_STATE_WRITABLE: BookieState
BOOKIE_STATE_READ_ONLY: BookieState
BOOKIE_STATE_DRAINING: BookieState
PORT_RISK_UNSPECIFIED: PortRisk
PORT_RISK_OPEN_UNLESS_ENFORCED: PortRisk
PORT_RISK_OPEN: PortRisk

class Owner(_message.Message):
    __slots__ = ("broker_id", "session")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    session: int
    def __init__(self, broker_id: _Optional[str] = ..., session: _Optional[int] = ...) -> None: ...

class Segment(_message.Message):
    __slots__ = ("ledger_id", "first_offset", "first_time_us", "messages", "bytes", "timestamps", "merge", "trimmed", "erased")
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    FIRST_TIME_US_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMPS_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    TRIMMED_FIELD_NUMBER: _ClassVar[int]
    ERASED_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    first_offset: int
    first_time_us: int
    messages: int
    bytes: int
    timestamps: TimestampBounds
    merge: int
    trimmed: int
    erased: int
    def __init__(self, ledger_id: _Optional[int] = ..., first_offset: _Optional[int] = ..., first_time_us: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., timestamps: _Optional[_Union[TimestampBounds, _Mapping]] = ..., merge: _Optional[int] = ..., trimmed: _Optional[int] = ..., erased: _Optional[int] = ...) -> None: ...

class TimestampBounds(_message.Message):
    __slots__ = ("max_ms", "ahead_ms")
    MAX_MS_FIELD_NUMBER: _ClassVar[int]
    AHEAD_MS_FIELD_NUMBER: _ClassVar[int]
    max_ms: int
    ahead_ms: int
    def __init__(self, max_ms: _Optional[int] = ..., ahead_ms: _Optional[int] = ...) -> None: ...

class ShardRecord(_message.Message):
    __slots__ = ("shard_id", "topic", "state", "epoch", "owner", "first_slot", "last_slot", "parents", "start_offset", "segments", "first_page", "pages", "next_ledger", "cursor_ledger", "next_cursor", "inline_cursors", "created_us", "floor_time_us", "kept_from", "lost_ends", "restored_ends", "kept_ends", "merged_at", "compaction", "archive", "exclusive_epoch", "exclusive", "added")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    FIRST_PAGE_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_LEDGER_FIELD_NUMBER: _ClassVar[int]
    CURSOR_LEDGER_FIELD_NUMBER: _ClassVar[int]
    NEXT_CURSOR_FIELD_NUMBER: _ClassVar[int]
    INLINE_CURSORS_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    FLOOR_TIME_US_FIELD_NUMBER: _ClassVar[int]
    KEPT_FROM_FIELD_NUMBER: _ClassVar[int]
    LOST_ENDS_FIELD_NUMBER: _ClassVar[int]
    RESTORED_ENDS_FIELD_NUMBER: _ClassVar[int]
    KEPT_ENDS_FIELD_NUMBER: _ClassVar[int]
    MERGED_AT_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    topic: str
    state: ShardState
    epoch: int
    owner: Owner
    first_slot: int
    last_slot: int
    parents: _containers.RepeatedScalarFieldContainer[int]
    start_offset: int
    segments: _containers.RepeatedCompositeFieldContainer[Segment]
    first_page: int
    pages: int
    next_ledger: int
    cursor_ledger: int
    next_cursor: int
    inline_cursors: bytes
    created_us: int
    floor_time_us: int
    kept_from: int
    lost_ends: int
    restored_ends: _containers.RepeatedCompositeFieldContainer[RestoredEnd]
    kept_ends: int
    merged_at: int
    compaction: CompactionState
    archive: ArchiveRange
    exclusive_epoch: int
    exclusive: bool
    added: bool
    def __init__(self, shard_id: _Optional[int] = ..., topic: _Optional[str] = ..., state: _Optional[_Union[ShardState, str]] = ..., epoch: _Optional[int] = ..., owner: _Optional[_Union[Owner, _Mapping]] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., parents: _Optional[_Iterable[int]] = ..., start_offset: _Optional[int] = ..., segments: _Optional[_Iterable[_Union[Segment, _Mapping]]] = ..., first_page: _Optional[int] = ..., pages: _Optional[int] = ..., next_ledger: _Optional[int] = ..., cursor_ledger: _Optional[int] = ..., next_cursor: _Optional[int] = ..., inline_cursors: _Optional[bytes] = ..., created_us: _Optional[int] = ..., floor_time_us: _Optional[int] = ..., kept_from: _Optional[int] = ..., lost_ends: _Optional[int] = ..., restored_ends: _Optional[_Iterable[_Union[RestoredEnd, _Mapping]]] = ..., kept_ends: _Optional[int] = ..., merged_at: _Optional[int] = ..., compaction: _Optional[_Union[CompactionState, _Mapping]] = ..., archive: _Optional[_Union[ArchiveRange, _Mapping]] = ..., exclusive_epoch: _Optional[int] = ..., exclusive: bool = ..., added: bool = ...) -> None: ...

class RestoredEnd(_message.Message):
    __slots__ = ("skips", "offset")
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    skips: int
    offset: int
    def __init__(self, skips: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ArchiveRange(_message.Message):
    __slots__ = ("first", "next", "start_offset", "end_offset", "start_time_us", "end_time_us", "start_bytes", "end_bytes", "topic_created_us")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    START_OFFSET_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    START_TIME_US_FIELD_NUMBER: _ClassVar[int]
    END_TIME_US_FIELD_NUMBER: _ClassVar[int]
    START_BYTES_FIELD_NUMBER: _ClassVar[int]
    END_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOPIC_CREATED_US_FIELD_NUMBER: _ClassVar[int]
    first: int
    next: int
    start_offset: int
    end_offset: int
    start_time_us: int
    end_time_us: int
    start_bytes: int
    end_bytes: int
    topic_created_us: int
    def __init__(self, first: _Optional[int] = ..., next: _Optional[int] = ..., start_offset: _Optional[int] = ..., end_offset: _Optional[int] = ..., start_time_us: _Optional[int] = ..., end_time_us: _Optional[int] = ..., start_bytes: _Optional[int] = ..., end_bytes: _Optional[int] = ..., topic_created_us: _Optional[int] = ...) -> None: ...

class CompactionState(_message.Message):
    __slots__ = ("next_ledger", "compacted_to", "rewritten_to", "rewrites", "purged_to", "marks", "is_emptied", "sent_to", "sent_origin", "routed_to", "routed_by", "routed_among", "superseded", "uncertain_below", "uncompared_us", "merges")
    NEXT_LEDGER_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_TO_FIELD_NUMBER: _ClassVar[int]
    REWRITTEN_TO_FIELD_NUMBER: _ClassVar[int]
    REWRITES_FIELD_NUMBER: _ClassVar[int]
    PURGED_TO_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    IS_EMPTIED_FIELD_NUMBER: _ClassVar[int]
    SENT_TO_FIELD_NUMBER: _ClassVar[int]
    SENT_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    ROUTED_TO_FIELD_NUMBER: _ClassVar[int]
    ROUTED_BY_FIELD_NUMBER: _ClassVar[int]
    ROUTED_AMONG_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDED_FIELD_NUMBER: _ClassVar[int]
    UNCERTAIN_BELOW_FIELD_NUMBER: _ClassVar[int]
    UNCOMPARED_US_FIELD_NUMBER: _ClassVar[int]
    MERGES_FIELD_NUMBER: _ClassVar[int]
    next_ledger: int
    compacted_to: int
    rewritten_to: int
    rewrites: int
    purged_to: int
    marks: _containers.RepeatedCompositeFieldContainer[TombstoneMark]
    is_emptied: bool
    sent_to: int
    sent_origin: bytes
    routed_to: int
    routed_by: int
    routed_among: int
    superseded: _containers.RepeatedScalarFieldContainer[int]
    uncertain_below: int
    uncompared_us: int
    merges: int
    def __init__(self, next_ledger: _Optional[int] = ..., compacted_to: _Optional[int] = ..., rewritten_to: _Optional[int] = ..., rewrites: _Optional[int] = ..., purged_to: _Optional[int] = ..., marks: _Optional[_Iterable[_Union[TombstoneMark, _Mapping]]] = ..., is_emptied: bool = ..., sent_to: _Optional[int] = ..., sent_origin: _Optional[bytes] = ..., routed_to: _Optional[int] = ..., routed_by: _Optional[int] = ..., routed_among: _Optional[int] = ..., superseded: _Optional[_Iterable[int]] = ..., uncertain_below: _Optional[int] = ..., uncompared_us: _Optional[int] = ..., merges: _Optional[int] = ...) -> None: ...

class TombstoneMark(_message.Message):
    __slots__ = ("offset", "time_us")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    offset: int
    time_us: int
    def __init__(self, offset: _Optional[int] = ..., time_us: _Optional[int] = ...) -> None: ...

class SegmentPage(_message.Message):
    __slots__ = ("segments",)
    SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    segments: _containers.RepeatedCompositeFieldContainer[Segment]
    def __init__(self, segments: _Optional[_Iterable[_Union[Segment, _Mapping]]] = ...) -> None: ...

class Fragment(_message.Message):
    __slots__ = ("first_entry", "bookies")
    FIRST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    BOOKIES_FIELD_NUMBER: _ClassVar[int]
    first_entry: int
    bookies: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, first_entry: _Optional[int] = ..., bookies: _Optional[_Iterable[str]] = ...) -> None: ...

class LedgerRecord(_message.Message):
    __slots__ = ("ledger_id", "shard_id", "purpose", "state", "epoch", "token", "write_quorum", "ack_quorum", "fragments", "last_entry", "length", "created_us", "copy", "possible_bookies", "rack_members_max", "racks", "merged", "offset_reuses")
    class RacksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    WRITE_QUORUM_FIELD_NUMBER: _ClassVar[int]
    ACK_QUORUM_FIELD_NUMBER: _ClassVar[int]
    FRAGMENTS_FIELD_NUMBER: _ClassVar[int]
    LAST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    POSSIBLE_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    RACK_MEMBERS_MAX_FIELD_NUMBER: _ClassVar[int]
    RACKS_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    OFFSET_REUSES_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    shard_id: int
    purpose: LedgerPurpose
    state: LedgerState
    epoch: int
    token: bytes
    write_quorum: int
    ack_quorum: int
    fragments: _containers.RepeatedCompositeFieldContainer[Fragment]
    last_entry: int
    length: int
    created_us: int
    copy: CopyClaim
    possible_bookies: _containers.RepeatedScalarFieldContainer[str]
    rack_members_max: int
    racks: _containers.ScalarMap[str, str]
    merged: Segment
    offset_reuses: int
    def __init__(self, ledger_id: _Optional[int] = ..., shard_id: _Optional[int] = ..., purpose: _Optional[_Union[LedgerPurpose, str]] = ..., state: _Optional[_Union[LedgerState, str]] = ..., epoch: _Optional[int] = ..., token: _Optional[bytes] = ..., write_quorum: _Optional[int] = ..., ack_quorum: _Optional[int] = ..., fragments: _Optional[_Iterable[_Union[Fragment, _Mapping]]] = ..., last_entry: _Optional[int] = ..., length: _Optional[int] = ..., created_us: _Optional[int] = ..., copy: _Optional[_Union[CopyClaim, _Mapping]] = ..., possible_bookies: _Optional[_Iterable[str]] = ..., rack_members_max: _Optional[int] = ..., racks: _Optional[_Mapping[str, str]] = ..., merged: _Optional[_Union[Segment, _Mapping]] = ..., offset_reuses: _Optional[int] = ...) -> None: ...

class CopyClaim(_message.Message):
    __slots__ = ("target", "replaces", "mark", "since_us")
    TARGET_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    target: str
    replaces: str
    mark: bytes
    since_us: int
    def __init__(self, target: _Optional[str] = ..., replaces: _Optional[str] = ..., mark: _Optional[bytes] = ..., since_us: _Optional[int] = ...) -> None: ...

class CopyTask(_message.Message):
    __slots__ = ("ledger_id", "place", "target", "reason", "operation", "first_entry", "last_entry", "created_us", "problem", "size_bytes", "ack_quorum")
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    FIRST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    LAST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ACK_QUORUM_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    place: str
    target: str
    reason: CopyReason
    operation: str
    first_entry: int
    last_entry: int
    created_us: int
    problem: str
    size_bytes: int
    ack_quorum: int
    def __init__(self, ledger_id: _Optional[int] = ..., place: _Optional[str] = ..., target: _Optional[str] = ..., reason: _Optional[_Union[CopyReason, str]] = ..., operation: _Optional[str] = ..., first_entry: _Optional[int] = ..., last_entry: _Optional[int] = ..., created_us: _Optional[int] = ..., problem: _Optional[str] = ..., size_bytes: _Optional[int] = ..., ack_quorum: _Optional[int] = ...) -> None: ...

class Drain(_message.Message):
    __slots__ = ("bookie_id", "since_us", "operation")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    since_us: int
    operation: str
    def __init__(self, bookie_id: _Optional[str] = ..., since_us: _Optional[int] = ..., operation: _Optional[str] = ...) -> None: ...

class Loss(_message.Message):
    __slots__ = ("bookie_id", "since_us", "given_up", "address", "rack")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    SINCE_US_FIELD_NUMBER: _ClassVar[int]
    GIVEN_UP_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    since_us: int
    given_up: bool
    address: str
    rack: str
    def __init__(self, bookie_id: _Optional[str] = ..., since_us: _Optional[int] = ..., given_up: bool = ..., address: _Optional[str] = ..., rack: _Optional[str] = ...) -> None: ...

class RepairSettings(_message.Message):
    __slots__ = ("enabled", "delay_s", "bytes_per_s", "maintenance_until_us", "keep_deleted_s", "adaptive")
    class MaintenanceUntilUsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    DELAY_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    KEEP_DELETED_S_FIELD_NUMBER: _ClassVar[int]
    ADAPTIVE_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    delay_s: float
    bytes_per_s: int
    maintenance_until_us: _containers.ScalarMap[str, int]
    keep_deleted_s: int
    adaptive: bool
    def __init__(self, enabled: bool = ..., delay_s: _Optional[float] = ..., bytes_per_s: _Optional[int] = ..., maintenance_until_us: _Optional[_Mapping[str, int]] = ..., keep_deleted_s: _Optional[int] = ..., adaptive: bool = ...) -> None: ...

class BookiePace(_message.Message):
    __slots__ = ("work", "limit", "bytes_per_s", "copies_per_s", "above_floor", "unchecked")
    WORK_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    COPIES_PER_S_FIELD_NUMBER: _ClassVar[int]
    ABOVE_FLOOR_FIELD_NUMBER: _ClassVar[int]
    UNCHECKED_FIELD_NUMBER: _ClassVar[int]
    work: str
    limit: str
    bytes_per_s: int
    copies_per_s: float
    above_floor: bool
    unchecked: int
    def __init__(self, work: _Optional[str] = ..., limit: _Optional[str] = ..., bytes_per_s: _Optional[int] = ..., copies_per_s: _Optional[float] = ..., above_floor: bool = ..., unchecked: _Optional[int] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("operation_id", "goal", "state", "bytes_per_s", "revision", "moves", "size_bytes", "pages", "mark", "rollback_of", "created_us", "updated_us", "ended_us", "moves_done", "bytes_done", "moves_skipped", "bytes_skipped", "rate", "problems", "trigger", "adaptive")
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    GOAL_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_OF_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    UPDATED_US_FIELD_NUMBER: _ClassVar[int]
    ENDED_US_FIELD_NUMBER: _ClassVar[int]
    MOVES_DONE_FIELD_NUMBER: _ClassVar[int]
    BYTES_DONE_FIELD_NUMBER: _ClassVar[int]
    MOVES_SKIPPED_FIELD_NUMBER: _ClassVar[int]
    BYTES_SKIPPED_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    TRIGGER_FIELD_NUMBER: _ClassVar[int]
    ADAPTIVE_FIELD_NUMBER: _ClassVar[int]
    operation_id: str
    goal: Goal
    state: OperationState
    bytes_per_s: int
    revision: int
    moves: int
    size_bytes: int
    pages: int
    mark: bytes
    rollback_of: str
    created_us: int
    updated_us: int
    ended_us: int
    moves_done: int
    bytes_done: int
    moves_skipped: int
    bytes_skipped: int
    rate: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    trigger: str
    adaptive: bool
    def __init__(self, operation_id: _Optional[str] = ..., goal: _Optional[_Union[Goal, str]] = ..., state: _Optional[_Union[OperationState, str]] = ..., bytes_per_s: _Optional[int] = ..., revision: _Optional[int] = ..., moves: _Optional[int] = ..., size_bytes: _Optional[int] = ..., pages: _Optional[int] = ..., mark: _Optional[bytes] = ..., rollback_of: _Optional[str] = ..., created_us: _Optional[int] = ..., updated_us: _Optional[int] = ..., ended_us: _Optional[int] = ..., moves_done: _Optional[int] = ..., bytes_done: _Optional[int] = ..., moves_skipped: _Optional[int] = ..., bytes_skipped: _Optional[int] = ..., rate: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., trigger: _Optional[str] = ..., adaptive: bool = ...) -> None: ...

class MovePage(_message.Message):
    __slots__ = ("bookies", "moves")
    BOOKIES_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    bookies: _containers.RepeatedScalarFieldContainer[str]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    def __init__(self, bookies: _Optional[_Iterable[str]] = ..., moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ...) -> None: ...

class Move(_message.Message):
    __slots__ = ("ledger_id", "source", "target", "size_bytes", "state", "reason", "shard_id", "wanted")
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    source: int
    target: int
    size_bytes: int
    state: MoveState
    reason: str
    shard_id: int
    wanted: Replicas
    def __init__(self, ledger_id: _Optional[int] = ..., source: _Optional[int] = ..., target: _Optional[int] = ..., size_bytes: _Optional[int] = ..., state: _Optional[_Union[MoveState, str]] = ..., reason: _Optional[str] = ..., shard_id: _Optional[int] = ..., wanted: _Optional[_Union[Replicas, _Mapping]] = ...) -> None: ...

class LayoutShard(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot", "state", "parents", "born_epoch", "added")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    BORN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    state: ShardState
    parents: _containers.RepeatedScalarFieldContainer[int]
    born_epoch: int
    added: bool
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ..., state: _Optional[_Union[ShardState, str]] = ..., parents: _Optional[_Iterable[int]] = ..., born_epoch: _Optional[int] = ..., added: bool = ...) -> None: ...

class CutShard(_message.Message):
    __slots__ = ("shard_id", "first_slot", "last_slot")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_SLOT_FIELD_NUMBER: _ClassVar[int]
    LAST_SLOT_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    first_slot: int
    last_slot: int
    def __init__(self, shard_id: _Optional[int] = ..., first_slot: _Optional[int] = ..., last_slot: _Optional[int] = ...) -> None: ...

class Cut(_message.Message):
    __slots__ = ("time_us", "kind", "reason", "mark", "parents", "children")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    CHILDREN_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    kind: CutKind
    reason: str
    mark: bytes
    parents: _containers.RepeatedCompositeFieldContainer[CutShard]
    children: _containers.RepeatedCompositeFieldContainer[CutShard]
    def __init__(self, time_us: _Optional[int] = ..., kind: _Optional[_Union[CutKind, str]] = ..., reason: _Optional[str] = ..., mark: _Optional[bytes] = ..., parents: _Optional[_Iterable[_Union[CutShard, _Mapping]]] = ..., children: _Optional[_Iterable[_Union[CutShard, _Mapping]]] = ...) -> None: ...

class Scaling(_message.Message):
    __slots__ = ("split_us", "merged_us", "quiet_s", "quiet_us")
    SPLIT_US_FIELD_NUMBER: _ClassVar[int]
    MERGED_US_FIELD_NUMBER: _ClassVar[int]
    QUIET_S_FIELD_NUMBER: _ClassVar[int]
    QUIET_US_FIELD_NUMBER: _ClassVar[int]
    split_us: int
    merged_us: int
    quiet_s: int
    quiet_us: int
    def __init__(self, split_us: _Optional[int] = ..., merged_us: _Optional[int] = ..., quiet_s: _Optional[int] = ..., quiet_us: _Optional[int] = ...) -> None: ...

class ScalingPolicy(_message.Message):
    __slots__ = ("auto", "min_shards", "max_shards", "split_above")
    AUTO_FIELD_NUMBER: _ClassVar[int]
    MIN_SHARDS_FIELD_NUMBER: _ClassVar[int]
    MAX_SHARDS_FIELD_NUMBER: _ClassVar[int]
    SPLIT_ABOVE_FIELD_NUMBER: _ClassVar[int]
    auto: AutoScaling
    min_shards: int
    max_shards: int
    split_above: int
    def __init__(self, auto: _Optional[_Union[AutoScaling, str]] = ..., min_shards: _Optional[int] = ..., max_shards: _Optional[int] = ..., split_above: _Optional[int] = ...) -> None: ...

class KeepingPolicy(_message.Message):
    __slots__ = ("retention_us", "retention_bytes", "ttl_us", "quota_bytes", "quota_action", "expire_subscriptions_us", "cleanup", "compaction_lag_us", "compaction_max_lag_us", "compaction_ratio", "tombstone_retention_us", "compare_keys", "erase_deleted", "idempotency_window_us", "pulsar_deduplication", "pulsar_schemas", "max_message_bytes")
    RETENTION_US_FIELD_NUMBER: _ClassVar[int]
    RETENTION_BYTES_FIELD_NUMBER: _ClassVar[int]
    TTL_US_FIELD_NUMBER: _ClassVar[int]
    QUOTA_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUOTA_ACTION_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_SUBSCRIPTIONS_US_FIELD_NUMBER: _ClassVar[int]
    CLEANUP_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_LAG_US_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_MAX_LAG_US_FIELD_NUMBER: _ClassVar[int]
    COMPACTION_RATIO_FIELD_NUMBER: _ClassVar[int]
    TOMBSTONE_RETENTION_US_FIELD_NUMBER: _ClassVar[int]
    COMPARE_KEYS_FIELD_NUMBER: _ClassVar[int]
    ERASE_DELETED_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_WINDOW_US_FIELD_NUMBER: _ClassVar[int]
    PULSAR_DEDUPLICATION_FIELD_NUMBER: _ClassVar[int]
    PULSAR_SCHEMAS_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    retention_us: int
    retention_bytes: int
    ttl_us: int
    quota_bytes: int
    quota_action: QuotaAction
    expire_subscriptions_us: int
    cleanup: Cleanup
    compaction_lag_us: int
    compaction_max_lag_us: int
    compaction_ratio: float
    tombstone_retention_us: int
    compare_keys: bool
    erase_deleted: bool
    idempotency_window_us: int
    pulsar_deduplication: bool
    pulsar_schemas: str
    max_message_bytes: int
    def __init__(self, retention_us: _Optional[int] = ..., retention_bytes: _Optional[int] = ..., ttl_us: _Optional[int] = ..., quota_bytes: _Optional[int] = ..., quota_action: _Optional[_Union[QuotaAction, str]] = ..., expire_subscriptions_us: _Optional[int] = ..., cleanup: _Optional[_Union[Cleanup, str]] = ..., compaction_lag_us: _Optional[int] = ..., compaction_max_lag_us: _Optional[int] = ..., compaction_ratio: _Optional[float] = ..., tombstone_retention_us: _Optional[int] = ..., compare_keys: bool = ..., erase_deleted: bool = ..., idempotency_window_us: _Optional[int] = ..., pulsar_deduplication: bool = ..., pulsar_schemas: _Optional[str] = ..., max_message_bytes: _Optional[int] = ...) -> None: ...

class Replicas(_message.Message):
    __slots__ = ("ensemble_size", "write_quorum", "ack_quorum")
    ENSEMBLE_SIZE_FIELD_NUMBER: _ClassVar[int]
    WRITE_QUORUM_FIELD_NUMBER: _ClassVar[int]
    ACK_QUORUM_FIELD_NUMBER: _ClassVar[int]
    ensemble_size: int
    write_quorum: int
    ack_quorum: int
    def __init__(self, ensemble_size: _Optional[int] = ..., write_quorum: _Optional[int] = ..., ack_quorum: _Optional[int] = ...) -> None: ...

class PlacementPolicy(_message.Message):
    __slots__ = ("replicas", "racks")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    RACKS_FIELD_NUMBER: _ClassVar[int]
    replicas: Replicas
    racks: RackMode
    def __init__(self, replicas: _Optional[_Union[Replicas, _Mapping]] = ..., racks: _Optional[_Union[RackMode, str]] = ...) -> None: ...

class TieringPolicy(_message.Message):
    __slots__ = ("offload_after_us", "local_retention_us", "local_bytes")
    OFFLOAD_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    LOCAL_RETENTION_US_FIELD_NUMBER: _ClassVar[int]
    LOCAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    offload_after_us: int
    local_retention_us: int
    local_bytes: int
    def __init__(self, offload_after_us: _Optional[int] = ..., local_retention_us: _Optional[int] = ..., local_bytes: _Optional[int] = ...) -> None: ...

class GeoPolicy(_message.Message):
    __slots__ = ("replicated", "subscriptions")
    REPLICATED_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    replicated: bool
    subscriptions: str
    def __init__(self, replicated: bool = ..., subscriptions: _Optional[str] = ...) -> None: ...

class TopicLink(_message.Message):
    __slots__ = ("state", "link_id", "peer_origins", "is_diverged", "conflict", "held_before_us", "archived_us", "gaps")
    class GapsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    STATE_FIELD_NUMBER: _ClassVar[int]
    LINK_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ORIGINS_FIELD_NUMBER: _ClassVar[int]
    IS_DIVERGED_FIELD_NUMBER: _ClassVar[int]
    CONFLICT_FIELD_NUMBER: _ClassVar[int]
    HELD_BEFORE_US_FIELD_NUMBER: _ClassVar[int]
    ARCHIVED_US_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    state: LinkState
    link_id: int
    peer_origins: _containers.RepeatedScalarFieldContainer[bytes]
    is_diverged: bool
    conflict: str
    held_before_us: int
    archived_us: int
    gaps: _containers.ScalarMap[int, int]
    def __init__(self, state: _Optional[_Union[LinkState, str]] = ..., link_id: _Optional[int] = ..., peer_origins: _Optional[_Iterable[bytes]] = ..., is_diverged: bool = ..., conflict: _Optional[str] = ..., held_before_us: _Optional[int] = ..., archived_us: _Optional[int] = ..., gaps: _Optional[_Mapping[int, int]] = ...) -> None: ...

class Policy(_message.Message):
    __slots__ = ("scaling", "keeping", "tiering", "placement", "geo")
    SCALING_FIELD_NUMBER: _ClassVar[int]
    KEEPING_FIELD_NUMBER: _ClassVar[int]
    TIERING_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    GEO_FIELD_NUMBER: _ClassVar[int]
    scaling: ScalingPolicy
    keeping: KeepingPolicy
    tiering: TieringPolicy
    placement: PlacementPolicy
    geo: GeoPolicy
    def __init__(self, scaling: _Optional[_Union[ScalingPolicy, _Mapping]] = ..., keeping: _Optional[_Union[KeepingPolicy, _Mapping]] = ..., tiering: _Optional[_Union[TieringPolicy, _Mapping]] = ..., placement: _Optional[_Union[PlacementPolicy, _Mapping]] = ..., geo: _Optional[_Union[GeoPolicy, _Mapping]] = ...) -> None: ...

class TopicRecord(_message.Message):
    __slots__ = ("topic", "layout_epoch", "shards", "created_us", "deleting", "scaling", "cuts", "by_use", "policy", "keeping", "purpose", "source", "partitions", "kafka_settings", "exact_retention", "lost_tails", "tiering", "placement", "restoring", "geo", "link", "created_by", "exclusive_epoch", "exclusive", "used_by_pulsar", "is_partitioned", "has_pulsar_keys", "has_kafka_placement", "restored_from", "hidden_from_patterns", "former_shards", "replication_factor")
    class KafkaSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    DELETING_FIELD_NUMBER: _ClassVar[int]
    SCALING_FIELD_NUMBER: _ClassVar[int]
    CUTS_FIELD_NUMBER: _ClassVar[int]
    BY_USE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    KEEPING_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    KAFKA_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    EXACT_RETENTION_FIELD_NUMBER: _ClassVar[int]
    LOST_TAILS_FIELD_NUMBER: _ClassVar[int]
    TIERING_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    RESTORING_FIELD_NUMBER: _ClassVar[int]
    GEO_FIELD_NUMBER: _ClassVar[int]
    LINK_FIELD_NUMBER: _ClassVar[int]
    CREATED_BY_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_FIELD_NUMBER: _ClassVar[int]
    USED_BY_PULSAR_FIELD_NUMBER: _ClassVar[int]
    IS_PARTITIONED_FIELD_NUMBER: _ClassVar[int]
    HAS_PULSAR_KEYS_FIELD_NUMBER: _ClassVar[int]
    HAS_KAFKA_PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    RESTORED_FROM_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_FROM_PATTERNS_FIELD_NUMBER: _ClassVar[int]
    FORMER_SHARDS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    topic: str
    layout_epoch: int
    shards: _containers.RepeatedCompositeFieldContainer[LayoutShard]
    created_us: int
    deleting: bool
    scaling: Scaling
    cuts: _containers.RepeatedCompositeFieldContainer[Cut]
    by_use: bool
    policy: ScalingPolicy
    keeping: KeepingPolicy
    purpose: TopicPurpose
    source: str
    partitions: int
    kafka_settings: _containers.ScalarMap[str, str]
    exact_retention: bool
    lost_tails: _containers.RepeatedCompositeFieldContainer[LostTail]
    tiering: TieringPolicy
    placement: PlacementPolicy
    restoring: str
    geo: GeoPolicy
    link: TopicLink
    created_by: str
    exclusive_epoch: int
    exclusive: bool
    used_by_pulsar: bool
    is_partitioned: bool
    has_pulsar_keys: bool
    has_kafka_placement: bool
    restored_from: _containers.RepeatedScalarFieldContainer[str]
    hidden_from_patterns: bool
    former_shards: _containers.RepeatedCompositeFieldContainer[FormerShard]
    replication_factor: int
    def __init__(self, topic: _Optional[str] = ..., layout_epoch: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[LayoutShard, _Mapping]]] = ..., created_us: _Optional[int] = ..., deleting: bool = ..., scaling: _Optional[_Union[Scaling, _Mapping]] = ..., cuts: _Optional[_Iterable[_Union[Cut, _Mapping]]] = ..., by_use: bool = ..., policy: _Optional[_Union[ScalingPolicy, _Mapping]] = ..., keeping: _Optional[_Union[KeepingPolicy, _Mapping]] = ..., purpose: _Optional[_Union[TopicPurpose, str]] = ..., source: _Optional[str] = ..., partitions: _Optional[int] = ..., kafka_settings: _Optional[_Mapping[str, str]] = ..., exact_retention: bool = ..., lost_tails: _Optional[_Iterable[_Union[LostTail, _Mapping]]] = ..., tiering: _Optional[_Union[TieringPolicy, _Mapping]] = ..., placement: _Optional[_Union[PlacementPolicy, _Mapping]] = ..., restoring: _Optional[str] = ..., geo: _Optional[_Union[GeoPolicy, _Mapping]] = ..., link: _Optional[_Union[TopicLink, _Mapping]] = ..., created_by: _Optional[str] = ..., exclusive_epoch: _Optional[int] = ..., exclusive: bool = ..., used_by_pulsar: bool = ..., is_partitioned: bool = ..., has_pulsar_keys: bool = ..., has_kafka_placement: bool = ..., restored_from: _Optional[_Iterable[str]] = ..., hidden_from_patterns: bool = ..., former_shards: _Optional[_Iterable[_Union[FormerShard, _Mapping]]] = ..., replication_factor: _Optional[int] = ...) -> None: ...

class FormerShard(_message.Message):
    __slots__ = ("former_id", "end_offset", "shard_id", "shift")
    FORMER_ID_FIELD_NUMBER: _ClassVar[int]
    END_OFFSET_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SHIFT_FIELD_NUMBER: _ClassVar[int]
    former_id: int
    end_offset: int
    shard_id: int
    shift: int
    def __init__(self, former_id: _Optional[int] = ..., end_offset: _Optional[int] = ..., shard_id: _Optional[int] = ..., shift: _Optional[int] = ...) -> None: ...

class SubscriptionRecord(_message.Message):
    __slots__ = ("topic", "name", "subscription_id", "type", "start", "created_us", "layout_epoch", "begun_us", "seeks", "seek_marks", "used_us", "geo", "is_local", "exchange_term", "exchange_revision", "key_order_changes", "is_key_order_protected", "where", "excluded_shards", "may_change_type", "filter_changes", "former_filters", "controls", "last_move")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    CREATED_US_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_EPOCH_FIELD_NUMBER: _ClassVar[int]
    BEGUN_US_FIELD_NUMBER: _ClassVar[int]
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    SEEK_MARKS_FIELD_NUMBER: _ClassVar[int]
    USED_US_FIELD_NUMBER: _ClassVar[int]
    GEO_FIELD_NUMBER: _ClassVar[int]
    IS_LOCAL_FIELD_NUMBER: _ClassVar[int]
    EXCHANGE_TERM_FIELD_NUMBER: _ClassVar[int]
    EXCHANGE_REVISION_FIELD_NUMBER: _ClassVar[int]
    KEY_ORDER_CHANGES_FIELD_NUMBER: _ClassVar[int]
    IS_KEY_ORDER_PROTECTED_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    MAY_CHANGE_TYPE_FIELD_NUMBER: _ClassVar[int]
    FILTER_CHANGES_FIELD_NUMBER: _ClassVar[int]
    FORMER_FILTERS_FIELD_NUMBER: _ClassVar[int]
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    LAST_MOVE_FIELD_NUMBER: _ClassVar[int]
    topic: str
    name: str
    subscription_id: int
    type: SubscriptionType
    start: StartPosition
    created_us: int
    layout_epoch: int
    begun_us: int
    seeks: int
    seek_marks: _containers.RepeatedScalarFieldContainer[bytes]
    used_us: int
    geo: GeoSubscription
    is_local: bool
    exchange_term: int
    exchange_revision: int
    key_order_changes: int
    is_key_order_protected: bool
    where: _containers.RepeatedCompositeFieldContainer[FilterCondition]
    excluded_shards: _containers.RepeatedScalarFieldContainer[int]
    may_change_type: bool
    filter_changes: int
    former_filters: _containers.RepeatedCompositeFieldContainer[FormerFilter]
    controls: DeliveryControls
    last_move: CursorMove
    def __init__(self, topic: _Optional[str] = ..., name: _Optional[str] = ..., subscription_id: _Optional[int] = ..., type: _Optional[_Union[SubscriptionType, str]] = ..., start: _Optional[_Union[StartPosition, _Mapping]] = ..., created_us: _Optional[int] = ..., layout_epoch: _Optional[int] = ..., begun_us: _Optional[int] = ..., seeks: _Optional[int] = ..., seek_marks: _Optional[_Iterable[bytes]] = ..., used_us: _Optional[int] = ..., geo: _Optional[_Union[GeoSubscription, _Mapping]] = ..., is_local: bool = ..., exchange_term: _Optional[int] = ..., exchange_revision: _Optional[int] = ..., key_order_changes: _Optional[int] = ..., is_key_order_protected: bool = ..., where: _Optional[_Iterable[_Union[FilterCondition, _Mapping]]] = ..., excluded_shards: _Optional[_Iterable[int]] = ..., may_change_type: bool = ..., filter_changes: _Optional[int] = ..., former_filters: _Optional[_Iterable[_Union[FormerFilter, _Mapping]]] = ..., controls: _Optional[_Union[DeliveryControls, _Mapping]] = ..., last_move: _Optional[_Union[CursorMove, _Mapping]] = ...) -> None: ...

class CursorMove(_message.Message):
    __slots__ = ("time_us", "only", "is_seek")
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    ONLY_FIELD_NUMBER: _ClassVar[int]
    IS_SEEK_FIELD_NUMBER: _ClassVar[int]
    time_us: int
    only: str
    is_seek: bool
    def __init__(self, time_us: _Optional[int] = ..., only: _Optional[str] = ..., is_seek: bool = ...) -> None: ...

class DeliveryControls(_message.Message):
    __slots__ = ("changes", "paused_us", "paused_until_us", "paused_by", "rate_per_s", "concurrency", "fair", "per_key")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    PAUSED_US_FIELD_NUMBER: _ClassVar[int]
    PAUSED_UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    PAUSED_BY_FIELD_NUMBER: _ClassVar[int]
    RATE_PER_S_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    FAIR_FIELD_NUMBER: _ClassVar[int]
    PER_KEY_FIELD_NUMBER: _ClassVar[int]
    changes: int
    paused_us: int
    paused_until_us: int
    paused_by: str
    rate_per_s: float
    concurrency: int
    fair: bool
    per_key: int
    def __init__(self, changes: _Optional[int] = ..., paused_us: _Optional[int] = ..., paused_until_us: _Optional[int] = ..., paused_by: _Optional[str] = ..., rate_per_s: _Optional[float] = ..., concurrency: _Optional[int] = ..., fair: bool = ..., per_key: _Optional[int] = ...) -> None: ...

class FormerFilter(_message.Message):
    __slots__ = ("where",)
    WHERE_FIELD_NUMBER: _ClassVar[int]
    where: _containers.RepeatedCompositeFieldContainer[FilterCondition]
    def __init__(self, where: _Optional[_Iterable[_Union[FilterCondition, _Mapping]]] = ...) -> None: ...

class FilterCondition(_message.Message):
    __slots__ = ("property", "values")
    PROPERTY_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    property: str
    values: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, property: _Optional[str] = ..., values: _Optional[_Iterable[str]] = ...) -> None: ...

class GeoSubscription(_message.Message):
    __slots__ = ("replication_id", "state", "term", "is_copy", "is_protected", "marks", "outputs", "exchanged_key_order", "exchanged_controls", "lacks_controls")
    REPLICATION_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_COPY_FIELD_NUMBER: _ClassVar[int]
    IS_PROTECTED_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    OUTPUTS_FIELD_NUMBER: _ClassVar[int]
    EXCHANGED_KEY_ORDER_FIELD_NUMBER: _ClassVar[int]
    EXCHANGED_CONTROLS_FIELD_NUMBER: _ClassVar[int]
    LACKS_CONTROLS_FIELD_NUMBER: _ClassVar[int]
    replication_id: int
    state: ReplicationState
    term: int
    is_copy: bool
    is_protected: bool
    marks: ShardMarks
    outputs: _containers.RepeatedScalarFieldContainer[str]
    exchanged_key_order: bool
    exchanged_controls: int
    lacks_controls: bool
    def __init__(self, replication_id: _Optional[int] = ..., state: _Optional[_Union[ReplicationState, str]] = ..., term: _Optional[int] = ..., is_copy: bool = ..., is_protected: bool = ..., marks: _Optional[_Union[ShardMarks, _Mapping]] = ..., outputs: _Optional[_Iterable[str]] = ..., exchanged_key_order: bool = ..., exchanged_controls: _Optional[int] = ..., lacks_controls: bool = ...) -> None: ...

class ShardMarks(_message.Message):
    __slots__ = ("offsets",)
    class OffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.ScalarMap[int, int]
    def __init__(self, offsets: _Optional[_Mapping[int, int]] = ...) -> None: ...

class Drained(_message.Message):
    __slots__ = ("seeks", "except_slots")
    SEEKS_FIELD_NUMBER: _ClassVar[int]
    EXCEPT_SLOTS_FIELD_NUMBER: _ClassVar[int]
    seeks: int
    except_slots: bytes
    def __init__(self, seeks: _Optional[int] = ..., except_slots: _Optional[bytes] = ...) -> None: ...

class StartPosition(_message.Message):
    __slots__ = ("earliest", "offset", "time_us", "shards", "unfinished", "with_finished")
    EARLIEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    WITH_FINISHED_FIELD_NUMBER: _ClassVar[int]
    earliest: bool
    offset: int
    time_us: int
    shards: ShardOffsets
    unfinished: bool
    with_finished: bool
    def __init__(self, earliest: bool = ..., offset: _Optional[int] = ..., time_us: _Optional[int] = ..., shards: _Optional[_Union[ShardOffsets, _Mapping]] = ..., unfinished: bool = ..., with_finished: bool = ...) -> None: ...

class ShardOffsets(_message.Message):
    __slots__ = ("offsets",)
    class OffsetsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.ScalarMap[int, int]
    def __init__(self, offsets: _Optional[_Mapping[int, int]] = ...) -> None: ...

class ProducerRecord(_message.Message):
    __slots__ = ("producer_id", "epoch", "noticed_us")
    PRODUCER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NOTICED_US_FIELD_NUMBER: _ClassVar[int]
    producer_id: bytes
    epoch: int
    noticed_us: int
    def __init__(self, producer_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., noticed_us: _Optional[int] = ...) -> None: ...

class BookieRegistration(_message.Message):
    __slots__ = ("bookie_id", "address", "rack", "state", "disk_free_bytes", "disk_total_bytes", "ledger_floor", "version", "http_address", "internal_address", "plain_metadata", "notices", "gaps_known", "unknown_copies", "unknown_bytes", "unknown_uncounted", "keep_deleted_s", "disk_kept_bytes", "undo_from_us", "history_from_us", "disk_full_in_s", "features", "disk_stored_bytes", "disk_garbage_bytes", "disk_reserve_bytes", "disk_id", "unreached_by", "wal_disk_full", "cordoned", "is_written", "node", "port_risk")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FLOOR_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INTERNAL_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PLAIN_METADATA_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    GAPS_KNOWN_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_COPIES_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    KEEP_DELETED_S_FIELD_NUMBER: _ClassVar[int]
    DISK_KEPT_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNDO_FROM_US_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FROM_US_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_IN_S_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    DISK_STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_GARBAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_RESERVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_ID_FIELD_NUMBER: _ClassVar[int]
    UNREACHED_BY_FIELD_NUMBER: _ClassVar[int]
    WAL_DISK_FULL_FIELD_NUMBER: _ClassVar[int]
    CORDONED_FIELD_NUMBER: _ClassVar[int]
    IS_WRITTEN_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    PORT_RISK_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    address: str
    rack: str
    state: BookieState
    disk_free_bytes: int
    disk_total_bytes: int
    ledger_floor: int
    version: str
    http_address: str
    internal_address: str
    plain_metadata: bool
    notices: _containers.RepeatedScalarFieldContainer[str]
    gaps_known: bool
    unknown_copies: int
    unknown_bytes: int
    unknown_uncounted: bool
    keep_deleted_s: int
    disk_kept_bytes: int
    undo_from_us: int
    history_from_us: int
    disk_full_in_s: int
    features: _containers.RepeatedScalarFieldContainer[str]
    disk_stored_bytes: int
    disk_garbage_bytes: int
    disk_reserve_bytes: int
    disk_id: str
    unreached_by: _containers.RepeatedScalarFieldContainer[str]
    wal_disk_full: bool
    cordoned: bool
    is_written: bool
    node: str
    port_risk: PortRisk
    def __init__(self, bookie_id: _Optional[str] = ..., address: _Optional[str] = ..., rack: _Optional[str] = ..., state: _Optional[_Union[BookieState, str]] = ..., disk_free_bytes: _Optional[int] = ..., disk_total_bytes: _Optional[int] = ..., ledger_floor: _Optional[int] = ..., version: _Optional[str] = ..., http_address: _Optional[str] = ..., internal_address: _Optional[str] = ..., plain_metadata: bool = ..., notices: _Optional[_Iterable[str]] = ..., gaps_known: bool = ..., unknown_copies: _Optional[int] = ..., unknown_bytes: _Optional[int] = ..., unknown_uncounted: bool = ..., keep_deleted_s: _Optional[int] = ..., disk_kept_bytes: _Optional[int] = ..., undo_from_us: _Optional[int] = ..., history_from_us: _Optional[int] = ..., disk_full_in_s: _Optional[int] = ..., features: _Optional[_Iterable[str]] = ..., disk_stored_bytes: _Optional[int] = ..., disk_garbage_bytes: _Optional[int] = ..., disk_reserve_bytes: _Optional[int] = ..., disk_id: _Optional[str] = ..., unreached_by: _Optional[_Iterable[str]] = ..., wal_disk_full: bool = ..., cordoned: bool = ..., is_written: bool = ..., node: _Optional[str] = ..., port_risk: _Optional[_Union[PortRisk, str]] = ...) -> None: ...

class Restored(_message.Message):
    __slots__ = ("copied_us", "restored_us", "ledgers_below")
    COPIED_US_FIELD_NUMBER: _ClassVar[int]
    RESTORED_US_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_BELOW_FIELD_NUMBER: _ClassVar[int]
    copied_us: int
    restored_us: int
    ledgers_below: int
    def __init__(self, copied_us: _Optional[int] = ..., restored_us: _Optional[int] = ..., ledgers_below: _Optional[int] = ...) -> None: ...

class BrokerRegistration(_message.Message):
    __slots__ = ("broker_id", "address", "version", "http_address", "leaving", "features", "kafka_address", "kafka_node", "tls_address", "internal_address", "plain_metadata", "heartbeats", "unfit", "end_reason", "pulsar_address", "kafka_listeners", "replicas", "certificate_address", "port_risk")
    class KafkaListenersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HTTP_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    KAFKA_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    KAFKA_NODE_FIELD_NUMBER: _ClassVar[int]
    TLS_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INTERNAL_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PLAIN_METADATA_FIELD_NUMBER: _ClassVar[int]
    HEARTBEATS_FIELD_NUMBER: _ClassVar[int]
    UNFIT_FIELD_NUMBER: _ClassVar[int]
    END_REASON_FIELD_NUMBER: _ClassVar[int]
    PULSAR_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    KAFKA_LISTENERS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    PORT_RISK_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    address: str
    version: str
    http_address: str
    leaving: bool
    features: _containers.RepeatedScalarFieldContainer[str]
    kafka_address: str
    kafka_node: int
    tls_address: str
    internal_address: str
    plain_metadata: bool
    heartbeats: bool
    unfit: str
    end_reason: str
    pulsar_address: str
    kafka_listeners: _containers.ScalarMap[str, str]
    replicas: Replicas
    certificate_address: str
    port_risk: PortRisk
    def __init__(self, broker_id: _Optional[str] = ..., address: _Optional[str] = ..., version: _Optional[str] = ..., http_address: _Optional[str] = ..., leaving: bool = ..., features: _Optional[_Iterable[str]] = ..., kafka_address: _Optional[str] = ..., kafka_node: _Optional[int] = ..., tls_address: _Optional[str] = ..., internal_address: _Optional[str] = ..., plain_metadata: bool = ..., heartbeats: bool = ..., unfit: _Optional[str] = ..., end_reason: _Optional[str] = ..., pulsar_address: _Optional[str] = ..., kafka_listeners: _Optional[_Mapping[str, str]] = ..., replicas: _Optional[_Union[Replicas, _Mapping]] = ..., certificate_address: _Optional[str] = ..., port_risk: _Optional[_Union[PortRisk, str]] = ...) -> None: ...

class Cookie(_message.Message):
    __slots__ = ("bookie_id", "instance_id", "cluster", "directory_id")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DIRECTORY_ID_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    instance_id: str
    cluster: str
    directory_id: str
    def __init__(self, bookie_id: _Optional[str] = ..., instance_id: _Optional[str] = ..., cluster: _Optional[str] = ..., directory_id: _Optional[str] = ...) -> None: ...

class LostTail(_message.Message):
    __slots__ = ("shard_id", "epoch", "offset", "leader_epoch")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    epoch: int
    offset: int
    leader_epoch: int
    def __init__(self, shard_id: _Optional[int] = ..., epoch: _Optional[int] = ..., offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...
