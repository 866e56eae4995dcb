"""The admin service over real gRPC."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from magnetar.broker.admin import topics
from magnetar.broker.broker import Broker
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.client import connect as connect_client
from magnetar.metadata.cluster.backup import restored
from magnetar.metadata.model.codec import (
    decode_bookie,
    encode_bookie,
    encode_copy,
    encode_repair,
    start_position_to_message,
)
from magnetar.metadata.model.records import Anchor, CopyReason, CopyTask, RepairSettings, SubscriptionType, TopicRecord
from magnetar.metadata.store import Delete, DeletePrefix, MetadataUnavailable, Operation, Put
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import preferred_broker
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, metadata_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster, ProduceClient, batch, eventually, refusal
from testing.consume_world import STREAM, ConsumeClient
from testing.cut_topic import cut
from testing.faulty_store import Fault, deliver, lose_reply

Produce = Callable[[], ProduceClient]

SEGMENT_BYTES = 64 << 10


async def publish(
    client: ProduceClient, shard: int, batches: int, *, size: int = 10, slot: int = 0, handle: int = 1
) -> None:
    opened = await client.open(shard, handle)
    start = opened.last_sequence + 1
    await client.publish(*(batch(i, i - 1, size=size, slot=slot) for i in range(start, start + batches)), handle=handle)
    await client.responses(batches)


async def subscribe(calls: Calls, name: str, position: metadata_pb2.StartPosition | None = None, kind: int = 0) -> None:
    request = pb.CreateSubscriptionRequest(topic=TOPIC, subscription=name, type=kind, start=position)  # type: ignore[arg-type]
    await calls.admin("CreateSubscription", request, pb.CreateSubscriptionResponse)


async def describe(calls: Calls, name: str) -> pb.SubscriptionDescription:
    request = pb.DescribeSubscriptionRequest(topic=TOPIC, subscription=name)
    return (await calls.admin("DescribeSubscription", request, pb.DescribeSubscriptionResponse)).subscription


async def health(calls: Calls) -> pb.ClusterHealthResponse:
    return await calls.admin("ClusterHealth", pb.ClusterHealthRequest(), pb.ClusterHealthResponse)


async def health_when(calls: Calls, holds: Callable[[pb.ClusterHealthResponse], bool]) -> pb.ClusterHealthResponse:
    """The first answer for which it holds: the broker's watch of the bookies may be a moment late."""
    async with asyncio.timeout(PATIENCE_S):
        while not holds(found := await health(calls)):
            pass
        return found


async def test_a_topic_is_created_with_even_shards_described_and_listed(calls: Calls) -> None:
    dry = pb.CreateTopicRequest(topic="orders", shards=2, dry_run=True)
    planned = (await calls.admin("CreateTopic", dry, pb.CreateTopicResponse)).topic
    assert [(s.shard_id, s.first_slot, s.last_slot) for s in planned.shards] == [(0, 0, 32767), (0, 32768, 65535)]
    assert (await refusal(calls.describe_topic())).reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
    created = await calls.create_topic("orders", 2)
    assert [(s.first_slot, s.last_slot, s.owner, s.state) for s in created.shards] == [
        (0, 32767, "", metadata_pb2.SHARD_STATE_OPEN),
        (32768, 65535, "", metadata_pb2.SHARD_STATE_OPEN),
    ]
    assert await calls.describe_topic() == created
    assert (await refusal(calls.create_topic())).reason == common_pb2.ERROR_REASON_ALREADY_EXISTS
    await calls.create_topic("a/b/c")
    listed = await calls.admin("ListTopics", pb.ListTopicsRequest(limit=1), pb.ListTopicsResponse)
    assert (list(listed.topics), listed.more) == (["a/b/c"], True)
    listed = await calls.admin("ListTopics", pb.ListTopicsRequest(after="a/b/c"), pb.ListTopicsResponse)
    assert (list(listed.topics), listed.more) == ([TOPIC], False)


