"""Pulsar's Python client survives one round of kills. `make suite NAME=pulsar-clients` has more rounds and clients."""

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pulsar
import pytest
from cluster.harness import Cluster
from cluster.pulsar_load import PROGRAMS, run_with_kills


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, bookies=4, brokers=3, pulsar=True) as cluster:
        yield cluster


@pytest.mark.together
def test_a_consumer_creates_a_topic_that_another_broker_will_own(cluster: Cluster) -> None:
    with closing(pulsar.Client(cluster.pulsar_url.partition(",")[0])) as client:
        for number in range(len(cluster.brokers)):
            consumer = client.subscribe(f"new{number}", "first")
            client.create_producer(f"new{number}").send(b"hello")
            assert consumer.receive(30_000).data() == b"hello"


@pytest.mark.together
def test_a_killed_broker_and_bookie_lose_no_message_and_reorder_no_key(cluster: Cluster) -> None:
    run_with_kills(cluster, "python", [sys.executable, PROGRAMS / "keyed_load.py"], rounds=1)
