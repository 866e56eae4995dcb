"""Checks that a broker opens a new epoch of a named producer only if it owned the shard at some time since the request.

Opening a producer promises that the shard will reject older producers with that name. A broker that was already
replaced cannot make this promise, because the shard's new owner would not know of it.

A broker may still open the producer in these cases:

- The same epoch was opened in this shard before, so the promise has already been made.
- The broker received an earlier request for the same epoch and has owned the shard since then, whether or not it
  responded to that request.
- The previous case applies to a parent of the shard that was not yet sealed. The epoch is then older than the child
  shard, so every owner of the child finds it in the producer's metadata record.
"""

from collections.abc import Callable
from typing import NamedTuple, NoReturn

from simulation.boundaries import Boundaries

from magnetar.v1 import broker_pb2

BATCHES = bytes([broker_pb2.ProduceRequest.BATCHES_FIELD_NUMBER << 3 | 2])
"""The first byte of a frame with batches. Such frames are not parsed."""


class Asked(NamedTuple):
    shard: int
    name: str
    epoch: int
    owned: int
    """The last epoch in which the shard was this broker's, when it was asked."""
    replaced: bool
    """It was another's then."""
    sealed: bool


class Openings:
    """Hears of the frames of Produce streams. `fail` ends the run."""

    def __init__(self, fail: Callable[[str], NoReturn], boundaries: Boundaries) -> None:
        self._fail = fail
        self._boundaries = boundaries
        self._asked: dict[tuple[object, int], Asked] = {}
        self._opened: set[tuple[int, str, int]] = set()
        self._first: dict[tuple[str, int, str, int], Asked] = {}
        """When a broker was asked for a connection for the first time: it may open it once it is the owner."""

    def asked(self, stream: object, broker: str, frame: bytes) -> None:
        """This frame arrived at the broker."""
        if frame.startswith(BATCHES):
            return
        request = broker_pb2.ProduceRequest.FromString(frame)
        for opening in (one.open for one in (request, *request.changes.requests) if one.open.name):
            shard, boundaries = opening.shard_id, self._boundaries
            owned, replaced = boundaries.owned(broker, shard), not boundaries.owns(broker, shard)
            name = f"{opening.topic}/{opening.name}"
            asked = Asked(shard, name, opening.epoch, owned, replaced, boundaries.lineages.is_sealed(shard))
            first = self._first.setdefault((broker, shard, name, opening.epoch), asked)
            self._asked[stream, opening.handle] = first

    def answered(self, stream: object, broker: str, frame: bytes) -> None:
        """The broker sends this one."""
        if not self._asked:
            return
        for opened in broker_pb2.ProduceResponse.FromString(frame).opened:
            asked = self._asked.pop((stream, opened.handle), None)
            if asked is not None:
                self._check(broker, asked)

    def _check(self, broker: str, asked: Asked) -> None:
        connection = (asked.shard, asked.name, asked.epoch)
        if connection in self._opened:
            return
        self._opened.add(connection)
        parents = self._boundaries.lineages.parents(asked.shard)
        above = [self._first.get((broker, parent, asked.name, asked.epoch)) for parent in parents]
        requests = [asked, *(one for one in above if one is not None and not one.sealed)]
        if not any(self._was_owner_since(broker, one) for one in requests):
            self._fail(f"fence: {broker} opened a producer's name for a new connection, and was replaced: {asked}")

    def _was_owner_since(self, broker: str, asked: Asked) -> bool:
        boundaries = self._boundaries
        was_or_is = not asked.replaced or boundaries.owns(broker, asked.shard)
        return was_or_is or boundaries.owned(broker, asked.shard) != asked.owned
