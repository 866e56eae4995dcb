"""Health warns in advance of shared hosts and of data that would not fit, and names the disk that is full."""

import random
from dataclasses import replace

import pytest

from magnetar.broker.health.checks import Findings
from magnetar.broker.health.incidents import incidents_of
from magnetar.catalog.placement import CLUSTER, ReplicationsInUse
from magnetar.ledger.placement.ensemble import choose_ensemble
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.model.codec import decode_bookie, encode_bookie
from magnetar.metadata.model.records import BookieState, Replicas
from testing.snapshots import bookie, ledger

GIB = 1 << 30
REPLICAS = Replicas(3, 3, 2)


def findings_of(bookies):
    in_use = ReplicationsInUse({Replication(REPLICAS): CLUSTER})
    return Findings({one.bookie_id: one for one in bookies}, (), replications=in_use)


def notices(bookies, *ledgers):
    findings = findings_of(bookies)
    for record in ledgers:
        findings.ledger(record)
    assert findings.problems(3) == []
    return [one.text.partition(";")[0].partition(", so")[0] for one in findings.notices()]


def on_hosts(names):
    return [replace(bookie(name), address=f"{name[0]}:766{name[1]}") for name in names.split()]


def test_shared_hosts_are_reported_unless_the_cluster_has_only_one():
    [shared] = notices(on_hosts("a1 a2 b1 c1"), ledger(1, ("a1", "a2", "b1")), ledger(2, ("a1", "b1", "c1")))
    assert shared.startswith("1 closed ledger on fewer hosts than possible")
    assert notices(on_hosts("a1 a2 b1"), ledger(1, ("a1", "a2", "b1"))) == [
        f"one host alone can confirm messages of {CLUSTER}"
    ]
    assert notices(on_hosts("a1 a2 a3 a4"), ledger(1, ("a1", "a2", "a3"))) == []


@pytest.mark.parametrize("trouble", [{"disk_free_bytes": 8 * GIB}, {"unreached_by": ("broker0",)}])
@pytest.mark.parametrize(
    ("names", "troubled", "has_racks", "is_crowded"),
    [
        ("a1 b1 c1 c2", "a1", False, True),
        ("a1 a2 b1 b2 c1 c2", "a1 a2", False, True),
        ("a1 a2 b1 b2 c1 c2", "a1 a2 b1 b2", False, True),
        ("a1 a2 b1 b2 c1 c2", "a1 b1", False, False),
        ("a1 a2 b1 b2 c1 c2", "a1 a2", True, False),
        ("a1 b1 c1", "a1", False, False),
    ],
)
def test_a_host_that_placement_passes_over_is_no_protection(names, troubled, has_racks, is_crowded, trouble):
    bookies = [
        replace(one, rack=one.host if has_racks else "", disk_total_bytes=100 * GIB, disk_free_bytes=50 * GIB)
        for one in on_hosts(names)
    ]
    bookies = [replace(one, **trouble) if one.bookie_id in troubled else one for one in bookies]
    members = choose_ensemble(Replication(REPLICAS).quorum, bookies, 1, random.Random(0))
    assert (len({name[0] for name in members}) < 3) == is_crowded
    found = [one.text for one in findings_of(bookies).notices() if one.text.startswith("one host alone")]
    assert ["90 % full or unreachable" in text for text in found] == [True] * is_crowded


def test_data_that_would_not_fit_without_one_bookie_is_reported():
    def filled(names, percent, disk_id=""):
        disks = (bookie(name, disk=100 * GIB, free=(100 - percent) * GIB) for name in names)
        return [replace(one, disk_stored_bytes=percent * GIB, disk_id=disk_id) for one in disks]

    assert notices(filled("abcd", 67)) == []
    assert notices(filled("abcd", 75)) == [
        "the data would not fit without bookie d: if it is lost, 30.0 GiB cannot be repaired"
    ]
    assert notices(filled("abc", 75)) == notices(filled("abcd", 75, disk_id="shared")) == []


def test_a_full_log_disk_is_named_instead_of_the_largest_topics():
    findings = findings_of([*map(bookie, "abc"), replace(bookie("d", state=BookieState.READ_ONLY), wal_disk_full=True)])
    [problem] = findings.problems(3)
    [incident] = incidents_of(findings, [problem], REPLICAS)
    assert "wal_dir" in problem.text
    assert incident.action == "Free space on the disk of wal_dir on d."
    assert "largest topics" not in " ".join(incident.details)


def test_bookies_on_one_node_are_one_host_whatever_their_addresses():
    pods = [replace(bookie(name), address=f"{name}.svc:7660", node=name[0]) for name in ("a1", "a2", "b1", "c1")]
    pods = [decode_bookie(encode_bookie(pod)) for pod in pods]
    [shared] = notices(pods, ledger(1, ("a1", "a2", "b1")))
    assert shared.startswith("1 closed ledger on fewer hosts than possible")
    assert notices(pods[:3]) == [f"one host alone can confirm messages of {CLUSTER}"]
