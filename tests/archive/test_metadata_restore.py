"""A metadata backup that is older than uploads and evictions restores all archived messages."""

import asyncio

import pytest
from archive.archived_cluster import ArchivedCluster, flip, payloads
from prometheus_client import CollectorRegistry

from magnetar.client import EARLIEST, ArchiveDamaged, OperationRefused
from magnetar.metadata.cluster.backup import SKIP_AGAIN_US
from magnetar.metadata.cluster.backup_task import BackupError, restore
from magnetar.metadata.model.records import IDS_SKIPPED
from magnetar.metadata.server.server import MetadataServer
from magnetar.tier.objects import decode_head
from magnetar.v1.tier_pb2 import TierLocation
from testing.broker_world import eventually
from testing.forked_server import ForkedServer

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("magnetar.managed_log.segments.chain.SEGMENTS_PER_PAGE", 2)


async def backed_up_after(cluster: ArchivedCluster, batches: int, *, evicts: bool = True) -> None:
    await cluster.admin.tier.set(cluster.tier.as_uri())
    await cluster.create(evicts=evicts)
    await cluster.publish(batches)
    await cluster.back_up()


async def assert_continues(cluster: ArchivedCluster) -> None:
    """Checks that new messages follow the restored ones, on the bookies and in the archive."""
    await cluster.admin.tier.resume(take_over=True)
    await cluster.publish(2)
    await cluster.admin.tier.offload("orders", wait=True)
    rows = await cluster.rows()
    assert [(row["offset"], row["payload"]) for row in rows] == list(enumerate(cluster.sent))
    assert cluster.archived_rows() == rows
    assert not (await cluster.admin.tier.verify("orders")).problems


@pytest.mark.parametrize(("before", "after"), [(0, 9), (2, 1), (6, 12), (40, 9)])
async def test_evicted_messages_are_restored(cluster: ArchivedCluster, before: int, after: int) -> None:
    await backed_up_after(cluster, before)
    assert bool((await cluster.records())[0].pages) == (before == 40)
    await cluster.publish(after)
    await cluster.evict()
    evicted = {decode_head(path.read_bytes()).header.ledger_id for path in cluster.objects()}
    await cluster.lose_metadata()
    for entries in cluster.entries.values():
        await entries.reclaim(sorted(evicted))
    files = cluster.files()

    restored = await cluster.restore_metadata()
    assert (restored.damaged_archives, restored.unknown_archives) == ((), ())
    assert payloads(await cluster.rows()) == cluster.sent
    for item in (await cluster.store.range(cluster.keyspace.root)).items:
        kind, parts = cluster.keyspace.parse(item.key)
        assert kind.name not in ("LEDGER", "SHARD_LEDGER", "INDEX") or parts[-1] not in evicted
    with pytest.raises(OperationRefused, match="--take-over"):
        await cluster.admin.tier.offload("orders")
    assert cluster.files() == files, "a rehearsal must not write to the store"
    await assert_continues(cluster)


@pytest.mark.parametrize(("before", "uploaded"), [(6, 1), (6, 3), (6, 4), (40, 4)])
async def test_a_partly_uploaded_ledger_stays_linked(cluster: ArchivedCluster, before: int, uploaded: int) -> None:
    await backed_up_after(cluster, before, evicts=False)
    [shard] = cluster.broker.served
    while not shard.log.record.next_ledger:
        await cluster.publish(1, size_bytes=100)
    await cluster.back_up()
    await cluster.publish(6)
    await cluster.admin.tier.offload("orders", wait=True)
    await cluster.lose_metadata()
    for path in cluster.objects()[uploaded:]:
        path.unlink()  # As if the cluster had stopped before these uploads.
    await cluster.restore_metadata()
    await assert_continues(cluster)


async def test_a_damaged_last_upload_does_not_replace_its_ledger(cluster: ArchivedCluster) -> None:
    await backed_up_after(cluster, 2, evicts=False)
    await cluster.admin.tier.offload("orders", wait=True)
    await cluster.lose_metadata()
    flip(cluster.objects()[-1], -1)
    assert (await cluster.restore_metadata()).damaged_archives == ("public/default/orders",)
    assert payloads(await cluster.rows()) == cluster.sent


async def test_a_damaged_last_object_is_kept_if_it_is_the_only_copy(cluster: ArchivedCluster) -> None:
    await backed_up_after(cluster, 0)
    await cluster.publish(2)
    await cluster.evict()
    await cluster.lose_metadata()
    flip(cluster.objects()[-1], -1)
    await cluster.restore_metadata()
    assert (await cluster.admin.tier.verify("orders")).damaged_objects == 1


async def test_the_command_reads_a_moved_store_and_prints_the_next_steps(archived: ArchivedCluster) -> None:
    await archived.back_up()
    await archived.lose_metadata()
    archived.objects()[1].unlink()
    moved = archived.tier.rename(archived.folder / "moved")
    server = await MetadataServer.open(archived.folder / "metadata", "127.0.0.1:0", CollectorRegistry())
    words = [
        "cluster",
        "restore",
        archived.folder / "backup",
        "--metadata",
        f"etcd://{server.address}",
        "--tier",
        moved,
    ]
    try:
        with ForkedServer(words, stderr=asyncio.subprocess.PIPE, text=True) as command:
            _, notes = await asyncio.to_thread(command.communicate, timeout=60)
    finally:
        await server.stop(0)
    assert command.returncode == 0, notes
    assert "tier resume --take-over" in notes
    assert "tier verify public/default/orders" in notes


