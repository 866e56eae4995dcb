"""Runs the commands of `docs/operations/kubernetes.md` against a Kubernetes control plane: `make kubernetes`.

Nodes, DNS and cert-manager are stand-ins in `kubernetes/`. Pods run this checkout instead of an image, so the lines
with `docker` are left to `test_packaging.py`. Needs root.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from cluster.harness import Process, pass_time, until
from cluster.kubernetes.applications import FAULTS, SERVICE, light_load
from cluster.kubernetes.container import ENDING_WITH_THE_TEST
from cluster.kubernetes.control_plane import BIN, NAMESPACE, PROGRAMS, ControlPlane
from cluster.kubernetes.dns import DOMAIN
from cluster.kubernetes.nodes import Nodes
from cluster.load import Load
from cluster.network import Network
from docs.manual import ROOT, blocks_of

from testing.helm import HELM
from testing.released_version import SOURCES, unpack_released

pytestmark = pytest.mark.long

PAGES = (ROOT / "docs/operations/kubernetes.md", ROOT / "docs/operations/kubernetes-recovery.md")


def in_a_sentence(command: str) -> str:
    assert any(f"`{command}`" in page.read_text() for page in PAGES)
    return command


INSTALL, HEALTH, PRODUCTION, OUTSIDE, TEAM, TAINT, REPLACE_MEMBER, EMPTY_METADATA, RESTORE, START_SERVERS = (
    block.text.replace("REGISTRY", "registry.example").replace("NAMESPACE", NAMESPACE)
    for page in PAGES
    for block in blocks_of(page)
)
IN_THE_CONSOLE = "kubectl exec deploy/magnetar-console --"
UPGRADE = "helm upgrade magnetar deploy/helm/magnetar --reuse-values"
ALL_COPIED = f"until {IN_THE_CONSOLE} magnetar cluster check-rollout; do sleep 1; done"
ALL_READY = "kubectl rollout status statefulset/magnetar-bookie statefulset/magnetar-broker deploy/magnetar-console"
AS_THE_INGRESS = (
    "curl --silent --show-error --retry 10 --retry-all-errors --header 'X-Forwarded-Proto: https' "
    "--connect-to ::magnetar-console.default.svc:7640 http://console.example.com/login"
)
FAILED_RESTORE = (
    RESTORE.replace("RESTORE=newest", "RESTORE=missing.backup").replace("=complete", "=failed")
    + f"{in_a_sentence('kubectl logs job/restore')} | grep 'no such file.*missing.backup'\n"
    + f"{in_a_sentence('kubectl delete job restore')}\n"
)
SERVERS = "app.kubernetes.io/component in (metadata, bookie, broker)"
SETTLED = f"""{ALL_READY}
    kubectl wait statefulset/magnetar-metadata --for 'jsonpath={{.status.readyReplicas}}=3' --timeout 5m"""
DNS_CACHE_S = 30
BLOCK_S = 400
TEST_S = 1800


class Terminal:
    """An operator's shell, on a host of its own and in a folder that has `deploy/`."""

    def __init__(self, folder: Path, network: Network, plane: ControlPlane, nodes: Nodes) -> None:
        folder.mkdir()
        (folder / "deploy").symlink_to(ROOT / "deploy")
        network.add("operator")
        self._folder, self.nodes = folder, nodes
        self._shell = [
            *network.inside("operator"), *ENDING_WITH_THE_TEST,
            "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', str(nodes.resolver),
            "env", "-i", f"--chdir={folder}", f"HOME={folder}", f"KUBECONFIG={plane.kubeconfig}",
            f"PATH={BIN}:{PROGRAMS}:{HELM.parent}:/usr/bin:/bin", "bash", "-evo", "pipefail", "-c",
        ]  # fmt: skip

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        limited = ["timeout", "--signal=KILL", str(BLOCK_S), "setpriv", "--pdeathsig", "KILL", *self._shell, commands]
        return subprocess.run(limited, stdin=subprocess.DEVNULL, capture_output=True, text=True)

    def run(self, commands: str) -> str:
        ran = self.attempt(commands)
        assert ran.returncode == 0, f"{ran.stdout}{ran.stderr}{self.nodes.logs()}"
        return ran.stdout

    def wait_for_the_service(self) -> None:
        """Kubernetes adds a pod to a Service only after it has reported the pod as ready."""
        until("the Service has a broker", lambda: self.nodes.dns.records.get(f"magnetar.{NAMESPACE}.svc.{DOMAIN}"))

    def delete_pods(self, selector: str, options: str = "") -> None:
        """kubectl 1.34 can wait forever if a StatefulSet creates the pod again (kubernetes/kubernetes#135562)."""
        uids = f"kubectl get pods --selector '{selector}' --output 'jsonpath={{.items[*].metadata.uid}}'"
        deleted = set(self.run(uids).split())
        assert deleted
        self.run(f"kubectl delete pods --selector '{selector}' --wait=false {options}")
        until("the pods are gone", lambda: deleted.isdisjoint(self.run(uids).split()), BLOCK_S)

    def log(self, pod: str) -> str:
        return (self._folder.parent / f"logs/{pod}.log").read_text()

    def newest_backup(self) -> str:
        return max(self._folder.parent.glob("volume-*/*.backup"), key=lambda path: path.stat().st_mtime).name

    def lose_node_of(self, pod: str) -> str:
        node = self.node_of(pod)
        self.nodes.lose(node)
        return node

    def node_of(self, pod: str) -> str:
        """Empty while it has none."""
        return self.run(f"kubectl get pod {pod} --ignore-not-found --output 'jsonpath={{.spec.nodeName}}'")

    def start(self, command: str) -> Process:
        process = Process("background", self._folder, ["setsid", *self._shell])
        process.start([f"exec {command}"])
        return process


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    if os.geteuid() or not PROGRAMS.exists() or not shutil.which("bwrap"):
        pytest.skip("needs root, Debian's bubblewrap, and the programs that `make kubernetes` installs")
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network()))
        plane = stack.enter_context(closing(ControlPlane(tmp_path, network)))
        plane.start()
        for kind in ("Issuer", "Certificate"):
            plane.define("cert-manager.io", kind)
        for kind in ("ServiceMonitor", "PrometheusRule"):
            plane.define("monitoring.coreos.com", kind)
        nodes = stack.enter_context(closing(Nodes(tmp_path, network, plane)))
        terminal = Terminal(tmp_path / "home", network, plane, nodes)
        terminal.run(f"kubectl label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted")
        until("nodes have volumes", lambda: "volume-0" in terminal.run("kubectl get persistentvolumes"))
        yield terminal


