"""Lets only a few large batches into a broker's memory at a time.

A batch is copied several times on its way to the bookies, so its sender waits for a *turn* before the broker reads it.

1. Turns are granted in the order of the requests, up to TURNS_MAX turns and TURN_BYTES_MAX bytes. One always fits.
2. A turn ends when its batch is stored or rejected, or when its sender has gone.
3. A turn whose batch has not arrived after PROMPT_S is *slow*. Up to SLOW_MAX slow turns are exempt from the limits,
   so that a slow sender does not hold up the others.
4. A sender loses its turn if the batch has not arrived after ARRIVAL_S and others are waiting.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

TURNS_MAX = 4
TURN_BYTES_MAX = 64 << 20
SLOW_MAX = 2
PROMPT_S = 5.0
ARRIVAL_S = 60.0
REPORT_S = 1.0
"""The minimum time between two reports to the waiting senders that the queue has advanced."""


@dataclass(eq=False, slots=True)
class Turn:
    """A sender's request, with the functions that tell the sender about it."""

    size_bytes: int
    on_granted: Callable[[], None]
    on_lost: Callable[[], None] = lambda: None
    on_advanced: Callable[[], None] = lambda: None


class Turns:
    """Follows the rules in the module docstring."""

    def __init__(self) -> None:
        self.waiting: dict[Turn, None] = {}
        self.granted: dict[Turn, asyncio.TimerHandle] = {}
        self._slow: set[Turn] = set()
        self._reported_at = -math.inf

    def request(self, turn: Turn) -> None:
        """Queues the turn, which may be granted before this call returns. The caller must `end` it in any case."""
        self.waiting[turn] = None
        self._grant()

    def arrived(self, turn: Turn) -> None:
        """Records that the broker has the batch of a granted turn."""
        self.granted[turn].cancel()
        self._slow.discard(turn)

    def end(self, turn: Turn) -> None:
        """Ends a turn or withdraws its request. A second call does nothing."""
        self.waiting.pop(turn, None)
        self._slow.discard(turn)
        if (timer := self.granted.pop(turn, None)) is not None:
            timer.cancel()
            if (now := asyncio.get_running_loop().time()) >= self._reported_at + REPORT_S:
                self._reported_at = now
                for other in self.waiting:
                    other.on_advanced()
        self._grant()

    def _grant(self) -> None:
        while self.waiting and self._fits(turn := next(iter(self.waiting))):
            del self.waiting[turn]
            self._check_later(turn, 0.0)
            turn.on_granted()

    def _fits(self, turn: Turn) -> bool:
        sizes = [one.size_bytes for one in self.granted if one not in self._slow]
        return not sizes or (len(sizes) < TURNS_MAX and sum(sizes) + turn.size_bytes <= TURN_BYTES_MAX)

    def _check_later(self, turn: Turn, age_s: float) -> None:
        self.granted[turn] = asyncio.get_running_loop().call_later(PROMPT_S, self._check, turn, age_s + PROMPT_S)

    def _check(self, turn: Turn, age_s: float) -> None:
        if age_s >= ARRIVAL_S and self.waiting:
            turn.on_lost()
            self.end(turn)
            return
        self._check_later(turn, age_s)
        if len(self._slow) < SLOW_MAX:
            self._slow.add(turn)
            self._grant()
