"""Limits the memory of requests that are still arriving or waiting, by closing connections of the host with the most.

Pure: this module does no I/O.
"""

from collections import Counter
from collections.abc import Callable
from typing import TypeAlias

Disconnect: TypeAlias = Callable[[str], None]
"""Closes a connection with the given reason."""


class SlowRequests:
    """A budget that all connections of a port share. A connection is identified by its `Disconnect` callback."""

    def __init__(self, slow_bytes_max: int) -> None:
        self.slow_bytes = 0
        self._slow_bytes_max = slow_bytes_max
        self._slow: dict[Disconnect, tuple[str, int]] = {}
        """The host of each connection, and the bytes of its slow requests."""

    def count_slow(self, connection: Disconnect, host: str, size_bytes: int) -> None:
        """Records the current size of a connection's slow requests, and closes connections if the budget is
        exceeded."""
        _, before_bytes = self._slow.pop(connection, ("", 0))
        self.slow_bytes += size_bytes - before_bytes
        if size_bytes:
            self._slow[connection] = host, size_bytes
        while size_bytes > before_bytes and self.slow_bytes > self._slow_bytes_max:
            most = self._largest()
            self.slow_bytes -= self._slow.pop(most)[1]
            most("the client's slow requests hold memory that other clients need")

    def _largest(self) -> Disconnect:
        """Returns the largest connection of the host with the most bytes. Other hosts may have larger connections."""
        hosts: Counter[str] = Counter()
        for host, size_bytes in self._slow.values():
            hosts[host] += size_bytes
        return max(self._slow, key=lambda connection: (hosts[self._slow[connection][0]], self._slow[connection][1]))
