"""The adds that one bookie has not answered yet, and their limit, which follows the bookie's measured speed.

1. The *bound* is what the bookie stores in TARGET_S, plus FLOOR_BYTES. Each response measures that speed, as the bytes
   that were stored while its call was in flight. The link and the disk both count. After a slow response, the speed is
   at most the average of the last AVERAGE_S of work, because a group commit confirms many calls at the same moment.
2. A bookie whose speed is not known has only the floor. The bound is at most GROWTH times the bytes that one
   measurement covered, because a cache or a traffic shaper lets a short burst through at any speed.
3. A broker measures only its own part of a bookie's speed. The bounds of all brokers therefore add up to TARGET_S of
   work, and the floors make their parts converge.
4. A prompt response says little about a sender that had little to send. It lowers the bound only after MEMORY_S.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from math import exp, inf
from typing import NamedTuple

from magnetar.rpc.message_sizes import LARGE_BYTES_PER_S

TARGET_S = 0.5
FLOOR_BYTES = 128 << 10
GROWTH = 4
MEMORY_S = 2.0
AVERAGE_S = 2.0

_TICK_S = 1e-6


class Call(NamedTuple):
    """A call in flight, with the time and the total of stored bytes from which its measurement starts."""

    size_bytes: int
    since: float
    stored_bytes: int


class Backlog:
    """Follows the rules in the module docstring.

    Attributes:
        sent_bytes: The size of the calls in flight.
        unsent_bytes: The size of the entries that writers have accepted, and that are about to be sent.
        bytes_per_s: The speed in the last measurement.
    """

    def __init__(self) -> None:
        self.bound_bytes = FLOOR_BYTES
        self.sent_bytes = self.unsent_bytes = self._stored_bytes = 0
        self.bytes_per_s = 0.0
        self._recent_bytes = self._recent_s = 0.0
        self._bound_at = self._slow_at = -inf
        self._owed_since = inf
        """Since when the bookie has had something to store, and has stored nothing."""

    @property
    def room_bytes(self) -> int:
        return self.bound_bytes - self.sent_bytes - self.unsent_bytes

    def silence_s(self, now: float) -> float:
        """Returns for how long the bookie has stored nothing, although it had something to store."""
        return max(0.0, now - self._owed_since)

    def is_silent(self, timeout_s: float, now: float) -> bool:
        """Returns whether the bookie has stored nothing for as long as writers wait for it."""
        return self.silence_s(now) > timeout_s + self.sent_bytes / LARGE_BYTES_PER_S

    def sent(self, size_bytes: int, now: float) -> Call:
        if self._owed_since == inf:
            self._owed_since = now
            if now - self._bound_at > MEMORY_S:
                self.bound_bytes = FLOOR_BYTES
        self.sent_bytes += size_bytes
        return Call(size_bytes, self._owed_since, self._stored_bytes)

    def stored(self, call: Call, now: float) -> None:
        self.sent_bytes -= call.size_bytes
        self._stored_bytes += call.size_bytes
        stored_bytes, took_s = self._stored_bytes - call.stored_bytes, max(now - call.since, _TICK_S)
        worked_s, self._owed_since = max(now - self._owed_since, _TICK_S), now if self.sent_bytes else inf
        kept = exp(-worked_s / AVERAGE_S)
        self._recent_bytes = self._recent_bytes * kept + call.size_bytes
        self._recent_s = self._recent_s * kept + worked_s
        self.bytes_per_s, is_slow = stored_bytes / took_s, took_s > TARGET_S / 2
        if is_slow:
            self._slow_at = now
        if now - self._slow_at < MEMORY_S:
            self.bytes_per_s = min(self.bytes_per_s, self._recent_bytes / self._recent_s)
        bound_bytes = FLOOR_BYTES + int(min(self.bytes_per_s * TARGET_S, GROWTH * stored_bytes))
        if bound_bytes >= self.bound_bytes or is_slow or now - self._bound_at > MEMORY_S:
            self.bound_bytes, self._bound_at = bound_bytes, now

    def failed(self, call: Call) -> None:
        """Records that the bookie has rejected a call, or has not responded to it."""
        self.sent_bytes -= call.size_bytes
        self.bound_bytes = FLOOR_BYTES
