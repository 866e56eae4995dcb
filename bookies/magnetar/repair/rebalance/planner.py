"""Plans moves of closed ledgers that spread each ledger over as many racks as possible and load the bookies evenly.

Terms:

- load: A bookie's copies of closed ledgers, measured in bytes (goal "bytes") or by their number (goal "segments").
- even share: A bookie's fair part of the total load. By bytes, it is proportional to the disk size, so that disks of
  different sizes fill up at the same time and equal disks have equal shares. By segments, it is the same for all
  bookies. A read-only bookie cannot receive copies. If it has less than its share, its current load counts as its
  share, and the other bookies divide the rest.
- excess: A bookie's load minus its even share. A negative excess is a deficit.
- skew: The largest |excess| / even share of any counted bookie. It is 0 if the loads are even, and 1 if a bookie is
  empty.
- distance: The sum of |excess| over all counted bookies. At least half of this amount has to move.

A bookie is counted if it has a session and is not draining. The auditor moves the copies of the remaining bookies. The
planner skips a ledger, and lets repair handle it, if the ledger is being copied, lacks a copy, or has a copy on a
draining bookie.

Every plan follows these rules:

1. A move transfers one member's copy to another bookie, and changes nothing else. The number of copies stays the same,
   and no bookie ever holds two copies of an entry. Normally the target must not already store or be receiving any part
   of the ledger. The exception is a move that adds a rack to a fragment. In that case, the source keeps the fragments
   that the target already stores.
2. No fragment of the ledger ends up in fewer racks than before, or above the rack limit of strict placement.
3. The target is writable for the ledger, is not draining, and keeps FREE_SHARE_MIN of its disk free.
4. The first moves spread ledgers over more racks, regardless of their effect on the loads. A fragment can span as many
   racks as it has members, or as the counted bookies have, whichever is smaller. If it spans fewer, one of two members
   in the same rack moves its copy to a bookie in a rack that the fragment lacks. The source is the member with the
   largest excess, and the target is the bookie with the largest deficit. By rule 2, no later move undoes this. As in
   placement, bookies without a rack count as one rack.
5. The next moves even out the loads, in three phases. At least one of a move's two bookies must be outside the
   tolerance. In phases 1 and 2, each move goes from a bookie with an excess to a bookie with a deficit. Phase 1 moves
   ledgers that are smaller than both the excess and the deficit, and each move lowers the distance by twice its size.
   Phase 2 moves larger ledgers, if a move still lowers the distance by its own size. Phase 3 is for cases in which the
   other rules allow no such moves. It moves ledgers to a bookie with a larger deficit (or a smaller excess) than the
   source. This leaves the distance unchanged but brings the two loads closer together. For example, two bookies in one
   rack share what that rack must hold, whatever the loads of the other bookies are.
6. A ledger moves at most once per plan, so no move depends on another and there are never more moves than ledgers. If
   that is not enough (because the number of bookies has more than doubled), the next plan continues the work.
7. Three preferences order the moves. Large ledgers move before ledgers of half their size, which keeps the number of
   moves low. Newer ledgers move before older ones, which will be trimmed sooner. One source is finished before the next
   is started. The ledgers that leave a bookie were then stored side by side, so whole files are freed, whereas
   scattered ledgers would only leave holes. A ledger's age is taken from its creation time rather than its id, because
   brokers reserve ids in blocks and use a block for a long time.

Pure: a plan is a function of one metadata snapshot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from magnetar.ledger.ensemble import gains_rack, is_eligible, lacks_racks, loses_rack
from magnetar.metadata.model.racks import with_racks
from magnetar.metadata.model.records import (
    VACANT,
    BookieRegistration,
    BookieState,
    CopyMove,
    Goal,
    LedgerRecord,
    LedgerState,
)
from magnetar.metadata.txns.copies import fragments_to_fill, moved
from magnetar.node.wording import by_reason, number_of

TOLERANCE = 0.02
"""The tolerance, as a fraction of the even share.

Nothing moves between bookies that are within this tolerance of their share, so a second plan finds nothing to do.
"""
FREE_SHARE_MIN = 0.10
"""The fraction of the target's disk that must be free after all moves. A fuller bookie would soon be read-only."""
MOVES_MAX = 40_000
"""The maximum number of moves per plan. All moves are stored in the metadata store."""
REASONS_MAX = 3
"""The number of reasons that a plan lists for leaving ledgers in too few racks.

The most frequent reasons are listed.
"""


