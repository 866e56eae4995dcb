"""Keeps a broker's order of preference for the bookies, and changes it so that their disks fill evenly.

A broker writes to the first bookies of its order that the racks allow. Once one of them is ahead of its even share, the
order changes, and the segments that begin afterwards go to emptier bookies. No segment ends for this, unless that is
too slow (see `leads.py`).

1. The broker writes to both the former and the new bookies until the old segments have ended. That time is the *tail*.
   The next change waits for it, and for twice as long again. A lead that is a noticeable part of a disk shortens that.
2. Brokers decide independently. The smaller a broker's part of the traffic is, the fewer candidates it considers, and
   the more its choice among them is random. It skips those that already take far more than their share of the writes.
3. A bookie that joins is a candidate at once.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from math import inf, log

from magnetar.ledger.placement.disks import disks_of, needed_bytes
from magnetar.ledger.placement.ensemble import Randomness, weights_of
from magnetar.metadata.model.records import BookieRegistration

LEAD_SHARE = 0.01
"""A bookie is ahead once it holds this much more than its even share."""
LEAD_SEGMENTS = 2
"""The difference must also be this many full segments, so that a new cluster does not rotate all the time."""
NOTICEABLE_SHARE = 0.01
URGENT_LEAD_SHARE = 0.025
"""A lead of NOTICEABLE_SHARE of a disk waits only for the tail, or not at all if it is this much of the share."""
TAIL_SHARE = 0.25
"""The tail is over when the former bookies get this much of what they got before."""
DWELL_FACTOR = 2
CONSIDERED_MIN = 0.05
NOISE_SHARE = 0.03
"""Candidates look fuller by a random part of their share, up to this one for a broker with little of the traffic."""
OVERLOAD_FACTOR = 2
ABSENT_KEPT = 64


class Fills:
    """How full the disks are, and how fast they fill.

    Args:
        added_bytes: What each bookie has stored since it last reported its disk.
        rates: The bytes per second that each bookie takes from all brokers.

    Attributes:
        shares: The used fraction of each disk. Files that all disks have, such as the operating system's, do not count.
        even: The fraction that each disk would have if the bookies were even.
    """

    def __init__(
        self, bookies: Mapping[str, BookieRegistration], added_bytes: Mapping[str, float], rates: Mapping[str, float]
    ) -> None:
        found = disks_of(bookies, {})
        self.sizes = {name: disk.size_bytes for name, disk in found.items()}
        self.rates = {name: rates.get(name, 0.0) for name in bookies}
        used = {n: max(0, needed_bytes(b)) + found[n].other_bytes + added_bytes.get(n, 0.0) for n, b in bookies.items()}
        self.shares = {name: used[name] / self.sizes[name] for name in bookies}
        rack_used, rack_size = dict.fromkeys((one.rack for one in bookies.values()), 0.0), Counter[str]()
        for name, bookie in bookies.items():
            rack_used[bookie.rack] += used[name]
            rack_size[bookie.rack] += self.sizes[name]
        size = max(1, rack_size.total())
        overall = sum(rack_used.values()) / size
        # A large rack gets no more copies than a small one, so its bookies may never reach the overall level.
        self.even = {n: min(overall, rack_used[b.rack] / rack_size[b.rack]) for n, b in bookies.items()}
        self.total_rate = sum(self.rates.values())
        self._fair_rate_per_byte = self.total_rate / size

    def gain(self, name: str, own_rate: float, horizon_s: float) -> float:
        """Returns the fraction of its disk that the bookie gains on the others by the writes of other brokers."""
        return (max(0.0, self.rates[name] - own_rate) / self.sizes[name] - self._fair_rate_per_byte) * horizon_s

    def is_overloaded(self, name: str, own_rate: float) -> bool:
        return self.rates[name] > max(own_rate, OVERLOAD_FACTOR * self._fair_rate_per_byte * self.sizes[name])


class Rotation:
    """The order of one broker.

    Attributes:
        order: The bookies, the most preferred first. It includes some that are not registered at present.
    """

    def __init__(self, rng: Randomness, segment_bytes: int) -> None:
        self.order: list[str] = []
        self._rng = rng
        self._least_bytes = LEAD_SEGMENTS * segment_bytes
        self._joined: set[str] = set()
        self._former: dict[str, tuple[float, float]] = {}
        """When the broker left each bookie whose tail is not over, and how much it wrote to it per second then."""
        self._dwells_until = -inf
        self._tail_s = 0.0
        self._own_part = 1.0
        self._promises: dict[int, tuple[tuple[str, ...], float]] = {}
        """The bookies of each shard's newest segment, and the bytes that each of them will probably still get."""
        self._promised: dict[str, float] = {}
        """The sum of the promises for each bookie."""

    def follow(self, bookies: Collection[BookieRegistration]) -> None:
        """Appends the new bookies in a random order that is weighted by free space, and the absent ones after them."""
        weights = weights_of({bookie.bookie_id: bookie for bookie in bookies})
        new = sorted(weights.keys() - set(self.order))
        draws = {name: -log(1 - self._rng.random()) / weights[name] for name in new}
        if self.order:
            self._joined.update(new)
        absent = [name for name in self.order if name not in weights][:ABSENT_KEPT]
        self.order = [name for name in self.order if name in weights] + sorted(new, key=draws.__getitem__) + absent

    def put_first(self, names: Iterable[str]) -> None:
        self.order = list(dict.fromkeys([*names, *self.order]))

    def placed(self, shard_id: int, members: tuple[str, ...], expected_bytes: float) -> None:
        """Takes note of a new segment. Many may begin at once, long before the disks show their size."""
        if (former := self._promises.pop(shard_id, None)) is not None:
            self._add_promised(former[0], -former[1])
        self._promises[shard_id] = members, expected_bytes
        self._add_promised(members, expected_bytes)

    def written(self, sizes: Mapping[int, float]) -> None:
        """Takes note of the bytes that each active shard has added to each of its bookies since the last call."""
        before, self._promises, self._promised = self._promises, {}, {}
        for shard_id, (members, size_bytes) in before.items():
            if (left := size_bytes - sizes.get(shard_id, inf)) > 0:
                self.placed(shard_id, members, left)

    def _add_promised(self, members: Iterable[str], size_bytes: float) -> None:
        for name in members:
            self._promised[name] = self._promised.get(name, 0.0) + size_bytes

    def review(self, current: Collection[str], own: Mapping[str, float], fills: Fills, now: float) -> bool:
        """Changes the order if a bookie is ahead or has joined, and returns whether it did.

        Args:
            current: The bookies that get the broker's new segments.
            own: The bytes per second that this broker writes to each bookie.
        """
        self._follow_tails(current, own, now)
        members = [name for name in self.order if name in current and name in fills.shares]
        own_rate = max(own.values(), default=0.0)
        own_part = self._own_part = min(1.0, sum(own.values()) / fills.total_rate) if fills.total_rate else 1.0
        joined, self._joined = self._joined & fills.shares.keys(), set()
        leads = {name: lead for name in members if (lead := self._lead(name, own, fills))}
        due = [name for name, lead in leads.items() if self._is_due(lead, fills.even[name], now)]
        if not joined and not due:
            return False
        part = CONSIDERED_MIN + 3 * own_part
        others = (name for name in self.order if name in fills.shares and name not in current)
        candidates = [name for name in others if self._rng.random() < part and not fills.is_overloaded(name, own_rate)]
        if joined.intersection(candidates):
            leaving = members
        elif due and candidates:
            leaving = list(leads)
        else:
            return False
        noise = {name: self._rng.random() * NOISE_SHARE * (1 - own_part) * fills.even[name] for name in candidates}
        ranked = sorted([*leaving, *candidates], key=lambda n: self._projected(n, own, fills) + noise.get(n, 0.0))
        self.put_first([*(name for name in members if name not in leaving), *ranked])
        self._former.update((name, (now, own.get(name, 0.0))) for name in leaving)
        return True

    def _projected(self, name: str, own: Mapping[str, float], fills: Fills) -> float:
        # The segments of all brokers may begin at the same time, and another one may have chosen the same bookie.
        promised = (2 - self._own_part) * self._promised.get(name, 0.0) / fills.sizes[name]
        return fills.shares[name] + promised + fills.gain(name, own.get(name, 0.0), self._tail_s)

    def _lead(self, name: str, own: Mapping[str, float], fills: Fills) -> float:
        """Returns by what fraction of its disk the bookie will be ahead of its even share, or 0 if that is little."""
        lead = self._projected(name, own, fills) - fills.even[name]
        return lead if lead > max(LEAD_SHARE * fills.even[name], self._least_bytes / fills.sizes[name]) else 0.0

    def _is_due(self, lead: float, even: float, now: float) -> bool:
        if lead > NOTICEABLE_SHARE:
            return not self._former or lead > URGENT_LEAD_SHARE * even
        return not self._former and now >= self._dwells_until

    def _follow_tails(self, current: Collection[str], own: Mapping[str, float], now: float) -> None:
        for name, (left_at, rate) in list(self._former.items()):
            is_over = own.get(name, 0.0) <= TAIL_SHARE * rate
            if is_over or name in current:
                del self._former[name]
                self._tail_s = now - left_at if is_over else self._tail_s
                self._dwells_until = max(self._dwells_until, now + DWELL_FACTOR * (now - left_at))
