"""Runs the scheduler for one shard of a schedule topic: reads its log and publishes the messages that are due.

A message is acknowledged once its target topic has stored it. While the shard moves to another broker, the old owner
may still publish its outgoing list (the stored list of messages that it is about to publish) at the same time as the
new owner. Both use the same sequence numbers, so the target topic stores each message only once. The old owner is
fenced, so it cannot store, and therefore cannot publish, any further list.

After a split or merge, a key can have messages with one due time in several shards. A shard therefore publishes keyed
messages only when its ancestors have published everything that is due by then.

If the topic is replicated, both clusters have the scheduled messages, but only the primary publishes them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from enum import Enum
from typing import Protocol

import structlog
from pyroaring import BitMap64

from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.producer_names import named_producer_id
from magnetar.managed_log.cursors.cursor import joined
from magnetar.managed_log.cursors.redeliveries import DELAYED_FEW, CursorRedelivery
from magnetar.managed_log.cursors.schedule_outbox import LIST_MESSAGES_MAX, OutgoingList
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.segments.gaps import gaps_in
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.metadata.store import MetadataUnavailable
from magnetar.runtime.shielding import shield
from magnetar.shard.scheduling.moved_copies import MovedCopies
from magnetar.shard.scheduling.scheduled_batch import ScheduledBatch, copy_for, placeholders_in, still_scheduled
from magnetar.shard.scheduling.scheduler import (
    LIST_BYTES_MAX,
    PUT_OFF_US,
    PublishNext,
    ReadAt,
    ScheduledMessage,
    Scheduler,
    look_at,
    within,
)
from magnetar.shard.work import ShardWork
from magnetar.wire.columns import MalformedBatch
from magnetar.wire.entry import EntryBatch
from magnetar.wire.replicated import is_replicated

READ_BYTES_MAX = 256 << 10
"""All schedule shards of a broker scan their logs at the same moments, so larger reads would raise its peak memory.
Smaller reads would be slow in an archive."""

CLOCK_CHECKED_S = 1.0
"""Maximum interval between clock checks. A single long timer would not notice if the clock jumped."""

STORING_S = 0.01
"""How long to wait before rechecking a delay that is due but has not been stored yet."""

ANCESTORS_S = 0.05
"""The first pause before the ancestors are asked again. The pauses grow to RETRY_S."""

RETRY_S = 1.0
REFUSED_MAX = 1_000
SCHEDULED_MAX = 1_000_000
"""Maximum number of scheduled messages per shard. At this limit, the shard rejects new messages."""

EVER_US = 1 << 63
AWAKE_US = 600 * 1_000_000
"""A shard is not idle if a message is due within this time."""

HELD_AGAIN_US = 60 * 1_000_000
"""How often a held message that is due is checked again."""

HELD = (
    "the former primary publishes the messages that were scheduled while the topic was replicated: replicate the topic "
    "again, skip them, or run `magnetar geo peer remove` to publish them here too"
)

PRODUCER_PREFIX = "magnetar.schedule."

log = structlog.get_logger("magnetar.schedule")


class PublisherReplaced(Exception):
    """A newer producer has taken the producer name, probably because another broker now owns the shard."""


class Permit(Enum):
    """What the cluster's role in geo-replication allows a scheduler to do."""

    ALL = "the topic is not replicated, or this is the primary"
    FINISH = "a switch is in progress, so the scheduler finishes its outgoing list and starts no other"
    NOTHING = "this is the standby"


class ScheduleTarget(Protocol):
    """Publishes due messages to their target topics."""

    async def publish(
        self, topic: str, producer: str, messages: Sequence[tuple[int, ScheduledMessage]]
    ) -> tuple[int, str] | None:
        """Publishes the messages with the given sequence numbers, which the target topic uses for deduplication.

        Failures other than a permanent rejection are retried until the call is cancelled.

        Returns:
            None once the topic has stored every message. Otherwise the number of the first message that the topic
            rejected permanently, and the reason. In that case all earlier messages are stored, and no later message in
            the same shard is stored.

        Raises:
            PublisherReplaced: A newer producer has taken the name.
        """

    def end(self, producer: str) -> None:
        """Releases a producer that is not needed for now."""

    async def close(self) -> None:
        """Stops publishing."""


