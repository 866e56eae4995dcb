"""Lets only a few large batches into a broker's memory at a time, and shares that memory among principals.

A batch is copied several times on its way to the bookies, so its sender waits for a *turn* before the broker reads it.

1. Turns rotate among principals. The turns of one principal are granted in the order of its requests.
2. Up to TURNS_MAX turns and TURN_BYTES_MAX bytes are granted. One always fits. A principal that has none of these turns
   may fill twice as much, so one principal cannot hold up another. No later request overtakes that principal.
3. A turn is withheld while a rate limit of its sender is in debt, and holds up no other turn meanwhile.
4. A turn ends when its batch is stored or rejected, or when its sender has gone.
5. A turn whose batch has not arrived after PROMPT_S is *slow*. Up to SLOW_MAX slow turns of a principal, and
   SLOW_TOTAL_MAX in all, are exempt from the limits, so that a slow sender does not hold up the others.
6. A sender loses its turn if the batch has not arrived after ARRIVAL_S and others are waiting for memory.
7. Every REPORT_S, the waiting senders are told that they still wait, which restarts their timeouts. They are not told
   while the broker has all granted batches and stores none of them, because that is an outage.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from magnetar.shard.limits.accounts import UNLIMITED, Throttle
from magnetar.shard.limits.prepayment import Prepayment

TURNS_MAX = 4
TURN_BYTES_MAX = 64 << 20
SLOW_MAX = 2
SLOW_TOTAL_MAX = 3
PROMPT_S = 5.0
ARRIVAL_S = 60.0
REPORT_S = 0.5


@dataclass(eq=False, slots=True)
class Turn:
    """A sender's request, with the functions that tell the sender about it.

    Attributes:
        throttle: The sender's rate limits. They are charged when the turn is granted, and refunded when it ends
            without a call of `settle`.
    """

    size_bytes: int
    on_granted: Callable[[], None]
    on_lost: Callable[[], None] = lambda: None
    on_waiting: Callable[[], None] = lambda: None
    principal: str = ""
    throttle: Throttle = UNLIMITED
    payment: Prepayment = field(init=False)

    def __post_init__(self) -> None:
        self.payment = Prepayment(self.throttle, self.size_bytes)

    def settle(self, size_bytes: int) -> int:
        """Records that a batch of this size was accepted. Returns how many of its bytes are already charged."""
        return self.payment.settle(size_bytes, asyncio.get_running_loop().time())


class Turns:
    """Follows the rules in the module docstring.

    Args:
        times_arrival: Whether rules 5 and 6 apply. If not, the caller must end the turns of slow senders.

    Attributes:
        used_bytes: The size of the granted turns that are not slow.
    """

    def __init__(
        self, turns_max: float = TURNS_MAX, size_bytes_max: int = TURN_BYTES_MAX, *, times_arrival: bool = True
    ) -> None:
        self.used_bytes = 0
        self._turns_max, self._size_bytes_max, self._times_arrival = turns_max, size_bytes_max, times_arrival
        self._holders = Counter[str]()
        """The number of each principal's granted turns that are not slow."""
        self.waiting: dict[Turn, None] = {}
        self.granted: dict[Turn, asyncio.TimerHandle | None] = {}
        """The granted turns, each with its timer while its batch is awaited."""
        self._queues: dict[str, dict[Turn, None]] = {}
        """The waiting turns of each principal. The principals are in the order of the rotation."""
        self._slow: set[Turn] = set()
        self._has_advanced = False
        """Whether a turn has ended since the last report."""
        self._report: asyncio.TimerHandle | None = None
        self._debt_paid: asyncio.TimerHandle | None = None

    def request(self, turn: Turn) -> None:
        """Queues the turn, which may be granted before this call returns. The caller must `end` it in any case."""
        self.waiting[turn] = None
        self._queues.setdefault(turn.principal, {})[turn] = None
        self._grant()

    def arrived(self, turn: Turn) -> None:
        """Records that the broker has the batch of a granted turn."""
        if (timer := self.granted[turn]) is not None:
            timer.cancel()
        self.granted[turn] = None
        if turn in self._slow:
            self._slow.remove(turn)
            self._count(turn, 1)

    def seize(self, turn: Turn) -> None:
        """Grants a turn regardless of the limits, because its bytes are in memory already."""
        self.granted[turn] = None
        self._count(turn, 1)

    def end(self, turn: Turn) -> None:
        """Ends a turn or withdraws its request. A second call does nothing."""
        if turn in self.waiting:
            self._dequeue(turn)
        if turn in self.granted:
            self.arrived(turn)
            del self.granted[turn]
            self._count(turn, -1)
            turn.settle(0)
            self._has_advanced = True
        self._grant()

    def _count(self, turn: Turn, sign: int) -> None:
        self.used_bytes += sign * turn.size_bytes
        self._holders[turn.principal] += sign
        if not self._holders[turn.principal]:
            del self._holders[turn.principal]

    def _dequeue(self, turn: Turn) -> None:
        del self.waiting[turn], self._queues[turn.principal][turn]
        if not self._queues[turn.principal]:
            del self._queues[turn.principal]

    def _grant(self) -> None:
        loop = asyncio.get_running_loop()
        while (turn := self._next(loop.time())) is not None:
            self._queues[turn.principal] = self._queues.pop(turn.principal)
            self._dequeue(turn)
            turn.payment.pay(loop.time())
            self.seize(turn)
            if self._times_arrival:
                self._check_later(turn, 0.0)
            turn.on_granted()
        if self.waiting and self._report is None:
            self._report = loop.call_later(REPORT_S, self._report_waiting)

    def _next(self, now_s: float) -> Turn | None:
        counted, holders = len(self.granted) - len(self._slow), self._holders
        for principal, queue in self._queues.items():
            if (turn := next((one for one in queue if not self._withholds(one, now_s)), None)) is None:
                continue
            factor = 1 if principal in holders else 2
            fits = self.used_bytes + turn.size_bytes <= factor * self._size_bytes_max
            if not counted or (fits and counted < factor * self._turns_max):
                return turn
            if principal not in holders:
                break
        return None

    def _withholds(self, turn: Turn, now_s: float) -> bool:
        """Returns whether a rate limit withholds the turn, and if so arranges to look at it again in time."""
        wait_s = turn.payment.wait_s(now_s)
        if 0 < wait_s < REPORT_S and self._debt_paid is None:  # A longer wait is looked at with the next report.
            self._debt_paid = asyncio.get_running_loop().call_later(wait_s, self._grant_paid)
        return bool(wait_s)

    def _grant_paid(self) -> None:
        self._debt_paid = None
        self._grant()

    def _report_waiting(self) -> None:
        now_s = asyncio.get_running_loop().time()
        is_moving = self._has_advanced or any(self.granted.values())
        self._report, self._has_advanced = None, False
        for turn in list(self.waiting):
            if is_moving or turn.payment.wait_s(now_s):
                turn.on_waiting()
        self._grant()  # A limit may have been raised.

    def _check_later(self, turn: Turn, age_s: float) -> None:
        self.granted[turn] = asyncio.get_running_loop().call_later(PROMPT_S, self._check, turn, age_s + PROMPT_S)

    def _check(self, turn: Turn, age_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        if age_s >= ARRIVAL_S and any(not one.payment.wait_s(now_s) for one in self.waiting):
            turn.on_lost()
            self.end(turn)
            return
        self._check_later(turn, age_s)
        if turn in self._slow:
            return
        if len(self._slow) < SLOW_TOTAL_MAX and sum(one.principal == turn.principal for one in self._slow) < SLOW_MAX:
            self._slow.add(turn)
            self._count(turn, -1)
            self._grant()