@dataclass(frozen=True, slots=True)
class LedgerSnapshot:
    """The records of a cluster as of `revision`.

    Attributes:
        bookies: The bookies that have a session.
        sessions: The revision at which each of these sessions began.
        ledgers: Every CLOSED ledger.
        changed: The revision at which each ledger's record was last changed.
        draining: The bookies that an operator is draining.
        busy: The ledgers that a task or an operation is moving or completing, each with a description of that work.
        in_progress: The in-progress moves of busy ledgers whose target is known. Loads are computed as if these moves
            were done.
    """

    revision: int
    bookies: Mapping[str, BookieRegistration]
    sessions: Mapping[str, int]
    ledgers: Sequence[LedgerRecord]
    changed: Mapping[int, int]
    draining: Collection[str] = ()
    busy: Mapping[int, str] = field(default_factory=dict)
    in_progress: Mapping[int, CopyMove] = field(default_factory=dict)

    def is_counted(self, bookie_id: str) -> bool:
        bookie = self.bookies.get(bookie_id)
        return bookie is not None and bookie.state is not BookieState.DRAINING and bookie_id not in self.draining


@dataclass(frozen=True, slots=True)
class PlannedBookie:
    """A bookie's load before and after the plan, and its even share, in bytes or copies depending on the goal."""

    bookie_id: str
    before: int
    after: int
    even: float


@dataclass(frozen=True, slots=True)
class Plan:
    """A list of moves and their effect. `notes` explains what the plan leaves unchanged, and why."""

    revision: int
    goal: Goal
    moves: tuple[CopyMove, ...]
    shares: tuple[PlannedBookie, ...]
    skew_before: float
    skew_after: float
    notes: tuple[str, ...] = ()

    @property
    def size_bytes(self) -> int:
        return sum(move.size_bytes for move in self.moves)


def plan(
    snapshot: LedgerSnapshot,
    goal: Goal = Goal.BYTES,
    *,
    max_bytes: int | None = None,
    shards: Collection[int] | None = None,
    tolerance: float = TOLERANCE,
) -> Plan:
    """Returns the plan that brings the cluster to its goal. The plan has no moves if the goal is already met.

    Args:
        max_bytes: The limit for the total size of all moves.
        shards: If given, only ledgers of these shards are moved. The loads still include all ledgers.
    """
    found = _plan(snapshot, goal, max_bytes, shards, tolerance)
    if max_bytes is None or found.moves or found.skew_after <= tolerance:
        return found
    sizes = [move.size_bytes for move in _plan(snapshot, goal, None, shards, tolerance).moves]
    return replace(found, notes=(*found.notes[:-1], _too_large(max_bytes, min(sizes)))) if sizes else found


def _plan(
    snapshot: LedgerSnapshot, goal: Goal, max_bytes: int | None, shards: Collection[int] | None, tolerance: float
) -> Plan:
    balance = _Balance(snapshot, goal, tolerance, max_bytes)
    movable = [record for record in snapshot.ledgers if _is_movable(snapshot, record)]
    wanted = [record for record in movable if shards is None or record.shard_id in shards]
    # When balancing by segments, every move counts the same, so move the small ledgers first.
    sign = 1 if goal is Goal.SEGMENTS else -1
    wanted.sort(key=lambda record: (sign * _size_class(record), -record.created_us, -record.ledger_id))
    before, skew_before = dict(balance.loads), balance.skew()
    lacking = _gain_racks(balance, wanted)
    notes = [*_left_alone(snapshot, len(movable)), *_rack_notes(len(balance.moves), lacking)]
    _even_out(balance, wanted)
    after = balance.loads
    return Plan(
        snapshot.revision,
        goal,
        tuple(balance.moves.values()),
        tuple(
            PlannedBookie(name, round(before[name]), round(after[name]), balance.even[name]) for name in sorted(after)
        ),
        skew_before,
        balance.skew(),
        (*notes, *_limits(balance, tolerance)),
    )


