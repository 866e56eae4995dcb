"""Merging meets the other features of a broker, and the loss of the metadata."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from magnetar.client import LATEST
from magnetar.managed_log.merging import groups
from magnetar.managed_log.merging.merger import Merger
from magnetar.managed_log.segments import chain
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from testing.broker_world import TOPIC, eventually
from testing.merge_world import HOUR_US, aged_cluster
from testing.tier_world import URL


@pytest.fixture
async def cluster(tmp_path):
    async with aged_cluster(tmp_path) as started:
        yield started


@pytest.fixture
def short_pages(monkeypatch):
    for module in (chain, groups):
        monkeypatch.setattr(module, "SEGMENTS_PER_PAGE", 8)


async def contents(cluster, topic=TOPIC):
    async with cluster.client.reader(topic, stop=LATEST) as reader:
        return [(one.id.offset, one.publish_time, one.key, one.payload) async for one in reader]


async def check_records(cluster):
    """Checks that the shard links every ledger of the cluster, and that the bookies' index lists exactly those."""
    records, keys = ClusterRecords(cluster.store, cluster.keyspace), cluster.keyspace
    linked = await records.ledgers_of_shard(await records.shard((await cluster.log()).shard_id))
    assert [ledger for ledger, _ in await records.ledgers(0, 1000)] == linked
    indexed = {keys.parse_index(item.key) for item in (await cluster.store.range(keys.index_prefix())).items}
    assert indexed == {(bookie, ledger.ledger_id) for ledger in linked for bookie in ledger.bookies()}


async def test_ids_sequences_and_transactions_stay_the_same(cluster):
    for hour in range(6):
        async with cluster.client.producer(TOPIC, name="named") as producer:
            await producer.send(b"plain %d" % hour, sequence=hour)
        async with cluster.client.producer(TOPIC) as producer:
            for outcome in (b"committed", b"aborted"):
                with suppress(ZeroDivisionError):
                    async with cluster.client.transaction() as transaction:
                        transaction.send(producer, outcome)
                        if outcome == b"aborted":
                            transaction._send = failing_after(transaction._send)
        log = await cluster.log()
        await eventually(lambda log=log: log.stable_offset == log.end_offset)
        await cluster.next_hour()
    before, ids = await contents(cluster), [message.id for message in await cluster.messages()]
    assert (len(before), log.end_offset) == (12, 18)
    await cluster.merge()
    await cluster.new_broker(crash=True)
    assert len(await cluster.segments()) == 2
    async with cluster.client.producer(TOPIC, name="named") as producer:
        await producer.send(b"a duplicate", sequence=5)
    assert (await contents(cluster), [message.id for message in await cluster.messages()]) == (before, ids)


def failing_after(send):
    async def failing(tag):
        await send(tag)
        raise ZeroDivisionError

    return failing


@pytest.mark.parametrize("reason", ["setting", "tiering"])
async def test_nothing_is_merged_without_the_setting_or_with_tiering(cluster, reason):
    await cluster.write_hours(range(6))
    if reason == "tiering":
        await cluster.admin.tier.set(URL)
        await cluster.policy(offload_after="300d")
    log = await cluster.to_present(merge_segments=reason != "setting")
    await cluster.rounds()
    assert not log.merger.is_busy
    assert (len(await cluster.segments()), log.merger.look_again_us()) == (6, groups.NEVER_US)


async def test_a_copy_that_ends_early_does_not_replace_its_segments(cluster, monkeypatch):
    async def without_entries(merger, *arguments):
        await copy(merger, *(replace(one, last_entry=-1) if hasattr(one, "fragments") else one for one in arguments))

    await cluster.write_hours(range(8))
    before, copy = await contents(cluster), Merger._copy_segment
    monkeypatch.setattr(Merger, "_copy_segment", without_entries)
    log = await cluster.to_present()
    await eventually(lambda: log.merger._failures or log.record.compaction.merges)
    assert (log.record.compaction.merges, await contents(cluster)) == (0, before)


