"""Plans the moves that are needed whatever the loads are: off leaving bookies, and to missing racks and hosts.

Each copy goes to the emptiest disk that may have it. `leveling.py` can still change these choices.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from magnetar.ledger.placement.domains import better_racks, gains_rack, spreads_host
from magnetar.ledger.placement.ensemble import lacks_racks
from magnetar.metadata.model.records import CopyMove, LedgerRecord
from magnetar.repair.rebalance.layout import Layout, Segment, mask_of, members_of
from magnetar.repair.rebalance.move_rules import after_move, objection, target_objection
from magnetar.repair.rebalance.survey import Survey

_FRAGMENTS = "its other fragments need another plan"
_STRIPED = "it is striped, and needs a further bookie to change its order"
_STRICT = "strict placement allows no other rack"


def evacuate(layout: Layout, *, may_crowd: bool) -> int:
    """Moves the copies off the bookies that leave. Returns the bytes for which no disk has room.

    Like the auditor, this puts a copy into a rack or on a host that already has one if there is no other choice.
    Segments with many copies go first, because they have the fewest possible targets.

    Args:
        may_crowd: Whether a lack of room in the best places is enough reason for that, or for a cordoned target.
            Otherwise the copy stays.
    """
    nodes, unplaced_bytes = layout.nodes, 0
    affected = [segment for segment in layout.segments if mask_of(segment.at) & ~layout.staying]
    for segment in sorted(affected, key=lambda segment: (-len(segment.at), -max(segment.sizes))):
        for source in members_of(mask_of(segment.at) & ~layout.staying):
            size_bytes = segment.size_on(source)
            if layout.moves_left <= 0:
                return unplaced_bytes
            targets = members_of(layout.targets(segment, source, keep_racks=False, with_cordoned=True))
            ranks = {one: (layout.crowding_after(segment, source, one), layout.is_cordoned(one)) for one in targets}
            best = min(ranks.values(), default=None)
            fitting = [one for one in ranks if size_bytes <= nodes[one].room and (may_crowd or ranks[one] == best)]
            if not fitting:
                unplaced_bytes += size_bytes if ranks else 0
                continue
            _, _, target = min((ranks[one], _fills(layout, segment, source, one), one) for one in fitting)
            layout.relocate(segment, source, target)
    return unplaced_bytes


def _fills(layout: Layout, segment: Segment, source: int, target: int) -> tuple[float, float]:
    """Orders equally good targets of a copy, the emptiest first."""
    node = layout.nodes[target]
    fill = node.fill(layout.unit(segment.size_on(source)))
    if not segment.is_striped:
        return fill, fill
    together = layout.staying & mask_of([bookie for one in segment.ensembles() if source in one for bookie in one])
    # Once two striped copies share a rack, moving either out can cost another write set a rack. Both disks thus count.
    return max([fill, *(layout.nodes[one].fill() for one in members_of(together & node.rack))]), fill


class Spreading:
    """Spreads each fragment over the racks, and then over the hosts (see `ledger/placement/domains.py`).

    Attributes:
        gained: The number of moves that add a rack.
        lacking: The number of ledgers that still span too few racks, by reason.
        gained_hosts: The number of other moves, which take a copy off a host that has several.
        sharing: The number of other ledgers whose copies still share hosts unnecessarily, by reason.
        fixed_moves: The moves of ledgers that spread only if some fragments move to a bookie that already has
            the others. The layout cannot express that, so these ledgers are removed from it.
    """

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._layout = layout = survey.layout
        self._nodes = layout.nodes
        staying = [layout.nodes[bookie].name for bookie in members_of(layout.staying)]
        self._racks = {name: survey.snapshot.bookies[name].rack for name in staying}
        self._hosts = survey.snapshot.hosts
        self.gained = self.gained_hosts = 0
        self.sharing: Counter[str] = Counter()
        self.lacking: Counter[str] = Counter()
        self.fixed_moves: list[CopyMove] = []

    def run(self) -> None:
        layout, nodes = self._layout, self._nodes
        sizes = Counter(nodes[bookie].rack for bookie in members_of(layout.staying))
        named = Counter(nodes[bookie].rack for bookie in members_of(layout.staying) if self._racks[nodes[bookie].name])
        for segment in layout.segments if len(sizes) > 1 or self._hosts.matter else ():
            gained = self.gained, self.gained_hosts
            lacking = self._spread(segment, named if segment.rack_members_max else sizes)
            sharing = self._spread_over_hosts(segment) if self._hosts.matter else ""
            if (lacking or sharing) and segment.pieces and not mask_of(segment.origin) & ~layout.staying:
                for old, new in layout.moves_of(segment):
                    layout.relocate(segment, new, old)
                self.gained, self.gained_hosts = gained
                lacking, sharing = self._spread_fragments(self._survey.irregular[segment.ledger_id])
            elif (lacking or sharing) and segment.is_striped:
                # Some striped ensembles cannot be perfect, so only a possible improvement counts.
                record = self._as_planned(segment)
                lacking = lacking if lacks_racks(record, self._racks) else ""
                sharing = sharing if self._hosts.could_spread(record) else ""
            if lacking or sharing:
                (self.lacking if lacking else self.sharing)[lacking or sharing] += 1
        layout.exclude({move.ledger_id for move in self.fixed_moves})

    def _as_planned(self, segment: Segment) -> LedgerRecord:
        record = self._survey.irregular[segment.ledger_id]
        names = {self._nodes[old].name: self._nodes[new].name for old, new in self._layout.moves_of(segment)}
        fragments = (replace(one, bookies=tuple(names.get(n, n) for n in one.bookies)) for one in record.fragments)
        return replace(record, fragments=tuple(fragments))

    def _spread(self, segment: Segment, sizes: Mapping[int, int]) -> str:
        """Returns why the segment cannot span enough racks, or "" once it does."""
        for position in range(len(segment.pieces) or 1):
            while True:
                members = segment.ensembles()[position]
                racks = better_racks([self._nodes[bookie].rack for bookie in members], sizes, segment.ack_quorum)
                if not racks:
                    break
                if reason := self._add_rack(segment, members, sum(racks)):
                    return reason
                self.gained += 1
        return ""

    def _add_rack(self, segment: Segment, members: Sequence[int], better: int) -> str:
        """Moves the copy of a member that shares its rack to one of the `better` bookies, or returns why it cannot."""
        layout, nodes, quorum = self._layout, self._nodes, segment.ack_quorum
        used, size_bytes = mask_of(members), max(segment.sizes)
        before = {bookie: layout.crowding(bookie, used & ~(1 << bookie), quorum) for bookie in members}
        after = {
            bookie: layout.crowding(bookie, used, quorum) for bookie in members_of(better & layout.staying & ~used)
        }
        targets = sorted(after, key=lambda b: (after[b], layout.is_cordoned(b), nodes[b].fill(layout.unit(size_bytes))))
        for source in sorted(members, key=lambda b: (b in segment.origin, -before[b][1], -nodes[b].fill())):
            allowed = layout.targets(segment, source, with_cordoned=True)
            for target in targets:
                if (
                    after[target][0] < before[source][0]
                    and allowed >> target & 1
                    and layout.fits(segment, source, target)
                ):
                    layout.relocate(segment, source, target)
                    return ""
        refusal = target_objection(self._survey.snapshot, nodes[targets[0]].name, is_required=True)
        return self._limit(targets[0], size_bytes) or refusal or (_FRAGMENTS if segment.pieces else _STRICT)

    def _spread_over_hosts(self, segment: Segment) -> str:
        """Returns why copies of the segment still share a host unnecessarily, or "" once none do."""
        layout = self._layout
        for position in range(len(segment.pieces) or 1):
            while moves := self._host_gains(segment, mask_of(segment.ensembles()[position])):
                for source, target in moves:
                    allowed = layout.targets(segment, source, with_cordoned=True)
                    if layout.fits(segment, source, target) and allowed >> target & 1:
                        layout.relocate(segment, source, target)
                        self.gained_hosts += 1
                        break
                else:
                    target = moves[0][1]
                    refusal = target_objection(self._survey.snapshot, self._nodes[target].name, is_required=True)
                    fallback = _FRAGMENTS if segment.pieces else _STRICT
                    return refusal or self._limit(target, max(segment.sizes)) or fallback
        return ""

    def _host_gains(self, segment: Segment, members: int) -> list[tuple[int, int]]:
        """Returns the moves that would spread these members better, the least crowded and emptiest target first."""
        layout, nodes, found = self._layout, self._nodes, []
        unit = layout.unit(max(segment.sizes))
        for source in members_of(members & layout.staying):
            others = members & layout.staying & ~(1 << source)
            before = layout.crowding(source, others, segment.ack_quorum)
            for target in members_of(layout.staying & ~members & ~nodes[source].host if before[1] else 0):
                if spreads_host(before, after := layout.crowding(target, others, segment.ack_quorum)):
                    gain = after[0] - before[0], after[1] - before[1]
                    costs = layout.is_cordoned(target), segment.cost(source, target), nodes[target].fill(unit)
                    found.append((gain, costs, -nodes[source].fill(), source, target))
        return [move[-2:] for move in sorted(found)]

    def _limit(self, target: int, size_bytes: int) -> str:
        if self._layout.moves_left <= 0:
            return "the plan has reached its maximum number of moves"
        if size_bytes > self._layout.bytes_left:
            return "it exceeds what is left of --max-bytes"
        node = self._nodes[target]
        return f"{node.name} has no disk space for it" if size_bytes > node.room else ""

    def _spread_fragments(self, record: LedgerRecord) -> tuple[str, str]:
        """Spreads a ledger by moving parts of copies. Returns why it still lacks racks, or else why it shares hosts.

        Each bookie takes part in at most one move of the ledger.
        """
        snapshot, involved = self._survey.snapshot, set[str]()
        while (for_racks := lacks_racks(record, self._racks)) or self._hosts.could_spread(record):
            reasons = []
            for source, target in self._gains(record, involved, for_racks):
                move = CopyMove(record.ledger_id, source, target, 0)
                after, size_bytes = after_move(snapshot, record, move)
                limit = self._limit(self._survey.numbers[target], size_bytes)
                reasons.append(limit or objection(snapshot, record, source, target))
                if not reasons[-1]:
                    self.fixed_moves.append(replace(move, size_bytes=size_bytes))
                    self._survey.count_move(self.fixed_moves[-1], record, after)
                    self.gained += for_racks
                    self.gained_hosts += not for_racks
                    involved |= {source, target}
                    record = after
                    break
            else:
                reason = reasons[0] if reasons else _STRIPED if record.is_striped and not involved else _FRAGMENTS
                return (reason, "") if for_racks else ("", reason)
        return "", ""

    def _gains(self, record: LedgerRecord, involved: set[str], for_racks: bool) -> Iterator[tuple[str, str]]:
        gains = partial(gains_rack, racks=self._racks) if for_racks else self._hosts.spreads
        fills = {node.name: node.fill() for node in self._nodes}
        names = sorted((name for name in self._racks if name not in involved), key=fills.__getitem__)
        members, targets = (
            record.bookies(),
            sorted(names, key=lambda name: self._survey.snapshot.bookies[name].cordoned),
        )
        for source in (name for name in sorted(names, key=lambda name: -fills[name]) if name in members):
            yield from ((source, target) for target in targets if gains(record, source, target))
