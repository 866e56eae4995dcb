"""What all role processes share: settings, signals, HTTP, joining a cluster, and the order of start and stop."""

import asyncio
import os
import ssl
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import structlog
from prometheus_client import CollectorRegistry

from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import NoMetadataStore
from magnetar.metadata.backends.etcd_login import EtcdUser
from magnetar.metadata.cluster.access_mode import read_mode
from magnetar.metadata.cluster.instance import isolates_tenants_by_default, join_cluster, reason_to_wait
from magnetar.metadata.cluster.restore_watch import RESTORING, OpenReplacement
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.levels import BASE_LEVEL, NEWEST_LEVEL
from magnetar.metadata.store import MetadataError, MetadataStore, MetadataUnavailable
from magnetar.node import lifecycle
from magnetar.node.logs import configure_server_logging
from magnetar.node.registration import IdInUse
from magnetar.node.rpc import ListenError
from magnetar.node.scrapes import Scrapes
from magnetar.node.settings import (
    BookieSettings,
    BrokerSettings,
    Joining,
    Listening,
    MetadataSettings,
    is_every_interface,
)
from magnetar.node.settings_loading import Loaded, SettingsError, load_settings
from magnetar.node.telemetry import HttpApi, HttpServer
from magnetar.roles.open_ports import member_refusal
from magnetar.rpc.address import split_address
from magnetar.rpc.channel import ChannelTls

__all__ = ["SETTINGS", "Ready", "RoleError", "SettingsError", "load", "run_role"]

METADATA_WAIT_S_MIN = 1.0
RESTORED_STOP_S = 2.0
CLUSTER_POLL_S = 0.5
NAME_ANOTHER = "set its address with --set metadata=etcd://HOST:PORT"

SETTINGS: dict[str, type[Listening]] = {
    "metadata": MetadataSettings,
    "bookie": BookieSettings,
    "broker": BrokerSettings,
}

log = structlog.get_logger("magnetar.roles")


class RoleError(Exception):
    """The role cannot start or did not exit cleanly. The message is one line that gives the cause and the remedy."""


@dataclass(frozen=True, slots=True)
class Ready:
    """The addresses of a role that has started, which are printed once."""

    role: str
    id: str
    address: str
    http: str
    cluster: str
    tls_address: str = ""
    kafka: str = ""
    pulsar: str = ""


async def never() -> str:
    """Never returns. This is the default `until_broken`, for a role that stops only on a signal."""
    await asyncio.get_running_loop().create_future()
    raise AssertionError("the future has no result")


def load(role: str, assignments: list[str], file: Path | None) -> Loaded[Any]:
    """Loads a role's settings from the command line, the environment and the file. Raises SettingsError."""
    return load_settings(SETTINGS[role], role, assignments=assignments, file=file, environment=os.environ)


def run_role(
    settings: Listening,
    start: Callable[[lifecycle.Stack], Coroutine[Any, Any, Ready]],
    on_ready: Callable[[Ready], None],
    start_errors: tuple[type[Exception], ...] = (),
    until_broken: Callable[[], Coroutine[Any, Any, str]] = never,
) -> None:
    """Runs a role until SIGINT or SIGTERM, which also interrupt startup. A second signal exits immediately.

    Args:
        until_broken: Waits until the started role cannot continue, and returns the reason. The process then exits, and
            its supervisor restarts it.

    Raises:
        RoleError: The role cannot start or cannot continue. Everything has been stopped.
    """
    configure_server_logging()
    _check_reachable(settings)
    expected: tuple[type[Exception], ...] = (MetadataError, DamagedRecord, ListenError, IdInUse, *start_errors)

    async def main(stop: asyncio.Event) -> None:
        parts = lifecycle.Stack()
        try:
            ready = await unless_stopped(start(parts), stop)
            if ready is not None:
                on_ready(ready)
                broken = await unless_stopped(until_broken(), stop)
                if broken == RESTORING:
                    parts.stop_s = lambda: RESTORED_STOP_S  # There is no store in which shards could be handed off.
                if broken is not None:
                    raise RoleError(broken)
        except expected as error:
            raise RoleError(str(error)) from None
        finally:
            await parts.close_in_time()

    lifecycle.run(main)


