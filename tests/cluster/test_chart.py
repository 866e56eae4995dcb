"""The Helm chart without Kubernetes: each pod's very command, environment, volumes and probes, in a network of its own
under the name that Services give it. A pod that is replaced comes back at another address. Needs root.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from cluster.harness import MAGNETAR, Process, until
from cluster.network import Network

from testing.helm import HELM, environment, rendered, workloads

pytestmark = pytest.mark.together

VARIANT = "four bookies"
PATH = f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin"
IN_A_POD = (
    'mount --bind "$1" /etc/hosts && mount --bind "$2/lib" /var/lib && mount --bind "$2/run" /run && shift 2 && '
    'exec setpriv --no-new-privs "$@"'
)
COMMAND_S = 60.0
SERVERS = ("metadata", "bookie", "broker")


class Pods:
    """Those of the chart's StatefulSets, as processes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._network = Network()
        self._hosts = folder / "hosts"
        self._names: dict[str, str] = {}
        """The host of each pod: a new one for each start."""
        self._starts = count()
        self._processes: dict[str, Process] = {}
        self._containers = {component: container for component, _, container in workloads(VARIANT)}
        self.replicas = {
            one["metadata"]["labels"]["app.kubernetes.io/component"]: one["spec"]["replicas"]
            for one in rendered(VARIANT)
            if one["kind"] == "StatefulSet"
        }
        self._network.add("operator")

    def start(self, component: str, number: int) -> None:
        pod = f"magnetar-{component}-{number}"
        host = f"{component}{number}v{next(self._starts)}"
        self._network.add(host)
        self._names[pod] = host
        self._write_hosts()
        container = self._containers[component]
        process = self._processes[pod] = Process(pod, self._folder / "logs", self._inside(host, pod, container))
        process.start([MAGNETAR, *container["args"]])

    def wait_ready(self, component: str, number: int) -> None:
        pod = f"magnetar-{component}-{number}"
        container = self._containers[component]
        asked = container["readinessProbe"]["httpGet"]
        port = next(port["containerPort"] for port in container["ports"] if port["name"] == asked["port"])
        url = f"http://{self._network.address(self._names[pod])}:{port}{asked['path']}"
        probe = ["curl", "--noproxy", "*", "--silent", "--fail", "--output", "/dev/null", url]

        def is_ready() -> bool:
            assert self._processes[pod].alive, f"{pod} ended: {self._processes[pod].tail()}"
            return subprocess.run([*self._network.inside("operator"), *probe]).returncode == 0

        until(f"{pod} is ready", is_ready)

    def stop(self, component: str, number: int) -> int:
        return self._processes[f"magnetar-{component}-{number}"].terminate()

    def run(self, component: str) -> subprocess.CompletedProcess[str]:
        """A job or test of the chart, to its end."""
        container = self._containers[component]
        command = [*container["command"], *container["args"]]
        inside = self._inside("operator", component, container)
        return subprocess.run([*inside, *command], capture_output=True, text=True, timeout=COMMAND_S)

    def magnetar(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [*self._inside("operator", "operator", {}), MAGNETAR, *words, "--server", "magnetar.n.svc:7650"]
        return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S)

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
        self._network.close()

    def _write_hosts(self) -> None:
        """In place, because the file is mounted: what the cluster's DNS would answer."""
        lines = ["127.0.0.1 localhost"]
        for pod, host in self._names.items():
            service = re.sub(r"-\d+$", "", pod)
            client_service = " magnetar.n.svc" if pod == "magnetar-broker-0" else ""
            lines.append(f"{self._network.address(host)} {pod}.{service}.n.svc{client_service}")
        self._hosts.write_text("\n".join(lines) + "\n")

    def _inside(self, host: str, pod: str, container: dict[str, Any]) -> list[str]:
        root = self._folder / f"root-{pod}"
        for mount in ("lib/magnetar", "run/magnetar"):
            (root / mount).mkdir(parents=True, exist_ok=True)
        variables = [f"{key}={value}" for key, value in environment(container, pod).items()]
        return [
            *self._network.inside(host), "unshare", "--mount", "sh", "-c", IN_A_POD, "sh",
            str(self._hosts), str(root), "env", "-i", f"PATH={PATH}", *variables,
        ]  # fmt: skip


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    if os.geteuid():
        pytest.skip("network namespaces need root")
    if not HELM.exists():
        pytest.skip("Helm is missing: run `make helm`")
    pods = Pods(tmp_path)
    try:
        yield pods
    finally:
        pods.close()


def test_the_chart_serves_through_an_upgrade_and_refuses_to_remove_a_bookie_with_messages(pods: Pods) -> None:
    all_pods = [(component, number) for component in SERVERS for number in range(pods.replicas[component])]
    for component, number in all_pods:
        pods.start(component, number)
    for component, number in all_pods:
        pods.wait_ready(component, number)
    tested = pods.run("test")
    assert tested.returncode == 0, tested.stderr
    checked = pods.run("check")
    assert checked.returncode == 0, checked.stdout + checked.stderr

    # Twice, because a name that was looked up a moment ago is remembered.
    for _ in range(2):
        for component, number in all_pods[1:]:
            assert pods.stop(component, number) == 0
            pods.start(component, number)
            pods.wait_ready(component, number)
    read = pods.magnetar("read", "helm-test")
    assert read.stdout.split() == ["hello"], read.stderr

    refused = pods.magnetar("cluster", "check-rollout", "--bookies", "3")
    assert refused.returncode == 1
    assert "magnetar bookies drain magnetar-bookie-3 --wait" in refused.stdout
    # Two of four: each ledger has three copies, so one of the two has a copy that no other bookie can take over.
    for bookie in (1, 2):
        assert pods.stop("bookie", bookie) == 0
    until("a bookie is unavailable", lambda: " is unavailable and stores " in pods.run("check").stdout)
    for broker in range(pods.replicas["broker"]):
        pods.stop("broker", broker)
    assert pods.run("check").returncode == 0, "without a broker the change may be the repair"
