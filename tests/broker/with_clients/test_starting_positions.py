"""Consumers and readers that begin at messages, with a real broker."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import (
    EARLIEST,
    LATEST,
    After,
    Client,
    InvalidArgument,
    MessageId,
    Start,
    SubscriptionNotFound,
    connect,
)
from magnetar.node.rpc import unavailable
from magnetar.shard.subscriptions.shard_subscriptions import SubscribedShard
from testing.broker_world import PATIENCE_S


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def publish(client: Client, topic: str, count: int) -> list[MessageId]:
    async with client.producer(topic) as producer:
        return [await producer.send(b"%d" % number, key=f"k{number}") for number in range(count)]


async def test_readers_and_new_subscriptions_begin_at_or_behind_a_message(client: Client) -> None:
    sent = await publish(client, "log", 4)
    starts: list[tuple[Start, bytes]] = [(sent[1], b"1"), (After(sent[1]), b"2"), ({sent[0].shard: 3}, b"3")]
    for number, (start, first) in enumerate(starts):
        async with client.reader("log", start=start) as reader:
            assert (await reader.receive()).payload == first
        async with client.stream_consumer("log", subscription=f"s{number}", start=start) as stream:
            assert (await stream.receive()).payload == first
        async with client.queue_consumer("log", subscription=f"q{number}", start=start) as queue:
            assert (await queue.receive()).payload == first
    async with client.stream_consumer("log", subscription="s0", start=EARLIEST) as stream:
        assert (await stream.receive()).payload == b"1", "a subscription that exists goes on where it was"
        await stream.seek(After(sent[2]))
        assert (await stream.receive()).payload == b"3"


@pytest.mark.slow
async def test_a_checkpoint_from_before_a_split_is_complete(client: Client) -> None:
    sent = await publish(client, "log", 4)
    await client.admin.subscriptions.create("log", "keeps", start=EARLIEST)
    await client.admin.topics.split("log")
    later = await publish(client, "log", 8)
    behind = {one.shard: 0 for one in later}
    for start, expected in (({sent[0].shard: 3}, 9), (behind, 8)):
        async with client.reader("log", start=start, stop=LATEST) as reader:
            assert len([message async for message in reader]) == expected
        async with client.queue_consumer("log", subscription=f"q{expected}", start=start) as queue:
            for _ in range(expected):
                await queue.ack(await queue.receive())
        [cause] = await client.admin.subscriptions.explain("log", f"q{expected}")
        assert cause.code == "all-acknowledged"
    with pytest.raises(InvalidArgument, match="more shards than a topic can have"):
        async with client.queue_consumer("log", subscription="many", start=dict.fromkeys(range(2000), 0)):
            pass


async def test_a_new_subscription_reports_what_it_leaves_out(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    await client.admin.topics.create("log", shards=2)
    await publish(client, "log", 8)
    caplog.set_level(logging.INFO, "magnetar.client")
    for name, start in (("all", EARLIEST), ("new", LATEST), ("new", LATEST)):
        async with client.queue_consumer("log", subscription=name, start=start):
            pass
    first, record = [record for record in caplog.records if "new subscription" in record.getMessage()]
    assert "begins at the topic's oldest message" in first.getMessage()
    assert "begins after 8 of the stored messages" in record.getMessage()
    assert "subscription=`new`" in record.getMessage()


async def test_a_late_acknowledgement_of_a_stream_is_reported_once(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "magnetar.client")
    await publish(client, "log", 4)
    async with client.stream_consumer("log", subscription="s", start=EARLIEST) as stream:
        first, second, third, fourth = [await stream.receive() for _ in range(4)]
        await stream.ack_up_to(second)
        await stream.ack_up_to(third)
        assert not caplog.records
        await stream.ack_up_to(first)
        await stream.ack_up_to(second)
        assert [record.getMessage()[:39] for record in caplog.records] == ["a message was acknowledged out of order"]
        await stream.ack_up_to(fourth)


async def test_a_consumer_that_reconnects_after_its_subscription_was_deleted_does_not_create_it_again(
    broker: Broker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would get everything once more, and the subscription would hold all messages from then on."""
    await publish(client, "log", 1)
    async with client.queue_consumer("log", subscription="s", start=EARLIEST) as consumer:
        await consumer.ack(await consumer.receive())
        reconnects, deleted, subscription = asyncio.Event(), asyncio.Event(), SubscribedShard.subscription

        async def late(*arguments: Any, **options: Any) -> Any:
            reconnects.set()
            await deleted.wait()
            return await subscription(*arguments, **options)

        monkeypatch.setattr(SubscribedShard, "subscription", late)
        [shard] = broker.served
        shard.subscriptions["s"].close(unavailable("the connection is lost"))
        await reconnects.wait()
        await client.admin.subscriptions.delete("log", "s")
        deleted.set()
        with pytest.raises(SubscriptionNotFound):
            await consumer.receive()
    assert not await client.admin.subscriptions.list("log")
