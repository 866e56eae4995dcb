"""A backup has all records of one moment, a restore repeats no number, and a bad file changes nothing."""

import asyncio
import gzip
import os
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie.storage.cookies import BookieStartError, establish_identity, repair_identity
from magnetar.catalog.layout import new_topic
from magnetar.cli.admin.backup import restore as restore_command
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.cluster.backup import SESSIONS_FROM, SKIP_AGAIN_US, SMALL_IDS_SKIPPED, BackupUnusable, restored
from magnetar.metadata.cluster.backup_task import BackupError, back_up, check_backup, only_cluster, restore
from magnetar.metadata.cluster.feature_level import raise_level, read_level
from magnetar.metadata.cluster.ids import BLOCK_SIZE, IdBlocks
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.model.access_codec import encode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import (
    decode_cookie,
    decode_counter,
    decode_ledger,
    decode_restored,
    decode_shard,
    decode_subscription,
    encode_bookie,
    encode_counter,
    encode_ledger,
    encode_shard,
    encode_subscription,
    encode_topic,
)
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, COUNTER_SHARD, Keyspace
from magnetar.metadata.model.levels import NEWEST_LEVEL
from magnetar.metadata.model.records import (
    EPOCHS_SKIPPED,
    IDS_SKIPPED,
    BookieRegistration,
    Cleanup,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Owner,
    RetentionPolicy,
    ShardRecord,
    ShardState,
    SubscriptionRecord,
    SubscriptionType,
    TopicPurpose,
)
from magnetar.metadata.server.server import MetadataServer
from magnetar.metadata.store import Delete, MetadataError, MetadataStore, Put
from magnetar.roles.metadata_backup import BackupFailed
from magnetar.roles.metadata_backup import restore as restore_file
from magnetar.shard.subscriptions.retention.expiry import evaluated
from testing.faulty_store import FaultyStore, deliver, lose_reply
from testing.memory_entry_store import MemoryEntryStore

KEYS = Keyspace("c1")
SHARD = ShardRecord(
    shard_id=7, topic="public/default/t", state=ShardState.OPEN, epoch=3, owner=Owner("b0", 12), first_slot=0,
    last_slot=65535, parents=(), start_offset=0, segments=(), created_us=1,
)  # fmt: skip
MORE_THAN_A_PAGE = 2500


@pytest.fixture
async def stores(tmp_path: Path) -> AsyncIterator[list[EtcdMetadata]]:
    """That of the cluster, and an empty one."""
    servers = [
        await MetadataServer.open(tmp_path / name, "127.0.0.1:0", CollectorRegistry()) for name in ("old", "new")
    ]
    stores = [await EtcdMetadata.open(f"etcd://{server.address}") for server in servers]
    yield stores
    for store in stores:
        await store.close()
    for server in servers:
        await server.stop(0)


async def fill(store: MetadataStore) -> str:
    instance = await cluster_instance(store, KEYS)
    assert await IdBlocks(store, KEYS).next_id(COUNTER_LEDGER) == 1
    lease = await store.grant_lease(60)
    await store.txn([], [Put(KEYS.broker("b0"), b"leased", lease.lease_id), Put(KEYS.cookie("bookie0"), b"cookie")])
    await store.txn([], [Put(KEYS.schema_next(), encode_counter(3)), Put(KEYS.schema(2), b"schema")])
    await store.txn([], [Put(KEYS.shard(7), encode_shard(SHARD)), Put(KEYS.owned(Owner("b0", 12), 7), b"mark")])
    return instance


async def copied(store: EtcdMetadata, file: Path) -> Path:
    await back_up(store, "c1", file, version="1", now_us=5)
    return file


