"""Decides the next step of a running rebalancing: which copies to start or withdraw, and what progress to record.

An operation's moves are stored in pages in the metadata store, so that the next elected process can continue the
operation. Each move becomes a copy task (`copies/<ledger>/<source>`), which the target bookie's replicator handles like
any other task. The outcome of a move is always read from the ledger's record rather than kept in memory.

A step does the following, in order:

1. For each target, examine the first LOOK_MAX unfinished moves and their tasks. Also read the ledger record of each
   move that may have finished or is about to start.
2. A move without a task is done if its ledger lists the target and not the source. If the move has become impossible,
   it is skipped and the reason is recorded: the ledger was trimmed, another task moved the copy, or the target is
   permanently lost or has been cordoned.
3. RUNNING: Give each target enough tasks for the next FEED_S seconds at the operation's rate. Some moves must wait,
   because their ledger is being copied for another reason, or because their target has no session, has no disk space or
   is unreachable. Leave these moves for a later step, and report them as problems of the operation.
4. PAUSED: Withdraw the tasks that no bookie has claimed, and let claimed tasks finish.
5. CANCELLED: Withdraw all tasks, along with their claims. Completed moves are not undone.
6. The operation is finished when it has no tasks and either has no moves left or was cancelled.

Tasks are only created for examined moves, and a move stays among the examined moves until it is finished. Every task is
therefore examined in every step. A ledger can have several moves, which run one after another.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf

from magnetar.metadata.model.records import (
    NEW_COPY,
    BookieState,
    CopyMove,
    CopyOperation,
    CopyReason,
    CopyTask,
    LedgerRecord,
    MoveState,
    OperationState,
)
from magnetar.metadata.txns.copies import StoredLedger, StoredTask, fragments_to_fill, is_claim_of
from magnetar.repair.reachability import not_reached
from magnetar.repair.rebalance.move_rules import SKIPPED_DELETED, cordon_objection, objection
from magnetar.repair.rebalance.progress import MoveIndex, OperationProgress
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from magnetar.repair.window import SMALL_WEIGHT, is_small

LOOK_MAX = 64
"""The number of moves per target that a step examines. This also limits a target's tasks from one operation.

The move of a small ledger counts as a fraction (see `window.py`).
"""
FEED_S = 4.0
"""Each target gets this many seconds' worth of tasks, so that it does not run out of work between two steps."""
FEED_TASKS_MIN = 2


@dataclass(frozen=True, slots=True)
class Observed:
    """The input of a step. The tasks are read before the ledgers.

    Attributes:
        snapshot: A snapshot of the cluster, without ledgers.
        given_up: The lost bookies that the auditor has stopped waiting for.
        enabled: Whether repair is enabled.
        tasks: All copy tasks of the cluster.
        ledgers: The ledgers that `to_read` asked for. None means that the ledger does not exist.
        drained: The bookies that this operation drains.
    """

    now_us: int
    snapshot: LedgerSnapshot
    given_up: Collection[str]
    enabled: bool
    tasks: Sequence[StoredTask]
    ledgers: Mapping[int, StoredLedger | None]
    drained: Collection[str] = ()


@dataclass(slots=True)
class OperationStep:
    """The actions that the caller must carry out for one step.

    Attributes:
        create: The tasks to create, each with its ledger as it was read.
        withdraw: The tasks to delete, along with their claims.
        orphans: The tasks to delete because their ledgers do not exist.
    """

    create: list[tuple[StoredLedger, CopyTask]] = field(default_factory=list)
    withdraw: list[tuple[StoredLedger, StoredTask]] = field(default_factory=list)
    orphans: list[StoredTask] = field(default_factory=list)


