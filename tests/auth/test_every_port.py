"""Servers in a network namespace, as another host and another user of their machine see them. Needs root."""

import asyncio
import os
import re
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count

import pytest
from cluster.harness import MAGNETAR, Process, until
from cluster.network import Network

from magnetar.client import MagnetarError, OperationRefused
from magnetar.client.sync import connect
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Put
from magnetar.node.certificates import new_authority
from magnetar.roles.process import SETTINGS
from testing.certificate_files import write_certificate
from testing.pulsar import command

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="a network of its own needs root"), pytest.mark.timeout(300)]

TOPIC = "salaries"
PATHS = (
    "/config",
    "/schemas/ids/1",
    "/admin/v2/persistent/public/default",
    f"/v1/topics/public/default/{TOPIC}/messages",
    "/topics",
)
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
KAFKA_VERSIONS = bytes.fromhex("0000000a 0012 0000 00000001 0000")
KAFKA_TOPICS = bytes.fromhex("0000000e 0003 0001 00000001 0000 ffffffff")
PULSAR_HELLO = command("hello", client_version="test", protocol_version=19)
PULSAR_WELCOME = b"Magnetar "
TLS_ALERT = b"\x15\x03"
ONE_COPY = {"ensemble_size": 1, "write_quorum": 1, "ack_quorum": 1}


@dataclass
class Salary:
    euros: int


class Host(ExitStack):
    """A machine whose servers have the usual umask."""

    def __init__(self, folder):
        super().__init__()
        self.folder, network = folder, self.enter_context(closing(Network()))
        self.address, self._starts = network.add("host"), count()
        self.inside = [*network.inside("host"), "sh", "-c", 'cd "$0" && umask 022 && exec "$@"', str(folder)]

    def start(self, *arguments, variables=(), **settings):
        process = Process(
            f"{arguments[0]}{next(self._starts)}", self.folder / "logs", [*self.inside, "env", *variables]
        )
        assignments = (f"--set={key}={value}" for key, value in settings.items())
        process.start([MAGNETAR, *map(str, arguments), *assignments, "--output=json"])
        self.callback(process.kill)
        return process

    def serve(self, *arguments, **options):
        return ready(self.start(*arguments, **options))

    def refusal(self, *arguments, **options):
        process = self.start(*arguments, **options)
        until("the server exits", lambda: not process.alive, 60)
        assert process.exit_code == 1
        return process.tail()

    def ports(self):
        """Returns the ports of all TCP and UDP sockets that other hosts can reach."""
        lines = subprocess.check_output([*self.inside, "ss", "-Hlntu"], text=True).splitlines()
        addresses = [line.split()[4] for line in lines]
        return {int(one.rpartition(":")[2]) for one in addresses if "127.0.0.1" not in one}


def ready(process):
    until("the server is ready", lambda: process.out.read_bytes().endswith(b"\n") or not process.alive, 120)
    assert process.alive, process.tail()
    return process


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as host:
        yield host


def get(path, *headers):
    return "\r\n".join([f"GET {path} HTTP/1.1", "Host: localhost", "Connection: close", *headers, "", ""]).encode()


def response(address, request, tls=None):
    """Returns what the server sends before it closes the connection or stays silent."""
    found = b""
    with suppress(OSError), ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(address, 10))
        if tls is not None:
            connection = stack.enter_context(tls.wrap_socket(connection, server_hostname=address[0]))
        connection.sendall(request)
        connection.settimeout(1)
        while part := connection.recv(1 << 16):
            found += part
    return found


def is_success(answer):
    return answer[:5] == b"HTTP/" and answer[9:10] == b"2"


def speaks_grpc(address, ca):
    context = ssl.create_default_context(cafile=ca)
    context.set_alpn_protocols(["h2"])
    return response(address, HTTP2, context)[3:4] == b"\4"


def leaks(address, ca):
    """Yields each way in which a client without credentials gets more from the port than its probes."""
    tls = ssl.create_default_context(cafile=ca)
    for request in (HTTP2, KAFKA_VERSIONS, PULSAR_HELLO):
        answer = response(address, request)
        if answer and not answer.startswith((TLS_ALERT, b"HTTP/", b"<!DOCTYPE")):
            yield f"answers {request} in plaintext with {answer[:80]}"
    yield from (
        f"serves {path} in plaintext" for path in (*PATHS, "/metrics") if is_success(response(address, get(path)))
    )
    yield from (f"serves {path}" for path in PATHS if is_success(response(address, get(path), tls)))
    for request in (get("/metrics"), get("/subjects"), KAFKA_TOPICS, PULSAR_HELLO):
        answer = response(address, request, tls)
        if TOPIC.encode() in answer or (request is PULSAR_HELLO and PULSAR_WELCOME in answer):
            yield f"answers {request}"
    if speaks_grpc(address, ca):
        with suppress(MagnetarError), connect("{}:{}".format(*address), ca=ca, timeout=5) as client:
            client.admin.topics.describe(TOPIC)
            yield "describes a topic"


