"""Repair does not make a cluster less available: it waits for space, for reachable targets and for maintenance."""

import asyncio
import random
from collections import Counter
from dataclasses import replace

import pytest

from magnetar.ledger.transport.bookie_directory import Unreachable
from magnetar.ledger.transport.probe import keep_confirming
from magnetar.metadata.model.codec import encode_broker
from magnetar.metadata.model.records import VACANT, BrokerRegistration, CopyReason, CopyTask, Loss, RepairSettings
from magnetar.metadata.store import Delete, Put
from magnetar.repair import audit
from magnetar.repair.audit import NO_ROOM, NO_ROUTE, AuditSnapshot
from magnetar.repair.reachability import FIRST_CONTACT_S, REACHED_S, Reachability
from magnetar.repair.space import NO_SPACE
from magnetar.repair.urgency import may_wait
from testing.repair_world import MIB, closed_ledger
from testing.snapshots import DISK, bookie, ledger

S = 1_000_000


def without(lost, *bookies, now_s=100, **more):
    losses = {name: Loss(name, 0, given_up=not more) for name in lost}
    found = {one.bookie_id: one for one in (*(bookie(name) for name in "abc" if name not in lost), *bookies)}
    known = frozenset({*found, *lost})
    cluster = AuditSnapshot(found, known, frozenset(lost), frozenset(), losses, RepairSettings(), now_s * S)
    return replace(cluster, **more)


def task_for(cluster, slot="a"):
    return audit.new_task(cluster, ledger(1, "abc"), slot, CopyReason.LOST, Counter(), random.Random(1))


async def problems(world):
    return [task.problem for task in await world.tasks() if task.problem]


