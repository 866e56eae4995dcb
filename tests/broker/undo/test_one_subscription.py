"""One subscription gets back exactly the messages that it has lost, and no other consumer notices."""

import asyncio

import pytest
from broker.undo.test_restore_at import NS, Model, begun, with_backlog

from magnetar.broker.undo.backlog_task import SubscriptionRestore
from magnetar.broker.undo.cursors import LaterChanges
from magnetar.client import EARLIEST, LATEST, AlreadyExists, InvalidArgument, OperationRefused, SubscriptionNotFound
from magnetar.node.authorization import Caller
from magnetar.node.rpc import Context, RpcError
from magnetar.pulsar.topics import is_listed
from magnetar.v1.undo_pb2 import RestoreTopicAtRequest
from testing.broker_world import TOPIC, eventually
from testing.tier_world import URL

pytestmark = pytest.mark.usefixtures("deleting_finished")

COPY = f"{NS}/t-s-restored"


async def with_holes(cluster):
    """Returns a time at which 0 to 4, 7 and 12 are acknowledged, and 6 is delayed for an hour."""
    await with_backlog(cluster)
    async with cluster.client.queue_consumer("t", subscription="s") as queue:
        messages = {int(one.payload): one for one in [await queue.receive(timeout=20) for _ in range(15)]}
        await asyncio.gather(queue.ack(messages[7]), queue.ack(messages[12]))
        queue.nack(messages[6], delay=3600)
    return await cluster.moment()


READY = [5, 8, 9, 10, 11, *range(13, 21)]


async def trim(cluster):
    await cluster.admin.subscriptions.create("t", "other", start=LATEST)
    await cluster.roll("t")
    await cluster.trimmed("t")


async def test_a_deleted_subscription_returns_in_place_with_its_acknowledgements_and_delays(cluster):
    topics, at = cluster.admin.topics, await with_holes(cluster)
    await cluster.admin.subscriptions.delete("t", "s")
    await cluster.send("t", [20])
    planned = await topics.restore("t", at, subscription="s", dry_run=True)
    assert await cluster.admin.subscriptions.list("t") == []
    assert (planned.topic, planned.in_place, planned.messages, planned.needed_disk_bytes) == (f"{NS}/t", True, 14, 0)
    assert await topics.restore("t", at, subscription="s") == planned
    await cluster.new_broker(crash=True)
    assert sorted(await cluster.backlog("t", "s", 13)) == READY
    assert (await cluster.admin.topics.restore("t", at, subscription="s")).in_place, "a repetition changes nothing"
    assert (await cluster.admin.subscriptions.describe("t", "s")).backlog_messages == 1
    assert await cluster.admin.topics.list() == [f"{NS}/t"]


async def test_another_broker_restores_the_cursor_and_the_filter(cluster):
    subscriptions = cluster.admin.subscriptions
    await cluster.start_broker("second")
    await cluster.admin.topics.create("t", shards=8)
    await subscriptions.create("t", "s", type="queue", where={"a": "b"})
    await cluster.send("t", range(28), properties={"a": "b"})
    async with cluster.client.queue_consumer("t", subscription="s") as queue:
        messages = [await queue.receive(timeout=20) for _ in range(28)]
        await asyncio.gather(*(queue.ack(one) for one in messages if int(one.payload) >= 14))
    assert all(broker.served.of_topic(f"{NS}/t") for broker in cluster.brokers)
    at = await cluster.moment()
    await subscriptions.delete("t", "s")
    await cluster.send("t", [28])
    assert (await cluster.admin.topics.restore("t", at, subscription="s")).in_place
    assert sorted(await cluster.backlog("t", "s", 14)) == list(range(14))


