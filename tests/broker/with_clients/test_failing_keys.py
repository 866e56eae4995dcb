"""Queues with several topics, ordered keys and dead letters, while shards are split and their owner dies."""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, Backoff, Client, DeadLetter, Message, QueueConsumer, connect
from testing.broker_world import PATIENCE_S, Cluster

TOPICS = ["jobs", "mails"]
MESSAGES = 200
KEYS = 10
ATTEMPTS = 2


async def publish(client: Client, first: int, end: int) -> None:
    for topic in TOPICS:
        async with client.producer(topic) as producer:
            numbers = range(first, end)
            await producer.send_many([b"%d" % n for n in numbers], keys=[str(n % KEYS) for n in numbers])


async def backlog(client: Client, topic: str, subscription: str) -> int:
    return (await client.admin.subscriptions.describe(topic, subscription)).backlog_messages


def worker(client: Client, *, by_priority: bool) -> QueueConsumer:
    return client.queue_consumer(
        TOPICS,
        by_priority=by_priority,
        subscription="q",
        start=EARLIEST,
        key_ordered=True,
        redelivery=Backoff(0, 0),
        dead_letter=DeadLetter(ATTEMPTS),
    )


@pytest.mark.slow
async def test_keys_keep_their_order_and_each_message_that_fails_becomes_one_dead_letter(
    cluster: Cluster, broker: Broker
) -> None:
    second = await cluster.start_broker("broker2")
    tried: dict[tuple[str, object], list[int]] = defaultdict(list)
    left = {(f"public/default/{topic}", number) for topic in TOPICS for number in range(MESSAGES)}
    finished = asyncio.Event()

    async def handle(message: Message) -> None:
        number = int(message.payload)
        tried[message.topic, message.key].append(number)
        fails = number % 7 == 0
        # An attempt counts twice if the broker died before it confirmed that the message came back.
        if not fails or message.redelivery_count + 1 >= ATTEMPTS:
            left.discard((message.topic, number))
        if not left:
            finished.set()
        await asyncio.sleep(0)
        if fails:
            raise ValueError("it fails each time")

    async with connect(f"{broker.address},{second.address}", timeout=PATIENCE_S) as client:
        await publish(client, 0, MESSAGES // 2)
        async with AsyncExitStack() as stack:
            queues = [await stack.enter_async_context(worker(client, by_priority=flag)) for flag in (False, True)]
            working = [asyncio.create_task(queue.run(handle, stop_on=())) for queue in queues]
            for topic in TOPICS:
                (shard,) = (await client.admin.topics.describe(topic)).shards
                await client.admin.topics.split(topic, shard.shard)
            await publish(client, MESSAGES // 2, MESSAGES)
            owner = max(cluster.brokers, key=lambda one: len(one.served))
            await cluster.kill(owner)
            await cluster.end_session(owner)
            await finished.wait()
            for queue in queues:
                queue.stop()
            await asyncio.gather(*working)
        for numbers in tried.values():
            assert list(dict.fromkeys(numbers)) == sorted(set(numbers))
        for topic in TOPICS:
            assert await backlog(client, topic, "q") == 0
            assert await backlog(client, f"{topic}.q.dead", "redrive") == len(range(0, MESSAGES, 7))
