"""Measures how fast a consumer reads a backlog of 1 kB messages from disk, and the CPU time that this takes.

Each client reads what its own producer has published, either as single messages or in large batches. Before each turn,
the data is evicted from the page cache, and Magnetar's broker is restarted. The other servers keep running, so that
their JVMs stay warm. The table shows the fastest turn. Run it with `make bench NAME=replay`.
"""

import argparse
import asyncio
import os
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import psutil
import pulsar
import servers
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from magnetar.client import EARLIEST, Batching, connect

BODY = Random(0).randbytes(1000)
BATCH_MESSAGES = {"singles": 1, "batches": 500}
PARTITIONS = {"kafka": 12, "pulsar": 1, "native": 12}
WINDOW = 10_000
PATIENCE_S = 120


class Backlog(NamedTuple):
    address: str
    topic: str
    messages: int
    batch_messages: int


def publish_with_kafka(backlog: Backlog) -> None:
    settings = {"bootstrap.servers": backlog.address, "log_level": 2}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(backlog.topic, PARTITIONS["kafka"])])[backlog.topic].result()
    producer = Producer({**settings, "linger.ms": 50, "batch.num.messages": backlog.batch_messages})
    for number in range(backlog.messages):
        while len(producer) > WINDOW:
            producer.poll(0.01)
        producer.produce(backlog.topic, BODY, partition=number // backlog.batch_messages % PARTITIONS["kafka"])
    assert not producer.flush(PATIENCE_S)


def read_with_kafka(backlog: Backlog, group: str) -> None:
    settings = {"group.id": group, "enable.auto.commit": False, "fetch.queue.backoff.ms": 5, "log_level": 2}
    with closing(Consumer({"bootstrap.servers": backlog.address, **settings})) as consumer:
        consumer.assign([TopicPartition(backlog.topic, number, 0) for number in range(PARTITIONS["kafka"])])
        left = backlog.messages
        while left:
            messages = consumer.consume(min(left, 1000), PATIENCE_S)
            assert {message.value() for message in messages[:: max(1, len(messages) - 1)]} == {BODY}
            left -= len(messages)


def pulsar_client(backlog: Backlog) -> closing[Any]:
    return closing(pulsar.Client(backlog.address, logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull)))


def publish_with_pulsar(backlog: Backlog) -> None:
    with pulsar_client(backlog) as client:
        for _ in range(PATIENCE_S):
            with suppress(pulsar.PulsarException):  # Pulsar listens before it has created its namespace.
                client.subscribe(backlog.topic, "keeps-the-backlog").close()
                break
            time.sleep(1)
        else:
            raise servers.NotStarted(f"no subscription could be created within {PATIENCE_S} s")
        producer = client.create_producer(
            backlog.topic,
            batching_enabled=backlog.batch_messages > 1,
            batching_max_messages=BATCH_MESSAGES["batches"],
            batching_max_allowed_size_in_bytes=1 << 20,
            batching_max_publish_delay_ms=50,
            block_if_queue_full=True,
            max_pending_messages=WINDOW,
            send_timeout_millis=PATIENCE_S * 1000,
        )
        for _ in range(backlog.messages):
            producer.send_async(BODY, None)
        producer.flush()


def read_with_pulsar(backlog: Backlog, subscription: str, *, is_queue: bool) -> None:
    kind = pulsar.ConsumerType.Shared if is_queue else pulsar.ConsumerType.Exclusive
    with pulsar_client(backlog) as client:
        consumer = client.subscribe(backlog.topic, subscription, kind, initial_position=pulsar.InitialPosition.Earliest)
        for left in reversed(range(backlog.messages)):
            message = consumer.receive(PATIENCE_S * 1000)
            assert message.data() == BODY
            if is_queue:
                consumer.acknowledge(message)
            elif left % 1000 == 0:
                consumer.acknowledge_cumulative(message)


