"""The processes of a second cluster, which has the default retention, and bookies on small disks. Needs root.

The long-lived cluster cannot serve for that. Its policy sets a retention for all topics, so that its use of disks and
metadata levels off within the run.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from cluster.disks import DISK_BYTES, SETTINGS, mounted
from cluster.harness import METADATA, Cluster

from testing.ports import free_port

BOOKIES, COPIES = 4, 3
CAPACITY_BYTES = BOOKIES * DISK_BYTES // COPIES
"""The size of the messages whose copies would fill all disks to the last byte."""


class SmallCluster(Cluster):
    """One broker and four bookies. Clients reach it through `context`, because the default context has TLS."""

    def __init__(self, folder: Path, program: Sequence[str]) -> None:
        self.context = folder / "client.toml"
        self._disks = {f"bookie{number}": folder / f"disk{number}" for number in range(BOOKIES)}
        self._mounts = ExitStack()
        folders = {name: disk / "data" for name, disk in self._disks.items()}
        programs = dict.fromkeys((METADATA, "bookie", "broker"), program)
        super().__init__(folder, bookies=BOOKIES, brokers=1, settings=SETTINGS, folders=folders, programs=programs)
        self._addresses |= {name: f"127.0.0.1:{free_port()}" for name in self.processes}

    def start(self) -> None:
        for disk in self._disks.values():
            disk.mkdir(parents=True)
            self._mounts.enter_context(mounted(disk))
        super().start()
        self.context.write_text(f'server = "{self.servers}"\n')

    def close(self) -> None:
        with self._mounts:
            super().close()
