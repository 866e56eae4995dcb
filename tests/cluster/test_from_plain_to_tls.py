"""A plain cluster under load gets TLS on all links, and then enforces grants, as docs/security/enable-tls.md says."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from cluster.harness import MAGNETAR, METADATA, START_S, Cluster
from cluster.load import Judge, Load

from magnetar.client import NotAuthorized
from magnetar.client.sync import connect
from testing.ports import free_port

pytestmark = pytest.mark.together

HOST = "127.0.0.1"
MORE = 300
"""Messages answered after each step."""

Run = Callable[..., str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def load_options() -> dict[str, Any]:
    return {"per_s": 1000, "consumers": {"stream": 1}}


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """The command, in a folder that has the certificates."""

    def run(*arguments: str) -> str:
        done = subprocess.run([MAGNETAR, *arguments], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run("certs", "init", "pki")
    for role in ("broker", "bookie", "metadata"):
        run("certs", "issue", "pki", role, "--host", HOST)
    run("certs", "issue", "pki", "operator/ann")
    return run


def test_no_call_fails_on_the_way_to_tls_and_grants(
    cluster: Cluster, load: Load, judge: Judge, run: Run, tmp_path: Path
) -> None:
    pki, ca = tmp_path / "pki", tmp_path / "pki/ca.crt"
    ports = {name: f"{HOST}:{free_port()}" for name in cluster.processes}
    tls_ports = {name: f"{HOST}:{free_port()}" for name in cluster.brokers}
    cluster.change(METADATA, tls_dir=pki / "metadata", internal_listen=ports[METADATA])
    load.run_until_answered(MORE)
    encrypted = {"metadata": f"etcds://{ports[METADATA]}"}
    for name in cluster.bookies:
        cluster.change(name, tls_dir=pki / "bookie", internal_listen=ports[name], **encrypted)
        load.run_until_answered(MORE)
    for name in cluster.brokers:
        cluster.change(
            name, tls_dir=pki / "broker", internal_listen=ports[name], tls_listen=tls_ports[name], **encrypted
        )
        load.run_until_answered(MORE)
    operator = ("--server", ports["broker0"], "--certificate", "pki/operator/ann", "--ca", "pki/ca.crt")
    assert "plain text" not in run("cluster", "health", *operator)
    cluster.change(METADATA, listen="")

    run("access", "mode", "observe", *operator)
    run("access", "grant", "anonymous", "produce,consume", "public/default/*", *operator)
    run("access", "mode", "enforce", *operator)
    for server, method in (("bookie0", "BookieService/Status"), ("broker0", "AdminService/TakeShard")):
        with (
            grpc.insecure_channel(cluster.address(server)) as plain_port,
            pytest.raises(grpc.RpcError, match="only servers of the cluster may make this call"),
        ):
            plain_port.unary_unary(f"/magnetar.v1.{method}")(b"", timeout=START_S)
    load.run_until_answered(MORE)
    judge(load)

    token = tmp_path / "orders.token"
    token.write_text(run("access", "token", "create", "orders", "--expires", "90d", *operator))
    run("access", "grant", "token:orders", "produce", "public/default/*", *operator)
    run("access", "revoke", "anonymous", "produce,consume", "public/default/*", *operator)
    with cluster.connect() as plain, pytest.raises(NotAuthorized):
        plain.admin.topics.describe(load.topic)
    for name in cluster.brokers:
        cluster.change(name, listen="")
        with connect(",".join(tls_ports.values()), ca=ca, token=token) as client, client.producer(load.topic) as sender:
            sender.send(b"x")
