"""Compares a compacted partition with its copy, after each cluster may have removed different messages.

The messages that both have must be in the same order, and each key must have the same last value. The digests are kept
in a temporary SQLite file, so memory does not grow with the number of keys.
"""

import sqlite3
from collections.abc import Collection, Iterator
from contextlib import closing

from magnetar.cli.kafka.contents import Alignment, Bounds, Position, Record, align

# Equal messages are paired from the end, because compaction keeps the last of them.
_PAIRS = """
CREATE TABLE ranked AS
    SELECT place, digest, row_number() OVER (PARTITION BY digest ORDER BY place DESC) AS rank FROM copies;
CREATE INDEX by_digest ON ranked (digest, rank);
CREATE TABLE pairs (original INTEGER PRIMARY KEY, copy INTEGER UNIQUE);
INSERT INTO pairs SELECT o.place, ranked.place
    FROM (SELECT place, digest, row_number() OVER (PARTITION BY digest ORDER BY place DESC) AS rank FROM originals) o
    CROSS JOIN ranked USING (digest, rank);
CREATE INDEX original_keys ON originals (key, place);
CREATE INDEX copied_keys ON copies (key, place);
CREATE VIEW only_old AS SELECT * FROM originals WHERE place NOT IN (SELECT original FROM pairs);
CREATE TABLE only_new AS SELECT * FROM copies WHERE place NOT IN (SELECT copy FROM pairs);
"""
_UNCOPIED = "SELECT place FROM originals WHERE place > :copied_to"
_LOST = """
SELECT place FROM only_old o WHERE place < :copied_to AND NOT (:new_has_gaps AND (
    EXISTS (SELECT 1 FROM originals WHERE key = o.key AND place > o.place)
    OR is_tombstone AND NOT EXISTS (SELECT 1 FROM copies WHERE key = o.key)))
UNION ALL
SELECT original FROM (SELECT *, lag(copy) OVER (ORDER BY original) AS previous FROM pairs) WHERE copy < previous
"""
_EXTRA = """
SELECT place FROM only_new n WHERE NOT (:old_has_gaps AND (
    EXISTS (SELECT 1 FROM copies WHERE key = n.key AND place > n.place)
    OR EXISTS (SELECT 1 FROM originals WHERE key = n.key AND place > :copied_to)
    OR is_tombstone AND NOT EXISTS (SELECT 1 FROM originals WHERE key = n.key)))
"""
# Compaction explains only as many further copies between two pairs as the old partition has offsets between them.
_WITHOUT_ROOM = """
SELECT first, count - (coalesce((SELECT original FROM pairs WHERE copy > first ORDER BY copy), :old_end) - previous - 1)
FROM (
    SELECT min(place) AS first, count(*) AS count,
        coalesce((SELECT original FROM pairs WHERE copy < place ORDER BY copy DESC), -1) AS previous
    FROM only_new GROUP BY previous)
"""
_POSITION = """
SELECT (SELECT copy + 1 FROM pairs WHERE original < :offset ORDER BY original DESC),
    (SELECT copy FROM pairs WHERE original >= :offset ORDER BY original)
"""


def align_compacted(
    old: Iterator[Record],
    new: Iterator[Record],
    deleted: int,
    bounds: Bounds,
    offsets: Collection[int],
    *,
    old_end: int,
    with_aborted: Iterator[Record],
) -> Alignment:
    """Like `align`, but accepts the differences that compaction explains. Raises sqlite3.Error.

    Args:
        with_aborted: The old messages including the aborted ones. It is read only if the copy has further messages.
    """
    with closing(sqlite3.connect("")) as database:
        old_has_gaps = _store(database, "originals", old) < old_end - deleted
        new_has_gaps = _store(database, "copies", new) < bounds.stable - bounds.start
        found = align(_stored(database, "originals"), _stored(database, "copies"), deleted, bounds, offsets)
        if not (found.lost or found.extra) or not (old_has_gaps or new_has_gaps):
            return found
        database.executescript(_PAIRS)
        found = _by_key(database, deleted, old_has_gaps, new_has_gaps)
        if not (found.lost or found.extra or found.uncopied):
            for offset, excess in database.execute(_WITHOUT_ROOM, {"old_end": old_end}):
                found.extra.add(offset, max(excess, 0))
        if not found.extra and database.execute("SELECT 1 FROM only_new LIMIT 1").fetchall():
            _store(database, "uncommitted", with_aborted)
            aborted = "SELECT digest FROM uncommitted WHERE place NOT IN (SELECT place FROM originals)"
            for (offset,) in database.execute(f"SELECT place FROM only_new WHERE digest IN ({aborted})"):
                found.extra.add(offset)
        for offset in offsets:
            lowest, highest = database.execute(_POSITION, {"offset": offset}).fetchone()
            if not found.lost and (highest is not None or not found.uncopied):
                highest = bounds.stable if highest is None else highest
                found.positions[offset] = Position(lowest or bounds.start, highest)
        return found


def _by_key(database: sqlite3.Connection, deleted: int, old_has_gaps: bool, new_has_gaps: bool) -> Alignment:
    found = Alignment()
    copied_to, first_copy = database.execute("SELECT coalesce(max(original), -1), min(copy) FROM pairs").fetchone()
    values = {"copied_to": copied_to, "old_has_gaps": old_has_gaps, "new_has_gaps": new_has_gaps}
    for tally, query in ((found.uncopied, _UNCOPIED), (found.lost, _LOST)):
        for (offset,) in database.execute(query, values):
            tally.add(offset)
    for (offset,) in database.execute(_EXTRA, values):
        has_outlived = (first_copy is None or offset < first_copy) and found.outlived.count < deleted
        (found.outlived if has_outlived else found.extra).add(offset)
    return found


def _store(database: sqlite3.Connection, table: str, records: Iterator[Record]) -> int:
    database.execute(f"CREATE TABLE {table} (place INTEGER PRIMARY KEY, key, digest, time, size, is_tombstone)")
    return database.executemany(f"INSERT INTO {table} VALUES (?, ?, ?, ?, ?, ?)", records).rowcount


def _stored(database: sqlite3.Connection, table: str) -> Iterator[Record]:
    return map(Record._make, database.execute(f"SELECT * FROM {table} ORDER BY place"))
