"""Implements `magnetar cluster backup` and `restore`, which connect to the metadata store rather than to a broker."""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_endpoints import is_encrypted, parse_endpoints
from magnetar.metadata.backends.etcd_login import EtcdUser
from magnetar.metadata.backends.etcd_survivor import Survivor
from magnetar.metadata.cluster import backup_task
from magnetar.metadata.cluster.backup import BackupUnusable
from magnetar.metadata.cluster.backup_task import Backup, BackupError
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.store import MetadataError, MetadataUnavailable
from magnetar.node.logs import configure_logging
from magnetar.node.settings import NAME_PATTERN
from magnetar.rpc.channel import ChannelTls
from magnetar.rpc.version import VERSION
from magnetar.runtime.clock import wall_clock_us
from magnetar.runtime.waits import Wait, reporting
from magnetar.v1.tier_pb2 import TierLocation

__all__ = ["Backup", "BackupFailed", "EtcdUser", "back_up", "check", "restore"]


class BackupFailed(Exception):
    """A backup or restore failed. The message is one line that gives the cause and the remedy."""


def back_up(file: Path, url: str, tls_dir: str, cluster: str, user: EtcdUser | None = None) -> Backup:
    """Backs up a cluster's records. An empty `cluster` selects the only one in the store. Raises BackupFailed.

    If etcd has lost its quorum, the records are read from the newest member that responds.
    """

    async def work(store: EtcdMetadata | Survivor) -> Backup:
        name, may_lag = cluster or await backup_task.only_cluster(store), isinstance(store, Survivor)
        found = await backup_task.back_up(store, name, file, version=VERSION, now_us=wall_clock_us(), may_lag=may_lag)
        return replace(found, survivor=store.endpoint) if isinstance(store, Survivor) else found

    return run_with_store(url, tls_dir, user, work, without_quorum=work)


def check(file: Path) -> Backup:
    """Verifies a backup by reading all of it. Raises BackupFailed."""
    with translating_errors():
        return backup_task.check_backup(file)


def restore(
    file: Path,
    url: str,
    tls_dir: str,
    joined: Collection[str],
    *,
    dry_run: bool,
    location: TierLocation | None = None,
    skip_archives: bool = False,
    accept_loss: bool = False,
    generation: int = 0,
    user: EtcdUser | None = None,
) -> Backup:
    """Restores a backup into an empty store. Without `accept_loss`, the bookies finish the restore when they start.

    `joined` lists the bookies that joined after the backup was taken. Raises BackupFailed.
    """

    async def work(store: EtcdMetadata) -> Backup:
        return await backup_task.restore(
            store,
            file,
            now_us=wall_clock_us(),
            joined=joined,
            dry_run=dry_run,
            location=location,
            skip_archives=skip_archives,
            is_pending=not accept_loss,
            generation=generation,
        )

    for name in joined:
        if not re.fullmatch(NAME_PATTERN, name):
            raise BackupFailed(f"this is not the id of a bookie; separate ids with commas: id=`{name}`")
    check(file)  # Check the file before waiting for the store.
    return run_with_store(url, tls_dir, user, work)


def operator_tls(tls_dir: str) -> ChannelTls:
    """Reads an operator's certificate. Raises BackupFailed."""
    from magnetar.node.tls import TlsError, channel_tls_in

    try:
        return channel_tls_in(Path(tls_dir))
    except TlsError as refused:
        raise BackupFailed(str(refused)) from None


def run_with_store[T](
    url: str,
    tls_dir: str,
    user: EtcdUser | None,
    work: Callable[[EtcdMetadata], Awaitable[T]],
    without_quorum: Callable[[Survivor], Awaitable[T]] | None = None,
) -> T:
    """Connects to the store and returns the result of `work`. Raises BackupFailed."""

    async def run() -> T:
        found = operator_tls(tls_dir) if tls_dir else None
        tls = None if found is None else lambda: found
        try:
            with reporting(lambda: Wait("a connection to the metadata store")):
                store = await EtcdMetadata.open(url, tls=tls, user=user)
        except MetadataUnavailable:
            if without_quorum is None:
                raise
            survivor = await Survivor.newest(parse_endpoints(url), tls() if tls and is_encrypted(url) else None)
            if survivor is None:
                raise
            try:
                return await without_quorum(survivor)
            finally:
                await survivor.close()
        async with store:
            return await work(store)

    configure_logging(os.environ.get("MAGNETAR_LOG", "warning"))
    with translating_errors():
        return asyncio.run(run())


@contextmanager
def translating_errors() -> Iterator[None]:
    try:
        yield
    except (BackupUnusable, BackupError, MetadataError, DamagedRecord) as refused:
        raise BackupFailed(str(refused)) from None
    except OSError as error:
        raise BackupFailed(f"{(error.strerror or str(error)).lower()} (file=`{error.filename}`)") from None
