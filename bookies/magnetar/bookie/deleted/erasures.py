"""Carries out the erasures that the metadata store lists, and reports their completion there.

1. Before a garbage collection, the bookie confirms that the deletion of an erased topic has ended. That collection then
   finds all of the topic's ledgers, and deletes them.
2. The bookie drops the topic's records from its history of the metadata. It needed them to recognize the ledgers.
3. The store rewrites the files that still have entries of deleted ledgers.
4. The bookie adds its id to the record of the erasure.

The ledgers of topics with the policy `erase_deleted` need only step 3.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from math import inf

import structlog

from magnetar.bookie.deleted.kept_ledgers import KeptLedgers
from magnetar.bookie.metadata_copy.store import CopyFailed, CopyStore, Table
from magnetar.bookie.metadata_copy.versions import forget_past, versions_of
from magnetar.bookie.storage.entry_store import StillOnDisk
from magnetar.metadata.cluster.linearizable import READS_MAX, read_present
from magnetar.metadata.model.codec import DamagedRecord, decode_topic
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.undo import Erasure, decode_erasure, encode_erasure
from magnetar.metadata.store import Change, KeyValue, MetadataError, MetadataStore, Put, unchanged
from magnetar.metadata.watch_prefix import Follower
from magnetar.wire.names import schedule_of

PURGE_PAUSE_S = 600.0
"""The shortest time between the rewrites for the policy `erase_deleted`, whose topics delete ledgers all the time."""
RETRY_S = 10.0

log = structlog.get_logger("magnetar.bookie")


class Eraser:
    """Start `follower`, run `run` in a task, and call `before_pass` and `after_pass` around each garbage collection.

    Args:
        purge: Returns when all ledgers that were deleted before the call have left the store's files.
        check_copy: Raises MetadataError unless the copy has all present changes of the metadata store.
    """

    def __init__(
        self,
        bookie_id: str,
        kept: KeptLedgers,
        copy: CopyStore,
        metadata: MetadataStore,
        keyspace: Keyspace,
        purge: Callable[[], Awaitable[None]],
        check_copy: Callable[[], Awaitable[None]],
    ) -> None:
        self._bookie_id = bookie_id
        self._kept = kept
        self._copy = copy
        self._metadata = metadata
        self._keyspace = keyspace
        self._purge = purge
        self._check_copy = check_copy
        self.follower = Follower(metadata, keyspace.erasures_prefix(), self._listed, self._changed)
        self._erasures: dict[str, Erasure] = {}
        self._ready: dict[str, tuple[Erasure, bool]] = {}
        """The erasures whose ledgers a pass has deleted as far as it may, each with whether that was all of them."""
        self._erasing_passes = self._purged_passes = 0
        self._purged_at_s = -inf
        self._due = asyncio.Event()

    @property
    def needs_pass(self) -> bool:
        """Whether an erasure waits for a garbage collection."""
        return any(self._bookie_id not in one.blocked_bookies for one in self._unfinished().values())

    def _unfinished(self) -> dict[str, Erasure]:
        return {
            topic: erasure
            for topic, erasure in self._erasures.items()
            if self._bookie_id not in erasure.done_bookies and topic not in self._ready
        }

    async def before_pass(self) -> dict[str, Erasure]:
        """Does step 1, and returns the argument of `after_pass`. Raises MetadataError or DamagedRecord."""
        self._kept.erasures, deleted = dict(self._erasures), {}
        for topic, erasure in self._unfinished().items():
            found = await read_present(self._metadata, self._keyspace, self._keyspace.topic(topic))
            if found is None or not decode_topic(found.value).deleting:
                deleted[topic] = erasure
        return deleted

    def after_pass(self, deleted: dict[str, Erasure], *, is_held: bool) -> None:
        """`is_held` says that a restore of the metadata keeps the collector from deleting some ledgers."""
        has_erased = bool(deleted) and self._kept.has_erased()
        if deleted and (is_held or not has_erased):
            is_all = not has_erased and not self._kept.has_unknown()
            for topic, erasure in deleted.items():
                if is_all or self._bookie_id not in erasure.blocked_bookies:
                    self._ready[topic] = erasure, is_all
        self._erasing_passes = self._kept.erasing_passes
        self._due.set()

    async def run(self) -> None:
        while True:
            await self._due.wait()
            self._due.clear()
            ready = dict(self._ready)
            try:
                await self._erase(ready)
            except (MetadataError, DamagedRecord, CopyFailed, StillOnDisk) as error:
                log.warning("an erasure failed and will be retried", bookie=self._bookie_id, reason=str(error))
                await asyncio.sleep(RETRY_S)
            for topic in ready:
                del self._ready[topic]

    async def _erase(self, ready: dict[str, tuple[Erasure, bool]]) -> None:
        passes, now = self._erasing_passes, asyncio.get_running_loop().time
        if not ready and (passes == self._purged_passes or now() < self._purged_at_s + PURGE_PAUSE_S):
            return
        if finished := {topic: erasure for topic, (erasure, is_all) in ready.items() if is_all}:
            await self._check_copy()
            for topic, erasure in finished.items():
                await self._copy.run(partial(self._forget, topic, erasure))
            await self._copy.purge()
        await self._purge()
        self._purged_passes, self._purged_at_s = passes, now()
        await self._kept.purged(passes)
        for topic, (erasure, is_all) in ready.items():
            await self._report(topic, erasure, is_done=is_all)

    def _forget(self, source: str, erasure: Erasure, table: Table) -> None:
        """Drops the past versions up to the end of the last erased topic. A newer topic may have the same name."""
        keys, prefixes, exact, until_us = self._keyspace, set[str](), [], 0
        for topic in (source, schedule_of(source)):
            versions = [(one, decode_topic(one.value)) for one in versions_of(table, keys.topic(topic))]
            living = {record.created_us for one, record in versions if not one.until_us}
            for version, record in versions:
                if record.created_us <= erasure.until_us and record.created_us not in living:
                    until_us = max(until_us, version.until_us)
                    prefixes |= {keys.subscriptions_prefix(topic), keys.producers_prefix(topic)}
                    prefixes |= {keys.shard_prefix(shard.shard_id) for shard in record.shards}
                    prefixes |= {keys.pages_prefix(shard.shard_id) for shard in record.shards}
                    exact.append(keys.topic(topic))
        forget_past(table, sorted(prefixes), sorted(set(exact)), until_us)

    async def _report(self, topic: str, erasure: Erasure, *, is_done: bool) -> None:
        """Does step 4, unless the erasure was requested again meanwhile. The other bookies write the record too."""
        key, own = self._keyspace.erasure(topic), {self._bookie_id}
        for _ in range(4 * READS_MAX):
            if (found := await self._metadata.get(key)) is None:
                return
            before = decode_erasure(found.value)
            if (before.until_us, before.shard_ids) != (erasure.until_us, erasure.shard_ids):
                return
            done, blocked = set(before.done_bookies), set(before.blocked_bookies)
            done, blocked = (done | own, blocked - own) if is_done else (done, blocked | own)
            after = replace(before, done_bookies=tuple(sorted(done)), blocked_bookies=tuple(sorted(blocked)))
            if (
                await self._metadata.txn([unchanged(key, found.mod_revision)], [Put(key, encode_erasure(after))])
            ).succeeded:
                if self._erasures.get(topic) == before:
                    self._erasures[topic] = after  # The watch may lag, which would start the work again.
                return

    def _listed(self, items: Sequence[KeyValue]) -> None:
        self._erasures = {self._keyspace.parse_erasure(item.key): decode_erasure(item.value) for item in items}

    def _changed(self, changes: Sequence[Change]) -> None:
        for change in changes:
            topic = self._keyspace.parse_erasure(change.key)
            if change.current is None:
                self._erasures.pop(topic, None)
            else:
                self._erasures[topic] = decode_erasure(change.current.value)