async def test_a_trimmed_backlog_is_copied_to_where_no_pattern_finds_it(cluster):
    topics, at = cluster.admin.topics, await with_holes(cluster)
    await cluster.admin.subscriptions.delete("t", "s")
    await trim(cluster)
    await cluster.send("t", [20])
    await cluster.send("t", [-1], deliver_after=3600)
    with pytest.raises(AlreadyExists, match="name of the copy"):
        await topics.restore("t", at, subscription="s", as_topic="t.later")
    planned = await topics.restore("t", at, subscription="s", dry_run=True)
    found = await topics.restore("t", at, subscription="s")
    assert (found, found.topic, found.in_place, found.messages) == (planned, COPY, False, 14)
    await cluster.send("t", [21])
    assert await cluster.numbers(COPY) == list(range(5, 21))
    assert await cluster.backlog(f"{NS}/t*", "other", 2) == [20, 21]
    assert [is_listed(await cluster.broker.topics.get(one)) for one in (f"{NS}/t", COPY)] == [True, False], "Pulsar"
    assert [one.subscription for one in await cluster.admin.subscriptions.list(COPY)] == ["s"]
    assert f"{COPY}.later" not in await topics.list()
    assert (sorted(await cluster.backlog(COPY, "s", 13)), await cluster.backlog("t", "s", 1)) == (READY, [21])


async def test_messages_that_are_trimmed_while_the_subscription_returns_are_copied(cluster, monkeypatch):
    at, create = await with_backlog(cluster), SubscriptionRestore._create
    await cluster.admin.subscriptions.delete("t", "s")

    async def late(self, old, *, is_retained):
        assert is_retained
        await trim(cluster)
        return await create(self, old, is_retained=is_retained)

    monkeypatch.setattr(SubscriptionRestore, "_create", late)
    assert (await cluster.admin.topics.restore("t", at, subscription="s")).topic == COPY
    assert await cluster.backlog(COPY, "s", 15) == list(range(5, 20))


async def test_the_copy_waits_for_a_transaction_that_the_subscription_has_passed(cluster, monkeypatch):
    at, attempts, run = await with_backlog(cluster), [], SubscriptionRestore.run
    monkeypatch.setattr("magnetar.broker.undo.shard_copy.OUTCOME_RETRY_MS", 10)
    monkeypatch.setattr(SubscriptionRestore, "run", lambda self: attempts.append(self) or run(self))
    await cluster.admin.subscriptions.delete("t", "s")
    await trim(cluster)
    async with cluster.client.producer("t") as producer:
        end = await begun(cluster.client, producer, b"20")
        restore = asyncio.create_task(cluster.admin.topics.restore("t", at, subscription="s"))
        await eventually(lambda: len(attempts) > 1)
        await end("commit")
    await restore
    assert (await cluster.backlog(COPY, "s", 16), await cluster.backlog("t", "s", 0)) == (list(range(5, 21)), [])


async def test_the_copy_after_a_skip_says_that_it_repeats_consumed_messages(cluster):
    at = await with_backlog(cluster)
    await cluster.admin.subscriptions.skip("t", "s", count=1)
    await cluster.backlog("t", "s", 14)
    planned = await cluster.admin.topics.restore("t", at, subscription="s", dry_run=True)
    assert (planned.messages, sum("processed twice" in one for one in planned.notices)) == (15, 1)


@pytest.mark.parametrize("then", ["nothing", "seek", "another filter", "trim"])
async def test_the_former_filter_returns_with_only_the_dropped_messages(cluster, then):
    topics, subscriptions = cluster.admin.topics, cluster.admin.subscriptions

    async def send(first):
        for number, kind in enumerate("abc", first):
            await cluster.send("t", [number], properties={"kind": kind})

    await topics.create("t")
    await subscriptions.create("t", "s", type="queue", where={"kind": ["a", "b"]})
    await send(0)
    at = await cluster.moment()
    await subscriptions.set_filter("t", "s", {"kind": "a"}, allow_drop=True)
    if then == "seek":
        await subscriptions.seek("t", "s", EARLIEST)
    await send(3)
    assert await cluster.backlog("t", "s", 2) == [0, 3]
    [shard] = cluster.broker.served.of_topic(f"{NS}/t")
    await eventually(lambda: shard.log.cursors["s"].floor == 6)
    await shard.log.ack("s")  # A dry run sees only the drops that are stored.
    if then == "another filter":
        await subscriptions.set_filter("t", "s", None)
    elif then == "trim":
        await trim(cluster)
    before = (await subscriptions.describe("t", "s")).where
    planned = await topics.restore("t", at, subscription="s", former_filter=True, dry_run=True)
    assert (planned.messages, (await subscriptions.describe("t", "s")).where) == (2, before)
    await send(6)  # The narrow filter may drop 7 at any moment, so that either topic can deliver it.
    count = (await topics.restore("t", at, subscription="s", former_filter=True)).messages
    await send(9)
    found = await cluster.backlog(COPY, "s", count) + await cluster.backlog("t", "s", 6 - count)
    assert sorted(found) == [1, 4, 6, 7, 9, 10]


