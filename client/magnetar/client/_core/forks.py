"""Whether gRPC works in this process, which a fork or gevent can prevent.

gRPC's threads exist only where they were started. A forked child can use gRPC if nothing of it was in use at the fork:
then it starts afresh. Otherwise every call would hang beyond its timeout, or crash the child. So closing a client
leaves no object of gRPC, and a child that was forked too early gets an error that says what to do.

Where gevent has replaced threads or `select`, gRPC's thread and the event loop would wait for each other without end.
"""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
import weakref
from contextlib import suppress
from pathlib import Path

from magnetar.client.errors import ClientClosed

POLLER = "_poll_wrapper"
"""In the name of the thread that gRPC has for asyncio as long as one of its objects exists, also one of another
library."""

NATIVE_THREADS = ("event_engine", "grpc_global_tim", "grpc_shutdown", "lifeguard")
"""As Linux names the threads that gRPC starts by itself. A child that was forked while they were ending waits without
end for its first answer."""

ENDS_S = 0.25
"""How long the threads of gRPC may take to end, on a busy machine, after its last object was freed."""

CHECK_S = 0.001
"""Between two looks at them."""

_connected: weakref.WeakSet[object] = weakref.WeakSet()
"""Clients' ends of gRPC that have channels."""

_at_fork: list[object] = []
"""What used gRPC when this process was forked the last time."""

_inherited: list[object] = []
"""As `_at_fork`, in the child; empty: gRPC works here. Kept, because freeing the last object of gRPC would wait for a
thread that the child does not have."""


def connects(owner: object) -> None:
    """It has channels from now on."""
    _connected.add(owner)


def disconnected(owner: object) -> None:
    """All its channels are closed."""
    _connected.discard(owner)


def check() -> None:
    """Raises ClientClosed if no client can connect in this process."""
    if _inherited:
        raise ClientClosed(f"no client can connect in this process: {remedy()}")
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and any(map(gevent.is_module_patched, ("threading", "select"))):
        raise ClientClosed(
            "no client can connect in this process: gevent has replaced its threads. Use a process without "
            "gevent.monkey.patch_all(), such as a gunicorn worker of class gthread"
        )


def remedy() -> str:
    """For what belongs to the parent process: how to get something that works."""
    if _inherited:
        return (
            "gRPC was in use when this process was forked, and does not work here: close all clients before the fork "
            "and connect after it, or start the process with multiprocessing's `spawn` or `forkserver` method: "
            f"pid=`{os.getpid()}`"
        )
    return f"connect again in this one: pid=`{os.getpid()}`"


def _grpc_runs() -> bool:
    """Whether threads of gRPC are left. Waits a moment: its last object may have been freed just before."""
    deadline = time.monotonic() + ENDS_S
    while any(POLLER in thread.name for thread in threading.enumerate()) or _native_threads():
        if time.monotonic() >= deadline:
            return True
        time.sleep(CHECK_S)
    return False


def _native_threads() -> list[str]:
    """Only on Linux."""
    names = []
    for file in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # It has ended.
            names.append(file.read_text().strip())
    return [name for name in names if name in NATIVE_THREADS]


def _before_fork() -> None:
    if not _connected and _grpc_runs():
        # Closed clients can only be left in cycles of references.
        gc.collect()
        _at_fork.extend([POLLER] if _grpc_runs() else [])
    _at_fork.extend(_connected)


def _after_fork_in_child() -> None:
    _inherited.extend(_at_fork)
    _at_fork.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child, after_in_parent=_at_fork.clear)
