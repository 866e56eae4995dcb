"""The old state of a restored or copied cluster never replaces the newer state of its peer."""

import pytest
from pydantic import BaseModel

from magnetar.client import LATEST, NotPrimary
from magnetar.managed_log.tier_access import TierSettings
from magnetar.tier.store import StoreUnavailable
from testing.broker_world import eventually
from testing.geo_admin import add_peer, call, enable, paired, restore_backup, roll_back, topic_when, until
from testing.geo_links import drained, publish, restart
from testing.geo_subscriptions import (
    LATER,
    acknowledge,
    backlog,
    cancel,
    schedule,
    subscribe,
    switch,
)
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site
from testing.tier_world import DAY_US, URL, Bucket

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports")]


OLD = "shop/eu/old"


class Order(BaseModel):
    amount: int


class Click(BaseModel):
    page: str


async def send(site: Site, topic: str, value: BaseModel) -> None:
    async with (await site.client()).producer(topic, schema=type(value)) as producer:
        await producer.send(value)


async def compare_definitions(regions: Regions) -> None:
    for site in (regions.east, regions.west):
        await site.broker.geo.control.definitions.try_sync(NAMESPACE, [OLD, TOPIC, LATER])


async def lose_state(regions: Regions, go_back=restore_backup) -> None:
    """Takes east back to a time at which OLD had a short TTL and no schema, and TOPIC did not exist."""
    east = regions.east
    await enable(regions)
    topics = (await east.client()).admin.topics
    await topics.create(OLD)
    await topics.policy(OLD, ttl="1d")
    await paired(regions, OLD)
    past = east.store.inner.snapshot()
    await topics.policy(OLD, ttl="30d")
    await send(east, OLD, Order(amount=1))
    await publish(east, range(2))
    await subscribe(east, type="queue")
    await acknowledge(east, [0])
    await cancel(east, (await schedule(east, 2, 3))[0])
    await (await east.client()).admin.geo.wait(NAMESPACE)
    await compare_definitions(regions)
    await go_back(east, past)


async def check_intact(site: Site) -> None:
    assert (await backlog(site), await backlog(site, "schedule", LATER)) == ([1], [3])
    assert (await site.broker.topics.keeping(OLD)).ttl_us == 30 * DAY_US
    assert f"{OLD}-value" in [one.subject for one in await (await site.client()).admin.schemas.list()]


@pytest.mark.parametrize("go_back", [restore_backup, roll_back])
async def test_a_restored_primary_changes_nothing_at_its_peer_until_a_copy_is_chosen(regions: Regions, go_back) -> None:
    east, west = regions.east, regions.west
    await lose_state(regions, go_back)
    await compare_definitions(regions)
    await send(east, "shop/local/clicks", Click(page="a"))  # It must not get the id that Order has at the peer.
    await add_peer(east)
    await compare_definitions(regions)
    await check_intact(west)
    with pytest.raises(NotPrimary, match="whose copy you keep"):
        async with (await east.client()).producer(OLD) as producer:
            await producer.send(b"refused")
    for site in (east, west):
        assert "whose copy you keep" in (await call(site, "DescribeGeo")).peer_problem

    await call(west, "FailOver", accept_loss=True)
    await call(east, "ReseedTopic", topic=OLD, accept_loss=True)
    await paired(regions, OLD)
    await (await west.client()).admin.geo.wait(NAMESPACE)
    await check_intact(west)
    await check_intact(east)


