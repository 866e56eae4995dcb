from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GeoMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GEO_MODE_UNSPECIFIED: _ClassVar[GeoMode]
    GEO_MODE_ONE_WAY: _ClassVar[GeoMode]
    GEO_MODE_ACTIVE_ACTIVE: _ClassVar[GeoMode]

class GeoPhase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GEO_PHASE_UNSPECIFIED: _ClassVar[GeoPhase]
    GEO_PHASE_ACTIVE: _ClassVar[GeoPhase]
    GEO_PHASE_DRAINING: _ClassVar[GeoPhase]
    GEO_PHASE_DISABLED: _ClassVar[GeoPhase]
GEO_MODE_UNSPECIFIED: GeoMode
GEO_MODE_ONE_WAY: GeoMode
GEO_MODE_ACTIVE_ACTIVE: GeoMode
GEO_PHASE_UNSPECIFIED: GeoPhase
GEO_PHASE_ACTIVE: GeoPhase
GEO_PHASE_DRAINING: GeoPhase
GEO_PHASE_DISABLED: GeoPhase

class GeoPeerRecord(_message.Message):
    __slots__ = ("name", "instance", "context")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    name: str
    instance: str
    context: str
    def __init__(self, name: _Optional[str] = ..., instance: _Optional[str] = ..., context: _Optional[str] = ...) -> None: ...

class GeoNamespaceRecord(_message.Message):
    __slots__ = ("namespace", "peer", "mode", "term", "is_primary", "phase", "is_paused", "bytes_per_s")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_PRIMARY_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    IS_PAUSED_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    peer: str
    mode: GeoMode
    term: int
    is_primary: bool
    phase: GeoPhase
    is_paused: bool
    bytes_per_s: int
    def __init__(self, namespace: _Optional[str] = ..., peer: _Optional[str] = ..., mode: _Optional[_Union[GeoMode, str]] = ..., term: _Optional[int] = ..., is_primary: bool = ..., phase: _Optional[_Union[GeoPhase, str]] = ..., is_paused: bool = ..., bytes_per_s: _Optional[int] = ...) -> None: ...

class GeoSender(_message.Message):
    __slots__ = ("instance", "target_instance", "term")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_INSTANCE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    instance: str
    target_instance: str
    term: int
    def __init__(self, instance: _Optional[str] = ..., target_instance: _Optional[str] = ..., term: _Optional[int] = ...) -> None: ...

class GreetPeerRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GreetPeerResponse(_message.Message):
    __slots__ = ("instance", "obstacle", "max_message_bytes")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    MAX_MESSAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    instance: str
    obstacle: str
    max_message_bytes: int
    def __init__(self, instance: _Optional[str] = ..., obstacle: _Optional[str] = ..., max_message_bytes: _Optional[int] = ...) -> None: ...
