"""Lets a consumer of a limited queue have credit and buffered messages only while its application is ready for them.

Brokers apply a subscription's limits at delivery. A message that waited in a buffer would hold a place that another
worker could use, or would start in a burst with the others after a stall. Releasing it uses up no attempt.

1. The application is *busy* once it has taken a message, and for BUSY_S has neither taken nor asked for another. The
   consumer then releases its buffer and withdraws its credit, until the application asks again.
2. An application that keeps taking messages, but more slowly than they arrive, loses those of the limited topics every
   BUFFERED_S.
3. An application that polls has left without a message, so what arrives is kept for its next call, up to POLLED_S.
   The same applies to one that takes batches under a rate limit, which would otherwise get only a few at a time.
4. If the event loop was blocked, the messages that were delivered meanwhile are released as they arrive.
5. Of the shards whose messages were released, those that have waited longest get their credit first. Otherwise the
   nearest shard would always win.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import inf

from magnetar.client._fetcher.queue_fetcher import QueueFetcher

BUSY_S = 0.02
BUFFERED_S = 0.25
POLLED_S = 5.0
HEAD_START_S = 0.02
FETCH_S = 0.1
"""The shortest timeout of a call that finds the credit withdrawn, because its messages have to be fetched first."""

CHECK_S = 0.1
"""The interval of the checks for rules 2 to 4. After a stall, arriving messages are released for as long."""


class Demand:
    """Follows the application of one consumer, which begins as busy.

    Args:
        fetchers: Returns the fetchers of all topics.

    Attributes:
        is_stalled: Whether the event loop has just been blocked, so that arriving messages may be old.
    """

    def __init__(self, fetchers: Callable[[], Sequence[QueueFetcher]]) -> None:
        self.is_busy = True
        self._fetchers = fetchers
        self._loop = asyncio.get_running_loop()
        self._waiting = 0
        self._has_taken = self.is_stalled = False
        self._taken_s = self._asked_s = self._loop.time()
        self._turns_s: dict[int, float] = {}
        """When the application last took a message of each shard."""
        self._favoured: set[QueueFetcher] = set()
        self._timers: dict[Callable[[], None], asyncio.TimerHandle] = {}
        self._check_due_s = 0.0

    def wants(self, fetcher: object) -> bool:
        """Returns whether the fetcher may have credit."""
        return not self.is_busy and (not self._favoured or fetcher in self._favoured)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Encloses the application's wait for a message."""
        if self._favoured and self._has_taken and not self.is_busy:
            self._favour(set())
        self._has_taken, self._asked_s = False, self._loop.time()
        self._waiting += 1
        if self.is_busy and not self.is_stalled:
            self._become_ready()
        try:
            yield
        finally:
            self._waiting -= 1
            self._asked_s = self._loop.time()

    def took(self, shard_id: int) -> None:
        self._has_taken, self._taken_s = True, self._loop.time()
        self._turns_s[shard_id] = self._taken_s
        if self._check_busy not in self._timers:
            self._after(BUSY_S, self._check_busy)

    def stop(self) -> None:
        while self._timers:
            self._timers.popitem()[1].cancel()

    def _become_ready(self) -> None:
        self.is_busy = False
        turns_s = {fetcher: self._turns_s.get(fetcher.shard_id, -inf) for fetcher in self._fetchers()}
        self._turns_s = {fetcher.shard_id: turn_s for fetcher, turn_s in turns_s.items()}  # Forgets deleted shards.
        passed = {one: turn_s for one, turn_s in turns_s.items() if one.is_passed_over and turn_s < self._taken_s}
        oldest_s = min(passed.values(), default=inf)
        self._favour({fetcher for fetcher, turn_s in passed.items() if turn_s == oldest_s})
        if self._favoured:
            self._after(HEAD_START_S, self._end_head_start)
        self._schedule_check()

    def _become_busy(self) -> None:
        self.stop()
        self.is_busy = True
        for fetcher in self._fetchers():
            fetcher.release_buffered()
            fetcher.wake()

    def _favour(self, fetchers: set[QueueFetcher]) -> None:
        self._favoured = fetchers
        for fetcher in fetchers or self._fetchers():
            fetcher.is_passed_over = False
            fetcher.wake()

    def _end_head_start(self) -> None:
        if self._favoured and (self._waiting or self._may_buffer):
            self._favour(set())

    @property
    def _may_buffer(self) -> bool:
        return not self._has_taken or any(fetcher.fills_batches for fetcher in self._fetchers())

    def _check_busy(self) -> None:
        if self._waiting or self._may_buffer:
            return
        if (left_s := self._taken_s + BUSY_S - self._loop.time()) > 0.001:
            self._after(left_s, self._check_busy)
        else:
            self._become_busy()

    def _schedule_check(self) -> None:
        self._check_due_s = self._loop.time() + CHECK_S
        self._after(CHECK_S, self._check)

    def _check(self) -> None:
        now_s = self._loop.time()
        unasked_s = 0.0 if self._waiting else now_s - self._asked_s
        if now_s - self._check_due_s > BUFFERED_S:
            self.is_stalled = True
            self._become_busy()
            self._after(CHECK_S, self._end_stall)
        elif min(unasked_s, now_s - self._taken_s) > POLLED_S:
            self._become_busy()
        else:
            if unasked_s > BUFFERED_S and not self._may_buffer:
                self._asked_s = now_s
                self._favour(set())
                for fetcher in self._fetchers():
                    if fetcher.is_limited:
                        fetcher.release_buffered()
            self._schedule_check()

    def _end_stall(self) -> None:
        self.is_stalled = False
        if self._waiting or not self._has_taken:
            self._become_ready()

    def _after(self, seconds: float, callback: Callable[[], None]) -> None:
        def run() -> None:
            del self._timers[callback]
            callback()

        if (earlier := self._timers.get(callback)) is not None:
            earlier.cancel()
        self._timers[callback] = self._loop.call_later(seconds, run)
