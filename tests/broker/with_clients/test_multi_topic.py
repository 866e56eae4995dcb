"""Consumers of several topics, named or matched by patterns."""

import asyncio
import logging
from collections.abc import AsyncIterator

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import (
    EARLIEST,
    LATEST,
    Backoff,
    Client,
    DeadLetter,
    InvalidArgument,
    Message,
    SubscriptionNotFound,
    TopicNotFound,
    connect,
)
from magnetar.client._consumer import multi_topic
from magnetar.client.consumer import Consumer
from magnetar.client.sync import connect as connect_blocking
from testing.broker_world import PATIENCE_S, Cluster, eventually


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


async def publish(client: Client, topic: str, *payloads: bytes, key: str | None = None) -> None:
    async with client.producer(topic) as producer:
        for payload in payloads:
            await producer.send(payload, key=key)


async def received(consumer: Consumer, count: int) -> list[tuple[str, bytes]]:
    """As (topic, payload), acknowledged."""
    found = []
    for _ in range(count):
        message = await consumer.receive(PATIENCE_S)
        found.append((message.topic.rpartition("/")[2], message.payload))
        await consumer.ack(message)
    return found


async def test_a_pattern_has_the_topics_that_exist_and_those_that_appear(client: Client) -> None:
    await publish(client, "metrics-a", b"1")
    await publish(client, "orders", b"no")
    async with client.stream_consumer("metrics-*", subscription="s", start=EARLIEST) as stream:
        assert await received(stream, 1) == [("metrics-a", b"1")]
        await publish(client, "metrics-b", b"2", b"3")
        assert await received(stream, 2) == [("metrics-b", b"2"), ("metrics-b", b"3")]
    assert (await client.admin.subscriptions.describe("metrics-b", "s")).backlog_messages == 0


