"""Runs broker rebalancing operations on the broker that is elected as balancer.

Each pass over an unfinished operation (`repair/rebalance/operation_loop.py`) hands off shards one by one for STORE_S
seconds, at most one shard every PACE_S, and then stores the progress. A pause or cancellation takes effect at the end
of the pass.
"""

import asyncio
from collections.abc import Callable, Sequence

from magnetar.catalog.errors import rpc_error_of
from magnetar.metadata.cluster.shards import read_shards
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import OperationState, ShardMove, ShardOperation
from magnetar.metadata.store import Compare, MetadataStore
from magnetar.node.rpc import RpcError
from magnetar.placement.balancing.moves import RunningShardMoves
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.transfer.hand_off_task import HandOffTask
from magnetar.repair.rebalance.operation_loop import HeldOperation, OperationLoop
from magnetar.repair.rebalance.operation_txns import StoredOperation
from magnetar.shard.metrics import BrokerMetrics

PACE_S = 0.05
"""Minimum interval between hand-offs, so that at most twenty shards per second pause their producers."""
STORE_S = 0.5
PASS_PAUSED_S = 2.0
RETRY_S = 1.0
"""Delay before failed hand-offs are retried."""


class ShardMovesTask(OperationLoop[ShardOperation, ShardMove, RunningShardMoves]):
    """Executes the moves of rebalancing operations as hand-offs. Call `run` while this broker is elected."""

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        view: ClusterView,
        hand_off_task: HandOffTask,
        metrics: BrokerMetrics,
        now_us: Callable[[], int],
    ) -> None:
        super().__init__(store, keyspace, now_us, ShardOperation, ShardMove, RunningShardMoves)
        self._view = view
        self._hand_off_task = hand_off_task
        self._metrics = metrics

    @property
    def is_busy(self) -> bool:
        """Whether an operation is running, in which case the balancer moves no shards."""
        return any(held.core.is_running for held in self._running.values())

    async def _advance_all(self, live: Sequence[StoredOperation[ShardOperation]], leader: Compare) -> float | None:
        pauses = [await self._advance(await self._held(stored), leader) for stored in live]
        self._report(live)
        return min(pauses, default=None)

    async def _advance(self, held: HeldOperation[RunningShardMoves], leader: Compare) -> float:
        """Runs one pass over the operation, and returns the seconds to wait before the next pass."""
        core, before = held.core, held.core.operation
        if core.is_running:
            await self._hand_off_some(core)
        elif core.is_cancelled:
            # The stored progress may lack hand-offs that were made just before the cancellation. Record them now, so
            # that a rollback reverses them too.
            core.end_arrived(await self._owners(core.pending_shards()))
        core.keep_progress(self._now_us())
        if core.operation != before:
            await self._store_progress(held, leader)
        if core.operation.ended_us:
            self._running.pop(core.operation.operation_id, None)
        if core.operation.state is OperationState.PAUSED:
            return PASS_PAUSED_S
        return RETRY_S if core.remaining and core.only_failures_left else 0.0

    async def _hand_off_some(self, core: RunningShardMoves) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + STORE_S
        # Failed moves go to the end of the queue. The range keeps them from being tried again in the same pass.
        for _ in range(core.remaining):
            if loop.time() >= end:
                return
            began = loop.time()
            record = await self._records.shard(core.next().shard_id)
            if core.end_if_decided(None if record is None else record.record, self._targets()):
                continue
            try:
                await self._move(core.next(), core.operation.operation_id)
            except RpcError as refused:
                core.failed(refused.message)
            else:
                core.arrived()
            await asyncio.sleep(max(0.0, PACE_S - (loop.time() - began)))

    async def _owners(self, shards: Sequence[int]) -> dict[int, str]:
        """Reads the current owners of the shards. Raises MetadataUnavailable."""
        found = await read_shards(self._store, self._keyspace, shards)
        records = [shard.record for shard in found]
        return {record.shard_id: record.owner.broker_id for record in records if record.owner is not None}

    def _targets(self) -> set[str]:
        brokers = {broker.owner.broker_id for broker in self._view.brokers() if not broker.leaving}
        return {broker_id for broker_id in brokers if not self._view.drained(broker_id)}

    async def _move(self, move: ShardMove, reason: str) -> None:
        """Performs the operation's next move. Raises RpcError."""
        try:
            await self._hand_off_task.move(move.shard_id, move.target, reason)
        except Exception as error:
            if (refused := rpc_error_of(error)) is None:
                raise
            raise refused from None

    def _report(self, live: Sequence[StoredOperation[ShardOperation]]) -> None:
        operations = [one.operation for one in live]
        remaining = sum(one.moves - one.moves_done - one.moves_skipped for one in operations)
        self._metrics.rebalance_remaining.set(remaining)
        self._metrics.rebalance_problems.set(sum(len(one.problems) for one in operations))
