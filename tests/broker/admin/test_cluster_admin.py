"""Administration of a cluster: any broker answers, also for shards that others serve."""

import asyncio
from collections.abc import Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.metadata.store import MetadataUnavailable
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import preferred_broker
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.consume_world import ConsumeClient

Connect = Callable[[Broker], Calls]
MESSAGES = 5


class Topic:
    """A topic with a shard at each of three brokers, and some messages in each."""

    def __init__(self, brokers: dict[str, Broker], shards: dict[str, int], calls: dict[str, Calls]) -> None:
        self.brokers = brokers
        self.shards = shards
        self.calls = calls


@pytest.fixture
async def topic(cluster: Cluster, connect: Connect) -> Topic:
    names = ["a", "b", "c"]
    brokers = {name: await cluster.start_broker(name) for name in names}
    await eventually(lambda: all(len(broker.view.brokers()) == 3 for broker in brokers.values()))
    calls = {name: connect(brokers[name]) for name in names}
    layout = await calls["a"].create_topic(shards=12)
    shards = {str(preferred_broker(shard.shard_id, names)): shard for shard in layout.shards}
    request = pb.CreateSubscriptionRequest(topic=TOPIC, subscription="audit")
    request.start.earliest = True
    await calls["b"].admin("CreateSubscription", request, pb.CreateSubscriptionResponse)
    for name, shard in shards.items():
        async with ProduceClient(calls[name]) as client:
            await client.open(shard.shard_id)
            await client.publish(*(batch(i, i - 1, slot=shard.first_slot) for i in range(MESSAGES)))
            await client.responses(MESSAGES)
    return Topic(brokers, {name: shard.shard_id for name, shard in shards.items()}, calls)


async def describe(calls: Calls, name: str = "audit") -> pb.SubscriptionDescription:
    request = pb.DescribeSubscriptionRequest(topic=TOPIC, subscription=name)
    return (await calls.admin("DescribeSubscription", request, pb.DescribeSubscriptionResponse)).subscription


@pytest.mark.slow
async def test_every_broker_describes_the_whole_topic_and_its_subscriptions(topic: Topic) -> None:
    async with ConsumeClient(topic.calls["c"]) as consumer:
        await consumer.open(topic.shards["c"], name="audit", messages=2)
        await consumer.offsets(2, batch_size=1)
        for calls in topic.calls.values():
            described = await calls.describe_topic()
            ends = {shard.owner: shard.end_offset for shard in described.shards if shard.end_offset}
            assert ends == dict.fromkeys(topic.brokers, MESSAGES)
            assert all(shard.owner == preferred_broker(shard.shard_id, ["a", "b", "c"]) for shard in described.shards)
            found = await describe(calls)
            assert found.backlog_messages == MESSAGES * 3
            assert [consumer.shard_id for consumer in found.consumers] == [topic.shards["c"]]
            assert found.oldest_age_s > 0
            assert {cursor.shard_id for cursor in found.shards} == {shard.shard_id for shard in described.shards}
            listed = await calls.admin(
                "ListSubscriptions", pb.ListSubscriptionsRequest(topic=TOPIC), pb.ListSubscriptionsResponse
            )
            [summary] = listed.subscriptions
            assert (summary.backlog_messages, summary.consumers) == (MESSAGES * 3, 1)


@pytest.mark.slow
async def test_a_seek_at_any_broker_moves_the_subscription_in_all_shards_or_in_one(topic: Topic) -> None:
    request = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="audit")
    request.position.offset = 3
    for calls in topic.calls.values():
        response = await calls.admin("SeekSubscription", request, pb.SeekSubscriptionResponse)
        floors = {place.shard_id: place.floor for place in response.shards}
        assert {floors[shard] for shard in topic.shards.values()} == {3}
        assert len(floors) == 12
        assert (await describe(calls)).backlog_messages == 6
        one = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="audit", shard_id=topic.shards["b"])
        one.position.earliest = True
        response = await calls.admin("SeekSubscription", one, pb.SeekSubscriptionResponse)
        assert [(place.shard_id, place.floor) for place in response.shards] == [(topic.shards["b"], 0)]
        assert (await describe(calls)).backlog_messages == 9
        one.dry_run = True
        one.position.offset = 5
        response = await calls.admin("SeekSubscription", one, pb.SeekSubscriptionResponse)
        assert response.shards[0].floor == 5
        assert (await describe(calls)).backlog_messages == 9


