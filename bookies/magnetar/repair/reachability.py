"""Tracks which brokers can reach this bookie, so that no copy is dropped in favour of one that they cannot read.

A session does not prove that, and neither does fetching entries: a firewall or a loopback address blocks only the
calls *to* a bookie. Each broker therefore probes every bookie through its advertised address, and confirms each
response with a second call (see `ledger/transport/probe.py`).

- A broker is *unconfirmed* if it has not confirmed within REACHED_S. The replicator then replaces no other copy.
- Once this bookie has known such a broker for REACHED_S, its registration lists the broker in `unreached_by`. Plans,
  repair and new ledgers then avoid the bookie.
"""

import asyncio
from collections.abc import Collection, Sequence

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.watch_prefix import Follower

REACHED_S = 15.0
"""Several probes fit into this time, so a lost one changes nothing."""
FIRST_CONTACT_S = 60.0
"""How long a rolling restart waits for the brokers' first probes. DNS caches usually keep an old address for 30 s."""


class Reachability:
    """Call `start` before the bookie's replicator starts, and pass each confirmation to `confirm`."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._now = asyncio.get_running_loop().time
        self._follower = Follower(store, keyspace.brokers_prefix(), self._listed, self._changed)
        self._known_since: dict[str, float] = {}
        """The registered brokers."""
        self._waits_until = self._now() + FIRST_CONTACT_S
        self._confirmed_at: dict[str, float] = {}
        self._last_unconfirmed: tuple[str, ...] = ()
        """The unconfirmed brokers just before the last change of the registered ones."""

    async def start(self) -> None:
        """Raises MetadataUnavailable."""
        await self._follower.start()

    async def close(self) -> None:
        await self._follower.close()

    def confirm(self, broker: str) -> None:
        now = self._now()
        if broker not in self._confirmed_at:
            self._confirmed_at = {name: at for name, at in self._confirmed_at.items() if now - at < REACHED_S}
        self._confirmed_at[broker] = now

    def brokers(self) -> list[str]:
        return list(self._known_since)

    @property
    def has_brokers(self) -> bool:
        return bool(self._known_since)

    def unconfirmed(self) -> tuple[str, ...]:
        """Returns the unconfirmed brokers. While no broker is registered, the verdict on the last one stands."""
        if not self._known_since:
            return self._last_unconfirmed
        since = self._now() - REACHED_S
        return tuple(sorted(name for name in self._known_since if self._confirmed_at.get(name, since) <= since))

    def unreached_by(self) -> tuple[str, ...]:
        since = self._now() - REACHED_S
        return tuple(name for name in self.unconfirmed() if self._known_since.get(name, since) <= since)

    def rollout_problems(self) -> list[str]:
        """Returns why no other bookie should be stopped yet: a broker has not reached this one since it started."""
        if self._now() < self._waits_until:
            if brokers := [name for name in list(self._known_since) if name not in self._confirmed_at]:
                return [f"{not_reached('the bookie', brokers)} yet: wait until DNS has its address"]
            self._waits_until = self._now()  # A broker that starts later must not make a ready bookie unready.
        return []

    def _listed(self, items: Sequence[KeyValue]) -> None:
        for name in self._known_since.keys() - {self._keyspace.parse_broker(item.key) for item in items}:
            self._set(name, None)
        for item in items:
            self._set(self._keyspace.parse_broker(item.key), item)

    def _changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            self._set(self._keyspace.parse_broker(change.key), change.current)

    def _set(self, broker: str, registration: KeyValue | None) -> None:
        self._last_unconfirmed = self.unconfirmed()
        since = self._known_since.pop(broker, self._now())
        if registration is not None:
            self._known_since[broker] = since


def not_reached(bookie: str, brokers: Collection[str]) -> str:
    more = f" and {len(brokers) - 1} more" if len(brokers) > 1 else ""
    return f"broker {min(brokers)}{more} cannot reach {bookie}"
