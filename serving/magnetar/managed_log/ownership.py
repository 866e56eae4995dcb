"""Confirms and ends the ownership of a log. A close stores all accepted data, then commits the owner's last change.

`closing.py` lists the ways in which a log can end.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

from magnetar.ledger.client import LedgerOwnership
from magnetar.ledger.writer_task import SLOW_MEMBERS_S, WriterTask
from magnetar.managed_log.appender import Appender
from magnetar.managed_log.closing import CLOSED, ClosedSegment, FinishedCursors, closing_change, sealing_change
from magnetar.managed_log.cursor_ledger import CursorLedger
from magnetar.managed_log.deletion import delete_shard
from magnetar.managed_log.errors import (
    LogReleased,
    LogUndecided,
    Released,
)
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.recovery import Inheritance
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.metadata.cluster.shards import OutcomeUnknown, OwnershipLost, SessionEnded
from magnetar.metadata.model.records import (
    LedgerRecord,
    Owner,
    ShardRecord,
)
from magnetar.metadata.store import MetadataUnavailable
from magnetar.metadata.txns.shards import ShardChange, ShardTxn
from magnetar.runtime.shielding import shield

HAND_OFF_SLOW_MEMBERS_S = 0.1
"""How long a hand-off waits for slow replicas after the ack quorum has responded. Producers wait meanwhile."""

STANDING_S = 2.0
"""How long to wait for bookies to report whether a ledger was fenced."""

INHERITED_BYTES_MAX = 2 << 20
"""Maximum bytes of cursor and producer state sent with a hand-off. Larger state is read from the cursor ledger."""


@dataclass(frozen=True, slots=True)
class _Finished:
    """The final state of a log. All accepted data is durable, but the ledgers are not yet recorded as closed."""

    segment: ClosedSegment | None
    cursors: FinishedCursors


class LogOwnership:
    """Closes, hands off, seals, retires or deletes one log, and checks that this broker still owns it.

    `close` and `hand_off` end the log even if they fail. The next owner then recovers the open ledgers.
    """

    def __init__(self, shard: OwnedShard, appender: Appender, cursors: CursorLedger, reads: SegmentReads) -> None:
        self._shard = shard
        self.shard_id = shard.shard_id
        self._appender = appender
        self._cursors = cursors
        self._reads = reads
        self._last_segment: ClosedSegment | None = None

    @property
    def record_revision(self) -> int:
        """The last revision of the shard record known to this owner. A claim by another broker changes the revision."""
        return self._shard.metadata.revision

    async def check_owned(self) -> None:
        """Verifies in the metadata store that no other broker claimed the shard before this call.

        Raises LogReleased or MetadataUnavailable.
        """
        await self._shard.check_owned()

    async def ask_bookies(self) -> LedgerOwnership:
        """Asks the bookies whether this broker still owns the shard.

        Returns:
            LOST if one of the open ledgers was fenced, MINE if no other broker had taken over the shard when the
            bookies were asked, and otherwise UNKNOWN. The result is also UNKNOWN if no ledger is open, because a new
            owner would have had nothing to fence.
        """
        writers = [writer for writer in (self._appender.writer, self._cursors.writer) if writer is not None]
        found = await asyncio.gather(*map(_ask_ownership, writers))
        return next((s for s in (LedgerOwnership.LOST, LedgerOwnership.MINE) if s in found), LedgerOwnership.UNKNOWN)

    async def renew_session(self, session: Owner) -> None:
        """Transfers the shard to this broker's new session, in the same epoch. Raises LogReleased."""
        await self._shard.change(lambda record: ShardChange(replace(record, owner=session)))

    async def finish_appends(self) -> None:
        """Rejects new appends and waits until all earlier appends are durable. This is the first step of a reshard.

        Reads and cursors continue to work. The caller must then seal or abandon the log. Raises LogReleased.
        """
        self._shard.check_served()
        self._last_segment = await self._appender.finish(HAND_OFF_SLOW_MEMBERS_S)
        if 0 <= self._cursors.table.transactions.first_unsettled < self._appender.end_offset:
            # The log of a sealed shard is not replayed, so the next owner finds the transactions only in a snapshot.
            await shield(self._cursors.store_snapshot())

    @asynccontextmanager
    async def sealing(self) -> AsyncIterator[ShardTxn]:
        """Yields this shard's part of the reshard transaction.

        Nothing else changes the shard's records until the context exits. If the transaction was applied, call `sealed`
        inside the context. Raises LogReleased, OwnershipLost or OutcomeUnknown.
        """
        shard = self._shard
        async with shard.metadata.held():
            shard.check_served()
            change = sealing_change(shard.record, shard.ledgers, self._last_segment)
            yield await shard.metadata.part_of_txn(shard.with_copies(change))

    async def sealed(self, part: ShardTxn, revision: int) -> None:
        """Records that the reshard transaction with this part was applied. The end of the log is then final.

        `revision` is the revision of the transaction, or 0 if it is not known. Raises LogReleased.
        """
        await self._shard.changed_by_reshard(part, revision)
        self._appender.sealed()
        segment, self._last_segment = self._last_segment, None
        if segment is not None:
            self._reads.closed(segment.ledger)

    @asynccontextmanager
    async def retiring(self) -> AsyncIterator[ShardTxn]:
        """Yields the transaction part that deletes this sealed, empty shard.

        Nothing else changes the shard's records until the context exits. If the transaction was applied or its outcome
        is unknown, abandon the log inside the context. Raises LogReleased, OwnershipLost, OutcomeUnknown or
        MetadataUnavailable.
        """
        shard = self._shard
        async with shard.metadata.held():
            shard.check_served()
            record = shard.record
            linked = record.cursor_ledger, record.next_cursor, record.compaction.next_ledger
            ledgers = tuple(ledger for ledger_id in linked for ledger in shard.linked(ledger_id))
            yield await shard.metadata.part_of_txn(ShardChange(record, delete_ledgers=ledgers, delete_shard=True))

    async def close(self) -> None:
        """Makes all appends and acknowledgements durable, closes all ledgers, and leaves the shard without an owner.

        There is no timeout. If the call is cancelled, the log is abandoned. Raises LogReleased if this broker loses
        ownership of the shard first.
        """
        async with self._finished(SLOW_MEMBERS_S) as finished:
            await self._commit(finished, lambda _: None)

    async def close_idle(self) -> None:
        """Like `close`, but this broker keeps the shard and has nothing to recover when it reopens the log."""
        async with self._finished(SLOW_MEMBERS_S) as finished:
            await self._commit(finished, lambda record: record.owner)

    async def hand_off(self, new_owner: Owner, new_ledger: LedgerRecord | None) -> Inheritance:
        """Like `close`, but transfers the shard to the new owner in the next epoch.

        Args:
            new_ledger: An empty ledger for the new owner, in that epoch. It becomes the last segment if this log has an
                open segment.

        Returns:
            The state with which the new owner can serve the shard.

        Raises:
            LogReleased: This broker no longer owns the shard.
            SessionEnded: The new owner's session has expired. The log is closed, and this broker keeps the shard.
        """
        async with self._finished(HAND_OFF_SLOW_MEMBERS_S) as finished:
            try:
                await self._commit(finished, lambda _: new_owner, new_ledger)
            except SessionEnded:
                await self._commit(finished, lambda record: record.owner)
                raise
        cursors = finished.cursors
        return Inheritance(
            last_time_us=self._appender.known_last_time_us,
            cursors=cursors.state if sum(map(len, cursors.state)) <= INHERITED_BYTES_MAX else (),
            cursor_ledger=(cursors.closed or self._shard.closed_cursor) if self._shard.record.cursor_ledger else None,
        )

    def abandon(self, reason: str = "abandoned") -> None:
        """Stops at once, as a crash would: nothing more is written, and `on_released` is not called."""
        self._shard.abandon(Released(None, reason))

    async def delete(self) -> None:
        """Deletes the shard and all of its contents, in transactions of bounded size.

        Raises LogReleased or LogUndecided. In that case, claim the shard again and delete it through its metadata.
        """
        shard = self._shard
        shard.check_served()
        await shard.quiesce(Released(None, "the shard is being deleted"))
        try:
            await delete_shard(shard.metadata)
        except OwnershipLost as lost:
            raise LogReleased(shard.shard_id, Released(lost.owner, "another broker claimed the shard")) from lost
        except (MetadataUnavailable, OutcomeUnknown) as error:
            raise LogUndecided(f"the shard was only partly deleted: {error} (shard=`{shard.shard_id}`)") from error

    @asynccontextmanager
    async def _finished(self, slow_members_s: float) -> AsyncIterator[_Finished]:
        """Rejects new appends immediately, and new acknowledgements once all appends are durable."""
        self._shard.check_served()
        try:
            segment = await self._appender.finish(slow_members_s)
            yield _Finished(segment, await self._cursors.finish(slow_members_s))
        finally:
            self._shard.abandon(CLOSED)

    async def _commit(
        self,
        finished: _Finished,
        new_owner: Callable[[ShardRecord], Owner | None],
        new_ledger: LedgerRecord | None = None,
    ) -> None:
        shard = self._shard
        await shard.change_last(
            lambda record: closing_change(
                record, shard.linked_ledgers, finished.segment, finished.cursors, new_owner(record), new_ledger
            ),
            CLOSED,
        )


async def _ask_ownership(writer: WriterTask) -> LedgerOwnership:
    """Asks the writer's bookies about ownership. Returns UNKNOWN if they do not respond in time."""
    try:
        async with asyncio.timeout(STANDING_S):
            return await writer.ask_ownership()
    except TimeoutError:
        return LedgerOwnership.UNKNOWN
