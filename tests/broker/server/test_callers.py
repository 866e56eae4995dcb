"""A caller who has rights on one tenant's topics only meets a broker."""

from collections.abc import AsyncIterator, Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Client, NotAuthorized, TopicNotFound
from magnetar.node.authorization import Authorizer, Caller, Resource, Rule
from magnetar.v1 import broker_pb2, common_pb2
from testing.broker_world import Calls, Cluster, ProduceClient, batch, refusal

OWN, FOREIGN, MISSING = "own/x/orders", "foreign/x/orders", "foreign/x/missing"


class Grants:
    """Every caller may do everything, or everything with the topics of `own` that is not administration."""

    everything = True
    publishing = True

    def authorize(self, caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        if self.everything or resource is None or not resource.topic:
            return None
        allowed = (
            resource.topic.startswith("own/") and resource.subscription in ("", "audit") and rule is not Rule.ADMIN
        )
        return None if allowed and (self.publishing or rule is not Rule.PRODUCE) else "no right"


async def no_tokens(_token: str, caller: Caller) -> Caller:
    return caller


@pytest.fixture
def grants() -> Grants:
    return Grants()


@pytest.fixture
async def client(cluster: Cluster, grants: Grants) -> AsyncIterator[Client]:
    """May use `own`. There is a topic of another tenant."""
    broker = await cluster.start_broker(authorizer=Authorizer("test", no_tokens, grants.authorize))
    async with Client(f"127.0.0.1:{broker.port}", timeout=20) as client:
        for topic in (OWN, FOREIGN):
            async with client.producer(topic) as producer:
                await producer.send(b"1")
        grants.everything = False
        yield client


async def test_own_topics_work_as_always(client: Client) -> None:
    async with (
        client.producer(OWN) as producer,
        client.queue_consumer(OWN, subscription="audit", start=EARLIEST) as consumer,
    ):
        await producer.send(b"2")
        assert (await consumer.receive()).payload == b"1"
    assert await client.admin.topics.list() == [OWN]


@pytest.mark.parametrize("topic", [FOREIGN, MISSING])
async def test_foreign_topics_are_refused_whether_they_exist_or_not(client: Client, topic: str) -> None:
    async def produce() -> None:
        async with client.producer(topic) as producer:
            await producer.send(b"2")

    async def consume() -> None:
        async with client.queue_consumer(topic, subscription="audit") as consumer:
            await consumer.receive()

    for use in (produce, consume, lambda: client.admin.topics.describe(topic)):
        with pytest.raises(NotAuthorized, match="no right"):
            await use()


async def test_other_subscriptions_and_administration_are_refused(client: Client) -> None:
    with pytest.raises(NotAuthorized):
        async with client.queue_consumer(OWN, subscription="other") as consumer:
            await consumer.receive()
    with pytest.raises(NotAuthorized):
        await client.admin.topics.delete(OWN)


async def test_who_may_not_publish_creates_no_topic(
    client: Client, grants: Grants, cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    """Released clients ask for the creation of every topic that they consume."""
    grants.publishing = False
    calls = connect(cluster.brokers[0])
    assert (await calls.resolve(OWN, create=True)).topic == OWN
    refused = await refusal(calls.resolve("own/x/missing", create=True))
    assert refused.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
    with pytest.raises(TopicNotFound):
        async with client.queue_consumer("own/x/missing", subscription="audit") as consumer:
            await consumer.receive()


async def test_a_watch_shows_no_foreign_topic(
    client: Client, cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    request = broker_pb2.WatchTopicsRequest(patterns=["foreign/x/*", "own/x/*"]).SerializeToString()
    watch = connect(cluster.brokers[0]).channel.unary_stream("/magnetar.v1.BrokerService/WatchTopics")(request)
    response = broker_pb2.WatchTopicsResponse.FromString(await watch.read())
    assert [found.topic for found in response.topics] == [OWN]
    watch.cancel()


async def test_the_hint_for_a_wrong_name_names_no_foreign_topic(client: Client) -> None:
    with pytest.raises(TopicNotFound) as caught:
        await client.admin.topics.describe("own/x/order")
    assert OWN in str(caught.value)
    with pytest.raises(TopicNotFound) as caught:
        await client.admin.topics.describe("own/y/orders")
    assert FOREIGN not in str(caught.value)


async def test_what_was_sent_before_a_token_ended_is_stored(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    authorizer = Authorizer("test", no_tokens, Grants().authorize)
    calls = connect(await cluster.start_broker(authorizer=authorizer))
    shard_id = (await calls.resolve()).shards[0].shard_id
    async with ProduceClient(calls) as producer:
        await producer.open(shard_id)
        await producer.publish(batch(0))
        assert len(await producer.responses(1)) == 1
        [stream] = authorizer.streams
        stream.end("the token has expired")
        assert (await producer.receive()).error.reason == common_pb2.ERROR_REASON_UNAUTHENTICATED
        assert await producer.receive() is None
    async with ProduceClient(calls) as producer:
        opened = await producer.open(shard_id)
        assert opened.last_sequence == 0
