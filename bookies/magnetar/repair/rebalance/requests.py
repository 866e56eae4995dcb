"""Handles admin requests for rebalancing: creating a plan, and starting, changing, showing or rolling back operations.

By the time a call returns, the request has been stored in the metadata store. Any server can therefore handle a
request; the process that runs the operation reads it from the store.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    CopyMove,
    CopyOperation,
    Goal,
    LedgerRecord,
    Move,
    Operation,
    OperationState,
    ShardMove,
)
from magnetar.metadata.store import MetadataStore
from magnetar.metadata.txns.copies import CopyTxn
from magnetar.node.wording import by_reason
from magnetar.repair.rebalance.operation_records import OperationRecords, of_kind
from magnetar.repair.rebalance.operation_txns import StoredOperation, change_operation, create_operation, next_id
from magnetar.repair.rebalance.planner import MOVES_MAX, LedgerSnapshot, Plan, objection, objections, plan
from magnetar.repair.rebalance.progress import MoveT, neglected, reverse
from magnetar.runtime.backoff import ExponentialBackoff

ATTEMPTS = 20
"""The maximum number of attempts for one request while the same records are being changed concurrently."""


class InvalidOperation(Exception):
    """The request was rejected and changed nothing. The message gives the cause and the remedy."""


class UnknownOperation(InvalidOperation):
    def __init__(self, operation_id: str) -> None:
        super().__init__(
            f"there is no such operation: see `magnetar rebalance status --all` (operation=`{operation_id}`)"
        )


@dataclass(frozen=True, slots=True)
class Ordered:
    """An operation and its moves, as stored or as a dry run would store them.

    `notes` explains which moves were left out, and why.
    """

    operation: Operation
    moves: tuple[Move, ...]
    notes: tuple[str, ...] = ()


class RebalanceRequests:
    """Handles admin requests for rebalancing.

    Any call may raise MetadataUnavailable if its outcome is unknown, and can then safely be repeated.
    """

    def __init__(
        self, store: MetadataStore, keyspace: Keyspace, *, now_us: Callable[[], int], rng: random.Random
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._operation_records = OperationRecords(store, keyspace)
        self._now_us = now_us
        self._rng = rng

    async def plan(self, goal: Goal, *, max_bytes: int | None = None, shards: Collection[int] | None = None) -> Plan:
        """Returns a plan that would even out the load of the bookies."""
        snapshot = await self._operation_records.snapshot()
        return await asyncio.to_thread(plan, snapshot, goal, max_bytes=max_bytes, shards=shards)

    async def apply(
        self,
        goal: Goal,
        revision: int,
        moves: Sequence[CopyMove],
        bytes_per_s: int,
        mark: bytes,
        *,
        dry_run: bool = False,
    ) -> Ordered:
        """Starts a plan as an operation. A repeated request with the same `mark` (a unique request ID) gets the same
        response.

        Raises:
            InvalidOperation: The plan is out of date. The message says what has changed.
        """
        _check_rate(bytes_per_s)
        check_size(moves)

        async def propose() -> Ordered:
            snapshot = await self._operation_records.snapshot()
            sized = await asyncio.to_thread(_checked, snapshot, moves, revision)
            return Ordered(_new_operation(goal, revision, sized, bytes_per_s, mark), sized)

        return await self.begin(mark, propose, dry_run=dry_run)

    async def roll_back(self, operation_id: str, bytes_per_s: int, mark: bytes, *, dry_run: bool = False) -> Ordered:
        """Starts an operation that reverses the moves of an earlier operation.

        If `bytes_per_s` is 0, the earlier operation's rate is used. Moves that cannot be undone are left out, with a
        note that explains why.

        Raises:
            InvalidOperation: The earlier operation has not finished.
        """
        operation, moves = await self.reversal_of(operation_id, CopyMove)
        assert isinstance(operation, CopyOperation)

        async def propose() -> Ordered:
            snapshot = await self._operation_records.snapshot()
            kept, notes = await asyncio.to_thread(_undoable, snapshot, moves)
            rate = bytes_per_s or operation.bytes_per_s
            new = _new_operation(operation.goal, operation.revision, kept, rate, mark, rollback_of=operation_id)
            return Ordered(new, kept, notes)

        return await self.begin(mark, propose, dry_run=dry_run)

    async def reversal_of(self, operation_id: str, kind: type[MoveT]) -> tuple[Operation, list[MoveT]]:
        """Returns an operation and the moves that undo it. Raises InvalidOperation if it has not finished."""
        stored = await self._existing(operation_id)
        if not stored.operation.ended_us:
            raise InvalidOperation(
                f"the operation is still running: cancel it, and wait until it has ended (operation=`{operation_id}`)"
            )
        return stored.operation, reverse(of_kind(await self._operation_records.moves(operation_id), kind))

    async def change(
        self,
        operation_id: str,
        *,
        state: OperationState | None = None,
        bytes_per_s: int = 0,
        dry_run: bool = False,
    ) -> Operation:
        """Pauses, resumes, cancels or throttles an operation. The change is durable on return.

        Raises:
            InvalidOperation: The operation has finished.
        """
        if state is None:
            _check_rate(bytes_per_s)
        backoff = ExponentialBackoff(self._rng.random)
        for _ in range(ATTEMPTS):
            stored = await self._existing(operation_id)
            changed = _changed(stored.operation, state, bytes_per_s)
            _check_changeable(stored.operation, state)
            txn = change_operation(self._keyspace, stored, changed)
            if dry_run or await self._send(txn):
                return stored.operation if dry_run else (await self._existing(operation_id)).operation
            await asyncio.sleep(backoff.next_s())
        raise InvalidOperation(f"too many concurrent changes to this operation; try again (operation=`{operation_id}`)")

    async def operations(self) -> list[Operation]:
        """Returns all stored operations, oldest first."""
        return [self._with_neglect(stored.operation) for stored in await self._operation_records.operations()]

    async def operation(self, operation_id: str) -> Ordered:
        """Returns an operation with its moves. Raises UnknownOperation."""
        stored = await self._existing(operation_id)
        return Ordered(self._with_neglect(stored.operation), tuple(await self._operation_records.moves(operation_id)))

    def _with_neglect(self, operation: Operation) -> Operation:
        """Adds a warning to the operation's problems if no process is working on the operation."""
        problem = neglected(operation, self._now_us())
        return replace(operation, problems=(*operation.problems, problem)) if problem else operation

    async def current(self) -> Ordered:
        """Returns the newest unfinished operation, or the newest operation if all have finished.

        Raises InvalidOperation if there are no operations.
        """
        operations = await self.operations()
        if not operations:
            raise InvalidOperation(
                "there is no rebalancing in this cluster: `magnetar rebalance plan` shows what a rebalancing would do"
            )
        live = [operation for operation in operations if not operation.ended_us]
        return await self.operation((live or operations)[-1].operation_id)

    async def begin(self, mark: bytes, propose: Callable[[], Awaitable[Ordered]], *, dry_run: bool = False) -> Ordered:
        """Starts the operation that `propose` returns, after assigning its id and creation time.

        `propose` is called again if another operation starts in the meantime. Raises InvalidOperation if the proposal
        has no moves.
        """
        for _ in range(ATTEMPTS):
            known = await self._operation_records.operations()
            mine = next((one.operation for one in known if one.operation.mark == mark), None)
            if mine is not None:
                return Ordered(mine, tuple(await self._operation_records.moves(mine.operation_id)))
            new = await propose()
            if not new.moves:
                of = f" operation=`{new.operation.rollback_of}`"
                raise InvalidOperation("; ".join(("there is nothing to roll back", *new.notes)) + of)
            operation = replace(new.operation, operation_id=next_id(known), created_us=self._now_us())
            if dry_run or await self._send(create_operation(self._keyspace, operation, new.moves, known)):
                return replace(new, operation=operation)
        raise InvalidOperation("too many operations are being started at once; try again")

    async def _existing(self, operation_id: str) -> StoredOperation[Operation]:
        if "/" in operation_id or not operation_id:
            raise UnknownOperation(operation_id)
        stored = await self._operation_records.operation(operation_id)
        if stored is None:
            raise UnknownOperation(operation_id)
        return stored

    async def _send(self, txn: CopyTxn) -> bool:
        return (await self._store.txn(txn.compares, txn.operations)).succeeded


