"""Leases the messages of a `Subscribe` call, and carries out what `in_flight.py` decides about them.

The leases stay uncounted until a message fails. If the gateway stops or dies, the caller can therefore finish its
messages through another gateway, and those that it drops lose no attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from magnetar.client import Message
from magnetar.gateway.core.leased_queue import GRACE_S, LeasedQueue, is_suspect
from magnetar.gateway.core.receipts import Receipt
from magnetar.gateway.grpc_api.in_flight import Failures, InFlight
from magnetar.gateway.settings import RECEIVED_MAX
from magnetar.v1.broker_pb2 import LEASE_ACTION_COUNT, LEASE_ACTION_NACK, LEASE_ACTION_RENEW, LeaseAction

CHECK_S_MAX = 0.25
"""The longest interval between two checks for timeouts while messages are in flight."""


class InFlightTask:
    """The leases of one call.

    Args:
        on_expired: Called with a number of deliveries that have timed out.
    """

    def __init__(
        self, queue: LeasedQueue, in_flight_max: int, visibility_s: float, on_expired: Callable[[int], None]
    ) -> None:
        self._queue = queue
        self._in_flight_max = in_flight_max
        self._visibility_s = visibility_s
        self._on_expired = on_expired
        self._core = InFlight(visibility_s)
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._core)

    async def take(self) -> dict[Receipt, Message]:
        """Waits until more messages may be sent, and leases some."""
        while (room := self._in_flight_max - len(self._core)) <= 0 or self._core.suspects_allowed <= 0:
            self._changed.clear()
            await self._changed.wait()
        leased = await self._queue.take(min(room, RECEIVED_MAX), self._visibility_s, self._core.suspects_allowed)
        now_s = self._loop.time()
        for receipt, message in leased.items():
            self._core.sent(receipt, now_s, is_suspect=receipt.redeliveries > 0 and is_suspect(message))
        self._check_later()
        return leased

    def settled(self, receipts: Collection[Receipt]) -> None:
        self._core.settled(receipts, self._loop.time())
        self._changed.set()

    def extended(self, receipts: Collection[Receipt], visibility_s: float) -> None:
        self._core.extended(receipts, self._loop.time(), visibility_s)

    def caller_left(self, *, is_orderly: bool) -> None:
        """Returns all messages to the queue at once."""
        self._fail(LEASE_ACTION_NACK, self._core.ended(is_orderly=is_orderly))

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check_later(self) -> None:
        if self._timer is None and self._core:
            self._timer = self._loop.call_later(min(CHECK_S_MAX, self._visibility_s / 8), self._check)

    def _check(self) -> None:
        self._timer, now_s = None, self._loop.time()
        failures = self._core.advance(now_s)
        self._fail(LEASE_ACTION_COUNT, failures)
        self._on_expired(len(failures.counted) + len(failures.excused))
        if any(receipt.is_last for receipt in failures.counted):
            self._queue.sweep()
        for until_s, receipts in self._core.renewals().items():
            self._queue.send(LEASE_ACTION_RENEW, receipts, until_s - now_s + GRACE_S)
        self._changed.set()
        self._check_later()

    def _fail(self, action: LeaseAction, failures: Failures) -> None:
        self._queue.send(action, failures.counted)
        self._queue.send(action, failures.excused, is_excused=True)
