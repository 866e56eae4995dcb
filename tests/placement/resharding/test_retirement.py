"""Sealed shards leave the topic once nothing is left in them, parents first."""

import gc
import time
from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import ref

import pytest

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.managed_log.segments.retention import LOOK_AGAIN_US
from magnetar.metadata.model.codec import encode_drained
from magnetar.metadata.model.records import Drained
from magnetar.metadata.store import Put
from magnetar.placement import served_shards
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch
from magnetar.v1 import admin_pb2, common_pb2
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.consume_world import ConsumeClient
from testing.faulty_store import Fault, delay_request, deliver, lose_reply, lose_request

pytestmark = pytest.mark.usefixtures("deleting_finished")

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

Connect = Callable[["Broker"], Calls]


class Topic:
    """A topic that is split, and whose messages are consumed."""

    def __init__(self, cluster: Cluster, broker: Broker, calls: Calls) -> None:
        self.cluster = cluster
        self.broker = broker
        self.calls = calls

    async def split(self, shard_id: int) -> list[int]:
        request = admin_pb2.SplitShardRequest(topic=TOPIC, shard_id=shard_id, mark=b"%d" % shard_id)
        cut = (await self.calls.admin("SplitShard", request, admin_pb2.SplitShardResponse)).cut
        return [part.shard_id for part in cut.children]

    async def publish(self, shard_id: int, count: int = 5) -> None:
        async with ProduceClient(self.calls) as producer:
            await producer.open(shard_id)
            await producer.publish(*(batch(i, i - 1) for i in range(count)))
            await producer.responses(count)

    async def consume(self, shard_id: int, count: int = 5) -> None:
        async with ConsumeClient(self.calls) as consumer:
            await consumer.open(shard_id)
            await consumer.offsets(count, batch_size=1)
            await consumer.ack((0, count), request_id=7)

    async def retire(self) -> list[int]:
        """What the broker does every few seconds. Returns the shards that the topic has then."""
        await self.broker.served.trim()
        await eventually(lambda: all(shard.log.is_idle for shard in self.broker.served))
        await self.broker.placement.retirement.retire_empty()
        self.broker.served.check()
        found = await self.broker.topics.find(TOPIC)
        assert found is not None
        return [shard.shard_id for shard in found.record.shards]

    async def keys(self, shard_id: int) -> list[str]:
        """What is left of a shard in the metadata store."""
        kept = [KEYSPACE.shard_prefix(shard_id), KEYSPACE.drained_prefix(shard_id)]
        return [item.key for prefix in kept for item in (await self.cluster.store.inner.range(prefix)).items]


@pytest.fixture
async def topic(cluster: Cluster, connect: Connect) -> Topic:
    broker = await cluster.start_broker(trim_interval_s=3600.0)
    return Topic(cluster, broker, connect(broker))


async def test_a_sealed_shard_retires_when_all_of_it_was_consumed(topic: Topic) -> None:
    parent = (await topic.calls.create_topic()).shards[0].shard_id
    await topic.publish(parent)
    children = await topic.split(parent)
    async with ConsumeClient(topic.calls) as consumer:
        await consumer.open(parent)
        assert await topic.retire() == [parent, *children]
    await topic.cluster.store.txn([], [Put(KEYSPACE.drained(parent, 1), encode_drained(Drained()))])
    await topic.consume(parent)
    assert await topic.retire() == children
    assert await topic.keys(parent) == []
    ledgers = (await topic.cluster.store.range(KEYSPACE.ledgers_prefix())).items
    assert ledgers == ()
    await topic.publish(children[0])
    assert await topic.retire() == children


