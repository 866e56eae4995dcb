"""The barrier and the rebuild, with a broker and three bookies in this process."""

import asyncio
import time
from contextlib import suppress

import pytest
from bookie.metadata_copy.copied_cluster import NAMES, SEGMENT_BYTES, CopiedCluster
from prometheus_client import CollectorRegistry

from magnetar.bookie.metadata_copy import rebuilding
from magnetar.bookie.metadata_copy.choosing import newest
from magnetar.bookie.metadata_copy.rebuilding import Options, Sources
from magnetar.bookie.metadata_copy.rocksdb import RocksCopyStore
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.bookie.storage.cookies import BookieStartError
from magnetar.client import EARLIEST, LATEST
from magnetar.ledger import barrier
from magnetar.metadata.cluster.backup_task import BackupError
from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.access_codec import encode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.store import MetadataUnavailable, Put
from magnetar.node.certificates import new_authority
from magnetar.node.settings import BookieSettings
from magnetar.node.tls import ServerCertificate
from magnetar.roles import metadata_rebuild
from magnetar.roles.waiting_bookie import Waiting, wait_for_rebuild
from magnetar.v1.bookie_pb2 import CopiedBookie, CopyHeader, CopyStatus
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Cluster, eventually
from testing.certificate_files import write_certificate
from testing.memory_store import MemoryStore


@pytest.fixture
async def cluster(tmp_path):
    async with CopiedCluster(tmp_path) as cluster:
        await cluster.start()
        yield cluster


async def test_a_rebuild_without_one_bookie_keeps_messages_and_revocations(cluster):
    await cluster.hold_copies("bookie2")
    sent = [bytes([number]) * SEGMENT_BYTES for number in range(3)]
    await cluster.publish(*sent)
    async with cluster.client() as client:
        await client.admin.access.grant("token:former", TOPIC, "consume")
        await client.admin.access.revoke("token:former")
    await cluster.lose_store()
    await join_cluster(cluster.store, KEYSPACE)  # A broker that was restarted creates a new cluster.
    assert (await cluster.rebuild(dry_run=True)).is_exact
    assert await cluster.store.get(KEYSPACE.restore_id()) is None
    rebuilt = await cluster.rebuild(("bookie1", "bookie2"))
    assert (rebuilt.source, list(rebuilt.missing), rebuilt.is_exact) == ("bookie1", ["bookie0"], True)
    await cluster.start()
    await cluster.publish(b"after")
    assert await cluster.read() == [*sent, b"after"]
    async with cluster.client() as client:
        assert await client.admin.access.list() == []
        assert not [one for one in (await client.admin.cluster.health()).notices if "restored" in one]
    with pytest.raises(BackupError, match="already contains"):
        await cluster.rebuild()


async def test_open_shards_keep_working_while_no_bookie_follows_the_store(cluster, monkeypatch, caplog):
    monkeypatch.setattr(barrier, "WAIT_S", 0.7)
    async with cluster.client() as client, client.producer(TOPIC, compression="none") as producer:
        await client.admin.access.grant("token:former", TOPIC, "consume")
        await producer.send(b"first")
        await cluster.hold_copies(*NAMES)
        for _ in range(4):  # The segment is full, and the link to the next one waits at the barrier.
            await producer.send(bytes(SEGMENT_BYTES))
        await client.admin.access.revoke("token:former")
        assert "too few bookies have copied it" in caplog.text
        with pytest.raises(MetadataUnavailable):
            await cluster.barrier.txn([], [Put(KEYSPACE.schema_next(), b"5")])
        with pytest.raises(MetadataUnavailable):
            await cluster.barrier.get(KEYSPACE.schema_next())
        await cluster.lose_store()
    await cluster.rebuild()
    await cluster.start()
    assert await cluster.read() == [b"first", *[bytes(SEGMENT_BYTES)] * 4]


