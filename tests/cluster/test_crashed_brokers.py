"""Brokers that were killed stay visible, unlike a broker that was stopped."""

import subprocess

import pytest
from cluster.harness import MAGNETAR, Cluster, until

pytestmark = pytest.mark.together


def test_crashed_brokers_are_a_notice_and_keep_the_last_broker_from_being_restarted(tmp_path):
    # Only the brokers that are killed have a short lease, because a stalled broker would count as down too.
    settings = {
        "bookie": {"lease_s": 30},
        "broker": {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1, "lease_s": 30, "failure_detection": "false"},
        "broker1": {"lease_s": 2},
        "broker2": {"lease_s": 2},
    }
    with Cluster(tmp_path, bookies=1, brokers=4, settings=settings) as cluster, cluster.connect() as client:

        def run(command):
            words = [MAGNETAR, *command.split(), "--server", cluster.address("broker0")]
            ran = subprocess.run(words, capture_output=True, text=True)
            return ran.returncode, ran.stdout + ran.stderr

        def down():
            return [one.id for one in client.admin.cluster.health().down]

        assert cluster.processes["broker3"].terminate() == 0
        cluster.kill("broker1", "broker2")
        until("both are reported", lambda: down() == ["broker1", "broker2"])
        code, text = run("cluster health")
        assert code == 0, text
        assert "1 running, 2 down" in text
        assert "brokers broker1, broker2 have been down since" in text
        assert [one.id for one in client.admin.brokers.list()] == ["broker0"]
        assert f"broker broker2 at {cluster.address('broker2')} has been down" in run("brokers list")[1]
        code, text = run("cluster check-rollout")
        assert (code, "would stop the cluster" in text) == (1, True)

        cluster.launch("broker1", "--set", "lease_s=30")
        cluster.wait_ready("broker1")
        assert client.admin.cluster.check_rollout() == ()
        assert client.admin.cluster.check_ports().problems == ()
        assert client.admin.brokers.forget("broker2", dry_run=True)
        assert down() == ["broker2"]
        assert run("brokers forget broker2 broker3") == (
            0,
            "broker2 is forgotten\nbroker3 is not reported as crashed\n",
        )
        assert down() == []
