"""Reads the records of all shards, ledgers and copy tasks, for repair, rebalancing and the admin API."""

import heapq
from collections.abc import AsyncIterator, Iterable
from itertools import islice

from magnetar.metadata import listing
from magnetar.metadata.cluster.shards import PageNotFound, ShardMetadata, ShardNotFound
from magnetar.metadata.model.codec import decode_copy, decode_ledger, decode_policy, decode_repair, decode_shard
from magnetar.metadata.model.keyspace import KeyKind, Keyspace
from magnetar.metadata.model.records import LedgerRecord, RepairSettings, Segment, ShardRecord, TopicRecord
from magnetar.metadata.model.undo import OFF, Erasure, Fate, UndoSettings, decode_erasure, decode_undo, fate_of
from magnetar.metadata.store import KeyValue, MetadataStore
from magnetar.metadata.txns.copies import StoredLedger, StoredTask


class ClusterRecords:
    """Reads shard, ledger and copy records from the store, without caching.

    Every call raises MetadataUnavailable instead of returning a partial result, and DamagedRecord for a record that
    cannot be decoded.
    """

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace

    def under(self, prefix: str, after: str = "") -> AsyncIterator[KeyValue]:
        """All keys under the prefix."""
        return listing.items(self._store, prefix, after=after)

    async def cordoned(self) -> set[str]:
        """Returns the bookies that an operator has cordoned."""
        return {self._keyspace.parse_cordon(item.key) async for item in self.under(self._keyspace.cordons_prefix())}

    async def repair(self) -> RepairSettings:
        found = await self._store.get(self._keyspace.repair())
        return RepairSettings() if found is None else decode_repair(found.value)

    async def undo(self) -> UndoSettings:
        found = await self._store.get(self._keyspace.undo())
        return OFF if found is None else decode_undo(found.value)

    async def erasure(self, topic: str) -> Erasure | None:
        found = await self._store.get(self._keyspace.erasure(topic))
        return None if found is None else decode_erasure(found.value)

    async def fate(self, topic: TopicRecord) -> Fate:
        """Returns what bookies do with the topic's deleted ledgers, under the present policies."""
        keys = self._keyspace.policy(topic.topic.rpartition("/")[0]), self._keyspace.policy("")
        return fate_of(topic, [decode_policy(found.value) for key in keys if (found := await self._store.get(key))])

    async def copy_tasks(self) -> list[StoredTask]:
        found = self.under(self._keyspace.copies_prefix())
        return [StoredTask(decode_copy(item.value), item.mod_revision) async for item in found]

    async def closed_ledger(self, ledger_id: int) -> StoredLedger | None:
        found = await self._store.get(self._keyspace.ledger(ledger_id))
        return None if found is None else StoredLedger(decode_ledger(found.value), found.mod_revision)

    async def closed_ledgers(self, after: int = 0) -> AsyncIterator[StoredLedger]:
        start = self._keyspace.ledger(after) if after else ""
        async for item in self.under(self._keyspace.ledgers_prefix(), start):
            yield StoredLedger(decode_ledger(item.value), item.mod_revision)

    async def shards(self) -> AsyncIterator[ShardRecord | LedgerRecord]:
        """Yields every shard's record and the records of its ledgers that are not CLOSED."""
        async for item in self.under(self._keyspace.shards_prefix()):
            kind, _ = self._keyspace.parse(item.key)
            yield decode_shard(item.value) if kind is KeyKind.SHARD else decode_ledger(item.value)

    async def shard(self, shard_id: int) -> ShardMetadata | None:
        try:
            return await ShardMetadata.load(self._store, self._keyspace, shard_id)
        except ShardNotFound:
            return None

    async def ledgers_of_shard(self, metadata: ShardMetadata) -> list[LedgerRecord]:
        """Returns all ledgers of a shard, ordered by id."""
        record = metadata.record
        ids = [segment.ledger_id for segment in await segments(metadata)]
        linked = record.next_ledger, record.cursor_ledger, record.next_cursor, record.compaction.next_ledger
        ids.extend(filter(None, linked))
        found = {**await metadata.closed_ledgers(ids), **metadata.ledgers}
        return [found[ledger_id] for ledger_id in sorted(found)]

    async def ledgers(self, after: int, limit: int) -> list[tuple[LedgerRecord, str]]:
        """Returns up to `limit` ledgers with ids above `after`, each with its topic ("" if its shard was deleted)."""
        topics: dict[int, str] = {}
        open_ledgers = []
        async for record in self.shards():
            if isinstance(record, ShardRecord):
                topics[record.shard_id] = record.topic
            elif record.ledger_id > after:
                open_ledgers.append(record)
        closed = []
        async for stored in self.closed_ledgers(after):
            closed.append(stored.record)
            if len(closed) == limit:
                break
        # A ledger that was closed between the two reads appears in both results.
        already = {ledger.ledger_id for ledger in closed}
        still_open = _by_id(ledger for ledger in open_ledgers if ledger.ledger_id not in already)
        merged = heapq.merge(closed, still_open, key=lambda ledger: ledger.ledger_id)
        return [(ledger, topics.get(ledger.shard_id, "")) for ledger in islice(merged, limit)]

    async def ledger(self, ledger_id: int) -> tuple[LedgerRecord, str] | None:
        """Returns a ledger and its topic, or None if the ledger does not exist."""
        # Closing a ledger moves its record. If that happens between the first two reads, both miss it, so look among
        # the closed ledgers again.
        return await self._closed(ledger_id) or await self._not_closed(ledger_id) or await self._closed(ledger_id)

    async def _closed(self, ledger_id: int) -> tuple[LedgerRecord, str] | None:
        found = await self.closed_ledger(ledger_id)
        if found is None:
            return None
        shard = await self._store.get(self._keyspace.shard(found.record.shard_id))
        return found.record, "" if shard is None else decode_shard(shard.value).topic

    async def _not_closed(self, ledger_id: int) -> tuple[LedgerRecord, str] | None:
        """Finds a ledger that is not closed by scanning all shards, since its key contains the unknown shard id."""
        topic = ""
        ahead: LedgerRecord | None = None
        async for record in self.shards():
            if isinstance(record, LedgerRecord):
                if record.ledger_id == ledger_id:
                    ahead = record
            elif ahead is not None and ahead.shard_id == record.shard_id:
                topic = record.topic
                break
        return None if ahead is None else (ahead, topic)


async def segments(metadata: ShardMetadata) -> list[Segment]:
    """Returns all segments of a shard, oldest first, including the segments stored in pages."""
    record = metadata.record
    found: list[Segment] = []
    for number in range(record.first_page, record.first_page + record.pages):
        try:
            found.extend(await metadata.page(number))
        except PageNotFound:
            continue  # Retention has deleted the page since the shard was read.
    return [*found, *record.segments]


def _by_id(ledgers: Iterable[LedgerRecord]) -> list[LedgerRecord]:
    return sorted(ledgers, key=lambda ledger: ledger.ledger_id)
