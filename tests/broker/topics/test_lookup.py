"""Resolving topics, watching layouts, registering producers, over real gRPC."""

import asyncio
from collections.abc import Callable

import pytest

from magnetar.broker.broker import Broker
from magnetar.broker.topics import lookup
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.placement.cluster_view import preferred_broker
from magnetar.v1 import admin_pb2, common_pb2, metadata_pb2
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.layout_watch import LayoutWatch


async def test_a_topic_is_created_on_first_use_only_when_asked(calls: Calls) -> None:
    assert (await refusal(calls.resolve("orders", create=False))).reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
    created = await calls.resolve("orders")
    assert (created.topic, created.epoch) == (TOPIC, 1)
    [shard] = created.shards
    assert (shard.first_slot, shard.last_slot, shard.owner) == (0, 65535, "")
    assert await calls.resolve(TOPIC, create=False) == created


async def test_a_topic_is_created_for_a_purpose_and_a_schedule_is_deleted_with_its_topic(
    cluster: Cluster, calls: Calls
) -> None:
    await raise_level(cluster.store, KEYSPACE, NEWEST_LEVEL)
    await calls.create_topic(shards=2)
    schedule = {"purpose": metadata_pb2.TOPIC_PURPOSE_SCHEDULE, "source": "orders"}
    assert len((await calls.resolve("orders.later", **schedule)).shards) == 2
    dead = {"purpose": metadata_pb2.TOPIC_PURPOSE_DEAD_LETTERS, "source": "orders"}
    assert (await refusal(calls.resolve("orders.later", **dead))).reason == common_pb2.ERROR_REASON_REFUSED
    await calls.resolve("orders.mailer.dead", **dead)
    assert "upgrade it" in (await refusal(calls.resolve("x", purpose=99, source="orders"))).message
    await calls.admin("DeleteTopic", admin_pb2.DeleteTopicRequest(topic=TOPIC), admin_pb2.DeleteTopicResponse)
    left = await calls.admin("ListTopics", admin_pb2.ListTopicsRequest(), admin_pb2.ListTopicsResponse)
    assert left.topics == ["public/default/orders.mailer.dead"]


async def test_many_first_uses_at_once_make_one_topic(calls: Calls) -> None:
    layouts = await asyncio.gather(*(calls.resolve() for _ in range(20)))
    assert len({layout.SerializeToString(deterministic=True) for layout in layouts}) == 1


@pytest.mark.parametrize("topic", ["", "a/b", "a/b/c/d", "../x", "a b", "é", "x" * 250, "public/default/"])
async def test_an_invalid_topic_name_is_an_invalid_argument(calls: Calls, topic: str) -> None:
    error = await refusal(calls.resolve(topic))
    assert error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT
    assert "topic" in error.message or "namespace" in error.message or "tenant" in error.message