def readable_by_others(path):
    """Yields the files that a user other than their owner can read."""
    mode = path.stat().st_mode
    if path.is_dir() and mode & 0o011:
        for entry in path.iterdir():
            yield from readable_by_others(entry)
    elif path.is_file() and mode & 0o044:
        yield path


def check_secured(host, ca, ports, folders):
    assert host.ports() == ports
    with ThreadPoolExecutor(len(ports)) as threads:
        found = dict(zip(ports, threads.map(lambda port: list(leaks((host.address, port), ca)), ports), strict=True))
    assert {port: ways for port, ways in found.items() if ways} == {}
    assert all(any((host.folder / name).iterdir()) for name in folders)
    assert [path for name in folders for path in readable_by_others(host.folder / name)] == []


def test_a_secured_cluster_admits_no_stranger_on_any_port_or_to_any_file(host, tmp_path):
    authority, numbers, at = new_authority("magnetar", days=1), count(7000), host.address
    operator = write_certificate(tmp_path / "operator", authority, role="operator/ann", cluster="magnetar")
    write_certificate(tmp_path / "clients", new_authority("clients", days=1))
    ca, settings = operator / "ca.crt", {}
    for role, model in SETTINGS.items():
        # A port that is added to a role is opened here too.
        own = settings[role] = {key: f"{at}:{next(numbers)}" for key in model.model_fields if key.endswith("_listen")}
        own["tls_dir"] = write_certificate(tmp_path / f"{role}-tls", authority, at, role=role, cluster="magnetar")
    member, broker = {"metadata": f"etcds://{settings['metadata']['internal_listen']}"}, settings["broker"]
    broker |= {"kafka_listeners": f"other://{at}:{next(numbers)}", "client_ca_file": "clients/ca.crt"} | ONE_COPY
    for process in (
        host.start("metadata", data_dir="metadata", **settings["metadata"]),
        host.start("bookie", id="b", data_dir="bookie", wal_dir="wal", **member, **settings["bookie"]),
        host.start("broker", id="b", **member, **broker),
    ):
        ready(process)
    with connect(broker["internal_listen"], ca=ca, certificate=operator) as client:
        with client.producer(TOPIC, schema=Salary) as producer:
            producer.send(Salary(1))
        (tmp_path / "token").write_text(client.admin.access.tokens.create("console", expires=timedelta(1)).secret)
        client.admin.access.grant("token:console", "*/*/*", "view")
        for mode in ("off", "observe"):
            with pytest.raises(OperationRefused, match=r"without a login.*--insecure"):
                client.admin.access.mode(mode)
    outside = "--host", at, "--server", broker["tls_listen"], "--ca", ca
    http, grpc, web = next(numbers), next(numbers), next(numbers)
    gateway = "gateway", *outside, "--port", http, "--grpc-port", grpc
    console = "console", *outside, "--port", web, "--url", f"https://{at}:{web}", "--token-file", "token"
    for arguments in (gateway, console):
        assert f"magnetar {arguments[0]} --insecure" in host.refusal(*arguments)
        host.serve(*arguments, "--tls", "broker-tls")
    check_secured(host, ca, set(range(7000, next(numbers))), ["metadata", "bookie", "wal"])
    for own in settings.values():
        address = at, int(own["http_listen"].rpartition(":")[2])
        assert is_success(response(address, get("/livez")))
        assert b" 403 " in response(address, get("/livez", "Origin: http://localhost"))


def test_a_standalone_server_is_open_only_on_request_and_otherwise_secured(host, tmp_path):
    ports = "--kafka-port=9092", "--pulsar-port=6650", "--gateway-port=7630"
    options = "standalone", "--data-dir=data", "--host=0.0.0.0", f"--advertise={host.address}:7650", *ports
    refusal = host.refusal(*options)
    assert "`magnetar standalone --secure " in refusal
    assert "`magnetar standalone --insecure " in refusal
    server = host.serve(*options, "--insecure")
    with connect(f"{host.address}:7650") as client, client.producer(TOPIC, schema=Salary) as producer:
        producer.send(Salary(1))
    ca = write_certificate(tmp_path / "unused", new_authority("test", days=1)) / "ca.crt"
    for port in host.ports():
        assert any(leaks((host.address, port), ca)), f"the test would not notice that port {port} is open"
    registry = host.address, 7651
    assert is_success(response(registry, get("/subjects")))
    assert b" 403 " in response(registry, get("/subjects", "Origin: http://localhost"))
    assert server.terminate() == 0
    host.serve(*options, "--secure")
    check_secured(host, tmp_path / "data/security/ca.crt", {7650, 7651, 9092, 6650, 7630, 7631}, ["data"])


