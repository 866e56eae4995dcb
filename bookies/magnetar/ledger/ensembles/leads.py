"""Decides which open segments end early because a disk runs ahead of the others, and where their shards continue.

New segments go to emptier bookies anyway (see `rotation.py`). That is enough only while the open segments are small
compared with the disks. Otherwise a few disks would be full before the first segment ends.

A disk is *ahead* if it is LEAD fuller than the average of the cluster, of its rack or of its host. Each time it has
taken another STEP of writes, the broker makes a *pass* over the active segments on it:

1. Draw a random replacement for the bookie, weighted by disk size, among those that the racks and hosts allow. The
   bookie itself takes part. The segment stays unless the replacement is clearly emptier, so no segment ends because of
   a bookie that its rack or host needs.
2. Project how full both disks will be once the cluster has filled by another HORIZON.
3. End the segment with the chance that the difference has in the growth of the fuller disk.

On average, one pass thus takes as many writes off the disk as bring it back to the average at the horizon, and no more.
The shards end up spread over the bookies, and need not move again soon. A chance does not depend on who owns the
segment, so many brokers that decide at once have the same effect as one.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from math import inf, log

from magnetar.ledger.placement.disks import file_systems, used_share
from magnetar.ledger.placement.ensemble import Randomness
from magnetar.metadata.model.records import BookieRegistration, BookieState

LEAD = 0.04
LEAD_MIN = 0.005
LEAD_OF_FREE = 1 / 8
"""On a full disk, the lead shrinks to this part of the free space, so that all disks become full together."""
STEP = 0.01
HORIZON = 0.10
"""LEAD, STEP and HORIZON are fractions of a disk."""
SETTLE_S = 3.0
"""After a pass, the reports of the bookies need this long to show its effect."""
PRESSED_SHARE = 0.7
"""From this used fraction on, a disk that is ahead gives up writes even if the others are too slow to take them."""

Rank = Callable[[str], tuple[float, ...]]


class Outlook:
    """How full the disks that accept segments are, and will be. Bookies on one file system have the same figures.

    Args:
        added_bytes: What each bookie has stored since it last reported its disk.
        rates: The bytes per second that each bookie takes from all brokers.

    Attributes:
        used: The used fraction of each disk, without deleted data.
        speeds: The fraction of each disk that is written per second.
        ahead: The bookies whose disks are ahead.
        pressed: Those of them that have little space left.
    """

    def __init__(
        self, bookies: Iterable[BookieRegistration], added_bytes: Mapping[str, float], rates: Mapping[str, float]
    ) -> None:
        writable = (one for one in bookies if one.state is BookieState.WRITABLE and not one.cordoned)
        known = {one.bookie_id: one for one in writable if one.disk_total_bytes > 0}
        self.used: dict[str, float] = {}
        self.speeds: dict[str, float] = {}
        self.sizes: dict[str, float] = {}
        for names in file_systems(known):
            # Each bookie has measured the whole disk, but at different times.
            first = min((known[name] for name in names), key=lambda one: one.available_bytes)
            garbage_bytes = sum(known[name].disk_garbage_bytes or 0 for name in names)
            used = used_share(first, int(added_bytes.get(first.bookie_id, 0)) - garbage_bytes) or 0.0
            speed = sum(rates.get(name, 0.0) for name in names) / first.disk_total_bytes
            for name in names:
                self.used[name], self.speeds[name] = used, speed
                self.sizes[name] = first.disk_total_bytes / len(names)
        total_rate = sum(rates.get(name, 0.0) for name in known)
        self._horizon_s = HORIZON * sum(self.sizes.values()) / total_rate if total_rate else 0.0
        # A large rack or host gets no more copies than a small one, so its disks may never reach the overall average.
        groupings: list[Callable[[str], Hashable]] = [lambda _: "", lambda n: known[n].rack, lambda n: known[n].host]
        averages = [self._averages(group_of) for group_of in groupings]
        self.ahead = {name for name in known if any(self._exceeds(name, some[name]) for some in averages)}
        self.pressed = {name for name in self.ahead if self.used[name] >= PRESSED_SHARE}

    def _averages(self, group_of: Callable[[str], Hashable]) -> dict[str, float]:
        """Returns for each bookie the used fraction of all disks of its group."""
        used, sizes = Counter[Hashable](), Counter[Hashable]()
        for name, size in self.sizes.items():
            used[group_of(name)] += round(self.used[name] * size)
            sizes[group_of(name)] += round(size)
        return {name: used[group_of(name)] / max(1, sizes[group_of(name)]) for name in self.sizes}

    def _exceeds(self, name: str, other_used: float) -> bool:
        used = self.used[name]
        return used - other_used > max(LEAD_MIN, min(LEAD, LEAD_OF_FREE * (1 - used)))

    def chance(self, source: str, target: str) -> float:
        """Returns the part of the source's segments that should leave if each of them drew this target."""
        if target not in self.used or not self._exceeds(source, self.used[target]) or not self.speeds[source]:
            return 0.0
        growth, target_growth = (self.speeds[name] * self._horizon_s for name in (source, target))
        return (self.used[source] + growth - self.used[target] - target_growth) / growth


