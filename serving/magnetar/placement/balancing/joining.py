"""Decides when a broker that has joined the cluster receives its share of the shards.

A broker starts without shards, and would otherwise receive only the shards of new topics. The broker that is elected as
the cluster's balancer therefore moves an even share to it:

1. The elected broker waits until no broker has joined or left for `quiet_s`. Brokers that start together thus receive
   their shares together. The wait also keeps shards from moving during a rolling restart, where the next broker's
   restart would move them again.
2. A new broker waits at most PATIENCE times `quiet_s` for the cluster to become stable, so another broker that keeps
   crashing cannot delay its share forever.
3. A broker that keeps leaving waits longer each time, because each departure interrupts its topics.
4. Each broker is considered only once, when its wait ends. A newly elected broker does not know which brokers were
   already considered, so it treats all brokers as new. This is harmless, because only brokers with less than half of an
   even share receive shards (see `newcomers`).

Drained and stopping brokers count as gone, and an undrained broker counts as having joined.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

PATIENCE = 10.0
REMEMBERED_S = 3600.0
"""How long a broker's departure is remembered."""
DOUBLINGS_MAX = 5
EMPTY = 0.5
"""A broker that has less than this fraction of an even share counts as new."""


@dataclass(slots=True)
class _Present:
    session: int
    since_s: float
    was_considered: bool = False


class JoiningBrokers:
    """Tracks the joins and departures that the elected broker has seen. The module docstring explains `quiet_s`."""

    def __init__(self, quiet_s: float) -> None:
        self._quiet_s = quiet_s
        self._present: dict[str, _Present] = {}
        self._changed_s = 0.0
        self._departures: dict[str, tuple[int, float]] = {}

    def seen(self, sessions: Mapping[str, int], now_s: float) -> None:
        """Records the current sessions of all brokers that may own shards."""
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
        """Returns the brokers that have waited long enough to receive their share."""
        is_quiet = now_s - self._changed_s >= self._quiet_s
        return [
            name
            for name, broker in self._present.items()
            if not broker.was_considered
            and now_s - broker.since_s >= self._wait_s(name)
            and (is_quiet or now_s - broker.since_s >= PATIENCE * self._quiet_s)
        ]

    def mark_considered(self, brokers: Iterable[str]) -> None:
        for name in brokers:
            if name in self._present:
                self._present[name].was_considered = True

    def wait_again(self, brokers: Iterable[str], now_s: float) -> None:
        """Restarts the wait of brokers that did not receive their full share."""
        for name in brokers:
            if name in self._present:
                self._present[name].since_s = now_s

    def _wait_s(self, name: str) -> float:
        """Returns how long the broker must wait. Its first departure counts as a restart and adds no delay."""
        times, _ = self._departures.get(name, (0, 0.0))
        return self._quiet_s * (1 << min(max(0, times - 1), DOUBLINGS_MAX))


def newcomers(due: Iterable[str], shards: Mapping[str, Collection[int]]) -> list[str]:
    """Returns the brokers in `due` that have less than half of an even share.

    `shards` covers all brokers that may own shards.
    """
    even = sum(map(len, shards.values())) / max(1, len(shards))
    return [name for name in due if name in shards and len(shards[name]) < EMPTY * even]
