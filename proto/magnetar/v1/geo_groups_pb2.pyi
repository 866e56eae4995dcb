from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class MoveGroupCursorRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "subscription", "subscription_id", "offset", "passed_on")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    subscription: str
    subscription_id: int
    offset: int
    passed_on: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., subscription: _Optional[str] = ..., subscription_id: _Optional[int] = ..., offset: _Optional[int] = ..., passed_on: bool = ...) -> None: ...

class MoveGroupCursorResponse(_message.Message):
    __slots__ = ("offset", "is_ahead")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    IS_AHEAD_FIELD_NUMBER: _ClassVar[int]
    offset: int
    is_ahead: bool
    def __init__(self, offset: _Optional[int] = ..., is_ahead: bool = ...) -> None: ...

class DrainGroupsRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "passed_on")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    PASSED_ON_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    passed_on: bool
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., passed_on: bool = ...) -> None: ...

class DrainGroupsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
