"""The restore of a backup file loses nothing that the bookies have, unless the operator accepts that."""

import asyncio
from itertools import permutations

import pytest
from bookie.metadata_copy.copied_cluster import NAMES, SEGMENT_BYTES, CopiedCluster

from magnetar.bookie.metadata_copy import pending_restore
from magnetar.bookie.metadata_copy.choosing import awaited_bookies
from magnetar.bookie.metadata_copy.pending_restore import PendingRestore
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.client import EARLIEST
from magnetar.metadata.cluster.backup_task import BackupError, back_up, restore
from magnetar.metadata.cluster.instance import UNFINISHED_RESTORE, reason_to_wait
from magnetar.metadata.store import MetadataError, Put
from magnetar.v1.bookie_pb2 import CopiedBookie, CopyHeader, CopyStatus
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC
from testing.memory_copy_store import MemoryCopyStore
from testing.memory_store import MemoryStore

SENT = [b"before", *(bytes([number]) * SEGMENT_BYTES for number in range(4))]


class Snapshots:
    """Lets `back_up` read a store in this process."""

    def __init__(self, store):
        self.get, self.range = store.get, store.range

    async def snapshot(self, prefix):
        yield await self.range(prefix)


class BackedUpCluster(CopiedCluster):
    async def back_up(self):
        await back_up(Snapshots(self.store), KEYSPACE.cluster, self.file, version="test", now_us=self.now_us())

    async def restore(self, **options):
        await restore(self.store, self.file, now_us=self.now_us(), **{"is_pending": True, **options})

    async def waiting(self, name):
        copy = CopyService(name, self.copies[name])
        return PendingRestore(self.store, KEYSPACE, copy, await copy.describe(), self.now_us)

    async def arrive(self, *names):
        """Lets these bookies do what they can, and returns what the first one waits for."""
        bookies = [await self.waiting(name) for name in names]
        for bookie in bookies:
            await bookie.advance()
        reasons = [await bookie.advance() for bookie in bookies]
        return reasons[0]

    async def is_waiting(self):
        return await reason_to_wait(self.store, KEYSPACE) == UNFINISHED_RESTORE


@pytest.fixture
async def cluster(tmp_path):
    async with BackedUpCluster(tmp_path) as cluster:
        cluster.file = tmp_path / "file"
        await cluster.start()
        await cluster.publish(SENT[0])
        yield cluster


@pytest.fixture
async def outdated(cluster):
    """The file lacks several segments, and so does the copy of bookie2."""
    await cluster.back_up()
    await cluster.hold_copies("bookie2")
    await cluster.publish(*SENT[1:])
    await cluster.lose_store()
    await cluster.restore()
    return cluster


@pytest.mark.parametrize("order", list(permutations(NAMES))[::2])
async def test_segments_from_after_the_backup_are_kept(outdated, order):
    assert order[2] in await outdated.arrive(*order[:2])
    assert await outdated.is_waiting()
    await outdated.arrive(*order)
    assert not (await outdated.store.range(KEYSPACE.pending_prefix())).items
    await outdated.start()
    await outdated.publish(b"after")
    assert await outdated.read() == [*SENT, b"after"]


async def test_an_acknowledgement_and_what_its_worker_published_are_kept_together(cluster):
    async with cluster.client() as client, client.queue_consumer(TOPIC, subscription="s", start=EARLIEST) as queue:
        await cluster.back_up()
        message = await queue.receive(timeout=PATIENCE_S)
        async with client.producer("results") as producer:
            await producer.send(b"result")
        await queue.ack(message)
    await cluster.lose_store()
    await cluster.restore()
    await cluster.arrive(*NAMES)
    await cluster.start()
    async with cluster.client() as client, client.reader("results", start=EARLIEST) as reader:
        assert (await reader.receive(PATIENCE_S)).payload == b"result"
        assert (await client.admin.subscriptions.describe(TOPIC, "s")).backlog_messages == 0