def check_size(moves: Sequence[Move]) -> None:
    if not moves:
        raise InvalidOperation("the plan is empty: there is nothing to apply")
    if len(moves) > MOVES_MAX:
        raise InvalidOperation(f"a plan has at most {MOVES_MAX:,} moves (moves=`{len(moves)}`)")


def check_fresh(objections: Sequence[str]) -> None:
    """Raises InvalidOperation if there are `objections`, which describe what changed since the plan was created."""
    if objections:
        raise InvalidOperation(f"the plan is out of date; create a new one: {'; '.join(objections)}")


def no_throttle() -> InvalidOperation:
    return InvalidOperation(
        "shards move by hand-off, which copies no bytes: omit the throttle; pause the operation to stop it"
    )


def _check_rate(bytes_per_s: int) -> None:
    if bytes_per_s <= 0:
        raise InvalidOperation("a throttle must be above zero: to stop the operation, pause or cancel it")


def _changed(operation: Operation, state: OperationState | None, bytes_per_s: int) -> Operation:
    changed = replace(operation, state=state or operation.state)
    if not bytes_per_s:
        return changed
    if not isinstance(changed, CopyOperation):
        raise no_throttle()
    return replace(changed, bytes_per_s=bytes_per_s)


def _check_changeable(operation: Operation, state: OperationState | None) -> None:
    if operation.ended_us or operation.state in (OperationState.CANCELLED, OperationState.DONE):
        if operation.state is OperationState.CANCELLED and state is OperationState.CANCELLED:
            return
        raise InvalidOperation(
            f"the operation is {operation.state.name.lower()}, and cannot be changed "
            f"(operation=`{operation.operation_id}`)"
        )


