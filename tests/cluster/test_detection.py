"""Failure detection with real processes."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster.hand_offs import moved, owners
from cluster.harness import Cluster, until
from cluster.load import Judge, Load

from magnetar.client.sync import Client

SETTINGS = {"broker": {"share_after_s": 3600, "lease_s": 15}}
"""With this lease, detection comes first even on a busy machine."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "cluster", brokers=3, settings=SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def load_options() -> dict[str, Any]:
    return {"shards": 4, "per_s": 200}


def test_a_frozen_and_a_killed_broker_are_detected(cluster: Cluster, client: Client, load: Load, judge: Judge) -> None:
    def settle() -> None:
        until("the cluster is healthy", lambda: client.admin.cluster.health().healthy)
        load.run_until_answered(400)

    def wait_for(reason: str) -> None:
        def is_logged() -> bool:
            lines = cluster.processes["broker0"].log.read_text().splitlines()
            return any("taking over from a broker" in line and reason in line for line in lines)

        until(f"a takeover has the reason {reason}", is_logged)

    settle()
    with load.fault("a broker freezes, with bookies as witnesses", redelivers=True):
        asyncio.run(moved(cluster.address("broker0"), sorted(owners(client, load.topic))[:2], "broker1"))
        cluster.pause("broker1")
        wait_for("unresponsive")
        cluster.resume("broker1")
        until("it is registered again", lambda: len(client.admin.brokers.list()) == 3)
        settle()
    with load.fault("a broker is killed", redelivers=True):
        cluster.kill("broker1")
        wait_for("crashed")
        settle()
    judge(load)
