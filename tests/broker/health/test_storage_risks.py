"""Health warns in advance of shared hosts and of data that would not fit, and names the disk that is full."""

from dataclasses import replace

import pytest

from magnetar.broker.health.checks import Findings
from magnetar.broker.health.incidents import incidents_of
from magnetar.broker.health.storage_risks import only_host_left
from magnetar.catalog.placement import CLUSTER, ReplicationsInUse
from magnetar.ledger.placement.replication import Replication
from magnetar.metadata.model.codec import decode_bookie, encode_bookie
from magnetar.metadata.model.records import BookieState, Loss, Replicas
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
        f"one host holds an ack quorum of the open segments of {CLUSTER}"
    ]
    assert notices(on_hosts("a1 a2 a3 a4"), ledger(1, ("a1", "a2", "a3"))) == []


@pytest.mark.parametrize(
    ("trouble", "is_crowded"),
    [({"disk_free_bytes": 0}, False), ({"cordoned": True}, False), ({"unreached_by": ("broker0",)}, True)],
)
def test_a_host_is_no_protection_only_if_it_cannot_be_reached(trouble, is_crowded):
    first, *others = on_hosts("a1 b1 c1 c2")
    found = [one.text for one in findings_of([replace(first, **trouble), *others]).notices()]
    assert any(text.startswith("one host holds an ack quorum") for text in found) == is_crowded


def test_the_last_usable_host_is_reported_unless_the_cluster_has_no_other():
    *left, other = on_hosts("a1 a2 b1")
    expected = [
        "host a confirms messages alone, so its loss can lose them: bring back a bookie on another host (unusable=`b1`)"
    ]
    assert only_host_left(left, [Loss("b1", 0, address=other.address)]) == expected
    assert only_host_left([*left, replace(other, state=BookieState.READ_ONLY)], []) == expected
    assert only_host_left([*left, replace(other, unreached_by=("broker0",))], []) == expected
    assert only_host_left([*left, other], []) == only_host_left(left, [Loss("a3", 0, address="a:7663")]) == []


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
    assert notices(pods[:3]) == [f"one host holds an ack quorum of the open segments of {CLUSTER}"]
