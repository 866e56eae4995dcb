"""Turns the deliveries to one consumer into frames, in the two forms that `ids.py` describes.

A delivery is translated only while the connection is writable, because a stored batch may grow many times when it is
decompressed. The dispatcher pauses then too, so only the deliveries of one of its passes can wait here.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Callable

from magnetar.pulsar import ids
from magnetar.pulsar.protocol.client import PulsarClient
from magnetar.pulsar.translation.outward import Outgoing
from magnetar.shard.dispatch.dispatcher import Deliver, LoadedBatch
from magnetar.wire import selection
from magnetar.wire.batch import MalformedBatch
from magnetar.wire.pulsar import commands_pb2 as pb

SIZES_MAX = 20_000
"""The number of unacknowledged batches whose sizes are remembered. The sizes of older ones are read from the log."""

_SIZES = struct.Struct(">II")


class Translations:
    """Keeps the last divided batch of a connection, so that small receiver queues do not decode it for every part."""

    def __init__(self, client: PulsarClient) -> None:
        self._client = client
        self._last: tuple[LoadedBatch, Outgoing] | None = None

    def of(self, delivery: Deliver) -> Outgoing:
        batch = delivery.batch
        if self._last is not None and self._last[0] is batch:
            outgoing = self._last[1]
        else:
            outgoing = Outgoing(batch.data, batch.publish_time_us, self._client.frame_bytes_max)
        has_more = 0 < int.from_bytes(delivery.selection, "little").bit_length() < batch.count
        self._last = (batch, outgoing) if has_more else None
        return outgoing


class Outbox:
    """The messages on their way to one consumer.

    Args:
        on_unreadable: Called with a delivery that cannot be translated, and the reason.

    Attributes:
        template: The fields that all frames share, such as the consumer's epoch.
        sizes: The number of messages in the batches that were sent whole, by first offset.
        sent_to: The offset after the highest message that was sent.
        last_entry: The entry id with which that message was last sent.
        extra_permits: The permits that encrypted batches have used beyond the one that the dispatcher has counted.
    """

    def __init__(
        self, client: PulsarClient, translations: Translations, on_unreadable: Callable[[Deliver, str], None]
    ) -> None:
        self._client, self._translations, self._on_unreadable = client, translations, on_unreadable
        self._command = pb.Command(kind=pb.Command.DELIVERY_FIELD_NUMBER, delivery=pb.Delivery())
        self.template = self._command.delivery
        self._id = self.template.id
        self._waiting = deque[Deliver]()
        self.sizes = OrderedDict[int, int]()
        self.sent_to = self.last_entry = self.extra_permits = 0

    def add(self, delivery: Deliver) -> None:
        self._waiting.append(delivery)
        self.flush()

    def flush(self) -> None:
        while self._waiting and self._client.is_writable:
            delivery = self._waiting.popleft()
            try:
                self._client.write(self._frames(delivery))
            except MalformedBatch as error:
                self._on_unreadable(delivery, str(error))

    def drop(self) -> tuple[int, int]:
        """Drops the waiting deliveries. Returns their number of messages and the size of their batches."""
        dropped = sum(one.messages for one in self._waiting), sum(len(one.batch.data) for one in self._waiting)
        self._waiting.clear()
        return dropped

    def forget_below(self, floor: int) -> None:
        """Forgets the sizes of the oldest batches, as far as they are acknowledged."""
        sizes = self.sizes
        while sizes and sum(next(iter(sizes.items()))) <= floor:
            sizes.popitem(last=False)

    def _frames(self, delivery: Deliver) -> bytes:
        batch, outgoing = delivery.batch, self._translations.of(delivery)
        first, attempts = batch.first_offset, _failed_attempts(delivery) if delivery.redeliveries else {}
        if not delivery.selection and outgoing.is_send:
            lowest = min(attempts.values()) if len(attempts) == batch.count else 0
            frames, end = self._frame(ids.whole_entry(first), lowest, outgoing.whole()), batch.end_offset
            self.extra_permits += max(0, outgoing.batch_size - batch.count)
            self.sizes[first] = batch.count
            if len(self.sizes) > SIZES_MAX:
                self.sizes.popitem(last=False)
        else:
            chosen = selection.indices(delivery.selection, batch.count)
            each = [self._frame(ids.lone_entry(first + at), attempts.get(at, 0), outgoing.lone(at)) for at in chosen]
            frames, end = b"".join(each), first + chosen[-1] + 1
        if end >= self.sent_to:
            self.sent_to, self.last_entry = end, self._id.entry
        return frames

    def _frame(self, entry: int, redeliveries: int, content: bytes) -> bytes:
        # Changing one command is several times faster than `frames.frame`, which builds a new one.
        self._id.entry, self.template.redeliveries = entry, redeliveries
        command = self._command.SerializeToString()
        return _SIZES.pack(4 + len(command) + len(content), len(command)) + command + content


def _failed_attempts(delivery: Deliver) -> dict[int, int]:
    """Returns the earlier deliveries of each message by index, except those in which it may only have been buffered."""
    excused = dict(zip(delivery.excused[::2], delivery.excused[1::2], strict=True))
    counts = zip(delivery.redeliveries[::2], delivery.redeliveries[1::2], strict=True)
    return {index: max(0, count - excused.get(index, 0)) for index, count in counts}
