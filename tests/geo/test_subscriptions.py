"""Replicated subscriptions: the standby acknowledges what the primary has acknowledged, and nothing else."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from magnetar.client import EARLIEST, LATEST, NotPrimary, OperationRefused, SubscriptionNotFound
from magnetar.managed_log.appender import PendingBatch, TaggedBatch
from magnetar.metadata.model.geo_records import GeoMode, GeoPhase
from magnetar.metadata.model.records import Anchor, Policy, RetentionPolicy, SubscriptionType
from magnetar.node.rpc import RpcError, unavailable
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2, geo_pb2
from testing import geo_admin
from testing.broker_world import eventually, sampled
from testing.geo_admin import until
from testing.geo_links import copied, link_topic, open_shards, pair, publish
from testing.geo_subscriptions import (
    BILLING,
    Call,
    Held,
    acknowledge,
    backlog,
    fail_over,
    has_backlog,
    number_of,
    record_of,
    replicated,
    reported,
    select,
    subscribe,
    trim,
)
from testing.geo_world import NAMESPACE, TOPIC, Regions, Site

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prompt_reports"), pytest.mark.usefixtures("deleting_finished")]


@pytest.fixture
def separate_policies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the standby from taking over the primary's policy, which would race with a test that sets both."""
    follow = "magnetar.broker.geo.control.namespace_policies.NamespacePolicies.follow"
    monkeypatch.setattr(follow, lambda *_: asyncio.sleep(0))
    monkeypatch.setattr("magnetar.broker.geo.control.topics._following", lambda record, *_: record)


async def unprotected(site: Site) -> list[str]:
    return await site.broker.geo.subscriptions.unprotected(TOPIC)


async def is_gone(site: Site, name: str = BILLING) -> None:
    async def has_no_records() -> bool:
        return not await record_of(site, name) and not await record_of(site, f"~geo.{name}")

    await until(has_no_records)


# --- acknowledgements ---


async def test_a_queue_continues_at_the_standby_with_exactly_its_unacknowledged_messages(regions: Regions) -> None:
    """Pulsar replicates only the position below the first hole (#10054, #24380)."""
    await link_topic(regions, shards=(2, 3))
    await subscribe(regions.east)
    await publish(regions.east, range(60))
    await acknowledge(regions.east, [number for number in range(60) if number % 7])
    await has_backlog(regions.west, range(0, 60, 7))
    regions.cut()
    await fail_over(regions.west)
    async with (await regions.west.client()).queue_consumer(TOPIC, subscription=BILLING) as consumer:
        assert sorted([number_of(await consumer.receive()) for _ in range(9)]) == [*range(0, 60, 7)]


async def test_the_standby_follows_the_key_order_of_a_queue(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)

    async def is_copied() -> bool:
        copy = await record_of(regions.west)
        return copy is not None and copy.is_key_ordered == key_ordered

    for key_ordered in (True, False):
        async with (await regions.east.client()).queue_consumer(TOPIC, subscription=BILLING, key_ordered=key_ordered):
            await until(is_copied)


async def test_a_copy_has_the_filter_and_the_standby_learns_of_skipped_messages(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east, where={"type": "paid"})
    assert (await record_of(regions.west)).where == (("type", ("paid",)),)
    await publish(regions.east, range(5))
    await copied(regions.west, 5)
    for shard in open_shards(regions.east):
        await shard.apply_policy()
    await has_backlog(regions.west, [])


async def test_no_message_is_sent_before_the_standby_has_the_replaced_filter(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east, where={"type": "paid"})
    held = Held(regions.east, "SyncSubscriptions")
    await (await regions.east.client()).admin.subscriptions.set_filter(TOPIC, BILLING, None)
    await publish(regions.east, range(5))
    [shard] = open_shards(regions.east)
    await eventually(lambda: regions.east.broker.geo.senders.status(shard).problem == "the call was lost")
    assert regions.east.link.calls["Replicate"] == 0
    assert await unprotected(regions.east) == [BILLING]
    await held.end()
    await copied(regions.west, 5)
    await acknowledge(regions.east, [0])
    await has_backlog(regions.west, range(1, 5))
    assert await unprotected(regions.east) == []
    west = await regions.west.client()
    with pytest.raises(NotPrimary):
        await west.admin.subscriptions.set_filter(TOPIC, BILLING, {"type": "paid"}, allow_drop=True)
    regions.cut()
    await fail_over(regions.west)
    async with (
        west.queue_consumer(TOPIC, subscription=BILLING, where={"type": "paid"}),
        west.queue_consumer(TOPIC, subscription=BILLING) as consumer,
    ):
        assert sorted([number_of(await consumer.receive()) for _ in range(4)]) == [*range(1, 5)]


