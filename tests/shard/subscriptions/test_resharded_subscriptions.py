"""Subscriptions in a topic whose shards were split or merged: the order of keys, seeks, and where they begin."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Any

import pytest

from magnetar.broker.broker import Broker
from magnetar.catalog.drained_records import AncestorState, DrainedRecords
from magnetar.metadata.model.codec import decode_drained, decode_subscription, encode_subscription, encode_topic
from magnetar.metadata.model.records import Anchor, Drained, TopicRecord
from magnetar.metadata.store import Put
from magnetar.node.rpc import RpcError
from magnetar.shard.subscriptions import lineage_task, stream_subscription
from magnetar.shard.subscriptions.lineage import left_in, slots_of
from magnetar.v1 import admin_pb2
from magnetar.v1.metadata_pb2 import StartPosition
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.consume_world import EARLIEST, LATEST, QUEUE, STREAM, ConsumeClient
from testing.cut_topic import cut

Produce = Callable[[], ProduceClient]
ALL = [(0, 65_535)]
HALVES = [(0, 32_767), (32_768, 65_535)]
PARENT, CHILD = 1, 2
"""Handles."""


class CutTopic:
    """A topic whose shards a test cuts; ten messages are published to each shard."""

    def __init__(self, cluster: Cluster, broker: Broker, calls: Calls) -> None:
        self.cluster, self.broker, self.calls = cluster, broker, calls

    async def publish(self, shard: int, slot: int | None = None) -> None:
        if slot is None:
            slot = (await self.broker.shard(TOPIC, shard)).first_slot
        async with ProduceClient(self.calls) as client:
            last = (await client.open(shard)).last_sequence
            await client.publish(batch(last + 10, last, 10, slot=slot))
            await client.responses(1)

    async def cut(self, *parents: int, ranges: list[tuple[int, int]] = ALL) -> list[int]:
        return await cut(self.cluster, self.broker, parents, ranges)

    async def subscribe(self, start: object = EARLIEST, kind: object = STREAM, name: str = "audit") -> None:
        request = admin_pb2.CreateSubscriptionRequest(topic=TOPIC, subscription=name, type=kind, start=start)  # type: ignore[arg-type]
        await self.calls.admin("CreateSubscription", request, admin_pb2.CreateSubscriptionResponse)

    async def waiting_for(self) -> list[str]:
        request = admin_pb2.DescribeSubscriptionRequest(topic=TOPIC, subscription="audit")
        response = await self.calls.admin("DescribeSubscription", request, admin_pb2.DescribeSubscriptionResponse)
        return list(response.subscription.waiting_for)

    async def drained(self, shard: int) -> Drained | None:
        items = (await self.cluster.store.range(KEYSPACE.drained_prefix(shard))).items
        return decode_drained(items[0].value) if items else None


@pytest.fixture
def topic(cluster: Cluster, broker: Broker, calls: Calls) -> CutTopic:
    return CutTopic(cluster, broker, calls)


@pytest.fixture
async def parent(topic: CutTopic, calls: Calls) -> int:
    """A shard with ten messages, and a subscription at its start."""
    shard = (await calls.resolve()).shards[0].shard_id
    await topic.publish(shard)
    return shard


@pytest.fixture
async def client(calls: Calls) -> AsyncIterator[ConsumeClient]:
    async with ConsumeClient(calls) as client:
        yield client


async def test_a_stream_gets_a_child_once_the_parent_is_acknowledged(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await client.open(parent, PARENT, kind=STREAM)
    assert not (await client.open(child, CHILD, kind=STREAM)).active
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    end = await client.notice("end_of_shard", PARENT)
    assert (end.end_of_shard, end.seeks) == (10, 0)
    assert f"waits for shard {parent} (10 unacknowledged)" in " ".join(await topic.waiting_for())
    await client.ack(floor=9, handle=PARENT, request_id=1)
    assert await topic.drained(parent) is None
    assert not client.deliveries
    await client.ack(floor=10, handle=PARENT, request_id=2)
    assert (await client.notice("active", CHILD)).active
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))
    assert await topic.drained(parent) == Drained()


async def test_a_consumer_that_took_all_ancestors_gets_the_child_before_it_acknowledges(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    assert (await client.open(child, CHILD, kind=STREAM, followed=0)).active
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))
    assert not (await client.open(child, 3, kind=STREAM, followed=7)).active, "of another number of seeks"


@pytest.mark.parametrize("outcome", ["parent is consumed", "parent is not consumed", "it leaves"])
async def test_a_follower_does_not_take_a_child_from_its_consumer_before_the_owner_has_read_the_ancestors(
    topic, parent, client, calls, monkeypatch, outcome
):
    may_read, read = asyncio.Event(), lineage_task.LineageTask._read

    async def read_late(task):
        await may_read.wait()
        await read(task)

    monkeypatch.setattr(lineage_task.LineageTask, "_read", read_late)
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    opened = await client.open(parent, PARENT, kind=STREAM)
    await client.offsets(10, handle=PARENT)
    if outcome == "parent is consumed":
        await client.ack(floor=10, handle=PARENT, request_id=1)
        async with asyncio.timeout(PATIENCE_S):
            while await topic.drained(parent) is None:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
    async with ConsumeClient(calls) as former:
        assert not (await former.open(child, CHILD, kind=STREAM, subscription_id=opened.subscription_id)).active
        assert not (await client.open(child, CHILD, kind=STREAM, followed=0)).active
        if outcome != "it leaves":
            may_read.set()
            chosen = former if outcome == "parent is consumed" else client
            assert await chosen.offsets(10, handle=CHILD) == list(range(10, 20))
    if outcome == "it leaves":
        assert await client.offsets(10, handle=CHILD) == list(range(10, 20))


async def test_a_consumer_that_comes_back_to_a_child_with_drained_ancestors_stays_active(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, kind=STREAM)
    await client.open(child, CHILD, kind=STREAM)
    await client.ack(floor=10, handle=PARENT)
    await client.notice("active", CHILD)
    await client.close(CHILD)
    assert (await client.open(child, 3, kind=STREAM)).active
    await topic.publish(child)
    assert await client.offsets(10, handle=3) == list(range(10, 20))
    assert not [n for n in client.notices if n.handle == 3 and n.WhichOneof("notice") == "active"]


async def test_a_key_ordered_queue_waits_for_ancestors_and_a_plain_one_does_not(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe(kind=QUEUE)
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await client.open(child, CHILD)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))
    await client.close(CHILD)
    await client.open(child, 3, key_ordered=True)
    await client.open(parent, PARENT, key_ordered=True)
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    assert not client.deliveries
    await client.ack((0, 10), handle=PARENT)
    assert await client.offsets(10, handle=3) == list(range(10, 20))


async def test_an_unacknowledged_message_holds_back_only_its_own_slot_in_later_shards(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe(kind=QUEUE)
    await topic.publish(parent, slot=40_000)
    low, high = await topic.cut(parent, ranges=HALVES)
    (last,) = await topic.cut(low, high)
    for slot in (0, 7, 40_000):
        await topic.publish(last, slot)
    await client.open(parent, PARENT, key_ordered=True)
    await client.open(last, CHILD, key_ordered=True)
    assert await client.offsets(20, handle=PARENT) == list(range(20))
    await client.ack((0, 3), (4, 20), handle=PARENT)
    assert await client.offsets(20, handle=CHILD) == list(range(30, 50))
    assert await topic.drained(parent) == Drained(0, b"\1")
    assert any(f"some keys wait for shard {parent}" in reason for reason in await topic.waiting_for())
    await client.ack((3, 4), handle=PARENT)
    assert await client.offsets(10, handle=CHILD) == list(range(20, 30))
    assert await topic.drained(parent) == Drained()


@pytest.mark.slow
async def test_slots_that_are_left_stay_known_when_the_sealed_shard_changes_owners(
    topic: CutTopic, parent: int, client: ConsumeClient, connect: Callable[[Broker], Calls]
) -> None:
    await topic.subscribe(kind=QUEUE)
    await topic.publish(parent, slot=40_000)
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, key_ordered=True)
    await client.open(child, CHILD, key_ordered=True)
    await client.offsets(20, handle=PARENT)
    await client.ack((0, 3), (4, 20), handle=PARENT)
    await topic.publish(child, slot=40_000)
    assert await client.offsets(10, handle=CHILD) == list(range(20, 30))

    other = await topic.cluster.start_broker("broker1")
    await eventually(lambda: len(topic.broker.view.brokers()) == 2)
    await topic.broker.placement.hand_off_task.move(parent, "broker1", "a test")
    await topic.publish(child, slot=0)
    await topic.publish(child, slot=40_000)
    assert await client.offsets(10, handle=CHILD) == list(range(40, 50))
    async with ConsumeClient(connect(other)) as above:
        await above.open(parent, key_ordered=True)
        assert await above.offsets(1) == [3]
        await above.ack((3, 4))
        assert await client.offsets(10, handle=CHILD) == list(range(30, 40))


async def test_a_slot_that_is_sought_back_in_a_sealed_shard_is_held_back_again(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe(kind=QUEUE)
    await topic.publish(parent, slot=40_000)
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, key_ordered=True)
    await client.open(child, CHILD, key_ordered=True)
    await client.offsets(20, handle=PARENT)
    await client.ack((1, 20), handle=PARENT)
    await topic.publish(child, slot=40_000)
    assert await client.offsets(10, handle=CHILD) == list(range(20, 30))
    await client.seek(StartPosition(offset=12), PARENT)
    await topic.publish(child, slot=40_000)
    await topic.publish(child, slot=7)
    assert await client.offsets(8, handle=PARENT) == list(range(12, 20))
    assert await client.offsets(10, handle=CHILD) == list(range(40, 50))
    await client.ack((12, 20), handle=PARENT)
    assert await client.offsets(10, handle=CHILD) == list(range(30, 40))


async def test_an_empty_shard_between_does_not_let_a_grandchild_pass(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    (between,) = await topic.cut(parent)
    (grandchild,) = await topic.cut(between)
    await topic.publish(grandchild)
    await client.open(between, 3, kind=STREAM)
    await client.notice("end_of_shard", 3)
    await client.open(grandchild, CHILD, kind=STREAM)
    await client.open(parent, PARENT, kind=STREAM)
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    await client.ack(floor=10, handle=PARENT)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))


async def test_a_child_whose_ancestors_are_retired_is_delivered_at_once(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    (child,) = await topic.cut(parent)
    layout = (await topic.broker.topics.read(TOPIC)).record
    retired = replace(layout, shards=layout.shards[1:], layout_epoch=3)
    await topic.cluster.store.txn([], [Put(KEYSPACE.topic(TOPIC), encode_topic(retired))])
    assert (await client.open(child, CHILD, kind=STREAM)).active


async def test_a_subscription_from_before_a_cut_misses_nothing_of_a_child(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    """It began at the latest message, and the child's owner hears of it after messages were published there."""
    await topic.subscribe(LATEST)
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    opened = await client.open(child, CHILD, kind=STREAM)
    assert (opened.next_offset, opened.layout_epoch) == (10, 0)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))


