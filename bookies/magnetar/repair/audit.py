"""The auditor's decisions, made from one complete snapshot of the cluster's records.

The auditor is the bookie that is elected to coordinate repair. A *replica slot* is a position in the list of a ledger's
bookies, and a *copy task* tells a target bookie to fetch the entries of one replica slot.

Rules for bookies:

1. A bookie that has a cookie (its permanent identity record) but no session (its live registration) is lost. The
   auditor waits up to `delay_s` for a single lost bookie to return. When a second bookie that holds data is lost, the
   auditor gives up on all lost bookies. To *give up* on a bookie is to stop waiting for it. It counts as given up until
   it returns. The auditor waits for a bookie in maintenance until that ends, unless a ledger of the bookie has lost
   another copy and has too few left.
2. The copies on a given-up bookie are re-replicated to other bookies, and the copies on a draining bookie are moved
   away. If a rebalancing started the drain, the auditor moves only what is left when the rebalancing has ended.

Rules for copy tasks. A replica slot must be moved if its bookie is given up or draining, or if a rebalancing asks for
the move. Otherwise the slot may stay on its bookie.

3. To move a replica slot, the auditor assigns the target bookie that shares the least with the other members once the
   ledger's other tasks are done (see `ledger/placement/domains.py`). Among those, it prefers one that is not cordoned,
   then one that can take over the slot in the most fragments, and then free space. If there is no possible target, the
   task waits and reports this as its problem. It also waits while the best targets have reached their task limit. A
   copy that may wait (see `urgency.py`) goes only to a target that has room for it (see `space.py`) and that the
   brokers can reach.
4. A target that is lost, draining, full or unreachable is replaced. A rebalancing move is abandoned instead, because
   its plan is obsolete.
5. If a replica slot may stay after all, because its bookie has returned or is no longer draining, its task is removed.
   However, if the bookie is known to lack entries or has returned with an empty disk, the task completes the bookie's
   copy instead.
6. While repair is disabled, no tasks are created or assigned. Unneeded tasks are still removed.

The auditor keeps at most TASKS_MAX copy tasks, and at most TARGET_TASKS_MAX per target, where a small ledger counts as
a fraction (see `window.py`). The remaining work stays in the per-bookie ledger index, which is read again as
tasks finish. A lost bookie with a million ledgers therefore does not flood the metadata store.

A task belongs to a replica slot, not to a reason, so a bookie that is lost during its drain is copied only once. Repair
neither waits for a rack nor restores the spread, because every restart of a rack's only bookie would then cause
copying. Copies that no rack can accept get at most half of the tasks. Otherwise, strict ledgers that wait for a lost
rack would prevent the repair of all other ledgers.

Pure: this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field, replace

from magnetar.ledger.placement.domains import Crowding, Hosts, total
from magnetar.ledger.placement.ensemble import Randomness, choose_replacements, unreachable
from magnetar.ledger.quorum import Quorum
from magnetar.metadata.model.racks import with_racks
from magnetar.metadata.model.records import (
    NEW_COPY,
    NO_ENTRY,
    VACANT,
    BookieRegistration,
    BookieState,
    CopyReason,
    CopyTask,
    LedgerRecord,
    Loss,
    RepairSettings,
    write_sets,
)
from magnetar.metadata.txns.copies import fragments_to_fill, is_named
from magnetar.repair.space import NO_SPACE, copy_bytes, headroom_bytes, room_bytes
from magnetar.repair.urgency import may_wait
from magnetar.repair.window import weight_of

TASKS_MAX = 512
TARGET_TASKS_MAX = 64
REASSIGN_US = 10_000_000
"""How long a task waits for a target that has no session, so that a restart does not waste what was already copied."""
_MADE_HERE = frozenset({CopyReason.LOST, CopyReason.DRAINING})
NO_TARGET = "no bookie can accept this copy: start another bookie, or free disk space"
NO_RACK = "no bookie can accept this copy with strict placement: start a bookie in another rack, or free disk space"
NO_ROOM = (
    "repair is waiting, because this copy would leave too little space for new messages: add a bookie or disk space"
)
NO_OUTSIDER = (
    "every other bookie already has a copy of this segment, and its number of copies is never lowered: start another "
    "bookie, or wait until retention deletes it"
)
NO_ROUTE = "the brokers cannot reach the bookies that could accept this copy: see `magnetar cluster health`"
BLOCKED_TASKS_MAX = TASKS_MAX // 2
"""Once this many tasks have no possible target, the rest of TASKS_MAX is kept for other ledgers."""

Load = MutableMapping[str, float]
"""The weight of each target's tasks. It is 0 for any other bookie."""


