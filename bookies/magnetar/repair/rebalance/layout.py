"""Tracks where the copies of all segments are while a plan is being made.

The planner may relocate a copy many times. Only the difference between a segment's first and last bookies becomes
moves, so no copy moves twice.

Bookies are numbered, and a set of bookies is a bit mask, because a cluster can have millions of copies.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from magnetar.ledger.placement.domains import Crowding, rack_level, total

Piece = tuple[tuple[int, ...], int]
"""A write set of a segment: the positions of its members in `Segment.at`, and the bytes that each of them stores."""


@dataclass(slots=True, eq=False)
class Segment:
    """A closed ledger that may move.

    Attributes:
        origin: The bookies that store the ledger now.
        at: The bookies that will store it.
        sizes: The size of each copy, in the order of `at`.
        eligible: The bookies that accept the ledger.
        pieces: The write sets, or () if all of them have the same bookies. The copies are then interchangeable.
        is_striped: Whether the pieces are the write sets of a single ensemble.
    """

    ledger_id: int
    created_us: int
    origin: tuple[int, ...]
    at: tuple[int, ...]
    sizes: tuple[int, ...]
    eligible: int
    ack_quorum: int
    rack_members_max: int
    pieces: tuple[Piece, ...]
    is_striped: bool = False

    def size_on(self, bookie: int) -> int:
        return self.sizes[self.at.index(bookie)]

    def ensembles(self) -> Sequence[Sequence[int]]:
        return [[self.at[slot] for slot in slots] for slots, _ in self.pieces] if self.pieces else (self.at,)

    def cost(self, source: int, target: int) -> int:
        """Returns by how much relocating the copy changes the plan's number of moves: 1, 0 or -1."""
        return (target not in self.origin) - (source not in self.origin)


@dataclass(slots=True, eq=False)
class Node:
    """A bookie. Loads are in bytes or copies, depending on the goal.

    Attributes:
        rack: The bookies in the same rack, including this one.
        host: The bookies of that rack on the same host, including this one, or 0 if hosts do not matter.
        weight: The size of the disk.
        offset: What fills the disk besides the load.
        room: The bytes that the bookie can still receive.
        even: The load that the bookie should have.
        level: The fill of the group of bookies that can be made as full as this one.
        own: The movable segments that the bookie stores now, in the order in which they should leave.
        received: The segments that the plan moves here.
    """

    name: str
    rack: int
    host: int = 0
    weight: int = 1
    offset: int = 0
    load: int = 0
    room: int = 0
    even: int = 0
    level: float = 0.0
    own: list[Segment] = field(default_factory=list)
    received: dict[Segment, None] = field(default_factory=dict)

    def fill(self, added: int = 0) -> float:
        return (self.offset + self.load + added) / self.weight


