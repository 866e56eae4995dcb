"""The link together with retention, quotas, archives, transactions, compaction, exclusive topics and Kafka clients."""

from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import EARLIEST, InvalidArgument
from magnetar.managed_log.tier_access import TierSettings
from magnetar.metadata.model.geo_records import GeoMode
from magnetar.rpc.channel import open_channel
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2
from magnetar.wire.batch import overwritten, parse_header
from magnetar.wire.names import LINK
from testing.broker_world import Calls, ProduceClient, batch, eventually
from testing.geo_links import (
    close_idle,
    copied,
    drained,
    link_topic,
    messages,
    numbers,
    open_shards,
    pair,
    publish,
    restart,
    statuses,
)
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site, two_regions
from testing.kafka_reader import KafkaReader
from testing.open_transaction import OpenTransaction, publish_aborted
from testing.record_batches import KafkaRecord, read_records, record_batch
from testing.tier_world import DAY_US, URL, Bucket

pytestmark = pytest.mark.usefixtures("deleting_finished")


async def create_at_both(regions: Regions, **policy: object) -> None:
    for site in (regions.east, regions.west):
        topics = (await site.client()).admin.topics
        await topics.create(TOPIC)
        await topics.policy(TOPIC, **policy, allow_drop=True)


async def end_segment(site: Site) -> ServedShard:
    [shard] = open_shards(site)
    shard.log._appender.end_segment()
    await eventually(lambda: all(segment.messages for segment in shard.log.record.segments))
    return shard


async def days_later(site: Site, days: int, registry: CollectorRegistry | None = None) -> ServedShard:
    """Restarts the site's broker with a later clock, and lets it apply the retention rules."""
    site.ahead_us += days * DAY_US
    await restart(site, crash=False, registry=registry)
    shard = await site.broker.shard(TOPIC, (await site.broker.topics.get(TOPIC)).shards[0].shard_id)
    shard.expect_no_consumers()
    for _ in range(2):
        await site.broker.served.trim()
    return shard


async def problem_of(site: Site) -> str:
    await eventually(lambda: any(status.problem for status in statuses(site)))
    return next(status.problem for status in statuses(site) if status.problem)


async def fail_over(regions: Regions) -> None:
    west = regions.west
    await west.store_record(replace(west.record(), term=west.record().term + 1, is_primary=True, is_failover=True))


# --- the hidden subscription ---


async def test_clients_do_not_see_the_subscription_of_the_link(regions: Regions) -> None:
    east = regions.east
    await link_topic(regions)
    regions.cut()
    await publish(east, range(5))
    client = await east.client()
    assert LINK in open_shards(east)[0].log.cursors
    assert await client.admin.subscriptions.list(TOPIC) == []
    assert (await client.admin.subscriptions.search()).total == 0
    assert not (await client.admin.topics.describe(TOPIC)).subscriptions
    await east.broker.lag_task.measure()
    assert not (await east.broker.lag_task.unattended()).subscriptions
    with pytest.raises(InvalidArgument):
        await client.admin.subscriptions.delete(TOPIC, LINK)


async def test_a_topic_without_subscriptions_keeps_its_messages_for_the_usual_time(regions: Regions) -> None:
    await link_topic(regions)
    await publish(regions.east, range(5))
    await drained(regions.east)
    assert (await days_later(regions.east, 6)).log.start_offset == 0
    assert (await days_later(regions.east, 2)).log.start_offset == 5


