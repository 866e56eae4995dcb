"""Compares how fast Magnetar and Kafka replace a storage node: `make bench-replacement`.

Three nodes hold three copies of a topic with 12 partitions. All data of one node then moves to a fourth node, while a
client sends 50 single messages per second to another topic. The data is evicted from the page cache first. Both systems
have their default settings, so Kafka neither throttles nor fsyncs. The time runs from the request to the end of the
move. The disk's rate is that of a plain file with the same amount of data and an fsync after each megabyte.
"""

import argparse
import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import fetching
import psutil
import servers
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 12
MESSAGE_BYTES = 1000
SHAPES = {"batches": (500, 1500), "singles": (1, 200)}
"""The messages in a batch, and the default number of megabytes."""
QUIET_S = 8.0
MOVE_S_MAX = 300.0
MAGNETAR = Path(sys.executable).with_name("magnetar")
REASSIGN = Path(__file__).with_name("Reassign.java")

Prepare = Callable[[], Callable[[], None]]
"""Gets a filled cluster ready, and returns the function that replaces the node."""


@contextmanager
def magnetar(folder: Path) -> Iterator[tuple[str, list[NewTopic], Prepare]]:
    cluster = servers.Cluster(folder, metadata="etcd", bookies=4, brokers=1, kafka=True)

    def prepare() -> Callable[[], None]:
        cluster.change("broker0")  # The restart closes the segments.
        cluster.restart("bookie3")
        return move

    def move() -> None:
        command = [MAGNETAR, "bookies", "drain", "bookie0", "--wait", "--server", cluster.servers]
        subprocess.run(command, check=True, capture_output=True, timeout=MOVE_S_MAX)

    try:
        for names in (["metadata"], cluster.bookies[:3], cluster.brokers):
            cluster.restart(*names)
        yield cluster.kafka_servers, [NewTopic("data", PARTITIONS), NewTopic("live", 1)], prepare
    finally:
        cluster.close()


@contextmanager
def kafka(folder: Path) -> Iterator[tuple[str, list[NewTopic], Prepare]]:
    def prepare() -> Callable[[], None]:
        command = ["java", "-cp", f"{fetching.kafka_jars()}/*", str(REASSIGN), address, str(PARTITIONS)]
        java = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert java.stdout.readline() == b"ready\n"

        def move() -> None:
            assert java.communicate(b"\n", MOVE_S_MAX)[0] == b"done\n"

        return move

    replicas = [[(partition + n) % 3 + 1 for n in range(3)] for partition in range(PARTITIONS)]
    topics = [
        NewTopic("data", PARTITIONS, replica_assignment=replicas),
        NewTopic("live", 1, replica_assignment=[[2, 3, 4]]),
    ]
    with servers.kafka(folder, fsync=False, nodes=4, settings={"offsets.topic.replication.factor": 3}) as address:
        while len(AdminClient({"bootstrap.servers": address, "log_level": 0}).list_topics(timeout=60).brokers) < 4:
            time.sleep(0.5)
        yield address, topics, prepare


def fill(settings: dict[str, object], batch: int, megabytes: int) -> None:
    producer, body = Producer({**settings, "linger.ms": 50, "batch.num.messages": batch}), os.urandom(MESSAGE_BYTES)
    errors: list[object] = []
    for number in range(megabytes * 1_000_000 // MESSAGE_BYTES):
        while len(producer) > 15_000:
            producer.poll(0.01)
        partition = number // batch % PARTITIONS
        producer.produce("data", body, partition=partition, on_delivery=lambda error, _: error and errors.append(error))
    assert not producer.flush(120)
    assert not errors, errors[0]


def evict(folder: Path) -> None:
    os.sync()
    for path in folder.rglob("*"):
        with suppress(OSError), path.open("rb") as opened:
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def with_live_traffic(settings: dict[str, object], work: Callable[[], object]) -> tuple[float, float]:
    """Returns the seconds that the work takes, and the p99 of the single sends in the meantime, in milliseconds."""
    producer, waits, stop = Producer({**settings, "linger.ms": 0}), [], threading.Event()
    producer.produce("live", b"first")
    producer.flush()

    def note(error, message) -> None:
        waits.append(math.inf if error else message.latency())

    def publish() -> None:
        while not stop.is_set():
            next_s = time.monotonic() + 0.02
            producer.produce("live", bytes(MESSAGE_BYTES), on_delivery=note)
            while (left_s := next_s - time.monotonic()) > 0.001:  # A latency ends when its report is polled.
                producer.poll(left_s)
        producer.flush()

    thread = threading.Thread(target=publish)
    thread.start()
    began = time.monotonic()
    try:
        work()
        seconds = time.monotonic() - began
    finally:
        stop.set()
        thread.join()
    return seconds, sorted(waits)[len(waits) * 99 // 100] * 1e3


def disk_rate(folder: Path, megabytes: int) -> float:
    block, began = os.urandom(1_000_000), time.monotonic()
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        for _ in range(megabytes):
            file.write(block)
            os.fdatasync(file.fileno())
        return megabytes / (time.monotonic() - began)


def measure(system: str, shape: str, megabytes: int, data_dir: Path) -> str:
    with (
        tempfile.TemporaryDirectory(prefix="magnetar-replacement-", dir=data_dir) as name,
        {"magnetar": magnetar, "kafka": kafka}[system](folder := Path(name).resolve()) as (address, topics, prepare),
    ):
        settings = {"bootstrap.servers": address, "log_level": 0}
        admin = AdminClient(settings)
        for created in admin.create_topics(topics).values():
            created.result()
        fill(settings, SHAPES[shape][0], megabytes)
        move = prepare()
        evict(folder)
        time.sleep(5)
        _, quiet_ms = with_live_traffic(settings, lambda: time.sleep(QUIET_S))
        processes = [process for process in psutil.Process().children(True) if str(REASSIGN) not in process.cmdline()]
        before_s = cpu_s(processes)
        seconds, moving_ms = with_live_traffic(settings, move)
        cpu = (cpu_s(processes) - before_s) / megabytes * 1e3
    return f"| {shape} | {system} | {megabytes / seconds:.0f} | {quiet_ms:.1f} | {moving_ms:.1f} | {cpu:.1f} |"


def cpu_s(processes: list[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=list(SHAPES), help="default: all")
    parser.add_argument("--systems", nargs="+", choices=["magnetar", "kafka"], default=["magnetar", "kafka"])
    parser.add_argument("--megabytes", type=int, help="the size of the topic; default: 1500, or 200 for singles")
    parser.add_argument("--data-dir", type=Path, default=Path(), help="a directory on the disk to measure")
    asked = parser.parse_args()
    print(f"The disk writes {disk_rate(asked.data_dir, asked.megabytes or 1500):.0f} MB/s.")
    print("| Shape | System | MB/s | Quiet p99, ms | p99 meanwhile, ms | CPU seconds per GB |\n" + "|---" * 6 + "|")
    try:
        for shape in asked.shapes:
            for system in asked.systems:
                print(measure(system, shape, asked.megabytes or SHAPES[shape][1], asked.data_dir), flush=True)
    except (fetching.NotFetched, servers.NotStarted) as error:
        sys.exit(f"cannot start Kafka: {error}")


if __name__ == "__main__":
    main()
