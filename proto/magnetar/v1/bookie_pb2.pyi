from magnetar.v1 import common_pb2 as _common_pb2
from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class AddStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ADD_STATUS_UNSPECIFIED: _ClassVar[AddStatus]
    ADD_STATUS_OK: _ClassVar[AddStatus]
    ADD_STATUS_FENCED: _ClassVar[AddStatus]
    ADD_STATUS_STALE_EPOCH: _ClassVar[AddStatus]
    ADD_STATUS_READ_ONLY: _ClassVar[AddStatus]
    ADD_STATUS_REFUSED: _ClassVar[AddStatus]
    ADD_STATUS_BUSY: _ClassVar[AddStatus]
    ADD_STATUS_CONFLICT: _ClassVar[AddStatus]
    ADD_STATUS_WRONG_TOKEN: _ClassVar[AddStatus]
    ADD_STATUS_MALFORMED: _ClassVar[AddStatus]
    ADD_STATUS_IO_ERROR: _ClassVar[AddStatus]

class EntryOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ENTRY_OUTCOME_UNSPECIFIED: _ClassVar[EntryOutcome]
    ENTRY_OUTCOME_HAVE: _ClassVar[EntryOutcome]
    ENTRY_OUTCOME_PROVABLY_NOT: _ClassVar[EntryOutcome]
    ENTRY_OUTCOME_UNKNOWN: _ClassVar[EntryOutcome]
ADD_STATUS_UNSPECIFIED: AddStatus
ADD_STATUS_OK: AddStatus
ADD_STATUS_FENCED: AddStatus
ADD_STATUS_STALE_EPOCH: AddStatus
ADD_STATUS_READ_ONLY: AddStatus
ADD_STATUS_REFUSED: AddStatus
ADD_STATUS_BUSY: AddStatus
ADD_STATUS_CONFLICT: AddStatus
ADD_STATUS_WRONG_TOKEN: AddStatus
ADD_STATUS_MALFORMED: AddStatus
ADD_STATUS_IO_ERROR: AddStatus
ENTRY_OUTCOME_UNSPECIFIED: EntryOutcome
ENTRY_OUTCOME_HAVE: EntryOutcome
ENTRY_OUTCOME_PROVABLY_NOT: EntryOutcome
ENTRY_OUTCOME_UNKNOWN: EntryOutcome

class AddEntriesRequest(_message.Message):
    __slots__ = ("hello", "request_id", "ledger_ids", "epochs", "tokens", "recovery", "counts", "entries", "reserve")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_IDS_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    RESERVE_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.Hello
    request_id: int
    ledger_ids: _containers.RepeatedScalarFieldContainer[int]
    epochs: _containers.RepeatedScalarFieldContainer[int]
    tokens: _containers.RepeatedScalarFieldContainer[bytes]
    recovery: _containers.RepeatedScalarFieldContainer[bool]
    counts: _containers.RepeatedScalarFieldContainer[int]
    entries: _containers.RepeatedScalarFieldContainer[bytes]
    reserve: _containers.RepeatedScalarFieldContainer[bool]
    def __init__(self, hello: _Optional[_Union[_common_pb2.Hello, _Mapping]] = ..., request_id: _Optional[int] = ..., ledger_ids: _Optional[_Iterable[int]] = ..., epochs: _Optional[_Iterable[int]] = ..., tokens: _Optional[_Iterable[bytes]] = ..., recovery: _Optional[_Iterable[bool]] = ..., counts: _Optional[_Iterable[int]] = ..., entries: _Optional[_Iterable[bytes]] = ..., reserve: _Optional[_Iterable[bool]] = ...) -> None: ...

class AddEntriesResponse(_message.Message):
    __slots__ = ("hello", "results", "error", "stored")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.HelloReply
    results: _containers.RepeatedCompositeFieldContainer[AddResult]
    error: _common_pb2.Error
    stored: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, hello: _Optional[_Union[_common_pb2.HelloReply, _Mapping]] = ..., results: _Optional[_Iterable[_Union[AddResult, _Mapping]]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ..., stored: _Optional[_Iterable[int]] = ...) -> None: ...

class AddResult(_message.Message):
    __slots__ = ("request_id", "status", "message")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    status: AddStatus
    message: str
    def __init__(self, request_id: _Optional[int] = ..., status: _Optional[_Union[AddStatus, str]] = ..., message: _Optional[str] = ...) -> None: ...

