"""Plans moves of closed ledgers that spread each ledger over the racks and hosts, and fill the disks evenly.

Terms:

- load: The bytes that a bookie stores (goal "bytes"), or its number of closed ledgers (goal "segments").
- even share: A bookie's load in the best distribution that the rules allow. By bytes, that distribution minimises the
  used fraction of the fullest disk, including the files of other programs. Open segments count as if they could move.
- skew: The largest difference between a load and its even share, as a fraction of that share. It is 0 if the loads are
  even, and 1 if a bookie is empty. An excess over a tiny share would give a meaningless figure, so an excess is
  compared with at least the load or the average share, whichever is smaller.

Every plan follows these rules:

1. A move transfers one member's copy to another bookie. No copy moves twice, and no bookie ever holds two copies of an
   entry.
2. No fragment ends up above the rack limit of strict placement. Except in a drain, no copy moves to where it shares
   more with the other members (see `ledger/placement/domains.py`).
3. The target is writable and reachable, is not draining, and has room for the copy (see `space.py`).
   A cordoned bookie receives only the copies of step 2 that have no equally good place. It is a source like any
   other, so it keeps its data unless it is fuller than the rest.
4. A ledger is left to repair if it is being copied, lacks a copy, or has a copy on a bookie that is already draining.

The steps are:

1. Read the loads and the movable segments (`survey.py`).
2. Add the copies that ledgers lack (`additions.py`), empty the bookies that the plan drains, and spread ledgers over
   more racks and hosts (`required_moves.py`). Only these moves can make the fullest disk fuller.
3. Compute the even shares (`shares.py`).
4. Move towards them, as far as the closed segments allow (`leveling.py` and `fragment_moves.py`).

Pure: a plan is a function of one metadata snapshot.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from magnetar.ledger.placement.disks import file_systems, used_share
from magnetar.metadata.model.records import NEW_COPY, CopyMove, Goal, LedgerRecord
from magnetar.metadata.store import TXN_BYTES_MAX
from magnetar.node.wording import number_of
from magnetar.repair import space
from magnetar.repair.reachability import not_reached
from magnetar.repair.rebalance.additions import LIMIT, Additions
from magnetar.repair.rebalance.fragment_moves import join_fragments
from magnetar.repair.rebalance.layout import Segment, members_of
from magnetar.repair.rebalance.leveling import Leveling
from magnetar.repair.rebalance.move_rules import after_move, objection
from magnetar.repair.rebalance.required_moves import Spreading, evacuate
from magnetar.repair.rebalance.shares import ideal_shares, set_even_shares
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from magnetar.repair.rebalance.survey import Survey

TOLERANCE = 0.02
"""A cluster with at most this skew counts as even, so that new segments do not always give a plan something to do."""
FREE_SHARE_MIN = 0.10
"""The fraction of the target's disk that must be free after all moves. A fuller bookie would soon be read-only."""
MOVES_MAX = 40_000
"""The maximum number of moves per plan. All moves are stored in the metadata store in one transaction."""
MOVES_BYTES_MAX = TXN_BYTES_MAX - 100_000
MOVE_BYTES = 22
"""The most that a stored move needs besides the ids of its bookies. With long ids, fewer than MOVES_MAX moves fit."""
REASONS_MAX = 3
"""The number of reasons that a note lists. The most frequent reasons are listed."""


@dataclass(frozen=True, slots=True)
class PlannedBookie:
    """A bookie's load before and after the plan, and its even share, in bytes or copies depending on the goal.

    `used_before` and `used_after` are the used fractions of its disk, or None if they are not known.
    """

    bookie_id: str
    before: int
    after: int
    even: float
    used_before: float | None = None
    used_after: float | None = None
    rack: str = ""
    disk_total_bytes: int = 0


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
    drain: Collection[str] = (),
    tolerance: float = TOLERANCE,
) -> Plan:
    """Returns the plan that brings the cluster to its goal. The plan has no moves if the goal is already met.

    Args:
        max_bytes: The limit for the total size of all moves.
        shards: If given, only ledgers of these shards are moved. The loads still include all ledgers.
        drain: The bookies to empty.
    """
    draft = Draft(snapshot, goal, lambda record: shards is None or record.shard_id in shards, max_bytes, drain)
    found = draft.finish(tolerance)
    if max_bytes is None or found.moves or found.skew_after <= tolerance:
        return found
    sizes = [move.size_bytes for move in plan(snapshot, goal, shards=shards, tolerance=tolerance).moves]
    return replace(found, notes=(*found.notes[:-1], _too_large(max_bytes, min(sizes)))) if sizes else found


