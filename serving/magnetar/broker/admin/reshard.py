"""Admin handlers that split and merge shards. Any broker accepts the request, and the shard's owner executes it.

Each request has a random idempotency key, called its mark. The request is retried while the shard changes owners, but
is executed only once, because the topic's record contains the marks of the latest reshards.
"""

import asyncio
import random
from copy import deepcopy
from dataclasses import replace
from functools import partial

from magnetar.broker.admin.subscriptions.places import check_places
from magnetar.broker.stats.shard_owners import CHANGES_OWNER, ShardOwners
from magnetar.catalog import layout
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.catalog.layout import CannotReshard, ReshardPlan
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import ReshardedShard, ReshardKind, ShardState, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.placement.balancing.balance_task import measured_loads
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.peers import Peers
from magnetar.placement.resharding.autoscale_task import SplitOrMergeRequest
from magnetar.placement.resharding.reshard_task import ReshardRequest, ReshardResult, ReshardTask
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.shard.producers.slot_sample import Division, SlotSample
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.slots import slot_of

RESHARD_S = 30.0
"""How long a request is retried while shards change owners."""

OPERATOR = "an operator asked"
PARTS = 2

UNKNOWN_TRAFFIC = "the broker has seen too few messages with keys to estimate the traffic of each part"


class ReshardAdmin:
    """Validates split and merge requests and routes them to the owner of the shard."""

    def __init__(
        self,
        topics: TopicCatalog,
        owners: ShardOwners,
        reshard_task: ReshardTask,
        view: ClusterView,
        peers: Peers,
        rng: random.Random,
    ) -> None:
        self._topics = topics
        self._owners = owners
        self._reshard_task = reshard_task
        self._view = view
        self._peers = peers
        self._rng = rng

    @rpc("SplitShard", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def split(self, request: pb.SplitShardRequest, _context: Context) -> pb.SplitShardResponse:
        topic = topic_name(request.topic)
        if sum((bool(request.at_slots), bool(request.parts), request.HasField("key"))) > 1:
            raise invalid_argument("a split needs exactly one of slots, a number of parts, or a key")
        if not request.shard_id:
            if not request.dry_run:
                raise invalid_argument("the request must specify the shard unless it is a dry run: set shard_id")
            request.shard_id = await self._busiest(topic)
        return pb.SplitShardResponse(cut=await self.execute(request))

    @rpc("MergeShards", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def merge(self, request: pb.MergeShardsRequest, _context: Context) -> pb.MergeShardsResponse:
        """Merges shards.

        The owner of the shard with the lowest id executes the merge, after the other shards have been handed off to it.
        """
        if not request.shard_ids:
            raise invalid_argument("the request must name the shards to merge: set shard_ids")
        return pb.MergeShardsResponse(cut=await self.execute(request))

    async def execute(self, request: SplitOrMergeRequest) -> pb.CutDescription:
        """Has the shard's owner execute the split or merge, retrying for up to RESHARD_S while the owner changes."""
        order = _order(request)
        if request.passed_on:
            await self._owners.find_here(order.topic, order.shard_id)
            return await self._reshard_here(order, request)
        request.passed_on = True
        backoff = ExponentialBackoff(self._rng.random)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RESHARD_S
        while True:
            try:
                return await self._reshard_once(order, request)
            except RpcError as refused:
                if refused.reason not in CHANGES_OWNER or loop.time() >= deadline:
                    raise
            await asyncio.sleep(backoff.next_s())

    async def _reshard_once(self, order: ReshardRequest, request: SplitOrMergeRequest) -> pb.CutDescription:
        record = (await self._topics.read(order.topic)).record
        done = layout.reshard_with_mark(record, order.mark)
        if done is not None:
            return _described(ReshardResult(done))
        try:
            order.plan(record, SlotSample())
        except CannotReshard as error:
            raise operation_refused(str(error)) from None
        if request.dry_run and isinstance(request, pb.MergeShardsRequest):
            await self._check_at_other_owners(order, request)
        return await self._reshard_at_owner(order, request)

    async def _check_at_other_owners(self, order: ReshardRequest, request: pb.MergeShardsRequest) -> None:
        """Runs a merge's dry run at the owners of the other shards, and raises the errors that they report.

        This is needed because a dry run moves no shards, and only a shard's owner knows its producers.
        """
        for shard_id in set(request.shard_ids) - {order.shard_id}:
            asked = deepcopy(request)
            asked.checked_shard_id = shard_id
            await self._reshard_at_owner(_order(asked), asked)

    async def _reshard_at_owner(self, order: ReshardRequest, request: SplitOrMergeRequest) -> pb.CutDescription:
        owner = await self._owners.find(order.topic, order.shard_id)
        if isinstance(owner, ServedShard):
            return await self._reshard_here(order, request)
        if isinstance(request, pb.SplitShardRequest):
            return (await self._owners.call(owner, "SplitShard", request, pb.SplitShardResponse)).cut
        return (await self._owners.call(owner, "MergeShards", request, pb.MergeShardsResponse)).cut

    async def _reshard_here(self, order: ReshardRequest, request: SplitOrMergeRequest) -> pb.CutDescription:
        order = replace(order, check=partial(check_places, self._topics, self._owners))
        if request.dry_run:
            return _described(await self._reshard_task.planned(order))
        return _described(await self._reshard_task.execute(order))

    async def _busiest(self, topic: str) -> int:
        """Returns the open shard with the most traffic or, if there is no traffic, with the most slots."""
        record = (await self._topics.read(topic)).record
        brokers = await measured_loads(self._view, self._peers)
        loads = {load.shard_id: load.bytes_per_s for broker in brokers for load in broker.shards}
        shards = [shard for shard in record.shards if shard.state is ShardState.OPEN]
        return max(shards, key=lambda s: (loads.get(s.shard_id, 0.0), s.last_slot - s.first_slot)).shard_id


def _order(request: SplitOrMergeRequest) -> ReshardRequest:
    topic, reason = topic_name(request.topic), request.reason or OPERATOR
    if isinstance(request, pb.SplitShardRequest):
        # Only automatic requests set `parts_max` on a split, or give a reason for a merge.
        by_brokers = request.parts_max > 0
        return ReshardRequest(
            topic, request.shard_id, lambda *known: _split(request, *known), request.mark, reason, by_brokers
        )
    shard_ids = sorted(request.shard_ids)
    by_brokers = bool(request.reason)
    shard_id = request.checked_shard_id if request.dry_run and request.checked_shard_id else shard_ids[0]
    return ReshardRequest(
        topic, shard_id, lambda record, _: layout.merge(record, shard_ids), request.mark, reason, by_brokers
    )


def _split(request: pb.SplitShardRequest, record: TopicRecord, sample: SlotSample) -> ReshardPlan:
    """Plans the split that the request describes. Raises CannotReshard."""
    shard_id, parts = request.shard_id, request.parts or PARTS
    if request.HasField("key"):
        return layout.isolate(record, shard_id, slot_of(request.key.encode()))
    if request.at_slots:
        return layout.split_at(record, shard_id, request.at_slots)
    evenly = layout.split_evenly(record, shard_id, parts)
    division = sample.division(evenly.parents[0].first_slot, evenly.parents[0].last_slot, parts)
    if division is None:
        return evenly
    return layout.split_at(record, shard_id, _allowed(division, request.parts_max))


def _allowed(division: Division, parts_max: int) -> list[int]:
    """Returns the slots at which `division` splits the shard.

    If that would create too many parts, returns only the slot that best halves the traffic.
    """
    first_slots, shares = division
    if not parts_max or len(shares) <= parts_max:
        return first_slots
    uneven = [abs(sum(shares[:part]) - 0.5) for part in range(1, len(shares))]
    return [first_slots[uneven.index(min(uneven))]]


def _described(done: ReshardResult) -> pb.CutDescription:
    cut = done.cut
    shares = done.shares or (0.0,) * len(cut.children)
    notices = [] if done.shares or cut.kind is ReshardKind.MERGE else [UNKNOWN_TRAFFIC]
    return pb.CutDescription(
        parents=[_part(parent, 1.0 if done.shares else 0.0) for parent in cut.parents],
        children=[_part(child, share) for child, share in zip(cut.children, shares, strict=True)],
        paused_s=done.paused_s,
        notices=notices,
    )


def _part(shard: ReshardedShard, share: float) -> pb.CutPart:
    return pb.CutPart(shard_id=shard.shard_id, first_slot=shard.first_slot, last_slot=shard.last_slot, share=share)
