"""Keeps delayed requests out of a producer's next transaction, for clients that use one epoch for many transactions.

The requests of such a client do not say to which transaction they belong. If the client gives up on a connection and
repeats a request on a new one, the original request may still arrive much later. A delayed EndTxn would then commit the
first half of the next transaction, and a delayed offset would be committed with the wrong messages.

The broker therefore executes requests to coordinators only on a *proven* connection:

1. On any other connection, the broker rejects the request with a retriable error, and remembers the request's *marks*.
   A mark is a value by which a retry can be recognized, such as a partition that the request names.
2. A request that repeats one of these marks proves its connection, because the client must have received the error on
   that connection. An abandoned connection never repeats a request. One mark is enough, because a client may divide the
   same partitions differently among its retries.
3. A producer has one proven connection at a time. A new proof cancels all earlier rejections, because the repetition of
   a rejected request may be delayed too.
4. Proofs and rejections hold only within a *scope*, such as an epoch. Forgetting them is always safe, and only costs
   the client another retry.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Hashable
from dataclasses import dataclass, field
from itertools import islice

PRODUCERS_MAX = 10_000
"""The maximum number of producers that are remembered for one connection."""

REJECTED_MARKS_MAX = 2_048
"""The maximum number of marks that are remembered for one producer and connection."""


@dataclass(slots=True)
class _Producer:
    scope: Hashable
    proven: int | None = None
    rejected: dict[int, set[Hashable]] = field(default_factory=dict)
    """The marks of the rejected requests, by connection."""


class Proofs:
    """The proven connections of producers. A connection is identified by its number, and a producer by any key."""

    def __init__(self) -> None:
        self._producers: dict[Hashable, _Producer] = {}
        self._keys: dict[int, dict[Hashable, None]] = {}
        """For each connection, the producers that have used it, oldest first."""

    def __len__(self) -> int:
        return len(self._producers)

    def check(self, key: Hashable, scope: Hashable, connection: int, marks: Collection[Hashable]) -> bool:
        """Returns whether the request may be executed. If not, the caller must reject it with a retriable error."""
        producer = self._producers.get(key)
        if producer is None or producer.scope != scope:
            producer = self._producers[key] = _Producer(scope)
        if producer.proven == connection:
            return True
        rejected = producer.rejected.setdefault(connection, set())
        if not rejected.isdisjoint(marks):
            self.prove(key, scope, connection)
            return True
        if len(rejected) >= REJECTED_MARKS_MAX:
            rejected.clear()
        rejected.update(islice(marks, REJECTED_MARKS_MAX - len(rejected)))
        self._used(key, connection)
        return False

    def prove(self, key: Hashable, scope: Hashable, connection: int) -> None:
        """Makes this connection the producer's only proven connection."""
        self._producers[key] = _Producer(scope, connection)
        self._used(key, connection)

    def closed(self, connection: int) -> None:
        for key in self._keys.pop(connection, ()):
            self._forget(key, connection)

    def _used(self, key: Hashable, connection: int) -> None:
        keys = self._keys.setdefault(connection, {})
        keys[key] = None
        if len(keys) > PRODUCERS_MAX:
            oldest = next(iter(keys))
            del keys[oldest]
            self._forget(oldest, connection)

    def _forget(self, key: Hashable, connection: int) -> None:
        producer = self._producers.get(key)
        if producer is None:
            return
        producer.rejected.pop(connection, None)
        if producer.proven == connection:
            producer.proven = None
        if producer.proven is None and not producer.rejected:
            del self._producers[key]
