"""Separates binary properties from text properties, because JSON and protobuf strings can hold only valid Unicode.

Kafka headers may have any bytes. The client library represents a byte that is not valid UTF-8 as a surrogate character.

Pure: this module does no I/O.
"""

from collections.abc import Mapping

from magnetar.client import InvalidArgument
from magnetar.gateway.core.errors import shown
from magnetar.wire.columns import property_bytes


def separated(properties: Mapping[str, str]) -> tuple[dict[str, str], dict[str, bytes]]:
    """Returns the properties whose values are valid UTF-8, and the others. An invalid byte in a name is escaped."""
    texts, binary = {}, {}
    for name, value in properties.items():
        valid_name = name if name.isascii() else property_bytes(name).decode(errors="backslashreplace")
        try:
            value.encode()
        except UnicodeEncodeError:
            binary[valid_name] = property_bytes(value)
        else:
            texts[valid_name] = value
    return texts, binary


def combined(texts: Mapping[str, str], binary: Mapping[str, bytes]) -> dict[str, str]:
    """Returns text and binary properties in the form of the client library. Raises InvalidArgument."""
    properties = dict(texts)
    for name, value in binary.items():
        if name in properties:
            raise InvalidArgument(f"a property cannot have both a text and a binary value (name=`{shown(name)}`)")
        properties[name] = value.decode(errors="surrogateescape")
    return properties
