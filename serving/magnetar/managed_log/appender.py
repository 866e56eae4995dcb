"""Appends to a shard's log: groups batches into entries, writes them to the open ledger, and rolls ledgers.

Each segment of the log is stored in one ledger, and to *roll* is to end that ledger and continue in a new one. To
*link* a ledger is to add it to the shard's metadata record. An entry is *confirmed* once enough bookies (storage
servers) have fsynced it and all earlier entries.

The write side has these states and transitions:

- CLOSED: No ledger is open. When a batch is waiting, a ledger is linked and the state becomes OPEN.
- OPEN: Entries are written to the ledger. The state becomes LEAVING when the ledger is full, is too old or has to end,
  and LOST when the ledger's writer reports that it can no longer write to the ledger.
- LEAVING: The ledger takes no more entries, and its last entries are being confirmed. If the next ledger was linked in
  advance, the state then becomes OPEN with that ledger. Otherwise it becomes CLOSED once the ledger's end is recorded
  in the metadata. If the writer fails in the meantime, the state becomes LOST.
- LOST: This broker recovers the ledger, that is, fences it and finds its last entry. The state becomes OPEN or CLOSED,
  or the shard is released.
- FINISHED: The log is being closed, or the shard was sealed by a split or merge and accepts no more messages.

Rules:

1. Two conditions must hold before the first entry is written to a ledger. The transaction that links the ledger has
   returned. And the previous ledger's end is certain, because its last entry is confirmed or its recovery is recorded
   in the metadata.
2. A ledger is closed only after the appender has permanently stopped writing to it.
3. Batching needs no timer: while few entries are in flight, queued batches are sent immediately. Otherwise they wait
   until they fill an entry. They also wait while the bookies have no room (`ledger/pacing/bookie_sets.py`).
4. At most one task runs the transitions above, and only while one is in progress. An idle log has no task.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from enum import Enum
from typing import Any, NamedTuple

import structlog

from magnetar.ledger.errors import LedgerLost
from magnetar.ledger.writer_task import SLOW_MEMBERS_S, WriterTask
from magnetar.managed_log.closing import ClosedSegment
from magnetar.managed_log.errors import LogDamaged, LogReleased, ReadFailed, Released
from magnetar.managed_log.owned_shard import OwnedShard, Retry
from magnetar.managed_log.segments.chain import (
    Chain,
    OpenSegment,
    RollRules,
    RollStep,
    SegmentEnd,
    link_segment,
    roll_step,
    segment_bytes_for,
)
from magnetar.managed_log.segments.timestamps import TimestampTracker
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import NO_ENTRY, LedgerPurpose, LedgerRecord, Segment, ShardRecord, ShardState
from magnetar.wire.entry import BATCH_OVERHEAD, HEADER_SIZE, encode_entry
from magnetar.wire.names import split_replies

REPLY_SEGMENT_US = 300 * 1_000_000
"""The age at which a reply topic's segment ends. Replies are kept for minutes, and only whole segments are deleted."""

log = structlog.get_logger(__name__)

BATCHES_PER_ENTRY_MAX = 10_000
LAST_TIME_ATTEMPTS = 5


class PendingBatch:
    """A batch that is waiting to be appended.

    The batch adds `count` messages to the log. `selection` is a bitmap of those messages within the batch, and is empty
    if all of them are added. `context` is reserved for the caller.
    """

    __slots__ = ("context", "count", "data", "first_offset", "selection", "size")
    tag = b""

    def __init__(self, data: bytes, count: int, context: Any = None, selection: bytes = b"") -> None:
        self.data = data
        self.count = count
        self.context = context
        self.selection = selection
        self.size = len(data) + len(selection) + BATCH_OVERHEAD
        self.first_offset = -1


class TaggedBatch(PendingBatch):
    """A batch of a transaction."""

    __slots__ = ("tag",)

    def __init__(self, data: bytes, count: int, context: Any, tag: bytes) -> None:
        super().__init__(data, count, context)
        self.tag = tag


def tags_among(batches: list[PendingBatch]) -> Sequence[bytes]:
    """Returns the tag of each batch, or nothing if no batch has a tag."""
    tags = [batch.tag for batch in batches]
    return tags if any(tags) else ()


