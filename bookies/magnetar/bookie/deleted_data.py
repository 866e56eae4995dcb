"""Runs the garbage collector under the cluster's settings for deleted data. `deleted/expiry.py` has the rules."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import structlog

from magnetar.bookie.deleted.erasures import Eraser
from magnetar.bookie.deleted.expiry import Limits, budget_bytes
from magnetar.bookie.deleted.kept_ledgers import Save
from magnetar.bookie.deleted.origins import Origins
from magnetar.bookie.garbage_collector import Collector, Pass
from magnetar.bookie.metadata_copy.store import CopyStore
from magnetar.bookie.storage.disk import DiskState
from magnetar.bookie.storage.entry_store import EntryStore
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.feature_level import read_level
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import DamagedRecord, decode_bookie
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import FEATURE_LEVELS, UNDO
from magnetar.metadata.model.records import KEEPS_DELETED_BELOW, BookieState
from magnetar.metadata.model.undo import NO_UNDO_US, OFF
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
        save: Save,
    ) -> None:
        self.keep_deleted_s = settings.keep_deleted_s
        self.eraser: Eraser | None = None
        self._undo = OFF
        self._settings = settings
        self._collector = collector
        self._kept = collector.kept
        self._entries = entries
        self._metadata = metadata
        self._keyspace = keyspace
        self._records = ClusterRecords(metadata, keyspace)
        self._disk = disk
        self._save = save

    def use_history(self, copy: CopyStore, purge: Callable[[], Awaitable[None]]) -> None:
        """Only the history of the metadata shows the topic of a deleted ledger, which undo and erasure need."""
        assert self._collector.check_copy is not None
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
        return self.eraser is not None and self.eraser.needs_pass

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
        done = await self._collector.collect(at_least=revision)
        if self.eraser is not None and not done.aborted:
            self.eraser.after_pass(erased, is_held=bool(self._collector.unknown.copies))
        return done

    async def _read_settings(self) -> None:
        self.keep_deleted_s = max(self._settings.keep_deleted_s, (await self._records.repair()).keep_deleted_s)
        if self._kept.save is None and await read_level(self._metadata, self._keyspace) >= FEATURE_LEVELS[UNDO]:
            self._kept.save = self._save_unless_full
        self._undo = OFF if self.eraser is None else await self._records.undo()
        disk, usage = self._disk, self._disk.usage
        is_read_only, budget, spare_bytes = disk.state is BookieState.READ_ONLY, 0, 0
        if self._undo.period_s and not is_read_only:
            garbage_bytes = self._entries.usage().garbage_bytes
            held_bytes, spare_bytes = self._kept.undo_bytes + garbage_bytes, self.kept_bytes + garbage_bytes
            budget = budget_bytes(
                self._undo.disk_share, usage.total_bytes, disk.left_bytes, held_bytes, await self._sharers()
            )
        # What undo has added to the disk must not end the configured protection.
        is_filling = usage.used_share - spare_bytes / max(1, usage.total_bytes) >= KEEPS_DELETED_BELOW
        self._collector.keep_deleted_us = 0 if is_filling else int(self.keep_deleted_s * 1_000_000)
        self._kept.limits = Limits(self._collector.keep_deleted_us, self._undo.period_s * 1_000_000, budget)

    async def _sharers(self) -> int:
        """Returns the number of bookies on this bookie's file system."""
        if not (disk_id := self._disk.usage.disk_id):
            return 1
        items = self._records.under(self._keyspace.bookies_prefix())
        return max(1, sum([decode_bookie(item.value).disk_id == disk_id async for item in items]))

    async def _save_unless_full(self, name: str, value: bytes) -> bool:
        return not self._disk.full and await self._save(name, value)