async def test_a_restored_store_has_all_records_and_repeats_no_number(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    old, new = stores
    instance = await fill(old)
    file = await copied(old, tmp_path / "backup")
    assert check_backup(file) == await restore(new, file, now_us=9)
    assert await cluster_instance(new, KEYS) == instance
    assert (await new.get(KEYS.cookie("bookie0"))).value == b"cookie"
    assert await new.get(KEYS.broker("b0")) is None, "its holder registers again"
    ids = IdBlocks(new, KEYS)
    assert await ids.next_id(COUNTER_LEDGER) == 1 + BLOCK_SIZE + IDS_SKIPPED
    assert await ids.next_id(COUNTER_SHARD) == 1 + IDS_SKIPPED, "it may have been used since the backup"
    assert (await new.get(KEYS.schema(2))).value == b"schema"
    assert decode_counter((await new.get(KEYS.schema_next())).value) == 3 + SMALL_IDS_SKIPPED, (
        "messages may have the next"
    )
    shard = decode_shard((await new.get(KEYS.shard(7))).value)
    owner = Owner("b0", 12 + SESSIONS_FROM)
    assert (shard.epoch, shard.owner, shard.topic) == (3 + EPOCHS_SKIPPED, owner, SHARD.topic)
    assert (await new.get(KEYS.owned(owner, 7))).value == b"mark"
    mark = decode_restored((await new.get(KEYS.restored())).value)
    assert (mark.copied_us, mark.restored_us, mark.ledgers_below) == (5, 9, 1 + BLOCK_SIZE + IDS_SKIPPED)


async def test_a_restored_store_has_the_cordons(stores, tmp_path):
    old, new = stores
    await fill(old)
    await old.txn([], [Put(KEYS.cordon("bookie0"), b"")])
    await restore(new, await copied(old, tmp_path / "backup"), now_us=9)
    assert await new.get(KEYS.cordon("bookie0")) is not None


def test_a_subscription_is_not_deleted_as_unused_for_the_time_since_the_backup() -> None:
    key, expire_us = KEYS.subscription("public/default/t", "s"), 10
    record = SubscriptionRecord("public/default/t", "s", 1, SubscriptionType.QUEUE, seeks=2, used_us=5)
    after = decode_subscription(restored(KEYS, (key, encode_subscription(record)))[1])
    now_us = 1 << 50
    assert evaluated(record, expire_us, now_us, is_used=False) is None
    assert evaluated(after, expire_us, now_us, is_used=False) == replace(record, used_us=now_us)


async def test_the_restored_level_allows_what_may_have_been_stored_since_the_backup(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    old, new = stores
    await fill(old)
    await old.txn([], [Put(KEYS.level(), encode_counter(NEWEST_LEVEL - 1))])
    file = await copied(old, tmp_path / "backup")
    await raise_level(old, KEYS, NEWEST_LEVEL)
    await restore(new, file, now_us=5)
    assert await read_level(new, KEYS) == NEWEST_LEVEL


async def test_bookies_that_joined_after_the_backup_may_have_the_last_entries(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    old, new = stores
    instance = await fill(old)
    ledger = LedgerRecord(9, 7, LedgerPurpose.DATA, LedgerState.OPEN, 1, b"token", 1, 1, (Fragment(0, ("bookie0",)),))
    await old.txn([], [Put(KEYS.shard_ledger(7, 9), encode_ledger(ledger))])
    file = await copied(old, tmp_path / "backup")
    with pytest.raises(BackupError, match="not the id of a bookie"):
        await restore(new, file, now_us=5, joined=["bookie1", "a/b"])
    await restore(new, file, now_us=5, joined=["bookie0", "bookie7"])
    found = decode_ledger((await new.get(KEYS.shard_ledger(7, 9))).value)
    assert set(found.possible_bookies) == {"bookie0", "bookie7"}
    assert (await new.get(KEYS.cookie("bookie0"))).value == b"cookie"
    with pytest.raises(BookieStartError, match="its disk was lost or swapped"):
        await establish_identity(MemoryEntryStore(), new, KEYS, "bookie7")
    assert decode_cookie((await new.get(KEYS.cookie("bookie7"))).value).instance_id == instance


@pytest.mark.parametrize("name", ["bookie3 bookie4", " bookie3", "", "bookie3\n"])
def test_topics_never_wait_for_a_bookie_that_cannot_exist(name: str) -> None:
    with pytest.raises(BackupFailed, match="not the id of a bookie; separate ids with commas"):
        restore_file(Path("none"), "", "", [name], dry_run=True)


async def test_a_backup_that_is_restored_again_repeats_no_number_of_the_first_time(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    """Bookies have ledgers from between the two restores, with other tokens and higher epochs."""
    old, new = stores
    await fill(old)
    file = await copied(old, tmp_path / "backup")
    await restore(new, file, now_us=5)
    counters = [KEYS.counter(COUNTER_LEDGER), KEYS.counter(COUNTER_SHARD), KEYS.schema_next()]
    first = [decode_counter((await new.get(key)).value) for key in counters]
    epoch = decode_shard((await new.get(KEYS.shard(7))).value).epoch
    everything = (await new.range(KEYS.root)).items
    await new.txn([], [Delete(item.key) for item in everything])
    await restore(new, file, now_us=5 + SKIP_AGAIN_US)
    second = [decode_counter((await new.get(key)).value) for key in counters]
    assert all(later > earlier for earlier, later in zip(first, second, strict=True))
    assert second[0] - first[0] == IDS_SKIPPED
    assert decode_shard((await new.get(KEYS.shard(7))).value).epoch == epoch + EPOCHS_SKIPPED
    mark = decode_restored((await new.get(KEYS.restored())).value)
    assert mark.ledgers_below == second[0], "bookies keep the ledgers from between the restores, too"


@pytest.mark.slow
async def test_the_brokers_of_a_backup_are_not_reported_as_crashed(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    old, new = stores
    await fill(old)
    await old.txn([], [Put(KEYS.last_seen("b0"), b"5 host:1")])
    await restore(new, await copied(old, tmp_path / "backup"), now_us=6)
    assert await new.get(KEYS.last_seen("b0")) is None


async def test_a_backup_is_that_of_one_revision(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    """Each transaction puts the same number into the first and the last record."""
    store = stores[0]
    await fill(store)
    for first in range(0, MORE_THAN_A_PAGE, 100):
        await store.txn([], [Put(KEYS.cookie(f"m{n:05}"), b"-" * 100) for n in range(first, first + 100)])
    ends = KEYS.cookie("a"), KEYS.cookie("z")

    async def change() -> None:
        for n in range(1, 1_000_000):
            await store.txn([], [Put(key, encode_counter(n)) for key in ends])
            changed.set()

    changed = asyncio.Event()
    changing = asyncio.create_task(change())
    await changed.wait()
    for _ in range(3):
        file = await copied(store, tmp_path / "backup")
        with gzip.open(file, "rt") as lines:
            found = [line.split(",")[1] for line in lines if any(key in line for key in ends)]
        assert len(found) == 2
        assert found[0] == found[1]
    changing.cancel()


async def test_the_backup_of_a_lost_cluster_is_not_replaced_by_that_of_a_new_one(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    """A server that finds an empty store creates a cluster, and backups are made by a clock."""
    old, new = stores
    await fill(old)
    file = await copied(old, tmp_path / "backup")
    before = file.read_bytes()
    await cluster_instance(new, KEYS)
    with pytest.raises(BackupError, match="backup of another cluster, and was not overwritten"):
        await copied(new, file)
    assert file.read_bytes() == before
    await copied(old, file)


async def test_bad_files_are_refused_in_one_line(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    old, new = stores
    await fill(old)
    whole = (await copied(old, tmp_path / "backup")).read_bytes()
    lines = gzip.decompress(whole).splitlines(keepends=True)
    bad = {
        "is truncated": whole[:-20],
        r"is truncated \(records": gzip.compress(b"".join(lines[:-1])),
        "not created by": b"%PDF-1.7",
        "not created by ": b"",
        "not created by  ": gzip.compress(b'{"a": 1}\n'),
        "newer version": gzip.compress(lines[0].replace(b'"magnetar_backup":1', b'"magnetar_backup":2')),
        "damaged": whole[:60] + bytes([whole[60] ^ 255]) + whole[61:],
        "record of the backup is damaged": gzip.compress(b"".join([lines[0], lines[2], lines[1], *lines[3:]])),
        "lacks the id": gzip.compress(lines[0] + b'{"records":0}\n'),
    }
    for words, content in bad.items():
        (tmp_path / "bad").write_bytes(content)
        with pytest.raises(BackupUnusable, match=words.strip()) as refused:
            await restore(new, tmp_path / "bad", now_us=9)
        assert "\n" not in str(refused.value)
    assert not (await new.range("/")).items


async def test_a_store_that_is_in_use_is_at_risk(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    old, new = stores
    await fill(old)
    file = await copied(old, tmp_path / "backup")
    before = (await old.range("/")).items
    with pytest.raises(BackupError, match=r"stop all brokers and bookies, .*brokers/b0"):
        await restore(old, file, now_us=9)
    assert (await old.range("/")).items == before
    await cluster_instance(new, KEYS)
    with pytest.raises(BackupError, match="already contains this cluster"):
        await restore(new, file, now_us=9)


async def test_an_interrupted_restore_lets_no_server_in_and_is_repeated(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    old, new = stores
    instance = await fill(old)
    file = await copied(old, tmp_path / "backup")
    await new.txn([], [Put(KEYS.restored(), b"1"), Put(KEYS.cookie("stray"), b"1")])
    with pytest.raises(MetadataError, match="run `magnetar cluster restore` again"):
        await cluster_instance(new, KEYS)
    await restore(new, file, now_us=9)
    assert await cluster_instance(new, KEYS) == instance
    assert await new.get(KEYS.cookie("stray")) is None


async def test_a_restore_is_done_although_its_last_answer_was_lost(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    """It could not be repeated: the store has the cluster then."""
    old, new = stores
    instance = await fill(old)
    file = await copied(old, tmp_path / "backup")
    faulty = FaultyStore(new)
    faulty.fault_of = lambda changes: lose_reply if changes[0].key == KEYS.instance() else deliver
    assert await restore(faulty, file, now_us=9) == check_backup(file)
    assert await cluster_instance(new, KEYS) == instance


async def test_the_only_cluster_of_a_store_needs_no_name(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    old, new = stores
    with pytest.raises(BackupError, match="the metadata store is empty"):
        await only_cluster(new)
    await fill(old)
    assert await only_cluster(old) == "c1"
    await cluster_instance(old, Keyspace("c2"))
    with pytest.raises(BackupError, match="several clusters"):
        await only_cluster(old)
    with pytest.raises(BackupError, match="no such cluster"):
        await back_up(old, "c3", tmp_path / "none", version="1", now_us=5)
    assert not [name for name in os.listdir(tmp_path) if name.startswith("none")], "no part of a file is left"


async def test_a_backup_replaces_neither_a_link_nor_a_pipe(stores: list[EtcdMetadata], tmp_path: Path) -> None:
    await fill(stores[0])
    link, target, pipe = tmp_path / "link", tmp_path / "target", tmp_path / "pipe"
    link.symlink_to(target)
    await copied(stores[0], link)
    assert link.is_symlink()
    assert check_backup(target).records
    os.mkfifo(pipe)
    with pytest.raises(BackupError, match="name a regular file"):
        await copied(stores[0], pipe)


async def test_a_bookie_whose_disk_was_being_replaced_during_the_backup_keeps_its_new_directory(
    stores: list[EtcdMetadata], tmp_path: Path
) -> None:
    old, new = stores
    await establish_identity(MemoryEntryStore(), old, KEYS, "bookie7")
    await repair_identity(old, KEYS, "bookie7")
    file, directory = await copied(old, tmp_path / "backup"), MemoryEntryStore()
    before = await establish_identity(directory, old, KEYS, "bookie7")
    await restore(new, file, now_us=0)
    after = await establish_identity(directory := directory.crash(), new, KEYS, "bookie7")
    assert after.cookie == before.cookie
    assert after.incomplete_below > before.incomplete_below


@pytest.mark.parametrize(
    ("records", "mode"),
    [
        ({}, ""),
        ({KEYS.access_mode(): encode_mode(AccessMode.OFF)}, ""),
        ({KEYS.token("a1"): b""}, "off"),
        ({KEYS.grant("ann", "public/default/t", "s"): b""}, "off"),
        ({KEYS.access_mode(): encode_mode(AccessMode.OBSERVE)}, "observe"),
        ({KEYS.token("a1"): b"", KEYS.access_mode(): encode_mode(AccessMode.ENFORCE)}, ""),
        ({KEYS.token("a1"): b"", KEYS.access_mode(): b"\xff"}, ""),
    ],
)
async def test_a_restore_warns_if_access_control_is_not_enforced(stores, tmp_path, monkeypatch, capsys, records, mode):
    old, new = stores
    await fill(old)
    for key, value in records.items():
        await old.txn([], [Put(key, value)])
    file, loop = await copied(old, tmp_path / "backup"), asyncio.get_running_loop()
    monkeypatch.setattr(
        "magnetar.roles.metadata_backup.run_with_store",
        lambda url, tls_dir, user, work: asyncio.run_coroutine_threadsafe(work(new), loop).result(),
    )
    for dry_run in (True, False):
        await asyncio.to_thread(restore_command, file, dry_run=dry_run, accept_loss=True)
        notes = " ".join(capsys.readouterr().err.split())
        assert f"access mode `{mode}`" in notes if mode else "access mode" not in notes


async def test_a_restore_names_the_schedules_that_can_lose_waiting_messages(stores, tmp_path, monkeypatch, capsys):
    old, new = stores
    await fill(old)
    plain, _ = new_topic("a/b/c", [1], 1)
    for topic in (plain, replace(plain, topic="a/b/c.later", purpose=TopicPurpose.SCHEDULE, source=plain.topic)):
        await old.txn([], [Put(KEYS.topic(topic.topic), encode_topic(topic))])
    file, loop = await copied(old, tmp_path / "backup"), asyncio.get_running_loop()
    monkeypatch.setattr(
        "magnetar.roles.metadata_backup.run_with_store",
        lambda url, tls_dir, user, work: asyncio.run_coroutine_threadsafe(work(new), loop).result(),
    )
    for dry_run in (True, False):
        await asyncio.to_thread(restore_command, file, dry_run=dry_run, accept_loss=True)
        notes = " ".join(capsys.readouterr().err.split())
        assert "can lose waiting messages" in notes
        assert "their number is unknown; if the bookies still have them, --from-bookies" in notes
        assert "a message can stay acknowledged although what its worker published is lost" in notes
        assert "(topics=`a/b/c.later` count=`1`)" in notes


@pytest.mark.parametrize(
    ("age_s", "free_bytes", "is_at_risk"),
    [(1499, 50, False), (1500, 50, True), (1, 10, True)],
)
async def test_compacted_topics_are_restored_without_a_warning_while_bookies_keep_their_ledgers(
    stores, tmp_path, age_s, free_bytes, is_at_risk
):
    old, new = stores
    await fill(old)
    topic, _ = new_topic("public/default/t", [7], 1)
    topic = replace(topic, policy=replace(topic.policy, keeping=RetentionPolicy(cleanup=Cleanup.COMPACT)))
    bookie = BookieRegistration("k0", "host:1", disk_free_bytes=free_bytes, disk_total_bytes=100, keep_deleted_s=1500)
    await old.txn([], [Put(KEYS.topic(topic.topic), encode_topic(topic))])
    await old.txn([], [Put(KEYS.bookie("k0"), encode_bookie(bookie), (await old.grant_lease(60)).lease_id)])
    file = await copied(old, tmp_path / "backup")
    assert (await restore(new, file, now_us=5 + age_s * 1_000_000)).compacted == (topic.topic,) * is_at_risk
