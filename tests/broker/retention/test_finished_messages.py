"""A topic keeps its finished messages, and a new subscription starts after them."""

import asyncio
import logging
import os
import sys
from datetime import timedelta

import pytest

from magnetar.broker.retention import yielding_task
from magnetar.client import EARLIEST, LATEST, UNFINISHED, InvalidArgument, OperationRefused, connect
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.store import Delete, Put
from testing.broker_world import PATIENCE_S, eventually
from testing.released_version import released_environment, released_server

TOPIC = "public/default/jobs"
DAY_US = 86_400_000_000


async def send(client, numbers, topic=TOPIC):
    async with client.producer(topic) as producer:
        for number in numbers:
            await producer.send(b"%d" % number, key=str(number))


async def work(client, name, count, topic=TOPIC, **options):
    """Acknowledges `count` messages, which must be the whole backlog, and returns their numbers."""
    async with client.queue_consumer(topic, subscription=name, **options) as queue:
        assert (await client.admin.subscriptions.describe(topic, name)).backlog_messages == count
        messages = [await queue.receive(timeout=PATIENCE_S) for _ in range(count)]
        await asyncio.gather(*map(queue.ack, messages))
    return sorted(int(message.payload) for message in messages)


async def first_offset_after_trim(broker, topic=TOPIC):
    [shard] = [one for one in broker.served if one.topic == topic]
    shard.log.leave_bookies([name for ledger in shard.log._shard.ledgers.values() for name in ledger.bookies()])
    await eventually(lambda: shard.log.is_idle and all(one.messages for one in shard.log.record.segments))
    await shard.follow_policy()
    await broker.yielding.round()
    await eventually(lambda: not shard.log.trimmer._busy)
    await shard.log.trim()
    await eventually(lambda: not shard.log.trimmer._busy)
    return shard.log.start_offset


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def test_the_first_subscription_gets_everything_and_a_later_one_only_what_is_unfinished(client, caplog):
    await send(client, range(3))
    assert await work(client, "first", 3) == [0, 1, 2]
    await send(client, [3])
    with caplog.at_level(logging.INFO, "magnetar.client"):
        assert await work(client, "renamed", 1) == [3]
    assert "the new subscription begins after 3 of the stored messages" in caplog.text
    assert await work(client, "history", 4, start=EARLIEST) == [0, 1, 2, 3]
    assert await work(client, "news", 0, start=LATEST) == []
    with pytest.raises(InvalidArgument, match="only a new subscription"):
        await client.admin.subscriptions.seek(TOPIC, "news", UNFINISHED)


@pytest.mark.parametrize("ending", ["stop", "kill"])
@pytest.mark.parametrize("event", ["delete", "seek", "earliest"])
async def test_messages_stay_finished_at_the_next_owner(cluster, broker, client, event, ending):
    await send(client, range(3))
    await work(client, "first", 3)
    await send(client, [3])
    subscriptions = client.admin.subscriptions
    if event == "delete":
        await subscriptions.delete(TOPIC, "first")
    elif event == "seek":
        await subscriptions.seek(TOPIC, "first", EARLIEST)
    else:
        await subscriptions.create(TOPIC, "history", start=EARLIEST)
    if ending == "stop":
        await broker.stop()
    else:
        await cluster.kill(broker)
        await cluster.end_session(broker)
    async with connect((await cluster.start_broker("next")).address, timeout=PATIENCE_S) as later:
        assert await work(later, "second", 1) == [3]


async def finish(client, name, count, left, **options):
    """Receives `count` messages, and acknowledges all but those with the numbers in `left`."""
    async with client.queue_consumer(TOPIC, subscription=name, **options) as queue:
        messages = [await queue.receive(timeout=PATIENCE_S) for _ in range(count)]
        await asyncio.gather(*(queue.ack(one) for one in messages if int(one.payload) not in left))


@pytest.mark.parametrize("ending", ["none", "stop", "kill"])
@pytest.mark.parametrize("event", ["rename", "delete"])
async def test_a_job_that_keeps_failing_does_not_make_a_new_queue_repeat_later_ones(
    cluster, broker, client, event, ending
):
    await send(client, range(10))
    await client.admin.subscriptions.create(TOPIC, "other")
    await finish(client, "first", 10, {1, 5})
    await finish(client, "other", 10, {5, 7})
    if event == "delete":
        await client.admin.subscriptions.create(TOPIC, "history", start=EARLIEST)
        for name in "first", "other", "history":
            await client.admin.subscriptions.delete(TOPIC, name)
    await send(client, [10])
    if ending == "stop":
        await broker.stop()
    elif ending == "kill":
        await cluster.kill(broker)
        await cluster.end_session(broker)
    owner = broker if ending == "none" else await cluster.start_broker("next")
    async with connect(owner.address, timeout=PATIENCE_S) as later:
        assert await work(later, "second", 4) == [1, 5, 7, 10]
        assert await work(later, "all", 11, start=EARLIEST) == list(range(11))


