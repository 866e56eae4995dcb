"""Races between two clusters. They use the steps of `geo_scenarios.py`."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from simulation.geo_history import SITES
from simulation.geo_scenarios import REPORTED_S, TOPIC, Drill
from simulation.geo_sites import NAMESPACE, REPLICATED
from simulation.races.race import SMALL, Race

from magnetar.client import LATEST, Client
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


RACES = (child_overtakes_on_link, subscribe_before_failover, switch_with_unsent_message)