async def unless_stopped[T](work: Coroutine[Any, Any, T], stop: asyncio.Event) -> T | None:
    """Returns the result of `work`, or None if the process was told to stop before the work finished."""
    working = asyncio.create_task(work, name="start or run")
    stopping = asyncio.create_task(stop.wait(), name="wait for a signal")
    try:
        await asyncio.wait({working, stopping}, return_when=asyncio.FIRST_COMPLETED)
        return await working if working.done() else None
    finally:
        stopping.cancel()
        working.cancel()
        await asyncio.wait({working, stopping})


def _check_reachable(settings: Listening) -> None:
    if is_every_interface(split_address(settings.service_listen)[0]) and not settings.advertised_address:
        raise RoleError(
            "a server that listens on every interface needs an address to advertise: set it with --set "
            f"advertised_address=HOST:PORT (listen=`{settings.listen}`)"
        )
    if isinstance(settings, BrokerSettings) and settings.kafka_listen and is_every_interface(settings.kafka_host):
        raise RoleError(
            "Kafka clients need an address that they can connect to: set it with --set "
            f"kafka_advertised_address=HOST:PORT (kafka_listen=`{settings.kafka_listen}`)"
        )
    for listener in (
        settings.all_kafka_listeners if isinstance(settings, BrokerSettings) and settings.kafka_listen else ()
    ):
        if is_every_interface(listener.host):
            raise RoleError(
                "Kafka clients need an address that they can connect to: set it with --set "
                f"kafka_advertised_listeners={listener.name}://HOST:PORT (listen=`{listener.listen}`)"
            )
    if isinstance(settings, BrokerSettings) and settings.pulsar_listen and is_every_interface(settings.pulsar_host):
        raise RoleError(
            "Pulsar clients need an address that they can connect to: set it with --set "
            f"pulsar_advertised_address=HOST:PORT (pulsar_listen=`{settings.pulsar_listen}`)"
        )


def start_http(
    settings: Listening,
    registry: CollectorRegistry,
    problems: Callable[[], list[str]],
    parts: lifecycle.Stack,
    tls: Callable[[], ssl.SSLContext] | None = None,
    is_enforced: Callable[[], bool] = lambda: False,
    api: HttpApi | None = None,
    rollout_problems: Callable[[], list[str]] | None = None,
    isolates_tenants: Callable[[], bool] = lambda: False,
    client_problems: Callable[[], list[str]] | None = None,
) -> str:
    """Serves /metrics, /livez and /readyz, and returns the address to advertise. Raises ListenError.

    Args:
        is_enforced: Returns whether access control is enforced, in which case metrics are not sent in plaintext.
        api: Handles additional paths.
        rollout_problems: Returns why the next process of a rolling restart must not be restarted yet. Defaults to
            `problems`.
        isolates_tenants: Returns whether scrapes without a token must not see the names of topics.
        client_problems: Returns why new clients should use another process. Defaults to `problems`.
    """
    token_file = Path(settings.metrics_token_file) if settings.metrics_token_file else None
    scrapes = Scrapes(token_file, is_enforced, isolates_tenants)
    http = HttpServer(registry, problems, tls, scrapes, api, rollout_problems, client_problems)
    port = http.start(settings.http_address)
    parts.push("http", http.stop)
    return http_for_others(settings, port)


def http_for_others(settings: Listening, port: int) -> str:
    """Returns the HTTP address that other hosts can use, which is never a wildcard address."""
    host = split_address(settings.http_address)[0]
    if is_every_interface(host):
        host = split_address(settings.advertised_address or settings.service_listen)[0]
    return f"{host}:{port}"