class RunningOperation(OperationProgress[CopyOperation, CopyMove]):
    """The state machine for one unfinished operation.

    Attributes:
        _pending: The unfinished moves of each target, in order.
        _by_ledger: The moves of each ledger, in order.
        _begun: The moves that had a task in the last step, whose ledgers must therefore be read.
    """

    def __init__(self, operation: CopyOperation, pages: Iterable[Sequence[CopyMove]]) -> None:
        super().__init__(operation, pages)
        self._pending: dict[str, dict[MoveIndex, None]] = {}
        self._by_ledger: dict[int, list[MoveIndex]] = {}
        for index in self.pending():
            self._by_ledger.setdefault(self.move(index).ledger_id, []).append(index)
            self._pending.setdefault(self.move(index).target, {})[index] = None
        # The process that previously ran the operation may have started any of the examined moves.
        self._begun = {index for indexes in self._examined().values() for index in indexes}

    def to_read(self, observed: Observed) -> list[int]:
        """Returns the ledgers whose records the next step needs. Ignores `observed.ledgers`."""
        wanted: list[int] = []
        mine = self._mine(observed.tasks)
        for target, indexes in self._examined().items():
            feed = _TargetTasks(self._feed_bytes())
            for index in indexes:
                move = self.move(index)
                task = _task_of(move, mine)
                if task is not None:
                    feed.add(move.size_bytes)
                    if self.is_running and not _lost_reason(target, observed):
                        continue
                elif index not in self._begun:
                    if not self.is_running or feed.is_full or move.ledger_id in mine:
                        continue
                    feed.add(move.size_bytes)
                wanted.append(move.ledger_id)
        return wanted

    def step(self, observed: Observed) -> OperationStep:
        """Decides a step. The changed `operation` and `pages` must be stored before the step is carried out."""
        step = OperationStep()
        mine = self._mine(observed.tasks)
        others = {one.task.ledger_id for one in observed.tasks} - set(mine)
        begun: set[MoveIndex] = set()
        problems: list[str] = []
        for target, indexes in self._examined().items():
            problems += self._examine(target, indexes, mine, others, observed, step)
            begun.update(index for index in indexes if _task_of(self.move(index), mine))
        made = {(task.ledger_id, task.replica_slot) for _, task in step.create}
        examined = [index for indexes in self._examined().values() for index in indexes]
        self._begun = begun.union(
            index for index in examined if (self.move(index).ledger_id, self.move(index).source) in made
        )
        self.keep(observed.now_us, problems if self.is_running else [])
        if not mine and not made and (self.is_cancelled or not any(self._pending.values())):
            self.end(observed.now_us)
        return step

    def _examine(
        self,
        target: str,
        indexes: Sequence[MoveIndex],
        mine: Mapping[int, StoredTask],
        others: Collection[int],
        observed: Observed,
        step: OperationStep,
    ) -> list[str]:
        """Decides on the given moves to one target, and returns the problems that block them."""
        problems: list[str] = []
        wait_reason = _wait_reason(target, observed)
        started = {task.ledger_id for _, task in step.create}
        feed = _TargetTasks(self._feed_bytes())
        for index in indexes:
            move = self.move(index)
            task = _task_of(move, mine)
            if task is not None:
                feed.add(move.size_bytes)
                problems += [f"ledger {move.ledger_id}: {task.task.problem}"] if task.task.problem else []
                self._examine_task(move, task, observed, step)
            elif move.ledger_id in observed.ledgers:
                ledger = observed.ledgers[move.ledger_id]
                if self._is_finished(index, ledger, observed) or not self.is_running or ledger is None:
                    continue
                if move.ledger_id in mine or move.ledger_id in started:
                    continue
                if move.ledger_id in others or ledger.record.copy is not None:
                    problems.append(f"ledger {move.ledger_id}: it is being copied for another reason")
                elif not wait_reason and not feed.is_full:
                    if objection(observed.snapshot, ledger.record, move.source, move.target, move.wanted):
                        continue
                    step.create.append((ledger, self._task(move, observed)))
                    feed.add(move.size_bytes)
        return [wait_reason, *problems] if wait_reason else problems

    def _examine_task(self, move: CopyMove, task: StoredTask, observed: Observed, step: OperationStep) -> None:
        if move.ledger_id not in observed.ledgers:
            return
        ledger = observed.ledgers[move.ledger_id]
        if ledger is None:
            step.orphans.append(task)
        elif (
            self.is_cancelled
            or _lost_reason(move.target, observed)
            or (self.operation.state is OperationState.PAUSED and not is_claim_of(ledger.record, task.task))
        ):
            step.withdraw.append((ledger, task))

    def _is_finished(self, index: MoveIndex, ledger: StoredLedger | None, observed: Observed) -> bool:
        """Finishes a move without a task if it is done or has become impossible. Returns whether it was finished."""
        move = self.move(index)
        if ledger is None:
            return self._finish(index, MoveState.SKIPPED, SKIPPED_DELETED)
        named = ledger.record.bookies()
        if move.source == NEW_COPY:
            if all(move.target in fragment.bookies for fragment in ledger.record.fragments):
                return self._finish(index, MoveState.DONE, "")
        elif move.source not in named:
            if move.target in named:
                return self._finish(index, MoveState.DONE, "")
            reason = f"{move.source} has no copy of it: another task moved or repaired it"
            return self._finish(index, MoveState.SKIPPED, reason)
        if index in self._begun and _has_moved_fragments(ledger.record, move, observed):
            return self._finish(index, MoveState.DONE, "")
        reason = _lost_reason(move.target, observed)
        if not reason and ledger.record.copy is None and not _wait_reason(move.target, observed):
            reason = objection(observed.snapshot, ledger.record, move.source, move.target, move.wanted)
            reason = reason or cordon_objection(observed.snapshot, ledger.record, move)
            if any(self.move(i).state is MoveState.PENDING for i in self._by_ledger[move.ledger_id] if i < index):
                return False  # An earlier move of the ledger may remove the objection.
        return bool(reason) and self._finish(index, MoveState.SKIPPED, reason)

    def _feed_bytes(self) -> float:
        """Returns the total size of the tasks that each target should have at any time."""
        targets = sum(1 for indexes in self._pending.values() if indexes)
        return inf if self.operation.adaptive else FEED_S * self.operation.bytes_per_s / max(1, targets)

    def _task(self, move: CopyMove, observed: Observed) -> CopyTask:
        return CopyTask(
            ledger_id=move.ledger_id,
            replica_slot=move.source,
            target=move.target,
            reason=CopyReason.DRAINING if move.source in observed.drained else CopyReason.REBALANCE,
            operation=self.operation.operation_id,
            created_us=observed.now_us,
            size_bytes=max(1, move.size_bytes),
            ack_quorum=move.wanted.ack_quorum if move.wanted is not None and move.source == NEW_COPY else 0,
        )

    # The moves.

    def _examined(self) -> dict[str, list[MoveIndex]]:
        return {target: self._first(indexes) for target, indexes in self._pending.items() if indexes}

    def _first(self, indexes: Iterable[MoveIndex]) -> list[MoveIndex]:
        found, weight = [], 0.0
        for index in indexes:
            if weight >= LOOK_MAX:
                break
            found.append(index)
            weight += SMALL_WEIGHT if is_small(max(1, self.move(index).size_bytes)) else 1
        return found

    def _mine(self, tasks: Iterable[StoredTask]) -> dict[int, StoredTask]:
        name = self.operation.operation_id
        return {one.task.ledger_id: one for one in tasks if one.task.operation == name}

    def _finish(self, index: MoveIndex, state: MoveState, reason: str) -> bool:
        self.finish(index, state, reason)
        move, operation = self.move(index), self.operation
        if state is MoveState.DONE:
            self.operation = replace(operation, bytes_done=operation.bytes_done + move.size_bytes)
        else:
            self.operation = replace(operation, bytes_skipped=operation.bytes_skipped + move.size_bytes)
        del self._pending[move.target][index]
        return True

    def _done(self) -> int:
        return self.operation.bytes_done

    def _with_rate(self, done_per_s: int) -> CopyOperation:
        return replace(self.operation, copied_bytes_per_s=done_per_s)


