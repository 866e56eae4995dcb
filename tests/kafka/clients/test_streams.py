"""Kafka Streams, at least once: a repartition topic, and a state that is restored from its changelog."""

from pathlib import Path

import fetching
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from testing.programs import run

PACKAGES = ("org.apache.kafka:kafka-streams:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
PROGRAM = Path(__file__).parent / "programs/WordCount.java"
RUN_S = 300.0


async def counted(bootstrap: str, topic: str) -> dict[str, int]:
    """The last count of each word."""
    async with AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, auto_offset_reset="earliest") as consumer:
        (partition,) = consumer.assignment()
        (end,) = (await consumer.end_offsets([partition])).values()
        found: dict[str, int] = {}
        while await consumer.position(partition) < end:
            record = await consumer.getone()
            found[record.key.decode()] = int.from_bytes(record.value, "big")
        return found


async def test_counts_words_and_restores_its_state(bootstrap, topic, tmp_path):
    classes = f"{fetching.jars(*PACKAGES)}/*"
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        for ends in (1, 2):
            for line in ("to be or", "not to be", "end"):
                await producer.send_and_wait(topic, line.encode())
            command = ("java", "-Xmx512m", "-cp", classes, PROGRAM, bootstrap, topic, ends, tmp_path / f"state{ends}")
            await run(*command, timeout_s=RUN_S)
    assert await counted(bootstrap, f"{topic}-counts") == {"to": 4, "be": 4, "or": 2, "not": 2, "end": 2}
