"""The list of changes has what undoes each of them, and no undo repeats a message."""

import pytest

from magnetar.client import EARLIEST, LATEST, AlreadyExists, MessageId
from magnetar.client._tooling.admin import skip_ranges
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.store import Put
from magnetar.node.authorization import Caller
from magnetar.node.rpc import Context
from magnetar.v1.undo_pb2 import DescribeUndoRequest

COPY = "t-s-restored"


@pytest.fixture
async def subscriptions(cluster):
    await cluster.admin.topics.create("t")
    await cluster.admin.topics.policy("t", retention="1d")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(10))
    await cluster.moment()
    return cluster.admin.subscriptions


async def undo(cluster, change):
    options = {name: getattr(change, name) for name in ("only", "former_filter", "last_positions", "merge")}
    return await cluster.admin.topics.restore(change.topic, change.at, subscription=change.subscription, **options)


async def acknowledge(cluster, numbers):
    count = (await cluster.admin.subscriptions.describe("t", "s")).backlog_messages
    async with cluster.client.queue_consumer("t", subscription="s") as queue:
        for message in [await queue.receive(timeout=20) for _ in range(count)]:
            if int(message.payload) in numbers:
                await queue.ack(message)


async def test_each_kind_of_change_is_listed_until_the_end_of_the_undo_period(cluster, subscriptions):
    topics = cluster.admin.topics
    await topics.create("gone")
    await subscriptions.create("gone", "with-its-topic")
    await subscriptions.create("t", "other")
    [shard] = (await topics.describe("t")).shards
    for change in (
        subscriptions.skip("t", "s", count=2),
        subscriptions.skip("t", "s", id=MessageId(shard.shard, 9)),  # That is how a gateway acknowledges.
        subscriptions.seek("t", "s", MessageId(shard.shard, 4)),
        subscriptions.seek("t", "s", LATEST),
        subscriptions.set_filter("t", "s", {"a": "b"}, allow_drop=True),
        subscriptions.delete("t", "other"),
        topics.delete("gone"),
    ):
        await cluster.moment()
        await change
    found = await topics.undoable()
    assert [(one.kind, one.subscription, one.only) for one in found] == [
        ("delete", None, None),
        ("delete", "other", None),
        ("filter", "s", None),
        ("seek", "s", None),
        ("seek", "s", str(shard.shard)),
        ("skip", "s", f"{shard.shard}:0-1"),
    ]
    assert {(one.until - one.at).total_seconds() for one in found} == {86400}
    assert await topics.undoable("gone") == found[:1]
    context = Context(Caller(), lambda _caller, _rule, resource: None if resource.topic.endswith("gone") else "no")
    visible = await cluster.broker._undo_admin.describe_undo(DescribeUndoRequest(changes=True), context)
    assert [one.topic for one in visible.undoable.changes] == ["public/default/gone"]
    for one in found[:2]:
        await undo(cluster, one)
    assert await topics.undoable() == found[2:]
    await topics.erase("t", wait=False)
    assert await topics.undoable() == []


async def test_a_skip_stores_nothing_new_at_level_12(cluster, subscriptions):
    await cluster.store.txn([], [Put(cluster.keyspace.level(), encode_counter(12))])
    await subscriptions.skip("t", "s", count=2)
    assert (await cluster.broker.topics.subscriptions.get("public/default/t", "s")).last_move is None


@pytest.mark.parametrize("mistake", ["skip", "seek"])
async def test_an_undo_leaves_out_what_was_acknowledged_just_before_and_since(cluster, subscriptions, mistake):
    await acknowledge(cluster, {0, 2, 5})
    await (subscriptions.skip("t", "s", count=7) if mistake == "skip" else subscriptions.seek("t", "s", LATEST))
    [change] = await cluster.admin.topics.undoable()
    [shard] = (await cluster.admin.topics.describe("t")).shards
    await subscriptions.seek("t", "s", MessageId(shard.shard, 8))
    await acknowledge(cluster, {8})
    await subscriptions.seek("t", "s", LATEST)
    await undo(cluster, change)
    assert await cluster.backlog(COPY, "s", 6) == [1, 3, 4, 6, 7, 9]


