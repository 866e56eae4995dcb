"""Slows a native producer down by holding the responses to its stored batches until its rate limits allow them.

A producer has at most one window of bytes awaiting a response, so late responses make it send less. The broker keeps
reading the stream, because the client's producers in other namespaces may share it and must not be slowed down.

1. Responses stay in order.
2. The window shrinks while responses wait, so that the producer cannot store much more than the rate allows. The window
   grows while no response waits.
3. While responses wait, the client is told so every NOTICE_S, which restarts its timeout.
4. If a producer closes while its responses wait, new producers wait instead, before they open. Otherwise, a program
   could exceed the rate by opening a producer for each batch and never waiting for the response.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

from magnetar.shard.limits.accounts import Throttle
from magnetar.shard.limits.rates import Charge

NOTICE_S = 0.5
THROTTLED_WINDOW_BYTES = 16 << 10


class StoredResponse(NamedTuple):
    first_sequence: int
    last_sequence: int
    first_offset: int
    size_bytes: int


class HeldProducer(Protocol):
    """The producer whose responses are held. `window_bytes` is its window without a rate limit."""

    throttle: Throttle
    window_bytes: int

    @property
    def is_opening(self) -> bool: ...
    def respond(self, response: StoredResponse) -> None: ...
    def end_if_failed(self) -> None: ...
    def report_window(self, window_bytes: int, *, throttled: bool) -> None: ...


class HeldResponses:
    """The waiting responses of one producer. `window_bytes` is the window that the client currently has."""

    def __init__(self, producer: HeldProducer, window_bytes: int) -> None:
        self.window_bytes = window_bytes
        self._producer = producer
        self._waiting: deque[tuple[StoredResponse, Charge]] = deque()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, response: StoredResponse, *, is_duplicate: bool = False, paid_bytes: int = 0) -> None:
        """Charges for the batch unless it is a duplicate, and responds as soon as the rates allow."""
        now_s = self._loop.time()
        meters = () if is_duplicate else self._producer.throttle.publish
        messages = response.last_sequence - response.first_sequence + 1
        charge = Charge(meters, messages, response.size_bytes - paid_bytes, now_s, math.inf)
        self._waiting.append((response, charge))
        if self._timer is not None:
            return
        self._respond_to_paid()
        if not self._waiting and self.window_bytes < self._producer.window_bytes:
            self.window_bytes = min(self.window_bytes + response.size_bytes, self._producer.window_bytes)
            self._producer.report_window(self.window_bytes, throttled=False)

    def take_all(self) -> list[StoredResponse]:
        """Removes and returns the waiting responses. Their batches remain charged."""
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, deque(), None
        for _, charge in waiting:
            charge.abandon()
        return [response for response, _ in waiting]

    def _end_wait(self) -> None:
        self._respond_to_paid()
        self._producer.end_if_failed()

    def _respond_to_paid(self) -> None:
        self._timer, now_s = None, self._loop.time()
        while self._waiting:
            response, charge = self._waiting[0]
            wait_s = charge.wait_s(now_s)
            if wait_s:
                self.window_bytes = max(self.window_bytes // 2, THROTTLED_WINDOW_BYTES)
                self._producer.report_window(self.window_bytes, throttled=True)
                self._timer = self._loop.call_later(min(wait_s, NOTICE_S), self._end_wait)
                return
            self._waiting.popleft()
            self._producer.respond(response)


async def wait_before_opening(producer: HeldProducer, debt_s: Callable[[], float]) -> None:
    """Delays a new producer until `debt_s` returns 0 (rule 4).

    The wait never exceeds the debt at its start, so producers that close later cannot prolong it.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + debt_s()
    while (wait_s := min(debt_s(), until_s - loop.time(), NOTICE_S)) > 0 and producer.is_opening:
        producer.report_window(THROTTLED_WINDOW_BYTES, throttled=True)
        await asyncio.sleep(wait_s)
