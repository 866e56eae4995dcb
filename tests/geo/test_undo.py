"""A replicated topic is restored outside its namespace, and an erasure names the peer."""

import asyncio
from datetime import UTC, datetime

import pytest

from magnetar.client import LATEST, OperationRefused
from magnetar.metadata.cluster.linearizable import compare_with_present
from testing.broker_world import eventually
from testing.geo_admin import topic_when, until
from testing.geo_links import drained, publish
from testing.geo_subscriptions import BILLING, acknowledge, has_backlog, record_of, subscribe
from testing.geo_world import TOPIC
from testing.memory_copy_store import MemoryCopyStore

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["east", "west"])
async def test_either_cluster_restores_its_copy_into_a_local_namespace(linked, name):
    site = getattr(linked, name)
    await site.bookies.pop("bookie0").stop()
    bookie = await site.start_bookie("bookie0", copy=MemoryCopyStore())
    await eventually(lambda: bookie.copy_follower.history_from_us)
    await asyncio.sleep(0.002)
    at = datetime.now(UTC)
    async with (await linked.east.client()).producer(TOPIC) as producer:
        await producer.send(b"old", key="k")
    await drained(linked.east)
    client = await site.client()
    with pytest.raises(OperationRefused, match="replicated namespace"):
        await client.admin.topics.restore(TOPIC, at, as_topic=f"{TOPIC}-restored")
    assert (await client.admin.topics.restore(TOPIC, at, as_topic="local")).subscriptions == ()
    async with client.producer("local") as producer:
        await producer.send(b"new", key="k")
    async with client.reader("local", stop=LATEST) as reader:
        messages = [message async for message in reader]
    assert [message.payload for message in messages] == [b"old", b"new"]
    assert len({str(message.id) for message in messages}) == 2


@pytest.mark.usefixtures("prompt_reports")
async def test_a_replicated_subscription_returns_in_both_clusters(linked):
    east = linked.east
    await east.bookies.pop("bookie0").stop()
    follower = (await east.start_bookie("bookie0", copy=MemoryCopyStore())).copy_follower
    await eventually(lambda: follower.history_from_us)
    await subscribe(east)
    await publish(east, range(6))
    await acknowledge(east, [0, 1, 4])
    await has_backlog(linked.west, [2, 3, 5])
    await follower.wait_for((await compare_with_present(east.store, east.keyspace)).revision, 20)
    at, admin = datetime.now(UTC), (await east.client()).admin
    await admin.subscriptions.delete(TOPIC, BILLING)

    async def is_gone():
        return not await record_of(linked.west, BILLING)

    await until(is_gone)
    assert (await admin.topics.restore(TOPIC, at, subscription=BILLING)).in_place
    await has_backlog(east, [2, 3, 5])
    await until(lambda: record_of(linked.west, BILLING))
    await has_backlog(linked.west, [2, 3, 5])


async def test_a_topic_must_leave_replication_to_be_erased_and_the_peer_is_named(linked):
    topics = (await linked.east.client()).admin.topics
    with pytest.raises(OperationRefused):
        await topics.erase(TOPIC, wait=False)
    await topics.policy(TOPIC, geo="off")
    await topic_when(linked.east, lambda record: not record.geo.is_linked and not record.geo.state.value)
    assert (await topics.erase(TOPIC, dry_run=True)).copies == (
        "the topic may have been replicated to west: erase it there too",
        "deleted copies cannot be listed, because no bookie provides its history: ask again later",
    )