async def test_an_idle_shard_is_opened_only_for_a_merge(cluster):
    await cluster.write_hours(range(6))
    await cluster.send("other", [0])
    await cluster.new_broker()
    broker = cluster.broker
    shard_id = (await cluster.log()).shard_id
    assert await cluster.numbers("other") == [0]
    await eventually(lambda: not any(shard.in_use for shard in broker.served))
    await broker.idle_shards.close_unused(0, lambda _: False)
    assert (broker.served.idle_count, broker.served.due(cluster.now_us() + 10 * HOUR_US)) == (2, [])
    cluster.ahead_us += 20 * HOUR_US
    await eventually(lambda: any(shard.log.record.compaction.merges for shard in broker.served))
    assert [shard.shard_id for shard in broker.served] == [shard_id]


async def test_the_ttl_is_as_punctual_in_a_merged_segment(cluster):
    await cluster.admin.topics.create(TOPIC)
    await cluster.admin.subscriptions.create(TOPIC, "s", type="queue")
    await cluster.write_hours(range(9))
    log = await cluster.merge()
    await cluster.policy(ttl=1995.5 * 3600, retention=0)
    await eventually(lambda: log.start_offset == 5)
    assert await cluster.numbers(TOPIC) == await cluster.backlog(TOPIC, "s", 4) == [5, 6, 7, 8]


async def test_a_merged_segment_is_archived_in_objects_that_expire_one_by_one(cluster):
    await cluster.write_hours(range(9))
    before = await contents(cluster)
    log = await cluster.merge()
    await cluster.policy(retention=1997.5 * 3600)
    await eventually(lambda: log.start_offset == 2)
    # An object knows the time of its last message, so this retention would drop the first object at once.
    await cluster.policy(retention="365d")
    await eventually(lambda: log.trimmer.rules.retention_us == 365 * 24 * HOUR_US)
    await cluster.admin.tier.set(URL)
    await cluster.policy(offload_after=0, local_retention=0)
    await cluster.evicted()
    assert (len(cluster.bucket.names()), await contents(cluster)) == (7, before[2:])
    await cluster.policy(retention=1994.5 * 3600)
    await eventually(lambda: log.start_offset >= 6)
    assert await contents(cluster) == before[6:]


async def test_missing_objects_of_a_merged_segment_are_uploaded_again(cluster):
    await cluster.write_hours(range(9))
    before = await contents(cluster)
    log = await cluster.merge()
    await cluster.admin.tier.set(URL)
    await cluster.policy(offload_after=0, local_retention="300d")
    await eventually(lambda: log.record.archived_below == 9)
    for name in cluster.bucket.names()[2:5]:
        del cluster.bucket.objects[name]
        cluster.broker.tier.access.headers.forget(name)
    assert (await cluster.admin.tier.verify(TOPIC, accept_loss=True)).replaced_objects == 3
    await cluster.policy(local_retention=0)
    await cluster.evicted()
    assert await contents(cluster) == before


async def test_a_topic_with_a_shortened_segment_can_be_compacted(cluster):
    await cluster.write_hours(range(12))
    log = await cluster.merge()
    await cluster.policy(retention=1997.5 * 3600)
    await eventually(lambda: log.start_offset == 2)
    await cluster.policy(cleanup="compact")
    await cluster.admin.topics.compact(TOPIC, wait=True)
    assert await cluster.numbers(TOPIC) == list(range(5, 12))


@pytest.mark.parametrize("inputs", ["kept", "gone"])
async def test_undo_reaches_across_a_merge_and_a_trim(cluster, short_pages, inputs):
    await cluster.write_hours(range(20))
    before, at, old = await contents(cluster), await cluster.moment(), await cluster.stored()
    log = await cluster.merge()
    between = await cluster.moment()
    for bookie in cluster.bookies.values() if inputs == "gone" else ():
        for ledger_id in old:
            await bookie.collector._delete(ledger_id, 0)
    assert (len(await cluster.stored() & old) < 10) == (inputs == "gone")
    await cluster.policy(retention=1995.5 * 3600)
    await eventually(lambda: log.start_offset == 4)
    trimmed = await cluster.moment()
    await cluster.admin.topics.delete(TOPIC)
    await cluster.collect()
    for name, time, first in (("before", at, 0), ("between", between, 0), ("trimmed", trimmed, 4)):
        await cluster.admin.topics.restore(TOPIC, time, as_topic=name)
        assert await contents(cluster, name) == before[first:]


