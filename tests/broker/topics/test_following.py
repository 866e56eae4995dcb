"""A real client follows all its topics through one stream, and looks them up in bulk."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from magnetar.broker.topics import following, lookup
from magnetar.client import EARLIEST, ClusterUnavailable, TopicNotFound, connect
from magnetar.client._transport import bulk_lookups, layout_feed
from magnetar.client._transport.reconnect import ShardLink
from magnetar.client._transport.rpc import GrpcRpc
from magnetar.node.authorization import Authorizer
from magnetar.v1 import admin_pb2, broker_pb2, common_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, eventually


@pytest.fixture
def sent(monkeypatch):
    """Counts the calls that clients begin, by method. The methods in `sent.unknown` do not exist at the brokers."""
    counts = Counter()
    counts.unknown = set()

    def counted(original):
        def begin(self, address, method, *rest):
            name = method.rpartition("/")[2]
            counts[name] += 1
            return original(self, address, method + "X" * (name in counts.unknown), *rest)

        return begin

    for kind in ("_send", "_stream", "responses"):
        monkeypatch.setattr(GrpcRpc, kind, counted(getattr(GrpcRpc, kind)))
    monkeypatch.setattr(layout_feed, "SPARE_S", 0.01)
    monkeypatch.setattr(lookup, "LOOKUPS_S", PATIENCE_S)  # After this time, the lookups of a call are repeated alone.
    return counts


def names(count):
    return [f"public/default/customer-{number}" for number in range(count)]


async def open_all(stack, managers):
    return await asyncio.gather(*map(stack.enter_async_context, managers))


async def two_brokers(cluster):
    brokers = [await cluster.start_broker(name) for name in "ab"]
    await eventually(lambda: all(len(broker.view.brokers()) == 2 for broker in brokers))
    return brokers


class Follower:
    def __init__(self, calls):
        self._call = calls.channel.stream_stream("/magnetar.v1.BrokerService/FollowLayouts")()

    async def send(self, **request):
        await self._call.write(broker_pb2.FollowLayoutsRequest(**request).SerializeToString())

    async def next(self):
        return broker_pb2.FollowLayoutsResponse.FromString(await asyncio.wait_for(self._call.read(), PATIENCE_S))

    async def topics(self):
        return [layout.topic for layout in (await self.next()).layouts]


async def resolve_topics(calls, *lookups):
    request = broker_pb2.ResolveTopicsRequest(lookups=lookups).SerializeToString()
    return broker_pb2.ResolveTopicsResponse.FromString(await calls.raw("BrokerService", "ResolveTopics", request))


async def test_a_stream_reports_owners_deletions_and_new_topics(broker, calls):
    other = "public/default/other"
    [shard] = (await calls.create_topic()).shards
    follower = Follower(calls)
    first = await follower.next()
    assert (first.address, first.brokers, first.layouts) == (broker.address, [broker.address], [])
    await follower.send(add=[other, TOPIC])
    assert await follower.topics() == [TOPIC]
    await broker.shard(TOPIC, shard.shard_id)
    assert (await follower.next()).layouts[0].shards[0].owner == broker.address
    await calls.create_topic(other)
    assert await follower.topics() == [other]
    await calls.admin("DeleteTopic", admin_pb2.DeleteTopicRequest(topic=other), admin_pb2.DeleteTopicResponse)
    assert (await follower.next()).missing == [other]
    await follower.send(remove=[TOPIC])
    await eventually(lambda: list(broker._resolver._by_topic) == [other])
    follower._call.cancel()
    await eventually(lambda: not broker._resolver._followers)
    assert (broker._resolver._listeners, broker._resolver._topic_of) == (0, {})


async def test_responses_and_followed_topics_are_limited(calls, monkeypatch):
    monkeypatch.setattr(following, "RESPONSE_BYTES", 1)
    monkeypatch.setattr(lookup, "LISTENERS_MAX", 2)
    for name in names(3):
        await calls.create_topic(name)
    follower = Follower(calls)
    await follower.next()
    await follower.send(add=names(3))
    await follower.send(add=["a b"])
    received = []
    while not (response := await follower.next()).HasField("error"):
        received.append([layout.topic for layout in response.layouts])
    assert received == [[name] for name in names(2)][: len(received)]
    assert received
    assert response.error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT


async def test_each_topic_needs_its_own_permission(cluster, connect):
    allowed = {TOPIC}
    authorizer = Authorizer("test", None, lambda _, __, of: "no" if of and of.topic not in {"", *allowed} else None)
    calls = connect(await cluster.start_broker(authorizer=authorizer))
    secret = (await cluster.brokers[0].topics.create("public/default/secret", 1)).topic
    lookups = [broker_pb2.ResolveRequest(topic=topic, create=True) for topic in ("secret", "orders")]
    refused, created = (await resolve_topics(calls, *lookups)).results
    assert (refused.error.reason, created.layout.topic) == (common_pb2.ERROR_REASON_NOT_AUTHORIZED, TOPIC)
    follower = Follower(calls)
    await follower.next()
    await follower.send(add=[secret, TOPIC])
    assert await follower.topics() == [TOPIC]
    allowed.clear()
    authorizer.check_streams()
    assert (await follower.next()).missing == [TOPIC]


async def test_a_slow_lookup_does_not_hold_up_the_others(broker, calls: Calls, monkeypatch):
    await calls.resolve()
    get = broker.topics.get
    monkeypatch.setattr(lookup, "LOOKUPS_S", 0.05)
    monkeypatch.setattr(broker.topics, "get", lambda topic: get(topic) if topic == TOPIC else asyncio.Future())
    lookups = [broker_pb2.ResolveRequest(topic=topic) for topic in ("slow", TOPIC, "a b")]
    slow, found, invalid = (await resolve_topics(calls, *lookups)).results
    assert (slow.ListFields(), found.layout.topic) == ([], TOPIC)
    assert invalid.error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT


@pytest.mark.slow
async def test_many_topics_and_a_failover_take_few_calls(cluster, sent):
    a, b = await two_brokers(cluster)
    async with connect(f"{a.address},{b.address}") as client, AsyncExitStack() as stack:
        producers = await open_all(stack, map(client.producer, names(150)))
        assert sent["Resolve"] + sent["ResolveTopics"] < 50, "it takes 300 without bulk lookups"
        await asyncio.gather(*(producer.send(b"0") for producer in producers))
        await eventually(lambda: a._resolver._listeners + b._resolver._listeners == 150 and sent["FollowLayouts"] == 2)
        with pytest.raises(TopicNotFound):
            await open_all(stack, [client.producer("absent", create=False)])
        a, b = (a, b) if a._resolver._listeners else (b, a)
        sent.clear()
        await cluster.kill(a)
        await cluster.end_session(a)
        receipts = await asyncio.gather(*(producer.send(b"1") for producer in producers))
        assert {receipt.offset for receipt in receipts} == {1}
        await eventually(lambda: b._resolver._listeners == 150)
        assert len(b._resolver._followers) == 1
        assert sent["Produce"] < 20
        # How often the waiting producers ask depends on how long the takeover lasts.
        assert sent["Resolve"] < 75


async def test_an_idle_consumer_leaves_a_frozen_broker_that_also_pushed_its_layouts(cluster, sent, monkeypatch):
    brokers = await two_brokers(cluster)
    [shard] = (await brokers[0].topics.create(TOPIC, 1)).shards
    frozen, other = brokers if brokers[0].ownership.preferred(shard.shard_id) is None else reversed(brokers)
    async with connect(frozen.address) as client, client.queue_consumer(TOPIC, subscription="s", start=EARLIEST) as c:
        await eventually(lambda: other._resolver._followers)
        with monkeypatch.context() as patch:  # Its connections stay open, and it responds to no lookup.
            patch.setattr(frozen.ports, "close", lambda _: asyncio.sleep(0))
            await cluster.kill(frozen)
        monkeypatch.setattr(frozen._resolver, "_look_up", lambda *_: asyncio.Future())
        try:
            await cluster.end_session(frozen)
            async with connect(other.address) as second, second.producer(TOPIC) as producer:
                await producer.send(b"after")
            assert (await c.receive(PATIENCE_S)).payload == b"after"
        finally:
            await frozen.ports.close(0)


async def test_bulk_lookups_return_the_last_known_layouts_during_an_outage(cluster, broker, sent):
    topics = [(await broker.topics.create(name, 1)).topic for name in names(2 * bulk_lookups.ALONE_MAX)]
    await eventually(lambda: broker.topics.last_known.recall(KEYSPACE.topic(topics[-1])))
    cluster.store.lost_keys.add(KEYSPACE.broker(broker.settings.id))
    await cluster.end_session(broker)
    await eventually(lambda: broker.is_cut_off)
    async with connect(broker.address) as client:
        layouts = client._parts.producing.layouts
        lookups = [layouts.get(topic, create=False) for topic in topics]
        *known, unknown = await asyncio.gather(
            *lookups, layouts.get("public/default/new", create=False, timeout_s=0.3), return_exceptions=True
        )
    assert [(layout.topic, layout.is_stale) for layout in known] == [(topic, True) for topic in topics]
    assert isinstance(unknown, ClusterUnavailable), "the topic may exist"
    assert sent["ResolveTopics"]
    cluster.store.lost_keys.clear()


async def test_queued_lookups_time_out_if_no_broker_responds(broker, monkeypatch):
    monkeypatch.setattr(broker._resolver, "_look_up", lambda *_: asyncio.Future())
    async with connect(broker.address, timeout=0.1) as client:
        opening = [client.producer(name).__aenter__() for name in names(2 * bulk_lookups.ALONE_MAX)]
        errors = await asyncio.gather(*opening, return_exceptions=True)
    assert {type(error) for error in errors} == {ClusterUnavailable}


async def test_after_a_slow_lookup_stalls_cause_no_lookups_of_pushed_layouts_for_a_while(broker, sent, monkeypatch):
    monkeypatch.setattr("magnetar.client._transport.lookup.SLOW_LOOKUP_S", -1.0)
    pushed, other = [(await broker.topics.create(name, 1)).topic for name in names(2)]
    async with connect(broker.address) as client:
        layouts = client._parts.producing.layouts
        layouts.listen(pushed, lambda _: None)
        await eventually(lambda: layouts.pushed(pushed))
        for pause_s, topic, lookups in (3600, pushed, 0), (3600, other, 1), (0, pushed, 1):
            monkeypatch.setattr("magnetar.client._transport.lookup.OVERLOADED_S", pause_s)
            await layouts.refresh(topic)
            sent.clear()
            layouts.suspect(topic)
            await asyncio.gather(*layouts._refreshing.values())
            assert sent["Resolve"] == lookups


async def test_a_link_that_waits_for_its_handle_looks_the_owner_up_only_if_the_broker_is_silent(broker, monkeypatch):
    links, start = [], ShardLink.start
    monkeypatch.setattr(ShardLink, "start", lambda link: links.append(link) or start(link))
    async with connect(broker.address) as client, client.producer(TOPIC) as producer:
        await producer.send(b"")
        await eventually(lambda: client._parts.producing.layouts.pushed(TOPIC))
        link = links[0]
        for link._attempts, expected in (1, [False, False, True]), (0, [True, True, True]):
            assert [link._needs_lookup(link._stream.received_at + silent_s) for silent_s in (1, 2, 4)] == expected