async def test_a_description_shows_owner_offsets_and_segments(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    calls = connect(await cluster.start_broker("broker0", segment_bytes=SEGMENT_BYTES))
    shard = (await calls.create_topic()).shards[0].shard_id
    async with ProduceClient(calls) as client:
        await publish(client, shard, 20, size=8 << 10)
    [described] = (await calls.describe_topic()).shards
    assert (described.owner, described.start_offset, described.end_offset) == ("broker0", 0, 20)
    assert len(described.segments) >= 2
    assert sum(segment.messages for segment in described.segments) == 20
    assert all(segment.bytes >= segment.messages * 8 << 10 for segment in described.segments)
    assert all(len(set(segment.ensemble)) == 3 for segment in described.segments)
    assert {segment.state for segment in described.segments[:-1]} == {metadata_pb2.LEDGER_STATE_CLOSED}
    assert described.segments[-1].state == metadata_pb2.LEDGER_STATE_OPEN


async def test_a_topic_that_is_split_while_it_is_described_has_its_new_shards(
    cluster: Cluster, connect: Callable[[Broker], Calls], monkeypatch: pytest.MonkeyPatch
) -> None:
    broker = await cluster.start_broker("broker0")
    calls = connect(broker)
    [parent] = [shard.shard_id for shard in (await calls.create_topic()).shards]
    get, children = broker.topics.get, []

    async def get_just_before(topic: str) -> TopicRecord:
        record = await get(topic)
        monkeypatch.undo()
        children.extend(await cut(cluster, broker, [parent], [(0, 99), (100, 65535)]))
        return record

    monkeypatch.setattr(broker.topics, "get", get_just_before)
    shards = (await calls.describe_topic()).shards
    assert [shard.shard_id for shard in shards if shard.state == metadata_pb2.SHARD_STATE_OPEN] == children != []


async def test_a_broker_whose_watch_has_not_shown_a_split_describes_the_new_shards(
    cluster: Cluster, connect: Callable[[Broker], Calls], monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = await cluster.start_broker("owner")
    [parent] = [shard.shard_id for shard in (await connect(owner).create_topic()).shards]
    behind = await cluster.start_broker("behind")
    before = await behind.topics.get(TOPIC)
    monkeypatch.setattr(behind.topics._cache, "changed", lambda *_: None)
    children = await cut(cluster, owner, [parent], [(0, 99), (100, 65535)])
    assert await behind.topics.get(TOPIC) == before

    shards = (await connect(behind).describe_topic()).shards
    assert [shard.shard_id for shard in shards if shard.state == metadata_pb2.SHARD_STATE_OPEN] == list(children)


async def test_a_description_says_why_a_shard_stores_no_messages(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    owner, other = await cluster.start_broker("owner"), await cluster.start_broker("other")
    await eventually(lambda: len(owner.view.brokers()) == 2)
    shards = [shard.shard_id for shard in (await connect(owner).create_topic(shards=8)).shards]
    mine = next(shard for shard in shards if preferred_broker(shard, ["owner", "other"]) == "owner")
    slot = shards.index(mine) * (1 << 16) // len(shards)

    async def reasons() -> dict[int, str]:
        """By any broker, not only by the owner."""
        described = (await connect(other).describe_topic()).shards
        return {shard.shard_id: shard.stalled_because for shard in described if shard.stalled_because}

    async with ProduceClient(connect(owner)) as client:
        await publish(client, mine, 1, slot=slot)
        assert await reasons() == {}
        for name in ("bookie1", "bookie2"):
            await cluster.bookies[name].stop()
        await client.publish(batch(1, 0, slot=slot))
        async with asyncio.timeout(PATIENCE_S):
            while not (found := await reasons()):
                pass
    assert set(found) == {mine}
    assert "fewer than 2 of the ledger's bookies respond: " in found[mine]
    assert "bookie1" in found[mine]
    for broker in (owner, other):
        await cluster.kill(broker)  # To stop in order, it would wait for the bookies.


async def test_a_shard_without_an_owner_is_described_from_its_records(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Produce, connect: Callable[[Broker], Calls]
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as client:
        await publish(client, shard, 7)
    await broker.stop()
    cluster.brokers.remove(broker)
    other = await cluster.start_broker("broker1")
    [described] = (await connect(other).describe_topic()).shards
    assert (described.owner, described.end_offset, len(other.served)) == ("", 7, 0)


async def test_a_deleted_topic_leaves_nothing_and_its_name_is_free(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    broker = await cluster.start_broker("broker0", segment_bytes=SEGMENT_BYTES)
    calls = connect(broker)
    topic = await calls.create_topic(shards=2)
    await subscribe(calls, "audit")
    registered = await calls.register("p")
    shard = topic.shards[0].shard_id
    async with ProduceClient(calls) as client:
        await publish(client, shard, 40, size=8 << 10)
        request = pb.DeleteTopicRequest(topic=TOPIC, dry_run=True)
        counted = await calls.admin("DeleteTopic", request, pb.DeleteTopicResponse)
        assert counted.shards == 2
        assert (counted.messages, counted.bytes > 40 * 8 << 10) == (40, True)
        assert (await calls.describe_topic()).shards[0].end_offset == 40
        await calls.admin("DeleteTopic", pb.DeleteTopicRequest(topic=TOPIC), pb.DeleteTopicResponse)
        assert (await client.error()).error.reason == common_pb2.ERROR_REASON_NOT_OWNER
    left = await cluster.store.range(KEYSPACE.root)
    kinds = {item.key.removeprefix(KEYSPACE.root).split("/")[0] for item in left.items}
    of_servers = {"brokers", "bookies", "cookies", "elections"}
    assert kinds <= of_servers | {"ids", "balancing", "instance", "isolation", "level", "undo"}
    again = await calls.create_topic()
    assert again.shards[0].shard_id not in {shard.shard_id for shard in topic.shards}
    assert (await calls.register("p")).epoch > registered.epoch
    assert len(broker.served) == 0


async def test_a_deletion_that_was_cut_short_is_finished_by_the_next_broker(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Produce
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as client:
        await publish(client, shard, 5)
    # The broker dies after it marked the topic. Its ledger is still open, and no bookie is needed to delete it.
    await broker.ownership.close()
    await broker.topics.close()
    await broker.topics.mark_deleting(TOPIC)
    other = await cluster.start_broker("broker1")
    await other.changes.sweep()
    assert await cluster.store.get(KEYSPACE.topic(TOPIC)) is None
    assert await cluster.store.get(KEYSPACE.shard(shard)) is None
    assert not (await cluster.store.range(KEYSPACE.index_prefix())).items


async def test_a_broker_that_cannot_list_topics_at_its_start_finishes_deletions_later(cluster: Cluster) -> None:
    broker = await cluster.start_broker()
    await broker.topics.create(TOPIC, 1)
    await broker.topics.close()
    await broker.topics.mark_deleting(TOPIC)
    await broker.ownership.close()
    other = await cluster.start_broker("broker1")
    deleted: list[str] = []
    other.topics.on_topic.append(lambda topic, record: deleted.append(topic) if record is None else None)
    # Its first listing is only tried when this test waits.
    cluster.store.silent_keys[KEYSPACE.topics_prefix()] = 2
    await eventually(lambda: deleted == [TOPIC])
    assert not cluster.store.silent_keys[KEYSPACE.topics_prefix()]
    assert len(other.served) == 0


async def test_a_new_subscription_reaches_its_shards_also_if_the_store_is_silent_when_they_hear_of_it(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Produce
) -> None:
    (shard,) = (await calls.create_topic()).shards
    async with produce() as client:
        await publish(client, shard.shard_id, 1)
    served = broker.served.get(shard.shard_id)
    assert served is not None
    cluster.store.silent_keys[KEYSPACE.subscription(TOPIC, "s")] = 2
    await broker.topics.subscriptions.create(TOPIC, "s", SubscriptionType.QUEUE, Anchor.LATEST)
    await eventually(lambda: "s" in served.log.cursors)
    assert not cluster.store.silent_keys[KEYSPACE.subscription(TOPIC, "s")]


async def test_a_subscription_that_stale_reads_do_not_show_keeps_its_position(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    (shard,) = (await calls.create_topic()).shards
    served = await broker.served.open(shard.shard_id)
    without = cluster.store.inner.snapshot()
    await subscribe(calls, "s")
    assert "s" in served.log.cursors
    cluster.store.past[KEYSPACE.subscriptions_prefix(TOPIC)] = without
    for follow in (served.subscription_changed("s"), served.adopt(), served.respond_to_descendant("s", "")):
        with pytest.raises((RpcError, MetadataUnavailable), match=r"try again|old data"):
            await follow
    assert "s" in served.log.cursors
    cluster.store.heal()
    await broker.topics.subscriptions.delete(TOPIC, "s")
    await eventually(lambda: "s" not in served.log.cursors)


async def test_a_subscription_is_not_confirmed_while_stale_reads_hide_it_from_a_shard(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    """It would begin at the end of a later time, behind messages that were published after its creation."""
    (shard,) = (await calls.create_topic()).shards
    served = await broker.served.open(shard.shard_id)
    cluster.store.fall_behind(KEYSPACE.subscriptions_prefix(TOPIC))
    refused = cluster.store.refused
    creating = asyncio.create_task(subscribe(calls, "s"))
    await eventually(lambda: creating.done() or cluster.store.refused > refused + 4 * CAS_ATTEMPTS)
    assert not creating.done()
    cluster.store.heal()
    await creating
    assert "s" in served.log.cursors


@pytest.mark.parametrize("is_reported", [True, False], ids=["by the watch", "after a gap in the watch"])
async def test_a_shard_follows_a_seek_that_its_first_reads_do_not_show(
    cluster: Cluster, broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch, is_reported: bool
) -> None:
    (shard,) = (await calls.create_topic()).shards
    await subscribe(calls, "s")
    served = await broker.served.open(shard.shard_id)
    cluster.store.fall_behind(KEYSPACE.subscriptions_prefix(TOPIC))
    if not is_reported:
        monkeypatch.setattr(broker.topics, "on_subscription", [])
    await broker.topics.subscriptions.seek(TOPIC, "s", Anchor.EARLIEST, b"mark")
    reads = []

    async def answered(key: str) -> None:
        reads.append(key)

    cluster.store.after_get = answered
    if is_reported:
        await eventually(lambda: KEYSPACE.subscription(TOPIC, "s") in reads)
    else:
        with pytest.raises(MetadataUnavailable, match="old data"):
            await broker.changes.catch_up()
        broker.topics._missed_changes(())
    cluster.store.heal()
    await eventually(lambda: served.log.cursors["s"].seeks == 1)


async def test_nothing_is_deleted_before_a_new_owner_has_seen_the_subscriptions_of_that_time(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    cluster.store.fall_behind(KEYSPACE.subscriptions_prefix(TOPIC))
    (shard,) = (await calls.create_topic()).shards
    with pytest.raises(MetadataUnavailable, match="old data"):
        await broker.served.open(shard.shard_id)
    cluster.store.heal()
    assert await broker.served.open(shard.shard_id)


async def test_subscriptions_keep_their_positions_when_the_metadata_of_their_cluster_is_gone(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    """An operator has deleted the cluster's keys while the broker runs, and can restore them from a backup."""
    (shard,) = (await calls.create_topic()).shards
    await subscribe(calls, "s")
    served = await broker.served.open(shard.shard_id)
    await cluster.store.txn([], [DeletePrefix(KEYSPACE.root)])
    await served.subscription_changed("s")
    assert "s" in served.log.cursors


async def test_a_topic_that_was_created_again_survives_reads_that_show_the_deletion_of_the_old_one(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await calls.create_topic()
    await broker.topics.mark_deleting(TOPIC)
    marked = cluster.store.inner.snapshot()
    await calls.admin("DeleteTopic", pb.DeleteTopicRequest(topic=TOPIC), pb.DeleteTopicResponse)
    (shard,) = (await calls.create_topic()).shards
    cluster.store.past[KEYSPACE.topic(TOPIC)] = marked
    broker.topics._missed_changes(())
    with pytest.raises(RpcError, match="being deleted"):
        await broker.served.open(shard.shard_id)
    cluster.store.heal()
    await broker.topics.read(TOPIC)
    assert (await broker.served.open(shard.shard_id)).shard_id == shard.shard_id


class Authorizer:
    """A call that waits, with its answer, until it is let through."""

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self.reached, self.let_through = asyncio.Event(), asyncio.Event()
        self._call = call

    async def __call__(self, *arguments: Any, **options: Any) -> Any:
        response = await self._call(*arguments, **options)
        self.reached.set()
        await self.let_through.wait()
        return response


async def test_a_subscription_that_is_deleted_while_a_consumer_opens_it_leaves_no_cursor(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cursor would prevent trimming, and no command could show or delete it."""
    shard = await broker.shard(TOPIC, (await calls.create_topic()).shards[0].shard_id)
    await broker.topics.subscriptions.create(TOPIC, "s", SubscriptionType.QUEUE, Anchor.LATEST)
    await eventually(lambda: "s" in shard.log.cursors)
    gate = Authorizer(broker.topics.subscriptions.open)
    monkeypatch.setattr(broker.topics.subscriptions, "open", gate)
    opening = asyncio.create_task(shard.subscription("s", SubscriptionType.QUEUE, Anchor.LATEST, True))
    await gate.reached.wait()
    await broker.topics.subscriptions.delete(TOPIC, "s")
    deletion = asyncio.create_task(shard.subscription_changed("s"))
    for _ in range(100):
        await asyncio.sleep(0)
    gate.let_through.set()
    await asyncio.gather(opening, deletion, return_exceptions=True)
    assert "s" not in shard.log.cursors


async def test_a_subscription_that_is_deleted_while_it_is_moved_leaves_no_cursor(broker: Broker, calls: Calls) -> None:
    shard = await broker.shard(TOPIC, (await calls.create_topic()).shards[0].shard_id)
    record = await broker.topics.subscriptions.create(TOPIC, "s", SubscriptionType.QUEUE, Anchor.LATEST)
    await broker.topics.subscriptions.delete(TOPIC, "s")
    await eventually(lambda: "s" not in shard.log.cursors)
    with pytest.raises(RpcError, match="does not exist"):
        await shard.seeking.seek(record.name, 0)
    assert "s" not in shard.log.cursors


async def test_a_subscription_that_is_created_while_changes_are_caught_up_keeps_its_cursor(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    shard = await broker.shard(TOPIC, (await calls.create_topic()).shards[0].shard_id)
    gate = Authorizer(broker.topics.subscriptions.all)
    monkeypatch.setattr(broker.topics.subscriptions, "all", gate)
    catching_up = asyncio.create_task(broker.changes.catch_up())
    await gate.reached.wait()
    opening = asyncio.create_task(shard.subscription("s", SubscriptionType.QUEUE, Anchor.LATEST, True))
    for _ in range(100):
        await asyncio.sleep(0)
    gate.let_through.set()
    await asyncio.gather(catching_up, opening)
    assert "s" in shard.log.cursors


async def test_a_topic_served_by_another_broker_is_deleted_by_that_one(
    cluster: Cluster, broker: Broker, calls: Calls, connect: Callable[[Broker], Calls], produce: Produce
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as client:
        await publish(client, shard, 5)
    other = connect(await cluster.start_broker("broker1"))
    request = pb.DeleteTopicRequest(topic=TOPIC)
    try:
        await other.admin("DeleteTopic", request, pb.DeleteTopicResponse)
    except Exception:
        # The answer was to try again, because the owner is still deleting.
        await eventually(lambda: len(broker.served) == 0)
        await other.admin("DeleteTopic", request, pb.DeleteTopicResponse)
    assert await cluster.store.get(KEYSPACE.shard(shard)) is None


async def test_a_subscription_starts_where_it_was_asked_to_in_every_shard(
    broker: Broker, calls: Calls, produce: Produce
) -> None:
    low, high = (await calls.create_topic(shards=2)).shards
    async with produce() as client:
        await publish(client, low.shard_id, 10)
    await subscribe(calls, "latest", kind=metadata_pb2.SUBSCRIPTION_TYPE_STREAM)
    earliest = metadata_pb2.StartPosition(earliest=True, with_finished=True)
    await subscribe(calls, "earliest", earliest, metadata_pb2.SUBSCRIPTION_TYPE_QUEUE)
    await subscribe(calls, "fourth", metadata_pb2.StartPosition(offset=4))
    now_us = metadata_pb2.StartPosition(time_us=1)
    await subscribe(calls, "timed", now_us)
    listed = await calls.admin(
        "ListSubscriptions", pb.ListSubscriptionsRequest(topic=TOPIC), pb.ListSubscriptionsResponse
    )
    assert [(s.subscription, s.type, s.backlog_messages, s.consumers) for s in listed.subscriptions] == [
        ("earliest", metadata_pb2.SUBSCRIPTION_TYPE_QUEUE, 10, 0),
        ("fourth", metadata_pb2.SUBSCRIPTION_TYPE_UNSPECIFIED, 6, 0),
        ("latest", metadata_pb2.SUBSCRIPTION_TYPE_STREAM, 0, 0),
        ("timed", metadata_pb2.SUBSCRIPTION_TYPE_UNSPECIFIED, 10, 0),
    ]
    described = await describe(calls, "earliest")
    assert [(c.shard_id, c.floor, c.end_offset) for c in described.shards] == [
        (low.shard_id, 0, 10),
        (high.shard_id, 0, 0),
    ]
    assert described.backlog_bytes > 0
    assert described.oldest_age_s >= 0
    assert described.waiting_for
    assert (await calls.describe_topic()).subscriptions == ["earliest", "fourth", "latest", "timed"]
    again = subscribe(calls, "latest")
    assert (await refusal(again)).reason == common_pb2.ERROR_REASON_ALREADY_EXISTS


async def test_a_seek_moves_all_shards_or_one_and_a_dry_run_none(
    broker: Broker, calls: Calls, produce: Produce
) -> None:
    low, high = (await calls.create_topic(shards=2)).shards
    async with produce() as client:
        await publish(client, low.shard_id, 10)
        await publish(client, high.shard_id, 4, slot=high.first_slot, handle=2)
    await subscribe(calls, "s")

    async def seek(shard: int = 0, dry_run: bool = False) -> list[tuple[int, int, int]]:
        request = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="s", shard_id=shard, dry_run=dry_run)
        request.position.offset = 2
        response = await calls.admin("SeekSubscription", request, pb.SeekSubscriptionResponse)
        return [(cursor.shard_id, cursor.floor, cursor.backlog_messages) for cursor in response.shards]

    assert await seek(dry_run=True) == [(low.shard_id, 2, 8), (high.shard_id, 2, 2)]
    assert (await describe(calls, "s")).backlog_messages == 0
    assert await seek(shard=high.shard_id) == [(high.shard_id, 2, 2)]
    assert (await describe(calls, "s")).backlog_messages == 2
    await seek()
    assert (await describe(calls, "s")).backlog_messages == 10
    error = await refusal(seek(shard=999))
    assert error.reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT


async def test_a_seek_moves_a_subscription_whose_record_is_from_a_backup_before_other_seeks(
    cluster: Cluster, calls: Calls, produce: Produce
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as client:
        await publish(client, shard, 10)
    await subscribe(calls, "s")
    keys = KEYSPACE.topic(TOPIC), KEYSPACE.subscription(TOPIC, "s")
    backup = [item for key in keys if (item := await cluster.store.get(key)) is not None]

    async def backlog_after_seek(anchor: Anchor) -> int:
        request = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="s")
        request.position.CopyFrom(start_position_to_message(anchor))
        await calls.admin("SeekSubscription", request, pb.SeekSubscriptionResponse)
        return (await describe(calls, "s")).backlog_messages

    for _ in range(3):
        assert await backlog_after_seek(Anchor.EARLIEST) == 10
        assert await backlog_after_seek(Anchor.LATEST) == 0
    await cluster.store.txn([], [Put(*restored(KEYSPACE, (item.key, item.value))) for item in backup])
    assert await backlog_after_seek(Anchor.EARLIEST) == 10


async def test_an_acknowledgement_that_was_sent_before_a_seek_does_not_undo_it(calls: Calls, produce: Produce) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as producer, ConsumeClient(calls) as consumer:
        await publish(producer, shard, 10)
        seeks = (await consumer.open(shard, kind=STREAM)).seeks
        assert await consumer.offsets(10, 1) == list(range(10))
        request = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="audit")
        request.position.earliest = True
        await calls.admin("SeekSubscription", request, pb.SeekSubscriptionResponse)
        await consumer.ack(floor=10, request_id=1, seeks=seeks)
        assert (await describe(calls, "audit")).backlog_messages == 10


async def test_a_deleted_subscription_holds_nothing_back_any_more(broker: Broker, calls: Calls) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    await subscribe(calls, "s")
    log = (await broker.shard(TOPIC, shard)).log
    assert list(log.cursors) == ["s"]
    request = pb.DeleteSubscriptionRequest(topic=TOPIC, subscription="s", dry_run=True)
    await calls.admin("DeleteSubscription", request, pb.DeleteSubscriptionResponse)
    assert list(log.cursors) == ["s"]
    request.dry_run = False
    await calls.admin("DeleteSubscription", request, pb.DeleteSubscriptionResponse)
    assert list(log.cursors) == []
    for method in ("DeleteSubscription", "DescribeSubscription", "SeekSubscription"):
        missing = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="s")
        if method == "SeekSubscription":
            missing.position.earliest = True
        data = missing.SerializeToString()
        error = await refusal(calls.raw("AdminService", method, data))
        assert error.reason == common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND


async def test_a_shard_that_is_opened_later_takes_over_the_topics_subscriptions(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    await subscribe(calls, "old")
    await broker.stop()
    cluster.brokers.remove(broker)
    other = await cluster.start_broker("broker1")
    await other.topics.subscriptions.delete(TOPIC, "old")
    await other.topics.subscriptions.create(TOPIC, "new", SubscriptionType.QUEUE, Anchor.LATEST)
    served = await other.shard(TOPIC, shard)
    assert list(served.log.cursors) == ["new"]


async def test_ledgers_are_listed_in_pages_with_their_topic_and_found(
    cluster: Cluster, connect: Callable[[Broker], Calls]
) -> None:
    calls = connect(await cluster.start_broker("broker0", segment_bytes=SEGMENT_BYTES))
    shard = (await calls.create_topic()).shards[0].shard_id
    other_topic = "public/default/other"
    other = (await calls.create_topic(other_topic)).shards[0].shard_id
    async with ProduceClient(calls) as client:
        await publish(client, shard, 40, size=8 << 10)
        await client.send_open(other, 2, topic=other_topic)
        await client.until(lambda: bool(client.opened))
        await client.publish(batch(0), handle=2)
        await client.responses(1)

    async def page(topic: str = "", after: int = 0, limit: int = 0) -> pb.AdminServiceListLedgersResponse:
        request = pb.AdminServiceListLedgersRequest(topic=topic, after=after, limit=limit)
        return await calls.admin("ListLedgers", request, pb.AdminServiceListLedgersResponse)

    everything = (await page()).ledgers
    ids = [ledger.record.ledger_id for ledger in everything]
    assert ids == sorted(set(ids))
    assert {ledger.topic for ledger in everything} == {TOPIC, other_topic}
    assert {ledger.record.state for ledger in everything} >= {
        metadata_pb2.LEDGER_STATE_OPEN,
        metadata_pb2.LEDGER_STATE_CLOSED,
    }
    paged: list[int] = []
    more = True
    while more:
        response = await page(after=paged[-1] if paged else 0, limit=2)
        paged.extend(ledger.record.ledger_id for ledger in response.ledgers)
        more = response.more
    assert paged == ids
    assert [ledger.record.ledger_id for ledger in (await page(TOPIC)).ledgers] == [
        ledger.record.ledger_id for ledger in everything if ledger.topic == TOPIC
    ]
    for ledger in everything:
        request = pb.DescribeLedgerRequest(ledger_id=ledger.record.ledger_id)
        assert (await calls.admin("DescribeLedger", request, pb.DescribeLedgerResponse)).ledger == ledger
    missing = calls.admin("DescribeLedger", pb.DescribeLedgerRequest(ledger_id=10_000), pb.DescribeLedgerResponse)
    assert (await refusal(missing)).reason == common_pb2.ERROR_REASON_LEDGER_NOT_FOUND


async def test_health_names_a_lost_bookie_and_what_to_do(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Produce
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as client:
        await publish(client, shard, 5)
    found = await health(calls)
    assert (found.healthy, found.brokers, found.bookies, found.under_replicated_ledgers) == (True, 1, 3, 0)
    await cluster.bookies["bookie2"].stop()
    found = await health_when(calls, lambda found: found.bookies == 2)
    assert (found.healthy, found.bookies, found.under_replicated_ledgers) == (False, 2, 1)
    assert any("bookie2" in problem and "start it again" in problem for problem in found.problems)
    assert any("new ledgers need 3" in problem for problem in found.problems)
    assert not any("switched off" in problem for problem in found.problems)
    await cluster.store.txn([], [Put(KEYSPACE.repair(), encode_repair(RepairSettings(enabled=False)))])
    assert any("repair is switched off" in problem for problem in (await health(calls)).problems)
    assert found.unavailable_shards == 0
    await cluster.bookies["bookie1"].stop()
    found = await health_when(calls, lambda found: found.bookies == 1)
    assert found.unavailable_shards == 1
    stalled = f"shard {shard}: publishing is stalled"
    assert any(stalled in problem and "start bookie1, bookie2 again" in problem for problem in found.problems)


async def test_health_counts_shards_whose_owner_has_no_session(
    cluster: Cluster, broker: Broker, calls: Calls, connect: Callable[[Broker], Calls], monkeypatch: pytest.MonkeyPatch
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    await broker.shard(TOPIC, shard)
    observer = await cluster.start_broker("observer")
    monkeypatch.setattr(observer.placement.takeovers, "begin", lambda shards: None)
    await broker.ownership.close()
    found = await health(connect(observer))
    assert (found.healthy, found.brokers, found.unavailable_shards) == (False, 1, 1)
    assert any("broker broker0 has no session and owns 1 shard:" in problem for problem in found.problems)


async def test_a_broker_that_joins_while_health_is_checked_is_no_problem(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    shard = (await calls.create_topic()).shards[0].shard_id
    await broker.shard(TOPIC, shard)

    read = broker.record_cache.read

    async def join_and_read() -> object:
        await cluster.start_broker("joined")
        await eventually(lambda: len(broker.view.brokers()) == 2)
        move = pb.MoveShardRequest(shard_id=shard, to_broker_id="joined")
        await calls.admin("MoveShard", move, pb.MoveShardResponse)
        return await read()

    broker.record_cache.read = join_and_read
    found = await health(calls)
    assert (found.healthy, found.unavailable_shards) == (True, 0), found.problems


async def test_a_bookie_that_starts_while_health_is_checked_is_no_problem(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Produce
) -> None:
    async with produce() as client:
        await publish(client, (await calls.create_topic()).shards[0].shard_id, 5)
    await cluster.bookies["bookie2"].stop()
    await health_when(calls, lambda found: found.bookies == 2)

    async def start(key: str) -> None:
        if key == KEYSPACE.restored():  # The bookies were read before, the ledgers are checked next.
            cluster.store.after_get = None
            await cluster.start_bookie("bookie2")
            await eventually(lambda: len(cluster._directories[0].registered()) == 3)

    cluster.store.after_get = start
    found = await health(calls)
    assert (found.healthy, found.bookies, found.under_replicated_ledgers) == (True, 3, 0), found.problems


@pytest.mark.parametrize("method", ["DescribeTopic", "DeleteTopic", "ListSubscriptions"])
async def test_a_topic_that_does_not_exist_is_not_found(calls: Calls, method: str) -> None:
    data = pb.DescribeTopicRequest(topic="none").SerializeToString()
    assert (await refusal(calls.raw("AdminService", method, data))).reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND


async def test_a_bookie_that_started_empty_while_repair_is_off_is_a_problem(
    cluster: Cluster, broker: Broker, calls: Calls, produce: Produce
) -> None:
    """Nothing looks for what it lacks, so no copy task shows it."""
    shard = (await calls.create_topic()).shards[0].shard_id
    async with produce() as client:
        await publish(client, shard, 5)
    await cluster.store.txn([], [Put(KEYSPACE.repair(), encode_repair(RepairSettings(enabled=False)))])
    await cluster.lose_disk("bookie2")
    found = await health_when(calls, lambda found: found.bookies == 3)
    assert (found.healthy, found.under_replicated_ledgers) == (False, 1)
    assert any("bookie2 lost its directory" in problem and "switch repair on" in problem for problem in found.problems)
    assert await cluster.bookies["bookie2"].note_gaps()
    await health_when(calls, lambda found: found.healthy)


async def test_a_bookie_that_started_empty_is_a_problem_until_it_has_its_ledgers_again(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await calls.create_topic()
    found = await cluster.store.get(KEYSPACE.bookie("bookie2"))
    assert found is not None
    reborn = encode_bookie(replace(decode_bookie(found.value), ledger_floor=1000, gaps_known=True))
    task = CopyTask(999, "bookie2", "bookie2", CopyReason.UNREPLICATED, last_entry=5)
    later = CopyTask(1000, "bookie2", "bookie2", CopyReason.UNREPLICATED, last_entry=5)
    tasks = [Put(KEYSPACE.copy(one.ledger_id, one.replica_slot), encode_copy(one)) for one in (task, later)]
    await cluster.store.txn([], [Put(KEYSPACE.bookie("bookie2"), reborn, found.lease_id), *tasks])
    response = await health_when(calls, lambda found: not found.healthy)
    assert (response.healthy, response.under_replicated_ledgers) == (False, 1)
    assert any("bookie2 started with an empty directory" in problem for problem in response.problems)
    await cluster.store.txn([], [Delete(KEYSPACE.copy(999, "bookie2"))])
    assert (await health(calls)).healthy


async def test_what_is_deleted_is_reported_so_although_the_store_does_not_answer_in_time(
    cluster: Cluster, calls: Calls
) -> None:
    """Clients repeat the call, and would get the error that there is no such subscription or topic."""
    await calls.create_topic()
    await subscribe(calls, "s")

    def lost(key: str) -> None:
        """The reply to the next transaction that deletes it."""

        def fault_of(operations: Sequence[Operation]) -> Fault:
            if Delete(key) not in operations:
                return deliver
            cluster.store.heal()
            return lose_reply

        cluster.store.fault_of = fault_of

    lost(KEYSPACE.subscription(TOPIC, "s"))
    gone = pb.DeleteSubscriptionRequest(topic=TOPIC, subscription="s")
    await calls.admin("DeleteSubscription", gone, pb.DeleteSubscriptionResponse)
    lost(KEYSPACE.topic(TOPIC))
    await calls.admin("DeleteTopic", pb.DeleteTopicRequest(topic=TOPIC), pb.DeleteTopicResponse)
    assert await cluster.store.get(KEYSPACE.topic(TOPIC)) is None


async def test_a_topic_that_is_cut_during_each_look_is_not_described_without_its_new_shards(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client asks again."""
    describe_shards, looks = topics.TopicAdmin._shards, []
    async with connect_client(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("busy")

        async def cut_first(admin, topic, ids, open_only):
            looks.append(ids)
            if len(looks) <= topics.READS_MAX:
                await client.admin.topics.split("busy")
            return await describe_shards(admin, topic, ids, open_only)

        monkeypatch.setattr(topics.TopicAdmin, "_shards", cut_first)
        described = await client.admin.topics.describe("busy")
    assert len(looks) > topics.READS_MAX
    slots = [shard.slots for shard in described.shards if shard.state == "OPEN"]
    assert sum(last - first + 1 for first, last in slots) == 1 << 16


async def test_splits_while_the_sealed_shards_are_described_do_not_restart_the_description(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With hundreds of sealed shards, every attempt can take longer than the time between two splits."""
    describe_shard = topics.TopicAdmin._shard
    async with connect_client(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        await producer.send(b"")
        cut = await client.admin.topics.split(TOPIC)

        async def split_first(admin, topic, shard_id, open_only):
            if shard_id == cut.parents[0].shard:
                await client.admin.topics.split(TOPIC)
            return await describe_shard(admin, topic, shard_id, open_only)

        monkeypatch.setattr(topics.TopicAdmin, "_shard", split_first)
        described = await calls.describe_topic()
    assert [shard.shard_id for shard in described.shards] == [part.shard for part in (*cut.parents, *cut.children)]


async def test_a_description_that_starts_again_asks_about_each_sealed_shard_once(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe_shard, asked = topics.TopicAdmin._shard, []
    async with connect_client(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        await producer.send(b"")
        cut = await client.admin.topics.split(TOPIC)

        async def split_first(admin, topic, shard_id, open_only):
            asked.append(shard_id)
            if len(asked) == 1:
                await client.admin.topics.split(TOPIC, shard_id)
            return await describe_shard(admin, topic, shard_id, open_only)

        monkeypatch.setattr(topics.TopicAdmin, "_shard", split_first)
        described = await calls.describe_topic()
    assert sum(shard.state == metadata_pb2.SHARD_STATE_OPEN for shard in described.shards) == 3
    assert asked.count(cut.parents[0].shard) == 1


async def test_a_topic_is_not_described_without_its_new_shards_while_reads_are_stale(
    cluster: Cluster, broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect_client(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "keeper")
        cluster.store.fall_behind(KEYSPACE.topic(TOPIC))
        past = dict(cluster.store.past)
        cluster.store.heal()
        await client.admin.topics.split(TOPIC)
    cluster.store.past.update(past)
    monkeypatch.setattr(broker.topics._cache, "changed", lambda *change: None)
    broker.topics._cache.missed_changes()
    assert "being split or merged" in (await refusal(calls.describe_topic())).message


async def test_the_dry_run_of_a_seek_does_not_miss_new_shards_while_reads_are_stale(
    cluster: Cluster, broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect_client(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "s")
        async with client.producer(TOPIC) as producer:
            await producer.send(b"keeps the parent")
        cluster.store.fall_behind(KEYSPACE.topic(TOPIC))
        past = dict(cluster.store.past)
        cluster.store.heal()
        await client.admin.topics.split(TOPIC)
    cluster.store.past.update(past)
    monkeypatch.setattr(broker.topics._cache, "changed", lambda *change: None)
    broker.topics._cache.missed_changes()
    request = pb.SeekSubscriptionRequest(topic=TOPIC, subscription="s", position={"offset": 0}, dry_run=True)
    refused = await refusal(calls.admin("SeekSubscription", request, pb.SeekSubscriptionResponse))
    assert "being split or merged" in refused.message
    cluster.store.heal()
    assert len((await calls.admin("SeekSubscription", request, pb.SeekSubscriptionResponse)).shards) == 3
