"""Checks whether the copies on the bookies that are drained fit on the other bookies.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace

from magnetar.metadata.model.records import BookieState, Goal
from magnetar.repair.rebalance.layout import Segment, mask_of, members_of
from magnetar.repair.rebalance.required_moves import evacuate
from magnetar.repair.rebalance.snapshot import LedgerSnapshot
from magnetar.repair.rebalance.survey import Survey


@dataclass(frozen=True, slots=True)
class DrainSpace:
    """The projected result of all drains together.

    Attributes:
        short_bytes: The size of the copies for which no disk has room.
        fullest: The used fraction and the id of the fullest bookie that receives copies.
        crowded: The number of ledgers that would span fewer racks, or have an ack quorum in one.
        on_fewer_hosts: The number of ledgers that would span fewer hosts, or have an ack quorum on one.
        too_wide: The number of ledgers that need more bookies than remain.
    """

    short_bytes: int
    fullest: tuple[float, str]
    crowded: int
    on_fewer_hosts: int = 0
    too_wide: int = 0


def drain_space(snapshot: LedgerSnapshot, leaving: Collection[str]) -> DrainSpace:
    """Places the copies as the auditor would. The snapshot needs only the leaving bookies' and the moving ledgers."""
    bookies = snapshot.bookies
    moving = {n: "it is moving" for n, moves in snapshot.in_progress.items() if any(m.source in leaving for m in moves)}
    survey = Survey(replace(snapshot, busy=moving), Goal.BYTES, leaving, lambda _: True, 0.0)
    layout = survey.layout
    staying = [layout.nodes[bookie] for bookie in members_of(layout.staying)]
    for node in staying:
        one = bookies[node.name]
        node.weight, node.load = max(1, one.disk_total_bytes), 0
        node.offset = one.disk_total_bytes - one.available_bytes + survey.pending[node.name]
    affected = (one for one in layout.segments if mask_of(one.at) & ~layout.staying)
    widths = (survey.irregular[one.ledger_id].ensemble_size if one.pieces else len(one.at) for one in affected)
    too_wide = sum(width > len(staying) for width in widths)
    short_bytes = evacuate(layout, may_crowd=True)
    room = sum(node.room for node in staying if bookies[node.name].state is BookieState.WRITABLE)
    short_bytes += max(0, sum(snapshot.open_bytes.get(name, 0) for name in leaving) - room)
    fills = [(node.fill(), node.name) for node in staying if node.load and bookies[node.name].disk_total_bytes]

    def spread(segment: Segment, members: tuple[int, ...], kind: str) -> tuple[int, bool]:
        sizes = Counter(getattr(bookies[layout.nodes[bookie].name], kind) for bookie in members)
        return len(sizes), max(sizes.values()) < segment.ack_quorum

    moved = [segment for segment in layout.touched if not segment.pieces]
    crowded, on_fewer_hosts = (
        sum(spread(one, one.at, kind) < spread(one, one.origin, kind) for one in moved) for kind in ("rack", "host")
    )
    return DrainSpace(short_bytes, max(fills, default=(0.0, "")), crowded, on_fewer_hosts, too_wide)
