"""Runs the recipes of `docs/operations/addresses.md` with the clients of all three protocols. Needs root.

HAProxy and nginx get the page's configurations. Of the recipes for Docker, Testcontainers and SSH, the tests take the
server's command and the forwarded ports. No client outside can reach a broker's advertised address.
"""

import os
import re
import shlex
import subprocess
import tomllib
from contextlib import ExitStack, closing, contextmanager

import pytest
from cluster.forwarding import laptop, round_trips, wait_for_port
from cluster.harness import MAGNETAR, Process, until
from cluster.network import Network
from docs.manual import ROOT, blocks_of

from magnetar.node.certificates import new_authority
from testing.certificate_files import write_certificate

pytestmark = [pytest.mark.together, pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")]

PAGE = ROOT / "docs/operations/addresses.md"
DOCKER, TESTCONTAINERS, SSH, HAPROXY, LISTENER, NGINX = (block.text for block in blocks_of(PAGE))
BROKER_OF_HOSTS = re.search(r"(?s)broker.toml' <<END\n(.*?)END", (PAGE.parent / "hosts.md").read_text())[1]
BALANCER, BROKERS = "mq.example.com", ("broker0", "broker1")


class Site(ExitStack):
    """Hosts that know each other's names."""

    def __init__(self, folder, *hosts):
        super().__init__()
        self.folder, self.network = folder, self.enter_context(closing(Network()))
        names = "".join(f"{self.network.add(host)} {host}\n" for host in hosts)
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")

    def inside(self, host):
        script = 'cd "$0" && mount --bind hosts /etc/hosts && exec "$@"'
        return [*self.network.inside(host), "sh", "-c", script, str(self.folder)]

    def start(self, host, *command):
        process = Process(f"{host}-{os.path.basename(command[1])}", self.folder / "logs", self.inside(host))
        process.start(command)
        self.callback(process.kill)
        return process

    def serve(self, host, *arguments, **settings):
        process = self.start(host, MAGNETAR, *arguments, *(f"--set={key}={value}" for key, value in settings.items()))
        until(f"{host} is ready", process.first_line, 120)
        return process

    def magnetar(self, host, arguments):
        command = [*self.inside(host), MAGNETAR, *shlex.split(arguments)]
        return subprocess.check_output(command, text=True, timeout=120).strip()


@contextmanager
def container(folder, command, ports):
    """Yields the site, and the prefix for commands on Docker's host."""
    with Site(folder, "magnetar", "app") as site:
        site.serve("magnetar", *shlex.split(command))
        site.magnetar("app", "topics create orders --shards 2 --server magnetar:7650")
        routes = {int(outer): ("app", f"{site.network.address('magnetar')}:{inner}") for outer, inner in ports}
        with laptop(site.network, folder, routes) as host:
            yield site, site.inside(host)


def test_the_host_and_other_containers_use_a_container_at_once(tmp_path):
    options, _, command = DOCKER.replace("\\\n", "").partition("magnetar:local")
    with container(tmp_path, command, re.findall(r"-p 127.0.0.1:(\d+):(\d+)", options)) as (site, host):
        round_trips(host, native="localhost:7650", kafka="127.0.0.1:19092", pulsar="localhost:6650")
        round_trips(site.inside("app"), native="magnetar:7650", kafka="magnetar:9092", pulsar="magnetar:6650")


@pytest.mark.long
def test_a_container_works_behind_other_port_numbers(tmp_path):
    command, *ports = re.search(r'command="(.+?)".*with_exposed_ports\((\d+), (\d+)', TESTCONTAINERS, re.S).groups()
    with container(tmp_path, command, enumerate(ports, 32001)) as (_, host):
        round_trips(host, native="localhost:32001", pulsar="localhost:32002")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A cluster with the ports of `hosts.md`. The packets between the host `outside` and the brokers are dropped."""
    folder, authority = tmp_path_factory.mktemp("site"), new_authority("test", days=1)

    def secured(role, host, port, *names):
        tls = write_certificate(folder / f"{host}-{role}", authority, host, *names, role=role)
        return {"tls_dir": tls, "internal_listen": f"0.0.0.0:{port}", "advertised_address": f"{host}:{port}"}

    with Site(folder, "store", *BROKERS, BALANCER, "outside") as site:
        write_certificate(folder / "tls", authority, BALANCER, role="ingress")
        write_certificate(folder / "operator", authority, role="operator/ann")
        (folder / "metrics.token").touch(0o600)
        (folder / "metrics.token").write_text("made-up-for-this-test-0123456789")
        member = {"cluster": "test", "metadata": "etcds://store:2381", "lease_s": 30}
        site.serve("store", "metadata", data_dir="metadata", **secured("metadata", "store", 2381))
        site.serve("store", "bookie", id="bookie", data_dir="bookie", **member, **secured("bookie", "store", 7960))
        for number, name in enumerate(BROKERS):
            settings = tomllib.loads(BROKER_OF_HOSTS.replace("$1", name)) | member
            settings["tls_dir"] = write_certificate(folder / f"{name}-broker", authority, name, BALANCER, "localhost")
            settings |= {"audit_file": f"{name}.log", "metrics_token_file": "metrics.token"}
            settings |= {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}
            settings |= tomllib.loads(LISTENER.replace("9100", str(9100 + number)))
            site.serve(name, "broker", id=name, **settings)
        operator = "--server broker0:7850 --ca tls/ca.crt --certificate operator"
        site.magnetar("store", f"topics create orders --shards 8 {operator}")
        token = site.magnetar("store", f"access token create app --expires 1h {operator}")
        site.magnetar("store", f"access grant token:app produce,consume orders {operator}")
        site.login = {"ca": "tls/ca.crt", "token": token}
        with site.network.cut("outside", BROKERS):
            yield site


def test_all_clients_work_through_haproxy(site):
    (site.folder / "haproxy.cfg").write_text(f"global\n    maxconn 200\n{HAPROXY}")
    wait_for_port(site.network, BALANCER, 9101, site.start(BALANCER, "/usr/sbin/haproxy", "-db", "-f", "haproxy.cfg"))
    addresses = {"native": f"{BALANCER}:7750", "pulsar": f"{BALANCER}:6651", "kafka": f"{BALANCER}:9100"}
    round_trips(site.inside("outside"), **addresses, **site.login, owners=2)


def test_the_python_client_works_through_nginx(site):
    foreground = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}"
    (site.folder / "nginx.conf").write_text(f"{foreground}\nhttp {{\naccess_log off;\n{NGINX}}}\n")
    nginx = site.start(BALANCER, "/usr/sbin/nginx", "-p", str(site.folder), "-c", "nginx.conf")
    wait_for_port(site.network, BALANCER, 443, nginx)
    round_trips(site.inside("outside"), native=f"{BALANCER}:443", **site.login)


def test_a_tunnel_to_one_broker_reaches_both(site):
    forwarded = re.findall(r"-L (\d+):localhost:(\d+)", SSH)
    routes = {int(here): (SSH.split()[-1], f"127.0.0.1:{there}") for here, there in forwarded}
    native, pulsar = (f"localhost:{port}" for port in routes)
    with laptop(site.network, site.folder, routes) as host:
        round_trips(site.inside(host), native=native, pulsar=pulsar, **site.login)
