"""The measured cluster: a running one, or one that is started for the measurement."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from magnetar.cli.bench.local_cluster import ClusterProcess, ClusterSize, local_cluster
from magnetar.cli.framework.command import CommandFailed

FOLDER_PREFIX = "magnetar-bench-"
MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs")
MOUNTS = Path("/proc/self/mountinfo")


@dataclass(frozen=True, slots=True)
class Target:
    """The cluster being measured.

    Attributes:
        servers: The addresses of its brokers.
        folder: A directory on the disk to probe.
        members: Its processes, if this command started the cluster.
    """

    servers: str
    folder: Path
    members: Sequence[ClusterProcess] = ()

    @property
    def tls(self) -> bool | None:
        """The `tls` argument for `connect`.

        It is False for a cluster started here, because certificates and tokens in the environment are meant for other
        clusters.
        """
        return False if self.members else None

    def member(self, name: str) -> ClusterProcess:
        return next(member for member in self.members if member.name == name)


@contextmanager
def target(server: str | None, size: ClusterSize, data_dir: Path) -> Iterator[Target]:
    """Provides the cluster at `server`, or a new cluster that is deleted afterwards. Raises CommandFailed."""
    if server is not None:
        check_disk(data_dir)
        yield Target(server, data_dir)
        return
    with _folder(data_dir) as folder, local_cluster(folder, size) as cluster:
        yield Target(cluster.servers, folder, cluster.members)


@contextmanager
def _folder(data_dir: Path) -> Iterator[Path]:
    """Provides a locked directory on a disk and deletes it afterwards.

    A running benchmark holds the lock on its directory, so any unlocked directory was left by a killed run, and is
    deleted first.
    """
    import fcntl  # Imported here, because `magnetar --help` loads this module on Windows too.

    try:
        check_disk(data_dir)
        for old in data_dir.glob(FOLDER_PREFIX + "*"):
            with suppress(OSError):  # The directory is locked by a running benchmark, or belongs to another user.
                _remove_unless_used(old)
        folder = Path(tempfile.mkdtemp(prefix=FOLDER_PREFIX, dir=data_dir))
        lock = os.open(folder, os.O_RDONLY)
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise CommandFailed(f"cannot use {data_dir}: {reason}; choose another --data-dir") from None
    fcntl.flock(lock, fcntl.LOCK_EX)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        os.close(lock)


def _remove_unless_used(folder: Path) -> None:
    import fcntl

    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # Keep an empty directory, because another run may have just created it and be about to lock it.
        if any(folder.iterdir()):
            shutil.rmtree(folder, ignore_errors=True)
    finally:
        os.close(lock)


def check_disk(folder: Path) -> None:
    """Raises CommandFailed if the folder is in memory, where an fsync costs nothing."""
    kind = file_system(folder)
    if kind in MEMORY_FILE_SYSTEMS:
        raise CommandFailed(
            f"{folder} is in memory ({kind}), where an fsync costs nothing: choose a --data-dir on a disk"
        )


def file_system(folder: Path) -> str:
    """Returns the folder's file system type, or an empty string if it is not among this process's mounts."""
    device = os.stat(folder).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    for line in MOUNTS.read_text().splitlines():
        mount, _, rest = line.partition(" - ")
        if mount.split()[2] == number:
            return rest.split()[0]
    return ""
