"""Evens out the bookies with the copies of ledgers that already have other fragments on the target.

When a disk becomes full, writers replace its bookie in all open segments, often with the only empty one. That bookie
then has the last entries of every ledger, and `leveling.py`, which gives no bookie a second copy of a ledger, could
move nothing to it. A copy can still move there if the two bookies have no fragment in common.

Pure: this module does no I/O.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import permutations

from magnetar.metadata.model.records import CopyMove
from magnetar.repair.rebalance.layout import Segment
from magnetar.repair.rebalance.leveling import GAP_MIN
from magnetar.repair.rebalance.move_rules import after_move, objection
from magnetar.repair.rebalance.survey import Survey


def join_fragments(survey: Survey, even: Sequence[int]) -> Iterator[CopyMove]:
    """Yields a move for each ledger that has none yet and can bring two bookies closer to their `even` shares."""
    layout = survey.layout
    for segment in layout.segments if layout.by_bytes else ():
        if segment.pieces and segment.at == segment.origin and (move := _join(survey, even, segment)):
            yield move


def _join(survey: Survey, even: Sequence[int], segment: Segment) -> CopyMove | None:
    layout, record = survey.layout, survey.irregular[segment.ledger_id]
    nodes = layout.nodes
    for source, target in permutations(sorted(segment.at, key=lambda bookie: -nodes[bookie].fill()), 2):
        size_bytes, old, new = segment.size_on(source), nodes[source], nodes[target]
        excess, deficit = old.load - even[source], even[target] - new.load
        helps = min(excess, deficit) > 0 and excess + deficit >= GAP_MIN * size_bytes > 0
        if not helps or size_bytes > min(new.room, layout.bytes_left) or layout.moves_left <= 0:
            continue
        if new.fill(size_bytes) <= old.fill() and not objection(survey.snapshot, record, old.name, new.name):
            move = CopyMove(record.ledger_id, old.name, new.name, 0)
            after, copied_bytes = after_move(survey.snapshot, record, move)
            move = replace(move, size_bytes=copied_bytes)
            survey.count_move(move, record, after)
            return move
    return None
