"""Decides whether given moves are allowed: those of a saved plan, of a rollback, or of a running operation.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from magnetar.ledger.placement.domains import gains_rack, loses_rack
from magnetar.metadata.model.racks import with_racks
from magnetar.metadata.model.records import NEW_COPY, VACANT, BookieState, CopyMove, LedgerRecord, Replicas
from magnetar.metadata.txns.copies import fragments_to_fill, moved
from magnetar.node.wording import by_reason
from magnetar.repair.reachability import not_reached
from magnetar.repair.rebalance.snapshot import WAITING_FOR_COPY, LedgerSnapshot
from magnetar.repair.space import room_bytes

SKIPPED_DELETED = "the ledger was trimmed or deleted"
"""The reason that a running operation records for a move whose ledger is gone."""
_DELETED = "it was trimmed or deleted"
_CHANGED = "it was closed, moved or repaired after the plan was created"
_ENOUGH = "its policy demands no further copy"
_OBSOLETE = _DELETED, _CHANGED, _ENOUGH
AMPLE_FREE_SHARE = 0.25
"""Every plan uses a bookie with this much free space, so a move that is skipped in its favour does not return."""


def target_objection(snapshot: LedgerSnapshot, target: str, *, is_required: bool = False) -> str:
    """Returns why the bookie must not receive a copy, or an empty string if it may.

    `is_required` says that the copy is needed for a drain, a policy or the spread, so a cordoned bookie may get it.
    """
    bookie = snapshot.bookies.get(target)
    if bookie is None:
        return f"{target} has no session"
    if not snapshot.is_counted(target):
        return f"{target} is draining"
    if bookie.state is BookieState.READ_ONLY:
        return f"{target} is read-only"
    if target in snapshot.unreachable:
        return not_reached(target, snapshot.unreachable[target])
    return f"{target} is cordoned" if bookie.cordoned and not is_required else ""


def cordon_objection(snapshot: LedgerSnapshot, record: LedgerRecord, move: CopyMove) -> str:
    """Returns an objection if the target is cordoned, and another bookie would be as good a place for the copy."""
    if not snapshot.bookies[move.target].cordoned:
        return ""
    crowding = partial(snapshot.hosts.crowding_after, record, move.source)
    for name, other in snapshot.bookies.items():
        if other.cordoned or name in record.roles() or room_bytes(other, 0, AMPLE_FREE_SHARE) < move.size_bytes:
            continue
        if not objection(snapshot, record, move.source, name, move.wanted) and crowding(name) <= crowding(move.target):
            return f"{move.target} is cordoned"
    return ""


def objection(
    snapshot: LedgerSnapshot, record: LedgerRecord, source: str, target: str, wanted: Replicas | None = None
) -> str:
    """Returns why the copy on `source` must not move to `target`, or an empty string if it may.

    `wanted` has the replicas of the topic's policy if the move serves to add a copy (see `additions.py`).
    """
    is_short = wanted is not None and record.write_quorum < wanted.write_quorum
    racks, hosts = _racks(snapshot, record, target), snapshot.hosts
    spreads = target in racks and (gains_rack(record, source, target, racks) or hosts.spreads(record, source, target))
    is_required = spreads or is_short or source == NEW_COPY or source in snapshot.draining
    if refusal := target_objection(snapshot, target, is_required=is_required):
        return refusal
    if source == NEW_COPY:
        return _objection_to_copy(with_racks(record, racks, target), target) if is_short else _ENOUGH
    is_apart = target in record.bookies() and not any({source, target} <= set(one.bookies) for one in record.fragments)
    if target in record.roles() and not (
        spreads or is_apart or (is_short and fragments_to_fill(with_racks(record, racks, target), source, target))
    ):
        return f"{target} already has a copy of it"
    if source not in record.bookies():
        return f"{source} has no copy of it"
    if source not in snapshot.draining and loses_rack(record, source, target, racks):
        return f"without {source} it would be in fewer racks"
    if hosts.crowds(record, source, target):
        return f"the host of {target} already has a copy of it"
    if record.rack_members_max:
        allowed = fragments_to_fill(with_racks(record, racks, target), source, target)
        if allowed != fragments_to_fill(replace(record, rack_members_max=0), source, target):
            return f"strict placement does not allow a copy of it on {target}"
    return ""


def _objection_to_copy(record: LedgerRecord, target: str) -> str:
    if target in record.roles():
        return f"{target} already has a copy of it"
    if any(VACANT in fragment.bookies for fragment in record.fragments):
        return "it is waiting for repair"
    return "" if fragments_to_fill(record, NEW_COPY, target) else f"its placement allows no further copy on {target}"


def after_move(snapshot: LedgerSnapshot, record: LedgerRecord, move: CopyMove) -> tuple[LedgerRecord, int]:
    """Returns the ledger's record after the move, and the number of bytes that the move copies."""
    after = moved(with_racks(record, _racks(snapshot, record, move.target), move.target), move.source, move.target)
    if move.source == NEW_COPY:
        return after, record.length
    kept_bytes = after.bytes_held().get(move.source, 0) if move.source in after.bookies() else 0
    return after, record.bytes_held().get(move.source, 0) - kept_bytes