async def test_a_subscription_is_unprotected_while_the_standby_cannot_replace_its_filter(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    await link_topic(regions)
    await subscribe(regions.east, where={"type": "paid"})
    with monkeypatch.context() as patch:
        patch.setattr("magnetar.broker.geo.subscription_plan._with_filters_of", lambda record, _theirs: record)
        await (await regions.east.client()).admin.subscriptions.set_filter(TOPIC, BILLING, None)
        await regions.east.broker.geo.subscriptions.sync(TOPIC)
        assert await unprotected(regions.east) == [BILLING]
    await regions.east.broker.geo.subscriptions.sync(TOPIC)
    assert ((await record_of(regions.west)).where, await unprotected(regions.east)) == ((), [])


async def test_a_copy_starts_at_the_first_message_although_nothing_was_acknowledged(regions: Regions) -> None:
    """Pulsar created the copy at the latest message (#20767)."""
    await link_topic(regions)
    await publish(regions.east, range(10))
    await copied(regions.west, 10)
    await subscribe(regions.east)
    assert await backlog(regions.west) == [*range(10)]
    assert await unprotected(regions.east) == await unprotected(regions.west) == []


async def test_an_acknowledgement_is_reported_only_after_its_message(regions: Regions) -> None:
    """MirrorMaker committed offsets beyond the end of the target (KAFKA-12468)."""
    await link_topic(regions)
    await subscribe(regions.east)
    held = Held(regions.east, "Replicate")
    await publish(regions.east, range(10))
    await acknowledge(regions.east, range(8))
    [shard] = open_shards(regions.east)
    assert await regions.east.broker.geo.subscriptions.flush(shard) == 8
    await held.end()
    await has_backlog(regions.west, [8, 9])


async def test_no_message_is_sent_before_the_standby_has_a_new_subscription(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east, "first")
    held = Held(regions.east, "SyncSubscriptions")
    await (await regions.east.client()).admin.subscriptions.create(TOPIC, BILLING)
    await publish(regions.east, range(5))
    [shard] = open_shards(regions.east)
    await eventually(lambda: regions.east.broker.geo.senders.status(shard).problem == "the call was lost")
    assert regions.east.link.calls["Replicate"] == 0
    assert await unprotected(regions.east) == [BILLING]
    await held.end()
    await has_backlog(regions.west, range(5))


async def test_the_acknowledgements_of_a_transaction_are_reported_when_it_commits(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(4))
    client = await regions.east.client()
    async with client.queue_consumer(TOPIC, subscription=BILLING) as consumer:
        received = [await consumer.receive() for _ in range(4)]
        [shard] = open_shards(regions.east)
        shard.subscriptions[BILLING].hold(b"t" * 24, [(0, 1)], 0, 0)
        async with client.transaction() as transaction:
            transaction.ack(received[2])
        await has_backlog(regions.west, [0, 1, 3])
        await shard.settle(b"t" * 24, committed=False)
        await reported(regions.east)
        assert await backlog(regions.west) == [0, 1, 3]


async def test_a_new_shard_reports_after_its_parent_even_if_the_parent_is_stuck(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east, type="queue")
    await reported(regions.east)
    client = await regions.east.client()
    await publish(regions.east, range(4), keys=4)
    await client.admin.topics.split(TOPIC)
    await publish(regions.east, range(4, 8), keys=4)
    await copied(regions.west, 8)

    async def lose_the_parents(method: str, request: bytes, call: Call) -> bytes:
        origin_ranges = (
            geo_pb2.ReportAcksRequest.FromString(request).report.acknowledged if method == "ReportAcks" else ()
        )
        if any(origin_range.last_slot - origin_range.first_slot == 0xFFFF for origin_range in origin_ranges):
            raise unavailable("the call was lost")
        return await call()

    regions.east.link.intercept = lose_the_parents
    async with client.queue_consumer(TOPIC, subscription=BILLING, key_ordered=True) as consumer:
        for _ in range(7):
            if number_of(message := await consumer.receive()) != 0:
                await consumer.ack(message)
        for shard in [shard for shard in open_shards(regions.east) if not shard.is_sealed]:
            with pytest.raises(RpcError, match="the call was lost"):
                await regions.east.broker.geo.subscriptions.flush(shard)
        assert await backlog(regions.west) == [*range(8)]
        regions.east.link.intercept = lambda _method, _request, call: call()
        await has_backlog(regions.west, [0, 4])


async def test_added_partitions_with_equal_slots_and_offsets_are_told_apart(regions: Regions) -> None:
    await link_topic(regions, partitions=1)
    for site in (regions.west, regions.east):
        await (await site.client()).admin.topics.add_partitions(TOPIC, total=2)
    await subscribe(regions.east)
    await publish(regions.east, [7])
    empty, used = sorted(shards := open_shards(regions.east), key=lambda shard: shard.log.end_offset)
    [[batch]], added = [entry.batches for entry in await used.log.read(0)], shards[1]
    empty.log.on_appended = lambda _batches: None
    empty.log.append(PendingBatch(bytes(batch.batch), 1, None))
    await has_backlog(regions.west, [7, 7])
    await added.skip(BILLING, 0, 1)
    await reported(regions.east)
    assert [shard.log.cursors[BILLING].floor for shard in open_shards(regions.west)] == [0, 1]


async def test_messages_that_the_ttl_drops_at_the_primary_are_dropped_at_the_standby_too(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(4))
    await copied(regions.west, 4)
    await reported(regions.east)
    [shard] = open_shards(regions.east)
    shard.expiry.pass_below(2, shard.log.keeping, spares_pending=True)
    await acknowledge(regions.east, [3])
    await reported(regions.east)
    regions.east.brokers.remove(broker := regions.east.broker)
    await broker.stop()
    await regions.east.start_broker()
    assert await backlog(regions.east) == [2]
    await reported(regions.east)
    assert await backlog(regions.west) == [2]


async def test_acknowledgements_from_an_outage_are_counted_and_reported_although_the_shard_became_idle(
    regions: Regions,
) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(5))
    await copied(regions.west, 5)
    regions.cut()
    await acknowledge(regions.east, [0, 3])
    broker, [shard] = regions.east.broker, open_shards(regions.east)

    async def is_closed() -> bool:
        await broker.idle_shards.close_unused(0.0, lambda _shard: False)
        return shard.released.is_set()

    await until(is_closed)
    broker.geo.senders.measure()
    assert sampled(broker.geo.senders._metrics._gauges[-1], "magnetar_geo_ack_lag_messages", namespace=NAMESPACE) == 2
    regions.cut(False)
    await has_backlog(regions.west, [1, 2, 4])


