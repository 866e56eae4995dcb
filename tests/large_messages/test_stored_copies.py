"""Everything that copies or rewrites stored messages takes large ones."""

import asyncio

import pytest

from magnetar.client import OperationRefused
from magnetar.shard.geo.peer import PeerConnection
from testing import geo_world
from testing.broker_world import TOPIC, eventually
from testing.geo_admin import enable, paired
from testing.geo_links import drained, statuses
from testing.large_messages import send, set_limit, stored, sums, until_limit
from testing.merge_world import aged_cluster
from testing.older_servers import change_responses
from testing.tier_world import tiered_cluster

pytestmark = pytest.mark.slow


async def end_all_segments(world):
    """Also ends the empty segment that a log prepares when its open one is nearly full."""
    log = await world.log()

    def has_ended():
        if is_open := not all(one.messages for one in log.record.segments):
            log._appender.end_segment()
        return not is_open

    await eventually(has_ended)


async def test_compaction_keeps_a_large_value_and_undo_restores_it(world, payload):
    await world.policy(cleanup="compact")
    await send(world.client, b"old", payload, key="a")
    await send(world.client, b"old", b"new", key="b")
    await world.admin.topics.compact(TOPIC, wait=True)
    assert await stored(world.client) == sums(payload, b"new")
    moment = await world.moment()
    await world.admin.topics.delete(TOPIC)
    await world.admin.topics.restore(TOPIC, at=moment)
    assert await stored(world.client) == sums(payload, b"new")


async def test_a_large_message_is_read_from_the_archive(tmp_path, limit, payload):
    async with tiered_cluster(tmp_path) as world:
        await send(world.client, b"before")
        await world.policy(max_message_bytes=limit, retention="1d", offload_after=0, local_retention=0)
        await until_limit(world.broker, limit)
        await send(world.client, payload, b"after")
        await end_all_segments(world)
        await world.evicted()
        assert await stored(world.client) == sums(b"before", payload, b"after")


async def test_segments_are_merged_around_a_large_message(tmp_path, limit, payload):
    async with aged_cluster(tmp_path) as world:
        await world.write_hours(range(12))
        await set_limit(world, limit)
        await send(world.client, payload)
        await end_all_segments(world)
        await world.write_hours(range(12))
        await world.merge()
        small = [b"%d" % number for number in range(12)]
        assert await stored(world.client) == sums(*small, payload, *small)


async def test_a_peer_gets_a_large_message_once_it_can_store_it(tmp_path, limit, payload, monkeypatch):
    topic, older = geo_world.TOPIC, pytest.MonkeyPatch()
    monkeypatch.setattr(PeerConnection, "call", PeerConnection.call)  # Restores it if the test fails.
    change_responses(older, "GreetPeer", takes_large_messages=False)
    monkeypatch.setattr("magnetar.shard.geo.link_task.RETRY_S_MAX", 0.2)
    async with geo_world.two_regions(tmp_path) as regions:
        east, west = await asyncio.gather(regions.east.client(), regions.west.client())
        await east.admin.topics.create(topic)
        await east.admin.topics.policy(topic, max_message_bytes=limit)
        await enable(regions)
        await paired(regions)
        with pytest.raises(OperationRefused, match="cannot store large messages"):
            await east.admin.namespaces.policy(geo_world.NAMESPACE, max_message_bytes=limit)
        await send(east, payload, b"after", topic=topic)
        await eventually(lambda: any("cannot store large" in one.problem for one in statuses(regions.east)))
        assert await stored(west, topic) == []
        older.undo()
        await drained(regions.east)
        assert await stored(west, topic) == sums(payload, b"after")
        assert (await west.admin.topics.policy(topic)).max_message_bytes == limit
