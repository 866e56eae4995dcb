"""The commands of docs/operations/hosts.md, on hosts whose firewalls admit only the ports in its table. Needs root."""

import json
import os
import re
import shutil

import pytest
from cluster.hosts import WORKSTATION, Hosts
from docs.manual import ROOT, blocks_of

pytestmark = pytest.mark.together

PAGE = ROOT / "docs/operations/hosts.md"
*SET_UP, REBUILD = (block.text for block in blocks_of(PAGE))
NAMES = ["host1", "host2", "host3", "host4"]
PORTS = {
    int(port) for row in re.findall(r"^\| ([\d, ]+) \|", PAGE.read_text(), re.MULTILINE) for port in row.split(",")
}


def open_only(hosts, name, ports):
    workstation = re.search(rf"(\S+) {WORKSTATION}", (hosts.folder / "hosts").read_text())[1]
    private = f"ip saddr {workstation} tcp dport {{ 2379, 2380, 7960 }} reject with tcp reset"
    rule = f"tcp flags == syn tcp dport != {{ {', '.join(map(str, ports))} }} reject with tcp reset"
    table = f"table inet wall {{ chain input {{ type filter hook input priority 0; {private}; {rule}; }}; }}"
    hosts.run(name, f"nft 'table inet wall; delete table inet wall; {table}'")


def as_admin(hosts, commands, check=True):
    return hosts.run(WORKSTATION, f"export MAGNETAR_CONTEXT=~/pki/admin.toml\n{commands}", check)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """The hosts after the numbered steps of the page."""
    if os.geteuid():
        pytest.skip("network namespaces need root")
    hosts = Hosts(tmp_path_factory.mktemp("hosts"), NAMES)
    try:
        hosts.boot()
        for name in NAMES:
            open_only(hosts, name, PORTS)
        checkout = hosts.folder / WORKSTATION / "home/checkout"
        for part in ("deploy", "docs"):
            shutil.copytree(ROOT / part, checkout / part)
        (checkout / "dist").mkdir()
        (checkout / "dist/magnetar-0.whl").touch()
        print(hosts.run(WORKSTATION, "cd checkout\n" + "".join(SET_UP)).stdout)
        yield hosts
    finally:
        hosts.close()


def test_the_cluster_is_secured_and_its_fourth_host_receives_data(hosts):
    # Each broker writes to three bookies of its random order, so only a cordon makes sure which ones those are.
    for host in ("host1", "host4"):
        as_admin(
            hosts,
            f"""magnetar bookies cordon bookie-{host}
            magnetar topics create without-{host} --shards 16
            seq 0 500 | magnetar produce without-{host} --format csv --key-column 0
            magnetar bookies uncordon bookie-{host}""",
        )
    bookies = json.loads(as_admin(hosts, "magnetar bookies list --output json").stdout)
    assert [one["id"] for one in bookies if one["ledgers"]] == [f"bookie-{name}" for name in NAMES]
    read = "magnetar read orders --server host4:7750 --ca pki/ca.crt"
    assert len(hosts.run(WORKSTATION, f"{read} --token-file shop.token").stdout.split()) == 1000
    assert "token" in hosts.run(WORKSTATION, read, check=False).stderr
    assert "token:shop" in "".join(file.read_text() for file in hosts.folder.glob("*/log/magnetar/audit.log"))


@pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is needed: apt-get install prometheus")
def test_prometheus_scrapes_every_server_and_sees_backlogs(hosts):
    query = "sum(up) == 11 and sum(magnetar_subscription_backlog_messages) == 1000"
    as_admin(
        hosts,
        f"""magnetar subscriptions create orders billing --from earliest
        prometheus --config.file prometheus/prometheus.yaml --web.listen-address 127.0.0.1:9090 &>prometheus.log &
        trap "kill $!" EXIT
        ask() {{ promtool query instant http://127.0.0.1:9090 "$1"; }}
        until ask '{query}' | grep '=> 11'; do
            if ((SECONDS > 120)); then ask up; exit 1; fi
            sleep 2
        done""",
    )


@pytest.mark.long
def test_lost_metadata_is_rebuilt_behind_the_firewall(hosts):
    restore = "magnetar cluster restore --from-bookies host1:7960 --metadata etcds://host1:2379"
    assert (
        "belongs to another user" in hosts.run("host1", f"{restore} --tls-dir /etc/magnetar/tls/bookie", False).stderr
    )
    assert "--accept-loss" not in as_admin(hosts, REBUILD).stdout
    read = "magnetar read orders --server host4:7750 --ca pki/ca.crt --token-file shop.token"
    assert hosts.run(WORKSTATION, read).stdout.split() == [str(number) for number in range(1, 1001)]


def test_the_check_and_the_units_name_the_usual_mistakes(hosts):
    open_only(hosts, "host2", PORTS - {7750, 7960})
    as_admin(
        hosts,
        """copy() { tar -cC pki $2 | ssh root@$1 'cd /etc/magnetar/tls && tar -x && chown -R magnetar: .'; }
        magnetar certs issue pki metadata --host another; copy host3 metadata
        magnetar certs issue pki bookie --host 127.0.0.1; copy host4 bookie""",
    )
    restart = "systemctl restart magnetar-bookie@bookie-host4"
    assert "failed" in hosts.run("host4", restart, check=False).stderr
    assert "--host" in hosts.run("host4", "tail -n 1 /var/log/magnetar-bookie@bookie-host4.log").stdout
    hosts.run("host4", f"sed -i s/host4:7960/127.0.0.1:7960/ /etc/magnetar/bookie.toml; {restart}")

    checked = as_admin(hosts, "magnetar cluster check --output json", check=False)
    brokers = ", ".join(f"broker-{name}" for name in NAMES)
    assert checked.returncode == 10, checked.stderr
    assert [problem.split(": ")[:2] for problem in json.loads(checked.stdout)["problems"]] == [
        [f"bookie bookie-host2 at host2:7960 is unreachable from {brokers}", "the port is closed"],
        [
            "bookie bookie-host4 at 127.0.0.1:7960 is unreachable",
            "it advertises a loopback address, which other hosts cannot reach",
        ],
        ["broker broker-host2 at host2:7750 is unreachable from this client", "the port is closed"],
        [f"metadata at host3:2379 is unreachable from {brokers}", "its certificate is for another name"],
    ]
