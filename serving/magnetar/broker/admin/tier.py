"""Admin handlers for tiered storage: choosing, pausing and resuming the store, its status, and uploads on request."""

import asyncio
import random
import re
from collections.abc import Callable
from contextlib import suppress
from copy import copy

from magnetar.broker.health.checks import Finding, Findings
from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.tier.claims import finish_claim, with_next_claim
from magnetar.broker.tier.probe import PROBE_DATA, check_complete, probe_store
from magnetar.broker.tier.service import TierService
from magnetar.broker.tier.survey import Survey
from magnetar.catalog.errors import operation_refused, too_many_changes, topic_name
from magnetar.catalog.policy import why_never_offloaded
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.linearizable import compare_with_present
from magnetar.metadata.model.codec import encode_restored
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Restored
from magnetar.metadata.store import Compare, MetadataStore, Operation, Put, absent
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.runtime.bounded import bounded_map
from magnetar.tier.descriptions import encode_cluster
from magnetar.tier.discovery import has_cluster_file, holds_cluster
from magnetar.tier.location import InvalidLocation, check_location
from magnetar.tier.names import claim_number, claims_prefix, cluster_name, conflict_name
from magnetar.tier.store import ObjectStore, StoreError, StoreUnavailable
from magnetar.v1 import tier_pb2 as pb
from magnetar.wire.entry import OFFSET_MAX

PROBE_S = 4.0
"""The time limit for each step of the test of a new store."""
CHECK_S = 3600.0
"""The time limit for listing all objects in a new store."""
LAG_S_MAX = 3600.0

_NO_STORE = "the cluster has no object store: choose one with `magnetar tier set URL`"
_TAKE_OVER = "make sure that no other copy of this cluster is running, then run `magnetar tier resume --take-over`"
_STOPPED = {
    pb.TIER_STATE_PAUSED: "tiering is paused, so bookies keep all new messages: run `magnetar tier resume`",
    pb.TIER_STATE_CONFLICT: f"tiering has stopped, because a copy of this cluster has used its store: {_TAKE_OVER}",
    pb.TIER_STATE_RESTORED: f"tiering is paused, because the metadata was restored from a backup: {_TAKE_OVER}",
}


