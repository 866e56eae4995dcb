"""Handles admin requests for rebalancing: creating a plan, and starting, changing, showing or rolling back operations.

By the time a call returns, the request has been stored in the metadata store. Any server can therefore handle a
request; the process that runs the operation reads it from the store.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from magnetar.ledger.placement.promises import ReadPromises, no_promises
from magnetar.metadata import listing
from magnetar.metadata.model.codec import decode_drain, encode_drain
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    NEW_COPY,
    CopyMove,
    CopyOperation,
    Drain,
    Goal,
    LedgerRecord,
    Move,
    Operation,
    OperationState,
    ShardMove,
)
from magnetar.metadata.store import Compare, Delete, MetadataStore, Put, unchanged
from magnetar.metadata.txns.copies import CopyTxn
from magnetar.node.wording import by_reason, number_of
from magnetar.repair.rebalance.computing import compute
from magnetar.repair.rebalance.move_rules import Checked, check_moves
from magnetar.repair.rebalance.operation_records import OperationRecords, of_kind
from magnetar.repair.rebalance.operation_txns import StoredOperation, change_operation, create_operation, next_id
from magnetar.repair.rebalance.planner import MOVES_MAX, Plan, plan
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

    Attributes:
        notes: Which moves were left out, and why.
        drain: The bookies whose drains start with the operation.
        compares: Further conditions for starting the operation.
    """

    operation: Operation
    moves: tuple[Move, ...]
    notes: tuple[str, ...] = ()
    drain: tuple[str, ...] = ()
    compares: tuple[Compare, ...] = ()


