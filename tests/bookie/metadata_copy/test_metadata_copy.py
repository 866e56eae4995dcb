"""A bookie's copy equals the store at one revision, keeps a history, and survives the loss of the store."""

import asyncio
import random
from contextlib import suppress

import pytest

from magnetar.bookie.metadata_copy import follower, versions
from magnetar.bookie.metadata_copy.rocksdb import FOLDER, RocksCopyStore
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.bookie.metadata_copy.store import CopyFailed
from magnetar.ledger.transport.bookie_rpc import LacQuery
from magnetar.ledger.transport.copy_rpc import CopyUnavailable, copy_of, read_versions
from magnetar.ledger.transport.grpc_bookie import GrpcBookie
from magnetar.ledger.transport.probe import NO_LEDGER
from magnetar.metadata.forwarding import ForwardingStore
from magnetar.metadata.model.codec import decode_bookie
from magnetar.metadata.store import Delete, DeletePrefix, MetadataUnavailable, Put
from testing.memory_copy_store import MemoryCopyStore
from testing.memory_store import MemoryStore

ROOT = "/magnetar/test/"
DATA = ROOT + "topics/"
SECOND_US = 1_000_000


@pytest.fixture(params=["memory", "rocksdb"])
async def copy(request, tmp_path):
    store = MemoryCopyStore() if request.param == "memory" else RocksCopyStore(tmp_path)
    yield store
    await store.close()


@pytest.fixture
async def started(copy, bookies):
    """Starts bookies with the copy, and stops them before the copy is closed."""
    yield lambda **options: bookies.start(copy=copy, **options)
    await bookies.stop_all()


async def change(store, bookie, **values):
    """Stores or deletes keys, and waits for the copy."""
    operations = [Delete(DATA + key) if value is None else Put(DATA + key, value) for key, value in values.items()]
    revision = (await store.txn([], operations)).revision
    assert await bookie.copy_follower.wait_for(revision, 30) >= revision


async def contents(service, at_us=0):
    return {one.key.removeprefix(DATA): one.value async for one in read_versions(service, DATA, at_us=at_us)}


async def stored(store):
    return {item.key.removeprefix(DATA): item.value for item in (await store.range(DATA)).items}