@pytest.mark.parametrize(
    ("spare", "problem"),
    [(bookie("d", free=DISK // 11), NO_ROOM), (replace(bookie("d"), unreached_by=("broker0",)), NO_ROUTE)],
)
def test_only_the_last_copy_goes_to_a_bookie_that_is_nearly_full_or_unreachable(spare, problem):
    waiting = task_for(without("a", spare))
    assert (waiting.target, waiting.problem) == ("", problem)
    assert task_for(without("a", spare, bookie("e", free=DISK // 8))).target == "e"
    assert audit.decide(without("ab", spare), waiting, ledger(1, "abc"), Counter(), random.Random(1)).target == "d"


def test_a_broker_that_reaches_no_bookie_does_not_stop_repair():
    cluster = without("a", bookie("d"))
    bookies = {name: replace(one, unreached_by=("broker0",)) for name, one in cluster.bookies.items()}
    assert task_for(replace(cluster, bookies=bookies)).target == "d"


def test_a_member_that_lacks_entries_is_not_counted_as_a_copy():
    task, bookies = CopyTask(1, "a", "d", CopyReason.LOST), without("a").bookies
    assert may_wait(task, ledger(1, "abc"), bookies, [])
    assert not may_wait(task, ledger(1, "abc"), bookies, [CopyTask(1, "b", "b", CopyReason.SCRUB)])
    assert not may_wait(task, ledger(1, "abc"), {**bookies, "b": bookie("b", floor=2)}, [])
    assert not may_wait(task, ledger(1, "abc", ("a", "b", VACANT)), bookies, [])


def test_maintenance_delays_repair_until_it_ends_and_also_stops_a_repair_that_has_begun():
    settings = RepairSettings(maintenance=(("a", 500 * S),))
    cluster = without("a", settings=settings)
    assert not audit.find_losses(cluster)["a"].given_up
    assert audit.next_due_us(cluster) == 500 * S
    assert audit.find_losses(replace(cluster, now_us=500 * S))["a"].given_up
    assert not audit.find_losses(replace(cluster, losses={"a": Loss("a", 0, given_up=True)}))["a"].given_up


def test_a_loss_keeps_the_address_and_rack_for_the_next_auditor():
    losses = audit.find_losses(without("a", last_seen={"a": bookie("a", rack="r1")}))
    assert audit.find_losses(without("a", losses=losses))["a"] == Loss("a", 0, True, "a:1", "r1")


async def test_maintenance_is_honoured_until_a_ledger_loses_a_second_copy(world):
    await world.start("abcdef")
    for number, members in enumerate(("acd", "bcd"), 1):
        await world.put_ledger(closed_ledger(number, 5, (0, tuple(members))))
    await world.set_repair(RepairSettings(delay_s=0, maintenance=(("a", world.now_us + S), ("b", world.now_us + S))))
    for name in "ab":
        await world.stop_bookie(name)
    auditor = world.start_auditor()
    await world.until(world.losses, "the losses are noticed")
    await auditor.audit()
    assert await world.losses() == {"a": False, "b": False}
    assert await world.tasks() == []
    assert world.registry.get_sample_value("magnetar_repair_bookies_in_maintenance") == 2
    await world.stop_bookie("c")

    async def is_repaired():
        return [(await world.record(number)).bookies() for number in (1, 2)] == [set("def")] * 2

    await world.until(is_repaired, "both ledgers are repaired")


async def test_a_target_leaves_space_for_new_messages_unless_the_copy_is_the_last_one(world):
    await world.start("abcd")
    await world.put_ledger(closed_ledger(1, 5, (0, tuple("abc"))))
    await world.set_free("d", 99 * MIB, registered=False)
    await world.stop_bookie("a")
    await world.put_task(1, "a", "d")
    await world.until(lambda: problems(world), "the copy waits")
    assert await problems(world) == [NO_SPACE]
    await world.stop_bookie("b")
    await world.until_no_tasks()
    assert (await world.record(1)).bookies() == set("bcd")


async def test_without_brokers_a_copy_is_read_back_through_the_advertised_address(world, monkeypatch):
    await world.start("abcd")
    await world.put_ledger(closed_ledger(1, 5, (0, tuple("abc"))))
    rpc = world.directory.rpc
    monkeypatch.setattr(world.directory, "rpc", lambda name: Unreachable(name) if name == "d" else rpc(name))
    await world.put_task(1, "a", "d", CopyReason.DRAINING)
    await world.until(lambda: problems(world), "the copy waits")
    assert "cannot be read through the advertised address of d" in (await problems(world))[0]
    assert (await world.record(1)).bookies() == set("abc")
    monkeypatch.undo()
    await world.until_no_tasks()
    assert (await world.check_complete(1)).bookies() == set("bcd")


async def test_a_last_copy_is_copied_to_an_unreachable_bookie_but_replaces_nothing_yet(world, monkeypatch):
    await world.start("cd")
    await world.put_ledger(record := closed_ledger(1, 5, (0, tuple("abc"))))
    rpc = world.directory.rpc
    monkeypatch.setattr(world.directory, "rpc", lambda name: Unreachable(name) if name == "d" else rpc(name))
    await world.put_task(1, "a", "d")
    await world.until(lambda: problems(world), "the copy waits")
    copies, waiting = await world.copies(record), await world.record(1)
    assert (copies["d"], waiting.bookies(), waiting.copy.target) == (copies["c"], set("abc"), "d")


async def test_a_bookie_knows_which_brokers_reach_it(world):
    await world.start("a", replicate=False)
    now = [0.0]
    reachability = Reachability(world.store, world.keyspace)
    reachability._now = lambda: now[0]
    world.bookies["a"].handlers.on_reached = reachability.confirm
    for name in "near", "far":
        value = encode_broker(BrokerRegistration(name, f"{name}:1"))
        await world.store.txn([], [Put(world.keyspace.broker(name), value)])
    await reachability.start()
    assert (reachability.unconfirmed(), reachability.unreached_by()) == (("far", "near"), ())
    now[0] = REACHED_S
    probing = asyncio.create_task(keep_confirming(world.directory, "near"))
    await world.until(lambda: reachability.unreached_by() == ("far",), "one broker has confirmed")
    probing.cancel()
    await world.store.txn([], [Delete(world.keyspace.broker(name)) for name in ("near", "far")])
    await world.until(lambda: not reachability.has_brokers, "the brokers are gone")
    assert reachability.unconfirmed() == ("far",), "the loss of all brokers does not make the bookie reachable"
    await reachability.close()


async def test_a_rollout_waits_for_the_first_contact_of_each_broker_but_not_forever(world):
    async def register(name):
        value = encode_broker(BrokerRegistration(name, f"{name}:1"))
        await world.store.txn([], [Put(world.keyspace.broker(name), value)])

    first, reached, unreached = (Reachability(world.store, world.keyspace) for _ in range(3))
    await first.start()
    assert not first.rollout_problems(), "a cluster may start without brokers"
    await register("broker0")
    for one in reached, unreached:
        await one.start()
        assert "broker0 cannot reach" in one.rollout_problems()[0]
    reached.confirm("broker0")
    unreached._now = lambda: asyncio.get_running_loop().time() + FIRST_CONTACT_S
    await world.until(lambda: first.has_brokers, "the broker is known")
    for one in first, reached, unreached:
        assert not one.rollout_problems()
        await one.close()
