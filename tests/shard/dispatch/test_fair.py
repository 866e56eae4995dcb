"""Rounds, the limit per key, and keys that move to idle consumers, in the pure dispatchers."""

import random
import tracemalloc
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pyroaring import BitMap64
from shard.dispatch.test_dispatcher import Log, attached, offsets

from magnetar.managed_log.cursors.lease_table import pack_leases
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery
from magnetar.shard.dispatch import by_slot, withheld
from magnetar.shard.dispatch.dispatcher import Read, Waiting, WaitReason
from magnetar.shard.dispatch.fair import FairDispatch
from magnetar.shard.dispatch.gate import Gate
from magnetar.shard.dispatch.key_ordered import KeyOrderedDispatch
from magnetar.shard.dispatch.queue import QueueDispatch
from magnetar.shard.dispatch.withheld import Withheld

BOTH = pytest.mark.parametrize("kind", [FairDispatch, KeyOrderedDispatch])


def fair(kind, log, *consumers, per_key=0, credit=0):
    core = kind(log.cursor)
    core.set_fair(True, per_key)
    return attached(core, *consumers, credit=credit)


def take(log, core, consumer=1, messages=1):
    core.credit(consumer, messages, 1 << 30)
    return offsets(log.run(core, check=log.end < 500), consumer)


class Rounds:
    """The rule for one consumer: each round has the oldest message of every key, and is delivered oldest first."""

    def __init__(self):
        self.backlog, self.round = {}, []

    def next(self):
        if not self.round:
            firsts = {slot: offset for offset, slot in reversed(self.backlog.items())}
            self.round = sorted(firsts.values())
        if not self.round:
            return []
        del self.backlog[self.round[0]]
        return [self.round.pop(0)]


@BOTH
@settings(max_examples=25, deadline=None)
@given(st.lists(st.integers(1, 5) | st.lists(st.sampled_from([0, 0, 0, 9, 700, 60_000]), min_size=1), max_size=15))
def test_keys_take_turns_as_in_the_reference(kind, steps):
    log, reference = Log([]), Rounds()
    core = fair(kind, log, 1)
    for step in steps:
        if isinstance(step, list):
            reference.backlog.update(enumerate(step, log.end))
            log.store(step)
            log.run(core)
            continue
        for _ in range(step):
            assert take(log, core) == reference.next()
            core.withdraw(1)


@settings(max_examples=40, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 3), st.sets(st.integers(0, 40), min_size=1), st.integers(0, 41))))
def test_withheld_messages_are_kept_as_in_a_sorted_list(steps):
    found, expected = Withheld(), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(withheld, "ARRAY_MAX", 8)
        for action, some, number in steps:
            if action == 0 or not expected:
                assert found.add(sorted(some), [7] * len(some)) == ([] if expected else [7])
                expected = sorted({*expected, *some})
                continue
            if action == 1:
                taken = [offset for offset in expected[: len(some)] if offset < number]
                assert list(found.take(7, len(some), number)) == taken
            elif action == 2:
                taken = sorted(some.intersection(expected))
                assert list(found.take_among(7, BitMap64(some))) == taken
            else:
                taken = range(number)
                found.drop_below(7, number)
            expected = [offset for offset in expected if offset not in taken]
            found.check()
            assert list(found.get(7, ())) == expected
            assert found.has_any_below(number) == any(offset < number for offset in expected)


@BOTH
def test_the_scan_needs_neither_credit_nor_tokens(kind):
    log = Log([[0] * 1000] * 20 + [[9]])
    core = fair(kind, log, 1)
    asked = []
    core.gate = Gate(lambda: asked.append(1))
    core.gate.set_portion(1)
    log.run(core, check=False)
    assert (core.position, asked) == (log.end, [])
    assert take(log, core, messages=100) == []
    core.gate.grant(2)
    assert offsets(log.run(core, check=False)) == [0, 20_000]