async def test_an_outage_of_weeks_loses_nothing_and_repeats_nothing(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await create_at_both(regions, expire_subscriptions="1d")
    await pair(regions)
    await publish(east, range(5))
    await drained(east)
    regions.cut()
    await publish(east, range(5, 10))
    await open_shards(east)[0].log.seek(LINK, 0)  # As if the confirmation of the first messages had been lost.
    registry = CollectorRegistry()
    for days in (10, 20):
        assert (await days_later(east, days, registry if days == 20 else None)).log.start_offset == 0
    assert (await days_later(west, 30)).log.start_offset == 5
    west.broker.served.of_topic(TOPIC)[0].forget_producers()
    await restart(west, crash=True)
    assert "cannot reach west" in await problem_of(east)
    east.broker.geo.senders.measure()
    values = [
        registry.get_sample_value(f"magnetar_geo_{name}", {"namespace": NAMESPACE})
        for name in ("link_up", "lag_seconds", "backlog_bytes")
    ]
    assert values == [0, pytest.approx(30 * 86_400, abs=600), statuses(east)[0].backlog_bytes]
    regions.cut(False)
    await drained(east)
    assert await numbers(west) == [5, 6, 7, 8, 9]
    east.broker.geo.senders.measure()
    assert registry.get_sample_value("magnetar_geo_link_up", {"namespace": NAMESPACE}) == 1


@pytest.mark.parametrize("is_idle", [False, True])
async def test_messages_that_expire_before_they_are_sent_are_counted(regions: Regions, is_idle: bool) -> None:
    east, registry = regions.east, CollectorRegistry()
    await restart(east, crash=False, registry=registry if is_idle else None)
    await create_at_both(regions, ttl="1d")
    await pair(regions)
    regions.cut()
    await publish(east, range(5))
    if is_idle:
        await close_idle(east)
        east.ahead_us += 2 * DAY_US
        await east.broker.idle_shards.open_due()
    else:
        await days_later(east, 2, registry)
    await east.broker.served.trim()
    await drained(east)
    assert registry.get_sample_value("magnetar_geo_dropped_messages_total", {"namespace": NAMESPACE}) == 5
    assert "geo-replication of topic shop/eu/orders lost 5 messages" in east.broker.policy_notices.notices()[0]
    await publish(east, [5])
    regions.cut(False)
    await drained(east)
    assert await numbers(regions.west) == [5]


async def test_two_clusters_that_have_both_reached_the_quota_do_not_wait_for_each_other(regions: Regions) -> None:
    await create_at_both(regions, quota_bytes="1MiB")
    await pair(regions, GeoMode.ACTIVE_ACTIVE)
    regions.cut()
    for site in (regions.east, regions.west):
        await publish(site, [0], size_bytes=1_200_000)
        refused = open_shards(site)[0].quota.admit()
        assert refused is not None
        assert "the backlog of geo-replication has reached" in refused.message
    regions.cut(False)
    for site in (regions.east, regions.west):
        await publish(site, [1])
    for site in (regions.east, regions.west):
        await copied(site, 4)


async def test_the_link_continues_when_a_subscription_of_the_peer_is_below_its_quota_again(regions: Regions) -> None:
    await create_at_both(regions, quota_bytes="1MiB")
    subscriptions = (await regions.west.client()).admin.subscriptions
    await subscriptions.create(TOPIC, "audit", start=EARLIEST)
    await pair(regions, GeoMode.ACTIVE_ACTIVE)
    await publish(regions.east, [0], size_bytes=1_200_000)
    await drained(regions.east)
    await publish(regions.east, [1])
    assert "subscription audit has reached" in await problem_of(regions.east)
    assert not statuses(regions.east)[0].is_stopped
    await subscriptions.skip(TOPIC, "audit", count=1)
    await copied(regions.west, 2)


async def test_a_backlog_is_sent_from_the_archive(regions: Regions) -> None:
    east, bucket = regions.east, Bucket()
    tier = TierSettings(poll_s=0.02, survey_s=3600, request_s=3600, open_store=lambda _: bucket)
    await restart(east, crash=False, tier_settings=tier, trim_interval_s=0.01)
    await (await east.client()).admin.tier.set(URL)
    await create_at_both(regions)
    await (await east.client()).admin.topics.policy(TOPIC, retention="30d", offload_after=0, local_retention=0)
    await pair(regions)
    regions.cut()
    await publish(east, range(20))
    shard = await end_segment(east)
    await eventually(lambda: shard.log.record.start_offset == 20)
    await restart(east, crash=False, tier_settings=tier)
    regions.cut(False)
    await copied(regions.west, 20)
    assert await numbers(regions.west) == list(range(20))


# --- transactions ---


async def test_only_committed_messages_are_sent_and_an_open_transaction_counts_as_unsent(regions: Regions) -> None:
    east = regions.east
    await link_topic(regions)
    client = await east.client()
    async with client.producer(TOPIC) as producer:
        await producer.send(b"before")
        await publish_aborted(client, producer, b"aborted")
        opened = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"committed"))
        await producer.send(b"after")
        await eventually(lambda: statuses(east)[0].unsent_messages == 2)
        assert [message.payload for message in await messages(regions.west)] == [b"before"]
        await opened.commit()
    await drained(east)
    assert [message.payload for message in await messages(regions.west)] == [b"before", b"committed", b"after"]


# --- compaction and exclusive topics ---


async def rows(site: Site) -> dict[object, bytes]:
    async with (await site.client()).table(TOPIC) as table:
        return dict(table.snapshot())