class Draft:
    """A plan whose required moves and even shares are known. `finish` adds the other moves.

    Attributes:
        even: The even share of each bookie. The nodes of the layout have the shares that closed segments can reach.
        movable_skew: The skew before the plan, compared with those.
    """

    def __init__(
        self,
        snapshot: LedgerSnapshot,
        goal: Goal,
        may_move: Callable[[LedgerRecord], bool],
        max_bytes: int | None = None,
        drain: Collection[str] = (),
        free_share_min: float = FREE_SHARE_MIN,
        *,
        adds_copies: bool = True,
    ) -> None:
        self._goal = goal
        self._max_bytes = max_bytes
        self._snapshot = replace(snapshot, draining={*snapshot.draining, *drain})
        self._survey = Survey(self._snapshot, goal, drain, may_move, free_share_min)
        self.layout = layout = self._survey.layout
        move_bytes = MOVE_BYTES + 2 * max(map(len, snapshot.bookies), default=0)
        layout.moves_left = self._moves_max = min(MOVES_MAX, MOVES_BYTES_MAX // move_bytes)
        layout.bytes_left = space.UNLIMITED if max_bytes is None else max_bytes
        self._before = [node.load for node in layout.nodes]
        self.shortfall = self._survey.shortfall
        self.additions = Additions(self._survey)
        if adds_copies:
            self.additions.run()
        if drain:
            evacuate(layout, may_crowd=False)  # The auditor may fill disks further than a plan does.
        self.spreading = Spreading(self._survey)
        self.spreading.run()
        ideal = ideal_shares(layout, self._survey.open_segments)
        set_even_shares(layout)
        reachable = [node.even for node in layout.nodes]
        self.even = ideal or reachable
        self.skew_before, self.movable_skew = _skew(self._before, self.even), _skew(self._before, reachable)

    def finish(self, tolerance: float = TOLERANCE) -> Plan:
        layout = self.layout
        if self.movable_skew > tolerance:
            Leveling(layout).run()
        moved = (move for one in list(layout.touched) for move in self._moves_of(one))
        moves = (*self.additions.moves, *self.spreading.fixed_moves, *moved)
        if _skew([node.load for node in layout.nodes], self.even) > tolerance:
            moves += tuple(join_fragments(self._survey, self.even))
        skew = _skew([node.load for node in layout.nodes], self.even)
        notes = (*self._skipped_notes(), *self._adding_notes(), *self._spreading_notes())
        notes += tuple(self._limit_notes(skew > tolerance))
        return Plan(self._snapshot.revision, self._goal, moves, self._shares(moves), self.skew_before, skew, notes)

    def _moves_of(self, segment: Segment) -> Iterator[CopyMove]:
        nodes, snapshot = self.layout.nodes, self._snapshot
        moves = {
            CopyMove(segment.ledger_id, nodes[old].name, nodes[new].name, segment.size_on(new)): (old, new)
            for old, new in (self.layout.moves_of if segment.pieces else self.layout.ordered_moves)(segment)
        }
        if not segment.pieces:
            yield from moves
            return
        # The copies of different fragments are not interchangeable, so their moves may be allowed in only one order.
        record = self._survey.irregular[segment.ledger_id]
        while move := next((m for m in moves if not objection(snapshot, record, m.source, m.target)), None):
            record, _ = after_move(snapshot, record, move)
            del moves[move]
            yield move
        for old, new in moves.values():
            self.layout.relocate(segment, new, old)

    def _shares(self, moves: Sequence[CopyMove]) -> tuple[PlannedBookie, ...]:
        bookies, added = self._snapshot.bookies, Counter[str]()
        for move in moves:
            added[move.source] -= move.size_bytes
            added[move.target] += move.size_bytes
        used = {
            name: (used_share(bookies[name]), used_share(bookies[name], sum(added[n] for n in names)))
            for names in file_systems(bookies)
            for name in names
        }
        return tuple(
            PlannedBookie(
                node.name, before, node.load, float(even), *used[node.name],
                bookies[node.name].rack, bookies[node.name].disk_total_bytes,
            )
            for node, before, even in zip(self.layout.nodes, self._before, self.even, strict=True)
        )  # fmt: skip

    def _skipped_notes(self) -> Iterator[str]:
        survey, layout = self._survey, self.layout
        draining = sorted(self._snapshot.bookies.keys() - survey.numbers.keys())
        if len(draining) > REASONS_MAX:
            yield f"{len(draining)} bookies are draining and not counted"
        else:
            yield from (f"bookie {name} is draining and not counted" for name in draining)
        for name, brokers in sorted(self._snapshot.unreachable.items()):
            yield f"{not_reached(name, brokers)}, so it receives nothing: check its address and the firewall"
        if cordoned := [layout.nodes[bookie].name for bookie in members_of(layout.cordoned & layout.staying)]:
            names = f"{len(cordoned)} bookies" if len(cordoned) > REASONS_MAX else ", ".join(cordoned)
            yield f"cordoned bookies receive only the required copies that have no equally good place ({names})"
        for why, count in survey.busy.most_common(REASONS_MAX):
            yield f"skipped {number_of(count, 'segment')} because {why}"
        if survey.incomplete:
            yield (
                f"skipped {number_of(survey.incomplete, 'segment')} with a copy that is in progress, missing, or on "
                "a draining or lost bookie"
            )
        open_bytes = sum(self._snapshot.open_bytes.values())
        if layout.by_bytes and open_bytes > TOLERANCE * sum(self._before):
            yield (
                f"{open_bytes / max(open_bytes, sum(self._before)):.0%} of the data is in open segments, which cannot "
                "move until they are closed (see the broker settings segment_bytes and segment_s)"
            )
        leaving = [one.name for bookie, one in enumerate(layout.nodes) if one.load and not layout.staying >> bookie & 1]
        if len(leaving) > REASONS_MAX:
            yield f"the drains of {len(leaving)} bookies move their remaining segments after the moves of this plan"
        else:
            yield from (f"the drain of {n} moves its remaining segments after the moves of this plan" for n in leaving)
        staying = [layout.nodes[bookie] for bookie in members_of(layout.staying)]
        for node in sorted(staying, key=lambda node: -node.offset / node.weight)[:REASONS_MAX]:
            if node.offset:
                yield f"{node.name} has a smaller share, because other files use more of its disk"

    def _adding_notes(self) -> Iterator[str]:
        added, short = [move for move in self.additions.moves if move.source == NEW_COPY], self.shortfall
        if added:
            segments = number_of(len({move.ledger_id for move in added}), "segment")
            yield f"the plan starts with {number_of(len(added), 'new replica')} for {segments} below the policy"
        reasons = self.additions.lacking + Counter({"striped segments cannot get more copies": short.striped})
        for reason, ledgers in reasons.most_common():
            remedy = ": create another plan when this one is done" if reason == LIMIT else ""
            yield f"the plan leaves {number_of(ledgers, 'segment')} below the policy, because {reason}{remedy}"

    def _spreading_notes(self) -> Iterator[str]:
        found = self.spreading
        for where, kind, gained, lacking in (
            ("in", "racks", found.gained, found.lacking),
            ("on", "hosts", found.gained_hosts, found.sharing),
        ):
            if gained:
                yield f"the plan starts with {number_of(gained, 'move')} that spread a segment over more {kind}"
            if lacking:
                named = lacking.most_common(REASONS_MAX)
                reasons = "; ".join(f"{reason} ({ledgers})" for reason, ledgers in named)
                more = "" if len(named) == len(lacking) else "; and more like these"
                yield (
                    f"{where} fewer {kind} than possible: {number_of(lacking.total(), 'segment')} that cannot be "
                    f"spread further: {reasons}{more}"
                )

    @property
    def largest_bytes(self) -> int:
        """The size of the largest movable copy."""
        return max((max(segment.sizes) for segment in self.layout.segments), default=0)

    def _limit_notes(self, is_uneven: bool) -> Iterator[str]:
        layout = self.layout
        if layout.moves_left <= 0:
            yield f"a plan has at most {self._moves_max:,} moves: create another plan when they are done"
        elif is_uneven and self._max_bytes is not None and layout.bytes_left < self.largest_bytes:
            yield "the plan stops at --max-bytes: create another plan when this one is done"
        elif is_uneven and self.additions.moves:
            yield "segments that get new replicas do not move: create another plan when this one is done"
        elif is_uneven:
            yield "this plan cannot make the bookies more even, because only whole segments move"
        else:
            fills = [
                layout.nodes[bookie].fill(layout.unit(1)) for bookie in members_of(layout.staying & ~layout.cordoned)
            ]
            if layout.segments and fills and min(fills) < max(fills) / 2:
                yield (
                    "some bookies stay much fuller than others: a plan stays within --topic, never reduces a segment's "
                    "racks or hosts, and skips targets that lack disk space or already have the segment"
                )


def _skew(loads: Sequence[int], shares: Sequence[int]) -> float:
    average = sum(shares) / max(1, sum(map(bool, shares)))
    return max(
        (
            abs(load - even) / (max(even, min(load, average)) if even else load)
            for load, even in zip(loads, shares, strict=True)
            if even or load
        ),
        default=0.0,
    )


def _too_large(max_bytes: int, smallest_bytes: int) -> str:
    return (
        "--max-bytes is below the size of every segment to move: raise it to at least the smallest size "
        f"(max_bytes=`{max_bytes}` smallest_bytes=`{smallest_bytes}`)"
    )
