"""The broker role: a broker in its own process, which uses bookies in other processes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from prometheus_client import CollectorRegistry

from magnetar.broker.broker import Broker
from magnetar.broker_api.network.isolation import CHECK_S, Isolation
from magnetar.http_api.schemas import SchemaRest
from magnetar.ledger.barrier import BarrierStore
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.transport.probe import keep_confirming
from magnetar.metadata.cluster.instance import read_instance
from magnetar.metadata.cluster.last_seen import LastSeenRecords
from magnetar.metadata.cluster.restore_watch import RestoreWatch
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.node.audit import AuditFileError
from magnetar.node.lifecycle import RELEASE_MEMORY_S, Stack, release_free_memory
from magnetar.node.settings import BrokerSettings
from magnetar.node.settings_loading import SettingsError
from magnetar.node.telemetry import new_registry
from magnetar.roles.connections import RackTraffic, bookie_directory
from magnetar.roles.identity_provider import identity_provider
from magnetar.roles.last_seen import keep_last_seen
from magnetar.roles.late_imports import LateScheduleTarget, open_peer_transport
from magnetar.roles.own_certificate import own_certificate
from magnetar.roles.private_files import keep_private
from magnetar.roles.process import Ready, join, replacement_of, run_role, start_http, with_cluster_defaults
from magnetar.roles.standalone_settings import with_standalone_settings
from magnetar.runtime.supervisor import Supervisor

if TYPE_CHECKING:
    from magnetar.kafka.server import KafkaServer
    from magnetar.node.tls import ServerCertificate
    from magnetar.pulsar.server import PulsarServer


def run_broker(settings: BrokerSettings, on_ready: Callable[[Ready], None]) -> None:
    """Runs a broker until SIGINT or SIGTERM. If the broker cannot start, stops everything and raises RoleError."""

    restores = RestoreWatch()

    async def start(parts: Stack) -> Ready:
        return await _start(settings, parts, restores)

    run_role(settings, start, on_ready, (AuditFileError, SettingsError), restores.until_restored)


def _start_probes(broker: Broker, bookies: Bookies) -> Supervisor:
    probes, broker_id = Supervisor(structlog.get_logger("magnetar.ledger")), broker.settings.id
    probes.keep_running(lambda: keep_confirming(bookies, broker_id), "probe the bookies")
    probes.keep_running(lambda: broker.traffic.run(broker_id), "report to the bookies")
    probes.keep_running(broker.ensembles.run, "place segments")
    return probes


async def _start(settings: BrokerSettings, parts: Stack, restores: RestoreWatch) -> Ready:
    registry = new_registry()
    started: list[Broker] = []
    isolation: list[Isolation] = []

    def problems() -> list[str]:
        return started[0].problems() if started else [f"broker {settings.id} is starting"]

    certificate = await own_certificate("broker", settings, registry, parts)
    if certificate is not None and settings.tier_dir:
        keep_private(Path(settings.tier_dir), "*")
    context = None if certificate is None else certificate.context
    http = start_http(
        settings,
        registry,
        problems,
        parts,
        context,
        # Until the broker knows the cluster's settings, it assumes the strictest ones that its ports allow.
        lambda: started[0].access.is_enforced if started else bool(settings.internal_listen),
        SchemaRest(lambda: started[0] if started else None),
        isolates_tenants=lambda: not started or bool(started[0].settings.isolate_tenants),
        # In an outage of the metadata store, open topics keep working, and no other broker would serve clients better.
        client_problems=lambda: [] if isolation and isolation[0].is_outage else problems(),
    )
    tls = None if certificate is None else certificate.channel_tls
    store, keyspace = await join(settings, parts, tls)
    await _wait_for_dns(settings, store, keyspace)
    await restores.start(store, keyspace, replacement_of(store, settings, tls))
    settings = await with_cluster_defaults(await with_standalone_settings(settings, store, keyspace), store, keyspace)
    traffic = RackTraffic(settings.rack, registry)
    directory = await bookie_directory(
        settings.cluster, store, keyspace, parts, tls if settings.internal_listen else None, traffic
    )
    store = await with_barrier(settings, store, keyspace, directory)
    kafka = kafka_server(settings, store, keyspace, registry, certificate)
    pulsar = pulsar_server(settings, registry, certificate, cluster_id=await read_instance(store, keyspace))
    broker = await Broker.start(
        settings,
        store,
        keyspace,
        directory,
        registry=registry,
        http_address=http,
        schedule_target=LateScheduleTarget,
        peer_transport=open_peer_transport,
        encrypted=certificate,
        protocols=[one for one in (kafka, pulsar) if one],
        identity_provider=await identity_provider(settings, registry, parts),
    )
    parts.push_tasks("probes", _start_probes(broker, directory))
    broker.tasks.adopt(*parts.supervisors)
    parts.push("broker", broker.stop)
    parts.stop_s = broker.stop_s
    await keep_last_seen(broker, LastSeenRecords(store, keyspace), parts)
    started.append(broker)
    isolation.append(Isolation(broker.api))
    broker.tasks.every(CHECK_S, isolation[0].ask_peers, "check whether new clients should use other brokers")
    broker.tasks.every(RELEASE_MEMORY_S, release_free_memory, "return free memory to the operating system")
    return Ready(
        "broker",
        settings.id,
        broker.address,
        http,
        settings.cluster,
        broker.tls_address,
        "" if kafka is None else kafka.address,
        "" if pulsar is None else pulsar.address,
    )


async def _wait_for_dns(settings: BrokerSettings, store: MetadataStore, keyspace: Keyspace) -> None:
    """Waits for `join_delay_s`, or until no other broker is registered.

    A registered broker gets new and orphaned shards at once, and their clients would wait until DNS has its address.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + settings.join_delay_s
    while now() < deadline:
        with suppress(MetadataUnavailable):
            registered = await store.range(keyspace.brokers_prefix(), limit=2)
            if all(keyspace.parse_broker(one.key) == settings.id for one in registered.items):
                return
        await asyncio.sleep(min(CHECK_S, deadline - now()))


async def with_barrier(
    settings: BrokerSettings, store: MetadataStore, keyspace: Keyspace, bookies: Bookies
) -> MetadataStore:
    """Returns the store through which a broker waits until bookies have copied its changes."""
    copied = BarrierStore(store, keyspace, bookies, settings.ack_quorum)
    await copied.start()
    return copied


def kafka_server(
    settings: BrokerSettings,
    store: MetadataStore,
    keyspace: Keyspace,
    registry: CollectorRegistry,
    certificate: ServerCertificate | None,
) -> KafkaServer | None:
    """Returns the broker's Kafka server, or None if the settings configure no Kafka port."""
    if not settings.kafka_listen:
        return None
    # Imported here to save memory in brokers that have no Kafka port.
    from magnetar.kafka.server import KafkaServer

    return KafkaServer(store, keyspace, registry, None if certificate is None else certificate.login_context)


def pulsar_server(
    settings: BrokerSettings,
    registry: CollectorRegistry,
    certificate: ServerCertificate | None,
    *,
    cluster_id: str = "",
    is_standalone: bool = False,
) -> PulsarServer | None:
    """Like `kafka_server`, for Pulsar's clients."""
    if not settings.pulsar_listen:
        return None
    from magnetar.pulsar.server import PulsarServer

    return PulsarServer(registry, certificate, cluster_id=cluster_id, is_standalone=is_standalone)
