"""Health means that a message can be stored: records alone do not show it."""

from collections.abc import Callable

from magnetar.broker.broker import Broker
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import Calls, Cluster, ProduceClient, batch, eventually

Connect = Callable[[Broker], Calls]


async def problems(calls: Calls) -> str:
    found = await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)
    assert found.healthy == (not found.problems)
    return " ".join(found.problems)


async def test_a_bookie_that_does_not_answer_one_of_the_brokers_is_a_problem(
    cluster: Cluster, connect: Connect
) -> None:
    """It has a session, and yet a proxy or a firewall is between them."""
    calls = connect(await cluster.start_broker("a"))
    other = await cluster.start_broker("b")
    await eventually(lambda: len(other.view.brokers()) == 2)
    assert await problems(calls) == ""
    cluster.cut.add("bookie1")
    found = await problems(calls)
    assert "bookie bookie1 has a session, but does not respond to broker a" in found
    assert "does not respond to broker b" in found


async def test_a_metadata_store_that_is_full_is_a_problem_although_it_can_be_read(
    cluster: Cluster, calls: Calls
) -> None:
    cluster.store.is_full = True
    assert "the metadata store accepts no changes" in await problems(calls)


async def test_messages_that_wait_for_full_disks_are_a_problem(cluster: Cluster, calls: Calls) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with ProduceClient(calls) as producer:
        await producer.open(shard)
        await cluster.fill_disks(0.96)
        await producer.publish(batch(0))
        found = ""
        while "cannot store messages" not in found:
            found = await problems(calls)
        assert "bookie bookie0 is read-only" in found
        await cluster.fill_disks(0.5)
        await producer.responses(1)
    assert await problems(calls) == ""


async def test_a_shard_whose_recovery_waits_for_bookies_is_named_with_them(cluster: Cluster, connect: Connect) -> None:
    owner = await cluster.start_broker("a")
    topic = await connect(owner).create_topic()
    shard = topic.shards[0].shard_id
    async with ProduceClient(connect(owner)) as producer:
        await producer.open(shard)
        await producer.publish(batch(0))
        await producer.responses(1)
    calls = connect(await cluster.start_broker("b"))
    await cluster.kill(owner)
    for name in ("bookie0", "bookie1"):
        await cluster.bookies.pop(name).stop()
        cluster.cut.add(name)
    await cluster.end_session(owner)
    reason = "its recovery is waiting for bookies bookie0, bookie1"
    while reason not in await problems(calls):
        pass
    health = await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)
    assert health.unavailable_shards == 1
    assert [(one.name, one.topic) for one in health.findings if reason in one.text] == [(str(shard), topic.topic)]
    assert (await calls.describe_topic()).shards[0].stalled_because == reason
    request = pb.ExplainSubscriptionRequest(topic=topic.topic)
    assert reason in str(await calls.admin("ExplainSubscription", request, pb.ExplainSubscriptionResponse))


async def test_a_disk_that_hangs_is_a_problem_although_its_bookie_responds(cluster: Cluster, calls: Calls) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with ProduceClient(calls) as producer:
        await producer.open(shard)
        cluster.disk.clear()
        await producer.publish(batch(0))
        commits = cluster.bookies["bookie1"]._commits
        await eventually(lambda: commits._committing is not None)
        commits._began_s -= 60
        assert "the disk of bookie bookie1 has not completed a write" in await problems(calls)
        cluster.disk.set()
        await eventually(lambda: commits._committing is None)
        assert "the disk of bookie bookie1" not in await problems(calls)
