from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LimitPolicy(_message.Message):
    __slots__ = ("publish_bytes", "publish_messages", "delivery_bytes", "delivery_messages", "connections", "topics", "max_message_bytes")
    PUBLISH_BYTES_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_BYTES_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    TOPICS_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    publish_bytes: int
    publish_messages: int
    delivery_bytes: int
    delivery_messages: int
    connections: int
    topics: int
    max_message_bytes: int
    def __init__(self, publish_bytes: _Optional[int] = ..., publish_messages: _Optional[int] = ..., delivery_bytes: _Optional[int] = ..., delivery_messages: _Optional[int] = ..., connections: _Optional[int] = ..., topics: _Optional[int] = ..., max_message_bytes: _Optional[int] = ...) -> None: ...

class EffectiveLimits(_message.Message):
    __slots__ = ("scope", "name", "limits", "sources")
    class SourcesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    scope: str
    name: str
    limits: LimitPolicy
    sources: _containers.ScalarMap[str, str]
    def __init__(self, scope: _Optional[str] = ..., name: _Optional[str] = ..., limits: _Optional[_Union[LimitPolicy, _Mapping]] = ..., sources: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ConfigureLimitsRequest(_message.Message):
    __slots__ = ("namespace", "principal", "limits", "unset", "dry_run")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    UNSET_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    principal: str
    limits: LimitPolicy
    unset: _containers.RepeatedScalarFieldContainer[str]
    dry_run: bool
    def __init__(self, namespace: _Optional[str] = ..., principal: _Optional[str] = ..., limits: _Optional[_Union[LimitPolicy, _Mapping]] = ..., unset: _Optional[_Iterable[str]] = ..., dry_run: bool = ...) -> None: ...

class ConfigureLimitsResponse(_message.Message):
    __slots__ = ("limits",)
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    limits: EffectiveLimits
    def __init__(self, limits: _Optional[_Union[EffectiveLimits, _Mapping]] = ...) -> None: ...

class ListLimitsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListLimitsResponse(_message.Message):
    __slots__ = ("limits",)
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    limits: _containers.RepeatedCompositeFieldContainer[EffectiveLimits]
    def __init__(self, limits: _Optional[_Iterable[_Union[EffectiveLimits, _Mapping]]] = ...) -> None: ...

class ReportDemandRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportDemandResponse(_message.Message):
    __slots__ = ("demands",)
    DEMANDS_FIELD_NUMBER: _ClassVar[int]
    demands: _containers.RepeatedCompositeFieldContainer[RateDemand]
    def __init__(self, demands: _Optional[_Iterable[_Union[RateDemand, _Mapping]]] = ...) -> None: ...

class RateDemand(_message.Message):
    __slots__ = ("scope", "name", "limit", "per_second")
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    scope: str
    name: str
    limit: str
    per_second: float
    def __init__(self, scope: _Optional[str] = ..., name: _Optional[str] = ..., limit: _Optional[str] = ..., per_second: _Optional[float] = ...) -> None: ...
