"""Real clients of Kafka and Pulsar read the same before and after a merge."""

import asyncio

import pulsar
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.merge_world import aged_cluster
from testing.pulsar import address_of

KAFKA = {"kafka_listen": "127.0.0.1:0"}
PULSAR = {"pulsar_listen": "127.0.0.1:0"}
PARTITION = TopicPartition("orders", 0)


async def kafka_contents(cluster, isolation):
    options = {"isolation_level": isolation, "fetch_max_wait_ms": 5}
    async with AIOKafkaConsumer(bootstrap_servers=address_of(cluster.broker), **options) as consumer:
        consumer.assign([PARTITION])
        await consumer.seek_to_beginning()
        end, records = (await consumer.end_offsets([PARTITION]))[PARTITION], []
        async with asyncio.timeout(PATIENCE_S):
            while await consumer.position(PARTITION) < end:
                records += (await consumer.getmany(timeout_ms=50)).get(PARTITION, [])
        return end, records, [await consumer.offsets_for_times({PARTITION: one.timestamp}) for one in records]


async def test_a_kafka_client_reads_the_same_records(tmp_path):
    async with aged_cluster(tmp_path, **KAFKA) as cluster:
        await cluster.admin.topics.create(TOPIC, partitions=1)
        options = {"bootstrap_servers": address_of(cluster.broker), "transactional_id": "t", "compression_type": "gzip"}
        async with AIOKafkaProducer(**options) as producer:
            for hour in range(7):
                await producer.begin_transaction()
                for n in range(hour * 3, hour * 3 + 3):
                    await producer.send("orders", b"%d" % n, b"k", timestamp_ms=1000 + n, headers=[("h", b"%d" % n)])
                await producer.flush()
                await (producer.abort_transaction() if hour % 3 == 1 else producer.commit_transaction())
                log = await cluster.log()
                await eventually(lambda log=log: log.stable_offset == log.end_offset)
                await cluster.next_hour()
        before = [await kafka_contents(cluster, level) for level in ("read_committed", "read_uncommitted")]
        assert len(before[0][1]) == 15
        await cluster.merge(**KAFKA)
        assert len(await cluster.segments()) == 2
        assert [await kafka_contents(cluster, level) for level in ("read_committed", "read_uncommitted")] == before


def with_pulsar(cluster, work):
    def run():
        logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
        client = pulsar.Client(f"pulsar://{address_of(cluster.broker)}", logger=logger)
        try:
            return work(client)
        finally:
            client.close()

    return asyncio.to_thread(run)


def publish_batch(client):
    producer = client.create_producer("orders", batching_enabled=True, batching_max_publish_delay_ms=60_000)
    for n in range(3):
        producer.send_async(b"%d" % n, None, properties={"n": str(n)}, partition_key=f"k{n}", event_timestamp=1000 + n)
    producer.flush()


def read_all(client, start=pulsar.MessageId.earliest, count=18):
    reader = client.create_reader("orders", start)
    messages = [reader.read_next(int(PATIENCE_S * 1000)) for _ in range(count)]
    assert not reader.has_message_available()
    facts = "data", "properties", "partition_key", "event_timestamp", "publish_timestamp", "producer_name"
    return [(one.message_id().serialize(), *(getattr(one, name)() for name in facts)) for one in messages]


async def test_a_pulsar_client_reads_the_same_messages_and_ids(tmp_path):
    async with aged_cluster(tmp_path, **PULSAR) as cluster:
        for _ in range(6):
            await with_pulsar(cluster, publish_batch)
            await cluster.next_hour()
        before = await with_pulsar(cluster, read_all)
        await cluster.merge(**PULSAR)
        assert len(await cluster.segments()) == 2
        assert await with_pulsar(cluster, read_all) == before
        stored_id = pulsar.MessageId.deserialize(before[7][0])
        assert await with_pulsar(cluster, lambda client: read_all(client, stored_id, 10)) == before[8:]