class TierAdmin:
    def __init__(
        self,
        tier: TierService,
        topics: TopicCatalog,
        metadata: MetadataStore,
        keyspace: Keyspace,
        reports: BrokerReports,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> None:
        self._tier = tier
        self._access = tier.access
        self._topics = topics
        self._metadata = metadata
        self._keyspace = keyspace
        self._reports = reports
        self._now_us = now_us
        self._rng = rng

    @rpc("ConfigureTier", needs=Rule.VIEW, changes=lambda request: request.WhichOneof("change"), to_change=Rule.OPERATE)
    async def configure(self, request: pb.ConfigureTierRequest, _context: Context) -> pb.ConfigureTierResponse:
        record, same = await self._access.confirm()
        try:
            if request.HasField("location"):
                await self._set(request, record, same)
            elif request.pause or request.resume or request.take_over:
                await self._switch(request, record, same)
        except InvalidLocation as error:
            raise invalid_argument(str(error)) from None
        except (StoreError, TimeoutError) as error:
            raise operation_refused(
                "the object store cannot be used: check its address and the brokers' credentials "
                f"(cause=`{str(error) or 'it did not respond in time'}`)"
            ) from None
        # Collecting the reports also makes every broker read the changed tier record.
        survey, problems, notices = await self._examine()
        return pb.ConfigureTierResponse(
            location=self._access.location,
            store_id=self._access.record.store_id,
            state=self._access.record.state,
            archived_bytes=survey.archived_bytes,
            objects=survey.objects,
            waiting_bytes=survey.waiting_bytes,
            upload_lag_s=survey.upload_lag_s,
            problems=[*problems, *notices],
        )

    # --- choosing the store ---

    async def _set(self, request: pb.ConfigureTierRequest, record: pb.TierRecord, same: Compare) -> None:
        location = request.location
        check_location(location)
        is_moved = bool(record.store_id) and location != self._access.location
        if is_moved and record.state == pb.TIER_STATE_ACTIVE:
            raise operation_refused(
                "the cluster already has an object store: run `magnetar tier pause`, copy all objects to the new "
                "store, and then set it"
            )
        store = self._access.settings.open_store(location)
        await self._probe_everywhere(store, location)
        async with asyncio.timeout(CHECK_S):
            if is_moved or (record.store_id and not await holds_cluster(store, record.store_id)):
                try:
                    await check_complete(store, record.store_id, ClusterRecords(self._metadata, self._keyspace))
                except StoreUnavailable:
                    raise
                except StoreError as error:
                    raise operation_refused(f"the new store is incomplete: copy all objects to it; {error}") from None
            if request.dry_run:
                return
            if record.store_id:
                await self._write_cluster_file(store, record.store_id)
            if is_moved:
                after = copy(record)
                after.location.CopyFrom(location)
                after.is_default = False
                await self._change(after, same)
            elif not record.store_id:
                await self._tier.set_up(store, pb.TierRecord(location=location), same)

    async def _write_cluster_file(self, store: ObjectStore, store_id: str) -> None:
        if not await has_cluster_file(store, store_id):
            await store.create(cluster_name(store_id), encode_cluster(self._keyspace.cluster, store_id))

    async def _probe_everywhere(self, store: ObjectStore, location: pb.TierLocation) -> None:
        request = pb.ReportTierRequest(probe=location, probe_name=f"probe-{self._rng.randbytes(8).hex()}")
        async with asyncio.timeout(PROBE_S):
            await store.create(f"{request.probe_name}/shared", PROBE_DATA)
        reports = await self._reports.collect("ReportTier", request, lambda: self._report(request), PROBE_S + 1)
        # A failed deletion can be ignored here, because the brokers' reports say whether deletions work.
        with suppress(StoreError, TimeoutError):
            async with asyncio.timeout(PROBE_S):
                await store.delete(f"{request.probe_name}/shared")
        for broker, report in reports.items():
            if problem := report.message if isinstance(report, RpcError) else report.store_error:
                raise StoreUnavailable(f"broker {broker}: {problem}")

    # --- pausing and resuming ---

    async def _switch(self, request: pb.ConfigureTierRequest, record: pb.TierRecord, same: Compare) -> None:
        if not record.store_id:
            raise operation_refused(_NO_STORE)
        if request.resume and record.state in (pb.TIER_STATE_CONFLICT, pb.TIER_STATE_RESTORED):
            raise operation_refused(_STOPPED[record.state])
        if not request.pause:
            await self._repair_identity(record, dry_run=request.dry_run)
        if request.dry_run or request.pause != (record.state == pb.TIER_STATE_ACTIVE):
            return
        if request.pause:
            after = copy(record)
            after.state = pb.TIER_STATE_PAUSED
            await self._change(after, same)
        else:
            await self._resume(record, same, takes_over=request.take_over)

    async def _repair_identity(self, record: pb.TierRecord, *, dry_run: bool) -> None:
        """Writes a lost `cluster.json` again, if other objects show that this is the cluster's store."""
        try:
            if not await holds_cluster(self._access, record.store_id):
                raise StoreUnavailable("the store is empty or is not mounted")
            if not dry_run:
                await self._write_cluster_file(self._access, record.store_id)
        except StoreUnavailable:
            # Resuming succeeds if tiering is already active, even during an outage of the store.
            if record.state != pb.TIER_STATE_ACTIVE:
                raise

    async def _resume(self, record: pb.TierRecord, same: Compare, *, takes_over: bool) -> None:
        """Claims the object store for this cluster (see `broker/tier/claims.py`).

        Tiering stays paused meanwhile, and becomes active again only if the claim succeeds.
        """
        access, others = self._access, list[Operation]()
        # An unfinished claim is continued. Skipping its number could hide that a copy of this cluster has taken that
        # number.
        after = with_next_claim(record, self._rng) if record.claim == record.held_claim else copy(record)
        if takes_over:
            claims = [claim_number(found.name) async for found in access.list(claims_prefix(record.store_id))]
            after = with_next_claim(record, self._rng, above=max(claims, default=0))
            # Sweep soon, to remove the markers with which the other cluster has scheduled objects for deletion.
            after.sweep_due_us = 0
            key = self._keyspace.restored()
            if (await compare_with_present(self._metadata, self._keyspace, absent(key))).succeeded:
                # The store may hold shards that only the other cluster knows. Marking the metadata as restored keeps
                # the sweeper from deleting them. `ledgers_below=1` keeps the mark from affecting any ledger on the
                # bookies.
                others.append(Put(key, encode_restored(Restored(self._now_us(), self._now_us(), ledgers_below=1))))
        after.state = record.state
        await self._change(after, same, *others)
        if takes_over:
            await access.delete(conflict_name(record.store_id))
        await finish_claim(access, after)
        if access.record.state != pb.TIER_STATE_ACTIVE:
            raise operation_refused(_STOPPED[access.record.state])

    async def _change(self, record: pb.TierRecord, same: Compare, *others: Operation) -> None:
        if not await self._access.change(record, same, *others):
            raise too_many_changes("store", record.location.url)

    # --- uploads on request ---

    @rpc("OffloadTopic", needs=Rule.OPERATE, changes=lambda request: not request.end_offsets)
    async def offload_topic(self, request: pb.OffloadTopicRequest, _context: Context) -> pb.OffloadTopicResponse:
        topic = (await self._topics.read(topic_name(request.topic))).record
        if reason := why_never_offloaded(topic):
            raise operation_refused(f"{reason} (topic=`{topic.topic}`)")
        await self._tier.ensure_store(dry_run=request.dry_run)
        if problem := _STOPPED.get(self._access.record.state):
            raise operation_refused(problem)
        ends = request.end_offsets or dict.fromkeys((shard.shard_id for shard in topic.shards), OFFSET_MAX)
        asked = [
            pb.OffloadShardRequest(topic=topic.topic, shard_id=one, end_offset=ends[one], dry_run=request.dry_run)
            for one in sorted({shard.shard_id for shard in topic.shards} & set(ends))
        ]
        response = pb.OffloadTopicResponse(topic=topic.topic)
        for one, found in zip(asked, await bounded_map(self._tier.offload_shard, asked), strict=True):
            if found.end_offset:
                response.end_offsets[one.shard_id] = found.end_offset
                response.waiting_bytes += found.waiting_bytes
                response.problem = response.problem or found.problem
        return response

    @rpc("OffloadShard", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def offload_shard(self, request: pb.OffloadShardRequest, _context: Context) -> pb.OffloadShardResponse:
        request.topic, request.passed_on = topic_name(request.topic), True
        return await self._tier.offload_shard(request)

    # --- reports ---

    @rpc("ReportTier", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report(self, request: pb.ReportTierRequest, _context: Context) -> pb.ReportTierResponse:
        return await self._report(request)

    async def _report(self, request: pb.ReportTierRequest) -> pb.ReportTierResponse:
        if not request.HasField("probe"):
            await self._access.confirm()
            return pb.ReportTierResponse(store_error=self._tier.store_error, damage=self._access.damage())
        if not re.fullmatch("probe-[0-9a-f]{16}", request.probe_name):
            raise invalid_argument("the name of the test folder is not valid")
        try:
            async with asyncio.timeout(PROBE_S):
                store = self._access.settings.open_store(request.probe)
                await probe_store(store, request.probe_name, self._rng.randbytes(8).hex())
        except (StoreError, InvalidLocation, TimeoutError) as error:
            return pb.ReportTierResponse(store_error=str(error) or f"no response within {PROBE_S:g} s")
        return pb.ReportTierResponse()

    async def add_to(self, findings: Findings, *, quick: bool = False) -> None:
        """Adds the problems of tiered storage to the findings of `magnetar cluster health`."""
        await self._access.refresh()
        _, problems, notices = await self._examine(quick=quick)
        findings.of_tier += map(Finding, problems)
        findings.of_brokers += notices

    async def _examine(self, *, quick: bool = False) -> tuple[Survey, list[str], list[str]]:
        """Returns the survey, the problems and the notices.

        With `quick`, the survey, which reads all shards, is left empty unless it could reveal a problem.
        """
        if not self._access.record.store_id:
            return Survey(), [], []
        request = pb.ReportTierRequest()
        collected = await self._reports.collect("ReportTier", request, lambda: self._report(request))
        reports = {broker: one for broker, one in collected.items() if not isinstance(one, RpcError)}
        survey, state = Survey(), self._access.record.state
        problems = sorted({text for one in reports.values() for text in one.damage})
        errors = [f"broker {broker}: {one.store_error}" for broker, one in reports.items() if one.store_error]
        notices: list[str] = []
        if quick and not errors:
            notices.append("the delay of uploads to the object store was not checked: see `magnetar tier status`")
        else:
            survey = await self._tier.survey()
        if state in _STOPPED:
            (problems if state == pb.TIER_STATE_CONFLICT else notices).append(_STOPPED[state])
        behind = f"uploads to the object store are {survey.upload_lag_s / 3600:.1f} hours behind"
        if survey.upload_lag_s > LAG_S_MAX and errors:
            problems.append(f"{behind}, and bookies are filling up: check the store (cause=`{errors[0]}`)")
        elif survey.upload_lag_s > LAG_S_MAX:
            notices.append(f"{behind}: if this does not shrink, check the brokers' logs and tier_upload_rate")
        elif errors:
            notices.append(f"a request to the object store failed: check the store (cause=`{errors[0]}`)")
        return survey, problems, notices
