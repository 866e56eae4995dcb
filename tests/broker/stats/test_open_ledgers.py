"""The list of bookies counts what they store in open ledgers, whichever broker writes them."""

from collections.abc import Callable

from magnetar.broker.broker import Broker
from magnetar.placement.cluster_view import preferred_broker
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import metadata_pb2, rebalance_pb2
from testing.broker_world import Calls, Cluster, ProduceClient, batch, eventually

SIZE = 10_000


async def test_bytes_of_a_bookie_include_the_open_ledgers_of_all_brokers(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    brokers = {name: await cluster.start_broker(name) for name in ("broker0", "broker1")}
    await eventually(lambda: all(len(broker.view.brokers()) == 2 for broker in brokers.values()))
    calls = connect(brokers["broker0"])

    async def stored() -> list[int]:
        """By each bookie: every ledger has a replica on each of the three."""
        response = await calls.admin("ListBookies", pb.ListBookiesRequest(), pb.ListBookiesResponse)
        return [bookie.bytes // SIZE for bookie in response.bookies]

    shards = [shard.shard_id for shard in (await calls.create_topic(shards=8)).shards]
    assert await stored() == [0, 0, 0]
    for total, (name, broker) in enumerate(brokers.items(), 1):
        place = next(place for place, shard in enumerate(shards) if preferred_broker(shard, brokers) == name)
        async with ProduceClient(connect(broker)) as client:
            await client.open(shards[place])
            await client.publish(batch(0, size=SIZE, slot=place * (1 << 16) // len(shards)))
            await client.responses(1)
        assert await stored() == [total] * 3


async def test_a_broker_reports_to_itself_without_its_announced_address(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    calls = connect(await cluster.start_broker(advertised_address="127.0.0.1:1"))
    await calls.admin("ListBookies", pb.ListBookiesRequest(), pb.ListBookiesResponse)
    health = await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)
    assert list(health.notices) == []


async def test_a_plan_shows_the_skew_of_open_segments(cluster, connect):
    calls = connect(await cluster.start_broker())
    [shard] = (await calls.create_topic(shards=1)).shards
    async with ProduceClient(calls) as client:
        await client.open(shard.shard_id)
        await client.publish(batch(0, size=SIZE))
        await client.responses(1)
    await cluster.start_bookie("empty")

    plan = await calls.admin(
        "PlanRebalance",
        rebalance_pb2.PlanRebalanceRequest(goal=metadata_pb2.GOAL_BYTES),
        rebalance_pb2.PlanRebalanceResponse,
    )
    assert (plan.skew_before, plan.skew_after) == (1.0, 1.0)
