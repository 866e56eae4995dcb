"""Planted bugs in idempotency keys. See `planted.py`."""

from collections.abc import Callable, Iterable
from typing import Any

from magnetar.broker_api.idempotency import IdempotencyKeys
from magnetar.placement.resharding import reshard
from magnetar.shard import shard
from magnetar.shard.producers.idempotency import KeyTable


def keys_in_flight_are_new() -> None:
    """A shard compares a batch only with the durable keys."""

    def are_new(self: KeyTable, fingerprints: Iterable[bytes]) -> bool:
        return self._chunk_of.keys().isdisjoint(fingerprints) and not self.awaits_parents

    KeyTable.are_new = are_new


def keys_are_not_replayed() -> None:
    """The next owner knows only the keys in the last snapshot."""
    shard.fingerprints_in = lambda _data, _header: None


def keys_are_not_in_snapshots() -> None:
    """The next owner knows only the keys after the last snapshot."""
    KeyTable.encoded = lambda _self: iter(())


def children_inherit_no_keys() -> None:
    """A split or merge does not tell the children that their parents have keys."""
    reshard.AWAITS_PARENTS = b""


def child_fetches_from_one_parent() -> None:
    """The child of a merge takes the keys of only one parent."""
    fetch = IdempotencyKeys._fetch

    async def planted(self: Any, child: Any, parent: int) -> Any:
        return await fetch(self, child, parent) if parent == child.log.record.parents[0] else []

    IdempotencyKeys._fetch = planted


PLANTS: dict[str, Callable[[], None]] = {
    "idempotency keys in flight are new": keys_in_flight_are_new,
    "idempotency keys are not replayed": keys_are_not_replayed,
    "idempotency keys are not in snapshots": keys_are_not_in_snapshots,
    "children inherit no idempotency keys": children_inherit_no_keys,
    "child takes the idempotency keys of one parent": child_fetches_from_one_parent,
}