async def test_aborted_messages_do_not_hold_back_a_former_primary(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, [0])
    [shard] = open_shards(regions.east)
    stored, shard.log.on_appended = shard.log.on_appended, lambda _batches: None
    [[batch]] = [entry.batches for entry in await shard.log.read(0)]
    shard.log.append_tagged(TaggedBatch(bytes(batch.batch), 1, None, b"t" * 24))
    await eventually(lambda: shard.log.end_offset == 2)
    shard.log.on_appended = stored
    await shard.settle(b"t" * 24, committed=False)
    await copied(regions.west, 1)
    await fail_over(regions.west)
    await eventually(lambda: 1 in shard.log.cursors[BILLING].acked)  # The new primary has not reported anything yet.
    await publish(regions.west, [1])
    await acknowledge(regions.west, [0, 1])
    await eventually(lambda: shard.log.cursors[BILLING].floor == shard.log.cursors[f"~geo.{BILLING}"].floor == 3)


# --- subscriptions that begin later ---


async def test_deleted_messages_from_both_origins_are_acknowledged_slot_by_slot(regions: Regions) -> None:
    await link_topic(regions, GeoMode.ACTIVE_ACTIVE, shards=(2, 1))
    east = regions.east
    await (await east.client()).admin.subscriptions.create(TOPIC, BILLING, start=EARLIEST)
    await publish(regions.west, range(32))
    await publish(east, range(32, 40))
    await copied(east, 40)
    await copied(regions.west, 40)
    low, high = sorted(open_shards(east), key=lambda shard: shard.first_slot)
    await low.skip(BILLING, 0, low.log.end_offset)
    await high.skip(BILLING, 0, 3)
    await trim(low)
    await select(east, BILLING)
    await has_backlog(regions.west, await backlog(east))


