"""Group commit: the single queue for every change to a bookie's store.

One task commits one group at a time, in these steps:

1. Take the queued items, up to a limit.
2. Load the state of their ledgers, and any stored entries whose ids are being sent again.
3. Check all items (see `admission.py`).
4. Commit the writes with one batch and one fsync.
5. Cache the new ledger states and respond to all items in order.

The next group accumulates in the meantime, but none of it is written before step 5 of the current group. The state that
step 3 sees is therefore durable and complete, and does not change before step 4.

This makes fences reliable. (A fence tells the bookie to reject further adds from a ledger's writer.) An add that is
checked after a fence is rejected even if it was queued before the fence was written. A read can also request a fence,
and then waits until the fence is committed. The old writer therefore cannot add an entry after that read.

Only this task modifies the cached states. A reader that does not find a ledger in the cache loads the state itself.

Small groups are committed on the event loop while commits are fast, and others in a thread. A sudden stall of the disk
can therefore block reads and let the bookie's lease expire. The bookie then registers again, and loses nothing.
"""

import asyncio
import os
import time
from collections import ChainMap, OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, NoReturn

import structlog

from magnetar.bookie.admission import (
    Add,
    AdmissionResult,
    Conditions,
    Control,
    Done,
    Item,
    MalformedAdd,
    admit,
    needed_lookups,
    reject_all,
)
from magnetar.bookie.disk_meter import STUCK_S, DiskMeter
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.storage.entry_store import (
    ITEM_OVERHEAD_BYTES,
    Damaged,
    EntryStore,
    GroupWrites,
    LedgerStatus,
    StoreFailed,
    StoreFull,
    StoreStalled,
    may_be_of_the_disk,
)
from magnetar.ledger.transport.bookie_rpc import AddResult, AddStatus, PendingResult
from magnetar.ledger.transport.eager_future import EagerFuture
from magnetar.node.logs import STDERR
from magnetar.rpc.message_sizes import LARGE_BATCH_BYTES
from magnetar.rpc.wakeup import Wakeup
from magnetar.runtime.delays import RecentDelays
from magnetar.runtime.shielding import shield

GROUP_BYTES_MAX = 2 << 20
"""The maximum size of a group. Writing a batch blocks the interpreter, for a few milliseconds at this size."""
GROUP_ITEMS_MAX = 4096
LEDGERS_REMEMBERED_MAX = 16_384
LARGE_BYTES_MAX = 128 << 20
"""Adds of large entries are accepted while less than this is queued of them.

They have their own limit, because they would never fit into a busy queue, and would leave no room in it for fences.
"""
CONTROL_RESERVE_BYTES = 1 << 20
"""Queue capacity reserved for fences and deletions, because fences must reach even an overloaded bookie."""
STALL_PAUSE_S = 0.002
STALL_PAUSE_MAX_S = 0.05
SLOW_COMMIT_S = 0.25
SLOW_COMMITS_MIN = 8
"""The disk is reported as slow after SLOW_COMMITS_MIN recent slow commits, or while a commit takes STUCK_S."""

log = structlog.get_logger("magnetar.bookie")


def die(message: str) -> NoReturn:
    """Exits the process immediately, because after a failed fsync the bookie cannot know what is on the disk."""
    STDERR.msg(f"magnetar bookie: {message}; exiting, check the disk before the next start")
    STDERR.flush()
    os._exit(70)


def crash(message: str) -> NoReturn:
    """Exits the process after an internal bug. The data on disk can be trusted, so the bookie may be restarted."""
    STDERR.msg(f"magnetar bookie: {message}; exiting, start it again")
    STDERR.flush()
    os._exit(1)


class _Queued(EagerFuture[list[Any]]):
    """The items of one call, and the future for their results. The items are committed and acknowledged together."""

    __slots__ = ("items", "size_bytes")

    def __init__(self, loop: asyncio.AbstractEventLoop, items: Sequence[Item], size_bytes: int) -> None:
        super().__init__(loop)
        self.items = items
        self.size_bytes = size_bytes


