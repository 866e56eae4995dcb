"""Forwarded ports, which stand in for `docker run -p` and `ssh -L`. Needs root and HAProxy."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from cluster.harness import Process, until


def wait_for_port(network, host, port, process):
    def listens():
        assert process.alive, process.tail()
        return subprocess.check_output([*network.inside(host), "ss", "-Hltn", f"sport = :{port}"])

    until(f"{host} listens on {port}", listens)


@contextmanager
def laptop(network, folder, routes):
    """Yields the name of a host that has only loopback.

    `routes` has, for each of its forwarded ports, a host of the network and the address to which that host connects.
    """
    name = f"laptop{min(routes)}"
    network.add(name)
    subprocess.run([*network.inside(name), "ip", "link", "set", "eth0", "down"], check=True)
    lines = ["global", "maxconn 200", "defaults", "timeout connect 5s", "timeout client 1h", "timeout server 1h"]
    for port, (host, address) in routes.items():
        namespace = network.inside(host)[-1]
        lines += f"listen p{port}", f"bind 127.0.0.1:{port}", f"server there {address} namespace {namespace}"
    (folder / f"{name}.cfg").write_text("\n".join(lines) + "\n")
    process = Process(name, folder, network.inside(name))
    process.start(["/usr/sbin/haproxy", "-db", "-f", str(folder / f"{name}.cfg")])
    try:
        for port in routes:
            wait_for_port(network, name, port, process)
        yield name
    finally:
        process.kill()


def round_trips(inside, **options):
    """Runs `round_trips.py`. `inside` is the part of the command that chooses the host."""
    program = [sys.executable, "-P", str(Path(__file__).with_name("round_trips.py"))]
    arguments = [f"{key}={value}" for key, value in options.items()]
    ran = subprocess.run([*inside, *program, *arguments], capture_output=True, text=True, timeout=200)
    assert ran.returncode == 0, ran.stdout[-2000:] + ran.stderr[-3000:]
