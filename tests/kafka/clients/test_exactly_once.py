"""Kafka Streams, Flink and Kafka Connect with their exactly-once guarantees, while they and the brokers fail."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path

import fetching
import pytest
import servers
from aiokafka.errors import KafkaError
from cluster.harness import TAKEOVER_S, Cluster

from magnetar.client import connect
from magnetar.kafka.protocol.apis import ApiKey
from testing.connect_worker import connect_worker
from testing.kafka_transactions import DelayingProxy, values

PROGRAMS = Path(__file__).parent / "programs"
FLINK = (
    "org.apache.flink:flink-table-planner-loader:2.2.0",
    "org.apache.flink:flink-table-runtime:2.2.0",
    "org.apache.flink:flink-clients:2.2.0",
    "org.apache.flink:flink-json:2.2.0",
    "org.apache.flink:flink-connector-base:2.2.0",
    "org.apache.flink:flink-sql-connector-kafka:5.0.0-2.2",
)
TOPIC = "rows"
PROGRESS_S = 300.0
ROWS = 200
"""The number of rows that must be committed between two faults."""


class Run:
    """A cluster whose brokers are behind proxies, the engines that use it, and the number of input rows so far."""

    def __init__(self, cluster: Cluster, proxies: list[DelayingProxy], stack: AsyncExitStack) -> None:
        self.cluster, self.proxies, self._stack = cluster, proxies, stack
        self.bootstrap = ",".join(proxy.address for proxy in proxies)
        self.rows, self.has_all_rows = 0, False
        self._engines: list = []
        self._homes = (cluster.folder / f"engine{number}" for number in count())

    def start(self, command: Callable[[Path], list[object]]):
        """Starts an engine. `command` gets an empty folder, which also receives the engine's output."""
        home = next(self._homes)
        home.mkdir()
        self._engines.append(self._stack.enter_context(servers.process(list(map(str, command(home))), home)))
        return self._engines[-1]

    def kill(self, engine) -> None:
        self._engines.remove(engine)
        engine.kill()
        engine.wait()

    async def publish(self, row: Callable[[int], str]) -> None:
        """Publishes rows until `has_all_rows` is set."""
        async with connect(self.cluster.servers, timeout=PROGRESS_S) as client, client.producer(TOPIC) as producer:
            while not self.has_all_rows:
                numbers = range(self.rows, self.rows + 5)
                await asyncio.gather(*(producer.send(row(one).encode(), key=str(one)) for one in numbers))
                self.rows += len(numbers)
                await asyncio.sleep(0.1)

    async def output(self, topic: str, rows: int) -> list[str]:
        """Waits until the topic has at least this many committed rows, and returns them."""
        async with asyncio.timeout(PROGRESS_S):
            while True:
                assert all(engine.poll() is None for engine in self._engines), "an engine has failed"
                with suppress(KafkaError, TimeoutError):
                    if len(found := await values(self.bootstrap, topic)) >= rows:
                        return found
                await asyncio.sleep(1)

    async def catch_up(self, topic: str) -> None:
        await self.output(topic, self.rows + ROWS)

    async def kill_each_broker(self, topic: str) -> None:
        for broker in self.cluster.brokers:
            await asyncio.to_thread(self.cluster.kill, broker)
            await self.catch_up(topic)
            await asyncio.to_thread(self.cluster.restart, broker)

    async def pause_each_broker(self, topic: str) -> None:
        """Each broker loses its shards while it is stopped, and then handles the requests that it had received."""
        for broker in self.cluster.brokers:
            self.cluster.pause(broker)
            await asyncio.sleep(2 * TAKEOVER_S)
            self.cluster.resume(broker)
            await self.catch_up(topic)

    async def hold_a_commit(self) -> None:
        """Returns when an engine has sent an EndTxn that has not reached its broker."""
        for proxy in self.proxies:
            proxy.hold(ApiKey.END_TXN)
        async with asyncio.timeout(PROGRESS_S):
            while not any(proxy.has_held for proxy in self.proxies):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for proxy in self.proxies:
            proxy.hold(None)

    async def release_commits(self) -> None:
        for proxy in self.proxies:
            if proxy.has_held:
                await proxy.release()


