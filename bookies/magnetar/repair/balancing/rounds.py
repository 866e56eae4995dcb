"""Decides whether automatic balancing has anything to do, and plans the moves of one round.

A round has one of four triggers:

1. A disk is filling up, and its bookie holds more than its even share. Segments that will soon be deleted move only if
   no others can, and segments that an operator placed move only if the bookie is about to become read-only.
2. Segments have fewer copies than their policy demands. They get them even if they will soon be deleted.
3. Segments that will be kept span fewer racks or hosts than they could.
4. The bookies are uneven, and will still be uneven without the segments that will soon be deleted.

Balancing starts at a larger skew than it ends with, so that it does not react to every new segment. While
brokers write, they even out the bookies themselves (see `ledger/ensembles/rotation.py`), so the fourth trigger ignores
differences up to what one bookie has received in the last day. That does not apply after a bookie has joined.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace

from magnetar.ledger.placement.disks import OTHER_SHARE_MIN, file_systems, used_share
from magnetar.ledger.placement.promises import Promises
from magnetar.metadata.model.records import BookieRegistration, CopyMove, Goal, LedgerRecord
from magnetar.node.wording import number_of
from magnetar.repair import space
from magnetar.repair.balancing.expiry import Expiry, History, observe
from magnetar.repair.rebalance import planner
from magnetar.repair.rebalance.additions import NO_SPACE
from magnetar.repair.rebalance.planner import TOLERANCE, Draft
from magnetar.repair.rebalance.snapshot import LedgerSnapshot

SKEW_START = 0.10
SEGMENTS_START = 2
"""A bookie must also be more than this many segments from its even share."""
ROTATION_US = 24 * 3600 * 1_000_000
FILLING_ROOM_SHARE = 0.14
"""A disk is filling up once its room is below this fraction. With the default reserve, it is then 80 % full."""
URGENT_ROOM_SHARE = 0.04
FREE_SHARE_MIN = 0.25
"""Unless a disk is filling up, a round leaves this much of each target free, so that it does not trigger another."""


@dataclass(frozen=True, slots=True)
class RoundInput:
    """What a round depends on besides the snapshot.

    Attributes:
        pinned: The ledgers that an operator has moved.
        stalled: The ledgers that earlier rounds failed to copy.
        continues: Whether the previous check started a round, whose work should be finished.
        has_new_bookie: Whether a bookie has joined since the oldest ledger was created and the last rebalance ended.
    """

    now_us: int
    delay_us: int
    max_bytes: int
    lifetimes_us: Mapping[int, int] = field(default_factory=dict)
    history: History = field(default_factory=dict)
    pinned: Collection[int] = ()
    stalled: Collection[int] = ()
    continues: bool = False
    has_new_bookie: bool = False


@dataclass(frozen=True, slots=True)
class Round:
    """The result of a check.

    Attributes:
        reason: The trigger, or why there are no moves.
        is_filling: Whether the reason is a disk that is filling up.
        is_even: Whether the bookies are even, regardless of what may move.
        lacks_copies: Whether the reason is that segments are below their policy.
    """

    reason: str
    skew: float
    history: History
    moves: tuple[CopyMove, ...] = ()
    is_filling: bool = False
    is_even: bool = False
    lacks_copies: bool = False


def filling(bookies: Mapping[str, BookieRegistration], room_share: float = FILLING_ROOM_SHARE) -> list[str]:
    """Returns the bookies whose disks are filling up, unless all share one disk, on which moves would free nothing."""
    if len(file_systems(bookies)) < 2:
        return []
    return sorted(name for name, one in bookies.items() if space.room_bytes(one) < room_share * one.disk_total_bytes)


def plan_round(snapshot: LedgerSnapshot, given: RoundInput) -> Round:
    horizons, history = observe(snapshot.ledgers, given.history, given.now_us, given.delay_us)
    expiry = Expiry(given.now_us, given.lifetimes_us, horizons)
    whole = Draft(snapshot, Goal.BYTES, lambda _: True, adds_copies=False)
    is_even = not _trigger(whole, given)
    found = Round("the bookies are even", whole.movable_skew, history, is_even=is_even)
    rotated_bytes = 0 if is_even else _rotated_bytes(snapshot, given)
    is_due = bool(_trigger(whole, given, rotated_bytes))
    if not is_even and not is_due:
        found = replace(found, reason="new segments are evening out the bookies")
    full = [name for name in filling(snapshot.bookies) if snapshot.is_counted(name)]
    overfull = _with_excess(whole, full)
    is_short = whole.shortfall.ledgers > whole.shortfall.striped
    del whole  # Keep only one layout in memory.
    promised, snapshot = snapshot, replace(snapshot, promises=Promises())
    if overfull and (moves := _relief(snapshot, given, expiry, overfull)):
        return replace(found, reason=_how_full(snapshot, overfull[0]), moves=moves, is_filling=True)
    adding = _add_copies(promised, given, found) if is_short else None
    if adding is not None and adding.moves:
        return adding
    if is_due:
        lasting = replace(snapshot, ledgers=filter(expiry.is_lasting, snapshot.ledgers))
        lasting = lasting.with_open(filter(expiry.is_lasting, snapshot.open_segments))
        free_share = _free_share(snapshot)
        draft = Draft(lasting, Goal.BYTES, _except(given.pinned, given.stalled), given.max_bytes, (), free_share)
        if (reason := _trigger(draft, given, rotated_bytes)) and (moves := draft.finish().moves):
            return replace(found, reason=reason, moves=moves)
        reason = "the segments that could move will soon be deleted, were placed by an operator, or fit nowhere else"
        found = replace(found, reason=reason)
    if full:
        reason = f"{_how_full(snapshot, full[0])}, and moving segments does not help: add a bookie or free disk space"
        if spare := [name for name, one in sorted(snapshot.bookies.items()) if one.cordoned and name not in full]:
            reason += f", or uncordon {spare[0]}"
        return replace(found, reason=f"{reason}; {adding.reason}" if adding else reason, is_filling=True)
    return adding or found


def _free_share(snapshot: LedgerSnapshot) -> float:
    """Moves within one disk make it only briefly fuller, so they need no more room than any plan."""
    return FREE_SHARE_MIN if len(file_systems(snapshot.bookies)) > 1 else planner.FREE_SHARE_MIN


def _add_copies(snapshot: LedgerSnapshot, given: RoundInput, found: Round) -> Round | None:
    """Returns the round that adds copies. It has no moves if they do not fit, and is None if none is possible."""
    draft = Draft(snapshot, Goal.BYTES, _except(given.stalled), given.max_bytes, (), _free_share(snapshot))
    moves, unplaced = tuple(draft.additions.moves), draft.additions.lacking[NO_SPACE]
    if moves:
        reason = f"{number_of(draft.shortfall.ledgers, 'segment')} with fewer copies than the policy demands"
        return replace(found, reason=reason, moves=moves, lacks_copies=True, is_even=False)
    reason = (
        f"the missing copies of {number_of(unplaced, 'segment')} would make a disk more than "
        f"{1 - _free_share(snapshot):.0%} full: add a bookie or disk space"
    )
    return replace(found, reason=reason, lacks_copies=True) if unplaced else None


def _rotated_bytes(snapshot: LedgerSnapshot, given: RoundInput) -> int:
    """Returns the difference between bookies that the brokers are expected to even out."""
    if given.continues or given.has_new_bookie or not any(bookie.is_written for bookie in snapshot.bookies.values()):
        return 0
    received = Counter(snapshot.open_bytes)
    for record in snapshot.ledgers:
        if record.created_us > given.now_us - ROTATION_US:
            received.update(record.bytes_held())
    return max(received.values(), default=0)


def _trigger(draft: Draft, given: RoundInput, rotated_bytes: int = 0) -> str:
    if draft.spreading.gained:
        return f"{number_of(draft.spreading.gained, 'replica')} can move to a rack that has none"
    if draft.spreading.gained_hosts:
        return f"{number_of(draft.spreading.gained_hosts, 'replica')} can move off a host that has several"
    nodes, skew = draft.layout.nodes, TOLERANCE if given.continues else SKEW_START
    least = max(SEGMENTS_START * draft.largest_bytes, rotated_bytes)
    # Other files come and go, and the even shares change with them.
    noise = OTHER_SHARE_MIN if any(node.offset for node in nodes) else 0.0
    uneven = [n for n in nodes if abs(n.load - n.even) > max(least, skew * n.even, noise * n.weight)]
    if not uneven:
        return ""
    worst = max(uneven, key=lambda node: abs(node.load - node.even) / node.weight)
    if not worst.even:
        return f"other files make the disk of {worst.name} fuller than the others"
    return f"{worst.name} holds {worst.load / worst.even:.0%} of its even share"


def _with_excess(draft: Draft, names: Collection[str]) -> list[str]:
    """Returns those of the bookies that can give up a useful amount of data."""
    least = draft.largest_bytes
    return [
        node.name
        for node, even in zip(draft.layout.nodes, draft.even, strict=True)
        if node.name in names and node.load - even >= max(1, min(node.load, max(least, OTHER_SHARE_MIN * node.weight)))
    ]


def _relief(snapshot: LedgerSnapshot, given: RoundInput, expiry: Expiry, names: list[str]) -> tuple[CopyMove, ...]:
    """Returns the moves that take segments off these bookies."""
    unpinned = _except(given.pinned, given.stalled)
    choices = [lambda record: unpinned(record) and expiry.is_lasting(record), unpinned]
    if set(names) & set(filling(snapshot.bookies, URGENT_ROOM_SHARE)):
        choices.append(_except(given.stalled))
    for may_move in choices:
        moves = Draft(snapshot, Goal.BYTES, may_move, given.max_bytes).finish(tolerance=0.0).moves
        if any(move.source in names for move in moves):
            return tuple(sorted(moves, key=lambda move: move.source not in names))
    return ()


def _except(*excluded: Collection[int]) -> Callable[[LedgerRecord], bool]:
    return lambda record: not any(record.ledger_id in ledgers for ledgers in excluded)


def _how_full(snapshot: LedgerSnapshot, name: str) -> str:
    return f"the disk of {name} is {used_share(snapshot.bookies[name]):.0%} full"
