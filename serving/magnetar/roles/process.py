"""What all role processes share: settings, signals, HTTP, joining a cluster, and the order of start and stop."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import structlog
from prometheus_client import CollectorRegistry

from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import NoMetadataStore
from magnetar.metadata.cluster.access_mode import read_mode
from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, MetadataUnavailable
from magnetar.node import lifecycle
from magnetar.node.http_api import HttpApi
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
    is_loopback,
)
from magnetar.node.settings_loading import Loaded, SettingsError, load_settings
from magnetar.node.telemetry import HttpServer, configure_logging
from magnetar.rpc.address import split_address
from magnetar.rpc.channel import ChannelTls

__all__ = ["SETTINGS", "Ready", "RoleError", "SettingsError", "exposed", "load", "run_role"]

METADATA_WAIT_S_MIN = 1.0
NAME_ANOTHER = "set its address with --set metadata=etcd://HOST:PORT"

SETTINGS: dict[str, type[Listening]] = {
    "metadata": MetadataSettings,
    "bookie": BookieSettings,
    "broker": BrokerSettings,
}

log = structlog.get_logger("magnetar.roles")
T = TypeVar("T")


class RoleError(Exception):
    """The role cannot start, or did not end cleanly; the message is one line with cause and remedy."""


@dataclass(frozen=True, slots=True)
class Ready:
    """The addresses of a role that has started; printed once. `is_enforced`: it refuses what no grant allows."""

    role: str
    id: str
    address: str
    http: str
    cluster: str
    tls_address: str = ""
    kafka: str = ""
    is_enforced: bool = False


async def never() -> str:
    """For a role that only a signal ends."""
    await asyncio.get_running_loop().create_future()
    raise AssertionError("the future has no result")


def load(role: str, assignments: list[str], file: Path | None) -> Loaded[Any]:
    """The settings of a role, from command line, environment and file. Raises SettingsError."""
    return load_settings(SETTINGS[role], role, assignments=assignments, file=file, environment=os.environ)


def run_role(
    settings: Listening,
    start: Callable[[lifecycle.Stack], Coroutine[Any, Any, Ready]],
    on_ready: Callable[[Ready], None],
    refusals: tuple[type[Exception], ...] = (),
    until_broken: Callable[[], Coroutine[Any, Any, str]] = never,
) -> None:
    """Runs until SIGINT or SIGTERM, also during the start; a second signal ends the process at once.

    until_broken   returns why the started role cannot continue; the process ends then, and its supervisor restarts it
    Raises RoleError, with everything stopped, when the role cannot start or cannot continue.
    """
    configure_logging(os.environ.get("MAGNETAR_LOG", "warning"))
    _check_reachable(settings)
    expected: tuple[type[Exception], ...] = (MetadataError, DamagedRecord, ListenError, IdInUse, *refusals)

    async def main(stop: asyncio.Event) -> None:
        parts = lifecycle.Stack()
        try:
            ready = await unless_stopped(start(parts), stop)
            if ready is not None:
                on_ready(ready)
                broken = await unless_stopped(until_broken(), stop)
                if broken is not None:
                    raise RoleError(broken)
        except expected as refusal:
            raise RoleError(str(refusal)) from None
        finally:
            await parts.close_in_time()

    lifecycle.run(main)


async def unless_stopped(work: Coroutine[Any, Any, T], stop: asyncio.Event) -> T | None:
    """The result of `work`; None if the process was stopped before it was done."""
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
            "a server that listens on every interface needs an address to advertise: "
            f"set it with --set advertised_address=HOST:PORT listen=`{settings.listen}`"
        )
    if isinstance(settings, BrokerSettings) and settings.kafka_listen and is_every_interface(settings.kafka_host):
        raise RoleError(
            "Kafka clients need an address that they can connect to: "
            f"set it with --set kafka_advertised_address=HOST:PORT kafka_listen=`{settings.kafka_listen}`"
        )


def exposed(settings: Listening, is_enforced: bool) -> list[str]:
    """The addresses by which other hosts can use the role without a token or certificate."""
    ports = [getattr(settings, key, "") for key in ("listen", "tls_listen", "kafka_listen")]
    if is_enforced or not any(ports):
        return []
    listening = (*ports, settings.http_address)
    return [address for address in listening if address and not is_loopback(split_address(address)[0])]


def start_http(
    settings: Listening,
    registry: CollectorRegistry,
    problems: Callable[[], list[str]],
    parts: lifecycle.Stack,
    tls: Callable[[], ssl.SSLContext] | None = None,
    is_enforced: Callable[[], bool] = lambda: False,
    api: HttpApi | None = None,
    rollout_problems: Callable[[], list[str]] | None = None,
) -> str:
    """Serves /metrics, /livez and /readyz, and returns the address for others. Raises ListenError.

    is_enforced   whether access is: then metrics are not sent in plain text
    api           answers further paths
    rollout_problems   why the next process must not be restarted yet; None: as `problems`
    """
    token_file = Path(settings.metrics_token_file) if settings.metrics_token_file else None
    http = HttpServer(registry, problems, tls, Scrapes(token_file, is_enforced), api, rollout_problems)
    port = http.start(settings.http_address)
    parts.push("http", http.stop)
    return http_for_others(settings, port)


def http_for_others(settings: Listening, port: int) -> str:
    """The address for HTTP that other hosts can use: never "every interface"."""
    host = split_address(settings.http_address)[0]
    if is_every_interface(host):
        host = split_address(settings.advertised_address or settings.service_listen)[0]
    return f"{host}:{port}"


async def join(
    settings: Joining, parts: lifecycle.Stack, tls: Callable[[], ChannelTls] | None = None
) -> tuple[MetadataStore, Keyspace]:
    """Connects to the metadata store; returns it and the keyspace of this cluster. `tls`: for `etcds://`.

    Raises RoleError when the store does not answer in time, MetadataError when it holds another cluster.
    """
    keyspace = Keyspace(settings.cluster)
    try:
        open_s = max(settings.metadata_wait_s, METADATA_WAIT_S_MIN)
        store = await EtcdMetadata.open(settings.metadata, open_s=open_s, tls=tls, known_key=keyspace.instance())
    except MetadataUnavailable as error:
        raise RoleError(f"{error}; start one with `magnetar metadata`, or {NAME_ANOTHER}") from None
    except NoMetadataStore as error:
        raise RoleError(f"{error}; {NAME_ANOTHER}") from None
    parts.push("metadata", store.close)
    is_secure = bool(settings.internal_listen)
    await join_cluster(store, keyspace, new_cluster=settings.new_cluster, is_secure=is_secure)
    if not is_secure and await read_mode(store, keyspace) is AccessMode.ENFORCE:
        raise RoleError(
            "this cluster enforces access, so its servers call each other by TLS only: set internal_listen and tls_dir "
            f"cluster=`{settings.cluster}`"
        )
    return store, keyspace
