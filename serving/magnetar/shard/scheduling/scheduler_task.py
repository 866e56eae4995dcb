"""Runs the scheduler of one shard of a schedule: reads its log, and publishes what is due.

A message is acknowledged when its topic has stored it. The owner that is replaced may publish its list beside the new
one: both have the same numbers, so that the topic stores each message once. The old owner can store no further list.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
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
from magnetar.metadata.store import MetadataUnavailable
from magnetar.shard.scheduling.scheduled_batch import ScheduledBatch, still_scheduled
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
from magnetar.wire.columns import MalformedBatch
from magnetar.wire.entry import EntryBatch

READ_BYTES_MAX = 1 << 20
CLOCK_CHECKED_S = 1.0
"""The most time between two looks at the clock, which may jump."""

STORING_S = 0.01
"""Until a delay whose time has come is looked at again, because it was not stored yet."""

RETRY_S = 1.0
REFUSED_MAX = 1_000
SCHEDULED_MAX = 1_000_000
"""Messages of one shard. Beyond it, the shard refuses more."""

SPARSE = 10
SPARSE_BYTES_MIN = 1 << 30
"""If the log has more bytes from the first scheduled message on, and SPARSE times as many messages as are scheduled,
the oldest of them move to its end. They get other ids, and those due at the same time may change their order."""

EVER_US = 1 << 63
AWAKE_US = 600 * 1_000_000
"""A shard is not idle if a message is due within this time."""

log = structlog.get_logger("magnetar.schedule")


class PublisherReplaced(Exception):
    """A newer producer has the name: probably, another broker owns the shard."""


class ScheduleTarget(Protocol):
    """Publishes to the topics of schedules."""

    async def publish(
        self, topic: str, producer: str, messages: Sequence[tuple[int, ScheduledMessage]]
    ) -> tuple[int, str] | None:
        """Returns when the topic has stored each message under its number, or with the first one that it refuses for
        good, and the reason.

        Then everything before this message is stored, and nothing behind it in the same shard. Repeats what fails for
        another reason, until it is cancelled. Raises PublisherReplaced.
        """

    def end(self, producer: str) -> None:
        """The producer is not needed for now."""

    async def close(self) -> None:
        """Nothing more is published."""


class SchedulerTask:
    """See the module.

    source   the topic that gets the messages
    """

    def __init__(self, shard_log: ManagedLog, source: str, target: ScheduleTarget, now_us: Callable[[], int]) -> None:
        self.source = source
        self._log = shard_log
        self._target = target
        self._now_us = now_us
        self._producer = f"magnetar.schedule.{shard_log.shard_id}"
        self._core: Scheduler | None = None
        self._refused: dict[int, str] = {}
        self._publishing: Sequence[ScheduledMessage] = ()
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    # --- life ---

    def start(self) -> None:
        self._log.on_end.append(self._woken.set)
        self._task = asyncio.create_task(self._run(), name=f"schedule shard {self._log.shard_id}")

    def stop(self) -> None:
        """The shard is released. Its next owner goes on."""
        if self._task is not None:
            self._log.on_end.remove(self._woken.set)
            self._task.cancel()
            self._task = None
            self._target.end(self._producer)

    async def _run(self) -> None:
        while True:
            try:
                await self._schedule()
            except LogReleased:
                return
            except Exception:
                log.exception("scheduling failed", shard=self._log.shard_id)
            # The state in memory may be wrong. That of the cursor is not.
            await asyncio.sleep(RETRY_S)

    # --- facts ---

    @property
    def is_needed(self) -> bool:
        """Something is due soon."""
        return self._core is None or self._core.is_busy(self._now_us(), AWAKE_US)

    @property
    def wakes_at(self) -> int:
        """When the shard must be open again; 0 = nothing is scheduled."""
        return (self._core.wakes_at() or 0) if self._core is not None else self._now_us()

    @property
    def messages(self) -> int:
        """That are scheduled."""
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

    def refused(self) -> dict[int, str]:
        """Why messages could not be published, by their offset; at most REFUSED_MAX."""
        cursor = self._log.cursors.get(SCHEDULE_SUBSCRIPTION)
        return {o: why for o, why in self._refused.items() if cursor is not None and not cursor.is_acked(o)}

    def why_full(self, producer_id: bytes) -> str:
        """Why this producer cannot schedule more messages here, with the remedy; "" if it can.

        The scheduler itself always can, as it moves messages.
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
            f"too many messages wait {where} until they are due: try again later, or {remedy} "
            f"topic=`{topic}` shard=`{self._log.shard_id}` messages=`{messages}`"
        )

    # --- scheduling ---

    async def _schedule(self) -> None:
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        if cursor.outgoing.offsets:
            await self._publish_again(cursor.outgoing)
        core = self._core = Scheduler(cursor, self._log.end_offset)
        while True:
            self._woken.clear()
            core.extend(self._log.end_offset)
            match core.next_step(self._now_us()):
                case PublishNext(messages):
                    await self._publish(messages)
                case ReadAt(offset, alone):
                    await self._read(core, offset, alone=alone)
                    await asyncio.sleep(0)  # A read from the cache does not suspend.
                case None:
                    oldest = await self._oldest() if self._wastes_space() else []
                    await (self._publish(oldest, to_itself=True) if oldest else self._wait(core))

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
        """Reads messages from the offset on: delays those that are not due."""
        now_us = self._now_us()
        for batch in await self._batches(offset, alone=alone):
            wanted = core.take(batch.first_offset, batch.first_offset + batch.count)
            if not wanted:
                continue
            if not batch.batch:
                self._acknowledge(wanted)
                continue
            try:
                scheduled = ScheduledBatch(batch, wanted)
            except MalformedBatch as error:
                self._put_off(wanted, f"the batch cannot be read: {error}")
                continue
            for time_us, offsets in core.delays(scheduled.due_times, now_us).items():
                self._log.redeliver(SCHEDULE_SUBSCRIPTION, CursorRedelivery(offsets, due_us=time_us, time_us=now_us))
            core.ready(scheduled.messages(now_us))

    async def _batches(self, offset: int, *, alone: bool = False) -> list[EntryBatch]:
        """Stored batches from this offset on, or of its entry `alone`. Those that were lost or trimmed have no data."""
        while True:
            try:
                if alone:
                    entries = [await self._log.read_entry(offset)]
                else:
                    entries = await self._log.read(offset, max_bytes=READ_BYTES_MAX, tail=True)
            except OffsetTrimmed as trimmed:
                return [EntryBatch(offset, trimmed.start_offset - offset, b"", b"")]
            except ReadFailed as error:
                log.warning("read failed", shard=self._log.shard_id, offset=offset, problem=str(error))
                await asyncio.sleep(RETRY_S)
                continue
            lost = [entry for entry in entries if not entry.batches]
            return [batch for entry in entries for batch in entry.batches] + [
                EntryBatch(entry.first_offset, entry.end_offset - entry.first_offset, b"", b"") for entry in lost
            ]

    # --- the space of what was published ---

    def _wastes_space(self) -> bool:
        """The log is large, and few of its messages are still scheduled: the oldest of them keeps all others."""
        floor = self._log.cursors[SCHEDULE_SUBSCRIPTION].floor
        is_sparse = 0 < self.messages * SPARSE < self._log.end_offset - floor
        return is_sparse and self._log.backlog_bytes(floor) > SPARSE_BYTES_MIN

    async def _oldest(self) -> list[ScheduledMessage]:
        """The first messages that are still scheduled, about as many as a list may have."""
        cursor, scheduled = self._log.cursors[SCHEDULE_SUBSCRIPTION], BitMap64()
        scheduled.add_range(cursor.floor, self._log.end_offset)
        scheduled -= cursor.acked
        found = await self._find(scheduled[:LIST_MESSAGES_MAX], LIST_BYTES_MAX)
        return [found[offset] for offset in sorted(found)]

    async def _find(self, offsets: BitMap64, bytes_max: int) -> dict[int, ScheduledMessage]:
        """Those of these messages that can be read, the lowest offsets first, until they have so many bytes."""
        found: dict[int, ScheduledMessage] = {}
        while offsets and bytes_max > 0:
            for batch in await self._batches(offsets.min()):
                among = within(offsets, batch.first_offset, batch.first_offset + batch.count)
                offsets -= among
                if among and batch.batch and bytes_max > 0:
                    with suppress(MalformedBatch):
                        messages = ScheduledBatch(batch, among).messages(EVER_US)
                        bytes_max -= sum(message.size_bytes for message in messages)
                        found.update({message.offset: message for message in messages})
        return found

    # --- publishing ---

    async def _publish(self, messages: Sequence[ScheduledMessage], *, to_itself: bool = False) -> None:
        """Stores the list, then publishes it. `to_itself`: at the end of the schedule, where it waits on."""
        cursor = self._log.cursors[SCHEDULE_SUBSCRIPTION]
        offsets = [message.offset for message in messages]
        outgoing = cursor.outgoing.followed_by(offsets, self._now_us(), to_itself=to_itself)
        self._publishing = messages
        if messages:
            await asyncio.shield(self._log.set_outgoing(SCHEDULE_SUBSCRIPTION, (), outgoing))
            await self._publish_stored(outgoing, messages)

    async def _publish_again(self, outgoing: OutgoingList) -> None:
        """The former owner has stored this list, and may have published some of it."""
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
        if outgoing.to_itself:
            topic = self._log.record.topic
            left = {number: still_scheduled(message) for number, message in left.items()}
        while left and (refused := await self._send(topic, list(left.items()))) is not None:
            number, problem = refused
            self._put_off(BitMap64([left[number].offset]), problem)
            # The list goes on when this is stored. Else a new owner would send the refused message again under a number
            # below that of a later one, and it would count as stored.
            outgoing = outgoing.behind(number)
            await asyncio.shield(self._published([m for n, m in left.items() if n < number], outgoing))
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
                # An owner that was replaced without noticing it must not end the producer of the new one.
                await self._check_owned()

    async def _check_owned(self) -> None:
        """Raises LogReleased."""
        while True:
            try:
                return await self._log.check_owned()
            except MetadataUnavailable:
                await asyncio.sleep(RETRY_S)

    def _put_off(self, offsets: BitMap64, problem: str) -> None:
        """They cannot be published. Another attempt follows, as an operator may have removed the cause."""
        log.warning("scheduled messages are refused", shard=self._log.shard_id, first=offsets.min(), problem=problem)
        now_us = self._now_us()
        self._log.redeliver(
            SCHEDULE_SUBSCRIPTION, CursorRedelivery(offsets, due_us=look_at(now_us, now_us + PUT_OFF_US))
        )
        if len(self._refused) >= REFUSED_MAX:
            self._refused = self.refused()  # Without those that were taken back since.
        if len(self._refused) < REFUSED_MAX:
            self._refused[offsets.min()] = problem

    def _acknowledge(self, offsets: Iterable[int]) -> None:
        """They are lost, and block nothing."""
        self._log.ack(SCHEDULE_SUBSCRIPTION, ranges=[(offset, offset + 1) for offset in offsets])
