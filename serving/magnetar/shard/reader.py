"""Readers: deliver a shard's messages from a given position, like a stream subscription without a stored cursor.

A reader does not prevent messages from being trimmed. If the log is trimmed past its position, the reader fails with
OFFSET_TRIMMED.

A reader that builds a table asks to fail in the same way if it would miss a deletion. That is possible only if
compaction removed a tombstone that the reader had not reached, and whose key still had an older message when the reader
began. Tombstones below the `compacted_to` of that time had no older messages.

Compaction may also have removed values from a sealed shard because the shard's descendants have newer ones. The broker
therefore never tells a reader that builds a table that it has caught up with a sealed shard. For an open shard, the
broker reports this only after the reader has granted credit. The reader grants credit once it has read the shard's
ancestors.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter

from magnetar.catalog.errors import RETRY_AFTER_MS, not_owner
from magnetar.managed_log.errors import ArchiveDamaged, LogReleased, OffsetTrimmed, ReadFailed
from magnetar.metadata.model.records import NOT_COMPACTED, Anchor, StartPosition
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.dispatch.dispatcher import CaughtUp, Deliver, EndReached, Notice
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.dispatch.flow import InvalidCredit, Pacer
from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort, Range, offset_of
from magnetar.v1 import common_pb2
from magnetar.wire.selection import ALL, from_mask

_ONLY_CONSUMER = 0


class Unacknowledged:
    """The cursor of a reader, in which every message from the start offset onward stays unacknowledged."""

    seeks = 0

    def __init__(self, floor: int) -> None:
        self.floor = floor
        self._skipped: list[Range] = []

    def skip(self, ranges: Sequence[Range], position: int) -> None:
        """Treats the ranges as acknowledged, and forgets the ranges that end before the reader's position."""
        merged: list[Range] = []
        for start, end in sorted([*self._skipped, *ranges]):
            if merged and start <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(merged[-1][1], end)
            elif end > position:
                merged.append((start, end))
        self._skipped = merged

    def _skipped_from(self, offset: int) -> int:
        """Returns the index of the first skipped range that ends after the offset."""
        return bisect_right(self._skipped, offset, key=itemgetter(1))

    def next_unacked(self, offset: int) -> int:
        offset = max(offset, self.floor)
        if self._skipped and (at := self._skipped_from(offset)) < len(self._skipped):
            start, end = self._skipped[at]
            return end if start <= offset else offset
        return offset

    def unacked_selection(self, first_offset: int, count: int) -> bytes | None:
        below = self.floor - first_offset
        if self._skipped and self._skipped[-1][1] > first_offset:
            return self._without_skipped(first_offset, count, max(0, below))
        if below <= 0:
            return ALL
        if below >= count:
            return None
        return ((1 << count) - (1 << below)).to_bytes((count + 7) >> 3, "little")

    def _without_skipped(self, first_offset: int, count: int, below: int) -> bytes | None:
        mask = bytearray(b"\1" * count)
        mask[:below] = bytes(min(below, count))
        for at in range(self._skipped_from(first_offset), len(self._skipped)):
            start, end = self._skipped[at]
            start, end = max(0, start - first_offset), min(count, end - first_offset)
            if start >= count:
                break
            mask[start:end] = bytes(end - start)
        return from_mask(mask) if 1 in mask else None


