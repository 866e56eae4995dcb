"""Leases the messages of a `Subscribe` call, and carries out what `in_flight.py` decides about them.

The leases stay uncounted until a message fails. If the gateway stops or dies, the caller can therefore finish its
messages through another gateway, and those that it drops lose no attempt.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import groupby

from magnetar.client import MagnetarError, Message
from magnetar.gateway.core.leased_queue import GRACE_S, LeasedQueue, is_suspect
from magnetar.gateway.core.receipts import Receipt
from magnetar.gateway.grpc_api.in_flight import InFlight
from magnetar.gateway.settings import RECEIVED_MAX
from magnetar.runtime.tasks import TaskSet
from magnetar.v1.broker_pb2 import (
    LEASE_ACTION_CHECK,
    LEASE_ACTION_COUNT,
    LEASE_ACTION_EXTEND,
    LEASE_ACTION_NACK,
    LEASE_ACTION_RENEW,
)

CHECK_S_MAX = 0.25
"""The longest interval between two checks for timeouts while messages are in flight."""

ASK_AFTER_S_MAX = 1.0
"""How long a caller may be silent before the brokers are asked whether it has settled messages at another gateway."""


class InFlightTask:
    """The leases of one call.

    Args:
        on_expired: Called with a number of deliveries that have timed out.
    """

    def __init__(
        self, queue: LeasedQueue, in_flight_max: int, visibility_s: float, on_expired: Callable[[int], None]
    ) -> None:
        self.queue = queue
        self._in_flight_max = in_flight_max
        self._visibility_s = visibility_s
        self._on_expired = on_expired
        self._core = InFlight(visibility_s)
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._quiet_since_s = self._loop.time()
        self._asking = TaskSet()

    def __len__(self) -> int:
        return len(self._core)

    async def take(self) -> dict[Receipt, Message]:
        """Waits until more messages may be sent, and leases some."""
        while (room := self._in_flight_max - len(self._core)) <= 0 or self._core.suspects_allowed <= 0:
            self._changed.clear()
            await self._changed.wait()
        leased = await self.queue.take(min(room, RECEIVED_MAX), self._visibility_s, self._core.suspects_allowed)
        now_s = self._loop.time()
        if not self._core:
            self._quiet_since_s = now_s
        for receipt, message in leased.items():
            self._core.sent(receipt, now_s, is_suspect=receipt.redeliveries > 0 and is_suspect(message))
        self._check_later()
        return leased

    def requested(self, receipts: Collection[Receipt], *, is_finished: bool) -> None:
        self._quiet_since_s = self._loop.time()
        self._core.requested(receipts, self._quiet_since_s, is_finished=is_finished)

    def settled(self, receipts: Collection[Receipt]) -> None:
        self._core.settled(receipts, self._loop.time())
        self._changed.set()

    def extended(self, receipts: Collection[Receipt], visibility_s: float) -> None:
        self._core.extended(receipts, self._loop.time(), visibility_s)

    async def extend(self, receipts: Collection[Receipt], visibility_s: float) -> list[Receipt]:
        """Carries out the caller's `extend`, and returns the receipts for which it had no effect.

        A caller may extend messages that only wait in its buffer, so the leases of this call stay uncounted. The broker
        counts and times all other leases, and those that are shorter than the grace period.
        """
        if visibility_s >= GRACE_S and (own := {receipt: None for receipt in receipts if receipt in self._core}):
            self.extended(own, visibility_s)  # First, because the old timeout would end a renewed lease.
            rest = [receipt for receipt in receipts if receipt not in own]
            self.queue.send(LEASE_ACTION_EXTEND, rest, visibility_s)  # These leases could expire during the wait.
            receipts = rest + await self.queue.settle(LEASE_ACTION_RENEW, own, visibility_s + GRACE_S)
        refused = await self.queue.settle(LEASE_ACTION_EXTEND, receipts, visibility_s)
        self.extended(receipts, visibility_s)
        return refused

    def caller_left(self, *, is_orderly: bool) -> None:
        """Returns all messages to the queue at once."""
        failures = self._core.ended(is_orderly=is_orderly)
        self.queue.send(LEASE_ACTION_NACK, failures.counted)
        self.queue.send(LEASE_ACTION_NACK, failures.excused, is_excused=True)

    def close(self) -> None:
        for task in self._asking:
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def _check_later(self) -> None:
        if self._timer is None and self._core:
            self._timer = self._loop.call_later(min(CHECK_S_MAX, self._visibility_s / 8), self._check)

    def _check(self) -> None:
        self._timer, now_s = None, self._loop.time()
        # A caller that seems stuck may only be ignoring these messages. Growing pauses let other messages reach it.
        pause_s = self._visibility_s if self._core.is_stuck else 0.0
        failures = self._core.advance(now_s)
        self.queue.send(LEASE_ACTION_COUNT, failures.counted)
        for earlier, excused in groupby(failures.excused, lambda receipt: receipt.redeliveries):
            self.queue.send(LEASE_ACTION_COUNT, excused, max(0, earlier - 1) * pause_s, is_excused=True)
        self._on_expired(len(failures.counted) + len(failures.excused))
        if any(receipt.is_last for receipt in failures.counted):
            self.queue.sweep()
        for until_s, receipts in self._core.renewals().items():
            self.queue.send(LEASE_ACTION_RENEW, receipts, until_s - now_s + GRACE_S)
        if not self._asking and now_s >= self._quiet_since_s + min(ASK_AFTER_S_MAX, self._visibility_s / 4):
            self._quiet_since_s = now_s
            self._asking.spawn(self._forget_settled(), name="check leases")
        self._changed.set()
        self._check_later()

    async def _forget_settled(self) -> None:
        with suppress(MagnetarError):  # The next check asks again.
            self.settled(await self.queue.settle(LEASE_ACTION_CHECK, self._core.receipts, 0.0))
