"""Runs the garbage collector under the cluster's settings for deleted data. `deleted/expiry.py` has the rules."""

from collections.abc import Awaitable, Callable, Collection, Mapping

import structlog

from magnetar.bookie.deleted.erasures import Eraser
from magnetar.bookie.deleted.expiry import Kept, Limits, budget_bytes, due_ledgers, is_protected
from magnetar.bookie.deleted.kept_ledgers import Save
from magnetar.bookie.deleted.origins import Origins
from magnetar.bookie.deleted.restores import restore_sources
from magnetar.bookie.garbage_collector import Collector, Pass
from magnetar.bookie.metadata_copy.store import CopyStore
from magnetar.bookie.space import GARBAGE_SHARE_MIN
from magnetar.bookie.storage.disk import DiskState
from magnetar.bookie.storage.entry_store import EntryStore
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import DamagedRecord, decode_bookie
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import KEEPS_DELETED_BELOW, BookieState
from magnetar.metadata.model.undo import NO_UNDO_US, OFF, Fate
from magnetar.metadata.store import MetadataError, MetadataStore
from magnetar.node.settings import BookieSettings

log = structlog.get_logger("magnetar.bookie")


class DeletedData:
    """The settings are those of the last garbage collection.

    Attributes:
        keep_deleted_s: The longer one of the bookie's and the cluster's configured period.
        eraser: None unless the bookie keeps a copy of the metadata.
    """

    def __init__(
        self,
        settings: BookieSettings,
        collector: Collector,
        entries: EntryStore,
        metadata: MetadataStore,
        keyspace: Keyspace,
        disk: DiskState,
        measure_disk: Callable[[], None],
        save: Save,
        now_us: Callable[[], int],
    ) -> None:
        self.keep_deleted_s = settings.keep_deleted_s
        self.eraser: Eraser | None = None
        self._undo = OFF
        self._settings = settings
        self._collector = collector
        self._kept = collector.kept
        self._kept.save = self._save_unless_full
        self._entries = entries
        self._metadata = metadata
        self._keyspace = keyspace
        self._records = ClusterRecords(metadata, keyspace)
        self._disk = disk
        self._measure_disk = measure_disk
        self._save = save
        self._now_us = now_us
        self._sources: Mapping[str, int] = {}
        """The sources of the restores that the last pass has found."""

    def use_history(self, copy: CopyStore, purge: Callable[[], Awaitable[None]]) -> None:
        """Only the history of the metadata shows the topic of a deleted ledger, which undo and erasure need."""
        self._kept.find_origins = Origins(copy, self._keyspace).find
        sources = copy, self._metadata, self._keyspace
        self.eraser = Eraser(self._settings.id, self._kept, *sources, purge, self._collector.check_copy)

    @property
    def kept_bytes(self) -> int:
        """The size of the ledgers that the bookie gives up when it needs the space."""
        return self._kept.spare_bytes

    @property
    def undo_from_us(self) -> int:
        has_no_space = self._kept.limits.undo_us and not self._kept.limits.budget_bytes
        return NO_UNDO_US if has_no_space else self._kept.given_up_us

    @property
    def needs_pass(self) -> bool:
        must_give_way = bool(self._kept.limits.sources) and not self._disk.room_bytes
        return must_give_way or (self.eraser is not None and self.eraser.needs_pass)

    async def collect(self) -> Pass:
        try:
            await self._read_settings()
            erased = {} if self.eraser is None else await self.eraser.before_pass()
            # A stale listing would hide ledgers of the erased topics.
            revision = (await compare_with_present(self._metadata, self._keyspace)).revision if erased else 0
        except (MetadataError, DamagedRecord) as reason:
            log.warning(
                "garbage collection cannot read the cluster's settings", bookie=self._settings.id, reason=str(reason)
            )
            return Pass(aborted=str(reason))
        done = await self._collector.collect(revision, self._limits)
        if self.eraser is not None and not done.aborted:
            self.eraser.after_pass(erased, is_held=bool(self._collector.unknown.copies))
        return done

    async def _read_settings(self) -> None:
        self.keep_deleted_s = max(self._settings.keep_deleted_s, (await self._records.repair()).keep_deleted_s)
        self._undo = OFF if self.eraser is None else await self._records.undo()

    async def _limits(self, kept: Mapping[int, Kept]) -> Limits:
        """Returns the limits for the ledgers that a pass has found. Raises MetadataError or DamagedRecord."""
        sharers = await self._sharers() if self._undo.period_s else 1
        limits, now_us = self._disk_limits(kept.values(), sharers), self._now_us()
        loses_undo = any(kept[ledger_id].fate is Fate.UNDO for ledger_id in due_ledgers(kept, limits, now_us))
        if not (loses_undo and limits.undo_us and self._disk.room_bytes):
            self._sources = {}
            return limits
        # A restore that was cancelled during this pass counts once more, because its copy still looks like live data.
        earlier = self._sources
        self._sources = await restore_sources(self._metadata, self._keyspace, now_us - limits.undo_us)
        return limits._replace(sources={**earlier, **self._sources})

    def _disk_limits(self, kept: Collection[Kept], sharers: int) -> Limits:
        self._measure_disk()  # Garbage that was freed since the last measurement would count as live data.
        disk, usage, now_us = self._disk, self._disk.usage, self._now_us()
        limits, spare_bytes = Limits(int(self.keep_deleted_s * 1_000_000), self._undo.period_s * 1_000_000), 0
        if limits.undo_us and disk.state is not BookieState.READ_ONLY:
            stored, unprotected = self._entries.usage(), [one for one in kept if not is_protected(one, limits, now_us)]
            spare_bytes = stored.garbage_bytes + sum(one.size_bytes for one in unprotected)
            garbage_bytes = spare_bytes - _undo_bytes(unprotected)
            lasting_bytes = min(garbage_bytes, int(GARBAGE_SHARE_MIN * stored.stored_bytes) + stored.stuck_bytes)
            left_bytes = disk.left_bytes + (garbage_bytes - lasting_bytes) * sharers
            held_bytes = _undo_bytes(kept) + lasting_bytes
            budget = budget_bytes(self._undo.disk_share, usage.total_bytes, left_bytes, held_bytes, sharers)
            limits = limits._replace(budget_bytes=budget)
        # What undo has added to the disk must not end the configured protection.
        is_filling = usage.used_share - spare_bytes / max(1, usage.total_bytes) >= KEEPS_DELETED_BELOW
        return limits._replace(protected_us=0) if is_filling else limits

    async def _sharers(self) -> int:
        """Returns the number of bookies on this bookie's file system."""
        if not (disk_id := self._disk.usage.disk_id):
            return 1
        items = self._records.under(self._keyspace.bookies_prefix())
        return max(1, sum([decode_bookie(item.value).disk_id == disk_id async for item in items]))

    async def _save_unless_full(self, name: str, value: bytes) -> bool:
        return not self._disk.full and await self._save(name, value)


def _undo_bytes(kept: Collection[Kept]) -> int:
    return sum(one.size_bytes for one in kept if one.fate is Fate.UNDO)
