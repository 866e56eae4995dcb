"""The standalone server: a metadata store, bookies and a broker in one process."""

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from prometheus_client import CollectorRegistry

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.metadata_copy.rocksdb import RocksCopyStore
from magnetar.bookie.storage.cookies import LOST_METADATA, OLD_METADATA, BookieStartError
from magnetar.broker.broker import Broker
from magnetar.http_api.schemas import SchemaRest
from magnetar.ledger.transport.bookie_directory import BookieDirectory
from magnetar.ledger.transport.bookie_rpc import BookieRpc
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.cluster.access_mode import read_mode
from magnetar.metadata.cluster.feature_level import raise_level
from magnetar.metadata.cluster.instance import STANDALONE_CLUSTER, read_instance
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import BASE_LEVEL, NEWEST_LEVEL
from magnetar.metadata.model.records import BookieRegistration
from magnetar.metadata.store import MetadataError
from magnetar.node import lifecycle
from magnetar.node.audit import AuditFileError
from magnetar.node.logs import configure_server_logging
from magnetar.node.memory_limit import EMBEDDED_BOOKIE_BYTES
from magnetar.node.open_ports import open_ports
from magnetar.node.registration import IdInUse
from magnetar.node.rpc import ListenError
from magnetar.node.scrapes import Scrapes
from magnetar.node.settings import MIB, BookieSettings, BrokerSettings, is_every_interface
from magnetar.node.settings_loading import SettingsError, assigned_values, make_settings
from magnetar.node.telemetry import HttpServer, new_registry
from magnetar.node.wording import number_of
from magnetar.roles.bookie import repair_workers
from magnetar.roles.broker import kafka_server, pulsar_server, with_barrier
from magnetar.roles.errors import StandaloneError
from magnetar.roles.identity_provider import identity_provider
from magnetar.roles.late_imports import LateScheduleTarget, open_peer_transport
from magnetar.roles.open_ports import is_being_upgraded, standalone_refusal
from magnetar.roles.own_certificate import own_certificate, trust_clients
from magnetar.roles.private_files import keep_private
from magnetar.roles.process import RoleError, unless_stopped, with_cluster_defaults
from magnetar.roles.standalone_settings import store_settings
from magnetar.rpc.address import split_address
from magnetar.rpc.version import VERSION

if TYPE_CHECKING:
    from magnetar.node.tls import ServerCertificate
    from magnetar.roles.standalone_security import StandaloneSecurity
from magnetar.runtime.supervisor import Supervisor

CLUSTER = STANDALONE_CLUSTER
SECURITY_FOLDER = "security"
MOVED_FOLDER = "metadata-moved"
"""Has the former `metadata.sqlite` of a server that has grown into a cluster."""
ENSEMBLE_MAX = 3
BOOKIES_MAX = 9
STANDALONE_LEASE_S = 5.0
BOOKIE_MEMORY_BYTES = EMBEDDED_BOOKIE_BYTES
PENDING_BYTES = 12 * MIB
"""Limit on the bytes that producers have in flight. A bookie queues up to a quarter of its memory, so this amount
always fits into its queue and the bookie never rejects an add as BUSY.
"""

FIXED_SETTINGS = ("cluster", "metadata", "metadata_user", "metadata_password_file", "metadata_wait_s", "new_cluster")
"""The broker settings that select a metadata store and a cluster. A standalone server sets them itself."""

MIXED_DIRECTORY = (
    "the metadata is older than the stored messages, as after a backup was copied over an existing directory: copy the "
    "backup into an empty directory and use that as --data-dir, or move metadata.sqlite* away and run `magnetar "
    "cluster restore --from-bookies` with the directory"
)
"""Replaces a bookie's advice, which is meant for a cluster of separate servers."""

START_ERRORS = (
    BookieStartError,
    MetadataError,
    DamagedRecord,
    ListenError,
    IdInUse,
    SettingsError,
    RoleError,
    AuditFileError,
)
"""The errors that prevent a role from starting. Each message is one line that gives the cause and the remedy."""

