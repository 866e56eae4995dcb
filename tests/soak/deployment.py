"""The processes of the long-lived cluster: its servers, a gateway, a console, two pipelines and a peer cluster."""

import os
import sys
from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path

from cluster.harness import METADATA, Cluster, Process, until

from magnetar.client.sync import Client, connect
from magnetar.metadata import listing
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import KeyValue
from magnetar.node.certificates import new_authority
from magnetar.node.tls import channel_tls_in
from testing.certificate_files import write_certificate
from testing.ports import free_port, free_ports

HOST = "127.0.0.1"
KEYSPACE = Keyspace("magnetar")
NODES = {f"bookie{number}": f"host{host}" for number, host in enumerate((0, 1, 2, 2, 0, 1))}
"""The bookies' hosts. Each has two once bookies were added, so a fault of one bookie leaves three hosts usable."""
TIMEOUT_S = 120.0
UNDO_WINDOW_S = 2 * TIMEOUT_S
"""A deletion and its restore may each take TIMEOUT_S. With the default of a day, disk use would not level off."""
TOKEN_LIFE = timedelta(days=30)
REPLICATED, SWITCHED = "shop/eu", "shop/us"
SHORT_LIVED_LOGS = {"segment_bytes": 2 << 20, "segment_s": 45, "default_retention_s": 180, "rest_after_s": 30}
ROLLOVERS_PER_S_MAX = 2.5
"""Segments last longer if there are many topics. With default settings, 9,000 active shards have this rate."""
PIPELINES = {
    "function": """
@pipeline.each("rows", to="counted")
def count(row, state):
    assert row["n"] > state.get(row["k"], -1), "the state has already seen this row"
    state[row["k"]] = row["n"]
    return row
""",
    "query": """pipeline.sql("SELECT n, k, text FROM counted WHERE n >= 0", to="results", key="k")""",
}