class GroupCommit:
    """Queues all changes to a bookie's store and commits them in groups, with one fsync per group.

    `conditions` is called once per group, when the group is checked.
    """

    def __init__(
        self,
        store: EntryStore,
        conditions: Callable[[], Conditions],
        metrics: BookieMetrics,
        *,
        queue_bytes: int,
        die: Callable[[str], object] = die,
        crash: Callable[[str], object] = crash,
    ) -> None:
        self.on_marks: Callable[[], None] = lambda: None
        """Called when a group creates, fences or deletes a ledger."""
        self._store = store
        self._conditions = conditions
        self._metrics = metrics
        self._queue_bytes_max = queue_bytes
        self._die = die
        self._crash = crash
        self._queue: deque[_Queued] = deque()
        self._large_bytes = 0
        self.held_bytes = 0
        """Bytes of all items that are queued or being committed."""
        self._states: OrderedDict[int, LedgerStatus] = OrderedDict()
        self._committing: GroupWrites | None = None
        self._committed: asyncio.Future[None] | None = None
        """Completes when the current group has been committed. It only exists while a reader is waiting for it."""
        self._loop = asyncio.get_running_loop()
        self._delays = RecentDelays(SLOW_COMMIT_S)
        self._began_s = 0.0
        self.meter = DiskMeter(self._loop.time())
        self._is_test_due = False
        self._work = Wakeup()
        self.has_capacity = True
        """Whether the queue is less than half full."""
        self._capacity = asyncio.Event()
        self._capacity.set()
        self._closing = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="group commit")

    async def close(self) -> None:
        """Waits until all queued items have completed. Later items are rejected."""
        self._closing = True
        self._work.notify()
        if self._task is not None:
            await self._task

    def add(self, adds: Sequence[Add | MalformedAdd]) -> PendingResult[list[AddResult]]:
        """Queues the adds. Their results are available after the fsync that covers them all.

        If the queue is full, every add immediately gets BUSY.
        """
        size_bytes = sum([add.size_bytes for add in adds])
        if size_bytes > LARGE_BATCH_BYTES:
            is_full = self._large_bytes >= LARGE_BYTES_MAX
        else:
            small_bytes = self.held_bytes - self._large_bytes
            is_full = small_bytes > 0 and small_bytes + size_bytes > self._queue_bytes_max
        if self._closing or is_full:
            busy: EagerFuture[list[AddResult]] = EagerFuture(self._loop)
            reason = "the bookie is shutting down" if self._closing else "the queue is full"
            busy.set_result([AddResult(AddStatus.BUSY, reason)] * len(adds))
            return busy
        return self._enqueue(adds, size_bytes)

    async def control(self, item: Control) -> Done:
        """Commits an item other than an add. The item is rejected if the queue is full."""
        small_bytes = self.held_bytes - self._large_bytes
        if self._closing or small_bytes + ITEM_OVERHEAD_BYTES > self._queue_bytes_max + CONTROL_RESERVE_BYTES:
            return Done("the bookie is shutting down" if self._closing else "the queue is full")
        done: list[Done] = await self._enqueue([item], ITEM_OVERHEAD_BYTES)
        return done[0]

    async def capacity(self) -> None:
        """Waits until the queue is less than half full. Call this before reading more from the network."""
        await self._capacity.wait()

    def slow_commit_ms(self) -> int:
        """Returns how long commits take if the disk is slow or hangs, and otherwise 0."""
        now_s = self._loop.time()
        if self._committing is not None and now_s - self._began_s >= STUCK_S:
            return int(1000 * (now_s - self._began_s))
        delays = self._delays.recent(now_s)
        return int(1000 * delays.slow_s / delays.slow) if delays.slow >= SLOW_COMMITS_MIN else 0

    def test_soon(self) -> None:
        """Makes an empty commit before the next group, if the meter lacks the duration of a small one."""
        if self.meter.needs_test(self._loop.time()):
            self._is_test_due = True
            self._work.notify()

    def remembered(self, ledger_id: int) -> LedgerStatus | None:
        """Returns the ledger's state as of the last durable group, or None if it is not cached."""
        return self._states.get(ledger_id)

    async def wait_durable(self, ledger_ids: Iterable[int]) -> None:
        """Waits until everything that is currently visible in the store for these ledgers is durable."""
        if self._committing is None or self._committing.ledgers().isdisjoint(ledger_ids):
            return
        if self._committed is None:
            self._committed = self._loop.create_future()
        await shield(self._committed)

    def _enqueue(self, items: Sequence[Item], size_bytes: int) -> _Queued:
        queued = _Queued(self._loop, items, size_bytes)
        self._queue.append(queued)
        self.held_bytes += size_bytes
        if size_bytes > LARGE_BATCH_BYTES:
            self._large_bytes += size_bytes
        if self.held_bytes * 2 >= self._queue_bytes_max:
            self.has_capacity = False
            self._capacity.clear()
        self._work.notify()
        return queued

    async def _run(self) -> None:
        try:
            while self._queue or not self._closing:
                if self._is_test_due:
                    await self._commit_nothing()
                if self._queue:
                    await self._commit_group(self._take())
                elif not self._closing:
                    await self._work.wait()
        except StoreFailed as failure:
            self._die(str(failure))
        except Exception as error:
            log.exception("the group commit failed")
            end = self._die if may_be_of_the_disk(error) else self._crash
            end(f"the group commit failed: error=`{error}`")

    async def _commit_nothing(self) -> None:
        with suppress(StoreFull):
            await self._make_durable(GroupWrites(), 0)
        self._end_commit()
        self._is_test_due = False

    def _take(self) -> list[_Queued]:
        group: list[_Queued] = []
        size_bytes = items = 0
        while self._queue:
            size_bytes += self._queue[0].size_bytes
            items += len(self._queue[0].items)
            if group and (size_bytes > GROUP_BYTES_MAX or items > GROUP_ITEMS_MAX):
                break
            group.append(self._queue.popleft())
        return group

    async def _commit_group(self, group: list[_Queued]) -> None:
        items = [item for queued in group for item in queued.items]
        size_bytes = sum([queued.size_bytes for queued in group])
        try:
            admission = await self._admit_and_write(items, size_bytes)
        except StoreFull as full:
            admission = reject_all(items, str(full))
            self._end_commit()
        for ledger_id, state in admission.states.items():
            self._remember(ledger_id, state)
        self.held_bytes -= size_bytes
        if self._large_bytes:
            self._large_bytes -= sum(one.size_bytes for one in group if one.size_bytes > LARGE_BATCH_BYTES)
        if not self.has_capacity and self.held_bytes * 2 < self._queue_bytes_max:
            self.has_capacity = True
            self._capacity.set()
        verdicts = iter(admission.verdicts)
        for queued in group:
            queued.set_result(list(islice(verdicts, len(queued.items))))
        self._metrics.commits.count_group(admission, self.held_bytes)

    async def _admit_and_write(self, items: Sequence[Item], size_bytes: int) -> AdmissionResult:
        missing = self._not_remembered(items)
        states = ChainMap(await self._store.load(missing), self._states) if missing else self._states
        keys = needed_lookups(items, states)
        stored: dict[tuple[int, int], bytes | Damaged | None] = await self._store.lookup(keys) if keys else {}
        admission = admit(items, states, stored, self._conditions())
        if admission.needs_sync:
            await self._make_durable(
                admission.writes, size_bytes if admission.writes.table is None else admission.writes.table.size_bytes
            )
        return admission

    def _not_remembered(self, items: Sequence[Item]) -> list[int]:
        """Returns the ids of the items' ledgers whose states are not cached and must be loaded."""
        states = self._states
        return list({item.ledger_id: None for item in items if item.ledger_id and item.ledger_id not in states})

    def _remember(self, ledger_id: int, state: LedgerStatus) -> None:
        """Caches a ledger's state. A damaged state is not cached, so that the next group reads it again."""
        self._states.pop(ledger_id, None)
        if isinstance(state.mark, Damaged) or state.tail_damage:
            return
        self._states[ledger_id] = state
        while len(self._states) > LEDGERS_REMEMBERED_MAX:
            self._states.popitem(last=False)

    async def _make_durable(self, writes: GroupWrites, size_bytes: int) -> None:
        if writes.marks:
            self.on_marks()
        self._committing = writes
        self._began_s = self._loop.time()
        self.meter.begin(self._began_s)
        started = time.perf_counter()
        pause_s = STALL_PAUSE_S
        while True:
            try:
                await self._store.commit(writes)
                break
            except StoreFull:
                self.meter.end(0, self._loop.time())
                raise
            except StoreStalled:
                # In the meantime, the queue fills up to its limit and then rejects adds.
                self._metrics.stalls.inc()
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, STALL_PAUSE_MAX_S)
        self._metrics.commits.seconds.observe(time.perf_counter() - started)
        self._delays.add(self._began_s, ended_s := self._loop.time())
        self.meter.end(size_bytes, ended_s)
        self._end_commit()

    def _end_commit(self) -> None:
        self._committing = None
        committed, self._committed = self._committed, None
        if committed is not None:
            committed.set_result(None)
