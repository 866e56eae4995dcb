"""Replicated subscriptions in the two clusters of `geo_world.py`, and ways to observe them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Container
from dataclasses import replace
from typing import Any

from magnetar.client import EARLIEST, Message, connect
from magnetar.metadata.model.records import ReplicationState, SubscriptionRecord
from magnetar.node.rpc import RpcError
from testing.broker_world import PATIENCE_S
from testing.geo_world import TOPIC, Site

BILLING = "billing"


def number_of(message: Message) -> int:
    return int(message.payload.split(b" ")[1])


async def until(holds: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not await holds():  # noqa: ASYNC110  # What is waited for happens in tasks of the cluster.
            await asyncio.sleep(0.02)


async def record_of(site: Site, name: str = BILLING, topic: str = TOPIC) -> SubscriptionRecord | None:
    return await site.broker.topics.subscriptions.get(topic, name)


async def subscribe(site: Site, name: str = BILLING, **options: Any) -> None:
    """Creates a subscription, and waits until the peer has its copy."""
    await (await site.client()).admin.subscriptions.create(TOPIC, name, **{"start": EARLIEST, **options})
    await replicated(site, name)


async def replicated(site: Site, name: str = BILLING, topic: str = TOPIC) -> None:
    async def is_copied() -> bool:
        record = await record_of(site, name, topic)
        return record is not None and record.geo is not None and record.geo.state is ReplicationState.COPIED

    await until(is_copied)


async def backlog(site: Site, name: str = BILLING, topic: str = TOPIC) -> list[int]:
    """Returns the numbers of the messages that the subscription has not acknowledged."""
    async with connect(site.servers, timeout=PATIENCE_S, tls=False) as client:
        found = await client.admin.subscriptions.peek(topic, name, count=100_000)
    return sorted(number_of(one.message) for one in found)


async def has_backlog(site: Site, numbers: list[int] | range, name: str = BILLING, topic: str = TOPIC) -> None:
    """Waits until exactly these messages are unacknowledged."""

    async def is_equal() -> bool:
        return await record_of(site, name, topic) is not None and await backlog(site, name, topic) == list(numbers)

    try:
        await until(is_equal)
    except TimeoutError:
        assert await backlog(site, name, topic) == list(numbers)


async def acknowledge(site: Site, numbers: Container[int], name: str = BILLING) -> None:
    """Receives a queue's whole backlog, and acknowledges the messages with these numbers."""
    count = len(await backlog(site, name))
    async with (await site.client()).queue_consumer(TOPIC, subscription=name, prefetch=max(count, 1)) as consumer:
        for message in [await consumer.receive() for _ in range(count)]:
            if number_of(message) in numbers:
                consumer.ack(message)


async def reported(site: Site, topic: str = TOPIC) -> None:
    """Waits until the peer has confirmed all acknowledgements of a site."""

    async def is_done() -> bool:
        try:
            await site.broker.geo.subscriptions.sync(topic)
            left = [
                await broker.geo.subscriptions.flush(shard)
                for broker in site.brokers
                for shard in list(broker.served.of_topic(topic))
            ]
        except RpcError:
            return False
        return not any(left)

    await until(is_done)


async def fail_over(site: Site) -> None:
    """Makes the standby the primary in the next term. The former primary learns of that from the next call."""
    record = site.record()
    await site.store_record(replace(record, term=record.term + 1, is_primary=True, is_failover=True))


async def trim(site: Site) -> None:
    """Deletes the messages that no subscription needs."""
    for shard in [shard for broker in site.brokers for shard in broker.served.of_topic(TOPIC)]:
        log = shard.log

        async def is_trimmed(log: Any = log) -> bool:
            log.end_acknowledged()
            await log.trim()
            return bool(log.start_offset == log.end_offset)

        await until(is_trimmed)
