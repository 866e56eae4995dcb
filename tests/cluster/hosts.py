"""Empty hosts, as network namespaces with files and processes of their own, and a workstation with `ssh`. Needs root.

As a program, this file stands in for `systemctl` on such a host. It starts a unit's own command line with the unit's
variables, user, directories and system call filter, and waits for its notification.
"""

import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from cluster.units import MAGNETAR, confined, service_section

WORKSTATION = "workstation"
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
COMMANDS_S = 240
LOGS = Path("/var/log")

BOOT = """
mount --types tmpfs none layers
for name in etc usr opt; do
    mkdir layers/$name layers/$name.work
    mount -t overlay none -o lowerdir=/$name,upperdir=$PWD/layers/$name,workdir=$PWD/layers/$name.work /$name
done
mount --bind lib /var/lib
mount --bind log /var/log
rm -f /etc/hosts /etc/resolv.conf
cp ../hosts /etc/hosts
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
cp --remove-destination "$1" /usr/local/bin/etcd
echo booted
sleep infinity & wait
"""


class Hosts:
    """The hosts and the workstation. All their processes end with `close`."""

    def __init__(self, folder, names):
        from cluster.network import Network

        self.folder, self._names, self._inits = folder, [*names, WORKSTATION], []
        self._network = Network()

    def boot(self):
        from cluster.harness import ETCD, Process, until

        addresses = "".join(f"{self._network.add(name)} {name}\n" for name in self._names)
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{addresses}")
        self._write_programs()
        for name in self._names:
            for part in ("layers", "lib", "log", "home"):
                (self.folder / name / part).mkdir(parents=True)
            # The workstation must see the processes of the hosts in order to enter them.
            own_pids = [] if name == WORKSTATION else ["--pid", "--mount-proc"]
            script = BOOT.replace("sleep infinity & wait", "exec sleep infinity") if name == WORKSTATION else BOOT
            self._inits.append(init := Process(name, self.folder / name, self._network.inside(name)))
            unshare = ["unshare", "--mount", *own_pids, "--fork", "--kill-child", f"--wd={self.folder / name}"]
            init.start([*unshare, "bash", "-ec", script, "bash", ETCD])
            until(f"{name} has booted", init.first_line)
            (self.folder / name / "pid").write_text(Path(f"/proc/{init.pid}/task/{init.pid}/children").read_text())

    def run(self, name, commands, check=True):
        """Runs the commands in the home directory of a host or of the workstation."""
        command = [self.folder / "bin/ssh", f"root@{name}", f"set -eo pipefail\n{commands}"]
        ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMANDS_S)
        assert not (check and ran.returncode), f"{ran.stdout[-3000:]}\n{ran.stderr[-3000:]}\n{self.logs()}"
        return ran

    def logs(self):
        files = sorted(self.folder.glob("*/log/*.log"))
        return "\n".join(f"{file.relative_to(self.folder)}:\n{file.read_text()[-1000:]}" for file in files)

    def close(self):
        for init in self._inits:
            init.kill()
        self._network.close()

    def _write_programs(self):
        scripts = {
            "ssh": f"""host={self.folder}/${{1#root@}}; shift
                exec nsenter --target $(cat "$host/pid") --net --mount --pid env -i --chdir="$host/home" \\
                    HOME="$host/home" PATH={self.folder}/bin:{SYSTEM_PATH} bash -c "$*" """,
            "systemctl": f'exec {sys.executable} -IS {__file__} "$@"',
            "magnetar": f'exec {MAGNETAR} "$@"',
            # Instead of a virtual environment with the wheel and its libraries, the hosts use the checkout.
            "python3.14": f'mkdir -p "$3/bin" && ln -s {MAGNETAR} "$3/bin" && ln -s /bin/true "$3/bin/pip"',
        }
        (self.folder / "bin").mkdir()
        for name, script in scripts.items():
            (self.folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.folder / "bin" / name).chmod(0o755)


def _start(unit, *, waits):
    template, at, instance = unit.partition("@")
    file = f"/etc/systemd/system/{template}{at}.service"
    service = service_section(file, instance)
    [user], [command] = service["User"], service["ExecStart"]
    for root, key in (("/var/lib", "StateDirectory"), (LOGS, "LogsDirectory")):
        for name in " ".join(service[key]).split():
            Path(root, name).mkdir(int(service[f"{key}Mode"][0], 8), exist_ok=True)
            shutil.chown(Path(root, name), user, user)
    assignments = " ".join(service["Environment"]).split()
    for name in service["EnvironmentFile"]:
        if not name.startswith("-") or os.path.exists(name[1:]):
            assignments += Path(name.removeprefix("-")).read_text().split()
    environment = {"PATH": SYSTEM_PATH, "NOTIFY_SOCKET": f"@{unit}", **dict(one.split("=", 1) for one in assignments)}
    as_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
    if subprocess.run([*as_user, "test", "-x", MAGNETAR, "-a", "-x", sys.executable]).returncode:
        as_user += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]  # To read those files.
    assert service["Type"] == ["notify"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, (LOGS / f"{unit}.log").open("ab") as log:
        manager.bind(f"\0{unit}")
        manager.settimeout(0.05)
        process = subprocess.Popen(
            [*as_user, *confined(file), *shlex.split(command)],
            env=environment, cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        )  # fmt: skip
        (LOGS / f"{unit}.pid").write_text(str(process.pid))
        while waits:
            with suppress(TimeoutError):
                waits = manager.recv(100) != b"READY=1"
            if process.poll() is not None:
                sys.exit(f"Job for {unit}.service failed")


def _stop(unit):
    pid = int((LOGS / f"{unit}.pid").read_text())
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    while os.path.exists(f"/proc/{pid}"):
        time.sleep(0.05)


if __name__ == "__main__":
    verb, *units = (word for word in sys.argv[1:] if not word.startswith("--"))
    assert verb in ("daemon-reload", "restart", "start", "stop") or (verb == "enable" and "--now" in sys.argv), sys.argv
    for one in units:
        if verb in ("restart", "stop"):
            _stop(one)
        if verb != "stop":
            _start(one, waits="--no-block" not in sys.argv)
