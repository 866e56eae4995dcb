"""Performs the I/O for a writer: sends groups to bookies, passes responses to `WriterCore` and notifies the owner."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum

from magnetar.ledger.add_queue import AddQueue, Listener
from magnetar.ledger.driver import NO_LAC_RESPONSE, Alarm, do_nothing, log, log_report, response_of
from magnetar.ledger.effects import (
    Awaits,
    Broadcast,
    Commit,
    Confirmed,
    Lost,
    Report,
    RollNeeded,
    Send,
    Wake,
    WriterEffect,
)
from magnetar.ledger.ensembles.current_task import CurrentEnsemblesTask, key_of
from magnetar.ledger.errors import LedgerLost, LostReason, WriterClosed
from magnetar.ledger.fragments import Unreplicated
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.ledger.pacing.bookie_sets import BookieSet, Flow
from magnetar.ledger.placement.ensemble import Randomness
from magnetar.ledger.second_host import FailedUntil
from magnetar.ledger.transport.bookie_rpc import AddResult, Bookies, EntryOutcome, LacQuery, LacResult
from magnetar.ledger.writer import CommitOutcome, Phase, WriterCore, WriterLimits
from magnetar.metadata.model.records import VACANT, LedgerPurpose, LedgerRecord

SLOW_MEMBERS_S = 1.0
"""How long close() waits for slow members to store all entries, so that the ledger does not need repair."""

CommitChange = Callable[[LedgerRecord, LedgerRecord], Awaitable[CommitOutcome]]


class LedgerOwnership(Enum):
    """Whether a ledger still belongs to its writer, according to the responses of its bookies."""

    MINE = 1
    """When the bookies responded, no recovery had fenced enough of them to close the ledger."""
    LOST = 2
    UNKNOWN = 3


class WriterTask:
    """Writes one open ledger. Created by `LedgerClient.writer`, and used from a single event loop.

    Callbacks run from the event loop, never from within add(). `on_confirmed` is called each time the LAC advances, in
    order. `on_lost` is called at most once, and no callback follows it.
    """

    def __init__(
        self,
        record: LedgerRecord,
        bookies: Bookies,
        *,
        queue: AddQueue,
        commit: CommitChange,
        on_confirmed: Callable[[int], None],
        on_lost: Callable[[LedgerLost], None],
        on_roll_needed: Callable[[str], None] | None,
        rng: Randomness,
        limits: WriterLimits,
        metrics: LedgerMetrics,
        ensembles: CurrentEnsemblesTask,
        failed: FailedUntil,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._core = WriterCore(
            record, bookies.registered(), rng, limits, preference=ensembles.preference, failed=failed
        )
        self._ensembles = ensembles
        self._key = key_of(record)
        # A ledger of a compaction or a merge is not the shard's open segment, and cannot be asked to end.
        self._is_live = on_roll_needed is not None or record.purpose is LedgerPurpose.CURSOR
        if self._is_live:
            ensembles.opened(self)
        self._bookies = bookies
        self._queue = queue
        self._commit_change = commit
        self._on_confirmed = on_confirmed
        self._on_lost = on_lost
        self._on_wants_roll = on_roll_needed
        self._metrics = metrics
        self._confirmed = self._core.lac
        self._flush_due = False
        self._flow: Flow | None = None
        self._change: asyncio.Task[None] | None = None
        self._lost: LedgerLost | None = None
        self._awaited: frozenset[str] = frozenset()
        self._waiters: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []
        self._alarm = Alarm(self._loop, self._tick)
        self._listener: Listener = self._on_response
        """A single bound method reused for all responses, because there are three responses per entry."""
        self._forget_bookies = bookies.on_change(self._bookies_changed)
        # Fills a vacant replica slot, and replaces an unregistered member, before the first add.
        self._loop.call_soon(self._tick)

    # State.

    @property
    def record(self) -> LedgerRecord:
        """The last committed ledger record."""
        return self._core.record

    @property
    def ledger_id(self) -> int:
        return self._core.ledger_id

    @property
    def lac(self) -> int:
        return self._core.lac

    @property
    def length(self) -> int:
        """The total payload size of all added entries, in bytes."""
        return self._core.length

    @property
    def next_entry(self) -> int:
        return self._core.next_entry

    @property
    def in_flight_bytes(self) -> int:
        return self._core.in_flight_bytes

    @property
    def needs_roll(self) -> bool:
        """Whether the log should continue in a new ledger, because this one has too many fragments or has to move."""
        return bool(self._core.needs_roll)

    @property
    def stalled(self) -> str | None:
        """The reason why entries are waiting for bookies, or None if there is no stall."""
        return self._core.stalled

    @property
    def lacks_space(self) -> bool:
        """Whether entries are waiting and none can be confirmed until read-only members have free space again."""
        return self._core.lacks_space

    @property
    def lost(self) -> LedgerLost | None:
        return self._lost

    @property
    def has_ended(self) -> bool:
        """Whether the writer was closed or abandoned, or has lost its ledger."""
        return self._core.phase not in (Phase.OPEN, Phase.SEALED)

    @property
    def unreplicated(self) -> list[Unreplicated]:
        """The confirmed entries that a replica's bookie has not acknowledged."""
        return self._core.unreplicated()

    @property
    def second_host_lacks_entries(self) -> bool:
        """Whether a writable bookie lacks entries that one other host has confirmed alone."""
        return self._core.second_host_lacks_entries

    @property
    def bookie_set(self) -> BookieSet:
        """The bookie set of the ledger's current bookies."""
        return (self._flow or self._join_bookie_set()).bookie_set

    # Methods called by the owner.

    def room(self, first_bytes: int, queued_bytes: int, resume: Callable[[], None]) -> int:
        """Returns the bytes that the next entry may have, or 0 if the owner must wait until `resume` is called.

        See `BookieSets.room`.
        """
        flow, bookie_sets = self._flow or self._join_bookie_set(), self._queue.bookie_sets
        if room_bytes := bookie_sets.prompt_room(flow):
            return room_bytes
        flow.resume = resume
        room_bytes = bookie_sets.room(
            flow, first_bytes, queued_bytes, not self._core.in_flight_bytes, self._loop.time()
        )
        self._queue.review_later()
        return room_bytes

    def _join_bookie_set(self) -> Flow:
        quorum, slots = self._core.quorum, self.record.fragments[-1].bookies
        bookies = [bookie for bookie in slots if bookie != VACANT]
        spares = max(0, quorum.write_quorum - quorum.ack_quorum - (len(slots) - len(bookies)))
        self._flow = Flow(
            self._queue.bookie_sets.bookie_set(bookies, spares, self._awaited.intersection(bookies)), do_nothing
        )
        return self._flow

    def _leave_bookie_set(self) -> None:
        """Lets a waiting owner ask again."""
        if (flow := self._flow) is not None:
            if flow in flow.bookie_set.waiting:
                flow.bookie_set.waiting.discard(flow)
                self._loop.call_soon(flow.resume)
            self._flow = None

    def add(self, payload: bytes) -> int:
        """Adds the next entry and returns its id.

        The entry is sent together with all other new entries before the event loop next waits for I/O.

        Raises:
            LedgerLost: The writer has lost the ledger.
            WriterClosed: The writer accepts no more entries.
            ValueError: The entry is too large.
        """
        try:
            entry_id = self._core.add(payload)
        except WriterClosed:
            if self._lost is not None:
                raise self._lost from None
            raise
        if self._is_live:
            self._ensembles.written[self._key] += len(payload)
        if self._flow is not None:
            self._queue.bookie_sets.accepted(self._flow.bookie_set, len(payload))
        if not self._flush_due:
            self._flush_due = True
            self._queue.before_sending(self._flush)
        return entry_id

    async def confirmed(self) -> None:
        """Waits until all entries are confirmed. The outcome of an ensemble change may still be unknown.

        Raises LedgerLost, or WriterClosed if the writer was abandoned.
        """
        await self._until(lambda: self._core.in_flight_entries == 0)

    async def drain(self) -> None:
        """Waits until all entries are confirmed and no ensemble change is in flight.

        Raises LedgerLost, or WriterClosed if the writer was abandoned.
        """
        await self._until(lambda: self._core.is_drained)

    async def close(self, wait_s: float = SLOW_MEMBERS_S) -> LedgerRecord:
        """Stops accepting entries, waits until all entries are confirmed and returns `closed_record()`.

        Before returning, it waits up to `wait_s` seconds for slow members to catch up. Raises LedgerLost, or
        WriterClosed if the writer was abandoned.
        """
        self._core.seal()
        await self.drain()
        try:
            async with asyncio.timeout(wait_s):
                await self._until(lambda: self._core.is_drained and self._core.is_replicated)
        except TimeoutError:
            await self.drain()
        return self.closed_record()

    def closed_record(self) -> LedgerRecord:
        """Returns the record to commit as CLOSED. No entries can be added after this call.

        Once the record is committed, only repair changes it.

        Raises:
            LedgerBusy: Entries or an ensemble change are in flight.
            LedgerLost: The writer has lost the ledger.
            WriterClosed: The writer was abandoned.
        """
        if self._lost is not None:
            raise self._lost
        first = self._core.phase is not Phase.CLOSED
        record = self._core.closed_record()
        if first:
            self._metrics.unreplicated.inc(len(self._core.unreplicated()))
            self._end(WriterClosed(f"the ledger is closed: ledger=`{self.ledger_id}`"))
        return record

    def abandon(self) -> None:
        """Stops at once and makes no more callbacks. An ensemble change in flight is still awaited."""
        self._core.abandon()
        self._end(WriterClosed(f"the writer was abandoned: ledger=`{self.ledger_id}`"))

    def give_up_for_space(self) -> None:
        """Stops the writer as if the ledger were lost, because its entries are blocked by read-only bookies.

        The owner then recovers and closes the ledger, after which it can be deleted to free space.
        """
        self._drive(self._core.lose(LostReason.NO_SPACE, "the ledger's bookies are read-only"))

    def ask_to_roll(self, reason: str) -> None:
        """Asks the owner to continue in a new ledger."""
        self._core.needs_roll = reason
        if self._on_wants_roll is not None:
            self._on_wants_roll(reason)

    def hold_changes(self, held: bool) -> None:
        """Suspends or resumes the start of ensemble changes. Used while the metadata store is unavailable."""
        self._drive(self._core.hold_changes(held, self._loop.time()))

    async def ask_ownership(self) -> LedgerOwnership:
        """Asks the members whether the ledger has been fenced, without fencing it. If it has been fenced, the writer
        stops.

        Returns MINE if an ack quorum (Qa) of members of every write set were not fenced when they responded. To finish,
        a recovery must fence so many members that fewer than Qa remain, so no recovery can have finished by then.
        Bookies that an in-flight ensemble change replaces do not count, because a recovery does not fence them if the
        change was applied. A recovery does not fence a closed ledger either, so the result for a closed ledger is
        UNKNOWN.
        """
        if self._core.phase is Phase.CLOSED:
            return LedgerOwnership.UNKNOWN
        record, certain = self.record, self._core.certain_members
        query = LacQuery(record.ledger_id, record.epoch, record.token)
        members = [(replica, bookie) for replica, bookie in enumerate(record.fragments[-1].bookies) if bookie != VACANT]
        asked = {self._bookies.rpc(bookie).read_lac(query): (replica, bookie) for replica, bookie in members}
        known, pending = 0, set(asked)
        can_acknowledge = self._core.quorum.can_acknowledge
        while pending and not can_acknowledge(known):
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for future in done:
                replica, bookie = asked[future]
                if self._lost_by(bookie, response_of(future, NO_LAC_RESPONSE)):
                    return LedgerOwnership.LOST
                if response_of(future, NO_LAC_RESPONSE).outcome is not EntryOutcome.UNKNOWN:
                    known |= 1 << replica & certain
        if self._lost is not None:
            return LedgerOwnership.LOST
        return LedgerOwnership.MINE if can_acknowledge(known) else LedgerOwnership.UNKNOWN

    def _lost_by(self, bookie: str, result: LacResult) -> bool:
        if result.epoch > self.record.epoch:
            self._drive(self._core.lose(LostReason.STALE_EPOCH, f"{bookie} has seen epoch {result.epoch}"))
        elif result.fenced:
            self._drive(self._core.lose(LostReason.FENCED, f"{bookie} is fenced"))
        else:
            return False
        return True

    # Events.

    def _flush(self, now: float) -> None:
        self._flush_due = False
        self._drive(self._core.flush(now))

    def _tick(self) -> None:
        self._drive(self._core.tick(self._loop.time()))

    def _bookies_changed(self) -> None:
        self._drive(self._core.bookies_changed(self._bookies.registered(), self._loop.time()))

    def _on_response(self, sequence: int, result: AddResult, now: float) -> None:
        effects = self._core.on_response(sequence, result, now)
        if effects or self._waiters:
            self._drive(effects)

    async def _commit(self, change: Commit) -> None:
        try:
            outcome = await self._commit_change(change.old, change.new)
        except Exception as error:
            log.exception("committing an ensemble change failed", ledger=self.ledger_id)
            self._drive(self._core.lose(LostReason.FAILED, f"committing an ensemble change failed: {error!r}"))
        else:
            self._drive(self._core.committed(outcome, self._loop.time()))
            self._leave_bookie_set()

    # Effects.

    def _drive(self, effects: Sequence[WriterEffect]) -> None:
        for effect in effects:
            if type(effect) is Confirmed:
                self._confirm(effect.last_entry)
            elif type(effect) is Broadcast:
                self._queue.add(effect.bookies, effect.group, self._listener, effect.sequence)
            elif type(effect) is Send:
                self._queue.add((effect.bookie,), effect.group, self._listener, effect.sequence)
            else:
                self._drive_other(effect)
        if self._waiters:
            self._wake_waiters()

    def _drive_other(self, effect: WriterEffect) -> None:
        match effect:
            case Wake(at):
                self._alarm.set(at)
            case Commit():
                self._change = self._loop.create_task(self._commit(effect), name=f"ensemble of ledger {self.ledger_id}")
            case Awaits(bookies):
                self._awaited = bookies
                self._leave_bookie_set()
            case RollNeeded(reason):
                log.info("ledger is full: rolling over to a new ledger", ledger=self.ledger_id, reason=reason)
                if self._on_wants_roll is not None:
                    self._on_wants_roll(reason)
            case Report():
                log_report(effect, self._metrics)
            case Lost(reason, detail):
                self._lose(LedgerLost(self.ledger_id, reason, self._core.lac, detail))

    def _confirm(self, last_entry: int) -> None:
        self._metrics.confirmed_entries.value += last_entry - self._confirmed
        self._confirmed = last_entry
        self._on_confirmed(last_entry)

    def _lose(self, lost: LedgerLost) -> None:
        self._lost = lost
        self._metrics.lost.labels(lost.reason.name.lower()).inc()
        writer = self._core.describe().splitlines()
        log.warning(
            "the writer lost its ledger",
            ledger=self.ledger_id,
            reason=lost.reason.value,
            detail=str(lost),
            writer=writer,
        )
        on_lost = self._on_lost
        self._end(lost)
        on_lost(lost)

    def _end(self, error: LedgerLost | WriterClosed) -> None:
        # The callbacks refer to this writer, and a server collects such cycles only once in several hours.
        self._listener = self._on_confirmed = self._on_lost = do_nothing
        self._alarm.close()
        self._leave_bookie_set()
        self._forget_bookies()
        self._ensembles.ended(self)
        waiters, self._waiters = self._waiters, []
        for _, future in waiters:
            if not future.done():
                future.set_exception(error)

    # Waiting.

    async def _until(self, holds: Callable[[], bool]) -> None:
        if self._lost is not None:
            raise self._lost
        if self._core.phase is Phase.ABANDONED:
            raise WriterClosed(f"the writer was abandoned: ledger=`{self.ledger_id}`")
        if not holds():
            future = self._loop.create_future()
            self._waiters.append((holds, future))
            await future

    def _wake_waiters(self) -> None:
        waiting = []
        for holds, future in self._waiters:
            if future.done():
                continue
            if holds():
                future.set_result(None)
            else:
                waiting.append((holds, future))
        self._waiters = waiting