log = structlog.get_logger("magnetar.roles")


@dataclass(frozen=True, slots=True)
class Standalone:
    """The options of a standalone server.

    Attributes:
        bookies: The number of bookies. None means as many as the data directory has, or one.
        repair_bookie: A bookie whose directory was lost. It may start empty, because other bookies have its data.
        advertise: The host:port advertised to clients. If empty, this is the listen address or, when listening on all
            interfaces, the address that each client connected to. Kafka and Pulsar clients use its host.
        kafka_port: The port for Kafka clients, or None to disable them.
        secure: Whether clients need TLS and a token. A data directory stays secure once it was started this way.
        settings: Broker settings in the form `key=value`. They override the values derived from the other options.
        pulsar_port: The port for Pulsar clients, or None to disable them.
    """

    data_dir: Path
    host: str = "127.0.0.1"
    port: int = 7650
    http_port: int | None = None
    bookies: int | None = None
    repair_bookie: str | None = None
    advertise: str = ""
    kafka_port: int | None = None
    secure: bool = False
    settings: Sequence[str] = ()
    pulsar_port: int | None = None


@dataclass(frozen=True, slots=True)
class ReadyStandalone:
    """The addresses of a standalone server that has started, which are printed once.

    `context` is the path of the client context file, if the server is secure.
    """

    server: str
    http: str
    data_dir: str
    bookies: int
    kafka: str = ""
    context: str = ""
    pulsar: str = ""


def run_standalone(
    standalone: Standalone, on_ready: Callable[[ReadyStandalone], None], before_stop: Callable[[], None] = lambda: None
) -> None:
    """Runs a standalone server until SIGINT or SIGTERM, which also interrupt startup.

    Args:
        before_stop: Called in a thread when a server that was ready begins to stop.

    Raises:
        StandaloneError: The server cannot start, or its metadata database failed and must be reopened. Everything has
            been stopped.
    """
    configure_server_logging()

    async def main(stop: asyncio.Event) -> None:
        parts = lifecycle.Stack()
        try:
            started = await unless_stopped(_open_and_start(standalone, parts), stop)
            if started is not None:
                store, ready = started
                on_ready(ready)
                parts.push("what the caller started", lambda: asyncio.to_thread(before_stop))
                broken = await unless_stopped(store.engine.until_broken(), stop)
                if broken is not None:
                    raise StandaloneError(broken)
        except START_ERRORS as error:
            lost = f"the metadata is lost: run `magnetar cluster restore --from-bookies {standalone.data_dir}`"
            raise StandaloneError(
                str(error).replace(OLD_METADATA, MIXED_DIRECTORY).replace(LOST_METADATA, lost)
            ) from None
        finally:
            await parts.close_in_time()

    lifecycle.run(main)


async def _open_and_start(standalone: Standalone, parts: lifecycle.Stack) -> tuple[SqliteStore, ReadyStandalone]:
    assigned = assigned_values(BrokerSettings, standalone.settings)
    fixed = [key for key in assigned if key in FIXED_SETTINGS]
    if fixed:
        raise StandaloneError(
            f"a standalone server has its own cluster and metadata store: remove --set {fixed[0]}, or run "
            "`magnetar broker` to join another cluster"
        )
    try:
        if standalone.secure or assigned.get("tls_dir") or (standalone.data_dir / SECURITY_FOLDER).exists():
            keep_private(standalone.data_dir, "bookie*", "metadata.sqlite*", "tier")
        store = await _open_store(standalone.data_dir, parts)
        return store, await _start(standalone, store, parts)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise StandaloneError(f"cannot use {standalone.data_dir}: {reason}; choose another --data-dir") from None


