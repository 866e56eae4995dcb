"""Writes the ledgers and records of a shard whose topic is being restored.

No broker opens the shards of a hidden topic, so the shard has no owner. Instead, each transaction requires the topic's
record to be unchanged, which fences an attempt that a deletion or a newer attempt has replaced.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from magnetar.catalog.errors import operation_refused
from magnetar.ledger.client import CommitOutcome, LedgerClient, WriterTask
from magnetar.ledger.fragments import copies_to_make
from magnetar.managed_log.segments.chain import link_segment
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.codec import encode_shard
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, Keyspace
from magnetar.metadata.model.records import Archive, LedgerPurpose, LedgerRecord, PlacementPolicy, Segment, ShardRecord
from magnetar.metadata.store import Compare, MetadataError, MetadataStore, MetadataUnavailable, Operation, Put, absent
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


@dataclass(frozen=True, slots=True)
class Writing:
    """What the shards of one attempt share. `fence` holds while the hidden topic's record is that of this attempt."""

    store: MetadataStore
    keyspace: Keyspace
    ids: IdBlocks
    ledgers: LedgerClient
    settings: LogSettings
    placement: PlacementPolicy
    fence: Compare

    async def commit(self, operations: Sequence[Operation], compares: Sequence[Compare] = ()) -> int:
        """Returns the transaction's revision. Raises RpcError or MetadataUnavailable."""
        result = await self.store.txn([self.fence, *compares], operations)
        if not result.succeeded:
            raise operation_refused("another request has deleted the new topic, or has taken over its restore")
        return result.revision


class NewShard:
    """Appends entries to a hidden shard. The methods raise RpcError, MetadataError, LedgerError or TimeoutError."""

    def __init__(self, writing: Writing, snapshot: ShardSnapshot) -> None:
        self._writing = writing
        self._snapshot = snapshot
        self._writer: WriterTask | None = None
        self._segment = Segment(0, 0)
        self._is_rewritten = False

    @classmethod
    async def open(cls, writing: Writing, empty: ShardRecord) -> NewShard:
        """Creates the shard, or continues after the last segment that an interrupted attempt has closed."""
        keyspace, prefix = writing.keyspace, writing.keyspace.shard_prefix(empty.shard_id)
        revision = 0
        while True:
            listed = await writing.store.range(prefix)
            if (snapshot := parse_snapshot(keyspace, empty.shard_id, listed.items)) is not None:
                shard = cls(writing, snapshot)
                await shard._drop_open_ledgers()
                return shard
            if revision:
                raise MetadataUnavailable(f"the metadata store responded with old data (shard=`{empty.shard_id}`)")
            key = keyspace.shard(empty.shard_id)
            revision = await writing.commit([Put(key, encode_shard(empty))], [absent(key)])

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
        if self._writer is None:
            self._writer = await self._begin_ledger(LedgerPurpose.DATA)
            self._segment = Segment(self._writer.ledger_id, info.first_offset, info.publish_time_us)
        assert info.first_offset == self._segment.end_offset, "the entries of a log have no gaps"
        self._segment = replace(self._segment, messages=self._segment.messages + info.message_count)
        self._is_rewritten = self._is_rewritten or is_rewritten
        await self._add(self._writer, payload)

    async def roll_if_full(self) -> None:
        """Call this at the boundaries of the source's segments, which keeps the number of segments as low."""
        if self._writer is not None and self._writer.length >= self._writing.settings.segment_bytes // 2:
            await self._end_segment()

    async def finish(self, cursors: Sequence[bytes]) -> None:
        """Closes the last segment, and stores the parts of a snapshot of the cursors."""
        await self._end_segment()
        if len(cursors) == 1 and len(cursors[0]) <= self._writing.settings.inline_bytes:
            await self._commit(ShardChange(replace(self.record, inline_cursors=cursors[0])))
            return
        writer = self._writer = await self._begin_ledger(LedgerPurpose.CURSOR)
        for payload in cursors:
            await self._add(writer, payload)
        closed = await self._close(writer)
        await self._link(writer, closed, ShardChange(replace(self.record, cursor_ledger=closed.ledger_id)))

    async def abandon(self) -> None:
        """Deletes the open ledger after a failure. A drain would otherwise wait for an owner to close it."""
        if self._writer is not None:
            self._writer.abandon()
            with suppress(RpcError, MetadataError):
                await self._drop_open_ledgers()

    async def _end_segment(self) -> None:
        if (writer := self._writer) is None:
            return
        closed = await self._close(writer)
        record, pages = link_segment(self.record, replace(self._segment, bytes=closed.length))
        if self._is_rewritten:
            record = replace(record, compaction=replace(record.compaction, rewritten_to=self._segment.end_offset))
        await self._link(writer, closed, ShardChange(record, put_pages=pages))
        self._is_rewritten = False

    async def _begin_ledger(self, purpose: LedgerPurpose) -> WriterTask:
        writing, client = self._writing, self._writing.ledgers
        ledger_id = await writing.ids.next_id(COUNTER_LEDGER, at_least=client.lowest_id())
        ledger = client.plan(ledger_id, self.record.shard_id, purpose, LEDGER_EPOCH, policy=writing.placement)
        await self._commit(ShardChange(replace(self.record, next_ledger=ledger_id), put_ledgers=(ledger,)))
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
        except (RpcError, MetadataError):
            return CommitOutcome.LOST
        return CommitOutcome.COMMITTED

    async def _drop_open_ledgers(self) -> None:
        if ledgers := tuple(self._snapshot.ledgers.values()):
            await self._commit(ShardChange(replace(self.record, next_ledger=0), delete_ledgers=ledgers))

    async def _commit(self, change: ShardChange) -> None:
        writing, before = self._writing, self._snapshot
        outside = {key: await writing.store.get(key) for key in outside_keys(writing.keyspace, before, change)}
        txn = commit_txn(writing.keyspace, before, change, outside, b"")
        revision = await writing.commit(txn.operations, txn.compares)
        self._snapshot = snapshot_after(writing.keyspace, before, txn, revision)
