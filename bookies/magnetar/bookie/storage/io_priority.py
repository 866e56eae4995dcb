"""Gives log writes priority over flushes at the disk, as long as memtables have room.

An add waits until its log is synced; a flush has time until the memtables are full. Linux sends requests of a thread
with the I/O class "idle" to the disk when no others wait (ioprio_set(2); the schedulers mq-deadline and bfq do so,
others ignore the class). Next to a program that never stops writing, such a flush may never end. So flushes get the
normal class when memtables pile up, and when a store is closed, which waits for its flush. Compactions always have the
normal class: nothing reports in time that they pile up.
"""

from __future__ import annotations

import threading
from contextlib import suppress

import psutil

FULL_MEMTABLES_MAX = 2
"""Full memtables of a store: one is being flushed, and the next one is full already."""
FLUSHING = "rocksdb:high"
"""RocksDB's name for its flushing threads."""

_lock = threading.Lock()
_urgent: set[Flushes] = set()
"""All stores of a process share the threads."""


class Flushes:
    """The flushes of one open store."""

    def __init__(self) -> None:
        self.set_urgent(False)

    def set_urgent(self, urgent: bool) -> None:
        """Never fails: where a sandbox forbids the call, flushes keep the normal class."""
        with _lock:
            (_urgent.add if urgent else _urgent.discard)(self)
            io_class = psutil.IOPRIO_CLASS_NONE if _urgent else psutil.IOPRIO_CLASS_IDLE
            with suppress(psutil.Error, OSError):
                for thread in flushing_threads():
                    thread.ionice(io_class)

    def adjust(self, full_memtables: int) -> None:
        """Call it with each group. `full_memtables`: those that wait for their flush or are being flushed."""
        if (full_memtables >= FULL_MEMTABLES_MAX) != (self in _urgent):
            self.set_urgent(full_memtables >= FULL_MEMTABLES_MAX)


def flushing_threads() -> list[psutil.Process]:
    """The threads of this process that flush."""
    threads = []
    for thread in psutil.Process().threads():
        with suppress(psutil.NoSuchProcess):
            if (found := psutil.Process(thread.id)).name() == FLUSHING:
                threads.append(found)
    return threads
