"""Clients that are downloaded read compacted topics, and Streams and Connect restore their state from such topics."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import fetching
import pytest
from aiokafka import AIOKafkaProducer
from cluster.harness import Cluster

from magnetar.client import LATEST, connect
from magnetar.kafka.partitions.reader import PartitionRead
from testing.connect_worker import OFFSETS_S, connect_worker, until
from testing.programs import run
from testing.released_version import released_environment

PROGRAMS = Path(__file__).parent / "programs"
QUIET = "org.slf4j:slf4j-nop:1.7.36"
KEYS = "xx" + "axbxc" + "x" * 40 + "d" + "xexfx" + "x"
"""The keys by offset. The last message deletes `x`."""
LEFT = [f"{offset} {key}" for offset, key in enumerate(KEYS) if key != "x"]
STRINGS = "org.apache.kafka.connect.storage.StringConverter"
FILE_STREAM = "org.apache.kafka.connect.file.FileStream"
RUN_S = 300.0

pytestmark = pytest.mark.skipif(bool(os.environ.get("REAL_KAFKA")), reason="these tests start compaction themselves")


@pytest.fixture
async def gaps(bootstrap, native, topic, removes_last_tombstone) -> None:
    await native.admin.topics.create(topic, partitions=1)
    await native.admin.topics.policy(topic, cleanup="compact", tombstone_retention=0)
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, linger_ms=20) as producer:
        values = [b"value"] * (len(KEYS) - 1) + [None]
        sent = [await producer.send(topic, value, key.encode()) for key, value in zip(KEYS, values, strict=True)]
        await asyncio.gather(*sent)
    await native.admin.topics.compact(topic, wait=True)


@pytest.mark.parametrize("package", ["kafka-clients:2.1.1", "kafka-clients:3.9.2", "kafka-tools:4.4.0"])
async def test_java_reads_across_gaps_to_the_end(gaps, bootstrap, topic, package):
    classes = f"{fetching.jars(f'org.apache.kafka:{package}', QUIET)}/*"
    for isolation in ("read_uncommitted", "read_committed"):
        output = await run("java", "-Xmx256m", "-cp", classes, PROGRAMS / "ReadToEnd.java", bootstrap, topic, isolation)
        assert output.splitlines() == LEFT


async def test_kafkajs_reads_across_gaps_to_the_end(gaps, bootstrap, topic):
    packages = str(fetching.node_packages("kafkajs@2.2.4"))
    output = await run("node", PROGRAMS / "gaps.mjs", bootstrap, topic, len(KEYS), PACKAGES=packages)
    assert output.splitlines() == LEFT


@pytest.mark.parametrize("left", ["some", "none"])
@pytest.mark.parametrize("start", [0, len(KEYS) - 1])
@pytest.mark.parametrize("library", ["kafka-go", "kafka-python"])
async def test_clients_that_do_not_skip_markers_receive_only_published_messages(
    gaps, bootstrap, native, topic, monkeypatch, library, start, left
):
    if library == "kafka-go":
        program = [fetching.go_program(PROGRAMS / "segmentio.go", "github.com/segmentio/kafka-go@v0.4.51")]
    else:
        python = fetching.python("kafka-python-2", ("kafka-python==2.0.2",), old=True)
        program = [python, PROGRAMS / "read_until_end.py"]
    responses, build = asyncio.Semaphore(0), PartitionRead.build_response
    monkeypatch.setattr(PartitionRead, "build_response", lambda read: responses.release() or build(read))
    async with native.producer(topic) as producer, asyncio.TaskGroup() as tasks:
        if left == "none":
            for key in "abcdef":
                await producer.delete(key)
            await native.admin.topics.compact(topic, wait=True)
        reading = tasks.create_task(run(*program, bootstrap, topic, start))
        for _ in range(4):  # The client reaches the gap while it is at the end of the partition.
            await responses.acquire()
        await producer.send(b"", key="end")
    assert reading.result().splitlines() == (LEFT if (start, left) == (0, "some") else [])


class Servers:
    """Two brokers, which start as `release` if one is given."""

    def __init__(self, folder: Path, release: str) -> None:
        self._is_released = bool(release)
        programs = {}
        if release:
            variables = [f"{name}={value}" for name, value in released_environment(folder / "old", release).items()]
            command = ["env", *variables, sys.executable, "-c", "from magnetar.cli.main import main; main()"]
            programs = dict.fromkeys(("metadata", "bookie", "broker"), command)
        self.cluster = Cluster(folder, kafka=True, programs=programs)

    async def compact_and_kill(self, *topics: str) -> list[int]:
        """Upgrades if necessary, compacts, and kills each broker once. Returns how many messages each topic lost."""
        cluster = self.cluster
        if self._is_released:
            self._is_released = False
            cluster.kill_all()
            cluster._programs.clear()
            await asyncio.to_thread(cluster.restart_all)
            command = [
                sys.executable,
                "-c",
                "from magnetar.cli.main import main; main()",
                "cluster",
                "level",
                "--raise",
            ]
            await asyncio.to_thread(subprocess.run, [*command, "--server", cluster.servers], check=True)
        async with connect(cluster.servers, timeout=RUN_S) as client:

            async def count(topic: str) -> int:
                async with client.reader(topic, stop=LATEST) as reader:
                    return len([message async for message in reader])

            before = [await count(topic) for topic in topics]
            for broker in cluster.brokers:
                for topic in topics:
                    await client.admin.topics.compact(topic, requested=True)
                cluster.kill(broker)
                await asyncio.to_thread(cluster.restart, broker)
            for topic in topics:
                await client.admin.topics.compact(topic, wait=True)
            return [messages - await count(topic) for topic, messages in zip(topics, before, strict=True)]


@pytest.fixture(params=["", "9061e203"], ids=["current", "upgraded"])
def servers(request, tmp_path) -> Iterator[Servers]:
    made = Servers(tmp_path / "cluster", request.param)
    with made.cluster:
        yield made


async def test_streams_restores_its_state_from_a_compacted_changelog(servers, tmp_path):
    classes, bootstrap = (
        f"{fetching.jars('org.apache.kafka:kafka-streams:4.4.0', QUIET)}/*",
        servers.cluster.kafka_servers,
    )
    for ends in (1, 2):
        async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
            for line in ["to be or not to be"] * 50 + ["end"]:
                await producer.send_and_wait("lines", line.encode())
        program = PROGRAMS / "WordCount.java", bootstrap, "lines", ends, tmp_path / f"state{ends}"
        await run("java", "-Xmx512m", "-cp", classes, *program, timeout_s=RUN_S)
        assert (await servers.compact_and_kill("lines-count-counts-changelog"))[0] >= 296
    async with connect(servers.cluster.servers) as client, client.table("lines-counts") as table:
        counts = {word: int.from_bytes(value) for word, value in table.items()}
    assert counts == {"to": 200, "be": 200, "or": 100, "not": 100, "end": 2}


async def test_connect_restores_its_connectors_and_offsets_from_compacted_topics(servers, tmp_path):
    source, sink = tmp_path / "source", tmp_path / "sink"
    source.touch()

    def copy_lines(life: int) -> None:
        arguments = servers.cluster.kafka_servers, "c", tmp_path / f"worker{life}"
        with connect_worker(*arguments, "org.apache.kafka:connect-file:4.3.1", STRINGS) as worker:
            if life == 0:
                worker.put("in", f"{FILE_STREAM}SourceConnector", {"file": source, "topic": "lines"})
                worker.put("out", f"{FILE_STREAM}SinkConnector", {"file": sink, "topics": "lines"})
            for number in range(5 * life, 5 * life + 5):
                with source.open("a") as file:
                    file.write(f"{number}\n")
                until(lambda count=number + 1: sink.exists() and len(sink.read_text().split()) >= count)
                time.sleep(3 * OFFSETS_S)  # The worker stores its offsets meanwhile.

    await asyncio.to_thread(copy_lines, 0)
    assert (await servers.compact_and_kill("c-offset", "c-config", "c-status"))[0] > 0
    await asyncio.to_thread(copy_lines, 1)
    assert sink.read_text().split() == [str(number) for number in range(10)]
