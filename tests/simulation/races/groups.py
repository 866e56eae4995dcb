"""Races of Kafka consumer groups between two clusters."""

import asyncio
from dataclasses import replace
from typing import Any

from simulation.client_port import ClientEnd
from simulation.features.kafka import GROUP, Connection, checked
from simulation.gates import Gate
from simulation.geo_history import SITES
from simulation.geo_scenarios import TOPIC, Drill
from simulation.geo_sites import NAMESPACE, REPLICATED
from simulation.races.race import BROKEN_S, SETTLE_S, SMALL, Race

from magnetar.client import Client
from magnetar.kafka.groups.failover import REVIEW_S, GroupFailover
from magnetar.kafka.groups.mirror import GroupMirror
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.metadata.model.geo_records import GeoMode

SHAPE = replace(SMALL, has_peer=True)
NAME = TOPIC.rpartition("/")[2]


async def _ask_coordinator(race: Race, api: ApiKey, **body: Any) -> dict[str, Any]:
    """Sends a request about the group to its coordinator at the primary, and returns the result for the partition."""
    world = race.sites.worlds[race.sites.primary]

    async def ask(host: str, api: ApiKey, version: int, **body: Any) -> dict[str, Any]:
        connection = Connection(host, ClientEnd(world.network, race.kafka_ports[host]))
        try:
            return await connection.ask(api, version=version, **body)
        finally:
            connection.close()

    async def find_and_ask(_: Client) -> dict[str, Any]:
        found = checked(await ask(world.brokers()[0], ApiKey.FIND_COORDINATOR, 2, key=GROUP, key_type=0))
        return checked((await ask(found["host"], api, 7, group_id=GROUP, **body))["topics"][0]["partitions"][0])

    return await race.sites.at(race.sites.primary, find_and_ask)


async def _commit(race: Race, offset: int) -> None:
    topics = [{"name": NAME, "partitions": [{"partition_index": 0, "committed_offset": offset}]}]
    await _ask_coordinator(race, ApiKey.OFFSET_COMMIT, generation_id_or_member_epoch=-1, member_id="", topics=topics)


async def coordinator_moves_before_mirroring(race: Race, client: Client) -> None:
    """A coordinator moves with a commit that it has not mirrored. An operator waits for the standby, and fails over."""
    sites, drill = race.sites, Drill(race.sites, race.world.rng)
    for site in SITES:
        await sites.at(site, lambda client: client.admin.namespaces.policy(NAMESPACE, geo_subscriptions=REPLICATED))
    await sites.enable(GeoMode.ONE_WAY)
    await client.admin.topics.create(TOPIC, partitions=1)
    await drill.publish(5)
    await _commit(race, 2)
    await client.admin.geo.wait(NAMESPACE, timeout=BROKEN_S)
    Gate(GroupFailover, "_adopt_all")  # The periodic reviews stop here, so that none finds the commit.
    await asyncio.sleep(REVIEW_S + SETTLE_S)
    coordinators: list[GroupMirror] = []
    mirroring = Gate(GroupMirror, "flush", only=lambda mirror: not coordinators.append(mirror))
    await _commit(race, 5)
    await mirroring.reached()
    mirroring.let_others_pass()
    shard = coordinators[0]._groups.shard.shard_id
    await race.move(shard, next(one for one in race.world.brokers() if one != race.owner(shard)))
    await client.admin.geo.wait(NAMESPACE, timeout=BROKEN_S)
    await drill.lose_primary()
    found = await _ask_coordinator(race, ApiKey.OFFSET_FETCH, topics=[{"name": NAME, "partition_indexes": [0]}])
    race.expect("repeated", found["committed_offset"], 5)


RACES = (coordinator_moves_before_mirroring,)
