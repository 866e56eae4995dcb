"""The garbage collector: deletes the ledgers that no record assigns to this bookie, and frees their space.

A pass has these steps:

1. List the local ledgers. A ledger's record is stored before its first entry is sent, so each of these ledgers once had
   a record.
2. List the ledgers in which this bookie has a *role* (it stores a replica or is the target of a copy), using the
   bookie's index in the metadata store. Abort the pass if the listing is incomplete or unreadable.
3. A local ledger that is not in the index is a candidate for deletion. If there are candidates, list all ledger records
   and keep only the candidates in which this bookie has no role. Closing a ledger moves its record from its shard's
   keys to the keys of closed ledgers. The shards' keys are listed first, so a record that moves during the listing is
   not missed. A ledger that is not CLOSED is never a candidate, because a recovery may write its entries to a spare
   bookie, which is not listed in the record until the ledger is closed.
4. For each candidate, reject all adds to the ledger. Then check again that the ledger is not in the index and that its
   record is unchanged since the listing. Delete the ledger only if both are true, and then accept adds again. If adds
   were not rejected, this could happen: the collector checks the record, repair starts to copy the ledger to this
   bookie and writes half of it, the collector deletes the ledger, and the copy completes with a gap.
5. Let the store count the deleted entries as garbage, and delete the tombstones (markers of deleted ledgers) that
   are old enough.

A read from the metadata store may be stale: etcd has been seen to return old data after a pause or a leader change.
After a stale read, the collector could miss the record of a newly created ledger and delete entries that were just
acknowledged. Step 3 therefore begins by obtaining the store's current revision and accepts no older listing, and step 4
compares against the current state. Both steps use a transaction that cannot be stale (see
`magnetar.metadata.cluster.linearizable`).

If the metadata was deleted by mistake, every local ledger appears to be garbage, and the next broker to start creates a
new cluster. The collector therefore deletes nothing unless the store has the instance id of the bookie's own cluster.
The transaction in step 4 checks this as well. Nor does it trust a store that has returned to a snapshot
(`storage/watermark.py`). Such a store never catches up, so one check after the listings covers all of them.

A restore from a metadata backup writes the key `restored`. The restored metadata lacks the ledgers that were created
after the backup, and it lists the former bookies of ledgers that have moved. The collector therefore deletes no ledger
from before the restore until an operator removes the key. The transaction in step 4 checks that no restore has happened
in the meantime.

Even after the key is removed, a restored record may predate the ledger's last move, so this bookie may have the only
copy. If such a record lists only other bookies, the ledger is therefore kept until those bookies are verified to have
it (see `repair/displaced_copies.py`).

A ledger may be kept for a while after the metadata stops referring to it (see `deleted/expiry.py`).

The entries of a deleted ledger remain on the disk as garbage until `space_task.py` removes them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import compress

import structlog

from magnetar.bookie.admission import Done, Forget, Remove
from magnetar.bookie.deleted.expiry import Kept, Limits
from magnetar.bookie.deleted.kept_ledgers import KeptLedgers
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.space import DISK_PRESSURE_AT
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import EntryStore, LedgerMark, StoreDamaged, StoreFull, StoreStalled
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
from magnetar.runtime.shielding import shield

TOMBSTONE_US = 7 * 24 * 3600 * 1_000_000
DELETIONS_PER_PASS_MAX = 10_000
DELETIONS_AT_ONCE = 64
"""Concurrent deletions share their calls to the metadata store, and their fsyncs."""
LEDGERS_PER_INTERVAL = 20_000
"""A pass lists all ledgers, so the time between passes grows by one `gc_interval_s` for this many local ledgers."""
INTERVALS_MAX = 10

FindLimits = Callable[[Mapping[int, Kept]], Awaitable[Limits]]

log = structlog.get_logger("magnetar.bookie")


@dataclass(frozen=True, slots=True)
class Pass:
    """The result of a pass."""

    deleted: tuple[int, ...] = ()
    forgotten: tuple[int, ...] = ()
    aborted: str = ""
    moved: bool = field(default=False, compare=False)
    """Whether some of the deleted ledgers are now on other bookies."""


class Collector:
    """Deletes the ledgers that this bookie no longer needs to store.

    Attributes:
        collecting: The ledgers for which the group commit rejects adds. Only this class modifies the set.
        unknown: The ledgers that are kept although the restored metadata has no record of them, as of the last pass.
        displaced: The ledgers from before a restore whose records assign them to other bookies, which may lack them.
        check_watermark: Raises MetadataError if the metadata store may have returned to a snapshot.
        check_copy: Raises MetadataError if the bookie's copy of the metadata is behind, because a rebuild from that
            copy would refer to the ledgers that the store has given up since.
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
        *,
        check_watermark: Callable[[], Awaitable[None]],
        check_copy: Callable[[], Awaitable[None]],
    ) -> None:
        self.collecting: set[int] = set()
        self.check_watermark = check_watermark
        self.check_copy = check_copy
        self.kept = KeptLedgers(entries, now_us)
        self.unknown = UnknownLedgers(entries)
        self.displaced: set[int] = set()
        self._found_elsewhere: set[int] = set()
        self._was_restored = False
        self._local_count = 0
        self._decoded_revision = 0
        """The revision up to which earlier passes have decoded all ledger records.

        Later passes skip most of those records, because there may be millions and few of them concern local ledgers.
        """
        self._bookie_id = bookie_id
        self._instance_id = instance_id
        self._entries = entries
        self._commits = commits
        self._metadata = metadata
        self._keyspace = keyspace
        self._metrics = metrics
        self._now_us = now_us

    def found_elsewhere(self, ledger_id: int) -> None:
        """Records that all bookies listed in the ledger's record have the ledger, so the local copy is not needed."""
        self._found_elsewhere.add(ledger_id)
        self.displaced.discard(ledger_id)

    def intervals_apart(self, disk: DiskUsage) -> int:
        """Returns after how many collection intervals the next pass is due. It is 1 while the disk is filling up."""
        if disk.used_share >= DISK_PRESSURE_AT:
            return 1
        return max(1, min(self._local_count // LEDGERS_PER_INTERVAL, INTERVALS_MAX))

    async def collect(self, at_least: int = 0, find_limits: FindLimits | None = None) -> Pass:
        """Runs one pass, which sees all changes up to revision `at_least`. Nothing is deleted if a listing fails.

        `find_limits` replaces the limits of the previous pass. It gets the ledgers that this pass may delete.
        """
        try:
            holds = [await self.is_own_cluster()]
            local = await self._local_marks()
            forgotten = await self._forget(local)
            candidates = [i for i, mark in local if mark.stored or not mark.deleted_us]
            self._local_count = len(candidates)
            keep_below = await self._restored_below()
            unnamed = await self._unnamed(candidates, at_least, is_restored=bool(keep_below))
            await self.check_watermark()
            if unnamed:
                await self.check_copy()
            await self.unknown.set({i for i, _ in unnamed if i < keep_below})
            moved_below = max(keep_below, await self._before_restore())
            displaced = {i for i, revision in unnamed if revision and i < moved_below}
            await self.kept.update(unnamed)
            self._update_displaced(displaced, is_restored=bool(keep_below))
            deletable = {i: revision for i, revision in unnamed if i >= keep_below and i not in self.displaced}
            if find_limits is not None:
                self.kept.limits = await find_limits(self.kept.among(deletable))
        except (MetadataError, StoreDamaged, StoreFull, DamagedRecord, UnknownKey) as reason:
            self._metrics.aborted.inc()
            log.warning(
                "garbage collection was aborted and will run again later",
                bookie=self._bookie_id,
                reason=str(reason),
            )
            return Pass(aborted=str(reason) or type(reason).__name__)
        needless = [(i, deletable[i]) for i in (await self.kept.select(deletable))[:DELETIONS_PER_PASS_MAX]]
        if not keep_below:
            holds.append(absent(self._keyspace.restored()))
        deleted = await self._delete_all(needless, holds)
        await self.kept.removed(deleted)
        if deleted:
            self._metrics.collected.inc(len(deleted))
            log.info(
                "deleted ledgers that have no metadata record",
                bookie=self._bookie_id,
                ledgers=len(deleted),
                first=deleted[0],
            )
        with suppress(StoreStalled):  # The next pass continues.
            await self._entries.reclaim(deleted)
        return Pass(tuple(deleted), forgotten, moved=any(revision for _, revision in needless))

    def _update_displaced(self, ledger_ids: set[int], *, is_restored: bool) -> None:
        """Has all of these ledgers verified again in each pass while the key `restored` exists, and once afterwards.

        The key may exist for days. Meanwhile, a listed bookie may be lost, or an operator may raise a policy that the
        restore has lowered, and then a copy that was not needed at first becomes necessary.
        """
        if is_restored or self._was_restored:
            self._found_elsewhere.clear()
        self._was_restored = is_restored
        self._found_elsewhere &= ledger_ids
        self.displaced = ledger_ids - self._found_elsewhere

    async def _local_marks(self) -> list[tuple[int, LedgerMark]]:
        """Returns all marks except the tombstones that must stay, which can far outnumber the stored ledgers."""
        horizon_us = self._now_us() - TOMBSTONE_US
        return await self._entries.marks(
            lambda mark: mark.stored or not mark.deleted_us or mark.deleted_us < horizon_us
        )

    async def _unnamed(self, local: Iterable[int], at_least: int, *, is_restored: bool) -> list[tuple[int, int]]:
        """Returns the local ledgers in which the listed records give this bookie no role.

        Each ledger id is paired with the revision of its record, or with 0 if it has no record.
        """
        indexed = {
            self._keyspace.parse_index(item.key)[1]
            async for item in listing.items(self._metadata, self._index_prefix(), at_least=at_least)
        }
        unnamed = {ledger_id: 0 for ledger_id in local if ledger_id not in indexed}
        # Only a restore brings back a deleted record, so ledgers that are being kept cause no further listings.
        if not unnamed or (not is_restored and self.kept.are_deleted(unnamed)):
            return list(unnamed.items())
        present = (await self._compare()).revision
        # If the metadata store was replaced, the new store's revisions may start lower.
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
        """Returns a transaction condition that holds while the metadata belongs to this bookie's cluster.

        Raises ForeignStore if the metadata does not belong to the cluster.
        """
        key = self._keyspace.instance()
        found = await self._metadata.get(key)
        if found is None or decode_text(found.value) != self._instance_id:
            raise ForeignStore(
                "the metadata of this bookie's cluster is gone: rebuild it with `magnetar cluster restore "
                f"--from-bookies` (cluster=`{self._keyspace.cluster}`)"
            )
        return unchanged(key, found.mod_revision)

    async def _restored_below(self) -> int:
        """Returns the id below which ledgers are kept because restored metadata may lack them, or 0 if not restored."""
        found = await self._metadata.get(self._keyspace.restored())
        return 0 if found is None else decode_restored(found.value).ledgers_below

    async def _before_restore(self) -> int:
        """Returns the id below which ledgers were created before the last restore, or 0 if there was no restore."""
        found = await self._metadata.get(self._keyspace.counter(COUNTER_LEDGER))
        return 0 if found is None else decode_counter(found.value) // IDS_SKIPPED * IDS_SKIPPED

    async def _compare(self, *compares: Compare) -> TxnResult:
        return await compare_with_present(self._metadata, self._keyspace, *compares)

    def _index_prefix(self) -> str:
        return self._keyspace.index_prefix(self._bookie_id)

    def _names_me(self, item: KeyValue) -> bool:
        return self._bookie_id in decode_ledger(item.value).roles()

    async def _delete_all(self, needless: Sequence[tuple[int, int]], holds: Sequence[Compare]) -> list[int]:
        deleted: list[int] = []
        for start in range(0, len(needless), DELETIONS_AT_ONCE):
            some = needless[start : start + DELETIONS_AT_ONCE]
            results = await asyncio.gather(*(self._delete(ledger_id, revision, holds) for ledger_id, revision in some))
            deleted += compress((ledger_id for ledger_id, _ in some), results)
        return deleted

    async def _delete(self, ledger_id: int, revision: int, holds: Sequence[Compare] = ()) -> bool:
        self.collecting.add(ledger_id)
        removal: asyncio.Task[Done] | None = None
        try:
            if not await self._is_unnamed(ledger_id, revision, holds):
                return False
            removal = asyncio.create_task(self._commits.control(Remove(ledger_id, self._now_us())))
            # Even if this task is cancelled, the ledger must reject adds until its removal has been processed.
            removal.add_done_callback(lambda _: self.collecting.discard(ledger_id))
            return not (await shield(removal)).rejection
        except (MetadataError, DamagedRecord) as reason:
            log.warning(
                "cannot delete a ledger: the next garbage collection will try again",
                bookie=self._bookie_id,
                ledger=ledger_id,
                reason=str(reason),
            )
            return False
        finally:
            if removal is None:
                self.collecting.discard(ledger_id)

    async def _is_unnamed(self, ledger_id: int, revision: int, holds: Sequence[Compare]) -> bool:
        """Returns whether the bookie still has no role in the ledger.

        A new role would change both the ledger's record and the bookie's index, in a single transaction.
        """
        index = self._keyspace.index(self._bookie_id, ledger_id)
        result = await self._compare(absent(index), unchanged(self._keyspace.ledger(ledger_id), revision), *holds)
        return result.succeeded

    async def _forget(self, local: Iterable[tuple[int, LedgerMark]]) -> tuple[int, ...]:
        """Deletes old tombstones. A tombstone must outlive every writer that may still send entries of its ledger."""
        horizon_us = self._now_us() - TOMBSTONE_US
        old = [i for i, mark in local if not mark.stored and 0 < mark.deleted_us < horizon_us]
        forgotten: list[int] = []
        for ledger_id in old[:DELETIONS_PER_PASS_MAX]:
            if not (await self._commits.control(Forget(ledger_id))).rejection:
                forgotten.append(ledger_id)
        return tuple(forgotten)
