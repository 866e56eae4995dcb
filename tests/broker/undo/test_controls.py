"""Restarts, seeks and restores keep a subscription's newest pause and limits."""

from dataclasses import replace

from magnetar.client import EARLIEST, LATEST

TOPIC = "public/default/t"


async def with_queue(cluster):
    await cluster.admin.topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", start=EARLIEST)
    await cluster.send("t", range(3))
    return cluster.admin.subscriptions


async def controls(cluster, topic="t"):
    found = await cluster.admin.subscriptions.describe(topic, "s")
    return found.paused is not None, found.rate, found.concurrency


async def test_they_survive_a_crash_and_the_loss_of_the_metadata(cluster):
    subscriptions = await with_queue(cluster)
    await subscriptions.pause("t", "s")
    await subscriptions.limit("t", "s", rate=5, concurrency=2, per_key=3)
    await cluster.new_broker(crash=True)
    assert await controls(cluster) == (True, 5, 2)
    await cluster.rebuild()
    assert await controls(cluster) == (True, 5, 2)
    assert (await cluster.admin.subscriptions.describe("t", "s")).per_key == 3


async def test_a_seek_and_its_undo_neither_end_a_pause_nor_revive_one(cluster):
    subscriptions = await with_queue(cluster)
    before = await cluster.moment()
    await subscriptions.pause("t", "s")
    await subscriptions.limit("t", "s", rate=500)
    during = await cluster.moment()
    await subscriptions.seek("t", "s", LATEST)
    await cluster.moment()
    found = await cluster.admin.topics.restore("t", before, subscription="s")
    assert await controls(cluster) == await controls(cluster, found.topic) == (True, 500, None)
    assert sum("s is paused in" in notice for notice in found.notices) == 2
    await subscriptions.resume("t", "s")
    await cluster.admin.topics.delete(found.topic)
    await cluster.moment()
    found = await cluster.admin.topics.restore("t", during, subscription="s")
    assert await controls(cluster) == await controls(cluster, found.topic) == (False, 500, None)
    assert await cluster.backlog(found.topic, "s", 3) == [0, 1, 2]


async def test_a_deleted_subscription_or_topic_returns_with_its_last_ones(cluster):
    subscriptions = await with_queue(cluster)
    await cluster.admin.topics.policy("t", retention="1d")
    at = await cluster.moment()
    await subscriptions.pause("t", "s")
    await subscriptions.limit("t", "s", concurrency=2)
    await subscriptions.delete("t", "s")
    await cluster.moment()
    assert (await cluster.admin.topics.restore("t", at, subscription="s")).in_place
    assert await controls(cluster) == (True, None, 2)
    assert (await subscriptions.describe("t", "s")).type == "queue"
    at = await cluster.moment()
    await cluster.admin.topics.delete("t")
    await cluster.admin.topics.restore("t", at)
    assert await controls(cluster) == (True, None, 2)


async def test_a_merge_adds_those_of_the_later_topic(cluster):
    await (await with_queue(cluster)).limit("t", "s", rate=5, concurrency=2, per_key=3)
    at = await cluster.moment()
    await cluster.admin.topics.delete("t")
    subscriptions = await with_queue(cluster)
    await subscriptions.pause("t", "s")
    await subscriptions.limit("t", "s", rate=7)
    await cluster.moment()
    await cluster.admin.topics.restore("t", at, last_positions=True, merge=True)
    assert await controls(cluster) == (True, 7, 2)
    assert (await subscriptions.describe("t", "s")).per_key == 3


async def test_a_subscription_does_not_expire_right_after_a_long_pause(cluster):
    subscriptions, records = await with_queue(cluster), cluster.broker.topics.subscriptions
    record = await records.get(TOPIC, "s")
    assert await records.replace(record, replace(record, used_us=1))
    await subscriptions.pause("t", "s")
    assert (await records.get(TOPIC, "s")).used_us == 0
