"""What a consumer has acknowledged in one shard and what it holds there. Pure.

Acknowledgements are queued and sent in groups: all that are queued when the stream can send become one group, with one
answer and one completion. Groups without an answer are sent again after a reconnect; acknowledging twice is harmless.

A `Hold` records, for each batch of a queue subscription, which messages were delivered here and neither acknowledged
nor given back. After a reconnect the client names them to the broker, which does not deliver them again, and drops
those that come all the same.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from types import MappingProxyType

from magnetar.client._core.completion import Completion
from magnetar.client.errors import MagnetarError

GROUPS_IN_FLIGHT_MAX = 16
"""Unanswered groups of one shard. With more, acknowledgements wait for the next answer and form a larger group."""

RANGES_PER_GROUP_MAX = 10_000
"""About 200 KiB of a frame."""

KEPT_BACK = -1
"""In the place of a count: the user has given the message back, and the client keeps it for a time."""

OffsetRange = tuple[int, int]
"""start <= offset < end."""


class AckGroup(Completion):
    """Acknowledgements of one shard that are answered together.

    announced   the stream was woken to send it
    floor       everything below it is acknowledged; 0: nothing
    offsets     of single messages, in the order of the calls
    ranges      of single messages, ascending, disjoint
    rest        the group with what did not fit into this one; listeners of both are there
    """

    __slots__ = ("_earlier", "announced", "floor", "offsets", "ranges", "rest")

    def __init__(self) -> None:
        super().__init__()
        self.floor = 0
        self.offsets: list[int] = []
        self.ranges: list[OffsetRange] = []
        self.rest: AckGroup | None = None
        self.announced = False
        self._earlier: MagnetarError | None = None

    def __bool__(self) -> bool:
        return bool(self.floor or self.offsets or self.ranges)

    def end(self, error: MagnetarError | None = None) -> None:
        error = error or self._earlier
        if self.rest is not None:
            self.rest._earlier = error
        super().end(error)


class ShardAcks:
    """The acknowledgements of one consumer in one shard: one open group, and those in flight, oldest first."""

    __slots__ = ("_again", "_highest", "_in_flight", "are_late", "open")

    def __init__(self) -> None:
        self._highest = 0
        self.are_late = False
        """Since the last seek, a group ended below one before it: its messages were acknowledged already."""
        self.open = AckGroup()
        self._again: deque[AckGroup] = deque()
        self._in_flight: dict[int, AckGroup] = {}

    def __bool__(self) -> bool:
        return bool(self.open) or bool(self._in_flight) or bool(self._again)

    @property
    def unsent(self) -> bool:
        """A group has to be sent, or sent again."""
        return bool(self._again or self.open)

    @property
    def queued(self) -> bool:
        """A group can be sent now."""
        return self.unsent and len(self._in_flight) < GROUPS_IN_FLIGHT_MAX

    def take(self, request_id: int) -> AckGroup:
        """The next group; it is in flight under this id from now on. Call it only if something is `queued`."""
        group = self._again.popleft() if self._again else self._close_group()
        self._in_flight[request_id] = group
        return group

    def _close_group(self) -> AckGroup:
        group = self.open
        self.are_late = self.are_late or 0 < group.floor < self._highest
        self._highest = max(self._highest, group.floor)
        ranges = merged([*group.ranges, *ranges_of(group.offsets)])
        if len(ranges) <= RANGES_PER_GROUP_MAX:
            self.open = AckGroup()
            group.ranges, group.offsets = ranges, []
            return group
        # Listeners stay with the rest, which is answered last.
        leaving = AckGroup()
        leaving.floor, leaving.ranges, leaving.rest = group.floor, ranges[:RANGES_PER_GROUP_MAX], group
        group.floor, group.ranges, group.offsets = 0, ranges[RANGES_PER_GROUP_MAX:], []
        return leaving

    def in_flight(self, request_id: int) -> AckGroup | None:
        """The group that is in flight under this id."""
        return self._in_flight.get(request_id)

    def answered(self, request_id: int) -> AckGroup | None:
        """The group of this answer, which the caller ends; None if it is not in flight."""
        return self._in_flight.pop(request_id, None)

    def lost(self) -> None:
        """The connection is lost: groups without an answer are sent again, first."""
        self._again.extendleft(reversed(self._in_flight.values()))
        self._in_flight.clear()

    def start_over(self) -> None:
        """What follows may be below what was acknowledged: the shard was opened, or the subscription sought."""
        self._highest, self.are_late = 0, False

    def unanswered(self) -> list[OffsetRange]:
        """Single messages that are acknowledged here, but perhaps not at the broker."""
        groups = [*self._again, *self._in_flight.values(), self.open]
        return merged(r for group in groups for r in (*group.ranges, *ranges_of(group.offsets)))

    def groups(self) -> list[AckGroup]:
        """Every group without an answer, oldest first."""
        return [*self._in_flight.values(), *self._again, *([self.open] if self.open else [])]

    def close(self) -> None:
        """What is queued gets no more members: a caller may get an error for being late. It is sent all the same."""
        while self.open:
            self._again.append(self._close_group())

    def take_all(self) -> list[AckGroup]:
        """Every group without an answer, which the caller ends; nothing remains."""
        groups = self.groups()
        self._in_flight.clear()
        self._again.clear()
        self.open = AckGroup()
        return groups


class Hold:
    """The messages of one stored batch that this consumer holds, as a mask with a byte of 1 for each.

    left       number of messages held
    counts     of those that came again, how often they were delivered before: the user may still have an earlier
               attempt, whose end is not that of the present one
    arrived_s  when the last of them came, in the loop's time; only a BufferWatch sets it
    """

    __slots__ = ("arrived_s", "counts", "first_offset", "left", "mask")

    def __init__(self, first_offset: int, count: int) -> None:
        self.first_offset = first_offset
        self.mask = bytearray(count)
        self.left = 0
        self.counts: dict[int, int] = {}
        self.arrived_s = 0.0

    def add(self, delivered: bytes, counts: Mapping[int, int] = MappingProxyType({})) -> bytes:
        """Hold delivered messages. Returns the mask of those that were not held before.

        delivered   a byte of 1 for each delivered message of the batch, else 0
        """
        size = len(delivered)
        new = int.from_bytes(delivered, "little") & ~int.from_bytes(self.mask, "little")
        both = new | int.from_bytes(self.mask, "little")
        added = new.to_bytes(size, "little")
        self.mask[:] = both.to_bytes(size, "little")
        self.left += added.count(1)
        if counts or self.counts:
            kept = {index: count for index, count in self.counts.items() if not added[index]}
            self.counts = kept | {index: count for index, count in counts.items() if added[index]}
        return added

    def has(self, index: int, count: int) -> bool:
        """The message is held, and was delivered so often before."""
        return bool(self.mask[index]) and self.counts.get(index, 0) == count

    def drop(self, index: int, count: int = 0) -> bool:
        """Release a message that was delivered so often before. False: this attempt is not held."""
        if not self.mask[index] or (self.counts and self.counts.get(index, 0) != count):
            return False
        self.mask[index] = 0
        self.left -= 1
        return True

    def keep_back(self, index: int, count: int) -> bool:
        """As `drop`, but the message stays held, until it is dropped with the count KEPT_BACK."""
        if not self.drop(index, count):
            return False
        self.mask[index] = 1
        self.left += 1
        self.counts[index] = KEPT_BACK
        return True

    def ranges(self) -> Iterator[OffsetRange]:
        """The held offsets, ascending."""
        start = self.mask.find(1)
        while start >= 0:
            end = self.mask.find(0, start)
            end = len(self.mask) if end < 0 else end
            yield self.first_offset + start, self.first_offset + end
            start = self.mask.find(1, end)


class Holds:
    """What a queue consumer holds in one shard, by batch."""

    __slots__ = ("_by_offset",)

    def __init__(self) -> None:
        self._by_offset: dict[int, Hold] = {}

    def __len__(self) -> int:
        return sum(hold.left for hold in self._by_offset.values())

    def of(self, first_offset: int, count: int) -> Hold:
        """The hold on the batch at this offset."""
        hold = self._by_offset.get(first_offset)
        if hold is None or len(hold.mask) != count:
            hold = self._by_offset[first_offset] = Hold(first_offset, count)
        return hold

    def forget(self, hold: Hold) -> None:
        """Drop the hold if no message is left in it."""
        if hold.left == 0 and self._by_offset.get(hold.first_offset) is hold:
            del self._by_offset[hold.first_offset]

    def clear(self) -> None:
        self._by_offset.clear()

    def ranges(self, also: Iterable[OffsetRange] = ()) -> list[OffsetRange]:
        """All held offsets and the given ones, ascending and disjoint."""
        return merged([*(r for hold in self._by_offset.values() for r in hold.ranges()), *also])


class CreditBudget:
    """How much the broker may deliver: a budget of messages and bytes.

    Deliveries count against it until the user takes them. What was taken is granted again at half of the budget, so
    that it is worth a frame.
    """

    __slots__ = ("_buffered_bytes", "_buffered_messages", "_freed_bytes", "_freed_messages", "bytes", "messages")

    def __init__(self, messages: int, bytes_: int) -> None:
        self.messages = messages
        self.bytes = bytes_
        self._buffered_messages = self._buffered_bytes = 0
        self._freed_messages = self._freed_bytes = 0

    def delivered(self, messages: int, bytes_: int) -> None:
        self._buffered_messages += messages
        self._buffered_bytes += bytes_

    @property
    def all_taken(self) -> bool:
        """Nothing is buffered."""
        return not self._buffered_messages

    def taken(self, messages: int, bytes_: int) -> None:
        """Deliveries have left the buffer."""
        self._buffered_messages -= messages
        self._buffered_bytes -= bytes_
        self._freed_messages += messages
        self._freed_bytes += bytes_

    def untaken(self, messages: int, bytes_: int) -> None:
        """Deliveries are in the buffer again."""
        self.taken(-messages, -bytes_)

    def opened(self) -> tuple[int, int]:
        """The first grant after an opening: the budget without what is buffered here."""
        self._freed_messages = self._freed_bytes = 0
        return max(0, self.messages - self._buffered_messages), max(0, self.bytes - self._buffered_bytes)

    def start_over(self, at_once: int = 1) -> tuple[int, int]:
        """The first grant after the broker was asked to stop: what was granted before is void.

        at_once: as in `grant`
        """
        return self.opened()

    @property
    def worthwhile(self) -> bool:
        """Enough was taken for a new grant."""
        return self._freed_messages * 2 >= self.messages or self._freed_bytes * 2 >= self.bytes

    def grant(self, now_s: float = 0.0, at_once: int = 1) -> tuple[int, int] | None:
        """Messages and bytes to grant now; None if it is too little. at_once: messages that the user takes together."""
        if not self.worthwhile:
            return None
        granted = self._freed_messages, self._freed_bytes
        self._freed_messages = self._freed_bytes = 0
        return granted


class AdaptiveBudget(CreditBudget):
    """Buffers about as many messages as the user takes in a second.

    It begins with one, and at most doubles with each grant. So slow jobs do not wait behind each other at one consumer
    while others are idle, and fast ones travel in batches.

    It never has less room than for the messages that the user takes together. Else batches whose work takes longer than
    a second, whatever their size, would shrink to single messages.
    """

    __slots__ = ("_granted_s", "_messages_max")

    def __init__(self, messages_max: int, bytes_: int) -> None:
        super().__init__(1, bytes_)
        self._messages_max = messages_max
        self._granted_s = 0.0

    def start_over(self, at_once: int = 1) -> tuple[int, int]:
        self.messages = min(at_once, self._messages_max)
        return self.opened()

    def grant(self, now_s: float = 0.0, at_once: int = 1) -> tuple[int, int] | None:
        freed = super().grant(now_s)
        if freed is None or not freed[0]:
            return freed
        in_a_second = ceil(freed[0] / max(now_s - self._granted_s, 1e-6))
        self._granted_s = now_s
        wanted = max(1, min(max(at_once, min(in_a_second, 2 * self.messages)), self._messages_max))
        messages = max(0, freed[0] + wanted - self.messages)
        self.messages += messages - freed[0]
        return messages, freed[1]


def ranges_of(offsets: Sequence[int]) -> list[OffsetRange]:
    """The offsets as ranges, ascending and disjoint."""
    found: list[OffsetRange] = []
    start = end = -1
    for offset in sorted(offsets):
        if offset == end:
            end += 1
        elif offset > end:
            if start >= 0:
                found.append((start, end))
            start, end = offset, offset + 1
    if start >= 0:
        found.append((start, end))
    return found


def merged(ranges: Iterable[OffsetRange]) -> list[OffsetRange]:
    """The same offsets in the smallest number of ascending, disjoint ranges."""
    found: list[OffsetRange] = []
    for start, end in sorted(ranges):
        if found and start <= found[-1][1]:
            if end > found[-1][1]:
                found[-1] = (found[-1][0], end)
        else:
            found.append((start, end))
    return found
