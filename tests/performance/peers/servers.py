"""Clusters of other projects on this machine: three copies of everything, synced before the answer or as they come."""

import http.client
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import fetching

sys.path.insert(0, str(Path(__file__).parents[2]))

from cluster.harness import Cluster

from testing.ports import free_ports

START_S = 180.0
STOP_S = 20.0
NODES = 3
HEAP = "-Xmx1g"
QUICK_CLEANER = {"log.cleaner.backoff.ms": 1000, "log.cleaner.dedupe.buffer.size": 8 << 20}
"""Settings with which Kafka compacts within seconds."""
PULSAR_JVM = (
    "-XX:+UseZGC", "-XX:+PerfDisableSharedMem", "-XX:+AlwaysPreTouch", "-Djava.net.preferIPv4Stack=true",
    "-Dio.netty.tryReflectionSetAccessible=true", "-Dio.netty.recycler.maxCapacityPerThread=4096",
    "--sun-misc-unsafe-memory-access=allow", "--enable-native-access=ALL-UNNAMED",
    *(f"--add-opens={package}=ALL-UNNAMED" for package in (
        "java.base/java.io", "java.base/java.nio", "java.base/java.util.zip", "java.base/jdk.internal.misc",
        "java.base/jdk.internal.platform", "java.management/sun.management",
        "jdk.management/com.sun.management.internal",
    )),
)  # fmt: skip
"""The options that Pulsar's start script gives to Java."""
PULSAR_STANDALONE = {
    "clusterName": "standalone",
    "loadBalancerEnabled": "false",
    "loadManagerClassName": "org.apache.pulsar.broker.loadbalance.NoopLoadManager",
    "managedLedgerDefaultMarkDeleteRateLimit": 0.1,
    "nettyMaxFrameSizeBytes": 5_253_120,
    "ledgerStorageClass": "org.apache.bookkeeper.bookie.storage.ldb.DbLedgerStorage",
    "dbStorage_readAheadCacheBatchSize": 1000,
    "flushInterval": 60_000,
    "journalMaxGroupWaitMSec": 1,
    "diskUsageThreshold": 0.99,
    "diskUsageWarnThreshold": 0.99,
    "allowLoopback": "true",
}
"""The jars have no `standalone.conf`. These are its settings for a single server and for storing messages."""


class NotStarted(Exception):
    """The peer did not serve in time; the message is one line."""


@contextmanager
def nats(folder: Path, *, fsync: bool) -> Iterator[str]:
    """JetStream on three servers. By default it syncs every two minutes."""
    program = fetching.nats_server()
    clients, routes = free_ports(NODES), free_ports(NODES)
    with ExitStack() as running:
        for number in range(NODES):
            home = folder / f"nats{number}"
            home.mkdir()
            (home / "nats.conf").write_text(
                f"server_name: n{number}\nlisten: 127.0.0.1:{clients[number]}\n"
                f'jetstream {{ store_dir: "{home}"{", sync_interval: always" if fsync else ""} }}\n'
                f"cluster {{ name: peers, listen: 127.0.0.1:{routes[number]}, routes: ["
                + ", ".join(f"nats-route://127.0.0.1:{port}" for port in routes)
                + "] }\n"
            )
            running.enter_context(process([str(program), "-c", str(home / "nats.conf")], home))
        for port in clients:
            wait_for_port(port)
        yield ",".join(f"nats://127.0.0.1:{port}" for port in clients)


@contextmanager
def kafka(folder: Path, *, fsync: bool, nodes: int = NODES, settings: Mapping[str, object] = {}) -> Iterator[str]:
    """Brokers that are controllers too. By default it leaves syncing to the kernel."""
    java = ["java", HEAP, "-cp", f"{fetching.kafka_jars()}/*"]
    clients, controllers = free_ports(nodes), free_ports(nodes)
    voters = ",".join(f"{number + 1}@127.0.0.1:{port}" for number, port in enumerate(controllers))
    with ExitStack() as running:
        for number in range(nodes):
            home = folder / f"kafka{number}"
            home.mkdir()
            properties = {
                "process.roles": "broker,controller",
                "node.id": number + 1,
                "controller.quorum.voters": voters,
                "listeners": f"PLAINTEXT://127.0.0.1:{clients[number]},CONTROLLER://127.0.0.1:{controllers[number]}",
                "controller.listener.names": "CONTROLLER",
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
                "log.dirs": home / "log",
                "default.replication.factor": nodes,
                "offsets.topic.replication.factor": nodes,
                "offsets.topic.num.partitions": 1,
                "min.insync.replicas": min(nodes, 2),
                "group.initial.rebalance.delay.ms": 0,
                **({"log.flush.interval.messages": 1} if fsync else {}),
                "transaction.state.log.replication.factor": nodes,
                "transaction.state.log.min.isr": min(nodes, 2),
                "transaction.state.log.num.partitions": 1,
                **settings,
            }
            file = home / "server.properties"
            file.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
            format_ = ["kafka.tools.StorageTool", "format", "-t", "MkU3OEVBNTcwNTJENDM2Qk", "-c", str(file)]
            subprocess.run([*java, *format_], check=True, capture_output=True, timeout=START_S)
            running.enter_context(process([*java, "kafka.Kafka", str(file)], home))
        for port in clients:
            wait_for_port(port)
        yield ",".join(f"127.0.0.1:{port}" for port in clients)