@pytest.mark.slow
async def test_a_subscription_created_at_any_broker_misses_nothing_that_is_published_afterwards_anywhere(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The owners' watches see nothing: the call itself must have updated the cursors before it was answered.
    for broker in topic.brokers.values():
        monkeypatch.setattr(broker.topics, "on_subscription", [])
    for number, calls in enumerate(topic.calls.values()):
        name = f"new-{number}"
        request = pb.CreateSubscriptionRequest(topic=TOPIC, subscription=name)
        await calls.admin("CreateSubscription", request, pb.CreateSubscriptionResponse)
        for owner, shard in topic.shards.items():
            served = topic.brokers[owner].served.get(shard)
            assert served is not None
            assert served.log.cursors[name].floor == MESSAGES
        delete = pb.DeleteSubscriptionRequest(topic=TOPIC, subscription=name)
        await calls.admin("DeleteSubscription", delete, pb.DeleteSubscriptionResponse)
        for owner, shard in topic.shards.items():
            served = topic.brokers[owner].served.get(shard)
            assert served is not None
            assert name not in served.log.cursors


async def test_a_topic_is_deleted_by_any_broker_though_others_serve_its_shards(cluster: Cluster, topic: Topic) -> None:
    request = pb.DeleteTopicRequest(topic=TOPIC)
    response = await topic.calls["a"].admin("DeleteTopic", request, pb.DeleteTopicResponse)
    assert (response.shards, response.messages) == (12, MESSAGES * 3)
    left = await cluster.store.range(KEYSPACE.root)
    kinds = {item.key.removeprefix(KEYSPACE.root).split("/")[0] for item in left.items}
    of_servers = {"brokers", "bookies", "cookies", "elections"}
    assert kinds <= of_servers | {"ids", "balancing", "instance", "isolation", "level", "undo"}
    assert [len(broker.served) for broker in topic.brokers.values()] == [0, 0, 0]


async def test_a_topic_is_deleted_although_an_owner_of_it_has_just_crashed(cluster: Cluster, topic: Topic) -> None:
    crashed = topic.brokers["c"]
    await cluster.kill(crashed)
    request = pb.DeleteTopicRequest(topic=TOPIC)
    deleting = asyncio.create_task(topic.calls["a"].admin("DeleteTopic", request, pb.DeleteTopicResponse))

    await eventually(lambda: TOPIC in topic.brokers["b"].deletions.unfinished)
    await cluster.end_session(crashed)
    await deleting
    assert await cluster.store.get(KEYSPACE.topic(TOPIC)) is None
    assert not (await cluster.store.range(KEYSPACE.shards_prefix())).items


async def test_a_topic_is_deleted_although_the_metadata_store_did_not_answer_an_owner_of_it_at_first(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    served, failed = topic.brokers["b"].served, set[int]()
    delete = served._delete

    async def late(shard_id: int, shard: ServedShard | None) -> None:
        if shard_id not in failed:
            failed.add(shard_id)
            raise MetadataUnavailable("no answer")
        await delete(shard_id, shard)

    monkeypatch.setattr(served, "_delete", late)
    request = pb.DeleteTopicRequest(topic=TOPIC)
    await topic.calls["a"].admin("DeleteTopic", request, pb.DeleteTopicResponse)
    assert topic.shards["b"] in failed


async def test_a_description_says_which_owner_does_not_answer_and_a_seek_is_refused(
    cluster: Cluster, topic: Topic
) -> None:
    await cluster.kill(topic.brokers["c"])
    calls = topic.calls["a"]
    described = await calls.describe_topic()
    assert next(shard.owner for shard in described.shards if shard.shard_id == topic.shards["c"]) == "c"
    found = await describe(calls)
    assert found.backlog_messages == MESSAGES * 2
    assert any(f"shard {topic.shards['c']}: its owner does not respond" in why for why in found.waiting_for)
    seek = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="audit", shard_id=topic.shards["c"])
    seek.position.earliest = True
    error = await refusal(calls.admin("SeekSubscription", seek, pb.SeekSubscriptionResponse))
    assert error.reason == common_pb2.ERROR_REASON_UNAVAILABLE


async def test_a_broker_that_another_one_asks_forwards_nothing(topic: Topic, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two brokers that take each other for the owner would ask each other forever."""
    calls, shard = topic.calls["a"], topic.shards["b"]

    async def call(*_: object) -> None:
        raise AssertionError("it asked another broker")

    monkeypatch.setattr(topic.brokers["a"].peers, "call", call)
    seek = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="audit", shard_id=shard, passed_on=True)
    seek.position.earliest = True
    requests = {
        "DescribeShard": (pb.DescribeShardRequest(topic=TOPIC, shard_id=shard), pb.DescribeShardResponse),
        "SettleSubscription": (
            pb.SettleSubscriptionRequest(topic=TOPIC, shard_id=shard, subscription="audit"),
            pb.SettleSubscriptionResponse,
        ),
        "SeekSubscription": (seek, pb.SeekSubscriptionResponse),
    }
    for method, (request, response) in requests.items():
        error = await refusal(calls.admin(method, request, response))
        assert (error.reason, error.owner) == (common_pb2.ERROR_REASON_NOT_OWNER, topic.brokers["b"].address)


async def test_brokers_that_name_each_other_as_owner_are_asked_a_bounded_number_of_times(
    topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[str] = []

    def sent_to(broker: Broker, other: Broker) -> None:
        async def shard(_topic: str, shard_id: int) -> None:
            asked.append(broker.settings.id)
            raise RpcError(common_pb2.ERROR_REASON_NOT_OWNER, "not here", owner=other.address)

        monkeypatch.setattr(broker, "shard", shard)

    a, b = topic.brokers["a"], topic.brokers["b"]
    sent_to(a, b)
    sent_to(b, a)
    found = await describe(topic.calls["a"])
    assert len(asked) <= 12 * 2 * 3
    assert len([why for why in found.waiting_for if "its owner does not respond" in why]) == 12


async def test_a_broker_without_a_session_reports_at_once_that_the_metadata_store_does_not_answer(
    cluster: Cluster, connect: Connect
) -> None:
    broker = await cluster.start_broker()
    calls = connect(broker)
    await calls.create_topic()
    cluster.store.lost_keys.add(KEYSPACE.broker("broker0"))
    await cluster.end_session(broker)
    await eventually(lambda: broker.ownership.session is None)
    error = await refusal(calls.describe_topic())
    assert error.reason == common_pb2.ERROR_REASON_UNAVAILABLE
    assert error.message.startswith("the metadata store does not respond: ")
    cluster.store.lost_keys.clear()
    await eventually(lambda: broker.ownership.session is not None)
    assert (await calls.describe_topic()).topic == TOPIC
