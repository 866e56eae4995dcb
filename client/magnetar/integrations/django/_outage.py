"""Keeps a worker from starting handlers while a database that one of its handlers needed is unavailable.

A handler must not be the test of whether the database is back, because it may send a mail before its first query.

1. A handler's failure begins the outage. A worker whose handlers do not use that database therefore continues.
2. During the outage, each message is postponed without calling the handler. Holding it would use up its time limit.
3. After postponing a message, one thread at a time tests the database. While the outage lasts, the threads pause, so
   that the worker does not cycle through its whole backlog.
"""

import asyncio
import logging
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

from django.db import Error, connections

from magnetar.client._tooling.consumers import Handler, is_async
from magnetar.client.app import SharedQueueConsumer
from magnetar.client.message import Message

DELAY_S = 2.0
PAUSE_S = 1.0

log = logging.getLogger("magnetar.django")


class Outage:
    """The unavailable databases of one worker. Its methods can be called from any thread."""

    def __init__(self, consumer: SharedQueueConsumer[Any]) -> None:
        self._consumer = consumer
        self._reasons: dict[str, str] = {}
        """The error of each unavailable database, by alias."""
        self._testing = threading.Lock()

    def begin(self, alias: str, error: Exception, message: Message[Any]) -> None:
        """Records that a database is unavailable, and postpones the message whose handler has found that."""
        self._reasons[alias] = reason = str(error).strip().partition("\n")[0]
        self.postpone(message, reason)

    def guarded(self, handle: Handler) -> Handler:
        """Returns a handler of the same kind, which calls `handle` only while no database is known to be down."""
        return partial(self._await_or_wait if is_async(handle) else self._call_or_wait, handle)

    def _call_or_wait(self, handle: Handler, message: Message[Any]) -> object:
        if not (reasons := list(self._reasons.values())):
            return handle(message)
        self.postpone(message, reasons[0])
        if self._lasts():
            time.sleep(PAUSE_S)
        return None

    async def _await_or_wait(self, handle: Any, message: Message[Any]) -> object:
        if not (reasons := list(self._reasons.values())):
            return await handle(message)
        self.postpone(message, reasons[0])
        if await asyncio.to_thread(self._lasts):
            await asyncio.sleep(PAUSE_S)
        return None

    def postpone(self, message: Message[Any], reason: str) -> None:
        log.warning("waiting for the database, so a message is postponed (id=`%s`): %s", message.id, reason)
        self._consumer.postpone(message, DELAY_S)

    def _lasts(self) -> bool:
        """Tests the unavailable databases unless another thread is doing so, and returns whether any is left."""
        if self._testing.acquire(blocking=False):
            try:
                for alias in list(self._reasons):
                    if answers(connection := connections[alias]):
                        del self._reasons[alias]
                        log.info("the database is available again (alias=`%s`)", alias)
                    with suppress(Error):
                        connection.close()
            finally:
                self._testing.release()
        return bool(self._reasons)


def answers(connection: Any) -> bool:
    """Returns whether the database answers on a new connection.

    A pooler such as PgBouncer accepts connections while its database is down, so only a query reveals the outage.
    """
    try:
        connection.close()
        connection.ensure_connection()
    except Error:
        return False
    return bool(connection.is_usable())
