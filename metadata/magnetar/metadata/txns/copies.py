"""The transactions that claim, finish and give up a copy of a closed ledger. Pure.

Copies of closed ledgers are made by tasks (`copies/<ledger>/<replica slot>`), whatever the reason. The rules:

1. Only a CLOSED ledger is copied. Its record is stored at `ledgers/<id>`, and it is never opened again.
2. Before the first byte, the copy is claimed in the ledger's record. From then on the target has a role and an index
   key, so that its collector keeps what is written. A ledger has one claim at a time.
3. The fragments change only in the transaction that ends the claim, after every entry is verified on the target. It
   replaces the old bookie and never removes it earlier, so that there are never fewer copies than before.
4. Every transaction compares the revisions of the ledger's record and of the task. So of two processes that work on one
   ledger at most one succeeds, whatever either believes: a replicator that was stopped and resumes after its copy was
   assigned to another bookie, an auditor of an earlier term, or the owner that trims the ledger. After a failed
   comparison, both records are read again.
5. After a lost reply, read again. A claim is the caller's if it has the caller's mark. A copy is finished if its task
   does not exist, or is a different one.

A replicator that lost its claim does no harm. It may still add entries to its own store, but has no role in the ledger:
its next collection deletes them, and refuses adds meanwhile. The new target verifies its own copy.

A bookie that completes its own copy (`task.completes`) has its role already, and needs no claim.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from magnetar.metadata.model.codec import encode_copy, encode_ledger
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyClaim, CopyTask, Fragment, LedgerRecord
from magnetar.metadata.store import Compare, Delete, Operation, Put, unchanged


@dataclass(frozen=True, slots=True)
class StoredLedger:
    """A ledger's record as it was read, and the revision of its key."""

    record: LedgerRecord
    revision: int


@dataclass(frozen=True, slots=True)
class StoredTask:
    """A task as it was read, and the revision of its key."""

    task: CopyTask
    revision: int


@dataclass(slots=True)
class CopyTxn:
    compares: list[Compare]
    operations: list[Operation]


# How a copy changes a ledger's record.


def fragments_to_fill(record: LedgerRecord, replica_slot: str, target: str) -> tuple[int, ...]:
    """The positions of the fragments in which the target can fill the replica slot: those that do not name it yet."""
    return tuple(
        position
        for position, fragment in enumerate(record.fragments)
        if replica_slot in fragment.bookies and target not in fragment.bookies
    )


def moved(record: LedgerRecord, replica_slot: str, target: str) -> LedgerRecord:
    """The record with the target in the replica slot of each fragment where this is possible, and without a claim.

    In a fragment with several vacant slots the target fills one, because it stores the entries only once.
    """
    fragments = list(record.fragments)
    for position in fragments_to_fill(record, replica_slot, target):
        bookies = list(fragments[position].bookies)
        bookies[bookies.index(replica_slot)] = target
        fragments[position] = Fragment(fragments[position].first_entry, tuple(bookies))
    return replace(record, fragments=tuple(fragments), copy=None)


def is_named(record: LedgerRecord, replica_slot: str) -> bool:
    """Whether some fragment names this bookie; for VACANT: has a vacant replica slot."""
    return any(replica_slot in fragment.bookies for fragment in record.fragments)


# Transactions. Every change of copies uses one of them, or that which closes the ledger (`shards.py`).


def create_task(keyspace: Keyspace, ledger: StoredLedger, task: CopyTask) -> CopyTxn:
    """A new task of a closed ledger."""
    key = keyspace.copy(task.ledger_id, task.replica_slot)
    return CopyTxn([_same(keyspace, ledger), unchanged(key, 0)], [Put(key, encode_copy(task))])


def change_task(keyspace: Keyspace, old: StoredTask, new: CopyTask) -> CopyTxn:
    """Changes only the task: its problem, or its target while there is no claim."""
    return CopyTxn([_same_task(keyspace, old)], [Put(_task_key(keyspace, old), encode_copy(new))])


def drop_orphan(keyspace: Keyspace, old: StoredTask) -> CopyTxn:
    """Deletes a task whose ledger's record does not exist. The ledger was trimmed: closed ones are never opened
    again."""
    compares = [unchanged(keyspace.ledger(old.task.ledger_id), 0), _same_task(keyspace, old)]
    return CopyTxn(compares, [Delete(_task_key(keyspace, old))])


