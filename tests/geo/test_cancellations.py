"""A cancelled message is published in neither cluster, and any other scheduled message is published once."""

import asyncio

import pytest

from magnetar.broker.topics.schedules import refused_messages
from magnetar.metadata.model.records import LinkState
from testing.broker_world import eventually
from testing.geo_admin import call, paired, refused, topic_when
from testing.geo_links import copied, numbers
from testing.geo_subscriptions import (
    LATER,
    Held,
    backlog,
    cancel,
    fail_over,
    has_backlog,
    pass_hours,
    retire,
    schedule,
    switch,
    trim,
)
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site
from testing.sparse_schedules import resume_move, rewrite
from testing.tier_world import DAY_US

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports"), pytest.mark.usefixtures("deleting_finished")]


async def waits_for(site: Site, *numbers: int) -> None:
    await topic_when(site, bool, LATER)
    await has_backlog(site, list(numbers), "schedule", LATER)


async def unlinked(*sites: Site) -> None:
    for site in sites:
        await topic_when(site, lambda one: one.geo.state is LinkState.OFF, LATER)


async def test_the_standby_has_a_cancellation_when_it_is_confirmed(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.shard.geo.ack_reporter.REPORT_S", 3600)
    monkeypatch.setattr("magnetar.shard.geo.cancellations.SHARE_S", 20)
    ids = await schedule(linked.east, 0, 1)
    await waits_for(linked.west, 0, 1)
    assert await cancel(linked.east, ids[0])
    linked.cut()
    assert await backlog(linked.west, "schedule", LATER) == [1]


async def test_a_former_primary_brings_its_cancellations_also_for_messages_that_are_overdue(linked: Regions) -> None:
    east, west = linked.east, linked.west
    [sent] = await schedule(east, 0, hours=5)
    await waits_for(west, 0)
    linked.cut()
    unsent, _ = await schedule(east, 1, 2)
    assert [await cancel(east, id) for id in (sent, unsent)] == [True, True]
    await fail_over(west)
    pass_hours(west, 2)
    held = Held(east, "ReportAcks")
    linked.cut(False)
    await copied(west, 1)
    await held.end()
    await waits_for(west)
    await switch(west)
    assert await numbers(west) == await numbers(east) == [2]


async def test_a_returning_primary_does_not_publish_what_was_cancelled_in_its_absence(linked: Regions) -> None:
    east, west = linked.east, linked.west
    [sent] = await schedule(east, 0)
    await waits_for(west, 0)
    await east.clients.aclose()
    await east.brokers.pop().stop()
    await fail_over(west)
    assert await cancel(west, sent)

    async def distant(_method, _request, make):
        await asyncio.sleep(0.1)
        return await make()

    east.ahead_us, east.link.intercept, west.link.is_cut = DAY_US, distant, True
    await east.start_broker()
    await waits_for(east, 0)
    await eventually(lambda: not east.record().is_primary)
    assert await numbers(east) == []


@pytest.mark.parametrize("switches", [False, True])
async def test_only_the_former_primary_publishes_shared_messages_until_a_merge(linked: Regions, switches: bool) -> None:
    ids = await schedule(linked.east, 0, 1)
    await waits_for(linked.west, 0, 1)
    if switches:
        await switch(linked.east)
    primary = linked.west if switches else linked.east
    standby = primary.peer
    await call(primary, "DisableGeo")
    await unlinked(primary, standby)
    own = await schedule(standby, 2, 3)
    assert [await cancel(primary, ids[0]), await cancel(standby, own[0])] == [True, True]
    for site in (primary, standby):
        pass_hours(site, 2)
    await waits_for(primary)
    await waits_for(standby, 0, 1)
    assert "the former primary publishes" in next(refused_messages(standby.broker.served)).problem
    assert "copy is outdated" in await refused(standby, "EnableGeo", peer=primary.name, merge=True)

    await call(primary, "EnableGeo", peer=standby.name, merge=True)
    await waits_for(standby)
    await switch(primary)
    assert await numbers(primary) == await numbers(standby) == [1, 3]


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_standby_publishes_its_copies_once_it_has_given_up_the_primary(linked: Regions, is_lost: bool) -> None:
    await schedule(linked.east, 0)
    await waits_for(linked.west, 0)
    linked.cut(is_lost)
    await call(linked.west, "DisableGeo")
    await unlinked(linked.west)
    if not is_lost:
        await call(linked.west, "RemovePeer", name="east")
        await eventually(lambda: not linked.west.broker.topics.geo.peers)
    pass_hours(linked.west, 2)
    await copied(linked.west, 1)


@pytest.mark.parametrize("new", [[], [1]])
async def test_a_deleted_schedule_does_not_come_back_from_the_standby(linked: Regions, new: list[int]) -> None:
    east, west, topics = linked.east, linked.west, (await linked.east.client()).admin.topics
    await schedule(east, 0)
    await waits_for(west, 0)
    await topics.policy(TOPIC, geo="off")
    await topics.delete(LATER)
    await schedule(east, *new)
    await topics.policy(TOPIC, geo="on")
    await topic_when(west, lambda one: f"geo reseed {LATER}" in one.geo.conflict, LATER)
    await call(west, "ReseedTopic", topic=LATER, accept_loss=True)
    await schedule(east, 2)
    for site in (west, east):
        await waits_for(site, *new, 2)


async def test_reseeding_a_former_primary_keeps_its_cancellations(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = linked.east, linked.west
    ids = await schedule(east, 0, 1)
    await waits_for(west, 0, 1)
    linked.cut()
    assert await cancel(east, ids[0])
    await fail_over(west)
    held = Held(east, "ReportAcks")
    linked.cut(False)
    with monkeypatch.context() as patch:
        patch.setattr("magnetar.broker.geo.control.reseeding.CANCELLATIONS_S", 0)
        assert "not confirmed all cancellations" in await refused(east, "ReseedTopic", topic=TOPIC, accept_loss=True)
        assert "cancelled only in" in (await call(east, "ReseedTopic", topic=LATER, dry_run=True)).warnings[0]
    await held.end()
    await (await east.client()).admin.geo.reseed(TOPIC, accept_loss=True)
    assert await backlog(west, "schedule", LATER) == [1]


async def test_reseeding_a_stopped_schedule_needs_consent_even_if_it_retains_nothing(linked: Regions) -> None:
    async with (await linked.east.client()).producer(TOPIC) as producer:
        await producer._scheduled.producer()
    await paired(linked, LATER)
    await linked.west.broker.topics.mark_diverged(LATER)
    assert "cancelled only in this copy" in await refused(linked.west, "ReseedTopic", topic=TOPIC)
    await call(linked.west, "ReseedTopic", topic=TOPIC, accept_loss=True)


async def test_a_cancellation_removes_the_copy_from_a_move_that_a_failover_interrupted(linked: Regions) -> None:
    east, west = linked.east, linked.west
    ids = await schedule(east, 0, 1)
    await (await east.client()).admin.geo.wait(NAMESPACE)
    await waits_for(west, 0, 1)
    Held(east, "ReportAcks")
    [shard] = east.broker.served.of_topic(LATER)
    await resume_move(shard, [0, 1])
    await waits_for(west, 0, 0, 1, 1)
    linked.cut()
    await fail_over(west)
    assert await cancel(west, ids[0])
    assert await backlog(west, "schedule", LATER) == [1, 1]


async def test_an_id_cancels_its_message_after_both_clusters_have_rewritten_the_schedule(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = linked.east, linked.west
    ids = await schedule(east, *range(4))
    await waits_for(west, *range(4))
    assert await cancel(east, ids[1])
    await waits_for(west, 0, 2, 3)
    for site in (east, west):
        [shard] = site.broker.served.of_topic(LATER)
        assert await rewrite(shard, monkeypatch) == [1]
        assert not (await (await site.client()).admin.geo.verify(NAMESPACE)).differences
    linked.cut()
    await fail_over(west)
    assert await cancel(west, ids[2])
    linked.cut(False)
    await waits_for(east, 0, 3)


async def test_a_rewrite_keeps_the_cancellations_that_a_former_peer_lacks(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = linked.east, linked.west
    ids = await schedule(east, 0, 1)
    await switch(east)
    ids += await schedule(west, 2)
    await waits_for(east, 0, 1, 2)
    await call(west, "DisableGeo")
    await unlinked(west, east)
    [shard] = west.broker.served.of_topic(LATER)
    await eventually(lambda: len(shard.log.cursors) == 1)
    assert [await cancel(west, id) for id in ids[1:]] == [True, True]
    assert await rewrite(shard, monkeypatch) == [2]
    await call(west, "EnableGeo", peer="east", merge=True)
    await waits_for(east, 0)


async def test_a_report_from_the_peer_does_not_confirm_the_cancellation_of_a_removed_message(
    linked: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = linked.east, linked.west
    ids = await schedule(east, 0, 1, 2)
    await waits_for(west, 0, 1, 2)
    await call(east, "DisableGeo")
    await unlinked(east, west)
    [shard] = east.broker.served.of_topic(LATER)
    await eventually(lambda: len(shard.log.cursors) == 1)
    assert await cancel(east, ids[1])
    assert await cancel(west, ids[2])
    assert await rewrite(shard, monkeypatch) == [1]
    held, held_at_peer = Held(east, "ReportAcks"), Held(west, "ReportAcks")
    await call(east, "EnableGeo", peer="west", merge=True)
    await eventually(lambda: bool(held.calls))
    await held_at_peer.end()
    await waits_for(east, 0)
    await held.end()
    await waits_for(west, 0)


@pytest.mark.parametrize("place", ["standby", "child shard"])
async def test_trimming_keeps_the_cancellations_that_a_former_peer_lacks(
    linked: Regions, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    east, west = linked.east, linked.west
    site, kept = (west, []) if place == "standby" else (east, [0])
    if kept:
        await schedule(east, *kept)
        await (await east.client()).admin.topics.split(LATER)
    [id] = await schedule(east, 1)
    await waits_for(west, *kept, 1)
    await call(east, "DisableGeo")
    await unlinked(east, west)
    [shard] = [one for one in site.broker.served.of_topic(LATER) if site is west or one.shard_id == id.shard]
    await eventually(lambda: len(shard.log.cursors) == 1)
    assert await cancel(site, id)
    assert await rewrite(shard, monkeypatch) == ([id.offset] if kept else [])
    assert not await shard.log.trim()
    await call(east, "EnableGeo", peer="west", merge=True)
    await waits_for(site.peer, *kept)
    await trim(shard)


@pytest.mark.parametrize("is_sealed", [True, False])
async def test_a_merged_shard_is_retired_only_after_a_former_peer_has_its_cancellations(
    linked: Regions, is_sealed: bool
) -> None:
    east, west = linked.east, linked.west
    topics = (await east.client()).admin.topics
    assert await cancel(east, *await schedule(east, 9))
    await paired(linked, LATER)
    await topics.split(LATER)
    await retire(east, shards_left=2)
    ids = await schedule(east, *range(8))
    await waits_for(west, *range(8))
    await call(east, "DisableGeo")
    await unlinked(east, west)
    emptied, other = sorted({id.shard for id in ids})
    if is_sealed:
        await topics.merge(LATER, [emptied, other])
    assert all([await cancel(east, id) for id in ids if id.shard == emptied])
    if (shard := east.broker.served.get(emptied)) is not None:
        await eventually(lambda: len(shard.log.cursors) == 1)
        shard.log.trimmer.end_acknowledged()
        await eventually(lambda: shard.log.record.segments or shard.log.is_empty)
        await shard.log.trim()
    if not is_sealed:
        await topics.merge(LATER, [emptied, other])
    await east.broker.placement.retirement.retire_empty()
    await call(east, "EnableGeo", peer="west", merge=True)
    await waits_for(west, *(number for number, id in enumerate(ids) if id.shard == other))
    await retire(east, shards_left=2)


async def test_the_cancellation_of_a_copy_survives_a_split_while_replication_is_off(linked: Regions) -> None:
    east, west = linked.east, linked.west
    [id] = await schedule(east, 0)
    await waits_for(west, 0)
    await switch(east)
    await call(west, "DisableGeo")
    await unlinked(east, west)
    [shard] = west.broker.served.of_topic(LATER)
    await eventually(lambda: len(shard.log.cursors) == 1)
    assert await cancel(west, id)
    shard.log.trimmer.end_acknowledged()
    await eventually(lambda: shard.log.record.segments or shard.log.is_empty)
    await shard.log.trim()
    await (await west.client()).admin.topics.split(LATER)
    await retire(west, shards_left=2)
    await call(west, "EnableGeo", peer="east", merge=True)
    await waits_for(east)
