"""Takes over the log of a claimed shard by recovering its open ledgers and its cursors.

To *recover* a ledger is to fence it, so that the previous owner can no longer write to it, and to find its last entry.
A ledger is *linked* when the shard's record refers to it. An owner links the next ledger before the current one is
full.

1. The ledgers that are not closed (the open data ledger, the next ledger that was linked in advance, and the cursor
   ledger) are recovered concurrently.
2. The open ledger ends where its last entry ends. The next ledger is kept only if its first entry begins exactly at
   that offset. An owner writes to the next ledger only after all entries of the open ledger are confirmed, so a next
   ledger that begins elsewhere has no confirmed entries. The exception is metadata that was restored from a backup.
   Since the backup, the owner may have recovered the open ledger without its last entries and resent those entries to
   the next ledger. In that case the open ledger is ended where the next ledger begins.
3. One transaction closes the ledgers, records their message counts, unlinks and deletes the empty ones, and drops
   `next_cursor`, a new cursor ledger that the previous owner had not finished switching to. No new ledger is created
   until the first append or acknowledgement.
4. The cursors are rebuilt from the cursor ledger, which is fenced by then, or from the inline state.

A shard that was handed off needs no recovery. Its ledgers are closed, except for the last one, which is empty and
belongs to the new owner. State that the previous owner sent with the hand-off (`Inheritance`) does not have to be read
from bookies.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from magnetar.ledger.client import RecoveredLedger
from magnetar.ledger.errors import ReadError, RecoveryUndecided
from magnetar.ledger.fragments import closed
from magnetar.ledger.reader_task import ReaderTask
from magnetar.managed_log.cursors.codec import DamagedCursorEntry, find_snapshot, replay_entry
from magnetar.managed_log.cursors.cursor import CursorReplay, CursorTable
from magnetar.managed_log.errors import LogDamaged, LogUndecided, ReadFailed
from magnetar.managed_log.losses import UNKNOWN_OFFSET, substitutes
from magnetar.managed_log.owned_shard import OwnedShard, Retry
from magnetar.managed_log.segments.chain import link_segment
from magnetar.managed_log.segments.superseded import truncated
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import (
    EPOCHS_SKIPPED,
    IDS_SKIPPED,
    NO_ENTRY,
    LedgerRecord,
    LostTail,
    Segment,
    ShardRecord,
)
from magnetar.metadata.model.restored_ends import unrecorded_skips, with_recovery, with_restore
from magnetar.metadata.store import MetadataUnavailable
from magnetar.wire.entry import EntryInfo, MalformedEntry, peek_entry

REPLAY_READ_BYTES = 256 << 10
REPLAY_READ_ENTRIES_MAX = 2_048
REPLAY_READ_ENTRIES = 256
"""The number of entries first read from the end of a cursor ledger. Each further step doubles the number."""

REPLAY_KEPT_BYTES_MAX = 512 << 10
"""The search for a cursor ledger's last snapshot keeps what it reads up to this size. Larger replays read it again.