async def _open_store(data_dir: Path, parts: lifecycle.Stack) -> SqliteStore:
    data_dir.mkdir(parents=True, exist_ok=True)  # noqa: ASYNC240  # before anything else runs
    if (data_dir / MOVED_FOLDER).exists() and not (data_dir / "metadata.sqlite").exists():
        raise StandaloneError(
            f"the metadata of {data_dir} has moved to a cluster's store: run `magnetar bookie` on each of its bookies' "
            "directories, or choose another --data-dir"
        )
    # The lock on the metadata file keeps a second process out. Any stored lease must therefore belong to a process that
    # has exited, and can be dropped.
    store = await SqliteStore.open(data_dir / "metadata.sqlite", drop_leases=True)
    parts.push("metadata", store.close)
    return store


def _start_reports(broker: Broker) -> Supervisor:
    reports = Supervisor(log)
    reports.keep_running(lambda: broker.traffic.run(broker.settings.id), "report to the bookies")
    reports.keep_running(broker.ensembles.run, "place segments")
    return reports


async def _start(standalone: Standalone, store: SqliteStore, parts: lifecycle.Stack) -> ReadyStandalone:
    data_dir = standalone.data_dir
    registry = new_registry()
    keyspace = Keyspace(CLUSTER)
    stamped = await _stamped_bookies(store, keyspace)
    if standalone.repair_bookie not in (None, *stamped):
        raise StandaloneError(
            f"there is no bookie {standalone.repair_bookie} to repair: name the bookie whose directory was lost, or "
            "start without --repair-bookie"
        )
    count = bookie_count(data_dir, standalone.bookies, stamped)
    hosts = _certified_hosts(standalone)
    settings = _broker_settings(standalone, count, is_secure=bool(hosts))
    await _raise_level_unless_open(standalone, settings, store, keyspace)
    bookies = await _start_bookies(standalone, count, store, keyspace, registry, parts)

    def connect(registration: BookieRegistration) -> BookieRpc:
        return bookies[registration.bookie_id].local()

    directory = BookieDirectory(store, keyspace, connect)
    await directory.start()
    parts.push("bookie directory", directory.stop)
    for bookie in bookies.values():
        workers = repair_workers(bookie, directory, store, keyspace, registry)
        workers.start()
        parts.push(f"repair by {bookie.id}", workers.stop)

    security = await _security(standalone, hosts, store, keyspace, registry, parts) if hosts else None
    settings = await with_cluster_defaults(settings, store, keyspace)
    await store_settings(store, keyspace, assigned_values(BrokerSettings, standalone.settings))
    certificate = security.certificate if security else await own_certificate("broker", settings, registry, parts)
    if security is not None:
        trust_clients(security.certificate, settings)
    copied = await with_barrier(settings, store, keyspace, directory)
    kafka = kafka_server(settings, copied, keyspace, registry, certificate)
    pulsar = pulsar_server(settings, registry, certificate, is_standalone=True)
    broker = await Broker.start(
        settings,
        copied,
        keyspace,
        directory,
        registry=registry,
        schedule_target=LateScheduleTarget,
        peer_transport=open_peer_transport,
        encrypted=certificate,
        protocols=[one for one in (kafka, pulsar) if one],
        identity_provider=await identity_provider(settings, registry, parts),
    )
    parts.push_tasks("reports", _start_reports(broker))
    broker.tasks.adopt(*parts.supervisors)
    parts.push("broker", broker.stop)
    parts.stop_s = broker.stop_s

    def problems() -> list[str]:
        return [*broker.problems(), *(problem for bookie in bookies.values() for problem in bookie.problems())]

    port = broker.ports.tls_port or broker.port
    bound_port = _start_http(standalone, broker, registry, problems, certificate, parts)
    here = _host_here(standalone.host)
    log.info("standalone is ready", version=VERSION, bookies=count)
    return ReadyStandalone(
        server=f"{here}:{port}",
        http=f"{'http' if security is None else 'https'}://{here}:{bound_port}",
        data_dir=str(data_dir),
        bookies=count,
        kafka="" if kafka is None else f"{here}:{kafka.port}",
        pulsar="" if pulsar is None else f"{'pulsar' if security is None else 'pulsar+ssl'}://{here}:{pulsar.port}",
        context="" if security is None else str(security.write_context(standalone.advertise or f"{here}:{port}")),
    )


