"""What a running server's poll takes for a restore, and what the poll costs."""

import pytest

from magnetar.metadata.cluster.restore_watch import RestoreWatch
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, Put
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore

KEYS = Keyspace("one")
JOINED = [Put(KEYS.instance(), b"instance")]
MARK = Put(KEYS.restored(), b"")
EARLIER_RESTORE = [Put(KEYS.restore_id(), b"earlier")]


async def watching(store, records):
    async def no_replacement():
        return None

    await store.txn([], records)
    watch = RestoreWatch()
    await watch.start(store, KEYS, no_replacement)
    return watch


@pytest.mark.parametrize("records", [JOINED, JOINED + EARLIER_RESTORE])
async def test_a_poll_that_finds_no_restore_takes_one_request(records):
    async with MemoryStore() as inner:
        store = FaultyStore(inner)
        watch = await watching(store, records)
        before = store.requests
        assert not await watch._poll()
        assert store.requests == before + 1


@pytest.mark.parametrize("records", [JOINED, JOINED + EARLIER_RESTORE, [*JOINED, *EARLIER_RESTORE, MARK]])
@pytest.mark.parametrize(
    "changes", [[Delete(KEYS.instance()), MARK], [Put(KEYS.restore_id(), b"new")]], ids=["begun", "finished"]
)
async def test_a_poll_notices_a_restore(records, changes):
    async with MemoryStore() as store:
        watch = await watching(store, records)
        assert not await watch._poll()
        await store.txn([], changes)
        assert await watch._poll()
