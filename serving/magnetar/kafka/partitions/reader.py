"""Reads one partition for a Fetch request, returning whole record batches as references into the cache.

The reader continues past offsets without messages to the next batch. `gaps.py` takes over if none is within reach.
"""

import asyncio
import math
from bisect import bisect_right

import structlog

from magnetar.broker_api.log_view import LogView
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.gaps import MARKERS_FROM, Gaps
from magnetar.kafka.protocol.apis import Message
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.errors import ArchiveDamaged, LogError, OffsetTrimmed, TierUnavailable
from magnetar.managed_log.segments.span import EMPTY, Span
from magnetar.metadata.model.leader_epochs import NO_EPOCHS, LeaderEpochs
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import KAFKA_BODY_AT, MalformedBatch, count_kafka_batches, kafka_records_of, only_subscription
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_records import all_placed, gap_marker, in_epoch, placed

NO_OFFSET = -1
BATCHES_AT_ONCE = 50
"""The number of batches after which the reader joins the pieces so far and yields to the event loop.

Producers that send single messages can fill a response with tens of thousands of batches.
"""
STORED_PER_BATCH = 20
"""This many batches of a slice that need no conversion take as long to add as one other batch."""
GAP_READS_MAX = 32
"""The number of reads with which the reader looks for the batch after a gap."""
GAP_READ_BYTES = 1 << 20
GAP_S = 1.0
"""The time after which such a search starts no further read."""

log = structlog.get_logger("magnetar.kafka")


