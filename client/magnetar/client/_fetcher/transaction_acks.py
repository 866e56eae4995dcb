"""The acknowledgements that one transaction makes in one shard of one consumer.

1. `add` collects the messages while the application runs the transaction's block.
2. `hold` asks the broker to reserve the messages for the transaction. The broker refuses if one of them is already
   acknowledged or reserved, or if the subscription was repositioned.
3. If the transaction commits, the broker acknowledges them. The fetcher acknowledges them again in the ordinary way,
   which changes nothing at the broker and brings the fetcher's own state up to date.
4. If the transaction fails, the messages are delivered again: a queue consumer nacks them, and a stream consumer
   reopens the shard at its ack floor.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence

from magnetar.client._core.acks import OffsetRange, merged, ranges_of
from magnetar.client._core.completion import Completion
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client._fetcher.stream_fetcher import StreamFetcher
from magnetar.client._fetcher.subscription_fetcher import HoldRequest, SubscriptionFetcher
from magnetar.client.errors import MessageTooLarge, TransactionConflict
from magnetar.client.message import MessageBatch

RANGES_MAX = 16_384
ABORTED = "its transaction was aborted"


class ShardClaim[FetcherT: SubscriptionFetcher](ABC):
    """The messages of one fetcher that a transaction acknowledges.

    Attributes:
        conflict: Why the transaction cannot acknowledge the messages, or "".
    """

    def __init__(self, fetcher: FetcherT) -> None:
        self.fetcher = fetcher
        self.conflict = ""
        self._generation = fetcher.generation
        self._seeks, self._positions = fetcher.seek_counts
        self._request: HoldRequest | None = None

    @property
    def is_current(self) -> bool:
        """Whether the claim is still valid, which it is unless the fetcher has started over since it was made."""
        return self._generation == self.fetcher.generation

    @abstractmethod
    def add(self, batch: MessageBatch, indices: range) -> None:
        """Adds these messages of a batch. The fetcher must not have started over since it received the batch."""

    @abstractmethod
    def ranges(self) -> Sequence[OffsetRange]:
        """Returns the offsets to hold, and sets `conflict` if this consumer no longer has these messages."""

    def check(self) -> None:
        """Raises TransactionConflict or MessageTooLarge if the broker would refuse the hold."""
        count = len(self.ranges())
        if not self.is_current:
            self.conflict = "the consumer started over after it received a message"
        if self.conflict:
            raise conflict(self.fetcher, self.conflict)
        if count > RANGES_MAX:
            raise MessageTooLarge(
                f"a transaction can acknowledge at most {RANGES_MAX} separate ranges of messages in a shard: split it "
                f"(topic=`{self.fetcher.topic}` ranges=`{count}`)"
            )

    def hold(self, tag: bytes) -> Completion:
        """Asks the broker to hold the messages.

        The result completes when the hold is durable. Raises the same errors as `check`.
        """
        self.check()
        self._request = HoldRequest(tag, self.ranges(), self._seeks, self._positions)
        self.fetcher.hold(self._request)
        return self._request

    @property
    def was_sent(self) -> bool:
        return self._request is not None

    def end(self, *, committed: bool) -> None:
        """Stops resending the hold. Call this on all claims of a transaction before `committed` or `failed`."""
        if self._request is not None:
            self.fetcher.drop_hold(self._request)

    @abstractmethod
    def committed(self) -> None: ...

    @abstractmethod
    def failed(self, *, counts: bool) -> None:
        """Causes the messages to be delivered again. `counts` says whether this delivery counts as a failed attempt."""


class QueueClaim(ShardClaim[QueueFetcher]):
    def __init__(self, fetcher: QueueFetcher) -> None:
        super().__init__(fetcher)
        self._messages: list[tuple[MessageBatch, range]] = []

    def add(self, batch: MessageBatch, indices: range) -> None:
        self._messages.append((batch, indices))

    def _each(self) -> Iterable[tuple[MessageBatch, int]]:
        return ((batch, index) for batch, indices in self._messages for index in indices)

    def ranges(self) -> Sequence[OffsetRange]:
        if not all(self.fetcher.is_held(batch, index) for batch, index in self._each()):
            self.conflict = "a message was already acknowledged or nacked, or its ack timeout has expired"
        return merged(ranges_of([batch.offsets[index] for batch, index in self._each()]))

    def pause_deadlines(self) -> None:
        """Stops the ack timeouts of the messages, because the commit has a timeout of its own."""
        self.fetcher.pause_all(self._each())

    def note_committing(self) -> None:
        for batch, indices in self._messages:
            if batch.committing is not None:
                batch.committing.update(batch.indices[indices.start : indices.stop])

    def committed(self) -> None:
        for batch, indices in self._messages:
            if batch.committing:
                batch.committing.difference_update(batch.indices[indices.start : indices.stop])
            if len(indices) == len(batch):
                self.fetcher.ack_batch(batch)
            else:
                self.fetcher.ack(batch, indices[0])

    def failed(self, *, counts: bool) -> None:
        for batch, index in self._each():
            if self.fetcher.is_held(batch, index):
                if counts:
                    self.fetcher.nack(batch, index, reason=ABORTED)
                else:
                    self.fetcher.interrupted(batch, index)
            batch._note_returned(index)


class StreamClaim(ShardClaim[StreamFetcher]):
    """A claim on the messages of a stream, starting at the first one that the application has not acknowledged.

    Acknowledgements in a stream are cumulative, so only one transaction at a time can have a claim on a fetcher.
    """

    def __init__(self, fetcher: StreamFetcher) -> None:
        super().__init__(fetcher)
        self._start = self._end = fetcher.first_unacknowledged
        self.is_cumulative = True
        """If false, the claim must name every message that it covers."""
        self._named: list[OffsetRange] = []
        self._is_exclusive = fetcher.defer_acks()
        if not self._is_exclusive:
            self.conflict = "another transaction of this consumer is acknowledging messages of the same shard"

    def add(self, batch: MessageBatch, indices: range) -> None:
        if batch.offsets[indices[0]] < self._start:
            self.conflict = "a message was already acknowledged"
        self._named.append((batch.offsets[indices[0]], batch.offsets[indices[-1]] + 1))
        self.extend_to(self._named[-1][1])

    def extend_to(self, end: int) -> None:
        self._end = max(self._end, end)

    def ranges(self) -> Sequence[OffsetRange]:
        if self.fetcher.has_repeated:
            self.conflict = "the shard was assigned to another consumer in the meantime"
        elif not (self.is_cumulative or self.conflict or self._names_all()):
            self.conflict = "another thread or task may be handling earlier messages: pass each message to tx.ack"
        return [(self._start, self._end)]

    def _names_all(self) -> bool:
        floor = self._start
        for first, end in merged(self._named):
            if first > self.fetcher.held.next_message(floor):
                return False
            floor = max(floor, end)
        return floor >= self._end

    def end(self, *, committed: bool) -> None:
        super().end(committed=committed)
        if self._is_exclusive:
            self.fetcher.resume_acks(keep=committed or not self.is_current)

    def committed(self) -> None:
        if self.is_current:
            self.fetcher.acknowledge_end(self._end)

    def failed(self, *, counts: bool) -> None:
        if self.is_current:
            self.fetcher.start_over()


class TransactionAcks:
    """The claims of one transaction, by fetcher."""

    def __init__(self) -> None:
        self.claims: dict[SubscriptionFetcher, QueueClaim | StreamClaim] = {}
        self._earlier: list[Completion] = []
        self._conflict: TransactionConflict | None = None

    def __bool__(self) -> bool:
        return bool(self.claims) or self._conflict is not None

    def add(
        self, fetcher: QueueFetcher | StreamFetcher, batch: MessageBatch, indices: range, is_cumulative: bool
    ) -> None:
        """Adds these messages of a batch. In a stream, also adds the earlier messages of the shard's ancestors."""
        if batch.generation != fetcher.generation:
            self._conflict = conflict(fetcher, "the consumer started over after it received a message")
        elif isinstance(fetcher, QueueFetcher):
            self._claim(fetcher).add(batch, indices)
        else:
            for ancestor in fetcher.unfinished_ancestors():
                self._earlier += ancestor.acks_ended()
                if ancestor.first_unacknowledged < ancestor.received_end:
                    claim = self._claim(ancestor)
                    assert isinstance(claim, StreamClaim)
                    claim.extend_to(ancestor.received_end)
                    claim.is_cumulative &= is_cumulative
            claim = self._claim(fetcher)
            assert isinstance(claim, StreamClaim)
            claim.add(batch, indices)
            claim.is_cumulative &= is_cumulative

    def _claim(self, fetcher: QueueFetcher | StreamFetcher) -> QueueClaim | StreamClaim:
        claim = self.claims.get(fetcher)
        if claim is not None and not claim.is_current:
            # The transaction will fail, and the messages received since the fetcher started over must then be delivered
            # again too.
            self._conflict = conflict(fetcher, "the consumer started over after it received a message")
            claim.end(committed=False)
            claim = None
        if claim is None:
            claim = QueueClaim(fetcher) if isinstance(fetcher, QueueFetcher) else StreamClaim(fetcher)
            self.claims[fetcher] = claim
        return claim

    def note_committing(self) -> None:
        """Keeps a handler that returns before the commit has ended from acknowledging the messages."""
        for claim in self.claims.values():
            if isinstance(claim, QueueClaim):
                claim.note_committing()

    def begin_commit(self) -> None:
        """Raises TransactionConflict or MessageTooLarge if the acknowledgements cannot succeed."""
        if self._conflict is not None:
            raise self._conflict
        for claim in self.claims.values():
            claim.check()
            if isinstance(claim, QueueClaim):
                claim.pause_deadlines()

    def hold(self, tag: bytes) -> list[Completion]:
        """Sends the holds.

        Returns their completions, and the completions of earlier acknowledgements that must be durable before the
        commit.
        """
        return [*(claim.hold(tag) for claim in self.claims.values()), *dict.fromkeys(self._earlier)]

    def participants(self) -> set[tuple[str, int]]:
        return {(fetcher.topic, fetcher.shard_id) for fetcher, claim in self.claims.items() if claim.was_sent}

    def end(self, *, committed: bool, counts: bool = False) -> None:
        """Updates the consumers after the transaction. See `ShardClaim.failed` for `counts`."""
        claims, self.claims = list(self.claims.values()), {}
        for claim in claims:
            claim.end(committed=committed)
        for claim in claims:
            if committed:
                claim.committed()
            else:
                claim.failed(counts=counts)


def conflict(fetcher: SubscriptionFetcher, problem: str) -> TransactionConflict:
    return TransactionConflict(
        f"the transaction was aborted, because {problem} (topic=`{fetcher.topic}` shard=`{fetcher.shard_id}`)"
    )
