"""MirrorMaker: topics and the positions of groups move here from a Kafka, as the manual says."""

from __future__ import annotations

import asyncio

import fetching
import servers
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from confluent_kafka import Consumer, TopicPartition
from docs.manual import ROOT, blocks_of

from testing.connect_worker import PACKAGES, PATIENCE_S, until

MIRROR = "org.apache.kafka:connect-mirror:4.3.1"
FASTER = {
    "sync.group.offsets.interval.seconds": 1, "emit.checkpoints.interval.seconds": 1, "offset.flush.interval.ms": 500,
}  # fmt: skip
INTERNAL = ("config.storage", "offset.storage", "status.storage", "checkpoints.topic", "offset-syncs.topic")
ONE_NODE = {"replication.factor": 1, **{f"{topic}.replication.factor": 1 for topic in INTERNAL}}
"""For a real Kafka as the new cluster."""
RECORDS = 200


def consumer(bootstrap: str, topic: str) -> AIOKafkaConsumer:
    return AIOKafkaConsumer(
        topic, bootstrap_servers=bootstrap, group_id="billing", auto_offset_reset="earliest", enable_auto_commit=False
    )


def wait_until_copied(bootstrap: str, topic: str) -> None:
    """Without joining the group: MirrorMaker leaves those that have members alone."""
    looking = Consumer({"bootstrap.servers": bootstrap, "group.id": "billing"})
    until(lambda: looking.committed([TopicPartition(topic, 0)], PATIENCE_S)[0].offset == RECORDS)
    looking.close()


async def test_a_group_goes_on_here_where_it_was_in_kafka(bootstrap, topic, tmp_path):
    [block] = [block.text for block in blocks_of(ROOT / "docs/clients/kafka.md") if "mirror-maker" in block.text]
    shown = block.partition("<<'END'\n")[2].partition("END\n")[0]
    with servers.kafka(tmp_path, fsync=False, nodes=1) as old:
        async with AIOKafkaProducer(bootstrap_servers=old) as producer:
            for number in range(RECORDS):
                await producer.send(topic, b"%d" % number, key=b"k")
        async with consumer(old, topic) as reader:
            assert [int((await reader.getone()).value) for _ in range(RECORDS)] == list(range(RECORDS))
            await reader.commit()
        file = tmp_path / "move.properties"
        shown = shown.replace("kafka.example:9092", old).replace("localhost:9092", bootstrap)
        file.write_text(shown + "".join(f"{name} = {value}\n" for name, value in (FASTER | ONE_NODE).items()))
        program = "org.apache.kafka.connect.mirror.MirrorMaker"
        command = ["java", "-Xmx512m", "-cp", f"{fetching.jars(MIRROR, *PACKAGES)}/*", program, str(file)]
        with servers.process(command, tmp_path):
            await asyncio.to_thread(wait_until_copied, bootstrap, topic)
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        await producer.send_and_wait(topic, b"new")
    async with consumer(bootstrap, topic) as reader:
        record = await reader.getone()
        assert (record.offset, record.value) == (RECORDS, b"new")
    async with AIOKafkaConsumer(topic, bootstrap_servers=bootstrap, auto_offset_reset="earliest") as reader:
        assert [int((await reader.getone()).value) for _ in range(RECORDS)] == list(range(RECORDS))