class PartitionRead:
    """The result of reading one partition for a Fetch request.

    Unless the client asks for uncommitted messages, the read ends at the stable offset and omits aborted messages. The
    response therefore never lists aborted transactions, and the log has no transaction markers.

    Attributes:
        next_offset: The offset at which the next read continues.
        error: The error to return instead of records.
        is_full: Whether more data is available than fits into the response.
        messages_max: No further batch is added once this many messages have been read.
        cold_read: The read from the object store that this partition waits for. It outlives the request. It can be
            the read of another partition, if this one waits for its turn.
        reads_ahead: Whether to read more than fits into the response, for the client's next request.
    """

    def __init__(
        self,
        number: int,
        shard: ServedShard | ErrorCode,
        offset: int,
        size_bytes_max: int,
        *,
        uncommitted: bool = False,
        version: int = MARKERS_FROM,
        client_id: str = "",
        epochs: LeaderEpochs = NO_EPOCHS,
    ) -> None:
        self._epochs = epochs
        self._if_empty: tuple[bytes, ...] = ()
        self._version, self._client_id = version, client_id
        self.number = number
        self.next_offset = offset
        self._sent_to = offset
        """The client's position after the response. The offsets from here to `next_offset` are a gap."""
        self._gap_time_us = 0
        self.size_bytes = 0
        self.messages = 0
        self.messages_max = math.inf
        self.error = ErrorCode.NONE
        self.shard: ServedShard | None = None
        if isinstance(shard, ErrorCode):
            self.error = shard
        else:
            self._view, self.shard = LogView(shard, uncommitted), shard
        self.is_full = False
        self.cold_read: asyncio.Future[Span] | None = None
        self.reads_ahead = True
        self._size_bytes_max = size_bytes_max
        self._stored_bytes = 0
        self._limit_bytes = 0
        self._batches = self._joined = 0
        self._pieces: list[bytes | memoryview] = []

    @property
    def has_more(self) -> bool:
        """Whether a read would immediately return records or detect an error."""
        if self.shard is None or self.is_full or self.error is not ErrorCode.NONE:
            return False
        if self.cold_read is not None and not self.cold_read.done():
            return False
        shard_log = self.shard.log
        if self.shard.released.is_set() or self.next_offset > shard_log.end_offset:
            return True
        return self.next_offset < self._view.end_offset

    @property
    def is_at_tail(self) -> bool:
        """Whether only a few messages are left to read, and the next one is cached."""
        if self.shard is None:
            return False
        shard_log = self.shard.log
        return shard_log.end_offset - self.next_offset < BATCHES_AT_ONCE and shard_log.is_cached(self.next_offset)

    @property
    def is_cold(self) -> bool:
        """Whether a read would start another read from the object store."""
        if self.shard is None or self.shard.released.is_set():
            return False
        archive = self.shard.log.archive
        return archive.is_cold(self.next_offset) and not archive.has_fetch(self.next_offset)

    @property
    def room_bytes(self) -> int:
        """How much more the client accepts from this partition."""
        return self._size_bytes_max - self.size_bytes

    def expected_bytes(self, converted: ConvertedBatches) -> int:
        """Estimates, without reading, the size of the remaining messages that the rate limits allow."""
        assert self.shard is not None
        shard_log = self.shard.log
        messages = shard_log.end_offset - self.next_offset
        if messages <= 0 or self.next_offset < shard_log.kept_from:
            return 0
        allowed = min(max(self.messages_max - self.messages, 1) / messages, 1)
        return int(allowed * shard_log.backlog_bytes(self.next_offset) * converted.growth(self.shard.topic))

    def is_idle_at(self, offset: int) -> bool:
        """Returns whether a request for this offset finds nothing until the log grows or the shard is released."""
        is_unread = self.next_offset == offset and not self.is_full and self.cold_read is None
        return is_unread and self.error is ErrorCode.NONE and not self._pieces and not self.has_more

    async def read(self, capacity_bytes: int, converted: ConvertedBatches, *, needs_one: bool) -> None:
        """Adds available batches, up to `capacity_bytes`. With `needs_one`, adds at least one batch of any size."""
        shard = self.shard
        assert shard is not None
        if shard.released.is_set():
            self.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)
            return
        try:
            if self.next_offset > shard.log.end_offset:
                await self._check_beyond_end(shard)
                return
            if self.next_offset < shard.log.kept_from:
                self.fail(ErrorCode.OFFSET_OUT_OF_RANGE)
                return
            capacity_bytes = min(capacity_bytes, self.room_bytes)
            self._limit_bytes, self._needs_one = self.size_bytes + capacity_bytes, needs_one
            if self.messages_max < shard.log.end_offset - self.next_offset:
                capacity_bytes = min(capacity_bytes, self.expected_bytes(converted))
            await self._add_batches(shard, max(int(capacity_bytes / converted.growth(shard.topic)), 1), converted)
            if self._stored_bytes:
                converted.note_growth(shard.topic, self._stored_bytes, self.size_bytes)
            if self._sent_to < self.next_offset and not self.is_full:
                await self._pass_gap(converted)
        except OffsetTrimmed:
            self.fail(ErrorCode.OFFSET_OUT_OF_RANGE)
        except TierUnavailable, ArchiveDamaged:
            self.fail(ErrorCode.KAFKA_STORAGE_ERROR)
        except LogError:
            self.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)
        except MalformedBatch as error:
            log.error(
                "cannot convert a batch for Kafka clients: make the consumers seek past it",
                topic=shard.topic, partition=self.number, offset=self.next_offset, cause=str(error),
            )  # fmt: skip
            self.fail(ErrorCode.UNKNOWN_SERVER_ERROR)

    async def _check_beyond_end(self, shard: ServedShard) -> None:
        """Handles an offset beyond the end of the log, by first verifying that this broker still owns the shard.

        OFFSET_OUT_OF_RANGE would make the consumer reset its position. But the offset may be valid: another broker may
        have taken over the shard without this broker's knowledge, and may have delivered newer messages to the
        consumer. The consumer must then fetch from that broker.
        """
        try:
            await shard.check_owned()
        except RpcError, MetadataError:
            self.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)
        else:
            if self.next_offset > shard.log.end_offset:
                self.fail(ErrorCode.OFFSET_OUT_OF_RANGE)

    async def _add_batches(self, shard: ServedShard, read_bytes: int, converted: ConvertedBatches) -> None:
        """Adds the batches of one read, or of the first read that gets past a gap."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + GAP_S
        for _ in range(GAP_READS_MAX):
            span = await self._span(shard, read_bytes)
            if not await self._add_span(shard, span, converted):
                self.is_full = True
                return
            if self._pieces or not span or loop.time() >= due_s:
                return
            self.next_offset = Gaps(self._view).note(self._sent_to, self.next_offset).stop
            read_bytes = max(read_bytes, GAP_READ_BYTES)

    async def _span(self, shard: ServedShard, read_bytes: int) -> Span:
        """Returns the next entries, or none while they are being read from the object store."""
        archive, offset = shard.log.archive, self.next_offset
        if archive.is_cold(offset) or (not self.reads_ahead and archive.has_fetch(offset)):
            self.cold_read = archive.fetch(offset, None if self.reads_ahead else read_bytes)
            return self.cold_read.result() if self.cold_read.done() else EMPTY
        return await self._view.read(offset, read_bytes, reads_ahead=self.reads_ahead)

    async def _add_span(self, shard: ServedShard, span: Span, converted: ConvertedBatches) -> bool:
        """Adds the batches from the next offset on. Returns False if a batch did not fit."""
        for rows in span.slices(span.row_at(self.next_offset)):
            row = rows.start
            while row < rows.stop:
                stored = self._add_stored(span, row, rows.stop) if row + 1 < rows.stop else 0
                if not stored and span.batches[row] and not await self._add_batch(shard, span, row, converted):
                    return False
                row += stored or 1
                if self.next_offset < span.bounds[row]:
                    self.next_offset, self._gap_time_us = span.bounds[row], span.times[row - 1]
                self._batches += 1 + stored // STORED_PER_BATCH
                if self._batches >= BATCHES_AT_ONCE:
                    if len(self._pieces) > self._joined + 1:
                        self._pieces[self._joined :] = [b"".join(self._pieces[self._joined :])]
                    self._batches, self._joined = 0, len(self._pieces)
                    await asyncio.sleep(0)
        return True

    def _add_stored(self, span: Span, start: int, stop: int) -> int:
        """Adds the first rows of a slice that need no conversion, fit, and have one leader epoch, as one piece.

        Returns their number.
        """
        if not (count := count_kafka_batches(span.batches[start:stop])):
            return 0
        bounds, totals, offset = span.bounds, span.totals, span.bounds[start]
        next_epochs = (first for _, first in self._epochs.starts if first > offset)
        end_max = min([offset + self.messages_max - self.messages, *next_epochs])
        stop = bisect_right(bounds, end_max, start + 1, start + count + 1) - 1
        total_max = totals[start] - start * KAFKA_BODY_AT + self._limit_bytes - self.size_bytes
        stop = start + bisect_right(range(start + 1, stop + 1), total_max, key=lambda n: totals[n] - n * KAFKA_BODY_AT)
        if stop > start:
            records = all_placed(span.batches[start:stop], KAFKA_BODY_AT, bounds[start:stop], self._epochs.at(offset))
            self._add((records,), bounds[stop])
            self._joined = len(self._pieces)
            self.messages += bounds[stop] - offset
            self._stored_bytes += totals[stop] - totals[start]
        return stop - start

    async def _add_batch(self, shard: ServedShard, span: Span, row: int, converted: ConvertedBatches) -> bool:
        """Adds the batch of a row, unless the client must not get it. Returns False if it did not fit."""
        pieces: tuple[bytes | memoryview, ...]
        batch, is_compacted = span.batch(row), shard.log.keeping.compaction is not None
        end_offset = batch.present_end if batch.present else batch.end_offset
        if end_offset <= self.next_offset or (is_compacted and only_subscription(batch.batch, batch.count)):
            return True
        if self.messages >= self.messages_max:
            return False
        epoch = self._epochs.at(end_offset - 1)
        if (records := _stored_records(batch)) is not None:
            pieces = placed(records, batch.first_offset, epoch)
        elif self._is_too_large(batch, converted.growth(shard.topic)):
            return False
        else:
            pieces = (await converted.records(shard.shard_id, batch, span.times[row], epoch),)
        if not self._add(pieces, end_offset):
            return False
        self.messages += batch.count
        self._stored_bytes += len(batch.batch)
        return True

    def _is_too_large(self, batch: EntryBatch, growth: float) -> bool:
        """Returns whether a further batch of this partition is unlikely to fit once it has been converted."""
        is_whole = not batch.selection and not batch.present
        return is_whole and self.size_bytes > 0 and self.size_bytes + growth * len(batch.batch) > self._limit_bytes

    async def _pass_gap(self, converted: ConvertedBatches) -> None:
        """Moves the client past the gap at which the read has ended, unless its next request can do that better."""
        gaps = Gaps(self._view)
        end = self.next_offset = gaps.note(self._sent_to, self.next_offset).stop
        if self._pieces and (end < self._view.end_offset or self._version < MARKERS_FROM):
            return
        gap = range(self._sent_to, end)
        if records := await gaps.filler(gap, self._gap_time_us, self._version, self._client_id, converted):
            self.is_full = not self._add((in_epoch(records, self._epochs.at(end - 1)),), end)

    def _add(self, pieces: tuple[bytes | memoryview, ...], end_offset: int) -> bool:
        size = sum(map(len, pieces))
        if self.size_bytes + size > self._limit_bytes and not self._needs_one:
            return False
        self._needs_one = False
        self._pieces += pieces
        self.size_bytes += size
        self.next_offset = self._sent_to = end_offset
        return True

    def fail(self, error: ErrorCode) -> None:
        """Sets the error, unless records were read.

        If records were read, they are delivered, and the client's next request gets the error.
        """
        if self._pieces:
            self.is_full = True
        else:
            self.error = error

    def repeat_epoch(self, epoch: int) -> None:
        """Makes a response without messages carry the client's own epoch, in a marker just below its position."""
        if epoch >= 0 and self.next_offset > 0:
            self._if_empty = (in_epoch(gap_marker(self.next_offset - 1, 0), epoch),)

    def discard(self) -> None:
        """Leaves the records out of the response. The client fetches them again."""
        self._pieces, self.size_bytes, self.messages = [], 0, 0

    def build_response(self) -> Message:
        if self.error is not ErrorCode.NONE or self.shard is None:
            # `records` is empty rather than null, because some clients drop the whole response if it is null.
            return {
                "partition_index": self.number,
                "error_code": self.error,
                "high_watermark": NO_OFFSET,
                "records": (),
            }
        return {
            "partition_index": self.number,
            "high_watermark": self.shard.log.end_offset,
            "last_stable_offset": max(self.shard.log.kept_from, self.shard.log.stable_offset),
            "log_start_offset": self.shard.log.kept_from,
            "records": self._pieces or list(self._if_empty),
        }


def _stored_records(batch: EntryBatch) -> memoryview | None:
    """Returns the batch's records if Kafka clients can receive them without a conversion."""
    return None if batch.selection or batch.present else kafka_records_of(batch.batch)
