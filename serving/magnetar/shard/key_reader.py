"""Readers of one key, which deliver only that key's messages of a shard.

A shard can have thousands of such readers, so they share their work. Each reader is in one of two states:

1. It *waits* at the end of the log. One task of the shard indexes the new messages by key (`key_index.py`), and calls
   only the readers whose keys occur. The position of a waiting reader is at least that of this task.
2. It is *behind*, because it started at an older message, or could not take a delivery. While it can take messages, it
   catches up in a task of its own. Readers that ask for the same offset share the read and the index.

A client resumes at the last position that it knows, which retention must not pass merely because the key is quiet. So a
reader reports its position after each read without a match, and every PROGRESS_S while it waits and the log grows.

A batch whose keys cannot be decoded ends the reader with an error, because it may have messages of any key.
"""

import asyncio
from typing import Protocol

import structlog

from magnetar.managed_log.errors import ArchiveDamaged, LogReleased, OffsetTrimmed, ReadFailed
from magnetar.metadata.model.records import ShardState
from magnetar.node.rpc import RpcError, invalid_argument
from magnetar.runtime.shielding import shield
from magnetar.runtime.sized_cache import SizedCache
from magnetar.shard.dispatch.dispatcher_task import READ_BYTES_MAX, RETRY_FIRST_S, RETRY_MAX_S
from magnetar.shard.dispatch.flow import TIME_SLICE_MESSAGES_MAX, Credits, InvalidCredit, Pacer
from magnetar.shard.key_index import CURSOR_EPOCH, KeyIndex
from magnetar.shard.reader import offset_trimmed
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.subscription import Attached, ConsumerPort
from magnetar.shard.work import ShardWork
from magnetar.v1 import common_pb2

PROGRESS_S = 5.0

DELIVERIES_MAX = 16
"""The number of deliveries to one reader after which other tasks run."""

CACHE_BYTES_MAX = 64 << 20
"""How much memory a broker uses for the indexes of recent reads, including their messages."""

INDEX_KEPT_S = 30.0
"""How long indexes are reused. Each reader that catches up adds a small one, and building them again joins those."""

IndexCache = SizedCache[tuple[object, int], KeyIndex]

log = structlog.get_logger("magnetar.dispatch")


class KeyPort(ConsumerPort, Protocol):
    def progress(self, offset: int, *, is_caught_up: bool) -> None:
        """Reports that all messages of the key below this offset were delivered, and whether the log ends there."""