def claim(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask, mark: bytes, now_us: int) -> CopyTxn:
    """From then on the target may store entries. It may replace its own claim from before a restart, because only one
    process uses the directory of a bookie."""
    target = task.task.target
    assert fragments_to_fill(ledger.record, task.task.replica_slot, target), (
        "the target is already in all fragments of the replica slot"
    )
    assert can_claim(ledger.record, task.task), "another copy of this ledger is in progress"
    claimed = replace(ledger.record, copy=CopyClaim(target, task.task.replica_slot, mark, now_us))
    operations: list[Operation] = [
        Put(keyspace.ledger(task.task.ledger_id), encode_ledger(claimed)),
        Put(keyspace.index(target, task.task.ledger_id), b""),
    ]
    return CopyTxn([_same(keyspace, ledger), _same_task(keyspace, task)], operations)


def can_claim(record: LedgerRecord, task: CopyTask) -> bool:
    """Whether no copy of the ledger is in progress, or only this one."""
    return record.copy is None or is_claim_of(record, task)


def is_claim_of(record: LedgerRecord, task: CopyTask) -> bool:
    copy = record.copy
    return copy is not None and (copy.target, copy.replaces) == (task.target, task.replica_slot)


def finish(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask) -> CopyTxn:
    """Call it after every entry is verified on the target. If fragments remain that the target could not fill, or that
    have a second vacant slot, the task stays and needs another target."""
    old = ledger.record
    compares = [_same(keyspace, ledger), _same_task(keyspace, task)]
    key = _task_key(keyspace, task)
    if task.task.completes:
        return CopyTxn(compares, [Delete(key)])
    assert is_claim_of(old, task.task), "a copy is claimed before it is made"
    new = moved(old, task.task.replica_slot, task.task.target)
    operations: list[Operation] = [Put(keyspace.ledger(old.ledger_id), encode_ledger(new))]
    operations += _index_changes(keyspace, old, new)
    if is_named(new, task.task.replica_slot):
        operations.append(Put(key, encode_copy(replace(task.task, target="", problem=""))))
    else:
        operations.append(Delete(key))
    return CopyTxn(compares, operations)


def give_up(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask, successor: CopyTask | None) -> CopyTxn:
    """Ends the copy by this target. Removes its claim, if it has one, and replaces the task by `successor` (None: the
    copy is not needed)."""
    old = ledger.record
    operations: list[Operation] = []
    if is_claim_of(old, task.task):
        new = replace(old, copy=None)
        operations.append(Put(keyspace.ledger(old.ledger_id), encode_ledger(new)))
        operations += _index_changes(keyspace, old, new)
    key = _task_key(keyspace, task)
    operations.append(Delete(key) if successor is None else Put(key, encode_copy(successor)))
    return CopyTxn([_same(keyspace, ledger), _same_task(keyspace, task)], operations)


def drop_stray_claim(keyspace: Keyspace, ledger: StoredLedger) -> CopyTxn:
    """Removes a claim without a task. None of these transactions leaves one."""
    old = ledger.record
    assert old.copy is not None
    new = replace(old, copy=None)
    compares = [_same(keyspace, ledger), unchanged(keyspace.copy(old.ledger_id, old.copy.replaces), 0)]
    operations: list[Operation] = [Put(keyspace.ledger(old.ledger_id), encode_ledger(new))]
    return CopyTxn(compares, operations + _index_changes(keyspace, old, new))


def _index_changes(keyspace: Keyspace, old: LedgerRecord, new: LedgerRecord) -> list[Operation]:
    gone, come = sorted(old.roles() - new.roles()), sorted(new.roles() - old.roles())
    deleted: list[Operation] = [Delete(keyspace.index(bookie, old.ledger_id)) for bookie in gone]
    return deleted + [Put(keyspace.index(bookie, old.ledger_id), b"") for bookie in come]


def _same(keyspace: Keyspace, ledger: StoredLedger) -> Compare:
    return unchanged(keyspace.ledger(ledger.record.ledger_id), ledger.revision)


def _same_task(keyspace: Keyspace, task: StoredTask) -> Compare:
    return unchanged(_task_key(keyspace, task), task.revision)


def _task_key(keyspace: Keyspace, task: StoredTask) -> str:
    return keyspace.copy(task.task.ledger_id, task.task.replica_slot)