@pytest.fixture
async def run(tmp_path: Path) -> AsyncIterator[Run]:
    async with AsyncExitStack() as stack:
        proxies = [await stack.enter_async_context(DelayingProxy()) for _ in range(2)]
        advertised = {f"broker{n}": {"kafka_advertised_address": proxy.address} for n, proxy in enumerate(proxies)}
        cluster = stack.enter_context(Cluster(tmp_path, brokers=len(proxies), kafka=True, settings=advertised))
        for proxy, address in zip(proxies, cluster.kafka_servers.split(","), strict=True):
            proxy.target = int(address.rpartition(":")[2])
        with cluster.connect() as client:
            for topic in (TOPIC, f"{TOPIC}-counts", f"{TOPIC}-copy"):
                client.admin.topics.create(topic, partitions=4)
        yield Run(cluster, proxies, stack)


@pytest.mark.parametrize("release", ["3.9.2", "4.4.0"])
async def test_streams_counts_exactly_once(run, release):
    """The instance that is left restores the counts of the killed one from their changelog."""
    streams = fetching.jars(f"org.apache.kafka:kafka-streams:{release}", "org.slf4j:slf4j-nop:1.7.36")
    classes = f"{fetching.jars('org.slf4j:slf4j-simple:1.7.36')}/*:{streams}/*"
    output, words = f"{TOPIC}-counts", "abcdefg"

    def instance(home: Path) -> list[object]:
        return ["java", "-Xmx256m", "-cp", classes, PROGRAMS / "ExactCount.java", run.bootstrap, TOPIC, home / "state"]

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run.publish(lambda number: words[number % len(words)]))
        first = run.start(instance)
        await run.catch_up(output)
        await run.kill_each_broker(output)
        await run.pause_each_broker(output)
        await run.hold_a_commit()
        run.kill(first)
        run.start(instance)
        run.start(instance)
        await run.catch_up(output)
        await run.release_commits()
        await run.kill_each_broker(output)
        run.has_all_rows = True
    totals = Counter(words[number % len(words)] for number in range(run.rows))
    expected = [f"{word} {number + 1}" for word in words for number in range(totals[word])]
    assert sorted(await run.output(output, run.rows), key=lambda line: line[0]) == expected


@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
async def test_flink_copies_exactly_once_although_it_is_killed_between_checkpoint_and_commit(run, tmp_path, naming):
    opened = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in ("lang", "util")]
    java = ["java", "-Xmx900m", *opened, "-cp", f"{fetching.jars(*FLINK)}/*", PROGRAMS / "FlinkExactCopy.java"]
    output, checkpoints = f"{TOPIC}-copy", tmp_path / "checkpoints"
    command = [*java, run.bootstrap, TOPIC, naming, checkpoints]
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run.publish(str))
        first = run.start(lambda _: command)
        await run.catch_up(output)
        await run.kill_each_broker(output)
        await run.pause_each_broker(output)
        await run.hold_a_commit()
        run.kill(first)
        latest = max(checkpoints.glob("*/chk-*/_metadata"), key=lambda path: int(path.parent.name.partition("-")[2]))
        await asyncio.to_thread(run.cluster.kill, *run.cluster.brokers[:1])
        run.start(lambda _: [*command, latest.parent])
        await run.catch_up(output)
        await run.release_commits()
        run.has_all_rows = True
    assert sorted(map(int, await run.output(output, run.rows))) == list(range(run.rows))


async def test_connect_reads_a_file_exactly_once(run, tmp_path):
    source, output = tmp_path / "source", f"{TOPIC}-copy"
    source.touch()

    async def append() -> None:
        while not run.has_all_rows:
            with source.open("a") as file:
                file.write("".join(f"{number}\n" for number in range(run.rows, run.rows + 5)))
            run.rows += 5
            await asyncio.sleep(0.1)

    def worker(name: str):
        connector, converter = "org.apache.kafka:connect-file:4.3.1", "org.apache.kafka.connect.storage.StringConverter"
        settings = {"exactly.once.source.support": "enabled"}
        return connect_worker(run.bootstrap, "workers", tmp_path / name, connector, converter, settings)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(append())
        with worker("first") as first:
            kind = "org.apache.kafka.connect.file.FileStreamSourceConnector"
            await asyncio.to_thread(first.put, "in", kind, {"file": source, "topic": output})
            await run.catch_up(output)
            await run.kill_each_broker(output)
            await run.hold_a_commit()
            first.kill()
        with worker("second") as second:
            await run.catch_up(output)
            await run.release_commits()
            run.has_all_rows = True
            assert sorted(map(int, await run.output(output, run.rows))) == list(range(run.rows))
            second.kill()