async def _raise_level_unless_open(
    standalone: Standalone, settings: BrokerSettings, store: SqliteStore, keyspace: Keyspace
) -> None:
    """Raises the feature level, which no older server can object to, because the metadata store is in this process.

    A directory of an earlier release stays at its level while the server has open ports, so that its command line keeps
    working. For any other directory, this raises StandaloneError.
    """
    http_listen = settings.http_listen or f"{standalone.host}:{_http_port(standalone, standalone.port)}"
    is_enforced = standalone.secure or await read_mode(store, keyspace) is AccessMode.ENFORCE
    ports = open_ports(settings.model_copy(update={"http_listen": http_listen}), is_enforced=is_enforced)
    if ports:
        if not await is_being_upgraded(store, keyspace):
            raise StandaloneError(standalone_refusal(ports, standalone.port))
        log.warning(f"newer features stay disabled, because {standalone_refusal(ports, standalone.port)}")
    # A store without a cluster stays empty, because it may be the replacement of a lost one.
    if await read_instance(store, keyspace):
        await raise_level(store, keyspace, BASE_LEVEL if ports else NEWEST_LEVEL)


def _http_port(standalone: Standalone, client_port: int) -> int:
    if standalone.http_port is not None:
        return standalone.http_port
    return client_port + 1 if standalone.port else 0


def _start_http(
    standalone: Standalone,
    broker: Broker,
    registry: CollectorRegistry,
    problems: Callable[[], list[str]],
    certificate: ServerCertificate | None,
    parts: lifecycle.Stack,
) -> int:
    """Serves metrics, probes and the schema registry, and returns the port. Raises ListenError."""
    settings = broker.settings
    token_file = Path(settings.metrics_token_file) if settings.metrics_token_file else None
    scrapes = Scrapes(token_file, lambda: broker.access.is_enforced, lambda: bool(settings.isolate_tenants))
    http = HttpServer(
        registry, problems, None if certificate is None else certificate.context, scrapes, SchemaRest(lambda: broker)
    )
    port = _http_port(standalone, broker.ports.tls_port or broker.port)
    bound_port = http.start(settings.http_listen or f"{standalone.host}:{port}")
    parts.push("http", http.stop)
    return bound_port


def _certified_hosts(standalone: Standalone) -> list[str]:
    """Returns the hosts for the certificate, or none if the server is not secure. Raises StandaloneError."""
    if not standalone.secure and not (standalone.data_dir / SECURITY_FOLDER).exists():
        return []
    hosts = [split_address(standalone.advertise)[0]] if standalone.advertise else []
    if not is_every_interface(standalone.host):
        hosts.append(standalone.host)
    elif not hosts:
        raise StandaloneError(
            f"a secure server at --host {standalone.host} needs --advertise HOST:PORT: its certificate has to name the "
            "host by which clients connect"
        )
    return hosts


async def _security(
    standalone: Standalone,
    hosts: list[str],
    store: SqliteStore,
    keyspace: Keyspace,
    registry: CollectorRegistry,
    parts: lifecycle.Stack,
) -> StandaloneSecurity:
    """Starts security. Raises StandaloneError."""
    # Imported here so that servers without security need neither its libraries nor their memory.
    from magnetar.roles.standalone_security import StandaloneSecurity

    security = StandaloneSecurity(standalone.data_dir / SECURITY_FOLDER, hosts, store, keyspace)
    await security.start(registry, parts, reset=standalone.secure)
    return security


