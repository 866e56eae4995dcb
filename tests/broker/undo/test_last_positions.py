"""Undoing a deletion repeats no work that was finished between the restored time and the deletion."""

from contextlib import suppress

import pytest
from broker.undo.test_restore_at import begun, with_backlog
from broker.undo.test_same_topic import cancel, published, schedule

from magnetar.broker.undo.old_shard import OldShard
from magnetar.client import LATEST, OperationRefused, TopicNotFound
from magnetar.ledger.client import ReadError
from testing.broker_world import eventually


async def work(cluster, count):
    """Acknowledges messages in transactions that also publish, and returns their numbers."""
    client, numbers = cluster.client, []
    async with client.queue_consumer("t", subscription="s") as queue, client.producer("out") as out:
        for _ in range(count):
            message = await queue.receive(timeout=20)
            async with client.transaction() as transaction:
                transaction.ack(message)
                transaction.send(out, message.payload)
            numbers.append(int(message.payload))
    return numbers


@pytest.mark.parametrize("between", ["nothing", "takeover", "split"])
@pytest.mark.parametrize("deleted", ["topic", "subscription", "both"])
async def test_each_message_is_processed_once(cluster, deleted, between):
    topics = cluster.admin.topics
    await with_backlog(cluster)
    at, done = await cluster.moment(), await work(cluster, 3)
    if between != "nothing":
        await (topics.split("t") if between == "split" else cluster.new_broker(crash=True))
    await cluster.send("t", range(20, 30))
    done += await work(cluster, 15)
    topics = cluster.admin.topics
    if deleted != "topic":
        await cluster.admin.subscriptions.delete("t", "s")
    if deleted != "subscription":
        await topics.delete("t")
    subscription = "s" if deleted == "subscription" else None
    assert (await topics.restore("t", at, subscription=subscription, last_positions=True)).notices == ()
    assert sorted(done + await cluster.backlog("t", "s", 7)) == list(range(5, 30))


async def test_a_notice_names_the_message_of_a_transaction_that_the_deletion_interrupted(cluster):
    client, at = cluster.client, await with_backlog(cluster)
    with suppress(TopicNotFound):  # The consumer may notice the deletion before it closes.
        async with client.queue_consumer("t", subscription="s") as queue, client.producer("out") as out:
            end = await begun(client, out, b"5", await queue.receive(timeout=20))
            [shard] = cluster.broker.served.of_topic("public/default/t")
            await eventually(lambda: shard.log.cursors["s"].holds)
            await queue.ack(await queue.receive(timeout=20))  # The earlier hold is now durable too.
            await cluster.admin.topics.delete("t")
            await end("abort")
    [notice] = (await cluster.admin.topics.restore("t", at, last_positions=True)).notices
    assert "first_offset=`5` last_offset=`5`" in notice
    assert sorted(await cluster.backlog("t", "s", 14)) == [5, *range(7, 20)]


async def test_a_notice_says_that_the_last_position_cannot_be_read(cluster, monkeypatch):
    at, states, seen = await with_backlog(cluster), OldShard._states, set()
    await work(cluster, 3)
    await cluster.admin.topics.delete("t")

    def only_once(shard, state):
        if shard in seen:
            raise ReadError(0, 0, {})
        seen.add(shard)
        return states(shard, state)

    monkeypatch.setattr(OldShard, "_states", only_once)
    restored = await cluster.admin.topics.restore("t", at, last_positions=True)
    assert any("last positions cannot be read" in notice for notice in restored.notices)
    assert sorted(await cluster.backlog("t", "s", 15)) == list(range(5, 20))


async def test_a_successor_with_the_same_name_does_not_lend_its_position(cluster):
    await with_backlog(cluster)
    at, done = await cluster.moment(), await work(cluster, 3)
    await cluster.admin.subscriptions.delete("t", "s")
    await cluster.admin.subscriptions.create("t", "s", type="queue", start=LATEST)
    copy = await cluster.admin.topics.restore("t", at, subscription="s", last_positions=True)
    assert sorted(done + await cluster.backlog(copy.topic, "s", 12)) == list(range(5, 20))


async def test_a_seek_before_the_deletion_is_undone_too(cluster):
    at = await with_backlog(cluster)
    await cluster.admin.subscriptions.seek("t", "s", LATEST)
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", at, last_positions=True)
    assert sorted(await cluster.backlog("t", "s", 15)) == list(range(5, 20))


@pytest.mark.parametrize("deleted", ["t", "t.later"])
async def test_a_cancelled_message_stays_cancelled(cluster, deleted):
    ids, at = await schedule(cluster, range(3)), await cluster.moment()
    assert await cancel(cluster, [ids[1]]) == [True]
    await cluster.admin.topics.delete(deleted)
    await cluster.admin.topics.restore(deleted, at, last_positions=True)
    assert await published(cluster) == [0, 2]


@pytest.mark.parametrize("subscription", [None, "s"])
async def test_what_still_exists_has_no_last_position(cluster, subscription):
    at = await with_backlog(cluster)
    with pytest.raises(OperationRefused, match="has not been deleted"):
        await cluster.admin.topics.restore("t", at, as_topic="u", subscription=subscription, last_positions=True)
