"""The receive queue of a multi-topic consumer.

Topics are served round-robin, one batch at a time. With `by_priority`, each topic has a rank, and a lower rank means a
higher priority. Batches of the lowest rank come first, even if `Message` objects have already been created for another
topic. A topic also waits while the broker of a higher-priority topic may still have messages to deliver.

Pure: this module does no I/O.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping

from magnetar.client._consumer.receive_queue import CHUNK_MESSAGES, ReceiveQueue
from magnetar.client.message import MessageBatch


class TopicRotation:
    """Holds batches by rank and topic. It serves as the underlying queue of a `ReceiveQueue`.

    Attributes:
        last_rank: The rank of the batch that was taken last.
    """

    __slots__ = ("_by_rank", "_ranks", "last_rank")

    def __init__(self, ranks: Mapping[str, int], batches: Iterable[MessageBatch] = ()) -> None:
        self._ranks = ranks
        self._by_rank: dict[int, dict[str, deque[MessageBatch]]] = {}
        self.last_rank = 0
        for batch in batches:
            self.append(batch)

    def __len__(self) -> int:
        return len(self._by_rank)

    def __iter__(self) -> Iterator[MessageBatch]:
        for rank in sorted(self._by_rank):
            for batches in self._by_rank[rank].values():
                yield from batches

    @property
    def first_rank(self) -> int:
        """The rank of the next batch. The queue must not be empty."""
        return min(self._by_rank)

    def append(self, batch: MessageBatch) -> None:
        self._of(batch.topic).append(batch)

    def appendleft(self, batch: MessageBatch) -> None:
        self._of(batch.topic).appendleft(batch)

    def popleft(self) -> MessageBatch:
        rank = self.last_rank = self.first_rank
        topics = self._by_rank[rank]
        topic = next(iter(topics))
        batches = topics.pop(topic)
        batch = batches.popleft()
        if batches:
            topics[topic] = batches
        elif not topics:
            del self._by_rank[rank]
        return batch

    def _of(self, topic: str) -> deque[MessageBatch]:
        topics = self._by_rank.setdefault(self._ranks.get(topic, 0), {})
        return topics.setdefault(topic, deque())


class MultiTopicQueue(ReceiveQueue):
    """A receive queue that serves topics by rank, and round-robin within a rank.

    Args:
        ranks: The rank of each topic. Topics that are not listed have rank 0.
        has_to_wait: Returns whether batches of a rank must stay queued for now, in which case `is_waiting` is set.
    """

    __slots__ = ("_has_to_wait", "_ranks", "_rotation")

    def __init__(
        self,
        ranks: Mapping[str, int],
        has_to_wait: Callable[[int], bool],
        chunk_messages: int = CHUNK_MESSAGES,
    ) -> None:
        super().__init__(chunk_messages)
        self._ranks = ranks
        self._has_to_wait = has_to_wait
        self._ready = self._rotation = TopicRotation(ranks)

    def put(self, batch: MessageBatch) -> None:
        if self._ranks.get(batch.topic, 0) < self._rotation.last_rank:
            self.requeue()
            self._rotation.last_rank = 0
        super().put(batch)

    def _advance(self) -> MessageBatch | None:
        if self._current is None and self._rotation and (rank := self._rotation.first_rank) and self._has_to_wait(rank):
            self.is_waiting = True
            return None
        return super()._advance()

    def _queue(self, batches: Iterable[MessageBatch] = ()) -> TopicRotation:
        last_rank = self._rotation.last_rank
        self._rotation = TopicRotation(self._ranks, batches)
        self._rotation.last_rank = last_rank
        return self._rotation
