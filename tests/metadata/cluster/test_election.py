import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from magnetar.metadata.cluster import election
from magnetar.metadata.cluster.election import Election
from magnetar.metadata.model.codec import decode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Delete, MetadataStore, Put
from testing.faulty_store import lose_reply, lose_request, refuse, with_silent_watches
from testing.memory_store import MemoryStore

Sleep = Callable[[float], Awaitable[None]]
Candidate = Callable[[str], Election]


@pytest.fixture
def candidate(faulty: Any, keyspace: Keyspace, sleep: Sleep) -> Candidate:
    return lambda name: Election(faulty, keyspace, "balancer", name, rng=random.Random(1), sleep=sleep)


async def elected(store: MetadataStore, keyspace: Keyspace) -> str:
    found = await store.get(keyspace.election("balancer"))
    assert found is not None
    return decode_text(found.value)


async def run_other_tasks() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_the_first_candidate_leads_until_it_resigns_and_then_the_next(
    store: MetadataStore, keyspace: Keyspace
) -> None:
    ann, bob = (Election(store, keyspace, "balancer", name) for name in ("ann", "bob"))
    await ann.campaign()
    waiting = asyncio.create_task(bob.campaign())
    lost = asyncio.create_task(ann.wait_lost())
    assert await elected(store, keyspace) == "ann"
    assert (ann.leader, bob.leader) == (True, False)
    await ann.resign()
    await lost
    await waiting
    assert (ann.leader, bob.leader) == (False, True)
    assert await elected(store, keyspace) == "bob"


async def test_an_election_whose_reply_was_lost_is_recognised(candidate: Candidate, faulty: Any) -> None:
    ann = candidate("ann")
    faulty.faults += [lose_request, lose_reply]
    await ann.campaign()
    assert ann.leader
    assert faulty.applied == 1


async def test_one_of_many_leads(candidate: Candidate) -> None:
    candidates = [candidate(str(i)) for i in range(5)]
    tasks = [asyncio.create_task(one.campaign()) for one in candidates]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    await run_other_tasks()
    for _ in range(5):
        leaders = [one for one in candidates if one.leader]
        assert len(leaders) == 1
        await leaders[0].resign()
        await run_other_tasks()
    assert all(task.done() for task in tasks)


async def test_a_leader_whose_key_is_deleted_has_lost(candidate: Candidate, keyspace: Keyspace, faulty: Any) -> None:
    ann = candidate("ann")
    await ann.campaign()
    lost = asyncio.create_task(ann.wait_lost())
    await run_other_tasks()
    await faulty.txn([], [Put(keyspace.election("balancer2"), b"x"), Put(keyspace.election("balancer"), b"ann")])
    await run_other_tasks()
    assert not lost.done()
    faulty.silent_reads = 2
    await faulty.txn([], [Delete(keyspace.election("balancer"))])
    await lost
    assert not ann.leader


async def test_a_leader_whose_lease_ends_has_lost(candidate: Candidate, faulty: Any) -> None:
    ann = candidate("ann")
    await ann.campaign()
    lost = asyncio.create_task(ann.wait_lost())
    await run_other_tasks()
    await faulty.inner.revoke_lease(ann._lease.lease_id)  # type: ignore[union-attr]
    assert not ann.leader
    await lost


async def test_a_transaction_of_an_earlier_term_is_refused(candidate: Candidate, faulty: Any) -> None:
    ann, bob = candidate("ann"), candidate("bob")
    await ann.campaign()
    proof = ann.still_leader()
    assert (await faulty.txn([proof], [Put("decision", b"1")])).succeeded
    await ann.resign()
    await bob.campaign()
    assert not (await faulty.txn([proof], [Put("decision", b"2")])).succeeded


async def test_a_candidate_whose_lease_ended_while_it_waited_gets_a_new_one(candidate: Candidate, faulty: Any) -> None:
    ann, bob = candidate("ann"), candidate("bob")
    await ann.campaign()
    waiting = asyncio.create_task(bob.campaign())
    await run_other_tasks()
    await faulty.inner.revoke_lease(bob._lease.lease_id)  # type: ignore[union-attr]
    await ann.resign()
    await waiting
    assert bob.leader


async def test_a_leader_whose_end_the_watch_has_dropped_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election, "LISTED_AGAIN_S", 0.01)
    async with with_silent_watches() as store:
        ann, bob = (Election(store, Keyspace("test"), "balancer", name) for name in ("ann", "bob"))
        await ann.campaign()
        waiting = asyncio.create_task(bob.campaign())
        await run_other_tasks()
        await ann.resign()
        async with asyncio.timeout(10):
            await waiting
        assert bob.leader


async def test_a_candidate_tries_again_when_the_store_refuses_for_a_moment(candidate: Candidate, faulty: Any) -> None:
    ann = candidate("ann")
    faulty.faults += [refuse]
    await ann.campaign()
    assert ann.leader


async def test_candidates_stay_idle_when_the_election_is_older_than_the_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with MemoryStore(lambda: 0.0, history_changes_max=2) as store:
        ann, bob = (Election(store, Keyspace("test"), "balancer", name) for name in ("ann", "bob"))
        await ann.campaign()
        for number in range(10):
            await store.txn([], [Put("other", b"%d" % number)])
        watch, revisions = store.watch, []

        def counted(prefix: str, *, from_revision: int) -> Any:
            revisions.append(from_revision)
            assert len(revisions) <= 4, "the candidates keep opening watches"
            return watch(prefix, from_revision=from_revision)

        monkeypatch.setattr(store, "watch", counted)
        waiting = asyncio.gather(ann.wait_lost(), bob.campaign())
        await run_other_tasks()
        await store.txn([], [Delete(Keyspace("test").election("balancer"))])
        await waiting
        assert (ann.leader, bob.leader) == (False, True)
