"""Pauses the sockets of a process's clients during a fork, and disconnects the child from them.

gRPC does not reveal its sockets, so they are recognized by an option that it sets on them. Works only on Linux.
"""

import _socket
import os
import socket
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

KEEPALIVE_TIMEOUT_MS = 5_003
"""gRPC copies this to TCP_USER_TIMEOUT. The unusual value tells a client's sockets from those of other libraries."""

PAUSED_BYTES = 1 << 30
"""A paused socket is readable once it has this much data. Linux lowers the value to half of its largest buffer."""

_paused: dict[int, list[int]] = {}
"""The descriptors that each forking thread has paused. Searching for them again would need a free descriptor."""


def pause() -> None:
    """Keeps incoming data from waking the thread that reads it. The data waits in the socket."""
    with suppress(OSError):
        descriptors = _paused[threading.get_ident()] = _of_clients()
        _set_low_watermark(descriptors, PAUSED_BYTES)


def resume() -> None:
    """Undoes this thread's `pause`, if there was one. Linux wakes the reader if data has arrived meanwhile."""
    _set_low_watermark(_paused.pop(threading.get_ident(), []), 1)


def disconnect() -> None:
    """Replaces each socket of a client with one that nobody reads. gRPC still owns the descriptor, so it stays open.

    gRPC restarts its timers in a child, where they would write pings into the parent's connections and later shut them
    down.
    """
    _paused.clear()  # The parent resumes its own sockets.
    with suppress(OSError):
        if descriptors := _of_clients():
            replacement, peer = socket.socketpair()
            peer.detach()
            with replacement:
                replacement.setblocking(False)
                for descriptor in descriptors:
                    os.dup2(replacement.fileno(), descriptor, inheritable=False)


def _set_low_watermark(descriptors: list[int], size: int) -> None:
    for descriptor in descriptors:
        with suppress(OSError), _borrowed(descriptor) as view:  # gRPC may have closed the socket.
            view.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)


def _of_clients() -> list[int]:
    return list(filter(_belongs_to_a_client, map(int, os.listdir("/proc/self/fd"))))


def _belongs_to_a_client(descriptor: int) -> bool:
    with suppress(OSError):
        if sys.platform == "linux" and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            with _borrowed(descriptor) as view:
                return view.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == KEEPALIVE_TIMEOUT_MS
    return False


@contextmanager
def _borrowed(descriptor: int) -> Iterator[_socket.socket]:
    # With SOCK_NONBLOCK, Python leaves the mode of the socket alone, even after `setdefaulttimeout`.
    view = _socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
    try:
        yield view
    finally:
        view.detach()
