"""Decides from the reports of the bookies which of them are slow, and which have more writes than they can take.

A bookie is *late* if its probes or its small commits take much longer than those of most bookies. Both are the shortest
of several samples, so a pause of the broker makes no bookie late. If most bookies are late, none is.

A bookie is *saturated* if it commits all the time, and the size of its commits determines their duration. More disks
then help. They do not if every fsync is slow, or if the broker is short of CPU time, and neither counts here.

A late bookie is also saturated if it takes more writes than any punctual one. Otherwise it becomes *slow*.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from statistics import median_low

from magnetar.ledger.transport.bookie_rpc import SMALL_COMMIT_BYTES, DiskLoad

LATE_FACTOR = 5
LATE_MARGIN_S = 0.05
SLOW_AFTER_S = 6.0
"""A bookie must be late for this long, in which the others report whether they have become late as well."""
HOLD_S = 10.0
HOLD_MAX_S = 600.0
"""A slow bookie must be punctual for HOLD_S. That time doubles, up to this limit, if it becomes slow again soon."""
BUSY_SHARE = 0.8
SATURATED_AFTER_S = 0.9
HEAVY_BYTES_PER_S = 50e6
"""At this rate, a link or a bookie's CPU may be the limit. Frames are full anyway, so more bookies cost nothing."""
LOADED_BYTES_PER_S = 1e6
"""A lower rate does not explain why a bookie is late."""
ROUND_TRIPS = 3


@dataclass(slots=True)
class _Bookie:
    load: DiskLoad
    round_trips_s: deque[float] = field(default_factory=lambda: deque(maxlen=ROUND_TRIPS))
    late_since: float = inf
    saturated_since: float = inf
    slow_until: float = -inf
    hold_s: float = HOLD_S


class Conditions:
    """What one broker knows about the bookies.

    Attributes:
        silent: The bookies that did not respond to their last probe.
        slow: The slow bookies, as of the last call of `update`.
        saturated: The saturated bookies, as of that call.
        needs_tests: Whether a verdict depends on the small commits of bookies that may have none of their own.
    """

    def __init__(self) -> None:
        self._bookies: dict[str, _Bookie] = {}
        self.silent: set[str] = set()
        self.slow: set[str] = set()
        self.saturated: set[str] = set()
        self.needs_tests = False

    @property
    def are_known(self) -> bool:
        """Whether the broker would notice a saturated bookie."""
        return bool(self._bookies)

    @property
    def avoided(self) -> set[str]:
        return self.slow | self.silent

    def is_suspected(self, name: str) -> bool:
        """Returns whether the bookie is late, but not yet slow.

        Such a bookie must be probed in every round. Otherwise a single late sample, such as the first one after its
        restart, would last long enough to make it slow.
        """
        return name in self._bookies and self._bookies[name].late_since != inf and name not in self.slow

    def loads(self) -> dict[str, DiskLoad]:
        return {name: bookie.load for name, bookie in self._bookies.items()}

    def responded(self, name: str, load: DiskLoad, round_trip_s: float) -> None:
        self.silent.discard(name)
        bookie = self._bookies.setdefault(name, _Bookie(load))
        bookie.load = load
        bookie.round_trips_s.append(round_trip_s)

    def keep_only(self, names: Collection[str]) -> None:
        self._bookies = {name: bookie for name, bookie in self._bookies.items() if name in names}
        for some in (self.silent, self.slow, self.saturated):
            some.intersection_update(names)

    def update(self, now: float) -> None:
        for name in self.silent & self._bookies.keys():
            self._bookies[name].late_since = inf  # The time that a restart takes is no evidence of a slow bookie.
        bookies = {name: bookie for name, bookie in self._bookies.items() if name not in self.silent}
        syncs = {name: bookie.load.sync_s for name, bookie in bookies.items() if bookie.load.sync_s is not None}
        usual_sync_s = median_low(syncs.values()) if 2 * len(syncs) > len(bookies) else inf
        late = {name for name, sync_s in syncs.items() if _is_late(sync_s, usual_sync_s)}
        trips = {name: min(bookie.round_trips_s) for name, bookie in bookies.items()}
        usual_trip_s = median_low(trips.values()) if trips else inf
        late.update(name for name, trip_s in trips.items() if _is_late(trip_s, usual_trip_s))
        most_punctual = max((one.load.bytes_per_s for name, one in bookies.items() if name not in late), default=0)
        for name, bookie in bookies.items():
            if name in late:
                is_saturated = bookie.load.bytes_per_s > max(LOADED_BYTES_PER_S, most_punctual / BUSY_SHARE)
            else:
                is_saturated = _is_saturated(bookie.load, usual_sync_s)
            bookie.saturated_since = min(now, bookie.saturated_since) if is_saturated else inf
            _follow_lateness(bookie, name in late and not is_saturated, now)
        self.slow = {name for name, bookie in self._bookies.items() if now < bookie.slow_until}
        self.saturated = {name for name, one in bookies.items() if now - one.saturated_since >= SATURATED_AFTER_S}
        self.needs_tests = any(_is_doubtful(bookie.load) for bookie in bookies.values()) or bool(self.slow)


def _is_late(own_s: float, usual_s: float) -> bool:
    return own_s >= LATE_FACTOR * usual_s + LATE_MARGIN_S


def _has_large_commits(load: DiskLoad) -> bool:
    return load.busy_share >= BUSY_SHARE and load.bytes_per_s * load.commit_s > SMALL_COMMIT_BYTES


def _is_saturated(load: DiskLoad, usual_sync_s: float) -> bool:
    if load.bytes_per_s >= HEAVY_BYTES_PER_S:
        return True
    return _has_large_commits(load) and load.sync_s is not None and load.commit_s >= 2 * min(load.sync_s, usual_sync_s)


def _is_doubtful(load: DiskLoad) -> bool:
    return _has_large_commits(load) or max(load.commit_s, load.sync_s or 0.0) >= LATE_MARGIN_S


def _follow_lateness(bookie: _Bookie, is_late: bool, now: float) -> None:
    bookie.late_since = min(now, bookie.late_since) if is_late else inf
    if is_late and now < bookie.slow_until:
        bookie.slow_until = now + bookie.hold_s
    elif now - bookie.late_since >= SLOW_AFTER_S:
        has_relapsed = now - bookie.slow_until < HOLD_MAX_S
        bookie.hold_s = min(2 * bookie.hold_s, HOLD_MAX_S) if has_relapsed else HOLD_S
        bookie.slow_until = now + bookie.hold_s