@pytest.mark.parametrize("missing", [0, 2])
async def test_a_missing_object_is_damage_and_is_not_skipped(cluster: ArchivedCluster, missing: int) -> None:
    await backed_up_after(cluster, 0)
    await cluster.publish(12)
    await cluster.evict()
    await cluster.lose_metadata()
    path = cluster.objects()[missing]
    moved = path.rename(cluster.folder / "moved")
    assert (await cluster.restore_metadata()).damaged_archives == ("public/default/orders",)
    with pytest.raises(ArchiveDamaged):
        await cluster.rows()
    moved.rename(path)
    await assert_continues(cluster)


@pytest.mark.parametrize("evidence", ["marker", "header"])
async def test_subscriptions_pass_objects_that_were_trimmed(archived: ArchivedCluster, evidence: str) -> None:
    await archived.admin.subscriptions.create("orders", "jobs", type="queue", start=EARLIEST)
    await archived.back_up()
    await archived.admin.subscriptions.delete("orders", "jobs")
    [shard] = archived.broker.served
    await shard.log.delete_below(60)
    await eventually(lambda: shard.log.record.archive.first > 2)
    if evidence == "marker":
        await archived.broker.tier.sweeper.sweep()
    else:
        await archived.publish(1)
        await archived.evict()
    await archived.lose_metadata()
    for path in archived.objects()[:2]:
        path.unlink()
    kept = archived.sent[decode_head(archived.objects()[0].read_bytes()).header.first_offset :]

    assert not (await archived.restore_metadata()).damaged_archives
    async with asyncio.timeout(20), archived.client.queue_consumer("orders", subscription="jobs") as consumer:
        for payload in kept:
            message = await consumer.receive()
            assert message.payload == payload
            consumer.ack(message)
    [shard] = archived.broker.served
    await eventually(lambda: shard.log.cursors["jobs"].floor == len(archived.sent))


async def test_shards_from_after_the_backup_stay_for_a_topic_restore(archived: ArchivedCluster) -> None:
    await archived.back_up()
    await archived.admin.topics.split("orders")
    await archived.publish(3)
    await archived.evict()
    await archived.lose_metadata()
    assert (await archived.restore_metadata()).unknown_archives == ("public/default/orders",)
    await archived.admin.tier.resume(take_over=True)
    await archived.admin.tier.restore(archived.tier, "orders", as_topic="complete")
    assert sorted(payloads(await archived.rows("complete"))) == archived.sent
    forgetting = await archived.admin.cluster.repair(forget_unknown=True, dry_run=True)
    assert forgetting.unknown_archives == ("public/default/orders",)


async def test_a_store_that_was_set_after_the_backup_can_be_named(cluster: ArchivedCluster) -> None:
    await cluster.create(evicts=False)
    await cluster.back_up()
    await cluster.publish(3)
    await cluster.admin.tier.offload("orders", wait=True)
    await cluster.lose_metadata()
    await cluster.restore_metadata(location=TierLocation(url=cluster.tier.as_uri()))
    await assert_continues(cluster)


async def test_an_empty_mount_point_is_not_taken_for_an_empty_archive(archived: ArchivedCluster) -> None:
    await archived.back_up()
    await archived.lose_metadata()
    archived.tier.rename(archived.folder / "unmounted")
    archived.tier.mkdir()
    with pytest.raises(BackupError, match="--skip-archives"):
        await archived.restore_metadata()
    assert not (await archived.store.range(archived.keyspace.root)).items
    await archived.restore_metadata(skip_archives=True)
    assert (await archived.admin.tier.status()).state == "restored"


async def test_a_second_restore_can_pass_the_numbers_of_an_earlier_one(archived: ArchivedCluster) -> None:
    await archived.publish(1)
    await archived.back_up()
    await archived.lose_metadata()
    await restore(archived.store, archived.folder / "backup", now_us=archived.now_us() + 100 * SKIP_AGAIN_US)
    await archived.__aenter__()
    assert payloads(await archived.rows()) == archived.sent
    generation = (await archived.broker.topics.read("public/default/orders")).record.restore_skips + 1
    await archived.lose_metadata()
    await archived.restore_metadata(generation=generation)
    await archived.publish(1)
    assert payloads(await archived.rows()) == archived.sent
    assert max(one.ledger for one in await archived.admin.ledgers.list("orders")) // IDS_SKIPPED == generation


@pytest.mark.parametrize("minutes", [0, 100])
async def test_a_second_restore_passes_the_numbers_in_the_archive(cluster: ArchivedCluster, minutes: int) -> None:
    async def generation() -> int:
        return (await cluster.broker.topics.read("public/default/orders")).record.restore_skips

    await backed_up_after(cluster, 2)
    now_us, earlier = cluster.now_us(), 0
    for age_us in (minutes * SKIP_AGAIN_US, 0):
        await cluster.lose_metadata()
        await restore(cluster.store, cluster.folder / "backup", now_us=now_us + age_us)
        await cluster.__aenter__()
        assert await generation() > earlier
        earlier = await generation()
        await assert_continues(cluster)
