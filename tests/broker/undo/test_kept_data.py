"""How long bookies keep deleted data, how they report it, and how it is erased."""

import asyncio
from dataclasses import replace

import pytest

from magnetar.bookie.deleted import expiry
from magnetar.client import EARLIEST, LATEST, DeadLetter, OperationRefused
from magnetar.metadata.model.codec import decode_topic, encode_restored, encode_topic
from magnetar.metadata.model.records import Restored
from magnetar.metadata.store import Delete, Put
from testing.bookie_cluster import DISK_BYTES
from testing.broker_world import PATIENCE_S, TOPIC
from testing.tier_world import URL

pytestmark = pytest.mark.usefixtures("deleting_finished")

HOUR_US = 3600 * 1_000_000


async def deleted_topic(cluster, topic="t", **policy):
    """Returns its ledgers, one of which is open."""
    before = await cluster.stored()
    await cluster.admin.topics.create(topic)
    await cluster.admin.topics.policy(topic, **policy, allow_drop=True)
    await cluster.send(topic, range(3))
    await cluster.roll(topic)
    await cluster.send(topic, range(3))
    await cluster.admin.topics.delete(topic)
    return await cluster.stored() - before


async def test_a_new_cluster_keeps_deleted_data_for_a_day_however_often_bookies_restart(cluster):
    ledgers = await deleted_topic(cluster)
    await cluster.collect()
    assert all(bookie.kept_bytes for bookie in await cluster.admin.bookies.list())
    for hours, left in ((23, ledgers), (25, set())):
        cluster.late_us = hours * HOUR_US
        await (await cluster.restart_bookie("bookie0")).collect()
        assert await cluster.stored() == left


async def test_an_upgraded_cluster_keeps_its_setting_until_an_operator_chooses(cluster):
    await cluster.store.txn([], [Delete(cluster.keyspace.undo())])

    async def is_asked():
        return any("undo-window" in notice for notice in (await cluster.admin.cluster.health(fresh=True)).notices)

    assert await deleted_topic(cluster)
    await cluster.collect()
    assert (await cluster.stored(), await cluster.admin.topics.undo_time(), await is_asked()) == (set(), None, True)
    assert (await cluster.admin.cluster.undo_window(period=0)).period_s == 0
    assert not await is_asked()
    window = await cluster.admin.cluster.undo_window(period="2h", disk_share=0.2)
    assert (window.period_s, window.disk_share) == (7200, 0.2)
    ledgers = await deleted_topic(cluster)
    await cluster.collect()
    assert await cluster.stored() == ledgers


async def test_kept_data_goes_first_and_health_shows_the_reach(cluster):
    await deleted_topic(cluster)
    await cluster.collect()
    cluster.ahead_us = HOUR_US

    async def reach_s():
        return (await cluster.admin.cluster.health(fresh=True)).overview.undo.reach_s

    assert await reach_s() >= 3600
    await cluster.fill_disks(0.91)
    await cluster.collect()
    assert (await cluster.stored(), await reach_s(), await cluster.admin.topics.undo_time()) == (set(), 0, None)


async def test_a_new_deletion_does_not_count_as_live_data_too(cluster, monkeypatch):
    monkeypatch.setattr(expiry, "SMALL_BUDGET_BYTES", 0)
    ledgers = await deleted_topic(cluster)
    await cluster.fill_disks(0.7 - 10 / DISK_BYTES)
    await cluster.collect()
    assert await cluster.stored() == ledgers


@pytest.mark.parametrize("end", ["cancelled", "abandoned", "erased", "full"])
async def test_the_source_of_a_restore_outlasts_the_budget(cluster, end):
    await cluster.admin.topics.create("copy")
    key, mark = cluster.keyspace.topic("public/default/copy"), f"public/default/t@{cluster.now_us()}"
    ledgers = await deleted_topic(cluster)
    await deleted_topic(cluster, "other")
    hidden = replace(decode_topic((await cluster.store.get(key)).value), restoring=mark)
    await cluster.store.txn([], [Put(key, encode_topic(hidden))])
    await cluster.fill_disks(0.92)
    await cluster.collect()
    deleted = cluster.bookies["bookie0"].deleted
    assert (await cluster.stored(), deleted.kept_bytes, deleted.needs_pass) == (ledgers, 0, False)
    if end == "cancelled":
        await cluster.admin.topics.delete("copy")
        await cluster.collect()
    elif end == "abandoned":
        cluster.late_us = 25 * HOUR_US
        await cluster.collect()
    elif end == "erased":
        await cluster.admin.topics.erase("t", wait=False)
    else:
        await cluster.fill_disks(0.945)
        assert deleted.needs_pass
    await cluster.collect()
    assert await cluster.stored() == set()


async def test_a_configured_period_does_not_depend_on_the_budget(cluster):
    await cluster.admin.cluster.repair(keep_deleted="1h")
    await cluster.admin.cluster.undo_window(disk_share=1e-12)
    ledgers = await deleted_topic(cluster)
    await cluster.fill_disks(0.79)
    await cluster.collect()
    assert await cluster.stored() == ledgers
    assert not any(bookie.kept_bytes for bookie in await cluster.admin.bookies.list())
    await cluster.fill_disks(0.81)
    await cluster.collect()
    assert await cluster.stored() == set()


async def test_a_moved_replica_is_not_kept(cluster):
    await cluster.send("t", range(3))
    await cluster.roll("t")
    await cluster.collect()
    kept = cluster.bookies["bookie0"].collector.kept
    await kept.update([(ledger_id, 5) for ledger_id in await cluster.stored()])
    assert set(await kept.select(await cluster.stored())) == await cluster.stored() != set()


