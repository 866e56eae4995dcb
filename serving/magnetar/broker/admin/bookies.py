"""Admin handlers for bookies: list, drain, cordon, decommission, maintenance and lost disks.

Draining a bookie moves all its ledgers to other bookies. A drain is a record in the metadata store, which the auditor
(the bookie elected to coordinate repair) and the shard owners watch. Any broker can write the record, and the drain
continues even if that broker exits. A cordon is such a record too. The bookie watches it, and all other servers learn
of it from the bookie's registration.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Mapping, Sequence
from dataclasses import replace
from functools import partial

from magnetar.broker.health.cordons import cordon_drawbacks
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.catalog.placement import CLUSTER, read_promises, replication_scopes
from magnetar.catalog.updates import RecordUpdater
from magnetar.ledger.placement.ensemble import unreachable
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.linearizable import read_present
from magnetar.metadata.deletion import deleting
from magnetar.metadata.model.codec import (
    decode_bookie,
    decode_cookie,
    decode_loss,
    decode_repair,
    encode_cookie,
    encode_drain,
    encode_repair,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    NO_ENTRY,
    REPAIRED,
    BookieRegistration,
    BookieState,
    Drain,
    LedgerRecord,
    RepairSettings,
    Replicas,
)
from magnetar.metadata.store import Compare, Delete, KeyValue, MetadataStore, Operation, Put, absent, exists, unchanged
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument, unavailable
from magnetar.node.wording import number_of
from magnetar.repair.reachability import not_reached
from magnetar.repair.rebalance.computing import compute
from magnetar.repair.rebalance.drain_space import DrainSpace, drain_space
from magnetar.repair.rebalance.operation_records import OperationRecords
from magnetar.repair.rebalance.planner import FREE_SHARE_MIN
from magnetar.v1 import admin_pb2, repair_pb2

MAINTENANCE_S_MAX = 7 * 24 * 3600
DRAINS_AT_ONCE_MAX = 32
"""The drains or cordons of one request start in one transaction."""


async def _no_rates() -> Mapping[str, int]:
    return {}


class BookieAdmin:
    """Handles admin requests for bookies.

    Args:
        replicas: The quorums that apply if no policy sets any.
        open_bytes: Returns the bytes that each bookie stores in open ledgers, and the bytes of each counted shard.
        write_rates: Returns the bytes per second that the bookies report to be writing.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        replicas: Replicas,
        now_us: Callable[[], int],
        open_bytes: Callable[[], Awaitable[tuple[Mapping[str, int], Mapping[int, int]]]],
        write_rates: Callable[[], Awaitable[Mapping[str, int]]] = _no_rates,
    ) -> None:
        self._write_rates = write_rates
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._replicas = replicas
        self._now_us = now_us
        self.open_bytes = open_bytes

    @rpc("ListBookies", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def list_bookies(
        self, _request: admin_pb2.ListBookiesRequest, _context: Context
    ) -> admin_pb2.ListBookiesResponse:
        registered = await self._registered()
        known = set(registered)
        async for item in self._records.under(self._keyspace.cookies_prefix()):
            known.add(self._keyspace.parse_cookie(item.key))
        (open_bytes, counted), rates = await asyncio.gather(self.open_bytes(), self._write_rates())
        held = Counter(open_bytes)
        ledgers: Counter[str] = Counter()
        async for item in self._records.under(self._keyspace.index_prefix()):
            ledgers[self._keyspace.parse_index(item.key)[0]] += 1
        async for ledger in self._records.closed_ledgers():
            held.update(ledger.record.bytes_held())
        response = admin_pb2.ListBookiesResponse(
            bookies=[_bookie(one, registered.get(one), ledgers[one], held[one]) for one in sorted(known | set(ledgers))]
        )
        for bookie in response.bookies:
            if bookie.state and bookie.bookie_id in rates:
                bookie.write_bytes_per_s = rates[bookie.bookie_id]
        await self._add_drains_and_copies(response)
        await self._add_absences(response)
        await self._mark_uncounted(response, counted)
        return response

    async def _add_absences(self, response: admin_pb2.ListBookiesResponse) -> None:
        """Adds the end of each maintenance, and the last address and rack of each lost bookie."""
        maintenance = (await self._records.repair()).in_maintenance(self._now_us())
        found = [decode_loss(item.value) async for item in self._records.under(self._keyspace.losses_prefix())]
        losses = {loss.bookie_id: loss for loss in found}
        for bookie in response.bookies:
            bookie.maintenance_until_us = maintenance.get(bookie.bookie_id, 0)
            if not bookie.state and (loss := losses.get(bookie.bookie_id)) is not None:
                bookie.address, bookie.rack = loss.address, loss.rack

    async def _mark_uncounted(self, response: admin_pb2.ListBookiesResponse, counted: Container[int]) -> None:
        """Marks the bookies that have an open segment of a shard that was not counted."""
        newest, members = set[int](), dict[int, frozenset[str]]()
        async for record in self._records.shards():
            if record.shard_id in counted:
                continue
            if isinstance(record, LedgerRecord):
                members[record.ledger_id] = record.bookies()
            else:
                newest.update(segment.ledger_id for segment in record.segments[-1:])
        incomplete = {bookie for ledger_id in newest for bookie in members.get(ledger_id, ())}
        for bookie in response.bookies:
            bookie.bytes_incomplete = bookie.bookie_id in incomplete

    async def _add_drains_and_copies(self, response: admin_pb2.ListBookiesResponse) -> None:
        """Adds whether each bookie is drained or cordoned, and how many of its replicas still have to be copied."""
        drained, cordoned = await self._drained(), await self._records.cordoned()
        copies = Counter(
            [self._keyspace.parse_copy(i.key)[1] async for i in self._records.under(self._keyspace.copies_prefix())]
        )
        for bookie in response.bookies:
            bookie.draining = bookie.bookie_id in drained
            bookie.cordoned = bookie.bookie_id in cordoned
            bookie.copies = copies[bookie.bookie_id]

    @rpc("DrainBookie", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def drain(self, request: repair_pb2.DrainBookieRequest, _context: Context) -> repair_pb2.DrainBookieResponse:
        """Drains one or more bookies. This fails if `check_drain` does for those that are not drained yet."""
        bookies, new = sorted(set(request.bookie_ids)) or [request.bookie_id], []
        if len(bookies) > DRAINS_AT_ONCE_MAX:
            raise invalid_argument(
                f"at most {DRAINS_AT_ONCE_MAX} drains can start together: drain some of the bookies by their ids "
                f"(bookies=`{len(bookies)}`)"
            )
        for bookie in bookies:
            key = self._drain_key(bookie)
            await self._check_known(bookie)
            if await self._store.get(key) is None or await self._read(key, request.dry_run) is None:
                new.append(bookie)
        compares, warnings = await self.check_drain(new) if new else ([], await self._rack_warnings(bookies))
        ledgers = sum([await self._count_ledgers(bookie) for bookie in bookies])
        if new and not request.dry_run:
            await self._change(
                compares, [Put(self._drain_key(one), encode_drain(Drain(one, self._now_us()))) for one in new]
            )
        warning = "; ".join(warnings) if ledgers else ""
        return repair_pb2.DrainBookieResponse(changed=bool(new), ledgers=ledgers, warning=warning)

    async def check_drain(self, bookies: Sequence[str]) -> tuple[list[Compare], list[str]]:
        """Raises RpcError if the other bookies would be too few for new ledgers, or have no room for the copies.

        Returns the conditions for starting the drains, and warnings. The conditions verify that those other bookies are
        still available. If two simultaneous drains would leave too few bookies, one of them fails.
        """
        keys, compares = self._keyspace, []
        for bookie in bookies:
            compares += [absent(self._drain_key(bookie)), exists(keys.cookie(bookie))]
            await self._check_known(bookie)
        registered = await self._registered()
        staying = [registered[name] for name in await self._staying(registered, bookies)]
        needed: set[str] = set()
        scopes = await replication_scopes(self._store, keys, self._replicas)
        for wanted, scope in scopes.items():
            needed.update(_needed_for(wanted, scope, staying, ", ".join(bookies)))
        for other in sorted(needed):
            compares += [absent(keys.bookie_drain(other)), exists(keys.bookie(other))]
        space, warnings = await self._check_space(bookies), await self._rack_warnings(bookies)
        if space.crowded and not warnings:
            warnings.append(f"{number_of(space.crowded, 'segment')} will be in fewer racks: add a bookie or disk space")
        if space.on_fewer_hosts and not warnings:
            warnings.append(f"{number_of(space.on_fewer_hosts, 'segment')} will be on fewer hosts: add a bookie first")
        if space.too_wide:
            warnings.insert(
                0,
                f"the drain cannot finish, because {number_of(space.too_wide, 'older segment')} would need more "
                "bookies than remain, and a segment's number of copies is never lowered: start another bookie, or wait "
                "until retention deletes them",
            )
        for name, brokers in sorted(unreachable(registered.values()).items()):
            if name not in bookies:
                warnings.append(f"{not_reached(name, brokers)}, so it receives nothing")
        warnings += cordon_drawbacks(staying, await self._records.cordoned(), scopes)
        if space.fullest[0] > 1 - FREE_SHARE_MIN:
            warnings.append(f"little disk space will be left: {space.fullest[1]} will be {space.fullest[0]:.0%} full")
        return compares, warnings

    async def _check_space(self, bookies: Sequence[str]) -> DrainSpace:
        leaving = {*bookies, *await self._drained()}
        open_bytes, _ = await self.open_bytes()
        snapshot = await OperationRecords(self._store, self._keyspace).snapshot(ledgers=(), on=leaving)
        space = await compute(partial(drain_space, leaving=leaving), replace(snapshot, open_bytes=open_bytes))
        if space.short_bytes:
            raise operation_refused(
                "the other bookies have too little disk space for the data: start another bookie or free some space "
                f"first (bookie=`{', '.join(bookies)}` missing_bytes=`{space.short_bytes}`)"
            )
        return space

    async def _rack_warnings(self, bookies: Sequence[str]) -> list[str]:
        registered = await self._registered()
        staying = await self._staying(registered, bookies)
        scopes = await replication_scopes(self._store, self._keyspace, self._replicas)
        racks, leaving = {registered[name].rack for name in staying}, dict[str, list[str]]()
        if len(racks) >= max(wanted.replicas.ensemble_size for wanted in scopes):
            return []
        for name in bookies:
            if name in registered and registered[name].rack not in racks:
                leaving.setdefault(registered[name].rack, []).append(name)
        return [_rack_warning(rack, names) for rack, names in leaving.items()]

    @rpc("UndrainBookie", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def undrain(
        self, request: repair_pb2.UndrainBookieRequest, _context: Context
    ) -> repair_pb2.UndrainBookieResponse:
        bookie, key = request.bookie_id, self._drain_key(request.bookie_id)
        await self._check_known(bookie)
        found = await self._store.get(key) or await self._read(key, request.dry_run)
        if found is not None and not request.dry_run:
            async with deleting(self._store, key, found.mod_revision):
                await self._change([unchanged(key, found.mod_revision)], [Delete(key)])
        ledgers = await self._count_ledgers(bookie)
        return repair_pb2.UndrainBookieResponse(changed=found is not None, ledgers=ledgers)

    @rpc("CordonBookies", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def cordon(
        self, request: repair_pb2.CordonBookiesRequest, _context: Context
    ) -> repair_pb2.CordonBookiesResponse:
        """Cordons all of the bookies, or none. Too few other bookies are only a warning, because placement copes."""
        keys, found = self._keyspace, await self._cordons(request)
        new = [name for name, stored in found.items() if stored is None]
        drained, scopes = await self._drained(), await replication_scopes(self._store, keys, self._replicas)
        staying = [one for name, one in (await self._registered()).items() if name not in drained]
        warning = "; ".join(cordon_drawbacks(staying, {*await self._records.cordoned(), *found}, scopes))
        ledgers = {name: await self._count_ledgers(name) for name in found}
        if new and not request.dry_run:
            await self._change([exists(keys.cookie(name)) for name in new], [Put(keys.cordon(one), b"") for one in new])
        return repair_pb2.CordonBookiesResponse(changed=new, ledgers=ledgers, warning=warning)

    @rpc("UncordonBookies", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def uncordon(
        self, request: repair_pb2.UncordonBookiesRequest, _context: Context
    ) -> repair_pb2.UncordonBookiesResponse:
        found = await self._cordons(request)
        ending = {name: stored for name, stored in found.items() if stored is not None}
        ledgers = {name: await self._count_ledgers(name) for name in found}
        if ending and not request.dry_run:
            await self._change([], [Delete(stored.key) for stored in ending.values()])
        return repair_pb2.UncordonBookiesResponse(changed=ending, ledgers=ledgers)

    async def _cordons(
        self, request: repair_pb2.CordonBookiesRequest | repair_pb2.UncordonBookiesRequest
    ) -> dict[str, KeyValue | None]:
        """Returns the stored cordon of each bookie of the request. Raises RpcError if one of them is unknown."""
        bookies = sorted(set(request.bookie_ids))
        if not 0 < len(bookies) <= DRAINS_AT_ONCE_MAX:
            raise invalid_argument(
                f"between 1 and {DRAINS_AT_ONCE_MAX} cordons can change together: name some of the bookies by their "
                f"ids (bookies=`{len(bookies)}`)"
            )
        for bookie in bookies:
            self._drain_key(bookie)
            await self._check_known(bookie)
        return {name: await self._read(self._keyspace.cordon(name), request.dry_run) for name in bookies}

    @rpc("DecommissionBookie", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def decommission(
        self, request: repair_pb2.DecommissionBookieRequest, _context: Context
    ) -> repair_pb2.DecommissionBookieResponse:
        """Deletes the bookie's cookie (its identity record), and its drain, cordon and loss records.

        A broker that has not yet seen the bookie's session end may place a new ledger on it meanwhile. The auditor then
        treats the bookie as lost, because it has no cookie.
        """
        bookie, keys = request.bookie_id, self._keyspace
        self._drain_key(bookie)
        cookie = await self._check_known(bookie)
        ledgers = await self._count_ledgers(bookie)
        if ledgers:
            raise operation_refused(
                f"the bookie still stores data: drain it first with `magnetar bookies drain {bookie}`; if it is lost, "
                f"wait until repair has re-replicated its ledgers (bookie=`{bookie}` ledgers=`{ledgers}`)"
            )
        if await self._store.get(keys.bookie(bookie)) is not None:
            raise operation_refused(f"the bookie is running: stop it permanently first (bookie=`{bookie}`)")
        if not request.dry_run:
            compares = [unchanged(keys.cookie(bookie), cookie), absent(keys.bookie(bookie))]
            deletions = [Delete(keys.cookie(bookie)), Delete(keys.bookie_drain(bookie)), Delete(keys.loss(bookie))]
            async with deleting(self._store, keys.cookie(bookie), cookie):
                await self._change(compares, [*deletions, Delete(keys.cordon(bookie))])
        return repair_pb2.DecommissionBookieResponse()

    @rpc("ForgetDisk", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def forget_disk(
        self, request: repair_pb2.ForgetDiskRequest, _context: Context
    ) -> repair_pb2.ForgetDiskResponse:
        """Declares a stopped bookie's data directory lost, so that the bookie may start once with an empty
        directory.
        """
        bookie, keys = request.bookie_id, self._keyspace
        self._drain_key(bookie)
        revision = await self._check_known(bookie)
        found = await self._read(keys.cookie(bookie), request.dry_run)
        if await self._store.get(keys.bookie(bookie)) is not None:
            raise operation_refused(
                f"the bookie is running, so its disk is not lost: stop it first (bookie=`{bookie}`)"
            )
        if found is not None and not request.dry_run:
            abandoned = replace(decode_cookie(found.value), directory_id=REPAIRED)
            compares = [unchanged(keys.cookie(bookie), revision), absent(keys.bookie(bookie))]
            await self._change(compares, [Put(keys.cookie(bookie), encode_cookie(abandoned))])
        ledgers, last_copies = await self._count_ledgers(bookie), await self._count_last_copies(bookie)
        return repair_pb2.ForgetDiskResponse(ledgers=ledgers, last_copies=last_copies)

    async def _count_last_copies(self, bookie: str) -> int:
        running = await self._registered()
        return len({one.ledger_id async for one in self._ledgers_of(bookie) if _has_last_copy(one, bookie, running)})

    async def _ledgers_of(self, bookie: str) -> AsyncIterator[LedgerRecord]:
        """Yields the bookie's ledgers, except empty closed ones. A ledger that is closed meanwhile may come twice."""
        async for record in self._records.shards():
            if isinstance(record, LedgerRecord) and bookie in record.bookies():
                yield record
        async for stored in self._records.closed_ledgers():
            if stored.record.last_entry != NO_ENTRY and bookie in stored.record.bookies():
                yield stored.record

    @rpc("SetMaintenance", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def set_maintenance(
        self, request: repair_pb2.SetMaintenanceRequest, _context: Context
    ) -> repair_pb2.SetMaintenanceResponse:
        """Records until when repair waits for the bookie (see `repair/audit.py`), and drops the expired records."""
        bookie, keys, now_us = request.bookie_id, self._keyspace, self._now_us()
        self._drain_key(bookie)
        if not 0 <= request.duration_s <= MAINTENANCE_S_MAX:
            raise invalid_argument(f"a maintenance lasts at most 7 days (duration_s=`{request.duration_s:g}`)")
        await self._check_known(bookie)
        until_us = now_us + int(request.duration_s * 1e6) if request.duration_s else 0

        def change(settings: RepairSettings) -> RepairSettings:
            ends = settings.in_maintenance(now_us) | {bookie: until_us}
            return replace(settings, maintenance=tuple(sorted(item for item in ends.items() if item[1])))

        updater = RecordUpdater(self._store, keys, "setting", decode_repair, encode_repair, RepairSettings())
        await updater.update(keys.repair(), "repair", change, dry_run=request.dry_run)
        warnings = [await self._absent_others(bookie), await self._below_policy(bookie)] if until_us else []
        return repair_pb2.SetMaintenanceResponse(until_us=until_us, warning="; ".join(filter(None, warnings)))

    async def _below_policy(self, bookie: str) -> str:
        """Returns a warning if ledgers of the bookie have fewer copies than their policy demands, and otherwise ""."""
        promises = await read_promises(self._store, self._keyspace)
        ledgers = self._ledgers_of(bookie)
        short = {
            one.ledger_id: one.write_quorum async for one in ledgers if promises.missing(one.shard_id, one.write_quorum)
        }
        if not short:
            return ""
        single = sum(copies == 1 for copies in short.values())
        unreadable = f", and {single:,} of them cannot be read while it is stopped" if single else ""
        return (
            f"{bookie} stores {number_of(len(short), 'ledger')} with fewer copies than the policy demands{unreadable}: "
            "see `magnetar cluster health`"
        )

    async def _absent_others(self, bookie: str) -> str:
        """Returns a warning if another bookie that stores data is down, and otherwise ""."""
        keys, registered = self._keyspace, await self._registered()
        async for item in self._records.under(keys.cookies_prefix()):
            other = keys.parse_cookie(item.key)
            is_down = other != bookie and other not in registered
            if is_down and (await self._store.range(keys.index_prefix(other), limit=1)).items:
                return f"{other} is down: if both bookies store a segment, stopping {bookie} leaves too few copies"
        return ""

    async def _read(self, key: str, dry_run: bool) -> KeyValue | None:
        """Reads a key whose value may show that there is nothing to do. Only a dry run trusts a stale value."""
        return await (self._store.get(key) if dry_run else read_present(self._store, self._keyspace, key))

    def _drain_key(self, bookie: str) -> str:
        try:
            return self._keyspace.bookie_drain(bookie)
        except ValueError:
            raise invalid_argument(f"invalid bookie id: see `magnetar bookies list` (bookie=`{bookie}`)") from None

    async def _check_known(self, bookie: str) -> int:
        """Returns the revision of the bookie's cookie. Raises RpcError if there is no such bookie."""
        found = await self._store.get(self._keyspace.cookie(bookie))
        if found is None:
            raise operation_refused(f"there is no such bookie: see `magnetar bookies list` (bookie=`{bookie}`)")
        return found.mod_revision

    async def _registered(self) -> dict[str, BookieRegistration]:
        """Returns the bookies that have a session."""
        found = [decode_bookie(i.value) async for i in self._records.under(self._keyspace.bookies_prefix())]
        return {one.bookie_id: one for one in found}

    async def _drained(self) -> set[str]:
        return {
            self._keyspace.parse_bookie_drain(i.key)
            async for i in self._records.under(self._keyspace.bookie_drains_prefix())
        }

    async def _staying(self, registered: Mapping[str, BookieRegistration], bookies: Sequence[str]) -> list[str]:
        """Returns the bookies that would still accept new ledgers after these bookies are drained."""
        excluded = {*await self._drained(), *bookies}
        return sorted(n for n, one in registered.items() if one.state is BookieState.WRITABLE and n not in excluded)

    async def _count_ledgers(self, bookie: str) -> int:
        count = 0
        async for _ in self._records.under(self._keyspace.index_prefix(bookie)):
            count += 1
        return count

    async def _change(self, compares: list[Compare], operations: list[Operation]) -> None:
        if not (await self._store.txn(compares, operations)).succeeded:
            raise unavailable(
                "the request conflicted with another change to the cluster: try again", retry_after_ms=RETRY_AFTER_MS
            )


def _has_last_copy(record: LedgerRecord, bookie: str, running: Container[str]) -> bool:
    """Returns whether one of the ledger's write sets has the bookie, but no bookie that is running."""
    return any(bookie in one and not any(member in running for member in one) for one in record.write_sets())


def _rack_warning(rack: str, bookies: Sequence[str]) -> str:
    """Returns the warning for a drain of the last bookies of a rack."""
    where = f"of rack {rack}" if rack else "without a rack"
    if len(bookies) == 1:
        cause = f"{bookies[0]} is the only bookie {where} that accepts copies: its"
    else:
        cause = f"no other bookie {where} accepts copies: its"
    return (
        f"{cause} segments will be spread over fewer racks; when this rack has a bookie again, `magnetar rebalance "
        "plan` shows the moves that restore the spread"
    )


def _needed_for(wanted: Replication, scope: str, staying: Sequence[BookieRegistration], drained: str) -> list[str]:
    """Returns as many of the remaining bookies as new ledgers with this replication need.

    Raises RpcError if there are too few.
    """
    usable = []
    sizes: Counter[str] = Counter()
    for bookie in staying:
        sizes[bookie.rack] += 1
        if not wanted.rack_members_max or (bookie.rack and sizes[bookie.rack] <= wanted.rack_members_max):
            usable.append(bookie.bookie_id)
    needed = max(wanted.replicas.write_quorum, 0 if scope == CLUSTER else wanted.quorum.members_min)
    if len(usable) < needed:
        whose = "" if scope == CLUSTER else f" of {scope}"
        limit = f", which may use at most {wanted.rack_members_max} per rack" if wanted.rack_members_max else ""
        raise operation_refused(
            f"too few bookies would be left for new ledgers{whose}{limit}: start another one first "
            f"(bookie=`{drained}` left=`{len(usable)}` needed=`{needed}`)"
        )
    return usable[:needed]


def _bookie(bookie_id: str, found: BookieRegistration | None, ledgers: int, held: int) -> admin_pb2.BookieDescription:
    if found is None:
        return admin_pb2.BookieDescription(bookie_id=bookie_id, ledgers=ledgers, bytes=held)
    return admin_pb2.BookieDescription(
        bookie_id=bookie_id,
        address=found.address,
        http_address=found.http_address,
        version=found.version,
        rack=found.rack,
        state=found.state.value,  # type: ignore[arg-type]  # same numbers
        ledgers=ledgers,
        bytes=held,
        disk_free_bytes=found.disk_free_bytes,
        disk_total_bytes=found.disk_total_bytes,
        unknown_gaps=found.has_unknown_gaps(0),
        disk_full_in_s=found.disk_full_in_s,
        unreached_by=found.unreached_by,
        wal_disk_full=found.wal_disk_full,
        disk_garbage_bytes=found.disk_garbage_bytes,
        disk_kept_bytes=found.disk_kept_bytes,
    )
