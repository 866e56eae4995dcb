"""The state of each move in a running broker rebalancing.

Hand-offs are made one at a time. The outcome of each is read from the shard's record rather than remembered, so the
next broker that is elected as balancer can tell which shards have arrived and move the rest. A failed move is retried
after all other moves, up to FAILURES_MAX attempts in total.

Pure: this module does no I/O.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from magnetar.metadata.model.records import MoveState, ShardMove, ShardOperation, ShardRecord
from magnetar.repair.rebalance.progress import MoveIndex, OperationProgress

FAILURES_MAX = 5


class RunningShardMoves(OperationProgress[ShardOperation, ShardMove]):
    """A rebalancing operation that has not finished.

    Attributes:
        _queue: The indexes of the unfinished moves, with the next move first.
        _problems: The last error of each move that has failed.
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
        """Returns the next move. Call this only if a move is left."""
        return self.move(self._queue[0])

    def end_if_decided(self, record: ShardRecord | None, targets: Collection[str]) -> bool:
        """Finishes the next move if it is already done or has become impossible, and returns whether it did.

        Args:
            record: The shard's record, or None if the shard does not exist.
            targets: The brokers that may receive shards.
        """
        move = self.next()
        owner = None if record is None or record.owner is None else record.owner.broker_id
        if record is None:
            self._end_next(MoveState.SKIPPED, "the shard was split or merged, or its topic was deleted")
        elif owner == move.target:
            self._end_next(MoveState.DONE)
        elif owner not in (None, move.source):
            self._end_next(MoveState.SKIPPED, f"the shard is now on {owner}: it was moved, or {move.source} crashed")
        elif move.target not in targets:
            self._end_next(MoveState.SKIPPED, f"{move.target} is gone, stopping or being drained: create another plan")
        else:
            return False
        return True

    def end_arrived(self, owners: Mapping[int, str]) -> None:
        """Marks a cancelled operation's moves as done if their shards have arrived, even if the stored progress lags.

        Args:
            owners: The owner of each shard that exists and has an owner.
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
        """Marks the next move as done."""
        self._end_next(MoveState.DONE)

    def failed(self, problem: str) -> None:
        """Records that the next move failed. It is retried later, or skipped if it has failed too often."""
        place = self._queue[0]
        self._failures[place] += 1
        if self._failures[place] >= FAILURES_MAX:
            self._end_next(MoveState.SKIPPED, problem)
            return
        self._problems[place] = problem
        self._queue.rotate(-1)

    @property
    def only_failures_left(self) -> bool:
        """Whether all remaining moves have failed before, in which case the next attempt should be delayed."""
        return len(self._problems) == len(self._queue)

    def keep_progress(self, now_us: int) -> None:
        """Records progress, and ends the operation if it is cancelled or has no moves left. Call it every few moves."""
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