class KeyReader:
    """Delivers the messages of one key to one consumer, from `start` until `close` or an error.

    Attributes:
        position: The key's messages below this offset were delivered.
        problem: Why the last read failed. Cleared when a read succeeds.
    """

    def __init__(self, readers: KeyReaders, port: KeyPort, pacer: Pacer, key: bytes, start_offset: int) -> None:
        self.key = key
        self.position = start_offset
        self.problem = ""
        self._readers = readers
        self._log = readers.shard.log
        self._port = port
        self._pacer = pacer
        self._credits = Credits()
        self._opened_end = self._log.end_offset
        self._index_offset = start_offset
        """The first offset of the index that was used last, which may have further messages."""
        self._is_waiting = self._is_closed = self._has_ended = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> Attached:
        """Starts delivering messages, within the consumer's credit."""
        self._readers.add(self)
        self._resume()
        return Attached(self.position, self._opened_end, True, CURSOR_EPOCH)

    def credit(self, messages: int, size_bytes: int) -> None:
        """Adds flow control credit. Raises RpcError(INVALID_ARGUMENT) if the credit is invalid."""
        try:
            self._credits.grant(messages, size_bytes)
        except InvalidCredit as error:
            raise invalid_argument(str(error)) from None
        self._resume()

    def refund(self, size_bytes: int) -> None:
        """Restores the byte credit that the current delivery did not need."""
        self._credits.refund(0, size_bytes)

    def has_capacity(self, capacity: bool) -> None:
        if capacity:
            self._resume()

    def stop(self) -> None:
        """Stops delivering messages until the next credit."""
        self._credits.is_stopped = True

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._readers.remove(self)
            if self._task is not None:
                self._task.cancel()

    # --- called by KeyReaders ---

    def take(self, index: KeyIndex) -> bool:
        """Delivers the key's messages in the index, as far as the limits allow. Returns whether none are left."""
        credits, offsets = self._credits, index.offsets.get(self.key)
        for _ in range(DELIVERIES_MAX):
            if not offsets or offsets[-1] < self.position:
                self.position = max(self.position, index.end_offset)
                return True
            if not self._can_deliver:
                break
            delivery, end = index.delivery(self.key, self.position, min(credits.messages, TIME_SLICE_MESSAGES_MAX))
            message_bytes = delivery.batch.message_bytes
            if not (allowed := self._pacer.allow(delivery.messages, message_bytes)):
                break
            if allowed < delivery.messages:
                delivery, end = index.delivery(self.key, self.position, allowed)
            self.position = end
            credits.spend(delivery.messages, delivery.batch.size_bytes)
            self._pacer.spend(delivery.messages, message_bytes)
            self._port.deliver(delivery)
        return False

    def fall_behind(self, offset: int) -> None:
        """Leaves the waiting readers, which have reached this offset."""
        self._is_waiting, self._index_offset, self.position = False, offset, max(self.position, offset)
        if self._task is None:
            self._task = asyncio.create_task(self._catch_up(), name=f"key reader of shard {self._log.shard_id}")

    def report(self, offset: int, *, is_at_end: bool, is_sealed: bool) -> bool:
        """Tells the client how far the waiting readers are. Returns False if a caught-up notice is still due."""
        self.position = max(self.position, offset)
        if not is_at_end or offset < self._opened_end:  # An open transaction holds back messages from before the open.
            self._port.progress(self.position, is_caught_up=False)
            return False
        if not self._has_ended:
            self._has_ended = is_sealed
            self._port.progress(offset, is_caught_up=True)
            if is_sealed:
                self._port.end_of_shard(offset, 0)
        return True

    def fail(self, refused: RpcError) -> None:
        self.close()
        self._port.end(refused)

    # --- catching up ---

    @property
    def _can_deliver(self) -> bool:
        return self._credits.open and not (self._is_closed or self._port.full or self._pacer.is_waiting)

    def _resume(self) -> None:
        if not (self._is_waiting or self._is_closed or self._task is not None or self._joins()) and self._can_deliver:
            self.fall_behind(self._index_offset)

    def _joins(self) -> bool:
        self._is_waiting = not self._is_closed and self._readers.join(self)
        return self._is_waiting

    async def _catch_up(self) -> None:
        pause_s = RETRY_FIRST_S
        try:
            while not self._joins() and self._can_deliver:
                try:
                    is_at_end = await self._read_once()
                except ReadFailed as error:
                    self.problem = str(error)
                    # If the data had only been corrupted in transit, one of the retries would have succeeded.
                    if pause_s >= RETRY_MAX_S and isinstance(error, ArchiveDamaged):
                        raise RpcError(common_pb2.ERROR_REASON_ARCHIVE_DAMAGED, self.problem) from None
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, RETRY_MAX_S)
                    continue
                self.problem, pause_s = "", RETRY_FIRST_S
                if not is_at_end:
                    await asyncio.sleep(0)
        except LogReleased:
            pass  # The shard ends its readers when it is released.
        except RpcError as refused:
            self.fail(refused)
        except Exception:
            log.exception("reading a key failed", shard=self._log.shard_id)
            self.fail(RpcError(common_pb2.ERROR_REASON_INTERNAL, "internal error: the broker's log has the details"))
        finally:
            self._task = None

    async def _read_once(self) -> bool:
        """Delivers from one index. Returns whether the reader can now wait. Raises ReadFailed or RpcError."""
        index = self._readers.cached(self._index_offset)
        try:
            if index is None or index.end_offset <= self.position:
                index = await self._readers.load(self.position)
        except OffsetTrimmed as trimmed:
            if not self._log.record.compaction.is_emptied:  # Otherwise the deleted segments had only gaps.
                raise offset_trimmed(trimmed) from None
            self.position = trimmed.start_offset
            return False
        self._index_offset, before = index.first_offset, self.position
        if index.unreadable is not None and index.end_offset <= before:
            raise _unreadable(self._log.shard_id, *index.unreadable)
        if not self.take(index):
            return False
        if self._readers.is_at_end(self.position):
            return True
        if index.offsets.get(self.key, (-1,))[-1] < before:
            self._port.progress(self.position, is_caught_up=False)
        return False


