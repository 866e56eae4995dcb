"""A bookie is cordoned under load, and stays cordoned through restarts and the loss of another bookie."""

import json
import subprocess

import pytest
from cluster.copies import compare_copies
from cluster.harness import MAGNETAR, METADATA, Cluster, until

SETTINGS = {"broker": {"segment_bytes": 1 << 20}}
REPAIRED_S = 120.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), bookies=5, brokers=1, settings=SETTINGS) as cluster:
        yield cluster


def run(cluster, *arguments):
    command = [MAGNETAR, *arguments, "--server", cluster.servers]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def test_a_cordoned_bookie_keeps_its_data_and_receives_nothing_while_others_can(cluster, load, judge):
    def listed():
        with cluster.connect() as client:
            return {one.id: one for one in client.admin.bookies.list()}

    def writing():
        return sorted(name for name, one in listed().items() if one.write_bytes_per_s)

    def stored():
        with cluster.connect() as client:
            found = client.admin.ledgers.list()
        return {one.ledger for one in found if any(name in fragment.bookies for fragment in one.fragments)}

    load.run_until_answered(5_000)
    name = until("a bookie takes writes", writing)[0]
    assert json.loads(run(cluster, "bookies", "cordon", name, "--output", "json"))["changed"]
    until("its writes have ended", lambda: listed()[name].write_bytes_per_s == 0 and writing())
    assert "WRITABLE, CORDONED" in run(cluster, "bookies", "list")
    before = stored()
    assert before
    with load.fault("restart of the cordoned bookie and the broker", redelivers=True):
        cluster.kill(name, "broker0")
        cluster.restart(name, "broker0")
    load.run_until_answered(5_000)
    assert cluster.metric(name, "magnetar_bookie_cordoned") == 1
    with cluster.connect() as client:
        client.admin.cluster.repair(delay=1.0)
    victim = until("another bookie takes writes", lambda: [one for one in writing() if one != name])[0]
    with load.fault("SIGKILL of another bookie", redelivers=False):
        cluster.kill(victim)
        until("its segments are repaired", lambda: listed()[victim].ledgers == 0, REPAIRED_S)
    load.run_until_answered(5_000)
    assert set() < stored() <= before
    run(cluster, "bookies", "uncordon", name)
    until("it receives segments again", lambda: stored() - before, REPAIRED_S)
    judge(load)
    assert not compare_copies(cluster._addresses[METADATA]).problems
