"""What the auditor decides from one complete reading of the cluster's records. Pure.

Bookies:

1. A bookie with a cookie and without a session is lost. The auditor waits for a single lost bookie (`delay_s`). When a
   second one that holds data is lost, it stops waiting for all of them. A bookie that was given up stays so until it
   returns.
2. The copies of a given-up bookie are re-replicated to others, and those of a draining bookie are moved away.

Tasks. A replica slot must be moved (LOST, DRAINING, or by a rebalancing), or it may stay:

3. To move a replica slot, the auditor assigns a target. It prefers a rack that no other member will be in when the
   ledger's other tasks are done, then the bookie that can replace the slot in most fragments, then free space. Without
   a possible target the task waits and says so. It also waits while the best targets have enough tasks.
4. A target that is lost, drained or full is replaced. A rebalancing's move is given up instead: its plan is obsolete.
5. If a replica slot may stay after all, because its bookie returned or is not drained now, its task ends. But if
   the bookie is known to lack entries, or returned with an empty disk, the task completes its copy.
6. With repair switched off, nothing is created or assigned. Tasks that are not needed still end.

There are at most TASKS_MAX of these tasks, and TARGET_TASKS_MAX for one target. The rest of the work stays in the
index, which is read again as tasks end. So a lost bookie with a million ledgers does not flood the metadata store.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from magnetar.ledger.ensemble import Randomness, choose_replacements
from magnetar.metadata.model.records import (
    NO_ENTRY,
    VACANT,
    BookieRegistration,
    BookieState,
    CopyReason,
    CopyTask,
    LedgerRecord,
    Loss,
    RepairSettings,
)
from magnetar.metadata.txns.copies import fragments_to_fill, is_named

TASKS_MAX = 512
TARGET_TASKS_MAX = 64
REASSIGN_US = 10_000_000
"""How long a task waits for a target without a session, so that a restart does not discard what it has copied."""
WANTING = frozenset({CopyReason.LOST, CopyReason.UNREPLICATED, CopyReason.SCRUB})
"""The reasons that mean that a ledger has fewer copies than configured."""
_MADE_HERE = frozenset({CopyReason.LOST, CopyReason.DRAINING})
NO_TARGET = "no bookie can accept this copy: start another bookie, or free disk space"


@dataclass(frozen=True, slots=True)
class AuditSnapshot:
    """The cluster's records, completely read.

    bookies   those with a session
    known     those with a cookie
    holding   known bookies without a session that have a role in some ledger
    """

    bookies: Mapping[str, BookieRegistration]
    known: frozenset[str]
    holding: frozenset[str]
    drains: frozenset[str]
    losses: Mapping[str, Loss]
    settings: RepairSettings
    now_us: int

    @property
    def racks(self) -> dict[str, str]:
        """The racks of all bookies that are not draining."""
        return {name: bookie.rack for name, bookie in self.bookies.items() if name not in self.drains}

    @property
    def missing(self) -> frozenset[str]:
        return self.known - self.bookies.keys()


# Bookies.


def find_losses(cluster: AuditSnapshot) -> dict[str, Loss]:
    """The losses that must be stored. Bookies that are not among them are not lost."""
    at_once = len(cluster.missing & cluster.holding) > 1
    return {bookie: _loss(cluster, bookie, at_once) for bookie in cluster.missing}


def _loss(cluster: AuditSnapshot, bookie: str, at_once: bool) -> Loss:
    known = cluster.losses.get(bookie)
    # A clock that was set back must not prolong the delay by as much.
    since_us = cluster.now_us if known is None else min(known.since_us, cluster.now_us)
    if known is not None and known.given_up:
        return replace(known, since_us=since_us)
    waited = cluster.now_us - since_us >= cluster.settings.delay_s * 1_000_000
    return Loss(bookie, since_us, given_up=cluster.settings.enabled and (waited or at_once))


def next_due_us(cluster: AuditSnapshot) -> int | None:
    """When the next bookie will be given up if nothing changes."""
    waiting = [loss.since_us for loss in find_losses(cluster).values() if not loss.given_up]
    if not waiting or not cluster.settings.enabled:
        return None
    return min(waiting) + int(cluster.settings.delay_s * 1_000_000)


def emptied(cluster: AuditSnapshot) -> dict[str, CopyReason]:
    """The bookies whose copies must be moved, and why."""
    reasons = dict.fromkeys(cluster.drains, CopyReason.DRAINING)
    given_up = (bookie for bookie, loss in cluster.losses.items() if loss.given_up)
    return {**reasons, **dict.fromkeys(given_up, CopyReason.LOST)}


# Tasks.


def load_of(tasks: Iterable[CopyTask]) -> Counter[str]:
    """The number of copies that each target has to make. Tasks that complete a bookie's own copies do not count: owners
    create them when they close ledgers. Moves of a rebalancing do not count either: they come last, and may wait for
    the others."""
    must = (task for task in tasks if task.target and not task.completes)
    return Counter(task.target for task in must if task.reason is not CopyReason.REBALANCE)


def capacity_for(tasks: Iterable[CopyTask]) -> int:
    """How many more tasks the auditor may create. Only its own tasks count: any number of others must not delay the
    replacement of a lost bookie."""
    return max(0, TASKS_MAX - sum(task.reason in _MADE_HERE for task in tasks))


def needs_decision(cluster: AuditSnapshot, task: CopyTask) -> bool:
    """False: `decide` would not change the task, whatever its ledger's record says."""
    reason = _reason(cluster, task)
    if reason is None:
        return not task.completes
    return task.completes or task.reason is not reason or not _is_usable(cluster, task)


