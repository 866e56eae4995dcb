"""The traffic and the running moves that `cluster health` shows."""

from magnetar.broker.health.overview import Overview
from magnetar.cli.admin.cluster import _overview_facts
from magnetar.client._admin.traffic import cluster_overview
from magnetar.metadata.model.codec import encode_operation
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyOperation, Goal, OperationState
from magnetar.metadata.store import Put
from magnetar.node.rpc import unavailable
from magnetar.repair.rebalance.operation_records import OperationRecords
from magnetar.v1 import admin_pb2 as pb
from testing.memory_store import MemoryStore

KEYS = Keyspace("test")


class OneSilentBroker:
    async def collect(self, method, request, own):
        return {"a": await own(), "b": await own(), "c": unavailable("no response")}


async def loads(recent):
    return pb.ReportLoadsResponse(loads=[pb.ShardLoad(topic="a/b/c", messages_per_s=3, bytes_per_s=30)])


async def test_traffic_is_added_up_and_only_unfinished_rebalances_are_shown():
    async with MemoryStore() as store:
        for name, state in (("1", OperationState.DONE), ("2", OperationState.PAUSED)):
            operation = CopyOperation(
                operation_id=name, state=state, revision=1, moves=9, moves_done=2, moves_skipped=1, mark=b"m",
                goal=Goal.BYTES, bytes_per_s=1, size_bytes=1,
            )  # fmt: skip
            await store.txn([], [Put(KEYS.operation(name), encode_operation(operation))])
        found = await Overview(OneSilentBroker(), loads, OperationRecords(store, KEYS)).read([], 4)
    assert _overview_facts(cluster_overview(found)) == [
        ("capacity", "unknown"),
        ("traffic", "at least 6 messages/s, 60 B/s in, 0 B/s out"),
        ("moves", "rebalance 2 of bookies: 3 of 9 moves done, paused"),
        ("moves", "4 ledger replicas to copy"),
    ]