class RebalanceRequests:
    """Handles admin requests for rebalancing.

    Any call may raise MetadataUnavailable if its outcome is unknown, and can then safely be repeated.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        *,
        now_us: Callable[[], int],
        rng: random.Random,
        promises: ReadPromises = no_promises,
    ) -> None:
        self._promises = promises
        self._store = store
        self._keyspace = keyspace
        self._operation_records = OperationRecords(store, keyspace)
        self._now_us = now_us
        self._rng = rng
        self._planning = asyncio.Lock()
        """Only one plan is computed at a time, because each holds all ledgers in memory."""

    async def plan(
        self,
        goal: Goal,
        *,
        max_bytes: int | None = None,
        shards: Collection[int] | None = None,
        drain: Collection[str] = (),
        open_bytes: Mapping[str, int] | None = None,
        open_segments: Sequence[LedgerRecord] = (),
    ) -> Plan:
        """Returns a plan that would even out the load of the bookies, and empty those in `drain`."""
        async with self._planning:
            snapshot = replace(await self._operation_records.snapshot(), open_bytes=open_bytes or {})
            snapshot = replace(snapshot, open_segments=open_segments, promises=await self._promises())
            return await compute(partial(plan, goal=goal, max_bytes=max_bytes, shards=shards, drain=drain), snapshot)

    async def apply(
        self,
        goal: Goal,
        revision: int,
        moves: Sequence[CopyMove],
        bytes_per_s: int,
        mark: bytes,
        *,
        adaptive: bool = False,
        drain: Sequence[str] = (),
        check_drain: Callable[[Sequence[str]], Awaitable[Sequence[Compare]]] | None = None,
        dry_run: bool = False,
    ) -> Ordered:
        """Starts a plan as an operation. A repeated request with the same `mark` (a unique request ID) gets the same
        response. Moves whose ledgers were deleted or have moved since are left out.

        Args:
            adaptive: Whether `bytes_per_s` is no limit.
            drain: The bookies whose drains start with the operation.
            check_drain: Raises if they cannot be drained, and returns the conditions under which they can.

        Raises:
            InvalidOperation: The plan is out of date, or a target lacks disk space. The message gives the details.
        """
        _check_rate(bytes_per_s)
        if moves or not drain:
            check_size(moves)

        async def propose() -> Ordered:
            compares = await check_drain(drain) if drain and check_drain is not None else []
            checked = await self._check(moves, revision, drain)
            if checked.objections or not (checked.moves or drain):
                check_fresh([*checked.objections, *checked.obsolete])
            operation = replace(new_operation(goal, revision, checked.moves, bytes_per_s, mark), adaptive=adaptive)
            return Ordered(operation, tuple(checked.moves), tuple(checked.obsolete), tuple(drain), tuple(compares))

        return await self._begin_copies(mark, propose, dry_run)

    async def _check(self, moves: Sequence[CopyMove], revision: int | None, drain: Collection[str] = ()) -> Checked:
        snapshot = await self._operation_records.snapshot(ledgers=[move.ledger_id for move in moves])
        if revision is not None:
            snapshot = replace(snapshot, promises=await self._promises())
        checked = await compute(partial(check_moves, moves=moves, revision=revision, drain=drain), snapshot)
        for name, short_bytes in checked.short_bytes.items():
            raise InvalidOperation(
                f"{name} has too little disk space for its moves: free some space, or create a new plan "
                f"(missing_bytes=`{short_bytes}`)"
            )
        return checked

    async def _begin_copies(self, mark: bytes, propose: Callable[[], Awaitable[Ordered]], dry_run: bool) -> Ordered:
        """Like `begin`, but also cancels a round of automatic balancing, whose moves could conflict."""
        begun = await self.begin(mark, propose, dry_run=dry_run)
        for stored in () if dry_run else await self._operation_records.copy_operations():
            if stored.operation.trigger and not stored.operation.ended_us:
                with suppress(InvalidOperation):  # The round may have ended meanwhile.
                    await self.change(stored.operation.operation_id, state=OperationState.CANCELLED)
        return begun

    async def roll_back(
        self, operation_id: str, bytes_per_s: int, mark: bytes, *, adaptive: bool = False, dry_run: bool = False
    ) -> Ordered:
        """Starts an operation that reverses the moves of an earlier operation.

        If `bytes_per_s` is 0, the earlier operation's rate is used. Moves that cannot be undone are left out, with a
        note that explains why.

        Raises:
            InvalidOperation: The earlier operation has not finished.
        """
        operation, moves = await self.reversal_of(operation_id, CopyMove)
        assert isinstance(operation, CopyOperation)
        added = sum(move.target == NEW_COPY for move in moves)
        staying = [f"a rollback never removes a copy, so it keeps {number_of(added, 'new replica')}"] if added else []
        moves = [move for move in moves if move.wanted is None]

        async def propose() -> Ordered:
            checked = await self._check(moves, None)
            kept, notes = tuple(checked.moves), (*staying, *checked.obsolete, *checked.objections)
            rate = bytes_per_s or operation.bytes_per_s
            new = new_operation(operation.goal, operation.revision, kept, rate, mark, rollback_of=operation_id)
            return Ordered(replace(new, adaptive=adaptive if bytes_per_s else operation.adaptive), kept, notes)

        return await self._begin_copies(mark, propose, dry_run)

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
        adaptive: bool = False,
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
            changed = _changed(stored.operation, state, bytes_per_s, adaptive)
            _check_changeable(stored.operation, state)
            txn = change_operation(self._keyspace, stored, changed)
            if state is OperationState.CANCELLED:
                await self._end_drains(operation_id, stored.revision, txn)
            if dry_run or await self._send(txn):
                return stored.operation if dry_run else (await self._existing(operation_id)).operation
            await asyncio.sleep(backoff.next_s())
        raise InvalidOperation(f"too many concurrent changes to this operation; try again (operation=`{operation_id}`)")

    async def _end_drains(self, operation_id: str, revision: int, txn: CopyTxn) -> None:
        """Makes the transaction end the operation's drains, which the auditor would otherwise continue."""
        async for item in listing.items(self._store, self._keyspace.bookie_drains_prefix(), at_least=revision):
            if decode_drain(item.value).operation == operation_id:
                txn.compares.append(unchanged(item.key, item.mod_revision))
                txn.operations.append(Delete(item.key))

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
            if not new.moves and not new.drain:
                of = f" operation=`{new.operation.rollback_of}`"
                raise InvalidOperation("; ".join(("there is nothing to roll back", *new.notes)) + of)
            operation = replace(new.operation, operation_id=next_id(known), created_us=self._now_us())
            txn = create_operation(self._keyspace, operation, new.moves, known)
            txn.compares += new.compares
            for name in new.drain:
                drain = Drain(name, operation.created_us, operation.operation_id)
                txn.operations.append(Put(self._keyspace.bookie_drain(name), encode_drain(drain)))
            if dry_run or await self._send(txn):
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


def _changed(operation: Operation, state: OperationState | None, bytes_per_s: int, adaptive: bool) -> Operation:
    changed = replace(operation, state=state or operation.state)
    if not bytes_per_s:
        return changed
    if not isinstance(changed, CopyOperation):
        raise no_throttle()
    return replace(changed, bytes_per_s=bytes_per_s, adaptive=adaptive)


def _check_changeable(operation: Operation, state: OperationState | None) -> None:
    if operation.ended_us or operation.state in (OperationState.CANCELLED, OperationState.DONE):
        if operation.state is OperationState.CANCELLED and state is OperationState.CANCELLED:
            return
        raise InvalidOperation(
            f"the operation is {operation.state.name.lower()}, and cannot be changed "
            f"(operation=`{operation.operation_id}`)"
        )


def new_operation(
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