async def test_every_past_state_can_be_read_across_restarts_and_pages(bookies, started, metadata, monkeypatch):
    monkeypatch.setattr(versions, "ROWS_AT_ONCE", 3)
    rng, states = random.Random(1), {}
    bookie = await started()
    for step in range(40):
        keys = rng.sample(["a", "a/b", "ab", "b", "c", "d", "e", "é"], 3)
        bookies.now_us += SECOND_US
        if step % 10 == 9:
            await bookie.stop()
            await metadata.txn([], [Delete(DATA + keys[0]), Put(DATA + keys[1], b"while down")])
            bookie = await started()
            bookie.copy_follower._must_list = step % 20 == 9
        await change(metadata, bookie, **{key: rng.choice([None, b"", b"%d" % step]) for key in keys}, z=b"%d" % step)
        states[bookies.now_us + SECOND_US // 2] = await stored(metadata)
    assert {time: await contents(bookie.metadata_copy, time) for time in states} == states


async def test_all_versions_include_those_of_deleted_keys_and_arrive_over_grpc(bookies, started, metadata):
    bookie = await started(serve=True)
    for value in (b"1", b"2", b"3", None):
        bookies.now_us += SECOND_US
        await change(metadata, bookie, a=value)
    connection = GrpcBookie(bookie.id, bookie.address)
    since = read_versions(copy_of(connection), DATA, at_us=bookies.now_us - 3 * SECOND_US // 2, all_versions=True)
    assert [(one.value, one.until_us > 0) async for one in since] == [(b"2", True), (b"3", True)]
    status = await copy_of(connection).describe()
    assert status.follows_store
    assert [(one.bookie_id, one.address) for one in status.bookies] == [(bookie.id, bookie.address)]
    revision = (await metadata.txn([], [Put(DATA + "b", b"")])).revision
    assert (
        await connection.read_lac(LacQuery(NO_LEDGER, 0, b"-", needs_revision=revision))
    ).copied_revision == revision
    with pytest.raises(CopyUnavailable, match="does not reach back"):
        await contents(copy_of(connection), 1)
    await connection.close()


async def test_old_versions_expire(bookies, started, metadata, monkeypatch):
    monkeypatch.setattr(follower, "EXPIRY_INTERVAL_S", 0)
    bookie = await started()
    await change(metadata, bookie, a=b"old", b=b"stays")
    await change(metadata, bookie, a=b"new")
    bookies.now_us += 7 * 24 * 3600 * SECOND_US
    await change(metadata, bookie, a=b"newer")
    await change(metadata, bookie, c=b"")
    values = [one.value async for one in read_versions(bookie.metadata_copy, DATA, at_us=1, all_versions=True)]
    assert values == [b"new", b"newer", b"stays", b""]
    with pytest.raises(CopyUnavailable, match="does not reach back"):
        await contents(bookie.metadata_copy, 1_000_000_000_000_000)


async def test_the_copy_stops_before_the_deletion_of_the_cluster(started, metadata):
    bookie = await started()
    await change(metadata, bookie, a=b"1")
    await metadata.txn([], [Put(DATA + "b", b"2")])
    await metadata.txn([], [DeletePrefix("/magnetar/")])
    await metadata.txn([], [Put(DATA + "c", b"3")])
    while not bookie.copy_follower.notices():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert "--from-bookies" in bookie.copy_follower.notices()[0]
    assert await contents(bookie.metadata_copy) == {"a": b"1", "b": b"2"}
    assert not (await bookie.metadata_copy.describe()).follows_store


async def test_a_store_that_reuses_revisions_is_not_merged_into_the_copy(bookies, started, metadata):
    bookie = await started()
    early = [Put(item.key, item.value) for item in (await metadata.range(ROOT)).items if not item.lease_id]
    await change(metadata, bookie, lost=b"1")
    await bookie.stop()
    async with MemoryStore() as bookies.metadata:
        await bookies.metadata.txn([], early)
        for number in range(20):
            await bookies.metadata.txn([], [Put(f"{DATA}{number}", b"")])
        bookie = await started()
        await change(bookies.metadata, bookie, last=b"")
        assert await contents(bookie.metadata_copy) == await stored(bookies.metadata)
        await bookie.stop()


async def test_an_interrupted_listing_leaves_the_old_contents(bookies, started, metadata):
    class Dying(ForwardingStore):
        died = asyncio.Event()

        async def range(self, prefix, *, after="", limit=0):
            if after:
                self.died.set()
                raise MetadataUnavailable("the store has died")
            return await super().range(prefix, after=after, limit=limit)

    bookie = await started()
    await change(metadata, bookie, a=b"old", b=b"old")
    await bookie.stop()
    for first in range(0, 600, 100):
        await metadata.txn([], [Put(f"{DATA}c{number}", b"") for number in range(first, first + 100)])
    await metadata.txn([], [Put(DATA + "a", b"new"), Delete(DATA + "b"), Put(ROOT + "restore-id", b"1")])
    bookies.metadata = Dying(metadata)
    bookie = await started()
    await Dying.died.wait()
    assert await contents(bookie.metadata_copy) == {"a": b"old", "b": b"old"}
    assert await bookie.copy_follower.wait_for(1, 0) == 0, "it confirms nothing from the copy of another store"


async def test_a_frozen_copy_confirms_nothing_and_its_bookie_deletes_nothing(started, metadata, writer, monkeypatch):
    monkeypatch.setattr(follower, "COLLECTOR_WAIT_S", 0.05)
    monkeypatch.setattr(follower, "PAUSE_S", 0.05)
    bookie = await started()
    await change(metadata, bookie, a=b"1")
    await bookie.handlers.add(writer().add(0))
    await bookie.metadata_copy.freeze(True)
    await bookie.stop()
    bookie = await started()
    assert "is behind the store" in (await bookie.collector.collect()).aborted
    await bookie.metadata_copy.freeze(False)
    await change(metadata, bookie, a=b"2")
    assert (await bookie.collector.collect()).deleted == (7,)


async def test_a_revision_of_another_cluster_is_reached(started, metadata):
    bookie = await started()
    await change(metadata, bookie, a=b"1")
    revision = (await metadata.txn([], [Put("/magnetar/other/instance", b"")])).revision
    assert await bookie.copy_follower.wait_for(revision, 30) >= revision


@pytest.mark.parametrize("files", ["*.sst", "*.log", "MANIFEST*"])
async def test_a_damaged_copy_is_never_served_and_is_listed_again(bookies, metadata, tmp_path, files):
    for values in ({"a": b"1"}, {"b": b"2"}):  # The second start moves the first rows from the log to a table.
        copy = RocksCopyStore(tmp_path)
        bookie = await bookies.start(copy=copy)
        await change(metadata, bookie, **values)
        await change(metadata, bookie, c=b"%r" % values)
        await bookie.stop()
        if "b" in values:
            saved = {path: path.read_bytes() for path in (tmp_path / FOLDER).iterdir()}
        await copy.close()
    for path in (tmp_path / FOLDER).iterdir():
        path.unlink()
    for path, data in saved.items():
        path.write_bytes(
            data[:20] + bytes(one ^ 0xFF for one in data[20:30]) + data[30:] if path.match(files) else data
        )
    copy = RocksCopyStore(tmp_path)
    with pytest.raises(CopyUnavailable, match="damaged"):
        [one async for one in read_versions(CopyService("bookie0", copy), ROOT)]
    bookie = await bookies.start(copy=copy)
    found = None
    while found is None:
        await asyncio.sleep(0.01)
        with suppress(CopyUnavailable):
            found = await contents(bookie.metadata_copy)
    assert found == await stored(metadata)
    await bookie.stop()
    await copy.close()


async def test_a_bookie_that_cannot_write_its_copy_says_so_and_still_frees_space(bookies, metadata, keyspace, writer):
    class FullDisk(MemoryCopyStore):
        def write(self, rows):
            raise CopyFailed("no space left on device")

    bookie = await bookies.start(copy=FullDisk())
    await bookie.handlers.add(writer().add(0))
    notices = ()
    while not notices:
        await asyncio.sleep(0.01)
        notices = decode_bookie((await metadata.get(keyspace.bookie(bookie.id))).value).notices
    assert "has no usable copy of the metadata" in notices[0]
    assert (await bookie.handlers.read_lac(LacQuery(NO_LEDGER, 0, b"-", needs_revision=1))).copied_revision == 0
    assert (await bookie.collector.collect()).deleted == (7,)
