"""Message ids, which consist of a shard and an offset.

Pure: this module does no I/O.
"""

import re
from dataclasses import dataclass
from typing import Any

from magnetar.client.errors import InvalidArgument

_ID = re.compile(r"([0-9]{1,20}):([0-9]{1,20}|-)(?:@([0-9a-f]{14})(?:\.([0-9]{1,20}))?)?")
_END = 1 << 64
"""The exclusive upper bound of shard ids and offsets in the wire format."""


class _Received:
    """Gives the id of a received message room for the version of the cursor that delivered it.

    That is not a field of the id, so it takes no part in comparisons, hashes or text.
    """

    __slots__ = ("_cursor_version", "_generation")


@dataclass(frozen=True, slots=True)
class MessageId(_Received):
    """Identifies a message by its shard and offset.

    Ids from the same shard can be ordered. Ordering ids from different shards raises TypeError.

    The id of a message from a stream consumer also remembers its delivery, so acknowledging it after a seek or a
    failed transaction has no effect. `str(id)` names only the position, so store `id.receipt` if you acknowledge from
    text.

    Attributes:
        shard: The shard id.
        offset: The offset in the shard. None if the message is stored but the broker no longer remembers its offset.
    """

    shard: int
    offset: int | None

    @classmethod
    def parse(cls, text: str) -> MessageId:
        """Parses the "shard:offset" text that `str` returns, or a `receipt`. Raises InvalidArgument."""
        match = _ID.fullmatch(text)
        shard, offset = (int(match[1]), None if match[2] == "-" else int(match[2])) if match else (_END, None)
        if max(shard, offset or 0) >= _END:
            raise InvalidArgument(f"a message id must look like 'shard:offset', such as 3:1200 (id=`{text}`)")
        if match and match[3] and offset is not None:
            return received_id(shard, offset, int(match[3], 16), int(match[4] or 0))
        return cls(shard, offset)

    @property
    def receipt(self) -> str:
        """The id as text that also names its delivery by a stream consumer. `ack` and `parse` accept it."""
        if not (version := cursor_version_of(self)):
            return str(self)
        return f"{self}@{version:014x}" + (f".{generation}" if (generation := generation_of(self)) else "")

    def __str__(self) -> str:
        return f"{self.shard}:{'-' if self.offset is None else self.offset}"

    def __lt__(self, other: object) -> bool:
        mine, theirs = self._comparable(other)
        return NotImplemented if mine is None or theirs is None else mine < theirs

    def __le__(self, other: object) -> bool:
        mine, theirs = self._comparable(other)
        return NotImplemented if mine is None or theirs is None else mine <= theirs

    def __gt__(self, other: object) -> bool:
        mine, theirs = self._comparable(other)
        return NotImplemented if mine is None or theirs is None else mine > theirs

    def __ge__(self, other: object) -> bool:
        mine, theirs = self._comparable(other)
        return NotImplemented if mine is None or theirs is None else mine >= theirs

    def _comparable(self, other: object) -> tuple[int | None, int | None]:
        if isinstance(other, MessageId) and other.shard == self.shard:
            return self.offset, other.offset
        return None, None


def received_id(shard: int, offset: int, cursor_version: int, generation: int | None = None) -> MessageId:
    """Returns the id of a message that a cursor with this version has delivered."""
    id = MessageId(shard, offset)
    object.__setattr__(id, "_cursor_version", cursor_version)
    object.__setattr__(id, "_generation", generation)
    return id


def generation_of(id: MessageId) -> int | None:
    """Returns the generation of the fetcher that delivered the message, or None if it is unknown."""
    return getattr(id, "_generation", None)


def cursor_version_of(id: MessageId) -> int:
    """Returns the version of the cursor that delivered the message, or 0 if the id did not come from a stream."""
    return getattr(id, "_cursor_version", 0)


def _get_state(id: MessageId) -> list[Any]:
    version = cursor_version_of(id)
    return [id.shard, id.offset, version, generation_of(id)] if version else [id.shard, id.offset]


def _set_state(id: MessageId, state: list[Any]) -> None:
    for name, value in zip(("shard", "offset", "_cursor_version", "_generation"), state, strict=False):
        object.__setattr__(id, name, value)


# Pickles and copies keep the delivery, and older clients ignore it.
MessageId.__getstate__ = _get_state  # type: ignore[method-assign, assignment]
MessageId.__setstate__ = _set_state  # type: ignore[attr-defined]
