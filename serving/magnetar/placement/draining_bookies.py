"""Tracks bookies that must not keep open ledgers because an operator drained them or repair declared them lost.

The information comes from watches and may be stale. Closed ledgers are copied off these bookies. Open ledgers are never
copied, so the brokers that own their shards must close them first.
"""

from collections.abc import Callable, Sequence

from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata.model.codec import decode_loss
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.watch_prefix import Follower
from magnetar.runtime.supervisor import Supervisor


class LeavingBookies:
    """`on_drain` is called when a drain has started."""

    def __init__(
        self, store: MetadataStore, keyspace: Keyspace, bookies: Bookies, on_drain: Callable[[], object]
    ) -> None:
        self._bookies = bookies
        self._on_drain = on_drain
        self._keyspace = keyspace
        self._drained: set[str] = set()
        self._given_up: set[str] = set()
        self._followers = (
            Follower(store, keyspace.bookie_drains_prefix(), self._drains_listed, self._drains_changed),
            Follower(store, keyspace.losses_prefix(), self._losses_listed, self._losses_changed),
        )

    async def start(self, tasks: Supervisor | None = None) -> None:
        """Starts the watches. Raises MetadataUnavailable."""
        for follower in self._followers:
            await follower.start(tasks)

    async def close(self) -> None:
        for follower in self._followers:
            await follower.close()

    def bookies(self) -> frozenset[str]:
        """Returns the bookies whose open ledgers must end.

        A lost bookie that has returned is not among them, although its record stays until the auditor's next pass. It
        already gets new ledgers, which would otherwise end in every round of trimming.
        """
        registered = {bookie.bookie_id for bookie in self._bookies.registered()}
        return frozenset(self._drained | (self._given_up - registered))

    def _drains_listed(self, items: Sequence[KeyValue]) -> None:
        self._drained = {self._keyspace.parse_bookie_drain(item.key) for item in items}

    def _drains_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            _set(self._drained, self._keyspace.parse_bookie_drain(change.key), change.current is not None)
        if any(change.current is not None for change in changes):
            self._on_drain()

    def _losses_listed(self, items: Sequence[KeyValue]) -> None:
        self._given_up = {self._keyspace.parse_loss(item.key) for item in items if decode_loss(item.value).given_up}

    def _losses_changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            given_up = change.current is not None and decode_loss(change.current.value).given_up
            _set(self._given_up, self._keyspace.parse_loss(change.key), given_up)


def _set(names: set[str], name: str, member: bool) -> None:
    if member:
        names.add(name)
    else:
        names.discard(name)
