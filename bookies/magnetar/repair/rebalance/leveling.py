"""Chooses the copies that bring each bookie to its even share, moving as few bytes as it can.

A bookie above its share has an *excess*, and one below has a *deficit*. The steps go from cheap to expensive:

1. Change the sources and targets of the copies that have to move anyway.
2. Move copies that fit into both an excess and a deficit. Segments that have not moved yet come first, so that a new
   bookie gets data of many ages. Each source gives up neighbouring segments, so that whole files are freed.
3. If racks or existing copies forbid a direct move, pass the excess along the cheapest chain of bookies.
4. Move single copies that do not fit, if that clearly brings the two bookies closer together.

No step raises a disk above the fullest one.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import pairwise

from magnetar.repair.rebalance.layout import Layout, Segment, mask_of, members_of

PASSES_MAX = 4
CHAINS_PER_BOOKIE = 8
"""Limits the number of chains that one pass tries."""
GAP_MIN = 1.5
"""A copy that does not fit moves only if the excess and the deficit together are this many times its size."""


class Leveling:
    """Relocates the copies of a layout whose even shares are set.

    Attributes:
        _excess: The load of each bookie minus the load that it should reach.
        _typical: The load of an average copy.
        _edges: For each bookie, the cost of the cheapest move to each other bookie. Computed on demand.
    """

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._nodes = layout.nodes
        self._bookies = list(members_of(layout.staying))
        self._excess: dict[int, int] = {}
        self._edges: dict[int, dict[int, int]] = {}
        total = sum(layout.unit(segment.sizes[0]) for segment in layout.segments)
        self._typical = max(1, total // max(1, len(layout.segments)))

    def run(self) -> None:
        self._aim(1.0)
        if self._layout.touched:
            self._move_fitting(cost_max=0)
            self._move_along_chains(cost_max=0)
        # If the plan cannot do everything, it takes all bookies the same part of the way.
        self._aim(self._affordable_part())
        self._move_fitting(cost_max=1, unmoved_only=True)
        self._aim(1.0)
        for _ in range(PASSES_MAX):
            before = dict(self._excess)
            self._move_fitting(cost_max=1)
            if self._layout.moves_left <= 0:
                return
            self._move_remainders()
            self._move_along_chains(cost_max=len(self._bookies))
            if self._excess == before:
                return

    def _aim(self, part: float) -> None:
        self._excess = {b: int(part * (self._nodes[b].load - self._nodes[b].even)) for b in self._bookies}

    def _affordable_part(self) -> float:
        layout, needed = self._layout, sum(excess for excess in self._excess.values() if excess > 0)
        affordable = min(layout.moves_left * self._typical, layout.bytes_left if layout.by_bytes else needed)
        return min(1.0, affordable / max(1, needed))

    def _sources(self) -> list[int]:
        """Returns the bookies that have an excess, fullest first."""
        return sorted((b for b in self._bookies if self._excess[b] > 0), key=lambda b: -self._nodes[b].fill())

    def _targets(self, source: int) -> list[int]:
        """Returns the bookies that have a deficit, except those that have to be fuller than the source anyway."""
        level = self._nodes[source].level
        return [b for b in self._bookies if self._excess[b] < 0 and self._nodes[b].level <= level]

    def _relocate(self, segment: Segment, source: int, target: int) -> None:
        unit = self._layout.unit(segment.size_on(source))
        self._layout.relocate(segment, source, target)
        self._excess[source] -= unit
        self._excess[target] += unit

    def _first_allowed(self, segment: Segment, source: int, targets: Iterable[int], cost_max: int) -> int | None:
        layout = self._layout
        allowed = layout.targets(segment, source)
        for target in targets:
            if allowed >> target & 1 and segment.cost(source, target) <= cost_max:  # noqa: SIM102
                if layout.fits(segment, source, target):
                    return target
        return None

    def _move_fitting(self, cost_max: int, *, unmoved_only: bool = False) -> None:
        layout, excess = self._layout, self._excess

        def preference(bookie: int) -> tuple[float, int]:
            return self._nodes[bookie].level, excess[bookie]

        for source in self._sources():
            targets = sorted(self._targets(source), key=preference)
            unit_max = min(excess[source], -min((excess[target] for target in targets), default=0))
            for segment in layout.segments_on(source):
                if unit_max <= 0 or (cost_max and layout.moves_left <= 0):
                    break
                unit, has_moved = layout.unit(segment.size_on(source)), segment.at != segment.origin
                if not 0 < unit <= unit_max or (unmoved_only if has_moved else not cost_max):
                    continue
                target = self._first_allowed(segment, source, (t for t in targets if unit <= -excess[t]), cost_max)
                if target is not None:
                    self._relocate(segment, source, target)
                    targets.sort(key=preference)
                    unit_max = min(excess[source], -min(excess[target] for target in targets))

    def _move_remainders(self) -> None:
        layout, nodes, excess = self._layout, self._nodes, self._excess
        for source in self._sources():
            targets = sorted(self._targets(source), key=excess.__getitem__)
            for segment in sorted(layout.segments_on(source), key=lambda segment: segment.size_on(source)):
                unit = layout.unit(segment.size_on(source))
                if not targets or excess[source] <= 0 or excess[source] - excess[targets[0]] < GAP_MIN * unit:
                    break
                helped = (
                    target
                    for target in targets
                    if excess[source] - excess[target] >= GAP_MIN * unit > 0
                    and nodes[target].fill(unit) < nodes[source].fill()
                )
                target = self._first_allowed(segment, source, helped, 1)
                if target is not None:
                    self._relocate(segment, source, target)
                    targets = sorted(self._targets(source), key=excess.__getitem__)

    # Chains.

    def _move_along_chains(self, cost_max: int) -> None:
        self._edges.clear()
        attempts = CHAINS_PER_BOOKIE * len(self._bookies)
        for source in self._sources():
            while attempts and (chain := self._cheapest_chain(source, cost_max)):
                attempts -= 1
                self._pass_along(chain)

    def _edges_of(self, source: int) -> dict[int, int]:
        if source not in self._edges:
            layout, masks = self._layout, {1: 0, 0: 0, -1: 0}
            for segment in layout.segments_on(source):
                if size_bytes := segment.size_on(source):
                    allowed, origin = layout.targets(segment, source), mask_of(segment.origin)
                    cost = origin >> source & 1
                    masks[cost - 1] |= allowed & origin
                    if not cost or size_bytes <= layout.bytes_left:
                        masks[cost] |= allowed & ~origin
            self._edges[source] = {target: cost for cost, mask in masks.items() for target in members_of(mask)}
        return self._edges[source]

    def _cheapest_chain(self, source: int, cost_max: int) -> tuple[int, ...]:
        """Returns the bookies from the source to a bookie with a deficit, or () if no chain is worth its cost."""
        excess = self._excess
        ends = [end for end in self._targets(source) if excess[source] - excess[end] >= GAP_MIN * self._typical]
        if not ends or excess[source] <= 0:
            return ()
        best: dict[int, tuple[int, tuple[int, ...]]] = {source: (0, (source,))}
        queue = deque([source])
        while queue:
            cost, chain = best[queue.popleft()]
            for target, step in self._edges_of(chain[-1]).items():
                # No chain counts as cheaper than free, which bounds the search.
                total = max(0, cost + step)
                if (target not in best or total < best[target][0]) and target not in chain:
                    best[target] = total, (*chain, target)
                    queue.append(target)
        ends = [end for end in ends if end in best and best[end][0] <= cost_max]
        return best[min(ends, key=lambda end: (best[end][0], excess[end]))][1] if ends else ()

    def _pass_along(self, chain: Sequence[int]) -> None:
        """Moves about the same load over each hop. If that does not help, undoes it and removes the worst hop."""
        wanted = min(self._excess[chain[0]], -self._excess[chain[-1]])
        fullest, spread = self._unevenness(chain)
        for _ in range(2):
            done: list[tuple[Segment, int, int]] = []
            moved = {hop: self._transfer(*hop, wanted, done) for hop in pairwise(chain)}
            least, most = min(moved.values()), max(moved.values())
            new_fullest, new_spread = self._unevenness(chain)
            if least and most - least <= self._typical and new_fullest <= fullest and new_spread < spread:
                return
            for segment, source, target in reversed(done):
                self._relocate(segment, target, source)
            if not least:
                break
            wanted = least if most <= wanted else most
        source, target = max(reversed(moved), key=lambda hop: (not moved[hop], abs(moved[hop] - wanted)))
        if self._edges[source][target] < 1:
            self._edges[source][target] += 1
        else:
            del self._edges[source][target]

    def _unevenness(self, bookies: Sequence[int]) -> tuple[float, int]:
        return max(self._nodes[b].fill() for b in bookies), sum(self._excess[b] ** 2 for b in bookies)

    def _transfer(self, source: int, target: int, wanted: int, done: list[tuple[Segment, int, int]]) -> int:
        """Moves up to the wanted load, or else the smallest copy. Returns the load that was moved."""
        cost_max, moved = self._edges[source][target], 0
        smallest: tuple[int, Segment] | None = None
        for segment in self._layout.segments_on(source):
            unit = self._layout.unit(segment.size_on(source))
            fits = unit <= wanted - moved
            is_smallest = not moved and (smallest is None or unit < smallest[0])
            if unit and (fits or is_smallest) and self._first_allowed(segment, source, (target,), cost_max) is not None:
                smallest = unit, segment
                if fits:
                    self._relocate(segment, source, target)
                    done.append((segment, source, target))
                    moved += unit
        if not moved and smallest is not None:
            moved, segment = smallest
            self._relocate(segment, source, target)
            done.append((segment, source, target))
        return moved
