"""Rolling upgrades under load: from the first release and back, and from the latest release up to the newest level.

Clients of both versions publish and consume at the same time, so that each pair of versions meets.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster import stock
from cluster.harness import METADATA, Cluster, MetadataKind, until
from cluster.kafka_load import KafkaLoad
from cluster.load import Judge, Load

from magnetar.client import MagnetarError
from magnetar.client.sync import Client, connect
from testing.full_size import sized
from testing.released_version import RELEASES, released_environment

pytestmark = pytest.mark.together

PER_S = 300
"""Messages of each load in a second: the test is about versions, not about speed."""

BETWEEN = 300
"""Messages that must be answered before the next process is replaced."""

LEVEL_NOTICED_S = 6.0

STOCK_BYTES = sized(20_000_000, 2_000_000_000)
"""The size of the messages that the latest release stores before its upgrade."""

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


def version_of(release: str, folder: Path) -> Version:
    return ("env", *(f"{key}={value}" for key, value in released_environment(folder, release).items()))


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Version:
    return version_of(RELEASES[0], tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="module")
def cluster(released: Version, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """All of it is of the first release. It has a spare bookie."""
    # No setting that the first release does not know.
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), bookies=4, settings={"broker": {}})
    for process in cluster.processes.values():
        process.inside = released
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


def check_that_nothing_is_split(cluster: Cluster, topic: str) -> None:
    """The first broker was upgraded, the other one was not. It does not matter which of them owns the shard."""
    with connect(cluster.address(cluster.brokers[0])) as client:
        for shard in client.admin.topics.describe(topic).shards:
            with pytest.raises(MagnetarError, match=r"runs an older version.*: upgrade it"):
                client.admin.topics.split(topic, shard.shard)


@pytest.mark.timeout(600)
def test_each_process_is_replaced_and_put_back_under_load(
    cluster: Cluster, client: Client, released: Version, loads: list[CrossingLoad], judge: Judge
) -> None:
    upwards = [METADATA, *cluster.bookies, *cluster.brokers]
    for name in upwards[:-1]:
        replace(cluster, client, name, TODAY, loads)
    check_that_nothing_is_split(cluster, loads[1].topic)
    replace(cluster, client, upwards[-1], TODAY, loads)
    level = client.admin.cluster.level()
    assert level.level < level.possible, "nothing new is used before an operator says so"
    for name in reversed(upwards):
        replace(cluster, client, name, released, loads)
    with pytest.raises(MagnetarError, match=r"the broker is too old for this client .* upgrade it"):
        client.admin.cluster.level()
    for load in loads:
        judge(load)


@pytest.mark.long
@pytest.mark.full_size
@pytest.mark.timeout(sized(600, 1800))
@pytest.mark.parametrize("metadata", ["etcd", "server"])
def test_the_latest_release_is_upgraded_and_its_level_is_raised_under_load(
    metadata: MetadataKind, tmp_path_factory: pytest.TempPathFactory, judge: Judge
) -> None:
    folder = tmp_path_factory.mktemp
    latest = version_of(RELEASES[-1], folder("latest"))
    cluster = Cluster(folder("cluster"), metadata=metadata, bookies=4, kafka=True, settings={"broker": {}})
    for process in cluster.processes.values():
        process.inside = latest
    loads = [
        CrossingLoad(cluster, folder("load"), "from-old-to-new", shards=4, per_s=PER_S, producers=latest),
        CrossingLoad(cluster, folder("load"), "from-new-to-old", shards=4, per_s=PER_S, readers=latest),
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
        # This moves entries from the old layout of a store to the new one.
        assert client.admin.bookies.drain("bookie0").ledgers > 0
        until("bookie0 is empty", lambda: ledgers_of(client, "bookie0") == 0, sized(120, 600))
        for load in loads:
            judge(load)
        assert cluster.processes["bookie0"].terminate() == 0
        asyncio.run(stock.check(cluster, STOCK_BYTES))
        with client.producer(loads[0].topic) as producer:
            assert producer.send(b"once", idempotency_key="a") == producer.send(b"once", idempotency_key="a")
