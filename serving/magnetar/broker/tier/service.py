"""Runs a broker's share of the cluster-wide work of tiered storage.

Every broker polls the tier record, which holds the state of tiered storage in the metadata store. It also renews the
cluster's claim on the object store when that is due (`claims.py`). The broker with the lowest id additionally looks for
overdue uploads (`survey.py`) and deletes unneeded objects (`sweep.py`). No election is needed, because it is safe for
two brokers to do this work at once.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
from prometheus_client import CollectorRegistry

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker.tier.claims import claim
from magnetar.broker.tier.descriptions import UploadPreparation
from magnetar.broker.tier.survey import Survey, take_survey
from magnetar.broker.tier.sweep_task import Sweeper
from magnetar.catalog.errors import operation_refused, too_many_changes
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.owned_shard import TierParts
from magnetar.managed_log.tier_access import TierAccess, TierSettings
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Compare, MetadataError, MetadataStore
from magnetar.node.rpc import RpcError
from magnetar.node.settings import BrokerSettings
from magnetar.placement.cluster_view import ClusterView
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.shard import ServedShard
from magnetar.tier.descriptions import encode_cluster
from magnetar.tier.names import cluster_name
from magnetar.tier.read_only import ReadOnlyStore
from magnetar.tier.store import ObjectStore, StoreError
from magnetar.v1 import tier_pb2 as pb

log = structlog.get_logger("magnetar.tier")


class TierService:
    """Runs the tiered storage tasks of one broker. `parts` holds what the broker's logs need for tiered storage."""

    def __init__(
        self,
        *,
        settings: BrokerSettings,
        tier_settings: TierSettings | None,
        metadata: MetadataStore,
        keyspace: Keyspace,
        topics: TopicCatalog,
        owners: ShardOwners,
        view: ClusterView,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> None:
        self._limits = tier_settings or TierSettings(
            settings.tier_dir, settings.tier_read_rate, settings.tier_upload_rate, settings.tier_keep_deleted_s
        )
        if settings.drill:
            open_store = self._limits.open_store
            self._limits = replace(self._limits, open_store=lambda location: ReadOnlyStore(open_store(location)))
        self.access = TierAccess(metadata, keyspace, self._limits, registry)
        preparation = UploadPreparation(self.access, metadata, keyspace, settings.kafka_namespace)
        self.parts = TierParts(self.access, preparation.prepare)
        self.sweeper = Sweeper(self.access, metadata, keyspace)
        self._settings = settings
        self.segment_us = round(settings.segment_s * 1e6)
        self._metadata = metadata
        self._keyspace = keyspace
        self._topics = topics
        self._owners = owners
        self._view = view
        self._now_us = now_us
        self._rng = rng
        self._survey = Survey()
        self._errors: dict[str, str] = {}
        self._watch_gauges()
        if self._limits.default_folder and Path(self._limits.default_folder).exists():
            self.access.wanted.set()

    def _watch_gauges(self) -> None:
        metrics = self.access.metrics
        metrics.archived_bytes.set_function(lambda: self._survey.archived_bytes)
        metrics.waiting_bytes.set_function(lambda: self._survey.waiting_bytes)
        metrics.upload_lag.set_function(lambda: self._survey.upload_lag_s)
        metrics.damaged_objects.set_function(lambda: len(self.access.damage()))
        metrics.conflict.set_function(lambda: self.access.record.state == pb.TIER_STATE_CONFLICT)

    @property
    def store_error(self) -> str:
        """A description of the current problem with the object store, or "" if there is none."""
        return self.access.store_error or next(iter(self._errors.values()), "")

    # --- setting up ---

    async def ensure_store(self, *, dry_run: bool = False) -> None:
        """Sets up the default store if the cluster has no store. Raises RpcError(REFUSED) if there is no default."""
        record, same = await self.access.confirm()
        if record.store_id:
            return
        if not self.access.location.url:
            raise operation_refused("the cluster has no object store: choose one with `magnetar tier set URL`")
        if not dry_run:
            try:
                await self.set_up(self.access, pb.TierRecord(location=self.access.location, is_default=True), same)
            except StoreError as error:
                raise operation_refused(
                    f"the folder in the setting tier_dir cannot be used (cause=`{error}`)"
                ) from None

    async def set_up(self, store: ObjectStore, record: pb.TierRecord, same: Compare) -> None:
        """Gives the cluster its first store. Raises StoreError, MetadataError or RpcError."""
        record.store_id, record.state = self._rng.randbytes(8).hex(), pb.TIER_STATE_ACTIVE
        await store.create(cluster_name(record.store_id), encode_cluster(self._keyspace.cluster, record.store_id))
        if not await self.access.change(record, same):
            current, _ = await self.access.confirm()
            if current.store_id != record.store_id:
                await store.delete(cluster_name(record.store_id))
            if current.location != record.location:
                raise too_many_changes("store", record.location.url)

    # --- in the background ---

    async def start_when_used(self, tasks: Supervisor) -> None:
        """Starts the periodic work once there is a store. Until then, it only reads one key in each claim interval."""
        while not self.access.wanted.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._limits.claim_s):
                    await self.access.wanted.wait()
            await self._attempt("reading the tier record", self.access.refresh)
        for name, work, interval_s in (
            ("the claim", self._renew_claim, self._limits.poll_s),
            ("the survey", self._wake_due, self._limits.survey_s),
            ("the sweep", self._sweep_if_due, self._limits.survey_s),
        ):
            tasks.every(interval_s, partial(self._attempt, name, work), f"{name} of the object store", at_once=True)

    async def _attempt(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
            self._errors.pop(name, None)
        except (StoreError, MetadataError) as error:
            if name not in self._errors:
                log.warning(f"{name} failed and will be retried", problem=str(error))
            self._errors[name] = f"{name} failed: {error}"

    async def _renew_claim(self) -> None:
        if self._settings.drill:
            return
        access = self.access
        await access.refresh()
        if access.record.state == pb.TIER_STATE_ACTIVE and access.claim_age_s >= self._limits.claim_s:
            await claim(access, self._rng)

    @property
    def _is_in_charge(self) -> bool:
        staying = (broker.owner.broker_id for broker in self._view.brokers() if not broker.leaving)
        return bool(self.access.record.store_id) and min(staying, default="") == self._settings.id

    async def survey(self) -> Survey:
        """Surveys all shards. Raises MetadataUnavailable."""
        records = ClusterRecords(self._metadata, self._keyspace)
        return await take_survey(self._topics, records, self._now_us(), self._settings.segment_s)

    async def _wake_due(self) -> None:
        async def wake(due: tuple[str, int]) -> None:
            with suppress(RpcError):  # The next survey finds the shard again.
                await self.offload_shard(pb.OffloadShardRequest(topic=due[0], shard_id=due[1]))

        self._survey = await self.survey() if self._is_in_charge else Survey()
        if self.access.may_write:
            await bounded_map(wake, self._survey.due)

    async def _sweep_if_due(self) -> None:
        before = self.access.record
        if self._is_in_charge and self.access.may_write and before.held_us >= before.sweep_due_us:
            await self.sweeper.sweep()
            record, same = await self.access.confirm()
            if record.sweep_due_us == before.sweep_due_us:
                after = copy(record)
                # A marker's age is measured at the last claim. Waiting one more claim interval ensures that the next
                # sweep finds the markers of this sweep old enough.
                wait_s = min(self._limits.sweep_s, self._limits.keep_deleted_s) + self._limits.claim_s
                after.sweep_due_us = self.access.store_time_us() + int(wait_s * 1e6)
                await self.access.change(after, same)

    # --- single shards ---

    async def offload_shard(self, request: pb.OffloadShardRequest) -> pb.OffloadShardResponse:
        """Has the shard's owner open the shard and start the requested upload. Raises RpcError."""

        async def here(shard: ServedShard) -> pb.OffloadShardResponse:
            # The request also starts evictions and trims, which must not use a policy that was just replaced.
            await shard.follow_policy()
            if request.end_offset > shard.log.end_offset:
                await shard.check_end()
            end, done = min(request.end_offset, shard.log.end_offset), shard.log.record.archived_below
            if done >= end:
                return pb.OffloadShardResponse()
            waiting_bytes = max(0, shard.log.backlog_bytes(done) - shard.log.backlog_bytes(end))
            problem = "" if request.dry_run else shard.log.archive.offload_below(end)
            return pb.OffloadShardResponse(end_offset=end, waiting_bytes=waiting_bytes, problem=problem)

        if request.passed_on:
            return await here(await self._owners.find_here(request.topic, request.shard_id))
        return await self._owners.ask_owner(request.shard_id, "OffloadShard", request, here, pb.OffloadShardResponse)