@pytest.mark.usefixtures("separate_policies")
async def test_messages_that_the_primary_deleted_before_a_subscription_began_are_acknowledged(regions: Regions) -> None:
    """MirrorMaker copied the literal offset of an emptied partition (KAFKA-12635)."""
    await link_topic(regions, shards=(2, 1))
    await select(regions.west, BILLING)
    await select(regions.east, BILLING)
    await (await regions.east.client()).admin.subscriptions.create(TOPIC, "local", start=EARLIEST)
    await publish(regions.east, range(20))
    await acknowledge(regions.east, range(20), "local")
    await trim(*open_shards(regions.east))
    await subscribe(regions.east, start=LATEST)
    await publish(regions.east, range(20, 23))
    await has_backlog(regions.west, range(20, 23))


@pytest.mark.usefixtures("separate_policies")
async def test_a_subscription_is_unprotected_until_it_has_passed_what_the_standby_deleted(regions: Regions) -> None:
    await link_topic(regions)
    await select(regions.west, BILLING)
    await select(regions.east, BILLING)
    await (await regions.west.client()).admin.subscriptions.create(TOPIC, "local", start=EARLIEST)
    await publish(regions.east, range(10))
    await copied(regions.west, 10)
    await acknowledge(regions.west, range(10), "local")
    await trim(*open_shards(regions.west))
    await subscribe(regions.east)
    await acknowledge(regions.east, range(9))
    await reported(regions.east)
    assert await unprotected(regions.east) == await unprotected(regions.west) == [BILLING]
    await acknowledge(regions.east, [9])

    async def is_protected() -> bool:
        return not await unprotected(regions.east) and not await unprotected(regions.west)

    await until(is_protected)


