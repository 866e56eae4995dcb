"""The task that carries out a dispatcher's effects: it reads from the log and passes deliveries to consumers.

The task runs while consumers are attached. Failed reads are retried with exponential backoff. If a seek happens while a
read is in progress, the dispatcher drops the result of that read.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import structlog

from magnetar.managed_log.errors import ArchiveDamaged, LogReleased, OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.span import Span
from magnetar.metadata.model.records import ShardState
from magnetar.node.rpc import RpcError
from magnetar.shard.dispatch.busy_consumers import BUSY_AFTER_S
from magnetar.shard.dispatch.dispatcher import Deliver, Dispatch, Notice, Read
from magnetar.shard.dispatch.loaded import LoadedBatch, loaded_batches
from magnetar.tier.objects import BLOCK_BYTES
from magnetar.v1 import common_pb2
from magnetar.wire.batch import FOR_SUBSCRIPTION, only_subscription, with_extension_among

READ_BYTES_MAX = 1 << 20
READ_BYTES_MIN = 128 << 10
"""The size to which reads shrink while many shards are catching up, because each dispatcher keeps its last read."""
SHORT_READ_BYTES = 32 << 10
"""The size of a read for a few scattered messages, so that a dispatcher can keep those of many keys."""
RETRY_FIRST_S = 0.05
RETRY_MAX_S = 2.0

log = structlog.get_logger("magnetar.dispatch")


class DispatchTask:
    """Runs a dispatcher in a background task.

    Args:
        carry_out: Sends an effect to its consumer.
        trimmed: Called when the requested offset has been deleted from the log.
        passed: Called with the offset ranges to skip, because their messages were compacted away or aborted, no bookie
            has them, or they are meant only for another subscription.
        failed: Called when the task has failed.

    Attributes:
        problem: Why the last read failed. Cleared when a read succeeds.
        suspended: While this is True, nothing is delivered.
        builds_table: Whether the consumer is a reader that keeps the last value of each key.
        reject: If set, acknowledges the messages that the subscription's filter rejects in the given batches.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        core: Dispatch,
        carry_out: Callable[[Deliver | Notice], None],
        trimmed: Callable[[OffsetTrimmed], None],
        passed: Callable[[Sequence[tuple[int, int]]], None],
        failed: Callable[[RpcError], None],
        subscription: str = "",
    ) -> None:
        self.core = core
        self.problem = ""
        self.suspended = False
        self.builds_table = False
        self.reject: Callable[[Sequence[LoadedBatch]], Awaitable[None]] | None = None
        self._log = shard_log
        self._carry_out = carry_out
        self._trimmed = trimmed
        self._passed = passed
        self._failed = failed
        self._subscription = subscription
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._watch: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Starts the task, which from now on delivers new messages as they are appended to the log."""
        if self._task is None:
            self._log.on_end.append(self.wake)
            self._task = asyncio.create_task(self._run(), name=f"dispatch shard {self._log.shard_id}")

    def stop(self) -> None:
        """Stops the task. A read in progress is cancelled, and is requested again after the next start."""
        if self._task is None:
            return
        self._log.on_end.remove(self.wake)
        self._task.cancel()
        self._task = None
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        if self.core.reading is not None:
            self.core.read_failed(self.core.reading)

    def wake(self) -> None:
        """Triggers a dispatch pass because something has changed."""
        self._woken.set()

    def acked(self) -> None:
        """Triggers a dispatch pass, unless there is nothing that an acknowledgement could have unblocked."""
        if not self._is_drained():
            self.wake()

    def _is_drained(self) -> bool:
        return self.core.is_drained(self._log.stable_offset) and self._log.record.state is not ShardState.SEALED

    async def _run(self) -> None:
        pause_s, was_idle = RETRY_FIRST_S, False
        try:
            while True:
                self._woken.clear()
                delivered, read = (False, None) if self.suspended else self._run_pass()
                if read is not None:
                    await self._read(read, is_last_try=pause_s >= RETRY_MAX_S, yields=not (was_idle and read.tail))
                    was_idle = False
                    if self.problem:
                        await asyncio.sleep(pause_s)
                        pause_s = min(2 * pause_s, RETRY_MAX_S)
                    else:
                        pause_s = RETRY_FIRST_S
                    continue
                was_idle = (not delivered or self._is_drained()) and not self._woken.is_set()
                await (self._woken.wait() if was_idle else asyncio.sleep(0))
        except LogReleased:
            # Nothing has to be reported here. When the broker gives up a shard, the shard itself notifies its
            # consumers.
            return
        except Exception:
            log.exception("dispatch failed", shard=self._log.shard_id)
            reason = common_pb2.ERROR_REASON_INTERNAL
            self._failed(RpcError(reason, "internal error: the broker's log has the details"))

    def _run_pass(self) -> tuple[bool, Read | None]:
        """Carries out one pass; returns whether it delivered anything, and the read that it requested."""
        delivered, read = False, None
        if self.core.held and self.core.awaits_holds():
            return delivered, read
        stable_offset = self._log.stable_offset
        for effect in self.core.dispatch(stable_offset):
            if isinstance(effect, Read):
                read = effect
            else:
                delivered = delivered or isinstance(effect, Deliver)
                self._carry_out(effect)
        if not delivered and read is None and self._log.record.state is ShardState.SEALED:
            for notice in self.core.end_of_shard(stable_offset) if stable_offset == self._log.end_offset else ():
                self._carry_out(notice)
        if self._watch is None and self._task is not None and self.core.begin_watch():
            self._watch = asyncio.get_running_loop().call_later(BUSY_AFTER_S, self._end_watch)
        return delivered, read

    def _end_watch(self) -> None:
        self._watch = None
        self.core.end_watch()
        self.wake()

    async def _read(self, read: Read, *, is_last_try: bool, yields: bool) -> None:
        core, size_bytes = self.core, READ_BYTES_MAX
        # A crowded cache would evict the entries before a consumer that has no capacity now asks for them again.
        is_costly = self._log.is_cache_crowded and not self._log.is_cached(read.offset)
        if is_costly:
            least_bytes = BLOCK_BYTES if self._log.archive.is_cold(read.offset) else READ_BYTES_MIN
            size_bytes = min(max(self._log.cache_share_bytes, least_bytes), READ_BYTES_MAX)
        if read.is_short and not self._log.archive.is_cold(read.offset):
            size_bytes = SHORT_READ_BYTES
        try:
            span = await self._log.read(read.offset, max_bytes=size_bytes, tail=read.tail)
            if not span or not span.first_offset <= read.offset < span.end_offset:
                raise ReadFailed(f"the log returned no entry for the requested offset (offset=`{read.offset}`)")
        except OffsetTrimmed as trimmed:
            core.read_failed(read)
            self._trimmed(trimmed)
            # `_trimmed` may have stopped this task. A cancellation takes effect at the next await that suspends, and
            # without this sleep the loop might never suspend.
            await asyncio.sleep(0)
        except ReadFailed as error:
            core.read_failed(read)
            self.problem = str(error)
            log.warning("read failed", shard=self._log.shard_id, offset=read.offset, problem=self.problem)
            # If the data had only been corrupted in transit, one of the retries would have succeeded.
            if is_last_try and isinstance(error, ArchiveDamaged):
                self._failed(RpcError(common_pb2.ERROR_REASON_ARCHIVE_DAMAGED, self.problem))
        else:
            self.problem = ""
            if self.reject is not None:
                await self.reject(loaded_batches(span))
            # A cached read does not suspend, so yield to other tasks here. Those tasks may fill the outgoing buffer of
            # the consumer that this read was for. Without the capacity check that follows, thousands of consumers could
            # each keep batches that cannot be delivered. A task that a new message has just woken need not yield again.
            if yields:
                await asyncio.sleep(0)
            if span.begins_with_loss:
                core.read_failed(read)
                log.warning("skipping messages that no bookie has", shard=self._log.shard_id, entry=repr(span[0]))
                self._passed([(span.first_offset, span.bounds[1])])
            elif core.has_capacity or is_costly:
                if gaps := span.gaps():
                    self._passed(gaps)
                    core.skipped()
                if self._subscription or self.builds_table or self._log.keeping.compaction is not None:
                    self._pass_others(span)
                core.loaded(read, loaded_batches(span))
            else:
                core.read_failed(read)

    def _pass_others(self, span: Span) -> None:
        """Skips the dead letters that were republished to this topic for a different subscription only.

        Table views and the readers of a compacted topic skip them too, because they would take such a copy for the
        newest value of its key.
        """
        for row in with_extension_among(span.batches, FOR_SUBSCRIPTION):
            batch = span.batch(row)
            only = only_subscription(batch.batch, batch.count)
            if only and only != self._subscription:
                self._passed([(batch.first_offset, batch.end_offset)])
                if not self._subscription:
                    self.core.skipped()