class ShardReader:
    """Delivers messages to one consumer from `open` until `close`, or until an error closes the consumer."""

    def __init__(self, shard: ServedShard, port: ConsumerPort, start_offset: int) -> None:
        self._shard = shard
        self._port = port
        self._cursor = Unacknowledged(start_offset)
        self._tombstones_from: int | None = None
        self._had_credit = False
        self._table_state = NOT_COMPACTED
        self._core = StreamDispatch(self._cursor)
        self._core.attach(_ONLY_CONSUMER)
        self._task = DispatchTask(shard.log, self._core, self._carry_out, self._trimmed, self._pass, self._fail)
        self._watch: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, shard: ServedShard, port: ConsumerPort, start: StartPosition) -> ShardReader:
        """Creates a reader at the given start position. Raises RpcError like `first_offset_at`."""
        return cls(shard, port, await first_offset_at(shard, start))

    def require_tombstones(self, compacted_to: int | None, start: StartPosition) -> None:
        """Makes the reader fail rather than miss a deletion. Raises RpcError(OFFSET_TRIMMED).

        Args:
            compacted_to: The offset below which the reader needs no tombstones. None means the current `compacted_to`.
        """
        state = self._table_state = self._shard.log.record.compaction
        self._task.builds_table = True
        self._tombstones_from = state.compacted_to if compacted_to is None else compacted_to
        # A reader that starts at the earliest message does not pass the gaps in segments that were deleted.
        if start is Anchor.EARLIEST and compacted_to is not None and state.purged_to > compacted_to:
            raise _tombstones_expired(compacted_to)

    def start(self) -> Attached:
        """Starts delivering messages, within the consumer's credit."""
        self._core.pause(_ONLY_CONSUMER, self._port.full)
        self._task.start()
        self._shard.readers += 1
        self._shard.reader_tasks[self._task] = None
        self._watch = asyncio.create_task(self._end_with_the_shard(), name=f"reader of shard {self._shard.shard_id}")
        offsets = self._core.next_offset(), self._shard.log.end_offset
        self._core.caught_up_from = self._shard.log.end_offset
        compacted_to, merged_at = self._tombstones_from or 0, self._shard.log.record.merged_at
        return Attached(
            *offsets,
            True,
            self._core.cursor_epoch,
            compacted_to=compacted_to,
            merged_at=merged_at,
            table_state=self._table_state,
        )

    def refund(self, size_bytes: int) -> None:
        """Restores the byte credit that the current delivery did not need."""
        self._core.refund(_ONLY_CONSUMER, 0, size_bytes)

    def credit(self, messages: int, size_bytes: int) -> None:
        """Adds flow control credit. Raises RpcError(INVALID_ARGUMENT) if the credit is invalid."""
        try:
            self._core.credit(_ONLY_CONSUMER, messages, size_bytes)
        except InvalidCredit as error:
            raise invalid_argument(str(error)) from None
        if self._tombstones_from is not None and not self._had_credit:
            self._had_credit = True
            # The table has now opened all partitions. One that it opened later may have deleted messages first.
            told, state = self._table_state, self._shard.log.record.compaction
            if (told.superseded, told.uncertain_below) != (state.superseded, state.uncertain_below):
                self._task.suspended = True
                self._fail(_tombstones_expired(self._core.position))
                return
            self._core.skipped()  # This repeats a caught-up notice that was withheld.
        self._task.wake()

    def stop(self) -> None:
        """Stops delivering messages."""
        self._core.stop(_ONLY_CONSUMER)

    def pace(self, pacer: Pacer) -> None:
        """Subjects the deliveries to rate limits."""
        self._core.pace(_ONLY_CONSUMER, pacer)

    def keep_whole(self, is_unit: Callable[[LoadedBatch], bool]) -> None:
        """See `Dispatch.keep_whole`."""
        self._core.keep_whole(_ONLY_CONSUMER, is_unit)

    def rewind(self, offset: int) -> None:
        """Delivers the messages from this offset onward again."""
        self._core.refund(_ONLY_CONSUMER, *self._port.drop_deliveries())
        self._core.seek(offset)
        self._task.wake()

    def has_capacity(self, capacity: bool) -> None:
        self._core.pause(_ONLY_CONSUMER, not capacity)
        if capacity and self._core.has_more(self._shard.log.stable_offset):
            self._task.wake()

    def close(self) -> None:
        self._task.stop()
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
            self._shard.readers -= 1
            del self._shard.reader_tasks[self._task]

    async def _end_with_the_shard(self) -> None:
        await self._shard.released.wait()
        self._fail(self._shard.not_owner_error())

    def _trimmed(self, trimmed: OffsetTrimmed) -> None:
        if self._shard.log.record.compaction.is_emptied:  # The deleted segments had only gaps.
            self._pass([(self._core.position, trimmed.start_offset)])
            self._core.skipped()
        else:
            self._fail(offset_trimmed(trimmed))

    def _pass(self, ranges: Sequence[Range]) -> None:
        position, purged_to = self._core.position, self._shard.log.record.compaction.purged_to
        if self._tombstones_from is not None and purged_to > max(position, self._tombstones_from):
            self._task.suspended = True  # The task runs another pass before it notices that it was stopped.
            self._fail(_tombstones_expired(position))
        else:
            self._cursor.skip(ranges, position)

    def _fail(self, refused: RpcError) -> None:
        self.close()
        self._port.end(refused)

    def _carry_out(self, effect: Deliver | Notice) -> None:
        if isinstance(effect, Deliver):
            self._port.deliver(effect)
        elif isinstance(effect, CaughtUp):
            if self._tombstones_from is None or (self._had_credit and not self._shard.is_sealed):
                self._port.caught_up(effect.offset)
        elif isinstance(effect, EndReached):
            self._port.end_of_shard(effect.offset, 0)


async def first_offset_at(shard: ServedShard, start: StartPosition) -> int:
    """Returns the offset at which a reader starts.

    Raises:
        RpcError: OFFSET_TRIMMED, INVALID_ARGUMENT if the position is beyond the end of the log, UNAVAILABLE or
            NOT_OWNER.
    """
    shard.check_served()
    log = shard.log
    try:
        # The client is told the end offset of the log and may stop reading there, so first verify that no other
        # broker has taken over the shard and appended more messages.
        # A former owner of a sealed shard has the right end, but may have values that compaction has since removed.
        await (shard.check_end() if log.keeping.compaction is None else shard.confirm_owner())
        offset = await offset_of(log, start)
    except LogReleased as error:
        raise not_owner(shard.shard_id, why=str(error)) from None
    except ArchiveDamaged as error:
        raise RpcError(common_pb2.ERROR_REASON_ARCHIVE_DAMAGED, str(error)) from None
    except ReadFailed as error:
        raise unavailable(str(error), retry_after_ms=RETRY_AFTER_MS) from None
    if offset < log.start_offset and not log.record.compaction.is_emptied:
        raise offset_trimmed(OffsetTrimmed(offset, log.start_offset))
    if offset > log.end_offset:
        raise invalid_argument(
            f"the offset is beyond the end of the log (offset=`{offset}` end_offset=`{log.end_offset}`)"
        )
    return offset


def _tombstones_expired(offset: int) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_OFFSET_TRIMMED,
        f"tombstones expired before they were read: start at the earliest message (offset=`{offset}`)",
    )


def offset_trimmed(trimmed: OffsetTrimmed) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_OFFSET_TRIMMED, f"{trimmed}: start at the earliest message or at a time")