def _broker_settings(standalone: Standalone, bookies: int, *, is_secure: bool) -> BrokerSettings:
    """Derives the broker's settings from the standalone server's options. Raises SettingsError."""
    write_quorum = min(ENSEMBLE_MAX, bookies)
    listen = f"{standalone.host}:{standalone.port}"
    tls_dir = str(standalone.data_dir / SECURITY_FOLDER / "broker")
    if not is_secure:
        ports = {"listen": listen, "advertised_address": standalone.advertise}
    else:
        ports = {
            "tls_dir": tls_dir,
            "tls_listen": listen,
            "tls_advertised_address": standalone.advertise,
            "internal_listen": "127.0.0.1:0",
        }
    settings = make_settings(
        BrokerSettings,
        "broker",
        {
            "id": "broker0",
            "cluster": CLUSTER,
            **ports,
            "kafka_listen": "" if standalone.kafka_port is None else f"{standalone.host}:{standalone.kafka_port}",
            "pulsar_listen": "" if standalone.pulsar_port is None else f"{standalone.host}:{standalone.pulsar_port}",
            "ensemble_size": write_quorum,
            "write_quorum": write_quorum,
            "ack_quorum": write_quorum // 2 + 1,
            "pending_bytes": PENDING_BYTES,
            "tier_dir": str(standalone.data_dir / "tier"),
            "lease_s": STANDALONE_LEASE_S,
        },
        "--host, --port, --kafka-port, --pulsar-port or --advertise",
        standalone.settings,
    )
    if settings.ensemble_size > bookies:
        raise SettingsError(
            f"ensemble_size is larger than the number of bookies: start with --bookies {settings.ensemble_size}"
        )
    if is_secure and settings.tls_dir != tls_dir:
        raise SettingsError("a secure standalone server manages its own certificate: remove --set tls_dir")
    return settings


def _host_here(host: str) -> str:
    """Returns a host at which programs on this machine can reach a server that listens on `host`."""
    if not is_every_interface(host):
        return host
    return "[::1]" if host.startswith("[") else "127.0.0.1"


async def _start_bookies(
    standalone: Standalone,
    count: int,
    store: SqliteStore,
    keyspace: Keyspace,
    registry: CollectorRegistry,
    parts: lifecycle.Stack,
) -> dict[str, Bookie]:
    bookies = {}
    for number in range(count):
        settings = BookieSettings(
            id=f"bookie{number}",
            data_dir=standalone.data_dir / f"bookie{number}",
            cluster=CLUSTER,
            memory_bytes=BOOKIE_MEMORY_BYTES,
            lease_s=STANDALONE_LEASE_S,
        )
        copy = RocksCopyStore(settings.data_dir)
        parts.push(f"metadata copy of {settings.id}", copy.close)
        # The bookie opens no port, because the broker is in the same process.
        bookie = await Bookie.start(
            settings,
            store,
            keyspace,
            registry=registry,
            serve=False,
            replaces_lost=settings.id == standalone.repair_bookie,
            refuses_old_metadata=True,
            copy=copy,
        )
        parts.push(settings.id, bookie.stop)
        bookies[settings.id] = bookie
    return bookies


def bookie_count(data_dir: Path, requested: int | None, stamped: Iterable[str] = ()) -> int:
    """Returns how many bookies to start. Raises StandaloneError if `requested` is less than the number with data.

    Args:
        stamped: The ids of all bookies in the metadata store. A bookie whose directory was lost still counts.
    """
    names = {*(path.name for path in data_dir.iterdir()), *stamped}
    present = 1 + max((int(name[6:]) for name in names if re.fullmatch(r"bookie\d{1,3}", name)), default=-1)
    if requested is None:
        return present or 1
    if requested < present:
        raise StandaloneError(
            f"{data_dir} holds the data of {number_of(present, 'bookie')}: start with --bookies {present} or more, "
            "or choose another --data-dir"
        )
    return requested


async def _stamped_bookies(store: SqliteStore, keyspace: Keyspace) -> list[str]:
    cookies = await store.range(keyspace.cookies_prefix())
    return [keyspace.parse_cookie(item.key) for item in cookies.items]