class KeyReaders(ShardWork):
    """The readers of keys in one shard. Get it with `of`."""

    def __init__(self, shard: ServedShard, cache: IndexCache) -> None:
        self.shard = shard
        self._log = shard.log
        self._loop = asyncio.get_running_loop()
        self._open: dict[KeyReader, None] = {}
        self._waiting: dict[bytes, dict[KeyReader, None]] = {}
        self._position = 0
        """The waiting readers have all their messages below this offset. It never exceeds the stable offset."""
        self._due: dict[KeyReader, None] = {}
        """The waiting readers that have not been told since their last delivery that they have caught up."""
        self._held: dict[KeyReader, None] = {}
        """Like `_due`, for the readers that cannot be told before the position advances."""
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._progress: asyncio.TimerHandle | None = None
        self._loads: dict[int, asyncio.Task[KeyIndex]] = {}
        self._cache = cache
        self._generation, self._record, self._generation_ends = object(), shard.log.record, 0.0
        shard.on_released.append(self._released)

    @classmethod
    def of(cls, shard: ServedShard, cache: IndexCache) -> KeyReaders:
        if (readers := shard.work.find(cls)) is None:
            shard.work.attach(readers := cls(shard, cache))
        return readers

    @property
    def problems(self) -> list[str]:
        """The reasons for which reads are failing."""
        return [reader.problem for reader in self._open if reader.problem]

    def add(self, reader: KeyReader) -> None:
        self._open[reader] = None
        self.shard.readers += 1

    def remove(self, reader: KeyReader) -> None:
        del self._open[reader]
        self.shard.readers -= 1
        self._leave(reader)
        if not self._open:
            for load in self._loads.values():
                load.cancel()
            self._loads = {}

    def _released(self) -> None:
        for reader in list(self._open):
            reader.fail(self.shard.not_owner_error())

    # --- the end of the log ---

    def is_at_end(self, position: int) -> bool:
        """Returns whether a reader at this position can wait with the others."""
        return position >= (self._position if self._waiting else self._log.stable_offset)

    def join(self, reader: KeyReader) -> bool:
        """Makes the reader wait with the others, and returns True, unless it is behind them."""
        if not self.is_at_end(reader.position):
            return False
        if not self._waiting:
            self._position = self._log.stable_offset
            self._log.on_end.append(self._woken.set)
            self._task = asyncio.create_task(self._follow(), name=f"key readers of shard {self._log.shard_id}")
        self._waiting.setdefault(reader.key, {})[reader] = self._due[reader] = None
        self._woken.set()
        return True

    def _leave(self, reader: KeyReader) -> None:
        if reader not in (same_key := self._waiting.get(reader.key, {})):
            return
        for readers in (same_key, self._due, self._held):
            readers.pop(reader, None)
        if not same_key:
            del self._waiting[reader.key]
        if not self._waiting:
            self._log.on_end.remove(self._woken.set)
            for work in (self._task, self._progress):
                if work is not None:
                    work.cancel()
            self._task = self._progress = None

    def _all_waiting(self) -> list[KeyReader]:
        return [reader for same_key in self._waiting.values() for reader in same_key]

    async def _follow(self) -> None:
        try:
            while self._waiting:
                self._woken.clear()
                if self._position < self._log.stable_offset:
                    index = await self._read(self._position, tail=True)
                    if index.end_offset == self._position:
                        break
                    self._advance(index)
                if self._position < self._log.stable_offset:
                    await asyncio.sleep(0)
                    continue
                self._report(self._all_waiting() if self._is_sealed else list(self._due))
                await self._woken.wait()
        except Exception as error:
            # Each reader repeats the read, and then retries it or reports the error.
            log.debug("the read for the readers of keys failed", shard=self._log.shard_id, error=repr(error))
        for reader in self._all_waiting():
            self._leave(reader)
            reader.fall_behind(self._position)

    def _advance(self, index: KeyIndex) -> None:
        waiting, start, is_cached = self._waiting, self._position, False
        for reader in [reader for key in filter(waiting.__contains__, index.offsets) for reader in waiting[key]]:
            reader.position = max(reader.position, start)
            if reader.take(index):
                self._due[reader] = None
                continue
            if not is_cached:
                is_cached = True
                self._cache.put(self._cache_key(start), index, index.size_bytes)
            self._leave(reader)
            reader.fall_behind(start)
        self._position = index.end_offset
        if self._held:
            self._due |= self._held
            self._held = {}
        if self._progress is None and waiting:
            self._progress = self._loop.call_later(PROGRESS_S, self._report_progress)

    @property
    def _is_sealed(self) -> bool:
        return self._log.record.state is ShardState.SEALED and self._position == self._log.end_offset

    def _report_progress(self) -> None:
        self._progress = None
        self._report(self._all_waiting())

    def _report(self, readers: list[KeyReader]) -> None:
        """Notifies the readers, which must include all that are due."""
        position, is_sealed = self._position, self._is_sealed
        is_at_end, self._due = position >= self._log.stable_offset, {}
        for reader in readers:
            if not reader.report(position, is_at_end=is_at_end, is_sealed=is_sealed):
                self._held[reader] = None

    # --- reading ---

    def cached(self, offset: int) -> KeyIndex | None:
        """Returns a recent index that begins at this offset, if there is one."""
        return self._cache.get(self._cache_key(offset))

    async def load(self, offset: int) -> KeyIndex:
        """Returns an index that begins at this offset, which must be stable. Raises like `ManagedLog.read`."""
        if (index := self.cached(offset)) is not None:
            return index
        if (load := self._loads.get(offset)) is None:
            load = self._loads[offset] = asyncio.create_task(self._load(offset, self._loads), name="index keys")
            load.add_done_callback(lambda done: done.cancelled() or done.exception())  # Its readers may have closed.
        return await shield(load)

    async def _load(self, offset: int, loads: dict[int, asyncio.Task[KeyIndex]]) -> KeyIndex:
        cache_key = self._cache_key(offset)
        try:
            index = await self._read(offset, tail=False)
        except ReadFailed as error:
            log.warning("read failed", shard=self._log.shard_id, offset=offset, problem=str(error))
            raise
        finally:
            del loads[offset]
        self._cache.put(cache_key, index, index.size_bytes)
        return index

    def _cache_key(self, offset: int) -> tuple[object, int]:
        """A changed record makes all indexes obsolete, because compaction or retention may have removed messages."""
        if self._record is not self._log.record or self._loop.time() >= self._generation_ends:
            self._generation, self._record = object(), self._log.record
            self._generation_ends = self._loop.time() + INDEX_KEPT_S
        return self._generation, offset

    async def _read(self, offset: int, *, tail: bool) -> KeyIndex:
        span = await self._log.read(offset, max_bytes=READ_BYTES_MAX, tail=tail)
        if not span or not span.first_offset <= offset < span.end_offset:
            raise ReadFailed(f"the log returned no entry for the requested offset (offset=`{offset}`)")
        if span.begins_with_loss:
            log.warning("skipping messages that no bookie has", shard=self._log.shard_id, entry=repr(span[0]))
        index = KeyIndex(span, offset, self._log.stable_offset)
        for _ in index.build(is_compacted=self._log.keeping.compaction is not None):
            await asyncio.sleep(0)
        return index


def _unreadable(shard_id: int, end_offset: int, cause: str) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_REFUSED,
        "the broker cannot read the keys of a stored batch: read without a key, or start after the batch "
        f"(id=`{shard_id}:{end_offset - 1}` cause=`{cause}`)",
    )
