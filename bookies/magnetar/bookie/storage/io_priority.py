"""Gives RocksDB's write-ahead log I/O priority over its flushes, as long as the memtables have spare capacity.

A *memtable* is RocksDB's in-memory write buffer, and a *flush* writes a full memtable to a file. Producers wait for
each sync of the log, whereas a flush is not urgent until all memtables are full. Flush threads therefore normally get
the I/O class "idle". Linux sends the requests of a thread with that class to the disk only when no other requests are
waiting (see ioprio_set(2); the mq-deadline and bfq schedulers do this, and other schedulers ignore the class). If
another program never stops writing, such a flush may never finish. Flushes therefore get the normal class when
memtables pile up, and when a store is being closed, which waits for its flush. Compactions always have the normal
class, because nothing reports a backlog of compactions early enough to raise their priority in time.
"""

import threading
from contextlib import suppress

import psutil

FULL_MEMTABLES_MAX = 2
"""Flushes become urgent at this number of full memtables: one is being flushed, and the next is already full."""
FLUSHING = "rocksdb:high"
"""RocksDB's name for its flushing threads."""

_lock = threading.Lock()
_urgent: set[Flushes] = set()
"""The stores whose flushes are urgent. All stores in a process share the flush threads."""


class Flushes:
    """Controls the I/O priority of the flushes of one open store."""

    def __init__(self) -> None:
        self.set_urgent(False)

    def set_urgent(self, urgent: bool) -> None:
        """Sets whether flushes are urgent. Never fails; if a sandbox forbids the call, they keep the normal class."""
        with _lock:
            (_urgent.add if urgent else _urgent.discard)(self)
            io_class = psutil.IOPRIO_CLASS_NONE if _urgent else psutil.IOPRIO_CLASS_IDLE
            with suppress(psutil.Error, OSError):
                for thread in flushing_threads():
                    thread.ionice(io_class)

    def adjust(self, full_memtables: int) -> None:
        """Updates the priority; call it for each group. `full_memtables` counts memtables awaiting or in a flush."""
        if (full_memtables >= FULL_MEMTABLES_MAX) != (self in _urgent):
            self.set_urgent(full_memtables >= FULL_MEMTABLES_MAX)


def flushing_threads() -> list[psutil.Process]:
    """Returns RocksDB's flush threads in this process."""
    threads = []
    for thread in psutil.Process().threads():
        with suppress(psutil.NoSuchProcess):
            if (found := psutil.Process(thread.id)).name() == FLUSHING:
                threads.append(found)
    return threads
