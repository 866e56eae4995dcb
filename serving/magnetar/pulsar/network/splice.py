"""Joins two connections, so that each receives the other's bytes unchanged.

One side is not read while the other side's socket is full, so a pair holds only the buffers of its transports.
"""

import asyncio
from collections.abc import Callable

CLOSE_S = 10.0
"""How long one side has to read the remaining bytes after the other side has closed."""
STALL_S = 90.0
"""How long a client may read nothing. The owner gives up earlier, which a relay that has stopped reading cannot see."""


class End(asyncio.Protocol):
    """One of the two connections.

    Args:
        count: Takes the number of bytes that have arrived.
        stall_s: How long the socket may stay full, or None for no limit.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        count: Callable[[int], None],
        on_lost: Callable[[], None] = lambda: None,
        stall_s: float | None = None,
    ) -> None:
        self._transport, self._count, self._on_lost, self._stall_s = transport, count, on_lost, stall_s
        self._other = self
        self._abort: asyncio.TimerHandle | None = None

    def join(self, other: End) -> None:
        """Takes both transports over. They must be open, reading and writable."""
        self._other, other._other = other, self
        self._transport.set_protocol(self)
        other._transport.set_protocol(other)

    def data_received(self, data: bytes) -> None:
        self._count(len(data))
        if not self._other._transport.is_closing():
            self._other._transport.write(data)

    def pause_writing(self) -> None:
        if not self._other._transport.is_closing():
            self._other._transport.pause_reading()
            self._abort_after(self._stall_s)

    def resume_writing(self) -> None:
        if not self._other._transport.is_closing():
            self._other._transport.resume_reading()
            self._abort_after(None)

    def connection_lost(self, error: Exception | None) -> None:
        self._abort_after(None)
        if not self._other._transport.is_closing():
            self._other._transport.close()
            self._other._abort_after(CLOSE_S)
        self._on_lost()

    def _abort_after(self, seconds: float | None) -> None:
        if self._abort is not None:
            self._abort.cancel()
        self._abort = None if seconds is None else asyncio.get_running_loop().call_later(seconds, self._transport.abort)
