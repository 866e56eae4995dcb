"""Readers that get the messages of all shards by their publish times."""

import asyncio
from typing import Any, NamedTuple

import pytest

from magnetar.client import LATEST, Batching, Client
from magnetar.client._consumer import publish_order_task
from magnetar.client._consumer.publish_order import PublishOrder
from magnetar.wire.slots import slot_of
from testing.scripted_broker import ScriptedCluster, error


class Delivery(NamedTuple):
    shard: int
    publish_time_us: int


def test_the_oldest_comes_first_when_all_shards_have_delivered_something() -> None:
    awaited = {1, 2, 3}
    order: Any = PublishOrder(lambda: awaited)
    for delivery in ((1, 10), (1, 30), (2, 20)):
        order.append(Delivery(*delivery))
    assert (len(order), order.missing()) == (0, {3})
    awaited.remove(3)  # It has nothing more.
    assert [order.popleft() for _ in range(2) if order] == [(1, 10), (2, 20)]
    assert (len(order), order.missing()) == (0, {2})
    order.append(Delivery(2, 25))
    assert [order.popleft() for _ in range(2) if order] == [(2, 25)]


def test_a_shard_that_was_silent_is_waited_for_again_when_it_delivers() -> None:
    order: Any = PublishOrder(lambda: {1, 2})
    order.append(Delivery(1, 10))
    order.pass_over(order.missing())
    assert order.popleft() == (1, 10)
    order.append(Delivery(2, 5))
    order.pass_over(order.missing())
    assert order.popleft() == (2, 5)
    order.append(Delivery(1, 11))
    assert order.missing() == {2}


async def test_a_reader_gets_shards_side_by_side(cluster: ScriptedCluster, client: Client) -> None:
    """A publish time is the offset here."""
    cluster.create("clicks", shards=4)
    keys = [f"k{number}" for number in range(200)]
    async with client.producer("clicks", batching=Batching(max_messages=3)) as producer:
        await producer.send_many([b"x"] * 200, keys)
    async with client.reader("clicks", stop=LATEST, by_time=True) as reader:
        messages = [message async for message in reader]
    assert len(messages) == 200
    times = [message.publish_time for message in messages]
    assert times == sorted(times)


@pytest.mark.parametrize("is_cut", [False, True], ids=["slow", "unreachable"])
@pytest.mark.parametrize("stop", [LATEST, None])
async def test_a_shard_with_more_messages_is_waited_for(cluster, client, monkeypatch, stop, is_cut) -> None:
    monkeypatch.setattr(publish_order_task, "SILENT_S", 0)
    topic = cluster.create("clicks", shards=2)
    slow = await cluster.broker()
    far = list(topic.shards.values())[1]
    cluster.move(far, slow)
    async with client.producer("clicks", batching=Batching(max_messages=1)) as producer:
        await producer.send_many([b"x"] * 20, [f"k{number}" for number in range(20)])
    slow._deliver = lambda session: None
    async with client.reader("clicks", stop=stop, by_time=True) as reader:
        with monkeypatch.context() as outage:
            if is_cut:
                outage.setattr(cluster, "on_reader", lambda: error("UNAVAILABLE"))
                slow.cut()
            assert await reader.receive_batch(20, timeout=0.1) == []
        del slow._deliver
        slow.cut()
        times = [(await reader.receive(timeout=30)).publish_time for _ in range(20)]
    assert times == sorted(times)


async def test_a_shard_that_is_out_of_reach_is_not_waited_for(
    cluster: ScriptedCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publish_order_task, "SILENT_S", 0.05)
    topic = cluster.create("clicks", shards=2)
    lost = await cluster.broker()
    near, far = topic.shards
    cluster.move(topic.shards[far], lost)
    async with client.reader("clicks", by_time=True) as reader, client.producer("clicks") as producer:
        while not reader.shards()[far].at_end:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        cluster.on_reader = lambda: error("UNAVAILABLE")
        lost.cut()
        while reader.shards()[far].at_end:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        await producer.send(b"x", key=next(key for key in "abcdefgh" if slot_of(key.encode()) < 1 << 15))
        assert reader.shards()[near].next_offset == 0
        assert (await reader.receive(timeout=10)).payload == b"x"