class AppendedEntry:
    """An entry that was passed to the ledger writer. Its batches get their offsets when the entry is confirmed."""

    __slots__ = ("batches", "end_offset", "entry_id", "first_offset", "publish_time_us")

    def __init__(self, entry_id: int, first_offset: int, publish_time_us: int, batches: list[PendingBatch]) -> None:
        self.entry_id = entry_id
        self.first_offset = self.end_offset = first_offset
        for batch in batches:
            self.end_offset += batch.count
        self.publish_time_us = publish_time_us
        self.batches = batches


class AppendEvents(NamedTuple):
    """The callbacks through which the appender notifies and queries the log."""

    segment_started: Callable[[LedgerRecord, Callable[[], int]], None]
    """Called with the ledger that the appender starts to write, and a function for its last confirmed entry id."""
    entries_confirmed: Callable[[int, list[AppendedEntry]], None]
    """Called with a ledger's id and its newly confirmed entries, in order, after `end_offset` has advanced."""
    segment_ended: Callable[[LedgerRecord], None]
    """Called with the CLOSED record of a ledger that the appender has permanently stopped writing to."""
    find_last_time: Callable[[], Awaitable[int]]
    """Returns the publish time of the last message in the log, or 0 if there is none. Raises ReadFailed."""


class WriteState(Enum):
    CLOSED = "closed"
    OPEN = "open"
    LEAVING = "leaving"
    LOST = "lost"
    FINISHED = "finished"


_OPEN = WriteState.OPEN


