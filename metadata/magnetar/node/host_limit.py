"""Limits the connections that one host may keep open to a gRPC port.

gRPC accepts connections itself and offers no callback for them, and a connection without calls is invisible to
handlers. The limit is therefore applied to the sockets of this process, shortly after they were accepted.
"""

import asyncio
import os
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

import structlog

CHECK_S = 1.0

log = structlog.get_logger("magnetar.rpc")


class _Connection(NamedTuple):
    descriptor: int
    peer: tuple[str, int]


class HostLimit:
    """Closes the newest connections of each host that has more than `per_host_max` connections to a local port."""

    def __init__(self, port: int, per_host_max: int) -> None:
        self._port = port
        self._per_host_max = per_host_max
        self._admitted: set[_Connection] = set()

    async def run(self) -> None:
        """Applies the limit periodically until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            with suppress(OSError):  # The process is out of file descriptors. The limit is applied at the next check.
                for host, count in (await asyncio.to_thread(self._close_excess)).items():
                    log.warning(
                        "closed the connections of a host beyond connections_per_host",
                        client=host,
                        port=self._port,
                        connections=count,
                    )

    def _close_excess(self) -> Counter[str]:
        """Returns the number of closed connections by host."""
        kept: Counter[str] = Counter()
        closed: Counter[str] = Counter()
        found = sorted(self._connections(), key=lambda one: one not in self._admitted)
        self._admitted = set()
        for connection in found:
            host = connection.peer[0].removeprefix("::ffff:")
            if kept[host] < self._per_host_max:
                kept[host] += 1
                self._admitted.add(connection)
                continue
            # gRPC may close the descriptor, and its number may be reused. Work on a duplicate, which keeps referring to
            # the same socket.
            with suppress(OSError), _duplicated(connection.descriptor) as duplicate:
                if self._peer(duplicate) == connection.peer:
                    duplicate.shutdown(socket.SHUT_RDWR)
                    closed[host] += 1
        return closed

    def _connections(self) -> Iterator[_Connection]:
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError), _borrowed(descriptor) as candidate:  # Files and listening sockets raise OSError.
                if (peer := self._peer(candidate)) is not None:
                    yield _Connection(descriptor, peer)

    def _peer(self, candidate: socket.socket) -> tuple[str, int] | None:
        """Returns the client's address if the socket is a connection to the port."""
        local, peer = candidate.getsockname(), candidate.getpeername()
        is_to_port = isinstance(local, tuple) and isinstance(peer, tuple) and local[1] == self._port
        return (str(peer[0]), peer[1]) if is_to_port else None


@contextmanager
def _borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Wraps a socket that another part of the process owns, and leaves it open."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


@contextmanager
def _duplicated(descriptor: int) -> Iterator[socket.socket]:
    """Duplicates a socket. `socket.dup` cannot be used, because it would also make the original socket blocking."""
    # `_borrowed` raises OSError unless the descriptor is a socket. That check matters, because closing a duplicate of a
    # file's descriptor would release the process's locks on the file.
    with _borrowed(descriptor):
        duplicate = os.dup(descriptor)
    try:
        with _borrowed(duplicate) as borrowed:
            yield borrowed
    finally:
        os.close(duplicate)