async def test_revoking_and_deleting_need_no_bookies(cluster, caplog):
    cluster.cut.update(NAMES)
    async with cluster.client() as client:
        await client.admin.topics.create(TOPIC)
        publishing = asyncio.create_task(cluster.publish(b"the link to its ledger stays at the barrier"))
        await eventually(lambda: any(shard.log._shard.is_silent for shard in cluster.broker.served))
        publishing.cancel()
        await client.admin.access.grant("token:former", TOPIC, "consume")
        assert await client.admin.access.revoke("token:former") == []
        await client.admin.topics.delete(TOPIC)
        await asyncio.gather(publishing, return_exceptions=True)
    assert "too few bookies have copied it" in caplog.text


async def test_a_rebuild_is_refused_while_bookies_follow_a_store_or_too_many_are_missing(cluster):
    await cluster.publish(b"one")
    running = Sources(NAMES, lambda name: cluster.bookies[name].metadata_copy, lambda _: "")
    with pytest.raises(BackupError, match="still use a metadata store"):
        await rebuilding.rebuild(MemoryStore(), running, Options(), now_us=cluster.now_us())
    for bookie in cluster.bookies.values():
        await bookie.copy_follower.check_current()
    await cluster.lose_store()
    with pytest.raises(BackupError, match=r"--accept-loss .*bookie1.*bookie2"):
        await cluster.rebuild(["bookie0"])
    assert not (await CopyService("bookie0", cluster.copies["bookie0"]).describe()).header.frozen
    assert not (await cluster.rebuild(["bookie0"], accept_loss=True)).is_exact
    assert await cluster.store.get(KEYSPACE.restored()) is not None


async def test_an_earlier_time_restores_deleted_records_but_no_revoked_grant(cluster):
    await cluster.publish(b"one")
    async with cluster.client() as client:
        await client.admin.access.grant("token:former", TOPIC, "consume")
        for bookie in cluster.bookies.values():
            await bookie.copy_follower.check_current()
        before_us = time.time_ns() // 1000
        await client.admin.topics.delete(TOPIC)
        await client.admin.access.revoke("token:former")
    await cluster.lose_store()
    with pytest.raises(BackupError, match="history of the metadata begins"):
        await cluster.rebuild(at_us=1, accept_loss=True)
    assert await rebuilding.cancel(cluster.sources()) == {}
    assert not (await CopyService("bookie0", cluster.copies["bookie0"]).describe()).header.frozen
    for dry_run in (True, False):
        with pytest.raises(BackupError, match="leave out --at to keep all confirmed messages, or pass --accept-loss"):
            await cluster.rebuild(at_us=before_us, dry_run=dry_run)
    assert not (await cluster.rebuild(at_us=before_us, accept_loss=True)).is_exact
    await cluster.start()
    assert await cluster.read() == [b"one"]
    assert not (await cluster.store.range(KEYSPACE.grants_prefix())).items


async def test_transactions_are_in_doubt_only_if_they_precede_a_rebuild_that_was_not_exact(cluster):
    async def rebuild(names, **options):
        """Returns for each ledger whether the outcomes of its transactions may have been lost."""
        await cluster.publish(b"one")
        [shard] = cluster.broker.served
        ledgers.append(shard.log.record.segments[-1].ledger_id)
        for bookie in cluster.bookies.values():
            await bookie.copy_follower.check_current()
        await cluster.lose_store()
        await cluster.rebuild(names, **options)
        await cluster.start()
        metadata = await ShardMetadata.load(cluster.store, KEYSPACE, shard.shard_id)
        return [await metadata.predates_restore(ledger) for ledger in ledgers]

    ledgers = []
    assert await rebuild(NAMES) == [False]
    assert await rebuild(NAMES[:1], accept_loss=True) == [True, True]
    assert await rebuild(NAMES) == [True, True, False]
    assert await rebuild(NAMES) == [True, True, False, False]


