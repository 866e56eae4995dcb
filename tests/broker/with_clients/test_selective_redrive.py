"""A redrive of some dead letters leaves the others waiting, and each is republished once in the end."""

import asyncio
import random
import time
from unittest.mock import patch

import pytest

from magnetar.client import EARLIEST, LATEST, InvalidArgument, OperationRefused, RetriableError, connect
from magnetar.client._admin import redrive
from magnetar.client.consumer import StreamConsumer, core_of
from testing.broker_world import PATIENCE_S, eventually

DEAD = "jobs.q.dead"


@pytest.fixture
async def client(broker, monkeypatch):
    monkeypatch.setattr(redrive, "WAIT_S", 0.05)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("jobs")
        await client.admin.subscriptions.create("jobs", "q", type="queue")
        await client.admin.topics.create(DEAD)
        await client.admin.subscriptions.create(DEAD, "redrive", type="stream", start=EARLIEST)
        yield client


async def store(client, numbers, subscription="q"):
    """Stores dead letters whose reason depends on the number modulo 3. Returns their ids."""
    source = {"dead-letter.topic": "public/default/jobs", "dead-letter.subscription": subscription}
    async with client.producer(DEAD) as producer:
        receipts = [
            producer.send_nowait(
                b"%d" % n, key=f"k{n % 11}", properties={**source, "dead-letter.reason": f"Error{n % 3}: job {n}"}
            )
            for n in numbers
        ]
        return [await receipt for receipt in receipts]


async def republished(client, topic="jobs"):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [int(message.payload) async for message in reader]


async def waiting(client):
    return (await client.admin.subscriptions.describe(DEAD, "redrive")).backlog_messages


async def test_those_with_other_reasons_keep_waiting(client):
    topics = client.admin.topics
    await store(client, range(9))
    assert (await topics.redrive(DEAD, reason="Error2", dry_run=True)).messages == 3
    assert (await topics.redrive(DEAD, reason="Error2", count=2)).messages == 2
    assert (await topics.redrive(DEAD, reason="Error2")).messages == 1
    assert (await topics.redrive(DEAD, reason="Error2")).messages == 0
    assert (await topics.redrive(DEAD, dry_run=True)).messages == await waiting(client) == 6
    assert (await topics.redrive(DEAD, reason="Error1")).messages == 3
    assert (await topics.redrive(DEAD)).messages == 3
    assert (await republished(client), await waiting(client)) == ([2, 5, 8, 1, 4, 7, 0, 3, 6], 0)


async def test_an_id_that_matches_nothing_is_refused_before_anything_is_republished(client):
    topics, ids = client.admin.topics, await store(client, range(6))
    assert (await topics.redrive(DEAD, ids=[ids[4], str(ids[2])], dry_run=True)).messages == 2
    assert (await topics.redrive(DEAD, ids=[ids[4], str(ids[2]), ids[2]])).messages == 2
    for missing in (ids[2], f"{ids[0].shard}:6", "999:0"):
        with pytest.raises(InvalidArgument, match=f"no waiting dead letter.*`{missing}`"):
            await topics.redrive(DEAD, ids=[ids[1], missing])
    assert (await topics.redrive(DEAD, ids=[])).messages == 0
    assert (await topics.redrive(DEAD, ids=str(ids[3]))).messages == 1
    await topics.redrive(DEAD)
    assert await republished(client) == [2, 4, 3, 0, 1, 5]


async def test_invalid_selections_and_rates_are_refused(client):
    for options in ({"reason": ""}, {"reason": "a", "ids": ["1:1"]}, {"ids": [7]}, {"ids": ["1:1"] * 1001},
                    {"rate": 0}, {"rate": "fast"}):  # fmt: skip
        with pytest.raises(InvalidArgument):
            await client.admin.topics.redrive(DEAD, **options)


