"""Failure detection with real processes, during and after a rolling upgrade from the last release without it."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.hand_offs import moved, owners
from cluster.harness import METADATA, Cluster, until
from cluster.load import Judge, Load

from magnetar.client.sync import Client
from testing.released_version import released_environment

SETTINGS = {"broker": {"share_after_s": 3600, "lease_s": 15}}
"""With this lease, detection comes first even on a busy machine."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path / "cluster", brokers=3, settings=SETTINGS)
    environment = released_environment(tmp_path / "released", "93672703")
    for process in cluster.processes.values():
        process.inside = ("env", f"PYTHONPATH={environment['PYTHONPATH']}")
    with cluster:
        yield cluster


@pytest.fixture
def load_options() -> dict[str, Any]:
    return {"shards": 4, "per_s": 200}


def test_detection_starts_during_a_rolling_upgrade(cluster: Cluster, client: Client, load: Load, judge: Judge) -> None:
    def settle() -> None:
        until("the cluster is healthy", lambda: client.admin.cluster.health().healthy)
        load.run_until_answered(400)

    def upgrade(*names: str) -> None:
        for name in names:
            assert cluster.processes[name].terminate() == 0
            cluster.processes[name].inside = ()
            cluster.restart(name)
            settle()

    def wait_for(reason: str) -> None:
        def is_logged() -> bool:
            lines = cluster.processes["broker0"].log.read_text().splitlines()
            return any("taking over from a broker" in line and reason in line for line in lines)

        until(f"a takeover has the reason {reason}", is_logged)

    upgrade(METADATA, *cluster.bookies, "broker0", "broker1")
    with load.fault("an upgraded broker freezes, with bookies as witnesses", redelivers=True):
        asyncio.run(moved(cluster.address("broker0"), sorted(owners(client, load.topic))[:2], "broker1"))
        cluster.pause("broker1")
        wait_for("unresponsive")
        cluster.resume("broker1")
        until("it is registered again", lambda: len(client.admin.brokers.list()) == 3)
        settle()
    with load.fault("a broker of the release is killed", redelivers=True):
        cluster.kill("broker2")
        wait_for("lease_expired")
        cluster.restart("broker2")
        settle()
    upgrade("broker2")
    with load.fault("an upgraded broker is killed", redelivers=True):
        cluster.kill("broker1")
        wait_for("crashed")
        settle()
    judge(load)
