"""`client.admin.subscriptions.explain` with real brokers."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Cause, Client, SubscriptionNotFound, connect
from testing.broker_world import PATIENCE_S, Cluster, eventually


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def codes(client: Client, subscription: str | None = "mailer") -> list[str]:
    return [cause.code for cause in await client.admin.subscriptions.explain("mails", subscription)]


async def until(client: Client, code: str) -> Cause:
    """The first cause, once it is this one."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            found = await client.admin.subscriptions.explain("mails", "mailer")
            if found and found[0].code == code:
                return found[0]


async def test_the_cause_follows_what_happens_to_a_message(client: Client) -> None:
    async with client.producer("mails") as producer:
        await producer.send(b"1")
        await client.admin.subscriptions.create("mails", "mailer", type="queue", start="latest")
        cause = await until(client, "nothing-published")
        assert "--to earliest" in cause.remedy
        await producer.send(b"2")
        cause = await until(client, "no-consumer")
        assert (cause.messages, cause.subscription) == (1, "mailer")
        async with client.queue_consumer("mails", subscription="mailer", prefetch=1) as queue:
            message = await queue.receive()
            cause = await until(client, "not-acknowledged")
            assert cause.consumer
            assert cause.consumer in cause.text
            await queue.nack(message, delay=3600)
            cause = await until(client, "delayed")
            assert cause.until is not None
            assert cause.until > message.publish_time
            await client.admin.subscriptions.seek("mails", "mailer", EARLIEST)
            for _ in range(2):
                await queue.ack(await queue.receive())
        assert await codes(client) == ["all-acknowledged"]


async def test_a_whole_topic_is_explained_with_what_keeps_messages_from_being_stored(
    client: Client, cluster: Cluster
) -> None:
    await client.admin.topics.create("mails", shards=2)
    assert await codes(client, None) == ["no-subscription"]
    with pytest.raises(SubscriptionNotFound):
        await client.admin.subscriptions.explain("mails", "mailer")
    for name in ("mailer", "audit"):
        await client.admin.subscriptions.create("mails", name, start=EARLIEST)
    async with client.producer("mails") as producer:
        await producer.send(b"1", key="a")
        found = await client.admin.subscriptions.explain("mails")
        assert [(cause.subscription, cause.code) for cause in found] == [
            ("audit", "no-consumer"),
            ("mailer", "no-consumer"),
        ]
        for name in ("bookie1", "bookie2"):
            await cluster.bookies[name].stop()
        waiting = asyncio.ensure_future(producer.send(b"2", key="a"))
        async with asyncio.timeout(PATIENCE_S):
            while (found := await client.admin.subscriptions.explain("mails"))[0].subscription is not None:
                pass
        assert found[0].code == "not-stored"
        for name in ("bookie1", "bookie2"):
            await cluster.start_bookie(name)
        await waiting


async def test_a_consumer_without_a_shard_learns_why_it_gets_nothing(client: Client) -> None:
    async with (
        client.stream_consumer("mails", subscription="mailer"),
        client.stream_consumer("mails", subscription="mailer"),
    ):
        cause = await until(client, "standby")
        described = await client.admin.subscriptions.describe("mails", "mailer")
        assert [one.consumer for one in described.consumers if not one.active] == [cause.consumer]


async def test_any_broker_explains_and_a_takeover_changes_nothing(cluster: Cluster, client: Client) -> None:
    other = await cluster.start_broker("broker1")
    await eventually(lambda: len(other.view.brokers()) == 2)
    async with client.queue_consumer("mails", subscription="mailer", start=EARLIEST) as queue:
        async with client.producer("mails") as producer:
            await producer.send(b"1")
        await queue.nack(await queue.receive(), delay=3600)
        first = await until(client, "delayed")
        await cluster.brokers.pop(0).stop()
        again = await until(client, "delayed")
        assert again.until == first.until
