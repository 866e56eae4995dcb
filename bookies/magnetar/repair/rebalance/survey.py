"""Builds the planner's layout from a snapshot, in one pass over the ledgers.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from magnetar.ledger.placement.disks import disks_of
from magnetar.ledger.placement.promises import Shortfall
from magnetar.metadata.model.records import VACANT, BookieState, CopyMove, Fragment, Goal, LedgerRecord, write_sets
from magnetar.repair import space
from magnetar.repair.rebalance.layout import Layout, Node, Piece, Segment, mask_of
from magnetar.repair.rebalance.snapshot import LedgerSnapshot

SHORT_LEDGERS_MAX = 20_000
"""A survey keeps this many records for each number of copies, which is as many as one plan can give another."""


class Survey:
    """A layout, and what was left out of it.

    Args:
        leaving: The bookies to empty.
        may_move: Selects the ledgers that may move. The others still count as load.
        free_share_min: The fraction of each disk that must stay free, if that is more than the bookie's reserve.

    Attributes:
        busy: The number of ledgers that other work is moving, by the description of that work.
        incomplete: The number of ledgers that are left to repair.
        pending: The bytes that other work is going to copy to each bookie.
        irregular: The records of the movable ledgers that have different write sets, by id.
        open_segments: The open segments that could move if they were closed.
        shortfall: The ledgers that are below their policy, whether or not they may move.
        short: The records of the movable ledgers that should get another copy, by their number of copies.
    """

    def __init__(
        self,
        snapshot: LedgerSnapshot,
        goal: Goal,
        leaving: Collection[str],
        may_move: Callable[[LedgerRecord], bool],
        free_share_min: float,
    ) -> None:
        self.snapshot = snapshot
        self.busy: Counter[str] = Counter()
        self.incomplete = 0
        self.pending: Counter[str] = Counter()
        self.irregular: dict[int, LedgerRecord] = {}
        self.shortfall = Shortfall()
        self.short: dict[int, list[LedgerRecord]] = {}
        names = sorted(name for name in snapshot.bookies if snapshot.is_counted(name) or name in leaving)
        self.numbers = {name: number for number, name in enumerate(names)}
        bookies = list(enumerate(snapshot.bookies[name] for name in names))
        nodes = [Node(one.bookie_id, mask_of([n for n, b in bookies if b.rack == one.rack])) for _, one in bookies]
        places = snapshot.hosts.places if snapshot.hosts.matter else {}
        for node in nodes:
            if node.name in places:
                node.host = mask_of([n for n, one in bookies if places.get(one.bookie_id) == places[node.name]])
        staying = mask_of([n for n, one in bookies if one.bookie_id not in leaving])
        self.layout = Layout(nodes, staying, goal is Goal.BYTES, space.UNLIMITED, space.UNLIMITED)
        self.layout.cordoned = mask_of([n for n, one in bookies if one.cordoned])
        reached = [(n, one) for n, one in bookies if one.bookie_id not in snapshot.unreachable]
        self._writable = mask_of([n for n, one in reached if one.state is BookieState.WRITABLE])
        self._with_rack = mask_of([n for n, one in bookies if one.rack])
        self._held = Counter(snapshot.open_bytes)
        for record in snapshot.ledgers:
            self._add(record, may_move)
        self.open_segments: list[Segment] = []
        for record in filter(may_move, snapshot.open_segments):
            members = list(dict.fromkeys(name for fragment in record.fragments for name in fragment.bookies))
            if self.layout.by_bytes and self.numbers.keys() >= set(members):
                self.open_segments.append(self.segment_of(record, members, record.bytes_held()))
        self._add_disks(free_share_min)
        self._order_segments()

    def eligible(self, record: LedgerRecord, members: int) -> int:
        """Returns the bookies that accept the ledger, which has these members."""
        if not record.rack_members_max:
            return self._writable
        # A member without a rack could be in any rack, so no target is known to be within the limit.
        return 0 if members & ~self._with_rack else self._writable & self._with_rack

    def count_move(self, move: CopyMove, before: LedgerRecord, after: LedgerRecord) -> None:
        """Changes the loads, the room and the plan's limits for a move that the layout cannot express."""
        for sign, record in ((-1, before), (1, after)):
            for name, size_bytes in record.bytes_held().items():
                self._add_load(name, size_bytes, sign)
        self.layout.nodes[self.numbers[move.target]].room -= move.size_bytes
        self.layout.bytes_left -= move.size_bytes
        self.layout.moves_left -= 1

    def _add(self, record: LedgerRecord, may_move: Callable[[LedgerRecord], bool]) -> None:
        self.shortfall.count(self.snapshot.promises, record)
        held = record.bytes_held()
        for name, size_bytes in held.items():
            self._held[name] += size_bytes
            self._add_load(name, size_bytes, 1)
        for source, target, size_bytes in self.snapshot.pending_moves(record):
            self.pending[target] += size_bytes
            self._add_load(source, size_bytes, -1)
            self._add_load(target, size_bytes, 1)
        members = list(dict.fromkeys(name for fragment in record.fragments for name in fragment.bookies))
        if record.ledger_id in self.snapshot.busy:
            self.busy[self.snapshot.busy[record.ledger_id]] += 1
        elif record.copy is not None or VACANT in members or any(name not in self.numbers for name in members):
            self.incomplete += 1
        elif may_move(record):
            self.layout.segments.append(segment := self.segment_of(record, members, held))
            if segment.pieces:
                self.irregular[record.ledger_id] = record
            if self.snapshot.promises.to_add(record) is not None:
                short = self.short.setdefault(record.write_quorum, [])
                if len(short) < SHORT_LEDGERS_MAX:
                    short.append(record)

    def _add_load(self, name: str, size_bytes: int, sign: int) -> None:
        if name in self.numbers:
            self.layout.nodes[self.numbers[name]].load += sign * self.layout.unit(size_bytes)

    def segment_of(self, record: LedgerRecord, members: list[str], held: Mapping[str, int]) -> Segment:
        at, sizes = tuple([self.numbers[name] for name in members]), tuple([held.get(name, 0) for name in members])
        eligible = self.eligible(record, mask_of(at))
        pieces = _pieces(record, members) if len(members) > record.write_quorum else ()
        is_striped, limit = bool(pieces) and len(members) == record.ensemble_size, record.rack_members_max
        quorum = record.ack_quorum
        return Segment(record.ledger_id, record.created_us, at, at, sizes, eligible, quorum, limit, pieces, is_striped)

    def _add_disks(self, free_share_min: float) -> None:
        bookies = self.snapshot.bookies
        disks = disks_of(bookies, self._held)
        for node in self.layout.nodes:
            node.room = space.room_bytes(bookies[node.name], self.pending[node.name], free_share_min)
            if self.layout.by_bytes:
                node.load += self.snapshot.open_bytes.get(node.name, 0)
                node.weight, node.offset = disks[node.name].size_bytes, disks[node.name].other_bytes

    def _order_segments(self) -> None:
        """Puts large segments first, which keeps the moves few, and then new ones, which will be kept longest.

        When balancing by segments, every move counts the same, so the small ones come first. The age is taken from the
        creation time, because brokers reserve ids in blocks and use a block for a long time.
        """
        layout = self.layout
        layout.segments.sort(key=lambda segment: segment.ledger_id, reverse=True)
        layout.segments.sort(key=lambda segment: segment.created_us, reverse=True)
        layout.segments.sort(key=lambda segment: _size_class(max(segment.sizes)), reverse=layout.by_bytes)
        for segment in layout.segments:
            for bookie in segment.origin:
                layout.nodes[bookie].own.append(segment)


def _pieces(record: LedgerRecord, members: list[str]) -> tuple[Piece, ...]:
    # With a made-up bookie in each fragment, `bytes_held` returns the sizes by fragment.
    vacant = (VACANT,) * (record.ensemble_size - 1)
    numbered = tuple(Fragment(one.first_entry, (str(n), *vacant)) for n, one in enumerate(record.fragments))
    sizes = replace(record, fragments=numbered).bytes_held()
    sets_per_member = record.write_quorum if record.is_striped else 1
    return tuple(
        (tuple(map(members.index, write_set)), sizes.get(str(n), 0) // sets_per_member)
        for n, one in enumerate(record.fragments)
        for write_set in write_sets(one.bookies, record.write_quorum)
    )


def _size_class(size_bytes: int) -> int:
    """Returns a size class that grows by one each time the size doubles.

    The size of a full segment is about a power of two. The class boundaries lie between such sizes, so that all full
    segments are in the same class.
    """
    return (size_bytes + size_bytes // 2).bit_length()
