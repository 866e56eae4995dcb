"""Messages of one shard that a queue consumer gives back. Pure.

1. Messages with the same delay are queued in one group, which is sent as one request and has one answer: count and
   delay are stored.
2. A connection may break before the answer. The next opening names these groups, so that the owner counts and delays
   their messages before it delivers any. After that, one answer is for all of them.
3. With key order, a later message of the same slot may arrive that was sent before the broker knew what was given back.
   The client gives it back, too, uncounted: so it comes after the earlier one. The broker knows when it has answered,
   or has sent one of the group again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from types import MappingProxyType

from magnetar.client._core.acks import RANGES_PER_GROUP_MAX, OffsetRange, merged
from magnetar.client._core.completion import Completion
from magnetar.client.errors import InvalidArgument

DELAY_S_MAX = 86_400.0
"""A delayed message keeps its segment and all later ones on disk."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """How long a message that failed waits for its next delivery: `first` seconds, then twice as long each time, at
    most `last` seconds.

    0 for both delivers it again at once.
    """

    first: float = 0.1
    last: float = 60.0

    def __post_init__(self) -> None:
        """Raises InvalidArgument."""
        numbers = all(isinstance(delay, int | float) for delay in (self.first, self.last))
        if not numbers or not 0.0 <= self.first <= self.last <= DELAY_S_MAX:
            raise InvalidArgument(
                f"a Backoff needs 0 <= first <= last <= {DELAY_S_MAX:.0f} seconds: first=`{self.first}` "
                f"last=`{self.last}`"
            )

    def delay_s(self, redelivery_count: int) -> float:
        """After this number of earlier deliveries."""
        doublings = min(redelivery_count, 64)
        return min(self.last, self.first * 2.0**doublings)


def delay_in_s(delay: float | timedelta) -> float:
    """Raises InvalidArgument."""
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    if not isinstance(seconds, int | float) or not 0.0 <= seconds <= DELAY_S_MAX:
        raise InvalidArgument(f"a delay must be 0 to {DELAY_S_MAX:.0f} seconds, or a timedelta: delay=`{delay}`")
    return float(seconds)


class NackGroup(Completion):
    """Messages that are given back together.

    delay_s    as the user asked for it
    due_s      time of the event loop at which their delay ends
    counted    the user got them
    slots      the first of these messages in each slot: later ones must not reach the user before the broker knows
    """

    __slots__ = ("counted", "delay_s", "due_s", "ranges", "slots")

    def __init__(self, delay_s: float, now_s: float, counted: bool) -> None:
        super().__init__()
        self.delay_s = delay_s
        self.due_s = now_s + delay_s
        self.counted = counted
        self.ranges: list[OffsetRange] = []
        self.slots: dict[int, int] = {}

    def has_any(self, offsets: Sequence[int]) -> bool:
        """Whether any of these offsets is here. They must ascend."""
        return any(bisect_left(offsets, start) < bisect_left(offsets, end) for start, end in self.ranges)

    def delay_ms(self, now_s: float) -> int:
        """What is left of the delay."""
        return max(0, round((self.due_s - now_s) * 1000))


class ShardNacks:
    """What one consumer has given back in one shard, until it is answered."""

    __slots__ = ("_in_flight", "_named", "_open", "_queued")

    def __init__(self) -> None:
        self._open: dict[tuple[float, bool], NackGroup] = {}
        """The last queued group of each delay."""
        self._queued: list[NackGroup] = []
        self._in_flight: dict[int, NackGroup] = {}
        self._named: list[NackGroup] = []

    def __bool__(self) -> bool:
        return bool(self._queued or self._in_flight or self._named)

    @property
    def queued(self) -> bool:
        return bool(self._queued)

    def overtaking(self, offsets: Sequence[int], slots: Sequence[int]) -> set[int]:
        """The slots of those arriving messages that were sent before the broker knew of an earlier one here.

        If one of them was given back, the broker knew of its group, and of those that were sent before it. It also
        knows of groups that an opening has named.
        """
        sent = list(self._in_flight.values())
        known = next((at for at in reversed(range(len(sent))) if sent[at].has_any(offsets)), -1)
        for group in sent[: known + 1]:
            group.slots.clear()
        first: dict[int, int] = {}
        for group in (*sent, *self._queued):
            _unite(first, group.slots)
        return {slot for offset, slot in zip(offsets, slots, strict=True) if first.get(slot, offset) < offset}

    def groups(self) -> list[NackGroup]:
        return [*self._named, *self._in_flight.values(), *self._queued]

    def add(
        self,
        ranges: list[OffsetRange],
        delay_s: float,
        now_s: float,
        *,
        counted: bool,
        slots: Mapping[int, int] = MappingProxyType({}),
    ) -> NackGroup:
        """Queue messages. Returns the group whose answer covers all of them."""
        group = self._open.get((delay_s, counted))
        for start in range(0, len(ranges), RANGES_PER_GROUP_MAX):
            part = ranges[start : start + RANGES_PER_GROUP_MAX]
            if group is None or len(group.ranges) + len(part) > RANGES_PER_GROUP_MAX:
                group = self._open[delay_s, counted] = NackGroup(delay_s, now_s, counted)
                self._queued.append(group)
            group.ranges += part
        assert group is not None
        _unite(group.slots, slots)
        return group

    def next_group(self) -> NackGroup:
        """The group to send now, if something is queued. Failed messages go before those that have to follow them."""
        group = next((group for group in self._queued if group.counted), self._queued[0])
        self._queued.remove(group)
        if self._open.get((group.delay_s, group.counted)) is group:
            del self._open[group.delay_s, group.counted]
        group.ranges = merged(group.ranges)
        return group

    def sent(self, request_id: int, group: NackGroup) -> None:
        self._in_flight[request_id] = group

    def answered(self, request_id: int) -> NackGroup | None:
        """The group of this answer, which the caller ends."""
        return self._in_flight.pop(request_id, None)

    def name_all(self) -> list[NackGroup]:
        """The shard is being opened: every group without an answer is named there."""
        self._named = self.groups()
        self._in_flight.clear()
        self._queued.clear()
        self._open.clear()
        return list(self._named)

    @property
    def named(self) -> list[NackGroup]:
        """Groups that an opening has named, and whose answer is still missing."""
        return list(self._named)

    def end_named(self, groups: Iterable[NackGroup]) -> None:
        """These are stored."""
        ended = set(map(id, groups))
        self._named = [group for group in self._named if id(group) not in ended]

    def take_all(self) -> list[NackGroup]:
        """Every group without an answer, which the caller ends; nothing remains."""
        groups = self.name_all()
        self._named.clear()
        return groups


def _unite(first: dict[int, int], other: Mapping[int, int]) -> None:
    """Keeps the lower offset of each slot."""
    for slot, offset in other.items():
        first[slot] = min(offset, first.get(slot, offset))
