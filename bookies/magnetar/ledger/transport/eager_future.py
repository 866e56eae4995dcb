"""A lightweight future that calls its single listener as soon as the result is set.

An asyncio future defers its callbacks to a later iteration of the event loop. That delay adds up, because each entry
gets a response from several bookies.
"""

import asyncio
from collections.abc import Callable, Generator
from typing import Any


class EagerFuture[ResultT]:
    """Implements `bookie_rpc.PendingResult` with a single listener that is called synchronously.

    An exception in the listener goes to the event loop's exception handler, so that later responses are still
    delivered.
    """

    __slots__ = ("_listener", "_loop", "_result")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._listener: Callable[[EagerFuture[ResultT]], object] | None = None
        self._result: ResultT | None = None

    def add_done_callback(self, callback: Callable[[EagerFuture[ResultT]], object]) -> None:
        assert self._listener is None, "a pending result can have only one listener"
        if self._result is None:
            self._listener = callback
        else:
            self._loop.call_soon(callback, self)

    def done(self) -> bool:
        return self._result is not None

    def result(self) -> ResultT:
        if self._result is None:
            raise asyncio.InvalidStateError("there is no response yet")
        return self._result

    def set_result(self, result: ResultT) -> None:
        self._result = result
        listener, self._listener = self._listener, None
        if listener is not None:
            try:
                listener(self)
            except Exception as error:
                self._loop.call_exception_handler(
                    {"message": ("the listener of a pending result failed"), "exception": error}
                )

    def __await__(self) -> Generator[Any, None, ResultT]:
        if self._result is None:
            future: asyncio.Future[None] = self._loop.create_future()
            self.add_done_callback(lambda _: None if future.done() else future.set_result(None))
            yield from future.__await__()
        return self.result()