async def test_a_new_queue_gets_what_a_filter_has_skipped_ahead_of_its_consumers(client):
    async with client.producer(TOPIC) as producer:
        for number, kind in enumerate("abab"):
            await producer.send(b"%d" % number, properties={"kind": kind})
    await finish(client, "first", 2, {0, 2}, where={"kind": "a"})
    assert await work(client, "second", 4) == [0, 1, 2, 3]


async def test_a_new_subscription_gets_the_unfinished_messages_of_split_and_merged_shards(client):
    await send(client, range(4))
    await work(client, "first", 4)
    await send(client, range(4, 8))
    await client.admin.topics.split(TOPIC)
    await send(client, range(8, 12))
    shards = (await client.admin.topics.describe(TOPIC)).shards
    await client.admin.topics.merge(TOPIC, [shard.shard for shard in shards if shard.state == "OPEN"])
    await send(client, [12])
    await client.admin.subscriptions.delete(TOPIC, "first")
    assert await work(client, "second", 9, key_ordered=True) == list(range(4, 13))


async def test_finished_messages_stay_for_seven_days(cluster, broker, client):
    await send(client, range(3))
    await work(client, "first", 3)
    policy = await client.admin.topics.policy(TOPIC)
    assert (policy.retention, policy.sources["retention"]) == (timedelta(days=7), "default")
    assert (await client.admin.topics.describe(TOPIC)).oldest is not None
    [shard] = broker.served
    for days, offset in ((6.9, 0), (7.1, 3)):
        shard.log.trimmer.time_us = lambda days=days: cluster.now_us() + int(days * DAY_US)
        assert await first_offset_after_trim(broker) == offset


@pytest.mark.parametrize(
    ("topic", "policy"), [(TOPIC, {"retention": 0}), (TOPIC, {"erase_deleted": "on"}), ("public/pipelines/p", {})]
)
async def test_some_topics_delete_finished_messages_at_once(broker, client, topic, policy):
    await client.admin.topics.create(topic)
    await client.admin.topics.policy(topic, **policy)
    await send(client, range(3), topic)
    assert await first_offset_after_trim(broker, topic) == 0
    await work(client, "first", 3, topic)
    assert await first_offset_after_trim(broker, topic) == 3


@pytest.mark.parametrize(
    ("policy", "is_finished", "offset"), [({}, True, 3), ({}, False, 0), ({"retention": "7d"}, True, 0)]
)
async def test_only_the_default_yields_and_only_finished_messages(
    broker, client, monkeypatch, policy, is_finished, offset
):
    await send(client, range(3))
    await client.admin.topics.policy(TOPIC, **policy)
    if is_finished:
        await work(client, "first", 3)
    assert await first_offset_after_trim(broker) == 0
    monkeypatch.setattr(yielding_task, "fullest", lambda bookies: 0.9)
    assert await first_offset_after_trim(broker) == offset
    await broker.yielding.round()
    assert [TOPIC in notice for notice in broker.yielding.notices()] == [True] * bool(offset)


async def check_old_level(client):
    """A topic without a retention gives the stored jobs to its first worker, and one with a retention refuses."""
    await send(client, range(3))
    assert await work(client, "first", 3) == [0, 1, 2]
    await client.admin.topics.policy(TOPIC, retention="7d")
    assert await work(client, "first", 0) == []
    with pytest.raises(OperationRefused, match="level --raise"):
        await work(client, "renamed", 0)
    with pytest.raises(OperationRefused, match="level --raise"):
        await client.admin.subscriptions.create(TOPIC, "renamed")


async def test_level_12_stores_nothing_new_and_raising_it_turns_on_the_defaults(cluster):
    keyspace = cluster.keyspace
    await cluster.store.txn([], [Put(keyspace.level(), encode_counter(12)), Delete(keyspace.undo())])
    broker = await cluster.start_broker()
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await check_old_level(client)
        await client.admin.subscriptions.seek(TOPIC, "first", LATEST)
        [shard] = broker.served
        assert shard.log._cursors.table.finished_mark == 0
        assert (await broker.topics.subscriptions.get(TOPIC, "first")).start.value != "unfinished"
        await client.admin.cluster.raise_level()
        assert await work(client, "renamed", 0) == []
        assert (await client.admin.cluster.undo_window()).period_s == 86_400


@pytest.mark.system
async def test_a_broker_of_the_last_release_neither_skips_nor_repeats_a_history(tmp_path):
    with released_server(released_environment(tmp_path / "released"), tmp_path / "data") as address:
        async with connect(address, timeout=PATIENCE_S) as client:
            await check_old_level(client)


@pytest.mark.system
async def test_a_client_of_the_last_release_does_not_repeat_what_the_default_keeps(broker, client, tmp_path):
    await send(client, range(3))
    await work(client, "first", 3)
    await send(client, [3])
    program = (
        "from magnetar.client.sync import connect\n"
        f"with connect('{broker.address}') as c, c.queue_consumer('jobs', subscription='old', start='earliest'): pass"
    )
    environment = os.environ | released_environment(tmp_path / "released")
    assert await (await asyncio.create_subprocess_exec(sys.executable, "-c", program, env=environment)).wait() == 0
    assert await work(client, "old", 1) == [3]
