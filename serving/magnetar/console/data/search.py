"""Plans a message search: which messages of a topic it reads next, and which matches it shows.

1. A search reads each shard in ranges of offsets called *windows*, backwards from the newest message or forwards from a
   position. The windows grow while nothing matches.
2. The search stops when it has enough matches, reaches the end, or hits a limit. Messages that were not searched, and
   matches that were not shown, are left for the next search, which starts exactly there.

Messages from several shards are shown in order of publish time. Across windows, this order is approximate.

Pure: this module does no I/O.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import NamedTuple, TypeAlias

from magnetar.client import MessageId, ShardDescription, TopicDescription
from magnetar.console.data.decoding import SHOWN_BYTES_MAX
from magnetar.wire.slots import slot_of

SHOWN_MAX = 50
DOWNLOADED_MAX = 10_000
GROWTH = 8
WINDOW_MESSAGES_MAX = 10_000
WINDOW_BYTES = 4 << 20
"""The approximate target size of a window."""

_REST = re.compile(r"[0-9]{1,19}:[0-9]{1,19}(,[0-9]{1,19}:[0-9]{1,19})*")


class Range(NamedTuple):
    """Offsets of a shard: start <= offset < end."""

    start: int
    end: int

    @property
    def messages(self) -> int:
        return max(0, self.end - self.start)


Left: TypeAlias = Mapping[int, Range]
"""The range that has not been searched yet, by shard."""


@dataclass(frozen=True, slots=True)
class FoundMessage:
    """A message that matches a search.

    Attributes:
        payload: At most the first SHOWN_BYTES_MAX + 1 bytes of the payload.
        value: The payload decoded to JSON with its schema, truncated in the same way. Empty if it has no schema.
        line: The whole message as one line of a download.
    """

    id: MessageId
    time: datetime
    key: str | bytes | None
    payload: bytes
    size_bytes: int
    properties: Mapping[str, str]
    value: bytes = b""
    line: bytes = b""

    @property
    def offset(self) -> int:
        return self.id.offset or 0


@dataclass(frozen=True, slots=True)
class Search:
    """The progress of a search.

    Attributes:
        is_backward: Whether the newest messages come first.
        window: The maximum number of messages to read next from each shard.
        wanted: The maximum number of matches.
    """

    left: Left
    is_backward: bool
    found: Sequence[FoundMessage] = ()
    searched: int = 0
    window: int = SHOWN_MAX
    wanted: int = SHOWN_MAX

    @property
    def is_over(self) -> bool:
        return len(self.found) >= self.wanted or not any(one.messages for one in self.left.values())

    def windows(self, message_bytes: Callable[[int], int], messages_max: int, bytes_max: int) -> dict[int, Range]:
        """Returns the range to read next from each shard.

        Together, the ranges stay within `messages_max` and `bytes_max`, except that each has at least one message.
        `message_bytes` returns the approximate size of a message in a shard.
        """
        shards = [shard for shard, left in self.left.items() if left.messages]
        found = {}
        for shard in shards:
            start, end = self.left[shard]
            window_bytes = min(WINDOW_BYTES, bytes_max // len(shards))
            fitting = min(self.window, messages_max // len(shards), window_bytes // max(1, message_bytes(shard)))
            size = min(max(1, fitting), end - start)
            found[shard] = Range(end - size, end) if self.is_backward else Range(start, start + size)
        return found

    def after(self, windows: Mapping[int, Range], found: Iterable[FoundMessage]) -> Search:
        """Returns the search after these windows were read and produced these matches."""
        left = dict(self.left)
        for shard, (start, end) in windows.items():
            whole = left[shard]
            left[shard] = Range(whole.start, start) if self.is_backward else Range(end, whole.end)
        searched = self.searched + sum(window.messages for window in windows.values())
        window = min(self.window * GROWTH, WINDOW_MESSAGES_MAX)
        return replace(self, left=left, found=[*self.found, *found], searched=searched, window=window)

    def smaller(self) -> Search:
        """Returns the search with a smaller window, after the last windows were too large to read."""
        return replace(self, window=max(1, self.window // GROWTH))

    def shown(self) -> Search:
        """Returns the search with only the wanted matches, in order. Other matches are left for the next search."""
        order = sorted(self.found, key=lambda one: (one.time, one.offset), reverse=self.is_backward)
        left = dict(self.left)
        for one in order[self.wanted :]:
            start, end = left[one.id.shard]
            if self.is_backward:
                left[one.id.shard] = Range(start, max(end, one.offset + 1))
            else:
                left[one.id.shard] = Range(min(start, one.offset), end)
        return replace(self, left=left, found=order[: self.wanted])

    def rest(self) -> str:
        """Returns where the next search starts, encoded for its URL. Empty if nothing is left."""
        if not any(one.messages for one in self.left.values()):
            return ""
        return ",".join(f"{shard}:{one.end if self.is_backward else one.start}" for shard, one in self.left.items())


def left_of(whole: Left, rest: str, *, is_backward: bool) -> Left:
    """Returns the remaining ranges of the shards that `rest` names. Raises ValueError."""
    if not _REST.fullmatch(rest):
        raise ValueError("the search URL is incomplete: start a new search")
    places = {int(shard): int(offset) for shard, _, offset in (part.partition(":") for part in rest.split(","))}
    return {
        shard: Range(start, min(end, places[shard])) if is_backward else Range(max(start, places[shard]), end)
        for shard, (start, end) in whole.items()
        if shard in places
    }


def ranges(topic: TopicDescription, key: str = "", shard: int | None = None) -> Left:
    """Returns the stored range of each shard, limited to `shard` and to the shards that may hold `key`, if given."""
    slot = slot_of(key.encode()) if key and not topic.partitions else None
    return {
        one.shard: Range(one.start_offset, one.end_offset)
        for one in topic.shards
        if shard in (None, one.shard) and (slot is None or one.slots[0] <= slot <= one.slots[1])
    }


def from_message(whole: Left, id: MessageId) -> Left:
    """Returns the range of a message's shard from that message onwards. Raises ValueError."""
    if id.shard not in whole:
        raise ValueError(f"the topic has no shard {id.shard}, or the key belongs to another shard")
    return {id.shard: Range(max(id.offset or 0, whole[id.shard].start), whole[id.shard].end)}


def message_bytes(shard: ShardDescription) -> int:
    """The approximate size of a message of this shard."""
    messages = sum(segment.messages for segment in shard.segments)
    if not messages and shard.archive is not None:
        return shard.archive.bytes // max(1, shard.archive.end_offset - shard.archive.start_offset)
    return sum(segment.bytes for segment in shard.segments) // max(1, messages)


def beginning(payload: bytes) -> bytes:
    """Truncates a payload to what a page shows, plus one byte that reveals whether there is more."""
    return payload[: SHOWN_BYTES_MAX + 1]
