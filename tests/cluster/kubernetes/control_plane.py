"""The control plane of Kubernetes itself, in a network namespace: etcd, API server, controllers and scheduler."""

import secrets
import ssl
import sys
from pathlib import Path
from typing import Any

import httpx
import yaml
from cluster.harness import Process, until
from cluster.network import Network

from magnetar.node.certificates import new_authority
from testing.certificate_files import write_certificate
from testing.etcd_programs import etcd_program

BIN = Path(sys.executable).parent
PROGRAMS = BIN.parent / "kubernetes" / "bin"
"""Where `make kubernetes` installs them."""
ETCD = etcd_program()
NAMESPACE = "default"
PORT = 6443
START_S = 90.0
CONTROLLERS = "*,-node-lifecycle-controller,-cronjob-controller"
"""Nodes send no heartbeats here, and nothing may depend on the time of day."""

Resource = dict[str, Any]


class ControlPlane:
    """`kubeconfig` is the file with which kubectl and Helm find it."""

    def __init__(self, folder: Path, network: Network) -> None:
        self._folder = folder
        self._address = network.add("control")
        self._token = secrets.token_hex()
        self._processes = {
            name: Process(name, folder / "logs", network.inside("control"))
            for name in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
        }
        self.tls = write_certificate(
            folder / "tls", new_authority("kubernetes", 1), self._address, days=1, role="apiserver"
        )
        self.kubeconfig = folder / "kubeconfig"
        self._api = httpx.Client(
            base_url=f"https://{self._address}:{PORT}",
            headers={"Authorization": f"Bearer {self._token}"},
            verify=ssl.create_default_context(cafile=self.tls / "ca.crt"),
            trust_env=False,
            timeout=START_S,
        )

    def start(self) -> None:
        self._write_kubeconfig()
        (self._folder / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        self._processes["etcd"].start([str(ETCD), f"--data-dir={self._folder}/etcd", "--unsafe-no-fsync"])
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={self._address}",
            f"--secure-port={PORT}",
            f"--tls-cert-file={self.tls}/tls.crt",
            f"--tls-private-key-file={self.tls}/tls.key",
            f"--token-auth-file={self._folder}/tokens",
            "--service-account-issuer=test",
            f"--service-account-key-file={self.tls}/tls.crt",
            f"--service-account-signing-key-file={self.tls}/tls.key",
            "--service-cluster-ip-range=192.0.2.0/24",
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        until("the API server is ready", self._is_ready, START_S)
        alone = (f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0")
        self._start("kube-controller-manager", *alone, f"--controllers={CONTROLLERS}")
        self._start("kube-scheduler", *alone)
        until("the controllers work", lambda: self.all("v1", "serviceaccounts"), START_S)

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
        self._api.close()

    def all(self, version: str, kinds: str) -> list[Resource]:
        """Those of the namespace."""
        return self._api.get(_path(version, f"namespaces/{NAMESPACE}/{kinds}")).raise_for_status().json()["items"]

    def apply(self, path: str, resource: Resource) -> None:
        """Creates or changes it. `path` is what follows the version in its URL."""
        name = path.removesuffix("/status").rpartition("/")[2]
        response = self._api.patch(
            _path(resource["apiVersion"], path),
            params={"fieldManager": "test", "force": "true"},
            headers={"Content-Type": "application/apply-patch+yaml"},
            json={**resource, "metadata": {"name": name, **resource.get("metadata", {})}},
        )
        assert response.is_success, response.text

    def report(self, pod: Resource, status: Resource) -> None:
        """Replaces the status of a pod, unless it was deleted meanwhile."""
        response = self._api.patch(
            f"{_path_of(pod)}/status",
            headers={"Content-Type": "application/merge-patch+json"},
            json={"metadata": {"uid": pod["metadata"]["uid"]}, "status": status},
        )
        assert response.is_success or response.status_code in (404, 409), response.text

    def remove(self, pod: Resource) -> None:
        """Ends the deletion of a pod. Another one of its name stays."""
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
        response = self._api.request("DELETE", _path_of(pod), json=options)
        assert response.is_success or response.status_code in (404, 409), response.text

    def define(self, group: str, kind: str) -> None:
        """A kind of an operator that is not installed; it may have any fields."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        self.apply(
            f"customresourcedefinitions/{plural}.{group}",
            {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": spec},
        )
        until(f"{kind} is served", lambda: self._api.get(_path(f"{group}/v1", plural)).is_success)

    def _start(self, program: str, *options: str) -> None:
        self._processes[program].start([str(PROGRAMS / program), *options])

    def _is_ready(self) -> bool:
        server = self._processes["kube-apiserver"]
        assert server.alive, server.tail()
        try:
            return self._api.get("/readyz").is_success
        except httpx.ConnectError:
            return False

    def _write_kubeconfig(self) -> None:
        cluster = {"server": f"https://{self._address}:{PORT}", "certificate-authority": f"{self.tls}/ca.crt"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(yaml.safe_dump(config))


def _path(version: str, rest: str) -> str:
    return f"/{'apis' if '/' in version else 'api'}/{version}/{rest}"


def _path_of(pod: Resource) -> str:
    return _path("v1", f"namespaces/{NAMESPACE}/pods/{pod['metadata']['name']}")
