"""A temporary SQLite database with the digests of both copies of one topic, and the queries that compare them.

The clusters have different shards and can store messages in different orders, so the copies cannot be compared as two
streams. SQLite keeps a few megabytes in memory and the rest in a file that no other process can open.

A message is identified by its partition, origin, slot and position. In each query, `a` is a message in the cluster
`:side`, and `b` is its counterpart in the other cluster.
"""

import asyncio
import sqlite3
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TypeVar

from magnetar.client.message_id import MessageId
from magnetar.v1 import geo_inspection_pb2 as pb

T = TypeVar("T")

SENT, UNSENT, NEW, DELETED = range(4)
"""The states of a message: the other cluster must have it, may still get it, need not have it because it is newer than
the comparison, or may have deleted it.
"""

BEFORE, CONFIRMED, AFTER = range(3)
"""The backlogs of a subscription, in the order in which they are read. CONFIRMED includes unsent acknowledgements."""

_TABLES = """
    PRAGMA journal_mode = OFF;
    PRAGMA temp_store = FILE;
    CREATE TABLE messages (
        side, shard, at, part, origin, slot, position, digest, key, is_tombstone, state,
        is_alone DEFAULT 0, is_gone DEFAULT 0, PRIMARY KEY (side, shard, at)
    ) WITHOUT ROWID;
    CREATE TABLE backlogs (kind, side, shard, start, stop, PRIMARY KEY (kind, side, shard, start)) WITHOUT ROWID;
"""
_SAME = "(b.part, b.origin, b.slot, b.position) = (a.part, a.origin, a.slot, a.position)"
_TWIN = f"messages b INDEXED BY identities ON {_SAME} AND b.side = 1 - a.side"
_MATCH = f"""
    CREATE INDEX identities ON messages (part, origin, slot, position, side);
    UPDATE messages AS a
        SET is_alone = 1, state = CASE state WHEN {SENT} THEN why_missing(side, part, origin, slot, position) ELSE state END
        WHERE NOT EXISTS (SELECT 1 FROM messages b INDEXED BY identities WHERE {_SAME} AND b.side = 1 - a.side);
    CREATE TABLE lasts AS
        SELECT side, part, key, shard, max(at) AS at FROM messages WHERE key IS NOT NULL GROUP BY side, part, key;
    CREATE INDEX keys ON lasts (side, part, key);
"""  # noqa: E501
_ONE, _PAIR = "SELECT a.shard, a.at, NULL, NULL", "SELECT a.shard, a.at, b.shard, b.at"
_WAITING = f"""
    backlogs w CROSS JOIN messages a ON (w.kind, w.side) = ({AFTER}, :side)
        AND (a.side, a.shard) = (w.side, w.shard) AND a.at >= w.start AND a.at < w.stop AND NOT a.is_gone
"""


def _is_acknowledged(kind: int) -> str:
    return f"""b.at >= coalesce((
        SELECT stop FROM backlogs WHERE (kind, side, shard) = ({kind}, b.side, b.shard) AND start <= b.at
        ORDER BY start DESC LIMIT 1), 0)"""


def missing(state: int) -> str:
    return f"{_ONE} FROM messages a WHERE a.side = :side AND a.is_alone AND a.state = {state}"


def waiting_and_missing(*states: int) -> str:
    return f"{_ONE} FROM {_WAITING} WHERE a.is_alone AND a.state IN ({', '.join(map(str, states))})"


CHANGED = f"{_PAIR} FROM messages a CROSS JOIN {_TWIN} WHERE a.side = :side AND a.digest != b.digest"
WAITING_AND_CHANGED = f"{_PAIR} FROM {_WAITING} CROSS JOIN {_TWIN} WHERE a.digest != b.digest AND NOT b.is_gone"
OUT_OF_ORDER = f"""{_ONE} FROM (
    SELECT shard, at, position, lag(position) OVER (PARTITION BY part, origin, slot ORDER BY at) AS previous
    FROM messages WHERE side = :side) a WHERE position <= previous"""