def replicas(terminal: Terminal) -> dict[str, int]:
    found = json.loads(terminal.run("kubectl get statefulsets --output json"))
    return {one["metadata"]["name"]: one["spec"]["replicas"] for one in found["items"]}


def check_restore_upgrade_and_rollback(terminal: Terminal, topic: str, *, by_name: bool) -> None:
    before = replicas(terminal)
    terminal.run("kubectl create job backup --from cronjob/magnetar-backup")
    terminal.run("kubectl wait --for condition=complete --timeout 2m job/backup")
    restore = RESTORE.replace("RESTORE=newest", f"RESTORE={terminal.newest_backup()}") if by_name else RESTORE
    terminal.run(EMPTY_METADATA + ("" if by_name else FAILED_RESTORE) + restore + START_SERVERS)
    terminal.wait_for_the_service()
    assert terminal.run(f"{IN_THE_CONSOLE} magnetar read {topic}") == "hello\n"
    assert replicas(terminal) == before
    history = json.loads(terminal.run("helm history magnetar --output json"))
    [revision] = [one["revision"] for one in history if one["status"] == "deployed"]
    terminal.run(f"{ALL_COPIED}\n{UPGRADE} --set brokers.replicas=1")
    assert replicas(terminal) == {**before, "magnetar-broker": 1}
    terminal.run(f"{ALL_COPIED}\nhelm rollback magnetar {revision}\nkubectl rollout status statefulset/magnetar-broker")
    assert replicas(terminal) == before


def check_lost_node(terminal: Terminal) -> None:
    node = terminal.lose_node_of("magnetar-bookie-0")
    terminal.run(TAINT.replace("NODE", node))
    until("the bookie has another node", lambda: terminal.node_of("magnetar-bookie-0") not in ("", node), BLOCK_S)
    terminal.run(f"{ALL_READY}\n{ALL_COPIED}")
    assert terminal.run(f"{IN_THE_CONSOLE} magnetar read helm-test") == "hello\n"


