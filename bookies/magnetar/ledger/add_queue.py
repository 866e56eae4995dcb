"""The queue through which all ledger writers of a process send their adds.

The adds that writers queue for a bookie during one iteration of the event loop are sent as one call. A broker with many
ledgers therefore needs one future per bookie instead of one per add. The queue does not change what a writer observes:

1. A bookie receives the adds in the order in which they were queued.
2. Each add gets its own result, so one fenced or rejected ledger does not affect the others in its call.
3. Bookies are independent of each other. The queue holds nothing back and never waits for a response. It reports its
   calls and their results to `bookie_sets`, where logs wait before they pass an entry to a writer.
4. A silent bookie with a full backlog gets no further call, whose adds fail as BUSY. Late responses are dropped, so the
   probes of many writers would keep a slow bookie looking silent for as long as a flood lasts.

A call costs far more than an add in it. A writer whose entry nobody waits for can therefore `defer` adding it.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from magnetar.ledger.driver import NO_ADD_RESPONSE, log, response_of
from magnetar.ledger.metrics import PlainCounter
from magnetar.ledger.pacing.backlog import FLOOR_BYTES, Backlog, Call
from magnetar.ledger.pacing.bookie_sets import BookieSets
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    BatchingBookieRpc,
    Bookies,
    PendingResult,
)
from magnetar.ledger.transport.bookie_wire import FRAME_BYTES_MAX, ITEMS_PER_FRAME_MAX, frame_bytes_of
from magnetar.ledger.transport.grpc_bookie import CALL_TIMEOUT_S

Listener = Callable[[int, AddResult, float], None]
"""Receives the sequence number of an add, its result and the event loop time."""

DEFER_S_MIN = 0.05
"""Deferred entries join a call once the oldest has waited this long. Joining every call would slow it down."""
DEFER_S_MAX = 0.1
"""After this time, deferred entries get a call of their own."""
REVIEW_S = 0.1
"""How often waiting logs are looked at although no bookie responds."""

_OK = AddStatus.OK
_SILENT = AddResult(AddStatus.BUSY, "the bookie has yet to respond to earlier adds")


class _Batch:
    """The adds of one call. The three lists have one item per add."""

    __slots__ = ("bookie", "frame_bytes", "groups", "listeners", "sequences")

    def __init__(self, bookie: str) -> None:
        self.bookie = bookie
        self.frame_bytes = 0
        self.groups: list[AddGroup] = []
        self.listeners: list[Listener] = []
        self.sequences: list[int] = []


class AddQueue:
    """Collects adds by bookie. It must be created and used on one running event loop."""

    def __init__(self, bookies: Bookies, frames: PlainCounter | None = None, timeout_s: float = CALL_TIMEOUT_S) -> None:
        self.bookie_sets = BookieSets(timeout_s)
        self._timeout_s = timeout_s
        self._review: asyncio.TimerHandle | None = None
        self._frames = frames
        self._loop = asyncio.get_running_loop()
        self._bookies = bookies
        self._flushes: list[Callable[[float], None]] = []
        self._batches: list[_Batch] = []
        self._newest: dict[str, _Batch] = {}
        """The batch to which each bookie's next add is appended."""
        self._is_due = False
        self._deferred: list[Callable[[], None]] = []
        self._deferred_at = 0.0
        self._deferral: asyncio.TimerHandle | None = None

    def defer(self, write: Callable[[], None]) -> None:
        """Calls `write` when the queue is about to send anyway, or else after DEFER_S_MAX, along with all other writes.

        The entries join that call if they are added by the next iteration of the event loop.
        """
        self._deferred.append(write)
        if self._deferral is None:
            self._deferred_at = self._loop.time()
            self._deferral = self._loop.call_later(DEFER_S_MAX, self._write_deferred)

    def _write_deferred(self) -> None:
        assert self._deferral is not None
        self._deferral.cancel()
        deferred, self._deferred, self._deferral = self._deferred, [], None
        for write in deferred:
            write()

    def before_sending(self, flush: Callable[[float], None]) -> None:
        """Calls `flush` with the event loop time before the queue next sends, so that it can still queue adds."""
        self._flushes.append(flush)
        if not self._is_due:
            self._schedule()

    def add(self, bookies: Sequence[str], group: AddGroup, listener: Listener, sequence: int) -> None:
        """Queues the group for each of the bookies. Their results have consecutive numbers, starting at `sequence`."""
        frame_bytes = frame_bytes_of(group)
        for bookie in bookies:
            batch = self._newest.get(bookie)
            if (
                batch is None
                or batch.frame_bytes + frame_bytes > FRAME_BYTES_MAX
                or len(batch.groups) == ITEMS_PER_FRAME_MAX
            ):
                batch = self._newest[bookie] = _Batch(bookie)
                self._batches.append(batch)
            batch.frame_bytes += frame_bytes
            batch.groups.append(group)
            batch.listeners.append(listener)
            batch.sequences.append(sequence)
            sequence += 1
        if not self._is_due:
            self._schedule()

    def _schedule(self) -> None:
        self._is_due = True
        if self._deferred and self._loop.time() >= self._deferred_at + DEFER_S_MIN:
            self._write_deferred()
        self._loop.call_soon(self._send)

    def _send(self) -> None:
        now = self._loop.time()
        for flush in self._flushes:  # The loop also reaches the flushes that are appended while it runs.
            try:
                flush(now)
            except Exception:  # A bug in one writer must not stop the other writers.
                log.exception("flushing a ledger's entries failed")
        batches, self._batches, self._flushes, self._newest = self._batches, [], [], {}
        self._is_due = False
        self.bookie_sets.flushed()
        if self._frames is not None:
            self._frames.value += len(batches)
        for batch in batches:
            rpc, backlog = self._bookies.rpc(batch.bookie), self.bookie_sets.backlogs[batch.bookie]
            if backlog.sent_bytes >= FLOOR_BYTES and backlog.is_silent(self._timeout_s, now):
                for listener, sequence in zip(batch.listeners, batch.sequences, strict=True):
                    self._loop.call_soon(listener, sequence, _SILENT, now)
                continue
            if isinstance(rpc, BatchingBookieRpc):
                on_results = partial(self._on_results, batch, backlog, backlog.sent(batch.frame_bytes, now))
                rpc.add_all(batch.groups, batch.frame_bytes).add_done_callback(on_results)
                continue
            for group, listener, sequence in zip(batch.groups, batch.listeners, batch.sequences, strict=True):
                call = backlog.sent(frame_bytes_of(group), now)
                rpc.add(group).add_done_callback(partial(self._on_result, listener, sequence, backlog, call))

    def _on_results(
        self, batch: _Batch, backlog: Backlog, call: Call, results: PendingResult[Sequence[AddResult]]
    ) -> None:
        now, is_stored = self._loop.time(), False
        for listener, sequence, result in zip(batch.listeners, batch.sequences, results.result(), strict=True):
            is_stored = is_stored or result.status is _OK
            try:
                listener(sequence, result, now)
            except Exception:
                log.exception("handling a bookie's response failed", bookie=batch.bookie)
        self._answered(backlog, call, is_stored, now)

    def _on_result(
        self, listener: Listener, sequence: int, backlog: Backlog, call: Call, pending: PendingResult[AddResult]
    ) -> None:
        result, now = response_of(pending, NO_ADD_RESPONSE), self._loop.time()
        try:
            listener(sequence, result, now)
        finally:
            self._answered(backlog, call, result.status is _OK, now)

    def _answered(self, backlog: Backlog, call: Call, is_stored: bool, now: float) -> None:
        if is_stored:
            backlog.stored(call, now)
        else:
            backlog.failed(call)
        if self.bookie_sets.crowded:
            self.bookie_sets.take_turns(now)

    def review_later(self) -> None:
        """Must be called when a log begins to wait in its bookie set."""
        if self._review is None and self.bookie_sets.crowded:
            self._review = self._loop.call_later(REVIEW_S, self._review_bookie_sets)

    def _review_bookie_sets(self) -> None:
        self._review = None
        self.review_later()
        self.bookie_sets.take_turns(self._loop.time())
