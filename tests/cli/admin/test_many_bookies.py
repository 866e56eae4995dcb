"""The commands and pages for bookies suit a cluster with racks and with thirty bookies."""

import json
import re
from dataclasses import replace

import pytest

from magnetar.broker.admin.rebalance import _plan
from magnetar.cli.admin.bookies import lacking_copies
from magnetar.cli.admin.rebalance_output import show_plan
from magnetar.cli.framework.command import CommandFailed
from magnetar.client import AutoBalancing, BookieDescription, ClusterHealth, CopyShortfall, HealthFinding
from magnetar.client._admin.rebalance_results import plan_of
from magnetar.console.views.servers import racks_sections
from magnetar.console.widgets.moves import plan_sections
from magnetar.repair.rebalance.planner import plan
from testing.role_processes import Cluster
from testing.snapshots import DISK, bookie, ledger, snapshot

RATE = 50_000_000
NAMES = [f"{rack}{number}" for number in range(10) for rack in "abc"]


def planned(length=64 << 10, drain=(), **disks):
    """Half of thirty bookies in three racks store 1,000 segments."""
    bookies = [bookie(name, rack=name[0], disk=disks.get(name, DISK)) for name in NAMES]
    ledgers = [ledger(n + 1, [f"a{n % 5}", f"b{n // 5 % 5}", f"c{n // 25 % 5}"], length=length) for n in range(1000)]
    return plan_of(_plan(plan(snapshot(bookies, ledgers), drain=drain), drain))


@pytest.mark.parametrize("drain", [(), NAMES[::3]], ids=["new bookies", "a drained rack"])
def test_a_plan_fits_a_screen_and_moves_lists_the_rest(capsys, drain):
    found = planned(drain=drain)
    show_plan(found, RATE, moves=False)
    short = capsys.readouterr().out
    assert len(short.splitlines()) <= 24, short
    assert re.findall(r"^([abc]) +10 ", short, re.MULTILINE) == ["a", "b", "c"]
    assert "and 22 bookies between these" in short
    show_plan(found, RATE, moves=True)
    assert sorted(re.findall(r"^([abc]\d) +[abc] ", capsys.readouterr().out, re.MULTILINE)) == sorted(NAMES)


def test_the_estimate_counts_small_segments_and_the_bytes_of_large_ones(capsys):
    small, large = planned(length=1000), planned(length=64 << 20)
    assert small.seconds_at(RATE) == pytest.approx(3, rel=0.05)
    assert large.seconds_at(RATE) == large.bytes / RATE
    show_plan(small, RATE, moves=False)
    assert f"for {len(small.moves):,} small segments" in capsys.readouterr().out


def test_a_bookie_with_a_tiny_share_does_not_give_an_absurd_skew():
    found = planned(a0=DISK // 1000)
    [tiny] = [one for one in found.bookies if one.bookie == "a0"]
    assert tiny.before > 500 * tiny.even > 0
    assert 1 <= found.skew_before <= 2


def texts(section):
    return [[cell.text for cell in row] for row in section.rows]


def test_the_consoles_plan_has_racks_and_disk_sizes():
    racks, bookies, _ = plan_sections(planned(a0=DISK // 2))
    assert [row[:2] for row in texts(racks)] == [["a", "10"], ["b", "10"], ["c", "10"]]
    first, second, *_ = (dict(zip(bookies.columns, row, strict=True)) for row in texts(bookies))
    assert (first["rack"], second["bookie"]) == ("a", "a1")
    assert first["disk size"] != second["disk size"]


def test_the_storage_page_has_the_totals_of_each_rack():
    up = BookieDescription("a0", "", "WRITABLE", "a", 3, 100, 900, 1000, "", "", False, 0)
    down = replace(up, id="b1", rack="b", state="LOST", ledgers=0, bytes=0, disk_free_bytes=0, disk_total_bytes=0)
    bookies = [up, replace(up, id="a1", disk_free_bytes=500), replace(up, id="b0", rack="b"), down]
    [racks] = racks_sections(bookies)
    assert [row[:4] + row[5:7] for row in texts(racks)] == [
        ["a", "2", "0", "50", "200", "6"],
        ["b", "2", "1", "10", "100", "3"],
    ]
    assert racks_sections(bookies[:2]) == []


def test_waiting_for_copies_ends_only_if_none_is_known_to_be_missing():
    def lacking(short, notice="", state="OFF", **health):
        findings = (HealthFinding("notice", notice, "copies", None, None, ()),) if notice else ()
        found = replace(ClusterHealth(True, 1, 3, 0, 0, (), findings=findings, below_policy=short), **health)
        return lacking_copies(found, AutoBalancing(state != "OFF", state, "its reason", None, 0, 0))

    none = CopyShortfall(0, 0, 0, 0, 0, 0)
    assert lacking(none) == ""
    assert "the brokers disagree" in lacking(none, "the brokers disagree")
    assert "repair of 2 segments" in lacking(none, under_replicated_ledgers=2)
    assert "turn it on" in lacking(replace(none, ledgers=1), "turn it on")
    for state in ("HELD", "BLOCKED"):
        assert f"{state.lower()} (its reason)" in lacking(replace(none, ledgers=1), "balancing adds them", state)
    for short in (None, replace(none, ledgers=1, striped=1)):
        with pytest.raises(CommandFailed, match="the drain is done, but"):
            lacking(short)


@pytest.mark.process
def test_a_rack_is_drained_by_its_name(magnetar, tmp_path):
    def asked(*arguments):
        return json.loads(cluster.run(*arguments, "--output", "json"))

    def start(name, rack):
        settings = f"id={name}", f"data_dir={tmp_path / name}", f"rack={rack}", f"metadata=etcd://{store}"
        cluster._start(name, "bookie", *settings).wait_served()

    with Cluster(tmp_path, brokers=1) as cluster:
        store, command = cluster.roles["metadata"].line["address"], type(magnetar)(cluster.servers)
        for name in ("old0", "old1"):
            start(name, "old")
        for number in range(4):
            cluster.run("produce", f"topic{number}", input=b"kept\n")
        assert command.call("bookies", "drain", "--rack", "odd").is_refused(1, "no bookie is in this rack", "`old`")
        assert command.call("bookies", "drain", "old0", "--rack", "old").is_refused(2, "either a BOOKIE or --rack")
        planned = command.call("rebalance", "plan", "--drain-rack", "old", "--output", "json")
        assert json.loads(planned.out)["drain"] == ["old0", "old1"]
        assert sum(one["ledgers"] for one in asked("bookies", "drain", "--rack", "old", "--dry-run")) > 0
        assert not any(one["draining"] for one in asked("bookies", "list"))
        asked("bookies", "drain", "--rack", "old", "--wait")
        in_rack = [(one["draining"], one["ledgers"]) for one in asked("bookies", "list") if one["rack"] == "old"]
        assert in_rack == [(True, 0), (True, 0)]
        assert [one["changed"] for one in asked("bookies", "undrain", "--rack", "old")] == [True, True]
        assert cluster.run("read", "topic0") == "kept\n"