class ReadEntriesRequest(_message.Message):
    __slots__ = ("hello", "groups")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.Hello
    groups: _containers.RepeatedCompositeFieldContainer[ReadGroup]
    def __init__(self, hello: _Optional[_Union[_common_pb2.Hello, _Mapping]] = ..., groups: _Optional[_Iterable[_Union[ReadGroup, _Mapping]]] = ...) -> None: ...

class ReadGroup(_message.Message):
    __slots__ = ("request_id", "ledger_id", "epoch", "token", "fence", "first_entry", "last_entry", "max_bytes", "headers_only")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    FIRST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    LAST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    HEADERS_ONLY_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    ledger_id: int
    epoch: int
    token: bytes
    fence: bool
    first_entry: int
    last_entry: int
    max_bytes: int
    headers_only: bool
    def __init__(self, request_id: _Optional[int] = ..., ledger_id: _Optional[int] = ..., epoch: _Optional[int] = ..., token: _Optional[bytes] = ..., fence: bool = ..., first_entry: _Optional[int] = ..., last_entry: _Optional[int] = ..., max_bytes: _Optional[int] = ..., headers_only: bool = ...) -> None: ...

class ReadEntriesResponse(_message.Message):
    __slots__ = ("hello", "results", "error")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.HelloReply
    results: _containers.RepeatedCompositeFieldContainer[ReadResult]
    error: _common_pb2.Error
    def __init__(self, hello: _Optional[_Union[_common_pb2.HelloReply, _Mapping]] = ..., results: _Optional[_Iterable[_Union[ReadResult, _Mapping]]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class ReadResult(_message.Message):
    __slots__ = ("request_id", "outcomes", "entries", "message")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    outcomes: _containers.RepeatedScalarFieldContainer[EntryOutcome]
    entries: _containers.RepeatedScalarFieldContainer[bytes]
    message: str
    def __init__(self, request_id: _Optional[int] = ..., outcomes: _Optional[_Iterable[_Union[EntryOutcome, str]]] = ..., entries: _Optional[_Iterable[bytes]] = ..., message: _Optional[str] = ...) -> None: ...

class ReadLacRequest(_message.Message):
    __slots__ = ("hello", "queries")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    QUERIES_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.Hello
    queries: _containers.RepeatedCompositeFieldContainer[LacQuery]
    def __init__(self, hello: _Optional[_Union[_common_pb2.Hello, _Mapping]] = ..., queries: _Optional[_Iterable[_Union[LacQuery, _Mapping]]] = ...) -> None: ...

class LacQuery(_message.Message):
    __slots__ = ("request_id", "ledger_id", "epoch", "token", "fence", "session", "suspect", "needs_revision", "timed")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    NEEDS_REVISION_FIELD_NUMBER: _ClassVar[int]
    TIMED_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    ledger_id: int
    epoch: int
    token: bytes
    fence: bool
    session: int
    suspect: int
    needs_revision: int
    timed: TimedWrites
    def __init__(self, request_id: _Optional[int] = ..., ledger_id: _Optional[int] = ..., epoch: _Optional[int] = ..., token: _Optional[bytes] = ..., fence: bool = ..., session: _Optional[int] = ..., suspect: _Optional[int] = ..., needs_revision: _Optional[int] = ..., timed: _Optional[_Union[TimedWrites, _Mapping]] = ...) -> None: ...

class TimedWrites(_message.Message):
    __slots__ = ("writes", "slow")
    WRITES_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    writes: int
    slow: int
    def __init__(self, writes: _Optional[int] = ..., slow: _Optional[int] = ...) -> None: ...

class ReadLacResponse(_message.Message):
    __slots__ = ("hello", "results", "error")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    hello: _common_pb2.HelloReply
    results: _containers.RepeatedCompositeFieldContainer[LacResult]
    error: _common_pb2.Error
    def __init__(self, hello: _Optional[_Union[_common_pb2.HelloReply, _Mapping]] = ..., results: _Optional[_Iterable[_Union[LacResult, _Mapping]]] = ..., error: _Optional[_Union[_common_pb2.Error, _Mapping]] = ...) -> None: ...

class LacResult(_message.Message):
    __slots__ = ("request_id", "outcome", "lac", "last_entry", "fenced", "epoch", "message", "time_us", "silence_ms", "slow_commit_ms", "copied_revision", "pace", "load")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    LAC_FIELD_NUMBER: _ClassVar[int]
    LAST_ENTRY_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    SILENCE_MS_FIELD_NUMBER: _ClassVar[int]
    SLOW_COMMIT_MS_FIELD_NUMBER: _ClassVar[int]
    COPIED_REVISION_FIELD_NUMBER: _ClassVar[int]
    PACE_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    outcome: EntryOutcome
    lac: int
    last_entry: int
    fenced: bool
    epoch: int
    message: str
    time_us: int
    silence_ms: int
    slow_commit_ms: int
    copied_revision: int
    pace: _metadata_pb2.BookiePace
    load: DiskLoad
    def __init__(self, request_id: _Optional[int] = ..., outcome: _Optional[_Union[EntryOutcome, str]] = ..., lac: _Optional[int] = ..., last_entry: _Optional[int] = ..., fenced: bool = ..., epoch: _Optional[int] = ..., message: _Optional[str] = ..., time_us: _Optional[int] = ..., silence_ms: _Optional[int] = ..., slow_commit_ms: _Optional[int] = ..., copied_revision: _Optional[int] = ..., pace: _Optional[_Union[_metadata_pb2.BookiePace, _Mapping]] = ..., load: _Optional[_Union[DiskLoad, _Mapping]] = ...) -> None: ...

class DiskLoad(_message.Message):
    __slots__ = ("busy_share", "bytes_per_s", "commit_s", "sync_s", "idle_s")
    BUSY_SHARE_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    COMMIT_S_FIELD_NUMBER: _ClassVar[int]
    SYNC_S_FIELD_NUMBER: _ClassVar[int]
    IDLE_S_FIELD_NUMBER: _ClassVar[int]
    busy_share: float
    bytes_per_s: int
    commit_s: float
    sync_s: float
    idle_s: float
    def __init__(self, busy_share: _Optional[float] = ..., bytes_per_s: _Optional[int] = ..., commit_s: _Optional[float] = ..., sync_s: _Optional[float] = ..., idle_s: _Optional[float] = ...) -> None: ...

class ListLedgersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListLedgersResponse(_message.Message):
    __slots__ = ("ledgers",)
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    ledgers: _containers.RepeatedCompositeFieldContainer[StoredLedger]
    def __init__(self, ledgers: _Optional[_Iterable[_Union[StoredLedger, _Mapping]]] = ...) -> None: ...

class StoredLedger(_message.Message):
    __slots__ = ("ledger_id", "fenced", "limbo", "epoch")
    LEDGER_ID_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    LIMBO_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ledger_id: int
    fenced: bool
    limbo: bool
    epoch: int
    def __init__(self, ledger_id: _Optional[int] = ..., fenced: bool = ..., limbo: bool = ..., epoch: _Optional[int] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("bookie_id", "state", "disk_free_bytes", "disk_total_bytes", "stored_bytes", "garbage_bytes", "ledgers", "limbo")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    GARBAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    LIMBO_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    state: _metadata_pb2.BookieState
    disk_free_bytes: int
    disk_total_bytes: int
    stored_bytes: int
    garbage_bytes: int
    ledgers: int
    limbo: bool
    def __init__(self, bookie_id: _Optional[str] = ..., state: _Optional[_Union[_metadata_pb2.BookieState, str]] = ..., disk_free_bytes: _Optional[int] = ..., disk_total_bytes: _Optional[int] = ..., stored_bytes: _Optional[int] = ..., garbage_bytes: _Optional[int] = ..., ledgers: _Optional[int] = ..., limbo: bool = ...) -> None: ...

class CopyHeader(_message.Message):
    __slots__ = ("cluster", "instance_id", "restore_id", "revision", "time_us", "history_from_us", "gaps", "frozen", "followed_restore_id", "written_us", "last_revision", "last_digest", "versions_ended", "versions_dropped", "history_bytes")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_ID_FIELD_NUMBER: _ClassVar[int]
    RESTORE_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    TIME_US_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FROM_US_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_RESTORE_ID_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_US_FIELD_NUMBER: _ClassVar[int]
    LAST_REVISION_FIELD_NUMBER: _ClassVar[int]
    LAST_DIGEST_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_ENDED_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_DROPPED_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    instance_id: str
    restore_id: str
    revision: int
    time_us: int
    history_from_us: int
    gaps: _containers.RepeatedCompositeFieldContainer[CopyGap]
    frozen: bool
    followed_restore_id: str
    written_us: int
    last_revision: int
    last_digest: int
    versions_ended: int
    versions_dropped: int
    history_bytes: int
    def __init__(self, cluster: _Optional[str] = ..., instance_id: _Optional[str] = ..., restore_id: _Optional[str] = ..., revision: _Optional[int] = ..., time_us: _Optional[int] = ..., history_from_us: _Optional[int] = ..., gaps: _Optional[_Iterable[_Union[CopyGap, _Mapping]]] = ..., frozen: bool = ..., followed_restore_id: _Optional[str] = ..., written_us: _Optional[int] = ..., last_revision: _Optional[int] = ..., last_digest: _Optional[int] = ..., versions_ended: _Optional[int] = ..., versions_dropped: _Optional[int] = ..., history_bytes: _Optional[int] = ...) -> None: ...

class CopyGap(_message.Message):
    __slots__ = ("from_us", "until_us")
    FROM_US_FIELD_NUMBER: _ClassVar[int]
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    from_us: int
    until_us: int
    def __init__(self, from_us: _Optional[int] = ..., until_us: _Optional[int] = ...) -> None: ...

class DescribeCopyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DescribeCopyResponse(_message.Message):
    __slots__ = ("status",)
    STATUS_FIELD_NUMBER: _ClassVar[int]
    status: CopyStatus
    def __init__(self, status: _Optional[_Union[CopyStatus, _Mapping]] = ...) -> None: ...

class FreezeCopyRequest(_message.Message):
    __slots__ = ("frozen",)
    FROZEN_FIELD_NUMBER: _ClassVar[int]
    frozen: bool
    def __init__(self, frozen: bool = ...) -> None: ...

class FreezeCopyResponse(_message.Message):
    __slots__ = ("status",)
    STATUS_FIELD_NUMBER: _ClassVar[int]
    status: CopyStatus
    def __init__(self, status: _Optional[_Union[CopyStatus, _Mapping]] = ...) -> None: ...

class CopyStatus(_message.Message):
    __slots__ = ("bookie_id", "header", "problem", "follows_store", "generation", "bookies")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_STORE_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    BOOKIES_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    header: CopyHeader
    problem: str
    follows_store: bool
    generation: int
    bookies: _containers.RepeatedCompositeFieldContainer[CopiedBookie]
    def __init__(self, bookie_id: _Optional[str] = ..., header: _Optional[_Union[CopyHeader, _Mapping]] = ..., problem: _Optional[str] = ..., follows_store: bool = ..., generation: _Optional[int] = ..., bookies: _Optional[_Iterable[_Union[CopiedBookie, _Mapping]]] = ...) -> None: ...

class CopiedBookie(_message.Message):
    __slots__ = ("bookie_id", "address", "internal_address", "watermark")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INTERNAL_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    WATERMARK_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    address: str
    internal_address: str
    watermark: int
    def __init__(self, bookie_id: _Optional[str] = ..., address: _Optional[str] = ..., internal_address: _Optional[str] = ..., watermark: _Optional[int] = ...) -> None: ...

class ReadCopyRequest(_message.Message):
    __slots__ = ("prefix", "at_us", "all_versions", "position")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AT_US_FIELD_NUMBER: _ClassVar[int]
    ALL_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    prefix: str
    at_us: int
    all_versions: bool
    position: bytes
    def __init__(self, prefix: _Optional[str] = ..., at_us: _Optional[int] = ..., all_versions: bool = ..., position: _Optional[bytes] = ...) -> None: ...

class ReadCopyResponse(_message.Message):
    __slots__ = ("versions", "position", "as_of_us", "header")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    AS_OF_US_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[CopyVersion]
    position: bytes
    as_of_us: int
    header: CopyHeader
    def __init__(self, versions: _Optional[_Iterable[_Union[CopyVersion, _Mapping]]] = ..., position: _Optional[bytes] = ..., as_of_us: _Optional[int] = ..., header: _Optional[_Union[CopyHeader, _Mapping]] = ...) -> None: ...

class CopyVersion(_message.Message):
    __slots__ = ("key", "value", "revision", "from_us", "until_us")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    FROM_US_FIELD_NUMBER: _ClassVar[int]
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: bytes
    revision: int
    from_us: int
    until_us: int
    def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ..., revision: _Optional[int] = ..., from_us: _Optional[int] = ..., until_us: _Optional[int] = ...) -> None: ...
