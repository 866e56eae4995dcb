"""Writes the ledgers and records of a shard whose topic is being restored.

Entries go only to bookies that have room for them (see `space.py`). If there are too few, the segment is closed, so
that a later attempt can continue after it, and the copy waits.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Self

from magnetar.broker.tier.hidden_topic import HiddenTopic
from magnetar.broker.undo.parts import UndoParts
from magnetar.ledger.client import CommitOutcome, NotEnoughBookies, WriterTask
from magnetar.ledger.fragments import copies_to_make
from magnetar.managed_log.segments.chain import link_segment
from magnetar.metadata.model.codec import encode_shard
from magnetar.metadata.model.keyspace import COUNTER_LEDGER
from magnetar.metadata.model.records import (
    VACANT,
    Archive,
    LedgerPurpose,
    LedgerRecord,
    PlacementPolicy,
    Segment,
    ShardRecord,
)
from magnetar.metadata.store import MetadataError, MetadataUnavailable, Put, absent
from magnetar.metadata.txns.shards import (
    ShardChange,
    ShardSnapshot,
    commit_txn,
    outside_keys,
    parse_snapshot,
    snapshot_after,
)
from magnetar.node.rpc import RpcError
from magnetar.wire.entry import peek_entry

WRITE_S = 60.0
"""How long a restore waits for bookies to confirm its entries."""
IN_FLIGHT_BYTES_MAX = 1 << 20
LEDGER_EPOCH = 1
RESERVED_BYTES = 256 << 10
"""The copy checks the disks whenever it has written this much."""
SPACE_POLL_S = 0.5
NAMED_BOOKIES_MAX = 5


@dataclass(frozen=True, slots=True)
class Writing:
    """What the shards of one attempt share.

    Attributes:
        checkpoint: Is awaited regularly with what the copy waits for, or "". It raises RpcError to stop the copy.
    """

    parts: UndoParts
    hidden: HiddenTopic
    placement: PlacementPolicy
    checkpoint: Callable[[str], Awaitable[None]]


class NewShard:
    """Appends entries to a hidden shard. The methods raise RpcError, MetadataError, LedgerError or TimeoutError."""

    def __init__(self, writing: Writing, snapshot: ShardSnapshot) -> None:
        self._writing = writing
        self._snapshot = snapshot
        self._writer: WriterTask | None = None
        self._segment = Segment(0, 0)
        self._is_rewritten = False
        self._reserved_bytes = 0

    @classmethod
    async def open(cls, writing: Writing, empty: ShardRecord) -> NewShard:
        """Creates the shard, or continues after the last segment that an interrupted attempt has closed."""
        store, keyspace = writing.parts.common.metadata, writing.parts.common.keyspace
        revision = 0
        while True:
            listed = await store.range(keyspace.shard_prefix(empty.shard_id))
            if (snapshot := parse_snapshot(keyspace, empty.shard_id, listed.items)) is not None:
                shard = cls(writing, snapshot)
                await shard._drop_open_ledgers()
                is_empty = not (shard.record.segments or shard.record.archive or shard.is_finished)
                if is_empty and shard.record.start_offset != empty.start_offset:
                    await shard._commit(ShardChange(replace(shard.record, start_offset=empty.start_offset)))
                return shard
            if revision:
                raise MetadataUnavailable(f"the metadata store responded with old data (shard=`{empty.shard_id}`)")
            key = keyspace.shard(empty.shard_id)
            revision = await writing.hidden.commit([Put(key, encode_shard(empty))], [absent(key)])

    @property
    def record(self) -> ShardRecord:
        return self._snapshot.record

    @property
    def end_offset(self) -> int:
        """The end of the closed segments."""
        return self.record.segments[-1].end_offset if self.record.segments else self.record.start_offset

    @property
    def is_finished(self) -> bool:
        return bool(self.record.inline_cursors or self.record.cursor_ledger)

    async def set_archive(self, archive: Archive) -> None:
        await self._commit(ShardChange(replace(self.record, archive=archive, start_offset=archive.end_offset)))

    async def append(self, payload: bytes, *, is_rewritten: bool) -> None:
        info = peek_entry(payload)
        if self._writer is None or len(payload) > self._reserved_bytes:
            await self._reserve(max(len(payload), RESERVED_BYTES))
        assert self._writer is not None
        self._reserved_bytes -= len(payload)
        if self._segment.ledger_id != self._writer.ledger_id:
            self._segment = Segment(self._writer.ledger_id, info.first_offset, info.publish_time_us)
        assert info.first_offset == self._segment.end_offset, "the entries of a log have no gaps"
        self._segment = replace(self._segment, messages=self._segment.messages + info.message_count)
        self._is_rewritten = self._is_rewritten or is_rewritten
        await self._add(self._writer, payload)

    async def _reserve(self, size_bytes: int) -> None:
        """Returns when the shard has an open ledger whose bookies have room for this much."""
        writing, parts, loop = self._writing, self._writing.parts, asyncio.get_running_loop()
        while True:
            full = parts.room.too_full(parts.ledgers.bookies.registered(), size_bytes, loop.time())
            if self._writer is not None and not full.isdisjoint(_members(self._writer.record)):
                await self.end_segment()
            if self._writer is None and (ledger := await self._plan_without(full)) is not None:
                self._writer = await self._begin_ledger(ledger)
            if self._writer is not None:
                break
            await writing.checkpoint(f"disk space on {', '.join(sorted(full)[:NAMED_BOOKIES_MAX])}")
            await asyncio.sleep(SPACE_POLL_S)
        parts.room.spend(_members(self._writer.record), size_bytes, loop.time())
        self._reserved_bytes = size_bytes
        await writing.checkpoint("")

    async def _plan_without(self, full: set[str]) -> LedgerRecord | None:
        """Returns None if a ledger would have fewer replicas because of the full bookies."""
        if not full:
            return await self._plan(LedgerPurpose.DATA)
        with suppress(NotEnoughBookies):
            ledger, usual = await self._plan(LedgerPurpose.DATA, full), await self._plan(LedgerPurpose.DATA)
            if len(_members(ledger)) >= len(_members(usual)):
                return ledger
        return None

    async def roll_if_full(self) -> None:
        """Call this at the boundaries of the source's segments, which keeps the number of segments as low."""
        if self._writer is not None and self._writer.length >= self._writing.parts.settings.segment_bytes // 2:
            await self.end_segment()

    async def finish(self, cursors: Sequence[bytes]) -> None:
        """Stores the parts of a snapshot of the cursors, after the last segment was closed."""
        if len(cursors) == 1 and len(cursors[0]) <= self._writing.parts.settings.inline_bytes:
            await self._commit(ShardChange(replace(self.record, inline_cursors=cursors[0])))
            return
        writer = self._writer = await self._begin_ledger(await self._plan(LedgerPurpose.CURSOR))
        for payload in cursors:
            await self._add(writer, payload)
        closed = await self._close(writer)
        await self._link(writer, closed, ShardChange(replace(self.record, cursor_ledger=closed.ledger_id)))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        """Deletes the open ledger after a failure. A drain would otherwise wait for an owner to close it."""
        if self._writer is not None:
            self._writer.abandon()
            with suppress(RpcError, MetadataError):
                await self._drop_open_ledgers()

    async def end_segment(self) -> None:
        if (writer := self._writer) is None:
            return
        closed = await self._close(writer)
        record, pages = link_segment(self.record, replace(self._segment, bytes=closed.length))
        if self._is_rewritten:
            record = replace(record, compaction=replace(record.compaction, rewritten_to=self._segment.end_offset))
        await self._link(writer, closed, ShardChange(record, put_pages=pages))
        self._is_rewritten = False

    async def _plan(self, purpose: LedgerPurpose, without: Collection[str] = ()) -> LedgerRecord:
        client, policy = self._writing.parts.ledgers, self._writing.placement
        ledger_id = await self._writing.parts.common.ids.next_id(COUNTER_LEDGER, at_least=client.lowest_id())
        return client.plan(ledger_id, self.record.shard_id, purpose, LEDGER_EPOCH, policy=policy, without=without)

    async def _begin_ledger(self, ledger: LedgerRecord) -> WriterTask:
        client = self._writing.parts.ledgers
        await self._commit(ShardChange(replace(self.record, next_ledger=ledger.ledger_id), put_ledgers=(ledger,)))
        return client.writer(ledger, commit=self._commit_ensemble, on_confirmed=lambda _: None, on_lost=lambda _: None)

    async def _add(self, writer: WriterTask, payload: bytes) -> None:
        writer.add(payload)
        if writer.in_flight_bytes >= IN_FLIGHT_BYTES_MAX:
            async with asyncio.timeout(WRITE_S):
                await writer.confirmed()

    async def _close(self, writer: WriterTask) -> LedgerRecord:
        async with asyncio.timeout(WRITE_S):
            return await writer.close()

    async def _link(self, writer: WriterTask, closed: LedgerRecord, change: ShardChange) -> None:
        copies = tuple(copies_to_make(closed, writer.unreplicated, closed.created_us))
        record = replace(change.record, next_ledger=0)
        await self._commit(replace(change, record=record, put_ledgers=(closed,), put_copies=copies))
        self._writer = None

    async def _commit_ensemble(self, _old: LedgerRecord, new: LedgerRecord) -> CommitOutcome:
        """An unknown outcome may count as a loss of the ledger, because the next attempt deletes the ledger."""
        try:
            await self._commit(ShardChange(self.record, put_ledgers=(new,)))
        except RpcError, MetadataError:
            return CommitOutcome.LOST
        return CommitOutcome.COMMITTED

    async def _drop_open_ledgers(self) -> None:
        if ledgers := tuple(self._snapshot.ledgers.values()):
            await self._commit(ShardChange(replace(self.record, next_ledger=0), delete_ledgers=ledgers))

    async def _commit(self, change: ShardChange) -> None:
        common, before = self._writing.parts.common, self._snapshot
        outside = {key: await common.metadata.get(key) for key in outside_keys(common.keyspace, before, change)}
        txn = commit_txn(common.keyspace, before, change, outside, b"")
        revision = await self._writing.hidden.commit(txn.operations, txn.compares)
        self._snapshot = snapshot_after(common.keyspace, before, txn, revision)


def _members(ledger: LedgerRecord) -> list[str]:
    return [bookie for bookie in ledger.fragments[-1].bookies if bookie != VACANT]
