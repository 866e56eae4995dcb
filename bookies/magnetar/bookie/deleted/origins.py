"""Finds the topics of deleted ledgers in the bookie's history of the metadata."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial

from magnetar.bookie.deleted.expiry import Origin
from magnetar.bookie.metadata_copy.store import CopyFailed, CopyStore, Table
from magnetar.bookie.metadata_copy.versions import ended_keys, read_header, value_in_copy, versions_of
from magnetar.metadata.model.codec import DamagedRecord, decode_ledger, decode_policy, decode_shard, decode_topic
from magnetar.metadata.model.keyspace import Keyspace, UnknownKey
from magnetar.metadata.model.records import LedgerPurpose, TopicPurpose, TopicRecord
from magnetar.metadata.model.undo import Fate, fate_of

LEDGERS_AT_ONCE = 256
"""Limits how long the copy cannot store changes, for which brokers may be waiting."""


class Origins:
    def __init__(self, copy: CopyStore, keyspace: Keyspace) -> None:
        self._copy = copy
        self._keyspace = keyspace
        self._scanned = 0
        self._open_keys: tuple[dict[int, str], ...] = ()
        """The keys of the open ledgers that the last two scans have found.

        Such a key contains the shard's id, so it cannot be looked up. A ledger that is deleted during a garbage
        collection can appear in its scan, and is asked for only by the next garbage collection.
        """

    async def find(self, ledger_ids: Collection[int]) -> dict[int, Origin]:
        """Leaves out the ledgers that the history does not know, which is all of them if the copy has failed."""
        found: dict[int, Origin] = {}
        ids, shards = sorted(ledger_ids), dict[int, Origin]()
        with suppress(CopyFailed):
            await self._scan()
            for start in range(0, len(ids), LEDGERS_AT_ONCE):
                found |= await self._copy.run(partial(self._find, ids[start : start + LEDGERS_AT_ONCE], shards))
        return found

    async def _scan(self) -> None:
        found, prefix = dict[int, str](), self._keyspace.shards_prefix()
        while True:
            keys, self._scanned = await self._copy.run(partial(ended_keys, number=self._scanned))
            for key in keys:
                if key.startswith(prefix) and not key.endswith("/record"):
                    with suppress(UnknownKey):
                        found[self._keyspace.parse_shard_ledger(key)[1]] = key
            if not keys:
                break
        self._open_keys = (found, *self._open_keys[:1])

    def _find(self, ledger_ids: Sequence[int], shards: dict[int, Origin], table: Table) -> dict[int, Origin]:
        found = {}
        for ledger_id in ledger_ids:
            keys = self._keyspace.ledger(ledger_id), *(scan[ledger_id] for scan in self._open_keys if ledger_id in scan)
            with suppress(DamagedRecord):
                if (version := next((one for key in keys for one in versions_of(table, key)), None)) is not None:
                    ledger = decode_ledger(version.value)
                    if ledger.shard_id not in shards:
                        shards[ledger.shard_id] = self._of_shard(table, ledger.shard_id)
                    found[ledger_id] = shards[ledger.shard_id]._replace(
                        is_cursor=ledger.purpose is LedgerPurpose.CURSOR
                    )
        return found

    def _of_shard(self, table: Table, shard_id: int) -> Origin:
        if (version := next(versions_of(table, self._keyspace.shard(shard_id)), None)) is None:
            return Origin(shard_id, is_cursor=False)
        shard = decode_shard(version.value)
        topics = self._topics(table, shard.topic)
        created_us = next((one.created_us for one in topics if any(s.shard_id == shard_id for s in one.shards)), None)
        if (topic := next((one for one in reversed(topics) if one.created_us == created_us), None)) is None:
            return Origin(shard_id, False, shard.topic, shard.created_us)
        fate = self._fate(table, topic)
        if topic.purpose is TopicPurpose.SCHEDULE:
            sources = [one for one in self._topics(table, topic.source) if one.created_us <= topic.created_us]
            fate = Fate.ERASE if sources and self._fate(table, sources[-1]) is Fate.ERASE else fate
        return Origin(shard_id, False, topic.topic, topic.created_us, fate)

    def _topics(self, table: Table, topic: str) -> list[TopicRecord]:
        return [decode_topic(version.value) for version in versions_of(table, self._keyspace.topic(topic))]

    def _fate(self, table: Table, topic: TopicRecord) -> Fate:
        header, keys = (
            read_header(table),
            (self._keyspace.policy(topic.topic.rpartition("/")[0]), self._keyspace.policy("")),
        )
        return fate_of(topic, [decode_policy(value) for key in keys if (value := value_in_copy(table, header, key))])
