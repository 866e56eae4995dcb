"""Pulsar's Python client survives one round of kills. `make suite NAME=pulsar-clients` has more rounds and clients."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster.harness import Cluster
from cluster.pulsar_load import PROGRAMS, run_with_kills


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, bookies=4, brokers=3, pulsar=True) as cluster:
        yield cluster


@pytest.mark.together
def test_a_killed_broker_and_bookie_lose_no_message_and_reorder_no_key(cluster: Cluster) -> None:
    run_with_kills(cluster, "python", [sys.executable, PROGRAMS / "keyed_load.py"], rounds=1)
