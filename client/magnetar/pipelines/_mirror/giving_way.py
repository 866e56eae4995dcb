"""Ends a transaction of the mirror as soon as another session waits for it.

A migration that waits for a table makes all later queries of that table wait too, so the mirror must not keep it
waiting. A second connection therefore watches each transaction that locks tables, and terminates its backend. The watch
is a loop inside PostgreSQL, so it also works while the broker or the mirror's own process is stalled.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import psycopg

from magnetar.client.errors import RetriableError

POLL_S = 0.05
END_S = 2.0
"""How long the mirror waits for the watch to notice that the transaction has ended."""

_TRANSACTION = "SELECT pid, virtualtransaction FROM pg_locks WHERE pid = pg_backend_pid() LIMIT 1"

# CREATE INDEX CONCURRENTLY waits for all older transactions, and the loop is one of them.
_WATCH = """
DO $$ DECLARE is_open bool; is_waited_for bool;
BEGIN
  LOOP
    SELECT bool_or(pid = {pid} AND virtualtransaction = '{transaction}'),
      bool_or(CASE WHEN NOT granted THEN pg_blocking_pids(pid) && ARRAY[{pid}, pg_backend_pid()] END)
    INTO is_open, is_waited_for FROM pg_locks;
    EXIT WHEN is_open IS NOT TRUE;
    IF is_waited_for THEN
      PERFORM pg_terminate_backend({pid});
      RAISE lock_not_available USING MESSAGE = 'a Magnetar mirror has ended its transaction for a waiting session';
    END IF;
    PERFORM pg_sleep({poll_s});
  END LOOP;
END $$
"""


class GaveWay(RetriableError):
    """The mirror has given up a transaction and its connection, because another session was waiting for it."""


@asynccontextmanager
async def transaction_that_gives_way(
    connection: psycopg.AsyncConnection[Any],
    watching: psycopg.AsyncConnection[Any],
    settings: Sequence[str] = (),
    *,
    force_rollback: bool = False,
) -> AsyncIterator[None]:
    """Runs a transaction on `connection`. Its next statement after another session has waited for it raises GaveWay.

    Args:
        watching: An idle connection of the same role.
        settings: The statements that must precede the first query.
    """
    watch: asyncio.Task[Exception | None] | None = None
    try:
        async with connection.transaction(force_rollback=force_rollback):
            for statement in settings:
                await connection.execute(statement)
            [(pid, transaction)] = await (await connection.execute(_TRANSACTION)).fetchall()
            loop = _WATCH.format(pid=pid, transaction=transaction, poll_s=POLL_S)
            watch = asyncio.create_task(_watch(watching, loop, connection))
            yield
    except psycopg.Error:
        if watch is not None and (await asyncio.wait([watch], timeout=END_S))[0] and (cause := watch.result()):
            raise cause from None
        raise
    finally:
        if watch is not None:
            try:
                await asyncio.wait([watch], timeout=END_S)
            finally:
                watch.cancel()


async def _watch(
    watching: psycopg.AsyncConnection[Any], loop: str, watched: psycopg.AsyncConnection[Any]
) -> Exception | None:
    """Returns why the watch has ended the transaction, if it has. A watch that fails ends it too."""
    try:
        await watching.execute(loop)
    except psycopg.errors.LockNotAvailable:
        return GaveWay("a migration needs a table that the mirror had locked: try again")
    except psycopg.Error as error:
        disconnect(watched.pgconn)
        return error
    return None


def disconnect(libpq: psycopg.pq.abc.PGconn) -> None:
    """Ends a connection at once. Another task may be using it, and gets psycopg.Error."""
    with suppress(OSError, psycopg.Error), socket.socket(fileno=socket.dup(libpq.socket)) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)