Megabytes of changes can follow a snapshot, and a broker takes over many shards at once.
"""


OnLoss = Callable[[LostTail], Awaitable[None]]
"""Called when the end of a log with an accepted loss is known, and before a new message can follow that end."""


@dataclass(frozen=True, slots=True)
class TakenOver:
    end_offset: int
    last_time_us: int
    """The publish time of the last message, or 0 if it is not known."""
    replay: CursorReplay


@dataclass(frozen=True, slots=True)
class Ended:
    """A log whose ledgers are all closed. `cursor_ledger` is the cursor ledger's record, if that ledger was open."""

    end_offset: int
    last_time_us: int
    cursor_ledger: LedgerRecord | None


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The state that the previous owner of a shard sends to the new owner in a hand-off.

    Attributes:
        last_time_us: The publish time of the last message, or 0 if there is none.
        cursors: Entries in the cursor ledger format that hold the state of all cursors and producers. If empty, the new
            owner reads the stored state.
        cursor_ledger: The CLOSED record of the cursor ledger, or None if the shard has no cursor ledger.
    """

    last_time_us: int
    cursors: tuple[bytes, ...] = ()
    cursor_ledger: LedgerRecord | None = None


@dataclass(frozen=True, slots=True)
class _Data:
    """A recovered data ledger that holds messages or control entries, with the headers of its first and last entry."""

    record: LedgerRecord
    first: EntryInfo
    last: EntryInfo


async def take_over(shard: OwnedShard) -> TakenOver:
    """Recovers the shard's open ledgers and rebuilds its cursors (steps 1 to 4 of the module docstring).

    Raises LogUndecided, ReadFailed, LogDamaged or LogReleased.
    """
    ended = await end_ledgers(shard)
    replay = await _replay(shard, ended.cursor_ledger)
    return TakenOver(ended.end_offset, ended.last_time_us, replay)


async def end_ledgers(shard: OwnedShard, *, accept_loss: bool = False, on_loss: OnLoss | None = None) -> Ended:
    """Recovers and closes the shard's open ledgers (steps 1 to 3 of the module docstring).

    `accept_loss` means that an operator accepts the loss of the entries that no bookie returns. Raises the same errors
    as `take_over`.
    """
    record = shard.record
    current_id = record.segments[-1].ledger_id if record.segments else 0
    if accept_loss:
        current, following = await _accept_losses(shard, current_id)
        cursors = await _recover(shard, record.cursor_ledger, Segment(record.cursor_ledger, 0))
    else:
        current, following, cursors = await _gather_all(
            _recover_data(shard, current_id),
            _recover_data(shard, record.next_ledger),
            _recover(shard, record.cursor_ledger),
        )
    if current is not None and following is not None and shard.ledgers[current_id].possible_bookies:
        current = await _truncate(shard, current, following.first.first_offset)
    plan = _Plan(shard)
    plan.end_current(current_id, current)
    plan.check_next(following)
    plan.end_cursors(cursors)
    plan.end_compaction()
    plan.end_restores()
    if accept_loss:
        kept_from = min(record.kept_from, plan.end_offset)
        after = replace(plan.change.record, lost_ends=record.lost_ends + 1, kept_from=kept_from)
        after = replace(after, compaction=truncated(after.compaction, plan.end_offset))
        plan.change = replace(plan.change, record=after)
        if on_loss is not None:
            await on_loss(LostTail(record.shard_id, record.epoch, plan.end_offset))
    if plan.change != ShardChange(record):
        await shard.change(plan.build)
    return Ended(plan.end_offset, plan.last_time_us, cursors.record if cursors is not None else None)


async def inherit(shard: OwnedShard, inherited: Inheritance | None) -> TakenOver:
    """Like `take_over`, but for a shard that was handed off.

    `inherited` is None if the previous owner sent no state. Raises ReadFailed, LogDamaged or LogReleased.
    """
    record = shard.record
    end_offset = record.start_offset
    if record.segments:
        last = record.segments[-1]
        end_offset = last.first_offset if last.ledger_id in shard.ledgers else last.end_offset
    known = None if inherited is None or inherited.cursor_ledger is None else inherited.cursor_ledger.ledger_id
    if inherited is None or not inherited.cursors or (known or 0) != record.cursor_ledger:
        return TakenOver(end_offset, 0 if inherited is None else inherited.last_time_us, await _replay(shard, None))
    replay = CursorReplay()
    replay.covered_offset = record.start_offset
    shard.closed_cursor = inherited.cursor_ledger
    try:
        for entry in inherited.cursors:
            replay_entry(entry, replay)
    except DamagedCursorEntry as error:
        raise LogDamaged(
            f"cannot parse the cursors received in a hand-off: {error} (shard=`{record.shard_id}`)"
        ) from error
    return TakenOver(end_offset, inherited.last_time_us, replay)


class _Plan:
    """Builds the metadata change that closes the recovered ledgers, and tracks the resulting end of the log."""

    def __init__(self, shard: OwnedShard) -> None:
        record = shard.record
        self._shard = shard
        self.change = ShardChange(record)
        self.end_offset = record.segments[-1].end_offset if record.segments else record.start_offset
        self.last_time_us = 0

    def build(self, record: ShardRecord) -> ShardChange:
        """Returns the change.

        It names the shard's current owner record, because the broker may have renewed its session.
        """
        return replace(self.change, record=replace(self.change.record, owner=record.owner))

    def end_current(self, ledger_id: int, found: _Data | None) -> None:
        if ledger_id not in self._shard.ledgers:
            return
        record = self.change.record
        open_segment = record.segments[-1]
        self.end_offset = open_segment.first_offset
        before = replace(record, segments=record.segments[:-1])
        if found is None:
            self._apply(before, delete=(self._shard.ledgers[ledger_id],))
            return
        if found.first.first_offset != open_segment.first_offset:
            raise LogDamaged(
                f"the segment does not begin at the offset in its metadata (ledger=`{ledger_id}` "
                f"first_offset=`{open_segment.first_offset}` found=`{found.first.first_offset}`)"
            )
        self._append(before, found)

    def check_next(self, found: _Data | None) -> None:
        record = self.change.record
        if record.next_ledger == 0:
            return
        unlinked = replace(record, next_ledger=0)
        if found is None or found.first.first_offset != self.end_offset:
            self._apply(unlinked, delete=self._shard.linked(record.next_ledger))
        else:
            self._append(unlinked, found)

    def end_cursors(self, found: RecoveredLedger | None) -> None:
        record = self.change.record
        if record.next_cursor:
            gone = self._shard.linked(record.next_cursor)
            self._apply(replace(record, next_cursor=0), delete=gone)
        if found is None:
            return
        if found.record.last_entry == NO_ENTRY:
            gone = (self._shard.ledgers[found.record.ledger_id],)
            self._apply(replace(self.change.record, cursor_ledger=0), delete=gone)
        else:
            self._apply(self.change.record, put=(found.record,))

    def end_compaction(self) -> None:
        record = self.change.record
        if unfinished := self._shard.linked(record.compaction.next_ledger):
            self._apply(replace(record, compaction=replace(record.compaction, next_ledger=0)), delete=unfinished)

    def end_restores(self) -> None:
        record = self.change.record
        # Each commit at an older coordinator seems to precede the restore, and would be lowered to the recorded end.
        if (skips := unrecorded_skips(record)) and _ends_as_restored(record):
            record = replace(record, restored_ends=with_restore(record.restored_ends, skips))
        if record.restored_ends:
            self._apply(replace(record, restored_ends=with_recovery(record.restored_ends, self.end_offset)))

    def _append(self, record: ShardRecord, found: _Data) -> None:
        messages = found.last.end_offset - found.first.first_offset
        if messages == 0:
            self._apply(record, delete=(self._shard.ledgers[found.record.ledger_id],))
            return
        segment = Segment(
            ledger_id=found.record.ledger_id,
            first_offset=found.first.first_offset,
            first_time_us=found.first.publish_time_us,
            messages=messages,
            bytes=found.record.length,
        )
        linked, pages = link_segment(record, segment)
        self._apply(linked, put=(found.record,))
        self.change = replace(self.change, put_pages=self.change.put_pages + pages)
        self.end_offset = segment.end_offset
        self.last_time_us = found.last.publish_time_us

    def _apply(
        self, record: ShardRecord, put: tuple[LedgerRecord, ...] = (), delete: tuple[LedgerRecord, ...] = ()
    ) -> None:
        change = self.change
        self.change = replace(
            change, record=record, put_ledgers=change.put_ledgers + put, delete_ledgers=change.delete_ledgers + delete
        )


def _ends_as_restored(record: ShardRecord) -> bool:
    """Returns whether it is certain that no message was appended since the last restore, which skipped ledger ids."""
    if not record.segments:
        return record.start_offset == 0
    return record.segments[-1].ledger_id < record.lost_ends // EPOCHS_SKIPPED * IDS_SKIPPED


async def _gather_all[T, U](
    first: Coroutine[Any, Any, T], second: Coroutine[Any, Any, T], third: Coroutine[Any, Any, U]
) -> tuple[T, T, U]:
    """Runs three coroutines concurrently. All finish before an error is raised, so none is left running."""
    tasks = asyncio.ensure_future(first), asyncio.ensure_future(second), asyncio.ensure_future(third)
    try:
        await asyncio.wait(tasks)
    finally:
        for task in tasks:
            task.cancel()
    for task in tasks:
        if error := task.exception():
            raise error
    return tasks[0].result(), tasks[1].result(), tasks[2].result()


async def _accept_losses(shard: OwnedShard, current_id: int) -> tuple[_Data | None, _Data | None]:
    """Recovers the open ledger and the next ledger, accepting the loss of entries.

    Entries are written to the next ledger only after all entries of the previous ledger are confirmed. If one of the
    two ledgers has lost messages, the other ledger therefore shows which offsets those messages had. Otherwise, if the
    open ledger had lost its last entries, the next ledger would not begin at its end, and would be discarded as
    unconfirmed.
    """
    next_id = shard.record.next_ledger
    try:
        current = await _recover_data(shard, current_id)
    except LogUndecided:
        following = await _recover_data(shard, next_id, Segment(next_id, UNKNOWN_OFFSET))
        segment = shard.record.segments[-1]
        begins = 0 if following is None else following.first.first_offset
        segment = replace(segment, messages=max(0, begins - segment.first_offset))
        return await _recover_data(shard, current_id, segment), following
    plan = _Plan(shard)
    plan.end_current(current_id, current)
    return current, await _recover_data(shard, next_id, Segment(next_id, plan.end_offset))


async def _recover(shard: OwnedShard, ledger_id: int, lossy: Segment | None = None) -> RecoveredLedger | None:
    """Recovers a ledger. Returns None if the ledger does not exist or is closed.

    Passing `lossy`, which holds what is known about the ledger's segment, accepts the loss of entries.
    """
    ledger = shard.ledgers.get(ledger_id)
    if ledger is None:
        return None
    substitute = None if lossy is None else partial(substitutes, ledger, lossy)
    try:
        return await shard.recover(ledger, shard.settings.recovery_attempts, substitute)
    except RecoveryUndecided as error:
        raise LogUndecided(
            f"cannot determine the end of the log: {error}; try again (shard=`{shard.shard_id}`)"
        ) from error


async def _recover_data(shard: OwnedShard, ledger_id: int, lossy: Segment | None = None) -> _Data | None:
    """Like `_recover`, but also returns None if the ledger is empty."""
    found = await _recover(shard, ledger_id, lossy)
    if found is None or found.last_payload is None:
        return None
    try:
        last = peek_entry(found.last_payload)
        first = last if found.record.last_entry == 0 else peek_entry(await _first_payload(shard, found.record))
    except MalformedEntry as error:
        raise LogDamaged(f"cannot parse an entry of a recovered ledger: {error} (ledger=`{ledger_id}`)") from error
    return _Data(found.record, first, last)


async def _truncate(shard: OwnedShard, found: _Data, end_offset: int) -> _Data | None:
    """Returns the ledger truncated at this offset, or None if that leaves it empty.

    Returns the ledger unchanged if no entry ends at the offset. Raises ReadFailed or LogDamaged.
    """
    if end_offset == found.first.first_offset:
        return None
    shorter = found
    while shorter.record.last_entry > 0 and shorter.last.end_offset > end_offset:
        record = shorter.record
        ends = record.last_entry - 1, record.last_entry
        before, dropped = await _payloads(shard.client.reader(record, lac=None), *ends)
        try:
            last = peek_entry(before)
        except MalformedEntry as error:
            raise LogDamaged(
                f"cannot parse an entry of a recovered ledger: {error} (ledger=`{record.ledger_id}`)"
            ) from error
        shorter = replace(shorter, record=closed(record, ends[0], record.length - len(dropped)), last=last)
    return shorter if shorter.last.end_offset == end_offset else found


async def _first_payload(shard: OwnedShard, ledger: LedgerRecord) -> bytes | memoryview:
    try:
        return (await shard.client.reader(ledger, lac=None).read(0, 0, 1))[0].payload
    except ReadError as error:
        raise ReadFailed(f"the first entry of a recovered ledger cannot be read: {error}") from error


# --- cursors ---


async def _replay(shard: OwnedShard, recovered: LedgerRecord | None) -> CursorReplay:
    record = shard.record
    replay = CursorReplay()
    replay.covered_offset = record.start_offset
    try:
        if record.cursor_ledger:
            shard.closed_cursor = recovered or await _closed_cursor_ledger(shard)
            await _replay_ledger(shard, shard.closed_cursor, replay)
        elif record.inline_cursors:
            replay_entry(record.inline_cursors, replay)
    except DamagedCursorEntry as error:
        raise LogDamaged(f"the cursors cannot be rebuilt: {error} (shard=`{record.shard_id}`)") from error
    return replay


async def _closed_cursor_ledger(shard: OwnedShard) -> LedgerRecord:
    ledger_id = shard.record.cursor_ledger
    retry = Retry(shard.settings)
    while True:
        try:
            found = await shard.metadata.closed_ledger(ledger_id)
        except MetadataUnavailable:
            await retry.wait()
            continue
        if found is None:
            raise LogDamaged(f"the record of the cursor ledger is missing (ledger=`{ledger_id}`)")
        return found


async def _replay_ledger(shard: OwnedShard, ledger: LedgerRecord, replay: CursorReplay) -> None:
    """Replays the cursor ledger from its last complete snapshot."""
    reader = shard.client.reader(ledger, lac=None)
    start, kept = await _search_snapshot(reader)
    if kept is None:
        await _read_and_replay(reader, start, replay)
    else:
        await _replay_payloads(kept, replay)
    if start and not replay.snapshot_id:
        # A part of this snapshot was lost and replaced by an empty entry, so continue with an older snapshot.
        replay.table = CursorTable()
        await _read_and_replay(reader, 0, replay)


async def _search_snapshot(reader: ReaderTask) -> tuple[int, list[bytes] | None]:
    """Returns the id of the first entry to replay, and the payloads from there on, or None if they were too large.

    The search reads backwards, because megabytes of changes may precede the snapshot.
    """
    kept: list[bytes] = []
    searched, start, step, read_bytes = reader.last_entry + 1, 0, REPLAY_READ_ENTRIES, 0
    while searched > start:
        first = at = max(start, searched - step)
        while at < searched:
            payloads = await _payloads(reader, at, searched - 1)
            if (snapshot := find_snapshot(payloads)) is not None:
                start = max(0, at + snapshot)
            read_bytes += sum(map(len, payloads))
            if read_bytes <= REPLAY_KEPT_BYTES_MAX:
                kept[at - first : at - first] = payloads
            else:
                kept.clear()
            at += len(payloads)
        searched, step = first, 2 * step
    return start, kept[start - searched :] if read_bytes <= REPLAY_KEPT_BYTES_MAX else None


async def _read_and_replay(reader: ReaderTask, first: int, replay: CursorReplay) -> None:
    while first <= reader.last_entry:
        payloads = await _payloads(reader, first, reader.last_entry)
        await _replay_payloads(payloads, replay)
        first += len(payloads)


async def _replay_payloads(payloads: list[bytes], replay: CursorReplay) -> None:
    for payload in payloads:
        replay_entry(payload, replay)
        await asyncio.sleep(0)  # A replay can take seconds; without yielding, the broker would lose its session.


async def _payloads(reader: ReaderTask, first: int, last: int) -> list[bytes]:
    """Returns the payloads of at least the first of these entries.

    They are copies, because most are tiny, and a view of an entry takes about 400 more bytes.
    """
    try:
        entries = await reader.read(first, min(last, first + REPLAY_READ_ENTRIES_MAX - 1), REPLAY_READ_BYTES)
    except ReadError as error:
        raise ReadFailed(f"the cursor ledger cannot be read: {error}") from error
    return [bytes(entry.payload) for entry in entries]
