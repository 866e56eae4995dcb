"""Health reports no loss that is not certain."""

from dataclasses import replace

from magnetar.metadata.model.codec import decode_ledger, encode_ledger
from magnetar.metadata.model.records import LedgerState
from magnetar.metadata.store import Put
from testing.broker_world import KEYSPACE, TOPIC
from testing.merge_world import aged_cluster


async def test_health_finishes_a_recovery_that_a_restart_has_interrupted(tmp_path):
    async with aged_cluster(tmp_path) as cluster:
        await cluster.send(TOPIC, [1])
        [shard] = (await cluster.admin.topics.describe(TOPIC)).shards
        backup = await cluster.back_up()
        await cluster.stop_servers()
        cluster.ahead_us = 0
        await cluster.restore(backup)
        key = KEYSPACE.shard_ledger(shard.shard, shard.segments[0].ledger)
        ledger = decode_ledger((await cluster.store.get(key)).value)
        await cluster.store.txn([], [Put(key, encode_ledger(replace(ledger, state=LedgerState.IN_RECOVERY)))])
        await cluster.start_bookies()
        await cluster.new_broker()
        assert (await cluster.admin.cluster.health()).problems == ()