def check_lost_etcd_volume(terminal: Terminal) -> None:
    terminal.run("kubectl delete pvc/data-magnetar-metadata-2 pod/magnetar-metadata-2")
    errors = re.compile("already been bootstrapped|Was the raft log")
    until("the member fails", lambda: errors.search(terminal.log("magnetar-metadata-2")), BLOCK_S)
    terminal.run(REPLACE_MEMBER + SETTLED)
    etcdctl = REPLACE_MEMBER[REPLACE_MEMBER.index("tls=") : REPLACE_MEMBER.index("IFS=")].replace("data-0", "data-2")
    assert "orders" in terminal.run(f"{etcdctl}etcdctl get / --prefix --keys-only --consistency s")


def check_fewer_and_more_bookies(terminal: Terminal) -> None:
    magnetar, settled = f"{IN_THE_CONSOLE} magnetar", "kubectl rollout status statefulset/magnetar-bookie"
    terminal.run(f"""
        {ALL_COPIED}
        {magnetar} bookies drain magnetar-bookie-3 --wait
        {UPGRADE} --set bookies.replicas=3
        until {magnetar} bookies decommission magnetar-bookie-3; do sleep 1; done
        kubectl delete pvc data-magnetar-bookie-3""")
    assert "magnetar-bookie-3" not in terminal.run(f"{magnetar} bookies list")
    terminal.run(f"""
        {UPGRADE} --set bookies.replicas=4 --no-hooks
        {settled}
        {magnetar} rebalance apply
        {ALL_COPIED}""")
    assert "magnetar-bookie-3" in terminal.run(f"{magnetar} bookies list")
    assert terminal.run(f"{magnetar} read orders") == "hello\n"


@pytest.mark.timeout(TEST_S)
def test_a_first_installation_serves_and_its_metadata_is_restored(terminal: Terminal) -> None:
    *commands, forward = (line for line in INSTALL.splitlines() if not line.startswith("docker "))
    terminal.run("\n".join(commands))
    forwarding = terminal.start(forward)
    try:
        assert until("kubectl forwards", forwarding.first_line) == "Forwarding from 127.0.0.1:7640 -> 7640"
        page = terminal.run("curl --silent --fail --header 'Connection: close' http://127.0.0.1:7640")
    finally:
        forwarding.kill()
    assert "Magnetar" in page
    terminal.run(HEALTH)
    for role in "metadata", "bookie":
        assert len({terminal.node_of(f"magnetar-{role}-{number}") for number in range(3)}) == 3
    check_restore_upgrade_and_rollback(terminal, "helm-test", by_name=False)
    check_lost_node(terminal)
    orphan = in_a_sentence("kubectl delete statefulset magnetar-bookie --cascade=orphan")
    terminal.run(f"{orphan}\n{ALL_COPIED}\n{UPGRADE} --set bookies.volume.size=60Gi\nhelm test magnetar")
    policy = json.loads(terminal.run("kubectl get networkpolicy magnetar-broker --output json"))
    clients, http = policy["spec"]["ingress"]
    assert http["from"] == clients["from"]


@pytest.mark.timeout(TEST_S)
def test_an_installation_for_production_serves_clients_outside_and_a_team(terminal: Terminal, tmp_path: Path) -> None:
    terminal.run(PRODUCTION)
    terminal.run(OUTSIDE)
    terminal.run(TEAM)
    assert 'name="token"' in terminal.run(AS_THE_INGRESS)
    before = replicas(terminal)
    refused = terminal.attempt(f"{UPGRADE} --set bookies.replicas=3")
    assert "pre-upgrade hooks failed" in refused.stderr
    assert any("magnetar-bookie-3 would be removed" in log.read_text() for log in tmp_path.glob("logs/*check*.out"))
    assert replicas(terminal) == before
    check_restore_upgrade_and_rollback(terminal, "orders", by_name=True)
    check_fewer_and_more_bookies(terminal)


