"""Sealed shards and their children, as clients and brokers see them."""

from collections.abc import Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2
from testing.broker_world import Calls, Cluster, ProduceClient, batch, eventually
from testing.consume_world import ConsumeClient
from testing.cut_topic import cut

Produce = Callable[[], ProduceClient]
HALVES = [(0, 32_767), (32_768, 65_535)]


@pytest.fixture
async def shard(calls: Calls) -> int:
    return (await calls.resolve()).shards[0].shard_id


async def test_a_producer_learns_at_a_child_what_the_parents_stored(
    cluster: Cluster, broker: Broker, produce: Produce, shard: int
) -> None:
    async with produce() as client:
        await client.open(shard)
        await client.publish(batch(9, count=10))
        await client.responses(1)
    low, high = await cut(cluster, broker, [shard], HALVES)
    async with produce() as client:
        opened = await client.open(low)
        (parent,) = opened.parents
        assert (parent.first_slot, parent.last_slot, parent.last_sequence) == (0, 32_767, 9)
        assert (opened.last_sequence, list(opened.recent)) == (-1, [])
        await client.publish(batch(12, count=3))
        assert await client.responses(1) == [(1, 10, 12, 10)]
    (joined,) = await cut(cluster, broker, [low, high], [(0, 65_535)])
    async with produce() as client:
        opened = await client.open(joined)
    parents = [(part.first_slot, part.last_slot, part.last_sequence) for part in opened.parents]
    assert parents == [(0, 32_767, 12), (32_768, 65_535, 9)]


async def test_a_sealed_shard_sends_producers_away_and_is_consumed_wherever_it_is(
    cluster: Cluster, broker: Broker, connect: Callable[[Broker], Calls], shard: int
) -> None:
    async with ProduceClient(connect(broker)) as client:
        await client.open(shard)
        await client.publish(*(batch(number, number - 1) for number in range(10)))
        await client.responses(10)
    await cut(cluster, broker, [shard], HALVES)
    other = await cluster.start_broker("broker1")
    await eventually(lambda: len(broker.view.brokers()) == 2)
    await broker.served.open(shard, preferred_or_not=True)
    for owner, first in ((broker, 0), (other, 5)):
        if owner is other:
            await broker.placement.hand_off_task.move(shard, "broker1", "a test")
        async with ProduceClient(connect(owner)) as producer, ConsumeClient(connect(owner)) as consumer:
            await producer.send_open(shard)
            assert (await producer.error()).error.reason == common_pb2.ERROR_REASON_WRONG_SHARD
            await consumer.open(shard)
            assert await consumer.offsets(10 - first, batch_size=1) == list(range(first, 10))
            await consumer.ack((first, first + 5), request_id=7)
    await eventually(lambda: not (other.served.get(shard) or missing()).in_use)
    await other.idle_shards.close_unused(0.0, lambda shard_id: False)
    assert shard in other.served.idle


def missing() -> ServedShard:
    raise AssertionError("the shard is not served")