async def test_a_scope_that_does_not_fit_is_refused(cluster):
    topics, at = cluster.admin.topics, await with_backlog(cluster)
    for only in ("", "x", "1:5-4", "999"):
        with pytest.raises(InvalidArgument, match="only"):
            await topics.restore("t", at, subscription="s", only=only)
    with pytest.raises(InvalidArgument, match="--subscription"):
        await topics.restore("t", at, as_topic="u", former_filter=True)
    with pytest.raises(OperationRefused, match="no change of the filter"):
        await topics.restore("t", at, subscription="s", former_filter=True)
    await cluster.admin.subscriptions.delete("t", "s")
    with pytest.raises(OperationRefused, match="whole backlog"):
        await topics.restore("t", at, subscription="s", former_filter=True)


async def test_a_backlog_that_was_compacted_is_copied(cluster):
    at = await with_backlog(cluster)
    await cluster.admin.subscriptions.delete("t", "s")
    await cluster.admin.topics.policy("t", cleanup="compact")
    await cluster.admin.topics.compact("t", wait=True)
    await cluster.admin.topics.restore("t", at, subscription="s")
    assert (await cluster.backlog(COPY, "s", 15), await cluster.backlog("t", "s", 0)) == (list(range(5, 20)), [])


@pytest.mark.parametrize("mistake", ["recreate", "seek"])
async def test_the_copy_ends_where_the_present_subscription_began(cluster, mistake):
    subscriptions, at = cluster.admin.subscriptions, await with_backlog(cluster)
    if mistake == "seek":
        await subscriptions.seek("t", "s", LATEST)
    else:
        await subscriptions.delete("t", "s")
        await subscriptions.create("t", "s", start=LATEST)
    await cluster.send("t", [20])
    assert await cluster.backlog("t", "s", 1) == [20]
    await cluster.send("t", [21])
    assert "processed twice" not in str((await cluster.admin.topics.restore("t", at, subscription="s")).notices)
    assert (await cluster.backlog(COPY, "s", 15), await cluster.backlog("t", "s", 1)) == (list(range(5, 20)), [21])


async def test_the_undo_of_a_forward_seek_makes_a_copy_although_the_topic_has_the_messages(cluster):
    await cluster.admin.topics.create("t")
    await cluster.admin.topics.policy("t", retention="1d")
    await cluster.admin.subscriptions.create("t", "s")
    await cluster.send("t", range(3))
    at = await cluster.moment()
    await cluster.admin.subscriptions.seek("t", "s", LATEST)
    assert (await cluster.admin.topics.restore("t", at, subscription="s")).topic == COPY
    assert (await cluster.backlog(COPY, "s", 3), await cluster.backlog("t", "s", 0)) == ([0, 1, 2], [])


async def test_a_skip_inside_a_batch_and_a_seek_backwards_are_undone(cluster):
    subscriptions = cluster.admin.subscriptions
    await cluster.admin.topics.create("t")
    await subscriptions.create("t", "s", type="queue")
    async with cluster.client.producer("t") as producer:
        await producer.send_many([b"%d" % number for number in range(10)])
    await subscriptions.skip("t", "s", count=2)
    at = await cluster.moment()
    await subscriptions.skip("t", "s", count=3)
    await cluster.admin.topics.restore("t", at, subscription="s")
    assert await cluster.backlog(COPY, "s", 3) == [2, 3, 4]
    at = await cluster.moment()
    await subscriptions.seek("t", "s", EARLIEST)
    assert (await cluster.admin.topics.restore("t", at, subscription="s")).in_place
    assert await cluster.backlog("t", "s", 5) == [5, 6, 7, 8, 9]


