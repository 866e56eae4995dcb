"""Decides when a batch may be appended to its shard, for every protocol.

A batch that is appended waits in the broker's memory until its bookies have room (`ledger/pacing/bookie_sets.py`).
These rules keep that wait short, and make everything else wait in the connections of those who send too much.

1. The bytes that are not yet stored are limited for the broker and for each shard.
2. They are also limited for each set of bookies, to SET_FACTOR times what those may have in flight.
   Slow or hanging bookies thus leave the broker's memory to the others. Batches are counted by set only while the
   broker as a whole has more than that, so a bookie set has at most twice its limit. If its batches are *stuck*
   although the bookies have room, it may use half of the broker's limit. Otherwise a shard that cannot write would
   block its bookie set, and the shards of a hanging bookie would notice that one after another.
3. The batches of a bookie set wait in a fair queue, in which each shard is a sender. Bookie sets alternate.
4. A batch for an idle shard that would be first in its queue does not wait. Such batches share EXPRESS_BYTES beyond
   the broker's limit, and each may take half of what is left.
5. While several tenants publish, a batch then waits for its tenant's share (`shard/limits/fair_share.py`).
6. A large batch waits for a turn (`turns.py`), and does not count toward the broker's limit.
7. Every REPORT_S, the waiting senders of a queue that has advanced are told so, which restarts their timeouts.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

from magnetar.broker_api.turns import REPORT_S, Turn, Turns
from magnetar.ledger.pacing.backlog import FLOOR_BYTES
from magnetar.ledger.pacing.bookie_sets import BookieSet
from magnetar.ledger.pacing.fair_queue import ITEM_COST_BYTES, FairQueue
from magnetar.rpc.message_sizes import LARGE_BATCH_BYTES
from magnetar.shard.limits.accounts import Throttle
from magnetar.shard.limits.fair_share import FairShares, TenantShare
from magnetar.shard.producers.budget import ByteBudget
from magnetar.shard.shard import ServedShard

SET_FACTOR = 2
SET_BYTES_MIN = SET_FACTOR * FLOOR_BYTES
EXPRESS_BYTES = 2 << 20
UNSHARED_BYTES_MAX = 16 << 10
"""A batch of rule 4 up to this size does not wait for its tenant's share either."""
RESERVED_S = 5.0
"""How long room is kept for a batch that its client has yet to send."""


def _nothing() -> None:
    pass


class Permit:
    """The permission to append one batch. Pass it to `ServedShard.push`, and call `end` in any case.

    This class is the permit of a batch that nothing has to count.

    Attributes:
        has_advanced: Whether other batches were admitted while this one waited.
        paid_bytes: The bytes of the appended batch that were already charged to the sender's rate limits.
    """

    is_granted = True
    has_advanced = False
    paid_bytes = 0

    def appended(self, size_bytes: int) -> None:
        """Called by the shard."""

    def end(self) -> None:
        """Withdraws the request, or returns what was reserved, unless a batch was appended."""


FREE = Permit()


class _Queue:
    """The admission of one bookie set's batches. `bookie_set` is None for the shards that have no open ledger."""

    def __init__(self, bookie_set: BookieSet | None) -> None:
        self.bookie_set = bookie_set
        self.waiting: FairQueue[_CountedPermit] = FairQueue()
        self.counted_bytes = 0
        self.has_advanced = self.is_stuck = False


class _CountedPermit(Permit):
    def __init__(self, admission: Admission, shard: ServedShard, size_bytes: int, queue: _Queue) -> None:
        self.admission, self.shard, self.size_bytes, self.queue = admission, shard, size_bytes, queue
        self.is_granted = self.is_express = False
        self.reserved_bytes = 0
        self.share: TenantShare | None = None
        self.expiry: asyncio.TimerHandle | None = None
        self.on_granted: Callable[[], None] = _nothing
        self.on_waiting: Callable[[], None] = _nothing

    def appended(self, size_bytes: int) -> None:
        self.admission.count_until_stored(self, size_bytes)
        if self.share is not None:
            self.share.appended(self.shard.pending, size_bytes)
        self.end()

    def end(self) -> None:
        self.admission.release(self)


class _LargePermit(Permit):
    def __init__(self, turns: Turns, budget: ByteBudget, shard: ServedShard, turn: Turn) -> None:
        self._turns, self._budget, self._shard, self._turn = turns, budget, shard, turn
        self._is_appended = False

    @property
    def is_granted(self) -> bool:  # type: ignore[override]
        return self._turn in self._turns.granted

    def appended(self, size_bytes: int) -> None:
        """Keeps the turn until the batch is stored. The batch would use up the broker's limit for all other topics."""

        def stored() -> None:
            self._budget.take(size_bytes)  # The shard releases these bytes too.
            self._turns.end(self._turn)

        if self.is_granted:
            self._is_appended, self.paid_bytes = True, self._turn.settle(size_bytes)
            self._turns.arrived(self._turn)
            self._budget.release(size_bytes)
            self._shard.pending.when_released(stored)

    def end(self) -> None:
        if not self._is_appended:
            self._turns.end(self._turn)


