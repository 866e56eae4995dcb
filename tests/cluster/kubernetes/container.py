"""A pod's container without an image: this Python and this checkout, confined by bubblewrap as the pod asks.

Its command is process 1 of its namespaces, runs as the pod's user, and can write only to its volumes.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import httpx
import psutil
from cluster.harness import Process
from cluster.kubernetes.control_plane import BIN, ETCD, Resource
from cluster.network import Network
from docs.manual import ROOT

from testing.helm import environment
from testing.released_version import SOURCES

IMAGE_PATHS = ("/usr", "/bin", "/lib", "/lib64", "/etc/host.conf", "/etc/nsswitch.conf", "/sys")
PATH = f"{ETCD.parent}:{BIN}:/usr/bin:/bin"
RELEASED = "/opt/released"
"""Sources that are mounted here replace those of this checkout."""
ENDING_WITH_THE_TEST = ("unshare", "--pid", "--mount-proc", "--kill-child")
"""All processes of the command end when this one is killed. Bubblewrap cannot kill those of another user."""


class Container:
    """`mounts` has, for each path in the container, its source on this machine and whether it is writable."""

    def __init__(
        self, pod: Resource, network: Network, host: str, mounts: Mapping[str, tuple[Path, bool]], logs: Path
    ) -> None:
        name, self.host = pod["metadata"]["name"], host
        (self.spec,) = pod["spec"]["containers"]
        self.address = network.address(host)
        user = pod["spec"]["securityContext"]
        self._as_its_user = [
            "setpriv", f"--reuid={user['runAsUser']}", f"--regid={user['runAsGroup']}", "--clear-groups",
            "--no-new-privs", "env", "-i", f"PATH={PATH}", "MAGNETAR_LOG=info",
            "PYTHONPATH=" + ":".join(f"{RELEASED}/{source}" for source in SOURCES),
            *(f"{key}={value}" for key, value in environment(self.spec, name, pod["spec"]["nodeName"]).items()),
        ]  # fmt: skip
        confined = [*ENDING_WITH_THE_TEST, "bwrap", "--unshare-pid", "--as-pid-1", "--proc", "/proc", "--dev", "/dev"]
        image = {path: (Path(path), False) for path in (*IMAGE_PATHS, sys.base_prefix, str(ROOT), sys.prefix)}
        for path, (source, is_writable) in {**mounts, **image}.items():
            for parent in reversed(Path(path).parents):
                confined += ["--dir", str(parent)]  # Otherwise only root may enter it.
            confined += ["--bind" if is_writable else "--ro-bind-try", str(source), path]
        confined += ["--remount-ro", "/", "--chdir", "/", "--cap-add", "ALL"]
        # Linux shares the CPU between sessions, as a node does between pods.
        self.process = Process(name, logs, ["setsid", *network.inside(host), *confined, *self._as_its_user])

    def start(self) -> None:
        self.process.start([*self.spec.get("command", ["magnetar"]), *self.spec.get("args", [])])

    def terminate(self) -> None:
        if pid := self._pid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)

    def within(self, command: list[str]) -> list[str]:
        """The command as it is run in this container."""
        return ["nsenter", f"--target={self._pid()}", "--mount", "--net", "--pid", "--root", "--wd",
                *self._as_its_user, *command]  # fmt: skip

    def is_ready(self) -> bool:
        probe = self.spec.get("readinessProbe", {})
        if "exec" in probe:
            command = ["timeout", "--signal=KILL", str(probe["timeoutSeconds"]), *self.within(probe["exec"]["command"])]
            return subprocess.run(command, capture_output=True).returncode == 0
        if "httpGet" in probe:
            asked = probe["httpGet"]
            port = next(port["containerPort"] for port in self.spec["ports"] if port["name"] == asked["port"])
            try:
                url = f"http://{self.address}:{port}{asked['path']}"
                return httpx.get(url, trust_env=False, verify=False, timeout=probe["timeoutSeconds"]).is_success
            except httpx.TransportError:
                return False
        return True

    def _pid(self) -> int:
        """0: it does not run."""
        with suppress(psutil.NoSuchProcess):
            for bubblewrap in psutil.Process(self.process.pid).children():
                for command in bubblewrap.children():
                    return command.pid
        return 0
