"""The level of a cluster, as an operator sees and raises it."""

from collections.abc import Callable

from magnetar.broker.broker import Broker
from magnetar.broker.health.checks import Findings
from magnetar.metadata.model.codec import encode_broker
from magnetar.metadata.model.levels import FEATURES, NEWEST_LEVEL, Versions
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.metadata.store import Delete, Put
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from testing.broker_world import KEYSPACE, Calls, Cluster, refusal


async def test_the_level_is_raised_once_every_broker_knows_it(
    cluster: Cluster, broker: Broker, connect: Callable[[Broker], Calls]
) -> None:
    calls = connect(broker)
    old = KEYSPACE.broker("old")
    # As after an upgrade from the first release, with a broker left to do.
    await cluster.store.txn(
        [], [Delete(KEYSPACE.level()), Put(old, encode_broker(BrokerRegistration("old", "127.0.0.1:1")))]
    )

    async def level(**request: bool) -> tuple[int, int, list[str], list[str]]:
        found = await calls.admin("ClusterLevel", pb.ClusterLevelRequest(**request), pb.ClusterLevelResponse)
        return found.level, found.possible_level, list(found.features), list(found.outdated_brokers)

    async def is_suggested() -> bool:
        health = await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)
        return any("`magnetar cluster level --raise`" in notice for notice in health.notices)

    assert await level() == (1, 1, [], ["old"])
    refused = await refusal(level(raise_it=True))
    assert (refused.reason, "brokers=`old`" in refused.message) == (common_pb2.ERROR_REASON_REFUSED, True)
    await cluster.store.txn([], [Delete(old)])
    assert await is_suggested()
    raised = (NEWEST_LEVEL, NEWEST_LEVEL, list(FEATURES), [])
    assert await level(raise_it=True, dry_run=True) == raised
    assert await level() == (1, NEWEST_LEVEL, [], [])
    assert await level(raise_it=True) == await level() == raised
    assert not await is_suggested()


def test_a_broker_that_is_too_old_for_the_level_is_a_problem() -> None:
    found = Findings({}, (), versions=Versions(NEWEST_LEVEL, {"new": FEATURES, "old": ()}))
    assert f"broker old runs a version that does not support feature level {NEWEST_LEVEL}" in found.problems(0)[-1].text
