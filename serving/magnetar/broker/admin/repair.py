"""Admin handlers for the copies that bookies make by themselves: the settings and state of repair and balancing."""

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from magnetar.broker.health.checks import unknown_copies
from magnetar.catalog.updates import RecordUpdater
from magnetar.ledger.transport.bookie_rpc import Pace
from magnetar.ledger.transport.bookie_wire import pace_message
from magnetar.managed_log.tier_access import TierAccess
from magnetar.metadata import listing
from magnetar.metadata.cluster.backup_archives import unknown_archives
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.balancing import (
    BalancingSettings,
    BalancingState,
    BalancingStatus,
    decode_settings,
    decode_status,
    encode_settings,
    encode_status,
)
from magnetar.metadata.model.codec import decode_bookie, decode_loss, decode_repair, encode_repair
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import NEW_COPY, VACANT, CopyTask, OperationState, RepairSettings
from magnetar.metadata.store import Delete, MetadataStore, Put, absent
from magnetar.node.authorization import Rule
from magnetar.node.declarations import rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.repair.audit_task import ELECTION
from magnetar.repair.rebalance.operation_records import OperationRecords
from magnetar.repair.rebalance.operation_txns import number
from magnetar.tier.location import InvalidLocation, open_store
from magnetar.tier.store import StoreError
from magnetar.v1 import metadata_pb2, rebalance_pb2
from magnetar.v1 import repair_pb2 as pb

PROBLEMS_MAX = 20
LIST_ARCHIVES_S = 10.0
BALANCING_BYTES_PER_S_MAX = 10**12
DELAY_S_MAX = 7 * 24 * 3600.0
_SETTINGS = "enabled", "delay_s", "bytes_per_s", "keep_deleted_s"


class RepairAdmin:
    """`paces` is kept up to date with the pace of each bookie."""

    def __init__(
        self, store: MetadataStore, keyspace: Keyspace, tier: TierAccess, paces: Mapping[str, Pace] | None = None
    ) -> None:
        self._paces = {} if paces is None else paces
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
        only_reads = request.dry_run or not any(map(request.HasField, _SETTINGS))
        after, _ = await updater.update(
            self._keyspace.repair(), "repair", lambda before: _configured(before, request), dry_run=only_reads
        )
        if request.forget_unknown and not request.dry_run:
            await self._store.txn([], [Delete(self._keyspace.restored())])
        bookies = [decode_bookie(item.value) async for item in self._records.under(self._keyspace.bookies_prefix())]
        copies, size_bytes = unknown_copies(bookies)
        is_uncounted = any(bookie.unknown_uncounted for bookie in bookies)
        response = pb.ConfigureRepairResponse(
            unknown_copies=copies,
            unknown_bytes=size_bytes,
            unknown_uncounted=is_uncounted and await self._store.get(self._keyspace.restored()) is not None,
            forgets_unknown=request.forget_unknown,
            settings=metadata_pb2.RepairSettings.FromString(encode_repair(after)),
        )
        tasks = [stored.task for stored in await self._records.copy_tasks()]
        _add_copies(response, tasks)
        if request.forget_unknown:
            await self._add_unknown_archives(response)
        async for item in self._records.under(self._keyspace.losses_prefix()):
            loss = decode_loss(item.value)
            response.lost.add(bookie_id=loss.bookie_id, since_us=loss.since_us, given_up=loss.given_up)
        await self._add_progress(response, tasks)
        return response

    async def _add_progress(self, response: pb.ConfigureRepairResponse, tasks: Collection[CopyTask]) -> None:
        """Adds the paces, the drains and the remaining time. Only a part of the remaining copies has tasks."""
        async for item in self._records.under(self._keyspace.bookie_drains_prefix()):
            bookie = self._keyspace.parse_bookie_drain(item.key)
            response.draining[bookie] = await self._count_ledgers(bookie)
        paces = dict(self._paces)
        for bookie, pace in paces.items():
            if pace.work:
                response.paces[bookie].CopyFrom(pace_message(pace))
        if not (copies_per_s := sum(pace.copies_per_s for pace in paces.values())):
            return
        emptied = {one.bookie_id: await self._count_ledgers(one.bookie_id) for one in response.lost if one.given_up}
        emptied.update(response.draining)
        left = sum(emptied.values()) + sum(pace.unchecked for pace in paces.values())
        left += sum(not task.operation and task.replica_slot not in emptied for task in tasks)
        if left := max(left, await self._moves_left()):  # The moves may be those that empty a bookie.
            response.eta_s = left / copies_per_s

    async def _count_ledgers(self, bookie: str) -> int:
        return sum([len(page.items) async for page in listing.pages(self._store, self._keyspace.index_prefix(bookie))])

    async def _moves_left(self) -> int:
        operations = [one.operation for one in await OperationRecords(self._store, self._keyspace).copy_operations()]
        running = [one for one in operations if one.state is OperationState.RUNNING]
        return sum(one.moves - one.moves_done - one.moves_skipped for one in running)

    @rpc(
        "ConfigureBalancing",
        needs=Rule.VIEW,
        changes=lambda request: not request.dry_run and bool(_balancing_changes(request)),
        to_change=Rule.OPERATE,
    )
    async def configure_balancing(
        self, request: rebalance_pb2.ConfigureBalancingRequest, _context: Context
    ) -> rebalance_pb2.ConfigureBalancingResponse:
        store, keys, changes = self._store, self._keyspace, _balancing_changes(request)
        if not 0 <= request.delay_s <= DELAY_S_MAX:
            raise invalid_argument(f"the delay must be from 0 seconds to 7 days (delay_s=`{request.delay_s}`)")
        if not 0 < changes.get("bytes_per_s", 1) <= BALANCING_BYTES_PER_S_MAX:
            raise invalid_argument("the throttle must be above zero and at most 1TB/s: use --off to stop balancing")
        if request.adaptive:
            changes["bytes_per_s"] = None
        if request.enabled:
            changes["resumed_after"] = max(map(number, await OperationRecords(store, keys).operations()), default=0)
        updater = RecordUpdater(store, keys, "setting", decode_settings, encode_settings, BalancingSettings())
        settings, _ = await updater.update(
            keys.balancing(), "balancing", lambda old: replace(old, **changes), dry_run=request.dry_run or not changes
        )
        if changes and not request.dry_run and settings == BalancingSettings():
            # The defaults are stored too, because they show that an operator has chosen to leave balancing off.
            await store.txn([absent(keys.balancing())], [Put(keys.balancing(), encode_settings(settings))])
        status = await self._balancing_status(settings, is_resumed=request.enabled)
        return rebalance_pb2.ConfigureBalancingResponse(
            settings=rebalance_pb2.BalancingSettings.FromString(encode_settings(settings)),
            status=rebalance_pb2.BalancingStatus.FromString(encode_status(status)),
        )

    async def _balancing_status(self, settings: BalancingSettings, is_resumed: bool) -> BalancingStatus:
        """Returns the status that the balancer has stored, unless that is known to be out of date."""
        if not settings.enabled:
            return BalancingStatus(BalancingState.OFF, "turn it on with `magnetar rebalance auto --on`")
        if await self._store.get(self._keyspace.election(ELECTION)) is None:
            return BalancingStatus(reason="no bookie has been elected to run it")
        found = await self._store.get(self._keyspace.balancing_status())
        status = BalancingStatus() if found is None else decode_status(found.value)
        is_outdated = status.state is BalancingState.OFF or (is_resumed and status.state is BalancingState.HELD)
        return BalancingStatus() if is_outdated else status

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


