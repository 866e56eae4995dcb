"""The cursor ledger of a shard, which durably stores cursor changes together with the producer table.

A cursor records what one subscription has acknowledged. The producer table holds the sequence numbers with which the
shard detects duplicates. A *roll* replaces the ledger with a new ledger that starts with a snapshot of both.

Rules:

1. One group of changes is stored at a time. Changes that are queued in the meantime form the next group and share one
   future. While nobody waits for any change of the next group, that group is *deferred* (`AddQueue.defer`).
2. The shard record determines the stored state. If the record has `inline_cursors`, those bytes are the state. If it
   has a `cursor_ledger`, the state is that ledger's entries from the last complete snapshot onward. If it has neither,
   the state is empty. The first ledger of a shard without any state is linked directly as `cursor_ledger`.
3. A roll has four steps. (1) A new ledger is linked as `next_cursor`, while changes are still written to the old
   ledger. (2) When nothing is in flight, a snapshot is taken, and nothing more is written to the old ledger. (3) The
   parts of the snapshot are stored in the new ledger. (4) One transaction makes the new ledger the `cursor_ledger`,
   deletes the old ledger and clears the inline state. The futures of the changes in the snapshot then complete. A crash
   before (4) leaves the old state intact, and a crash after (4) leaves the new state intact.
4. While this broker owns the shard, the state in memory is at least as new as the stored state. If the ledger is
   *lost*, which means that its writer can no longer write to it, nothing needs to be read back. The broker rolls the
   ledger, which stores the state from memory. The roll's transactions fail if another broker owns the shard.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from magnetar.ledger.errors import LedgerLost, WriterClosed
from magnetar.ledger.writer_task import WriterTask
from magnetar.managed_log.closing import CLOSED, FinishedCursors
from magnetar.managed_log.cursors.codec import encode_changes, encode_part, with_time
from magnetar.managed_log.cursors.cursor import CursorReplay, CursorTable
from magnetar.managed_log.errors import LogReleased, Released
from magnetar.managed_log.owned_shard import OwnedShard, Retry
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, ShardRecord
from magnetar.runtime.shielding import shield

ProducerSnapshot = Callable[[], tuple[Iterable[bytes], int]]


class CursorLedger:
    """Writes a shard's cursor changes and snapshots to its cursor ledger, and rolls that ledger.

    Attributes:
        table: All cursors of the shard. Change the table only through this class.
        covered_offset: The offset up to which the producer table in the last durable snapshot is complete.
        snapshot_bytes: The size of the last snapshot.
        producer_snapshot: Returns the chunks of the producer table and the offset up to which they are complete.
        _finishing: Whether the log is being closed, so that no cursor may change.
        _storing: The futures of the groups that are being stored. There are several only after a ledger was lost.
        _broken: Whether the ledger was lost or is being replaced. The next roll stores the changes that were sent to
            that ledger.
    """

    def __init__(
        self,
        shard: OwnedShard,
        replay: CursorReplay,
        producer_snapshot: ProducerSnapshot,
        on_stored: Callable[[], None],
    ) -> None:
        self._shard = shard
        self.table: CursorTable = replay.finish()
        self.covered_offset = replay.covered_offset
        self.producer_snapshot = producer_snapshot
        self._on_stored = on_stored
        self._snapshot_id = replay.snapshot_id
        self.snapshot_bytes = 0
        self._snapshot_requested = False
        self._roll_requested = False
        self._writer: WriterTask | None = None
        self._broken = False
        self._finishing = False
        self._queued: asyncio.Future[None] | None = None
        self._is_deferred = False
        self._storing: list[asyncio.Future[None]] = []
        self._running: asyncio.Task[None] | None = None
        self._linking: asyncio.Task[None] | None = None
        shard.on_lost.append(self._stop)

    # --- used by other parts ---

    @property
    def writer(self) -> WriterTask | None:
        """The writer of the open ledger, or None if that ledger was lost or may already have been replaced."""
        return None if self._broken else self._writer

    def check_changeable(self) -> None:
        """Raises LogReleased once this broker has lost ownership of the shard, or the log is being closed."""
        self._shard.check_served()
        if self._finishing:
            raise LogReleased(self._shard.shard_id, CLOSED)

    def persist_changes(self, *, deferrable: bool = False) -> asyncio.Future[None]:
        """Stores the changes that are queued in the table. Raises LogReleased.

        Returns:
            A future that completes when the changes are durable. The whole group shares it, and it need not be awaited.
        """
        self._shard.check_served()
        if self._queued is None:
            self._queued, self._is_deferred = _quiet_future(), True
            if deferrable:
                self._shard.client.defer(self._store_now)
        return self.pending_write(deferrable=deferrable)

    def pending_write(self, *, deferrable: bool = False) -> asyncio.Future[None]:
        """Returns a future that completes when all changes queued so far are durable."""
        if self._queued is not None:
            if not deferrable:
                self._store_now()
            return self._queued
        if self._storing:
            return self._storing[-1]
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.set_result(None)
        return done

    def store_snapshot(self) -> asyncio.Future[None]:
        """Writes a snapshot of cursors and producers with the next group. The future completes when it is durable."""
        self._snapshot_requested = True
        return self.persist_changes()

    def roll(self) -> None:
        """Requests a new ledger, to move off the open ledger's bookies.

        Call this repeatedly until the ledger has been replaced.
        """
        if self._writer is not None:
            self._roll_requested = True
            self.store_snapshot()

    # --- storing ---

    def _store_now(self) -> None:
        self._is_deferred = False
        if self._queued is not None and self._running is None and self._shard.released is None:
            self._running = self._shard.spawn(self._run)

    async def _run(self) -> None:
        try:
            while (self._queued is not None and not self._is_deferred) or self._storing:
                await self._store_next()
        finally:
            self._running = None

    async def _store_next(self) -> None:
        if self._writer is None and self._has_no_state():
            await self._begin_first()
        writer = self._writer
        if writer is None or self._broken or self._must_roll(writer):
            await self._roll()
            return
        await self._store_group(writer)
        if self._is_full(writer) and self._linking is None and not self._shard.record.next_cursor:
            self._linking = self._shard.spawn(self._link_ahead)

    async def _store_group(self, writer: WriterTask) -> None:
        with_snapshot = self._take_waiting()
        producers = await self._producers() if with_snapshot else None
        group = self.table.take()
        covered_offset = self.covered_offset
        if producers is not None:
            payloads, covered_offset = self._encode_snapshot(*producers)
        else:
            payloads = encode_changes(group.changes)
        if not await self._add_all(writer, payloads):
            self._broken = True
            return
        self.covered_offset = covered_offset
        self.table.stored(group)
        self._complete_stored()

    def _take_waiting(self) -> bool:
        """Marks the queued group as being stored, and returns whether a snapshot was requested with it.

        Call `CursorTable.take` after this method. The table may by then hold changes that belong to the next group.
        Those changes are stored early, but their future completes only with the next group. If the ledger is lost, the
        group stays in `_storing` until a roll has stored it.
        """
        if self._queued is not None:
            self._storing.append(self._queued)
            self._queued = None
        with_snapshot, self._snapshot_requested = self._snapshot_requested, False
        return with_snapshot

    def _complete_stored(self) -> None:
        answered, self._storing = self._storing, []
        for future in answered:
            if not future.done():
                future.set_result(None)
        self._on_stored()

    async def _producers(self) -> tuple[list[bytes], int]:
        """Returns the encoded producer table and the offset up to which it is complete.

        Encoding thousands of producers is slow, so this yields to the event loop between chunks.
        """
        chunks, covered_offset = self.producer_snapshot()
        encoded = []
        for chunk in chunks:
            encoded.append(chunk)
            await asyncio.sleep(0)
        return encoded, covered_offset

    def _encode_snapshot(self, producers: Sequence[bytes], covered_offset: int) -> tuple[list[bytes], int]:
        self._snapshot_id += 1
        payloads = [encode_part(part) for part in self.table.snapshot(self._snapshot_id, producers, covered_offset)]
        self.snapshot_bytes = sum(map(len, payloads))
        return payloads, covered_offset

    async def _add_all(self, writer: WriterTask, payloads: Sequence[bytes]) -> bool:
        """Stores the payloads as consecutive entries. Returns False if the ledger was lost."""
        time_us = self._shard.now_us()
        try:
            for payload in payloads:
                if writer.in_flight_bytes >= self._shard.settings.max_in_flight_bytes:
                    await writer.confirmed()
                writer.add(with_time(payload, time_us))
            await writer.confirmed()
        except LedgerLost, WriterClosed:
            return False
        return True

    # --- ledgers ---

    def _has_no_state(self) -> bool:
        record = self._shard.record
        return record.cursor_ledger == 0 and not record.inline_cursors

    def _is_full(self, writer: WriterTask) -> bool:
        settings = self._shard.settings
        limit = max(settings.cursor_ledger_bytes, settings.cursor_ledger_snapshots * self.snapshot_bytes)
        return writer.length >= limit or bool(writer.needs_roll) or self._roll_requested

    def _must_roll(self, writer: WriterTask) -> bool:
        """Returns whether the ledger must be rolled before the next write.

        Linking a ledger needs the metadata store. A full ledger is therefore rolled only once the next ledger is
        linked, or at the hard size limit. Until then, changes continue to be written even if the metadata store is
        unresponsive.
        """
        too_long = writer.length >= self._shard.settings.segment_bytes_hard
        return too_long or (self._is_full(writer) and self._shard.record.next_cursor != 0)

    def _open_writer(self, ledger_id: int) -> WriterTask:
        """Opens a writer without callbacks. The next group that is written notices if the ledger was lost."""
        return self._shard.writer(self._shard.ledgers[ledger_id], lambda _: None, lambda _: None)

    async def _begin_first(self) -> None:
        def link(ledger: LedgerRecord, record: ShardRecord) -> ShardChange:
            return ShardChange(replace(record, cursor_ledger=ledger.ledger_id), put_ledgers=(ledger,))

        await self._shard.create_ledger(LedgerPurpose.CURSOR, link)
        self._writer = self._open_writer(self._shard.record.cursor_ledger)

    async def _link_next(self) -> None:
        """Links a new ledger as `next_cursor`, unless one is already linked. This is the first step of a roll."""

        def link(ledger: LedgerRecord, record: ShardRecord) -> ShardChange | None:
            if record.next_cursor:
                return None
            return ShardChange(replace(record, next_cursor=ledger.ledger_id), put_ledgers=(ledger,))

        if not self._shard.record.next_cursor:
            await self._shard.create_ledger(LedgerPurpose.CURSOR, link)

    async def _link_ahead(self) -> None:
        try:
            await self._link_next()
        finally:
            self._linking = None

    async def _roll(self) -> None:
        """Replaces the cursor ledger as described in rule 3 of the module docstring."""
        retry = Retry(self._shard.settings)
        while True:
            await self._link_next()
            new = self._open_writer(self._shard.record.next_cursor)
            self._take_waiting()
            producers = await self._producers()
            self.table.take()
            floors = self.table.floors()
            payloads, covered_offset = self._encode_snapshot(*producers)
            if await self._add_all(new, payloads):
                break
            new.abandon()
            await self._shard.change(self._drop_next)
            await retry.wait()
        # `writer` is used to ask the bookies whether a new owner has fenced the ledger. After the change below, a new
        # owner would no longer fence the old ledger, so `writer` must stop returning the old ledger's writer.
        self._broken = True
        await self._shard.change(self._make_current)
        if self._writer is not None:
            self._writer.abandon()
        self._writer, self._broken, self._roll_requested = new, False, False
        self.covered_offset = covered_offset
        self.table.stored_are(floors)
        self._complete_stored()

    def _drop_next(self, record: ShardRecord) -> ShardChange:
        gone = self._shard.ledgers[record.next_cursor]
        return ShardChange(replace(record, next_cursor=0), delete_ledgers=(gone,))

    def _make_current(self, record: ShardRecord) -> ShardChange:
        """Returns the last change of a roll, which makes the new ledger current and deletes the old state."""
        current = replace(record, cursor_ledger=record.next_cursor, next_cursor=0, inline_cursors=b"")
        return ShardChange(current, delete_ledgers=self._shard.linked(record.cursor_ledger))

    # --- the end ---

    async def finish(self, slow_members_s: float) -> FinishedCursors:
        """Makes all state durable for a clean close, and rejects further changes.

        Args:
            slow_members_s: How long to wait for the remaining replicas once the ack quorum has stored every entry.
        """
        self._finishing = True
        producers, covered_offset = await self._producers()
        await self._drain()
        snapshot = self.table.snapshot(self._snapshot_id + 1, producers, covered_offset)
        state = tuple(encode_part(part) for part in snapshot)
        if len(state) == 1 and len(state[0]) <= self._shard.settings.inline_bytes:
            return FinishedCursors(state, inline=state[0])
        while True:
            if self._has_no_state() or covered_offset != self.covered_offset or self._broken:
                await shield(self.store_snapshot())  # Shielded because a trim may await the same future.
                await self._drain()
            if self._writer is None:
                return FinishedCursors(state)
            try:
                return FinishedCursors(state, closed=await self._writer.close(slow_members_s))
            except LedgerLost:
                self._broken = True

    async def _drain(self) -> None:
        """Waits until nothing is being stored or linked."""
        self._store_now()
        while busy := [task for task in (self._running, self._linking) if task is not None]:
            await asyncio.wait(busy)
        self._shard.check_served()

    def _stop(self, released: Released) -> None:
        waiting = [*self._storing, *([self._queued] if self._queued is not None else [])]
        self._storing, self._queued = [], None
        for future in waiting:
            if not future.done():
                future.set_exception(LogReleased(self._shard.shard_id, released))


def _quiet_future() -> asyncio.Future[None]:
    """Returns a future whose exception is not logged if unretrieved, since acknowledgements need not be awaited."""
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    future.add_done_callback(lambda done: None if done.cancelled() else done.exception() and None)
    return future
