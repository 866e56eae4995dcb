"""Compares the latency of one send with the asyncio client, the blocking client and confluent-kafka.

All three publish 1 KiB to the same cluster of one broker and three bookies, one message at a time. They take short
turns, because the speed of a virtual machine changes more between runs than the clients differ.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from confluent_kafka import Producer

from magnetar.client import connect, sync

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.harness import Cluster

PAYLOAD = bytes(1024)
SENDS_PER_TURN = 200


async def turn(send) -> tuple[float, float]:
    """Returns the median latency and the client's CPU time per message, in seconds."""
    latencies_s, cpu_s = [], time.process_time()
    for _ in range(SENDS_PER_TURN):
        began_s = time.perf_counter()
        await send(PAYLOAD)
        latencies_s.append(time.perf_counter() - began_s)
    return median(latencies_s), (time.process_time() - cpu_s) / SENDS_PER_TURN


async def native_turn(cluster: Cluster) -> tuple[float, float]:
    async with connect(cluster.servers) as client, client.producer("sends") as producer:
        await producer.send(PAYLOAD)
        return await turn(producer.send)


def blocking_turn(send) -> tuple[float, float]:
    async def blocking(payload: bytes) -> None:
        send(payload)

    send(PAYLOAD)
    return asyncio.run(turn(blocking))


def sync_turn(cluster: Cluster) -> tuple[float, float]:
    with sync.connect(cluster.servers) as client, client.producer("sends") as producer:
        return blocking_turn(producer.send)


def kafka_turn(cluster: Cluster) -> tuple[float, float]:
    producer = Producer({"bootstrap.servers": cluster.kafka_servers, "linger.ms": 0, "enable.idempotence": True})
    errors = []

    def send(payload: bytes) -> None:
        producer.produce("kafka-sends", payload, partition=0, on_delivery=lambda error, _: errors.append(error))
        producer.flush()

    figures = blocking_turn(send)
    assert errors == [None] * (1 + SENDS_PER_TURN)
    return figures


CLIENTS = {
    "asyncio": lambda cluster: asyncio.run(native_turn(cluster)),
    "blocking": sync_turn,
    "confluent-kafka": kafka_turn,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=12)
    parser.add_argument("--data-dir", default=".")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.data_dir) as folder,
        Cluster(Path(folder).resolve(), bookies=3, brokers=1, kafka=True) as cluster,
    ):
        _warm_up, *turns = [[one(cluster) for one in CLIENTS.values()] for _ in range(1 + options.turns)]
    print("| Client | Median latency, ms | CPU time of the client, ms |\n|---|---|---|")
    for name, results in zip(CLIENTS, zip(*turns, strict=True), strict=True):
        latency_s, cpu_s = map(median, zip(*results, strict=True))
        print(f"| {name} | {1e3 * latency_s:.2f} | {1e3 * cpu_s:.2f} |")


if __name__ == "__main__":
    main()
