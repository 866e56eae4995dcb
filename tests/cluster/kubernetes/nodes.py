"""Nodes for a control plane: one thread does for all of them what a kubelet does. Volumes are folders."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from cluster.kubernetes.add_ons import by_name, dns_records, files_of, issue_certificates
from cluster.kubernetes.addresses import PodAddresses
from cluster.kubernetes.container import RELEASED, Container
from cluster.kubernetes.control_plane import NAMESPACE, ControlPlane, Resource
from cluster.kubernetes.dns import DnsServer
from cluster.kubernetes.streams import StreamServer
from cluster.network import Network

NODES = 4
VOLUMES = 16
SHOWN_CHARACTERS = 600
TIME_SLICE_S = 0.5
PROBE_EVERY_S = 1.0
RESTART_AFTER_S = 3.0


@dataclass
class Pod:
    """A pod that a node has started.

    kill_at  when its grace period ends; None: it was not asked to stop
    due      when the node probes it next, or starts it again
    """

    name: str
    container: Container
    is_ready: bool = False
    kill_at: float | None = None
    due: float = 0.0
    probed_from: float = 0.0
    reported: Resource | None = None


class Nodes:
    """Runs the pods. `resolver` is the resolv.conf file with which a host uses the cluster's DNS server."""

    def __init__(self, folder: Path, network: Network, plane: ControlPlane) -> None:
        self._folder, self._network, self._plane = folder, network, plane
        self._pods: dict[str, Pod] = {}
        """By uid."""
        self._streams = StreamServer(network.outside_address, plane.tls, self._container_of)
        self._closed = threading.Event()
        self._addresses = PodAddresses(network)
        self._lost: set[str] = set()
        self.images: dict[str, Path] = {}
        """The sources of released images. Any other image runs this checkout."""
        self._threads = ThreadPoolExecutor(3)
        self.dns = DnsServer(network.outside_address)
        self.resolver, self._hosts = folder / "resolv.conf", folder / "hosts"
        self.resolver.write_text(self.dns.resolver_settings(NAMESPACE))
        self._hosts.write_text("127.0.0.1 localhost\n")
        self._threads.submit(self.dns.serve_forever)
        self._threads.submit(self._streams.serve_forever)
        self._running = self._threads.submit(self._run)

    def close(self) -> None:
        """Raises what has ended the nodes' thread."""
        self._closed.set()
        self._streams.shutdown()
        self.dns.shutdown()
        self._threads.shutdown()
        self.dns.server_close()
        self._streams.server_close()
        self._running.result()

    def logs(self) -> str:
        """The end of what each pod wrote."""
        pods = list(self._pods.values())
        return "".join(f"\n--- {pod.name}\n{pod.container.process.tail()[-SHOWN_CHARACTERS:]}" for pod in pods)

    def lose(self, node: str) -> None:
        """Its pods are killed, and it reports nothing from now on."""
        self._lost.add(node)

    def _container_of(self, name: str) -> Container:
        return [pod.container for pod in list(self._pods.values()) if pod.name == name][-1]

    def _run(self) -> None:
        try:
            self._register()
            while not self._closed.wait(TIME_SLICE_S):
                issue_certificates(self._plane)
                self.dns.records = dns_records(self._plane)
                secrets = by_name(self._plane.all("v1", "secrets"))
                for pod in self._plane.all("v1", "pods"):
                    node, known = pod["spec"].get("nodeName"), self._pods.get(pod["metadata"]["uid"])
                    if node and node not in self._lost:
                        self._sync(pod, secrets)
                    elif known is not None:
                        known.container.process.kill()
        finally:
            for known in self._pods.values():
                known.container.process.kill()

    def _register(self) -> None:
        """As in clouds, a claim gets its volume when a pod needs it."""
        capacity = {"cpu": "64", "memory": "256Gi", "pods": "100"}
        status = {
            "capacity": capacity,
            "allocatable": capacity,
            "addresses": [{"type": "InternalIP", "address": self._network.outside_address}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": self._streams.server_port}},
        }
        for name in (f"node-{number}" for number in range(NODES)):
            node = {"apiVersion": "v1", "kind": "Node", "metadata": {"labels": {"kubernetes.io/hostname": name}}}
            self._plane.apply(f"nodes/{name}", node)
            self._plane.apply(f"nodes/{name}/status", {**node, "status": status})
        folders = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        self._plane.apply("storageclasses/folders", folders)
        spec = {"storageClassName": "folders", "capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"]}
        for name in (f"volume-{number}" for number in range(VOLUMES)):
            volume = {**spec, "hostPath": {"path": str(self._folder / name)}}
            self._plane.apply(
                f"persistentvolumes/{name}", {"apiVersion": "v1", "kind": "PersistentVolume", "spec": volume}
            )

    def _sync(self, resource: Resource, secrets: dict[str, Resource]) -> None:
        metadata, spec = resource["metadata"], resource["spec"]
        pod = self._pods.get(metadata["uid"])
        is_deleted = "deletionTimestamp" in metadata
        projected = [volume for volume in spec["volumes"] if "secret" in volume or "projected" in volume]
        has_secrets = [self._project(resource, volume, secrets) for volume in projected]
        if pod is None:
            if is_deleted:
                self._plane.remove(resource)
            elif all(has_secrets):
                host = self._addresses.assign(metadata["name"])
                container = Container(resource, self._network, host, self._mounts(resource), self._folder / "logs")
                # The delay only waits for DNS, so tests without a DNS cache save that time.
                delay_s = container.spec.get("readinessProbe", {}).get("initialDelaySeconds", 0) * bool(
                    self.dns.cache_s
                )
                self._pods[metadata["uid"]] = Pod(metadata["name"], container, probed_from=time.monotonic() + delay_s)
                container.start()
            return
        process, is_restarted = pod.container.process, spec["restartPolicy"] == "Always" and not is_deleted
        is_alive = process.alive
        if is_alive and is_deleted and pod.kill_at is None:
            pod.container.terminate()
            pod.kill_at = time.monotonic() + metadata["deletionGracePeriodSeconds"]
        if pod.kill_at is not None and time.monotonic() >= pod.kill_at:
            process.kill()
        if time.monotonic() >= pod.due:
            pod.is_ready = is_alive and time.monotonic() >= pod.probed_from and pod.container.is_ready()
            pod.due = time.monotonic() + (RESTART_AFTER_S if pod.is_ready or not is_alive else PROBE_EVERY_S)
            if not is_alive and is_restarted:
                pod.container.start()
        status = _status(pod, "Running" if is_alive or is_restarted else "Failed" if process.exit_code else "Succeeded")
        if status != pod.reported:
            self._plane.report(resource, status)
            pod.reported = status
        if is_deleted and not is_alive:
            self._plane.remove(resource)
            self._addresses.release(self._pods.pop(metadata["uid"]).container.host, pod.name)

    def _mounts(self, pod: Resource) -> dict[str, tuple[Path, bool]]:
        claims = by_name(self._plane.all("v1", "persistentvolumeclaims"))
        group = pod["spec"]["securityContext"]["fsGroup"]
        folders = {}
        for volume in pod["spec"]["volumes"]:
            if "persistentVolumeClaim" in volume:
                folder = self._folder / claims[volume["persistentVolumeClaim"]["claimName"]]["spec"]["volumeName"]
            else:
                folder = self._folder / f"{pod['metadata']['uid']}-{volume['name']}"
            folder.mkdir(exist_ok=True)
            os.chown(folder, 0, group)
            folder.chmod(0o2770)
            folders[volume["name"]] = folder
        [container] = pod["spec"]["containers"]
        mounts, sources = container["volumeMounts"], self.images.get(container["image"])
        return {
            **({RELEASED: (sources, False)} if sources else {}),
            "/etc/hosts": (self._hosts, False),
            "/etc/resolv.conf": (self.resolver, False),
            **{one["mountPath"]: (folders[one["name"]], not one.get("readOnly")) for one in mounts},
        }

    def _project(self, pod: Resource, volume: Resource, secrets: dict[str, Resource]) -> bool:
        """Writes a volume of secrets, or returns False if one of them does not exist yet.

        As with a kubelet, each file is a link through `..data`, which changes at once for all of them.
        """
        spec = volume.get("projected") or volume["secret"]
        sources = [one["secret"] for one in spec["sources"]] if "sources" in spec else [{"name": spec["secretName"]}]
        if any(source["name"] not in secrets for source in sources):
            return False
        files = {}
        for source in sources:
            found = files_of(secrets[source["name"]])
            files |= {item["path"]: found[item["key"]] for item in source["items"]} if "items" in source else found
        mode, group = spec["defaultMode"], pod["spec"]["securityContext"]["fsGroup"]
        folder = self._folder / f"{pod['metadata']['uid']}-{volume['name']}"
        version = folder / "-".join(["..", *(secrets[one["name"]]["metadata"]["resourceVersion"] for one in sources)])
        if version.exists():
            return True
        version.mkdir(parents=True)
        for file, content in files.items():
            (version / file).write_bytes(content)
            (version / file).chmod(mode)
            os.chown(version / file, 0, group)
            if not (folder / file).is_symlink():
                (folder / file).symlink_to(f"..data/{file}")
        (folder / "..new").symlink_to(version.name)
        (folder / "..new").replace(folder / "..data")
        return True


def _status(pod: Pod, phase: str) -> Resource:
    ready = str(pod.is_ready and pod.container.process.alive)
    return {
        "phase": phase,
        "podIP": pod.container.address,
        "podIPs": [{"ip": pod.container.address}],
        "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "2000-01-01T00:00:00Z"}],
    }
