"""A changed retention applies to the next deletion, without waiting for the broker's periodic round."""

from __future__ import annotations

import pytest

from magnetar.client import connect
from testing.broker_world import PATIENCE_S, eventually

TOPIC = "public/default/orders"


@pytest.mark.parametrize(("scope", "start_offset"), [("topics", 0), ("namespaces", 0), (None, 1)])
async def test_a_message_that_is_acknowledged_just_after_retention_was_raised_is_kept(cluster, scope, start_offset):
    broker = await cluster.start_broker("a", trim_interval_s=3600)
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        async with client.queue_consumer(TOPIC, subscription="s") as consumer:
            await producer.send(b"kept")
            [shard] = broker.served
            shard.log.leave_bookies([name for ledger in shard.log._shard.ledgers.values() for name in ledger.bookies()])
            await eventually(lambda: shard.log.record.segments[0].messages == 1)
            if scope:
                name = TOPIC if scope == "topics" else "public/default"
                await getattr(client.admin, scope).policy(name, retention=3600)
                await eventually(lambda: getattr(broker.topics.known_retention(TOPIC), "retention_us", 0))
            await consumer.ack(await consumer.receive())
        await eventually(lambda: shard.log.is_idle)
        await shard.log.trimmer.trim()
        assert shard.log.start_offset == start_offset