async def publish_natively(backlog: Backlog) -> None:
    async with connect(backlog.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(backlog.topic, shards=PARTITIONS["native"])
        async with client.stream_consumer(backlog.topic, subscription="keeps-the-backlog"):
            pass
        batching = Batching(linger=0.05, max_messages=backlog.batch_messages)
        async with client.producer(backlog.topic, batching=batching) as producer:
            sent = deque[Any]()
            for number in range(backlog.messages):
                sent.append(producer.send_nowait(BODY, key=str(number // backlog.batch_messages)))
                if len(sent) > WINDOW:
                    await sent.popleft()


async def read_natively(backlog: Backlog, subscription: str, *, is_queue: bool) -> None:
    async with connect(backlog.address, timeout=PATIENCE_S) as client:
        subscribe = client.queue_consumer if is_queue else client.stream_consumer
        async with subscribe(backlog.topic, subscription=subscription, start=EARLIEST) as consumer:
            for _ in range(backlog.messages):
                message = await consumer.receive(PATIENCE_S)
                assert message.payload == BODY
                consumer.ack(message)


PUBLISHERS = {"kafka": publish_with_kafka, "pulsar": publish_with_pulsar, "native": publish_natively}
READERS: dict[str, Callable[[Backlog, str], Any]] = {
    "kafka": read_with_kafka,
    "pulsar-stream": partial(read_with_pulsar, is_queue=False),
    "pulsar-queue": partial(read_with_pulsar, is_queue=True),
    "native-stream": partial(read_natively, is_queue=False),
    "native-queue": partial(read_natively, is_queue=True),
}
"""The name of a reader begins with its protocol."""


def protocol_of(reader: str) -> str:
    return reader.partition("-")[0]


def finish(result: Any) -> None:
    if asyncio.iscoroutine(result):
        asyncio.run(result)


@contextmanager
def started(system: str, folder: Path) -> Iterator[tuple[dict[str, str], Callable[[], None]]]:
    """Yields the address for each protocol, and a function that empties the broker's cache."""
    if system == "magnetar":
        with servers.Cluster(folder, bookies=servers.NODES, brokers=1, kafka=True, pulsar=True) as cluster:
            addresses = {"kafka": cluster.kafka_servers, "pulsar": cluster.pulsar_url, "native": cluster.servers}
            yield addresses, partial(cluster.change, "broker0")
    elif system == "kafka":
        with servers.kafka(folder, fsync=False) as address:
            yield {"kafka": address}, lambda: None
    else:  # By default, the bookies would serve a backlog of the last minute from their write caches.
        with servers.pulsar(folder, fsync=False, settings={"flushInterval": 1000}) as address:
            yield {"pulsar": address}, lambda: None


def evict(folder: Path) -> None:
    for path in folder.rglob("*"):
        with suppress(OSError), path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(reader: str, backlog: Backlog, name: str) -> tuple[float, float, float]:
    """Returns the elapsed time, and the CPU time of the servers and of the client, in seconds."""
    processes = psutil.Process().children(recursive=True)

    def clocks() -> tuple[float, float, float]:
        return time.monotonic(), sum(sum(one.cpu_times()[:2]) for one in processes), time.process_time()

    before = clocks()
    finish(READERS[reader](backlog, name))
    elapsed_s, servers_s, client_s = (end - start for start, end in zip(before, clocks(), strict=True))
    return elapsed_s, servers_s, client_s


def run(system: str, options: argparse.Namespace) -> None:
    readers = [reader for reader in options.readers if system in ("magnetar", protocol_of(reader))]
    if not readers:
        return
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(dir=options.data_dir))).resolve()
        addresses, empty_cache = running.enter_context(started(system, folder))
        backlogs: dict[tuple[str, str], Backlog] = {}
        for shape in options.shapes:
            for protocol in dict.fromkeys(map(protocol_of, readers)):
                messages = int(getattr(options, f"{shape}_mb") * 1e6 / len(BODY))
                backlog = Backlog(addresses[protocol], f"{protocol}-{shape}", messages, BATCH_MESSAGES[shape])
                backlogs[protocol, shape] = backlog
                finish(PUBLISHERS[protocol](backlog))
        for reader in readers:
            turns: dict[str, list[tuple[float, float, float]]] = {shape: [] for shape in options.shapes}
            for turn in range(options.turns):
                empty_cache()
                evict(folder)
                for shape, results in turns.items():
                    results.append(measure(reader, backlogs[protocol_of(reader), shape], f"{reader}-{turn}"))
            for shape, results in turns.items():
                messages, (elapsed_s, *cpu_s) = backlogs[protocol_of(reader), shape].messages, min(results)
                per_gb = " | ".join(f"{one * 1e9 / (messages * len(BODY)):.1f}" for one in cpu_s)
                print(f"| {system} | {reader} | {shape} | {messages / elapsed_s:,.0f} | {per_gb} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    systems = ["magnetar", "kafka", "pulsar"]
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--readers", nargs="+", choices=READERS, default=list(READERS))
    parser.add_argument("--shapes", nargs="+", choices=BATCH_MESSAGES, default=list(BATCH_MESSAGES))
    parser.add_argument("--singles-mb", type=float, default=60, help="the size of a backlog of single messages")
    parser.add_argument("--batches-mb", type=float, default=300, help="the size of a backlog of large batches")
    parser.add_argument("--turns", type=int, default=2)
    parser.add_argument("--data-dir", default=".")
    options = parser.parse_args()
    print("| System | Reader | Shape | Messages per second | Servers' CPU time, s/GB | Client's CPU time, s/GB |")
    print("|---|---|---|---|---|---|", flush=True)
    for system in options.systems:
        run(system, options)


if __name__ == "__main__":
    main()
