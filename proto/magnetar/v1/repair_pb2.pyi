from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class DrainBookieRequest(_message.Message):
    __slots__ = ("bookie_id", "dry_run", "bookie_ids")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    BOOKIE_IDS_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    dry_run: bool
    bookie_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, bookie_id: _Optional[str] = ..., dry_run: bool = ..., bookie_ids: _Optional[_Iterable[str]] = ...) -> None: ...

class DrainBookieResponse(_message.Message):
    __slots__ = ("changed", "ledgers", "warning")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    changed: bool
    ledgers: int
    warning: str
    def __init__(self, changed: bool = ..., ledgers: _Optional[int] = ..., warning: _Optional[str] = ...) -> None: ...

class UndrainBookieRequest(_message.Message):
    __slots__ = ("bookie_id", "dry_run")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    dry_run: bool
    def __init__(self, bookie_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class UndrainBookieResponse(_message.Message):
    __slots__ = ("changed", "ledgers")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    changed: bool
    ledgers: int
    def __init__(self, changed: bool = ..., ledgers: _Optional[int] = ...) -> None: ...

class CordonBookiesRequest(_message.Message):
    __slots__ = ("bookie_ids", "dry_run")
    BOOKIE_IDS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    bookie_ids: _containers.RepeatedScalarFieldContainer[str]
    dry_run: bool
    def __init__(self, bookie_ids: _Optional[_Iterable[str]] = ..., dry_run: bool = ...) -> None: ...

class CordonBookiesResponse(_message.Message):
    __slots__ = ("changed", "ledgers", "warning")
    class LedgersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    changed: _containers.RepeatedScalarFieldContainer[str]
    ledgers: _containers.ScalarMap[str, int]
    warning: str
    def __init__(self, changed: _Optional[_Iterable[str]] = ..., ledgers: _Optional[_Mapping[str, int]] = ..., warning: _Optional[str] = ...) -> None: ...

class UncordonBookiesRequest(_message.Message):
    __slots__ = ("bookie_ids", "dry_run")
    BOOKIE_IDS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    bookie_ids: _containers.RepeatedScalarFieldContainer[str]
    dry_run: bool
    def __init__(self, bookie_ids: _Optional[_Iterable[str]] = ..., dry_run: bool = ...) -> None: ...

class UncordonBookiesResponse(_message.Message):
    __slots__ = ("changed", "ledgers")
    class LedgersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    changed: _containers.RepeatedScalarFieldContainer[str]
    ledgers: _containers.ScalarMap[str, int]
    def __init__(self, changed: _Optional[_Iterable[str]] = ..., ledgers: _Optional[_Mapping[str, int]] = ...) -> None: ...

class DecommissionBookieRequest(_message.Message):
    __slots__ = ("bookie_id", "dry_run")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    dry_run: bool
    def __init__(self, bookie_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class DecommissionBookieResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ForgetDiskRequest(_message.Message):
    __slots__ = ("bookie_id", "dry_run")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    dry_run: bool
    def __init__(self, bookie_id: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class ForgetDiskResponse(_message.Message):
    __slots__ = ("ledgers", "last_copies")
    LEDGERS_FIELD_NUMBER: _ClassVar[int]
    LAST_COPIES_FIELD_NUMBER: _ClassVar[int]
    ledgers: int
    last_copies: int
    def __init__(self, ledgers: _Optional[int] = ..., last_copies: _Optional[int] = ...) -> None: ...

class SetMaintenanceRequest(_message.Message):
    __slots__ = ("bookie_id", "duration_s", "dry_run")
    BOOKIE_ID_FIELD_NUMBER: _ClassVar[int]
    DURATION_S_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    bookie_id: str
    duration_s: float
    dry_run: bool
    def __init__(self, bookie_id: _Optional[str] = ..., duration_s: _Optional[float] = ..., dry_run: bool = ...) -> None: ...

class SetMaintenanceResponse(_message.Message):
    __slots__ = ("until_us", "warning")
    UNTIL_US_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    until_us: int
    warning: str
    def __init__(self, until_us: _Optional[int] = ..., warning: _Optional[str] = ...) -> None: ...

class ConfigureRepairRequest(_message.Message):
    __slots__ = ("enabled", "delay_s", "bytes_per_s", "dry_run", "forget_unknown", "keep_deleted_s", "adaptive")
    ENABLED_FIELD_NUMBER: _ClassVar[int]
    DELAY_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    FORGET_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    KEEP_DELETED_S_FIELD_NUMBER: _ClassVar[int]
    ADAPTIVE_FIELD_NUMBER: _ClassVar[int]
    enabled: bool
    delay_s: float
    bytes_per_s: int
    dry_run: bool
    forget_unknown: bool
    keep_deleted_s: int
    adaptive: bool
    def __init__(self, enabled: bool = ..., delay_s: _Optional[float] = ..., bytes_per_s: _Optional[int] = ..., dry_run: bool = ..., forget_unknown: bool = ..., keep_deleted_s: _Optional[int] = ..., adaptive: bool = ...) -> None: ...

class ConfigureRepairResponse(_message.Message):
    __slots__ = ("settings", "copies", "problems", "lost", "stalled_bookies", "unknown_copies", "unknown_bytes", "unknown_uncounted", "forgets_unknown", "unknown_archives", "paces", "draining", "eta_s")
    class StalledBookiesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class PacesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: _metadata_pb2.BookiePace
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[_metadata_pb2.BookiePace, _Mapping]] = ...) -> None: ...
    class DrainingEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    STALLED_BOOKIES_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_COPIES_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    FORGETS_UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_ARCHIVES_FIELD_NUMBER: _ClassVar[int]
    PACES_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    ETA_S_FIELD_NUMBER: _ClassVar[int]
    settings: _metadata_pb2.RepairSettings
    copies: _containers.RepeatedCompositeFieldContainer[WaitingCopies]
    problems: _containers.RepeatedScalarFieldContainer[str]
    lost: _containers.RepeatedCompositeFieldContainer[_metadata_pb2.Loss]
    stalled_bookies: _containers.ScalarMap[str, str]
    unknown_copies: int
    unknown_bytes: int
    unknown_uncounted: bool
    forgets_unknown: bool
    unknown_archives: _containers.RepeatedScalarFieldContainer[str]
    paces: _containers.MessageMap[str, _metadata_pb2.BookiePace]
    draining: _containers.ScalarMap[str, int]
    eta_s: float
    def __init__(self, settings: _Optional[_Union[_metadata_pb2.RepairSettings, _Mapping]] = ..., copies: _Optional[_Iterable[_Union[WaitingCopies, _Mapping]]] = ..., problems: _Optional[_Iterable[str]] = ..., lost: _Optional[_Iterable[_Union[_metadata_pb2.Loss, _Mapping]]] = ..., stalled_bookies: _Optional[_Mapping[str, str]] = ..., unknown_copies: _Optional[int] = ..., unknown_bytes: _Optional[int] = ..., unknown_uncounted: bool = ..., forgets_unknown: bool = ..., unknown_archives: _Optional[_Iterable[str]] = ..., paces: _Optional[_Mapping[str, _metadata_pb2.BookiePace]] = ..., draining: _Optional[_Mapping[str, int]] = ..., eta_s: _Optional[float] = ...) -> None: ...

class WaitingCopies(_message.Message):
    __slots__ = ("reason", "copies", "stalled")
    REASON_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    reason: _metadata_pb2.CopyReason
    copies: int
    stalled: int
    def __init__(self, reason: _Optional[_Union[_metadata_pb2.CopyReason, str]] = ..., copies: _Optional[int] = ..., stalled: _Optional[int] = ...) -> None: ...
