"""What an open consumer or reader asks of its shard: acknowledgements, redeliveries and the last id.

Rules:

1. An id with another ledger id acknowledges nothing, because its offset belongs to another message.
2. After a seek, the consumer can acknowledge only as far as it has received messages again. An acknowledgement from
   before the seek would otherwise undo it.
3. Clients acknowledge the frames that they cannot decode. Such a message stays unacknowledged, even by a later
   cumulative acknowledgement. The exception is a failed decryption, where the application chose to discard it.
"""

from collections.abc import Mapping, Sequence

from pyroaring import BitMap64

from magnetar.pulsar import ids
from magnetar.pulsar.consumers import acks
from magnetar.pulsar.consumers.bookmarks import Bookmark
from magnetar.pulsar.consumers.port import PulsarPort
from magnetar.pulsar.consumers.positions import LastBatch, last_batch
from magnetar.pulsar.protocol.client import PulsarClient
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.translation.outward import Outgoing
from magnetar.shard.dispatch.redelivery import NackedMessages
from magnetar.shard.subscriptions.queue_subscription import QueueSubscription
from magnetar.shard.subscriptions.subscription import Range
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import chunk_place


class OpenConsumer:
    """Carries out the commands for one port.

    Attributes:
        follows_seek: Whether the consumer was opened again because of a seek.
        bookmark: The stored position of a reader.
    """

    def __init__(self, port: PulsarPort, *, follows_seek: bool, bookmark: Bookmark | None) -> None:
        self.port, self.follows_seek, self.bookmark = port, follows_seek, bookmark
        self.shard, self.subscription = port.source.shard, port.source.subscription
        self._cursor = None if self.subscription is None else self.shard.log.cursors[self.subscription.name]
        self._reader_floor = port.source.attached.next_offset
        self._damaged = BitMap64()

    @property
    def floor(self) -> int:
        """The first unacknowledged offset."""
        return self._reader_floor if self._cursor is None else self._cursor.floor

    @property
    def backlog(self) -> int:
        end = self.shard.log.end_offset
        return max(0, end - self.floor) if self._cursor is None else self._cursor.backlog(end)

    def own(self, named: Sequence[pb.MessageId]) -> list[pb.MessageId]:
        """Returns the ids that this consumer may acknowledge (rules 1 and 2)."""
        ledger = self.port.ledger
        end = ids.whole_entry(self.port.outbox.sent_to if self.follows_seek else self.shard.log.stable_offset)
        return [one for one in named if one.ledger == ledger and 0 <= one.entry < end]

    def ack(self, request: pb.Ack, named: Sequence[pb.MessageId], sizes: Mapping[int, int]) -> None:
        if request.HasField("damage") and request.damage != pb.Ack.CANNOT_DECRYPT:
            raise self._keep(acks.entries(named, sizes), pb.Ack.Damage.Name(request.damage).lower())
        floor = max((acks.cumulative(one, sizes) for one in named), default=0) if request.cumulative else 0
        ranges = [] if request.cumulative else acks.individual(named, sizes)
        if self._damaged and floor > self._damaged.min():
            floor, ranges = self._damaged.min(), self._around_damage(floor)
        if self.subscription is not None:
            self.subscription.ack(self.port, floor, ranges, deferrable=True)
        else:
            for start, end in [(0, floor), *ranges]:
                if start <= self._reader_floor < end:
                    self._reader_floor = end
            if self.bookmark is not None:
                self.bookmark.advance(self._reader_floor)
        self.port.outbox.forget_below(self.floor)

    def _keep(self, ranges: Sequence[Range], why: str) -> Refusal:
        for start, end in ranges:
            self._damaged.add_range(start, end)
        return Refusal(
            f"the client cannot decode messages, so they stay unacknowledged (offsets=`{ranges[:10]}` why=`{why}`)"
        )

    def _around_damage(self, floor: int) -> list[Range]:
        covered = BitMap64()
        covered.add_range(self._damaged.min(), floor)
        covered -= self._damaged
        edges = iter(covered ^ covered.shift(1))
        return list(zip(edges, edges, strict=True))

    def nack(self, named: Sequence[pb.MessageId], sizes: Mapping[int, int]) -> None:
        """Returns entries to a queue at once, because the client has already waited for its redelivery delay."""
        if self.subscription is not None and self.subscription.is_attached(self.port):
            self.subscription.nack(self.port, NackedMessages(acks.entries(named, sizes)))

    def redeliver_all(self) -> None:
        """Returns all messages to a queue, or rewinds a stream or a reader to its first unacknowledged message."""
        port, subscription = self.port, self.subscription
        if isinstance(subscription, QueueSubscription) and port.outbox.sent_to:
            subscription.nack(port, NackedMessages([(0, port.outbox.sent_to)]))
        if subscription is not None:
            subscription.redeliver_to(port)
        else:
            port.source.rewind(self.floor)

    async def last_id(self, request_id: int, client: PulsarClient) -> pb.LastId:
        """Returns the id of the last message, in the form in which this consumer gets it, and its own position."""
        found = await last_batch(self.shard, "" if self.subscription is None else self.subscription.name, self.floor)
        entry, index = (ids.NO_ID, -1) if found is None else self._form(found, client)
        ledger, partition = self.port.ledger, self.port.partition
        # Clients expect the two entry ids to be equal if nothing is left to read.
        return pb.LastId(
            request_id=request_id,
            id=pb.MessageId(ledger=ledger, entry=entry, partition=partition, batch_index=index),
            acked_through=pb.MessageId(ledger=ledger, entry=min(entry, ids.entry_before(self.floor))),
        )

    def _form(self, last: LastBatch, client: PulsarClient) -> tuple[int, int]:
        """Returns the entry id and the batch index of the last message."""
        batch, outbox = last.batch, self.port.outbox
        first, end = batch.first_offset, batch.first_offset + last.bits.bit_length()
        if chunks := chunk_place(batch.batch)[1]:
            return ids.whole_entry(first + chunks - 1), -1
        outgoing = Outgoing(batch.batch, 0, client.frame_bytes_max, client.software)
        if outbox.sent_to > first:
            is_divided = ids.is_lone(outbox.last_entry)
        elif self._cursor is not None:
            is_divided = bool(self._cursor.unacked_selection(first, batch.count))
        else:
            is_divided = first < self.floor < end
        if is_divided or last.bits.bit_count() < batch.count or not outgoing.is_send:
            return ids.lone_entry(end - 1), -1
        return ids.whole_entry(first), outgoing.batch_size - 1