async def test_an_interrupted_selection_is_stored_once(client):
    topics, ids = client.admin.topics, await store(client, range(6))
    original = redrive.Redriving._acknowledge

    async def interrupted(self, positions, *, dry_run=False):
        if not dry_run:
            raise InterruptedError
        return await original(self, positions, dry_run=True)

    for first, second in (({"reason": "Error1"},) * 2, ({"ids": [ids[3]]}, {"ids": [ids[2], ids[3]]})):
        with patch.object(redrive.Redriving, "_acknowledge", interrupted), pytest.raises(InterruptedError):
            await topics.redrive(DEAD, **first)
        assert (await topics.redrive(DEAD, **second)).messages == 2
    assert await republished(client) == [1, 4, 3, 2]


async def test_a_selection_can_pass_over_a_dead_letter_that_cannot_be_republished(client):
    await store(client, [0])
    await store(client, [1], subscription="gone")
    await store(client, [2])
    with pytest.raises(Exception, match="was not republished"):
        await client.admin.topics.redrive(DEAD)
    await client.admin.topics.redrive(DEAD, reason="Error2")
    assert (await republished(client), await waiting(client)) == ([0, 2], 1)


@pytest.mark.slow
async def test_the_rate_holds_and_later_dead_letters_are_left_for_the_next_redrive(client):
    await client.admin.topics.split(DEAD)
    await store(client, range(60))
    times = []

    def note(messages):
        times.append((time.monotonic(), messages))

    began = time.monotonic()
    running = asyncio.create_task(client.admin.topics.redrive(DEAD, rate="50/s", progress=note))
    await eventually(lambda: bool(times))
    await store(client, range(60, 70))
    assert ((await running).messages, await waiting(client)) == (60, 10)
    assert all(messages <= 50 * (at - began) + 10 for at, messages in times)


async def test_it_does_not_claim_to_be_done_while_it_cannot_read(client, monkeypatch):
    await store(client, range(3))
    async with client.stream_consumer(DEAD, subscription="redrive") as other:
        await other.receive(PATIENCE_S)
        monkeypatch.setattr(redrive, "STANDBY_S_MAX", 0.2)
        with pytest.raises(RetriableError, match="another consumer"):
            await client.admin.topics.redrive(DEAD, reason="Error1")
    await client.admin.subscriptions.pause(DEAD, "redrive")
    with pytest.raises(OperationRefused, match="subscriptions resume"):
        await client.admin.topics.redrive(DEAD, reason="Error1")


@pytest.mark.parametrize(
    "count", [pytest.param(3000, marks=pytest.mark.slow), pytest.param(150_000, marks=pytest.mark.long)]
)
async def test_each_of_many_is_republished_once_across_splits_and_restarts(cluster, client, count):
    topics, ids = client.admin.topics, await store(client, range(count // 2))
    await topics.split(DEAD)
    ids += await store(client, range(count // 2, count))
    chosen = random.Random(1).sample(range(0, count, 3), 5)
    assert (await topics.redrive(DEAD, ids=[ids[n] for n in chosen])).messages == 5
    assert (await topics.redrive(DEAD, reason="Error1")).messages == count // 3
    await cluster.brokers.pop().stop()
    async with connect((await cluster.start_broker()).address, timeout=PATIENCE_S) as again:
        assert (await again.admin.topics.redrive(DEAD, reason="Error0")).messages == count // 3 - 5
        assert (await again.admin.topics.redrive(DEAD)).messages == count // 3
        assert (sorted(await republished(again)), await waiting(again)) == (list(range(count)), 0)


@pytest.mark.parametrize("dry_run", [False, True])
async def test_dead_letters_that_arrive_just_after_a_wait_has_ended_are_not_missed(client, monkeypatch, dry_run):
    await store(client, range(30))
    receive_batch, calls = StreamConsumer.receive_batch, []

    async def late(consumer, *arguments):
        calls.append(consumer)
        if len(calls) > 1:
            return await receive_batch(consumer, *arguments)
        await eventually(lambda: all(one.is_caught_up for one in core_of(consumer).all_fetchers))
        return []

    monkeypatch.setattr(StreamConsumer, "receive_batch", late)
    selection = {} if dry_run else {"reason": "Error0"}
    assert (await client.admin.topics.redrive(DEAD, dry_run=dry_run, **selection)).messages == (30 if dry_run else 10)
