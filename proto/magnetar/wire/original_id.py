"""The property in which a copy of a message records the id of the original message.

A message is copied when it becomes due after scheduling, when it becomes a dead letter, and when a dead letter is
republished. The property's value is `ID@TOPIC`, where TOPIC is the topic that stores the copy. The property is ignored
in every other topic, because programs often forward all properties of an input message to their results, and those
results must not be taken for duplicates of one another.

Pure: this module does no I/O.
"""

import math
import re
from collections.abc import Mapping

from magnetar.wire.columns import property_bytes

ORIGINAL_ID = "magnetar.original-id"

_MESSAGE_BYTES_MAX = 5 << 20
_PROPERTIES_MAX = 0xFFFF
_PROPERTY_OVERHEAD_MAX = 8
_VALUE = re.compile(r"([0-9]{1,19}:[0-9]{1,19})@(.+)")


def original_id_in(properties: Mapping[str, str] | None, topic: str) -> str | None:
    """Returns the original id of a message of this topic as "shard:offset", or None if the message is not a copy."""
    match = _VALUE.fullmatch(properties.get(ORIGINAL_ID, "")) if properties else None
    return match[1] if match and match[2] == topic else None


def with_original_id(
    properties: Mapping[str, str], id: str, topic: str, other_bytes: int, size_bytes_max: int = 0
) -> dict[str, str]:
    """Returns the properties for a copy that will be stored in `topic`.

    The id is left out if it would make the message too large, because the copy could then never be published.

    Args:
        other_bytes: The size of the message's payload and key.
        size_bytes_max: The topic's limit, if it applies to the copy. It does not to a large dead letter or due message.
    """
    added = {**properties, ORIGINAL_ID: f"{id}@{topic}"}
    size_bytes = sum(len(property_bytes(name + value)) + _PROPERTY_OVERHEAD_MAX for name, value in added.items())
    limit = size_bytes_max or (math.inf if other_bytes > _MESSAGE_BYTES_MAX else _MESSAGE_BYTES_MAX)
    fits = other_bytes + size_bytes <= limit and len(added) <= _PROPERTIES_MAX
    return added if fits else dict(properties)
