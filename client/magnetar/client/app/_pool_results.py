"""Makes a `multiprocessing.Pool` worker wait until the messages of a job are stored, before it reports the result.

Leaving `with Pool()` terminates the workers, usually as soon as their last result has arrived. A handler for that
signal would keep a worker alive that hangs in C code, and Windows has no such signal. So a result has to wait for its
messages. The worker starts no other job meanwhile, because a crash in that job would lose them.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


def flush_before_results(has_unconfirmed: Callable[[], bool], flush: Callable[[], None]) -> None:
    """Does nothing unless this process is a worker of a pool, or if it was called before."""
    if (pool := sys.modules.get("multiprocessing.pool")) is None:
        return
    process = sys.modules["multiprocessing"].current_process()
    if getattr(process, "_target", None) is not pool.worker:
        return
    results = process._args[1]
    if hasattr(results, "_writer") and not isinstance(write := results._writer.send_bytes, _ResultWriter):
        # The worker has already looked up the queue's `put`, which passes the pickled result to this method.
        results._writer.send_bytes = _ResultWriter(write, results._wlock, has_unconfirmed, flush)


@dataclass(frozen=True, slots=True)
class _ResultWriter:
    """Replaces the method that writes to the pool's pipe.

    Attributes:
        pipe_lock: The lock that all workers of the pool hold while they write, or None on Windows.
    """

    write: Callable[[bytes], None]
    pipe_lock: Any
    has_unconfirmed: Callable[[], bool]
    flush: Callable[[], None]

    def __call__(self, result: bytes) -> None:
        if self.has_unconfirmed():
            self._flush_unlocked()
        self.write(result)

    def _flush_unlocked(self) -> None:
        """Releases the pool's lock, which the caller holds, during the flush, so that other workers need not wait."""
        if self.pipe_lock is not None:
            self.pipe_lock.release()
        try:
            self.flush()
        finally:
            if self.pipe_lock is not None:
                self.pipe_lock.acquire()
