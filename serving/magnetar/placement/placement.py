"""Assembles the components that decide which broker serves a shard, and that move, split and merge shards."""

import random
from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.election import Election
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.rpc import RpcError
from magnetar.node.settings import BrokerSettings
from magnetar.placement.balancing.balance_task import ELECTION, BalanceTask
from magnetar.placement.balancing.joining_task import JoiningTask
from magnetar.placement.balancing.moves_task import ShardMovesTask
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.idle_shards import IdleShards
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import Peers
from magnetar.placement.resharding.autoscale_task import AutoscaleTask, SplitOrMergeRequest
from magnetar.placement.resharding.reshard_task import ReshardTask
from magnetar.placement.resharding.retirement import Retirement
from magnetar.placement.served_shards import ServedShards
from magnetar.placement.transfer.drainer import Drainer
from magnetar.placement.transfer.failover import Takeovers
from magnetar.placement.transfer.hand_off_task import HandOffTask
from magnetar.placement.transfer.incoming import ExpectedShards
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.shard import ServedShard

log = structlog.get_logger("magnetar.broker")


class Placement:
    """One broker's part in taking over, handing off, balancing and resharding shards.

    Args:
        reshard: Executes a split or merge request as if an operator had sent it.
    """

    def __init__(
        self,
        *,
        settings: BrokerSettings,
        store: MetadataStore,
        keyspace: Keyspace,
        ids: IdBlocks,
        view: ClusterView,
        ownership: Ownership,
        served: ServedShards,
        idle_shards: IdleShards,
        topics: TopicCatalog,
        peers: Peers,
        metrics: BrokerMetrics,
        tasks: Supervisor,
        reshard: Callable[[SplitOrMergeRequest], Awaitable[object]],
        now_us: Callable[[], int],
        rng: random.Random,
    ) -> None:
        self._ownership, self._served, self._tasks = ownership, served, tasks.group()
        broker_id, records = settings.id, ClusterRecords(store, keyspace)
        opens = partial(_has_partitions, topics) if settings.kafka_listen else None
        self.takeovers = Takeovers(ownership, served, idle_shards, metrics, rng, tasks, opens)
        take_over, served.take_claim = self.takeovers.begin, self.takeovers.take_claim
        self.expected_shards = ExpectedShards(broker_id, ownership, view, served, topics, peers, metrics)
        self.hand_off_task = hand_offs = HandOffTask(
            broker_id, ownership, view, served, self.expected_shards, peers, records, metrics, take_over
        )
        self.reshard_task = ReshardTask(
            ownership, served, topics, store, keyspace, ids, metrics, now_us, rng, hand_offs,
            lambda: view.drained(broker_id), take_over,
        )  # fmt: skip
        self.retirement = Retirement(served, topics, store, keyspace, hand_offs.is_handing_off, take_over)
        self.drainer = Drainer(broker_id, ownership, view, served, hand_offs, rng)
        election = Election(
            store, keyspace, ELECTION, broker_id, lease_s=settings.lease_s, rng=rng, eligible=ownership.fit
        )
        moves = ShardMovesTask(store, keyspace, view, hand_offs, metrics, now_us)
        tasks.adopt(moves.supervisor)
        interval_s = settings.balance_interval_s if settings.balance else None
        self.balance_task = BalanceTask(election, view, served, peers, metrics, hand_offs, moves, interval_s, tasks)
        self.autoscale_task = AutoscaleTask(
            broker_id=broker_id,
            view=view,
            peers=peers,
            topics=topics,
            policies=topics.policies,
            reshard=reshard,
            metrics=metrics,
            own_loads=self.balance_task.own_loads,
            is_moving=lambda: moves.is_busy,
            now_us=now_us,
            rng=rng,
            interval_s=settings.balance_interval_s,
        )
        share_after_s = settings.share_after_s if settings.balance else None
        joining_task = JoiningTask(view, peers, hand_offs, metrics, lambda: moves.is_busy, share_after_s)
        self.balance_task.duties |= {
            "scale topics": partial(self.autoscale_task.run, tasks.group()),
            "give shards to new brokers": joining_task.run,
        }

    async def hand_off_all(self) -> None:
        """Stops serving, and hands off or closes every shard. Call this after the broker has announced that it
        leaves."""
        self._served.begin_stop()
        await self.reshard_task.stop()
        self.expected_shards.stop()
        self._tasks.spawn(self.drainer.hand_off_idle, "hand off idle shards")
        await self._served.close(self._hand_off)
        await self._tasks.stop()
        await self.hand_off_task.stop()

    async def _hand_off(self, shard: ServedShard) -> bool:
        """Hands the shard off to its preferred broker among the others. Returns False if it is still open."""
        await self.hand_off_task.wait_while_handing_off(shard.shard_id)
        if shard.released.is_set():
            return True
        successor = self._ownership.successor(shard.shard_id)
        if successor is None:
            return False
        try:
            await self.hand_off_task.hand_off(shard.shard_id, successor, "the broker is stopping")
        except RpcError as error:
            log.warning("shard was not handed off", shard=shard.shard_id, problem=error.message)
        return shard.released.is_set()


async def _has_partitions(topics: TopicCatalog, topic: str) -> bool:
    """Returns whether Kafka clients may use the topic. Raises MetadataUnavailable.

    Their producers have at most five requests in flight, often for one partition each, and a connection's requests are
    handled in order. If each shard were opened at its first request, the shards would be opened one after the other.
    """
    try:
        return bool((await topics.get(topic)).partitions)
    except RpcError:
        return False  # The topic is being deleted.