async def test_only_the_archived_objects_of_the_backlog_are_copied(cluster):
    await cluster.admin.tier.set(URL)
    await cluster.admin.topics.create(TOPIC)
    await cluster.admin.subscriptions.create(TOPIC, "s", type="queue")
    await cluster.policy(offload_after=0, local_retention=0, retention="1d")
    for _ in range(3):
        await cluster.publish(1)
        await cluster.evicted()
    await cluster.admin.subscriptions.skip(TOPIC, "s", count=3)
    at = await cluster.moment()
    await cluster.admin.topics.delete(TOPIC)
    assert (await cluster.admin.topics.restore(TOPIC, at, subscription="s", as_topic="u")).messages == 3
    assert (await cluster.admin.subscriptions.describe("u", "s")).backlog_messages == 3
    async with cluster.client.reader("u", stop=LATEST) as reader:
        assert [one.payload async for one in reader] == cluster.sent[2:]


async def test_a_wrong_name_and_a_missing_grant_change_nothing(cluster):
    topics, at = cluster.admin.topics, await with_backlog(cluster)
    await cluster.admin.subscriptions.delete("t", "s")
    await trim(cluster)
    with pytest.raises(SubscriptionNotFound, match="subscriptions=`s`"):
        await topics.restore("t", at, subscription="z")
    request = RestoreTopicAtRequest(topic="t", source_topic="t", subscription="s", at_us=int(at.timestamp() * 1e6))
    context = Context(Caller(), lambda _caller, _rule, resource: "no grant" if resource.topic == COPY else None)

    async def poll():
        while not (await cluster.broker._undo_admin.restore(request, context)).report.done:
            pass

    with pytest.raises(RpcError, match="no grant"):
        await poll()
    assert [one.subscription for one in await cluster.admin.subscriptions.list("t")] == ["other"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 24))])
async def test_after_a_random_history_each_lost_message_arrives_once(cluster, seed):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue", start=EARLIEST)
    model = Model(cluster, seed)
    await model.run(8)
    at, subscriptions = await cluster.moment(), cluster.admin.subscriptions
    await (subscriptions.seek("t", "s", LATEST) if seed % 4 == 3 else subscriptions.delete("t", "s"))
    if seed % 4 in (1, 2):
        await subscriptions.create("t", "other" if seed % 4 == 1 else "s", start=LATEST)
    actions = [model.publish, model.publish, model.abort, model.reshard, model.roll, model.restart]
    for _ in range(8):
        await model.random.choice(actions + [model.consume] * 2 * (seed % 4 >= 2))()
    restored, found = await cluster.admin.topics.restore("t", at, subscription="s"), []
    async with asyncio.timeout(20):
        for topic in {restored.topic, f"{NS}/t"}:
            while (await cluster.admin.subscriptions.describe(topic, "s")).backlog_messages:
                found += await cluster.backlog(topic, "s", 0)
    assert sorted(found) == sorted(model.waiting)


@pytest.mark.slow
async def test_cancelled_messages_become_due_in_a_copy_and_all_others_in_the_topic(cluster):
    await with_backlog(cluster)
    await cluster.send("t", [100], deliver_after=5)
    await cluster.send("t", [101], deliver_after=1000)
    at = await cluster.moment()
    await cluster.admin.subscriptions.skip("t.later", "schedule", count=1)
    await cluster.send("t", [102], deliver_after=0.1)
    assert await cluster.backlog("t", "s", 16) == [*range(5, 20), 102]
    with pytest.raises(OperationRefused, match="no such scheduled message"):
        await cluster.admin.topics.restore("t.later", await cluster.moment(), subscription="schedule")
    restored = await cluster.admin.topics.restore("t.later", at, subscription="schedule")
    assert (restored.messages, restored.scheduled_messages) == (0, 1)
    assert await cluster.backlog("t-schedule-restored", "s", 1) == [100]
    assert await cluster.numbers("t-schedule-restored") == [100]


async def test_an_unreadable_history_does_not_mean_that_nothing_was_cancelled(cluster, monkeypatch):
    async def unreadable(_shard):
        changes = LaterChanges()
        changes.is_complete = False
        return changes

    await cluster.send("t", [1], deliver_after=1000)
    at = await cluster.moment()
    await cluster.admin.subscriptions.skip("t.later", "schedule", count=1)
    monkeypatch.setattr("magnetar.broker.undo.old_shard.OldShard.later_changes", unreadable)
    restored = await cluster.admin.topics.restore("t.later", at, subscription="schedule")
    assert (restored.scheduled_messages, "in both topics" in str(restored.notices)) == (1, True)
