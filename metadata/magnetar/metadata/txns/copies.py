"""Builds the transactions that claim, finish and abandon a copy of a closed ledger.

Repair, draining and rebalancing all copy a ledger through a task (`copies/<ledger>/<replica slot>`). The replica slot
is the position in the ledger's list of bookies that the copy will fill. The elected *auditor* assigns each task to a
*target* bookie, and the *replicator* on that bookie copies the entries. The rules are:

1. Only a CLOSED ledger is copied. Its record is stored at `ledgers/<id>`, and it is never reopened.
2. Before it writes the first byte, the replicator stores a *claim* in the ledger's record. From then on the record and
   an index key both name the target bookie, so that bookie's garbage collector keeps the copied entries. A ledger has
   at most one claim at a time.
3. The ledger's fragments, which list the bookies that store its entries, change only in the transaction that ends the
   claim, after every entry has been verified on the target. That transaction replaces the old bookie. The old bookie is
   never removed earlier, so the number of copies never drops.
4. Every transaction compares the revision of the task, and all except `change_task` also compare the revision of the
   ledger's record. A transaction therefore fails if another process has changed a record that it relies on, and the
   caller then reads both records again. This makes three things fail: a paused replicator whose copy has been assigned
   to another bookie, an auditor that acts on outdated records after it was replaced, and a copy of a ledger that
   retention has deleted. `change_task` needs no compare of the ledger, because it changes neither the fragments nor a
   claim.
5. After a lost response, the caller reads again. A claim belongs to the caller if it contains the random value (`mark`)
   that the caller chose. A copy is finished if its task no longer exists or has been replaced by a different task.

A replicator that has lost its claim does no harm. It may still add entries to its own bookie, but the ledger's record
no longer names that bookie. The bookie's next garbage collection therefore deletes the entries, and the bookie rejects
further adds to the ledger during the deletion. The new target verifies its own copy.

A bookie that completes its own copy (`task.completes`) is already named in the record and needs no claim.

A task for the slot NEW_COPY follows the same rules, but replaces no bookie. Its last transaction appends the target to
every fragment, and raises the ledger's quorums. Until then, the target does not count as a copy.

Pure: this module does no I/O.
"""

from dataclasses import dataclass, replace

from magnetar.metadata.model.codec import encode_copy, encode_ledger
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.racks import fits_rack, with_racks
from magnetar.metadata.model.records import NEW_COPY, CopyClaim, CopyTask, Fragment, LedgerRecord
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
    """Returns the positions of the fragments that contain the replica slot and do not yet include the target.

    With strict placement, this excludes the fragments in which the target would exceed the rack limit. The record must
    then hold the target's rack (see `with_racks`). A claim stores that rack, so the result stays the same until the
    copy is finished.
    """
    racks = dict(record.racks)
    if replica_slot == NEW_COPY:
        fits = target not in record.bookies() and (target in racks or not record.rack_members_max)
        return tuple(range(len(record.fragments))) if fits and is_named(record, NEW_COPY) else ()
    return tuple(
        position
        for position, fragment in enumerate(record.fragments)
        if replica_slot in fragment.bookies
        and target not in fragment.bookies
        and fits_rack(fragment.bookies, fragment.bookies.index(replica_slot), target, racks, record.rack_members_max)
    )


def moved(record: LedgerRecord, replica_slot: str, target: str, ack_quorum: int = 0) -> LedgerRecord:
    """Returns the record without its claim and with the target in the replica slot of every eligible fragment.

    If a fragment has several vacant slots, the target fills only one, because it stores the entries only once. A
    new copy also raises the ledger's ack quorum towards `ack_quorum`.
    """
    if replica_slot == NEW_COPY:
        return _with_copy(record, target, ack_quorum)
    fragments = list(record.fragments)
    for position in fragments_to_fill(record, replica_slot, target):
        bookies = list(fragments[position].bookies)
        bookies[bookies.index(replica_slot)] = target
        fragments[position] = Fragment(fragments[position].first_entry, tuple(bookies))
    return with_racks(replace(record, fragments=tuple(fragments), copy=None), {})


def _with_copy(record: LedgerRecord, target: str, ack_quorum: int) -> LedgerRecord:
    """Returns the record with one more member.

    The ack quorum of a closed ledger matters to a rebuild of the metadata, which trusts the lowest of any ledger. With
    strict placement, the rack limit rises if the target's rack has reached it. Another copy cannot harm the spread.
    """
    assert fragments_to_fill(record, NEW_COPY, target), "the target cannot add a copy to this ledger"
    fragments = tuple(Fragment(one.first_entry, (*one.bookies, target)) for one in record.fragments)
    copies, limit, racks = record.write_quorum + 1, record.rack_members_max, dict(record.racks)
    if limit:
        limit = max(limit, *([*map(racks.get, one.bookies)].count(racks[target]) for one in fragments))
    ack_quorum = min(copies, max(record.ack_quorum, ack_quorum, limit + 1))
    new = replace(record, fragments=fragments, write_quorum=copies, ack_quorum=ack_quorum, rack_members_max=limit)
    return with_racks(replace(new, copy=None), {})


