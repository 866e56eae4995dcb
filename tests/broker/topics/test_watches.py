"""Watching topics by patterns, over real gRPC."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from magnetar.broker.broker import Broker
from magnetar.broker.topics import watches
from magnetar.client.positions import EARLIEST, start_position
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.node.authorization import Caller, Resource, Rule
from magnetar.node.rpc import ServerStream
from magnetar.rpc.channel import error_of
from magnetar.v1 import admin_pb2, broker_pb2, common_pb2, metadata_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, Calls, Cluster, eventually


class TopicWatch:
    """A client that watches topics."""

    def __init__(self, calls: Calls, *patterns: str, subscription: str = "") -> None:
        request = broker_pb2.WatchTopicsRequest(patterns=patterns, subscription=subscription)
        self._call = calls.channel.unary_stream("/magnetar.v1.BrokerService/WatchTopics")(request.SerializeToString())

    async def next(self) -> Any:
        async with asyncio.timeout(PATIENCE_S):
            return broker_pb2.WatchTopicsResponse.FromString(await self._call.read())

    async def names(self) -> list[str]:
        return [found.topic.rpartition("/")[2] for found in (await self.next()).topics]

    def cancel(self) -> None:
        self._call.cancel()


async def delete(calls: Calls, topic: str) -> None:
    await calls.admin("DeleteTopic", admin_pb2.DeleteTopicRequest(topic=topic), admin_pb2.DeleteTopicResponse)


async def test_a_watch_reports_matching_topics_that_appear_vanish_and_return(broker: Broker, calls: Calls) -> None:
    await calls.resolve("metrics-1")
    await calls.resolve("orders")
    watch = TopicWatch(calls, "metrics-*")
    first = await watch.next()
    assert [found.topic for found in first.topics] == ["public/default/metrics-1"]
    await calls.resolve("orders-2")
    await calls.resolve("metrics-2")
    assert await watch.names() == ["metrics-2"]
    await delete(calls, "metrics-1")
    assert (await watch.next()).deleted == ["public/default/metrics-1"]
    await calls.resolve("metrics-1")
    [again] = (await watch.next()).topics
    assert again.created_revision > first.topics[0].created_revision
    watch.cancel()
    await eventually(lambda: not broker._topic_watches._watches)


async def test_schedules_and_dead_letter_topics_never_match(cluster: Cluster, calls: Calls) -> None:
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    await calls.resolve("orders")
    await calls.resolve("orders.later", purpose=metadata_pb2.TOPIC_PURPOSE_SCHEDULE, source="orders")
    watch = TopicWatch(calls, "orders*")
    assert await watch.names() == ["orders"]
    await calls.resolve("orders.q.dead", purpose=metadata_pb2.TOPIC_PURPOSE_DEAD_LETTERS, source="orders")
    await calls.resolve("orders2")
    assert await watch.names() == ["orders2"]


async def test_the_first_answer_has_the_age_of_the_oldest_subscription(calls: Calls) -> None:
    for number in (1, 2, 3):
        await calls.resolve(f"t{number}")
        if number < 3:
            request = admin_pb2.CreateSubscriptionRequest(
                topic=f"t{number}",
                subscription="s",
                type=metadata_pb2.SUBSCRIPTION_TYPE_QUEUE,
                start=start_position(EARLIEST),
            )
            await calls.admin("CreateSubscription", request, admin_pb2.CreateSubscriptionResponse)
    first = await TopicWatch(calls, "t?", subscription="s").next()
    ages = {found.topic[-2:]: found.created_revision for found in first.topics}
    assert ages["t1"] < first.oldest_subscription < ages["t2"] < ages["t3"]
    assert (await TopicWatch(calls, "t?", subscription="other").next()).oldest_subscription == 0


async def test_a_watch_shows_only_topics_that_its_client_may_consume(broker: Broker, calls: Calls) -> None:
    responses: asyncio.Queue[bytes] = asyncio.Queue()

    def authorize(_caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        if resource is None:
            return None
        return None if (rule, resource.subscription) == (Rule.CONSUME, "s") and "mine" in resource.topic else "no"

    stream = ServerStream(SimpleNamespace(write=responses.put), Caller(), authorize)  # type: ignore[arg-type]
    await calls.resolve("secret-1")
    await calls.resolve("mine-1")
    request = broker_pb2.WatchTopicsRequest(patterns=["*"], subscription="s")
    watching = asyncio.create_task(broker._topic_watches.watch(request, stream))

    async def names() -> list[str]:
        response = await asyncio.wait_for(responses.get(), PATIENCE_S)
        return [one.topic.rpartition("/")[2] for one in broker_pb2.WatchTopicsResponse.FromString(response).topics]

    assert await names() == ["mine-1"]
    await calls.resolve("secret-2")
    await calls.resolve("mine-2")
    assert await names() == ["mine-2"]
    watching.cancel()


async def test_a_client_that_does_not_read_costs_no_memory_and_misses_nothing(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "CHANGES_MAX", 2)
    responses: asyncio.Queue[bytes] = asyncio.Queue(maxsize=1)
    stream = ServerStream(SimpleNamespace(write=responses.put), Caller(), lambda *_: None)  # type: ignore[arg-type]
    request = broker_pb2.WatchTopicsRequest(patterns=["t*"])
    watching = asyncio.create_task(broker._topic_watches.watch(request, stream))
    await eventually(responses.full)
    [watch] = broker._topic_watches._watches
    for number in range(9):
        await calls.resolve(f"t{number}")
        assert len(watch.changes) <= 2
    found: set[str] = set()
    while len(found) < 9:
        response = broker_pb2.WatchTopicsResponse.FromString(await asyncio.wait_for(responses.get(), PATIENCE_S))
        found |= {one.topic for one in response.topics}
    watching.cancel()


async def test_a_watch_learns_what_the_broker_has_missed(broker: Broker, calls: Calls) -> None:
    watch = TopicWatch(calls, "a*")
    assert await watch.names() == []
    broker.topics.on_stored.clear()
    await calls.resolve("a1")
    for callback in broker.topics.on_gap:
        callback()
    assert await watch.names() == ["a1"]


@pytest.mark.parametrize("patterns", [[], ["*/x/y"], ["a b*"], ["a"] * 1001])
async def test_a_bad_pattern_is_an_invalid_argument(calls: Calls, patterns: list[str]) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await TopicWatch(calls, *patterns).next()
    error = error_of(caught.value)
    assert error is not None
    assert error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT


async def test_a_broker_that_stops_ends_its_watches_at_once(
    cluster: Cluster, broker: Broker, connect: Callable[[Broker], Calls]
) -> None:
    watch = TopicWatch(connect(broker), "a*")
    await watch.next()
    cluster.brokers.remove(broker)
    stopping = asyncio.create_task(broker.stop())
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await watch.next()
    error = error_of(caught.value)
    assert error is not None
    assert error.reason == common_pb2.ERROR_REASON_UNAVAILABLE
    await stopping
