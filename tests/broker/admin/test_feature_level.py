"""The level of a cluster, as an operator sees and raises it."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.broker.health.checks import Findings
from magnetar.metadata.model.codec import encode_broker, encode_counter
from magnetar.metadata.model.levels import BASE_FEATURES, BASE_LEVEL, FEATURES, NEWEST_LEVEL, Versions
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.metadata.store import Delete, Put
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from testing.broker_world import KEYSPACE, Calls, Cluster, refusal


async def test_the_level_is_raised_once_every_broker_knows_it(
    cluster: Cluster, broker: Broker, connect: Callable[[Broker], Calls]
) -> None:
    calls = connect(broker)
    old, registration = KEYSPACE.broker("old"), BrokerRegistration("old", "127.0.0.1:1", features=BASE_FEATURES)
    # As after an upgrade from the previous release, with a broker left to do.
    await cluster.store.txn(
        [], [Put(KEYSPACE.level(), encode_counter(BASE_LEVEL)), Put(old, encode_broker(registration))]
    )

    async def level(**request: bool) -> tuple[int, int, list[str], list[str]]:
        found = await calls.admin("ClusterLevel", pb.ClusterLevelRequest(**request), pb.ClusterLevelResponse)
        return found.level, found.possible_level, list(found.features), list(found.outdated_brokers)

    async def is_suggested() -> bool:
        health = await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)
        return any("`magnetar cluster level --raise`" in notice for notice in health.notices)

    assert await level() == (BASE_LEVEL, BASE_LEVEL, list(BASE_FEATURES), ["old"])
    refused = await refusal(level(raise_it=True))
    assert (refused.reason, "brokers=`old`" in refused.message) == (common_pb2.ERROR_REASON_REFUSED, True)
    await cluster.store.txn([], [Delete(old)])
    assert await is_suggested()
    raised = (NEWEST_LEVEL, NEWEST_LEVEL, list(FEATURES), [])
    assert await level(raise_it=True, dry_run=True) == raised
    assert await level() == (BASE_LEVEL, NEWEST_LEVEL, list(BASE_FEATURES), [])
    assert await level(raise_it=True) == await level() == raised
    assert not await is_suggested()


@pytest.mark.system
@pytest.mark.parametrize(("level", "notices"), [(11, 1), (BASE_LEVEL, 0)])
async def test_the_rollout_check_announces_the_automatic_raise(cluster, broker, level, notices):
    await cluster.store.txn([], [Put(KEYSPACE.level(), encode_counter(level))])
    options = ["cluster", "check-rollout", "--server", broker.address, "--output", "json"]
    ran = await asyncio.to_thread(
        subprocess.run, [sys.executable, "-m", "magnetar", *options], stdout=subprocess.PIPE, check=True
    )
    assert ran.stdout.count(b"raises the feature level from 11 to 12") == notices
    assert json.loads(ran.stdout)["allowed"]


def test_a_broker_that_is_too_old_for_the_level_is_a_problem() -> None:
    found = Findings({}, (), versions=Versions(NEWEST_LEVEL, {"new": FEATURES, "old": ()}))
    assert f"broker old runs a version that does not support feature level {NEWEST_LEVEL}" in found.problems(0)[-1].text