async def test_a_watch_reports_owners_and_the_deletion_of_the_topic(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await calls.create_topic(shards=2)
    watch = LayoutWatch(calls)
    layout = await watch.next()
    assert [shard.owner for shard in layout.shards] == ["", ""]
    await broker.shard(TOPIC, layout.shards[1].shard_id)
    assert await watch.owners() == ["", broker.address]
    await calls.admin("DeleteTopic", admin_pb2.DeleteTopicRequest(topic=TOPIC), admin_pb2.DeleteTopicResponse)
    assert await watch.missing() == [TOPIC]


async def test_clients_that_ask_for_many_shards_at_the_same_time_share_a_layout_until_it_changes(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a takeover all clients ask, again and again."""
    monkeypatch.setattr(lookup, "SHARED_S", 3600.0)
    shards = [shard.shard_id for shard in (await calls.create_topic(shards=lookup.SHARED_SHARDS_MIN)).shards]
    watch = LayoutWatch(calls)
    await watch.next()
    asked: list[int] = []
    address = broker._resolver._address
    monkeypatch.setattr(broker._resolver, "_address", lambda shard: asked.append(shard) or address(shard))
    for _ in range(3):
        assert [shard.owner for shard in (await calls.resolve()).shards] == [""] * len(shards)
    assert asked == []
    await broker.shard(TOPIC, shards[1])
    assert (await watch.owners())[:3] == ["", broker.address, ""]
    assert (await calls.resolve()).shards[1].owner == broker.address


async def test_a_watch_that_is_cancelled_is_removed(broker: Broker, calls: Calls) -> None:
    await calls.resolve()
    watch = LayoutWatch(calls)
    await watch.next()
    watch.cancel()
    resolver = broker._resolver
    await eventually(lambda: not resolver._by_topic and not resolver._topic_of and not resolver._followers)


async def test_watches_of_one_topic_share_what_is_known_of_its_shards(broker: Broker, calls: Calls) -> None:
    """Thousands of clients may watch a topic with hundreds of shards."""
    shards = [shard.shard_id for shard in (await calls.create_topic(shards=4)).shards]
    watches = [LayoutWatch(calls) for _ in range(3)]
    for watch in watches:
        await watch.next()
    assert broker._resolver._topic_of == dict.fromkeys(shards, TOPIC)
    await broker.shard(TOPIC, shards[2])
    for watch in watches:
        assert await watch.owners() == ["", "", broker.address, ""]


async def test_changes_that_come_soon_after_a_layout_are_sent_together(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a takeover thousands of clients would get the layout of a thousand shards a thousand times."""
    sleep, over = asyncio.sleep, asyncio.Event()

    async def pause(seconds: float) -> None:
        await (over.wait() if seconds > 1000 else sleep(seconds))

    monkeypatch.setattr(lookup, "PUSHED_SHARDS_PER_S_MAX", 4 / 3600)
    shards = [shard.shard_id for shard in (await calls.create_topic(shards=4)).shards]
    monkeypatch.setattr(asyncio, "sleep", pause)
    watch = LayoutWatch(calls)
    await watch.next()
    for shard in shards[:3]:
        await broker.shard(TOPIC, shard)
    over.set()
    assert await watch.owners() == [broker.address] * 3 + [""]


async def test_every_broker_names_the_owner_and_sends_clients_to_the_preferred_one(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    brokers = {name: await cluster.start_broker(name) for name in ("a", "b")}
    a, b = connect(brokers["a"]), connect(brokers["b"])
    shards = [shard.shard_id for shard in (await a.create_topic(shards=16)).shards]
    preferred = {preferred_broker(shard, ["a", "b"]): shard for shard in shards}
    await eventually(lambda: len(brokers["a"].view.brokers()) == 2)
    async with ProduceClient(a) as client:
        await client.send_open(preferred["b"])
        error = (await client.error()).error
        assert (error.reason, error.owner) == (common_pb2.ERROR_REASON_NOT_OWNER, brokers["b"].address)
    watch = LayoutWatch(a)
    layout = await watch.next()
    async with ProduceClient(b) as client:
        await client.open(preferred["b"])
    at = shards.index(preferred["b"])
    assert (await watch.owners())[at] == brokers["b"].address
    assert (await b.resolve()).shards[at].owner == brokers["b"].address
    # The owner stops: the other broker takes over, and watches report it.
    await brokers["b"].stop()
    cluster.brokers.remove(brokers["b"])
    async with ProduceClient(a) as client:
        await client.open(preferred["b"])
        await client.publish(batch(0, slot=layout.shards[at].first_slot))
        assert await client.responses(1) == [(1, 0, 0, 0)]
    while (await watch.owners())[at] != brokers["a"].address:
        pass


async def test_without_a_session_a_broker_sends_clients_elsewhere_and_serves_what_is_open(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    shard = (await calls.resolve()).shards[0].shard_id
    async with ProduceClient(calls) as client:
        await client.open(shard)
        watch = LayoutWatch(calls)
        await watch.next()
        # It loses its session and cannot register again.
        key = KEYSPACE.broker("broker0")
        found = await cluster.store.get(key)
        assert found is not None
        cluster.store.lost_keys.add(key)
        await cluster.store.inner.revoke_lease(found.lease_id)
        assert (await watch.error()).reason == common_pb2.ERROR_REASON_UNAVAILABLE
        assert (await refusal(calls.resolve())).reason == common_pb2.ERROR_REASON_UNAVAILABLE
        assert broker.problems() == ["broker broker0 has no session: the metadata store does not respond"]
        await client.publish(batch(0))
        await client.responses(1)
        cluster.store.lost_keys.clear()
        await eventually(lambda: broker.ownership.session is not None)
        served = await broker.shard(TOPIC, shard)
        await eventually(lambda: served.log.record.owner == broker.ownership.session)
        await client.publish(batch(1, 0))
        await client.responses(1)
        assert served.log.record.epoch == 1
    assert broker.problems() == []


async def test_a_registration_is_refused_for_a_bad_name_or_a_missing_topic(calls: Calls) -> None:
    assert (await refusal(calls.register("p", "none"))).reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
    await calls.resolve()
    assert (await refusal(calls.register("p/q"))).reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT
    first = (await calls.register("p")).epoch
    assert [(await calls.register("p")).epoch for _ in range(2)] == [first + 1, first + 2]