def _size_class(record: LedgerRecord) -> int:
    """Returns a size class that grows by one each time the size doubles.

    The size of a full segment is about a power of two. The class boundaries lie between such sizes, so that all full
    segments are in the same class.
    """
    return (record.length + record.length // 2).bit_length()


def _too_large(max_bytes: int, smallest_bytes: int) -> str:
    return (
        "--max-bytes is below the size of every segment to move: raise it to at least the smallest size "
        f"(max_bytes=`{max_bytes}` smallest_bytes=`{smallest_bytes}`)"
    )


def _gain_racks(balance: _Balance, ledgers: Sequence[LedgerRecord]) -> Counter[str]:
    """Adds the moves that spread ledgers over more racks.

    Returns a count, by reason, of the ledgers that still span too few racks.
    """
    lacking: Counter[str] = Counter()
    for record in ledgers:
        if lacks_racks(record, balance.racks):
            found = balance.rack_move(record)
            if isinstance(found, CopyMove):
                balance.apply(found)
            else:
                lacking[found] += 1
    return lacking


def _even_out(balance: _Balance, ledgers: Sequence[LedgerRecord]) -> None:
    for step in _Step:
        for record in ledgers:
            if balance.is_even() or balance.is_full:
                return
            move = balance.best_move(record, step)
            if move is not None:
                balance.apply(move)


class _Step(Enum):
    """The three phases of evening out the loads, which rule 5 of the module docstring describes."""

    SHORT_OF_BOTH = 1
    NEARER = 2
    LEVEL = 3


class _Balance:
    """Tracks the loads of the counted bookies while moves are being chosen.

    Attributes:
        loads: The load of each bookie, in the unit of the goal.
        even: The even share of each bookie, in the unit of the goal.
        racks: The rack of each bookie.
        capacity: The number of bytes that each bookie's disk can still receive.
        moves: The moves chosen so far, by ledger.
        _left: The number of bytes that may still be moved.
        _by_deficit: The bookies sorted by deficit, largest first, or None if they must be sorted again.
        _last_source: The source of the last move.
    """

    def __init__(self, snapshot: LedgerSnapshot, goal: Goal, tolerance: float, max_bytes: int | None) -> None:
        self._snapshot = snapshot
        self._goal = goal
        self._tolerance = tolerance
        self._left: float = float("inf") if max_bytes is None else max_bytes
        self.moves: dict[int, CopyMove] = {}
        counted = [name for name in snapshot.bookies if snapshot.is_counted(name)]
        self.loads = dict.fromkeys(counted, 0.0)
        for record in snapshot.ledgers:
            for bookie, size_bytes in _held_soon(snapshot, record).items():
                if bookie in self.loads:
                    self.loads[bookie] += self._unit(size_bytes)
        self.even = _even_shares(snapshot.bookies, self.loads, goal)
        self.racks = {name: snapshot.bookies[name].rack for name in counted}
        self.capacity = {name: _capacity(snapshot.bookies[name]) for name in counted}
        self._by_deficit: list[str] | None = None
        self._last_source = ""

    def _unit(self, size_bytes: int) -> float:
        return float(size_bytes if self._goal is Goal.BYTES else size_bytes > 0)

    def excess(self, bookie_id: str) -> float:
        return self.loads[bookie_id] - self.even[bookie_id]

    def skew(self) -> float:
        return max((abs(self.excess(name)) / even for name, even in self.even.items() if even > 0), default=0.0)

    def _is_near(self, bookie_id: str) -> bool:
        return abs(self.excess(bookie_id)) <= self._tolerance * self.even[bookie_id]

    def is_even(self) -> bool:
        return all(self._is_near(name) for name in self.loads)

    @property
    def is_full(self) -> bool:
        return len(self.moves) >= MOVES_MAX

    def by_deficit(self) -> list[str]:
        if self._by_deficit is None:
            self._by_deficit = sorted(self.loads, key=lambda name: (self.excess(name), name))
        return self._by_deficit

    def rack_move(self, record: LedgerRecord) -> CopyMove | str:
        """Returns a move that spreads the ledger over one more rack, or the reason why there is no such move."""
        if self.is_full:
            return "the plan has reached its maximum number of moves"
        held = record.bytes_held()
        reasons: list[str] = []
        for source, target in self._rack_gains(record):
            after = moved(with_racks(record, self.racks, target), source, target)
            size_bytes = held.get(source, 0) - after.bytes_held().get(source, 0)
            if size_bytes > self._left:
                reason = "it exceeds what is left of --max-bytes"
            elif size_bytes > self.capacity[target]:
                reason = f"{target} has no disk space for it"
            else:
                reason = objection(self._snapshot, record, source, target)
            if not reason:
                return CopyMove(record.ledger_id, source, target, size_bytes)
            reasons.append(reason)
        return reasons[0]

    def _rack_gains(self, record: LedgerRecord) -> Iterator[tuple[str, str]]:
        """Yields the (source, target) pairs that add a rack to a fragment of the ledger, best first."""
        fragments = [[self.racks[name] for name in fragment.bookies] for fragment in record.fragments]
        for source in sorted(record.bookies(), key=lambda name: (-self.excess(name), name)):
            shared = [
                racks
                for fragment, racks in zip(record.fragments, fragments, strict=True)
                if source in fragment.bookies and racks.count(self.racks[source]) > 1
            ]
            for target in self.by_deficit():
                if any(self.racks[target] not in racks for racks in shared):
                    yield source, target

    def best_move(self, record: LedgerRecord, step: _Step) -> CopyMove | None:
        """Returns the best move of the ledger, or None if no move helps.

        The preferred source is the source of the last move, followed by the bookie with the largest excess. The target
        is the bookie with the largest deficit that the rules allow.
        """
        if record.ledger_id in self.moves:
            return None
        held = record.bytes_held()
        level = step is _Step.LEVEL
        sources = [name for name in held if (level or self.excess(name) > 0) and 0 < held[name] <= self._left]
        for source in sorted(sources, key=lambda name: (name != self._last_source, -self.excess(name), name)):
            size_bytes = held[source]
            for target in self.by_deficit():
                if self.excess(target) >= (self.excess(source) if level else 0):
                    break
                if (
                    self._helps(source, target, self._unit(size_bytes), step)
                    and size_bytes <= self.capacity[target]
                    and target not in held
                    and not objection(self._snapshot, record, source, target)
                ):
                    return CopyMove(record.ledger_id, source, target, size_bytes)
        return None

    def _helps(self, source: str, target: str, unit: float, step: _Step) -> bool:
        if self._is_near(source) and self._is_near(target):
            return False
        excess, lack = self.excess(source), -self.excess(target)
        if step is _Step.SHORT_OF_BOTH:
            return unit <= excess and unit <= lack
        nearer = abs(excess) + abs(lack) - abs(excess - unit) - abs(lack - unit)
        return nearer >= unit if step is _Step.NEARER else nearer >= 0 and unit < excess + lack

    def apply(self, move: CopyMove) -> None:
        self.loads[move.source] -= self._unit(move.size_bytes)
        self.loads[move.target] += self._unit(move.size_bytes)
        self.capacity[move.target] -= move.size_bytes
        self.moves[move.ledger_id] = move
        self._left -= move.size_bytes
        self._by_deficit = None
        self._last_source = move.source


def _held_soon(snapshot: LedgerSnapshot, record: LedgerRecord) -> dict[str, int]:
    held = record.bytes_held()
    move = snapshot.in_progress.get(record.ledger_id)
    if move is not None and move.source in held:
        held[move.target] = held.get(move.target, 0) + held.pop(move.source)
    return held


def _even_shares(bookies: Mapping[str, BookieRegistration], loads: Mapping[str, float], goal: Goal) -> dict[str, float]:
    sized = goal is Goal.BYTES and all(bookies[name].disk_total_bytes > 0 for name in loads)
    weights = {name: float(bookies[name].disk_total_bytes) if sized else 1.0 for name in loads}
    kept: dict[str, float] = {}
    while True:
        rest = sum(loads.values()) - sum(kept.values())
        weight = sum(weight for name, weight in weights.items() if name not in kept)
        shares = {name: rest * weights[name] / weight for name in loads if name not in kept}
        full = {
            name: loads[name]
            for name, share in shares.items()
            if bookies[name].state is BookieState.READ_ONLY and loads[name] < share
        }
        if not full:
            return {**shares, **kept}
        kept |= full


def _capacity(bookie: BookieRegistration) -> float:
    if bookie.disk_total_bytes <= 0:
        return float("inf")
    return bookie.disk_free_bytes - FREE_SHARE_MIN * bookie.disk_total_bytes


def _is_movable(snapshot: LedgerSnapshot, record: LedgerRecord) -> bool:
    """Returns whether the ledger is closed, has all its copies and is not being moved by another task or operation."""
    if record.state is not LedgerState.CLOSED or record.copy is not None or record.ledger_id in snapshot.busy:
        return False
    if any(VACANT in fragment.bookies for fragment in record.fragments):
        return False
    return all(snapshot.is_counted(bookie) for bookie in record.bookies())


def objection(snapshot: LedgerSnapshot, record: LedgerRecord, source: str, target: str) -> str:
    """Returns why the copy on `source` must not move to `target`, or an empty string if it may."""
    bookie = snapshot.bookies.get(target)
    if bookie is None:
        return f"{target} has no session"
    if not snapshot.is_counted(target):
        return f"{target} is draining"
    if not is_eligible(bookie, record.ledger_id):
        what = (
            "is read-only"
            if bookie.state is BookieState.READ_ONLY
            else "lost its data, and accepts no ledgers that were created before the loss"
        )
        return f"{target} {what}"
    members = record.bookies() & snapshot.bookies.keys() | {target}
    racks = {name: snapshot.bookies[name].rack for name in members}
    if target in record.roles() and not gains_rack(record, source, target, racks):
        return f"{target} already has a copy of it"
    if source not in record.bookies():
        return f"{source} has no copy of it"
    if loses_rack(record, source, target, racks):
        return f"without {source} it would be in fewer racks"
    if record.rack_members_max:
        allowed = fragments_to_fill(with_racks(record, racks, target), source, target)
        if allowed != fragments_to_fill(replace(record, rack_members_max=0), source, target):
            return f"strict placement does not allow a copy of it on {target}"
    return ""


def objections(snapshot: LedgerSnapshot, moves: Sequence[CopyMove], revision: int) -> list[str]:
    """Returns the reasons why a plan made at `revision` cannot start: what has changed, and which moves are forbidden.

    Changes to ledgers that the plan does not move are ignored.
    """
    found: list[str] = []
    if revision > snapshot.revision:
        return [
            f"the plan belongs to another cluster: it was created at metadata revision {revision}, but this cluster "
            f"has only reached {snapshot.revision}"
        ]
    found += (
        f"bookie {name} registered after the plan was created"
        for name, session in sorted(snapshot.sessions.items())
        if session > revision
    )
    records = {record.ledger_id: record for record in snapshot.ledgers}
    seen: set[int] = set()
    problems: list[tuple[str, int, str]] = []
    for move in moves:
        problem = _objection_to(snapshot, records.get(move.ledger_id), move, revision)
        if move.ledger_id in seen:
            problem = "the plan moves it more than once"
        seen.add(move.ledger_id)
        if problem:
            problems.append(("ledger", move.ledger_id, problem))
    return [*found, *by_reason(problems)]


def _objection_to(snapshot: LedgerSnapshot, record: LedgerRecord | None, move: CopyMove, revision: int) -> str:
    if record is None:
        return "it was trimmed or deleted"
    if move.ledger_id in snapshot.busy:
        return snapshot.busy[move.ledger_id]
    if record.copy is not None:
        return f"it is being copied to {record.copy.target}"
    if snapshot.changed[move.ledger_id] > revision:
        return "it was closed, moved or repaired after the plan was created"
    away = sorted(bookie for bookie in record.bookies() if not snapshot.is_counted(bookie))
    if away:
        return f"{', '.join(away)}, which has a copy of it, is draining or has no session"
    return objection(snapshot, record, move.source, move.target)


def _left_alone(snapshot: LedgerSnapshot, movable: int) -> list[str]:
    draining = sorted(name for name in snapshot.bookies if not snapshot.is_counted(name))
    notes = [f"bookie {name} is draining and not counted" for name in draining]
    known = {record.ledger_id for record in snapshot.ledgers}
    busy = Counter(why for ledger_id, why in snapshot.busy.items() if ledger_id in known)
    notes += (f"skipped {number_of(count, 'ledger')} because {why}" for why, count in busy.most_common(REASONS_MAX))
    alone = len(snapshot.ledgers) - movable - busy.total()
    if alone:
        notes.append(
            f"skipped {number_of(alone, 'ledger')} with a copy that is in progress, missing, or on a draining or lost "
            "bookie"
        )
    return notes


def _rack_notes(gained: int, lacking: Counter[str]) -> list[str]:
    notes = [f"the plan starts with {number_of(gained, 'move')} that spread a ledger over more racks"] if gained else []
    if lacking:
        named = lacking.most_common(REASONS_MAX)
        reasons = "; ".join(f"{reason} ({ledgers})" for reason, ledgers in named)
        more = "" if len(named) == len(lacking) else "; and more like these"
        notes.append(
            f"in fewer racks than possible: {number_of(lacking.total(), 'ledger')} that cannot be spread further: "
            f"{reasons}{more}"
        )
    return notes


def _limits(balance: _Balance, tolerance: float) -> list[str]:
    if balance.is_full:
        return [f"a plan has at most {MOVES_MAX:,} moves: create another plan when they are done"]
    if balance.skew() > tolerance:
        again = "; create another plan when this one is done" if balance.moves else ""
        return [
            "this plan cannot make the bookies more even: a plan moves each ledger at most once, stays within "
            "--max-bytes and --topic, never reduces a ledger's racks, and skips targets that lack disk space or "
            f"already have the ledger{again}"
        ]
    return []