class Admission:
    """Follows the rules in the module docstring.

    Attributes:
        waiting: The number of batches that wait in the queues.
        delayed: The number of batches that have had to wait in a queue.
    """

    def __init__(self, budget: ByteBudget) -> None:
        self.turns = Turns()
        self.waiting = self.delayed = 0
        self._loop = asyncio.get_running_loop()
        self._budget = budget
        self._share_of = FairShares().publishing
        self._queues: dict[BookieSet | None, _Queue] = {}
        self._express_bytes = self._reserved_bytes = 0
        self._report: asyncio.TimerHandle | None = None

    def check(self, shard: ServedShard, size_bytes: int) -> Permit | None:
        """Returns a permit if the batch may be appended now. Otherwise the caller must `wait`."""
        share = self._share_of(shard.tenant)
        if shard.pending.exhausted:
            return None
        if share is None and not self.waiting:
            used_bytes = self._budget.used_bytes + self._reserved_bytes
            if used_bytes < SET_BYTES_MIN or used_bytes < min(
                self._budget.limit_bytes, _limit_bytes(shard.log.bookie_set)
            ):
                return FREE
        permit = _CountedPermit(self, shard, size_bytes, self._queue_of(shard.log.bookie_set))
        permit.share, is_shared_out = share, share is not None and share.is_full
        if not is_shared_out and not permit.queue.waiting and self._has_room(permit.queue):
            permit.is_granted = True
        elif not is_shared_out or size_bytes <= UNSHARED_BYTES_MAX:
            self._try_express(permit)
        return permit if permit.is_granted else None

    def check_memory(self, shard: ServedShard, size_bytes: int) -> Permit | None:
        """Like `check` with rule 1 alone, for the batches that a client sent before it was told to ask first.

        Such batches leave a quarter of the broker's limit to other bookie sets.
        """
        if shard.pending.exhausted or 4 * self._budget.used_bytes >= 3 * self._budget.limit_bytes:
            return None
        permit = _CountedPermit(self, shard, size_bytes, self._queue_of(shard.log.bookie_set))
        permit.is_granted = True
        permit.queue.waiting.charge(shard, size_bytes, self._loop.time())
        return permit

    async def wait(
        self,
        shard: ServedShard,
        size_bytes: int,
        due_s: float = math.inf,
        sender: tuple[str, Throttle] | None = None,
        queued_s_max: float = math.inf,
    ) -> Permit:
        """Waits until the batch may be appended. The permit is not granted if that is not so by the loop time `due_s`.

        The wait for a tenant's share takes at most half of the remaining time, and the rest is left for storing.

        Args:
            sender: The principal and the rate limits of a batch that needs a turn because it is large.
            queued_s_max: A limit on the wait in the bookie set's queue alone.
        """
        granted = asyncio.Event()
        permit: Permit = self._enqueue(shard, 0 if sender else size_bytes, granted.set, _nothing)
        try:
            await self._until(granted.wait(), min(due_s, self._loop.time() + queued_s_max))
            share = self._share_of(shard.tenant)
            if permit.is_granted and share is not None and share.is_full:
                await self._until(share.wait(), (self._loop.time() + due_s) / 2)
            if isinstance(permit, _CountedPermit):
                permit.share = share
            if permit.is_granted and sender is not None:
                permit.end()
                granted.clear()
                permit = self._take_turn(shard, Turn(size_bytes, granted.set, principal=sender[0], throttle=sender[1]))
                await self._until(granted.wait(), due_s)
        except BaseException:
            permit.end()
            raise
        return permit

    def request(self, shard: ServedShard, turn: Turn) -> Permit:
        """Queues a batch that its client sends once `turn.on_granted` is called, which may be during this call."""
        if turn.size_bytes > LARGE_BATCH_BYTES:
            return self._take_turn(shard, turn)
        permit = self._enqueue(shard, turn.size_bytes, turn.on_granted, turn.on_waiting, is_announced=True)
        permit.share = self._share_of(shard.tenant)
        return permit

    async def _until(self, granted: Awaitable[object], due_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(None if due_s == math.inf else due_s):
                await granted

    def _take_turn(self, shard: ServedShard, turn: Turn) -> Permit:
        self.turns.request(turn)
        return _LargePermit(self.turns, self._budget, shard, turn)

    # --- the queues ---

    def _enqueue(
        self,
        shard: ServedShard,
        size_bytes: int,
        on_granted: Callable[[], None],
        on_waiting: Callable[[], None],
        *,
        is_announced: bool = False,
    ) -> _CountedPermit:
        permit = _CountedPermit(self, shard, size_bytes, self._queue_of(shard.log.bookie_set))

        def granted() -> None:
            if is_announced:
                permit.expiry = self._loop.call_later(RESERVED_S, permit.end)
            on_granted()

        permit.on_granted, permit.on_waiting = granted, on_waiting
        if is_announced and (permit.queue.waiting or not self._has_room(permit.queue)) and self._try_express(permit):
            self._reserve(permit)
            return permit
        permit.queue.waiting.add(permit, shard, size_bytes, self._loop.time())
        self.waiting += 1
        self._grant()
        self.delayed += not permit.is_granted
        return permit

    def _queue_of(self, bookie_set: BookieSet | None) -> _Queue:
        if (queue := self._queues.get(bookie_set)) is None:
            queue = self._queues[bookie_set] = _Queue(bookie_set)
            self._report_later()
        return queue

    def _has_room(self, queue: _Queue) -> bool:
        budget, used_bytes = self._budget, self._budget.used_bytes + self._reserved_bytes
        limit_bytes = max(_limit_bytes(queue.bookie_set), budget.limit_bytes // 2 if queue.is_stuck else 0)
        return used_bytes < budget.limit_bytes and min(queue.counted_bytes, used_bytes) < limit_bytes

    def _try_express(self, permit: _CountedPermit) -> bool:
        shard, size_bytes, waiting = permit.shard, permit.size_bytes, permit.queue.waiting
        fits = 2 * (size_bytes + ITEM_COST_BYTES) <= EXPRESS_BYTES - self._express_bytes
        if fits and not shard.pending.used_bytes and waiting.would_lead(shard, size_bytes, self._loop.time()):
            waiting.charge(shard, size_bytes, self._loop.time())
            permit.is_granted = permit.is_express = True
        return permit.is_granted

    def _grant(self) -> None:
        while self.waiting and (permit := self._next()) is not None:
            queue = permit.queue
            self._queues[queue.bookie_set] = self._queues.pop(queue.bookie_set)
            queue.waiting.serve(permit, self._loop.time())
            queue.has_advanced = True
            self.waiting -= 1
            self._reserve(permit)
        self._budget.on_release = self._grant if self.waiting else None

    def _next(self) -> _CountedPermit | None:
        for queue in self._queues.values():
            if queue.waiting and self._has_room(queue):
                permit = next((one for one in queue.waiting if not one.shard.pending.exhausted), None)
                if permit is not None:
                    return permit
        return None

    def _reserve(self, permit: _CountedPermit) -> None:
        """Grants the permit, and counts its batch until it is appended. Otherwise all that wait would be granted."""
        permit.is_granted, permit.reserved_bytes = True, permit.size_bytes
        self._count(permit, permit.size_bytes)
        self._reserved_bytes += permit.size_bytes
        permit.on_granted()

    def _count(self, permit: _CountedPermit, size_bytes: int) -> None:
        permit.queue.counted_bytes += size_bytes
        if permit.is_express and size_bytes:
            self._express_bytes += size_bytes + (ITEM_COST_BYTES if size_bytes > 0 else -ITEM_COST_BYTES)

    def count_until_stored(self, permit: _CountedPermit, size_bytes: int) -> None:
        """Called by a permit whose batch was appended."""
        self._count(permit, size_bytes)
        permit.shard.pending.when_released(lambda: self._count(permit, -size_bytes))

    def release(self, permit: _CountedPermit) -> None:
        """Called by a permit that has ended."""
        if permit in permit.queue.waiting:
            permit.queue.waiting.discard(permit)
            self.waiting -= 1
        if permit.expiry is not None:
            permit.expiry.cancel()
        permit.expiry, permit.on_granted = None, _nothing  # Both refer to the permit.
        if reserved_bytes := permit.reserved_bytes:
            permit.reserved_bytes = 0
            self._count(permit, -reserved_bytes)
            self._reserved_bytes -= reserved_bytes
            self._grant()

    def _report_later(self) -> None:
        if self._report is None and self._queues:
            self._report = self._loop.call_later(REPORT_S, self._review)

    def _review(self) -> None:
        """Follows rule 7, moves the batches of shards that have changed their bookies, and forgets unused queues."""
        for bookie_set, queue in list(self._queues.items()):
            for permit in list(queue.waiting):
                if queue.has_advanced:
                    permit.has_advanced = True
                    permit.on_waiting()
                if (current := permit.shard.log.bookie_set) is not bookie_set:
                    queue.waiting.discard(permit)
                    permit.queue = self._queue_of(current)
                    permit.queue.waiting.add(permit, permit.shard, permit.size_bytes, self._loop.time())
            is_unused = (
                bookie_set is not None and not bookie_set.waiting and bookie_set.room_bytes(self._loop.time()) > 0
            )
            queue.is_stuck = is_unused and (queue.is_stuck or (bool(queue.waiting) and not queue.has_advanced))
            queue.has_advanced = False
        self._queues = {
            bookie_set: queue for bookie_set, queue in self._queues.items() if queue.waiting or queue.counted_bytes
        }
        self._report = None
        self._report_later()
        self._grant()


def _limit_bytes(bookie_set: BookieSet | None) -> float:
    return math.inf if bookie_set is None else SET_FACTOR * bookie_set.bound_bytes
