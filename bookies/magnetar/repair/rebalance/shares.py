"""Computes the even shares: the loads that make the fullest disk as empty as possible, then the next one, and so on.

Segments are treated as divisible here. Those with the same rules form a *class*, and the copies of a class are a flow
from the class through the racks and hosts to the bookies. For a class whose segments have the total size S, and E
copies each in K racks and on H hosts, the capacities are:

| Edge | Capacity | Rule |
|---|---|---|
| class to rack | S | This edge carries the first copy in each rack. |
| class to spare | (E - K) S | Only this many copies may be a rack's second or later copy. |
| spare to rack | (limit - 1) S | Strict placement, or staying below an ack quorum, limits the copies in a rack. |
| rack to host | S | This edge carries the first copy on each host. |
| rack to its spare | (E - H) S | Only this many copies may be a host's second or later copy. |
| that spare to host | (most - 1) S | No host gets more copies of a segment than one has now. |
| host to bookie | at most S | A bookie has at most one copy, and only of segments that it accepts or already has. |

If hosts do not matter, racks lead directly to their bookies. The current placement is such a flow, which is
improved as follows:

1. Find the loads with which all disks of a group would be equally full. At first, all bookies are one group.
2. Push as much flow as possible from the bookies above these loads to the bookies below.
3. If an excess remains, the bookies that it can reach have to be fuller than the rest. Repeat with both groups.

The size of the network does not depend on the number of segments.

Pure: this module does no I/O.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from magnetar.repair.rebalance.layout import Layout, Node, Segment, mask_of, members_of
from magnetar.repair.space import UNLIMITED

_Network = defaultdict[Hashable, Counter[Hashable]]
"""The remaining capacity of each edge. A bookie's vertex is its number."""


class _Rules(NamedTuple):
    """What the segments of a class have in common."""

    copies: int
    racks: int
    rack_members_max: int
    hosts: int
    host_members_max: int


@dataclass(slots=True)
class _Class:
    """The total size of a class, its load on each bookie, and its size by the set of bookies that may store it."""

    size: int = 0
    loads: Counter[int] = field(default_factory=Counter)
    by_allowed: Counter[int] = field(default_factory=Counter)


def set_even_shares(layout: Layout) -> None:
    """Sets `even` and `level` of the bookies that stay."""
    nodes, network = layout.nodes, _network(layout)
    groups = [list(members_of(layout.staying))] if layout.staying else []
    ceilings = {}
    for bookie in members_of(layout.staying):
        node = nodes[bookie]
        node.even = node.load
        ceilings[bookie] = node.load + (max(0, node.room) if layout.by_bytes or node.room <= 0 else UNLIMITED)
    while groups:
        group = groups.pop()
        level, wanted = _equal_fill(nodes, group, ceilings)
        reached = _push(network, nodes, wanted)
        if fuller := [bookie for bookie in group if bookie in reached]:
            groups += [fuller, [bookie for bookie in group if bookie not in reached]]
        for bookie in group:
            nodes[bookie].level = level


def ideal_shares(layout: Layout, open_segments: Sequence[Segment]) -> list[int] | None:
    """Returns the even shares if the open segments, and each fragment on its own, could move as well.

    Otherwise a cluster would look even because its data cannot move yet. Returns None if there is no such data. This
    overwrites the results of `set_even_shares`.
    """
    if not layout.by_bytes or not (open_segments or any(one.pieces and not one.is_striped for one in layout.segments)):
        return None
    segments = [part for segment in (*layout.segments, *open_segments) for part in _fragments(segment)]
    set_even_shares(replace(layout, segments=segments))
    return [node.even for node in layout.nodes]


def _fragments(segment: Segment) -> Iterator[Segment]:
    if not segment.pieces or segment.is_striped:
        yield segment
        return
    for slots, size_bytes in segment.pieces:
        at, origin = (tuple([some[slot] for slot in slots]) for some in (segment.at, segment.origin))
        yield replace(segment, at=at, origin=origin, sizes=(size_bytes,) * len(slots), pieces=())


def _classes(layout: Layout) -> dict[_Rules, _Class]:
    alike: Counter[tuple[int, int, int]] = Counter()
    for segment in layout.segments:
        at = mask_of(segment.at)
        others = (segment.eligible & ~layout.cordoned | mask_of(segment.origin)) & ~at
        if segment.is_striped:
            # Its write sets cannot move apart. They keep their racks roughly if no rack gets more members than one has.
            most = max((layout.nodes[bookie].rack & at).bit_count() for bookie in segment.at)
            alike[at, others, most] += layout.unit(min(segment.sizes))
        elif segment.pieces and layout.by_bytes:
            for members, (_, size_bytes) in zip(segment.ensembles(), segment.pieces, strict=True):
                alike[mask_of(members), others, _rack_limit(layout, segment, members)] += size_bytes
        else:
            alike[at, others, _rack_limit(layout, segment, segment.at)] += layout.unit(min(segment.sizes))
    classes: defaultdict[_Rules, _Class] = defaultdict(_Class)
    for (at, others, limit), size in alike.items():
        members = list(members_of(at & layout.staying))
        racks, hosts = {layout.nodes[b].rack for b in members}, Counter(layout.nodes[b].host for b in members)
        rules = _Rules(len(members), len(racks), limit or len(members), len(hosts), max(hosts.values(), default=0))
        found = classes[rules]
        found.size += size
        found.by_allowed[(at | others) & layout.staying] += size
        for bookie in members:
            found.loads[bookie] += size
    return classes