@dataclass(frozen=True, slots=True)
class AuditSnapshot:
    """A complete snapshot of the cluster's records.

    Attributes:
        bookies: The bookies that have a session.
        known: The bookies that have a cookie.
        holding: The known bookies that have no session but store a replica of at least one ledger, or are the target of
            a copy.
        planned: The draining bookies that a running rebalancing is emptying.
        endangering: The missing bookies with a ledger that has too few copies left. Only needed during maintenance.
        last_seen: The last registration of each bookie, as far as this process has seen it.
    """

    bookies: Mapping[str, BookieRegistration]
    known: frozenset[str]
    holding: frozenset[str]
    drains: frozenset[str]
    losses: Mapping[str, Loss]
    settings: RepairSettings
    now_us: int
    planned: frozenset[str] = frozenset()
    endangering: frozenset[str] = frozenset()
    last_seen: Mapping[str, BookieRegistration] = field(default_factory=dict)

    @property
    def racks(self) -> dict[str, str]:
        """The racks of all bookies that are not draining."""
        return {name: bookie.rack for name, bookie in self.bookies.items() if name not in self.drains}

    @property
    def missing(self) -> frozenset[str]:
        return self.known - self.bookies.keys()

    @property
    def excused(self) -> dict[str, int]:
        """The bookies for which the auditor waits because of their maintenance, each with the time when that ends."""
        found = self.settings.in_maintenance(self.now_us)
        return {bookie: until_us for bookie, until_us in found.items() if bookie not in self.endangering}


# Bookies.


def find_losses(cluster: AuditSnapshot) -> dict[str, Loss]:
    """Returns the loss records that should be stored. A bookie that is not in the result is not lost."""
    at_once = len(cluster.missing & cluster.holding) > 1
    return {bookie: _loss(cluster, bookie, at_once) for bookie in cluster.missing}


def _loss(cluster: AuditSnapshot, bookie: str, at_once: bool) -> Loss:
    loss = cluster.losses.get(bookie) or Loss(bookie, cluster.now_us)
    if not loss.address and (seen := cluster.last_seen.get(bookie)) is not None:
        loss = replace(loss, address=seen.address, rack=seen.rack)
    # Setting the clock back must not prolong the wait for a lost bookie.
    since_us = min(loss.since_us, cluster.now_us)
    waited = cluster.now_us - since_us >= cluster.settings.delay_s * 1_000_000
    is_due = loss.given_up or (cluster.settings.enabled and (waited or at_once))
    return replace(loss, since_us=since_us, given_up=is_due and bookie not in cluster.excused)


def next_due_us(cluster: AuditSnapshot) -> int | None:
    """Returns when the auditor will next give up on a bookie if nothing changes, or None."""
    waiting = [loss for loss in find_losses(cluster).values() if not loss.given_up]
    if not waiting or not cluster.settings.enabled:
        return None
    delay_us, excused = int(cluster.settings.delay_s * 1_000_000), cluster.excused
    return min(excused.get(loss.bookie_id, loss.since_us + delay_us) for loss in waiting)


def emptied(cluster: AuditSnapshot) -> dict[str, CopyReason]:
    """Returns the bookies whose copies must be moved away, each with the reason."""
    reasons = dict.fromkeys(cluster.drains - cluster.planned, CopyReason.DRAINING)
    given_up = (bookie for bookie, loss in cluster.losses.items() if loss.given_up)
    return {**reasons, **dict.fromkeys(given_up, CopyReason.LOST)}


# Tasks.


def load_of(tasks: Iterable[CopyTask]) -> Load:
    """Returns the weight of the copies that each target has to make.

    Tasks that fill gaps in a bookie's existing copy are not counted. Brokers create those tasks when they close
    ledgers. Rebalancing moves are not counted either, because they have the lowest priority and can wait for the other
    tasks.
    """
    load = defaultdict[str, float](float)
    for task in tasks:
        if task.target and not task.completes and task.reason is not CopyReason.REBALANCE:
            load[task.target] += weight_of(task)
    return load


def capacity_for(tasks: Iterable[CopyTask]) -> float:
    """Returns the weight of the further tasks that the auditor may create.

    Only the auditor's own tasks count, so that other tasks cannot delay the replacement of a lost bookie. Tasks that
    have no possible target count only up to BLOCKED_TASKS_MAX, although more of them can exist. When a rack is lost,
    every open ledger with strict placement gets such a task, to record its missing entries.
    """
    own = [task for task in tasks if task.reason in _MADE_HERE]
    uncounted = max(0, sum(task.problem == NO_RACK for task in own) - BLOCKED_TASKS_MAX)
    return max(0.0, TASKS_MAX - sum(map(weight_of, own)) + uncounted)


def is_blocked(task: CopyTask) -> bool:
    """Returns whether the task counts towards TASKS_MAX although no bookie can accept its copy."""
    return task.reason in _MADE_HERE and task.problem in (NO_TARGET, NO_RACK, NO_ROOM, NO_ROUTE, NO_OUTSIDER)


