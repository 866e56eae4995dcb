"""A reader for asynchronous code in any event loop.

The shared client runs in a loop of its own. The caller's loop waits for that loop without blocking, and needs a thread
only to open and close the reader. A web framework cancels a response when its browser leaves, so a cancellation at any
point must neither lose a message nor leave the reader open.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from contextvars import copy_context
from typing import Any, Generic, NoReturn, Self

from magnetar.client import sync
from magnetar.client._core.names import full_topic
from magnetar.client.app._connection import Connection
from magnetar.client.consumer import Reader
from magnetar.client.errors import ClientClosed, EndOfTopic, InvalidArgument, MagnetarError
from magnetar.client.message import Message
from magnetar.client.schema import ValueT_co
from magnetar.runtime.shielding import shield

TAKEN_MAX = 1_000
"""The number of messages that pass from the client's loop to the caller's at once."""


class SharedReader(Generic[ValueT_co]):  # noqa: UP046
    """Reads a topic in one task of any event loop. Create it with `SharedClient.reader`, and use it with `async with`.

    Attributes:
        topic: The full topic name, `tenant/namespace/topic`.
    """

    def __init__(self, connection: Connection, topic: str, create: Callable[[sync.Client], sync.Reader[Any]]) -> None:
        self.topic = full_topic(topic)
        self._connection = connection
        self._create = create
        self._stack = ExitStack()
        self._opening: Future[sync.Reader[Any]] | None = None
        self._reader: sync.Reader[Any] | None = None
        self._taking: asyncio.Future[list[Message[Any]]] | None = None
        """The request to the client's loop. It outlives a cancelled call, because it may already have messages."""
        self._taken: deque[Message[Any]] = deque()

    async def __aenter__(self) -> Self:
        """Opens the reader, so that all messages published after the call returns are received.

        Raises:
            MagnetarError: The reader could not be opened.
        """
        if self._opening is not None:
            raise InvalidArgument("a reader can be opened only once: call reader() again")
        self._opening = self._connection.send_threads.submit(copy_context().run, self._open)
        try:
            self._reader = await shield(asyncio.wrap_future(self._opening))
        except asyncio.CancelledError:
            self._opening.add_done_callback(lambda _: self._start_closing())
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self._reader = None
        self._taken.clear()
        if self._taking is not None and not self._taking.cancel() and not self._taking.cancelled():
            self._taking.exception()  # The caller has no further use for an error.
        if (closing := self._start_closing()) is not None:
            await shield(asyncio.wrap_future(closing))

    def __enter__(self) -> NoReturn:
        raise InvalidArgument("write `async with` instead of `with`, or create a blocking reader in connection()")

    def __exit__(self, *_: object) -> None:
        """Exists only because Python does not call `__enter__` unless this method is defined."""

    async def receive(self, timeout: float | None = None) -> Message[ValueT_co]:
        """Returns the next message, waiting through outages. A timeout or a cancellation loses no message.

        Args:
            timeout: The maximum wait in seconds. None waits indefinitely.

        Raises:
            TimeoutError: No message arrived within `timeout`.
            EndOfTopic: The reader has reached its stop position.
            ClientClosed: The reader or the client is closed.
        """
        while not self._taken:
            if self._reader is None:
                raise ClientClosed("this reader is not open: use it inside `async with`")
            if self._taking is None:
                portal = self._reader._portal()
                portal.check()
                work = asyncio.run_coroutine_threadsafe(_take(self._reader._inner), portal._loop)
                if portal.stopped:  # The loop may never run the coroutine.
                    work.cancel()
                self._taking = asyncio.wrap_future(work)
            taking = self._taking
            await asyncio.wait([taking], timeout=timeout)
            if not taking.done():
                raise TimeoutError
            if taking is self._taking:
                self._taking = None
                self._accept(taking)
        return self._taken.popleft()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message[ValueT_co]:
        try:
            return await self.receive()
        except EndOfTopic:
            raise StopAsyncIteration from None

    def _accept(self, taking: asyncio.Future[list[Message[Any]]]) -> None:
        if taking.cancelled():
            raise ClientClosed("the reader or its client was closed during this call: create another reader")
        if not (messages := taking.result()):
            raise EndOfTopic(f"the reader has delivered everything up to its stop position (topic=`{self.topic}`)")
        self._taken.extend(messages)

    def _open(self) -> sync.Reader[Any]:
        with ExitStack() as stack:
            client = stack.enter_context(self._connection.using(holds=True)).client
            reader = stack.enter_context(self._create(client))
            self._stack = stack.pop_all()
        return reader

    def _start_closing(self) -> Future[None] | None:
        try:
            return self._connection.send_threads.submit(self._close)
        except RuntimeError:  # The interpreter is exiting, and closes the whole client.
            return None

    def _close(self) -> None:
        with suppress(MagnetarError):  # A reader has nothing to store, so an error concerns only unread messages.
            self._stack.close()


async def _take(reader: Reader[Any]) -> list[Message[Any]]:
    """Waits for a message, and returns it with the buffered ones. The list is empty at the stop position."""
    first = await anext(reader, None)
    return [] if first is None else reader._receive_queue.take(TAKEN_MAX, [first])
