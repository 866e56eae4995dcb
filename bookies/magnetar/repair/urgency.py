"""Decides whether a copy may wait, and whether the repair of a bookie in maintenance may.

While two copies of every entry exist, another one is not worth making the cluster less available. Such a copy waits
for a target that has room and that the brokers can reach. A copy of entries that exist only once takes any target.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping

from magnetar.metadata.model.records import VACANT, BookieRegistration, CopyReason, CopyTask, LedgerRecord

COPIES_MIN = 2
WANTING = frozenset({CopyReason.LOST, CopyReason.UNREPLICATED, CopyReason.SCRUB})
"""The copy reasons that indicate that a ledger has fewer copies than configured."""


def may_wait(
    task: CopyTask, record: LedgerRecord, bookies: Mapping[str, BookieRegistration], others: Iterable[CopyTask]
) -> bool:
    """Returns whether the copy may wait. `others` holds the ledger's other tasks."""
    if task.reason not in WANTING:
        # A rebalancing move without an operation corrects a record after a restore (see `displaced_copies.py`).
        return task.reason is CopyReason.DRAINING or bool(task.operation)
    own = bookies.get(task.replica_slot)
    if task.completes and (own is None or record.ledger_id >= own.ledger_floor):
        return False  # Unless its disk was replaced, a member lacks too little to fill that disk.
    lacking = {VACANT, task.replica_slot, *(other.replica_slot for other in others if other.reason in WANTING)}
    lacking.update(name for name in record.bookies() if name not in bookies)
    lacking.update(name for name in record.bookies() - lacking if bookies[name].has_unknown_gaps(record.ledger_id))
    fragments = (one.bookies for one in record.fragments if task.replica_slot in one.bookies)
    return all(record.write_quorum - sum(name in lacking for name in members) >= COPIES_MIN for members in fragments)


def endangering(record: LedgerRecord, missing: Collection[str]) -> set[str]:
    """Returns the missing members of the fragments that lack several of them, and so have too few copies left."""
    found: set[str] = set()
    for fragment in record.fragments:
        absent = [name for name in fragment.bookies if name in missing]
        if len(absent) > 1 and record.write_quorum - len(absent) < COPIES_MIN:
            found.update(absent)
    return found


def copies_left(record: LedgerRecord, lost: Collection[str]) -> int:
    """Returns the lowest number of copies that any entry of the ledger has without the lost bookies."""
    return min(sum(name != VACANT and name not in lost for name in members) for members in record.write_sets())