def needs_decision(cluster: AuditSnapshot, task: CopyTask) -> bool:
    """Returns False if `decide` would leave the task unchanged regardless of the ledger's record."""
    reason = _reason(cluster, task)
    if reason is None:
        return not task.completes
    return task.completes or task.reason is not reason or not _is_usable(cluster, task)


def decide(
    cluster: AuditSnapshot,
    task: CopyTask,
    record: LedgerRecord,
    load: Load,
    rng: Randomness,
    others: Sequence[CopyTask] = (),
) -> CopyTask | None:
    """Returns the updated task, or None if the task is no longer needed.

    A newly assigned target is counted in `load`. `others` holds the ledger's other tasks.
    """
    if not is_named(record, task.replica_slot):
        return None
    reason = _reason(cluster, task)
    if reason is None:
        return _completion(cluster, task, record)
    if reason is not CopyReason.REBALANCE:
        # Detach the task from its rebalancing operation. The copy is now needed for another reason, so throttling,
        # pausing or ending the rebalancing must not delay it.
        task = replace(task, operation="")
    if not task.completes and _is_usable(cluster, task) and _to_fill(cluster, record, task.replica_slot, task.target):
        return replace(task, reason=reason)
    if reason is CopyReason.REBALANCE:
        return _completion(cluster, task, record)
    return _assigned(cluster, replace(task, reason=reason), record, load, rng, others)


def new_task(
    cluster: AuditSnapshot,
    record: LedgerRecord,
    replica_slot: str,
    reason: CopyReason,
    load: Load,
    rng: Randomness,
    others: Sequence[CopyTask] = (),
) -> CopyTask:
    """Returns a task for a replica slot that is vacant or must be moved. `others` holds the ledger's other tasks."""
    task = CopyTask(record.ledger_id, replica_slot, "", reason, created_us=cluster.now_us)
    return _assigned(cluster, task, record, load, rng, others)


def _reason(cluster: AuditSnapshot, task: CopyTask) -> CopyReason | None:
    """Returns why the replica slot must be moved, or None if it may stay."""
    if task.replica_slot == VACANT:
        return CopyReason.UNREPLICATED
    must_go = None if task.replica_slot == NEW_COPY else _must_go(cluster, task.replica_slot)
    if must_go is None and task.reason is CopyReason.REBALANCE:
        return CopyReason.REBALANCE
    return must_go


def _must_go(cluster: AuditSnapshot, bookie: str) -> CopyReason | None:
    loss = cluster.losses.get(bookie)
    if (loss is not None and loss.given_up) or is_unknown(cluster, bookie):
        return CopyReason.LOST
    return CopyReason.DRAINING if bookie in cluster.drains else None


def is_unknown(cluster: AuditSnapshot, bookie: str) -> bool:
    """Returns whether the bookie has neither a cookie nor a session, which means that it will never return."""
    return bookie not in cluster.known and bookie not in cluster.bookies


def _is_usable(cluster: AuditSnapshot, task: CopyTask) -> bool:
    """Returns whether the task can keep its target."""
    target = cluster.bookies.get(task.target)
    if target is None:
        loss = cluster.losses.get(task.target)
        # A target can lack a loss record for two reasons: it was lost just now, or it never existed. In the second case
        # it has no cookie either.
        is_waited_for = loss is not None and not loss.given_up and cluster.now_us - loss.since_us < REASSIGN_US
        return is_waited_for and task.target not in cluster.drains
    if task.problem and task.reason is not CopyReason.REBALANCE:  # noqa: SIM102
        if task.problem == NO_SPACE or task.target in unreachable(cluster.bookies.values()):
            return False
    is_full = target.state is BookieState.READ_ONLY and task.problem != ""
    return task.target not in cluster.drains and not is_full


def _completion(cluster: AuditSnapshot, task: CopyTask, record: LedgerRecord) -> CopyTask | None:
    """Returns a task that completes the copy on a bookie that may stay, or None if the bookie lacks nothing.

    The task covers the entries that the bookie is known to lack, or all entries if the bookie lost its disk.
    """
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
        size_bytes=max(1, record.length),
    )


