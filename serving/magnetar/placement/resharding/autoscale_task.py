"""Runs automatic splits and merges on the broker that is elected as balancer. `autoscale.py` makes the decisions.

In each round the task asks all brokers for the loads of their shards. If a broker does not respond, nothing is
resharded, because its shards would appear to be quiet. Two kinds of topics may need resharding. Busy topics are found
from the reported loads. Topics that have several shards or their own policy are listed once and then tracked with a
metadata watch.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.policy import DEFAULT, is_automatic, policy_of
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import Policy, ScalingPolicy, ShardState, TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.placement.balancing.balance import BrokerLoad
from magnetar.placement.balancing.balance_task import reported_loads
from magnetar.placement.balancing.loads import ShardLoad
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.peers import Peers
from magnetar.placement.resharding.autoscale import (
    RESHARDS_PER_ROUND,
    Decision,
    FailedReshards,
    MergeDecision,
    Overload,
    QuietShards,
    SplitDecision,
    decide,
    has_capacity,
    load_of,
    refused_split,
)
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.metrics import BrokerMetrics
from magnetar.v1 import admin_pb2 as pb

MARK_BYTES = 16
NOTICES_MAX = 20
UNKNOWN_LOAD = 1.0
"""The load assumed for a shard without a live owner. At this load, a shard is neither split nor merged."""

log = structlog.get_logger("magnetar.autoscale")

SplitOrMergeRequest = pb.SplitShardRequest | pb.MergeShardsRequest


class AutoscaleTask:
    """Periodically measures shard loads and requests splits and merges. Call `run` while this broker is elected.

    Args:
        own_loads: Returns the loads of this broker's shards.
        is_moving: Returns whether brokers are being rebalanced, in which case nothing is resharded.
        reshard: Executes a split or merge request as if an operator had sent it.

    Attributes:
        notices: Descriptions of the busy shards that cannot be split.
    """

    def __init__(
        self,
        *,
        broker_id: str,
        view: ClusterView,
        peers: Peers,
        topics: TopicCatalog,
        policies: PolicyRecords,
        reshard: Callable[[SplitOrMergeRequest], Awaitable[object]],
        metrics: BrokerMetrics,
        own_loads: Callable[[], Sequence[ShardLoad]],
        is_moving: Callable[[], bool],
        now_us: Callable[[], int],
        rng: random.Random,
        interval_s: float,
    ) -> None:
        self._broker_id = broker_id
        self._view = view
        self._peers = peers
        self._topics = topics
        self._policies = policies
        self._metrics = metrics
        self._own_loads = own_loads
        self._is_moving = is_moving
        self._now_us = now_us
        self._rng = rng
        self._interval_s = interval_s
        self._quiet = QuietShards()
        self._refused = FailedReshards()
        self._watched: set[str] | None = None
        """Topics that have several open shards or a policy. None if they still have to be listed."""
        self._reshard = reshard
        self.notices: list[str] = []
        topics.on_topic.append(self._topic_changed)
        topics.on_gap.append(self._forget_topics)

    async def run(self, tasks: Supervisor) -> None:
        """Runs a round at each interval until cancelled."""
        self._quiet = QuietShards()
        try:
            await tasks.every(self._interval_s, self.round, "scale topics")
        finally:
            self.notices = []
            self._forget_topics()

    async def round(self) -> None:
        """Measures the loads and makes the resulting splits and merges. Raises RpcError or MetadataUnavailable."""
        if self._is_moving():
            self.notices = []
            return
        decisions = await self._decisions(await self._measure())
        overloads = [decision for _, decision in decisions if isinstance(decision, Overload)]
        for overload in overloads:
            self._metrics.cuts.decided(overload.kind)
        self.notices = [overload.problem for overload in overloads[:NOTICES_MAX]]
        cuts = [(topic, decision) for topic, decision in decisions if not isinstance(decision, Overload)]
        cuts.sort(key=lambda one: -one[1].load if isinstance(one[1], SplitDecision) else 0.0)
        refused = await asyncio.gather(
            *(self._carry_out(topic, decision) for topic, decision in cuts[:RESHARDS_PER_ROUND])
        )
        self.notices += [overload.problem for overload in refused if overload is not None]

    async def _measure(self) -> Sequence[BrokerLoad]:
        """Returns the loads of all live brokers, even drained and stopping ones. Raises RpcError if any fails to
        report."""

        async def one(broker: LiveBroker) -> BrokerLoad:
            if broker.owner.broker_id == self._broker_id:
                return BrokerLoad(self._broker_id, tuple(self._own_loads()))
            return await reported_loads(self._peers, broker)

        return await asyncio.gather(*map(one, self._view.brokers()))

    async def _decisions(self, brokers: Sequence[BrokerLoad]) -> list[tuple[str, Decision]]:
        """Returns the scaling decision for each topic."""
        policies = await self._policies.all()
        if self._watched is None:
            await self._list_topics()
        staying = {broker.owner.broker_id for broker in self._view.brokers() if not broker.leaving}
        capacity = any(
            has_capacity(broker.shards)
            for broker in brokers
            if broker.broker_id in staying and not self._view.drained(broker.broker_id)
        )
        traffic = {load.shard_id: load for broker in brokers for load in broker.shards}
        decisions = []
        shards: list[int] = []
        for topic in sorted((self._watched or set()) | _busy(traffic.values(), policies.values())):
            try:
                record = await self._topics.get(topic)
            except RpcError:
                continue  # The topic was deleted.
            await asyncio.sleep(0)  # There may be thousands of topics, so let other tasks run after each topic.
            shards += (shard.shard_id for shard in record.shards)
            decision = self._decide(record, policies, traffic, capacity)
            if decision is not None:
                decisions.append((topic, decision))
        self._quiet.keep(shards)
        self._refused.keep(shards)
        return decisions

    def _decide(
        self, record: TopicRecord, policies: Mapping[str, Policy], traffic: Mapping[int, ShardLoad], capacity: bool
    ) -> Decision | None:
        policy = policy_of(record, policies).scaling
        if not is_automatic(policy, record):
            return None
        is_open = [shard.shard_id for shard in record.shards if shard.state is ShardState.OPEN]
        loads = {shard: load_of(traffic[shard], policy.split_above) for shard in is_open if shard in traffic}
        loads |= {shard: UNKNOWN_LOAD for shard in is_open if self._view.owner(shard) is None}
        now_us = self._now_us()
        self._quiet.measured(is_open, loads, now_us)
        return decide(record, loads, self._quiet.since_us, policy, capacity, now_us, self._refused.left_out(now_us))

    async def _carry_out(self, topic: str, decision: SplitDecision | MergeDecision) -> Overload | None:
        """Executes a scaling decision. Returns an overload report if a busy shard could not be split."""
        mark = self._rng.randbytes(MARK_BYTES)
        request: SplitOrMergeRequest
        if isinstance(decision, SplitDecision):
            kind, shards = "split", [decision.shard_id]
            request = pb.SplitShardRequest(
                topic=topic,
                shard_id=decision.shard_id,
                parts=decision.parts,
                parts_max=decision.parts_max,
                mark=mark,
                reason=decision.reason,
            )
        else:
            kind, shards = "merge", list(decision.shard_ids)
            request = pb.MergeShardsRequest(topic=topic, shard_ids=shards, mark=mark, reason=decision.reason)
        self._metrics.cuts.decided(kind)
        log.info(f"scaling: {kind}", topic=topic, shards=shards, reason=decision.reason)
        try:
            await self._reshard(request)
        except Exception as error:
            rejection = rpc_error_of(error)
            if rejection is None:
                raise
            self._refused.refused(tuple(shards), self._now_us(), rejection.message)
            log.warning("shards were not split or merged", topic=topic, shards=shards, problem=str(error))
            if isinstance(decision, SplitDecision):
                return refused_split(topic, decision.shard_id, decision.load, rejection.message)
        return None

    # --- topics that may need resharding without being busy ---

    async def _list_topics(self) -> None:
        """Lists the topics to watch.

        The metadata watch may report changes that are newer than the listing. Topics that the watch adds during the
        listing therefore stay in the set. Including a topic unnecessarily does no harm.
        """
        watched = self._watched = set()
        try:
            async for record in self._topics.all():
                if not record.is_hidden and _needs_watching(record):
                    watched.add(record.topic)
        except BaseException:
            self._forget_topics()
            raise

    def _topic_changed(self, topic: str, record: TopicRecord | None) -> None:
        if self._watched is None:
            return
        if record is not None and not record.is_hidden and _needs_watching(record):
            self._watched.add(topic)
        else:
            self._watched.discard(topic)

    def _forget_topics(self) -> None:
        self._watched = None


def _busy(traffic: Iterable[ShardLoad], policies: Iterable[Policy]) -> set[str]:
    """Returns the topics that have a shard above the lowest split threshold.

    The lowest threshold is taken over the default policy and the given policies.
    """
    default = DEFAULT.scaling.split_above
    lowest = min([default, *(policy.scaling.split_above or default for policy in policies)])
    return {load.topic for load in traffic if load.topic and load_of(load, lowest) > 1.0}


def _needs_watching(record: TopicRecord) -> bool:
    if record.partitions:
        return False
    is_open = [shard for shard in record.shards if shard.state is ShardState.OPEN]
    return record.policy.scaling != ScalingPolicy() or len(is_open) > 1