async def test_a_compacted_topic_is_copied_and_compacted_again_at_the_peer(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await create_at_both(regions, cleanup="compact")
    await (await west.client()).admin.topics.split(TOPIC)
    await publish(east, range(200), keys=150)
    await (await east.client()).admin.topics.compact(TOPIC, wait=True)
    await pair(regions)
    await copied(west, 150)
    assert await numbers(west) == list(range(50, 200))
    regions.cut()
    await publish(east, range(200, 260), keys=40)
    async with (await east.client()).producer(TOPIC) as producer:
        await producer.delete("key 77")
    await (await east.client()).admin.topics.compact(TOPIC)
    await eventually(lambda: "wait for geo-replication" in open_shards(east)[0].log.compactor._unacknowledged())
    regions.cut(False)
    await drained(east)
    assert len(await messages(west)) == 150 + 60 + 1
    await (await west.client()).admin.topics.compact(TOPIC, wait=True)
    assert len(await messages(west)) <= 150
    assert (len(await rows(west)), await rows(west)) == (149, await rows(east))


async def test_a_returning_tail_does_not_supersede_newer_values_until_an_operator_accepts_that(
    regions: Regions,
) -> None:
    east, west = regions.east, regions.west
    await create_at_both(regions, cleanup="compact")
    await pair(regions)
    regions.cut()
    await publish(east, [1], keys=1)
    await fail_over(regions)
    await publish(west, [2], keys=1)
    regions.cut(False)
    await eventually(lambda: statuses(east)[0].is_stopped)
    assert "magnetar geo resume shop/eu --merge" in statuses(east)[0].problem
    assert await numbers(west) == [2]
    await west.store_record(replace(west.record(), merges=True))
    await copied(west, 2)


async def test_a_returning_tail_is_reported_while_an_exclusive_producer_holds_it_back(regions: Regions) -> None:
    east, west = regions.east, regions.west
    await link_topic(regions)
    regions.cut()
    await publish(east, [1])
    await fail_over(regions)
    client = await west.client()
    async with client.producer(TOPIC, access="exclusive") as producer:
        await producer.send(b"west 2 ")
    regions.cut(False)
    await eventually(lambda: statuses(east)[0].is_stopped)
    assert (statuses(east)[0].unsent_messages > 0, await numbers(west)) == (True, [2])
    assert f"magnetar topics share {TOPIC}" in statuses(east)[0].problem
    await client.admin.topics.share(TOPIC)
    await copied(west, 2)


# --- unusual batches ---


async def test_a_batch_that_cannot_be_divided_stops_the_link_until_it_is_skipped(regions: Regions) -> None:
    east = regions.east
    await link_topic(regions, shards=(1, 2))
    regions.cut()
    await publish(east, range(3))
    [shard] = open_shards(east)
    sound = batch(19, count=20, keys=[b"%d" % n for n in range(20)])
    async with open_channel(east.broker.address) as channel, ProduceClient(Calls(channel)) as stream:
        await stream.send_open(shard.shard_id, topic=TOPIC)
        await stream.until(lambda: bool(stream.opened))
        await stream.publish(overwritten(sound, parse_header(sound).body_offset, b"\0\0"))
        await stream.responses(1)
        await stream.publish(overwritten(batch(20, 19), 15, b"\1"))
        assert (await stream.error()).error.reason == common_pb2.ERROR_REASON_MALFORMED
    await publish(east, range(3, 6))
    regions.cut(False)
    await eventually(lambda: statuses(east)[0].is_stopped)
    assert f"skip {TOPIC} '~geo' --id {shard.shard_id}:3`" in statuses(east)[0].problem
    assert await numbers(regions.west) == [0, 1, 2]
    subscriptions = (await east.client()).admin.subscriptions
    with pytest.raises(InvalidArgument, match="one batch at a time"):
        await subscriptions.skip(TOPIC, LINK, count=1)
    assert await subscriptions.skip(TOPIC, LINK, id=f"{shard.shard_id}:3") == 20
    await drained(east)
    assert await numbers(regions.west) == list(range(6))


async def test_a_message_of_the_largest_size_is_copied(regions: Regions) -> None:
    await link_topic(regions)
    regions.cut()
    for number in range(2):
        await publish(regions.east, [number], size_bytes=regions.east.broker.api.publishing.max_message_bytes - 100)
    regions.cut(False)
    await drained(regions.east)
    assert await numbers(regions.west) == [0, 1]


async def test_kafka_records_stay_in_their_partition_whatever_their_keys(tmp_path: Path) -> None:
    async with two_regions(tmp_path, kafka_namespace=NAMESPACE) as regions:
        await link_topic(regions, partitions=4)
        east, west = KafkaReader(regions.east.broker), KafkaReader(regions.west.broker)
        sent = [
            [
                KafkaRecord(b"%d %d" % (partition, n), b"key %d" % n, (("h", None), ("h", b"2")), 1_000 + n)
                for n in range(9)
            ]
            for partition in range(4)
        ]
        for partition, records in enumerate(sent):
            for some in (records[:5], records[5:]):
                await east.publish(record_batch(some, codec=1), partition)
        await drained(regions.east)
        fetched = [read_records(b"".join(one["records"])) for one in await west.fetch(0, 0, 0, 0)]
        assert fetched == [list(enumerate(records)) for records in sent]
