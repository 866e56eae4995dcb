"""Builds the transactions of rebalancing operations, both for admin requests and for the process that runs them.

1. A single transaction stores an operation with all pages of its moves, so a partial operation never exists. Its id is
   the next free number. If two operations are created concurrently, one of them finds its id taken, and its moves are
   checked again against the other operation's moves.
2. An operator's changes (state and rate) and the progress are stored in the same record. Both kinds of update are
   conditional on the record's revision, and the writer whose update fails reads the record again.
3. Transactions that create tasks are conditional on the operation's record, so no task is created after a pause or a
   cancellation.
4. Operations that finished long ago are deleted when new operations are created.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Generic

from magnetar.metadata.model.codec import encode_moves, encode_operation
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyOperation, CopyTask, Move, Operation
from magnetar.metadata.store import COMPARES_MAX, Compare, Delete, DeletePrefix, Put, absent, unchanged
from magnetar.metadata.store import Operation as StoreOperation
from magnetar.metadata.txns.copies import CopyTxn, StoredLedger, create_task
from magnetar.repair.rebalance.progress import OperationT, paged

KEPT_MAX = 50
"""The number of finished operations that are kept. Rounds of automatic balancing are counted separately."""
ID_PREFIX = "rebalance-"
TASKS_PER_TXN = (COMPARES_MAX - 2) // 2
FORGOTTEN_PER_TXN = 10


@dataclass(frozen=True, slots=True)
class StoredOperation(Generic[OperationT]):  # noqa: UP046
    """An operation as it was read, the revision of its key, and the revision at which that key was created."""

    operation: OperationT
    revision: int
    created: int = 0


def number(stored: StoredOperation[OperationT]) -> int:
    """Returns the number in the operation's id. It gives the creation order, which the brokers' clocks cannot."""
    return int(stored.operation.operation_id.removeprefix(ID_PREFIX))


def is_round(operation: Operation) -> bool:
    """Returns whether automatic balancing started the operation."""
    return isinstance(operation, CopyOperation) and bool(operation.trigger)


def next_id(operations: Iterable[StoredOperation[Operation]]) -> str:
    return f"{ID_PREFIX}{max(map(number, operations), default=0) + 1}"


def create_operation(
    keyspace: Keyspace, operation: Operation, moves: Sequence[Move], known: Sequence[StoredOperation[Operation]]
) -> CopyTxn:
    """Stores the operation and its moves, and deletes the oldest of the `known` operations if there are too many."""
    pages = paged(moves)
    name = operation.operation_id
    record = replace(operation, pages=len(pages))
    operations: list[StoreOperation] = [Put(keyspace.operation(name), encode_operation(record))]
    operations += (Put(keyspace.moves(name, number), encode_moves(page)) for number, page in enumerate(pages))
    compares = [absent(keyspace.operation(name))]
    alike = (one for one in known if is_round(one.operation) == is_round(operation))
    ended = sorted((one for one in alike if one.operation.ended_us), key=number)
    for one in ended[: max(0, len(ended) - KEPT_MAX)][:FORGOTTEN_PER_TXN]:
        key = keyspace.operation(one.operation.operation_id)
        compares.append(unchanged(key, one.revision))
        operations += [Delete(key), DeletePrefix(keyspace.moves_prefix(one.operation.operation_id))]
    return CopyTxn(compares, operations)


def change_operation(keyspace: Keyspace, old: StoredOperation[OperationT], new: Operation) -> CopyTxn:
    """Returns the transaction for an operator's change to the state or the rate of an operation."""
    key = keyspace.operation(new.operation_id)
    return CopyTxn([unchanged(key, old.revision)], [Put(key, encode_operation(new))])


def store_progress(
    keyspace: Keyspace,
    operation: Operation,
    revision: int,
    pages: Mapping[int, Sequence[Move]],
    revisions: Mapping[int, int],
    leader: Compare,
) -> CopyTxn:
    """Stores the record and the changed pages. `revisions` holds the revision at which each page was read."""
    name = operation.operation_id
    key = keyspace.operation(name)
    compares = [leader, unchanged(key, revision)]
    compares += (unchanged(keyspace.moves(name, number), revisions[number]) for number in pages)
    operations: list[StoreOperation] = [Put(key, encode_operation(operation))]
    operations += (Put(keyspace.moves(name, number), encode_moves(page)) for number, page in pages.items())
    return CopyTxn(compares, operations)


def create_tasks(
    keyspace: Keyspace,
    operation_id: str,
    revision: int,
    tasks: Sequence[tuple[StoredLedger, CopyTask]],
    leader: Compare,
) -> list[CopyTxn]:
    """Creates tasks, provided that the operation was not changed since `revision`."""
    txns = []
    for start in range(0, len(tasks), TASKS_PER_TXN):
        txn = CopyTxn([leader, unchanged(keyspace.operation(operation_id), revision)], [])
        for ledger, task in tasks[start : start + TASKS_PER_TXN]:
            made = create_task(keyspace, ledger, task)
            txn.compares += made.compares
            txn.operations += made.operations
        txns.append(txn)
    return txns
