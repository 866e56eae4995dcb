"""Holds back the results of a `multiprocessing.Pool` worker until the messages of their jobs are stored.

Leaving `with Pool()` terminates the workers, usually as soon as their last result has arrived. A handler for that
signal would keep a worker alive that hangs in C code, and Windows has no such signal. So a result has to wait for its
messages.

The result waits in another thread, and the worker continues with its next jobs. A crash in one of those loses the
result, and perhaps its messages. With MAGNETAR_POOL_FLUSH=wait, the worker itself waits.
"""

import os
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

HELD_RESULTS_MAX = 10_000
HELD_BYTES_MAX = 32 << 20
"""Beyond these limits, the worker itself waits for its messages."""


def hold_results(has_unconfirmed: Callable[[], bool], flush: Callable[[], None]) -> None:
    """Does nothing unless this process is a worker of a pool, or if it was called before."""
    if (pool := sys.modules.get("multiprocessing.pool")) is None:
        return
    process = sys.modules["multiprocessing"].current_process()
    if getattr(process, "_target", None) is not pool.worker:
        return
    results = process._args[1]
    if hasattr(results, "_writer") and not isinstance(results._writer.send_bytes, HeldResults):
        # The worker has already looked up the queue's `put`, which passes the pickled result to this method.
        results._writer.send_bytes = HeldResults(results._writer.send_bytes, results._wlock, has_unconfirmed, flush)


class HeldResults:
    """Replaces the method that writes to the pool's pipe. The pool accepts results in any order.

    Args:
        pipe_lock: The lock that all workers of the pool hold while they write, or None on Windows.
    """

    def __init__(
        self,
        write: Callable[[bytes], None],
        pipe_lock: Any,
        has_unconfirmed: Callable[[], bool],
        flush: Callable[[], None],
    ) -> None:
        self._write = write
        self._pipe_lock = pipe_lock
        self._has_unconfirmed = has_unconfirmed
        self._flush = flush
        self._may_hold = os.environ.get("MAGNETAR_POOL_FLUSH") != "wait"
        self._lock = threading.Lock()
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._sender: threading.Thread | None = None
        # A worker runs these finalizers when it ends by itself, as after `maxtasksperchild` jobs.
        sys.modules["multiprocessing.util"].Finalize(None, self._wait_until_sent, exitpriority=1)

    def __call__(self, result: bytes) -> None:
        if not self._has_unconfirmed():
            self._write(result)
        elif not (self._may_hold and self._hold(bytes(result))):
            self._flush_unlocked()
            self._write(result)

    def _flush_unlocked(self) -> None:
        """Releases the pool's lock, which the caller holds, during the flush, so that other workers need not wait."""
        if self._pipe_lock is not None:
            self._pipe_lock.release()
        try:
            self._flush()
        finally:
            if self._pipe_lock is not None:
                self._pipe_lock.acquire()

    def _hold(self, result: bytes) -> bool:
        with self._lock:
            if len(self._held) >= HELD_RESULTS_MAX or self._held_bytes >= HELD_BYTES_MAX:
                return False
            if self._sender is None:
                sender = threading.Thread(target=self._send_held, name="magnetar-pool-results", daemon=True)
                sender.start()
                self._sender = sender
            self._held.append(result)
            self._held_bytes += len(result)
            return True

    def _send_held(self) -> None:
        while True:
            with self._lock:
                results, self._held, self._held_bytes = self._held, [], 0
                if not results:
                    self._sender = None
                    return
            self._flush()
            with suppress(OSError), self._pipe_lock or nullcontext():  # The parent may have exited.
                for result in results:
                    self._write(result)

    def _wait_until_sent(self) -> None:
        if (sender := self._sender) is not None:
            sender.join()
