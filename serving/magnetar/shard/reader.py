"""Readers: deliver a shard's messages from a given position, like a stream subscription without a stored cursor.

A reader does not prevent messages from being trimmed. If the log is trimmed past its position, the reader fails with
OFFSET_TRIMMED.
"""

from __future__ import annotations

import asyncio

from magnetar.catalog.errors import RETRY_AFTER_MS, not_owner
from magnetar.managed_log.errors import ArchiveDamaged, LogReleased, OffsetTrimmed, ReadFailed
from magnetar.metadata.model.records import StartPosition
from magnetar.node.rpc import RpcError, invalid_argument, unavailable
from magnetar.shard.dispatch.dispatcher import CaughtUp, Deliver, EndReached, Notice
from magnetar.shard.dispatch.dispatcher_task import DispatchTask
from magnetar.shard.dispatch.flow import InvalidCredit, Pacer
from magnetar.shard.dispatch.stream import StreamDispatch
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort, offset_of
from magnetar.v1 import common_pb2
from magnetar.wire.selection import ALL

_ONLY_CONSUMER = 0


class Unacknowledged:
    """The cursor of a reader, in which every message from the start offset onward stays unacknowledged."""

    seeks = 0

    def __init__(self, floor: int) -> None:
        self.floor = floor

    def next_unacked(self, offset: int) -> int:
        return max(offset, self.floor)

    def unacked_selection(self, first_offset: int, count: int) -> bytes | None:
        below = self.floor - first_offset
        if below <= 0:
            return ALL
        if below >= count:
            return None
        return ((1 << count) - (1 << below)).to_bytes((count + 7) >> 3, "little")


class ShardReader:
    """Delivers messages to one consumer from `open` until `close`, or until an error closes the consumer."""

    def __init__(self, shard: ServedShard, port: ConsumerPort, start_offset: int) -> None:
        self._shard = shard
        self._port = port
        self._core = StreamDispatch(Unacknowledged(start_offset))
        self._core.attach(_ONLY_CONSUMER)
        self._task = DispatchTask(shard.log, self._core, self._carry_out, self._trimmed, self._pass_lost, self._fail)
        self._watch: asyncio.Task[None] | None = None

    @classmethod
    async def open(cls, shard: ServedShard, port: ConsumerPort, start: StartPosition) -> ShardReader:
        """Creates a reader at the given start position.

        Raises:
            RpcError: OFFSET_TRIMMED, INVALID_ARGUMENT if the position is beyond the end of the log, UNAVAILABLE or
                NOT_OWNER.
        """
        shard.check_served()
        log = shard.log
        try:
            # The client is told the end offset of the log and may stop reading there, so first verify that no other
            # broker has taken over the shard and appended more messages.
            await shard.check_end()
            offset = await offset_of(log, start)
        except LogReleased as error:
            raise not_owner(shard.shard_id, why=str(error)) from None
        except ArchiveDamaged as error:
            raise RpcError(common_pb2.ERROR_REASON_ARCHIVE_DAMAGED, str(error)) from None
        except ReadFailed as error:
            raise unavailable(str(error), retry_after_ms=RETRY_AFTER_MS) from None
        if offset < log.start_offset:
            raise _offset_trimmed(OffsetTrimmed(offset, log.start_offset))
        if offset > log.end_offset:
            raise invalid_argument(
                f"the offset is beyond the end of the log (offset=`{offset}` end_offset=`{log.end_offset}`)"
            )
        return cls(shard, port, offset)

    def start(self) -> Attached:
        """Starts delivering messages, within the consumer's credit."""
        self._core.pause(_ONLY_CONSUMER, self._port.full)
        self._task.start()
        self._shard.readers += 1
        self._watch = asyncio.create_task(self._end_with_the_shard(), name=f"reader of shard {self._shard.shard_id}")
        return Attached(self._core.next_offset(), self._shard.log.end_offset, True, self._core.cursor_epoch)

    def credit(self, messages: int, size_bytes: int) -> None:
        """Adds flow control credit. Raises RpcError(INVALID_ARGUMENT) if the credit is invalid."""
        try:
            self._core.credit(_ONLY_CONSUMER, messages, size_bytes)
        except InvalidCredit as error:
            raise invalid_argument(str(error)) from None
        self._task.wake()

    def stop(self) -> None:
        """Stops delivering messages."""
        self._core.stop(_ONLY_CONSUMER)

    def pace(self, pacer: Pacer) -> None:
        """Subjects the deliveries to rate limits."""
        self._core.pace(_ONLY_CONSUMER, pacer)

    def has_capacity(self, capacity: bool) -> None:
        self._core.pause(_ONLY_CONSUMER, not capacity)
        if capacity and self._core.has_more(self._shard.log.end_offset):
            self._task.wake()

    def close(self) -> None:
        self._task.stop()
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
            self._shard.readers -= 1

    async def _end_with_the_shard(self) -> None:
        await self._shard.released.wait()
        self._fail(self._shard.not_owner_error())

    def _trimmed(self, trimmed: OffsetTrimmed) -> None:
        self._fail(_offset_trimmed(trimmed))

    def _pass_lost(self, start: int, end: int) -> None:
        self._core.trimmed(end)

    def _fail(self, refused: RpcError) -> None:
        self.close()
        self._port.end(refused)

    def _carry_out(self, effect: Deliver | Notice) -> None:
        if isinstance(effect, Deliver):
            self._port.deliver(effect)
        elif isinstance(effect, CaughtUp):
            self._port.caught_up(effect.offset)
        elif isinstance(effect, EndReached):
            self._port.end_of_shard(effect.offset, 0)


def _offset_trimmed(trimmed: OffsetTrimmed) -> RpcError:
    return RpcError(common_pb2.ERROR_REASON_OFFSET_TRIMMED, f"{trimmed}: start at the earliest message or at a time")