def _rack_limit(layout: Layout, segment: Segment, members: Sequence[int]) -> int:
    """Returns the most members that a rack may get, or 0. With an ack quorum of two, counting racks is enough."""
    if segment.rack_members_max or segment.ack_quorum <= 2:
        return segment.rack_members_max
    most = max((layout.nodes[bookie].rack & mask_of(members)).bit_count() for bookie in members)
    return segment.ack_quorum - 1 if most < segment.ack_quorum else 0


def _network(layout: Layout) -> _Network:
    network: _Network = defaultdict(Counter)

    def connect(start: Hashable, end: Hashable, capacity: int, flow: int) -> None:
        network[start][end], network[end][start] = capacity - flow, flow

    def fan_out(start: Hashable, found: _Class, groups: Iterable[int], spares: int, members_max: int) -> None:
        """Connects `start` to the vertex `(start, group)` of each rack or host."""
        spare, spare_flow = (start, "spare"), 0
        for group in groups:
            load = sum(found.loads[bookie] for bookie in members_of(group))
            first = min(load, found.size)
            spare_flow += load - first
            connect(start, (start, group), found.size, first)
            connect(spare, (start, group), (members_max - 1) * found.size, load - first)
        connect(start, spare, spares * found.size, spare_flow)

    racks = dict.fromkeys(node.rack & layout.staying for node in layout.nodes)
    for key, found in _classes(layout).items():
        refused: Counter[int] = Counter()
        for allowed, size in found.by_allowed.items():
            for bookie in members_of(layout.staying & ~allowed):
                refused[bookie] += size
        fan_out(key, found, racks, key.copies - key.racks, key.rack_members_max)
        for rack in racks:
            host_of = {bookie: layout.nodes[bookie].host & layout.staying for bookie in members_of(rack)}
            if any(host_of.values()):
                fan_out(
                    (key, rack), found, dict.fromkeys(host_of.values()), key.copies - key.hosts, key.host_members_max
                )
            for bookie, host in host_of.items():
                start = ((key, rack), host) if host else (key, rack)
                connect(start, bookie, found.size - refused[bookie], found.loads[bookie])
    return network


def _equal_fill(
    nodes: Sequence[Node], group: Sequence[int], ceilings: Mapping[int, int]
) -> tuple[float, dict[int, int]]:
    """Divides the group's load so that all disks below their ceilings are equally full. Returns that fill, too."""
    used = sum(nodes[bookie].even + nodes[bookie].offset for bookie in group)
    weight = sum(nodes[bookie].weight for bookie in group)
    level, loads = 0.0, {}
    order = sorted(group, key=lambda bookie: (ceilings[bookie] + nodes[bookie].offset) / nodes[bookie].weight)
    for bookie in order:
        node, level = nodes[bookie], used / weight
        loads[bookie] = min(ceilings[bookie], used * node.weight // weight - node.offset)
        used -= loads[bookie] + node.offset
        weight -= node.weight
    loads[order[-1]] += used
    return level, loads


def _push(network: _Network, nodes: Sequence[Node], wanted: Mapping[int, int]) -> set[Hashable]:
    """Brings `even` as close to the wanted loads as possible. Returns the vertices that any excess still reaches."""
    while True:
        queue: list[Hashable] = [bookie for bookie, load in wanted.items() if nodes[bookie].even > load]
        previous = {vertex: vertex for vertex in queue}
        for vertex in queue:
            if isinstance(vertex, int) and nodes[vertex].even < wanted.get(vertex, 0):
                break
            for following, capacity in network[vertex].items():
                if capacity > 0 and following not in previous:
                    previous[following] = vertex
                    queue.append(following)
        else:
            return set(previous)
        edges: list[tuple[Hashable, Hashable]] = []
        source: Hashable = vertex
        while previous[source] != source:
            edges.append((previous[source], source))
            source = previous[source]
        assert isinstance(source, int)
        excess, deficit = nodes[source].even - wanted[source], wanted[vertex] - nodes[vertex].even
        amount = min(excess, deficit, *(network[start][end] for start, end in edges))
        nodes[source].even -= amount
        nodes[vertex].even += amount
        for start, end in edges:
            network[start][end] -= amount
            network[end][start] += amount