async def test_a_file_that_is_newer_than_every_copy_is_used(cluster):
    await cluster.hold_copies(*NAMES)
    await cluster.store.txn([], [Put(KEYSPACE.schema(5), b"only in the file")])
    await cluster.back_up()
    await cluster.lose_store()
    await cluster.restore()
    await cluster.arrive(*NAMES)
    assert (await cluster.store.get(KEYSPACE.schema(5))).value == b"only in the file"
    assert not (await cluster.store.range(KEYSPACE.pending_prefix())).items
    await cluster.start()
    await cluster.publish(b"after")
    assert await cluster.read() == [SENT[0], b"after"]


async def test_a_file_from_before_an_earlier_restore_is_older_whatever_its_revision(cluster):
    for number in range(200):
        await cluster.store.txn([], [Put(KEYSPACE.schema(5), b"%d" % number)])
    await cluster.back_up()
    for payload in (b"between", b"after"):
        await cluster.lose_store()
        await cluster.restore()
        await cluster.arrive(*NAMES)
        await cluster.start()
        await cluster.publish(payload)
    assert await cluster.read() == [SENT[0], b"between", b"after"]


async def test_only_fewer_bookies_than_an_ack_quorum_may_stay_away(outdated, monkeypatch):
    monkeypatch.setattr(pending_restore, "STRAGGLERS_S", 0)
    assert "--accept-loss (bookies=`bookie0, bookie1`)" in await outdated.arrive("bookie2")
    assert await outdated.is_waiting()
    await outdated.arrive("bookie2", "bookie1")
    await outdated.start()
    assert await outdated.read() == SENT


async def test_a_loss_can_be_accepted_while_the_restore_is_pending(outdated):
    await outdated.arrive("bookie2")
    await outdated.restore(is_pending=False)
    assert await outdated.arrive(*NAMES) == ""
    outdated.copies["bookie0"] = MemoryCopyStore()
    await outdated.start()
    await outdated.publish(b"after")
    *kept, last = await outdated.read()
    assert (kept, last) == (SENT[: len(kept)], b"after")
    assert 0 < len(kept) < len(SENT)


async def test_the_file_is_not_used_once_a_rebuild_has_begun_to_replace_it(outdated):
    mark = await outdated.store.get(KEYSPACE.restored())
    await outdated.store.txn([], [Put(mark.key, mark.value)])
    assert await outdated.arrive(*NAMES) == ""
    assert await outdated.is_waiting()
    await outdated.rebuild()
    await outdated.start()
    assert await outdated.read() == SENT


async def test_two_processes_that_finish_at_once_leave_one_whole_result(outdated):
    for name in NAMES:
        status = await CopyService(name, outdated.copies[name]).freeze(True)
        await outdated.store.txn([], [Put(KEYSPACE.pending_copy(name), status.SerializeToString())])
    bookies = [await outdated.waiting(name) for name in NAMES * 2]
    results = await asyncio.gather(*(one.advance() for one in bookies), return_exceptions=True)
    assert all(isinstance(one, str | BackupError | MetadataError) for one in results)
    await outdated.start()
    assert await outdated.read() == SENT


async def test_a_bookie_of_another_cluster_takes_no_part(outdated):
    copy = CopyService("bookie0", outdated.copies["bookie0"])
    other = CopyStatus(bookie_id="bookie0", header=CopyHeader(instance_id="another"))
    assert await PendingRestore(outdated.store, KEYSPACE, copy, other, outdated.now_us).advance() == ""
    assert await PendingRestore(MemoryStore(), KEYSPACE, copy, await copy.describe(), outdated.now_us).advance() == ""
    assert not (await copy.describe()).header.frozen


def test_the_newest_state_says_which_bookies_are_awaited():
    def state(name, revision, **watermarks):
        bookies = [CopiedBookie(bookie_id=bookie, watermark=number) for bookie, number in watermarks.items()]
        return CopyStatus(bookie_id=name, header=CopyHeader(revision=revision), bookies=bookies)

    file = state("~file", 10, a=1, retired=1, joined=0)
    assert awaited_bookies(file, {"a": state("a", 20, a=2, later=1)}) == ["joined", "later"]
    assert awaited_bookies(file, {"a": state("a", 5, a=1, earlier=1)}) == ["joined", "retired"]