async def test_a_subscription_becomes_replicated_while_its_shard_is_being_opened(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    await link_topic(regions)
    east, adopt = regions.east, ServedShard.adopt

    async def adopt_early(shard: ServedShard) -> None:
        monkeypatch.setattr(ServedShard, "adopt", adopt)
        await adopt(shard)
        seen: list[str] = []
        east.broker.topics.on_subscription.append(lambda _topic, name, _record: seen.append(name))
        await east.broker.topics.subscriptions.create(TOPIC, BILLING, SubscriptionType.QUEUE, Anchor.EARLIEST)
        await eventually(lambda: f"~geo.{BILLING}" in seen)

    monkeypatch.setattr(ServedShard, "adopt", adopt_early)
    await publish(east, range(2))
    await acknowledge(east, [0])
    await has_backlog(regions.west, [1])


@pytest.mark.usefixtures("separate_policies")
async def test_a_local_subscription_of_the_standby_is_never_replaced(regions: Regions) -> None:
    await link_topic(regions)
    await select(regions.west, "")
    await regions.west.broker.geo.control.definitions.sync_topics(NAMESPACE, [TOPIC])
    await (await regions.west.client()).admin.subscriptions.create(TOPIC, BILLING)
    await (await regions.east.client()).admin.subscriptions.create(TOPIC, BILLING)
    await publish(regions.east, range(3))
    await copied(regions.west, 3)
    await acknowledge(regions.east, range(3))
    await acknowledge(regions.west, [1])
    await reported(regions.west)
    [state] = await regions.east.broker.geo.subscriptions.states(TOPIC)
    assert "the standby has a local subscription with this name" in state.problem
    assert await backlog(regions.west) == [0, 2]
    await select(regions.west, BILLING)
    assert f"{TOPIC} {BILLING}" in await geo_admin.refused(regions.west, "FailOver")
    await (await regions.west.client()).admin.subscriptions.delete(TOPIC, BILLING)
    await reported(regions.east)
    assert await backlog(regions.west) == []


@pytest.mark.usefixtures("separate_policies")
async def test_a_conflict_is_checked_again_when_a_shard_opens(
    regions: Regions, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.broker.geo.topic_subscriptions.CONFLICT_AGAIN_S", 3_600.0)
    await link_topic(regions)
    await select(regions.west, "")
    for site in (regions.west, regions.east):
        await (await site.client()).admin.subscriptions.create(TOPIC, BILLING)
    await publish(regions.east, range(3))
    await copied(regions.west, 3)
    await regions.east.broker.geo.subscriptions.sync(TOPIC)
    await (await regions.west.client()).admin.subscriptions.delete(TOPIC, BILLING)
    served = regions.east.broker.geo.subscriptions._topic(TOPIC)
    served.add(next(iter(served.shards.values())))
    await served.sync()
    assert await regions.east.broker.geo.subscriptions.unprotected(TOPIC) == []


async def create_compacted(regions: Regions) -> None:
    for site in (regions.east, regions.west):
        topics = (await site.client()).admin.topics
        await topics.create(TOPIC)
        await topics.policy(TOPIC, cleanup="compact")


async def test_messages_that_compaction_removed_before_they_were_sent_do_not_hold_back_a_standby(
    regions: Regions,
) -> None:
    await create_compacted(regions)
    await publish(regions.east, [0, 1, 2, 6, 3], keys=5)
    await (await regions.east.client()).admin.topics.compact(TOPIC, wait=True)
    await pair(regions)
    await subscribe(regions.east)
    await copied(regions.west, 4)
    await fail_over(regions.west)
    await acknowledge(regions.west, range(7))
    [shard] = open_shards(regions.east)
    await eventually(lambda: shard.log.cursors[BILLING].floor == 5)


async def test_the_peers_messages_that_compaction_removed_are_acknowledged_with_later_ones(regions: Regions) -> None:
    await create_compacted(regions)
    await pair(regions)
    await publish(regions.east, [0, 1, 2, 6, 3], keys=5)
    await copied(regions.west, 5)
    await fail_over(regions.west)
    await (await regions.west.client()).admin.topics.compact(TOPIC, wait=True)
    await subscribe(regions.west)
    await reported(regions.west)
    assert await backlog(regions.east) == [0, 1, 2, 3, 6]
    await acknowledge(regions.west, [0, 2, 6])
    await has_backlog(regions.east, [3])


# --- roles ---


async def test_the_standby_refuses_to_serve_or_change_a_replicated_subscription(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(2))
    await copied(regions.west, 2)
    client = await regions.west.client()
    for name in (BILLING, "new"):
        with pytest.raises(NotPrimary):
            await client.stream_consumer(TOPIC, subscription=name).__aenter__()
    with pytest.raises(NotPrimary):
        await client.admin.subscriptions.skip(TOPIC, BILLING, count=1)
    with pytest.raises(NotPrimary):
        await client.admin.subscriptions.delete(TOPIC, BILLING)
    with pytest.raises(OperationRefused, match="cannot seek"):
        await client.admin.subscriptions.seek(TOPIC, BILLING, LATEST)
    assert [one.subscription for one in await client.admin.subscriptions.list(TOPIC)] == [BILLING]
    assert await backlog(regions.west) == [0, 1]


async def test_only_the_primary_reports_that_a_replicated_subscription_has_no_consumer(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(2))
    await copied(regions.west, 2)
    for site, names in ((regions.east, [BILLING]), (regions.west, [])):
        await site.broker.lag_task.measure()
        assert [one.subscription for one in (await site.broker.lag_task.unattended()).subscriptions] == names


async def test_attached_consumers_wait_during_a_switch_and_stop_at_the_standby(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    east = regions.east
    async with (await east.client()).stream_consumer(TOPIC, subscription=BILLING) as consumer:
        [shard] = open_shards(east)
        await east.store_record(replace(east.record(), phase=GeoPhase.DRAINING))
        assert not shard.subscriptions
        await east.store_record(replace(east.record(), phase=GeoPhase.ACTIVE))
        await publish(east, [1])
        assert number_of(await consumer.receive()) == 1
        await east.store_record(replace(east.record(), term=east.record().term + 1, is_primary=False))
        with pytest.raises(NotPrimary):
            await consumer.receive()


async def test_an_acknowledgement_that_is_stored_before_a_switch_succeeds_and_a_later_one_fails(
    regions: Regions,
) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    east = regions.east
    await publish(east, range(2))
    await copied(regions.west, 2)
    regions.cut()
    with suppress(NotPrimary):
        async with (await east.client()).stream_consumer(TOPIC, subscription=BILLING) as consumer:
            first, second = await consumer.receive(), await consumer.receive()
            [shard] = open_shards(east)
            east.disk.clear()
            accepted = asyncio.ensure_future(consumer.ack(first))
            await eventually(lambda: shard.log.cursors[BILLING].floor == 1)
            await east.store_record(replace(east.record(), phase=GeoPhase.DRAINING))
            late = asyncio.ensure_future(consumer.ack(second))
            await asyncio.sleep(0.1)  # Lets the client see whatever the broker has sent.
            east.disk.set()
            await east.store_record(replace(east.record(), term=east.record().term + 1, is_primary=False))
            await asyncio.wait([accepted, late])
    assert (accepted.exception(), type(late.exception())) == (None, NotPrimary)
    assert shard.log.cursors[BILLING].floor == 1


async def test_consumers_keep_their_keys_when_a_switch_is_undone(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    east = regions.east
    async with (await east.client()).queue_consumer(TOPIC, subscription=BILLING, key_ordered=True):
        [shard] = open_shards(east)
        await east.store_record(replace(east.record(), phase=GeoPhase.DRAINING))
        await east.store_record(replace(east.record(), phase=GeoPhase.ACTIVE))
        subscription = await shard.subscription(BILLING, SubscriptionType.QUEUE, Anchor.LATEST, create=False)
        assert len(subscription._grace._expected) == 1


@pytest.mark.usefixtures("separate_policies")
async def test_active_active_subscriptions_are_local_unless_the_policy_names_them(regions: Regions) -> None:
    await link_topic(regions, GeoMode.ACTIVE_ACTIVE, shards=(2, 3))
    for site in (regions.west, regions.east):
        await select(site, "other, bill*")
        await (await site.client()).admin.subscriptions.create(TOPIC, "audit")
    await subscribe(regions.east)
    await asyncio.gather(publish(regions.east, range(0, 40, 2)), publish(regions.west, range(1, 40, 2)))
    await copied(regions.east, 40)
    await acknowledge(regions.east, range(5, 40))
    await acknowledge(regions.east, range(40), "audit")
    await has_backlog(regions.west, range(5))
    assert await backlog(regions.west, "audit") == [*range(40)]


async def test_a_former_primary_catches_up_after_its_last_report_was_not_answered(regions: Regions) -> None:
    await link_topic(regions, shards=(1, 2))
    await subscribe(regions.east)
    await reported(regions.east)
    await publish(regions.east, range(10))
    await copied(regions.west, 10)
    held = Held(regions.east, "ReportAcks", after_arrival=True)
    await acknowledge(regions.east, range(4))
    await has_backlog(regions.west, range(4, 10))
    regions.cut()
    await held.end()
    await acknowledge(regions.east, [4, 5])
    await publish(regions.east, [10])
    await fail_over(regions.west)
    await publish(regions.west, [11])
    regions.cut(False)
    await has_backlog(regions.west, range(4, 12))  # The new primary repeats what it was not told in time.
    await acknowledge(regions.west, range(12))
    await reported(regions.west)
    await reported(regions.east)
    await trim(*open_shards(regions.east))


async def test_a_subscription_that_only_the_former_primary_has_is_not_lost(regions: Regions) -> None:
    await link_topic(regions)
    await publish(regions.east, range(3))
    await copied(regions.west, 3)
    regions.cut()
    for name in (BILLING, "audit"):
        await (await regions.east.client()).admin.subscriptions.create(TOPIC, name, start=EARLIEST)
    await publish(regions.east, [3])
    await fail_over(regions.west)
    admin = (await regions.west.client()).admin
    await admin.subscriptions.create(TOPIC, BILLING, start=LATEST)
    regions.cut(False)
    await replicated(regions.west, "audit")
    for name in (BILLING, "audit"):
        await has_backlog(regions.west, range(4), name)
        await acknowledge(regions.west, [0, 3], name)
        await has_backlog(regions.east, [1, 2], name)
    await admin.subscriptions.create(TOPIC, "later", start=LATEST)
    assert await backlog(regions.west, "later") == []


async def test_replicated_subscriptions_expire_neither_at_the_standby_nor_when_a_term_begins(regions: Regions) -> None:
    west, day_us = regions.west, 86_400_000_000
    # Both clusters need the policy, because the standby's topic takes the value of the primary's topic.
    for policies in (regions.east.broker.topics.policies, west.broker.topics.policies):
        await policies.change("", lambda _: Policy(keeping=RetentionPolicy(expire_subscriptions_us=day_us)))
        await eventually(lambda policies=policies: "" in policies.known)
    await link_topic(regions)
    await subscribe(regions.east)
    record = await record_of(west)
    assert record is not None
    assert await west.broker.topics.subscriptions.replace(record, replace(record, used_us=1))
    [shard] = open_shards(west)

    async def exists_after(days: int) -> bool:
        shard._unused._check_at = 0.0
        await shard._unused.check([], day_us, west.now_us() + days * day_us)
        return await record_of(west) is not None

    assert await exists_after(30)
    await fail_over(west)
    assert await exists_after(30)
    assert await exists_after(31)
    assert not await exists_after(33)
    await is_gone(regions.east)


# --- seeks and deletions ---


async def test_a_subscription_seeks_only_outside_the_policy_and_old_reports_do_not_undo_that(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(6))
    await copied(regions.west, 6)
    await reported(regions.east)
    held = Held(regions.east, "ReportAcks")
    await acknowledge(regions.east, range(5))
    await held.end()
    client = await regions.east.client()
    with pytest.raises(OperationRefused, match="a replicated subscription cannot seek"):
        await client.admin.subscriptions.seek(TOPIC, BILLING, EARLIEST)
    async with client.queue_consumer(TOPIC, subscription=BILLING) as consumer:
        with pytest.raises(OperationRefused, match="a replicated subscription cannot seek"):
            await consumer.seek(EARLIEST)
    regions.cut()
    await client.admin.topics.policy(TOPIC, geo_subscriptions=f"!{BILLING}")
    with pytest.raises(OperationRefused, match="until the peer has deleted its copy"):
        await client.admin.subscriptions.seek(TOPIC, BILLING, EARLIEST)
    regions.cut(False)
    await is_gone(regions.west)
    await client.admin.subscriptions.seek(TOPIC, BILLING, EARLIEST)
    await client.admin.topics.policy(TOPIC, unset=["geo_subscriptions"])
    await replicated(regions.east)
    with pytest.raises(RpcError) as refused:
        await held.calls[0][1]()
    assert refused.value.reason == common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND
    await acknowledge(regions.east, [1])
    await has_backlog(regions.west, [0, 2, 3, 4, 5])


async def test_a_deletion_frees_messages_at_once_and_reaches_the_peer_later(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(3))
    await copied(regions.west, 3)
    regions.cut()
    await (await regions.east.client()).admin.subscriptions.delete(TOPIC, BILLING)
    [shard] = open_shards(regions.east)
    await eventually(lambda: shard.log.cursors[f"~geo.{BILLING}"].floor == 3)
    assert await backlog(regions.west) == [0, 1, 2]
    regions.cut(False)
    await is_gone(regions.west)
    await is_gone(regions.east)


async def test_a_late_creation_does_not_bring_back_a_deleted_subscription(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east, "first")
    await reported(regions.east)
    held, admin = Held(regions.east, "SyncSubscriptions"), (await regions.east.client()).admin
    await admin.subscriptions.create(TOPIC, BILLING)
    await eventually(lambda: bool(held.calls))
    await admin.subscriptions.delete(TOPIC, BILLING)
    await held.end()
    await is_gone(regions.east)
    assert not geo_pb2.SyncSubscriptionsResponse.FromString(await held.calls[0][1]()).is_complete
    with pytest.raises(SubscriptionNotFound):
        await backlog(regions.west)


async def test_a_deletion_by_a_replaced_primary_is_undone(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(4))
    await acknowledge(regions.east, [0])
    await has_backlog(regions.west, [1, 2, 3])
    regions.cut()
    await (await regions.east.client()).admin.subscriptions.delete(TOPIC, BILLING)
    await fail_over(regions.west)
    await acknowledge(regions.west, [2])
    regions.cut(False)
    await reported(regions.west)
    assert await backlog(regions.west) == await backlog(regions.east) == [1, 3]


async def test_subscriptions_become_local_when_the_namespace_is_no_longer_replicated(regions: Regions) -> None:
    await link_topic(regions)
    await subscribe(regions.east)
    await publish(regions.east, range(2))
    await copied(regions.west, 2)
    await geo_admin.call(regions.east, "DisableGeo")
    for site in (regions.east, regions.west):
        await (await site.client()).admin.subscriptions.seek(TOPIC, BILLING, EARLIEST)
        assert await record_of(site, f"~geo.{BILLING}") is None
        await acknowledge(site, [0])
        assert await backlog(site) == [1]