def _add_copies(response: pb.ConfigureRepairResponse, tasks: Collection[CopyTask]) -> None:
    """Adds the number of pending copies for each reason, and why some of them are stalled."""
    waiting: Counter[int] = Counter()
    stalled: Counter[int] = Counter()
    for task in tasks:
        waiting[task.reason.value] += 1
        if task.problem:
            stalled[task.reason.value] += 1
            if task.replica_slot not in (VACANT, NEW_COPY, *response.stalled_bookies):
                response.stalled_bookies[task.replica_slot] = _problem(task)
            if len(response.problems) < PROBLEMS_MAX:
                response.problems.append(_problem(task))
    if (unnamed := stalled.total() - len(response.problems)) > 0:
        response.problems.append(f"and {unnamed} more")
    for reason, copies in sorted(waiting.items()):
        response.copies.add(reason=reason, copies=copies, stalled=stalled[reason])


def _names_a_change(request: pb.ConfigureRepairRequest) -> bool:
    return request.forget_unknown or any(map(request.HasField, _SETTINGS))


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
        after = replace(after, bytes_per_s=None if request.adaptive else request.bytes_per_s)
    if request.HasField("keep_deleted_s"):
        if request.keep_deleted_s > DELAY_S_MAX:
            raise invalid_argument(f"deleted data is kept for at most 7 days (seconds=`{request.keep_deleted_s}`)")
        after = replace(after, keep_deleted_s=request.keep_deleted_s)
    return after


def _problem(task: CopyTask) -> str:
    unnamed = {VACANT: "a vacant replica slot", NEW_COPY: "a new copy"}
    replica = unnamed.get(task.replica_slot, f"the copy on {task.replica_slot}")
    return f"ledger {task.ledger_id}, {replica}: {task.problem}"


def _balancing_changes(request: rebalance_pb2.ConfigureBalancingRequest) -> dict[str, Any]:
    return {field.name: value for field, value in request.ListFields() if field.name not in ("dry_run", "adaptive")}