def claimed(record: LedgerRecord, task: CopyTask, mark: bytes, now_us: int) -> LedgerRecord:
    return replace(record, copy=CopyClaim(task.target, task.replica_slot, mark, now_us))


def is_named(record: LedgerRecord, replica_slot: str) -> bool:
    """Returns whether any fragment includes this bookie or, for VACANT, has a vacant replica slot.

    Every ledger has the slot NEW_COPY, unless it is striped.
    """
    if replica_slot == NEW_COPY:
        return not record.is_striped
    return any(replica_slot in fragment.bookies for fragment in record.fragments)


# Transactions. Every change to copies uses one of these, or the transaction that closes the ledger (`shards.py`).


def create_task(keyspace: Keyspace, ledger: StoredLedger, task: CopyTask) -> CopyTxn:
    """Builds the transaction that creates a copy task for a closed ledger."""
    key = keyspace.copy(task.ledger_id, task.replica_slot)
    return CopyTxn([_same(keyspace, ledger), unchanged(key, 0)], [Put(key, encode_copy(task))])


def change_task(keyspace: Keyspace, old: StoredTask, new: CopyTask) -> CopyTxn:
    """Builds a transaction that changes only the task, for example to record why it is stalled.

    The ledger's record is not compared, so the transaction does not notice a concurrent claim. Use it to change a
    task's target only if the task takes no claim (`task.completes`). For any other task, use `give_up`.
    """
    return CopyTxn([_same_task(keyspace, old)], [Put(_task_key(keyspace, old), encode_copy(new))])


def drop_orphan(keyspace: Keyspace, old: StoredTask) -> CopyTxn:
    """Builds the transaction that deletes a task whose ledger record does not exist.

    Tasks exist only for closed ledgers, and those are never reopened. A missing record therefore means that the ledger
    has been deleted.
    """
    compares = [unchanged(keyspace.ledger(old.task.ledger_id), 0), _same_task(keyspace, old)]
    return CopyTxn(compares, [Delete(_task_key(keyspace, old))])


def claim(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask, mark: bytes, now_us: int) -> CopyTxn:
    """Builds the transaction that claims a copy, after which the target may store entries.

    The target may replace its own claim from before a restart, because only one process uses a bookie's directory.
    """
    target = task.task.target
    assert fragments_to_fill(ledger.record, task.task.replica_slot, target), (
        "the target is already in all fragments of the replica slot"
    )
    assert can_claim(ledger.record, task.task), "another copy of this ledger is in progress"
    operations: list[Operation] = [
        Put(keyspace.ledger(task.task.ledger_id), encode_ledger(claimed(ledger.record, task.task, mark, now_us))),
        Put(keyspace.index(target, task.task.ledger_id), b""),
    ]
    return CopyTxn([_same(keyspace, ledger), _same_task(keyspace, task)], operations)


def can_claim(record: LedgerRecord, task: CopyTask) -> bool:
    """Returns whether no copy of the ledger is in progress other than this task's copy."""
    return record.copy is None or is_claim_of(record, task)


def is_claim_of(record: LedgerRecord, task: CopyTask) -> bool:
    copy = record.copy
    return copy is not None and (copy.target, copy.replaces) == (task.target, task.replica_slot)


def finish(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask) -> CopyTxn:
    """Builds the transaction that finishes a copy. Call this after every entry has been verified on the target.

    The task is deleted, unless the target could not fill every fragment, or a fragment has a second vacant slot. In
    those cases the task remains, and needs another target.
    """
    old = ledger.record
    compares = [_same(keyspace, ledger), _same_task(keyspace, task)]
    key = _task_key(keyspace, task)
    if task.task.completes:
        return CopyTxn(compares, [Delete(key)])
    assert is_claim_of(old, task.task), "a copy must be claimed before it is finished"
    new = moved(old, task.task.replica_slot, task.task.target, task.task.ack_quorum)
    operations: list[Operation] = [Put(keyspace.ledger(old.ledger_id), encode_ledger(new))]
    operations += _index_changes(keyspace, old, new)
    if task.task.replica_slot != NEW_COPY and is_named(new, task.task.replica_slot):
        operations.append(Put(key, encode_copy(replace(task.task, target="", problem=""))))
    else:
        operations.append(Delete(key))
    return CopyTxn(compares, operations)


def give_up(keyspace: Keyspace, ledger: StoredLedger, task: StoredTask, successor: CopyTask | None) -> CopyTxn:
    """Builds the transaction that abandons the copy to the task's current target.

    The transaction removes the target's claim, if there is one, and replaces the task with `successor`. If `successor`
    is None, the copy is no longer needed and the task is deleted.
    """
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
    """Builds the transaction that removes a claim without a task. No transaction in this module leaves such a claim."""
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
