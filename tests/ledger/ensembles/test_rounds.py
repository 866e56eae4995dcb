"""Which ledgers a broker reviews in a round, and which bookies it probes."""

import asyncio
import random
from collections import Counter
from dataclasses import replace

import pytest
from prometheus_client import CollectorRegistry

from magnetar.ledger.ensembles.conditions import HOLD_S, SLOW_AFTER_S
from magnetar.ledger.ensembles.current import MOVES_MAX
from magnetar.ledger.ensembles.current_task import IDLE_ROUNDS, CurrentEnsemblesTask
from magnetar.ledger.ensembles.metrics import EnsembleMetrics
from magnetar.ledger.placement.ensemble import choose_ensemble
from magnetar.ledger.transport.bookie_rpc import DiskLoad, EntryOutcome, LacResult
from magnetar.metadata.model.records import Fragment, LedgerPurpose, LedgerRecord, LedgerState
from testing.placement_model import SEGMENT_BYTES, THREE_COPIES, Bookie

CALM = DiskLoad(0.1, 10_000, 0.002, 0.002)
LATE = CALM._replace(sync_s=0.5)


class IdleWriter:
    """Counts how often its ledger is reviewed."""

    length = 0

    def __init__(self, shard):
        self.record = LedgerRecord(
            ledger_id=shard, shard_id=shard, purpose=LedgerPurpose.DATA, state=LedgerState.OPEN, epoch=1, token=b"",
            write_quorum=3, ack_quorum=2, fragments=(Fragment(0, ("a", "b", "c")),), created_us=0,
        )  # fmt: skip
        self.reviews, self.reason = 0, ""

    @property
    def needs_roll(self):
        self.reviews += 1
        return bool(self.reason)

    def ask_to_roll(self, reason):
        self.reason = reason


class Broker:
    """The placement of an idle broker, whose probes get the load in `loads`, or no response for None."""

    def __init__(self, names):
        self.bookies, self.loads, self.number = {name: Bookie(name) for name in names}, {}, 0
        self.placement = CurrentEnsemblesTask(
            self, random.Random(1), SEGMENT_BYTES, EnsembleMetrics(CollectorRegistry())
        )

    def registered(self):
        return [bookie.registration() for bookie in self.bookies.values()]

    def rpc(self, name):
        self.asked = name
        return self

    def read_lac(self, _query):
        future, load = asyncio.get_running_loop().create_future(), self.loads.get(self.asked, CALM)
        future.set_result(LacResult(EntryOutcome.PROVABLY_NOT if load else EntryOutcome.UNKNOWN, load=load))
        return future

    def open(self, shards):
        writers = [IdleWriter(shard) for shard in shards]
        for writer in writers:
            self.placement.opened(writer)
        return writers

    async def rounds(self, count):
        """Returns the bookies that were slow in any of the rounds."""
        slow = set()
        for _ in range(int(count)):
            self.number += 1
            self.placement._round(self.number, float(self.number))
            await asyncio.sleep(0)
            slow |= self.placement.core.conditions.slow
        return slow


async def test_a_cordon_reviews_idle_ledgers_again_only_when_they_could_leave():
    broker = Broker("abc")
    writers = broker.open(range(1, 2 * MOVES_MAX + 10))
    broker.bookies["a"] = Bookie("a", cordoned=True)
    await broker.rounds(40)
    assert {(writer.reviews, writer.reason) for writer in writers} == {(1, "")}

    broker.bookies["d"] = Bookie("d")
    await broker.rounds(10)
    assert {writer.reason for writer in writers} == {"cordoned"}

    reviews, [planned_earlier] = writers[0].reviews, broker.open([1000])
    await broker.rounds(10)
    assert (writers[0].reviews, planned_earlier.reason) == (reviews, "cordoned")


async def test_a_ledger_stays_on_a_cordoned_bookie_until_the_only_other_one_is_no_longer_slow():
    broker = Broker("abcd")
    broker.bookies["a"], broker.loads["d"] = Bookie("a", cordoned=True), LATE
    assert await broker.rounds(2 * IDLE_ROUNDS) == {"d"}
    [writer] = broker.open([1])
    await broker.rounds(10)
    assert writer.reason == ""

    del broker.loads["d"]
    await broker.rounds(2 * IDLE_ROUNDS + HOLD_S)
    assert writer.reason == "cordoned"


@pytest.mark.parametrize("recovers", [True, False])
async def test_a_restarted_bookie_that_is_late_for_a_few_seconds_is_not_slow(recovers):
    broker = Broker("abc")
    broker.loads["a"] = LATE
    await broker.rounds(IDLE_ROUNDS + 3)
    if recovers:
        del broker.loads["a"]
    assert await broker.rounds(2 * SLOW_AFTER_S) == (set() if recovers else {"a"})


async def test_the_time_in_which_a_bookie_is_silent_does_not_count_as_late():
    broker = Broker("abc")
    for load, count in ((LATE, IDLE_ROUNDS + 1), (None, 20), (LATE, 1)):
        broker.loads["a"] = load
        await broker.rounds(count)
    del broker.loads["a"]
    assert await broker.rounds(SLOW_AFTER_S) == set()


async def test_a_burst_between_two_rounds_is_spread_over_the_disks():
    """No bookie reports its disk meanwhile, so the broker has only its own count of the bytes."""
    broker, stored = Broker("abcd"), Counter()
    broker.bookies = {name: Bookie(name, size_bytes=100 * SEGMENT_BYTES) for name in broker.bookies}
    await broker.rounds(IDLE_ROUNDS + 1)
    placement = broker.placement
    for ledger_id in range(1, 101):
        writer, preference = IdleWriter(1), placement.preference(1)
        members = choose_ensemble(THREE_COPIES.quorum, broker.registered(), ledger_id, random, preference=preference)
        writer.record, writer.length = replace(writer.record, fragments=(Fragment(0, members),)), SEGMENT_BYTES
        placement.placed(writer.record)
        placement.opened(writer)
        placement.written[1, False] += SEGMENT_BYTES
        stored.update(members)

    assert max(stored.values()) < 80
