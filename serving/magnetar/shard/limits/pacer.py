"""Paces the deliveries to a consumer.

A delivery is sent only after the token buckets have earned its tokens, so a backlog cannot be sent in one burst.
"""

import asyncio
import math
from collections.abc import Callable

from magnetar.shard.limits.accounts import Throttle
from magnetar.shard.limits.rates import Charge

RECHECK_S = 1.0
"""The longest wait before a consumer checks its reservation again, because the limit may have been raised."""


class Reservations:
    """The tokens that one consumer has been charged for and has not used yet."""

    __slots__ = ("_charge", "_messages", "_size_bytes", "throttle")

    def __init__(self, throttle: Throttle) -> None:
        self.throttle = throttle
        self._charge: Charge | None = None
        self._messages = self._size_bytes = 0.0

    @property
    def reserved_messages(self) -> float:
        """The number of messages that the pending reservation covers, or infinity if there is none."""
        return math.inf if self._charge is None else self._messages

    def portion(self) -> tuple[float, float]:
        """Returns the most messages and bytes to deliver at once. Either is infinite if it has no limit."""
        meters = self.throttle.delivery
        return (
            min((meter.messages.burst for meter in meters), default=math.inf),
            min((meter.bytes.burst for meter in meters), default=math.inf),
        )

    def reserve(self, messages: int, size_bytes: float, now_s: float) -> float:
        """Reserves tokens for a delivery. Returns 0 if it may be sent, and otherwise the time to wait before retrying.

        A retry keeps the first reservation, and so its place among the waiting clients, even if the delivery has grown.
        `spend` then charges the difference.
        """
        if self._charge is None:
            self._charge = self._top_up(messages, size_bytes, now_s)
        return min(self._charge.wait_s(now_s), RECHECK_S)

    def spend(self, messages: int, size_bytes: float, now_s: float) -> None:
        """Records a delivery."""
        self._top_up(messages, size_bytes, now_s)
        self._messages -= messages
        self._size_bytes -= size_bytes
        self._charge = None

    def cancel(self, now_s: float) -> None:
        """Refunds the last reservation, so that other consumers do not wait for a delivery that never happens."""
        if self._charge is not None:
            self._charge.refund(now_s)
        self._charge, self._messages, self._size_bytes = None, 0.0, 0.0

    def _top_up(self, messages: int, size_bytes: float, now_s: float) -> Charge:
        more_messages, more_bytes = max(messages - self._messages, 0), max(size_bytes - self._size_bytes, 0)
        self._messages += more_messages
        self._size_bytes += more_bytes
        return Charge(self.throttle.delivery, more_messages, more_bytes, now_s)


class ConsumerPacer:
    """Implements `dispatch.flow.Pacer` for a native consumer or reader.

    Args:
        splits_batches: Whether the client can receive a batch in parts. Pulsar's clients cannot.
        resume: Called when a wait has ended.
    """

    __slots__ = ("_loop", "_reservations", "_resume", "_timer", "is_waiting", "splits_batches", "throttle")

    def __init__(self, throttle: Throttle, resume: Callable[[], None], *, splits_batches: bool) -> None:
        self.throttle = throttle
        self.is_waiting = False
        self._reservations = Reservations(throttle)
        self._resume = resume
        self.splits_batches = splits_batches
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_limiting(self) -> bool:
        return bool(self.throttle.delivery)

    def allow(self, messages: int, message_bytes: float) -> int:
        if not self.throttle.delivery or not messages:
            return messages
        if self.splits_batches:
            messages_max, size_bytes_max = self._reservations.portion()
            messages_max = min(messages_max, self._reservations.reserved_messages)
            messages = max(int(min(messages, messages_max, size_bytes_max / message_bytes)), 1)
        wait_s = self._reservations.reserve(messages, messages * message_bytes, self._loop.time())
        if not wait_s:
            return messages
        if not self.is_waiting:
            self.is_waiting = True
            self._timer = self._loop.call_later(wait_s, self._end_wait)
        return 0

    def spend(self, messages: int, message_bytes: float) -> None:
        if self.throttle.delivery:
            self._reservations.spend(messages, messages * message_bytes, self._loop.time())

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._reservations.cancel(self._loop.time())
        self._resume = _nothing  # The callback refers to the consumer, which refers to this pacer.

    def _end_wait(self) -> None:
        self.is_waiting, self._timer = False, None
        self._resume()


def _nothing() -> None:
    pass
