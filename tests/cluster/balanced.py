"""A cluster with TLS and tokens behind HAProxy, and a host for clients outside the cluster. Needs root."""

import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from http.client import HTTPResponse
from pathlib import Path
from urllib.request import urlopen

from cluster.harness import METADATA, START_S, Cluster, Process
from cluster.network import Network

from magnetar.client.sync import Client, connect
from magnetar.node.certificates import new_authority
from testing.certificate_files import write_certificate

OUTSIDE, BALANCER = "outside", "balancer"
TLS_PORT, INTERNAL_PORT = 7750, 7850


class BalancedCluster(Cluster):
    """`servers` is the balancer's address. It sends all connections to the first broker that runs."""

    def __init__(self, folder: Path, network: Network, brokers: int) -> None:
        super().__init__(folder, brokers=brokers, network=network)
        self.ca, self.token = folder / "operator/ca.crt", folder / "token"
        network.add(OUTSIDE)
        authority, public = new_authority("magnetar", days=1), network.add(BALANCER)
        write_certificate(folder / "operator", authority, role="operator/ann", cluster="magnetar")
        for name in self.processes:
            host, role = network.address(name), name.rstrip("0123456789")
            tls = write_certificate(folder / f"{name}-tls", authority, host, public, role=role, cluster="magnetar")
            own = self._settings[name] = {"listen": "", "tls_dir": tls, "internal_listen": f"{host}:{INTERNAL_PORT}"}
            if role != METADATA:
                own["metadata"] = f"etcds://{network.address(METADATA)}:{INTERNAL_PORT}"
            if role == "broker":
                own["tls_listen"] = f"{host}:{TLS_PORT}"
        self.balancer = Process(BALANCER, folder / "logs", network.inside(BALANCER))

    def start(self) -> None:
        super().start()
        lines = ["listen brokers", "mode tcp", f"bind {self.servers}", "balance first", "option redispatch 1"]
        lines += ["timeout connect 1s", "timeout client 1m", "timeout server 1m"]
        lines += [f"server {name} {self.tls_address(name)} check inter 1s rise 1 fall 1" for name in self.brokers]
        (self.folder / "haproxy.cfg").write_text("\n".join([*lines, ""]))
        self.balancer.start(["/usr/sbin/haproxy", "-db", "-f", str(self.folder / "haproxy.cfg")])
        with self.connect() as client:
            assert client.admin.access.mode().mode == "enforce"
            self.token.write_text(client.admin.access.tokens.create("shop", expires=timedelta(1)).secret)
            client.admin.access.grant("token:shop", "public/default/*", ["produce", "consume"])

    def close(self) -> None:
        self.balancer.kill()
        super().close()

    def tls_address(self, host: str) -> str:
        return f"{self.network.address(host)}:{TLS_PORT}"

    @property
    def servers(self) -> str:
        return self.tls_address(BALANCER)

    @property
    def outside(self) -> list[str]:
        """The prefix of a command that runs on the outside host, with the token."""
        return [*self.network.inside(OUTSIDE), "env", f"MAGNETAR_CA={self.ca}", f"MAGNETAR_TOKEN_FILE={self.token}"]

    def connect(self, timeout_s: float = 60.0) -> Client:
        """Connects an operator inside the brokers' network."""
        return connect(super().servers, certificate=self.folder / "operator", timeout=timeout_s)

    def _scrape(self, address: str) -> HTTPResponse:
        trust = ssl.create_default_context(cafile=self.ca)
        return urlopen(f"https://{address}/metrics", timeout=START_S, context=trust)

    def relaying(self) -> list[str]:
        running = [name for name in self.brokers if self.processes[name].alive]
        return [name for name in running if self.metric(name, "magnetar_broker_relayed_streams")]


@contextmanager
def balanced_cluster(folder: Path, brokers: int) -> Iterator[BalancedCluster]:
    with closing(Network()) as network, BalancedCluster(folder, network, brokers) as cluster:
        yield cluster
