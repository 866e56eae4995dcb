"""Admin requests to rebalance brokers: create a plan, apply it, or roll back an operation.

All other requests are the same for brokers and bookies, and are in `repair/rebalance/requests.py`.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence

from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import decode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import OperationState, Owner, ShardMove, ShardOperation
from magnetar.metadata.store import MetadataStore
from magnetar.placement.balancing.balance_task import measured_loads
from magnetar.placement.balancing.loads import ShardLoad
from magnetar.placement.balancing.planner import BrokerSnapshot, ShardPlan, objection, objections, plan
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.peers import Peers
from magnetar.repair.rebalance.operation_records import OperationRecords
from magnetar.repair.rebalance.requests import Ordered, RebalanceRequests, check_fresh, check_size, possible


class ShardOperations:
    """Plans, starts and rolls back broker rebalancing operations.

    Every call raises InvalidOperation if the request is impossible, or MetadataUnavailable if its outcome is unknown.
    """

    def __init__(
        self, store: MetadataStore, keyspace: Keyspace, rebalances: RebalanceRequests, view: ClusterView, peers: Peers
    ) -> None:
        self._store = store
        self._keyspace = keyspace
        self._requests = rebalances
        self._view = view
        self._peers = peers
        self._records = ClusterRecords(store, keyspace)
        self._operation_records = OperationRecords(store, keyspace)

    async def plan(self, shards: Collection[int] | None = None) -> ShardPlan:
        """Returns a plan for the cluster's current state. Raises RpcError if a broker does not report its loads."""
        reported = await measured_loads(self._view, self._peers)
        snapshot = await self._snapshot({load.shard_id: load for broker in reported for load in broker.shards})
        return await asyncio.to_thread(plan, snapshot, shards)

    async def apply(self, revision: int, moves: Sequence[ShardMove], mark: bytes, *, dry_run: bool = False) -> Ordered:
        """Starts executing a plan.

        A repeated request with the same `mark` (a unique request ID) gets the same response.
        """
        check_size(moves)

        async def propose() -> Ordered:
            check_fresh(objections(await self._snapshot(), moves, revision))
            return Ordered(_new_operation(revision, moves, mark), tuple(moves))

        return await self._requests.begin(mark, propose, dry_run=dry_run)

    async def roll_back(self, operation_id: str, mark: bytes, *, dry_run: bool = False) -> Ordered:
        """Begins an operation that reverses the moves of another one. Moves that cannot be reversed are left out."""
        operation, moves = await self._requests.reversal_of(operation_id, ShardMove)

        async def propose() -> Ordered:
            snapshot = await self._snapshot()
            kept, notes = possible(moves, lambda move: objection(snapshot, move))
            return Ordered(_new_operation(operation.revision, kept, mark, rollback_of=operation_id), kept, notes)

        return await self._requests.begin(mark, propose, dry_run=dry_run)

    async def _snapshot(self, loads: Mapping[int, ShardLoad] | None = None) -> BrokerSnapshot:
        """Reads a snapshot from the store. No record is older than the snapshot's revision.

        A shard whose owner changed after that revision is marked as busy.
        """
        keys = self._keyspace
        revision = (await self._store.range(keys.brokers_prefix(), limit=1)).revision
        sessions: dict[str, int] = {}
        leaving: set[str] = set()
        async for item in self._records.under(keys.brokers_prefix()):
            name = keys.parse_broker(item.key)
            sessions[name] = item.create_revision
            if decode_broker(item.value).leaving:
                leaving.add(name)
        draining = {keys.parse_broker_drain(i.key) async for i in self._records.under(keys.broker_drains_prefix())}
        pending = await self._operation_records.pending_moves(ShardOperation, ShardMove)
        busy = {move.shard_id: f"{name} moves it" for name, move in pending}
        owners: dict[int, Owner] = {}
        changed: dict[int, int] = {}
        async for item in self._records.under(keys.owned_prefix()):
            owner, shard_id = keys.parse_owned(item.key)
            # A shard whose owner changes between two pages of the listing can appear under both owners.
            if item.create_revision > changed.get(shard_id, 0):
                owners[shard_id], changed[shard_id] = owner, item.create_revision
            if item.create_revision > revision:
                busy.setdefault(shard_id, "its owner changed just now")
        return BrokerSnapshot(revision, sessions, owners, changed, leaving, draining, loads or {}, busy)


def _new_operation(revision: int, moves: Sequence[ShardMove], mark: bytes, *, rollback_of: str = "") -> ShardOperation:
    return ShardOperation(
        operation_id="",
        state=OperationState.RUNNING,
        revision=revision,
        moves=len(moves),
        mark=mark,
        rollback_of=rollback_of,
    )
