"""When a broker that joined gets its part of the shards. Pure.

A broker starts without shards, and would get only those of new topics. So the elected broker moves an even part to it:

1. It waits until no broker has joined or left for `quiet_s`. Brokers that start together get their parts together, and
   nothing moves between the steps of a rolling restart, of which the next one would move it again.
2. A broker waits for others no longer than PATIENCE times that: one that keeps crashing must not hold them up.
3. The part of a broker that keeps leaving waits longer each time, since each loss of it interrupts its topics.
4. Each broker has its turn once. A newly elected broker does not know who had it, so all wait again; only those with
   less than half of an even part get shards (`newcomers`).

Drained and stopping brokers count as gone: one that is undrained has joined.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

PATIENCE = 10.0
REMEMBERED_S = 3600.0
"""How long a broker's departure counts."""
DOUBLINGS_MAX = 5
EMPTY = 0.5
"""A broker with a smaller share of an even part counts as new."""


@dataclass(slots=True)
class _Present:
    session: int
    since_s: float
    had_its_turn: bool = False


class JoiningBrokers:
    """The brokers as the elected one has seen them. `quiet_s`: see the module."""

    def __init__(self, quiet_s: float) -> None:
        self._quiet_s = quiet_s
        self._present: dict[str, _Present] = {}
        self._changed_s = 0.0
        self._departures: dict[str, tuple[int, float]] = {}

    def seen(self, sessions: Mapping[str, int], now_s: float) -> None:
        """`sessions`: of all brokers that may have shards."""
        self._departures = {
            name: (times, last_s) for name, (times, last_s) in self._departures.items() if now_s - last_s < REMEMBERED_S
        }
        for name, broker in list(self._present.items()):
            if sessions.get(name) != broker.session:
                del self._present[name]
                self._departures[name] = self._departures.get(name, (0, 0.0))[0] + 1, now_s
                self._changed_s = now_s
        for name, session in sessions.items():
            if name not in self._present:
                self._present[name] = _Present(session, now_s)
                self._changed_s = now_s

    def due(self, now_s: float) -> list[str]:
        """The brokers whose turn it is."""
        is_quiet = now_s - self._changed_s >= self._quiet_s
        return [
            name
            for name, broker in self._present.items()
            if not broker.had_its_turn
            and now_s - broker.since_s >= self._wait_s(name)
            and (is_quiet or now_s - broker.since_s >= PATIENCE * self._quiet_s)
        ]

    def had_their_turn(self, brokers: Iterable[str]) -> None:
        for name in brokers:
            if name in self._present:
                self._present[name].had_its_turn = True

    def wait_again(self, brokers: Iterable[str], now_s: float) -> None:
        """They did not get all of their part."""
        for name in brokers:
            if name in self._present:
                self._present[name].since_s = now_s

    def _wait_s(self, name: str) -> float:
        """A first departure is a restart."""
        times, _ = self._departures.get(name, (0, 0.0))
        return self._quiet_s * (1 << min(max(0, times - 1), DOUBLINGS_MAX))


def newcomers(due: Iterable[str], shards: Mapping[str, Collection[int]]) -> list[str]:
    """Those of the brokers that have less than half of an even part. `shards`: of all brokers that may have some."""
    even = sum(map(len, shards.values())) / max(1, len(shards))
    return [name for name in due if name in shards and len(shards[name]) < EMPTY * even]
