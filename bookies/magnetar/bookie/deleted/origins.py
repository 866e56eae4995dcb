"""Finds the topics of deleted ledgers in the bookie's history of the metadata.

The copy stores no change while it is being read, and brokers may be waiting for that. The reads are therefore short,
and the history of a topic is decoded once, however many of its shards have lost ledgers.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from magnetar.bookie.deleted.expiry import Origin
from magnetar.bookie.metadata_copy.store import CopyFailed, CopyStore, Table
from magnetar.bookie.metadata_copy.versions import ended_keys, next_values, read_header, value_in_copy, versions_of
from magnetar.metadata.model.codec import DamagedRecord, decode_ledger, decode_policy, decode_shard, decode_topic
from magnetar.metadata.model.keyspace import Keyspace, UnknownKey
from magnetar.metadata.model.records import LedgerPurpose, TopicPurpose, TopicRecord
from magnetar.metadata.model.undo import Fate, fate_of

LEDGERS_AT_ONCE = 256
HISTORY_BYTES_AT_ONCE = 32 << 10


@dataclass(slots=True)
class _History:
    """The topics that had one name.

    Attributes:
        last: The last version of each topic by its creation time, in the order of those versions.
        created_us: For each shard, the creation time of its topic.
    """

    last: dict[int, TopicRecord] = field(default_factory=dict)
    created_us: dict[int, int] = field(default_factory=dict)

    def add(self, version: TopicRecord) -> None:
        self.last.pop(version.created_us, None)
        self.last[version.created_us] = version
        for shard in version.shards:
            self.created_us.setdefault(shard.shard_id, version.created_us)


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
        by_topic: defaultdict[str, dict[int, Origin]] = defaultdict(dict)
        with suppress(CopyFailed):
            await self._scan()
            for start in range(0, len(ids), LEDGERS_AT_ONCE):
                some = await self._copy.run(partial(self._find, ids[start : start + LEDGERS_AT_ONCE], shards))
                for ledger_id, origin in some.items():
                    by_topic[origin.topic][ledger_id] = origin
            for topic, origins in by_topic.items():
                with suppress(DamagedRecord):
                    found |= await self._with_topics(topic, origins) if topic else origins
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
        return Origin(shard_id, False, shard.topic, shard.created_us)

    async def _with_topics(self, name: str, origins: dict[int, Origin]) -> dict[int, Origin]:
        """Adds the creation time and the fate of their topics to the origins that have this topic name."""
        history, found, fates = await self._history(name), dict(origins), dict[int, Fate]()
        for ledger_id, origin in origins.items():
            if (created_us := history.created_us.get(origin.shard_id)) is not None:
                if created_us not in fates:
                    fates[created_us] = await self._fate_with_source(history.last[created_us])
                found[ledger_id] = Origin(origin.shard_id, origin.is_cursor, name, created_us, fates[created_us])
        return found

    async def _fate_with_source(self, topic: TopicRecord) -> Fate:
        if topic.purpose is TopicPurpose.SCHEDULE:
            sources = [
                one for one in (await self._history(topic.source)).last.values() if one.created_us <= topic.created_us
            ]
            if sources and await self._copy.run(partial(self._fate, sources[-1])) is Fate.ERASE:
                return Fate.ERASE
        return await self._copy.run(partial(self._fate, topic))

    async def _history(self, topic: str) -> _History:
        history, key = _History(), self._keyspace.topic(topic)

        def read(position: bytes, table: Table) -> bytes | None:
            values, following = next_values(table, key, position, HISTORY_BYTES_AT_ONCE)
            for value in values:
                history.add(decode_topic(value))
            return following

        position: bytes | None = b""
        while position is not None:
            position = await self._copy.run(partial(read, position))
        return history

    def _fate(self, topic: TopicRecord, table: Table) -> Fate:
        header, keys = (
            read_header(table),
            (self._keyspace.policy(topic.topic.rpartition("/")[0]), self._keyspace.policy("")),
        )
        return fate_of(topic, [decode_policy(value) for key in keys if (value := value_in_copy(table, header, key))])