@BOTH
def test_the_scan_is_bounded(kind, monkeypatch):
    monkeypatch.setattr(by_slot, "WITHHELD_SPAN_MAX", 20)
    log = Log([[0] * 10] * 3 + [[9]])
    core = fair(kind, log, 1)
    log.run(core)
    assert Waiting(WaitReason.LOOK_AHEAD, None, 20) in core.explain(log.end)
    assert [offset for _ in range(14) for offset in take(log, core)][-3:] == [11, 30, 12]


def test_reads_for_deliveries_do_not_stop_the_scan():
    log = Log([[0]] * 40 + [[9]])
    core = fair(FairDispatch, log, 1)
    core.loaded(core.dispatch(log.end)[0], log.batches[:20])
    delivered = []
    while 40 not in delivered:
        core.credit(1, 1, 1000)
        effects = core.dispatch(log.end)
        delivered += offsets(effects)
        for read in (effect for effect in effects if isinstance(effect, Read)):
            core.batches.clear()
            core.loaded(read, log.batches[read.offset :][: 1 if read.tail else 10])
    assert len(delivered) < 15


def test_a_worker_that_returns_what_it_prefetched_starves_no_key():
    log = Log([[0] * 20, [9] * 20])
    core, started = fair(FairDispatch, log, 1), Counter()
    for _ in range(20):
        first, *prefetched = [offset for _ in range(3) for offset in take(log, core)]
        started[log.slots[first]] += 1
        log.ack(core, 1, (first, first + 1))
        for offset in prefetched:
            core.nack(1, offset, offset + 1)
    assert started[9] >= 8


@BOTH
def test_retries_wait_for_the_turn_of_their_key(kind):
    log = Log([[0] * 10])
    core = fair(kind, log, 1)
    assert take(log, core, messages=10) == list(range(10))
    log.nack(core, 1, 0, 10)
    log.store([9])
    log.run(core)
    assert take(log, core, messages=2) == [0, 10]


def test_the_limit_per_key_covers_all_consumers_and_their_successors():
    log = Log([[0] * 10 + [9]])
    core = fair(FairDispatch, log, 1, 2, per_key=3, credit=100)
    effects = log.run(core)
    assert sorted(offsets(effects)) == [0, 1, 2, 10]
    assert offsets(effects, 1)
    assert offsets(effects, 2)
    assert core.explain(log.end) == [Waiting(WaitReason.PER_KEY, None, 7)]
    successor = fair(FairDispatch, log, 3, per_key=3, credit=100)
    successor.attach(1, [(1, 3), (10, 11)])
    assert offsets(log.run(successor)) == [0]
    log.ack(successor, 1, (2, 3))
    assert offsets(log.run(successor)) == [3]


@pytest.mark.parametrize("has_slots", [True, False])
def test_a_leased_message_counts_until_its_lease_ends(has_slots):
    log = Log([[0] * 4])
    former = fair(FairDispatch, log, 1, per_key=2, credit=100) if has_slots else attached(QueueDispatch(log.cursor), 1)
    leased = BitMap64(offsets(log.run(former))[:2])
    leases = pack_leases([1, 2], is_counted=False)
    log.table.redeliver("s", CursorRedelivery(leased, due_us=50, slots=former.slots_of(leased), leases=leases))
    former.nack(1, 0, 2)
    assert offsets(log.run(former)) == []
    core = fair(FairDispatch, log, 1, per_key=2, credit=100)
    assert offsets(log.run(core)) == []
    log.table.redeliver("s", CursorRedelivery(BitMap64([0]), 1, due_us=90))  # A nack ends the lease.
    assert offsets(log.run(core)) == [2]
    log.table.stored(log.table.take())
    core.end_delays(50)
    assert offsets(log.run(core)) == [1]


@BOTH
def test_a_skipped_job_that_is_still_running_counts_after_a_takeover(kind):
    log = Log([[0] * 3])
    log.table.ack("s", 0, [(0, 1)])
    core = fair(kind, log, 1, per_key=1, credit=100)
    core.skipped_pending = {0}
    core.hold_skipped(1, [(0, 1)])
    assert offsets(log.run(core)) == []
    core.acked(1, [(0, 1)])
    assert offsets(log.run(core)) == [1]


