"""The TTL and the quota in a replicated topic: only the primary drops, and the peer gets all that it stores."""

import pytest

from magnetar.client import EARLIEST, OperationRefused
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.wire.names import LINK
from testing.geo_admin import call, paired, topic_when
from testing.geo_links import copied, drained, link_topic, messages, numbers, open_shards, publish, restart
from testing.geo_subscriptions import (
    BILLING,
    Held,
    acknowledge,
    backlog,
    fail_over,
    has_backlog,
    number_of,
    reported,
    subscribe,
    switch,
    trim,
)
from testing.geo_world import TOPIC, Regions, Site
from testing.tier_world import DAY_US

pytestmark = [pytest.mark.usefixtures("prompt_reports"), pytest.mark.usefixtures("deleting_finished")]

DROP_OLDEST = {"quota_bytes": 500_000, "quota_action": "drop-oldest"}


async def replicate(regions: Regions, mode: GeoMode = GeoMode.ONE_WAY, **policy: object) -> None:
    await link_topic(regions, mode)
    await (await regions.east.client()).admin.topics.policy(TOPIC, **policy, allow_drop=True)
    await topic_when(regions.west, lambda one: one.policy.keeping.ttl_us or one.policy.keeping.quota_bytes)
    if mode is GeoMode.ONE_WAY:
        await subscribe(regions.east, type="queue")


async def apply_policy(site: Site) -> None:
    shard = await site.broker.shard(TOPIC, (await site.broker.topics.get(TOPIC)).shards[0].shard_id)
    shard.expect_no_consumers()
    for _ in range(2):
        await site.broker.served.trim()


async def days_pass(regions: Regions, days: int) -> None:
    for site in (regions.east, regions.west):
        site.ahead_us += days * DAY_US
        await restart(site, crash=False)
        await apply_policy(site)


async def finish_large_jobs(site: Site, jobs: range) -> None:
    for number in jobs:
        await publish(site, [number], size_bytes=300_000)
        await acknowledge(site, [number])


@pytest.mark.parametrize("policy", [DROP_OLDEST, {"quota_bytes": 500_000}])
async def test_the_standby_neither_drops_nor_refuses_messages_because_reports_are_late(
    regions: Regions, policy: dict[str, object]
) -> None:
    await replicate(regions, **policy)
    held = Held(regions.east, "ReportAcks")
    open_shards(regions.west)[0].quota.pending_bytes = lambda: 1_000_000  # As if it had fewer shards.
    await publish(regions.east, [0])
    await finish_large_jobs(regions.east, range(1, 3))
    await copied(regions.west, 3)
    await apply_policy(regions.west)
    assert await backlog(regions.west) == [0, 1, 2]
    await held.end()
    await has_backlog(regions.west, [0])


@pytest.mark.slow
async def test_a_switch_after_an_outage_above_the_quota_neither_loses_nor_repeats_a_job(regions: Regions) -> None:
    await replicate(regions, **DROP_OLDEST)
    await publish(regions.east, [0])
    await drained(regions.east)
    regions.cut()
    await publish(regions.east, [1])
    await acknowledge(regions.east, [0])
    await finish_large_jobs(regions.east, range(2, 6))
    await apply_policy(regions.east)
    assert open_shards(regions.east)[0].quota.held_bytes < 500_000
    regions.cut(False)
    await switch(regions.east)
    assert await backlog(regions.west) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("are_copies", [False, True])
async def test_an_outage_does_not_keep_expired_messages_on_disk_and_the_peer_still_learns_of_them(
    regions: Regions, are_copies: bool
) -> None:
    await replicate(regions, ttl="1d")
    await publish(regions.east, range(3))
    await drained(regions.east)
    if are_copies:
        await switch(regions.east)
    primary = regions.west if are_copies else regions.east
    await reported(primary)
    regions.cut()
    await publish(primary, [3])
    await days_pass(regions, 2)
    await trim(*open_shards(primary))
    assert await backlog(primary.peer) == [0, 1, 2]
    await (await primary.client()).admin.topics.policy(TOPIC, ttl=0)
    await restart(primary, crash=True)
    await publish(primary, [4])
    regions.cut(False)
    await has_backlog(primary.peer, [4])


