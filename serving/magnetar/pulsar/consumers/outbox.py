"""Turns the deliveries to one consumer into frames, in the two forms that `ids.py` describes.

A delivery is translated only while the connection is writable, because a stored batch may grow many times when it is
decompressed. The dispatcher pauses then too, so only the deliveries of one of its passes can wait here.

The first chunk of a message stands for all of it. The consumer that gets that chunk is also sent the following ones,
which are read from the log, so the dispatchers need not keep chunks together. When a later chunk is dispatched, it is
acknowledged without being sent. The log keeps it all the same while the first chunk is unacknowledged.
"""

import asyncio
import struct
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from magnetar.catalog.errors import rpc_error_of
from magnetar.node.rpc import RpcError, unavailable
from magnetar.pulsar import ids
from magnetar.pulsar.consumers.acks import size_of
from magnetar.pulsar.protocol.client import PulsarClient
from magnetar.pulsar.translation.outward import Outgoing, UnbatchedSends
from magnetar.shard.dispatch.dispatcher import Deliver
from magnetar.shard.dispatch.loaded import LoadedBatch, Slice
from magnetar.shard.shard import ServedShard
from magnetar.wire import selection
from magnetar.wire.batch import MalformedBatch
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import chunk_place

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
            outgoing = Outgoing(batch.data, batch.publish_time_us, self._client.frame_bytes_max, self._client.software)
        has_more = 0 < int.from_bytes(delivery.selection, "little").bit_length() < batch.count
        self._last = (batch, outgoing) if has_more else None
        return outgoing


class Recipient(Protocol):
    """What an outbox asks of its consumer."""

    @property
    def shard(self) -> ServedShard: ...
    def sent(self, delivery: Deliver) -> None: ...
    def passed_over(self, delivery: Deliver) -> None:
        """Reports a chunk that is not the first of a complete message."""

    def unreadable(self, delivery: Deliver, problem: str) -> None: ...
    def resume(self) -> None: ...
    def end(self, refused: RpcError) -> None: ...