async def test_a_child_does_not_guess_where_a_subscription_begins_from_an_old_layout(
    topic: CutTopic, parent: int, client: ConsumeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A metadata store may answer a read with the state before the cut."""
    await topic.subscribe(LATEST)
    old = await topic.broker.topics.get(TOPIC)
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    served = await topic.broker.shard(TOPIC, child)
    await served.log.delete_cursor("audit")

    async def response_with_old_state(*_: object) -> TopicRecord:
        return old

    with monkeypatch.context() as store:
        store.setattr(topic.broker.topics, "layout_with", response_with_old_state)
        with pytest.raises(RpcError, match="stale data"):
            await served.subscription_changed("audit")
    await served.subscription_changed("audit")
    assert served.log.cursors["audit"].floor == 10


async def test_a_subscription_from_after_a_cut_begins_at_the_end_and_wants_nothing_of_older_shards(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    opened = await client.open(child, CHILD, kind=STREAM, start=LATEST)
    assert (opened.next_offset, opened.layout_epoch) == (20, 2)
    await topic.publish(child)
    assert await client.offsets(10, handle=CHILD) == list(range(20, 30))


async def test_the_latest_message_is_not_later_than_ten_seconds_after_the_subscription(
    topic: CutTopic, parent: int, client: ConsumeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The owner of the shard was cut off when the subscription was created."""
    served = await topic.broker.shard(TOPIC, parent)
    end_us = await served.log.publish_time_of(9)
    monkeypatch.setattr(topic.broker.topics.subscriptions, "_now_us", lambda: end_us - 20_000_000)
    assert (await client.open(parent, kind=STREAM, start=LATEST)).next_offset == 0


async def test_a_late_owner_of_a_shard_that_was_sealed_before_the_subscription_began_delivers_nothing_of_it(
    topic: CutTopic, parent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its children do not wait for it, so what it delivers would come after newer messages."""
    await topic.cut(parent)
    end_us = await (await topic.broker.shard(TOPIC, parent)).log.publish_time_of(9)
    monkeypatch.setattr(topic.broker.topics.subscriptions, "_now_us", lambda: end_us - 20_000_000)
    await topic.subscribe(LATEST)
    assert (await topic.broker.shard(TOPIC, parent)).log.cursors["audit"].floor == 10


async def test_a_seek_of_the_whole_subscription_begins_again_in_all_shards_and_keeps_the_order(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await client.open(parent, PARENT, kind=STREAM)
    await client.open(child, CHILD, kind=STREAM)
    await client.ack(floor=10, handle=PARENT, request_id=1)
    await client.offsets(10, handle=CHILD)
    await client.ack(floor=20, handle=CHILD, request_id=2)
    client.deliveries.clear()

    response = await client.seek(EARLIEST, CHILD, 3, mark=b"m")
    assert (response.next_offset, response.seeks, response.layout_epoch) == (10, 1, 2)
    response = await client.seek(EARLIEST, PARENT, 4, mark=b"m")
    assert (response.next_offset, response.seeks) == (0, 1), "the mark is known: the subscription is sought once"
    client.deliveries = [d for d in client.deliveries if d.cursor_epoch >= response.cursor_epoch]
    await client.ack(floor=10, handle=PARENT, request_id=5, seeks=0)
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    assert not client.deliveries, "an acknowledgement from before the seek drains nothing"
    await client.ack(floor=10, handle=PARENT, request_id=6, seeks=1)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))
    assert await topic.drained(parent) == Drained(1)


async def test_a_seek_that_is_sent_again_does_not_undo_a_newer_one(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    """The client sought twice, and has no answer of one shard to the first seek."""
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await client.open(child, CHILD, kind=STREAM)
    await client.seek(LATEST, CHILD, 1, mark=b"first")
    await client.seek(EARLIEST, CHILD, 2, mark=b"second")
    response = await client.seek(LATEST, CHILD, 3, mark=b"first")
    assert (response.next_offset, response.seeks) == (10, 2)


async def test_all_consumers_hear_of_a_seek_that_another_one_requested(
    topic: CutTopic, parent: int, client: ConsumeClient, calls: Calls
) -> None:
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, kind=STREAM)
    await client.open(child, CHILD, kind=STREAM)
    async with ConsumeClient(calls) as other:
        await other.open(child, kind=STREAM)
        await other.seek(LATEST, mark=b"m")
    for handle in (PARENT, CHILD):
        assert (await client.notice("sought", handle)).seeks == 1
    await topic.publish(child)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20)), "nothing of the parent is wanted"


async def test_a_seek_that_is_sent_again_takes_nothing_from_other_consumers(
    topic: CutTopic, parent: int, client: ConsumeClient, calls: Calls
) -> None:
    """They may have acknowledged it, and would drop that as if the seek came after it."""
    (child,) = await topic.cut(parent)
    await client.open(child)
    async with ConsumeClient(calls) as other:
        await other.open(child, messages=0)
        await other.seek(EARLIEST, mark=b"m")
        await client.notice("sought")
        await topic.publish(child)
        assert await client.offsets(10) == list(range(10, 20))
        response = await other.seek(EARLIEST, mark=b"m")
        assert (response.next_offset, response.seeks) == (10, 1)
        await topic.publish(child)
        assert await client.offsets(10) == list(range(20, 30))


async def test_a_seek_follows_the_record_also_where_the_cut_is_not_known(
    topic: CutTopic, calls: Calls, client: ConsumeClient
) -> None:
    """Else the shard would move by itself, and again when its owner sees the record."""
    low, high = (await calls.create_topic(shards=2)).shards
    await topic.cut(low.shard_id, ranges=HALVES[:1])
    await client.open(high.shard_id, kind=STREAM)
    topic.broker.topics._cache.missed_changes()
    assert (await client.seek(EARLIEST, mark=b"m")).seeks == 1


@pytest.mark.parametrize("by", ["consumer", "operator"])
async def test_a_seek_of_one_shard_is_not_undone_by_an_earlier_one_of_all(
    topic: CutTopic, parent: int, calls: Calls, client: ConsumeClient, monkeypatch: pytest.MonkeyPatch, by: str
) -> None:
    """The seek of the whole subscription is in its record, and the sealed shard has not heard of it."""
    await topic.subscribe()
    await topic.cut(parent)
    await client.open(parent, kind=STREAM)
    await client.offsets(10)
    shard, store = await topic.broker.shard(TOPIC, parent), topic.cluster.store
    follow = shard.subscription_changed

    async def without_the_watch(name, reported=None):
        if reported is None:
            await follow(name)

    monkeypatch.setattr(shard, "subscription_changed", without_the_watch)
    store.fall_behind(KEYSPACE.subscriptions_prefix(TOPIC))
    past = dict(store.past)
    store.heal()
    await topic.broker.topics.subscriptions.seek(TOPIC, "audit", Anchor.EARLIEST, b"all")
    assert shard.log.cursors["audit"].seeks == 0

    if by == "consumer":
        await client.seek(StartPosition(offset=7))
    else:
        store.past.update(past)
        request = admin_pb2.SeekSubscriptionRequest(
            topic=TOPIC, subscription="audit", shard_id=parent, position=StartPosition(offset=7)
        )
        error = await refusal(calls.admin("SeekSubscription", request, admin_pb2.SeekSubscriptionResponse))
        assert "try again" in error.message
        store.heal()
        await calls.admin("SeekSubscription", request, admin_pb2.SeekSubscriptionResponse)
    await follow("audit")
    assert (shard.log.cursors["audit"].floor, shard.log.cursors["audit"].seeks) == (7, 1)


async def test_a_seek_in_a_sealed_shard_moves_it_alone_and_its_child_waits_again(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, kind=STREAM)
    await client.open(child, CHILD, kind=STREAM)
    await client.ack(floor=10, handle=PARENT, request_id=1)
    await client.notice("active", CHILD)
    await client.offsets(10, handle=PARENT)

    assert (await client.seek(EARLIEST, PARENT)).seeks == 0
    assert not (await client.notice("active", CHILD)).active
    left = await topic.drained(parent)
    assert left is not None
    assert left.except_slots
    await topic.publish(child)
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    assert not client.deliveries
    await client.ack(floor=10, handle=PARENT)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))


async def test_a_child_waits_for_a_sealed_shard_that_was_sought_while_it_had_no_consumer(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, kind=STREAM)
    await client.open(child, CHILD, kind=STREAM)
    await client.ack(floor=10, handle=PARENT, request_id=1)
    await client.notice("active", CHILD)
    await client.close(CHILD)

    await client.offsets(10, handle=PARENT)
    await client.seek(EARLIEST, PARENT)
    await topic.publish(child)
    assert not (await client.open(child, 3, kind=STREAM)).active
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    assert not client.deliveries
    await client.ack(floor=10, handle=PARENT)
    assert await client.offsets(10, handle=3) == list(range(10, 20))


async def test_a_child_waits_for_a_sealed_shard_that_was_sought_while_the_watch_was_broken(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await client.open(parent, PARENT, kind=STREAM)
    await client.open(child, CHILD, kind=STREAM)
    await client.ack(floor=10, handle=PARENT, request_id=1)
    assert (await client.notice("active", CHILD)).active
    followers = topic.broker.topics._followers
    for follower in followers:
        await follower.close()
    await client.seek(EARLIEST, PARENT)
    for follower in followers:
        await follower.start()
    assert not (await client.notice("active", CHILD)).active


async def test_a_shard_hears_of_a_cut_of_another_one_also_if_the_watch_was_broken(
    topic: CutTopic, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else it would divide the shards of a stream as before the cut."""
    low, high = (await calls.create_topic(shards=2)).shards
    served = await topic.broker.shard(TOPIC, high.shard_id)
    layouts: list[TopicRecord] = []
    monkeypatch.setattr(served, "layout_changed", layouts.append)
    for follower in topic.broker.topics._followers:
        await follower.close()
    await topic.cut(low.shard_id, ranges=HALVES[:1])
    assert not layouts
    for follower in topic.broker.topics._followers:
        await follower.start()
    await eventually(lambda: bool(layouts))
    assert layouts[-1].layout_epoch == 2


async def test_a_seek_to_the_end_of_a_sealed_shard_drains_it(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await client.open(parent, PARENT, kind=STREAM)
    await client.ack(floor=10, handle=PARENT, request_id=1)
    await (await topic.broker.shard(TOPIC, parent)).respond_to_descendant("audit", "")
    assert await topic.drained(parent) == Drained(0)
    await client.open(child, CHILD, kind=STREAM)
    await client.offsets(10, handle=CHILD)
    await client.seek(StartPosition(offset=10), PARENT)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20)), "it has waited, and begins again"


async def test_a_seek_that_was_never_made_after_its_record_holds_nothing_back(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    """The broker of the sealed shard failed between the two, and no consumer opens the shard again."""
    await topic.subscribe()
    await topic.subscribe(name="keeper")
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    sealed = await topic.broker.shard(TOPIC, parent)
    await sealed.skip("audit", 0, 10)
    await sealed.respond_to_descendant("audit", "")
    await client.open(child, CHILD, kind=STREAM)
    await client.offsets(10, handle=CHILD)
    left, subscription_id = left_in(slots_of(sealed), 0), sealed.log.cursors["audit"].subscription_id
    await topic.broker.topics.drained.write(sealed.log.ownership, subscription_id, left)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20)), "it has waited, and begins again"