def _task_of(move: CopyMove, mine: Mapping[int, StoredTask]) -> StoredTask | None:
    task = mine.get(move.ledger_id)
    if task is None or task.task.replica_slot != move.source:
        return None
    return task if move.source != NEW_COPY or task.task.target == move.target else None


def _has_moved_fragments(record: LedgerRecord, move: CopyMove, observed: Observed) -> bool:
    """Returns whether a move to another member is done, even though the source still stores some fragments."""
    source, target = (observed.snapshot.bookies.get(name) for name in (move.source, move.target))
    if source is None or target is None:
        return False
    is_same_host = source.host == target.host or not observed.snapshot.hosts.matter
    if source.rack == target.rack and is_same_host and move.wanted is None:
        return False
    has_replaced = any(move.target in one.bookies and move.source not in one.bookies for one in record.fragments)
    return has_replaced and not fragments_to_fill(record, move.source, move.target)


def _lost_reason(target: str, observed: Observed) -> str:
    """Returns why the target will never accept its moves, or an empty string if it still may."""
    bookie = observed.snapshot.bookies.get(target)
    if bookie is None:
        return f"{target} is lost" if target in observed.given_up else ""
    if not observed.snapshot.is_counted(target):
        return f"{target} is draining"
    return ""


def _wait_reason(target: str, observed: Observed) -> str:
    """Returns why the target cannot start a copy now, or an empty string if it can."""
    if not observed.enabled:
        return "repair is switched off, so no copy starts: switch it on with `magnetar cluster repair --on`"
    bookie = observed.snapshot.bookies.get(target)
    if bookie is None:
        return f"{target} has no session: its moves wait until it returns"
    if bookie.state is BookieState.READ_ONLY:
        return f"{target} is read-only: its moves wait until its disk has space"
    if brokers := observed.snapshot.unreachable.get(target):
        return f"{not_reached(target, brokers)}: its moves wait until the network or its address is corrected"
    return ""


class _TargetTasks:
    """Counts the tasks that one target has or gets in a step."""

    def __init__(self, bytes_max: float) -> None:
        self._bytes_max = bytes_max
        self._tasks = 0
        self._bytes = 0

    def add(self, size_bytes: int) -> None:
        self._tasks += 1
        self._bytes += size_bytes

    @property
    def is_full(self) -> bool:
        return self._tasks >= FEED_TASKS_MIN and self._bytes >= self._bytes_max