async def test_choosing_the_restored_cluster_discards_only_the_topics_that_are_reseeded(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await lose_state(regions)
    await add_peer(east)
    await call(east, "FailOver", accept_loss=True)
    await topic_when(west, lambda one: "deleted or lost" in one.geo.conflict)
    await compare_definitions(regions)
    await check_intact(west)
    assert await east.broker.topics.find(TOPIC) is None
    for topic in (OLD, TOPIC):
        await call(west, "ReseedTopic", topic=topic, accept_loss=True)
    await paired(regions, OLD)
    await switch(east)
    assert await west.broker.topics.find(TOPIC) is None


async def test_a_restored_standby_brings_back_neither_a_deleted_topic_nor_its_subject(linked: Regions) -> None:
    east, west, admin = linked.east, linked.west, (await linked.east.client()).admin
    await send(east, TOPIC, Order(amount=1))
    await admin.geo.wait(NAMESPACE)
    past = west.store.inner.snapshot()
    await admin.topics.policy(TOPIC, geo="off")
    await admin.topics.delete(TOPIC)
    await admin.schemas.delete(f"{TOPIC}-value")
    await restore_backup(west, past)
    await add_peer(west)
    await topic_when(west, lambda one: one.geo.conflict)
    await compare_definitions(linked)
    assert await east.broker.topics.find(TOPIC) is None
    assert not await admin.schemas.list()


async def test_a_drill_contacts_no_peer_and_changes_no_archive(linked: Regions) -> None:
    east, bucket = linked.east, Bucket()
    tier = TierSettings(poll_s=0.02, open_store=lambda _: bucket)
    await restart(east, crash=False, tier_settings=tier)
    await (await east.client()).admin.tier.set(URL)
    await subscribe(east, type="queue")
    await publish(east, [0])
    await drained(east)
    await east.clients.aclose()
    await east.brokers.pop().stop()
    calls, objects = east.link.calls.total(), dict(bucket.objects)

    await east.start_broker(tier_settings=tier, drill=True)
    await publish(east, [1])
    await acknowledge(east, [0, 1])
    for site in (east, linked.west):
        assert "drill=true" in (await call(site, "DescribeGeo")).peer_problem
    with pytest.raises(StoreUnavailable, match="drill=true"):
        await east.broker.tier.access.delete(next(iter(objects)))
    assert (east.link.calls.total(), bucket.objects, await backlog(linked.west)) == (calls, objects, [0])


async def test_a_replicated_topic_is_restored_together_with_its_archive(linked: Regions, tmp_path) -> None:
    east = linked.east
    await restart(east, crash=False, tier_settings=TierSettings(poll_s=0.02))
    admin = (await east.client()).admin
    await admin.tier.set((tmp_path / "archive").as_uri())
    await send(east, TOPIC, Order(amount=0))
    await admin.topics.policy(TOPIC, retention="1d")
    past = east.store.inner.snapshot()
    for amount in (1, 2):
        await send(east, TOPIC, Order(amount=amount))
        await admin.tier.offload(TOPIC, wait=True)
    await restore_backup(east, past)
    async with (await east.client()).reader(TOPIC, schema=Order, stop=LATEST) as reader:
        assert [message.value.amount async for message in reader][-2:] == [1, 2]


@pytest.mark.parametrize("has_topic", [False, True])
async def test_a_restored_cluster_is_not_caught_up_before_its_topics_are_compared(
    regions: Regions, monkeypatch: pytest.MonkeyPatch, has_topic: bool
) -> None:
    async def not_compared(*_arguments: object) -> bool:
        return True

    east, west, geo = regions.east, regions.west, (await regions.west.client()).admin.geo
    await enable(regions)
    empty = east.store.inner.snapshot()
    await (await east.client()).admin.topics.create(TOPIC)
    await paired(regions)
    monkeypatch.setattr("magnetar.broker.geo.control.topics_task.TopicSync._apply", not_compared)
    await restore_backup(east, east.store.inner.snapshot() if has_topic else empty)
    await add_peer(east)
    await call(west, "FailOver", accept_loss=True)

    async def is_known() -> bool:
        status = await geo.status(NAMESPACE)
        assert not status.is_caught_up
        return status.incoming is not None and status.incoming.backlog.messages == status.outgoing.backlog.messages == 0

    await until(is_known)


@pytest.mark.parametrize("disables", [False, True])
async def test_a_restored_primary_does_not_issue_the_ids_of_lost_messages(
    linked: Regions, monkeypatch: pytest.MonkeyPatch, disables: bool
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.control.fresh_ids.REPLACE_S", 60)
    east = linked.east
    await (await east.client()).admin.topics.create(OLD, partitions=1)
    async with (await east.client()).producer(TOPIC) as producer:
        await producer._scheduled.producer()
    for topic in (OLD, LATER):
        await paired(linked, topic)
    await restart(east, crash=False)
    past = east.store.inner.snapshot()
    [lost] = await schedule(east, 0)
    await restore_backup(east, past)
    if disables:
        warning = (await call(east, "DisableGeo")).warnings[0]
    else:
        [warning] = (await call(east, "FailOver", accept_loss=True)).warnings
    assert warning.endswith(f"have stored for {OLD}")
    assert await schedule(east, 1) != [lost]
    assert not await cancel(east, lost)
    assert await backlog(east, "schedule", LATER) == [1]


@pytest.mark.parametrize("name", ["east", "west"])
async def test_a_copy_from_just_before_some_messages_is_recognized(regions: Regions, monkeypatch, name: str) -> None:
    monkeypatch.setattr("magnetar.broker.geo.control.markers.AFTER_TRAFFIC_S", 0.01)
    site = getattr(regions, name)
    markers = site.broker.geo.control.definitions.markers
    await enable(regions)
    await publish(regions.east, [0])
    await drained(regions.east)
    await eventually(lambda: not markers._has_traffic)
    past = site.store.inner.snapshot()
    await publish(regions.east, [1])
    await drained(regions.east)
    await eventually(lambda: not markers._has_traffic)
    await roll_back(site, past)
    await eventually(lambda: site.broker.topics.geo.peers[site.peer.name].is_restored)
