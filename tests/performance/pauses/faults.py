"""The faults whose pauses are measured, and the clusters in which they occur."""

import signal
import sys
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from cluster.harness import ETCD, METADATA, START_S, Cluster, Process
from cluster.network import Network

BOOKIE = "bookie0"
MEMBERS = METADATA, "etcd1", "etcd2"
CACHE_BYTES = 1 << 20
"""The brokers' read cache is the only setting that is reduced, so that a short backlog is read from the bookies."""


class ThreeEtcdMembers(Cluster):
    def start(self) -> None:
        for name in MEMBERS[1:]:
            self.network.add(name)
            self.processes[name] = Process(name, self.folder / "logs", self.network.inside(name))
        peers = {name: f"http://{self.network.address(name)}:2380" for name in MEMBERS}
        for name in MEMBERS:
            address = self._addresses[name] = f"{self.network.address(name)}:2379"
            self.processes[name].start([
                ETCD, "--name", name, "--data-dir", str(self.data_dir(name)),
                "--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}",
                "--listen-peer-urls", peers[name], "--initial-advertise-peer-urls", peers[name],
                "--initial-cluster", ",".join(f"{member}={url}" for member, url in peers.items()),
            ])  # fmt: skip
        self.wait_ready(METADATA)
        # Servers use the first address that works, so this order makes all of them lose their connection.
        self.members = sorted(MEMBERS, key=self._is_leader, reverse=True)
        for role, names in (("bookie", self.bookies), ("broker", self.brokers)):
            self._settings.setdefault(role, {})["metadata"] = "etcd://" + ",".join(map(self.address, self.members))
            self.restart(*names)

    def _is_leader(self, name: str) -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address(name)}/metrics", timeout=START_S) as response:
            return b"\netcd_server_is_leader 1" in response.read()


def start_cluster(fault: str, folder: Path, stack: ExitStack) -> Cluster:
    has_etcd = fault.startswith("etcd")
    cluster = (ThreeEtcdMembers if has_etcd else Cluster)(
        folder,
        metadata="etcd" if has_etcd else "server",
        brokers=3,
        kafka=True,
        network=stack.enter_context(closing(Network())),
        settings={"broker": {"cache_bytes": CACHE_BYTES}},
        programs={"bookie": [sys.executable, str(Path(__file__).with_name("failing_bookie.py"))]},
    )
    return stack.enter_context(cluster)


Fault = Callable[[Cluster, str], object]
"""Takes the cluster and the topic's owner. Begins the fault, or returns a context manager that does."""

FAULTS: dict[str, Fault] = {
    "broker-killed": lambda cluster, owner: cluster.kill(owner),
    "broker-frozen": lambda cluster, owner: cluster.pause(owner),
    "host-frozen": lambda cluster, owner: [cluster.pause(name) for name in (owner, BOOKIE)],
    "broker-cut-from-bookies": lambda cluster, owner: cluster.network.cut(owner, cluster.bookies),
    "broker-cut-from-metadata": lambda cluster, owner: cluster.network.cut(owner, [METADATA]),
    "bookie-killed": lambda cluster, _: cluster.kill(BOOKIE),
    "slow-disk": lambda cluster, _: cluster.processes[BOOKIE].signal(signal.SIGUSR1),
    "hung-disk": lambda cluster, _: cluster.processes[BOOKIE].signal(signal.SIGUSR2),
    "packet-loss": lambda cluster, owner: cluster.network.lossy(owner, BOOKIE, percent=5),
    "one-way-link": lambda cluster, owner: cluster.network.cut_one_way([BOOKIE], [owner]),
    "etcd-leader-lost": lambda cluster, _: cluster.pause(cluster.members[0]),
    "metadata-down": lambda cluster, _: cluster.kill(METADATA),
}

HEALTH_SAYS = {
    "host-frozen": f"bookie {BOOKIE} has",
    "bookie-killed": f"bookie {BOOKIE} has",
    "slow-disk": f"the disk of bookie {BOOKIE} is slow",
    "hung-disk": f"the disk of bookie {BOOKIE} has not completed",
    "packet-loss": f"bookie {BOOKIE} responds late to broker",
    "one-way-link": f"bookie {BOOKIE} has a session, but does not respond to broker",
    "etcd-leader-lost": "the metadata store's member",
    "metadata-down": "the metadata store does not respond",
}
"""The words with which `magnetar cluster health` must name the failing part."""