_ACKED_THERE = f"{_PAIR} FROM {_WAITING} CROSS JOIN {_TWIN} WHERE NOT b.is_gone AND {_is_acknowledged(BEFORE)}"
ACK_LOST = f"{_ACKED_THERE} AND {_is_acknowledged(CONFIRMED)}"
ACK_UNSENT = f"{_ACKED_THERE} AND NOT {_is_acknowledged(CONFIRMED)}"
_LAST_VALUES = f"""{_PAIR} FROM lasts x CROSS JOIN messages a ON (a.side, a.shard, a.at) = (x.side, x.shard, x.at)
    LEFT JOIN lasts y ON (y.side, y.part, y.key) = (1 - x.side, x.part, x.key)
    LEFT JOIN messages b ON (b.side, b.shard, b.at) = (y.side, y.shard, y.at)
    WHERE x.side = :side AND a.state = {SENT} AND NOT a.is_gone"""
KEY_MISSING = f"{_LAST_VALUES} AND b.at IS NULL AND NOT a.is_tombstone"
KEY_CHANGED = f"""{_LAST_VALUES} AND b.state = {SENT} AND NOT b.is_gone AND a.digest != b.digest
    AND NOT (a.is_tombstone AND b.is_tombstone)"""


class Match(NamedTuple):
    """The number of messages that a query has found, the first of them, and its counterpart in the other cluster."""

    total: int
    first: MessageId
    other: MessageId | None


class DigestTable:
    """The methods work in a thread, and raise sqlite3.OperationalError if the disk is full."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.executescript(_TABLES)
        self._lock = threading.Lock()

    def close(self) -> None:
        self._database.interrupt()
        with self._lock:
            self._database.close()

    async def _run(self, work: Callable[[sqlite3.Connection], T]) -> T:
        def locked() -> T:
            with self._lock:
                return work(self._database)

        return await asyncio.to_thread(locked)

    async def _change(self, statement: str, rows: Iterable[Sequence[object]]) -> None:
        await self._run(lambda database: database.executemany(statement, rows).close())

    async def add(
        self, side: int, shard: pb.ShardCopy, batches: Iterable[pb.BatchDigests], state: Callable[[bytes, int], int]
    ) -> None:
        """Adds messages. `state` returns the state for an origin and an offset."""
        shard_id, part = shard.shard_id, shard.partition
        rows = (
            (side, shard_id, at, part, one.origin, slot, position, digest, key or None, deletes, state(one.origin, at))
            for one in batches
            for at, slot, position, digest, key, deletes in zip(
                one.offsets, one.slots, one.positions, one.digests, one.keys, one.tombstones, strict=True
            )
        )
        await self._change("INSERT INTO messages VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 0, 0)", rows)

    async def match(self, why_missing: Callable[[int, int, bytes, int, int], int]) -> tuple[int, int]:
        """Pairs the messages, and returns the numbers of pairs and of this cluster's keys.

        Args:
            why_missing: Returns the state of a sent message that only one cluster has, given its side and identity.
        """

        def work(database: sqlite3.Connection) -> tuple[int, int]:
            database.create_function("why_missing", 5, why_missing)
            database.executescript(_MATCH)
            [(pairs,)] = database.execute("SELECT count(*) FROM messages WHERE side = 0 AND NOT is_alone")
            [(keys,)] = database.execute("SELECT count(*) FROM lasts WHERE side = 0")
            return pairs, keys

        return await self._run(work)

    async def clear_backlog(self, kind: int) -> None:
        await self._change("DELETE FROM backlogs WHERE kind = ?", [(kind,)])

    async def add_backlog(self, kind: int, side: int, shard_id: int, edges: Sequence[int]) -> None:
        rows = ((kind, side, shard_id, *one) for one in zip(edges[::2], edges[1::2], strict=True))
        await self._change("INSERT INTO backlogs VALUES (?, ?, ?, ?, ?)", rows)

    async def mark_gone(self, side: int, shard_id: int, ranges: Iterable[tuple[int, int]]) -> None:
        """Notes the offsets whose messages were deleted after they were read."""
        statement = "UPDATE messages SET is_gone = 1 WHERE side = ? AND shard = ? AND at >= ? AND at < ?"
        await self._change(statement, ((side, shard_id, *one) for one in ranges))

    async def find(self, query: str, side: int) -> Match | None:
        statement = f"WITH found (s, o, t, p) AS ({query}) SELECT count(*), s, min(o), t, p FROM found"
        [(total, shard, at, other, other_at)] = await self._run(lambda db: [*db.execute(statement, {"side": side})])
        if not total:
            return None
        return Match(total, MessageId(shard, at), None if other is None else MessageId(other, other_at))