async def join(
    settings: Joining, parts: lifecycle.Stack, tls: Callable[[], ChannelTls] | None = None, *, may_create: bool = True
) -> tuple[MetadataStore, Keyspace]:
    """Connects to the metadata store, and returns the store and this cluster's keyspace.

    `tls` is used for `etcds://` addresses. Raises RoleError if the store does not respond in time, or MetadataError if
    it holds another cluster.
    """
    keyspace = Keyspace(settings.cluster)
    try:
        store = await _open_store(settings, max(settings.metadata_wait_s, METADATA_WAIT_S_MIN), tls)
    except MetadataUnavailable as error:
        raise RoleError(f"{error}; start one with `magnetar metadata`, or {NAME_ANOTHER}") from None
    except NoMetadataStore as error:
        raise RoleError(f"{error}; {NAME_ANOTHER}") from None
    parts.push("metadata", store.close)
    is_secure = bool(settings.internal_listen)
    if may_create:
        await wait_for_cluster(settings, store, keyspace)
        # A server that is refused must not leave a cluster without access control behind.
        await check_open_ports(settings, store, keyspace)
    instance = await join_cluster(
        store, keyspace, new_cluster=settings.new_cluster, is_secure=is_secure, may_create=may_create
    )
    if instance:
        await check_open_ports(settings, store, keyspace)
    if not is_secure and await read_mode(store, keyspace) is AccessMode.ENFORCE:
        raise RoleError(
            "this cluster enforces access control, so its servers call each other only over TLS: set internal_listen "
            f"and tls_dir (cluster=`{settings.cluster}`)"
        )
    return store, keyspace


async def wait_for_cluster(settings: Joining, store: MetadataStore, keyspace: Keyspace) -> None:
    """Waits while the cluster is being restored, or has yet to leave a standalone server. Raises MetadataError."""
    logged = ""
    while reason := await reason_to_wait(store, keyspace, new_cluster=settings.new_cluster):
        if reason != logged:
            log.warning(f"this server waits, because {reason}")
        logged = reason
        await asyncio.sleep(CLUSTER_POLL_S)


async def check_open_ports(settings: Joining, store: MetadataStore, keyspace: Keyspace) -> None:
    """Raises RoleError if the server would let other hosts in without TLS and a login."""
    if refusal := await member_refusal(settings, store, keyspace):
        raise RoleError(refusal)


async def _open_store(settings: Joining, open_s: float, tls: Callable[[], ChannelTls] | None) -> EtcdMetadata:
    user = EtcdUser(settings.metadata_user, Path(settings.metadata_password_file)) if settings.metadata_user else None
    known_key = Keyspace(settings.cluster).instance()
    return await EtcdMetadata.open(settings.metadata, open_s=open_s, tls=tls, known_key=known_key, user=user)


def replacement_of(store: MetadataStore, settings: Joining, tls: Callable[[], ChannelTls] | None) -> OpenReplacement:
    """Returns the function with which a `RestoreWatch` reads a store that has replaced the one that `join` opened."""

    async def open_replacement() -> MetadataStore | None:
        may_be_replaced = isinstance(store, EtcdMetadata) and store.may_be_replaced
        return await _open_store(settings, METADATA_WAIT_S_MIN, tls) if may_be_replaced else None

    return open_replacement


async def with_cluster_defaults(settings: BrokerSettings, store: MetadataStore, keyspace: Keyspace) -> BrokerSettings:
    """Fills in `isolate_tenants`, whose default depends on the version that created the cluster."""
    if settings.isolate_tenants is not None:
        return settings
    return settings.model_copy(update={"isolate_tenants": await isolates_tenants_by_default(store, keyspace)})


def level_notices(level: int) -> list[str]:
    """Returns what the first start of this version changes in a cluster at this feature level."""
    if level >= BASE_LEVEL:
        return []
    return [
        f"the first server of this version raises the feature level from {level} to {BASE_LEVEL}, which ends "
        "downgrades to versions before 0.6.0 and lets automatic balancing add missing copies: read the upgrade guide"
    ]


def level_blocker(level: int, possible_level: int) -> list[str]:
    """Returns the reasons why this version must not run at this feature level, or an empty list if it may."""
    if possible_level < BASE_LEVEL:
        return ["some servers run a version before 0.6.0 (see `magnetar cluster level`): upgrade them to 0.6.0 first"]
    if level <= NEWEST_LEVEL:
        return []
    return [
        f"the cluster's feature level is {level}, but this version supports only up to {NEWEST_LEVEL}: the level "
        "cannot be lowered, so install a newer version"
    ]