async def test_a_topic_that_appeared_while_no_consumer_ran_begins_at_its_first_message(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    await publish(client, "metrics-a", b"old")
    with caplog.at_level("INFO", "magnetar.client"):
        async with client.queue_consumer("metrics-*", subscription="s", start=LATEST):
            pass
    assert "begins after 1 of the stored messages" in caplog.text
    caplog.clear()
    await publish(client, "metrics-b", b"1")
    await publish(client, "metrics-a", b"2")
    async with client.queue_consumer("metrics-*", subscription="s", start=LATEST) as queue:
        assert sorted(await received(queue, 2)) == [("metrics-a", b"2"), ("metrics-b", b"1")]
    assert "not delivered" not in caplog.text


async def test_a_pattern_without_a_match_waits_for_the_first(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    async with client.queue_consumer("metrics-*", subscription="s") as queue:
        assert "no topic matches yet" in caplog.text
        receiving = asyncio.create_task(received(queue, 1))
        await publish(client, "metrics-a", b"1")
        assert await receiving == [("metrics-a", b"1")]


async def test_urgent_messages_come_before_prefetched_ones(client: Client) -> None:
    await publish(client, "mails", *(b"%d" % number for number in range(20)))
    queue = client.queue_consumer(
        ["mails.urgent", "mails"], by_priority=True, subscription="s", start=EARLIEST, prefetch=200
    )
    async with queue:
        assert await received(queue, 2) == [("mails", b"0"), ("mails", b"1")]
        await publish(client, "mails.urgent", b"now")
        await eventually(lambda: queue._core.receive_queue._rotation.last_rank == 0)  # type: ignore[attr-defined]
        assert await received(queue, 2) == [("mails.urgent", b"now"), ("mails", b"2")]
        assert len(await received(queue, 17)) == 17


async def test_urgent_messages_that_are_still_at_the_broker_come_first(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The buffer of a topic begins with room for one message. The broker's notice ends the wait, not the time."""
    monkeypatch.setattr(multi_topic, "URGENT_S", 10 * PATIENCE_S)
    for topic in ("mails", "mails.urgent"):
        async with client.producer(topic) as producer:
            await producer.send_many([b""] * 40)
    handled: list[str] = []

    async def handle(message: Message) -> None:
        handled.append(message.topic.rpartition("/")[2])
        if len(handled) == 80:
            queue.stop()

    queue = client.queue_consumer(["mails.urgent", "mails"], by_priority=True, subscription="s", start=EARLIEST)
    async with queue, asyncio.timeout(PATIENCE_S):
        await queue.run(handle, stop_on=())
    assert handled == ["mails.urgent"] * 40 + ["mails"] * 40


async def test_urgent_messages_that_only_another_consumer_can_get_hold_up_no_others(client: Client) -> None:
    await publish(client, "mails.urgent", b"1", b"2", b"3", key="ann")
    await publish(client, "mails", b"newsletter")
    options = {"subscription": "s", "start": EARLIEST, "key_ordered": True, "prefetch": 1}
    async with client.queue_consumer("mails.urgent", **options) as other:
        await other.receive(PATIENCE_S)
        async with client.queue_consumer(["mails.urgent", "mails"], by_priority=True, **options) as queue:
            assert await received(queue, 1) == [("mails", b"newsletter")]


@pytest.mark.slow
@pytest.mark.parametrize("prefetch", [2, 1000])
async def test_few_urgent_messages_beside_a_backlog_of_another_consumer_hold_up_no_others(
    client: Client, prefetch: int
) -> None:
    """Each urgent message comes before the wait for it is over, and the broker never says that it has no more."""
    keys = [f"key{number}" for number in range(20)]
    options = {"subscription": "s", "start": EARLIEST, "key_ordered": True}
    stuck = client.queue_consumer("mails.urgent", prefetch=1, **options)
    queue = client.queue_consumer(["mails.urgent", "mails"], by_priority=True, prefetch=prefetch, **options)
    async with stuck, queue, client.producer("mails.urgent") as urgent:
        for key in keys * 3:
            await urgent.send(b"", key=key)
        free = (await queue.receive(PATIENCE_S)).key
        await publish(client, "mails", b"newsletter")
        async with asyncio.timeout(PATIENCE_S):
            while True:
                await urgent.send(b"", key=free)
                messages = await queue.receive_batch(1000, timeout=PATIENCE_S)
                messages += await queue.receive_batch(1000, timeout=0.01)
                if any(message.payload == b"newsletter" for message in messages):
                    break


async def test_topics_take_turns(client: Client) -> None:
    for topic in ("a", "b"):
        async with client.producer(topic) as producer:
            for number in range(3):
                await producer.send_many([b"%d" % number] * 2)  # Single messages would be joined into one batch.
    stream = client.stream_consumer(["a", "b"], subscription="s", start=EARLIEST)
    async with stream:
        await eventually(lambda: len(list(stream._core.receive_queue._ready)) == 6)
        found = await received(stream, 12)
    assert b"".join(payload for _, payload in found) == b"000011112222"


async def test_a_deleted_topic_is_left_out_and_comes_back(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    await publish(client, "a", b"1")
    await publish(client, "b", b"2")
    async with client.queue_consumer(["a", "b"], subscription="s", start=EARLIEST) as queue:
        assert len(await received(queue, 2)) == 2
        await client.admin.topics.delete("a")
        await publish(client, "b", b"3")
        assert await received(queue, 1) == [("b", b"3")]
        await publish(client, "a", b"again")
        assert await received(queue, 1) == [("a", b"again")]


@pytest.mark.parametrize("what", ["topics", "subscriptions"])
async def test_a_consumer_ends_with_the_last_topic_that_it_names(client: Client, what: str) -> None:
    async with client.queue_consumer(["a", "b"], subscription="s") as queue:
        for topic in ("a", "b"):
            if what == "topics":
                await client.admin.topics.delete(topic)
            else:
                await client.admin.subscriptions.delete(topic, "s")
        with pytest.raises((TopicNotFound, SubscriptionNotFound)):
            await queue.receive(PATIENCE_S)


async def test_a_worker_handles_all_topics_and_each_has_its_dead_letters(client: Client) -> None:
    for topic in ("jobs-a", "jobs-b"):
        await publish(client, topic, b"bad", b"good", key="k")
    handled = []
    queue = client.queue_consumer(
        "jobs-*",
        subscription="q",
        start=EARLIEST,
        key_ordered=True,
        redelivery=Backoff(0, 0),
        dead_letter=DeadLetter(after=2),
    )
    async with queue:

        async def handle(message: Message) -> None:
            handled.append((message.topic[-1], message.payload))
            if message.payload == b"bad":
                raise ValueError("no")
            if len([payload for _, payload in handled if payload == b"good"]) == 2:
                queue.stop()

        await queue.run(handle)
    for name in ("a", "b"):
        assert [payload for topic, payload in handled if topic == name] == [b"bad", b"bad", b"good"]
        async with client.reader(f"jobs-{name}.q.dead") as reader:
            assert (await reader.receive(PATIENCE_S)).properties["dead-letter.topic"] == f"public/default/jobs-{name}"


async def test_a_worker_goes_on_when_a_topic_is_deleted_under_its_handler(client: Client) -> None:
    for topic in ("jobs-a", "jobs-b"):
        await publish(client, topic, b"1")
    handled = []
    async with client.queue_consumer("jobs-*", subscription="q", start=EARLIEST) as queue:

        async def handle(message: Message) -> None:
            handled.append((message.topic[-1], message.payload))
            if len(handled) == 1:
                await client.admin.topics.delete(message.topic)
                await publish(client, "jobs-c", b"2")
            if len(handled) == 3:
                queue.stop()

        await asyncio.wait_for(queue.run(handle, concurrency=1), PATIENCE_S)
    assert sorted(handled) == [("a", b"1"), ("b", b"1"), ("c", b"2")]


async def test_a_topic_that_cannot_be_opened_does_not_stop_the_others(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    for topic in ("a1", "a2"):
        await publish(client, topic, b"x")
    async with client.stream_consumer("a1", subscription="s"):
        pass
    async with client.queue_consumer("a*", subscription="s", start=EARLIEST) as queue:
        assert await received(queue, 1) == [("a2", b"x")]
    [record] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "a1" in record.getMessage()
    assert "another type" in record.getMessage()


async def test_all_topics_are_sought_and_stopped_together(client: Client) -> None:
    for topic in ("a", "b"):
        await publish(client, topic, b"1")
    gained: list[int] = []
    stream = client.stream_consumer(
        ["a", "b"], subscription="s", start=EARLIEST, on_shards=lambda new, _: gained.extend(new)
    )
    async with stream:
        assert len(await received(stream, 2)) == 2
        assert len(gained) == 2
        await stream.seek(EARLIEST)
        batches = [await anext(stream.batches()) for _ in range(2)]
        assert {batch.topic[-1] for batch in batches} == {"a", "b"}
        stream.stop()
        assert [message async for message in stream] == []


async def test_a_consumer_goes_on_through_the_restart_of_its_broker(cluster: Cluster, broker: Broker) -> None:
    port = broker.port
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, "a1", b"1")
        async with client.stream_consumer("a*", subscription="s", start=EARLIEST) as stream:
            assert await received(stream, 1) == [("a1", b"1")]
            await cluster.kill(broker)
            await cluster.end_session(broker)
            await cluster.start_broker("broker1", listen=f"127.0.0.1:{port}")
            await publish(client, "a1", b"2")
            await publish(client, "a2", b"3")
            assert sorted(await received(stream, 2)) == [("a1", b"2"), ("a2", b"3")]


async def test_three_replicas_that_start_together_miss_nothing_and_share_the_work(client: Client) -> None:
    for number in range(4):
        await publish(client, f"m{number}", b"x")
    queues = [client.queue_consumer("m?", subscription="s", start=EARLIEST) for _ in range(3)]
    await asyncio.gather(*(queue.__aenter__() for queue in queues))
    found: list[str] = []

    async def take(queue: Consumer) -> None:
        async for message in queue:
            found.append(message.topic)
            queue.ack(message)

    tasks = [asyncio.create_task(take(queue)) for queue in queues]
    await eventually(lambda: len(found) >= 4)
    await asyncio.gather(*(queue.close() for queue in queues), return_exceptions=True)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert sorted(found) == [f"public/default/m{number}" for number in range(4)]


async def test_the_blocking_client_has_it_too(broker: Broker) -> None:
    def use() -> list[bytes]:
        with connect_blocking(broker.address) as client:
            with client.producer("a") as producer:
                producer.send_many([b"%d" % number for number in range(10)])
            topics = ["urgent", "a"]
            with client.queue_consumer(
                topics, by_priority=True, subscription="s", start=EARLIEST, prefetch=100
            ) as queue:
                found = [next(queue)]
                with client.producer("urgent") as producer:
                    producer.send(b"now")
                while not found[-1].topic.endswith("urgent"):
                    found.append(next(queue))
                found += [next(queue) for _ in range(11 - len(found))]
                for message in found:
                    queue.ack(message)
                return [message.payload for message in found if message.topic.endswith("/a")]

    assert await asyncio.to_thread(use) == [b"%d" % number for number in range(10)]


async def test_bad_topics_are_refused_with_the_remedy(client: Client) -> None:
    for topics, text in (
        ([], "1 to 1000"),
        ("*/default/x", "last part"),
        ("a b*", "pattern"),
        ({"a"}, "must be a str"),
    ):
        with pytest.raises(InvalidArgument, match=text):
            client.queue_consumer(topics, subscription="s")  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="by_priority"):
        client.queue_consumer("a", subscription="s", by_priority=True)
    with pytest.raises(InvalidArgument, match="dead letters"):
        client.queue_consumer(["a", "a.s.dead"], subscription="s", dead_letter=DeadLetter())
    with pytest.raises(InvalidArgument, match="EARLIEST"):
        client.queue_consumer(["a", "b"], subscription="s", start={1: 5})
    with pytest.raises(TopicNotFound):
        await client.queue_consumer(["a", "b"], subscription="s", create=False).__aenter__()


async def test_a_consumer_whose_closing_is_cancelled_leaves_no_topic_open(client: Client) -> None:
    def open_fetchers() -> list[str]:
        return [
            name
            for task in asyncio.all_tasks()
            if (name := task.get_name()).startswith(("StreamFetcher", "QueueFetcher"))
        ]

    consumer = await client.stream_consumer(["clicks", "views"], subscription="s").__aenter__()
    assert len(open_fetchers()) == 2
    stopping = asyncio.create_task(consumer._core.stop())
    await asyncio.sleep(0)  # It waits for the end of its watch.
    stopping.cancel()
    await asyncio.wait({stopping})
    assert not open_fetchers()