async def test_an_undo_leaves_out_what_was_acknowledged_between_a_preview_and_its_skip(cluster, subscriptions):
    [shard] = (await cluster.admin.topics.describe("t")).shards
    at = await cluster.moment()
    await acknowledge(cluster, {2, 3, 5})
    assert (await skip_ranges(cluster.client, "t", "s", [(shard.shard, 0, 6)]))[0] == 3
    [change] = await cluster.admin.topics.undoable()
    found = await cluster.admin.topics.restore("t", at, subscription="s", only=change.only)
    assert (found.messages, await cluster.backlog(COPY, "s", 3)) == (3, [0, 1, 4])


async def test_an_undo_leaves_out_what_a_worker_held_and_has_acknowledged_since_the_skip(cluster, subscriptions):
    async with cluster.client.queue_consumer("t", subscription="s") as queue:
        held = [await queue.receive(timeout=20) for _ in range(4)]
        await subscriptions.skip("t", "s", count=8)
        await queue.ack(held[1])
        await queue.ack(held[3])
    [change] = await cluster.admin.topics.undoable()
    await undo(cluster, change)
    assert await cluster.backlog(COPY, "s", 6) == [0, 2, 4, 5, 6, 7]


async def test_an_undo_repeats_a_job_whose_handler_returned_because_it_was_skipped(cluster, subscriptions):
    async with cluster.client.queue_consumer("t", subscription="s") as queue:
        asked, unaware = [await queue.receive(timeout=20) for _ in range(2)]
        async with asked, unaware:
            await subscriptions.skip("t", "s", count=3)
            assert asked.skipped
    [change] = await cluster.admin.topics.undoable()
    await undo(cluster, change)
    assert await cluster.backlog(COPY, "s", 2) == [0, 2]


async def test_a_streams_acknowledgement_covers_only_the_skipped_messages_that_it_held(cluster, subscriptions):
    await subscriptions.create("t", "log", type="stream", start=EARLIEST)
    await cluster.moment()
    client = cluster.client
    async with client.producer("t") as producer, client.stream_consumer("t", subscription="log") as stream:
        held = [await stream.receive(timeout=20) for _ in range(10)]
        await stream.ack(held[2])
        await subscriptions.pause("t", "log")
        await producer.send_many([b"10", b"11"])
        assert await subscriptions.skip("t", "log", count=9) == 9
        await subscriptions.resume("t", "log")
        await producer.send(b"12")
        await stream.ack(await stream.receive(timeout=20))
    [change] = await cluster.admin.topics.undoable()
    await undo(cluster, change)
    async with client.stream_consumer("t-log-restored", subscription="log") as stream:
        assert [(await stream.receive(timeout=20)).payload for _ in range(2)] == [b"10", b"11"]
        with pytest.raises(TimeoutError):
            await stream.receive(timeout=0.1)


async def test_a_seek_backwards_is_undone_in_place(cluster, subscriptions):
    await acknowledge(cluster, {0, 1, 2, 5})
    await subscriptions.seek("t", "s", EARLIEST)
    await acknowledge(cluster, {3})
    assert (await undo(cluster, (await cluster.admin.topics.undoable())[0])).in_place
    assert await cluster.backlog("t", "s", 5) == [4, 6, 7, 8, 9]


async def test_a_later_copy_has_only_what_an_earlier_one_does_not_deliver(cluster, subscriptions):
    topics, at = cluster.admin.topics, await cluster.moment()
    await subscriptions.skip("t", "s", count=4)
    await topics.restore("t", at, subscription="s")
    with pytest.raises(AlreadyExists, match=f"already been undone.*{COPY}"):
        await topics.restore("t", at, subscription="s")
    await subscriptions.skip("t", "s", count=2)
    assert (await topics.restore("t", at, subscription="s")).topic.endswith(f"{COPY}-2")
    assert await cluster.backlog(f"{COPY}-2", "s", 2) == [4, 5]
    await subscriptions.skip(COPY, "s", count=3)
    await topics.delete(COPY)
    await topics.delete(f"{COPY}-2")
    await topics.restore("t", at, subscription="s")
    assert await cluster.backlog(COPY, "s", 1) == [3], "it still waited when its copy was deleted"


async def test_a_deleted_topic_returns_with_the_policy_that_it_got_just_before(cluster, subscriptions):
    topics = cluster.admin.topics
    await topics.policy("t", retention="7d")
    await topics.delete("t")
    await undo(cluster, (await topics.undoable())[0])
    assert (await topics.policy("t")).retention.days == 7
