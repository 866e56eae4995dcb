"""Implements `magnetar cluster restore --from-bookies`, for bookies on the network or in a standalone directory."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from magnetar.bookie.metadata_copy import rebuilding
from magnetar.bookie.metadata_copy.rebuilding import Options, Progress, Rebuilt, Sources
from magnetar.bookie.metadata_copy.rocksdb import FOLDER, RocksCopyStore
from magnetar.bookie.metadata_copy.service import CopyService
from magnetar.bookie.storage.directory import DirectoryInUse, DirectoryLock
from magnetar.ledger.transport.copy_rpc import CopyRpc, GrpcCopy
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_login import EtcdUser
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.cluster.backup_task import BackupError
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.roles.metadata_backup import operator_tls, run_with_store, translating_errors
from magnetar.roles.standalone_settings import read_settings
from magnetar.rpc.channel import open_channel
from magnetar.runtime.clock import wall_clock_us

__all__ = ["Options", "Rebuilt", "cancel", "move_standalone", "rebuild", "rebuild_standalone"]


def rebuild(
    addresses: Sequence[str],
    bookies_tls_dir: str,
    url: str,
    tls_dir: str,
    user: EtcdUser | None,
    options: Options,
    progress: Progress,
) -> Rebuilt:
    """Rebuilds the metadata in the store at `url`. Raises BackupFailed."""

    async def work(store: EtcdMetadata) -> Rebuilt:
        async with _on_network(addresses, bookies_tls_dir) as sources:
            return await rebuilding.rebuild(store, sources, options, now_us=wall_clock_us(), progress=progress)

    return run_with_store(url, tls_dir, user, work)


def rebuild_standalone(data_dir: Path, options: Options, progress: Progress) -> Rebuilt:
    """Rebuilds the metadata of a standalone server that is not running. Raises BackupFailed."""

    async def run(scratch: Path) -> Rebuilt:
        file = data_dir / "metadata.sqlite"
        target = scratch / file.name if options.dry_run and not file.exists() else file
        async with _in_directory(data_dir) as sources, await SqliteStore.open(target, drop_leases=True) as store:
            alone = replace(options, has_servers=False)
            return await rebuilding.rebuild(store, sources, alone, now_us=wall_clock_us(), progress=progress)

    with translating_errors(), TemporaryDirectory(prefix="magnetar-rebuild-") as folder:
        return asyncio.run(run(Path(folder)))


def move_standalone(
    data_dir: Path, url: str, tls_dir: str, user: EtcdUser | None, options: Options, progress: Progress
) -> tuple[Rebuilt, dict[str, str]]:
    """Moves the metadata of a standalone server that is not running into the store at `url`. Raises BackupFailed.

    Also returns the server's `--set` values, unless this is a dry run.
    """

    async def work(store: EtcdMetadata) -> tuple[Rebuilt, dict[str, str]]:
        async with _in_directory(data_dir) as sources:
            leaving = replace(options, leaves_standalone=True)
            rebuilt = await rebuilding.rebuild(store, sources, leaving, now_us=wall_clock_us(), progress=progress)
            if not options.dry_run:
                _set_aside(data_dir)
            return rebuilt, await read_settings(store, Keyspace(rebuilt.backup.header.cluster))

    return run_with_store(url, tls_dir, user, work)


def _set_aside(data_dir: Path) -> None:
    """Moves the server's own store away. If a supervisor started it again, two clusters would share its bookies."""
    from magnetar.roles.standalone import MOVED_FOLDER  # It is slow to import.

    for file in sorted(data_dir.glob("metadata.sqlite*")):
        (data_dir / MOVED_FOLDER).mkdir(mode=0o700, exist_ok=True)
        file.replace(data_dir / MOVED_FOLDER / file.name)


def cancel(bookies: Sequence[str] | Path, tls_dir: str) -> dict[str, str]:
    """Lets frozen copies follow their store again. Returns the bookies that were not reached. Raises BackupFailed."""

    async def run() -> dict[str, str]:
        async with _in_directory(bookies) if isinstance(bookies, Path) else _on_network(bookies, tls_dir) as sources:
            return await rebuilding.cancel(sources)

    with translating_errors():
        return asyncio.run(run())


@asynccontextmanager
async def _on_network(addresses: Sequence[str], tls_dir: str) -> AsyncIterator[Sources]:
    tls = operator_tls(tls_dir) if tls_dir else None
    async with AsyncExitStack() as channels:

        def connect(address: str) -> CopyRpc:
            channel = open_channel(address, tls=tls)
            channels.push_async_callback(channel.close)
            return GrpcCopy(channel)

        yield Sources(addresses, connect, lambda bookie: bookie.internal_address if tls else bookie.address)


@asynccontextmanager
async def _in_directory(data_dir: Path) -> AsyncIterator[Sources]:
    async with AsyncExitStack() as opened:
        services = {}
        for directory in sorted(path.parent for path in data_dir.glob(f"bookie*/{FOLDER}")):  # noqa: ASYNC240
            try:
                opened.enter_context(closing(DirectoryLock(directory)))
            except DirectoryInUse as error:
                raise BackupError(f"the server is running: stop it first ({error})") from None
            copy = RocksCopyStore(directory)
            opened.push_async_callback(copy.close)
            services[directory.name] = CopyService(directory.name, copy)
        if not services:
            raise BackupError(
                "the directory has no bookie with a copy of the metadata: name the --data-dir of a standalone server, "
                f"or a bookie's HOST:PORT (directory=`{data_dir}`)"
            )
        yield Sources(list(services), services.__getitem__, lambda _: "")