@contextmanager
def magnetar(folder: Path, *, fsync: bool, kafka: bool = True) -> Iterator[str]:
    """Runs one broker and three bookies, and yields the address for Kafka clients or for native clients."""
    assert fsync
    with Cluster(folder, bookies=NODES, brokers=1, kafka=kafka) as cluster:
        yield cluster.kafka_servers if kafka else cluster.servers


@contextmanager
def magnetar_for_pulsar(folder: Path, *, fsync: bool) -> Iterator[str]:
    """Runs one broker and three bookies, and yields the URL for Pulsar clients."""
    assert fsync
    with Cluster(folder, bookies=NODES, brokers=1, pulsar=True) as cluster:
        yield cluster.pulsar_url


@contextmanager
def pulsar(folder: Path, *, fsync: bool, nodes: int = NODES, settings: Mapping[str, object] = {}) -> Iterator[str]:
    """Runs Pulsar's standalone server from its jars, with `nodes` bookies.

    It keeps its metadata in RocksDB, which is its default. Its embedded ZooKeeper would listen on every interface.
    """
    java = [
        str(fetching.conda_java(fetching.JAVA_OF_PULSAR)),
        HEAP,
        *PULSAR_JVM,
        "-cp",
        f"{fetching.jars(*fetching.PULSAR)}/*",
    ]
    broker, web, *bookies = free_ports(2 + nodes)
    settings = {
        **PULSAR_STANDALONE,
        "brokerServicePort": broker,
        "webServicePort": web,
        "bindAddress": "127.0.0.1",
        "advertisedAddress": "127.0.0.1",
        "listeningInterface": "lo",
        "managedLedgerDefaultEnsembleSize": nodes,
        "managedLedgerDefaultWriteQuorum": nodes,
        "managedLedgerDefaultAckQuorum": min(nodes, 2),
        "allocatorPoolingPolicy": "PooledDirect",  # As on a bookie that runs alone.
        "journalSyncData": str(fsync).lower(),
        **settings,
    }
    file = folder / "standalone.conf"
    file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    command = [
        *java, "org.apache.pulsar.PulsarStandaloneStarter", "--config", str(file),
        "--no-functions-worker", "--no-stream-storage",
        "--num-bookies", str(nodes), "--bookkeeper-port", str(min(bookies)),
        "--metadata-dir", str(folder / "metadata"), "--bookkeeper-dir", str(folder / "bookkeeper"),
        "--advertised-address", "127.0.0.1",
    ]  # fmt: skip
    with process(command, folder):
        wait_for_port(broker)
        wait_for_default_namespace(web)
        yield f"pulsar://127.0.0.1:{broker}"


@contextmanager
def process(command: list[str], home: Path, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server in its own process group until the block ends. Its output goes to a file in its folder.

    The server stays in this session. Linux may share the CPUs equally among sessions, so a server in its own session
    would get as much CPU time as all of Magnetar's servers and the client together.
    """
    with (home / "output").open("wb") as output:
        running = subprocess.Popen(
            command, cwd=home, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0,
            env={**os.environ, **environment},
        )  # fmt: skip
        try:
            yield running
        finally:
            with suppress(ProcessLookupError):  # It was killed.
                os.killpg(running.pid, signal.SIGTERM)
            try:
                running.wait(STOP_S)
            except subprocess.TimeoutExpired:
                os.killpg(running.pid, signal.SIGKILL)
                running.wait()


def wait_for_port(port: int) -> None:
    deadline = time.monotonic() + START_S
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1.0).close()
            return
        except OSError:
            if time.monotonic() > deadline:
                raise NotStarted(f"nothing listens within {START_S:g} s port=`{port}`") from None
            time.sleep(0.02)


def wait_for_default_namespace(http_port: int) -> None:
    """Pulsar opens its ports before it creates this namespace, and its clients do not retry without it."""
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", http_port, timeout=10)) as connection:
            connection.request("GET", "/admin/v2/namespaces/public/default")
            if connection.getresponse().status == http.HTTPStatus.OK:
                return
        time.sleep(0.02)
    raise NotStarted(f"Pulsar has no default namespace after {START_S:g} s")