async def copies_of_segments(cluster):
    ledgers = [segment.ledger_id for segment in (await cluster.log()).record.segments if segment.messages]
    records = {one.ledger_id: one for one, _ in await ClusterRecords(cluster.store, cluster.keyspace).ledgers(0, 1000)}
    return [records[ledger_id].write_quorum for ledger_id in ledgers]


async def test_a_lowered_policy_merges_only_the_segments_that_lose_no_copy(cluster):
    await cluster.write_hours(range(9))
    await cluster.policy(replicas="2/2/2")
    await cluster.new_broker(merge_segments=False)
    await cluster.write_hours(range(9, 18))
    before, copies = await contents(cluster), await copies_of_segments(cluster)
    await cluster.merge()
    merged = await copies_of_segments(cluster)
    assert merged.count(3) == copies.count(3) >= 9
    assert merged.count(2) < copies.count(2)
    assert await contents(cluster) == before


async def test_a_lowered_policy_neither_delays_an_erasure_nor_costs_it_a_copy(cluster):
    await cluster.write_hours(range(9))
    before, log = await contents(cluster), await cluster.merge()
    await cluster.policy(replicas="2/2/2", retention=1997.5 * 3600, erase_deleted="on")
    await eventually(lambda: log.record.segments[0].erased == 2)
    assert (await copies_of_segments(cluster), await contents(cluster)) == ([3, 3], before[2:])


async def test_a_merge_is_discarded_if_the_policy_is_raised_meanwhile(cluster, monkeypatch):
    await cluster.admin.namespaces.policy("public/default", replicas="2/2/2")
    await cluster.write_hours(range(9))
    copy = Merger._copy

    async def raising(merger, *arguments):
        await copy(merger, *arguments)
        await cluster.policy(replicas="3/3/2")
        await eventually(lambda: merger._shard.placement.replicas.write_quorum == 3)

    monkeypatch.setattr(Merger, "_copy", raising)
    log = await cluster.to_present()
    await eventually(lambda: log.merger._failures or log.record.compaction.merges)
    assert await copies_of_segments(cluster) == [2] * 9


async def test_undo_finds_the_rest_of_a_merged_segment_whose_beginning_was_erased(cluster):
    await cluster.write_hours(range(9))
    before = await contents(cluster)
    log = await cluster.merge()
    at = await cluster.moment()
    await cluster.policy(retention=1997.5 * 3600, erase_deleted="on")
    await eventually(lambda: log.record.segments[0].erased == 2)
    await cluster.moment()
    await cluster.collect()
    restored = await cluster.admin.topics.restore(TOPIC, at, as_topic="restored", accept_loss=True)
    assert (restored.lost_messages, await contents(cluster, "restored")) == (2, before[2:])


@pytest.mark.parametrize("step", ["_copy", "_check_replicas", "done"])
async def test_a_rebuild_at_any_step_of_a_merge_loses_nothing(cluster, monkeypatch, step):
    await cluster.write_hours(range(6))
    before, reached, copy = await contents(cluster), asyncio.Event(), Merger._copy

    async def stopping(*arguments):
        if step != "_copy":
            await copy(*arguments)
            await arguments[-1].confirmed()
        reached.set()
        await asyncio.Future()

    with monkeypatch.context() as patch:
        if step == "done":
            await cluster.merge()
        else:
            patch.setattr(Merger, "_copy", stopping)
            await cluster.to_present()
            await reached.wait()
        await cluster.delete_unneeded()
    await cluster.rebuild()
    assert await contents(cluster) == before
    await cluster.merge()
    assert (await contents(cluster), len(await cluster.segments())) == (before, 2)
    await check_records(cluster)


async def merge_and_lose_metadata(cluster, file):
    named = await cluster.stored()
    await cluster.merge()
    await cluster.delete_unneeded()
    assert len(named - await cluster.stored()) >= len(named) // 2
    await cluster.stop_servers()
    await cluster.restore(file)


