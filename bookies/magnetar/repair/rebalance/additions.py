"""Plans the copies that closed ledgers lack, compared with the policies of their topics.

Adding a copy is a move whose source is NEW_COPY. The rules are:

1. All ledgers with one copy get their second before any ledger gets its third, and so on.
2. Of the bookies with room, the target shares the least with the members (see `ledger/placement/domains.py`). Among
   those, it is cordoned only if all are, and has the emptiest disk.
3. The target must not be in any fragment yet, because all fragments of a ledger have the same number of members. If
   replaced bookies have left every possible target in some fragment, an ordinary move first frees one of them.
4. A ledger that gets a copy makes no other move in the same plan.

Pure: this module does no I/O.
"""

from collections import Counter
from dataclasses import replace
from itertools import permutations

from magnetar.ledger.quorum import ENSEMBLE_SIZE_MAX
from magnetar.metadata.model.records import NEW_COPY, CopyMove, LedgerRecord, Replicas
from magnetar.repair.rebalance.layout import mask_of, members_of
from magnetar.repair.rebalance.move_rules import after_move, objection
from magnetar.repair.rebalance.survey import Survey

MOVE_WEIGHT = 2
"""These moves are stored with their policy, so each counts twice towards the limit on a plan's moves."""
NO_BOOKIE = "no further bookie accepts copies"
NO_SPACE = "the other bookies have too little disk space"
LIMIT = "the plan has reached its limit"


class Additions:
    """Adds copies to the ledgers in `survey.short`, and removes those that get one from the layout.

    Attributes:
        lacking: The number of ledgers that are still below their policy afterwards, by reason.
    """

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._layout = survey.layout
        self._freed: set[int] = set()
        self.moves: list[CopyMove] = []
        self.lacking: Counter[str] = Counter()

    def run(self) -> None:
        short, promises = self._survey.short, self._survey.snapshot.promises
        for copies in range(1, ENSEMBLE_SIZE_MAX):
            # The newest ledgers will be kept longest.
            for record in sorted(short.pop(copies, ()), key=lambda record: -record.created_us):
                wanted = promises.to_add(record)
                if wanted is not None and (after := self._add_copy(record, wanted)) is not None:
                    short.setdefault(copies + 1, []).append(after)
        self._layout.exclude({move.ledger_id for move in self.moves})

    def _add_copy(self, record: LedgerRecord, wanted: Replicas) -> LedgerRecord | None:
        """Returns the record with one more copy, or None if that is impossible."""
        layout = self._layout
        if layout.moves_left < 2 * MOVE_WEIGHT or layout.bytes_left < record.length:
            self.lacking[LIMIT] += 1
            return None
        if not self._outsiders(record) and (move := self._freeing_move(record, wanted)) is not None:
            if record.ledger_id in self._freed:  # A second such move could involve the same bookies.
                self.lacking[LIMIT] += 1
                return None
            self._freed.add(record.ledger_id)
            record = self._make(record, move)
        outsiders = self._outsiders(record)
        fitting = [bookie for bookie in outsiders if record.length <= layout.nodes[bookie].room]
        if not fitting:
            is_partly_freed = record.ledger_id in self._freed and len(record.bookies()) > record.ensemble_size
            self.lacking[NO_SPACE if outsiders else LIMIT if is_partly_freed else NO_BOOKIE] += 1
            return None
        members, unit = self._members(record) & layout.staying, layout.unit(record.length)

        def rank(bookie: int) -> tuple[float, ...]:
            crowding = layout.crowding(bookie, members, wanted.ack_quorum)
            return *crowding, layout.is_cordoned(bookie), layout.nodes[bookie].fill(unit)

        target = min(fitting, key=rank)
        return self._make(record, CopyMove(record.ledger_id, NEW_COPY, layout.nodes[target].name, 0, wanted=wanted))

    def _members(self, record: LedgerRecord) -> int:
        return mask_of([self._survey.numbers[name] for name in record.bookies()])

    def _outsiders(self, record: LedgerRecord) -> list[int]:
        """Returns the bookies that accept the ledger and have no part of it."""
        members = self._members(record)
        return list(members_of(self._survey.eligible(record, members) & self._layout.staying & ~members))

    def _freeing_move(self, record: LedgerRecord, wanted: Replicas) -> CopyMove | None:
        """Returns a move from a member with few fragments to one with at least as many, so that repeating it ends."""
        snapshot, numbers = self._survey.snapshot, self._survey.numbers
        counts = Counter(name for fragment in record.fragments for name in fragment.bookies)
        pairs = sorted(permutations(counts, 2), key=lambda pair: (counts[pair[0]], -counts[pair[1]]))
        for source, target in sorted(pairs, key=lambda pair: snapshot.bookies[pair[1]].cordoned):
            move = CopyMove(record.ledger_id, source, target, 0, wanted=wanted)
            if counts[source] <= counts[target] and not objection(snapshot, record, source, target, wanted):
                is_staying = self._layout.staying >> numbers[source] & 1
                if is_staying and after_move(snapshot, record, move)[1] <= self._layout.nodes[numbers[target]].room:
                    return move
        return None

    def _make(self, record: LedgerRecord, move: CopyMove) -> LedgerRecord:
        after, size_bytes = after_move(self._survey.snapshot, record, move)
        self.moves.append(replace(move, size_bytes=size_bytes))
        self._survey.count_move(self.moves[-1], record, after)
        self._layout.moves_left -= MOVE_WEIGHT - 1
        return after