@dataclass(slots=True)
class Layout:
    """The bookies and the movable segments.

    Attributes:
        staying: The bookies that are not being drained.
        bytes_left: How many more bytes the plan may move.
        moves_left: How many more moves the plan may have.
        touched: The segments that were relocated, in order.
        cordoned: The bookies that receive only copies that have to be made and have no equally good place.
    """

    nodes: list[Node]
    staying: int
    by_bytes: bool
    bytes_left: int
    moves_left: int
    segments: list[Segment] = field(default_factory=list)
    touched: dict[Segment, None] = field(default_factory=dict)
    cordoned: int = 0

    def unit(self, size_bytes: int) -> int:
        """Returns what a copy of this size adds to a load."""
        return size_bytes if self.by_bytes else int(size_bytes > 0)

    def exclude(self, ledger_ids: Collection[int]) -> None:
        """Keeps these segments from moving. They still count as load."""
        for segments in (self.segments, *(node.own for node in self.nodes)) if ledger_ids else ():
            segments[:] = [segment for segment in segments if segment.ledger_id not in ledger_ids]

    def segments_on(self, bookie: int) -> Iterator[Segment]:
        """Yields the bookie's segments. The caller may relocate each one before it takes the next."""
        node = self.nodes[bookie]
        yield from list(node.received)
        yield from (segment for segment in node.own if bookie in segment.at)

    def targets(self, segment: Segment, source: int, *, keep_racks: bool = True, with_cordoned: bool = False) -> int:
        """Returns the bookies to which the copy may move without breaking a rule about copies, racks or hosts."""
        nodes, origin, quorum = self.nodes, mask_of(segment.origin), segment.ack_quorum
        eligible = segment.eligible if with_cordoned else segment.eligible & ~self.cordoned
        if segment.pieces:
            allowed = eligible & ~origin | 1 << segment.origin[segment.at.index(source)]
        else:
            allowed = eligible | origin
        for members in segment.ensembles():
            if source not in members:
                continue
            racks = [nodes[member].rack for member in members if member != source]
            own = rack_level(racks.count(nodes[source].rack), quorum)
            for rack in racks:
                count = racks.count(rack)
                if (keep_racks and rack_level(count, quorum) > own) or 0 < segment.rack_members_max <= count:
                    allowed &= ~rack
            if keep_racks and nodes[source].host:
                hosts = [nodes[member].host for member in members if member != source]
                before = own, hosts.count(nodes[source].host)
                for rack, host in zip(racks, hosts, strict=True):
                    if (rack_level(racks.count(rack), quorum), hosts.count(host)) > before:
                        allowed &= ~host
        return allowed & self.staying & ~mask_of(segment.at)

    def is_cordoned(self, bookie: int) -> bool:
        return bool(self.cordoned >> bookie & 1)

    def sharing(self, bookie: int, others: int) -> tuple[int, int]:
        """Returns how many of the other bookies are in the bookie's rack, and how many are on its host."""
        node = self.nodes[bookie]
        return (others & node.rack).bit_count(), (others & node.host).bit_count()

    def crowding(self, bookie: int, others: int, ack_quorum: int) -> Crowding:
        """Returns the bookie's crowding among the other members of a write set."""
        in_rack, on_host = self.sharing(bookie, others)
        return rack_level(in_rack, ack_quorum), on_host

    def crowding_after(self, segment: Segment, source: int, target: int) -> Crowding:
        """Returns the total crowding of the target in the source's write sets, among the members that stay."""
        others = (mask_of(one) & self.staying & ~(1 << source) for one in segment.ensembles() if source in one)
        return total(self.crowding(target, some, segment.ack_quorum) for some in others)

    def fits(self, segment: Segment, source: int, target: int) -> bool:
        """Returns whether the target's disk and the plan's limits allow the move."""
        if target in segment.origin:
            return True
        size_bytes = segment.size_on(source)
        if source in segment.origin and (size_bytes > self.bytes_left or self.moves_left <= 0):
            return False
        return size_bytes <= self.nodes[target].room

    def relocate(self, segment: Segment, source: int, target: int) -> None:
        """Moves a copy. Calling this again with the two bookies swapped undoes it."""
        size_bytes, cost = segment.size_on(source), segment.cost(source, target)
        old, new = self.nodes[source], self.nodes[target]
        segment.at = tuple([target if bookie == source else bookie for bookie in segment.at])
        old.load -= self.unit(size_bytes)
        new.load += self.unit(size_bytes)
        if source not in segment.origin:
            old.room += size_bytes
            del old.received[segment]
        if target not in segment.origin:
            new.room -= size_bytes
            new.received[segment] = None
        self.bytes_left -= cost * size_bytes
        self.moves_left -= cost
        self.touched[segment] = None

    def moves_of(self, segment: Segment) -> list[tuple[int, int]]:
        """Returns the (source, target) pairs that take the segment from its origin to its planned bookies.

        Copies stay on their hosts, or else in their racks, if possible. No move then reduces the number of racks,
        whichever runs first.
        """
        if segment.pieces:
            return [(old, new) for old, new in zip(segment.origin, segment.at, strict=True) if old != new]
        sources = [bookie for bookie in segment.origin if bookie not in segment.at]
        targets = [bookie for bookie in segment.at if bookie not in segment.origin]
        pairs = []
        for source, near in [(b, self.nodes[b].host) for b in sources] + [(b, self.nodes[b].rack) for b in sources]:
            target = next((bookie for bookie in targets if near >> bookie & 1), None)
            if target is not None and source in sources:
                sources.remove(source)
                targets.remove(target)
                pairs.append((source, target))
        origin = mask_of(segment.origin)
        for bookies in (sources, targets):
            bookies.sort(key=lambda bookie: self.sharing(bookie, origin), reverse=True)
        return [*pairs, *zip(sources, targets, strict=True)]

    def ordered_moves(self, segment: Segment) -> list[tuple[int, int]]:
        """Returns the moves of a segment without pieces, in an order in which none of them adds crowding.

        Moves that fit into no such order are undone. Moves off a bookie that leaves are always allowed.
        """
        left, members, ordered = self.moves_of(segment), mask_of(segment.origin), []

        def is_allowed(move: tuple[int, int]) -> bool:
            others = members & self.staying & ~(1 << move[0])
            before, after = (self.crowding(bookie, others, segment.ack_quorum) for bookie in move)
            return after <= before or not self.staying >> move[0] & 1

        while move := next(filter(is_allowed, left), None):
            left.remove(move)
            ordered.append(move)
            members ^= mask_of(move)
        for source, target in left:
            self.relocate(segment, target, source)
        return ordered


def mask_of(bookies: Sequence[int]) -> int:
    mask = 0
    for bookie in bookies:
        mask |= 1 << bookie
    return mask


def members_of(mask: int) -> Iterator[int]:
    while mask:
        lowest = mask & -mask
        yield lowest.bit_length() - 1
        mask ^= lowest
