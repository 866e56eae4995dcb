"""Tracks the messages that a consumer has acknowledged, and the messages that it holds, in one shard.

Acknowledgements are queued and sent in groups. Everything that is queued when the connection can send becomes one
group, with one response and one completion. Groups without a response are resent after a reconnect; acknowledging twice
is harmless.

A group that nobody waits for is sent as *deferrable*, which lets the broker store it along with other writes. If
somebody begins to wait later, the client follows it with an empty acknowledgement that is not deferrable.

For each batch of a queue subscription, a `Hold` records the messages that were delivered to this consumer and have been
neither acknowledged nor nacked or released. After a reconnect the client reports these messages to the broker, which
does not redeliver them. The client drops any that arrive anyway.

Pure: this module does no I/O.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from math import ceil
from operator import attrgetter
from types import MappingProxyType

from magnetar.client._core.completion import Completion
from magnetar.client.errors import MagnetarError

GROUPS_IN_FLIGHT_MAX = 16
"""The maximum number of groups in flight per shard. At the limit, new acknowledgements wait for the next response and
form a larger group. Deferrable groups do not count, because a worker that crashes would repeat what it has held back.
"""

DEFERRABLE_GROUPS_MAX = 128
"""With this many groups in flight, the next group is not deferrable."""

RANGES_PER_GROUP_MAX = 10_000
"""The maximum number of offset ranges in one group. This many take about 200 KiB in a request."""


OffsetRange = tuple[int, int]
"""A half-open range: start <= offset < end."""


class AckGroup(Completion):
    """Acknowledgements for one shard that are confirmed by a single response.

    Attributes:
        announced: Whether the task that writes to the connection has been woken to send this group.
        is_awaited: Whether somebody waits for the confirmation.
        on_awaited: Set while the group is in flight as deferrable. It is called when somebody begins to wait.
        floor: All lower offsets are acknowledged. 0 acknowledges nothing.
        offsets: Individually acknowledged offsets, in call order.
        ranges: Individually acknowledged offset ranges, ascending and disjoint.
        rest: The group that holds the acknowledgements that did not fit into this group. Callers that wait for either
            group wait for `rest`, which is confirmed last.
    """

    __slots__ = ("_earlier", "announced", "floor", "is_awaited", "offsets", "on_awaited", "ranges", "rest")

    def __init__(self) -> None:
        super().__init__()
        self.floor = 0
        self.offsets: list[int] = []
        self.ranges: list[OffsetRange] = []
        self.rest: AckGroup | None = None
        self.announced = self.is_awaited = False
        self.on_awaited: Callable[[], None] | None = None
        self._earlier: MagnetarError | None = None

    def __bool__(self) -> bool:
        return bool(self.floor or self.offsets or self.ranges)

    def listen(self, listener: Callable[[], None], members: int = 1) -> None:
        self.hurry()
        super().listen(listener, members)

    def hurry(self) -> None:
        if not (self.is_awaited or self.ended):
            self.is_awaited = True
            if (on_awaited := self.on_awaited) is not None:
                on_awaited()

    def end(self, error: MagnetarError | None = None) -> None:
        error = error or self._earlier
        if self.rest is not None:
            self.rest._earlier = error
        super().end(error)


class ShardAcks:
    """The acknowledgements of one consumer in one shard: the groups in flight, and the open group.

    The *open* group is the one that collects new acknowledgements.
    """

    __slots__ = ("_again", "_deferrable", "_highest", "_in_flight", "_outdated", "are_late", "open")

    def __init__(self) -> None:
        self._highest = 0
        self._outdated: AckGroup | None = None
        """The group that was unsent at the last `start_over`. Its floor says nothing about the order of later ones."""
        self.are_late = False
        """Whether the application has acknowledged out of order since the last `start_over`.

        This is the case if a cumulative acknowledgement had a lower offset than an earlier one.
        """
        self.open = AckGroup()
        self._again: deque[AckGroup] = deque()
        self._in_flight: dict[int, AckGroup] = {}
        self._deferrable: set[int] = set()

    def __bool__(self) -> bool:
        return bool(self.open) or bool(self._in_flight) or bool(self._again)

    @property
    def unsent(self) -> bool:
        """Whether a group needs to be sent or resent."""
        return bool(self._again or self.open)

    @property
    def queued(self) -> bool:
        """Whether a group can be sent now."""
        return self.unsent and len(self._in_flight) - len(self._deferrable) < GROUPS_IN_FLIGHT_MAX

    def take(self, request_id: int) -> AckGroup:
        """Returns the next group and marks it as in flight under this id. Call this only if `queued` is true."""
        group = self._again.popleft() if self._again else self._close_group()
        self._in_flight[request_id] = group
        return group

    def defer(self, request_id: int, on_awaited: Callable[[], None]) -> bool:
        """Marks the group that was just taken as deferrable, if it may be. Returns whether it is."""
        group = self._in_flight[request_id]
        group.on_awaited = on_awaited  # This comes first, because another thread may begin to wait at any time.
        if group.is_awaited or len(self._in_flight) > DEFERRABLE_GROUPS_MAX:
            return False
        self._deferrable.add(request_id)
        return True

    @property
    def has_deferrable(self) -> bool:
        return bool(self._deferrable)

    def _close_group(self) -> AckGroup:
        group = self.open
        if group is not self._outdated:
            self.are_late = self.are_late or 0 < group.floor < self._highest
            self._highest = max(self._highest, group.floor)
        ranges = merged([*group.ranges, *ranges_of(group.offsets)])
        if len(ranges) <= RANGES_PER_GROUP_MAX:
            self.open = AckGroup()
            group.ranges, group.offsets = ranges, []
            return group
        # The group is too large, so send its first part. Callers keep waiting on the remainder, which is confirmed
        # last.
        leaving = AckGroup()
        leaving.floor, leaving.ranges, leaving.rest = group.floor, ranges[:RANGES_PER_GROUP_MAX], group
        group.floor, group.ranges, group.offsets = 0, ranges[RANGES_PER_GROUP_MAX:], []
        return leaving

    def in_flight(self, request_id: int) -> AckGroup | None:
        """The group that is in flight under this id."""
        return self._in_flight.get(request_id)

    def on_response(self, request_id: int) -> AckGroup | None:
        """Removes and returns the group for this response, or None if it is not in flight. The caller completes it."""
        self._deferrable.discard(request_id)
        return self._in_flight.pop(request_id, None)

    def lost(self) -> None:
        """Handles a lost connection: the groups in flight are queued to be resent before any others."""
        self._again.extendleft(reversed(self._in_flight.values()))
        self._in_flight.clear()
        self._deferrable.clear()

    def start_over(self) -> None:
        """Resets the highest floor when messages may be delivered again, since later acknowledgements may be lower."""
        self._highest, self.are_late = 0, False
        self._outdated = self.open if self.open else None

    def unconfirmed_ranges(self) -> list[OffsetRange]:
        """Returns the individually acknowledged ranges that the broker has not confirmed yet."""
        groups = [*self._again, *self._in_flight.values(), self.open]
        return merged(r for group in groups for r in (*group.ranges, *ranges_of(group.offsets)))

    def groups(self) -> list[AckGroup]:
        """Returns all unconfirmed groups, oldest first."""
        return [*self._in_flight.values(), *self._again, *([self.open] if self.open else [])]

    def close(self) -> None:
        """Closes the open group to new acknowledgements. The group is still sent.

        The callers that wait for this group may get a timeout error. Later acknowledgements go into a new group, so
        that they do not get that error too.
        """
        while self.open:
            self._again.append(self._close_group())

    def take_all(self) -> list[AckGroup]:
        """Removes and returns all unconfirmed groups. The caller completes them."""
        groups = self.groups()
        self._in_flight.clear()
        self._deferrable.clear()
        self._again.clear()
        self.open = AckGroup()
        return groups


_FIRST_OFFSET = attrgetter("first_offset")


class Hold:
    """The messages of one stored batch that this consumer holds, as a mask with a 1 byte for each held message.

    Attributes:
        left: The number of held messages.
        counts: The number of earlier deliveries of each redelivered message. The count identifies the delivery. The
            application may still be processing an earlier delivery of the same message, and acknowledging or nacking
            that delivery must not affect the current one.
        arrived_s: When the last message arrived, in event loop time. Only a BufferWatch sets this.
    """

    __slots__ = ("arrived_s", "counts", "first_offset", "left", "mask")

    def __init__(self, first_offset: int, count: int) -> None:
        self.first_offset = first_offset
        self.mask = bytearray(count)
        self.left = 0
        self.counts: dict[int, int] = {}
        self.arrived_s = 0.0

    def add(self, delivered: bytes, counts: Mapping[int, int] = MappingProxyType({})) -> bytes:
        """Marks delivered messages as held, and returns the mask of the messages that were not held before.

        Args:
            delivered: One byte per message of the batch: 1 if it was delivered, otherwise 0.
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

    def add_all(self) -> None:
        """Like `add` for the first delivery of the whole batch."""
        self.left = len(self.mask)
        self.mask[:] = b"\1" * self.left

    def has(self, index: int, count: int) -> bool:
        """Returns whether the message is held with `count` earlier deliveries."""
        return bool(self.mask[index]) and self.counts.get(index, 0) == count

    def drop(self, index: int, count: int = 0) -> bool:
        """Stops holding the attempt with `count` earlier deliveries. Returns False if that attempt is not held."""
        if not self.mask[index] or (self.counts and self.counts.get(index, 0) != count):
            return False
        self.mask[index] = 0
        self.left -= 1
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
    """The messages that a queue consumer holds in one shard, by batch.

    Single messages that arrived together share a *joined* hold. If one of them is delivered again, it gets a hold of
    its own. No message is in two holds at a time.

    Attributes:
        end_offset: No hold reaches beyond this offset. Joined holds begin at or above it, so they never overlap.
    """

    __slots__ = ("_by_offset", "_joined", "end_offset")

    def __init__(self) -> None:
        self._by_offset: dict[int, Hold] = {}
        self._joined: list[Hold] = []
        self.end_offset = 0

    def __len__(self) -> int:
        return sum(hold.left for hold in self._all())

    def holding(self, first_offset: int, offset: int) -> Hold | None:
        """Returns the hold that has the message, which was delivered in a batch with this first offset."""
        for hold in (self._by_offset.get(first_offset), self._by_offset.get(offset), self._joined_before(offset)):
            if hold is not None and any(hold.mask[(at := offset - hold.first_offset) : at + 1]):
                return hold
        return None

    def of(self, first_offset: int, count: int) -> Hold:
        """Returns the hold of the batch that starts at this offset, and creates the hold if there is none."""
        hold = self._by_offset.get(first_offset)
        if hold is None or len(hold.mask) != count:
            hold = self._by_offset[first_offset] = Hold(first_offset, count)
            self.end_offset = max(self.end_offset, first_offset + count)
        return hold

    def joined(self, first_offset: int, count: int) -> Hold:
        """Creates a joined hold."""
        assert first_offset >= self.end_offset
        self._joined.append(hold := Hold(first_offset, count))
        self.end_offset = first_offset + count
        return hold

    def joined_mask(self, first_offset: int, count: int) -> bytes:
        """Returns a mask of the stored batch's messages that a joined hold has, or b"" if there are none."""
        hold = self._joined_before(first_offset) if first_offset < self.end_offset else None
        mask = b"" if hold is None else bytes(hold.mask[(at := first_offset - hold.first_offset) : at + count])
        return mask.ljust(count, b"\0") if 1 in mask else b""

    def forget(self, hold: Hold) -> None:
        """Drop the hold if no message is left in it."""
        if hold.left:
            return
        if self._by_offset.get(hold.first_offset) is hold:
            del self._by_offset[hold.first_offset]
        elif self._joined_before(hold.first_offset) is hold:
            del self._joined[bisect_right(self._joined, hold.first_offset, key=_FIRST_OFFSET) - 1]

    def clear(self) -> None:
        self._by_offset.clear()
        self._joined.clear()
        self.end_offset = 0

    def ranges(self, also: Iterable[OffsetRange] = ()) -> list[OffsetRange]:
        """Returns all held offsets together with the ranges in `also`, as ascending and disjoint ranges."""
        return merged([*(r for hold in self._all() for r in hold.ranges()), *also])

    def _all(self) -> list[Hold]:
        return [*self._by_offset.values(), *self._joined]

    def _joined_before(self, offset: int) -> Hold | None:
        """Returns the last joined hold that begins at or before the offset."""
        at = bisect_right(self._joined, offset, key=_FIRST_OFFSET)
        return self._joined[at - 1] if at else None


