"""Checks every change to the replicas of closed ledgers, to their copy tasks, and to rebalance operations.

1. No bookie has two replicas of an entry. A closed ledger's list of bookies changes only as its copy claim says: the
   target takes the place of the replaced bookie. The change happens in the transaction that ends the claim, while the
   copy task exists. The number of replicas therefore never drops. A new copy replaces no bookie: its target joins every
   fragment of a ledger that is not striped, and the write quorum rises by one. Nothing else changes a quorum.
2. An operation creates tasks only while it is running, and not when it is paused, cancelled or finished.
3. Only a broker changes an operation's state and rate, and only as an operator requested. The process that runs the
   operation may finish it, and never reduces its counts of finished moves. A finished operation never changes and
   leaves no task.
4. A finished operation has recorded every move that its tasks made. Otherwise a rollback would miss that move.
5. No closed ledger names a bookie that was decommissioned.
6. A rebalance never reduces the number of racks of a write set, whatever has happened since it was planned.
7. If an operation reports a shard as moved, the target broker has owned that shard at some time since the operation
   began.
8. A merged ledger has at least as many copies as each ledger that it replaces.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NoReturn

from magnetar.metadata.model.codec import decode_copy, decode_ledger, decode_moves, decode_operation, decode_shard
from magnetar.metadata.model.keyspace import KeyKind, Keyspace
from magnetar.metadata.model.records import (
    NEW_COPY,
    VACANT,
    CopyClaim,
    CopyMove,
    CopyOperation,
    CopyReason,
    CopyTask,
    Fragment,
    LedgerRecord,
    Move,
    MoveState,
    OperationState,
    ShardMove,
    ShardOperation,
)
from magnetar.metadata.model.records import Operation as Rebalance
from magnetar.metadata.store import Delete, Operation, Put
from magnetar.repair.rebalance.operation_txns import is_round

Carried = tuple[int, str, str]
"""Ledger, source, target."""


class Copies:
    """See the module; it gets every transaction that was applied. `fail` ends the run."""

    def __init__(self, fail: Callable[[str], NoReturn], keyspace: Keyspace) -> None:
        self._fail = fail
        self._ledgers_prefix = keyspace.ledgers_prefix()
        self._copies_prefix = keyspace.copies_prefix()
        self._operations_prefix = keyspace.operations_prefix()
        self._cookies_prefix = keyspace.cookies_prefix()
        self._shards_prefix = keyspace.shards_prefix()
        self._moves_root = keyspace.root + "moves/"
        self._keyspace = keyspace
        self.ledgers: dict[int, LedgerRecord] = {}
        """The closed ones that exist."""
        self.tasks: dict[str, CopyTask] = {}
        self.operations: dict[str, Rebalance] = {}
        self.moves: dict[str, dict[int, tuple[Move, ...]]] = defaultdict(dict)
        """Of each operation the pages of its moves."""
        self._carried: dict[str, set[Carried]] = defaultdict(set)
        self.owners: dict[int, str] = {}
        """Of each shard that has one."""
        self._arrived: dict[str, set[tuple[int, str]]] = {}
        """Of each operation that moves shards: which shards have been at which brokers since it began."""
        self.history: dict[int, list[tuple[Fragment, ...]]] = {}
        """All fragment lists that a closed ledger has had."""
        self.racks: dict[str, str] = {}
        """Of all bookies, whether they run or not."""
        self.on_removed: Callable[[str], None] = lambda bookie: None
        self.on_claimed: Callable[[CopyClaim], None] = lambda claim: None
        self.on_copied: Callable[[CopyTask, LedgerRecord, LedgerRecord], None] = lambda task, before, after: None

    def applied(self, by: str, operations: Sequence[Operation]) -> None:
        """A transaction of this process. What it does to ledgers is judged by the tasks that stood before it."""
        self._check_merge(operations)
        kinds = (
            (self._ledgers_prefix, self._ledger),
            (self._shards_prefix, self._shard),
            (self._copies_prefix, self._task),
            (self._moves_root, self._page),
            (self._operations_prefix, lambda change: self._operation(by, change)),
            (self._cookies_prefix, self._cookie),
        )
        for prefix, look in kinds:
            for operation in operations:
                if not isinstance(operation, Put | Delete) or not operation.key.startswith(prefix):
                    continue
                look(operation)

    # --- ledgers ---

    def _check_merge(self, operations: Sequence[Operation]) -> None:
        changes = [one for one in operations if isinstance(one, Put | Delete)]
        changes = [one for one in changes if one.key.startswith(self._ledgers_prefix)]
        deleted = [self._keyspace.parse(one.key)[1][0] for one in changes if isinstance(one, Delete)]
        written = [decode_ledger(one.value) for one in changes if isinstance(one, Put)] if deleted else []
        for new in (one for one in written if one.merged is not None):
            for old in filter(None, map(self.ledgers.get, deleted)):
                if new.write_quorum < old.write_quorum:
                    self._fail(f"copies: a merge cost a copy: {old} {new}")

    def _ledger(self, change: Put | Delete) -> None:
        if isinstance(change, Delete):
            self.ledgers.pop(self._keyspace.parse(change.key)[1][0], None)
            return
        record = decode_ledger(change.value)
        before = self.ledgers.get(record.ledger_id)
        self.ledgers[record.ledger_id] = record
        for fragment in record.fragments:
            named = [bookie for bookie in fragment.bookies if bookie != VACANT]
            if len(named) != len(set(named)):
                self._fail(f"copies: two copies on one bookie: {record}")
        if record.copy is not None and before is not None and record.copy != before.copy:
            self.on_claimed(record.copy)
        if before is None:
            self.history[record.ledger_id] = [record.fragments]
        elif before.fragments != record.fragments:
            self.history[record.ledger_id].append(record.fragments)
            self._moved(before, record)
        elif _quorums(before) != _quorums(record):
            self._fail(f"copies: the quorums changed without a new copy: {before} {record}")

    def _moved(self, before: LedgerRecord, after: LedgerRecord) -> None:
        claim = before.copy
        if claim is None or after.copy is not None:
            self._fail(f"copies: the fragments changed beside a claim: {before} {after}")
        task = self.tasks.get(self._keyspace.copy(before.ledger_id, claim.replaces))
        if task is None or task.target != claim.target:
            self._fail(f"copies: the fragments changed without a task: {task} {before} {after}")
        if claim.replaces == NEW_COPY:
            self._check_added(claim.target, before, after)
        else:
            self._check_replaced(task, before, after)
        self.on_copied(task, before, after)
        if task.operation and claim.replaces not in after.bookies():
            self._carried[task.operation].add((before.ledger_id, claim.replaces, claim.target))
        self._undo(after)

    def _check_added(self, target: str, before: LedgerRecord, after: LedgerRecord) -> None:
        fragments = tuple(Fragment(one.first_entry, (*one.bookies, target)) for one in before.fragments)
        has_quorums = before.ack_quorum <= after.ack_quorum <= after.write_quorum == before.write_quorum + 1
        if after.fragments != fragments or after.write_quorum != after.ensemble_size or not has_quorums:
            self._fail(f"copies: a copy was added otherwise than claimed: {before} {after}")

    def _check_replaced(self, task: CopyTask, before: LedgerRecord, after: LedgerRecord) -> None:
        if _quorums(before) != _quorums(after):
            self._fail(f"copies: the quorums changed without a new copy: {before} {after}")
        for old, new in zip(before.fragments, after.fragments, strict=True):
            changed = {pair for pair in zip(old.bookies, new.bookies, strict=True) if pair[0] != pair[1]}
            if old.first_entry != new.first_entry or changed - {(task.replica_slot, task.target)}:
                self._fail(f"copies: the fragments changed otherwise than claimed: {before} {after}")
            racks = zip(self._racks_of(old, before.write_quorum), self._racks_of(new, after.write_quorum), strict=True)
            if task.reason is CopyReason.REBALANCE and any(now < earlier for earlier, now in racks):
                self._fail(f"copies: a rebalancing cost a rack: {task} {before} {after} {self.racks}")

    def _undo(self, record: LedgerRecord) -> None:
        """If the record names a source again, the moves from there count as undone."""
        named = record.bookies()
        for carried in self._carried.values():
            carried.difference_update({one for one in carried if one[0] == record.ledger_id and one[1] in named})

    def _racks_of(self, fragment: Fragment, write_quorum: int) -> list[int]:
        """Returns the number of racks of each write set. Without striping, each of them is the whole fragment."""
        members, size = fragment.bookies, len(fragment.bookies)
        sets = [[members[(first + step) % size] for step in range(write_quorum)] for first in range(size)]
        return [len({self.racks.get(bookie) for bookie in one if bookie != VACANT}) for one in sets]

    # --- shards ---

    def _shard(self, change: Put | Delete) -> None:
        kind, (shard_id, *_) = self._keyspace.parse(change.key)
        if kind is not KeyKind.SHARD:
            return  # A ledger of the shard.
        if isinstance(change, Delete):
            self.owners.pop(int(shard_id), None)
            return
        record = decode_shard(change.value)
        self.owners.pop(record.shard_id, None)
        if record.owner is not None:
            self.owners[record.shard_id] = record.owner.broker_id
            for arrived in self._arrived.values():
                arrived.add((record.shard_id, record.owner.broker_id))

    # --- tasks ---

    def _task(self, change: Put | Delete) -> None:
        if isinstance(change, Delete):
            self.tasks.pop(change.key, None)
            return
        task = decode_copy(change.value)
        operation = self.operations.get(task.operation)
        runs = operation is None or operation.state is OperationState.RUNNING
        if change.key not in self.tasks and not runs:
            self._fail(f"operation: a task is made of one that does not run: {task} {operation}")
        self.tasks[change.key] = task

    def tasks_of(self, operation_id: str) -> list[CopyTask]:
        return [task for task in self.tasks.values() if task.operation == operation_id]

    # --- operations ---

    def moves_of(self, operation_id: str) -> list[Move]:
        return [move for _, page in sorted(self.moves[operation_id].items()) for move in page]

    def _page(self, change: Put | Delete) -> None:
        if isinstance(change, Put):
            name, page = self._keyspace.parse(change.key)[1]
            moves = self.moves[name][page] = decode_moves(change.value)
            arrived = self._arrived.setdefault(name, set(self.owners.items()))
            for move in moves:
                is_done = isinstance(move, ShardMove) and move.state is MoveState.DONE
                if is_done and (move.shard_id, move.target) not in arrived:
                    self._fail(f"operation: it says that it moved what it did not: {name} {move}")
            self._check_known(name, [move for move in moves if move.state is MoveState.SKIPPED])

    def _check_known(self, name: str, moves: Sequence[Move]) -> None:
        """None of these was made by the operation's own task, and still is."""
        for move in moves:
            record = self.ledgers.get(move.ledger_id) if isinstance(move, CopyMove) else None
            if record is None or (move.ledger_id, move.source, move.target) not in self._carried[name]:
                continue
            if move.target in record.bookies() and move.source not in record.bookies():
                self._fail(f"operation: it does not know what it has moved: {name} {move} {record}")

    def _operation(self, by: str, change: Put | Delete) -> None:
        if isinstance(change, Delete):
            self.operations.pop(self._keyspace.parse_operation(change.key), None)
            return
        after = decode_operation(change.value)
        before = self.operations.get(after.operation_id)
        self.operations[after.operation_id] = after
        if before is None:
            return
        if before.ended_us and before != after:
            self._fail(f"operation: one that has ended was changed by {by}: {before} {after}")
        if before.state is OperationState.CANCELLED and after.state is not OperationState.CANCELLED:
            self._fail(f"operation: one that was cancelled goes on: {before} {after}")
        if is_round(before) and after == replace(before, state=OperationState.CANCELLED):
            return  # The balancer cancels its own rounds.
        rate = {"bytes_per_s": after.bytes_per_s} if isinstance(after, CopyOperation) else {}
        ordered = after == replace(before, state=after.state, **rate)
        orders = by.startswith("broker")
        carries_out = orders if isinstance(after, ShardOperation) else not orders
        if orders and not carries_out and not ordered:
            self._fail(f"operation: an order changed the progress: {before} {after}")
        if carries_out and not (orders and ordered):
            self._carried_on(before, after)

    def _carried_on(self, before: Rebalance, after: Rebalance) -> None:
        done = after.ended_us and before.state is not OperationState.CANCELLED
        wanted = OperationState.DONE if done else before.state
        if after.state is not wanted or self._rate_of(after) != self._rate_of(before):
            self._fail(f"operation: its runner gave it an order: {before} {after}")
        if after.moves_done < before.moves_done or after.moves_skipped < before.moves_skipped:
            self._fail(f"operation: its progress goes back: {before} {after}")
        if after.ended_us:
            self._ended(after)

    def _rate_of(self, operation: Rebalance) -> int:
        return operation.bytes_per_s if isinstance(operation, CopyOperation) else 0

    def _ended(self, operation: Rebalance) -> None:
        name = operation.operation_id
        if left := self.tasks_of(name):
            self._fail(f"operation: it ended and left tasks: {operation} {left}")
        moves = self.moves_of(name)
        done = [move for move in moves if move.state is MoveState.DONE]
        self._check_known(name, [move for move in moves if move.state is MoveState.PENDING])
        if operation.state is OperationState.DONE and any(move.state is MoveState.PENDING for move in moves):
            self._fail(f"operation: it is done, and a move is not: {operation} {moves}")
        if operation.moves_done != len(done):
            self._fail(f"operation: it counts otherwise than its moves: {operation} {len(done)}")

    # --- bookies ---

    def _cookie(self, change: Put | Delete) -> None:
        if isinstance(change, Delete):
            bookie = self._keyspace.parse_cookie(change.key)
            named = [ledger_id for ledger_id, record in self.ledgers.items() if bookie in record.bookies()]
            if named:
                self._fail(f"bookies: {bookie} was removed, and copies stand on it alone: ledgers={named[:5]}")
            self.on_removed(bookie)


def _quorums(record: LedgerRecord) -> tuple[int, int]:
    return record.write_quorum, record.ack_quorum
