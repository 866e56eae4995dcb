"""Checks what applications saw, through switches and failovers, against the guarantees of geo-replication.

A *period* is the time between two changes of the primary. The value of a message is `PERIOD:NUMBER`.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

KEYS = 16


def period_of(value: str) -> int:
    return int(value.partition(":")[0])


@dataclass
class History:
    """The events of one topic.

    Attributes:
        events: For each kind of event, the period in which it happened and its value, in order.
        stored: The values that each cluster has at the end, in the order of reading.
    """

    topic: str
    events: dict[str, list[tuple[int, str]]] = field(default_factory=lambda: defaultdict(list))
    stored: dict[str, list[str]] = field(default_factory=dict)

    def values(self, event: str) -> set[str]:
        return {value for _, value in list(self.events[event])}

    def count(self, event: str, period: int) -> int:
        return sum(when == period for when, _ in list(self.events[event]))

    def repeated(self) -> int:
        return len(self.events["received"]) - len(self.values("received"))

    def violations(self, failovers: Sequence[int]) -> Iterator[str]:
        """Yields each broken guarantee. `failovers` has the periods that ended with a failover."""
        confirmed = self.values("confirmed")
        for cluster, values in self.stored.items():
            twice = {value for value, count in Counter(values).items() if count > 1}
            if self.topic == "scheduled":  # A failover may publish a due message again.
                twice = {value for value in twice if not any(0 <= one - period_of(value) <= 2 for one in failovers)}
            yield from _some(f"{cluster} lacks confirmed messages", confirmed - set(values))
            yield from _some(f"{cluster} has messages that were never sent", set(values) - self.values("sent"))
            yield from _some(f"{cluster} has messages twice", twice)
            if self.topic != "scheduled":
                yield from _some(f"{cluster} has messages out of order", _out_of_order(values))
        if len({frozenset(Counter(values).items()) for values in self.stored.values()}) > 1:
            yield "the clusters have different messages"
        yield from _some("the consumer skipped messages", confirmed - self.values("received"))
        yield from _some("a switch repeated acknowledged messages", self._repeated_by_switch(failovers))

    def _repeated_by_switch(self, failovers: Sequence[int]) -> set[str]:
        acknowledged = {value: period for period, value in reversed(self.events["acknowledged"])}
        stored = Counter(next(iter(self.stored.values())))
        found = set()
        for period, value in self.events["received"]:
            first = acknowledged.get(value, period)
            # Around a failover, the clusters store messages in different orders, and an offset cannot express that.
            is_reordered = self.topic == "kafka" and any(0 <= period_of(value) - one <= 1 for one in failovers)
            if first < period and first not in failovers and stored[value] == 1 and not is_reordered:
                found.add(value)
        return found


def _out_of_order(values: Iterable[str]) -> set[str]:
    """Returns the values that follow a later message with the same key from the same period."""
    last: dict[tuple[int, int], int] = {}
    found = set()
    for value in values:
        period, number = map(int, value.split(":"))
        if number < last.get((period, number % KEYS), 0):
            found.add(value)
        last[period, number % KEYS] = number
    return found


def _some(text: str, values: set[str]) -> Iterator[str]:
    if values:
        yield f"{text}: {len(values)}, such as {', '.join(sorted(values)[:5])}"
