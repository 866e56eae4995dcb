from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Contact(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONTACT_UNSPECIFIED: _ClassVar[Contact]
    CONTACT_REACHED: _ClassVar[Contact]
    CONTACT_SILENT: _ClassVar[Contact]
    CONTACT_GONE: _ClassVar[Contact]
CONTACT_UNSPECIFIED: Contact
CONTACT_REACHED: Contact
CONTACT_SILENT: Contact
CONTACT_GONE: Contact

class HeartbeatRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class HeartbeatResponse(_message.Message):
    __slots__ = ("broker_id", "session", "lease_s")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    LEASE_S_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    session: int
    lease_s: float
    def __init__(self, broker_id: _Optional[str] = ..., session: _Optional[int] = ..., lease_s: _Optional[float] = ...) -> None: ...

class ProbeBrokerRequest(_message.Message):
    __slots__ = ("broker_id", "session")
    BROKER_ID_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    broker_id: str
    session: int
    def __init__(self, broker_id: _Optional[str] = ..., session: _Optional[int] = ...) -> None: ...

class ProbeBrokerResponse(_message.Message):
    __slots__ = ("contact",)
    CONTACT_FIELD_NUMBER: _ClassVar[int]
    contact: Contact
    def __init__(self, contact: _Optional[_Union[Contact, str]] = ...) -> None: ...

class ProbeBookiesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ProbeBookiesResponse(_message.Message):
    __slots__ = ("reached",)
    REACHED_FIELD_NUMBER: _ClassVar[int]
    reached: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, reached: _Optional[_Iterable[str]] = ...) -> None: ...
