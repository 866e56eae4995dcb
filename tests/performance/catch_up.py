"""Counts the bytes that bookies read while one consumer catches up on many partitions.

    python tests/performance/catch_up.py --partitions 100 1000

The backlog consists of batches of 100 kB. The server is restarted before each consumer, so that nothing is cached.
`converted` is a Kafka consumer of messages from a native producer. The exit code is 1 if a ratio exceeds the goal.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import httpx
import pulsar
from confluent_kafka import Consumer, Producer, TopicPartition

from magnetar.client import EARLIEST, connect

RATIO_MAX = 1.3
MESSAGE_BYTES = 10_000
BATCH_MESSAGES = 10
PATIENCE_S = 300
Server = dict[str, str]


@contextmanager
def standalone(folder: str) -> Iterator[Server]:
    ports = [f"--{name}=0" for name in ("port", "http-port", "kafka-port", "pulsar-port")]
    command = [str(Path(sys.executable).with_name("magnetar")), "standalone", f"--data-dir={folder}", "--output=json"]
    with subprocess.Popen([*command, *ports], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())
        finally:
            process.terminate()


async def publish(server: Server, topic: str, partitions: int, messages: int) -> None:
    async with connect(server["server"], timeout=PATIENCE_S) as client:
        await client.admin.topics.create(topic, partitions=partitions)
        if topic == "native":
            async with client.producer(topic) as producer:
                for batch in range(messages // BATCH_MESSAGES):
                    await producer.send_many(
                        [bytes(MESSAGE_BYTES)] * BATCH_MESSAGES, keys=[str(batch)] * BATCH_MESSAGES
                    )
            return
    settings = {"batch.num.messages": BATCH_MESSAGES, "linger.ms": 200, "enable.idempotence": True, "log_level": 2}
    kafka = Producer({"bootstrap.servers": server["kafka"], **settings})
    for number in range(messages):
        kafka.produce(topic, bytes(MESSAGE_BYTES), partition=number // BATCH_MESSAGES % partitions)
        if number % 2_000 == 1_999:
            assert not kafka.flush(PATIENCE_S)
    assert not kafka.flush(PATIENCE_S)


def consume_with_kafka(server: Server, topic: str, partitions: int, messages: int) -> None:
    settings = {"group.id": "g", "enable.auto.commit": False, "log_level": 2}
    with closing(Consumer({"bootstrap.servers": server["kafka"], **settings})) as consumer:
        consumer.assign([TopicPartition(topic, number, 0) for number in range(partitions)])
        while messages:
            message = consumer.poll(PATIENCE_S)
            assert message is not None
            messages -= not message.error()


def consume_natively(server: Server, topic: str, _partitions: int, messages: int) -> None:
    async def consume() -> None:
        async with (
            connect(server["server"], timeout=PATIENCE_S) as client,
            client.stream_consumer(topic, subscription="native", start=EARLIEST) as consumer,
        ):
            for _ in range(messages):
                await consumer.receive()

    asyncio.run(consume())


def consume_with_pulsar(server: Server, topic: str, _partitions: int, messages: int) -> None:
    logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
    with closing(pulsar.Client(server["pulsar"], operation_timeout_seconds=PATIENCE_S, logger=logger)) as client:
        consumer = client.subscribe(topic, "pulsar", initial_position=pulsar.InitialPosition.Earliest)
        for _ in range(messages):
            consumer.receive(PATIENCE_S * 1_000)


CONSUMERS = {
    "kafka": ("kafka", consume_with_kafka),
    "converted": ("native", consume_with_kafka),
    "native": ("kafka", consume_natively),
    "pulsar": ("kafka", consume_with_pulsar),
}
"""The topic that each consumer reads, which is named after its producer."""


def read_bytes(server: Server) -> float:
    lines = httpx.get(f"{server['http']}/metrics", timeout=PATIENCE_S, trust_env=False).text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("magnetar_bookie_read_bytes_total"))


def measure(folder: str, names: list[str], partitions: int, messages: int) -> Iterator[float]:
    with standalone(folder) as server:
        for topic in {CONSUMERS[name][0] for name in names}:
            asyncio.run(publish(server, topic, partitions, messages))
    for name in names:
        topic, consume = CONSUMERS[name]
        with standalone(folder) as server:
            began_s = time.monotonic()
            consume(server, topic, partitions, messages)
            elapsed_s, read_mb = time.monotonic() - began_s, read_bytes(server) / 1e6
        delivered_mb = messages * MESSAGE_BYTES / 1e6
        ratio = read_mb / delivered_mb
        print(
            f"{name:<10}{partitions:>11}{read_mb:>10.0f}{delivered_mb:>15.0f}{ratio:>7.2f}{elapsed_s:>9.1f}", flush=True
        )
        yield ratio


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--partitions", type=int, nargs="+", default=[100, 1_000])
    parser.add_argument("--only", nargs="+", choices=CONSUMERS, default=list(CONSUMERS))
    parser.add_argument("--megabytes", type=int, default=400, help="the size of the backlog")
    parser.add_argument("--data-dir", help="where the server keeps its temporary data")
    options = parser.parse_args()
    print(f"{'consumer':<10}{'partitions':>11}{'read, MB':>10}{'delivered, MB':>15}{'ratio':>7}{'seconds':>9}")
    ratios: list[float] = []
    for partitions in options.partitions:
        with tempfile.TemporaryDirectory(dir=options.data_dir) as folder:
            ratios += measure(folder, options.only, partitions, options.megabytes * 10**6 // MESSAGE_BYTES)
    sys.exit(max(ratios) > RATIO_MAX)


if __name__ == "__main__":
    main()