class CreditBudget:
    """Flow control: a budget of messages and bytes that the broker may deliver.

    Deliveries count against the budget until the application takes them. The client then *grants* the freed amount to
    the broker as new *credit*. To save requests, it does so only once half of the budget is free.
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
        """Whether the buffer is empty."""
        return not self._buffered_messages

    def taken(self, messages: int, bytes_: int) -> None:
        """Records that messages have left the buffer."""
        self._buffered_messages -= messages
        self._buffered_bytes -= bytes_
        self._freed_messages += messages
        self._freed_bytes += bytes_

    def untaken(self, messages: int, bytes_: int) -> None:
        """Records that messages were put back into the buffer."""
        self.taken(-messages, -bytes_)

    def opened(self) -> tuple[int, int]:
        """Returns the first grant after the shard is opened: the budget minus what is already buffered."""
        self._freed_messages = self._freed_bytes = 0
        return max(0, self.messages - self._buffered_messages), max(0, self.bytes - self._buffered_bytes)

    def start_over(self, at_once: int = 1) -> tuple[int, int]:
        """Returns the first grant after the broker was asked to stop delivering, which cancels all earlier grants.

        `at_once` has the same meaning as in `grant`.
        """
        return self.opened()

    @property
    def worthwhile(self) -> bool:
        """Whether enough credit has been freed for a new grant."""
        return self._freed_messages * 2 >= self.messages or self._freed_bytes * 2 >= self.bytes

    def grant(self, now_s: float = 0.0, at_once: int = 1) -> tuple[int, int] | None:
        """Returns the messages and bytes to grant now, or None if too little credit has been freed.

        Args:
            at_once: The number of messages that the application takes at a time.
        """
        if not self.worthwhile:
            return None
        # An amount is negative if messages were put back after their credit was granted. It reduces the next grant.
        granted = max(0, self._freed_messages), max(0, self._freed_bytes)
        self._freed_messages -= granted[0]
        self._freed_bytes -= granted[1]
        return granted


QUICK_S = 0.1
QUICK_FACTOR = 10

FAIR_BUFFER_MIN = 4
"""How many messages of a single key a consumer of a fair queue buffers. A worker buffers one for each handler."""


class AdaptiveBudget(CreditBudget):
    """A credit budget that buffers about as many messages as the application takes in one second.

    The budget starts at one message and at most doubles with each grant. Slow jobs therefore do not queue up at one
    consumer while other consumers are idle, and fast jobs are delivered in batches.

    The budget never falls below the number of messages that the application takes at a time. Consider an application
    that needs two seconds for each `receive_batch` result, whatever its size. In one second it takes only half of what
    is buffered. Without the lower bound, the budget would keep halving until each result had one message.

    In a fair queue, the budget is also at most about one and a half rounds of the keys that have a backlog, because a
    new key waits behind the whole buffer.

    Attributes:
        may_exceed: Whether the budget may grow to QUICK_FACTOR times its maximum, for an application that takes that
            many messages within QUICK_S. Such an application would otherwise wait for a delivery most of the time.
    """

    __slots__ = ("_granted_s", "_messages_max", "_rotation_max", "_seen", "_seen_slots", "may_exceed")

    def __init__(self, messages_max: int, bytes_: int) -> None:
        super().__init__(1, bytes_)
        self._messages_max = self._rotation_max = messages_max
        self._granted_s = 0.0
        self.may_exceed = False
        self._seen = 0
        self._seen_slots: set[int] = set()

    def follow_rotation(self, slots: Sequence[int], handlers: int) -> None:
        """Counts the keys of a delivery. `slots` is empty unless the queue is fair, and `handlers` is 0 if unknown."""
        if not slots:
            self._rotation_max = self._messages_max
            return
        self._seen += len(slots)
        self._seen_slots.update(slots)
        if self._seen >= min(self.messages, self._rotation_max):
            self._rotation_max = max(handlers or FAIR_BUFFER_MIN, ceil(1.5 * len(self._seen_slots)))
            self._seen = 0
            self._seen_slots.clear()

    def start_over(self, at_once: int = 1) -> tuple[int, int]:
        self.messages = min(at_once, self._messages_max)
        return self.opened()

    def grant(self, now_s: float = 0.0, at_once: int = 1) -> tuple[int, int] | None:
        freed = super().grant(now_s)
        if freed is None or not freed[0]:
            return freed
        in_a_second = ceil(freed[0] / max(now_s - self._granted_s, 1e-6))
        self._granted_s = now_s
        wanted = max(1, min(max(at_once, min(in_a_second, 2 * self.messages, self._rotation_max)), self._messages_max))
        if self.may_exceed:
            wanted = max(wanted, min(int(in_a_second * QUICK_S), 2 * self.messages, QUICK_FACTOR * self._messages_max))
        messages = max(0, freed[0] + wanted - self.messages)
        self.messages += messages - freed[0]
        return messages, freed[1]


def ranges_of(offsets: Sequence[int]) -> list[OffsetRange]:
    """Converts offsets to ascending, disjoint ranges."""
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
    """Merges overlapping and adjacent ranges, and returns them in ascending order."""
    found: list[OffsetRange] = []
    for start, end in sorted(ranges):
        if found and start <= found[-1][1]:
            if end > found[-1][1]:
                found[-1] = (found[-1][0], end)
        else:
            found.append((start, end))
    return found
