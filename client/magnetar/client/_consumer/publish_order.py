"""Merges the batches of several shards in the order of their publish times.

Each shard delivers its own messages in that order. The oldest message overall is therefore known once every shard
either has delivered something or is known to have nothing more. Until then the application receives nothing, unless the
caller passes over a shard.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator

from magnetar.client._consumer.receive_queue import ReceiveQueue
from magnetar.client.message import MessageBatch


class PublishOrder:
    """The underlying queue of an `OrderedReceiveQueue`. It appears empty while it waits for a shard.

    Args:
        awaited: Returns the shards that may have more messages, as far as the client knows.

    Attributes:
        silent: The shards that the queue does not wait for until they deliver again.
        waits_until: The event loop time at which the awaited shards are skipped, or None if the queue is not waiting.
    """

    __slots__ = ("_awaited", "_by_shard", "silent", "waits_until")

    def __init__(
        self, awaited: Callable[[], Iterable[int]], silent: Iterable[int] = (), batches: Iterable[MessageBatch] = ()
    ) -> None:
        self._awaited = awaited
        self._by_shard: dict[int, deque[MessageBatch]] = {}
        self.silent = set(silent)
        self.waits_until: float | None = None
        for batch in batches:
            self.append(batch)

    def missing(self) -> set[int]:
        """Returns the shards that must deliver, or report that they are empty, before a batch can be chosen."""
        return set(self._awaited()) - self._by_shard.keys() - self.silent if self._by_shard else set()

    def pass_over(self, shards: Iterable[int]) -> None:
        """Stops waiting for these shards, which were silent for too long."""
        self.silent.update(shards)
        self.waits_until = None

    def __len__(self) -> int:
        return 0 if self.missing() else len(self._by_shard)

    def __iter__(self) -> Iterator[MessageBatch]:
        for batches in self._by_shard.values():
            yield from batches

    def append(self, batch: MessageBatch) -> None:
        self.silent.discard(batch.shard)
        self._by_shard.setdefault(batch.shard, deque()).append(batch)

    def appendleft(self, batch: MessageBatch) -> None:
        self._by_shard.setdefault(batch.shard, deque()).appendleft(batch)

    def popleft(self) -> MessageBatch:
        self.waits_until = None
        shard = min(self._by_shard, key=lambda shard: (self._by_shard[shard][0].publish_time_us, shard))
        batches = self._by_shard[shard]
        batch = batches.popleft()
        if not batches:
            del self._by_shard[shard]
        return batch


class OrderedReceiveQueue(ReceiveQueue):
    """A receive queue that returns the batches of all shards in the order of their publish times."""

    __slots__ = ("_awaited", "order")

    takes_joined = False

    def __init__(self, awaited: Callable[[], Iterable[int]]) -> None:
        super().__init__()
        self._awaited = awaited
        self._ready = self.order = PublishOrder(awaited)

    def _queue(self, batches: Iterable[MessageBatch] = ()) -> PublishOrder:
        self.order = PublishOrder(self._awaited, self.order.silent, batches)
        return self.order