def _racks(snapshot: LedgerSnapshot, record: LedgerRecord, target: str) -> dict[str, str]:
    return {name: snapshot.bookies[name].rack for name in (*record.bookies(), target) if name in snapshot.bookies}


@dataclass(slots=True)
class Checked:
    """The result of checking moves.

    Attributes:
        moves: The moves that can be made, with their sizes taken from the ledger records.
        obsolete: Why other moves are no longer needed. This is normal on a cluster that is in use.
        objections: Why the remaining moves are forbidden, and how the bookies have changed.
        short_bytes: For each target that has too little room for its moves, the bytes that it lacks.
    """

    moves: list[CopyMove] = field(default_factory=list)
    obsolete: list[str] = field(default_factory=list)
    objections: list[str] = field(default_factory=list)
    short_bytes: dict[str, int] = field(default_factory=dict)


def check_moves(
    snapshot: LedgerSnapshot, moves: Sequence[CopyMove], revision: int | None, drain: Collection[str] = ()
) -> Checked:
    """Checks the moves of a plan that was made at `revision`, or those of a rollback if `revision` is None."""
    if revision is not None and revision > snapshot.revision:
        facts = f"it was created at metadata revision {revision}, but this cluster has only reached {snapshot.revision}"
        return Checked(objections=[f"the plan belongs to another cluster: {facts}"])
    snapshot = replace(snapshot, draining={*snapshot.draining, *drain})
    records, pending = _read(snapshot, {move.ledger_id for move in moves})
    found, incoming = Checked(), Counter[str]()
    involved: set[tuple[int, str]] = set()
    problems: list[tuple[str, int, str]] = []
    for move in moves:
        record = records.get(move.ledger_id)
        if record is not None and (move.source == NEW_COPY or move.target in record.roles()):
            move = replace(move, wanted=snapshot.promises.to_add(record))
        names = () if move.source == NEW_COPY else (move.source, move.target)
        ends = {(move.ledger_id, name) for name in names}
        problem = _problem(snapshot, record, move, revision, drain)
        if problem := "the plan moves it more than once" if ends & involved else problem:
            problems.append(("ledger", move.ledger_id, problem))
            continue
        involved |= ends
        records[move.ledger_id], size_bytes = after_move(snapshot, records[move.ledger_id], move)
        found.moves.append(replace(move, size_bytes=size_bytes))
        incoming[move.target] += size_bytes
    for name, size_bytes in sorted(incoming.items()):
        if (short := size_bytes - room_bytes(snapshot.bookies[name], pending[name])) > 0:
            found.short_bytes[name] = short
    joined = sorted(name for name, session in snapshot.sessions.items() if revision is not None and session > revision)
    found.objections = [f"bookie {name} registered after the plan was created" for name in joined]
    found.objections += by_reason(one for one in problems if one[2] not in _OBSOLETE)
    found.obsolete = by_reason(one for one in problems if one[2] in _OBSOLETE)
    return found


def _read(snapshot: LedgerSnapshot, wanted: Collection[int]) -> tuple[dict[int, LedgerRecord], Counter[str]]:
    """Returns the records of the wanted ledgers, and the bytes that other work is going to copy to each bookie."""
    records, pending = {}, Counter[str]()
    for record in snapshot.ledgers:
        if record.ledger_id in wanted:
            records[record.ledger_id] = record
        for _, target, size_bytes in snapshot.pending_moves(record):
            pending[target] += size_bytes
    return records, pending


def _problem(
    snapshot: LedgerSnapshot, record: LedgerRecord | None, move: CopyMove, revision: int | None, drain: Collection[str]
) -> str:
    if record is None:
        return _DELETED
    # The operation waits for a single copy of the ledger, but not for another operation.
    if (busy := snapshot.busy.get(move.ledger_id, WAITING_FOR_COPY)) != WAITING_FOR_COPY:
        return busy
    problem = objection(snapshot, record, move.source, move.target, move.wanted)
    if revision is None:
        return problem or _objection_to_reversal(snapshot, record, move)
    if away := sorted(name for name in record.bookies() if not snapshot.is_counted(name) and name not in drain):
        return f"{', '.join(away)}, which has a copy of it, is draining or has no session"
    return _CHANGED if problem and snapshot.changed.get(move.ledger_id, 0) > revision else problem


def _objection_to_reversal(snapshot: LedgerSnapshot, record: LedgerRecord, move: CopyMove) -> str:
    """A move names no fragments, so its reversal would also take those that the bookie had before."""
    has_several = sum(move.source in fragment.bookies for fragment in record.fragments) > 1
    is_larger = has_several and after_move(snapshot, record, move)[1] > move.size_bytes
    return f"{move.source} had a part of it before the move" if is_larger else ""
