"""Tracks the messages of one shard that a queue consumer nacks or releases.

Both return a message to the broker for redelivery, but only a nack counts as a failed attempt.

1. Messages with the same delay are queued in one group. A group is sent as one request and gets one response, which
   confirms that the redelivery count and the delay are stored.
2. The connection may break before the response. The request that reopens the shard then lists the unconfirmed groups,
   so that the shard's owner counts and delays their messages before it delivers anything. After that, one response
   confirms all of them.
3. In key-ordered mode, the broker may already have sent a later message of the same slot (key hash) before it learns of
   the nack. The client releases that message too, without counting an attempt, so that it is redelivered after the
   earlier message. The client can tell that the broker knows of a nack once the broker has responded, or has
   redelivered a message of the group.

Pure: this module does no I/O.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from magnetar.client._core.acks import RANGES_PER_GROUP_MAX, OffsetRange, merged
from magnetar.client._core.completion import Completion
from magnetar.client._core.text_forms import Duration, seconds_of, wait_seconds_of
from magnetar.client.errors import InvalidArgument

DELAY_S_MAX = 86_400.0
"""The longest redelivery delay. A delayed message keeps its segment and all later segments on disk."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """The delay before a failed message is redelivered.

    The delay starts at `first` seconds and doubles with each failure, up to `last` seconds. If both are 0, the message
    is redelivered immediately. With the defaults, five attempts span 75 seconds and outlast the restart of a database.
    """

    first: float = 5.0
    last: float = 600.0

    def __init__(self, first: Duration = 5.0, last: Duration = 600.0) -> None:
        """Takes each delay as seconds, a timedelta or a text such as "10m". Raises InvalidArgument."""
        first_s, last_s = seconds_of(first), seconds_of(last)
        if first_s is None or last_s is None or not 0.0 <= first_s <= last_s <= DELAY_S_MAX:
            raise InvalidArgument(
                f"a Backoff needs 0 <= first <= last <= {DELAY_S_MAX:.0f} seconds (first=`{first}` last=`{last}`)"
            )
        object.__setattr__(self, "first", first_s)
        object.__setattr__(self, "last", last_s)

    def delay_s(self, redelivery_count: int) -> float:
        """Returns the delay in seconds for a message with this number of earlier deliveries."""
        doublings = min(redelivery_count, 64)
        return min(self.last, self.first * 2.0**doublings)


def delay_in_s(delay: Duration, now: Callable[[], float]) -> float:
    """Converts a delay to seconds. Raises InvalidArgument if it is out of range. See `wait_seconds_of`."""
    seconds = wait_seconds_of(delay, now)
    if seconds is None or not 0.0 <= seconds <= DELAY_S_MAX:
        raise InvalidArgument(f"a delay must be 0 to {DELAY_S_MAX:.0f} seconds, or a timedelta (delay=`{delay}`)")
    return float(seconds)


class NackGroup(Completion):
    """A group of messages that are nacked in one request.

    Attributes:
        delay_s: The delay that the application asked for.
        due_s: The event loop time at which the delay expires.
        counted: Whether the application received the messages, so that this counts as a delivery attempt.
        keyless: The messages that have no key. A key-ordered queue does not make later messages wait for them.
        slots: The offset of the group's first message in each slot. Later messages of the slot must not reach the
            application until the broker knows of the nack.
    """

    __slots__ = ("counted", "delay_s", "due_s", "keyless", "ranges", "slots")

    def __init__(self, delay_s: float, now_s: float, counted: bool) -> None:
        super().__init__()
        self.delay_s = delay_s
        self.due_s = now_s + delay_s
        self.counted = counted
        self.ranges: list[OffsetRange] = []
        self.keyless: list[OffsetRange] = []
        self.slots: dict[int, int] = {}

    def add_keyless(self, ranges: list[OffsetRange]) -> None:
        """Marks messages as having no key. Ranges beyond the limit of a request are treated as if they had keys."""
        self.keyless += ranges[: RANGES_PER_GROUP_MAX - len(self.keyless)]

    def has_any(self, offsets: Sequence[int]) -> bool:
        """Returns whether the group contains any of these offsets, which must be in ascending order."""
        return any(bisect_left(offsets, start) < bisect_left(offsets, end) for start, end in self.ranges)

    def delay_ms(self, now_s: float) -> int:
        """Returns the remaining delay in milliseconds."""
        return max(0, round((self.due_s - now_s) * 1000))


class ShardNacks:
    """Holds one consumer's nacks in one shard until the broker confirms them."""

    __slots__ = ("_in_flight", "_named", "_open", "_queued")

    def __init__(self) -> None:
        self._open: dict[tuple[float, bool], NackGroup] = {}
        """The most recently queued group for each delay."""
        self._queued: list[NackGroup] = []
        self._in_flight: dict[int, NackGroup] = {}
        self._named: list[NackGroup] = []

    def __bool__(self) -> bool:
        return bool(self._queued or self._in_flight or self._named)

    @property
    def queued(self) -> bool:
        return bool(self._queued)

    def overtaking(self, offsets: Sequence[int], slots: Sequence[int]) -> set[int]:
        """Returns the slots in which an arriving message would overtake a nacked message.

        This happens if the broker sent the message before it learned of the nack. If an arriving message is itself in a
        nack group, the broker knew of that group and of all groups sent before it. The broker also knew of the groups
        that were listed in the request that opened the shard.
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
        """Queues messages to be nacked. Returns the group whose response covers all of them."""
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
        """Removes and returns the next queued group to send.

        Failed and postponed messages are sent before the later messages of their slots that were released with them.
        """
        group = next((group for group in self._queued if group.counted or group.delay_s), self._queued[0])
        self._queued.remove(group)
        if self._open.get((group.delay_s, group.counted)) is group:
            del self._open[group.delay_s, group.counted]
        group.ranges = merged(group.ranges)
        return group

    def sent(self, request_id: int, group: NackGroup) -> None:
        self._in_flight[request_id] = group

    def on_response(self, request_id: int) -> NackGroup | None:
        """Removes and returns the group that a response confirms. The caller completes it."""
        return self._in_flight.pop(request_id, None)

    def name_all(self) -> list[NackGroup]:
        """Returns all unconfirmed groups, and marks them as listed in the request that is opening the shard."""
        self._named = self.groups()
        self._in_flight.clear()
        self._queued.clear()
        self._open.clear()
        return list(self._named)

    @property
    def named(self) -> list[NackGroup]:
        """The groups that an open request listed and that are still unconfirmed."""
        return list(self._named)

    def end_named(self, groups: Iterable[NackGroup]) -> None:
        """Removes groups that were listed in the request that opened the shard, once the broker has stored them."""
        ended = set(map(id, groups))
        self._named = [group for group in self._named if id(group) not in ended]

    def take_all(self) -> list[NackGroup]:
        """Removes and returns all unconfirmed groups. The caller completes them."""
        groups = self.name_all()
        self._named.clear()
        return groups


def _unite(first: dict[int, int], other: Mapping[int, int]) -> None:
    """Merges `other` into `first`, keeping the lower offset for each slot."""
    for slot, offset in other.items():
        first[slot] = min(offset, first.get(slot, offset))
