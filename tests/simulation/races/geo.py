"""Races between two clusters. They use the steps of `geo_scenarios.py`."""

import asyncio
from dataclasses import replace

from simulation.gates import Gate
from simulation.geo_history import SITES
from simulation.geo_scenarios import NAME, REPORTED_S, TOPIC, Drill
from simulation.geo_sites import NAMESPACE, REPLICATED
from simulation.races.race import SMALL, Race, received

from magnetar.broker.geo.topic_subscriptions import TopicSubscriptions
from magnetar.client import EARLIEST, LATEST, Client, Schema
from magnetar.metadata.model.geo_records import GeoMode

SHAPE = replace(SMALL, has_peer=True)


async def _replicated_topic(race: Race) -> Drill:
    sites, drill = race.sites, Drill(race.sites, race.world.rng)
    for site in SITES:
        await sites.at(site, lambda client: client.admin.namespaces.policy(NAMESPACE, geo_subscriptions=REPLICATED))
    await sites.enable(GeoMode.ONE_WAY)
    await drill.create()
    await drill.publish(1)
    await drill.copied()
    return drill


async def child_overtakes_on_link(race: Race, client: Client) -> None:
    """The link keeps losing the last message of a parent, but would carry the messages of its child."""
    drill, last = await _replicated_topic(race), b"the last message of the parent"
    race.sites.link.loses_request = lambda call: last in call.request
    async with client.producer(TOPIC, compression="none") as producer:
        parent = (await producer.send(last, key="k")).shard
    drill.published.append(last)
    await client.admin.topics.split(TOPIC, parent)
    await drill.publish(1)
    await asyncio.sleep(REPORTED_S)
    race.sites.link.mend()
    await race.sites.switch()
    drill.expect("lost", await drill.read(race.sites.primary), drill.published)


async def subscribe_before_failover(race: Race, _client: Client) -> None:
    """Only the former primary has a subscription. Its consumer returns after the clusters have reconnected."""
    drill = await _replicated_topic(race)
    race.sites.link.cut()
    await drill.consume(0)
    await drill.lose_primary()
    race.sites.link.mend()
    await race.sites.agreed()
    await asyncio.sleep(4 * REPORTED_S)
    drill.expect("skipped", await drill.consume(start=LATEST), drill.published)


async def switch_with_unsent_message(race: Race, _client: Client) -> None:
    """An operator switches while the link carries everything but messages."""
    drill, sites = await _replicated_topic(race), race.sites
    await asyncio.sleep(REPORTED_S)
    sites.link.loses_request = lambda call: call.name == "Replicate"
    await drill.publish(1)
    await sites.try_switch(REPORTED_S)
    drill.expect("switch", await drill.read(sites.primary), drill.published)


async def child_report_overtakes(race: Race, client: Client) -> None:
    """A parent's report of acknowledgements is still on its way at a failover. Its child's report could be faster."""
    drill = await _replicated_topic(race)
    await drill.consume(0)
    parents = [one.shard for one in (await client.admin.topics.describe(TOPIC)).shards]
    for parent in parents:
        await client.admin.topics.split(TOPIC, parent)
    await drill.publish(1)
    await drill.copied()
    await asyncio.sleep(REPORTED_S)
    Gate(TopicSubscriptions, "send", only=lambda _, shard, *__: shard in parents)
    await drill.consume(2)
    await asyncio.sleep(2 * REPORTED_S)
    await drill.lose_primary()
    drill.expect("key order", await drill.consume(), drill.published)


async def message_overtakes_schema(race: Race, client: Client) -> None:
    """The link keeps losing a new schema, but would carry the message that follows it."""
    drill, sites = await _replicated_topic(race), race.sites
    sites.link.loses_request = lambda call: b"Unsent" in call.request
    await client.admin.schemas.register("new", Schema.avro('{"type": "record", "name": "Unsent", "fields": []}'))
    (message,) = await drill.publish(1)
    await asyncio.sleep(REPORTED_S)
    if message in await drill.read(sites.standby):
        race.fail("schema: the standby has a message, but not the schema that was registered before it")
    sites.link.mend()
    await drill.copied()


async def expire_at_standby(race: Race, client: Client) -> None:
    """A consumer at the primary holds a message for longer than the TTL. The TTL is removed, and a failover follows."""

    async def receive(new_primary: Client) -> list[bytes]:
        async with new_primary.queue_consumer(TOPIC, subscription=NAME) as consumer:
            return await received(consumer)

    drill = await _replicated_topic(race)
    async with client.queue_consumer(TOPIC, subscription=NAME, start=EARLIEST) as consumer:
        await consumer.receive()
        await client.admin.topics.policy(TOPIC, ttl=REPORTED_S, allow_drop=True)
        await asyncio.sleep(REPORTED_S + 2 * SHAPE.trim_interval_s)
        await client.admin.topics.policy(TOPIC, unset=["ttl"], allow_drop=True)
        await asyncio.sleep(REPORTED_S + SHAPE.trim_interval_s)
        await drill.lose_primary()
    drill.expect("lost", await race.sites.at(race.sites.primary, receive), drill.published)


RACES = (
    child_overtakes_on_link,
    subscribe_before_failover,
    switch_with_unsent_message,
    child_report_overtakes,
    message_overtakes_schema,
    expire_at_standby,
)
