"""A restore leaves the last part of each disk to live writes, and gives way to a cancellation or an erasure."""

import asyncio

import pytest
from broker.undo.test_restore_at import NS, with_backlog

from magnetar.bookie.storage.disk import DiskUsage
from magnetar.broker.undo import new_shard, restore_task, space
from magnetar.client import EARLIEST, AlreadyExists, DeadLetter, OperationRefused
from magnetar.metadata.model.records import BookieRegistration, BookieState
from testing.broker_world import eventually, sampled


def bookie(name, free_bytes, disk_id="", kept_bytes=0):
    sizes = {"disk_total_bytes": 1000, "disk_free_bytes": free_bytes, "disk_kept_bytes": kept_bytes}
    return BookieRegistration(name, "", "", BookieState.WRITABLE, disk_stored_bytes=0, disk_id=disk_id, **sizes)


def test_recent_writes_and_kept_data_take_room_and_bookies_share_that_of_their_disk():
    room, bookies = space.Room(), [bookie("a", 200, "one"), bookie("b", 200, "one"), bookie("c", 200, kept_bytes=500)]
    assert (space.free_bytes(bookies), space.kept_bytes_max(bookies, 0.3, 3)) == (200, 200)
    assert (space.fits(bookies, 50, 3), space.fits(bookies, 51, 3), space.fits(bookies, 100, 2)) == (True, False, True)
    room.spend("abc", 20, now_s=0)
    assert [room.too_full(bookies, size, now_s=1) for size in (5, 6, 31)] == [set(), {"a", "b"}, {"a", "b", "c"}]
    assert room.too_full(bookies, 25, now_s=space.UNREPORTED_S) == set()


@pytest.fixture
async def waiting(cluster, monkeypatch):
    """The restore of `t` as `u`, which waits because the disks have filled after its third message."""
    monkeypatch.setattr(new_shard, "RESERVED_BYTES", 1)
    monkeypatch.setattr(new_shard, "SPACE_POLL_S", 0.02)
    monkeypatch.setattr(restore_task, "CHECK_S", 0.0)
    monkeypatch.setattr("magnetar.broker.tier.jobs.POLL_S", 0.02)
    cluster.at, append, appended, reasons = await with_backlog(cluster), new_shard.NewShard.append, [], []

    async def filling(shard, payload, **options):
        appended.append(payload)
        if len(appended) == 4:
            await cluster.fill_disks(0.905)
            await eventually(lambda: not space.free_bytes(shard._writing.parts.ledgers.bookies.registered()))
        await append(shard, payload, **options)

    monkeypatch.setattr(new_shard.NewShard, "append", filling)
    await cluster.admin.topics.delete("t")
    task = asyncio.create_task(cluster.admin.topics.restore("t", cluster.at, as_topic="u", on_wait=reasons.append))
    await eventually(lambda: reasons)
    assert (len(appended), "disk space on bookie0, bookie1, bookie2" in reasons[0]) == (4, True)
    yield task
    task.cancel()


async def test_a_copy_waits_visibly_and_keeps_its_source_while_others_publish(cluster, waiting):
    await cluster.collect()
    await cluster.send("other", [1])
    planned = await cluster.admin.topics.restore("t", cluster.at, dry_run=True)
    assert (planned.needed_disk_bytes, planned.free_disk_bytes) == (3 * planned.size_bytes, 0)
    assert "does not fit" in planned.notices[0]
    assert any(f"cancel-restore {NS}/u" in one for one in (await cluster.admin.cluster.health(fresh=True)).notices)
    await cluster.fill_disks(0.5)
    assert (await waiting).problems == ()
    with pytest.raises(OperationRefused, match="not being restored"):
        await cluster.admin.topics.cancel_restore("u")
    assert await cluster.backlog("u", "s", 15) == list(range(5, 20))


async def test_a_copy_continues_on_added_bookies(cluster, waiting):
    for name in "abc":
        await cluster.start_bookie(name, gauge=lambda: DiskUsage(1 << 39, 1 << 40))
    await waiting
    assert await cluster.numbers("u") == list(range(20))
    assert (await cluster.admin.cluster.health(fresh=True)).under_replicated_ledgers == 0


async def test_a_cancelled_restore_leaves_no_topic_and_can_be_repeated(cluster, waiting):
    await cluster.admin.topics.cancel_restore("u", dry_run=True)
    await cluster.admin.topics.cancel_restore("u")
    with pytest.raises(OperationRefused, match="cancelled"):
        await waiting
    assert await cluster.broker.topics.find(f"{NS}/u") is None
    await cluster.fill_disks(0.5)
    assert (await cluster.admin.topics.restore("t", cluster.at)).messages == 20


async def test_an_erasure_stops_the_restore_and_names_its_copy(cluster, waiting):
    await cluster.admin.topics.erase("t", wait=False)
    with pytest.raises(OperationRefused, match="erased during the restore"):
        await waiting
    assert (await cluster.admin.topics.erase("t", dry_run=True)).copies[0].startswith(f"{NS}/u ")


async def test_an_erasure_names_deleted_copies_and_copies_of_copies_until_they_are_erased(cluster):
    topics, at = cluster.admin.topics, await with_backlog(cluster)
    options = {"subscription": "d", "start": EARLIEST, "dead_letter": DeadLetter(after=3)}
    async with cluster.client.queue_consumer("t", **options) as queue:
        await queue.dead_letter(await queue.receive(timeout=20), "no address")
    await topics.restore("t", at, as_topic="u")
    await topics.restore("u", await cluster.moment(), as_topic="v")
    await topics.restore("t.d.dead", await cluster.moment(), as_topic="w")
    await topics.create("unrelated")
    for name in ("t", "t.d.dead", "u", "w"):
        await topics.delete(name)

    async def named():
        return [one.split()[0].removeprefix(f"{NS}/") for one in (await topics.erase("t", dry_run=True)).copies]

    assert await named() == ["t.d.dead", "u", "v", "w"]
    await topics.erase("u")
    assert await named() == ["t.d.dead", "v", "w"]


async def test_metrics_show_a_restore_that_waits_and_ends(cluster, waiting):
    def values():
        metrics = cluster.broker._undo_admin._parts.common.metrics
        return [
            sampled(metrics.running, "magnetar_broker_running_restores"),
            sampled(metrics.waiting, "magnetar_broker_waiting_restores"),
            *(sampled(metrics.ended, "magnetar_broker_restores_total", outcome=one) for one in ("finished", "stopped")),
        ]

    await cluster.admin.topics.restore("t", cluster.at, dry_run=True)
    assert values() == [1, 1, 0, 0]
    await cluster.fill_disks(0.5)
    await waiting
    with pytest.raises(AlreadyExists):
        await cluster.admin.topics.restore("t", cluster.at, as_topic="u")
    assert values() == [0, 0, 1, 1]
