"""The order in which a broker accepts batches that cannot be stored yet."""

import asyncio
from types import SimpleNamespace

import pytest

from magnetar.broker_api.admission import EXPRESS_BYTES, FREE, Admission
from magnetar.broker_api.turns import Turn
from magnetar.ledger.pacing.bookie_sets import BookieSets
from magnetar.shard.producers.budget import ByteBudget

MIB = 1 << 20


class Shard:
    """Counts bytes as `ServedShard` does, and stores them when it is told to."""

    tenant = "public"

    def __init__(self, broker, bookie):
        self.broker, self.pending = broker, ByteBudget(6 * MIB)
        self.log = SimpleNamespace(bookie_set=broker.bookie_sets.bookie_set([bookie], 0))
        self.notices = 0

    def request(self, size):
        def notice():
            self.notices += 1

        return self.broker.admission.request(self, Turn(size, lambda: None, on_waiting=notice))

    def append(self, permit, size):
        assert permit.is_granted
        self.pending.take(size)
        self.broker.budget.take(size)
        permit.appended(size)

    def offer(self, size):
        if (permit := self.broker.admission.check(self, size)) is not None:
            self.append(permit, size)
        return permit is not None

    def store(self):
        self.pending.release(size := self.pending.used_bytes)
        self.broker.budget.release(size)


@pytest.fixture
async def broker():
    budget = ByteBudget(24 * MIB)
    return SimpleNamespace(budget=budget, admission=Admission(budget), bookie_sets=BookieSets(5.0))


def flood(broker, bookie, shards=50):
    """Returns the shards whose batches were accepted, and the permits of those that wait."""
    accepted, waiting = [], {}
    for shard in (Shard(broker, bookie) for _ in range(shards)):
        if shard.offer(MIB):
            accepted.append(shard)
        else:
            waiting[shard] = shard.request(MIB)
    return accepted, waiting


async def test_a_broker_with_little_to_store_counts_nothing(broker):
    assert broker.admission.check(Shard(broker, "a"), MIB) is FREE


async def test_bookies_that_store_nothing_leave_the_memory_to_others(broker):
    flood(broker, "hanging")
    assert broker.budget.used_bytes <= 2 * MIB
    fast = Shard(broker, "fast")
    fast.log.bookie_set.backlogs[0].bound_bytes = 24 * MIB
    assert all(fast.offer(MIB) for _ in range(6))
    assert not fast.offer(MIB)


async def test_batches_that_were_sent_without_asking_leave_memory_to_others(broker):
    while permit := broker.admission.check_memory(shard := Shard(broker, "hanging"), MIB):
        shard.append(permit, MIB)
    assert broker.budget.used_bytes == 18 * MIB


async def test_a_quiet_shard_goes_first_but_such_batches_have_a_limit(broker):
    flood(broker, "a")
    before = broker.budget.used_bytes
    assert Shard(broker, "a").offer(500_000)
    assert Shard(broker, "a").request(100).is_granted
    assert not all(Shard(broker, "a").offer(50_000) for _ in range(100))
    assert broker.budget.used_bytes - before <= EXPRESS_BYTES
    assert Shard(broker, "a").offer(100)


async def test_each_stored_batch_admits_the_next_and_an_unused_permit_passes_its_room_on(broker):
    accepted, waiting = flood(broker, "a")
    first, second, third, *_ = waiting.values()
    for shard in accepted:
        shard.store()
    assert [one.is_granted for one in (first, second)] == [True, False]
    second.end()
    first.end()
    assert (third.is_granted, broker.admission.waiting) == (True, len(waiting) - 3)


async def test_senders_are_told_that_they_wait_only_while_their_queue_advances(broker):
    (accepted, moving), (_, stopped) = flood(broker, "a"), flood(broker, "b")
    for shard in accepted:
        shard.store()
    broker.admission._review()
    assert ([*moving][-1].notices, [*stopped][-1].notices) == (1, 0)


async def test_shards_that_cannot_write_to_idle_bookies_do_not_block_their_bookie_set(broker):
    _, waiting = flood(broker, "a")
    broker.admission._review()
    assert 10 <= sum(one.is_granted for one in waiting.values()) <= 12


async def test_a_waiting_batch_follows_its_shard_to_other_bookies(broker):
    _, waiting = flood(broker, "a")
    shard, permit = waiting.popitem()
    shard.log.bookie_set = broker.bookie_sets.bookie_set(["b"], 0)
    broker.admission._review()
    assert permit.is_granted


async def test_a_wait_that_times_out_or_is_cancelled_leaves_the_queue(broker):
    _, waiting = flood(broker, "a")
    late = await broker.admission.wait(Shard(broker, "a"), MIB, due_s=0.0)
    late.end()
    cancelled = asyncio.create_task(broker.admission.wait(Shard(broker, "a"), MIB))
    await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert (late.is_granted, broker.admission.waiting) == (False, len(waiting))
