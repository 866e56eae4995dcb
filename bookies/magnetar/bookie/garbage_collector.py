"""The collector: deletes ledgers that no record assigns to this bookie, and frees their space.

Steps of a pass:

1. List the local ledgers. A ledger's record is stored before its first entry is sent, so every one of these had a
   record.
2. List the ledgers in which this bookie has a role, from its index. Incomplete or unreadable: abort the pass.
3. What is local and not in the index is a candidate. If there are any, list all ledger records, those under the
   shards before the closed ones (a closing ledger moves that way), and keep the candidates without a role here. A
   ledger that is not CLOSED is never one: a recovery may write to a spare that only the closing record will name.
4. For each candidate: refuse every add to it, compare again that it has no index key and that its record is as it was
   listed, delete it only if so, accept adds again. Without the refusal: the collector looks at the record, a copy to
   this bookie is claimed and half written, the collector deletes, the copy completes with a hole.
5. Compact the deleted ranges. Delete tombstones that are old enough.

A read of the metadata store may be stale: etcd has answered from the past after a pause or a change of its leader. The
collector would not see the record of a ledger that was just created, and delete entries that were just acknowledged. So
step 3 begins with the store's present revision, and accepts no listing from before it; step 4 compares with the present
state. Both use a transaction that cannot be stale: `magnetar.metadata.cluster.linearizable`.

Metadata that was deleted by mistake names no ledger either, and a broker that starts then creates a new cluster. So
nothing is deleted unless the store has the instance id of the bookie's own cluster, also when step 4 compares.

While the key `restored` exists, the metadata comes from a backup. It does not know the ledgers that were created since,
and names the former bookies of those that have moved. So no ledger from before the restore is deleted, until an
operator removes the key. The transaction of step 4 compares that a restore did not come in between.

Also after that, a ledger from before a restore whose record names only others is kept until these others were found to
have it (`repair/displaced_copies.py`): the record may be older than the last move.

Ledgers stay for `keep_deleted_us` after the metadata has given them up. Restored metadata names them again, if the
backup is younger than that: a log whose open ledger is gone could not be opened. Bookies do not wait while their disk
fills up.

Space: deleted entries next to live ones are garbage in files that are still needed. Above a share of garbage, or when
the disk fills up, the oldest quarter of the files is rewritten, slowly. The new files are written before the old ones
are deleted, so on a nearly full disk it is as many files as fit into half of the free space.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import structlog

from magnetar.bookie.admission import Done, Forget, Remove
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import EntryStore, LedgerMark, StoreDamaged
from magnetar.bookie.unknown_ledgers import UnknownLedgers
from magnetar.metadata import listing
from magnetar.metadata.cluster.instance import ForeignStore
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import DamagedRecord, decode_counter, decode_ledger, decode_restored, decode_text
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, KeyKind, Keyspace, UnknownKey
from magnetar.metadata.model.records import IDS_SKIPPED
from magnetar.metadata.store import (
    Compare,
    KeyValue,
    MetadataError,
    MetadataStore,
    TxnResult,
    absent,
    unchanged,
)

TOMBSTONE_US = 7 * 24 * 3600 * 1_000_000
DELETIONS_PER_PASS_MAX = 10_000
GARBAGE_SHARE_MAX = 0.35
GARBAGE_SHARE_MIN = 0.05
"""When the disk fills up. Below this share, rewriting costs more than it frees."""
DISK_PRESSURE_AT = 0.80
REWRITE_BYTES_PER_S = 32 << 20
REWRITE_SHARE = 0.25
"""The share of the files that one pass rewrites."""
REWRITE_FREE_BYTES_MIN = 16 << 20
"""With less free space, not even one file is rewritten."""

log = structlog.get_logger("magnetar.bookie")


@dataclass(frozen=True, slots=True)
class Pass:
    """The result of a pass."""

    deleted: tuple[int, ...] = ()
    forgotten: tuple[int, ...] = ()
    aborted: str = ""


class Collector:
    """`collecting`: ledgers to which the group commit refuses adds. Only this class changes it.

    unknown     ledgers that are kept although restored metadata does not know them, as of the last pass
    displaced   ledgers from before a restore whose records assign them to other bookies, which may lack them
    """

    def __init__(
        self,
        bookie_id: str,
        instance_id: str,
        entries: EntryStore,
        commits: GroupCommit,
        metadata: MetadataStore,
        keyspace: Keyspace,
        metrics: BookieMetrics,
        now_us: Callable[[], int],
    ) -> None:
        self.collecting: set[int] = set()
        self.keep_deleted_us = 0
        self._given_up_us: dict[int, int] = {}
        """When a pass first found that the metadata does not need a ledger here."""
        self.unknown = UnknownLedgers(entries)
        self.displaced: set[int] = set()
        self._found_elsewhere: set[int] = set()
        self._decoded_revision = 0
        """A pass has decoded all ledger records up to this one. They may be millions, few of them of ledgers here."""
        self._bookie_id = bookie_id
        self._instance_id = instance_id
        self._entries = entries
        self._commits = commits
        self._metadata = metadata
        self._keyspace = keyspace
        self._metrics = metrics
        self._now_us = now_us

    def found_elsewhere(self, ledger_id: int) -> None:
        """All bookies that the record names have the ledger: it is not needed here."""
        self._found_elsewhere.add(ledger_id)
        self.displaced.discard(ledger_id)

    async def collect(self) -> Pass:
        """One pass. It deletes nothing if a listing fails."""
        try:
            holds = [await self.is_own_cluster()]
            local = await self._entries.marks()
            forgotten = await self._forget(local)
            candidates = [i for i, mark in local if mark.stored or not mark.deleted_us]
            keep_below = await self._restored_below()
            unnamed = await self._unnamed(candidates)
            await self.unknown.set({i for i, _ in unnamed if i < keep_below})
            moved_below = max(keep_below, await self._before_restore())
            displaced = {i for i, revision in unnamed if revision and i < moved_below}
        except (MetadataError, StoreDamaged, DamagedRecord, UnknownKey) as reason:
            self._metrics.aborted.inc()
            log.warning(
                "the collection of deleted ledgers was aborted, it runs again later",
                bookie=self._bookie_id,
                reason=str(reason),
            )
            return Pass(aborted=str(reason) or type(reason).__name__)
        self._found_elsewhere &= displaced
        self.displaced = displaced - self._found_elsewhere
        now_us = self._now_us()
        self._given_up_us = {i: self._given_up_us.get(i, now_us) for i, _ in unnamed}
        due_us = now_us - self.keep_deleted_us
        needless = [
            (i, revision)
            for i, revision in unnamed
            if i >= keep_below and i not in self.displaced and self._given_up_us[i] <= due_us
        ]
        del needless[DELETIONS_PER_PASS_MAX:]
        if not keep_below:
            holds.append(absent(self._keyspace.restored()))
        deleted = [i for i, revision in needless if await self._delete(i, revision, holds)]
        if deleted:
            self._metrics.collected.inc(len(deleted))
            log.info("deleted ledgers without a record", bookie=self._bookie_id, ledgers=len(deleted), first=deleted[0])
        await self._entries.reclaim(deleted)
        return Pass(tuple(deleted), forgotten)

    async def recover_space(self, disk: DiskUsage) -> bool:
        """Rewrites old files if there is enough garbage and free space. Returns whether it did."""
        usage = self._entries.usage()
        if not usage.stored_bytes or disk.free_bytes < REWRITE_FREE_BYTES_MIN:
            return False
        share = usage.garbage_bytes / usage.stored_bytes
        if share <= (GARBAGE_SHARE_MIN if disk.used_share >= DISK_PRESSURE_AT else GARBAGE_SHARE_MAX):
            return False
        log.info("rewriting files to free space", bookie=self._bookie_id, garbage_share=round(share, 3))
        fitting = disk.free_bytes / 2 / usage.stored_bytes
        await self._entries.rewrite_oldest(min(REWRITE_SHARE, fitting), REWRITE_BYTES_PER_S)
        return True

    async def _unnamed(self, local: Iterable[int]) -> list[tuple[int, int]]:
        """Those that, as listed, give this bookie no role, with the revisions of their records, 0 = there is none."""
        indexed = {
            self._keyspace.parse_index(item.key)[1]
            async for item in listing.items(self._metadata, self._index_prefix())
        }
        unnamed = {ledger_id: 0 for ledger_id in local if ledger_id not in indexed}
        if not unnamed:
            return []
        present = (await self._compare()).revision
        # The revisions of another store, which has replaced this one, may begin below.
        decoded = self._decoded_revision if self._decoded_revision <= present else 0
        for prefix in (self._keyspace.shards_prefix(), self._keyspace.ledgers_prefix()):
            async for item in listing.items(self._metadata, prefix, at_least=present):
                kind, values = self._keyspace.parse(item.key)
                if kind is KeyKind.SHARD_LEDGER:
                    unnamed.pop(int(values[-1]), None)
                elif kind is KeyKind.LEDGER and (item.mod_revision > decoded or values[-1] in unnamed):
                    if self._names_me(item):
                        unnamed.pop(int(values[-1]), None)
                    elif values[-1] in unnamed:
                        unnamed[int(values[-1])] = item.mod_revision
        self._decoded_revision = present
        return list(unnamed.items())

    async def is_own_cluster(self) -> Compare:
        """A compare that holds as long as the metadata is that of this bookie's cluster. Raises ForeignStore."""
        key = self._keyspace.instance()
        found = await self._metadata.get(key)
        if found is None or decode_text(found.value) != self._instance_id:
            raise ForeignStore(
                "the metadata of this bookie's cluster is gone: stop all servers, and restore it with "
                f"`magnetar cluster restore` cluster=`{self._keyspace.cluster}`"
            )
        return unchanged(key, found.mod_revision)

    async def _restored_below(self) -> int:
        """Ledgers with lower ids are kept, because restored metadata may not know them; 0 = it was not restored."""
        found = await self._metadata.get(self._keyspace.restored())
        return 0 if found is None else decode_restored(found.value).ledgers_below

    async def _before_restore(self) -> int:
        """Ledgers with lower ids are older than the last restore, which raised the counter; 0 = there was none."""
        found = await self._metadata.get(self._keyspace.counter(COUNTER_LEDGER))
        return 0 if found is None else decode_counter(found.value) // IDS_SKIPPED * IDS_SKIPPED

    async def _compare(self, *compares: Compare) -> TxnResult:
        return await compare_with_present(self._metadata, self._keyspace, *compares)

    def _index_prefix(self) -> str:
        return self._keyspace.index_prefix(self._bookie_id)

    def _names_me(self, item: KeyValue) -> bool:
        return self._bookie_id in decode_ledger(item.value).roles()

    async def _delete(self, ledger_id: int, revision: int, holds: Sequence[Compare] = ()) -> bool:
        self.collecting.add(ledger_id)
        removal: asyncio.Task[Done] | None = None
        try:
            if not await self._is_unnamed(ledger_id, revision, holds):
                return False
            removal = asyncio.create_task(self._commits.control(Remove(ledger_id, self._now_us())))
            # If this task is cancelled, the ledger still accepts no adds until its removal is judged.
            removal.add_done_callback(lambda _: self.collecting.discard(ledger_id))
            return not (await asyncio.shield(removal)).refusal
        except (MetadataError, DamagedRecord) as reason:
            log.warning(
                "a ledger was not deleted, the next collection tries again",
                bookie=self._bookie_id,
                ledger=ledger_id,
                reason=str(reason),
            )
            return False
        finally:
            if removal is None:
                self.collecting.discard(ledger_id)

    async def _is_unnamed(self, ledger_id: int, revision: int, holds: Sequence[Compare]) -> bool:
        """Whether the bookie still has no role: one transaction writes a new role into the record and the index."""
        index = self._keyspace.index(self._bookie_id, ledger_id)
        result = await self._compare(absent(index), unchanged(self._keyspace.ledger(ledger_id), revision), *holds)
        return result.succeeded

    async def _forget(self, local: Iterable[tuple[int, LedgerMark]]) -> tuple[int, ...]:
        """A tombstone must outlive every writer that may still send entries of its ledger."""
        horizon_us = self._now_us() - TOMBSTONE_US
        old = [i for i, mark in local if not mark.stored and 0 < mark.deleted_us < horizon_us]
        forgotten: list[int] = []
        for ledger_id in old[:DELETIONS_PER_PASS_MAX]:
            if not (await self._commits.control(Forget(ledger_id))).refusal:
                forgotten.append(ledger_id)
        return tuple(forgotten)
