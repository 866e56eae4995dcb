"""What a broker contributes to fast drains: it times its writes, and ends its open ledgers at once."""

import asyncio
from pathlib import Path

from magnetar.client import connect
from magnetar.ledger.transport import bookie_wire
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, LacQuery, LacResult, Pace, TimedWrites
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import LedgerRecord
from magnetar.v1 import bookie_pb2 as pb
from testing.broker_world import KEYSPACE, PATIENCE_S, Cluster


def test_reports_and_paces_cross_the_wire_also_when_they_are_empty() -> None:
    for timed in None, TimedWrites(0, 0), TimedWrites(9, 2):
        query = LacQuery(1, 0, b"broker", timed=timed)
        frame = pb.ReadLacRequest.FromString(bookie_wire.frame_of_lac_queries(1, [query]))
        assert bookie_wire.lac_from_message(frame.queries[0]) == query
    for pace in None, Pace(), Pace("drain", "clients", 7, 0.5, True, 3):
        result = LacResult(EntryOutcome.PROVABLY_NOT, pace=pace)
        message = pb.LacResult.FromString(b"".join(bookie_wire.encode_lac_result(1, result)))
        assert bookie_wire.lac_result_from_message(message) == result


async def test_a_broker_times_writes_and_leaves_a_drained_bookie_before_its_next_trim(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        for number in range(4):
            await cluster.start_bookie(f"bookie{number}")
        broker = await cluster.start_broker("a", trim_interval_s=3600)

        async def used() -> set[str]:
            records = [one async for one in ClusterRecords(cluster.store, KEYSPACE).shards()]
            return {name for one in records if isinstance(one, LedgerRecord) for name in one.bookies()}

        async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer("t") as producer:
            await producer.send(b"x")
            assert broker.traffic.latency.writes == 1
            drained = min(await used())
            await client.admin.bookies.drain(drained)
            async with asyncio.timeout(PATIENCE_S):
                while drained in await used():  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
