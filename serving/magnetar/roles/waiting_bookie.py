"""Keeps a bookie up while its cluster's metadata is lost, so that a rebuild can read its copy.

The bookie serves nothing else, and neither registers nor opens its entries. It starts normally once the store has its
cluster again. If the restore of a backup file is pending, the bookie helps to finish it.
"""

import asyncio
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass

import structlog

from magnetar.bookie.metadata_copy.pending_restore import PendingRestore
from magnetar.bookie.metadata_copy.rebuilding import is_replaceable
from magnetar.bookie.metadata_copy.rocksdb import RocksCopyStore
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.bookie.storage.directory import DirectoryInUse, DirectoryLock
from magnetar.ledger.transport.copy_rpc import CopyUnavailable
from magnetar.metadata.cluster.backup import BackupUnusable
from magnetar.metadata.cluster.backup_task import BackupError
from magnetar.metadata.model.codec import DamagedRecord, encode_text
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataError, MetadataStore, MetadataUnavailable
from magnetar.node.authorization import certificates_only
from magnetar.node.server import InternalPort, PortCertificate, serve
from magnetar.node.settings import BookieSettings
from magnetar.runtime.clock import wall_clock_us

POLL_S = 0.5
FAILED_PAUSE_S = 5.0

log = structlog.get_logger("magnetar.roles")


@dataclass(slots=True)
class Waiting:
    """Why a bookie has not started yet, and whether its copy says that access control is enforced."""

    reason: str
    is_enforced: bool = False


async def wait_for_rebuild(
    settings: BookieSettings,
    store: MetadataStore,
    keyspace: Keyspace,
    certificate: PortCertificate | None,
    waiting: Waiting,
) -> None:
    """Returns at once unless the store has lost the cluster, and the bookie has a usable copy of it.

    Raises ListenError or MetadataUnavailable.
    """
    if not await is_replaceable(store, keyspace):
        return
    async with AsyncExitStack() as stack:
        try:
            stack.enter_context(closing(DirectoryLock(settings.data_dir)))
        except DirectoryInUse, OSError:
            return  # The normal start reports it.
        copy = RocksCopyStore(settings.data_dir)
        stack.push_async_callback(copy.close)
        service = CopyService(settings.id, copy)
        status = await service.describe()
        instance_id = encode_text(status.header.instance_id)
        if status.problem or status.header.cluster != keyspace.cluster or await _has(store, keyspace, instance_id):
            return
        is_enforced = await service.is_enforced()
        address = await _serve(settings, service, certificate, is_enforced, stack)
        rebuild = f"`magnetar cluster restore --from-bookies {address} --metadata {settings.metadata}`"
        lost = (
            "the metadata store does not have this bookie's cluster: check the setting `metadata`, or if the store was "
            f"lost, run {rebuild}"
        )
        waiting.is_enforced = is_enforced
        pending = PendingRestore(store, keyspace, service, status, wall_clock_us)
        while True:
            try:
                reason, pause_s = await pending.advance() or lost, POLL_S
            except MetadataUnavailable:
                reason, pause_s = lost, POLL_S
            except (BackupError, BackupUnusable, CopyUnavailable, DamagedRecord, MetadataError, OSError) as error:
                reason = f"this bookie could not finish the restore: if no other one does, run {rebuild} ({error})"
                pause_s = FAILED_PAUSE_S
            if reason != waiting.reason:
                log.warning(reason, bookie=settings.id)
            waiting.reason = reason
            await asyncio.sleep(pause_s)
            with suppress(MetadataUnavailable):
                if await _has(store, keyspace, instance_id):
                    return


async def _has(store: MetadataStore, keyspace: Keyspace, instance_id: bytes) -> bool:
    found = await store.get(keyspace.instance())
    return found is not None and found.value == instance_id


async def _serve(
    settings: BookieSettings,
    service: CopyService,
    certificate: PortCertificate | None,
    is_enforced: bool,
    stack: AsyncExitStack,
) -> str:
    """Listens on the bookie's ports until the stack is closed, and returns the address for the rebuild."""
    services, authorizer = [service.service()], certificates_only(settings.cluster, lambda: is_enforced)
    address, per_host_max = "", settings.connections_per_host
    if settings.listen:
        plain = await serve(services, settings.listen, authorizer=authorizer, per_host_max=per_host_max)
        stack.push_async_callback(plain.stop, 0)
        address = settings.advertised_address or f"{settings.listen.rpartition(':')[0]}:{plain.port}"
    if settings.internal_listen and certificate is not None:
        port = InternalPort(settings.internal_listen, settings.internal_host, certificate)
        internal, address = await port.serve(services, authorizer, per_host_max=per_host_max)
        stack.push_async_callback(internal.stop, 0)
    return address
