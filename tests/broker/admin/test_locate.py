"""`client.admin.subscriptions.locate` with real brokers."""

from collections.abc import AsyncIterator

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, InvalidArgument, MessageId, TopicNotFound, connect
from testing.broker_world import PATIENCE_S, Cluster


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def places(client: Client, id: MessageId) -> dict[str, tuple[str, int]]:
    found = await client.admin.subscriptions.locate(id)
    assert (found.id, found.topic, found.stored) == (id, "public/default/mails", True)
    return {one.subscription: (one.state, one.before) for one in found.subscriptions}


async def test_a_message_is_found_by_its_id_in_each_subscription(client: Client) -> None:
    async with client.producer("mails") as producer:
        ids = [await producer.send(b"%d" % number) for number in range(4)]
    await client.admin.subscriptions.create("mails", "audit", start=EARLIEST)
    await client.admin.subscriptions.create("mails", "late", start="latest")
    async with client.queue_consumer("mails", subscription="mailer", start=EARLIEST, prefetch=2) as queue:
        first, second = [await queue.receive() for _ in range(2)]
        await queue.ack(first)
        await queue.nack(second, delay=3600)
        assert await places(client, ids[0]) == {
            "audit": ("waiting", 0),
            "late": ("acknowledged", 0),
            "mailer": ("acknowledged", 0),
        }
        assert (await places(client, ids[1]))["mailer"] == ("delayed", 0)
        [mailer] = [one for one in (await client.admin.subscriptions.locate(ids[1])).subscriptions if one.due]
        assert mailer.subscription == "mailer"
    assert (await places(client, ids[3]))["mailer"] == ("waiting", 2)
    assert (await places(client, ids[3]))["audit"] == ("waiting", 3)


async def test_an_id_that_no_message_has_is_refused(client: Client) -> None:
    async with client.producer("mails") as producer:
        last = await producer.send(b"1")
    assert last.offset is not None
    with pytest.raises(InvalidArgument, match="no such message yet"):
        await client.admin.subscriptions.locate(MessageId(last.shard, last.offset + 1))
    with pytest.raises(TopicNotFound, match="no topic has a shard with this id"):
        await client.admin.subscriptions.locate(MessageId(last.shard + 1000, 0))


async def test_any_broker_asks_the_owner_of_the_shard(cluster: Cluster, client: Client) -> None:
    async with client.producer("mails") as producer:
        id = await producer.send(b"1")
    await client.admin.subscriptions.create("mails", "mailer", start=EARLIEST)
    other = await cluster.start_broker("broker1")
    async with connect(other.address, timeout=PATIENCE_S) as client_of_other:
        assert await places(client_of_other, id) == {"mailer": ("waiting", 0)}