async def test_a_maximum_compaction_lag_exempts_its_topic(cluster):
    assert await deleted_topic(cluster, cleanup="compact", compaction_max_lag="1h")
    await cluster.collect()
    assert await cluster.stored() == set()


async def erased(cluster, topic):
    async with asyncio.timeout(PATIENCE_S):
        while (state := await cluster.admin.topics.erasure(topic)).waiting:
            await cluster.collect()
            await asyncio.sleep(0.01)
    return state


def history(cluster, name="bookie0"):
    return b"".join(key + value for key, value in cluster.copies[name]._rows.items())


async def test_an_erasure_covers_earlier_topics_and_waits_for_a_bookie_that_is_down(cluster):
    await cluster.admin.cluster.repair(keep_deleted="1h")
    others = await deleted_topic(cluster, "t2")
    await deleted_topic(cluster)
    await cluster.send("t", [1])
    await cluster.send("t", [2], deliver_after=1000)
    await cluster.admin.subscriptions.create("t", "of-alice")
    at = await cluster.moment()
    assert b"of-alice" in history(cluster)
    await cluster.bookies.pop("bookie0").stop()
    assert (await cluster.admin.topics.erase("t", dry_run=True)).existed
    assert await cluster.numbers("t") == [1]
    assert not (await cluster.admin.topics.erase("t", wait=False)).complete
    state = await erased(cluster, "t")
    assert not state.complete
    assert [problem.partition(":")[0] for problem in state.unreachable] == ["bookie bookie0 is down"]
    assert await cluster.stored("bookie1") == others
    with pytest.raises(OperationRefused, match="was erased"):
        await cluster.admin.topics.restore("t", at, as_topic="u")

    await cluster.send("t", [3])
    later = await cluster.moment()
    await cluster.admin.topics.delete("t")
    await cluster.start_bookie("bookie0")
    assert (await erased(cluster, "t")).complete
    assert await cluster.stored() == others
    assert b"of-alice" not in history(cluster)
    await cluster.admin.topics.restore("t", later)
    assert await cluster.numbers("t") == [3], "a newer topic with the same name is not erased"


async def test_an_erasure_is_not_complete_while_a_restore_holds_ledgers(cluster):
    await deleted_topic(cluster)
    await cluster.store.txn([], [Put(cluster.keyspace.restored(), encode_restored(Restored(1, 1, 1 << 40)))])
    assert not (await cluster.admin.topics.erase("t", wait=False)).existed
    assert "--forget-unknown" in (await erased(cluster, "t")).unreachable[0]
    await cluster.admin.cluster.repair(forget_unknown=True)
    async with asyncio.timeout(PATIENCE_S):
        while not (await erased(cluster, "t")).complete:
            await cluster.collect()
            await asyncio.sleep(0.01)
    assert await cluster.stored() == set()


async def test_an_erasure_empties_the_archive_and_names_dead_letters(cluster):
    await cluster.admin.tier.set(URL)
    await cluster.admin.topics.create(TOPIC)
    await cluster.policy(offload_after=0, local_retention=0)
    await cluster.publish(2)
    await cluster.evicted()
    async with cluster.client.queue_consumer(
        TOPIC, subscription="s", start=EARLIEST, dead_letter=DeadLetter(after=1, topic="failed")
    ) as queue:
        await queue.dead_letter(await queue.receive(timeout=PATIENCE_S), "wrong")
    await cluster.admin.tier.pause()
    await cluster.admin.topics.erase(TOPIC, wait=False)
    assert "object store" in (await erased(cluster, TOPIC)).unreachable[0]
    await cluster.admin.tier.resume()
    await cluster.claim()
    state = await erased(cluster, TOPIC)
    assert (state.complete, cluster.bucket.names("/topics/")) == (True, [])
    assert state.copies == ("public/default/failed has the topic's dead letters: erase it too",)


async def test_an_erasure_names_the_copy_that_an_undo_has_left(cluster):
    await cluster.send("t", [1])
    await cluster.admin.topics.restore("t", await cluster.moment(), as_topic="t-restored")
    await cluster.admin.topics.erase("t", wait=False)
    [copy] = (await erased(cluster, "t")).copies
    assert copy.startswith("public/default/t-restored may be a restored copy")


async def test_the_policy_erases_trimmed_messages_and_the_deleted_topic(cluster, monkeypatch):
    purged = asyncio.Event()
    eraser = cluster.bookies["bookie0"].deleted.eraser
    purge = eraser._purge

    async def noted():
        await purge()
        purged.set()

    monkeypatch.setattr(eraser, "_purge", noted)
    await cluster.admin.tier.set(URL)
    await cluster.admin.cluster.repair(keep_deleted="1h")
    await cluster.admin.namespaces.policy("public/default", erase_deleted="on")
    await cluster.admin.topics.create(TOPIC)
    await cluster.admin.subscriptions.create(TOPIC, "s")
    await cluster.publish(2)
    await cluster.admin.tier.offload(TOPIC, wait=True)
    ledgers = {segment.ledger_id for segment in (await cluster.log()).record.segments}
    assert await cluster.admin.topics.undo_time(TOPIC) is None
    await cluster.admin.subscriptions.seek(TOPIC, "s", LATEST)
    await cluster.trimmed("orders")
    await cluster.collect()
    await asyncio.wait_for(purged.wait(), PATIENCE_S)
    assert ledgers - await cluster.stored() == ledgers != set()
    await cluster.rounds()
    await cluster.sweep()
    assert cluster.bucket.names() == []
    await cluster.admin.topics.delete(TOPIC)
    assert (await erased(cluster, TOPIC)).complete