class Appender:
    """The write side of one log. It implements the state machine that the module docstring describes.

    Attributes:
        end_offset: The offset after the last confirmed message.
        decodes_native: Whether batches from native (non-Kafka) producers are decoded to learn their timestamps.
        has_tags: Whether a TaggedBatch was ever appended. Until then, no batch is checked for a tag.
        _next_offset: The offset after the last message that was passed to a ledger writer.
        _last_time_us: The publish time of the last entry passed to a ledger writer. No later entry gets an earlier
            time.
        _first_time_us: The publish time of the open ledger's first entry, or 0 if the ledger is empty.
        _ending: The end of the previous ledger, while the switch to the next ledger is not yet committed.
    """

    def __init__(self, shard: OwnedShard, chain: Chain, end_offset: int, events: AppendEvents) -> None:
        self._loop = asyncio.get_running_loop()
        self._shard = shard
        self._chain = chain
        self._settings = shard.settings
        self.end_offset = end_offset
        self.queued_bytes = 0
        is_sealed = shard.record.state is ShardState.SEALED
        self.state = WriteState.FINISHED if is_sealed else WriteState.CLOSED
        self._events = events
        self._next_offset = end_offset
        last = shard.record.segments[-1] if shard.record.segments else None
        self._last_time_us = max(
            shard.record.floor_time_us, shard.record.archive.end_time_us, last.first_time_us if last else 0
        )
        self._last_time_known = last is None and shard.record.pages == 0
        self._queue: deque[PendingBatch] = deque()
        self._in_flight: deque[AppendedEntry] = deque()
        self._writer: WriterTask | None = None
        self._first_time_us = 0
        self._timestamps = TimestampTracker()
        self.decodes_native = False
        self.has_tags = False
        self._opened_us = 0
        self._roll_rules = self._rules_for(0)
        self._end_asked = False
        self._ending: SegmentEnd | None = None
        self._stopping = is_sealed
        self._pump_due = False
        self._stepping: asyncio.Task[None] | None = None
        self._linking: asyncio.Task[None] | None = None
        self._went_idle: asyncio.Event = asyncio.Event()
        shard.on_lost.append(self._stop)

    # --- used by other parts ---

    def view(self, record: ShardRecord) -> ShardRecord:
        """Returns the shard record as readers must see it, including a new ledger that is being written before the
        switch to it is committed.
        """
        return record if self._ending is None else self._ending.move_on(record)[0]

    @property
    def writer(self) -> WriterTask | None:
        return self._writer

    @property
    def open_bytes(self) -> int:
        return self._writer.length if self._writer is not None else 0

    def confirmed_part(self, segment: Segment) -> Segment:
        """Describes the open segment as if it ended at its last confirmed entry."""
        in_flight_bytes = sum(HEADER_SIZE + sum(batch.size for batch in entry.batches) for entry in self._in_flight)
        messages = self.end_offset - segment.first_offset
        return replace(
            segment, messages=messages, bytes=self.open_bytes - in_flight_bytes, timestamps=self._timestamps.bounds
        )

    @property
    def is_idle(self) -> bool:
        """Whether no batch is queued and no entry is in flight."""
        return not self._queue and not self._in_flight

    @property
    def rolls_at_us(self) -> int:
        """When the open segment becomes too old. An empty segment never does."""
        return self._opened_us + self._roll_rules.segment_us if self.open_bytes else 1 << 63

    def stalled_because(self) -> str:
        """Returns the reason why batches cannot be stored, or "" if nothing blocks them."""
        writer = self._writer
        if writer is not None and writer.stalled:
            return writer.stalled
        needs_ledger = writer is None or writer.length >= self._settings.segment_bytes_hard
        return self._shard.blocker if self._queue and needs_ledger else ""

    @property
    def lacks_space(self) -> bool:
        """Whether the open ledger has confirmed entries, but its later entries are blocked because bookies are
        read-only.
        """
        return self._writer is not None and self._writer.lac != NO_ENTRY and self._writer.lacks_space

    def append(self, batch: PendingBatch) -> None:
        """Queues the batch. Raises LogReleased."""
        self._shard.check_served()
        if self._stopping:
            raise LogReleased(self._shard.shard_id, Released(None, "the log accepts no more messages"))
        assert batch.count > 0, "a batch must contain messages"
        self._queue.append(batch)
        self.queued_bytes += batch.size
        self._schedule_pump()

    def tick(self) -> None:
        """Rolls the open segment if it has become too old. Called periodically."""
        self._wake_if_due()

    def end_segment(self) -> None:
        """Requests that the open segment end soon, to free its space or to move off its bookies.

        An empty segment is deleted.
        """
        self._end_asked = True
        self._wake_if_due()

    def end_for_space(self) -> None:
        """Ends the open segment without waiting for its pending entries, so that a trim can free space on full bookies.

        Recovery closes the ledger before the pending entries, which are then written to the next ledger.
        """
        if self._writer is not None:
            self._writer.give_up_for_space()

    def begin_in_last(self, last_time_us: int) -> None:
        """Starts writing immediately to the empty ledger that a hand-off left as the shard's last segment.

        Args:
            last_time_us: The publish time of the last message.
        """
        self._last_time_us = max(self._last_time_us, last_time_us)
        self._last_time_known = True
        self._continue()

    async def finish(self, slow_members_s: float) -> ClosedSegment | None:
        """Stops accepting batches, waits until all appends are confirmed, and permanently stops writing to the ledger.

        Args:
            slow_members_s: How long to wait for the remaining replicas once the ack quorum has stored every entry.

        Returns:
            The closed segment, which the caller must commit, or None if no ledger is open.
        """
        self._stopping = True
        while self._shard.released is None and not self._can_finish():
            self._went_idle.clear()
            self._wake_if_due()
            await self._went_idle.wait()
        self._shard.check_served()
        self.state = WriteState.FINISHED
        if self._writer is None:
            return None
        closed = await self._closed(self._writer, slow_members_s)
        return ClosedSegment(self._segment_end(closed.length), closed)

    def sealed(self) -> None:
        """Called after `finish`, once the end of the last ledger is recorded.

        From then on, the log serves only reads and acknowledgements.
        """
        assert self.state is WriteState.FINISHED
        self._writer = None

    def _can_finish(self) -> bool:
        no_step = self._stepping is None and self._linking is None and self._next_step(self._roll_step()) is None
        return no_step and self.is_idle

    async def learn_last_time(self) -> int:
        """Returns the publish time of the last message, or 0 if there is none. Raises ReadFailed."""
        if not self._last_time_known:
            found = await self._events.find_last_time()
            self._last_time_us = max(self._last_time_us, found)
            self._last_time_known = True
        return self._last_time_us

    @property
    def last_time_us(self) -> int:
        """The newest publish time that the appender knows."""
        return self._last_time_us

    @property
    def known_last_time_us(self) -> int:
        """The publish time of the last message, or 0 if there is no message or the time is not known."""
        return self._last_time_us if self._last_time_known else 0

    def _stop(self, _: Released) -> None:
        self._queue.clear()
        self._in_flight.clear()
        self.queued_bytes = 0
        self._went_idle.set()

    # --- entries ---

    def _schedule_pump(self) -> None:
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        if self._shard.released is not None:
            return
        while self.state is _OPEN and self._queue and (room_bytes := self._room_bytes()):
            self._add_entry(room_bytes)
        if not self._needs_no_roll():
            self._wake_if_due()

    def _room_bytes(self) -> int:
        """Returns the size limit of the next entry, or 0 if it must wait."""
        writer, settings = self._writer, self._settings
        assert writer is not None
        if writer.in_flight_bytes >= settings.max_in_flight_bytes or writer.length >= settings.segment_bytes_hard:
            return 0
        if len(self._in_flight) >= settings.entries_before_grouping and self.queued_bytes < settings.entry_bytes:
            return 0
        return min(writer.room(self._queue[0].size, self.queued_bytes, self._pump), settings.entry_bytes)

    def _add_entry(self, size_bytes_max: int) -> None:
        assert self._writer is not None
        batches = self._take_group(size_bytes_max)
        first_offset = self._next_offset
        publish_time_us = self._last_time_us = max(self._shard.now_us(), self._last_time_us)
        self._first_time_us = self._first_time_us or publish_time_us
        if self._timestamps.is_complete:
            for batch in batches:
                self._timestamps.add(batch.data, publish_time_us // 1000, self.decodes_native)
        tags = tags_among(batches) if self.has_tags else ()
        payload = encode_entry(first_offset, publish_time_us, [(b.data, b.selection, b.count) for b in batches], tags)
        entry = AppendedEntry(self._writer.next_entry, first_offset, publish_time_us, batches)
        self._in_flight.append(entry)
        self._next_offset = entry.end_offset
        self._writer.add(payload)

    def _take_group(self, limit: int) -> list[PendingBatch]:
        queue = self._queue
        group = [queue.popleft()]
        size = group[0].size
        while queue and size + queue[0].size <= limit and len(group) < BATCHES_PER_ENTRY_MAX:
            size += queue[0].size
            group.append(queue.popleft())
        self.queued_bytes -= size
        return group

    def _confirmed(self, writer: WriterTask, last_entry: int) -> None:
        if writer is not self._writer or self._shard.released is not None:
            return
        in_flight, entries = self._in_flight, []
        while in_flight and in_flight[0].entry_id <= last_entry:
            entries.append(in_flight.popleft())
        try:
            self._complete(writer.ledger_id, entries)
        except Exception as error:
            self._shard.fail(error)
        if self._queue:
            self._schedule_pump()
        elif not self._needs_no_roll():
            self._wake_if_due()

    def _complete(self, ledger_id: int, entries: list[AppendedEntry]) -> None:
        if not entries:
            return
        self._chain.open_first_time_us = self._first_time_us
        now_us = self._shard.now_us()
        self._shard.client.traffic.latency.observe((now_us - entries[0].publish_time_us) / 1e6, now_us / 1e6)
        for entry in entries:
            offset = entry.first_offset
            for batch in entry.batches:
                batch.first_offset = offset
                offset += batch.count
        self.end_offset = entries[-1].end_offset
        self._events.entries_confirmed(ledger_id, entries)

    def _lost(self, writer: WriterTask) -> None:
        if writer is self._writer and self.state in (WriteState.OPEN, WriteState.LEAVING):
            self.state = WriteState.LOST
            self._wake_if_due()

    # --- steps ---

    def _next_step(self, roll: RollStep) -> Callable[[], Awaitable[None]] | None:
        match self.state:
            case WriteState.LOST:
                return self._recover
            case WriteState.CLOSED:
                return self._open if self._queue else None
            case WriteState.OPEN:
                if roll is RollStep.SWITCH:
                    return self._switch
                return self._close if roll is RollStep.CLOSE else None
            case WriteState.LEAVING | WriteState.FINISHED:
                return None

    def _roll_step(self) -> RollStep:
        """Returns the next roll step for the open ledger, or STAY if no ledger is open."""
        writer = self._writer
        if self.state is not WriteState.OPEN or writer is None:
            return RollStep.STAY
        segment = OpenSegment(
            size_bytes=writer.length,
            opened_us=self._opened_us,
            next_linked=self._shard.record.next_ledger != 0,
            exhausted=bool(writer.needs_roll),
            asked=self._end_asked,
            waiting=not self.is_idle,
        )
        return roll_step(self._roll_rules, segment, self._shard.now_us())

    def _needs_no_roll(self) -> bool:
        """Returns whether `roll_step` can only return STAY and no `finish` call is waiting.

        This is a cheap check that runs after each append.
        """
        writer, rules = self._writer, self._roll_rules
        return (
            self.state is _OPEN
            and writer is not None
            and writer.length < rules.segment_bytes * rules.link_ahead
            and self._last_time_us - self._opened_us < rules.segment_us
            and not self._shard.record.next_ledger
            and not (self._end_asked or self._stopping or writer.needs_roll)
        )

    def _wake_if_due(self) -> None:
        if self._shard.released is not None or self._stepping is not None:
            return
        roll = self._roll_step()
        if self._next_step(roll) is not None:
            self._stepping = self._shard.spawn(self._steps)
        elif self._linking is not None:
            return
        elif roll is RollStep.LINK_AHEAD and not self._stopping:
            self._linking = self._shard.spawn(self._link_ahead)
        elif self.is_idle:
            self._went_idle.set()

    async def _steps(self) -> None:
        try:
            while (step := self._next_step(self._roll_step())) is not None:
                await step()
        finally:
            self._stepping = None
        self._schedule_pump()

    def _start(self, ledger: LedgerRecord) -> None:
        """Starts writing to this ledger. It must be linked, and all entries of the previous ledger confirmed."""
        assert not self._in_flight
        writer: WriterTask | None = None

        def on_confirmed(last_entry: int) -> None:
            assert writer is not None
            self._confirmed(writer, last_entry)

        def on_lost(_: LedgerLost) -> None:
            assert writer is not None
            self._lost(writer)

        writer = self._writer = self._shard.writer(ledger, on_confirmed, on_lost, lambda _: self._schedule_pump())
        self._chain.open_first_time_us = self._first_time_us = 0
        self._timestamps = TimestampTracker()
        self._opened_us = self._shard.now_us()
        retained = self._chain.bytes_above(self._chain.start_offset, 0, self.end_offset)
        self._roll_rules = self._rules_for(retained)
        self._end_asked = False
        self.state = WriteState.OPEN
        self._events.segment_started(ledger, lambda: writer.lac)
        self._schedule_pump()

    def _rules_for(self, retained_bytes: int) -> RollRules:
        settings = self._settings
        segment_bytes = segment_bytes_for(retained_bytes, settings.segment_bytes)
        segment_us = settings.segment_us
        if split_replies(self._shard.record.topic) is not None:
            segment_us = min(segment_us, REPLY_SEGMENT_US)
        return RollRules(segment_bytes, segment_us, settings.link_ahead)

    async def _open(self) -> None:
        """Creates a ledger and starts writing to it (CLOSED -> OPEN)."""
        await self._take_last_time()
        if self._shard.record.next_ledger:
            await self._shard.change(self._link_next)
        else:
            await self._shard.create_ledger(LedgerPurpose.DATA, self._link_first)
        self._start(self._shard.ledgers[self._shard.record.segments[-1].ledger_id])

    def _link_first(self, ledger: LedgerRecord, record: ShardRecord) -> ShardChange:
        linked, pages = link_segment(record, Segment(ledger.ledger_id, self.end_offset))
        return ShardChange(linked, put_ledgers=(ledger,), put_pages=pages)

    def _link_next(self, record: ShardRecord) -> ShardChange:
        segment = Segment(record.next_ledger, self.end_offset)
        linked, pages = link_segment(replace(record, next_ledger=0), segment)
        return ShardChange(linked, put_pages=pages)

    async def _take_last_time(self) -> None:
        """Looks up the last publish time, so that publish times never decrease.

        Gives up after a few attempts, because unreadable old data must not block appends.
        """
        retry = Retry(self._settings)
        for _ in range(LAST_TIME_ATTEMPTS):
            try:
                await self.learn_last_time()
                return
            except ReadFailed as error:
                problem = str(error)
            await retry.wait()
        log.warning("last publish time is not known", shard=self._shard.shard_id, problem=problem)

    async def _link_ahead(self) -> None:
        def link(ledger: LedgerRecord, record: ShardRecord) -> ShardChange | None:
            if record.next_ledger or self.state is not WriteState.OPEN:
                return None
            return ShardChange(replace(record, next_ledger=ledger.ledger_id), put_ledgers=(ledger,))

        try:
            await self._shard.create_ledger(
                LedgerPurpose.DATA, link, lambda: self.state is WriteState.OPEN and not self._stopping
            )
        finally:
            self._linking = None
        self._schedule_pump()

    async def _drain(self, writer: WriterTask) -> bool:
        """Waits until all entries of the outgoing ledger are confirmed. Returns False if the ledger was lost
        instead."""
        try:
            await writer.confirmed()
        except LedgerLost:
            self.state = WriteState.LOST
        return self.state is WriteState.LEAVING

    async def _switch(self) -> None:
        """Switches to the next ledger, and only then closes the old ledger (OPEN -> LEAVING -> OPEN)."""
        left = self._leave()
        if not await self._drain(left):
            return
        end = self._segment_end(left.length)
        self._ending = end
        self._chain.update(self.view(self._shard.record))
        self._start(self._shard.ledgers[self._shard.record.next_ledger])
        await self._commit_end(end, await self._closed(left))

    async def _close(self) -> None:
        """Closes the open ledger (OPEN -> LEAVING -> CLOSED, or OPEN if the next ledger was linked meanwhile)."""
        left = self._leave()
        if not await self._drain(left):
            return
        await self._commit_end(self._segment_end(left.length), await self._closed(left))
        self._continue()

    def _continue(self) -> None:
        """Continues after a ledger's end is recorded: OPEN in the next ledger if one was linked, otherwise CLOSED."""
        self.state, self._writer = WriteState.CLOSED, None
        segments = self._shard.record.segments
        if segments and segments[-1].ledger_id in self._shard.ledgers:
            self._start(self._shard.ledgers[segments[-1].ledger_id])

    def _leave(self) -> WriterTask:
        assert self._writer is not None
        self.state = WriteState.LEAVING
        return self._writer

    def _segment_end(self, size_bytes: int) -> SegmentEnd:
        """Returns the end of the outgoing ledger, based on the entries that are confirmed so far."""
        assert self._writer is not None
        return SegmentEnd(
            self._writer.ledger_id, self.end_offset, size_bytes, self._first_time_us, self._timestamps.bounds
        )

    async def _closed(self, left: WriterTask, slow_members_s: float = SLOW_MEMBERS_S) -> LedgerRecord:
        """Closes a fully confirmed ledger and returns its CLOSED record. Waits briefly for slow bookies."""
        try:
            return await left.close(slow_members_s)
        except LedgerLost:
            return await self._recovered(left)

    async def _commit_end(self, end: SegmentEnd, closed: LedgerRecord) -> None:
        def build(record: ShardRecord) -> ShardChange:
            self._ending = None
            linked, pages = end.move_on(record)
            if end.has_messages(record):
                return ShardChange(linked, put_ledgers=(closed,), put_pages=pages)
            return ShardChange(linked, delete_ledgers=(closed,), put_pages=pages)

        await self._shard.change(build)
        self._events.segment_ended(closed)

    async def _recover(self) -> None:
        """LOST -> OPEN or CLOSED. Recovers the ledger; entries that it does not hold are written to the next ledger."""
        lost = self._writer
        assert lost is not None
        closed = await self._recovered(lost)
        done = [entry for entry in self._in_flight if entry.entry_id <= closed.last_entry]
        end_offset = done[-1].end_offset if done else self.end_offset
        end = replace(self._segment_end(closed.length), end_offset=end_offset)
        await self._commit_end(end, closed)
        self._resume(closed.ledger_id, done, end_offset)

    async def _recovered(self, lost: WriterTask) -> LedgerRecord:
        """Recovers a ledger that this broker was writing, and returns its CLOSED record, which is not yet committed.

        Raises LogDamaged or LogReleased.
        """
        lost.abandon()
        ledger = await self._shard.begin_recovery(lost.ledger_id, self._release_while_store_unavailable)
        if ledger is None:
            raise LogDamaged(f"the record of the open ledger is missing (ledger=`{lost.ledger_id}`)")
        closed = (await self._shard.recover(ledger)).record
        if closed.last_entry < lost.lac:
            raise LogDamaged(
                f"recovery ended a ledger before its last confirmed entry (ledger=`{closed.ledger_id}` "
                f"last_entry=`{closed.last_entry}` confirmed=`{lost.lac}`)"
            )
        return closed

    def _release_while_store_unavailable(self) -> None:
        self._shard.release(Released(None, "the ledger was fenced and the metadata store is not responding"))

    def _resume(self, ledger_id: int, done: list[AppendedEntry], end_offset: int) -> None:
        """Confirms the stored entries and requeues the remaining batches in order, once the recovery is recorded."""
        rest = [batch for entry in self._in_flight if entry.first_offset >= end_offset for batch in entry.batches]
        self._in_flight.clear()
        self._queue.extendleft(reversed(rest))
        self.queued_bytes += sum(batch.size for batch in rest)
        self._complete(ledger_id, done)
        self._next_offset = self.end_offset = end_offset
        self._continue()
