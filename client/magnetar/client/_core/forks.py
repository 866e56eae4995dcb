"""Detects whether gRPC works in this process. A fork or gevent can break it.

gRPC's threads exist only in the process that started them. Its fork handlers restart its native threads in a child,
unless GRPC_ENABLE_FORK_SUPPORT turns them off, but never the thread that serves asyncio. If a child lacks a thread that
gRPC expects, every call hangs beyond its timeout or crashes the child. Closing a client therefore frees all its gRPC
objects, which ends the threads, and a child that lacks a thread gets an error that says what to do.

If gevent has patched threads or `select`, gRPC's thread and the event loop would deadlock.
"""

import gc
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from magnetar.client._core import inherited_sockets
from magnetar.client._core.real_time import monotonic_clock
from magnetar.client.errors import ClientClosed

POLLER = "_poll_wrapper"
"""Part of the name of gRPC's asyncio thread. That thread runs while any gRPC object exists, including objects of other
libraries.
"""

POLLER_STACK_BYTES = 1792 << 10
"""Below glibc's default stack size, which is usually 8 MiB, and 2 MiB if the stack has no limit."""

NATIVE_THREADS = ("event_engine", "grpc_global_tim", "grpc_shutdown", "lifeguard")
"""The Linux names of gRPC's native threads. A child that was forked while they were exiting waits forever for its first
response.
"""

ENDS_S = 0.25
"""How long gRPC's threads may take to exit on a busy machine after the last gRPC object is freed."""

CHECK_S = 0.001
"""The interval between checks for those threads."""

_connected: weakref.WeakSet[object] = weakref.WeakSet()
"""The clients' RPC objects that have open gRPC channels."""

_stack_size_lock = threading.Lock()

_has_connected = False
"""Whether a client may have left gRPC threads behind. A fork does not wait for the threads of other libraries."""

_at_fork: list[object] = []
"""The objects that were using gRPC when this process last forked."""

_inherited: list[object] = []
"""The child's copy of `_at_fork`. If it is empty, gRPC works in this process. The objects are kept alive, because
freeing the last gRPC object would wait for a thread that the child does not have.
"""


def connects(owner: object) -> None:
    """Records that `owner` has open channels."""
    global _has_connected
    _has_connected = True
    _connected.add(owner)


def disconnected(owner: object) -> None:
    """Records that all of `owner`'s channels are closed."""
    _connected.discard(owner)


@contextmanager
def starting_poller() -> Iterator[None]:
    """Gives gRPC's asyncio thread a small stack if it starts within the block, which keeps children from crashing.

    gRPC keeps pointers into the stack of a waiting thread, and its default I/O engine follows them in a forked child.
    There, glibc reuses the stacks of the parent's threads for gRPC's new threads, unless they are too small.
    """
    if _has_poller():
        yield
        return
    with _stack_size_lock:
        before = threading.stack_size(POLLER_STACK_BYTES)
        try:
            yield
        finally:
            threading.stack_size(before)


def check() -> None:
    """Raises ClientClosed if no client can connect in this process."""
    if _inherited:
        raise ClientClosed(f"no client can connect in this process: {remedy()}")
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and any(map(gevent.is_module_patched, ("threading", "select"))):
        raise ClientClosed(
            "no client can connect in this process: gevent has replaced its threads; use a process without "
            "gevent.monkey.patch_all(), such as a gunicorn worker of class gthread"
        )


def remedy() -> str:
    """Returns advice for the error raised when a child process uses an object of its parent."""
    if _inherited:
        return (
            "gRPC was in use when this process was forked, and does not work here: close all clients before the fork "
            "and connect after it, or start the process with multiprocessing's `spawn` or `forkserver` method and "
            f"open no client while the script is imported (pid=`{os.getpid()}`)"
        )
    return f"connect again in this process (pid=`{os.getpid()}`)"


def _has_poller() -> bool:
    return any(POLLER in thread.name for thread in threading.enumerate())


def _grpc_ends() -> bool:
    """Returns whether all gRPC threads end. Waits briefly, in case the last gRPC object was only just freed."""
    now = monotonic_clock()
    deadline = now() + ENDS_S
    while _has_poller() or _native_threads():
        if now() >= deadline:
            return False
        time.sleep(CHECK_S)
    return True


def _native_threads() -> list[str]:
    """Returns the names of gRPC's running native threads. Works only on Linux."""
    names = []
    for file in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # The thread has exited.
            names.append(file.read_text().strip())
    return [name for name in names if name in NATIVE_THREADS]


def _before_fork() -> None:
    global _has_connected
    has_handlers = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "1").lower() in ("1", "t", "true", "y", "yes")
    if not _connected:
        if (_has_connected or not has_handlers) and not _grpc_ends():
            # All clients are closed, but reference cycles may still keep their gRPC objects alive.
            gc.collect()
            _grpc_ends()
        if _has_poller() or (not has_handlers and _native_threads()):
            _at_fork.append(POLLER)
        else:
            _has_connected = False
    elif has_handlers:
        _pause_poller()
    _at_fork.extend(_connected)


def _pause_poller() -> None:
    """Keeps gRPC's asyncio thread from reading during a fork, and waits briefly until it sleeps.

    gRPC's fork handlers stop only its native threads. With the older I/O engine, the asyncio thread reads from the
    connections and sets their timers. If it holds the lock of the timers, the child's handler waits forever.
    """
    inherited_sockets.pause()
    threads = [str(thread.native_id) for thread in threading.enumerate() if POLLER in thread.name]
    now = monotonic_clock()
    deadline = now() + ENDS_S
    while any(map(_busy_threads, threads)) and now() < deadline:
        time.sleep(CHECK_S)


def _after_fork_in_parent() -> None:
    _at_fork.clear()
    inherited_sockets.resume()


def _busy_threads(ids: str = "*") -> int:
    """Returns how many threads with a matching id are not sleeping, including this one. Works only on Linux."""
    count = 0
    for file in Path("/proc/self/task").glob(f"{ids}/stat"):
        with suppress(OSError):  # The thread has exited.
            count += not file.read_bytes().rpartition(b") ")[2].startswith(b"S")
    return count


def _wait_for_restarted_threads() -> None:
    """Waits briefly until the threads that gRPC has started in this child are sleeping.

    `subprocess` with `preexec_fn` closes all files next, and a thread that then begins to poll aborts the child.
    One thread may wake another during a check, so two checks in a row have to agree.
    """
    now = monotonic_clock()
    deadline = now() + ENDS_S
    while (_busy_threads() > 1 or _busy_threads() > 1) and now() < deadline:
        time.sleep(CHECK_S)


def _after_fork_in_child() -> None:
    if _at_fork:
        inherited_sockets.disconnect()
        _wait_for_restarted_threads()
    _inherited.extend(_at_fork)
    _at_fork.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child, after_in_parent=_after_fork_in_parent)