@pytest.mark.timeout(TEST_S)
def test_the_last_release_is_upgraded_in_place_with_its_values(terminal: Terminal, tmp_path: Path) -> None:
    released = terminal.nodes.images["registry.example/magnetar:0.6.0"] = tmp_path / "released"
    unpack_released(released, "deploy", *SOURCES)
    terminal.run(f"python -m compileall -q {released}")
    values = "--set outside.domain=mq.example.com,brokers.kafka=true,brokers.replicas=2,bookies.replicas=3"
    terminal.run(PRODUCTION.replace("deploy/", f"{released}/deploy/").replace("--wait", values) + ALL_READY)
    version = "kubectl exec magnetar-broker-0 -- magnetar --version"
    policies = "kubectl get networkpolicies --output 'jsonpath={.items[*].spec}'"
    assert "0.6.0" in terminal.run(version)
    before = terminal.run(policies)
    terminal.run(f"{IN_THE_CONSOLE} magnetar produce orders --message hello\n{ALL_COPIED}")
    terminal.run(f"{UPGRADE} --wait\nhelm test magnetar")
    assert "0.6.0" not in terminal.run(version)
    assert terminal.run(f"{IN_THE_CONSOLE} magnetar read orders") == "hello\n"
    check_lost_etcd_volume(terminal)  # Its pods are still those of the old chart.
    assert terminal.run(policies) == before


def operate_under(load: Load, terminal: Terminal) -> None:
    def step(what: str, commands: str) -> None:
        with load.fault(what, redelivers=True):
            terminal.run(f"{commands}\n{SETTLED}")

    step("no change", "sleep 10")
    step("upgrade", f"{UPGRADE} --set image.tag=next")
    # Two nodes have all shards, and at least one bookie and one etcd member. The second is drained as soon as possible.
    drains = (
        f"kubectl drain {node} --delete-emptydir-data\nkubectl uncordon {node}"
        for node in map(terminal.node_of, ("magnetar-broker-1", "magnetar-broker-0"))
    )
    step("node drains", "\n".join(drains))
    more = f"{UPGRADE} --no-hooks --set brokers.replicas=3,bookies.replicas=4\n{ALL_READY}"
    step("more servers", f"{more}\n{IN_THE_CONSOLE} magnetar rebalance apply")
    drain = f"{IN_THE_CONSOLE} magnetar bookies drain magnetar-bookie-3 --wait\n{ALL_COPIED}"
    gone = "kubectl wait --for delete --timeout 3m pod/magnetar-broker-2 pod/magnetar-bookie-3"
    step("fewer servers", f"{drain}\n{UPGRADE} --set brokers.replicas=2,bookies.replicas=3\n{gone}")
    with load.fault("DNS outage", redelivers=True):
        terminal.nodes.dns.is_down = True
        terminal.delete_pods("statefulset.kubernetes.io/pod-name=magnetar-bookie-0")
        pass_time(DNS_CACHE_S)
        terminal.nodes.dns.is_down = False
        terminal.run(SETTLED)


@pytest.mark.timeout(TEST_S)
def test_nothing_is_lost_while_addresses_change_and_dns_lags(terminal: Terminal, tmp_path: Path, capsys) -> None:
    """The pauses are only printed, because they depend on the machine. The goal is two seconds."""
    terminal.nodes.dns.cache_s = DNS_CACHE_S
    terminal.run(next(line for line in INSTALL.splitlines() if line.startswith("helm install")))
    load = light_load(tmp_path / "load")
    applications = terminal.start(
        f"env PYTHONPATH={ROOT}/tests python -m cluster.kubernetes.applications {load.folder}"
    )
    try:
        until("the applications run", applications.first_line, BLOCK_S)
        operate_under(load, terminal)
        (load.folder / FAULTS).write_text(json.dumps(load.events))
        assert applications.wait(BLOCK_S) == 0, applications.tail()
    finally:
        applications.kill()
        with capsys.disabled():
            print("", *applications.lines(), sep="\n")

    contents = f"magnetar read {load.topic} --server {SERVICE} | sort | cksum"
    before = terminal.run(contents)
    terminal.delete_pods(SERVERS, "--grace-period 1")
    terminal.run(SETTLED)
    terminal.wait_for_the_service()
    assert terminal.run(contents) == before