class SchedulerTask(ShardWork):
    """A background task that publishes the due messages of one shard of a schedule topic.

    Args:
        prepare: Is awaited before the task starts or resumes. It returns a function for the offset below which messages
            are *held*: the topic is no longer replicated, and the former primary publishes them.
        ask_ancestors: Returns the lowest `none_due_before_us` of the shard's ancestors.

    Attributes:
        source: The topic to which the messages are published.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        source: str,
        target: ScheduleTarget,
        now_us: Callable[[], int],
        permit: Callable[[], Permit] = lambda: Permit.ALL,
        prepare: Callable[[], Awaitable[Callable[[], int]]] | None = None,
        ask_ancestors: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        self._permit = permit
        self._prepare = prepare
        self._ask_ancestors = ask_ancestors
        self._ancestors_due_us = 0
        self._held_below: Callable[[], int] = lambda: 0
        self._is_paused = asyncio.Event()
        self.source = source
        self._log = shard_log
        self._target = target
        self._now_us = now_us
        self._producer = f"{PRODUCER_PREFIX}{shard_log.shard_id}"
        self._core: Scheduler | None = None
        self._moved = MovedCopies(shard_log.record.topic, shard_log.shard_id)
        self._refused: dict[int, str] = {}
        self._publishing: Sequence[ScheduledMessage] = ()
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    # --- lifecycle ---

    def start(self) -> None:
        self._log.on_end.append(self._woken.set)
        self._task = self._log.tasks.keep_running(self._run, "publish scheduled messages", shard=self._log.shard_id)

    def stop(self) -> None:
        """Stops the task when the shard is released. The next owner continues the work."""
        if self._task is not None:
            self._log.on_end.remove(self._woken.set)
            self._task.cancel()
            self._task = None
            self._target.end(self._producer)

    def follow_permit(self) -> None:
        """Applies a change of the cluster's role."""
        self._woken.set()
        if self._task is not None and self._permit() is Permit.NOTHING and not self._is_paused.is_set():
            self.stop()  # The target topic no longer accepts the outgoing list.
            self.start()

    async def finish(self) -> None:
        """Returns when the scheduler has paused for a switch, and its acknowledgements are durable.

        The caller must limit the wait. Raises LogReleased.
        """
        self.follow_permit()
        await self._is_paused.wait()
        await shield(self._log.ack(SCHEDULE_SUBSCRIPTION))

    async def _pause(self) -> None:
        self._core, self._publishing = None, ()
        self._target.end(self._producer)  # The producer fails once this cluster is the standby.
        self._is_paused.set()
        try:
            while self._permit() is not Permit.ALL:
                self._woken.clear()
                await self._woken.wait()
        finally:
            self._is_paused.clear()

    async def _run(self) -> None:
        """Runs until the shard is released. After a failure, a new run rebuilds its state from the cursor."""
        with suppress(LogReleased):
            while True:
                if self._prepare is not None and self._permit() is not Permit.NOTHING:
                    self._held_below = await self._prepare()
                if self._permit() is not Permit.NOTHING:
                    await self._schedule()
                await self._pause()

    # --- facts ---

    @property
    def is_needed(self) -> bool:
        """Whether a message is due soon."""
        if self._is_paused.is_set():
            return self._permit() is Permit.ALL
        return self._core is None or bool(self._publishing) or self._core.is_busy(self._now_us(), AWAKE_US)

    @property
    def wakes_at(self) -> int:
        """The time at which the shard must be open again, or 0 if nothing is scheduled."""
        if self._permit() is not Permit.ALL:
            return 0
        return (self._core.wakes_at() or 0) if self._core is not None else self._now_us()

    @property
    def messages(self) -> int:
        """The number of scheduled messages."""
        cursor = self._log.cursors.get(SCHEDULE_SUBSCRIPTION)
        return 0 if cursor is None else cursor.backlog(self._log.end_offset)

    @property
    def late_s(self) -> float:
        """How long the first message that is due has been waiting."""
        due = [message.due_us for message in self._publishing if message.due_us]
        if self._core is not None and (first := self._core.first_due_us()):
            due.append(first)
        now_us = self._now_us()
        return max(0, now_us - min(due, default=now_us)) / 1e6

    def none_due_before_us(self) -> int:
        """Returns a time before which no waiting message is due. Rejected and held messages are due at their retry."""
        if not self.messages:
            return EVER_US
        if self._core is None or self._log.stable_offset < self._log.end_offset:
            return 0
        self._core.extend(self._log.stable_offset)
        times = (self._core.none_due_before_us(), *(message.due_us for message in self._publishing))
        return min((time_us for time_us in times if time_us is not None), default=EVER_US)

    def refused(self) -> dict[int, str]:
        """Returns the reasons why messages could not be published, by offset. At most REFUSED_MAX reasons are kept."""
        cursor = self._log.cursors.get(SCHEDULE_SUBSCRIPTION)
        return {o: why for o, why in self._refused.items() if cursor is not None and not cursor.is_acked(o)}

    def why_full(self, producer_id: bytes) -> str:
        """Returns why this producer cannot schedule more messages here and how to fix that, or "" if it can.

        The scheduler's own producer is never limited, because it only completes a move of existing messages.
        """
        topic, messages = self._log.record.topic, self.messages
        cursor = self._log.cursors.get(SCHEDULE_SUBSCRIPTION)
        broker_is_full = cursor is not None and cursor.returned.broker_is_full
        if messages < (DELAYED_FEW if broker_is_full else SCHEDULED_MAX):
            return ""
        if producer_id == named_producer_id(topic, self._producer):
            return ""
        where, remedy = ("in this broker", "add a broker") if broker_is_full else ("here", "split the shard")
        return (
            f"too many scheduled messages are waiting {where}: try again later, or {remedy} (topic=`{topic}` "
            f"shard=`{self._log.shard_id}` messages=`{messages}`)"
        )

    # --- scheduling ---

    async def _schedule(self) -> None:
        """Publishes messages for as long as the cluster's role allows that."""
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        self._core, self._publishing = None, ()
        if cursor.outgoing.offsets:
            await self._publish_again(cursor.outgoing)
        core = self._core = Scheduler(cursor, self._log.stable_offset)
        while self._permit() is Permit.ALL:
            self._woken.clear()
            core.extend(self._log.stable_offset)
            match core.next_step(self._now_us()):
                case PublishNext(messages):
                    if not await self._follow_ancestors(messages):
                        return
                    await self._publish([one for one in messages if not cursor.is_acked(one.offset)])
                case ReadAt(offset, alone):
                    await self._read(core, offset, alone=alone)
                    await asyncio.sleep(0)  # Let other tasks run, because a read from the cache does not suspend.
                case None:
                    await self._wait(core)

    async def _follow_ancestors(self, messages: Sequence[ScheduledMessage]) -> bool:
        """Waits until the messages cannot overtake those of an ancestor. Returns False if the role changes first."""
        if self._ask_ancestors is None:
            return True
        self._publishing, pause_s = messages, 0.0
        due_us = max((message.due_us for message in messages if message.key is not None), default=-1)
        while due_us >= self._ancestors_due_us and self._permit() is Permit.ALL:
            await asyncio.sleep(pause_s)
            self._ancestors_due_us = await self._ask_ancestors()
            pause_s = min(RETRY_S, max(ANCESTORS_S, 1.5 * pause_s))
        return self._permit() is Permit.ALL

    async def _wait(self, core: Scheduler) -> None:
        wakes_at = core.wakes_at()
        wait_s = None
        if wakes_at is not None:
            wait_s = min(CLOCK_CHECKED_S, max(STORING_S, (wakes_at - self._now_us()) / 1e6))
        try:
            async with asyncio.timeout(wait_s):
                await self._woken.wait()
        except TimeoutError:
            return

    async def _read(self, core: Scheduler, offset: int, *, alone: bool) -> None:
        """Reads messages from the offset onward, delays the ones that are not due, and marks the rest as ready."""
        now_us = self._now_us()
        for batch in sorted(await self._batches(offset, alone=alone), key=lambda one: one.first_offset):
            wanted = core.take(batch.first_offset, batch.first_offset + batch.count)
            if batch.present and (removed := wanted & placeholders_in(batch)):
                self._acknowledge(removed)  # The cursor has lost their acknowledgements.
                wanted -= removed
            if not wanted:
                continue
            if not batch.batch:
                self._acknowledge(wanted)
                continue
            try:
                scheduled = ScheduledBatch(batch, wanted)
            except MalformedBatch as error:
                self._postpone(wanted, f"the batch cannot be read: {error}")
                continue
            for time_us, offsets in core.delays(scheduled.due_times, now_us).items():
                self._log.redeliver(SCHEDULE_SUBSCRIPTION, CursorRedelivery(offsets, due_us=time_us, time_us=now_us))
                wanted -= offsets
            due, held_below = [one for one in scheduled.messages(now_us) if one.offset in wanted], self._held_below()
            if due and held_below and (batch.first_offset < held_below or is_replicated(batch.batch)):
                self._delay(BitMap64(message.offset for message in due), HELD, HELD_AGAIN_US)
            else:
                core.ready(due)

    async def _batches(self, offset: int, *, alone: bool = False) -> list[EntryBatch]:
        """Returns the stored batches from this offset onward, or with `alone` only the batches of its entry.

        Batches that were lost, trimmed, removed or aborted have no data.
        """
        while True:
            try:
                if alone:
                    entries: Sequence[StoredEntry] = [await self._log.read_entry(offset)]
                else:
                    entries = await self._log.read(offset, max_bytes=READ_BYTES_MAX, tail=True)
            except OffsetTrimmed as trimmed:
                return [EntryBatch(offset, trimmed.start_offset - offset, b"", b"")]
            except ReadFailed as error:
                log.warning("read failed", shard=self._log.shard_id, offset=offset, problem=str(error))
                await asyncio.sleep(RETRY_S)
                continue
            gaps = {*gaps_in(entries), *((one.first_offset, one.end_offset) for one in entries if not one.batches)}
            return [batch for entry in entries for batch in entry.batches] + [
                EntryBatch(start, end - start, b"", b"") for start, end in sorted(gaps)
            ]

    # --- finding messages ---

    async def moved_copies(self, offset: int) -> list[int]:
        """Returns the offsets to which the peer has moved this message. The first call reads all waiting messages."""
        cursor, moved, end = self._log.cursors[SCHEDULE_SUBSCRIPTION], self._moved, self._log.stable_offset
        if offset >= end or not (found := await self._find(BitMap64([offset]), EVER_US)):
            return []
        while newer := await self._waiting_from(moved.end_offset):
            moved.add(newer)
            if cursor.next_unacked(moved.end_offset) >= end:
                break
            await asyncio.sleep(0)
        return moved.of(found[offset])

    async def _waiting_from(self, offset: int) -> list[ScheduledMessage]:
        """Returns the next messages that are still scheduled, about as many as fit into one outgoing list."""
        cursor, scheduled = self._log.cursors[SCHEDULE_SUBSCRIPTION], BitMap64()
        first = max(offset, cursor.floor)
        scheduled.add_range(first, max(first, self._log.stable_offset))
        scheduled -= cursor.acked
        if not scheduled:
            return []
        found = await self._find(scheduled[:LIST_MESSAGES_MAX], LIST_BYTES_MAX)
        return [found[at] for at in sorted(found)]

    async def _find(self, offsets: BitMap64, bytes_max: int) -> dict[int, ScheduledMessage]:
        """Returns the readable messages among `offsets`, lowest first, stopping once they reach `bytes_max`."""
        found: dict[int, ScheduledMessage] = {}
        while offsets and bytes_max > 0:
            for batch in await self._batches(offsets.min()):
                among = within(offsets, batch.first_offset, batch.first_offset + batch.count)
                offsets -= among
                among -= placeholders_in(batch)
                if among and batch.batch and bytes_max > 0:
                    with suppress(MalformedBatch):
                        messages = ScheduledBatch(batch, among).messages(EVER_US)
                        bytes_max -= sum(message.size_bytes for message in messages)
                        found.update({message.offset: message for message in messages})
        return found

    # --- publishing ---

    async def _publish(self, messages: Sequence[ScheduledMessage]) -> None:
        """Stores the outgoing list and then publishes it."""
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        offsets = [message.offset for message in messages]
        outgoing = cursor.outgoing.followed_by(offsets, self._now_us())
        self._publishing = messages
        if messages:
            await shield(self._log.set_outgoing(SCHEDULE_SUBSCRIPTION, (), outgoing))
            await self._publish_stored(outgoing, messages)

    async def _publish_again(self, outgoing: OutgoingList) -> None:
        """Republishes a list that the former owner stored and may have partly published."""
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        left = BitMap64(offset for offset in outgoing.offsets if not cursor.is_acked(offset))
        found = await self._find(left, EVER_US)
        self._publishing = [found[offset] for offset in outgoing.offsets if offset in found]
        await self._publish_stored(outgoing, self._publishing)

    async def _publish_stored(self, outgoing: OutgoingList, messages: Sequence[ScheduledMessage]) -> None:
        numbers = {offset: outgoing.first_number + at for at, offset in enumerate(outgoing.offsets)}
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        left = {numbers[m.offset]: m for m in messages if not cursor.is_acked(m.offset)}
        topic = self.source
        if outgoing.to_itself:  # An older version has begun this move (see `moved_copies.py`).
            topic = self._log.record.topic
            left = {number: still_scheduled(message) for number, message in left.items()}
        schedule, shard_id = self._log.record.topic, self._log.shard_id
        left = {number: copy_for(message, topic, schedule, shard_id) for number, message in left.items()}
        while left and (refused := await self._send(topic, list(left.items()))) is not None:
            number, problem = refused
            self._postpone(BitMap64([left[number].offset]), problem)
            # Publishing continues only after the outgoing list has been stored without the rejected message. Otherwise
            # a new owner could find the old list and resend the rejected message after a message with a higher number.
            # The target topic would discard the resent message as a duplicate, and the message would be lost.
            outgoing = outgoing.behind(number)
            await shield(self._published([m for n, m in left.items() if n < number], outgoing))
            left = {n: m for n, m in left.items() if n > number}
        self._published(left.values(), outgoing.done())
        self._publishing = ()

    def _published(self, messages: Iterable[ScheduledMessage], left: OutgoingList) -> asyncio.Future[None]:
        offsets = [message.offset for message in messages]
        for offset in offsets:
            self._refused.pop(offset, None)
        return self._log.set_outgoing(SCHEDULE_SUBSCRIPTION, joined((o, o + 1) for o in offsets), left)

    async def _send(self, topic: str, numbered: Sequence[tuple[int, ScheduledMessage]]) -> tuple[int, str] | None:
        while True:
            try:
                return await self._target.publish(topic, self._producer, numbered)
            except PublisherReplaced:
                # Check ownership first: a broker that has been replaced without noticing must not fence the new owner's
                # producer.
                await self._check_owned()

    async def _check_owned(self) -> None:
        """Checks ownership, retrying while the metadata store is unavailable. Raises LogReleased."""
        while True:
            try:
                return await self._log.ownership.check_owned()
            except MetadataUnavailable:
                await asyncio.sleep(RETRY_S)

    def _postpone(self, offsets: BitMap64, problem: str) -> None:
        """Delays messages that cannot be published. They are retried later, since an operator may fix the cause."""
        log.warning("scheduled messages were rejected", shard=self._log.shard_id, first=offsets.min(), problem=problem)
        self._delay(offsets, problem, PUT_OFF_US)

    def _delay(self, offsets: BitMap64, problem: str, delay_us: int) -> None:
        now_us = self._now_us()
        self._log.redeliver(SCHEDULE_SUBSCRIPTION, CursorRedelivery(offsets, due_us=look_at(now_us, now_us + delay_us)))
        if len(self._refused) >= REFUSED_MAX:
            self._refused = self.refused()  # Drop the entries of messages that were cancelled since.
        if len(self._refused) < REFUSED_MAX:
            self._refused[offsets.min()] = problem

    def _acknowledge(self, offsets: Iterable[int]) -> None:
        """Acknowledges messages whose data is lost, so that they do not prevent trimming."""
        self._log.ack(SCHEDULE_SUBSCRIPTION, ranges=[(offset, offset + 1) for offset in offsets])
