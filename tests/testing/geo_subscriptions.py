"""Replicated subscriptions in the two clusters of `geo_world.py`, and ways to observe them."""

import asyncio
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from dataclasses import replace
from typing import Any

from magnetar.client import EARLIEST, Message, MessageId, connect
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.records import GeoPolicy, ReplicationState, SubscriptionRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.shard import ServedShard
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import call, until
from testing.geo_world import NAMESPACE, TOPIC, Site

BILLING = "billing"
LATER = f"{TOPIC}.later"

Call = Callable[[], Awaitable[bytes]]


class Held:
    """Makes the calls of one method fail, and keeps them so that a test can deliver them late."""

    def __init__(self, site: Site, method: str, *, after_arrival: bool = False) -> None:
        self.calls: list[tuple[bytes, Call]] = []
        self._site, self._method, self._after_arrival = site, method, after_arrival
        site.link.intercept = self._intercept

    async def _intercept(self, method: str, request: bytes, make: Call) -> bytes:
        if method != self._method:
            return await make()
        if self._after_arrival:
            await make()
        self.calls.append((request, make))
        raise unavailable("the call was lost")

    async def end(self) -> None:
        await eventually(lambda: bool(self.calls))
        self._site.link.intercept = lambda _method, _request, make: make()


async def select(site: Site, patterns: str) -> None:
    """Sets the policy `geo_subscriptions` of the namespace in one cluster."""
    policy = GeoPolicy(geo_subscriptions=patterns)
    await site.broker.topics.policies.change(NAMESPACE, lambda before: replace(before, geo=policy))


def number_of(message: Message) -> int:
    return int(message.payload.split(b" ")[1])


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
        found = [await backlog(one, name, topic) for one in (site, site.peer)]
        served = [(broker.geo, shard) for broker in site.peer.brokers for shard in broker.served.of_topic(topic)]
        reports = [geo.subscriptions.status(shard) for geo, shard in served]
        raise AssertionError(
            f"expected {list(numbers)}, found {found[0]}; the peer has {found[1]}, {reports}"
        ) from None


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
    await call(site, "FailOver")
    await eventually(lambda: all(broker.topics.geo.namespaces[NAMESPACE].record.is_primary for broker in site.brokers))


async def switch(site: Site) -> None:
    """Makes the primary's peer the primary, once it has caught up."""
    geo = (await site.client()).admin.geo
    await geo.wait(NAMESPACE)
    await geo.switch(NAMESPACE, site.peer.name)


async def schedule(site: Site, *numbers: int, hours: float = 1) -> list[MessageId]:
    """Schedules messages like those of `publish`, all at once."""
    async with (await site.client()).producer(TOPIC) as producer:
        payloads = [f"{site.name} {number} ".encode() for number in numbers]
        return await asyncio.gather(*(producer.send(one, key=one, deliver_after=hours * 3600) for one in payloads))


async def cancel(site: Site, id: MessageId) -> bool:
    async with (await site.client()).producer(TOPIC) as producer:
        return await producer.cancel(str(id))


def pass_hours(site: Site, hours: float) -> None:
    site.ahead_us += int(hours * 3_600_000_000)
    for shard in site.broker.served.of_topic(LATER):
        task = shard.work.find(SchedulerTask)
        assert task is not None
        task.follow_permit()


async def trim(*shards: ServedShard) -> None:
    """Waits until no subscription needs a message of these shards, and deletes their messages."""

    async def are_empty() -> bool:
        for shard in shards:
            shard.log.trimmer.end_acknowledged()
            await shard.log.trim()
        return all(shard.log.start_offset == shard.log.end_offset for shard in shards)

    await until(are_empty)


async def retire(site: Site, *, shards_left: int) -> None:
    """Waits until the schedule's finished sealed shards have left its layout."""

    async def are_retired() -> bool:
        for shard in list(site.broker.served.of_topic(LATER)):
            with suppress(LogReleased):
                await shard.log.trim()
        await site.broker.placement.retirement.retire_empty()
        return len((await site.broker.topics.read(LATER)).record.shards) == shards_left

    await until(are_retired)