@pytest.mark.parametrize("commits", [True, False])
def test_a_message_that_a_transaction_holds_is_passed_over_until_it_aborts(commits):
    log = Log([[0] * 3])
    core = fair(FairDispatch, log, 1, credit=100)
    core.set_held([(1, 2)])
    assert offsets(log.run(core)) == [0, 2]
    core.set_held([])
    if commits:
        log.ack(core, None, (1, 2))
    assert offsets(log.run(core)) == ([] if commits else [1])


def test_a_skipped_backlog_is_dropped_at_once(monkeypatch):
    log = Log([[0] * 1000] * 5)
    core = fair(FairDispatch, log, 1)
    log.run(core, check=False)
    log.ack(core, None, (0, 4999))
    takes, original = [], Withheld.take
    monkeypatch.setattr(Withheld, "take", lambda *arguments: takes.append(1) or original(*arguments))
    assert (take(log, core), len(takes)) == ([4999], 2)


@pytest.mark.long
def test_the_scan_of_a_million_messages_in_all_slots_takes_less_than_50_mb():
    choices = random.Random(1).choices
    log = Log([choices(range(65_536), k=2000) for _ in range(500)])
    tracemalloc.start()
    try:
        core = fair(FairDispatch, log, 1)
        log.run(core, check=False)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert core.withheld.messages == 1_000_000
    assert peak_bytes < 40e6


# --- key order without `fair` ---


def test_under_a_rate_limit_other_keys_pass_a_busy_one_while_a_handler_is_idle():
    log = Log([[0] * 1000] * 10 + [[9]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, credit=0)
    core.limit_slots(1, 1)
    core.gate = Gate(lambda: None)
    core.gate.set_portion(1)
    assert (log.run(core), core.position) == ([], 0), "no handler is idle"
    delivered = take(log, core, messages=8)
    for _ in range(3):
        core.gate.grant(1)
        [offset] = offsets(log.run(core, check=False))
        log.ack(core, 1, (offset, offset + 1))
        delivered.append(offset)
    assert 10_000 in delivered


def two_consumers():
    """Returns a queue in which consumer 1 holds offset 0, and has no credit for three more messages of its slots."""
    log = Log([[0, 0, 1, 2]])
    core = attached(KeyOrderedDispatch(log.cursor), 1, 2, credit=0)
    assert {core.assignment.owner(slot) for slot in range(3)} == {1}
    assert take(log, core, 1) == [0]
    return log, core


def test_keys_move_from_a_busy_consumer_and_stay_with_the_new_one():
    log, core = two_consumers()
    assert take(log, core, 2, 10) == [], "more credit may be on its way"
    assert core.begin_watch()
    core.end_watch()
    assert offsets(log.run(core), 2) == [2, 3]
    assert not core.begin_watch(), "the key in progress cannot move"
    log.ack(core, 2, (2, 4))
    assert take(log, core, 1, 10) == [1]
    log.store([1, 2])
    assert offsets(log.run(core), 2) == [4, 5]


def test_keys_move_at_once_from_a_consumer_that_withdraws_its_credit():
    log, core = two_consumers()
    core.withdraw(1)
    assert take(log, core, 2, 10) == [2, 3]


def test_keys_stay_with_a_consumer_that_catches_up():
    log, core = two_consumers()
    take(log, core, 2, 10)
    assert core.begin_watch()
    assert take(log, core, 1, 4) == [1, 2, 3]
    core.end_watch()
    log.store([3, 4])
    assert offsets(log.run(core)) == [4]


@pytest.mark.parametrize("pinned", [1, 2])
def test_a_pinned_consumer_neither_gives_nor_gets_keys(pinned):
    log, core = two_consumers()
    core.pin(pinned)
    core.withdraw(1)
    assert take(log, core, 2, 10) == []
    assert not core.begin_watch()


def test_a_slow_pinned_consumer_keeps_its_own_rotation():
    log = Log([[0] * 20, [1], [60_000] * 20])
    core = fair(KeyOrderedDispatch, log, 1, 2)
    core.pin(1)
    log.run(core)
    assert len(take(log, core, 2, 5)) == 5
    assert take(log, core, 1) == [0]
    assert len(take(log, core, 2, 5)) == 5
    assert take(log, core, 1) == [20]
