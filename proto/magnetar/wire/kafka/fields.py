"""The types that describe the schemas of Kafka protocol messages.

Pure: this module does no I/O.
"""

from typing import Any, NamedTuple

ANY = 32767
"""A number that is higher than every version."""


class Field(NamedTuple):
    """A field of a message.

    Attributes:
        type: One of bool, int8, int16, uint16, int32, uint32, int64, float64, uuid, string, bytes, records or struct.
            An array type has the prefix [].
        first: The first version that has the field.
        last: The last version that has the field.
        nullable_from: The first version in which the field may be null.
        tag: The tag if this is one of the tagged fields at the end of its structure, and otherwise -1.
        default: The value used when the field is omitted, or `...` if the field is required.
        fields: The fields of a struct.
    """

    name: str
    type: str
    first: int = 0
    last: int = ANY
    nullable_from: int = ANY
    tag: int = -1
    default: Any = ...
    fields: tuple[Any, ...] = ()


class Messages(NamedTuple):
    """An API's request and response. Versions from `flexible_from` on use compact lengths and tagged fields."""

    name: str
    lowest: int
    highest: int
    flexible_from: int
    request: tuple[Field, ...]
    response: tuple[Field, ...]
