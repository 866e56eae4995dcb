"""A consumer that reconnects creates its subscription again only if a restore may have lost it."""

import pytest
from archive.archived_cluster import ArchivedCluster

from magnetar.rpc.channel import open_channel
from magnetar.v1.broker_pb2 import OpenSubscription, SubscriptionOpened
from testing.broker_world import TOPIC, Calls
from testing.consume_world import EARLIEST, QUEUE, ConsumeClient

pytestmark = pytest.mark.slow


async def attach(cluster: ArchivedCluster, before: SubscriptionOpened | None = None) -> SubscriptionOpened:
    """Connects a consumer and disconnects it. `before` is the response to its previous connection."""
    [shard] = await cluster.records()
    request = OpenSubscription(
        handle=1, topic=TOPIC, shard_id=shard.shard_id, subscription="s", type=QUEUE, start=EARLIEST, consumer="c"
    )
    if before is not None:
        request.subscription_id, request.positions = before.subscription_id, before.positions
    async with open_channel(cluster.broker.address) as channel, ConsumeClient(Calls(channel)) as consumer:
        await consumer.send(open=[request])
        return await consumer.until_opened()


async def restore(cluster: ArchivedCluster) -> None:
    await cluster.lose_metadata()
    await cluster.restore_metadata()


async def assert_stays_deleted(cluster: ArchivedCluster, opened: SubscriptionOpened) -> None:
    await cluster.admin.subscriptions.delete(TOPIC, "s")
    with pytest.raises(AssertionError, match="the subscription does not exist"):
        await attach(cluster, opened)


@pytest.mark.parametrize("earlier_restores", [0, 1])
async def test_a_subscription_that_the_backup_lacks_is_created(cluster: ArchivedCluster, earlier_restores: int) -> None:
    for _ in range(earlier_restores):
        await cluster.back_up()
        await restore(cluster)
    await cluster.create()
    await cluster.back_up()
    lost = await attach(cluster)
    await restore(cluster)
    await assert_stays_deleted(cluster, await attach(cluster, lost))


async def test_a_restored_subscription_can_be_deleted(cluster: ArchivedCluster) -> None:
    await cluster.create()
    opened = await attach(cluster)
    await cluster.back_up()
    await restore(cluster)
    await assert_stays_deleted(cluster, await attach(cluster, opened))


async def test_a_restore_of_an_archives_source_does_not_count(cluster: ArchivedCluster, empty: ArchivedCluster) -> None:
    await cluster.create()
    await cluster.back_up()
    await restore(cluster)
    await cluster.publish(1)
    await cluster.evict()
    await empty.admin.tier.restore(cluster.tier, "orders")
    await assert_stays_deleted(empty, await attach(empty))
