"""Rolling upgrades from the last release under load, and back while the feature level allows it.

Clients of both versions publish and consume at the same time, so that each pair of versions meets.
"""

import asyncio
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest
from cluster import stock
from cluster.harness import MAGNETAR, METADATA, Cluster, MetadataKind, until
from cluster.kafka_load import KafkaLoad
from cluster.load import Judge, Load

from magnetar.client.sync import Client
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.model.codec import encode_counter, encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.store import Put
from testing.full_size import sized
from testing.released_version import released_environment

pytestmark = pytest.mark.together

PER_S = 300
"""Messages of each load in a second: the test is about versions, not about speed."""

BETWEEN = 300
"""Messages that must be answered before the next process is replaced."""

LEVEL_NOTICED_S = 6.0

STOCK_BYTES = sized(20_000_000, 2_000_000_000)
"""The size of the messages that the last release stores before its upgrade."""

Version = tuple[str, ...]
"""What runs a program with the sources of a version."""

TODAY: Version = ()


@dataclass
class CrossingLoad(Load):
    """Producers of one version, and consumers of another one."""

    producers: Version = TODAY
    readers: Version = TODAY

    def publishing(self) -> list[str]:
        return [*self.producers, *super().publishing()]

    def consuming(self, kind: str, count: int) -> list[str]:
        return [*self.readers, *super().consuming(kind, count)]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Version:
    variables = released_environment(tmp_path_factory.mktemp("released"))
    return ("env", *(f"{key}={value}" for key, value in variables.items()))


async def store_level(file: Path, level: int) -> None:
    file.parent.mkdir(parents=True)
    async with await SqliteStore.open(file) as store:
        keys = Keyspace("magnetar")  # A cluster without an instance id would be created at the newest level.
        await store.txn([], [Put(keys.instance(), encode_text(uuid4().hex)), Put(keys.level(), encode_counter(level))])


@pytest.fixture
def cluster(released: Version, level: int, tmp_path: Path) -> Iterator[Cluster]:
    """A cluster of the last release at this feature level, with a spare bookie."""
    cluster = Cluster(tmp_path / "cluster", bookies=4, settings={"broker": {}})
    for process in cluster.processes.values():
        process.inside = released
    asyncio.run(store_level(cluster.data_dir(METADATA) / "metadata.sqlite", level))
    with cluster:
        yield cluster


@pytest.fixture
def loads(cluster: Cluster, released: Version, tmp_path: Path) -> Iterator[list[CrossingLoad]]:
    folders = {name: tmp_path / name for name in ("from-old-to-new", "from-new-to-old")}
    for folder in folders.values():
        folder.mkdir()
    loads = [
        CrossingLoad(cluster, folder, name, shards=4, per_s=PER_S, producers=producers, readers=readers)
        for (name, folder), producers, readers in zip(
            folders.items(), (released, TODAY), (TODAY, released), strict=True
        )
    ]
    try:
        for load in loads:
            load.start()
        yield loads
    finally:
        for load in loads:
            load.close()


def has_recovered(client: Client) -> bool:
    """Storing the stock is so fast that the disk of a small machine is forecast to be full within the hour."""
    health = client.admin.cluster.health()
    return health.healthy or {"will be full in about" in problem for problem in health.problems} == {True}


def replace(cluster: Cluster, client: Client, name: str, version: Version, loads: Sequence[Load]) -> None:
    """As the guide says: stop it, start it, go on when the cluster is healthy."""
    assert cluster.processes[name].terminate() == 0
    cluster.processes[name].inside = version
    cluster.restart(name)
    until(f"the cluster is healthy with another {name}", lambda: has_recovered(client))
    for load in loads:
        load.run_until_answered(BETWEEN)


def ledgers_of(client: Client, bookie: str) -> int:
    return next(one.ledgers for one in client.admin.bookies.list() if one.id == bookie)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("level", [12])
def test_each_process_is_replaced_and_the_level_is_raised_under_load(
    cluster: Cluster, client: Client, loads: list[CrossingLoad], judge: Judge
) -> None:
    check = [MAGNETAR, "cluster", "check-rollout", "--server", cluster.servers]
    until("the rollout is allowed", lambda: subprocess.call(check) == 0)
    for name in cluster.processes:
        assert client.admin.cluster.level().possible == 12
        replace(cluster, client, name, TODAY, loads)
    assert client.admin.cluster.level().level == 12, "nothing new is used before an operator says so"
    assert client.admin.cluster.raise_level().level == NEWEST_LEVEL
    loads[0].run(LEVEL_NOTICED_S)
    for name in (cluster.bookies[0], cluster.brokers[0]):
        replace(cluster, client, name, TODAY, loads)
    for load in loads:
        judge(load)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("level", [11, 12])
def test_each_process_is_replaced_and_put_back_under_load(
    cluster: Cluster, client: Client, released: Version, level: int, loads: list[CrossingLoad], judge: Judge
) -> None:
    replace(cluster, client, METADATA, TODAY, loads)
    assert client.admin.cluster.level().level == level
    for name in (*cluster.bookies, *cluster.brokers):
        replace(cluster, client, name, TODAY, loads)
        assert client.admin.cluster.level().level == 12, "the first new bookie raises an older cluster"
    for name in reversed(cluster.processes):
        replace(cluster, client, name, released, loads)
    for load in loads:
        judge(load)


@pytest.mark.long
@pytest.mark.full_size
@pytest.mark.timeout(sized(600, 1800))
@pytest.mark.parametrize("metadata", ["etcd", "server"])
def test_the_last_release_is_upgraded_and_its_level_is_raised_under_load(
    metadata: MetadataKind, released: Version, tmp_path_factory: pytest.TempPathFactory, judge: Judge
) -> None:
    folder = tmp_path_factory.mktemp
    cluster = Cluster(folder("cluster"), metadata=metadata, bookies=4, kafka=True, settings={"broker": {}})
    for process in cluster.processes.values():
        process.inside = released
    loads = [
        CrossingLoad(cluster, folder("load"), "from-old-to-new", shards=4, per_s=PER_S, producers=released),
        CrossingLoad(cluster, folder("load"), "from-new-to-old", shards=4, per_s=PER_S, readers=released),
        KafkaLoad(cluster, folder("load"), "kafka", shards=4, per_s=PER_S),
    ]
    with cluster, cluster.connect() as client, ExitStack() as running:
        asyncio.run(stock.store(cluster, STOCK_BYTES))
        for load in loads:
            running.enter_context(closing(load)).start()
        old_level = client.admin.cluster.level().level
        for name in cluster.processes:
            if name != METADATA or metadata == "server":
                replace(cluster, client, name, TODAY, loads)
        assert client.admin.cluster.level().level == old_level
        with ExitStack() as faults:
            for load in loads:
                faults.enter_context(load.fault("the level is raised, and a broker is killed", redelivers=True))
            assert client.admin.cluster.raise_level().level > old_level
            loads[0].run(LEVEL_NOTICED_S)
            cluster.kill(cluster.owner(client, loads[0].topic))
            for load in loads:
                load.run_until_answered(10 * BETWEEN)
        assert client.admin.bookies.drain("bookie0").ledgers > 0
        until("bookie0 is empty", lambda: ledgers_of(client, "bookie0") == 0, sized(120, 600))
        for load in loads:
            judge(load)
        assert cluster.processes["bookie0"].terminate() == 0
        asyncio.run(stock.check(cluster, STOCK_BYTES))
        with client.producer(loads[0].topic) as producer:
            assert producer.send(b"once", idempotency_key="a") == producer.send(b"once", idempotency_key="a")
