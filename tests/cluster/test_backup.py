"""The metadata store is lost under load and restored: what the backup knows is read in order, nothing is deleted."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.harness import MAGNETAR, METADATA, Cluster, until
from cluster.load import Load
from cluster.workload import KEYLESS

from magnetar.client import EARLIEST, LATEST
from magnetar.client.sync import Client

pytestmark = pytest.mark.together

SETTINGS = {"bookie": {"gc_interval_s": 1, "keep_deleted_s": 600}, "broker": {"segment_bytes": 256 << 10}}
KEYS = 20
"""Of each producer."""
PER_S = 500
BEFORE, AFTER = 2000, 3000
"""Messages that are answered before the backup, and at least so many after it."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), bookies=4, brokers=1, settings=SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def load_options() -> dict[str, Any]:
    return {"per_s": PER_S, "shards": 2}


def command(cluster: Cluster, *words: str) -> dict[str, Any]:
    """`magnetar cluster ...` at the metadata store."""
    url = f"etcd://{cluster._addresses[METADATA]}"
    result = subprocess.run(
        [MAGNETAR, "cluster", *words, "--metadata", url, "--output", "json"], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert ("start all bookies" in result.stderr) == (words[0] == "restore")
    found: dict[str, Any] = json.loads(result.stdout)
    return found


def numbers(client: Client, topic: str) -> list[tuple[int, int]]:
    """Producer and number of each message, shard by shard."""
    with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        sent = [bytes(payload).split(b":", 2) for batch in reader.batches() for payload in batch.payloads]
    return [(int(producer), int(number)) for producer, number, _ in sent]


def test_what_the_backup_knows_is_read_in_order_after_a_restore(
    cluster: Cluster, load: Load, client: Client, tmp_path: Path
) -> None:
    load.run_until_answered(BEFORE)
    known = numbers(client, load.topic)
    command(cluster, "backup", str(tmp_path / "backup"))
    # A broker with little traffic leaves one of four bookies unused. Draining that one would create no new ledger.
    drained = max(client.admin.bookies.list(), key=lambda one: one.ledgers).id
    client.admin.bookies.drain(drained)
    load.run_until_answered(AFTER)
    until("the bookie is empty", lambda: {one.id: one.ledgers for one in client.admin.bookies.list()}[drained] == 0)
    load.close()

    names = [*cluster.brokers, *cluster.bookies, METADATA]
    for name in names:
        assert cluster.processes[name].terminate() == 0
    cluster.data_dir(METADATA).rename(tmp_path / "lost")
    cluster.restart(METADATA)
    command(cluster, "restore", str(tmp_path / "backup"), "--accept-loss")
    cluster.restart(*cluster.bookies)
    cluster.restart(*cluster.brokers)

    with cluster.connect() as client:
        found = numbers(client, load.topic)
        assert set(found) >= set(known)
        assert len(found) == len(set(found))
        for producer in {producer for producer, _ in known} - {KEYLESS}:
            for key in range(KEYS):
                of_key = [number for other, number in found if other == producer and number % KEYS == key]
                assert of_key == sorted(of_key)
        with client.producer(load.topic) as producing:
            producing.send(b"9:0:", key="new")
        until("the kept ledgers are reported", lambda: client.admin.cluster.repair().unknown_copies)
        until("all bookies have counted", lambda: "--forget-unknown" in str(client.admin.cluster.health().notices))
        client.admin.cluster.repair(forget_unknown=True)
        until("they are deleted", lambda: not client.admin.cluster.repair().unknown_copies)
        assert set(numbers(client, load.topic)) == {*found, (9, 0)}
