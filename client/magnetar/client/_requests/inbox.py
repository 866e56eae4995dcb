"""Reads one client's replies from a reply topic, and passes each to the call that waits for it."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TypeAlias

from magnetar.client._requests.address import ID_BYTES, REQUEST_ID, Address
from magnetar.client.consumer import Reader
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError
from magnetar.client.message import Message
from magnetar.client.positions import EARLIEST, LATEST, Edge

RESTARTS_MAX = 100

Outcome: TypeAlias = asyncio.Future[Message | MagnetarError]
"""A reply, or the reason why none can be received. An error that no call awaits any longer must not be logged."""


class Inbox:
    """The requests of one client to one topic that wait for a reply.

    Args:
        owner: The digest of the client's principal.
        new_reader: Creates a reader of the reply topic, for a key and a start.
    """

    def __init__(self, owner: str, new_reader: Callable[[str, Edge], Reader]) -> None:
        self._owner = owner
        self._key = secrets.token_hex(ID_BYTES)
        self._new_reader = new_reader
        self._waiting: dict[str, Outcome] = {}
        self._has_started = asyncio.Event()
        self.failure: MagnetarError | None = None

    @asynccontextmanager
    async def reading(self) -> AsyncIterator[None]:
        """Receives all replies that are published during the block. Entering it raises MagnetarError."""
        task = asyncio.create_task(self._read(), name="read replies")
        try:
            await self._has_started.wait()
            self._check()
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    @contextmanager
    def expecting(self) -> Iterator[tuple[Address, Outcome]]:
        """Yields the address for a new request, and the future of its reply. Raises MagnetarError."""
        self._check()
        address = Address(self._owner, self._key, secrets.token_hex(ID_BYTES))
        outcome = self._waiting[address.request_id] = asyncio.get_running_loop().create_future()
        try:
            yield address, outcome
        finally:
            del self._waiting[address.request_id]

    def _check(self) -> None:
        if self.failure is not None:
            raise self.failure.again()

    async def _read(self) -> None:
        failure: MagnetarError = ClientClosed("this client is closed: connect again")
        try:
            for start in (LATEST, *[EARLIEST] * RESTARTS_MAX):
                async with self._new_reader(self._key, start) as reader:
                    self._has_started.set()
                    try:
                        async for reply in reader:
                            self._deliver(reply)
                    except InvalidArgument as error:
                        # Retention has passed the reader during an outage. The replies that remain are all newer.
                        failure = error
        except MagnetarError as error:
            failure = error
        finally:
            self.failure = failure
            self._has_started.set()
            for outcome in self._waiting.values():
                if not outcome.done():
                    outcome.set_result(failure)

    def _deliver(self, reply: Message) -> None:
        outcome = self._waiting.get(reply.properties.get(REQUEST_ID, ""))
        if outcome is not None and not outcome.done():
            outcome.set_result(reply)