class Outbox:
    """The messages on their way to one consumer.

    Attributes:
        template: The fields that all frames share, such as the consumer's epoch.
        sizes: The sizes of the batches that were sent whole, as `acks.py` describes them.
        sent_to: The offset after the highest message that was sent.
        last_entry: The entry id with which that message was last sent.
        extra_permits: The permits that deliveries have used beyond those that the dispatcher has counted.
        sought_to: The offset within a batch to which this consumer has just sought, or 0. Its client hides the batch's
            earlier messages, and perhaps the named one, but only if it gets the whole batch.
    """

    def __init__(self, client: PulsarClient, translations: Translations, recipient: Recipient) -> None:
        self._client, self._translations, self._recipient = client, translations, recipient
        self._command = pb.Command(kind=pb.Command.DELIVERY_FIELD_NUMBER, delivery=pb.Delivery())
        self.template = self._command.delivery
        self._id = self.template.id
        self._waiting = deque[Deliver]()
        self.sizes = OrderedDict[int, int]()
        self.sent_to = self.last_entry = self.extra_permits = self.sought_to = 0
        self._chunks_task: asyncio.Task[None] | None = None
        """Sends the message of the first waiting delivery."""
        self._writable = asyncio.Event()

    @property
    def is_busy(self) -> bool:
        return self._chunks_task is not None

    def add(self, delivery: Deliver) -> None:
        self._waiting.append(delivery)
        self.flush()

    def _send_unbatched(self, delivery: Deliver) -> list[Deliver]:
        """Sends the leading unbatched messages of a slice, which do not grow much. Returns the other batches singly."""
        content_of, sizes = UnbatchedSends(self._client.frame_bytes_max).content, self.sizes
        batch, attempts, frames = delivery.batch, _failed_attempts(delivery), list[bytes]()
        for offset, data in () if self.sought_to else zip(batch.first_offsets, batch.batches, strict=True):
            if (content := content_of(data)) is None:
                break
            frames.append(self._frame(ids.whole_entry(offset), attempts.get(offset - batch.first_offset, 0), content))
            sizes[offset] = 1
        if frames:
            while len(sizes) > SIZES_MAX:
                sizes.popitem(last=False)
            if (end := batch.first_offsets[len(frames) - 1] + 1) >= self.sent_to:
                self.sent_to, self.last_entry = end, self._id.entry
            self._client.write(b"".join(frames))
        each = [delivery] if len(frames) == len(batch.batches) else delivery.singly()
        for one in each[: len(frames)]:
            self._recipient.sent(one)
        return each[len(frames) :]

    def flush(self) -> None:
        self._writable.set()
        while self._waiting and self._client.is_writable and self._chunks_task is None:
            delivery = self._waiting[0]
            if isinstance(delivery.batch, Slice):
                self._waiting.extendleft(reversed(self._send_unbatched(self._waiting.popleft())))
                continue
            index, chunks = chunk_place(delivery.batch.data) if delivery.batch.count == 1 else (0, 0)
            if chunks and not index:
                self._chunks_task = asyncio.create_task(self._send_chunked(delivery, chunks), name="send chunks")
                return
            self._waiting.popleft()
            if chunks:
                self._recipient.passed_over(delivery)
                continue
            try:
                self._client.write(self._frames(delivery))
            except MalformedBatch as error:
                self._recipient.unreadable(delivery, str(error))
            else:
                self._recipient.sent(delivery)

    def drop(self) -> tuple[int, int]:
        """Drops the waiting deliveries. Returns their number of messages and the size of their batches."""
        dropped = sum(one.messages for one in self._waiting), sum(one.batch.size_bytes for one in self._waiting)
        self._waiting.clear()
        if self._chunks_task is not None:
            self._chunks_task.cancel()
            self._chunks_task = None
            asyncio.get_running_loop().call_soon(self._recipient.resume)
        return dropped

    def forget_below(self, floor: int) -> None:
        """Forgets the sizes of the oldest batches, as far as they are acknowledged."""
        sizes = self.sizes
        while sizes:
            first, size = next(iter(sizes.items()))
            if first + max(size, 1) > floor:
                return
            del sizes[first]

    def _frames(self, delivery: Deliver) -> bytes:
        batch, outgoing = delivery.batch, self._translations.of(delivery)
        first, attempts = batch.first_offset, _failed_attempts(delivery) if delivery.redeliveries else {}
        if outgoing.is_send and (not delivery.selection or (self.sought_to and self._is_sought(delivery))):
            lowest = min(attempts.values()) if len(attempts) == batch.count else 0
            frames, end = self._frame(ids.whole_entry(first), lowest, outgoing.whole()), batch.end_offset
            self.extra_permits += max(outgoing.batch_size, batch.count) - delivery.messages
            self._remember(first, batch.count)
        else:
            chosen = selection.indices(delivery.selection, batch.count)
            each = [self._frame(ids.lone_entry(first + at), attempts.get(at, 0), outgoing.lone(at)) for at in chosen]
            frames, end = b"".join(each), first + chosen[-1] + 1
        self.sought_to = 0
        if end >= self.sent_to:
            self.sent_to, self.last_entry = end, self._id.entry
        return frames

    def _is_sought(self, delivery: Deliver) -> bool:
        """Returns whether the delivery has exactly the messages from `sought_to` to the end of their batch."""
        batch = delivery.batch
        wanted = range(self.sought_to - batch.first_offset, batch.count)
        return len(wanted) == delivery.messages and selection.indices(delivery.selection, batch.count) == list(wanted)

    def _remember(self, first: int, size: int) -> None:
        self.sizes[first] = size
        if len(self.sizes) > SIZES_MAX:
            self.sizes.popitem(last=False)

    async def _send_chunked(self, delivery: Deliver, chunks: int) -> None:
        recipient, first = self._recipient, delivery.batch.first_offset
        report: Callable[[Deliver], None] = recipient.passed_over
        try:
            if await _is_complete(recipient.shard, first, chunks):
                for offset in range(first, first + chunks):
                    await self._send_chunk(offset, _failed_attempts(delivery).get(0, 0))
                report = recipient.sent
        except MalformedBatch as error:
            report = partial(recipient.unreadable, problem=str(error))
        except Exception as error:
            self._chunks_task = None
            recipient.end(rpc_error_of(error) or unavailable(f"the chunks of a message cannot be sent: {error!r}"))
            return
        self._chunks_task = None
        report(self._waiting.popleft())
        recipient.resume()

    async def _send_chunk(self, offset: int, redeliveries: int) -> None:
        data = await _batch_at(self._recipient.shard, offset)
        while not self._client.is_writable:
            self._writable.clear()
            await self._writable.wait()
        content = Outgoing(data, 0, self._client.frame_bytes_max).whole()
        self._client.write(self._frame(ids.whole_entry(offset), redeliveries, content))
        self._remember(offset, size := size_of(data, 1))
        self.extra_permits += not size  # The client returns a permit for each chunk but the last.
        if offset >= self.sent_to:
            self.sent_to, self.last_entry = offset + 1, self._id.entry

    def _frame(self, entry: int, redeliveries: int, content: bytes) -> bytes:
        # Changing one command is several times faster than `frames.frame`, which builds a new one.
        self._id.entry, self.template.redeliveries = entry, redeliveries
        command = self._command.SerializeToString()
        return _SIZES.pack(4 + len(command) + len(content), len(command)) + command + content


async def _is_complete(shard: ServedShard, first: int, chunks: int) -> bool:
    """Returns False if a crash has left only the first chunks of a message, whose producer got no receipt."""
    if first + chunks > shard.log.end_offset:
        await shard.wait_for_pending()  # All chunks were passed to the log at once.
    if first + chunks > shard.log.stable_offset:
        return False
    last = await _batch_at(shard, first + chunks - 1)
    return bool(last) and chunk_place(last) == (chunks - 1, chunks)


async def _batch_at(shard: ServedShard, offset: int) -> bytes | memoryview:
    """Returns the batch that begins at the offset, or b"" if none does."""
    entry = await shard.log.read_entry(offset)
    return next((one.batch for one in entry.batches if one.first_offset == offset), b"")


def _failed_attempts(delivery: Deliver) -> dict[int, int]:
    """Returns the earlier deliveries of each message by index, except those in which it may only have been buffered."""
    excused = dict(zip(delivery.excused[::2], delivery.excused[1::2], strict=True))
    counts = zip(delivery.redeliveries[::2], delivery.redeliveries[1::2], strict=True)
    return {index: max(0, count - excused.get(index, 0)) for index, count in counts}
