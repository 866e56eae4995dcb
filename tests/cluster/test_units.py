"""The servers under the restrictions of their systemd units. The shared clusters of the other tests run so, too."""

import json
import os
import socket
import subprocess
import sys

import pytest
from cluster.harness import MAGNETAR, Cluster
from cluster.units import FOLDER, confined, confined_programs

pytestmark = pytest.mark.together

AS_IN_A_LARGE_CLUSTER = """
from magnetar.cli.main import main
from magnetar.repair.rebalance import computing
computing.IN_THREAD_LEDGERS_MAX = -1
main()"""


def test_the_filter_forbids_calls_and_allows_a_lower_priority():
    def succeeds(statement):
        command = [*confined(FOLDER / "magnetar-broker@.service"), sys.executable, "-c", f"import os; {statement}"]
        return subprocess.run(command, capture_output=True).returncode == 0

    assert succeeds("os.nice(1)")
    assert not succeeds("os.sched_setaffinity(0, os.sched_getaffinity(0))")


def test_the_child_processes_of_servers_work_even_if_they_may_not_lower_their_priority(tmp_path):
    programs = confined_programs([sys.executable, "-c", AS_IN_A_LARGE_CLUSTER], ["setpriority"])
    settings = {"broker": {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}}
    (tmp_path / "order.proto").write_text('syntax = "proto3"; message Order { string id = 1; }')
    with Cluster(tmp_path, bookies=2, brokers=1, settings=settings, programs=programs) as cluster:
        for command in (
            "produce orders --message 1",
            "rebalance plan",
            "bookies drain bookie0 --wait",
            f"schemas register shop-value {tmp_path / 'order.proto'} --type protobuf",
        ):
            ran = subprocess.run([MAGNETAR, *command.split(), "--server", cluster.servers], capture_output=True)
            assert ran.returncode in (0, 3), (command, ran.stderr, cluster.tails())


@pytest.mark.parametrize(("workers", "is_abstract"), [(1, False), (2, True)])
def test_a_server_reports_to_systemd_when_all_its_workers_serve_and_not_if_it_is_refused(
    tmp_path, workers, is_abstract
):
    address = f"@{tmp_path}" if is_abstract else str(tmp_path / "n")
    with (
        Cluster(tmp_path, bookies=0, brokers=0) as cluster,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
    ):
        manager.bind(address.replace("@", "\0"))
        manager.settimeout(60)
        settings = ["id=b", "listen=127.0.0.1:0", f"metadata=etcd://{cluster.address('metadata')}"]
        command = [MAGNETAR, "broker", "--output=json", *(f"--set={one}" for one in settings)]
        command += [f"--workers={workers}"] * (workers > 1)
        environment = {**os.environ, "NOTIFY_SOCKET": address}
        with (tmp_path / "out").open("w") as out, subprocess.Popen(command, env=environment, stdout=out) as broker:
            try:
                assert manager.recv(100) == b"READY=1"
                assert len([json.loads(line) for line in (tmp_path / "out").read_text().splitlines()]) == workers
            finally:
                broker.terminate()
        assert subprocess.run([*command, "--set=cluster=another"], env=environment).returncode == 1
        manager.setblocking(False)
        with pytest.raises(BlockingIOError):
            manager.recv(100)
