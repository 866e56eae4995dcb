"""Kafka clients while brokers are killed, drained and stopped, and shards move: each record once and in order, no
committed offset goes back, no producer loses its epoch, no group has a rebalance, and no client tells of an error.
"""

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import pytest
from cluster.hand_offs import moved, owners, shards_of
from cluster.harness import TAKEOVER_S, Cluster, until
from cluster.kafka_load import GROUP, KafkaLoad
from cluster.load import Judge, Load

from magnetar.client.sync import Client

QUIET_S = 2.0
ANSWERED = 4_000
"""Messages after each fault."""
ROUNDS = 3
MOVES = 20
MOVES_TIMEOUT_S = 1_800
"""A minute for each move, on a machine that is busy, and the rest of the test."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), brokers=3, kafka=True) as cluster:
        yield cluster


@pytest.fixture
def kind_of_load() -> type[Load]:
    return KafkaLoad


@pytest.fixture
def load_options() -> dict[str, Any]:
    return {"shards": 16}


def kill(cluster: Cluster, load: Load, broker: str) -> None:
    with load.fault(f"SIGKILL {broker}", redelivers=False):
        cluster.kill(broker)
        load.run(TAKEOVER_S)
        load.run_until_answered(ANSWERED)
        cluster.restart(broker)
        load.run(QUIET_S)


def drain(cluster: Cluster, load: Load, client: Client, broker: str) -> None:
    with load.fault(f"drain {broker}", redelivers=False):
        client.admin.brokers.drain(broker)
        until(f"{broker} has no shards", lambda: shards_of(client, broker) == 0)
        load.run_until_answered(ANSWERED)
    client.admin.brokers.undrain(broker)


def end(load: Load, judge: Judge, begin: float) -> None:
    """`begin`: of the first fault."""
    judge(load)
    rebalances = [event for event in load.history.of("revoked") if begin < event["time"] < load.drained]
    assert not rebalances


def test_its_coordinator_and_its_leader_are_killed_and_drained(
    cluster: Cluster, load: Load, client: Client, judge: Judge
) -> None:
    load.run(QUIET_S)
    begin = time.monotonic()
    kill(cluster, load, cluster.coordinator(GROUP))
    leader = cluster.owner(client, load.topic)
    assert leader is not None
    kill(cluster, load, leader)
    drain(cluster, load, client, cluster.coordinator(GROUP))
    end(load, judge, begin)


@pytest.mark.long
def test_coordinators_and_leaders_are_killed_in_turn(
    cluster: Cluster, load: Load, client: Client, judge: Judge
) -> None:
    load.run(QUIET_S)
    begin = time.monotonic()
    for number in range(ROUNDS):
        kill(cluster, load, cluster.coordinator(GROUP))
        leader = cluster.owner(client, load.topic, number)
        assert leader is not None
        kill(cluster, load, leader)
    end(load, judge, begin)


@pytest.mark.long
def test_brokers_are_restarted_in_turn(cluster: Cluster, load: Load, judge: Judge) -> None:
    load.run(QUIET_S)
    begin = time.monotonic()
    for broker in cluster.brokers:
        with load.fault(f"restart {broker}", redelivers=False):
            assert cluster.processes[broker].terminate() == 0
            load.run_until_answered(ANSWERED)
            cluster.restart(broker)
            load.run_until_answered(ANSWERED)
    end(load, judge, begin)


@pytest.mark.long
@pytest.mark.timeout(MOVES_TIMEOUT_S)
def test_its_partitions_move_all_the_time(cluster: Cluster, load: Load, client: Client, judge: Judge) -> None:
    load.run(QUIET_S)
    begin = time.monotonic()
    with load.fault(f"{MOVES} moves", redelivers=False):
        for number in range(MOVES):
            shard, owner = sorted(owners(client, load.topic).items())[number % load.shards]
            others = [broker for broker in cluster.brokers if broker != owner]
            asyncio.run(moved(cluster.servers.split(",")[0], [shard], others[number % len(others)]))
    load.run_until_answered(ANSWERED)
    end(load, judge, begin)


@pytest.mark.long
def test_a_broker_is_stopped_for_longer_than_its_lease(
    cluster: Cluster, load: Load, client: Client, judge: Judge
) -> None:
    load.run(QUIET_S)
    begin = time.monotonic()
    for victim in (cluster.coordinator(GROUP), cluster.owner(client, load.topic)):
        assert victim is not None
        with load.fault(f"SIGSTOP {victim}", redelivers=False):
            cluster.pause(victim)
            load.run(TAKEOVER_S + 2.0)
            cluster.resume(victim)
            load.run_until_answered(ANSWERED)
    end(load, judge, begin)


@pytest.mark.long
def test_everything_is_killed_at_once(cluster: Cluster, load: Load, judge: Judge) -> None:
    load.run(QUIET_S)
    begin = time.monotonic()
    with load.fault("SIGKILL everything", redelivers=False):
        cluster.kill_all()
        cluster.restart_all()
        load.run_until_answered(ANSWERED)
    end(load, judge, begin)