class Pass:
    """One pass over the segments on the disks that are ahead.

    It can take several reviews. Its outlook stays the same, because the chances are meant for all segments together.

    Attributes:
        shards: The shards that have yet to be decided, the last one first.
    """

    def __init__(self, outlook: Outlook, sources: Collection[str], shards: list[int], rng: Randomness) -> None:
        self.shards = shards
        self._outlook = outlook
        self._rng = rng
        self._chances_max = {one: max(outlook.chance(one, other) for other in outlook.used) for one in sources}

    def successor(
        self, members: tuple[str, ...], draw: Callable[[Rank], tuple[str, ...]], has_capacity: Callable[[str], bool]
    ) -> tuple[str, ...] | None:
        """Returns the bookies on which a shard should continue, or None if its segment stays open.

        Args:
            draw: Chooses an ensemble for the shard, and prefers the bookies with the lowest rank.
            has_capacity: Tells whether a bookie is fast enough to take the shard in addition.
        """
        # One number serves all members, so that few segments end, and each of them leaves several disks.
        outlook, luck, found = self._outlook, self._rng.random(), members
        sources = [name for name in members if self._chances_max.get(name, 0.0) > luck]
        for source in sorted(sources, key=lambda _: self._rng.random()):
            drawn = draw(self._at_random(set(found) - {source}))
            targets = set(drawn) - set(found)
            if source in drawn or source not in found or not targets.isdisjoint(members):
                continue
            is_urgent = source in outlook.pressed
            if all(outlook.chance(source, name) > luck and (is_urgent or has_capacity(name)) for name in targets):
                found = drawn
        return None if found is members else found

    def _at_random(self, staying: Collection[str]) -> Rank:
        """Ranks the staying members first. Each other bookie comes next with a chance in proportion to its disk."""
        draws = {name: -log(1 - self._rng.random()) / size for name, size in self._outlook.sizes.items()}
        return lambda name: (name not in staying, draws.get(name, inf))


class Leads:
    """Decides when one broker makes a pass."""

    def __init__(self, rng: Randomness) -> None:
        self._rng = rng
        self._written: dict[str, float] = {}
        """The fraction of each disk that was written since the last pass over it."""
        self._pass: Pass | None = None
        self._settled_at = -inf

    def follow(self, outlook: Outlook, elapsed_s: float) -> None:
        self._written = {name: self._written.get(name, 0.0) + one * elapsed_s for name, one in outlook.speeds.items()}

    def due_pass(self, outlook: Outlook, members: Mapping[int, Collection[str]], now: float) -> Pass | None:
        """Returns the unfinished pass, or a new one if it is due. `members` has the active shards, busiest first."""
        if (self._pass is None or not self._pass.shards) and now >= self._settled_at:
            sources = {name for name in outlook.ahead if self._written[name] >= STEP}
            self._written.update(dict.fromkeys(sources, 0.0))
            shards = [shard for shard, names in members.items() if not sources.isdisjoint(names)] if sources else []
            self._pass = Pass(outlook, sources, shards[::-1], self._rng) if shards else None
        return self._pass if self._pass is not None and self._pass.shards else None

    def shards_moved(self, now: float) -> None:
        self._settled_at = now + SETTLE_S
