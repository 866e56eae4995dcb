"""The decisions of brokers about their bookies, with the disks and shards of `testing/placement_model.py`."""

from collections import Counter
from dataclasses import replace

import pytest

from magnetar.ledger.ensembles.current import MOVES_MAX, MoveReason, OpenLedger
from magnetar.ledger.placement.ensemble import choose_replacements
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.model.records import Replicas, write_sets
from testing.placement_model import DAY, HOUR, Bookie, Model

LIGHT, HEAVY = [10e3] * 96, [1e6] * 96
seeds = pytest.mark.parametrize("seed", range(3))


def bookies(count, racks="abc", first=0, **traits):
    return [Bookie(f"bookie{n}", racks[n % len(racks)] if racks else "", **traits) for n in range(first, first + count)]


def in_use(model):
    return set().union(*(broker.bookies_in_use() for broker in model.brokers))


@seeds
@pytest.mark.parametrize("racks", ["", "abc", "ab", "abcde"])
def test_light_traffic_uses_one_ensemble_however_many_bookies_there_are(racks, seed):
    model = Model(bookies(27, racks), [LIGHT], seed=seed).run(60)

    assert len(in_use(model)) == 3
    assert len({model.bookies[name].rack for name in in_use(model)}) == min(3, max(1, len(racks)))
    assert len({shard.members[0] for shard in model.shards}) == 3, "reads start at each of the members"
    assert not model.moves


