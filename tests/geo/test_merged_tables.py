"""A compacted topic is replicated again: the clusters end with the same table, or the topic is stopped."""

import pytest

from magnetar.broker.geo.links import merged_keys
from magnetar.wire.names import LINK
from testing.broker_world import eventually
from testing.geo_admin import call, enable, paired, refused, topic_when, until
from testing.geo_links import drained, open_shards, restart, statuses
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site


async def change(site: Site, **values: bytes | None) -> None:
    async with (await site.client()).producer(TOPIC) as producer:
        for key, value in values.items():
            await (producer.delete(key) if value is None else producer.send(value, key=key))


async def has_table(site: Site, **expected: bytes) -> None:
    async def is_equal() -> bool:
        async with (await site.client()).table(TOPIC) as view:
            return view.snapshot() == expected

    await until(is_equal)


async def expire_tombstones(site: Site) -> None:
    await (await site.client()).admin.topics.compact(TOPIC, wait=True)
    await eventually(lambda: any(shard.log.record.compaction.purged_to for shard in open_shards(site)))


async def merge(regions: Regions) -> None:
    await call(regions.east, "EnableGeo", peer="west", merge=True)


async def is_stopped(regions: Regions) -> None:
    for site in (regions.east, regions.west):
        await topic_when(site, lambda one: one.geo.is_diverged or one.geo.conflict)
    assert "while replication was off" in await refused(regions.east, "SwitchPrimary", to="west")


@pytest.fixture
async def apart(regions: Regions) -> Regions:
    topics = (await regions.east.client()).admin.topics
    await topics.create(TOPIC)
    await topics.policy(TOPIC, cleanup="compact", tombstone_retention=0)
    await enable(regions)
    await paired(regions)
    await change(regions.east, gone=None, ann=b"0", bob=b"0")
    await has_table(regions.west, ann=b"0", bob=b"0")
    for site in (regions.east, regions.west):
        await drained(site)
    await call(regions.east, "DisableGeo")
    shards = [*open_shards(regions.east), *open_shards(regions.west)]
    await eventually(lambda: not any(LINK in shard.log.cursors for shard in shards))
    return regions


@pytest.mark.parametrize("splits", [False, True])
async def test_a_key_that_both_clusters_changed_stops_the_topic(apart: Regions, splits: bool) -> None:
    await change(apart.west, ann=b"older")
    await change(apart.east, ann=None)
    if splits:
        topics = (await apart.east.client()).admin.topics
        await topics.policy(TOPIC, tombstone_retention=3600)
        await topics.split(TOPIC)
    await merge(apart)
    await is_stopped(apart)
    [warning] = (await (await apart.east.client()).admin.geo.resume(NAMESPACE, merge=True)).warnings
    assert f"geo reseed {TOPIC}" in warning
    await has_table(apart.east, bob=b"0")


async def test_changes_to_different_keys_are_merged_although_a_sent_tombstone_has_expired(apart: Regions) -> None:
    for site in (apart.east, apart.west):
        await expire_tombstones(site)
    await restart(apart.east, crash=False)
    await change(apart.west, ann=b"west")
    await change(apart.east, bob=None, eve=b"east")
    await merge(apart)
    for site in (apart.east, apart.west):
        await has_table(site, ann=b"west", eve=b"east")


@pytest.mark.parametrize("at_primary", [True, False])
async def test_a_tombstone_that_expired_unsent_stops_the_topic_until_it_is_reseeded(apart, at_primary: bool) -> None:
    site = apart.east if at_primary else apart.west
    await change(site, ann=None)
    await expire_tombstones(site)
    await merge(apart)
    await is_stopped(apart)
    await call(apart.west, "ReseedTopic", topic=TOPIC, accept_loss=True)
    await paired(apart)
    await has_table(apart.west, bob=b"0", **({} if at_primary else {"ann": b"0"}))


async def test_too_many_keys_to_compare_need_an_operators_decision(apart: Regions, monkeypatch) -> None:
    monkeypatch.setattr(merged_keys, "KEYS_MAX", 1)
    await change(apart.west, ann=b"west")
    await change(apart.east, bob=None, eve=b"east")
    await merge(apart)
    await eventually(lambda: any("geo resume" in one.problem for one in statuses(apart.west)))
    await call(apart.east, "ConfigureGeo", merge=True)
    await has_table(apart.east, ann=b"west", eve=b"east")
