"""Dead letters that are published again: once, and only for the subscription in which they failed."""

from collections.abc import AsyncIterator
from unittest.mock import patch

import pytest

from magnetar.broker.broker import Broker
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.client import (
    EARLIEST,
    LATEST,
    Client,
    ClusterUnavailable,
    DeadLetter,
    InvalidArgument,
    Message,
    RedriveTarget,
    SubscriptionNotFound,
    TopicNotFound,
    connect,
)
from magnetar.client._admin import redrive
from testing.broker_world import PATIENCE_S, Cluster

DEAD = "jobs.q.dead"
JOBS = "public/default/jobs"


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def fail(client: Client, *payloads: bytes) -> None:
    """Publish messages that subscription `q` gives up, and that `audit` has acknowledged."""
    async with client.producer("jobs") as producer:
        for payload in payloads:
            await producer.send(payload, key="ann", properties={"from": "test"})
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST, dead_letter=DeadLetter()) as queue:
        for _ in payloads:
            await queue.dead_letter(await queue.receive(PATIENCE_S), "bad")
    async with client.stream_consumer("jobs", subscription="audit", start=EARLIEST) as audit:
        for _ in payloads:
            message = await audit.receive(PATIENCE_S)
        await audit.ack(message)


async def received(client: Client, subscription: str, count: int) -> list[Message]:
    """What the queue has. Fails if that is more than `count`."""
    async with client.queue_consumer("jobs", subscription=subscription) as queue:
        found = [await queue.receive(PATIENCE_S) for _ in range(count)]
        with pytest.raises(TimeoutError):
            await queue.receive(0.3)
        for message in found:
            await queue.ack(message)
    return found


@pytest.mark.slow
async def test_only_the_subscription_that_failed_gets_them_as_they_were(client: Client) -> None:
    await fail(client, b"1", b"2", b"3")
    await client.admin.subscriptions.create("jobs", "other", type="queue")
    planned = await client.admin.topics.redrive(DEAD, dry_run=True)
    assert (planned.messages, planned.targets) == (3, (RedriveTarget(JOBS, "q", 3),))
    first = await client.admin.topics.redrive(DEAD, count=1)
    assert first.targets == (RedriveTarget(JOBS, "q", 1),)
    assert (await client.admin.topics.redrive(DEAD)).messages == 2
    assert (await client.admin.topics.redrive(DEAD)).messages == 0
    messages = await received(client, "q", 3)
    assert [message.payload for message in messages] == [b"1", b"2", b"3"]
    assert {(message.key, tuple(message.properties.items())) for message in messages} == {("ann", (("from", "test"),))}
    await received(client, "other", 0)
    async with client.stream_consumer("jobs", subscription="audit") as audit, client.producer("jobs") as producer:
        await producer.send(b"new")
        assert (await audit.receive(PATIENCE_S)).payload == b"new"
    async with client.reader("jobs") as reader:
        assert [(await reader.receive(PATIENCE_S)).payload for _ in range(7)] == [
            *(b"123123"[i : i + 1] for i in range(6)),
            b"new",
        ]


@pytest.mark.slow
async def test_one_that_was_published_before_the_call_was_interrupted_is_stored_once(client: Client) -> None:
    await fail(client, b"1", b"2")
    with (
        patch.object(redrive.StreamConsumer, "ack_up_to", side_effect=InterruptedError),
        pytest.raises(InterruptedError),
    ):
        await client.admin.topics.redrive(DEAD)
    assert (await client.admin.topics.redrive(DEAD)).messages == 2
    await received(client, "q", 2)


@pytest.mark.parametrize("recreates", [False, True])
async def test_a_skipped_one_is_published_after_a_seek_back(client: Client, recreates: bool) -> None:
    await fail(client, b"1", b"2")
    await client.admin.topics.policy(DEAD, retention="1d")
    await client.admin.subscriptions.skip(DEAD, "redrive", count=1)
    await client.admin.topics.redrive(DEAD)
    if recreates:
        await client.admin.subscriptions.delete(DEAD, "redrive")
        await client.admin.subscriptions.create(DEAD, "redrive", start=EARLIEST)
    else:
        await client.admin.subscriptions.seek(DEAD, "redrive", EARLIEST)
    assert (await client.admin.topics.redrive(DEAD, count=1)).messages == 1
    async with client.reader("jobs", start=EARLIEST, stop=LATEST) as reader:
        assert [message.payload async for message in reader] == [b"1", b"2", b"2", b"1"]


@pytest.mark.slow
async def test_they_survive_the_owners_of_both_topics(cluster: Cluster, broker: Broker) -> None:
    second = await cluster.start_broker("broker2")
    async with connect(f"{broker.address},{second.address}", timeout=PATIENCE_S) as client:
        await fail(client, b"1", b"2")
        await client.admin.topics.redrive(DEAD, count=1)
        cluster.brokers.remove(broker)
        await broker.stop()
        assert (await client.admin.topics.redrive(DEAD)).messages == 1
        assert [message.payload for message in await received(client, "q", 2)] == [b"1", b"2"]


async def test_another_topic_gets_those_whose_subscription_is_gone(client: Client) -> None:
    await fail(client, b"1")
    await client.admin.subscriptions.delete("jobs", "q")
    with pytest.raises(SubscriptionNotFound, match=r"dead letter .* later dead letters stay in their topic.*to="):
        await client.admin.topics.redrive(DEAD)
    with pytest.raises(TopicNotFound):
        await client.admin.topics.redrive(DEAD, to="second")
    await client.admin.topics.create("second")
    redriven = await client.admin.topics.redrive(DEAD, to="second")
    assert redriven.targets == (RedriveTarget("public/default/second", None, 1),)
    async with client.stream_consumer("second", subscription="any", start=EARLIEST) as consumer:
        assert (await consumer.receive(PATIENCE_S)).payload == b"1"


async def test_it_waits_for_a_shard_whose_owner_does_not_answer(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fail(client, b"1", b"2")
    describe, silent = ShardOwners.describe, [None, None]

    async def after_a_while(owners: ShardOwners, request):
        return silent.pop() if silent else await describe(owners, request)

    monkeypatch.setattr(ShardOwners, "describe", after_a_while)
    monkeypatch.setattr(redrive, "WAIT_S", 0.01)
    assert (await client.admin.topics.redrive(DEAD)).messages == 2
    silent.append(None)
    monkeypatch.setattr(client, "_timeout_s", 0.0)
    with pytest.raises(ClusterUnavailable, match="dead letters may remain"):
        await client.admin.topics.redrive(DEAD)


async def test_what_is_no_dead_letter_needs_a_target(client: Client) -> None:
    await fail(client, b"1")
    async with client.producer(DEAD) as producer:
        await producer.send(b"by hand")
    with pytest.raises(InvalidArgument, match="do not say in which topic"):
        await client.admin.topics.redrive(DEAD)
    assert len(await received(client, "q", 1)) == 1
    with pytest.raises(SubscriptionNotFound, match="not a dead letter topic"):
        await client.admin.topics.redrive("jobs")
    with pytest.raises(InvalidArgument):
        await client.admin.topics.redrive(DEAD, to=DEAD)
