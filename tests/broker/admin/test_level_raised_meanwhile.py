"""Programs that run while an operator raises the cluster's level."""

from magnetar.client import EARLIEST, connect
from magnetar.metadata.store import Delete
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Cluster, eventually


async def test_a_running_consumer_can_delay_messages_once_the_level_is_raised(cluster: Cluster) -> None:
    """Otherwise its delays would end with its process, and dead letters come again while they are copied."""
    await cluster.store.txn([], [Delete(KEYSPACE.level())])
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        await producer.send_many([b"held", b"next"])
        async with client.queue_consumer(TOPIC, subscription="s", start=EARLIEST) as queue:
            held = await queue.receive()
            [fetcher] = queue._core.subscription_fetchers
            assert not fetcher.stores_delays
            await client.admin.cluster.raise_level()
            await broker.features.read()
            await eventually(lambda: fetcher.is_open and fetcher.stores_delays)
            await queue.nack(held, delay=3600)
            assert (await queue.receive()).payload == b"next"
            assert [
                len(cursor.returned.delayed) for shard in broker.served for cursor in shard.log.cursors.values()
            ] == [1]
