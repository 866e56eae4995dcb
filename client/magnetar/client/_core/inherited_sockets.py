"""Disconnects a forked child from the connections of its parent's clients. Works only on Linux.

gRPC restarts its timers in a child, where they would write pings into the parent's connections and later shut them
down. gRPC does not reveal its sockets, so they are recognized by an option that it sets on them.
"""

from __future__ import annotations

import _socket
import os
import socket
import stat
import sys
from contextlib import suppress

KEEPALIVE_TIMEOUT_MS = 5_003
"""gRPC copies this to TCP_USER_TIMEOUT. The unusual value tells a client's sockets from those of other libraries."""


def disconnect() -> None:
    """Replaces each socket of a client with one that nobody reads. gRPC still owns the descriptor, so it stays open."""
    with suppress(OSError):
        if descriptors := list(filter(_belongs_to_a_client, map(int, os.listdir("/proc/self/fd")))):
            replacement, peer = socket.socketpair()
            peer.detach()
            with replacement:
                replacement.setblocking(False)
                for descriptor in descriptors:
                    os.dup2(replacement.fileno(), descriptor, inheritable=False)


def _belongs_to_a_client(descriptor: int) -> bool:
    with suppress(OSError):
        if sys.platform == "linux" and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            # With SOCK_NONBLOCK, Python leaves the mode of the socket alone, even after `setdefaulttimeout`.
            view = _socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
            try:
                return view.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == KEEPALIVE_TIMEOUT_MS
            finally:
                view.detach()
    return False
