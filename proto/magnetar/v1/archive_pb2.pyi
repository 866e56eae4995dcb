from magnetar.v1 import tier_pb2 as _tier_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class VerifyArchiveRequest(_message.Message):
    __slots__ = ("job_id", "topic", "accept_loss", "dry_run")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    job_id: bytes
    topic: str
    accept_loss: bool
    dry_run: bool
    def __init__(self, job_id: _Optional[bytes] = ..., topic: _Optional[str] = ..., accept_loss: bool = ..., dry_run: bool = ...) -> None: ...

class VerifyArchiveResponse(_message.Message):
    __slots__ = ("report",)
    REPORT_FIELD_NUMBER: _ClassVar[int]
    report: ArchiveReport
    def __init__(self, report: _Optional[_Union[ArchiveReport, _Mapping]] = ...) -> None: ...

class RestoreTopicRequest(_message.Message):
    __slots__ = ("job_id", "topic", "source", "source_topic", "source_created_us", "description", "accept_loss", "dry_run")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_TOPIC_FIELD_NUMBER: _ClassVar[int]
    SOURCE_CREATED_US_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    job_id: bytes
    topic: str
    source: _tier_pb2.TierLocation
    source_topic: str
    source_created_us: int
    description: int
    accept_loss: bool
    dry_run: bool
    def __init__(self, job_id: _Optional[bytes] = ..., topic: _Optional[str] = ..., source: _Optional[_Union[_tier_pb2.TierLocation, _Mapping]] = ..., source_topic: _Optional[str] = ..., source_created_us: _Optional[int] = ..., description: _Optional[int] = ..., accept_loss: bool = ..., dry_run: bool = ...) -> None: ...

class RestoreTopicResponse(_message.Message):
    __slots__ = ("report",)
    REPORT_FIELD_NUMBER: _ClassVar[int]
    report: ArchiveReport
    def __init__(self, report: _Optional[_Union[ArchiveReport, _Mapping]] = ...) -> None: ...

class ArchiveReport(_message.Message):
    __slots__ = ("topic", "done", "objects", "objects_total", "messages", "size_bytes", "damaged_objects", "replaced_objects", "lost_messages", "problems", "size_bytes_total", "subscriptions", "scheduled_messages", "unsettled_messages", "notices", "waiting", "needed_disk_bytes", "free_disk_bytes", "groups", "in_place", "reset_settings", "merged_messages", "repeated_messages")
    class ResetSettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_TOTAL_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_OBJECTS_FIELD_NUMBER: _ClassVar[int]
    LOST_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    SCHEDULED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    UNSETTLED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    NEEDED_DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    IN_PLACE_FIELD_NUMBER: _ClassVar[int]
    RESET_SETTINGS_FIELD_NUMBER: _ClassVar[int]
    MERGED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    REPEATED_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    topic: str
    done: bool
    objects: int
    objects_total: int
    messages: int
    size_bytes: int
    damaged_objects: int
    replaced_objects: int
    lost_messages: int
    problems: _containers.RepeatedScalarFieldContainer[str]
    size_bytes_total: int
    subscriptions: _containers.RepeatedScalarFieldContainer[str]
    scheduled_messages: int
    unsettled_messages: int
    notices: _containers.RepeatedScalarFieldContainer[str]
    waiting: str
    needed_disk_bytes: int
    free_disk_bytes: int
    groups: _containers.RepeatedScalarFieldContainer[str]
    in_place: bool
    reset_settings: _containers.ScalarMap[str, str]
    merged_messages: int
    repeated_messages: int
    def __init__(self, topic: _Optional[str] = ..., done: bool = ..., objects: _Optional[int] = ..., objects_total: _Optional[int] = ..., messages: _Optional[int] = ..., size_bytes: _Optional[int] = ..., damaged_objects: _Optional[int] = ..., replaced_objects: _Optional[int] = ..., lost_messages: _Optional[int] = ..., problems: _Optional[_Iterable[str]] = ..., size_bytes_total: _Optional[int] = ..., subscriptions: _Optional[_Iterable[str]] = ..., scheduled_messages: _Optional[int] = ..., unsettled_messages: _Optional[int] = ..., notices: _Optional[_Iterable[str]] = ..., waiting: _Optional[str] = ..., needed_disk_bytes: _Optional[int] = ..., free_disk_bytes: _Optional[int] = ..., groups: _Optional[_Iterable[str]] = ..., in_place: bool = ..., reset_settings: _Optional[_Mapping[str, str]] = ..., merged_messages: _Optional[int] = ..., repeated_messages: _Optional[int] = ...) -> None: ...
