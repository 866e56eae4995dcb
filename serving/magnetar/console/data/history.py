"""The history behind the console's charts: traffic, backlogs and events.

Its size is bounded: SERIES_MAX series at three resolutions take 8 MB. A series is the traffic of one topic or the
backlog of one subscription. If there are too many, the series that are no longer among the busiest topics or the
largest backlogs are evicted first.

Pure: this module does no I/O.
"""

from array import array
from collections import OrderedDict, deque
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from math import isnan, nan
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from magnetar.client import BookieDescription, BrokerDescription, ClusterTraffic

BUSIEST = 200
"""The number of topics, and the number of subscriptions, that are recorded."""

SERIES_MAX = 400
EVENTS_MAX = 200


@dataclass(frozen=True, slots=True)
class Resolution:
    """A chart resolution, which keeps `points` points of `step_s` seconds each."""

    name: str
    step_s: int
    points: int


FINE = Resolution("2 h", 10, 720)
COARSE = Resolution("3 days", 300, 864)
HOURS = Resolution("5 weeks", 3600, 840)
RESOLUTIONS = (FINE, COARSE, HOURS)

CLUSTER = "cluster"
"""The key of the whole cluster's traffic. A topic's key is its name, and a backlog's key is (topic, subscription)."""


@dataclass(frozen=True, slots=True)
class Event:
    time: datetime
    text: str


@dataclass(slots=True)
class Ring:
    """A ring buffer with two numbers for each of the last `points` steps. Each step keeps the largest values seen."""

    points: int
    step: int
    first: array[float]
    second: array[float]

    @classmethod
    def empty(cls, points: int) -> Ring:
        return cls(points, -1, array("f", [nan]) * points, array("f", [nan]) * points)

    def add(self, step: int, first: float, second: float) -> None:
        if self.step < 0:
            self.step = step - 1  # Nothing is known about earlier steps.
        if step <= self.step - self.points:
            # The clock was set back while no console was running. The recorded points lie in the future, and the chart
            # would stay empty until then.
            self.step = step - self.points
        for missed in range(max(self.step + 1, step - self.points + 1), step + 1):
            self.first[missed % self.points] = self.second[missed % self.points] = nan
        self.step = max(self.step, step)
        place = step % self.points
        self.first[place] = first if isnan(self.first[place]) else max(first, self.first[place])
        self.second[place] = second if isnan(self.second[place]) else max(second, self.second[place])

    def until(self, step: int) -> tuple[list[float], list[float]]:
        """Returns both series up to this step, oldest point first. Unknown points are NaN."""
        steps = range(step - self.points + 1, step + 1)
        known = range(self.step - self.points + 1, self.step + 1)
        return (
            [self.first[one % self.points] if one in known else nan for one in steps],
            [self.second[one % self.points] if one in known else nan for one in steps],
        )


class TrafficHistory:
    """The recorded traffic, backlogs and server events. Times are seconds from `history_clock.now_s`.

    Attributes:
        series_of: The rings of each key, one for each resolution.
        servers: The last seen state of each server.
    """

    def __init__(self) -> None:
        self.series_of: OrderedDict[Hashable, tuple[Ring, ...]] = OrderedDict()
        self.servers: dict[str, str] | None = None
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)

    def add(self, now_s: float, traffic: ClusterTraffic) -> None:
        """Records the published and delivered bytes per second, and the backlogs in messages and bytes."""
        self._add_zeros(now_s, traffic)
        self._add(CLUSTER, now_s, traffic.bytes_per_s, traffic.delivered_bytes_per_s)
        for topic in traffic.topics:
            self._add(topic.topic, now_s, topic.bytes_per_s, topic.delivered_bytes_per_s)
        for one in traffic.behind:
            self._add((one.topic, one.subscription), now_s, one.messages, one.bytes)
        self.series_of.move_to_end(CLUSTER)
        while len(self.series_of) > SERIES_MAX:
            self.series_of.popitem(last=False)

    def see_servers(
        self, now: datetime, brokers: Iterable[BrokerDescription], bookies: Iterable[BookieDescription]
    ) -> None:
        """Records an event for each server whose state has changed since the last call."""
        states = {f"broker {one.id}": one.state for one in brokers}
        states |= {f"bookie {one.id}": one.state for one in bookies}
        before, self.servers = self.servers, states
        if before is not None:
            self.events.extend(Event(now, text) for text in _changes(before, states))

    def series(self, key: Hashable, now_s: float, resolution: Resolution) -> tuple[list[float], list[float]]:
        """Returns both series of a key, or empty lists if the key is unknown."""
        rings = self.series_of.get(key)
        if rings is None:
            return [], []
        return rings[RESOLUTIONS.index(resolution)].until(int(now_s // resolution.step_s))

    def growth_per_s(self, topic: str, subscription: str, now_s: float) -> float | None:
        """Returns a backlog's growth over the last minutes in messages per second, or None if not known yet."""
        messages, _ = self.series((topic, subscription), now_s, FINE)
        known = [(index, value) for index, value in enumerate(messages[-TREND_POINTS:]) if not isnan(value)]
        if len(known) < TREND_POINTS // 2:
            return None
        (first, old), (last, new) = known[0], known[-1]
        return (new - old) / ((last - first) * FINE.step_s)

    def _add_zeros(self, now_s: float, traffic: ClusterTraffic) -> None:
        """Lets the lines of idle topics drop to 0, because the cluster omits those topics.

        If the list is truncated or a broker did not respond, an omitted rate is unknown, and the line gets a gap. An
        omitted backlog always leaves a gap, because brokers do not measure every backlog.
        """
        if len(traffic.topics) >= BUSIEST or traffic.silent:
            return
        for key, rings in self.series_of.items():
            if isinstance(key, str):
                for ring, resolution in zip(rings, RESOLUTIONS, strict=True):
                    ring.add(int(now_s // resolution.step_s), 0.0, 0.0)  # A step keeps its largest value.

    def _add(self, key: Hashable, now_s: float, first: float, second: float) -> None:
        rings = self.series_of.get(key)
        if rings is None:
            rings = self.series_of[key] = tuple(Ring.empty(one.points) for one in RESOLUTIONS)
        self.series_of.move_to_end(key)
        for ring, resolution in zip(rings, RESOLUTIONS, strict=True):
            ring.add(int(now_s // resolution.step_s), first, second)


TREND_POINTS = 30
"""The number of points from which a backlog's trend is calculated. They cover five minutes."""


def _changes(before: Mapping[str, str], after: Mapping[str, str]) -> Iterable[str]:
    for server in sorted(before.keys() | after.keys()):
        old, new = before.get(server), after.get(server)
        if new is None:
            yield f"{server} left"
        elif old is None:
            yield f"{server} joined"
        elif old != new:
            yield f"{server} is {new.lower().replace('_', '-')}"
