"""Logs of topics that were split or merged: a sealed one is never appended to, a child begins above offset 0."""

from dataclasses import replace
from typing import Any

import pytest

from magnetar.managed_log.errors import LogReleased
from magnetar.managed_log.settings import LogSettings
from magnetar.metadata.model.codec import encode_shard
from magnetar.metadata.model.records import ShardState, SubscriptionType
from magnetar.metadata.store import Put
from testing.log_world import SHARD_ID, START_US, Cluster, OpenLog, until

STREAM = SubscriptionType.STREAM
SMALL = LogSettings(segment_bytes=1_000, retry_first_s=0.001, retry_last_s=0.01)
START = 1_000
PARENTS_US = START_US + 60_000_000
"""Publish time of the last message of the parents: their broker's clock was a minute ahead."""


async def rewrite(cluster: Cluster, **changes: Any) -> None:
    """Changes the record of the shard, whose log is closed."""
    record = replace(await cluster.shard_record(), **changes)
    await cluster.store.txn([], [Put(cluster.keyspace.shard(SHARD_ID), encode_shard(record))])


@pytest.fixture
async def sealed(cluster: Cluster) -> OpenLog:
    """Forty messages in several segments, none acknowledged by `s`."""
    owner = await cluster.open(settings=SMALL)
    for number in range(40):
        await owner.append(b"%050d" % number)
    await owner.log.create_cursor("s", 1, STREAM, 0)
    await owner.log.ownership.close()
    await rewrite(cluster, state=ShardState.SEALED)
    return await cluster.open(settings=SMALL)


async def test_a_sealed_log_is_recovered_and_consumed_and_refuses_messages(cluster: Cluster, sealed: OpenLog) -> None:
    await sealed.log.ack("s", floor=30)
    successor = await cluster.take_over(sealed, settings=SMALL)
    assert successor.log.cursors["s"].floor == 30
    with pytest.raises(LogReleased, match="accepts no more messages"):
        successor.send(b"x")
    assert await successor.read_all(0) == [b"%050d" % number for number in range(40)]
    await successor.log.ack("s", floor=35)
    await successor.log.ownership.close_idle()
    last = await cluster.take_over(successor, "broker2", SMALL)
    assert (last.log.cursors["s"].floor, last.log.end_offset) == (35, 40)
    assert (await cluster.shard_record()).state is ShardState.SEALED
    await cluster.check()


async def test_a_sealed_log_is_trimmed_to_its_end_without_a_table_of_producers(
    cluster: Cluster, sealed: OpenLog
) -> None:
    sealed.log.producer_snapshot = lambda: ([], 0)
    await sealed.log.ack("s", floor=40)
    await sealed.log.trim()
    await until(lambda: sealed.log.is_idle)
    assert (sealed.log.start_offset, sealed.log.end_offset, sealed.log.record.segments) == (40, 40, ())
    await cluster.check()


async def test_a_log_that_begins_above_offset_0_has_its_positions_and_times_from_there(cluster: Cluster) -> None:
    await rewrite(cluster, start_offset=START, floor_time_us=PARENTS_US)
    child = await cluster.open(settings=SMALL)
    assert (child.log.start_offset, child.log.end_offset) == (START, START)
    assert [await child.log.offset_at(time_us) for time_us in (0, PARENTS_US, PARENTS_US + 1)] == [START] * 3
    assert (await child.log.create_cursor("s", 1, STREAM, 0)).floor == START
    assert await child.append(b"first", b"second") == START
    assert await child.log.publish_time_of(START) == PARENTS_US
    assert await child.log.offset_at(PARENTS_US) == START
    assert await child.log.offset_at(PARENTS_US + 1) == START + 2
    successor = await cluster.take_over(child, settings=SMALL)
    assert await successor.append(b"third") == START + 2
    assert await successor.read_all() == [b"first", b"second", b"third"]
    await successor.log.ack("s", floor=START + 2)
    await successor.log.seek("s", 0)
    assert successor.log.cursors["s"].floor == START
    await successor.log.ack("s", floor=START + 3)
    assert successor.log.trimmer.end_acknowledged()
    await until(lambda: successor.log.is_idle)
    await successor.log.trim()
    assert (successor.log.start_offset, successor.log.end_offset) == (START + 3, START + 3)
    await cluster.check()