def decide(
    cluster: AuditSnapshot,
    task: CopyTask,
    record: LedgerRecord,
    load: Counter[str],
    rng: Randomness,
    others: Sequence[CopyTask] = (),
) -> CopyTask | None:
    """The new form of the task; None = it is not needed. A new target is counted in `load`.

    others   the ledger's other tasks
    """
    if not is_named(record, task.replica_slot):
        return None
    reason = _reason(cluster, task)
    if reason is None:
        return _completion(cluster, task, record)
    if reason is not CopyReason.REBALANCE:
        # The throttle, a pause or the end of a rebalancing must not delay a copy that is needed for another reason.
        task = replace(task, operation="")
    if not task.completes and _is_usable(cluster, task) and fragments_to_fill(record, task.replica_slot, task.target):
        return replace(task, reason=reason)
    if reason is CopyReason.REBALANCE:
        return _completion(cluster, task, record)
    return _assigned(cluster, replace(task, reason=reason), record, load, rng, others)


def new_task(
    cluster: AuditSnapshot,
    record: LedgerRecord,
    replica_slot: str,
    reason: CopyReason,
    load: Counter[str],
    rng: Randomness,
    others: Sequence[CopyTask] = (),
) -> CopyTask:
    """For a replica slot that must be moved, or is vacant. `others`: the ledger's other tasks."""
    task = CopyTask(record.ledger_id, replica_slot, "", reason, created_us=cluster.now_us)
    return _assigned(cluster, task, record, load, rng, others)


def _reason(cluster: AuditSnapshot, task: CopyTask) -> CopyReason | None:
    """Why the replica slot must be moved; None = it may stay."""
    if task.replica_slot == VACANT:
        return CopyReason.UNREPLICATED
    must_go = _must_go(cluster, task.replica_slot)
    if must_go is None and task.reason is CopyReason.REBALANCE:
        return CopyReason.REBALANCE
    return must_go


def _must_go(cluster: AuditSnapshot, bookie: str) -> CopyReason | None:
    loss = cluster.losses.get(bookie)
    if (loss is not None and loss.given_up) or is_unknown(cluster, bookie):
        return CopyReason.LOST
    return CopyReason.DRAINING if bookie in cluster.drains else None


def is_unknown(cluster: AuditSnapshot, bookie: str) -> bool:
    """It has neither cookie nor session: it will never return."""
    return bookie not in cluster.known and bookie not in cluster.bookies


def _is_usable(cluster: AuditSnapshot, task: CopyTask) -> bool:
    """The task can keep its target."""
    target = cluster.bookies.get(task.target)
    if target is None:
        loss = cluster.losses.get(task.target)
        # Without a loss on record it was lost just now, or never existed: then it has no cookie either.
        is_waited_for = loss is not None and not loss.given_up and cluster.now_us - loss.since_us < REASSIGN_US
        return is_waited_for and task.target not in cluster.drains
    is_full = target.state is BookieState.READ_ONLY and task.problem != ""
    return task.target not in cluster.drains and not is_full