def test_the_commands_of_a_refusal_secure_a_broker_and_its_store(host, tmp_path):
    at, member = host.address, {"id": "b", "cluster": "shop", "metadata": f"etcd://{host.address}:2379"}
    store = host.serve("metadata", "--insecure", data_dir="metadata", listen=f"{at}:2379")
    printed = host.refusal("broker", **member, listen=f"{at}:7650").replace("HOST", at).replace("PORT", "2381")
    init, issue, broker, _ = (one.removesuffix("...").split() for one in re.findall("`magnetar (.*?)`", printed))
    for arguments in (init, issue, [word.replace("broker", "metadata") for word in issue]):
        subprocess.run([MAGNETAR, *arguments], cwd=tmp_path, check=True, capture_output=True)
    refusal = host.refusal(*broker, **member)
    assert "--set metadata=etcds://" in refusal
    assert f"ports=`{at}:2379`" in refusal
    assert store.terminate() == 0
    host.serve("metadata", data_dir="metadata", tls_dir="pki/metadata", internal_listen=f"{at}:2381")
    host.serve(*broker, id="b", cluster="shop")
    with connect(f"{at}:7750", ca=tmp_path / "pki/ca.crt") as client:
        assert client.admin.access.whoami().mode == "enforce"


async def create_at_level_12(folder, cluster):
    folder.mkdir()
    async with await SqliteStore.open(folder / "metadata.sqlite") as store:
        await cluster_instance(store, keyspace := Keyspace(cluster))
        await store.txn([], [Put(keyspace.level(), encode_counter(12))])


def test_an_open_standalone_server_is_upgraded_without_its_level(host, tmp_path):
    asyncio.run(create_at_level_12(tmp_path / "data", "standalone"))
    options = "standalone", "--data-dir=data", "--host=0.0.0.0"
    for more, level in (((), 12), (("--insecure",), 13)):
        server = host.serve(*options, *more)
        with connect(f"{host.address}:7650") as client:
            assert client.admin.cluster.level().level == level
        assert server.terminate() == 0
    assert "--insecure" in host.refusal(*options)


def test_an_open_cluster_is_upgraded_but_raises_its_level_only_when_all_servers_have_opted_in(host, tmp_path):
    at, member = host.address, {"id": "b", "metadata": f"etcd://{host.address}:2379"}
    settings = {
        "metadata": {"listen": f"{at}:2379", "data_dir": "metadata"},
        "bookie": {"listen": f"{at}:7660", "data_dir": "bookie"} | member,
        "broker": {"listen": f"{at}:7650"} | member | ONE_COPY,
    }
    assert "`magnetar metadata --insecure " in host.refusal("metadata", **settings["metadata"])
    asyncio.run(create_at_level_12(tmp_path / "metadata", "magnetar"))
    servers = {role: host.serve(role, **own) for role, own in settings.items()}
    gateway = "gateway", "--host", at, "--server", f"{at}:7650"
    open_gateway = host.serve(*gateway)
    assert "will fail from feature level 13" in open_gateway.tail()
    assert "--insecure" in host.refusal(
        "broker", **settings["broker"] | {"cluster": "new", "new_cluster": True, "http_listen": f"{at}:0"}
    )
    for role, named in (
        ("metadata", "the metadata server, broker b, bookie b"),
        ("bookie", "broker b, bookie b"),
        ("broker", "broker b"),
    ):
        with (
            connect(f"{at}:7650") as client,
            pytest.raises(OperationRefused, match=f"can use {named}(, gateway .*)? without TLS"),
        ):
            client.admin.cluster.raise_level()
        assert servers[role].terminate() == 0
        servers[role] = host.serve(role, variables=["MAGNETAR_INSECURE=true"], **settings[role])
    with connect(f"{at}:7650") as client:

        def refusal_to_raise():
            try:
                client.admin.cluster.raise_level(dry_run=True)
            except OperationRefused as refused:
                return str(refused)
            return ""

        until("the gateway reports to the new broker", lambda: f"can use gateway http://{at}:" in refusal_to_raise())
        assert open_gateway.terminate() == 0
        opted_in = host.serve(*gateway, "--insecure")
        until("the report expires", lambda: not refusal_to_raise())
        assert opted_in.terminate() == 0
        assert client.admin.cluster.raise_level().level == 13
        until("the broker knows the level", lambda: client.admin.access.whoami().feature_level == 13)
    assert "--insecure" in host.refusal(*gateway)
    for role in reversed(settings):
        assert servers[role].terminate() == 0
        refusal = host.refusal(role, **settings[role])
        assert f"`magnetar certs issue pki {role} " in refusal
        assert f"`magnetar {role} --insecure " in refusal
