"""Browser connections. A connection that sends no request or reads no response is closed, to make way for others."""

import asyncio

from uvicorn.protocols.http.h11_impl import H11Protocol

REQUEST_S = 30.0
"""Time allowed for a complete request to arrive, from the start of the connection or the end of the last response."""

TAKEN_S = 60.0
"""How long a browser may stop reading a response, for example because the download is paused."""

WAITING_MAX = 100
"""The maximum number of connections from one address that have not sent a complete request.

If the address opens one more, the oldest of these connections is closed.
"""


class BrowserConnection(H11Protocol):
    _waiting: asyncio.TimerHandle | None = None
    _stalled: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._watch()
        own = [one for one in self.connections if isinstance(one, BrowserConnection) and one._address == self._address]
        waiting = {one._waiting.when(): one for one in own if one._waiting}
        if len(waiting) > WAITING_MAX:
            oldest = waiting[min(waiting)]
            oldest._end_waiting()  # Stop counting the connection now, because asyncio reports the close only later.
            oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._end_waiting()
        self._end_stalled()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._watch()

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._watch()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._stalled = self.loop.call_later(TAKEN_S, self.transport.abort)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._end_stalled()

    @property
    def _address(self) -> str:
        return self.client[0] if self.client else ""

    def _watch(self) -> None:
        is_answering = self.cycle is not None and not self.cycle.response_complete and not self.cycle.more_body
        if is_answering:
            self._end_waiting()
        elif self._waiting is None:
            self._waiting = self.loop.call_later(REQUEST_S, self.transport.abort)

    def _end_waiting(self) -> None:
        if self._waiting is not None:
            self._waiting.cancel()
            self._waiting = None

    def _end_stalled(self) -> None:
        if self._stalled is not None:
            self._stalled.cancel()
            self._stalled = None
