"""Measures the resources that must level off."""

import os
from contextlib import suppress
from pathlib import Path

import psutil
from cluster.harness import METADATA
from soak.deployment import KEYSPACE, Deployment
from soak.faults import SURVIVORS
from soak.levelling import FULLEST_BOOKIE, OTHER_BOOKIES, by_rank
from soak.records import Records, divide

from magnetar.metadata.model.keyspace import KeyKind
from magnetar.metadata.store import MetadataUnavailable

PER_PROCESS = ("memory", "descriptors", "threads", "tasks")
KEPT = "disk kept for undo"
"""The sum over all bookies."""


def pids(cluster: Deployment) -> dict[str, int]:
    return {name: cluster.pid(name) for name in SURVIVORS} | {"clients": os.getpid()}


def series(cluster: Deployment) -> list[str]:
    """Returns the names of all series. The archive is not among them, because it keeps deleted objects for a day."""
    return [
        *(f"{resource} {name}" for resource in PER_PROCESS for name in pids(cluster)),
        *(f"disk {METADATA}", FULLEST_BOOKIE, OTHER_BOOKIES, KEPT),
        *(f"{resource} {kind.name}" for resource in ("keys", "records") for kind in KeyKind),
    ]


async def sample(cluster: Deployment) -> tuple[dict[str, int], Records | None]:
    """Returns the values of the series, and the records unless the metadata store did not respond."""
    found = {f"disk {METADATA}": _disk_bytes(cluster.data_dir(METADATA))}
    for name, pid in pids(cluster).items():
        with suppress(psutil.NoSuchProcess, FileNotFoundError):
            process = psutil.Process(pid)
            found[f"memory {name}"] = process.memory_info().rss
            found[f"descriptors {name}"] = process.num_fds()
            found[f"threads {name}"] = process.num_threads()
            found[f"tasks {name}"] = int((cluster.probes / f"{pid}.json").read_text())
    try:
        records = divide(KEYSPACE, await cluster.metadata_items())
    except MetadataUnavailable:
        return found, None
    apart = records.filled_bytes + records.kept_bytes
    disks = by_rank([_disk_bytes(cluster.data_dir(name)) - apart[name] for name in cluster.bookies])
    return {**found, **disks, KEPT: records.kept_bytes.total(), **records.series}, records


def cpu_s() -> float:
    """Returns the processor time of this process and all that it has started."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children()):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def _disk_bytes(folder: Path) -> int:
    total = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total
