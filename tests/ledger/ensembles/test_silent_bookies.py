"""The placement of a broker that cannot reach a registered bookie, or gets a response from one that has left."""

import asyncio
import random

import pytest
from prometheus_client import CollectorRegistry

from magnetar.ledger.ensembles.current import CurrentEnsembles, MoveReason, OpenLedger
from magnetar.ledger.ensembles.current_task import CurrentEnsemblesTask
from magnetar.ledger.ensembles.metrics import EnsembleMetrics
from magnetar.ledger.transport.bookie_rpc import DiskLoad, EntryOutcome, LacResult
from testing.placement_model import SEGMENT_BYTES, THREE_COPIES, Bookie

CALM = DiskLoad(0.1, 10_000, 0.002, 0.002)
MEMBERS = ("a", "b", "c")


def reasons_for_moves(bookies, seed, *, is_silent, slow=""):
    """Returns why the broker would move ledgers that are on MEMBERS. The last bookie may be silent."""
    core, reasons = CurrentEnsembles(random.Random(seed), SEGMENT_BYTES), set()
    core.follow([bookie.registration() for bookie in bookies])
    ledgers = [OpenLedger(shard, False, MEMBERS, THREE_COPIES, 1000.0) for shard in range(1, 9)]
    for now in range(20):
        for name in (bookie.name for bookie in bookies):
            core.conditions.responded(name, CALM, 0.6 if name == slow else 0.001)
        if is_silent:
            core.conditions.silent.add(bookies[-1].name)
        reasons.update(move.reason for move in core.review(ledgers, now))
    return reasons


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("reason", [MoveReason.CORDONED, MoveReason.SLOW])
def test_a_ledger_stays_if_the_only_other_bookie_is_silent(reason, seed):
    bookies = [Bookie("a", cordoned=reason is MoveReason.CORDONED), *map(Bookie, "bcd")]
    slow = "a" if reason is MoveReason.SLOW else ""

    assert reasons_for_moves(bookies, seed, is_silent=False, slow=slow) == {reason}
    assert reasons_for_moves(bookies, seed, is_silent=True, slow=slow) == set()


def test_a_late_response_of_a_bookie_that_has_left_is_ignored():
    class Bookies:
        def __init__(self):
            self.names, self.probes = ["gone", "staying"], {}

        def registered(self):
            return [Bookie(name).registration() for name in self.names]

        def on_change(self, _listener):
            return lambda: None

        def rpc(self, name):
            self.asked = name
            return self

        def read_lac(self, _query):
            return self.probes.setdefault(self.asked, asyncio.get_running_loop().create_future())

    async def respond_late():
        bookies = Bookies()
        placement = CurrentEnsemblesTask(bookies, random.Random(1), SEGMENT_BYTES, EnsembleMetrics(CollectorRegistry()))
        running = asyncio.create_task(placement.run())
        await asyncio.sleep(0)
        bookies.names.remove("gone")
        bookies.probes["staying"].set_result(LacResult(EntryOutcome.PROVABLY_NOT, load=CALM))
        bookies.probes["gone"].set_result(LacResult(EntryOutcome.PROVABLY_NOT, load=CALM))
        await asyncio.sleep(0)
        running.cancel()
        return placement.core.conditions

    conditions = asyncio.run(respond_late())

    assert conditions.are_known
    assert list(conditions.loads()) == ["staying"]