@pytest.mark.slow
async def test_the_peer_gets_expired_messages_that_the_topic_retains(regions: Regions) -> None:
    await replicate(regions, ttl="1d", retention="30d")
    regions.cut()
    await publish(regions.east, range(2))
    await days_pass(regions, 2)
    regions.cut(False)
    await switch(regions.east)
    assert (await numbers(regions.west), await backlog(regions.west)) == ([0, 1], [])


@pytest.mark.slow
async def test_a_tombstone_is_sent_after_an_outage_that_is_longer_than_the_ttl(regions: Regions) -> None:
    await replicate(regions, ttl="1d", cleanup="compact")
    await publish(regions.east, range(2))
    await drained(regions.east)
    regions.cut()
    async with (await regions.east.client()).producer(TOPIC) as producer:
        await producer.delete("key 0")
    await days_pass(regions, 3)
    regions.cut(False)
    await switch(regions.east)
    async with (await regions.west.client()).table(TOPIC) as table:
        assert list(table) == ["key 1"]


@pytest.mark.slow
async def test_the_ttl_of_a_copy_counts_from_the_original_publish_time(regions: Regions) -> None:
    await replicate(regions, ttl="3d")
    regions.cut()
    await publish(regions.east, [0])
    await days_pass(regions, 2)
    await publish(regions.east, [1])
    regions.cut(False)
    await drained(regions.east)
    regions.cut()
    await days_pass(regions, 2)
    await fail_over(regions.west)
    async with (await regions.west.client()).queue_consumer(TOPIC, subscription=BILLING) as queue:
        assert number_of(await queue.receive()) == 1


@pytest.mark.slow
async def test_a_waiting_consumer_does_not_get_a_copy_that_has_expired_on_the_way(regions: Regions) -> None:
    await replicate(regions, GeoMode.ACTIVE_ACTIVE, ttl="1d", retention="30d")
    regions.cut()
    await publish(regions.east, [0])
    await days_pass(regions, 2)
    await publish(regions.west, [1])
    await publish(regions.east, [2])
    client = await regions.west.client()
    async with (
        client.queue_consumer(TOPIC, subscription="queue", start=EARLIEST) as queue,
        client.stream_consumer(TOPIC, subscription="stream", start=EARLIEST) as stream,
    ):
        assert [number_of(await one.receive()) for one in (queue, stream)] == [1, 1]
        regions.cut(False)
        assert [number_of(await one.receive()) for one in (queue, stream)] == [2, 2]


async def test_the_link_cannot_skip_a_message_that_a_replicated_subscription_needs(regions: Regions) -> None:
    await replicate(regions, ttl="1d")
    regions.cut()
    await publish(regions.east, [0])
    [message], subscriptions = await messages(regions.east), (await regions.east.client()).admin.subscriptions
    with pytest.raises(OperationRefused, match=f"skip {TOPIC} {BILLING} --id {message.id}"):
        await subscriptions.skip(TOPIC, LINK, id=message.id)
    await subscriptions.skip(TOPIC, BILLING, id=message.id)
    await subscriptions.skip(TOPIC, LINK, id=message.id)
    await drained(regions.east)


@pytest.mark.slow
async def test_a_skipped_batch_prevents_a_switch_until_the_topic_is_reseeded(linked: Regions) -> None:
    east = linked.east
    linked.cut()
    await publish(east, [0])
    await (await east.client()).admin.subscriptions.skip(TOPIC, LINK, id=(await messages(east))[0].id)
    linked.cut(False)
    await restart(east, crash=True)
    with pytest.raises(OperationRefused, match="lacks a batch that was skipped"):
        await switch(east)
    await call(linked.west, "ReseedTopic", topic=TOPIC)
    await paired(linked)
    await switch(east)
    assert await numbers(linked.west) == [0]
