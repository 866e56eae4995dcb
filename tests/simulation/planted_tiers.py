"""Planted bugs in tiered storage. See `planted.py`."""

from collections.abc import Callable
from copy import copy
from dataclasses import replace
from functools import partialmethod
from typing import Any

from simulation.bucket import Bucket

from magnetar.broker.tier import claims, sweep_task
from magnetar.broker.tier.descriptions import UploadPreparation
from magnetar.broker.tier.sweep_task import Sweeper
from magnetar.managed_log import offloading_task
from magnetar.managed_log.archive_reads import ArchiveReads
from magnetar.managed_log.errors import ArchiveDamaged, OffsetTrimmed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.offloading import beginning_with
from magnetar.managed_log.offloading_task import Offloader
from magnetar.managed_log.segments.chain import drop_oldest
from magnetar.managed_log.tiered_reads import TieredReads
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.tier.objects import decode_head
from magnetar.tier.survey import ShardObjects


async def _nothing(*_: Any) -> None:
    return None


def evict_before_commit() -> None:
    commit = Offloader._commit

    async def planted(self: Offloader, folder: Any, header: Any) -> None:
        def build(record: Any) -> ShardChange | None:
            if not record.segments or record.segments[0].end_offset != header.end_offset:
                return None
            return ShardChange(drop_oldest(record, record.segments, 1).record)

        await self._shard.change(build)
        await commit(self, folder, header)

    Offloader._commit = planted


def no_verification() -> None:
    async def planted(self: Offloader, name: str, built: bytes) -> Any:
        return decode_head(built).header

    Offloader._verify = planted


def evict_without_checksums() -> None:
    ShardObjects.damage = _nothing


def delete_after_a_failed_commit() -> None:
    commit = Offloader._commit

    async def planted(self: Offloader, folder: Any, header: Any) -> None:
        try:
            await commit(self, folder, header)
        except BaseException:
            await self._tier.delete(folder.object(header.shard_id, header.number))
            raise

    Offloader._commit = planted


def commit_that_ignores_a_trim() -> None:
    def planted(record: Any, header: Any, created_us: int) -> Any:
        archive = record.archive or replace(beginning_with(record.archive, header), topic_created_us=created_us)
        end_bytes = header.bytes_before + header.payload_bytes
        archive = replace(archive, end_offset=header.end_offset, end_time_us=header.last_time_us, end_bytes=end_bytes)
        return replace(archive, next=header.number + 1)

    offloading_task.with_object = planted


def unconditional_put() -> None:
    Bucket.create = partialmethod(Bucket.create, overwrites=True)


def records_read_before_the_listing() -> None:
    """Each sweep uses the shards' records that the previous sweep read at its end."""
    sweep, read, earlier = Sweeper.sweep, Sweeper._read, {}

    async def planted_sweep(self: Sweeper) -> None:
        await sweep(self)
        earlier[self] = {one.key: one.value for one in (await self._metadata.range(self._keyspace.root)).items}

    async def planted_read(self: Sweeper, key: str) -> Any:
        value, is_restored = await read(self, key)
        return earlier[self].get(key) if self in earlier else value, is_restored

    Sweeper.sweep = planted_sweep
    Sweeper._read = planted_read


def sweep_while_restored() -> None:
    plan = sweep_task.plan_sweep
    sweep_task.plan_sweep = lambda *arguments, is_restored: plan(*arguments, is_restored=False)


def every_claim_holds() -> None:
    async def planted(tier: Any, record: Any) -> None:
        name = claims.claim_name(record.store_id, record.claim)
        await tier.create(name, b"")
        times = [found.created_us async for found in tier.list(claims.claims_prefix(record.store_id))]
        current, same = await tier.confirm()
        after = copy(current)
        after.held_claim, after.held_us = current.claim, max(times)
        await tier.change(after, same)

    claims.finish_claim = planted


def age_by_a_wrong_clock() -> None:
    ManagedLog.expiry_time_us = ManagedLog.age_time_us


def no_sweep() -> None:
    Sweeper.sweep = _nothing


def child_uploads_first() -> None:
    UploadPreparation._check_ancestors = _nothing


def last_time_read_from_the_archive() -> None:
    initialize = ManagedLog.__init__

    def planted_init(self: ManagedLog, *arguments: Any) -> None:
        initialize(self, *arguments)
        self._appender._last_time_known &= not self.record.archive

    find = ManagedLog._find_last_time

    async def planted_find(self: ManagedLog) -> int:
        is_evicted = self.record.archive and not self.record.segments
        return await self.publish_time_of(self.end_offset - 1) if is_evicted else await find(self)

    ManagedLog.__init__ = planted_init
    ManagedLog._find_last_time = planted_find


def missing_object_reported_as_trimmed() -> None:
    read = ArchiveReads.read

    async def planted(self: ArchiveReads, offset: int, **options: Any) -> Any:
        try:
            return await read(self, offset, **options)
        except ArchiveDamaged:
            raise OffsetTrimmed(offset, offset + 1) from None

    ArchiveReads.read = planted


def eviction_reported_as_trimmed() -> None:
    TieredReads.read = lambda reads, offset, **options: reads._bookies.read(offset, **options)


def time_lookup_on_bookies_only() -> None:
    TieredReads.offset_at = lambda reads, time_us: reads._bookies.offset_at(time_us)


PLANTS: dict[str, Callable[[], None]] = {
    "evict before commit": evict_before_commit,
    "no verification": no_verification,
    "evict without checksums": evict_without_checksums,
    "delete after a failed commit": delete_after_a_failed_commit,
    "commit that ignores a trim": commit_that_ignores_a_trim,
    "unconditional put": unconditional_put,
    "records read before the listing": records_read_before_the_listing,
    "sweep while restored": sweep_while_restored,
    "a copy sweeps": every_claim_holds,
    "age by a wrong clock": age_by_a_wrong_clock,
    "no sweep": no_sweep,
    "child uploads first": child_uploads_first,
    "last time read from the archive": last_time_read_from_the_archive,
    "missing object reported as trimmed": missing_object_reported_as_trimmed,
    "eviction reported as trimmed": eviction_reported_as_trimmed,
    "time lookup on bookies only": time_lookup_on_bookies_only,
}
