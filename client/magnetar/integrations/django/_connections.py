"""Manages Django's database connections around a handler, as Django does around a request.

1. Before the handler, connections that are too old or no longer work are closed, so that the handler opens new ones.
   That includes the idle connections of a pool.
2. If the handler fails while a database refuses connections, an `Outage` begins and the message is postponed. The
   outage would otherwise use up the attempts of valid messages and turn them into dead letters. The first
   conflicts for SQLite's lock postpone their messages too (see `_sqlite.py`).
3. After the handler, connections are closed or kept as CONN_MAX_AGE says.

A connection inside a transaction belongs to a test, and is left alone.
"""

from contextlib import suppress
from types import TracebackType
from typing import Any

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.db import Error, connections, reset_queries

from magnetar.client.message import Message
from magnetar.integrations.django._outage import Outage, answers
from magnetar.integrations.django._sqlite import is_conflict


class HandlerConnections:
    """A context manager for one call of a handler. Without `outage`, the message is never postponed."""

    def __init__(self, outage: Outage | None, message: Message[Any]) -> None:
        self._outage, self._message = outage, message

    def __enter__(self) -> None:
        reset_queries()
        for connection in _own_connections():
            connection.close_if_unusable_or_obsolete()
            connection.errors_occurred = False
            if connection.connection is not None and not connection.is_usable():
                with suppress(Error):
                    connection.close()
        _check_pools()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        try:
            if self._outage is None or not isinstance(error, Exception):
                return False
            if is_conflict(error):
                self._outage.postpone(self._message, str(error))
                return True
            if (alias := _unavailable_alias()) is None:
                return False
            self._outage.begin(alias, error, self._message)
            return True
        finally:
            for connection in _own_connections():
                connection.close_if_unusable_or_obsolete()

    async def __aenter__(self) -> None:
        """Gives the handler a thread of its own for its queries, as Django's ASGI handler does for a request."""
        if _pooled_aliases():
            await sync_to_async(_check_pools, thread_sensitive=False)()
        self._thread = ThreadSensitiveContext()
        await self._thread.__aenter__()  # type: ignore[no-untyped-call]

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        try:
            return await sync_to_async(self._exit_and_close)(kind, error, traceback)
        finally:
            await self._thread.__aexit__(None, None, None)  # type: ignore[no-untyped-call]

    def _exit_and_close(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        try:
            return self.__exit__(kind, error, traceback)
        finally:
            for connection in _own_connections():  # Their thread ends with the handler.
                connection.close()


def database_connections(message: Message[Any]) -> HandlerConnections:
    """Replaces old and broken database connections around a handler. Pass it as `around=` to `SharedClient.run`.

    `manage.py magnetar_worker` does this by itself.
    """
    return HandlerConnections(None, message)


def _own_connections() -> list[Any]:
    return [one for one in connections.all(initialized_only=True) if not one.in_atomic_block]


def _pooled_aliases() -> list[str]:
    return [alias for alias, one in connections.settings.items() if one["OPTIONS"].get("pool")]


def _check_pools() -> None:
    """Replaces the broken connections in PostgreSQL's pools, each of which would otherwise fail one handler.

    CONN_HEALTH_CHECKS is not enough, because a pool then waits twice as long after each broken connection.
    """
    for alias in _pooled_aliases():
        if (connection := connections[alias]).vendor == "postgresql" and not connection.pool.closed:
            connection.pool.check()


def _unavailable_alias() -> str | None:
    """Returns the alias of a database whose connection has failed, and which does not answer on a new one either.

    After a failed rollback, `atomic` connects again. A pooler accepts that connection, which clears `errors_occurred`.
    """
    for connection in _own_connections():
        has_failed = connection.errors_occurred or (connection.connection is not None and not connection.is_usable())
        if has_failed and not answers(connection):
            return str(connection.alias)
    return None
