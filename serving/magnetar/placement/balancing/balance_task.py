"""The I/O side of the balancer: measures this broker's shard loads, and moves shards while the broker is the leader.

The leader is the one broker that is elected as the cluster's balancer. Every broker samples its loads and is a
candidate for leader. The leader collects the loads of all brokers that may own shards. If a broker does not respond,
nothing moves in that round. Leadership is only a hint: if there are briefly two leaders, shards just move twice as
often.

The leader also runs the rebalancing operations that operators request (`moves_task.py`), during which automatic
balancing is suspended, and it splits and merges shards (`resharding/autoscale_task.py`).
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.cluster.election import Election
from magnetar.metadata.store import MetadataError
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.placement.balancing.balance import Balancer, BrokerLoad, ProposedMove
from magnetar.placement.balancing.loads import Loads, RecentLoads, ShardLoad
from magnetar.placement.balancing.moves_task import ShardMovesTask
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.served_shards import ServedShards
from magnetar.placement.transfer.hand_off_task import HandOffTask
from magnetar.runtime.supervisor import Supervisor, Work
from magnetar.shard.metrics import BrokerMetrics
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb

SAMPLE_S = 5.0

RESIGN_S = 1.0
"""Timeout for resigning as leader. If resigning fails, the next leader is elected when the lease expires."""

ELECTION = "balancer"

log = structlog.get_logger("magnetar.balancer")


class BalanceTask:
    """Samples and reports shard loads, campaigns for leadership, and runs the leader's duties while elected."""

    def __init__(
        self,
        election: Election,
        view: ClusterView,
        served: ServedShards,
        peers: Peers,
        metrics: BrokerMetrics,
        hand_off_task: HandOffTask,
        shard_moves_task: ShardMovesTask,
        interval_s: float | None,
        tasks: Supervisor,
    ) -> None:
        """Creates the task. An `interval_s` of None turns automatic balancing off."""
        self._election = election
        self._view = view
        self._served = served
        self._peers = peers
        self._metrics = metrics
        self._hand_off_task = hand_off_task
        self._shard_moves_task = shard_moves_task
        self._interval_s = interval_s
        self.loads = Loads()
        self._recent = RecentLoads()
        self._dormant: dict[ServedShard, tuple[int, ...]] = {}
        """The totals of the dormant shards."""
        served.dormant.on_dormant.append(self._became_dormant)
        served.dormant.on_woken.append(self._woken)
        self._leading = tasks.group()
        self.duties: dict[str, Work] = {}
        """The leader's other tasks by name. Each runs until it is cancelled."""
        self._balancer = Balancer()

    @property
    def is_leader(self) -> bool:
        return self._election.leader

    @rpc("ReportLoads", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_loads(self, request: pb.ReportLoadsRequest, _context: Context) -> pb.ReportLoadsResponse:
        return await self.load_report(request.recent)

    async def load_report(self, recent: bool = False) -> pb.ReportLoadsResponse:
        loads = [
            pb.ShardLoad(
                shard_id=load.shard_id,
                bytes_per_s=load.bytes_per_s,
                messages_per_s=load.messages_per_s,
                batches_per_s=load.batches_per_s,
                delivered_bytes_per_s=load.delivered_bytes_per_s,
                cores=load.cores,
                topic=load.topic,
            )
            for load in self.own_loads(recent=recent)
        ]
        return pb.ReportLoadsResponse(loads=loads)

    def own_loads(self, *, recent: bool = False) -> list[ShardLoad]:
        """Returns the loads of this broker's shards, omitting shards with almost no traffic."""
        self._sample()
        loads = (self._recent if recent else self.loads).report()
        return [replace(load, topic=s.topic) for load in loads if (s := self._served.get(load.shard_id)) is not None]

    async def measure(self) -> None:
        self._sample()

    def _sample(self) -> None:
        """Takes a sample. Also called for each load request, to include shards that arrived since the last sample."""
        # A dormant shard is sampled until its average has decayed.
        loaded = (shard for load in self.loads.report() if (shard := self._served.get(load.shard_id)) is not None)
        shards = dict.fromkeys([*self._served.dormant.awake(), *loaded])
        now_s, totals = asyncio.get_running_loop().time(), list(map(totals_of, shards))
        self.loads.sample(now_s, totals, time.process_time())
        self._recent.sample(now_s, totals)

    def _became_dormant(self, shard: ServedShard) -> None:
        self._dormant[shard] = totals_of(shard)

    def _woken(self, shard: ServedShard) -> None:
        totals = self._dormant.pop(shard)
        self.loads.resume(totals)
        self._recent.resume(totals)

    async def lead(self) -> None:
        """Campaigns for leadership and runs the leader's duties while elected, until cancelled."""
        try:
            while True:
                await self._election.campaign()
                log.info("this broker balances the cluster")
                self._leading.keep_running(
                    partial(self._shard_moves_task.run, self._election.still_leader()), "rebalance brokers"
                )
                self._balancer = Balancer()
                if self._interval_s is not None:
                    self._leading.every(self._interval_s, self._balance, "balance")
                for name, duty in self.duties.items():
                    self._leading.keep_running(duty, name)
                try:
                    await self._election.wait_lost()
                finally:
                    await self._leading.stop()
        finally:
            with suppress(MetadataError, TimeoutError):
                async with asyncio.timeout(RESIGN_S):
                    await self._election.resign()

    async def _balance(self) -> None:
        if not self._shard_moves_task.is_busy:
            await self.round()

    async def round(self) -> None:
        """Measures the loads, plans moves, and makes the moves one after another."""
        try:
            loads = await measured_loads(self._view, self._peers)
        except RpcError as refused:
            log.info("broker loads are unknown, so no shard moves in this round", problem=refused.message)
            return
        for move in self._balancer.plan(loads, asyncio.get_running_loop().time()):
            if not self.is_leader:
                return
            await self._move(move)

    async def _move(self, move: ProposedMove) -> None:
        log.info("balancing", shard=move.shard_id, source=move.source, target=move.target, reason=move.reason)
        self._balancer.moved(move.shard_id, asyncio.get_running_loop().time())
        try:
            await self._hand_off_task.move(move.shard_id, move.target, move.reason)
        except Exception as error:
            if rpc_error_of(error) is None:
                raise
            self._metrics.balancer_moves.labels("failed").inc()
            log.warning("shard was not moved", shard=move.shard_id, target=move.target, problem=str(error))
        else:
            self._metrics.balancer_moves.labels("done").inc()


def totals_of(shard: ServedShard) -> tuple[int, ...]:
    """Returns the shard's id and traffic totals in the form that `Loads.sample` takes."""
    published = shard.published_bytes, shard.published_messages, shard.published_batches
    return shard.shard_id, *published, shard.delivered_bytes, shard.delivered_messages, shard.deliveries


async def measured_loads(view: ClusterView, peers: Peers) -> list[BrokerLoad]:
    """Returns the loads of all brokers that may own shards. Raises RpcError if a broker does not report its loads."""
    brokers = [b for b in view.brokers() if not b.leaving and not view.drained(b.owner.broker_id)]
    ordered = sorted(brokers, key=lambda b: b.owner.broker_id)
    return list(await asyncio.gather(*(reported_loads(peers, broker) for broker in ordered)))


async def reported_loads(peers: Peers, broker: LiveBroker) -> BrokerLoad:
    """Returns the shard loads that one broker reports. Raises RpcError."""
    method = ADMIN_SERVICE + "ReportLoads"
    response = await peers.call(broker.address, method, pb.ReportLoadsRequest(), pb.ReportLoadsResponse)
    loads = (
        ShardLoad(
            load.shard_id,
            load.bytes_per_s,
            load.messages_per_s,
            load.batches_per_s,
            load.delivered_bytes_per_s,
            cores=load.cores,
            topic=load.topic,
        )
        for load in response.loads
    )
    return BrokerLoad(broker.owner.broker_id, tuple(loads))
