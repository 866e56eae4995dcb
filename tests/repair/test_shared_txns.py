"""Transactions that share a revision have the results that they would have had alone."""

import asyncio

from magnetar.metadata.store import OPERATIONS_MAX, MetadataUnavailable, Put, absent
from magnetar.metadata.txns.copies import CopyTxn
from magnetar.repair.groups import SharedTxns
from testing.faulty_store import FaultyStore, lose_reply
from testing.memory_store import MemoryStore


def create(number):
    return CopyTxn([absent(f"/key{number}")], [Put(f"/key{number}", b"new")])


async def sent(store, count):
    shared = SharedTxns(store)
    return await asyncio.gather(*(shared.send(create(number)) for number in range(count)), return_exceptions=True)


async def test_transactions_share_revisions_up_to_the_limit_of_the_store():
    store = MemoryStore()
    results = await sent(store, OPERATIONS_MAX + 10)
    assert len({one.revision for one in results}) == 2
    for number, result in enumerate(results):
        assert (await store.get(f"/key{number}")).mod_revision == result.revision


async def test_a_failed_condition_fails_only_its_own_transaction():
    store = MemoryStore()
    await store.txn([], [Put("/key1", b"old")])
    assert [one.succeeded for one in await sent(store, 3)] == [True, False, True]
    assert [item.value for item in (await store.range("/key")).items] == [b"new", b"old", b"new"]


async def test_an_unknown_outcome_is_unknown_to_all_and_nothing_is_sent_again():
    store = FaultyStore(MemoryStore())
    store.faults.append(lose_reply)
    assert all(isinstance(one, MetadataUnavailable) for one in await sent(store, 3))
    assert store.sent == 1


async def test_nobody_waits_forever_for_a_cancelled_sender():
    shared = SharedTxns(MemoryStore())
    shared.copied(60)
    first, second = (asyncio.create_task(shared.send(create(number))) for number in range(2))
    await asyncio.sleep(0)
    first.cancel()
    assert isinstance((await asyncio.gather(first, second, return_exceptions=True))[1], MetadataUnavailable)