@pytest.mark.parametrize(("brokers", "seed"), [(1, 0), (3, 0), (3, 1), pytest.param(30, 0, marks=pytest.mark.slow)])
def test_bookies_that_join_saturated_ones_take_their_share_within_seconds(brokers, seed):
    model = Model(bookies(3, bytes_per_s=3e6), [HEAVY[: max(9, 96 // brokers)]] * brokers, seed=seed).run(20)
    before = model.rate
    model.add(*bookies(6, first=3, bytes_per_s=3e6))

    assert model.run(25).rate >= 2.5 * before
    assert model.run(30).rate >= 2.8 * before
    settled = model.moves.total()
    assert model.run(600).moves.total() == settled, "nothing moves while the load stays the same"


@pytest.mark.parametrize(("count", "racks", "gain"), [(4, "", 1.3), (5, "", 1.6), (7, "", 2.2), (27, "abc", 8.0)])
def test_ensembles_overlap_until_all_bookies_share_the_load(count, racks, gain):
    model = Model(bookies(count, racks, bytes_per_s=3e6), [HEAVY * 2]).run(30)

    assert model.rate >= gain * 3e6
    assert all(len({model.bookies[n].rack for n in shard.members}) == max(1, len(racks)) for shard in model.shards)


def test_the_width_follows_the_traffic_down_without_moves():
    model = Model(bookies(27, bytes_per_s=10e6), [[400e3] * 96]).run(60)
    assert model.rate == pytest.approx(96 * 400e3)
    assert 12 <= len(in_use(model)) <= 27
    moves, model.factor, model.step_s = model.moves.total(), 0.01, 10

    assert len(in_use(model.run(3 * HOUR))) <= 6
    assert model.moves.total() == moves


def test_a_broker_that_is_short_of_cpu_time_does_not_widen():
    model = Model(bookies(9), [LIGHT]).run(10)
    model.brokers[0].delay_s = 0.8

    assert len(in_use(model.run(60))) == 3
    assert not model.moves


def test_a_slow_fsync_is_not_a_queue():
    model = Model(bookies(9, sync_s=0.02), [[50e3] * 96]).run(60)

    assert len(in_use(model)) == 3
    assert not model.moves


def test_a_single_hot_shard_moves_nowhere():
    model = Model(bookies(9, bytes_per_s=3e6), [[20e6]]).run(60)

    assert not model.moves
    assert model.segments < 5


@seeds
@pytest.mark.parametrize("others", [[], [10e3] * 5])
def test_the_hot_shards_of_different_brokers_move_apart(others, seed):
    model = Model(bookies(3, bytes_per_s=3e6), [[6e6, *others]] * 3, seed=seed).run(20)
    assert not model.moves
    model.add(*bookies(6, first=3, bytes_per_s=3e6))

    rates = [model.run(1).rate for _ in range(120)][30:]
    assert sum(rates) / len(rates) >= 2.5 * 3e6
    assert model.moves.total() < 20 + 10 * len(others)


@pytest.mark.parametrize("full_racks", ["a", "abc"])
def test_nearly_full_bookies_share_the_load_if_their_rack_has_no_others(full_racks):
    found = bookies(9, bytes_per_s=3e6)
    for bookie in found:
        bookie.stored_bytes = 0.91 * bookie.size_bytes * (bookie.rack in full_racks)

    assert Model(found, [HEAVY]).run(30).rate >= 2.8 * 3e6


def test_a_nearly_full_bookie_takes_no_load_that_its_rack_can_take():
    found = bookies(9, bytes_per_s=3e6)
    found[0].stored_bytes = 0.91 * found[0].size_bytes

    assert "bookie0" not in in_use(Model(found, [HEAVY]).run(30))


def test_a_shared_disk_is_tried_less_and_less_often():
    model = Model(bookies(27, bytes_per_s=9e6, disk="shared", size_bytes=1 << 46), [[100e3] * 96]).run(30)
    assert len(in_use(model)) <= 9
    model.step_s = 2

    assert model.run(2 * HOUR).moves.total() < 5 * 96
    assert len(in_use(model)) <= 12


def test_moves_are_limited_and_leave_idle_shards_alone():
    model = Model(bookies(3, bytes_per_s=3e6), [[5e3] * 2000]).run(10)
    idle = model.shards[:500]
    for shard in idle:
        shard.offered = 0
    members = [shard.members for shard in idle]
    model.run(2).add(*bookies(6, first=3, bytes_per_s=3e6))
    totals = [model.run(1).moves.total() for _ in range(30)]

    assert max(after - before for before, after in zip([0, *totals], totals, strict=False)) == MOVES_MAX
    assert [shard.members for shard in idle] == members
    assert model.rate == pytest.approx(1500 * 5e3)


@seeds
@pytest.mark.parametrize("slowness", [{"sync_s": 0.6}, {"round_trip_s": 0.3}])
def test_slow_bookies_lose_their_writes_and_get_them_back(slowness, seed):
    model = Model(bookies(6), [LIGHT], seed=seed).run(10)
    slow = sorted(in_use(model))[:2]
    healthy = [model.bookies[name] for name in slow]
    model.add(*(replace(bookie, **slowness) for bookie in healthy))

    assert in_use(model.run(15)).isdisjoint(slow)
    assert (model.moves, len(in_use(model))) == ({MoveReason.SLOW: 96}, 3)
    model.add(*healthy)
    model.run(30).step_s = 60
    assert any(in_use(model.run(600)) >= set(slow) for _ in range(9))
    assert model.moves.total() == 96


@pytest.mark.parametrize("slowness", [{"sync_s": 0.6}, {"round_trip_s": 0.3}])
def test_nothing_moves_if_all_bookies_are_slow(slowness):
    model = Model(bookies(6), [LIGHT]).run(10)
    model.add(*(replace(bookie, **slowness) for bookie in model.bookies.values()))

    assert not model.run(120).moves


def test_a_bookie_that_is_slow_again_and_again_is_avoided_for_longer():
    model = Model(bookies(6), [LIGHT]).run(10)
    bookie, conditions, avoided_s = model.bookies[min(in_use(model))], model.brokers[0].core.conditions, []
    for _ in range(4):
        bookie.round_trip_s = 0.6
        model.run(15)
        bookie.round_trip_s, began = 0.001, model.now
        while conditions.slow:
            model.step()
        avoided_s.append(model.now - began)

    assert avoided_s == [10, 20, 40, 80]


def test_a_slow_bookie_keeps_its_writes_if_it_is_the_only_one_in_its_rack():
    model = Model([Bookie("alone", "c", sync_s=0.6), *bookies(4, "ab")], [LIGHT]).run(60)

    assert "alone" in in_use(model)
    assert not model.moves


def test_a_cordoned_bookie_gets_nothing_while_others_can_take_it():
    model = Model(bookies(4, "abcd"), [LIGHT]).run(5)
    model.shards[0].offered = 0
    model.bookies["bookie1"].cordoned = True

    assert all("bookie1" not in shard.members for shard in model.run(3).shards)
    model.bookies["bookie2"].cordoned = True
    assert model.run(10).moves == {MoveReason.CORDONED: 96}, "a ledger needs three bookies"


def test_all_ledgers_choose_the_same_spare():
    model = Model(bookies(27), [LIGHT]).run(5)
    lost = min(in_use(model))
    registered = [bookie.registration() for bookie in model.bookies.values() if bookie.name != lost]
    preference = model.brokers[0].core.preference()

    spares = Counter(
        spare
        for shard in model.shards
        for spare in choose_replacements(
            shard.replication.quorum,
            shard.members,
            [shard.members.index(lost)],
            registered,
            1,
            model.rng,
            preference=preference,
        ).values()
    )

    assert list(spares.values()) == [96]
    assert [model.bookies[name].rack for name in spares] == [model.bookies[lost].rack]


@pytest.mark.parametrize("offered", [LIGHT, HEAVY])
def test_policies_keep_their_rules(offered):
    model = Model(bookies(12, bytes_per_s=3e6), [offered])
    policies = [Replication(Replicas(5, 3, 2)), Replication(Replicas(3, 3, 2), 1), Replication(Replicas(2, 2, 2))]
    for shard in model.shards:
        shard.replication = policies[shard.shard_id % 3]
    model.run(40)

    for shard in model.shards:
        replicas = shard.replication.replicas
        assert len(set(shard.members)) == replicas.ensemble_size
        for members in write_sets(shard.members, replicas.write_quorum):
            assert len({model.bookies[name].rack for name in members}) >= (
                2 if replicas.ensemble_size > 3 else len(members)
            )
    assert len(in_use(model)) == 12 if offered is HEAVY else len(in_use(model)) <= 6


def test_a_cursor_ledger_follows_its_messages():
    model = Model(bookies(9), [LIGHT[:1]]).run(5)
    core, [shard] = model.brokers[0].core, model.shards
    others = tuple(sorted(model.bookies.keys() - set(shard.members)))[:3]
    messages = OpenLedger(shard.shard_id, False, shard.members, shard.replication, shard.rate)
    apart, together = messages._replace(is_cursor=True, members=others), messages._replace(is_cursor=True)

    assert core.review([messages, apart], model.now) == [(apart, MoveReason.FOLLOWING)]
    assert not core.review([messages, together], model.now + 1)
    assert not core.review([messages, apart._replace(bytes_per_s=0)], model.now + 2)


@pytest.mark.slow
def test_brokers_do_not_all_turn_to_a_new_bookie():
    model = Model(bookies(30, size_bytes=200 << 30), [[20e3] * 5] * 40, step_s=600).run(DAY)
    model.add(Bookie("new", "a", size_bytes=200 << 30))
    shares = [model.run(600).bookies["new"].rate / (3 * model.rate / 31) for _ in range(72)]

    assert 1.2 < sum(shares) / len(shares) < 4
    assert max(shares) < 6, "all brokers would give it ten times its share"
