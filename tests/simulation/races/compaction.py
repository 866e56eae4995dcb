"""Races in compaction and table views."""

import asyncio
from dataclasses import replace

from simulation.checkers import check_storage
from simulation.compacted_log import CompactedLog
from simulation.features.compaction_drills import fetch_table
from simulation.races.race import (
    BROKEN_S,
    HIGH,
    LOW,
    NAME,
    SETTLE_S,
    SMALL,
    TOPIC,
    Race,
    create,
    publish,
    queue,
    read,
    refuse,
    replaced,
    split,
)

from magnetar.broker.compaction.key_drops import DropReceiver
from magnetar.client import (
    EARLIEST,
    Client,
)
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.managed_log.segments import chain

SHAPE = replace(SMALL, trim_interval_s=1.0)
COMPACTED = {"cleanup": "compact", "compaction_lag": 0, "tombstone_retention": 2}


async def compact_without_parent(race: Race, client: Client) -> None:
    """A child is compacted while its parent, which has an older value, is unavailable."""
    CompactedLog(race.world, TOPIC, COMPACTED, race.fail)
    await create(client, **COMPACTED)
    await publish(client, b"old")
    await split(client)
    with replaced(DropReceiver, "receive", refuse):
        await publish(client, b"new")
        await client.admin.topics.compact(TOPIC)
        await asyncio.sleep(3 * SETTLE_S)
    await asyncio.sleep(2 * SETTLE_S)
    await client.admin.topics.compact(TOPIC, wait=True)
    race.expect("read", await read(client), [b"new"])


async def compact_within_lag(race: Race, client: Client) -> None:
    """An operator compacts a topic whose messages are all younger than the compaction lag."""
    await create(client, **COMPACTED | {"compaction_lag": 3_600})
    await publish(client, b"old", b"new")
    await client.admin.topics.compact(TOPIC)
    await asyncio.sleep(3 * SETTLE_S)
    race.expect("lost", await read(client), [b"old", b"new"])


async def _compact_until(client: Client, left: list[bytes]) -> None:
    while await read(client) != left:
        await client.admin.topics.compact(TOPIC, wait=True)
        await asyncio.sleep(SETTLE_S)


async def delete_in_unseen_child(race: Race, client: Client) -> None:
    """While a table view is cut off, its shard is split, and a tombstone in a child expires."""
    await create(client, **COMPACTED)
    await publish(client, b"deleted", key=LOW)
    await publish(client, b"kept", key=HIGH)
    async with race.application() as application, application.table(TOPIC) as view:
        race.cut_requests()
        await split(client)
        async with client.producer(TOPIC) as producer:
            await producer.delete(LOW)
        await _compact_until(client, [b"kept"])
        race.heal()
        await asyncio.sleep(BROKEN_S)
        race.expect("reconnected view", view.snapshot(), {HIGH: b"kept"})


async def crash_in_rewrite(race: Race, client: Client) -> None:
    """The owner dies when it has linked the ledger for a compacted segment."""
    (shard,) = await create(client, **COMPACTED)
    await publish(client, b"old", b"new")
    compacting = asyncio.create_task(client.admin.topics.compact(TOPIC))
    while not race.world.boundaries.shard(shard).compaction.next_ledger:
        await race.world.moments.next("compaction", applied=True)
    await race.site.restart_brokers()
    await compacting
    await client.admin.topics.compact(TOPIC, wait=True)
    await asyncio.sleep(SETTLE_S)
    await check_storage(race.world, race.site.oracle)


async def expire_child_before_parent(race: Race, client: Client) -> None:
    """The retention of a key's newer value ends while a queue still needs the older value, which is in the parent."""
    await create(client, **COMPACTED | {"cleanup": "compact,delete", "retention": 2})
    async with queue(client, key_ordered=False) as consumer:
        await publish(client, b"old")
        await consumer.receive()
        await split(client)
        await publish(client, b"new")
        await consumer.ack(await consumer.receive())
        await asyncio.sleep(SHAPE.segment_s + 2 * SETTLE_S)
        race.expect("returned", await read(client), [b"old", b"new"])


async def fetch_around_rewrite(race: Race, client: Client) -> None:
    """The Kafka port converts a batch before and after compaction removes a deleted key from it."""
    await create(client, **COMPACTED)
    converted = ConvertedBatches()
    async with client.producer(TOPIC) as producer:
        await producer.send_many([b"kept", b"deleted"], [HIGH, LOW])
        await fetch_table(race.world, client, TOPIC, converted)
        await producer.delete(LOW)
    await _compact_until(client, [b"kept"])
    race.expect("fetch", await fetch_table(race.world, client, TOPIC, converted), {HIGH: b"kept"})


async def read_around_paged_rewrite(race: Race, client: Client) -> None:
    """Compaction replaces segments that are listed in pages, which a reader has made the owner load."""
    await create(client, **COMPACTED)
    payloads = [b"%d" % number for number in range(6)]
    await client.admin.subscriptions.create(TOPIC, NAME, start=EARLIEST)  # Compaction waits for it.
    with replaced(chain, "SEGMENTS_PER_PAGE", 2):
        for payload in payloads:
            await publish(client, b"replaced")
            await publish(client, payload.ljust(SHAPE.segment_bytes), key=payload.decode())
            await asyncio.sleep(1.0)
        await publish(client, b"last")
        await race.site.restart_brokers()
        await read(client)
        await client.admin.subscriptions.delete(TOPIC, NAME)
        await client.admin.topics.compact(TOPIC, wait=True)
        race.expect("read", await read(client), [*payloads, b"last"])


RACES = (
    compact_without_parent,
    compact_within_lag,
    delete_in_unseen_child,
    crash_in_rewrite,
    expire_child_before_parent,
    fetch_around_rewrite,
    read_around_paged_rewrite,
)
