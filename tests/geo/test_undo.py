"""A replicated topic is restored outside its namespace, and an erasure names the peer."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

import pytest

from magnetar.bookie.metadata_copy.store import MemoryCopyStore
from magnetar.client import LATEST, OrderRefused
from testing.broker_world import eventually
from testing.geo_admin import topic_when
from testing.geo_links import drained
from testing.geo_world import TOPIC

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
    with pytest.raises(OrderRefused, match="replicated namespace"):
        await client.admin.topics.restore(TOPIC, at, as_topic=f"{TOPIC}-restored")
    assert (await client.admin.topics.restore(TOPIC, at, as_topic="local")).subscriptions == ()
    async with client.producer("local") as producer:
        await producer.send(b"new", key="k")
    async with client.reader("local", stop=LATEST) as reader:
        messages = [message async for message in reader]
    assert [message.payload for message in messages] == [b"old", b"new"]
    assert len({str(message.id) for message in messages}) == 2


async def test_a_topic_must_leave_replication_to_be_erased_and_the_peer_is_named(linked):
    topics = (await linked.east.client()).admin.topics
    with pytest.raises(OrderRefused):
        await topics.erase(TOPIC, wait=False)
    await topics.policy(TOPIC, geo="off")
    await topic_when(linked.east, lambda record: not record.geo.is_linked and not record.geo.state.value)
    assert (await topics.erase(TOPIC, dry_run=True)).copies == (
        "the topic may have been replicated to west: erase it there too",
    )
