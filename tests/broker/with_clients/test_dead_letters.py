"""Messages of a queue that are given up: copied once to their dead letter topic, through crashes and seeks."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, NoReturn

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import (
    EARLIEST,
    Backoff,
    Client,
    ClusterUnavailable,
    DeadLetter,
    InvalidArgument,
    MagnetarError,
    Message,
    MessageBatch,
    MessageTooLarge,
    QueueConsumer,
    connect,
)
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client._fetcher.dead_letter_producer import DeadLetters
from magnetar.client._fetcher.queue_fetcher import QueueFetcher
from magnetar.client.consumer import topic_consumer_of
from testing.broker_world import PATIENCE_S, Cluster, eventually

DEAD = "jobs.q.dead"


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def publish(client: Client, *payloads: bytes, key: str | None = None) -> None:
    async with client.producer("jobs") as producer:
        for payload in payloads:
            await producer.send(payload, key=key, properties={"from": "test"})


def give_up_at_once(client: Client) -> QueueConsumer:
    """What is given back comes again at once, also if its copy is not stored."""
    queue = client.queue_consumer("jobs", subscription="q", start=EARLIEST, dead_letter=DeadLetter(after=1))
    letters = topic_consumer_of(queue).letters
    assert letters is not None
    letters._delay_s = 0.0
    return queue


async def backlog(client: Client, topic: str, subscription: str) -> int:
    return (await client.admin.subscriptions.describe(topic, subscription)).backlog_messages


async def dead_letters(client: Client, count: int) -> list[Message]:
    """All that are there. Fails if there are others than `count`."""
    async with client.reader(DEAD) as reader:
        found = [await reader.receive(PATIENCE_S) for _ in range(count)]
        with pytest.raises(TimeoutError):
            await reader.receive(0.2)
    return found


async def test_a_message_that_keeps_failing_is_copied_with_its_history(client: Client) -> None:
    await publish(client, b"bad", b"good", key="ann")
    tried = []
    queue = client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, key_ordered=True, redelivery=Backoff(0, 0), dead_letter=DeadLetter(3)
    )
    async with queue:

        async def handle(message: Message) -> None:
            tried.append(message.payload)
            if message.payload == b"bad":
                raise ValueError("no such job")
            queue.stop()

        await queue.run(handle, stop_on=())
    assert tried == [b"bad"] * 3 + [b"good"]
    (letter,) = await dead_letters(client, 1)
    shard = (await client.admin.topics.describe("jobs")).shards[0].shard
    assert (letter.payload, letter.key) == (b"bad", "ann")
    properties = dict(letter.properties)
    assert properties.pop("dead-letter.time") > "2"
    assert properties == {
        "from": "test",
        "dead-letter.topic": "public/default/jobs",
        "dead-letter.subscription": "q",
        "dead-letter.id": f"{shard}:0",
        "dead-letter.deliveries": "3",
        "dead-letter.reason": "ValueError: no such job",
    }
    assert await backlog(client, "jobs", "q") == 0
    assert await backlog(client, DEAD, "redrive") == 1


async def test_a_message_can_be_given_up_at_once(client: Client) -> None:
    await publish(client, b"1", b"2")
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST, dead_letter=DeadLetter()) as queue:
        message = await queue.receive(PATIENCE_S)
        await queue.dead_letter(message, "unknown customer")
        await queue.dead_letter(message, "it is done already")
        async with await queue.receive(PATIENCE_S) as second:
            with pytest.raises(InvalidArgument, match="reason"):
                queue.dead_letter(second, 404)  # type: ignore[arg-type]
            await queue.dead_letter(second, KeyError())
    letters = await dead_letters(client, 2)
    assert [letter.properties["dead-letter.reason"] for letter in letters] == ["unknown customer", "KeyError"]
    [cause] = await client.admin.subscriptions.explain(DEAD, "redrive")
    assert (cause.code, cause.messages) == ("dead-letters", 2)
    assert "topics redrive" in cause.remedy
    assert await backlog(client, "jobs", "q") == 0
    async with client.queue_consumer("jobs", subscription="other", start=EARLIEST) as queue:
        with pytest.raises(InvalidArgument, match="dead_letter=DeadLetter"):
            queue.dead_letter(await queue.receive(PATIENCE_S))


async def test_a_copy_that_was_not_acknowledged_is_stored_once_when_it_is_repeated(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(client, b"bad")
    given_up = asyncio.Event()

    def crash(source: QueueFetcher, batch: MessageBatch, index: int) -> NoReturn:
        given_up.set()
        raise MagnetarError("the process ended")

    with monkeypatch.context() as patch:
        patch.setattr(QueueFetcher, "acknowledge_aside", crash)
        async with give_up_at_once(client) as queue:
            await queue.nack(await queue.receive(PATIENCE_S))
            await given_up.wait()
    async with give_up_at_once(client) as queue:
        message = await queue.receive(PATIENCE_S)
        assert message.redelivery_count == 1
        await queue.dead_letter(message)
    await dead_letters(client, 1)
    assert await backlog(client, "jobs", "q") == 0


async def test_what_fails_again_after_a_seek_is_copied_again(client: Client) -> None:
    await publish(client, b"bad")
    async with give_up_at_once(client) as queue:
        for _ in range(2):
            message = await queue.receive(PATIENCE_S)
            await queue.dead_letter(message)
            await queue.seek(message.id)
        await queue.dead_letter(await queue.receive(PATIENCE_S))
    await dead_letters(client, 3)


async def test_a_message_that_took_its_consumers_with_it_is_not_tried_again(client: Client) -> None:
    await publish(client, b"killer", b"good")
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST, redelivery=Backoff(0, 0)) as queue:
        failed = 0
        while failed < 3:
            message = await queue.receive(PATIENCE_S)
            if message.payload == b"killer":
                await queue.nack(message)
                failed += 1
    async with give_up_at_once(client) as queue:
        message = await queue.receive(PATIENCE_S)
        assert message.payload == b"good"
        queue.ack(message)
    (letter,) = await dead_letters(client, 1)
    assert (letter.payload, letter.properties["dead-letter.deliveries"]) == (b"killer", "3")


async def test_messages_of_a_key_wait_until_the_copy_of_a_failed_one_is_stored(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(client, b"bad", b"next", key="ann")
    publishing, stored, publish_copy = asyncio.Event(), asyncio.Event(), DeadLetters._publish

    async def slow(*arguments: Any) -> None:
        publishing.set()
        await stored.wait()
        await publish_copy(*arguments)

    monkeypatch.setattr(DeadLetters, "_publish", slow)
    settings = DeadLetter(after=1)
    async with client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, key_ordered=True, dead_letter=settings
    ) as queue:
        await queue.nack(await queue.receive(PATIENCE_S))
        await publishing.wait()
        with pytest.raises(TimeoutError):
            await queue.receive(0.3)
        stored.set()
        message = await queue.receive(PATIENCE_S)
        assert (message.payload, message.redelivery_count) == (b"next", 0)
        # Given up while the consumer closes: that waits for the copy.
        queue.nack(message)
    assert [letter.payload for letter in await dead_letters(client, 2)] == [b"bad", b"next"]


async def test_a_message_whose_copy_fails_comes_again(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await publish(client, b"bad")
    async with give_up_at_once(client) as queue:
        with monkeypatch.context() as patch:
            patch.setattr(DeadLetters, "_publish", fail)
            with pytest.raises(MessageTooLarge):
                await queue.dead_letter(await queue.receive(PATIENCE_S))
            message = await queue.receive(PATIENCE_S)
            assert message.redelivery_count == 1
        await queue.dead_letter(message)
    await dead_letters(client, 1)


async def fail(*_arguments: object) -> NoReturn:
    raise MessageTooLarge("the copy is too large")


async def test_a_message_that_is_never_acknowledged_in_time_is_given_up(client: Client) -> None:
    await publish(client, b"slow")
    async with client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, dead_letter=DeadLetter(after=1), ack_timeout=0.1
    ) as queue:
        await queue.receive(PATIENCE_S)
        (letter,) = await dead_letters(client, 1)
    assert letter.properties["dead-letter.reason"] == "it was not acknowledged in time"
    assert await backlog(client, "jobs", "q") == 0


async def test_a_dead_letter_topic_that_was_deleted_is_created_again(client: Client) -> None:
    await publish(client, b"bad")
    async with give_up_at_once(client) as queue:
        await client.admin.topics.delete(DEAD)
        await queue.dead_letter(await queue.receive(PATIENCE_S))
    assert await backlog(client, DEAD, "redrive") == 1


async def test_a_dead_letter_survives_the_owner_of_its_message(cluster: Cluster, broker: Broker) -> None:
    second = await cluster.start_broker("broker2")
    async with connect(f"{broker.address},{second.address}", timeout=PATIENCE_S) as client:
        await publish(client, b"bad", b"good")
        async with give_up_at_once(client) as queue:
            given_up = queue.dead_letter(await queue.receive(PATIENCE_S))
            owner = next(broker for broker in cluster.brokers if len(broker.served))
            cluster.brokers.remove(owner)
            await owner.stop()
            await given_up
            message = await queue.receive(PATIENCE_S)
            assert message.payload == b"good"
            await queue.ack(message)
        await dead_letters(client, 1)
        assert await backlog(client, "jobs", "q") == 0


async def test_wrong_names_and_numbers_are_refused(client: Client) -> None:
    for wrong in (lambda: DeadLetter(after=0), lambda: DeadLetter(topic="a b"), lambda: DeadLetter("5")):  # type: ignore[arg-type]
        with pytest.raises(InvalidArgument):
            wrong()
    with pytest.raises(InvalidArgument, match="same consumer"):
        client.queue_consumer("jobs", subscription="q", dead_letter=DeadLetter(topic="jobs"))
    with pytest.raises(InvalidArgument, match=r"too long.*DeadLetter\(topic=\)"):
        client.queue_consumer("j" * 200, subscription="q" * 100, dead_letter=DeadLetter())


async def test_a_message_whose_time_was_over_can_still_be_given_up(client: Client) -> None:
    await publish(client, b"slow")
    queue = client.queue_consumer(
        "jobs", subscription="q", start=EARLIEST, ack_timeout=0.05, redelivery=Backoff(60, 60), dead_letter=DeadLetter()
    )
    async with queue:
        message = await queue.receive(PATIENCE_S)
        source = message.batch.source
        assert isinstance(source, AckTimeoutFetcher)
        await eventually(lambda: not source.is_held(message.batch, message.index))
        await queue.dead_letter(message, "no such customer")
        assert await backlog(client, "jobs", "q") == 0
    (letter,) = await dead_letters(client, 1)
    assert letter.properties["dead-letter.reason"] == "no such customer"


async def test_a_dead_letter_whose_consumer_has_failed_does_not_keep_it_from_closing(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await publish(client, b"bad")
    copying, failed = asyncio.Event(), asyncio.Event()

    async def fail_later(*_arguments: object) -> None:
        copying.set()
        await failed.wait()

    monkeypatch.setattr(DeadLetters, "_publish", fail_later)
    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST, dead_letter=DeadLetter()) as queue:
        given_up = queue.dead_letter(await queue.receive())
        await copying.wait()
        [fetcher] = queue._core.subscription_fetchers
        fetcher.abandon()
        failed.set()
        async with asyncio.timeout(5):
            with pytest.raises(ClusterUnavailable):
                await given_up


@pytest.mark.parametrize("method", ["nack", "postpone", "dead_letter"])
async def test_a_refusal_that_the_handler_cannot_see_keeps_the_message(client, monkeypatch, method) -> None:
    await publish(client, b"job")
    loop, reported = asyncio.get_running_loop(), []
    monkeypatch.setattr(loop, "call_exception_handler", lambda context: reported.append(type(context.get("exception"))))

    def handle(message: Message) -> None:
        loop.call_soon_threadsafe(queue.stop)
        loop.call_soon_threadsafe(getattr(queue, method), message, "2d")

    async with client.queue_consumer("jobs", subscription="q", start=EARLIEST) as queue:
        await queue.run(handle, stop_on=())
    assert InvalidArgument in reported
    assert await backlog(client, "jobs", "q") == 1
