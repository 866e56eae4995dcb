"""Replicated topics for the two clusters of `geo_world.py`, and ways to observe their links."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from magnetar.client import EARLIEST, LATEST, Message, TopicNotFound
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.shard.geo.link_task import LinkStatus, LinkTask
from magnetar.shard.shard import ServedShard
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import paired
from testing.geo_world import TOPIC, Regions, Site


async def link_topic(
    regions: Regions, mode: GeoMode = GeoMode.ONE_WAY, *, shards: tuple[int, int] = (1, 1), partitions: int = 0
) -> None:
    """Replicates TOPIC, which has the given numbers of shards at east and at west. East is the primary."""
    for site, count in zip((regions.east, regions.west), shards, strict=True):
        topics = (await site.client()).admin.topics
        await (topics.create(TOPIC, partitions=partitions) if partitions else topics.create(TOPIC, shards=count))
    await pair(regions, mode)


async def pair(regions: Regions, mode: GeoMode = GeoMode.ONE_WAY) -> None:
    """Replicates TOPIC, which exists at both sites."""
    await regions.store_records(mode)
    await paired(regions)
    shards = [shard for site in (regions.east, regions.west) for shard in open_shards(site)]
    await eventually(lambda: all(LinkTask in shard.work or shard.released.is_set() for shard in shards))


async def publish(site: Site, numbers: Iterable[int], keys: int = 16, size_bytes: int = 0) -> None:
    """Publishes one message for each number. Its payload begins with the site's name and the number."""
    async with (await site.client()).producer(TOPIC) as producer:
        for number in numbers:
            producer.send_nowait(f"{site.name} {number} ".encode().ljust(size_bytes, b"."), key=f"key {number % keys}")


async def messages(site: Site) -> list[Message]:
    async with (await site.client()).reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
        return [message async for message in reader]


async def by_key(site: Site) -> dict[tuple[object, bytes], list[int]]:
    """Returns the numbers that `publish` has sent, by key and by publishing site, in the order of a reader."""
    found = defaultdict(list)
    for message in await messages(site):
        name, number, _ = message.payload.split(b" ")
        found[message.key, name].append(int(number))
    return dict(found)


async def numbers(site: Site) -> list[int]:
    return sorted(number for some in (await by_key(site)).values() for number in some)


def open_shards(site: Site) -> list[ServedShard]:
    return [shard for broker in site.brokers for shard in broker.served.of_topic(TOPIC)]


def statuses(site: Site) -> list[LinkStatus]:
    return [broker.geo.senders.status(shard) for broker in site.brokers for shard in broker.served.of_topic(TOPIC)]


async def copied(site: Site, count: int) -> None:
    """Waits until a site has at least this many messages. It does not open the shards of the other site."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            with suppress(TopicNotFound):  # The other site may not have created the topic here yet.
                if len(await messages(site)) >= count:
                    return
            await asyncio.sleep(0.02)


async def drained(site: Site) -> None:
    await eventually(lambda: not any(status.unsent_messages for status in statuses(site)))


async def restart(site: Site, *, crash: bool, **settings: Any) -> None:
    broker = site.broker
    if crash:
        await site.kill(broker)
        await site.end_session(broker)
    else:
        site.brokers.remove(broker)
        await broker.stop()
    await site.start_broker(**settings)


async def close_idle(site: Site) -> None:
    await eventually(lambda: not any(shard.in_use for shard in open_shards(site)))
    await site.broker.idle_shards.close_unused(0, lambda _: False)
    assert open_shards(site) == []
