"""Positions as text. A position has the next offset of each shard, such as `p3_1200.4_0`.

Pure: this module does no I/O.
"""

import re
from collections.abc import Mapping, Sequence

from magnetar.client import InvalidArgument, MessageId, Start
from magnetar.client.positions import parsed_position
from magnetar.gateway.core.errors import shown

_POSITION = re.compile(r"p[0-9]{1,18}_[0-9]{1,18}(\.[0-9]{1,18}_[0-9]{1,18})*")


def position_text(offsets: Mapping[int, int]) -> str:
    return "p" + ".".join(f"{shard}_{offset}" for shard, offset in sorted(offsets.items()))


def start_of(text: str) -> Start:
    """Parses "earliest", "latest", a time, a message id or a position. Raises InvalidArgument."""
    if _POSITION.fullmatch(text):
        return {int(shard): int(offset) for shard, offset in (part.split("_") for part in text[1:].split("."))}
    try:
        return parsed_position(text)
    except InvalidArgument:
        raise InvalidArgument(
            "the start must be earliest, latest, a time such as 2026-12-20T13:00:00Z, or a position that the gateway "
            f"returned (start=`{shown(text)}`)"
        ) from None


def positions_after(ids: Sequence[MessageId], end: Mapping[int, int]) -> list[str]:
    """Returns the position after each of these consecutively read messages, given the position after the last one.

    The positions are derived backwards, because only `end` is known to list shards for all keys of the topic. `end`
    omits a shard that was split and has been read completely. Such a shard is added back to the positions that precede
    its last message.
    """
    offsets, positions = dict(end), []
    for id in reversed(ids):
        positions.append(position_text(offsets))
        offsets[id.shard] = id.offset or 0
    return positions[::-1]


def position_before(ids: Sequence[MessageId], end: Mapping[int, int]) -> str:
    """Returns the position before these consecutively read messages, given the position after the last one."""
    return position_text({**end, **{id.shard: id.offset or 0 for id in reversed(ids)}})