class Deployment(Cluster):
    """Three brokers and four bookies that have only TLS ports and enforce grants, and the programs around them."""

    def __init__(self, folder: Path, topics: int) -> None:
        self.segment_s = max(SHORT_LIVED_LOGS["segment_s"], topics / ROLLOVERS_PER_S_MAX)
        self.pki, self.probes = folder / "pki", folder / "probes"
        self.ca = self.pki / "broker/ca.crt"
        self.context, self.peer_context = folder / "app.toml", folder / "peer/security/client.toml"
        self.token = ""
        self._authority = new_authority("magnetar", days=365)
        # Linux shares the processors between sessions. In one session, the servers would starve on a busy machine.
        self.program = [
            "setsid",
            "env",
            "-u",
            "MAGNETAR_CONTEXT",
            sys.executable,
            str(Path(__file__).with_name("probe.py")),
            str(self.probes),
        ]
        programs = dict.fromkeys((METADATA, "bookie", "broker"), self.program)
        super().__init__(folder, bookies=4, brokers=3, kafka=True, pulsar=True, programs=programs)
        names = [*self.processes, *(f"{broker}-tls" for broker in self.brokers), "gateway", "grpc", "console", "peer"]
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self._settings = {name: self._settings_of(name) for name in self.processes}
        self._others = self._other_commands()
        self.processes |= {name: Process(name, folder / "logs") for name in self._others}

    @property
    def servers(self) -> str:
        return ",".join(self.at(f"{broker}-tls") for broker in self.brokers)

    def at(self, name: str) -> str:
        return f"{HOST}:{self.ports[name]}"

    def metrics_url(self, name: str) -> str:
        return f"https://{self._http[name]}/metrics"

    def connect(self, timeout_s: float = TIMEOUT_S) -> Client:
        return connect(context=self.context, timeout=timeout_s)

    def start(self) -> None:
        self.pki.mkdir()
        self.probes.mkdir()
        self.issue_certificates()
        self.restart(METADATA, "peer", *self.bookies, *self.brokers)
        with connect(self.at("broker0"), ca=self.ca, certificate=self.pki / "operator", timeout=TIMEOUT_S) as operator:
            self.token = operator.admin.access.tokens.create("app", expires=TOKEN_LIFE).secret
            operator.admin.access.grant("token:app", "*/*/*", ["admin", "operate"])
            assert operator.admin.access.mode().mode == "enforce"
        (self.folder / "app.token").write_text(self.token)
        self.context.write_text(f'server = "{self.servers}"\nca = "{self.ca}"\ntoken_file = "app.token"\n')
        os.environ["MAGNETAR_CONTEXT"] = str(self.context)  # For the clients, and the processes of `Load`.
        self.restart("gateway", "console")
        self._configure()
        for name, steps in PIPELINES.items():
            head = f'from magnetar.pipelines import Pipeline\npipeline = Pipeline("{name}")\n'
            (self.folder / f"{name}.py").write_text(head + steps)
        self.restart(*PIPELINES)

    def add_bookie(self, name: str) -> None:
        """Configures a further bookie, which `restart` can then start."""
        self.ports[name] = free_port()
        self._settings[name] = self._settings_of(name)
        self.processes[name] = Process(name, self.folder / "logs")
        self.bookies.append(name)

    def delay_commits(self, bookies: Iterable[str], delay_s: float) -> None:
        """Makes each commit of these bookies take that much longer. See `performance/slow_bookie.py`."""
        for name in bookies:
            self.data_dir(name).with_suffix(".fsync_s").write_text(str(delay_s))

    async def metadata_items(self) -> list[KeyValue]:
        """Lists all metadata. Raises MetadataUnavailable."""
        tls = channel_tls_in(self.pki / "broker")
        async with await EtcdMetadata.open(f"etcds://{self.at(METADATA)}", tls=lambda: tls) as store:
            return [item async for item in listing.items(store, KEYSPACE.root)]

    def issue_certificates(self) -> None:
        for role in (METADATA, "bookie", "broker", "operator/ann"):
            write_certificate(self.pki / role.partition("/")[0], self._authority, HOST, role=role, cluster="magnetar")

    def wait_ready(self, name: str) -> None:
        if name not in PIPELINES:
            until(f"{name} is ready", self.processes[name].first_line, TIMEOUT_S)
        if name not in self._others:
            super().wait_ready(name)

    def _configure(self) -> None:
        with self.connect() as east, connect(context=self.peer_context, timeout=TIMEOUT_S) as west:
            (self.folder / "archive").mkdir()
            east.admin.tier.set((self.folder / "archive").as_uri())
            east.admin.cluster.policy(retention=30)
            east.admin.cluster.repair(delay=10)
            east.admin.cluster.undo_window(period=UNDO_WINDOW_S)
            east.admin.limits.principal("*", publish_bytes="50MB/s", topics=10_000)
            for namespace in (REPLICATED, SWITCHED):
                east.admin.access.grant("token:app", f"{namespace}/*", "replicate")
                west.admin.access.grant("token:admin", f"{namespace}/*", "replicate")
            east.admin.geo.add_peer("west", self.peer_context)
            west.admin.geo.add_peer("east", self.context)
            east.admin.namespaces.policy(REPLICATED, geo_subscriptions="east")
            east.admin.geo.enable(REPLICATED, "west")
            east.admin.geo.enable(SWITCHED, "west")

    def _command(self, name: str) -> list[str]:
        return [*self.program, *map(str, self._others[name])] if name in self._others else super()._command(name)

    def _settings_of(self, name: str) -> dict[str, object]:
        role = name.rstrip("0123456789")
        settings = {"listen": "", "internal_listen": self.at(name), "tls_dir": self.pki / role}
        self._addresses[name] = self.at(name)
        if role != METADATA:
            settings |= {"metadata": f"etcds://{self.at(METADATA)}", "metadata_wait_s": TIMEOUT_S}
        if role == "bookie":
            settings |= {"memory_bytes": 16 << 20, "gc_interval_s": 20, "node": NODES[name]}
        if role == "broker":
            settings |= {"tls_listen": self.at(f"{name}-tls"), "kafka_require_tls": "true", **SHORT_LIVED_LOGS}
            settings |= {"pulsar_require_tls": "true", "segment_s": self.segment_s}
            settings |= {"cache_bytes": 2 << 20, "share_after_s": 15, "audit_file": self.folder / f"logs/{name}.audit"}
        return settings

    def _other_commands(self) -> dict[str, list[object]]:
        ports, context = self.ports, ("--context", self.context)
        return {
            "peer": [
                "standalone", "--secure", "--data-dir", self.folder / "peer", "--port", ports["peer"], "--http-port", 0,
                "--output", "json", *(f"--set={name}={value}" for name, value in SHORT_LIVED_LOGS.items()),
            ],
            "gateway": [
                "gateway", "--server", self.servers, "--ca", self.ca, "--tls", self.pki / "broker",
                "--port", ports["gateway"], "--grpc-port", ports["grpc"],
            ],
            "console": ["console", "--port", ports["console"], *context],
            **{name: ["run", self.folder / f"{name}.py", *context] for name in PIPELINES},
        }  # fmt: skip