@pytest.mark.parametrize("last_segment", ["closed", "open", "being merged"])
async def test_a_backup_from_before_a_merge_restores_every_message(cluster, short_pages, monkeypatch, last_segment):
    await cluster.write_hours(range(21))
    await cluster.store_cursors_inline()
    if last_segment == "open":
        await cluster.send(TOPIC, [21])
    file = await cluster.back_up()
    if last_segment == "open":
        await cluster.send(TOPIC, [22])
    owed = await contents(cluster)
    await cluster.next_hour()
    await cluster.write_hours(range(100, 106))
    everything, copy = await contents(cluster), Merger._copy

    async def backing_up(*arguments):
        monkeypatch.setattr(Merger, "_copy", copy)
        await cluster.back_up()
        await copy(*arguments)

    if last_segment == "being merged":
        monkeypatch.setattr(Merger, "_copy", backing_up)
        owed = everything
    await merge_and_lose_metadata(cluster, file)
    await cluster.start_bookies()
    await cluster.new_broker(merge_segments=False)
    restored = await contents(cluster)
    assert restored == everything[: max(len(owed), len(restored))]
    await check_records(cluster)
    await cluster.admin.cluster.repair(forget_unknown=True)
    await cluster.collect()
    await cluster.send(TOPIC, [200])
    await cluster.new_broker()
    *after, last = await contents(cluster)
    assert (after, last[0], last[3]) == (restored, len(restored), b"200")


@pytest.mark.parametrize("open_segment", ["small", "large"])
async def test_a_backup_with_a_ledger_that_was_linked_ahead_is_restored(cluster, open_segment):
    await cluster.new_broker(merge_segments=False, segment_bytes=1 << 20)
    async with cluster.client.producer(TOPIC, compression="none") as producer:
        await producer.send(bytes(900_000 if open_segment == "large" else 9))
    log = await cluster.log()
    await log._appender._link_ahead()
    assert log.record.next_ledger
    file = await cluster.back_up()
    log._appender.end_segment()
    await eventually(lambda: not log.record.next_ledger)
    await cluster.write_hours(range(8))
    before = await contents(cluster)
    await merge_and_lose_metadata(cluster, file)
    await cluster.start_bookies()
    await cluster.new_broker()
    assert await contents(cluster) == before[:-1]
    await check_records(cluster)


async def test_a_broker_that_starts_before_the_bookies_finds_the_merged_segment(cluster):
    await cluster.write_hours(range(5))
    await cluster.store_cursors_inline()
    file = await cluster.back_up()
    await cluster.write_hours(range(5, 9))
    await merge_and_lose_metadata(cluster, file)
    await cluster.new_broker()
    assert (await cluster.log()).end_offset == 5
    await cluster.start_bookies()
    await cluster.send(TOPIC, [100])
    assert await cluster.numbers(TOPIC) == [*range(8), 100]


async def test_a_bookie_that_starts_late_does_not_undo_a_compaction(cluster):
    await cluster.write_hours(range(9))
    await cluster.store_cursors_inline()
    await merge_and_lose_metadata(cluster, await cluster.back_up())
    await cluster.start_bookies(["bookie0", "bookie1", "bookie3"])
    await cluster.new_broker()
    await cluster.policy(cleanup="compact", retention=0)
    await cluster.admin.topics.compact(TOPIC, wait=True)
    await cluster.start_bookies(["bookie2"])
    await cluster.new_broker()
    assert await cluster.numbers(TOPIC) == list(range(2, 9))


async def test_a_second_backup_is_restored_across_a_merge_of_restored_segments(cluster, short_pages):
    await cluster.write_hours(range(20))
    await cluster.store_cursors_inline()
    await merge_and_lose_metadata(cluster, await cluster.back_up())
    await cluster.start_bookies()
    cluster.ahead_us = -1900 * HOUR_US
    await cluster.new_broker(merge_segments=False)
    await cluster.admin.cluster.repair(forget_unknown=True)
    await cluster.write_hours(range(20, 30))
    await cluster.store_cursors_inline()
    await merge_and_lose_metadata(cluster, await cluster.back_up())
    await cluster.start_bookies()
    await cluster.new_broker()
    assert await cluster.numbers(TOPIC) == list(range(30))