def _assigned(
    cluster: AuditSnapshot,
    task: CopyTask,
    record: LedgerRecord,
    load: Load,
    rng: Randomness,
    others: Sequence[CopyTask],
) -> CopyTask:
    if not cluster.settings.enabled:
        return replace(task, target="", problem="")
    able = [bookie for bookie in _able(cluster) if _to_fill(cluster, record, task.replica_slot, bookie.bookie_id)]
    cut_off = unreachable(cluster.bookies.values())
    roomy = [bookie for bookie in able if _has_room(bookie, task, record)]
    suitable = [bookie for bookie in roomy if bookie.bookie_id not in cut_off]
    if not suitable and not may_wait(task, record, cluster.bookies, others):
        reached = [bookie for bookie in able if bookie.bookie_id not in cut_off]
        if not reached and any(bookie.bookie_id == task.target for bookie in able):
            return task  # The target already keeps the entries, and another one would be no easier to reach.
        suitable = reached or able
    if not suitable:
        problem = NO_RACK if record.rack_members_max else NO_TARGET
        if able and (roomy or task.reason is not CopyReason.DRAINING):
            problem = NO_ROUTE if roomy else NO_ROOM
        elif task.reason is CopyReason.DRAINING and len(cluster.known - cluster.drains) < record.ensemble_size:
            problem = NO_OUTSIDER
        return replace(task, target="", problem=problem)
    best = _best(cluster, task.replica_slot, record, suitable, others)
    free = [bookie for bookie in best if load[bookie.bookie_id] < TARGET_TASKS_MAX]
    if not free:
        return replace(task, target="", problem="")
    target = _choose(cluster, task.replica_slot, record, free, rng)
    assigned = replace(task, target=target, problem="", size_bytes=max(1, record.length))
    load[target] += weight_of(assigned)
    return assigned


def _has_room(bookie: BookieRegistration, task: CopyTask, record: LedgerRecord) -> bool:
    """The sizes of a target's other copies are not known here. The target itself checks again before it copies."""
    if task.problem == NO_SPACE and task.target == bookie.bookie_id:
        return False
    kept_bytes = 0 if task.reason is CopyReason.DRAINING else headroom_bytes(bookie)
    return room_bytes(bookie, kept_bytes) >= max(1, copy_bytes(record, task.replica_slot))


def _to_fill(cluster: AuditSnapshot, record: LedgerRecord, replica_slot: str, target: str) -> tuple[int, ...]:
    """Returns the positions of the fragments in which the target can take the replica slot."""
    if record.rack_members_max:
        names = (record.bookies() | {target}) & cluster.bookies.keys()
        record = with_racks(record, {name: cluster.bookies[name].rack for name in names}, target)
    return fragments_to_fill(record, replica_slot, target)


def _able(cluster: AuditSnapshot) -> list[BookieRegistration]:
    """Returns the bookies that accept copies.

    This includes bookies that have lost data, which reject older ledgers only from writers.
    """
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
    """Returns the best targets for the replica slot."""
    leaving = {replica_slot, *emptied(cluster), *cluster.planned, *(task.replica_slot for task in others)}
    joining = {task.target for task in others}
    hosts = Hosts(cluster.bookies.values())

    def rank(bookie: BookieRegistration) -> tuple[Crowding, bool, int, Crowding]:
        taken = _to_fill(cluster, record, replica_slot, bookie.bookie_id)
        sets = (
            one for position in taken for one in write_sets(record.fragments[position].bookies, record.write_quorum)
        )
        members = [(set(one) - leaving) | joining for one in sets if replica_slot in one]
        crowdings = [hosts.crowding(bookie.bookie_id, names, record.ack_quorum) for names in members]
        return max(crowdings), bookie.cordoned, -len(taken), total(crowdings)

    ranks = [rank(bookie) for bookie in able]
    best = min(ranks, default=None)
    return [bookie for bookie, its in zip(able, ranks, strict=True) if its == best]


def _choose(
    cluster: AuditSnapshot, replica_slot: str, record: LedgerRecord, free: list[BookieRegistration], rng: Randomness
) -> str:
    """Returns the candidate that the placement rules choose for the first fragment that all candidates can fill."""
    best = {bookie.bookie_id: bookie for bookie in free}
    fragment = record.fragments[_to_fill(cluster, record, replica_slot, min(best))[0]]
    # Pass all registrations, to provide the racks of the other members, and exclude non-candidates with `avoid`.
    registered = [best.get(bookie_id, bookie) for bookie_id, bookie in cluster.bookies.items()]
    chosen = choose_replacements(
        Quorum.of(record),
        fragment.bookies,
        [fragment.bookies.index(replica_slot)],
        registered,
        record.ledger_id,
        rng,
        avoid=cluster.bookies.keys() - best.keys(),
    )
    return next(iter(chosen.values()))


# The sweep over all ledgers.


def slots_in_need(cluster: AuditSnapshot, record: LedgerRecord) -> dict[str, CopyReason]:
    """Returns the replica slots of a closed ledger that need a task. Unknown bookies count as permanently lost."""
    found: dict[str, CopyReason] = {}
    for replica_slot in sorted({bookie for fragment in record.fragments for bookie in fragment.bookies}):
        reason = CopyReason.UNREPLICATED if replica_slot == VACANT else _must_go(cluster, replica_slot)
        if reason is not None and not (reason is CopyReason.DRAINING and replica_slot in cluster.planned):
            found[replica_slot] = reason
    return found
