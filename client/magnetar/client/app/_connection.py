"""Opens a blocking client on demand, and closes it before the process forks or exits.

gRPC works in a forked child only if the parent had no open client (see `_core/forks.py`). So before a fork:

1. New calls wait, and running calls get FORK_WAIT_S to finish.
2. The client is closed, which flushes its producers.
3. After the fork, each process connects again on its next call.

A client that runs workers, or that the application holds, stays open, and the child cannot connect.
"""

import atexit
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, NamedTuple

from magnetar.client import sync
from magnetar.client.app._pool_results import flush_before_results
from magnetar.client.app._task_queues import before_worker_exit
from magnetar.client.app._uvicorn import after_shutdown
from magnetar.client.errors import ClientClosed, MagnetarError

FORK_WAIT_S = 5.0
SEND_THREADS_MAX = 256

log = logging.getLogger("magnetar.client")


class OpenClient(NamedTuple):
    """An open client, and for each shared producer the latest attempt to open it in this client."""

    client: sync.Client
    producers: dict[object, Future[sync.Producer[Any]]]


class Connection:
    """Holds at most one open client, and counts the calls that use it."""

    def __init__(self, connect: Callable[[], sync.Client]) -> None:
        self._connect = connect
        self._reset()
        _connections.add(self)

    def _reset(self) -> None:
        self._mutex = threading.RLock()
        self.lock = threading.Condition(self._mutex)
        """Protects this object and `OpenClient.producers`. It is never held during a request."""
        self.send_threads = ThreadPoolExecutor(SEND_THREADS_MAX, "magnetar-send")
        """Runs `asend`. An outage would fill an event loop's own few threads, which also resolve its host names."""
        self._open: OpenClient | None = None
        self._calls = 0
        self._holders = 0
        self._is_forking = False
        self._lacks_exit_hooks = False
        self.is_exiting = False
        """Whether the hook for the end of the process has run, so that nothing will flush further messages."""

    @contextmanager
    def using(self, *, holds: bool = False) -> Iterator[OpenClient]:
        """Yields the open client. A fork waits for the end of the block, unless `holds` says that it may be long."""
        lock, opened = self.lock, self.begin_call(holds=holds)
        try:
            yield opened
        finally:
            if lock is self.lock:  # A child that was forked inside the block has new counters.
                self.end_call(holds=holds)

    def begin_call(self, *, holds: bool = False) -> OpenClient:
        """Like entering `using`, for a call that is too short for a context manager. Call `end_call` afterwards."""
        with self._mutex:
            if self._is_forking and self._open is not None and self._open.client._portal().is_calling:
                raise ClientClosed("the client is closing because the process forks: make this call outside a callback")
            while self._is_forking:
                self.lock.wait()
            if self._open is None:
                self._open = OpenClient(self._connect().__enter__(), {})
                self._lacks_exit_hooks = True
            if self._lacks_exit_hooks:
                self._lacks_exit_hooks = _is_starting_as_child()
                _close_at_exit_of_child(self)
                install_exit_hooks()
            self._calls += 1
            self._holders += holds
            return self._open

    def end_call(self, *, holds: bool = False) -> None:
        with self._mutex:
            self._calls -= 1
            self._holders -= holds
            if self._is_forking:
                self.lock.notify_all()

    @property
    def is_open(self) -> bool:
        return self._open is not None

    def close(self) -> None:
        """Flushes and closes the client, if one is open. Raises MagnetarError if that fails."""
        with self.lock:
            opened, self._open = self._open, None
        if opened is not None:
            opened.client.close()

    def close_at_exit(self) -> None:
        self.is_exiting = True
        self.close_and_log()

    def close_and_log(self) -> None:
        try:
            self.close()
        except MagnetarError as error:
            log.error("the shared client could not be closed cleanly: %s", error)

    def open_producers(self) -> list[sync.Producer[Any]]:
        with self.lock:
            attempts = [] if self._open is None else list(self._open.producers.values())
        return [one.result() for one in attempts if one.done() and not one.cancelled() and one.exception() is None]

    def flush_and_log(self) -> None:
        """Waits for the messages of all shared producers. The client stays open, because the process may continue."""
        for producer in self.open_producers():
            try:
                producer.flush()
            except ClientClosed:
                pass  # Closing the producer has flushed it.
            except MagnetarError as error:
                log.error("a shared producer could not be flushed: %s", error)

    def before_fork(self) -> None:
        with self.lock:
            if self._holders:
                return
            self._is_forking = True
            opened = self._open
            if opened is None or opened.client._portal().is_calling:
                return
            if not self.lock.wait_for(lambda: not self._calls, FORK_WAIT_S):
                return
        try:
            opened.client.close()  # `_open` stays set meanwhile, so that `using` recognises the client's callbacks.
        except MagnetarError as error:
            log.error("the shared client could not be closed cleanly before a fork: %s", error)
        finally:
            self._open = None

    def after_fork_in_parent(self) -> None:
        with self.lock:
            self._is_forking = False
            self.lock.notify_all()

    def after_fork_in_child(self) -> None:
        if self._open is not None:
            _of_parent.append(self._open)
        self._reset()


_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
_forking = threading.Lock()

_of_parent: list[OpenClient] = []
"""Clients that were open during a fork. Freeing them would run the finalizers of the parent's tasks in the child."""


def install_exit_hooks() -> None:
    """Has the producers flushed before an imported framework ends the process without its `atexit` functions.

    This runs when a producer is declared, because its first use may be during the shutdown. It runs again when the
    client opens, because the framework may have been imported since.
    """
    after_shutdown(_flush_all)
    before_worker_exit(_flush_all)
    flush_before_results(_has_unconfirmed, _flush_all)


def _is_starting_as_child() -> bool:
    """Returns whether `spawn` or `forkserver` is still importing the program into this process.

    Until that has ended, the process cannot be recognized as a child or as the worker of a pool.
    """
    process = sys.modules.get("multiprocessing.process")
    return process is not None and hasattr(process.current_process(), "_inheriting")


def _close_at_exit_of_child(connection: Connection) -> None:
    """A forked child of `multiprocessing` runs that package's finalizers, but no `atexit` functions."""
    multiprocessing, util = sys.modules.get("multiprocessing"), sys.modules.get("multiprocessing.util")
    if multiprocessing is not None and util is not None and multiprocessing.parent_process() is not None:
        util.Finalize(None, connection.close_at_exit, exitpriority=0)


def _close_all() -> None:
    for connection in list(_connections):
        connection.close_at_exit()


def _has_unconfirmed() -> bool:
    return any(producer.pending_bytes for connection in list(_connections) for producer in connection.open_producers())


def _flush_all() -> None:
    for connection in list(_connections):
        connection.flush_and_log()


def _before_fork() -> None:
    _forking.acquire()
    for connection in list(_connections):
        connection.before_fork()


def _after_fork_in_parent() -> None:
    for connection in list(_connections):
        connection.after_fork_in_parent()
    _forking.release()


def _after_fork_in_child() -> None:
    for connection in list(_connections):
        connection.after_fork_in_child()
    _forking.release()


atexit.register(_close_all)
if hasattr(os, "register_at_fork"):
    # Python calls the `before` hooks in reverse order, so this one precedes the check in `_core/forks.py`.
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
