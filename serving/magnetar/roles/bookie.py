"""The bookie role: a storage node in a process of its own."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.group_commit import die
from magnetar.bookie.metadata_copy.rocksdb import RocksCopyStore
from magnetar.bookie.storage.cookies import BookieStartError
from magnetar.bookie.storage.failure_file import check_no_failure, noting
from magnetar.catalog.placement import read_promises
from magnetar.ledger.transport.bookie_directory import BookieDirectory
from magnetar.metadata.cluster.access_mode import FollowedMode
from magnetar.metadata.cluster.restore_watch import RestoreWatch
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Authorizer, certificates_only
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BookieSettings
from magnetar.node.telemetry import new_registry
from magnetar.repair.reachability import Reachability
from magnetar.repair.replicator import Replicator
from magnetar.repair.workers import RepairWorkers
from magnetar.roles.connections import RackTraffic, bookie_directory
from magnetar.roles.own_certificate import own_certificate
from magnetar.roles.private_files import keep_private
from magnetar.roles.process import (
    Ready,
    RoleError,
    check_open_ports,
    join,
    replacement_of,
    run_role,
    start_http,
    wait_for_cluster,
)
from magnetar.roles.segment_lifetimes import segment_lifetimes
from magnetar.roles.waiting_bookie import Waiting, wait_for_rebuild

if TYPE_CHECKING:
    from magnetar.node.tls import ServerCertificate


def run_bookie(settings: BookieSettings, on_ready: Callable[[Ready], None], repair_bookie: str | None = None) -> None:
    """Runs a bookie until SIGINT or SIGTERM.

    Args:
        repair_bookie: This bookie's id, if its directory was lost. The bookie may then start empty, because other
            bookies have its data.

    Raises:
        RoleError: The bookie cannot start. Everything has been stopped.
    """

    restores = RestoreWatch()

    async def start(parts: Stack) -> Ready:
        _keep_files_private(settings)
        return await _start(settings, repair_bookie, parts, restores)

    run_role(settings, start, on_ready, (BookieStartError,), restores.until_restored)


def _keep_files_private(settings: BookieSettings) -> None:
    if settings.tls_dir:
        keep_private(settings.data_dir, "*")
        if settings.wal_dir:
            keep_private(Path(settings.wal_dir), "*")


async def _start(settings: BookieSettings, repair_bookie: str | None, parts: Stack, restores: RestoreWatch) -> Ready:
    if repair_bookie not in (None, settings.id):
        raise RoleError(
            f"--repair-bookie names another bookie: give it the id of the bookie that you start (id=`{settings.id}` "
            f"repair_bookie=`{repair_bookie}`)"
        )
    registry = new_registry()
    failure_file = Path(settings.failure_file) if settings.failure_file else None
    if failure_file is not None:
        check_no_failure(failure_file)
    started: list[Bookie] = []
    repairing: list[Replicator | Reachability] = []

    waiting = Waiting(f"bookie {settings.id} is starting")

    def problems() -> list[str]:
        return started[0].problems() if started else [waiting.reason]

    def rollout_problems() -> list[str]:
        if not repairing:
            return [waiting.reason]
        gaps = ["the bookie lost entries and has not yet determined which ones"] if started[0].unknown_below else []
        return [*started[0].rollout_problems(), *gaps, *(one for part in repairing for one in part.rollout_problems())]

    certificate = await own_certificate("bookie", settings, registry, parts)
    modes: list[FollowedMode] = []
    context = None if certificate is None else certificate.context
    http = start_http(
        settings,
        registry,
        problems,
        parts,
        context,
        lambda: modes[0].is_enforced if modes else waiting.is_enforced,
        rollout_problems=rollout_problems,
    )
    tls = None if certificate is None else certificate.channel_tls
    store, keyspace = await _join(settings, repair_bookie, parts, certificate, waiting)
    await restores.start(store, keyspace, replacement_of(store, settings, tls))
    modes.append(FollowedMode(store, keyspace))
    authorizer = await _authorizer(settings.cluster, modes[0], parts)
    copy = RocksCopyStore(settings.data_dir)
    parts.push("metadata copy", copy.close)
    bookie = await Bookie.start(
        settings,
        store,
        keyspace,
        registry=registry,
        http_address=http,
        certificate=certificate,
        authorizer=authorizer,
        die=die if failure_file is None else noting(failure_file, die),
        replaces_lost=repair_bookie is not None,
        refuses_old_metadata=True,
        copy=copy,
    )
    parts.push("bookie", bookie.stop)
    started.append(bookie)
    traffic = RackTraffic(settings.rack, registry)
    directory = await bookie_directory(
        settings.cluster, store, keyspace, parts, tls if settings.internal_listen else None, traffic
    )
    reachability = await follow_reachability(bookie, store, keyspace)
    parts.push("reachability", reachability.close)
    workers = repair_workers(bookie, directory, store, keyspace, registry, reachability)
    workers.tasks.adopt(*parts.supervisors)
    workers.start()
    repairing.extend((workers.replicator, reachability))
    parts.push("repair", workers.stop)
    return Ready("bookie", settings.id, bookie.address, http, settings.cluster)


async def _join(
    settings: BookieSettings,
    repair_bookie: str | None,
    parts: Stack,
    certificate: ServerCertificate | None,
    waiting: Waiting,
) -> tuple[MetadataStore, Keyspace]:
    """Joins the cluster. A bookie that has run before never creates one, and waits if its cluster is lost."""
    has_run = os.path.isdir(settings.data_dir / "store")  # noqa: ASYNC240
    tls = None if certificate is None else certificate.channel_tls
    store, keyspace = await join(settings, parts, tls, may_create=not has_run)
    if has_run:
        await wait_for_rebuild(settings, store, keyspace, certificate, waiting)
        await wait_for_cluster(settings, store, keyspace)
        await check_open_ports(settings, store, keyspace)
    if repair_bookie is not None and await store.get(keyspace.cookie(repair_bookie)) is None:
        raise RoleError(f"there is no bookie {repair_bookie} to repair: start it without --repair-bookie")
    return store, keyspace


async def follow_reachability(bookie: Bookie, store: MetadataStore, keyspace: Keyspace) -> Reachability:
    """Starts to track which brokers reach the bookie. The caller must close the result."""
    reachability = Reachability(store, keyspace)
    bookie.handlers.on_reached, bookie.unreached_by = reachability.confirm, reachability.unreached_by
    bookie.pacer.brokers = reachability.brokers
    await reachability.start()
    return reachability


def repair_workers(
    bookie: Bookie,
    directory: BookieDirectory,
    store: MetadataStore,
    keyspace: Keyspace,
    registry: CollectorRegistry,
    reachability: Reachability | None = None,
) -> RepairWorkers:
    """Creates the repair workers of a registered bookie. The caller must start them."""
    workers = RepairWorkers(
        bookie.id,
        bookie.local(),
        directory,
        store,
        keyspace,
        registry,
        unknown_below=bookie.unknown_below,
        note_gaps=bookie.note_gaps,
        displaced=lambda: bookie.collector.displaced,
        found_elsewhere=bookie.collector.found_elsewhere,
        room=bookie.room_bytes,
        priority=bookie.priority,
        lifetimes=lambda: segment_lifetimes(store, keyspace),
        promises=lambda: read_promises(store, keyspace),
        reachability=reachability,
        pacer=bookie.pacer,
        scrub_position=bookie.scrub_position,
    )
    bookie.failing_tasks = workers.tasks.problems
    bookie.is_refilling = workers.replicator.is_refilling
    return workers


async def _authorizer(cluster: str, mode: FollowedMode, parts: Stack) -> Authorizer:
    """Returns an authorizer that admits only servers with a certificate while access control is enforced."""
    authorizer = certificates_only(cluster, lambda: mode.is_enforced)
    mode.changed = authorizer.check_streams
    await mode.start()
    parts.push("access mode", mode.close)
    return authorizer
