"""Messages that consumers of a queue give back, over real gRPC."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.shard.dispatch import queue, redelivery
from magnetar.shard.subscriptions import queue_subscription
from magnetar.v1 import broker_pb2, common_pb2, metadata_pb2
from testing.broker_world import Calls, Cluster, ProduceClient, batch
from testing.consume_world import ConsumeClient, ranges_of

Consume = Callable[[], ConsumeClient]
HOUR_MS = 3_600_000


@pytest.fixture
def consume(calls: Calls) -> Consume:
    return lambda: ConsumeClient(calls)


@pytest.fixture
async def shard(calls: Calls, produce: Callable[[], ProduceClient]) -> int:
    """It has ten messages in one batch."""
    shard_id = (await calls.resolve()).shards[0].shard_id
    async with produce() as client:
        await client.open(shard_id)
        await client.publish(batch(9, -1, 10, keys=[b"%d" % (number % 5) for number in range(10)]))
        await client.responses(1)
    return shard_id


async def counts(delivery: Awaitable[broker_pb2.Delivery]) -> dict[int, int]:
    numbers = list((await delivery).redeliveries)
    return dict(zip(numbers[::2], numbers[1::2], strict=True))


@pytest.mark.slow
async def test_counts_and_delays_survive_the_owner(
    cluster: Cluster, consume: Consume, shard: int, connect: Callable[[Broker], Calls]
) -> None:
    async with consume() as client:
        assert "delivery" in client.hello.features
        await client.open(shard)
        await client.offsets(10)
        for request_id in (1, 2):
            assert not (await client.nack((3, 5), request_id=request_id)).HasField("error")  # type: ignore[union-attr]
            assert await client.offsets(2) == [3, 4]
        await client.nack((4, 5), (7, 8), request_id=3, delay_ms=HOUR_MS)
        [served] = cluster.brokers[0].served
        assert served.delayed_messages == 2
        [delayed] = served.subscriptions["audit"].facts().blockers
        assert (delayed.reason, delayed.messages) == ("delayed", 2)
        await cluster.brokers.pop().stop()
    registry = CollectorRegistry()
    second = await cluster.start_broker("broker1", registry=registry)
    async with ConsumeClient(connect(second)) as client:
        await client.open(shard)
        delivery = await client.delivery()
        assert delivery.selection == bytes([0b1101111, 0b11])
        assert list(delivery.redeliveries) == [3, 2]
        assert await client.caught_up() == 10
        assert registry.get_sample_value("magnetar_broker_delayed_messages") == 2
        await client.nack((0, 3), request_id=1)
        assert registry.get_sample_value("magnetar_broker_returned_messages_total", {"cause": "nack"}) == 3


async def test_a_delayed_message_comes_back_when_its_time_has_come(consume: Consume, shard: int) -> None:
    loop = asyncio.get_running_loop()
    async with consume() as client:
        await client.open(shard)
        await client.offsets(10)
        begin = loop.time()
        await client.nack((2, 3), delay_ms=300)
        await client.nack((6, 7), uncounted=True)
        assert await counts(client.delivery()) == {}
        assert await counts(client.delivery()) == {2: 1}
        assert loop.time() - begin >= 0.3


async def test_a_nack_without_an_answer_takes_effect_before_anything_is_delivered(consume: Consume, shard: int) -> None:
    async with consume() as other, consume() as client:
        await other.open(shard, messages=1)
        assert await other.offsets(1) == [0]
        nacked = [
            broker_pb2.ReturnedMessages(ranges=ranges_of([(0, 3)]), delay_ms=HOUR_MS),
            broker_pb2.ReturnedMessages(ranges=ranges_of([(4, 5)])),
        ]
        await client.open(shard, nacked=nacked)
        delivery = await client.delivery()
        assert delivery.first_offset == 0
        taken = [delivery.selection, *[d.selection for d in client.deliveries]]
        assert not any(selection[0] & 0b111 for selection in taken), "delayed, or with another consumer"


async def test_a_close_counts_what_the_user_took(consume: Consume, shard: int) -> None:
    async with consume() as client, consume() as other:
        await client.open(shard)
        await client.offsets(10)
        await client.close(taken=[(2, 4)])
        await other.open(shard)
        await other.offsets(10)
        await other.nack((0, 10))
        seen: dict[int, int] = {}
        while len(seen) < 10:
            seen |= await counts(other.delivery())
        assert seen == {offset: 1 + (offset in (2, 3)) for offset in range(10)}


async def test_a_consumer_whose_connection_broke_goes_on_uncounted(consume: Consume, shard: int) -> None:
    async with consume() as other:
        async with consume() as client:
            await client.open(shard, consumer="worker")
            await client.offsets(10)
            await other.open(shard, consumer="other")
        async with consume() as client:
            await client.open(shard, consumer="worker", held=[(0, 8)])
            assert sorted([*await client.offsets(1), *await other.offsets(1)]) == [8, 9]
            await client.nack((0, 1))
            assert await counts(other.delivery()) == {0: 1}, "it has the fewest"


async def test_the_delay_of_a_nack_without_an_answer_keeps_the_order_of_keys_at_all_next_owners(
    cluster: Cluster, consume: Consume, shard: int, connect: Callable[[Broker], Calls]
) -> None:
    """The first of them does not know the key of the message."""
    nacked = [broker_pb2.ReturnedMessages(ranges=ranges_of([(1, 2)]), delay_ms=HOUR_MS)]
    async with consume() as client:
        await client.open(shard, key_ordered=True, nacked=nacked)
        assert sorted(await client.offsets(8)) == [0, 2, 3, 4, 5, 7, 8, 9], "6 has the key of 1"
        await cluster.brokers.pop().stop()
    async with ConsumeClient(connect(await cluster.start_broker("broker1"))) as client:
        await client.open(shard, key_ordered=True)
        assert sorted(await client.offsets(8)) == [0, 2, 3, 4, 5, 7, 8, 9]


async def test_a_delayed_message_withholds_later_ones_of_its_key_also_at_the_next_owner(
    cluster: Cluster, consume: Consume, shard: int, connect: Callable[[Broker], Calls]
) -> None:
    async with consume() as client:
        await client.open(shard, key_ordered=True, messages=5)
        assert await client.offsets(5) == [0, 1, 2, 3, 4]
        await client.nack((1, 2), request_id=1, delay_ms=HOUR_MS)
        await client.credit(10)
        assert await client.offsets(4) == [5, 7, 8, 9], "6 has the key of 1"
        await cluster.brokers.pop().stop()
    second = await cluster.start_broker("broker1")
    async with ConsumeClient(connect(second)) as client:
        await client.open(shard, key_ordered=True)
        assert sorted(await client.offsets(8)) == [0, 2, 3, 4, 5, 7, 8, 9]


async def test_impossible_delays_are_refused_with_a_remedy(consume: Consume, shard: int, broker: Broker) -> None:
    async with consume() as client:
        await client.open(shard)
        await client.offsets(10)
        response = await client.nack((1, 2), request_id=1, delay_ms=25 * HOUR_MS)
        assert response is not None
        assert response.error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT
        assert "at most 24 hours" in response.error.message
        assert not (await client.nack((1, 2), request_id=3)).HasField("error")  # type: ignore[union-attr]
        assert await counts(client.delivery()) == {1: 1}


async def test_a_consumer_that_stops_gets_nothing_more_and_can_still_acknowledge(consume: Consume, shard: int) -> None:
    async with consume() as stopping, consume() as other:
        await stopping.open(shard)
        await stopping.offsets(10)
        await stopping.credit(100)
        await stopping.send(credits=[broker_pb2.Credit(handle=1, stop=True)])
        await stopping.nack((2, 10), request_id=1, uncounted=True)
        await stopping.ack((0, 2), request_id=2)
        await other.open(shard)
        assert await other.offsets(8) == list(range(2, 10))


async def test_all_messages_come_back_however_many_were_given_back_at_once(
    consume: Consume, shard: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "DUE_AT_ONCE_MAX", 3)
    async with consume() as client:
        await client.open(shard)
        await client.offsets(10)
        await client.nack((0, 10))
        assert sorted(await client.offsets(10)) == list(range(10))


async def test_a_consumer_keeps_a_message_that_came_back_to_it_before_a_takeover(
    cluster: Cluster, consume: Consume, shard: int, connect: Callable[[Broker], Calls]
) -> None:
    async with consume() as client:
        await client.open(shard)
        await client.offsets(10)
        await client.nack((3, 4), delay_ms=1)
        assert await client.offsets(1) == [3]
        [first] = cluster.brokers
        await cluster.kill(first)
        await cluster.end_session(first)
    second = await cluster.start_broker("broker1")
    async with ConsumeClient(connect(second)) as client:
        await client.open(shard, held=[(0, 8)])
        assert await client.offsets(2) == [8, 9]
        assert await client.caught_up() == 10
        assert not client.deliveries


async def test_a_consumer_that_collects_messages_gets_them_also_after_others_died_with_them(
    consume: Consume, shard: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_subscription, "DISCONNECTED_HOLD_S", 0.01)
    monkeypatch.setattr(redelivery, "TRUSTED_AFTER_S", 0.01)
    for name in ("first", "second"):
        async with consume() as client:
            await client.open(shard, consumer=name)
            await client.offsets(10)
    async with consume() as client:
        await client.open(shard, consumer="third")
        assert await client.offsets(10) == list(range(10))


async def test_all_consumers_know_how_often_the_shard_was_sought_also_after_a_takeover(
    cluster: Cluster, consume: Consume, shard: int, connect: Callable[[Broker], Calls]
) -> None:
    async with consume() as client:
        first, second = await client.open(shard, 1), await client.open(shard, 2)
        assert (first.positions, second.positions) == (0, 0)
        assert first.subscription_id == second.subscription_id != 0
        assert (await client.seek(metadata_pb2.StartPosition(offset=3), handle=1)).positions == 1
        assert (await client.notice("sought", handle=2)).positions == 1
        await cluster.brokers.pop().stop()
    successor = await cluster.start_broker("broker1", registry=CollectorRegistry())
    async with ConsumeClient(connect(successor)) as client:
        opened = await client.open(shard)
        assert (opened.positions, opened.subscription_id) == (1, first.subscription_id)


async def test_what_a_consumer_gave_back_before_it_knew_of_a_seek_delays_nothing(
    consume: Consume, broker: Broker, shard: int
) -> None:
    """The seek delivers the messages again at once. They may be under way to the same consumer."""
    async with consume() as working, consume() as other:
        before = (await working.open(shard)).positions
        await working.offsets(10)
        await other.open(shard, messages=0)
        after = (await other.seek(metadata_pb2.StartPosition(earliest=True))).positions
        assert await working.offsets(10) == list(range(10))
        [served] = broker.served
        await working.nack((0, 10), request_id=1, delay_ms=HOUR_MS, positions=before)
        assert served.delayed_messages == 0
        await working.nack((0, 10), request_id=2, delay_ms=HOUR_MS, positions=after)
        assert served.delayed_messages == 10
