"""Admin handler for repair: its settings, and the copies that it still has to make."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace

from magnetar.broker.health.checks import unknown_copies
from magnetar.catalog.updates import RecordUpdater
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata.cluster.backup_archives import unknown_archives
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import decode_bookie, decode_copy, decode_loss, decode_repair, encode_repair
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyTask, RepairSettings
from magnetar.metadata.store import Delete, MetadataStore
from magnetar.node.authorization import Rule
from magnetar.node.declarations import rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.tier.location import InvalidLocation, open_store
from magnetar.tier.store import StoreError
from magnetar.v1 import metadata_pb2
from magnetar.v1 import repair_pb2 as pb

PROBLEMS_MAX = 20
LIST_ARCHIVES_S = 10.0
DELAY_S_MAX = 7 * 24 * 3600.0


class RepairAdmin:
    def __init__(self, store: MetadataStore, keyspace: Keyspace, tier: TierAccess) -> None:
        self._tier = tier
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)

    @rpc(
        "ConfigureRepair",
        needs=Rule.VIEW,
        changes=lambda request: not request.dry_run and _names_a_change(request),
        to_change=Rule.OPERATE,
    )
    async def configure_repair(
        self, request: pb.ConfigureRepairRequest, _context: Context
    ) -> pb.ConfigureRepairResponse:
        updater = RecordUpdater(self._store, self._keyspace, "setting", decode_repair, encode_repair, RepairSettings())
        only_reads = request.dry_run or not any(map(request.HasField, ("enabled", "delay_s", "bytes_per_s")))
        after, _ = await updater.update(
            self._keyspace.repair(), "repair", lambda before: _configured(before, request), dry_run=only_reads
        )
        if request.forget_unknown and not request.dry_run:
            await self._store.txn([], [Delete(self._keyspace.restored())])
        bookies = [decode_bookie(item.value) async for item in self._records.under(self._keyspace.bookies_prefix())]
        copies, size_bytes = unknown_copies(bookies)
        response = pb.ConfigureRepairResponse(
            unknown_copies=copies,
            unknown_bytes=size_bytes,
            forgets_unknown=request.forget_unknown,
            settings=metadata_pb2.RepairSettings(
                enabled=after.enabled, delay_s=after.delay_s, bytes_per_s=after.bytes_per_s
            ),
        )
        await self._add_copies(response)
        if request.forget_unknown:
            await self._add_unknown_archives(response)
        async for item in self._records.under(self._keyspace.losses_prefix()):
            loss = decode_loss(item.value)
            response.lost.add(bookie_id=loss.bookie_id, since_us=loss.since_us, given_up=loss.given_up)
        return response

    async def _add_unknown_archives(self, response: pb.ConfigureRepairResponse) -> None:
        await self._tier.refresh()
        if not (store_id := self._tier.record.store_id):
            return
        try:
            async with asyncio.timeout(LIST_ARCHIVES_S):
                objects = open_store(self._tier.location)
                async for folder in unknown_archives(self._store, self._keyspace, objects, store_id):
                    response.unknown_archives.append(folder.topic)
        except (StoreError, InvalidLocation, TimeoutError) as error:
            cause = str(error) or "the listing took too long"
            response.problems.append(f"there may be more unknown archives: see `magnetar tier list` (cause=`{cause}`)")

    async def _add_copies(self, response: pb.ConfigureRepairResponse) -> None:
        """Adds the number of pending copies for each reason, and why some of them are stalled."""
        waiting: Counter[int] = Counter()
        stalled: Counter[int] = Counter()
        async for item in self._records.under(self._keyspace.copies_prefix()):
            task = decode_copy(item.value)
            waiting[task.reason.value] += 1
            if task.problem:
                stalled[task.reason.value] += 1
                if task.replica_slot and task.replica_slot not in response.stalled_bookies:
                    response.stalled_bookies[task.replica_slot] = _problem(task)
                if len(response.problems) < PROBLEMS_MAX:
                    response.problems.append(_problem(task))
        if (unnamed := stalled.total() - len(response.problems)) > 0:
            response.problems.append(f"and {unnamed} more")
        for reason, copies in sorted(waiting.items()):
            response.copies.add(reason=reason, copies=copies, stalled=stalled[reason])


def _names_a_change(request: pb.ConfigureRepairRequest) -> bool:
    return request.forget_unknown or any(map(request.HasField, ("enabled", "delay_s", "bytes_per_s")))


def _configured(before: RepairSettings, request: pb.ConfigureRepairRequest) -> RepairSettings:
    after = before
    if request.HasField("enabled"):
        after = replace(after, enabled=request.enabled)
    if request.HasField("delay_s"):
        if not 0 <= request.delay_s <= DELAY_S_MAX:
            raise invalid_argument(f"the delay must be 0 to {DELAY_S_MAX:g} seconds (delay_s=`{request.delay_s:g}`)")
        after = replace(after, delay_s=request.delay_s)
    if request.HasField("bytes_per_s"):
        if not request.bytes_per_s:
            raise invalid_argument("repair would never finish at a rate of zero: switch it off instead")
        after = replace(after, bytes_per_s=request.bytes_per_s)
    return after


def _problem(task: CopyTask) -> str:
    replica = f"the copy on {task.replica_slot}" if task.replica_slot else "a vacant replica slot"
    return f"ledger {task.ledger_id}, {replica}: {task.problem}"
