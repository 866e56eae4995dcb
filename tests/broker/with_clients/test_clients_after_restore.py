"""Clients that go on while the metadata of their cluster is restored from a backup."""

from magnetar.client import EARLIEST, connect
from magnetar.metadata.cluster.backup import restored
from magnetar.metadata.store import Delete, Put
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Cluster

SEGMENT_BYTES = 64 << 10
LEASED = ("brokers/", "bookies/", "elections/")


async def records(cluster: Cluster) -> dict[str, bytes]:
    """Those that a backup has."""
    found = (await cluster.store.range(KEYSPACE.root)).items
    return {item.key: item.value for item in found if not item.key.removeprefix(KEYSPACE.root).startswith(LEASED)}


async def test_consumers_get_new_messages_with_offsets_that_were_used_since_the_backup(cluster: Cluster) -> None:
    """What came into later segments is lost. Consumers that had it must not take the new messages for it."""
    broker = await cluster.start_broker(segment_bytes=SEGMENT_BYTES)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        stream = client.stream_consumer(TOPIC, subscription="stream", start=EARLIEST)
        queue = client.queue_consumer(TOPIC, subscription="queue", start=EARLIEST)
        async with stream, queue:
            async with client.producer(TOPIC) as producer:
                await producer.send(b"kept")
                backup = await records(cluster)
                for _ in range(6):
                    await producer.send(bytes(SEGMENT_BYTES))
            for consumer in (stream, queue):
                for _ in range(7):
                    await consumer.receive(timeout=PATIENCE_S)
            await cluster.kill(broker)
            await cluster.end_session(broker)
            for key in await records(cluster):
                await cluster.store.txn([], [Delete(key)])
            for record in backup.items():
                await cluster.store.txn([], [Put(*restored(KEYSPACE, record, cluster.bookies))])
            await cluster.start_broker("restarted", listen=f"127.0.0.1:{broker.port}")
            async with client.producer(TOPIC) as producer:
                [first, *_] = await producer.send_many([b"new", b"newer"])
            assert (first.offset or 0) < 6, "the offset was not used before, and this test shows nothing"
            for consumer in (stream, queue):
                found = set[bytes]()
                while not found >= {b"new", b"newer"}:
                    found.add((await consumer.receive(timeout=PATIENCE_S)).payload)