def _new_operation(
    goal: Goal, revision: int, moves: Sequence[CopyMove], bytes_per_s: int, mark: bytes, *, rollback_of: str = ""
) -> CopyOperation:
    return CopyOperation(
        operation_id="",
        goal=goal,
        state=OperationState.RUNNING,
        bytes_per_s=bytes_per_s,
        revision=revision,
        moves=len(moves),
        size_bytes=sum(move.size_bytes for move in moves),
        mark=mark,
        rollback_of=rollback_of,
    )


# A cluster may have a million ledgers, and a plan has up to MOVES_MAX moves, so these checks run in a thread, as
# planning does.


def _checked(snapshot: LedgerSnapshot, moves: Sequence[CopyMove], revision: int) -> tuple[CopyMove, ...]:
    """Like `_sized`, but raises InvalidOperation if the plan is out of date."""
    check_fresh(objections(snapshot, moves, revision))
    return _sized(snapshot, moves)


def _undoable(snapshot: LedgerSnapshot, moves: Sequence[CopyMove]) -> tuple[tuple[CopyMove, ...], tuple[str, ...]]:
    """Returns the reverse moves that are still possible, and the reasons why the remaining moves are not."""
    records = _records_of(snapshot, moves)
    return possible(moves, lambda move: _objection_to(snapshot, records.get(move.ledger_id), move))


def _records_of(snapshot: LedgerSnapshot, moves: Sequence[CopyMove]) -> dict[int, LedgerRecord]:
    moved = {move.ledger_id for move in moves}
    return {record.ledger_id: record for record in snapshot.ledgers if record.ledger_id in moved}


def _sized(snapshot: LedgerSnapshot, moves: Sequence[CopyMove]) -> tuple[CopyMove, ...]:
    """Returns the moves with their sizes taken from the ledger records, which may differ from a saved plan."""
    held = {ledger_id: record.bytes_held() for ledger_id, record in _records_of(snapshot, moves).items()}
    return tuple(replace(move, size_bytes=held[move.ledger_id].get(move.source, 0)) for move in moves)


def _objection_to(snapshot: LedgerSnapshot, record: LedgerRecord | None, move: CopyMove) -> str:
    if record is None:
        return "it was trimmed or deleted"
    busy = snapshot.busy.get(move.ledger_id, "")
    return busy or objection(snapshot, record, move.source, move.target)


def possible(moves: Sequence[MoveT], objection: Callable[[MoveT], str]) -> tuple[tuple[MoveT, ...], tuple[str, ...]]:
    """Returns the moves to which there is no objection, and the objections to the other moves."""
    kept: list[MoveT] = []
    problems: list[tuple[str, int, str]] = []
    for move in moves:
        problem = objection(move)
        if not problem:
            kept.append(move)
        elif isinstance(move, ShardMove):
            problems.append(("shard", move.shard_id, problem))
        else:
            problems.append(("ledger", move.ledger_id, problem))
    return tuple(kept), tuple(by_reason(problems))
