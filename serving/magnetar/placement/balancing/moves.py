"""A running rebalancing of brokers: the state of each of its moves. Pure.

Hand-offs are made one after the other. The outcome of each is read from the shard's record and never remembered. So the
next elected broker finds the shards that have arrived, and moves the others. A failed move is tried again after all
others, FAILURES_MAX times in all.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from magnetar.metadata.model.records import MoveState, ShardMove, ShardOperation, ShardRecord
from magnetar.repair.rebalance.progress import MoveIndex, OperationProgress

FAILURES_MAX = 5


class RunningShardMoves(OperationProgress[ShardOperation, ShardMove]):
    """One operation that has not ended.

    _queue      places of the moves that are not done, the next one first
    _problems   the last error of those that failed
    """

    def __init__(self, operation: ShardOperation, pages: Iterable[Sequence[ShardMove]]) -> None:
        super().__init__(operation, pages)
        self._queue = deque(self.pending())
        self._failures = Counter[MoveIndex]()
        self._problems: dict[MoveIndex, str] = {}

    @property
    def remaining(self) -> int:
        return len(self._queue)

    def next(self) -> ShardMove:
        """The next move. There must be one."""
        return self.move(self._queue[0])

    def end_if_decided(self, record: ShardRecord | None, targets: Collection[str]) -> bool:
        """Ends the next move if it is done already or has become impossible. Returns whether it has ended.

        record    of the shard, None = it does not exist
        targets   the brokers that may get shards
        """
        move = self.next()
        owner = None if record is None or record.owner is None else record.owner.broker_id
        if record is None:
            self._end_next(MoveState.SKIPPED, "its topic was deleted, or the shard was split or merged")
        elif owner == move.target:
            self._end_next(MoveState.DONE)
        elif owner not in (None, move.source):
            self._end_next(MoveState.SKIPPED, f"it was moved otherwise, or {move.source} crashed: its owner is {owner}")
        elif move.target not in targets:
            self._end_next(MoveState.SKIPPED, f"{move.target} is gone, stopping or being drained: create another plan")
        else:
            return False
        return True

    def end_arrived(self, owners: Mapping[int, str]) -> None:
        """In a cancelled operation, every move whose shard is at its target is done, also if that was not stored.

        owners   of the shards that exist and have one
        """
        left = deque[MoveIndex]()
        for place in self._queue:
            if owners.get(self.move(place).shard_id) == self.move(place).target:
                self.finish(place, MoveState.DONE)
            else:
                left.append(place)
        self._queue = left

    def pending_shards(self) -> list[int]:
        """The shards of the moves that are not done."""
        return [self.move(place).shard_id for place in self._queue]

    def arrived(self) -> None:
        """The next move is done."""
        self._end_next(MoveState.DONE)

    def failed(self, problem: str) -> None:
        """The next move was not made: it is tried again, or skipped if it failed too often."""
        place = self._queue[0]
        self._failures[place] += 1
        if self._failures[place] >= FAILURES_MAX:
            self._end_next(MoveState.SKIPPED, problem)
            return
        self._problems[place] = problem
        self._queue.rotate(-1)

    @property
    def only_failures_left(self) -> bool:
        """All moves that remain have failed before, so the next attempt can wait."""
        return len(self._problems) == len(self._queue)

    def keep_progress(self, now_us: int) -> None:
        """Call it after every few moves. Ends the operation if no move is left or it was cancelled."""
        problems = [f"shard {self.move(place).shard_id}: {problem}" for place, problem in self._problems.items()]
        self.keep(now_us, problems if self.is_running else [])
        if self.is_cancelled or not self._queue:
            self.end(now_us)

    def _end_next(self, state: MoveState, reason: str = "") -> None:
        place = self._queue.popleft()
        self._problems.pop(place, None)
        self.finish(place, state, reason)

    def _done(self) -> int:
        return self.operation.moves_done

    def _with_rate(self, done_per_s: int) -> ShardOperation:
        return replace(self.operation, shards_per_s=done_per_s)
