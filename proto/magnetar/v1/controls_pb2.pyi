from magnetar.v1 import metadata_pb2 as _metadata_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PauseSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "duration_ms", "only_extends", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    ONLY_EXTENDS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    duration_ms: int
    only_extends: bool
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., duration_ms: _Optional[int] = ..., only_extends: bool = ..., dry_run: bool = ...) -> None: ...

class PauseSubscriptionResponse(_message.Message):
    __slots__ = ("controls", "notices")
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    controls: _metadata_pb2.DeliveryControls
    notices: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, controls: _Optional[_Union[_metadata_pb2.DeliveryControls, _Mapping]] = ..., notices: _Optional[_Iterable[str]] = ...) -> None: ...

class ResumeSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "dry_run")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    dry_run: bool
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., dry_run: bool = ...) -> None: ...

class ResumeSubscriptionResponse(_message.Message):
    __slots__ = ("was_paused",)
    WAS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    was_paused: bool
    def __init__(self, was_paused: bool = ...) -> None: ...

class LimitSubscriptionRequest(_message.Message):
    __slots__ = ("topic", "subscription", "rate_per_s", "concurrency", "dry_run", "fair", "per_key")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_FIELD_NUMBER: _ClassVar[int]
    RATE_PER_S_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    FAIR_FIELD_NUMBER: _ClassVar[int]
    PER_KEY_FIELD_NUMBER: _ClassVar[int]
    topic: str
    subscription: str
    rate_per_s: float
    concurrency: int
    dry_run: bool
    fair: bool
    per_key: int
    def __init__(self, topic: _Optional[str] = ..., subscription: _Optional[str] = ..., rate_per_s: _Optional[float] = ..., concurrency: _Optional[int] = ..., dry_run: bool = ..., fair: bool = ..., per_key: _Optional[int] = ...) -> None: ...

class LimitSubscriptionResponse(_message.Message):
    __slots__ = ("controls", "notices", "places")
    class PlacesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    PLACES_FIELD_NUMBER: _ClassVar[int]
    controls: _metadata_pb2.DeliveryControls
    notices: _containers.RepeatedScalarFieldContainer[str]
    places: _containers.ScalarMap[int, int]
    def __init__(self, controls: _Optional[_Union[_metadata_pb2.DeliveryControls, _Mapping]] = ..., notices: _Optional[_Iterable[str]] = ..., places: _Optional[_Mapping[int, int]] = ...) -> None: ...

class TakeTokensRequest(_message.Message):
    __slots__ = ("topic", "shard_id", "subscription_id", "controls", "for_shard", "wanted", "unused")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTION_ID_FIELD_NUMBER: _ClassVar[int]
    CONTROLS_FIELD_NUMBER: _ClassVar[int]
    FOR_SHARD_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    UNUSED_FIELD_NUMBER: _ClassVar[int]
    topic: str
    shard_id: int
    subscription_id: int
    controls: _metadata_pb2.DeliveryControls
    for_shard: int
    wanted: int
    unused: int
    def __init__(self, topic: _Optional[str] = ..., shard_id: _Optional[int] = ..., subscription_id: _Optional[int] = ..., controls: _Optional[_Union[_metadata_pb2.DeliveryControls, _Mapping]] = ..., for_shard: _Optional[int] = ..., wanted: _Optional[int] = ..., unused: _Optional[int] = ...) -> None: ...

class TakeTokensResponse(_message.Message):
    __slots__ = ("granted",)
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    granted: int
    def __init__(self, granted: _Optional[int] = ...) -> None: ...
