"""Moves a share of the shards to brokers that have joined the cluster.

The task runs on the broker that is elected as balancer. `joining.py` decides when shards move.

The moves come from a rebalancing plan (`planner.py`) that has the new brokers as its targets. They are executed as
hand-offs, one at a time. A rebalancing that an operator requested takes priority.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.model.records import ShardMove
from magnetar.node.rpc import RpcError
from magnetar.placement.balancing.balance_task import measured_loads
from magnetar.placement.balancing.joining import JoiningBrokers, newcomers
from magnetar.placement.balancing.loads import ShardLoad
from magnetar.placement.balancing.moves_task import PACE_S
from magnetar.placement.balancing.planner import BrokerSnapshot, plan
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.peers import Peers
from magnetar.placement.transfer.hand_off_task import HandOffTask
from magnetar.shard.metrics import BrokerMetrics

CHECK_S = 5.0
LOOKS = 4
"""Minimum number of times that the set of brokers is checked while a new broker waits for its shards."""
FAILURES_MAX = 5
"""Number of failed hand-offs after which the remaining moves are postponed."""

log = structlog.get_logger("magnetar.joining")


class JoiningTask:
    """Hands off shards to brokers that have joined the cluster.

    Args:
        is_busy: Returns whether an operator's rebalancing is moving shards.
        quiet_s: How long the set of brokers must be stable before shards move. None disables the task.
    """

    def __init__(
        self,
        view: ClusterView,
        peers: Peers,
        hand_off_task: HandOffTask,
        metrics: BrokerMetrics,
        is_busy: Callable[[], bool],
        quiet_s: float | None,
    ) -> None:
        self._view = view
        self._peers = peers
        self._hand_off_task = hand_off_task
        self._metrics = metrics
        self._is_busy = is_busy
        self._quiet_s = quiet_s

    async def run(self) -> None:
        """Checks for new brokers and moves shards to them, until cancelled."""
        if self._quiet_s is None:
            return
        joining = JoiningBrokers(self._quiet_s)
        now_s = asyncio.get_running_loop().time
        while True:
            joining.seen(self._accepting(), now_s())
            due = joining.due(now_s())
            if due and not self._is_busy():
                try:
                    moved = await self._move_shards(due)
                except Exception:
                    log.exception("no shards were moved to newly joined brokers")
                    moved = False
                if moved:
                    joining.mark_considered(due)
                else:
                    joining.wait_again(due, now_s())
            await asyncio.sleep(min(CHECK_S, self._quiet_s / LOOKS))

    async def _move_shards(self, due: Collection[str]) -> bool:
        """Moves shards to the brokers that have waited long enough.

        Returns False if they must wait for another attempt.
        """
        if not newcomers(due, self._snapshot().placed()):
            return True
        try:
            measured = await measured_loads(self._view, self._peers)
        except RpcError as refused:
            log.info("broker loads are unknown, so no shards move to newly joined brokers yet", problem=refused.message)
            return False
        snapshot = self._snapshot({load.shard_id: load for broker in measured for load in broker.shards})
        targets = newcomers(due, snapshot.placed())
        moves = (await asyncio.to_thread(plan, snapshot, None, targets)).moves if targets else ()
        log.info("moving shards to newly joined brokers", brokers=targets, shards=len(moves))
        failures = 0
        for move in moves:
            if self._is_busy() or failures == FAILURES_MAX:
                return False
            failures += not await self._move(move)
            await asyncio.sleep(PACE_S)
        return True

    async def _move(self, move: ShardMove) -> bool:
        """Moves one shard, unless its owner has changed meanwhile. Returns False if the move failed."""
        owner = self._view.owner(move.shard_id)
        if owner is None or owner.owner.broker_id != move.source:
            return True
        try:
            await self._hand_off_task.move(move.shard_id, move.target, "the broker has joined")
        except Exception as error:
            if rpc_error_of(error) is None:
                raise
            self._metrics.joining_moves.labels("failed").inc()
            log.warning("shard was not moved", shard=move.shard_id, target=move.target, problem=str(error))
            return False
        self._metrics.joining_moves.labels("done").inc()
        return True

    def _accepting(self) -> dict[str, int]:
        """Returns the sessions of all brokers that may own shards."""
        owners = [broker.owner for broker in self._view.brokers() if not broker.leaving]
        return {owner.broker_id: owner.session for owner in owners if not self._view.drained(owner.broker_id)}

    def _snapshot(self, loads: Mapping[int, ShardLoad] | None = None) -> BrokerSnapshot:
        """Builds a snapshot from the watches. Stale data is harmless, because each hand-off rechecks the records."""
        return BrokerSnapshot(0, self._accepting(), dict(self._view.owned()), {}, loads=loads or {})
