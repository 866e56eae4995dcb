"""What a program meets while no broker answers, and when it only looks like that."""

import asyncio
import time
from collections.abc import Callable

import pytest

from magnetar.client import EARLIEST, Backoff, Client, ClusterUnavailable, SubscriptionNotFound, TopicNotFound
from magnetar.client._transport import reconnect
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import common_pb2
from testing.scripted_broker import ScriptedCluster, Shard, error
from testing.steady_clock import steady_clock  # noqa: F401
from testing.timeouts import outages_reported_after


@pytest.mark.slow
async def test_iteration_goes_on_after_an_outage_and_keeps_acknowledgements(
    cluster: ScriptedCluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    (shard,) = cluster.create("jobs").shards.values()

    def refuse(_: Shard) -> common_pb2.Error | None:
        return None if "waiting for the cluster" in caplog.text else error("UNAVAILABLE")

    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue:
        cluster.on_open = refuse
        for number in range(3):
            caplog.clear()
            with outages_reported_after(0.3, client):
                cluster.brokers[0].cut()
                waiting = asyncio.create_task(queue.__anext__())
                async with client.producer("jobs") as producer:
                    await producer.send(b"%d" % number)
                message = await waiting
            queue.ack(message)
    assert shard.subscriptions["q"].acked == {0, 1, 2}


async def test_an_outage_does_not_keep_from_acknowledging(cluster: ScriptedCluster, client: Client) -> None:
    """The report of the outage is for those who wait for messages."""
    (shard,) = cluster.create("jobs").shards.values()
    async with client.producer("jobs") as producer:
        await producer.send_many([b"0", b"1"])
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST, redelivery=Backoff(0.1)) as queue:
        messages = [await queue.receive(), await queue.receive()]
        cluster.on_open = lambda shard: error("UNAVAILABLE")
        with outages_reported_after(0.3, client):
            cluster.brokers[0].cut()
            while queue._core.failure is None:
                await queue._core.change()
        queue.ack(messages[0])
        queue.nack(messages[1])
        with pytest.raises(ClusterUnavailable):
            await queue.receive()
        cluster.on_open = lambda shard: None
        queue.ack(await anext(queue))
        await cluster.until(lambda: shard.subscriptions["q"].acked == {0, 1})


async def test_a_consumer_that_has_failed_reports_no_outage(cluster: ScriptedCluster, client: Client) -> None:
    """Its subscription was deleted: it does not wait for a broker."""
    cluster.create("jobs")
    async with client.queue_consumer("jobs", subscription="q") as queue:
        cluster.on_open = lambda shard: error("SUBSCRIPTION_NOT_FOUND")
        cluster.brokers[0].cut()
        with pytest.raises(SubscriptionNotFound):
            await queue.receive()
        with outages_reported_after(0.1, client):
            await asyncio.sleep(reconnect.SILENCE_S + 0.3)
        with pytest.raises(SubscriptionNotFound):
            await queue.receive()


@pytest.mark.parametrize("receive", ["receive", "batches"])
async def test_a_consumer_that_fails_while_on_shards_is_awaited_reports_that(
    cluster: ScriptedCluster, client: Client, receive: str
) -> None:
    called, may_end = asyncio.Event(), asyncio.Event()

    async def on_shards(gained: list[int], released: list[int]) -> None:
        called.set()
        await may_end.wait()

    async with client.stream_consumer("jobs", subscription="s", on_shards=on_shards) as consumer:
        waiting = asyncio.ensure_future(consumer.receive() if receive == "receive" else anext(consumer.batches()))
        await called.wait()
        cluster.on_open = lambda shard: error("TOPIC_NOT_FOUND")
        cluster.brokers[0].cut()
        while consumer._core.failure is None:
            await consumer._core.change()
        may_end.set()
        with pytest.raises(TopicNotFound):
            await asyncio.wait_for(waiting, 10)


async def test_a_blocked_event_loop_does_not_look_like_a_dead_cluster(
    cluster: ScriptedCluster, connecting: Callable[[float], Client], caplog: pytest.LogCaptureFixture
) -> None:
    async with connecting(2.0) as client, client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue:
        async with client.producer("jobs") as producer:
            await producer.send(b"x")
        acknowledged = queue.ack(await queue.receive())
        time.sleep(2.5)  # noqa: ASYNC251  This is the fault.
        await acknowledged
    assert "the event loop was blocked" in caplog.text


async def test_only_who_may_create_a_topic_does(cluster: ScriptedCluster, client: Client) -> None:
    for wrong in (
        client.reader("ordres", create=False),
        client.stream_consumer("ordres", subscription="s", create=False),
        client.queue_consumer("ordres", subscription="s", create=False),
        client.producer("ordres", create=False),
    ):
        with pytest.raises(TopicNotFound):
            await wrong.__aenter__()
    assert not cluster.topics


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_a_send_outlasts_its_timeout_while_other_shards_keep_recovering(cluster, client, monkeypatch) -> None:
    """A broker that takes over thousands of shards may need longer than the timeout for the last one."""
    monkeypatch.setattr(reconnect, "SILENCE_S", 0.1)
    monkeypatch.setattr(ExponentialBackoff, "next_s", lambda *_, **__: 0.02)
    closed = [shard for number in range(7) for shard in cluster.create(f"t{number}").shards.values()]
    cluster.on_open = lambda shard: error("UNAVAILABLE") if shard in closed else None
    producers = [await client.producer(f"t{number}", timeout=1.0).__aenter__() for number in range(7)]
    *recovering, broken = [producer.send_nowait(b"x") for producer in producers]
    for receipt in recovering:
        await asyncio.sleep(0.25)
        del closed[0]
        await receipt
    with pytest.raises(ClusterUnavailable):
        await broken