async def test_a_topic_that_was_never_cut_is_sought_without_the_metadata_store(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    await client.open(parent, kind=STREAM)
    await client.offsets(10)
    topic.cluster.store.silent = True
    assert (await client.seek(EARLIEST, mark=b"m")).next_offset == 0
    assert await client.offsets(10) == list(range(10))


async def test_parents_of_a_merge_pass_to_one_consumer_if_nobody_acknowledges_their_ends(
    topic: CutTopic, parent: int, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_subscription, "UNITED_AFTER_S", 0.0)
    monkeypatch.setattr(lineage_task, "ASK_S", 0.05)
    await topic.subscribe()
    low, high = await topic.cut(parent, ranges=HALVES)
    await topic.publish(low)
    await topic.publish(high)
    (merged,) = await topic.cut(low, high)
    async with ConsumeClient(calls) as first, ConsumeClient(calls) as second:
        await first.open(parent, 9, kind=STREAM, consumer="first")
        await first.ack(floor=10, handle=9, request_id=1)
        await first.open(low, 1, kind=STREAM, consumer="first")
        await second.open(high, 2, kind=STREAM, consumer="second")
        await first.open(high, 2, kind=STREAM, consumer="first")
        await second.open(low, 1, kind=STREAM, consumer="second")
        await first.notice("end_of_shard", 1)
        await second.notice("end_of_shard", 2)
        await second.open(merged, 3, kind=STREAM, consumer="second")
        while (await second.notice("active", 2)).active:
            pass  # It was, when the shard above was drained.
        assert await first.offsets(10, handle=2) == list(range(10, 20))
        await first.notice("end_of_shard", 2)


async def test_the_next_consumer_gets_the_parent_again_after_one_that_followed_and_acknowledged_nothing(
    topic: CutTopic, parent: int, client: ConsumeClient, calls: Calls
) -> None:
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    async with ConsumeClient(calls) as first:
        await first.open(parent, PARENT, kind=STREAM)
        await first.notice("end_of_shard", PARENT)
        await first.open(child, CHILD, kind=STREAM, followed=0)
        await first.offsets(10, handle=CHILD)
        await client.open(parent, PARENT, kind=STREAM)
        await client.open(child, CHILD, kind=STREAM)
    assert await client.offsets(10, handle=PARENT) == list(range(10))
    assert not [delivery for delivery in client.deliveries if delivery.handle == CHILD]
    await client.ack(floor=10, handle=PARENT)
    assert await client.offsets(10, handle=CHILD) == list(range(10, 20))


async def test_a_seek_from_before_a_cut_also_moves_a_child_that_has_acknowledged_messages(
    topic: CutTopic, parent: int, client: ConsumeClient
) -> None:
    """The child was delivered and acknowledged before its owner heard of the seek."""
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await client.open(child, CHILD, kind=STREAM, followed=0)
    await client.ack(floor=20, handle=CHILD, request_id=1)
    key = KEYSPACE.subscription(TOPIC, "audit")
    stored = await topic.cluster.store.get(key)
    assert stored is not None
    record = replace(decode_subscription(stored.value), start=Anchor.LATEST, seeks=1, layout_epoch=1, begun_us=1)
    await topic.cluster.store.txn([], [Put(key, encode_subscription(record))])
    assert (await client.notice("sought", CHILD)).seeks == 1
    opened = await client.open(child, 3, kind=STREAM, followed=1)
    assert (opened.next_offset, opened.seeks) == (10, 1)


async def test_children_of_a_split_leave_the_parent_with_its_consumer(
    topic: CutTopic, parent: int, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each consumer is the first one at one child, and neither acknowledges."""
    monkeypatch.setattr(stream_subscription, "UNITED_AFTER_S", 0.0)
    monkeypatch.setattr(lineage_task, "ASK_S", 0.01)
    await topic.subscribe()
    low, high = await topic.cut(parent, ranges=HALVES)
    asked = [0]
    ask_owner = topic.broker.topics.ask_owner

    async def counted(*question: Any) -> AncestorState:
        asked[0] += 1
        return await ask_owner(*question)

    monkeypatch.setattr(topic.broker.topics, "ask_owner", counted)
    async with ConsumeClient(calls) as first, ConsumeClient(calls) as second:
        for client, shards in ((first, (parent, low, high)), (second, (high, low, parent))):
            for shard in shards:
                await client.open(shard, shard, kind=STREAM, consumer=str(id(client)))
        await first.notice("end_of_shard", parent)
        await eventually(lambda: asked[0] > 10)
        served = await topic.broker.shard(TOPIC, parent)
        assert served.subscriptions["audit"].active_consumer == str(id(first))


async def test_an_operator_seeks_all_shards_of_a_cut_topic_by_one_change(
    topic: CutTopic, parent: int, calls: Calls
) -> None:
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    request = admin_pb2.SeekSubscriptionRequest(
        topic=TOPIC, subscription="audit", position=StartPosition(earliest=False)
    )
    response = await calls.admin("SeekSubscription", request, admin_pb2.SeekSubscriptionResponse)
    assert [(shard.shard_id, shard.floor) for shard in response.shards] == [(parent, 10), (child, 20)]
    record = await topic.broker.topics.subscriptions.get(TOPIC, "audit")
    assert record is not None
    assert (record.seeks, record.layout_epoch) == (1, 2)


async def test_the_owner_of_a_child_asks_the_owner_of_the_parent_when_it_misses_a_change(
    topic: CutTopic, parent: int, connect: Callable[[Broker], Calls], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lineage_task, "ASK_S", 0.05)
    monkeypatch.setattr(DrainedRecords, "changed", lambda *_: None)
    await topic.subscribe()
    (child,) = await topic.cut(parent)
    await topic.publish(child)
    await topic.broker.served.open(parent, preferred_or_not=True)
    other = await topic.cluster.start_broker("broker1")
    await eventually(lambda: len(topic.broker.view.brokers()) == 2)
    await topic.broker.placement.hand_off_task.move(child, "broker1", "a test")
    async with ConsumeClient(topic.calls) as above, ConsumeClient(connect(other)) as below:
        assert not (await below.open(child, kind=STREAM)).active
        await above.open(parent, kind=STREAM)
        await above.offsets(10)
        await above.ack(floor=10)
        assert await below.offsets(10) == list(range(10, 20))


async def chain_of(topic: CutTopic, first: int, shards: int) -> list[int]:
    """Each shard continues the one before."""
    chain = [first]
    while len(chain) < shards:
        chain += await topic.cut(chain[-1])
    return chain


@pytest.mark.parametrize("kind", [STREAM, QUEUE], ids=["stream", "queue"])
async def test_a_shard_whose_ancestors_are_known_as_drained_does_not_wait_for_reads_of_others(
    topic: CutTopic, parent: int, client: ConsumeClient, monkeypatch: pytest.MonkeyPatch, kind: Any
) -> None:
    in_order = {"kind": kind, "key_ordered": kind == QUEUE}
    await topic.subscribe(kind=kind)
    await topic.subscribe(name="keeps-the-parent")
    low, high = await topic.cut(parent, ranges=HALVES)
    await topic.publish(low)
    await topic.publish(high)
    (behind_low,) = await topic.cut(low, ranges=HALVES[:1])
    await client.open(parent, parent, **in_order)
    await client.open(behind_low, behind_low, **in_order)
    await client.offsets(10, handle=parent)
    await (client.ack((0, 10), handle=parent) if kind == QUEUE else client.ack(floor=10, handle=parent))
    waiting = (await topic.broker.shard(TOPIC, behind_low)).subscriptions["audit"]._lineage
    await eventually(lambda: list(waiting.unconsumed or ()) == [low])
    is_reading = asyncio.Event()

    async def unanswered(*_: object) -> None:
        is_reading.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(DrainedRecords, "read", unanswered)
    waiting.wake()
    await is_reading.wait()
    await client.open(high, high, **in_order)
    assert await client.offsets(10, handle=high) == list(range(10, 20))


@pytest.mark.slow
async def test_shards_that_wait_for_the_same_ancestors_do_not_repeat_each_others_requests(
    topic: CutTopic, parent: int, client: ConsumeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lineage_task, "ASK_S", 3600.0)
    await topic.subscribe(kind=QUEUE)
    chain = await chain_of(topic, parent, 12)
    asked, reads = [], []
    ask_owner, read = topic.broker.topics.ask_owner, DrainedRecords.read

    async def noted_ask(name: str, shard: int, *more: Any) -> AncestorState:
        asked.append(shard)
        return await ask_owner(name, shard, *more)

    async def noted_read(records: DrainedRecords, shard: int, subscription_id: int) -> Any:
        reads.append(shard)
        return await read(records, shard, subscription_id)

    monkeypatch.setattr(topic.broker.topics, "ask_owner", noted_ask)
    monkeypatch.setattr(DrainedRecords, "read", noted_read)
    for shard in chain[1:]:
        await client.open(shard, shard, kind=QUEUE, key_ordered=True)
    lineages = [(await topic.broker.shard(TOPIC, shard)).subscriptions["audit"]._lineage for shard in chain[1:]]
    told = [f"waits for shard {parent} (10 unacknowledged)"]
    await eventually(lambda: all(one.describe(some_keys=False) == told for one in lineages))
    assert asked.count(parent) == 1
    assert reads.count(parent) <= 2


async def test_a_new_shard_reads_a_record_with_slots_although_another_shard_knows_it(
    topic: CutTopic, parent: int, client: ConsumeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The parent was sought back, and the watch has not reported that."""
    await topic.subscribe(kind=QUEUE)
    await topic.publish(parent, slot=40_000)
    low, high = await topic.cut(parent, ranges=HALVES)
    await topic.publish(high, slot=40_000)
    await client.open(parent, parent, key_ordered=True)
    await client.open(low, low, key_ordered=True)
    await client.offsets(20, handle=parent)
    await client.ack((1, 20), handle=parent, request_id=1)
    followed = (await topic.broker.shard(TOPIC, low)).subscriptions["audit"]._lineage._followed
    await eventually(lambda: followed.records.get(parent) == Drained(0, b"\1"))
    monkeypatch.setattr(DrainedRecords, "_learn", lambda *_: None)
    await (await topic.broker.shard(TOPIC, parent)).seeking.seek("audit", 0)
    await client.open(high, high, key_ordered=True)
    opened = (await topic.broker.shard(TOPIC, high)).subscriptions["audit"]._lineage
    await eventually(lambda: opened.has_read)
    assert opened.unconsumed[parent] >> 40_000 & 1


async def test_a_plain_queue_keeps_nothing_about_ancestors(topic: CutTopic, parent: int, client: ConsumeClient) -> None:
    """In a topic with a thousand sealed shards that would be megabytes for each of them."""
    await topic.subscribe(kind=QUEUE)
    (child,) = await topic.cut(parent)
    await client.open(child, CHILD, kind=QUEUE)
    served = await topic.broker.shard(TOPIC, child)
    served.layout_changed(await topic.broker.topics.get(TOPIC))
    assert not served.subscriptions["audit"]._lineage.unconsumed
