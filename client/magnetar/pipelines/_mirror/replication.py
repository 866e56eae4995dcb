"""A replication connection to PostgreSQL. psycopg has no API for replication, so this module uses its libpq wrapper.

The messages are described in the PostgreSQL manual, under "Streaming Replication Protocol".
"""

import asyncio
import struct
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import psycopg
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus

from magnetar.pipelines._mirror.database import open_connection
from magnetar.pipelines._mirror.giving_way import disconnect
from magnetar.pipelines._mirror.pgoutput import lsn_of, lsn_text

STATUS_S = 1.0
"""The interval between status messages. Without them, the server ends the connection after `wal_sender_timeout`."""

GROUP_MESSAGES_MAX = 1000
GROUP_BYTES = 4 << 20

_DATA, _KEEPALIVE = b"wk"
_DATA_HEADER_BYTES = 25


class Snapshot(NamedTuple):
    """An exported snapshot. It contains exactly the transactions whose commits precede `lsn`."""

    name: str
    lsn: int


@asynccontextmanager
async def exported_snapshot(dsn: str) -> AsyncIterator[Snapshot]:
    """Yields a new snapshot.

    It creates a temporary replication slot, because PostgreSQL reports the exact position of a snapshot in the log only
    when a slot is created.
    """
    async with await open_connection(dsn, replication="database") as connection:
        command = f"CREATE_REPLICATION_SLOT magnetar_snapshot_{uuid.uuid4().hex} TEMPORARY LOGICAL pgoutput"
        [(_, lsn, name, _)] = await (await connection.execute(f"{command} (SNAPSHOT 'export')")).fetchall()
        yield Snapshot(name, lsn_of(lsn))


class ChangeStream:
    """The output of a slot. Create it with `change_stream`."""

    def __init__(self, connection: psycopg.AsyncConnection[Any]) -> None:
        self._libpq = connection.pgconn
        self._confirmed_lsn = 0

    async def start(self, slot: str, lsn: int, *, with_tokens: bool) -> None:
        options = f"proto_version '1', publication_names '{slot}', messages '{with_tokens}'"
        self._libpq.send_query(f"START_REPLICATION SLOT {slot} LOGICAL {lsn_text(lsn)} ({options})".encode())
        while self._libpq.flush() or self._libpq.is_busy():
            await self._read(STATUS_S)
        result = self._libpq.get_result()
        assert result is not None
        if result.status != ExecStatus.COPY_BOTH:
            raise error_from_result(result)

    async def _read(self, timeout_s: float) -> None:
        loop, readable, number = asyncio.get_running_loop(), asyncio.Event(), self._libpq.socket
        loop.add_reader(number, readable.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await readable.wait()
        finally:
            loop.remove_reader(number)
        self._libpq.consume_input()

    async def receive(self, timeout_s: float) -> list[bytes | int]:
        """Returns the next messages of the output plugin, which may be none. Raises psycopg.Error.

        An integer among them is a position in the log: the server has sent all transactions that ended before it.
        """
        if found := self._buffered():
            await asyncio.sleep(0)
            return found
        await self._read(timeout_s)
        return self._buffered()

    def _buffered(self) -> list[bytes | int]:
        found: list[bytes | int] = []
        total = 0
        while len(found) < GROUP_MESSAGES_MAX and total < GROUP_BYTES:
            size, data = self._libpq.get_copy_data(1)
            if size == 0:
                break
            if size < 0:
                result = None if self._libpq.is_busy() else self._libpq.get_result()
                if result is not None and result.status == ExecStatus.FATAL_ERROR:
                    raise error_from_result(result)
                raise psycopg.OperationalError("the server has ended the replication")
            if data[0] == _DATA:
                found.append(bytes(data[_DATA_HEADER_BYTES:]))
            elif data[0] == _KEEPALIVE:
                found.append(int.from_bytes(data[1:9]))
            total += size
        return found

    def confirm(self, lsn: int) -> None:
        """Advances the slot, which lets PostgreSQL delete its log up to this position."""
        self._confirmed_lsn = lsn
        self.send_status()

    def disconnect(self) -> None:
        """Ends the connection at once. Another task may be using it, and gets psycopg.Error."""
        disconnect(self._libpq)

    def send_status(self) -> None:
        """Repeats the confirmed position, and asks for the server's position."""
        self._libpq.put_copy_data(struct.pack(">cQQQq?", b"r", *[self._confirmed_lsn] * 3, 0, True))
        self._libpq.flush()


@asynccontextmanager
async def change_stream(dsn: str, slot: str, lsn: int, *, with_tokens: bool = False) -> AsyncIterator[ChangeStream]:
    """Yields the changes from a position on. The slot has a publication with the same name."""

    async def keep_alive() -> None:
        with suppress(psycopg.Error):  # The next `receive` reports the failure.
            while True:
                await asyncio.sleep(STATUS_S)
                stream.send_status()

    connection = await open_connection(dsn, replication="database")
    try:
        stream = ChangeStream(connection)
        await stream.start(slot, lsn, with_tokens=with_tokens)
        task = asyncio.create_task(keep_alive())
        try:
            yield stream
        finally:
            task.cancel()
    finally:
        await connection.close()
