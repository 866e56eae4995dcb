"""What user interfaces show as the size of a topic."""

import asyncio

from kafka import KafkaProducer
from kafka.admin import KafkaAdminClient

from testing.broker_world import eventually


async def test_a_broker_reports_the_bytes_of_its_partitions_also_of_idle_ones(broker, bootstrap):
    def publish():
        with KafkaProducer(bootstrap_servers=bootstrap) as producer:
            producer.send("orders", b"x" * 10_000).get(20)

    def sizes(topics=None):
        admin = KafkaAdminClient(bootstrap_servers=bootstrap)
        try:
            [of_broker] = admin.describe_log_dirs(topics)
            [found] = of_broker["log_dirs"]
            return {topic["name"]: [one["partition_size"] for one in topic["partitions"]] for topic in found["topics"]}
        finally:
            admin.close()

    await asyncio.to_thread(publish)
    [size_bytes] = (await asyncio.to_thread(sizes))["orders"]
    assert 10_000 < size_bytes < 11_000
    [shard] = broker.served.of_topic("public/default/orders")
    await eventually(lambda: not shard.in_use)
    await broker.idle_shards.close_unused(0.0, broker.placement.hand_off_task.is_handing_off)
    assert broker.served.get(shard.shard_id) is None
    [size_bytes] = (await asyncio.to_thread(sizes, {"orders": [0]}))["orders"]
    assert 10_000 < size_bytes < 11_000
