"""The pause and the limits of a replicated subscription hold at whichever cluster is the primary."""

import pytest

from magnetar.client import NotPrimary, OperationRefused
from magnetar.metadata.model.controls import NO_CONTROLS
from testing.geo_admin import enable, paired, restore_backup, until
from testing.geo_links import copied, publish
from testing.geo_subscriptions import BILLING, acknowledge, fail_over, has_backlog, record_of, subscribe, switch
from testing.geo_world import NAMESPACE, TOPIC
from testing.older_servers import ignore_in_subscriptions

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports")]


@pytest.fixture
async def east(regions):
    await enable(regions)
    admin = (await regions.east.client()).admin
    await admin.topics.create(TOPIC)
    await paired(regions)
    await subscribe(regions.east)
    return admin


async def controls(site):
    found = await (await site.client()).admin.subscriptions.limit(TOPIC, BILLING)
    return found.paused, found.rate, found.concurrency


async def test_they_follow_a_switch_in_both_directions(regions, east):
    west = (await regions.west.client()).admin
    await east.subscriptions.limit(TOPIC, BILLING, rate="30/min", concurrency=3)
    paused = (await east.subscriptions.pause(TOPIC, BILLING, duration="1h")).paused
    for change in (west.subscriptions.pause, west.subscriptions.resume):
        with pytest.raises(NotPrimary, match="pause, resume or limit"):
            await change(TOPIC, BILLING)
    with pytest.raises(NotPrimary):
        await west.subscriptions.limit(TOPIC, BILLING, rate=1, dry_run=True)
    await switch(regions.east)
    assert await controls(regions.west) == (paused, 0.5, 3)
    assert (await west.subscriptions.describe(TOPIC, BILLING)).type == "queue"
    with pytest.raises(NotPrimary):
        await east.subscriptions.limit(TOPIC, BILLING, rate=1)
    assert await west.subscriptions.resume(TOPIC, BILLING)
    await west.subscriptions.limit(TOPIC, BILLING, unset=["rate"])
    await switch(regions.west)
    assert await controls(regions.east) == (None, None, 3)


async def test_after_a_failover_the_former_primary_takes_those_of_the_new_one(regions, east):
    paused = (await east.subscriptions.pause(TOPIC, BILLING)).paused
    await east.geo.wait(NAMESPACE)
    regions.cut()
    for rate in (1, 2, 3):
        await east.subscriptions.limit(TOPIC, BILLING, rate=rate)
    await fail_over(regions.west)
    assert await controls(regions.west) == (paused, None, None)
    await (await regions.west.client()).admin.subscriptions.resume(TOPIC, BILLING)
    regions.cut(False)

    async def is_followed():
        return await controls(regions.east) == (None, None, None)

    await until(is_followed)


async def test_a_standby_that_ignores_them_gets_acknowledgements_but_no_switch(regions, east, monkeypatch):
    with monkeypatch.context() as patch:
        ignore_in_subscriptions(patch, controls=NO_CONTROLS)
        patch.setattr("magnetar.broker.geo.control.switching.CHECKS_MAX", 1)
        await east.subscriptions.limit(TOPIC, BILLING, rate=1000)
        await publish(regions.east, range(3))
        await copied(regions.west, 3)
        await acknowledge(regions.east, [0])
        await has_backlog(regions.west, [1, 2])
        [topic] = (await east.geo.status(NAMESPACE)).outgoing.topics
        assert "does not support pauses and limits" in topic.unprotected[0]
        with pytest.raises(OperationRefused, match="unprotected"):
            await east.geo.switch(NAMESPACE, "west")
        assert (await record_of(regions.west)).controls.changes == 0
    await east.geo.switch(NAMESPACE, "west")
    assert await controls(regions.west) == (None, 1000, None)


async def test_a_fair_queue_is_unprotected_until_the_standby_may_store_its_limits(regions, east, monkeypatch):
    with monkeypatch.context() as patch:
        for broker in regions.west.brokers:
            patch.setattr(broker.geo.subscriptions._exchange, "_features", ())
        patch.setattr("magnetar.broker.geo.control.switching.CHECKS_MAX", 1)
        await east.subscriptions.limit(TOPIC, BILLING, rate=1000, per_key=2)
        with pytest.raises(OperationRefused, match="unprotected"):
            await east.geo.switch(NAMESPACE, "west")
        assert not (await record_of(regions.west)).controls.is_fair
    await east.geo.switch(NAMESPACE, "west")
    found = await (await regions.west.client()).admin.subscriptions.describe(TOPIC, BILLING)
    assert (found.type, found.fair, found.per_key) == ("queue", True, 2)


async def test_they_are_in_a_backup_of_the_metadata(regions, east):
    await east.subscriptions.limit(TOPIC, BILLING, rate=5, concurrency=2, per_key=3)
    paused = (await east.subscriptions.pause(TOPIC, BILLING)).paused
    await restore_backup(regions.east, regions.east.store.inner)
    assert await controls(regions.east) == (paused, 5, 2)
    assert (await record_of(regions.east)).controls.per_key == 3
