"""A broker of the first release, which knows no grants, joins a cluster that enforces them."""

import subprocess
from pathlib import Path

import pytest
from cluster.harness import MAGNETAR, METADATA, Cluster, Process, until
from performance.tls import encrypted

from magnetar.client import MagnetarError
from magnetar.client.sync import connect
from testing.ports import free_port
from testing.released_version import released_environment

pytestmark = pytest.mark.together

TIMEOUT_S = 5.0
"""Of clients whose messages no bookie takes."""


def test_a_broker_that_knows_no_grants_can_store_nothing(tmp_path: Path) -> None:
    """The metadata store still has its plain port, by which it joins."""
    settings, _, ca = encrypted(tmp_path)
    for values in settings.values():
        del values["listen"]
    operator = tmp_path / "pki/operator/me"
    with Cluster(tmp_path / "cluster", brokers=1, settings=settings) as cluster:
        internal = str(settings["broker"]["internal_listen"])
        with connect(internal, ca=ca, certificate=operator) as client:
            client.admin.topics.create("orders")
            enforce = ["access", "mode", "enforce", "--server", internal, "--ca", ca, "--certificate", operator]
            subprocess.run([MAGNETAR, *enforce], check=True, stdout=subprocess.DEVNULL)
            environment = released_environment(tmp_path / "released")
            older = Process(
                "older", tmp_path / "logs", ("env", *(f"{key}={value}" for key, value in environment.items()))
            )
            address = f"127.0.0.1:{free_port()}"
            store = f"etcd://{cluster.address(METADATA)}"
            values = {"id": "older", "listen": address, "http_listen": "127.0.0.1:0", "metadata": store}
            assignments = [word for key, value in values.items() for word in ("--set", f"{key}={value}")]
            older.start([MAGNETAR, "broker", *assignments, "--output", "json"])
            try:
                until("the older broker to serve", older.first_line)
                assert len(client.admin.brokers.list()) == 2
                for topic in ("orders", "new"):
                    with (
                        pytest.raises(MagnetarError),
                        connect(address, timeout=TIMEOUT_S) as foreign,
                        foreign.producer(topic) as producer,
                    ):
                        producer.send(b"without a right")
                assert client.admin.topics.describe("orders").shards[0].end_offset == 0
            finally:
                older.kill()
