"""The open segments of a log whose bookies are read-only, while another bookie has room."""

import asyncio

import pytest

from magnetar.bookie.storage.disk import DiskUsage
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.repair.rebalance.open_segments import measure_open_segments
from testing.log_world import until


async def closed_ledgers(cluster):
    return [one.record async for one in ClusterRecords(cluster.store, cluster.keyspace).closed_ledgers()]


@pytest.mark.parametrize("producer_waits", [True, False])
async def test_an_open_segment_is_closed_so_that_balancing_can_move_it(cluster, producer_waits):
    owner = await cluster.open()
    await owner.append(b"first")
    await cluster.fill_disks(0.96)
    await until(lambda: owner.log._shard.client.lacks_space())
    if producer_waits:
        waiting = owner.send(b"second")
        await until(lambda: "read-only" in owner.log.stalled_because())
    await owner.log.trim()
    assert not owner.log._appender._stepping, "no bookie could take the segment"

    await cluster.start_bookie("empty", gauge=lambda: DiskUsage(1 << 40, 1 << 40))
    while not any(ledger.length for ledger in await closed_ledgers(cluster)):
        await owner.log.trim()
        await asyncio.sleep(0)

    await cluster.fill_disks(0.5)
    await owner.stored(waiting if producer_waits else owner.send(b"second"))
    assert await owner.read_all() == [b"first", b"second"]


async def test_the_bookies_tell_the_size_of_an_open_segment(cluster):
    owner, records = await cluster.open(), ClusterRecords(cluster.store, cluster.keyspace)
    assert await measure_open_segments(records, cluster.directory) == []
    for _ in range(3):
        await owner.append(bytes(1000))
    await until(lambda: owner.log.is_idle)

    [segment] = await measure_open_segments(records, cluster.directory)
    assert segment.bytes_held() == owner.log.open_bytes_held()
    assert await measure_open_segments(records, cluster.directory, shards=()) == []

    await cluster.bookies.pop(segment.fragments[0].bookies[0]).stop()
    assert await measure_open_segments(records, cluster.directory) == [segment]