def _completion(cluster: AuditSnapshot, task: CopyTask, record: LedgerRecord) -> CopyTask | None:
    """A task that completes the copy of a bookie that may stay: the entries that it is known to lack, or all of them if
    it lost its disk. None if it lacks nothing."""
    if task.completes:
        return task
    bookie = cluster.bookies.get(task.replica_slot)
    reborn = bookie is not None and task.ledger_id < bookie.ledger_floor
    if record.last_entry == NO_ENTRY or (task.last_entry == NO_ENTRY and not reborn):
        return None
    first, last = (0, record.last_entry) if reborn else (task.first_entry, task.last_entry)
    return CopyTask(
        task.ledger_id,
        task.replica_slot,
        task.replica_slot,
        CopyReason.UNREPLICATED,
        first_entry=first,
        last_entry=last,
        created_us=task.created_us,
    )


def _assigned(
    cluster: AuditSnapshot,
    task: CopyTask,
    record: LedgerRecord,
    load: Counter[str],
    rng: Randomness,
    others: Sequence[CopyTask],
) -> CopyTask:
    if not cluster.settings.enabled:
        return replace(task, target="", problem="")
    able = [bookie for bookie in _able(cluster) if fragments_to_fill(record, task.replica_slot, bookie.bookie_id)]
    best = _best(cluster, task.replica_slot, record, able, others)
    free = [bookie for bookie in best if load[bookie.bookie_id] < TARGET_TASKS_MAX]
    if not free:
        return replace(task, target="", problem="" if able else NO_TARGET)
    target = _choose(cluster, task.replica_slot, record, free, rng)
    load[target] += 1
    return replace(task, target=target, problem="")


def _able(cluster: AuditSnapshot) -> list[BookieRegistration]:
    """Bookies that accept copies. A ledger floor only excludes new entries of older ledgers, not copies."""
    return [
        replace(bookie, ledger_floor=0)
        for bookie in cluster.bookies.values()
        if bookie.state is BookieState.WRITABLE and bookie.bookie_id not in cluster.drains
    ]


def _best(
    cluster: AuditSnapshot,
    replica_slot: str,
    record: LedgerRecord,
    able: list[BookieRegistration],
    others: Sequence[CopyTask],
) -> list[BookieRegistration]:
    """The bookies that share a rack with no other member, or all if there are none. Of these, those that can replace
    the slot in most fragments."""
    leaving = {replica_slot, *emptied(cluster), *(task.replica_slot for task in others)}
    joining = {task.target for task in others}

    def rank(bookie: BookieRegistration) -> tuple[bool, int, int]:
        taken = fragments_to_fill(record, replica_slot, bookie.bookie_id)
        members = [(set(record.fragments[position].bookies) - leaving) | joining for position in taken]
        racks = [{cluster.bookies[name].rack for name in names if name in cluster.bookies} for names in members]
        shared = sum(bookie.rack in some for some in racks)
        return shared > 0, -len(taken), shared

    ranks = [rank(bookie) for bookie in able]
    best = min(ranks, default=None)
    return [bookie for bookie, its in zip(able, ranks, strict=True) if its == best]


def _choose(
    cluster: AuditSnapshot, replica_slot: str, record: LedgerRecord, free: list[BookieRegistration], rng: Randomness
) -> str:
    """The bookie that the rules of placement prefer in the first fragment that all of these can fill."""
    best = {bookie.bookie_id: bookie for bookie in free}
    fragment = record.fragments[fragments_to_fill(record, replica_slot, min(best))[0]]
    # All registrations go in, for the racks of the other members; the rest is avoided.
    registered = [best.get(bookie_id, bookie) for bookie_id, bookie in cluster.bookies.items()]
    chosen = choose_replacements(
        fragment.bookies,
        [fragment.bookies.index(replica_slot)],
        registered,
        record.ledger_id,
        rng,
        avoid=cluster.bookies.keys() - best.keys(),
    )
    return next(iter(chosen.values()))


# What the sweep over all ledgers finds.


def slots_in_need(cluster: AuditSnapshot, record: LedgerRecord) -> dict[str, CopyReason]:
    """The replica slots of a closed ledger that need a task. Unknown bookies are lost for good."""
    found: dict[str, CopyReason] = {}
    for replica_slot in sorted({bookie for fragment in record.fragments for bookie in fragment.bookies}):
        reason = CopyReason.UNREPLICATED if replica_slot == VACANT else _must_go(cluster, replica_slot)
        if reason is not None:
            found[replica_slot] = reason
    return found