async def test_nothing_is_kept_of_the_shards_that_many_cuts_have_replaced(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    served = topic.broker.served
    monkeypatch.setattr(served_shards, "CLOSED_PER_COLLECTION", 3)
    newest = (await topic.calls.create_topic()).shards[0].shard_id
    shards, queues = [], []
    gc.disable()
    try:
        for _ in range(3):
            async with ConsumeClient(topic.calls) as consumer:
                await consumer.open(newest, key_ordered=True)
            shard = served.get(newest)
            assert isinstance(shard.subscriptions["audit"]._core, KeyOrderedDispatch)
            shards.append(ref(shard))
            queues.append(ref(shard.subscriptions["audit"]._core))
            del shard
            served.free_closed()
            assert any(one() for one in shards)
            newest = (await topic.split(newest))[0]
            await topic.retire()
        assert [one() for one in queues] == [None] * 3, "their tables of all slots wait for the garbage collector"
        served.free_closed()
        assert [one() for one in shards] == [None] * 3
    finally:
        gc.enable()


async def test_closed_shards_are_freed_when_they_are_a_quarter_of_the_open_ones(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    served = topic.broker.served
    monkeypatch.setattr(served_shards, "CLOSED_PER_COLLECTION", 1)
    ids = [shard.shard_id for shard in (await topic.calls.create_topic(shards=8)).shards]
    shards = [ref(await served.open(shard_id)) for shard_id in ids]
    gc.disable()
    try:
        for closed, kept in ((1, 1), (2, 0)):
            for child in await topic.split(ids[closed - 1]):
                await served.open(child)
            await topic.retire()
            served.free_closed()
            assert len(served) == 8 + closed
            assert sum(one() is not None for one in shards[:closed]) == kept
    finally:
        gc.enable()


async def test_a_cut_costs_the_shards_that_were_sealed_before_nothing(topic: Topic) -> None:
    """There may be a thousand, which retire one after the other: each time the layout changes for all others."""
    parent = (await topic.calls.create_topic()).shards[0].shard_id
    await topic.publish(parent)
    await topic.consume(parent)
    child = (await topic.split(parent))[0]
    await eventually(lambda: topic.broker.served.get(parent)._drained._task is None)
    read: list[str] = []

    async def note(key: str) -> None:
        read.append(key)

    topic.cluster.store.after_get = note
    await topic.split(child)
    assert read
    assert [key for key in read if key.startswith(KEYSPACE.drained_prefix(parent))] == []


async def test_a_shard_that_retires_before_it_is_split_a_second_time_is_refused_with_its_children(topic: Topic) -> None:
    shard = (await topic.calls.create_topic()).shards[0].shard_id
    reads = 0

    async def overtake(key: str) -> None:
        """Another request splits it after the layout was read for the cut, and nothing was in it."""
        nonlocal reads
        reads += key == KEYSPACE.topic(TOPIC)
        if reads == 2:
            topic.cluster.store.after_get = None
            await topic.split(shard)
            await topic.retire()

    topic.cluster.store.after_get = overtake
    request = admin_pb2.SplitShardRequest(topic=TOPIC, shard_id=shard, mark=b"late")
    refused = await refusal(topic.calls.admin("SplitShard", request, admin_pb2.SplitShardResponse))
    assert refused.reason == common_pb2.ERROR_REASON_REFUSED
    assert f"shard {shard} was split into" in refused.message


async def test_parents_retire_before_their_children(topic: Topic) -> None:
    parent = (await topic.calls.create_topic()).shards[0].shard_id
    await topic.publish(parent)
    async with ConsumeClient(topic.calls) as consumer:
        await consumer.open(parent)
    low, high = await topic.split(parent)
    youngest = await topic.split(low)
    assert await topic.retire() == [parent, low, high, *youngest]
    await topic.consume(parent)
    assert await topic.retire() == [high, *youngest]


async def test_an_idle_sealed_shard_is_opened_once_a_day_because_it_may_retire(topic: Topic) -> None:
    broker = topic.broker
    parent = (await topic.calls.create_topic()).shards[0].shard_id
    children = await topic.split(parent)
    await broker.idle_shards.close_unused(0.0, lambda shard_id: shard_id in children)
    assert broker.served.idle == [parent]
    now_us = time.time_ns() // 1000
    assert list(broker.served.due(now_us)) == []
    assert list(broker.served.due(now_us + LOOK_AGAIN_US + 60_000_000)) == [parent]


@pytest.mark.parametrize("fault", [lose_request, lose_reply, delay_request])
async def test_a_shard_whose_retirement_has_no_answer_is_there_or_gone_as_a_whole(topic: Topic, fault: Fault) -> None:
    parent = (await topic.calls.create_topic()).shards[0].shard_id
    children = await topic.split(parent)
    faults = iter([fault])

    def fault_of(operations: list[object]) -> Fault:
        is_change = any(isinstance(one, Put) and one.key == KEYSPACE.topic(TOPIC) for one in operations)
        return next(faults, deliver) if is_change else deliver

    topic.cluster.store.fault_of = fault_of
    await topic.retire()
    await topic.broker.placement.takeovers.idle()
    await topic.cluster.store.arrive()
    is_gone = parent not in await topic.retire()
    assert is_gone == (await topic.keys(parent) == [])
    if not is_gone:
        await topic.broker.shard(TOPIC, parent)
        assert await topic.retire() == children


async def test_a_shard_that_is_retired_while_its_owner_describes_it_is_left_out(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    [parent] = (await topic.calls.resolve()).shards
    await topic.publish(parent.shard_id)
    children = await topic.split(parent.shard_id)
    await topic.consume(parent.shard_id)
    describe = ShardOwners._describe_here

    async def describe_late(owners, shard, request):
        if request.segments and shard.shard_id == parent.shard_id:
            assert await topic.retire() == children
        return await describe(owners, shard, request)

    monkeypatch.setattr(ShardOwners, "_describe_here", describe_late)
    request = admin_pb2.DescribeTopicRequest(topic=TOPIC)
    described = await topic.calls.admin("DescribeTopic", request, admin_pb2.DescribeTopicResponse)
    assert [shard.shard_id for shard in described.topic.shards] == children
