"""A topic whose deletion is undone still knows its producers, and the ids of its scheduled messages."""

import asyncio

import pytest
from broker.undo.test_restore_at import NS, begun

from magnetar.broker.undo.new_shard import NewShard
from magnetar.client import AlreadyExists, OperationRefused


async def load(cluster, count):
    async with cluster.client.producer("t", name="loader") as producer:
        for number in range(count):
            await producer.send(b"%d" % number, key=f"k{number}", sequence=number)


async def undelete(cluster, at=None, **options):
    at = at or await cluster.moment()
    await cluster.admin.topics.delete("t")
    return await cluster.admin.topics.restore("t", at, **options)


@pytest.mark.parametrize("between", ["nothing", "restart", "split"])
async def test_a_repeated_load_and_a_repeated_key_are_stored_once(cluster, between):
    await load(cluster, 5)
    await cluster.send("t", [-1], idempotency_key="once")
    at = await cluster.moment()
    if between != "nothing":
        await (cluster.new_broker() if between == "restart" else cluster.admin.topics.split("t"))
    await load(cluster, 10)
    assert (await undelete(cluster, at)).notices == ()
    await load(cluster, 11)
    await undelete(cluster)
    await load(cluster, 12)
    await cluster.send("t", [-1], idempotency_key="once")
    assert sorted(await cluster.numbers("t")) == list(range(-1, 12))


async def test_a_producer_can_send_the_messages_again_that_are_missing(cluster):
    await load(cluster, 2)
    await cluster.roll("t")
    oldest = (await cluster.admin.topics.describe("t")).shards[0].segments[0].ledger
    await load(cluster, 4)
    await cluster.new_broker()
    at = await cluster.moment()
    await cluster.admin.topics.delete("t")
    for bookie in cluster.bookies.values():
        assert await bookie.collector._delete(oldest, 0)
    found = await cluster.admin.topics.restore("t", at, accept_loss=True)
    assert (found.lost_messages, "named producers" in found.notices[0]) == (2, True)
    await load(cluster, 2)
    assert await cluster.numbers("t") == [2, 3, 0, 1]


async def test_a_second_attempt_knows_that_the_first_has_left_out_a_message(cluster, monkeypatch):
    await load(cluster, 1)
    async with cluster.client.producer("t") as producer:
        end = await begun(cluster.client, producer, b"-1")
        at = await cluster.moment()
        await cluster.admin.topics.delete("t")
        await end("abort")

    async def failing(*_):
        raise TimeoutError

    with monkeypatch.context() as patch:
        patch.setattr(NewShard, "finish", failing)
        with pytest.raises(OperationRefused):
            await cluster.admin.topics.restore("t", at)
    assert "named producers" in (await cluster.admin.topics.restore("t", at)).notices[0]


async def schedule(cluster, numbers, topic="t"):
    async with cluster.client.producer(topic) as producer:
        return [str(await producer.send(b"%d" % n, key=f"k{n}", deliver_after=1000)) for n in numbers]


async def cancel(cluster, ids, topic="t"):
    async with cluster.client.producer(topic) as producer:
        return [await producer.cancel(one) for one in ids]


async def published(cluster, topic="t"):
    cluster.ahead_us = 2000_000_000
    async with asyncio.timeout(20):
        while (await cluster.admin.subscriptions.describe(f"{topic}.later", "schedule")).backlog_messages:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return sorted(await cluster.numbers(topic))


async def test_all_schedules_are_united_and_their_ids_cancel_after_two_restores(cluster):
    topics = cluster.admin.topics
    await topics.create("t", shards=2)
    ids, at = await schedule(cluster, range(4)), await cluster.moment()
    for first in (4, 8):
        await topics.delete("t.later")
        await topics.split("t", (await topics.describe("t")).shards[-1].shard)
        ids += await schedule(cluster, range(first, first + 4))
    assert (await topics.delete("t", dry_run=True)).scheduled_messages == 4
    assert (await undelete(cluster, at)).scheduled_messages == 12
    assert await cancel(cluster, [ids[0], ids[5], ids[5]]) == [True, True, False]
    ids += await schedule(cluster, [12, 13])
    assert (await undelete(cluster)).scheduled_messages == 12
    assert await cancel(cluster, [ids[0], ids[1], ids[10], ids[12]]) == [False, True, True, True]
    assert await published(cluster) == [2, 3, 4, 6, 7, 8, 9, 11, 13]
    assert (await cluster.admin.cluster.health(fresh=True)).problems == ()


async def test_an_id_from_after_the_copy_cancels_nothing_in_the_copy(cluster):
    await schedule(cluster, [0])
    await cluster.admin.topics.restore("t", await cluster.moment(), as_topic="u")
    await schedule(cluster, [1], "u")
    assert await cancel(cluster, await schedule(cluster, [2]), "u") == [False]


async def test_a_deleted_schedule_returns_to_its_topic(cluster):
    topics, ids = cluster.admin.topics, await schedule(cluster, range(3))
    at = await cluster.moment()
    await topics.delete("t.later")
    ids += await schedule(cluster, [3, 4])
    assert await cancel(cluster, [ids[4]]) == [True]
    with pytest.raises(AlreadyExists, match="delete this schedule too"):
        await topics.restore("t.later", at)
    await topics.delete("t.later")
    assert (await topics.restore("t.later", at)).scheduled_messages == 4
    assert (await topics.restore("t", at, as_topic="u", dry_run=True)).scheduled_messages == 4, "none counts twice"
    assert await cancel(cluster, [ids[1]]) == [True]
    assert (await published(cluster), await topics.list()) == ([0, 2, 3], [f"{NS}/t", f"{NS}/t.later"])
