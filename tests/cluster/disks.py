"""Small disks of their own for bookies, and what fills them up. Needs root."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

MIB = 1 << 20
DISK_BYTES = 512 * MIB
STEP_BYTES = 16 * MIB
LEFT_BYTES = 2 * MIB
"""Less than what is written until the bookie looks at its disk again."""

SETTINGS = {"bookie": {"memory_bytes": 32 * MIB}, "broker": {"segment_bytes": 4 * MIB}}
"""Of a cluster with such a disk."""


@contextmanager
def mounted(disk: Path) -> Iterator[Path]:
    """A disk that is memory."""
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(disk)], check=True)
    try:
        yield disk
    finally:
        subprocess.run(["umount", str(disk)], check=True)


def free_bytes(disk: Path) -> int:
    status = os.statvfs(disk)
    return status.f_bavail * status.f_frsize


@contextmanager
def filled(disk: Path, left_bytes: int) -> Iterator[None]:
    """Something else takes the room, but for so many bytes."""
    ballast = disk / "ballast"
    with ballast.open("wb") as file:
        taken = 0
        # In steps: the load takes room, too, while a large one is being made.
        while (step := min(STEP_BYTES, free_bytes(disk) - left_bytes)) > 0:
            with suppress(OSError):
                os.posix_fallocate(file.fileno(), taken, step)
                taken += step
    try:
        yield
    finally:
        ballast.unlink()
