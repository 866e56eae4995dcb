"""After a crash or a restart, nobody waits for a grace period or a backoff that has no purpose any more."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from grpc import ChannelConnectivity

from magnetar.catalog.partitions import Partitions
from magnetar.client import EARLIEST, connect
from magnetar.client._transport import layout_feed, reconnect, rpc
from magnetar.placement import peers
from magnetar.placement.peers import ADMIN_SERVICE, NoResponse, Peers
from magnetar.rpc.channel import CHANNEL_OPTIONS, open_channel
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.shard.subscriptions import consumer_count, shard_subscriptions
from magnetar.shard.subscriptions.consumer_count import COUNTED_MAX, UNKNOWN, ConsumerCount
from magnetar.shard.subscriptions.shard_subscriptions import RECONNECT_GRACE_S
from magnetar.v1 import admin_pb2
from testing.broker_world import PATIENCE_S, TOPIC, ProduceClient, batch, eventually
from testing.consume_world import ConsumeClient

FOREVER_S = 3600


@pytest.fixture(autouse=True)
def endless_grace(monkeypatch):
    monkeypatch.setattr(shard_subscriptions, "RECONNECT_GRACE_S", FOREVER_S)


def slow_channel(address, options=CHANNEL_OPTIONS, tls=None):
    """Returns a channel that does not try again after a failed attempt to connect."""
    backoffs = {f"grpc.{name}_reconnect_backoff_ms": 1000 * FOREVER_S for name in ("initial", "max")}
    return open_channel(address, tuple((dict(options) | backoffs).items()), tls)


async def crash(cluster, broker):
    await cluster.kill(broker)
    await cluster.end_session(broker)


async def test_a_queue_resumes_once_its_old_messages_are_accounted_for(cluster, connect):
    a = await cluster.start_broker("a")
    shard_id = (await connect(a).resolve()).shards[0].shard_id
    async with ProduceClient(connect(a)) as producer, ConsumeClient(connect(a)) as consumer:
        await producer.open(shard_id)
        await consumer.open(shard_id)
        await producer.publish(batch(2, count=3))
        assert await consumer.offsets(1, 3) == [0, 1, 2]
    b = await cluster.start_broker("b")
    await crash(cluster, a)
    await eventually(lambda: len(b.view.brokers()) == 1)
    async with ProduceClient(connect(b)) as producer, ConsumeClient(connect(b)) as consumer:
        await producer.open(shard_id)
        await producer.publish(batch(3, 2))
        await producer.responses(1)
        await consumer.open(shard_id, 1, held=[(0, 1)])
        await consumer.open(shard_id, 2, held=[(2, 3)])
        (queue,) = b.served.get(shard_id).subscriptions.values()
        assert queue.in_grace_period, "a third consumer may hold offset 1"
        await consumer.ack((1, 2))
        assert await consumer.offsets(1, 1) == [3]


@pytest.mark.parametrize("is_counted", [True, False])
async def test_a_queue_resumes_once_all_its_consumers_are_back(cluster, monkeypatch, is_counted):
    monkeypatch.setattr(consumer_count, "COUNTED_MAX", 2 if is_counted else 1)
    a = await cluster.start_broker("a")
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(connect(a.address))
        consumers = [
            await stack.enter_async_context(client.queue_consumer(TOPIC, subscription="s", start=EARLIEST))
            for _ in range(2)
        ]
        producer = await stack.enter_async_context(client.producer(TOPIC))
        b = await cluster.start_broker("b")
        await eventually(lambda: b.address in producer._router._cluster.brokers.known())
        (shard,) = a.served
        shard.subscriptions["s"]._task.stop()  # The crash comes between storing the message and delivering it.
        await producer.send(b"stored")
        await crash(cluster, a)

        def queue():
            served = b.served.get(shard.shard_id)
            return served and served.subscriptions.get("s")

        await eventually(lambda: queue() and len(queue().ports) == 2)
        assert queue().in_grace_period != is_counted
        if is_counted:
            receiving = [asyncio.ensure_future(anext(aiter(consumer))) for consumer in consumers]
            (first,), (other,) = await asyncio.wait(receiving, timeout=PATIENCE_S, return_when="FIRST_COMPLETED")
            other.cancel()
            assert first.result().payload == b"stored"


def test_the_highest_reported_count_of_different_consumers_must_return():
    count = ConsumerCount()
    assert not count.returned("a", 3)
    assert not count.returned("a", 3)
    assert not count.returned("new", UNKNOWN)
    assert not count.returned("b", 2), "b has missed the last notice"
    assert count.returned("c", 3)


def test_consumers_are_told_each_change_of_a_small_count():
    count, told = ConsumerCount(), []
    count.announce(1)
    count.listen("a", told.append)
    for number in (1, 2, COUNTED_MAX + 1, COUNTED_MAX + 2, COUNTED_MAX):
        count.announce(number)
    assert told == [1, 2, UNKNOWN, COUNTED_MAX]


async def test_a_consumer_ends_its_backoff_when_the_only_broker_is_back(cluster, monkeypatch):
    class Endless(ExponentialBackoff):
        def next_s(self, *, at_least_s=0.0, at_once=False):
            delays.append(0.0 if at_once or not delays else FOREVER_S)
            return delays[-1]

    delays = []
    monkeypatch.setattr(reconnect, "ExponentialBackoff", Endless)
    a = await cluster.start_broker("a")
    async with connect(a.address) as client, client.queue_consumer(TOPIC, subscription="s"):
        await crash(cluster, a)
        await eventually(lambda: FOREVER_S in delays)
        again = await cluster.start_broker("a", listen=a.address)
        await eventually(lambda: any(shard.consumers().get("s") for shard in again.served))


async def test_a_client_notices_the_only_brokers_return_well_within_the_grace_period(cluster, monkeypatch):
    class Longest(ExponentialBackoff):
        def next_s(self, *, at_least_s=0.0, at_once=False):
            return self._max_s

    def noting_channel(address, options=CHANNEL_OPTIONS, tls=None):
        grpc_delays.append(1.2 * dict(options)["grpc.max_reconnect_backoff_ms"] / 1000)  # gRPC's jitter is a fifth.
        return open_channel(address, options, tls)

    a = await cluster.start_broker("a")
    delays, grpc_delays, open_after = [], [], layout_feed.LayoutFeed._open_after
    monkeypatch.setattr(rpc, "open_channel", noting_channel)
    monkeypatch.setattr(layout_feed, "ExponentialBackoff", Longest)
    async with connect(a.address) as client, client.queue_consumer(TOPIC, subscription="s"):
        await crash(cluster, a)
        monkeypatch.setattr(
            layout_feed.LayoutFeed, "_open_after", lambda feed, s: (delays.append(s), open_after(feed, s))
        )
        await eventually(lambda: len(delays) >= 2)
        assert delays[-1] + max(grpc_delays) < 0.6 * RECONNECT_GRACE_S
        again = await cluster.start_broker("a", listen=a.address)
        await eventually(lambda: any(shard.consumers().get("s") for shard in again.served))


async def test_a_client_connects_at_once_to_the_only_broker_that_it_also_knows_by_a_name(cluster, monkeypatch):
    def channel(address, options=CHANNEL_OPTIONS, tls=None):
        return (slow_channel if address == a.address else open_channel)(address, options, tls)

    a = await cluster.start_broker("a")
    monkeypatch.setattr(rpc, "open_channel", channel)
    name = a.address.replace("127.0.0.1", "localhost")
    async with connect(name) as client, client.queue_consumer(TOPIC, subscription="s"):
        calls, layouts = client._entered().rpc, client._entered().consuming.layouts
        await eventually(lambda: layouts.pushed(TOPIC))
        await crash(cluster, a)
        await eventually(lambda: not layouts.pushed(TOPIC))
        registered = a.address  # Layouts name the owner by this address.
        await eventually(lambda: calls._channel(registered).get_state(True) is ChannelConnectivity.TRANSIENT_FAILURE)
        await cluster.start_broker("a", listen=registered)
        await eventually(lambda: calls._channel(registered).get_state(True) is ChannelConnectivity.READY)


async def test_a_client_connects_at_once_to_a_broker_that_has_registered_again(cluster, monkeypatch):
    monkeypatch.setattr(rpc, "open_channel", slow_channel)
    a = await cluster.start_broker("a")
    async with connect(a.address) as client, client.queue_consumer(TOPIC, subscription="s"):
        (shard,) = a.served
        b = await cluster.start_broker("b")
        await a.placement.hand_off_task.move(shard.shard_id, "b", "test")
        await eventually(lambda: b.served.get(shard.shard_id).consumers().get("s"))
        await crash(cluster, b)
        await eventually(lambda: any(one.consumers().get("s") for one in a.served))
        b = await cluster.start_broker("b", listen=b.address)
        await eventually(lambda: len(a.view.brokers()) == 2)
        await a.placement.hand_off_task.move(shard.shard_id, "b", "test")
        await eventually(lambda: b.served.get(shard.shard_id).consumers().get("s"))


async def test_a_broker_connects_at_once_to_a_peer_that_is_back(cluster, monkeypatch):
    async def ask():
        request = admin_pb2.ReportSettingsRequest()
        await calls.call(a.address, ADMIN_SERVICE + "ReportSettings", request, admin_pb2.ReportSettingsResponse)

    monkeypatch.setattr(peers, "REFUSED_S", 0.0)
    calls, a = Peers(slow_channel), await cluster.start_broker("a")
    await crash(cluster, a)
    with pytest.raises(NoResponse):
        await ask()
    await cluster.start_broker("a", listen=a.address)
    await ask()
    await calls.close()


async def test_a_takeover_opens_the_kafka_partitions_that_were_in_use(cluster):
    a = await cluster.start_broker("a")
    kafka = await a.topics.create("public/default/kafka", 1, Partitions())
    native = await a.topics.create("public/default/native", 1)
    async with connect(a.address) as client:
        for record in (kafka, native):
            async with client.producer(record.topic) as producer:
                await producer.send(b"")
    b = await cluster.start_broker("b", kafka_listen="127.0.0.1:0")
    await crash(cluster, a)
    await eventually(lambda: len(b.served) == b.served.idle_count == 1)
    assert [(shard.topic, shard.log.end_offset, shard.log.record.epoch) for shard in b.served] == [(kafka.topic, 1, 2)]


async def test_the_grace_period_of_a_partition_that_a_takeover_opened_begins_with_its_first_consumer(cluster, connect):
    a = await cluster.start_broker("a")
    await a.topics.create(TOPIC, 1, Partitions())
    shard_id = (await connect(a).resolve()).shards[0].shard_id
    async with ProduceClient(connect(a)) as producer, ConsumeClient(connect(a)) as consumer:
        await producer.open(shard_id)
        await consumer.open(shard_id)
        await producer.publish(batch(1, count=2))
        assert await consumer.offsets(1, 2) == [0, 1]
    b = await cluster.start_broker("b", kafka_listen="127.0.0.1:0")
    await crash(cluster, a)
    await eventually(lambda: len(b.served) == 1 and not len(b.placement.takeovers))
    shard = b.served.get(shard_id)
    shard.grace_ends_at -= FOREVER_S  # The workers are still waiting to reconnect.
    async with ConsumeClient(connect(b)) as consumer:
        await consumer.open(shard_id, 1, held=[(0, 1)])
        (queue,) = shard.subscriptions.values()
        assert queue.in_grace_period, "another worker is still processing offset 1"
        ends_at = shard.grace_ends_at
        await consumer.open(shard_id, 2, held=[(1, 2)])
        assert (queue.in_grace_period, shard.grace_ends_at) == (False, ends_at)
