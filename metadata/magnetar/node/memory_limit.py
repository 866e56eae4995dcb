"""Compares a server's memory settings with the limit of its container or service, which is a Linux control group."""

import os
from contextlib import suppress
from pathlib import Path, PurePosixPath

from magnetar.node.settings import MIB, BookieSettings, BrokerSettings

PROCESS_BYTES = 200 * MIB
"""The memory that a saturated broker needs in addition to what its settings allow, with BUSY_CLIENTS clients."""
BUSY_CLIENTS = 32
BUSY_CLIENT_BYTES = 4 * MIB
"""What each further client adds that publishes or reads at full speed. Most of it is in the buffers of gRPC."""
BOOKIE_PROCESS_BYTES = 100 * MIB
EMBEDDED_BOOKIE_BYTES = 64 * MIB
"""The setting `memory_bytes` of each bookie in a standalone server."""
WORKERS = "MAGNETAR_WORKERS"
"""The environment variable that tells a worker how many workers share its limit."""
MEMBERSHIP = Path("/proc/self/cgroup")
GROUPS = Path("/sys/fs/cgroup")


def memory_limit() -> int | None:
    """Returns the lowest limit of this process's control group and the groups above it, or None if there is none."""
    try:
        lines = MEMBERSHIP.read_text(errors="replace").splitlines()
    except OSError:
        return None
    limits = []
    for _, controllers, group in (line.split(":", 2) for line in lines if line.count(":") >= 2):
        if not controllers:
            root, name = GROUPS, "memory.max"
        elif "memory" in controllers.split(","):
            root, name = GROUPS / "memory", "memory.limit_in_bytes"
        else:
            continue
        # In a container, the root may be the container's own group, and the path then does not exist.
        path = PurePosixPath(group.lstrip("/"))
        for folder in (path, *path.parents):
            with suppress(OSError, ValueError):  # "max" means that there is no limit.
                limits.append(int((root / folder / name).read_text()))
    return min(limits, default=None)


def needed_bytes(settings: BookieSettings | BrokerSettings, busy_clients: int = 0) -> int:
    """Returns the memory limit that one process with these settings should have."""
    if isinstance(settings, BookieSettings):
        return settings.memory_bytes + BOOKIE_PROCESS_BYTES
    clients_bytes = max(0, busy_clients - BUSY_CLIENTS) * BUSY_CLIENT_BYTES
    return settings.cache_bytes + settings.pending_bytes + PROCESS_BYTES + clients_bytes


def memory_notices(settings: BookieSettings | BrokerSettings, embedded_bookies: int = 0) -> list[str]:
    """Returns a notice if the settings allow more memory than the limit does.

    Args:
        embedded_bookies: The number of bookies in the broker's process.
    """
    keys = "memory_bytes" if isinstance(settings, BookieSettings) else "cache_bytes and pending_bytes"
    processes = int(text) if (text := os.environ.get(WORKERS, "")).isdecimal() else 1
    needed, limit = processes * needed_bytes(settings) + embedded_bookies * EMBEDDED_BOOKIE_BYTES, memory_limit()
    if limit is None or needed <= limit:
        return []
    workers = f" for {processes} workers" if processes > 1 else ""
    return [
        f"the settings need {needed // MIB:,} MiB of memory{workers}, but the container or service is limited to "
        f"{limit // MIB:,} MiB, so the server may be killed under load: raise the limit, or lower {keys}"
    ]