async def test_a_named_producer_and_a_consumer_continue_after_a_rebuild(cluster):
    listen = f"127.0.0.1:{cluster.broker.port}"
    async with cluster.client() as client, client.producer(TOPIC, name="writer") as producer:
        async with client.queue_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
            await producer.send(b"before")
            message = await consumer.receive(timeout=PATIENCE_S)
            await cluster.lose_store()
            await cluster.rebuild()
            await cluster.start(listen=listen)
            await producer.send(b"after")
            await consumer.ack(message)
        async with client.queue_consumer(TOPIC, subscription="s") as consumer:
            assert (await consumer.receive(timeout=PATIENCE_S)).payload == b"after"


async def test_a_group_gets_all_messages_of_a_matching_topic_that_it_had_not_found_before_the_rebuild(cluster):
    async with cluster.client() as client:
        await client.admin.topics.create(f"{TOPIC}-first")
        await client.admin.subscriptions.create(f"{TOPIC}-first", "group", type="queue", start=LATEST)
    await cluster.publish(b"early")
    await cluster.lose_store()
    await cluster.rebuild()
    await cluster.start()
    async with (
        cluster.client() as client,
        client.queue_consumer(f"{TOPIC}*", subscription="group", start=LATEST) as queue,
    ):
        assert (await queue.receive(timeout=PATIENCE_S)).payload == b"early"


async def test_a_bookie_with_a_cookie_creates_no_cluster(cluster):
    await cluster.lose_store()
    with pytest.raises(BookieStartError, match="cluster restore"):
        await cluster.start_bookie("bookie0")
    assert not (await cluster.store.range("/")).items


async def test_a_waiting_bookie_of_a_secure_cluster_serves_its_copy_only_to_certificates(tmp_path):
    authority = new_authority("test", days=1)
    tls_dir = write_certificate(tmp_path / "tls", authority, "127.0.0.1", role="bookie")
    operator = write_certificate(tmp_path / "operator", authority, role="operator/ann")
    ports = {"listen": "127.0.0.1:0", "internal_listen": "127.0.0.1:0", "tls_dir": str(tls_dir)}
    async with Cluster(tmp_path) as cluster:
        copy = RocksCopyStore(tmp_path / "bookie0")
        bookie = await cluster.start_bookie("bookie0", copy=copy)
        await cluster.store.txn([], [Put(KEYSPACE.access_mode(), encode_mode(AccessMode.ENFORCE))])
        await bookie.copy_follower.check_current()
    await copy.close()

    async def rebuild(store, ports, tls_dir):
        settings = BookieSettings(id="bookie0", cluster="test", data_dir=tmp_path / "bookie0", **ports)
        certificate = ServerCertificate(tmp_path / "tls", CollectorRegistry()) if tls_dir else None
        waiting = Waiting("")
        task = asyncio.create_task(wait_for_rebuild(settings, store, KEYSPACE, certificate, waiting))
        try:
            await eventually(lambda: waiting.reason)
            address = waiting.reason.split("--from-bookies ")[1].split()[0]
            async with metadata_rebuild._on_network([address], tls_dir) as sources:
                await rebuilding.rebuild(store, sources, Options(has_servers=False), now_us=1)
            await task
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async with MemoryStore() as store:
        with pytest.raises(BackupError, match="certificate"):
            await rebuild(store, {"listen": "127.0.0.1:0"}, "")
        await rebuild(store, ports, str(operator))
        assert (await store.get(KEYSPACE.access_mode())).value == encode_mode(AccessMode.ENFORCE)


def test_a_copy_of_a_later_generation_or_of_the_original_history_wins_over_a_higher_revision():
    def copy(name, revision, generation=0, **watermarks):
        bookies = [CopiedBookie(bookie_id=bookie, watermark=number) for bookie, number in watermarks.items()]
        return CopyStatus(bookie_id=name, header=CopyHeader(revision=revision), generation=generation, bookies=bookies)

    assert newest([copy("a", 900, a=5, b=5), copy("b", 7, generation=1, a=5, b=6)]).bookie_id == "b"
    original = [copy("a", 20, a=9, b=9, c=1), copy("b", 21, a=9, b=9, c=1)]
    assert newest([*original, copy("c", 50, a=2, b=2, c=4)]).bookie_id == "b"
