"""The tables of the SQLite engine and the operations on them. All calls are synchronous and made by one thread.

- `versions` holds every version of every key since the last compaction. `place` is the order in which they were
  written. A version ends at revision `until`, when its key is changed or deleted; the current version has no end. A
  deletion is stored as a version that has no value and whose `until` equals its `revision`, so that reads never see it
  but watches always do.
- `leases` holds the live leases. Their deadlines are kept only in memory.
- `facts` holds the format, the revision, the compacted revision, the ids, and the number of times a server has served
  this database.

At revision R, a key has the version with `revision <= R < until`. Compaction at C deletes the versions that ended at or
before C, so reads and watches from C onward lose nothing. Compaction runs in small steps between other requests.
"""

import secrets
import sqlite3
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from magnetar.metadata.store import LeaseExpired, MetadataError
from magnetar.rpc.version import VERSION

FORMAT = 2
FIRST_REVISION = 1
WAL_BYTES_MAX = 16 << 20
SWEEP_VERSIONS_MAX = 1024
"""The maximum number of compacted versions deleted in one step."""
RECENT_REVISIONS_MAX = 2_000
"""A read of a revision that is at most this old corrects the current versions by the changes since then.

A read of an older revision visits the whole history of its keys, which is too slow for the pages of every listing.
"""

_SCHEMA = """
CREATE TABLE facts (name TEXT PRIMARY KEY, value INTEGER NOT NULL);
CREATE TABLE versions (
    place INTEGER PRIMARY KEY,
    key BLOB NOT NULL,
    revision INTEGER NOT NULL,
    until INTEGER,
    create_revision INTEGER NOT NULL,
    version INTEGER NOT NULL,
    lease_id INTEGER NOT NULL,
    value BLOB
);
CREATE UNIQUE INDEX current_versions ON versions (key) WHERE until IS NULL;
CREATE INDEX versions_of_key ON versions (key, revision);
CREATE INDEX versions_in_order ON versions (revision, place);
CREATE INDEX ended_versions ON versions (until, key) WHERE until IS NOT NULL;
CREATE INDEX leased_versions ON versions (lease_id, key) WHERE until IS NULL AND lease_id != 0;
CREATE TABLE leases (lease_id INTEGER PRIMARY KEY, ttl_s REAL NOT NULL);
"""

_FROM_FORMAT_1 = """
ALTER TABLE facts RENAME TO old_facts;
ALTER TABLE leases RENAME TO old_leases;
{schema}
INSERT INTO versions (key, revision, create_revision, version, lease_id, value)
    SELECT CAST(key AS BLOB), mod_revision, create_revision, 1, lease_id, value FROM entries ORDER BY mod_revision;
INSERT INTO leases SELECT * FROM old_leases;
INSERT INTO facts SELECT name, value FROM old_facts WHERE name = 'next_lease';
INSERT INTO facts SELECT name, value + 1 FROM old_facts WHERE name = 'revision';
INSERT INTO facts SELECT 'compacted', value + 1 FROM old_facts WHERE name = 'revision';
DROP TABLE entries;
DROP TABLE changes;
DROP TABLE old_leases;
DROP TABLE old_facts
"""

_COLUMNS = "key, value, create_revision, revision, version, lease_id"

# These conditions select versions relative to the revision :at.
_CURRENT = "INDEXED BY current_versions WHERE until IS NULL"
_CURRENT_AND_OLDER = f"{_CURRENT} AND revision <= :at"
_CURRENT_AND_NEWER = "INDEXED BY versions_in_order WHERE revision > :at AND until IS NULL"
_ENDED_SINCE = "INDEXED BY ended_versions WHERE until IS NOT NULL AND until > :at AND revision <= :at"
_IN_HISTORY = "INDEXED BY versions_of_key WHERE revision <= :at AND (until IS NULL OR until > :at)"


class Version(NamedTuple):
    """A key's value and its attributes. `version` counts its changes since it was created, from 1."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease_id: int


class Span(NamedTuple):
    """The keys from `low` (inclusive) to `high` (exclusive, or unbounded if None).

    A single key k is Span(k, k + zero byte).
    """

    low: bytes
    high: bytes | None

    def __contains__(self, key: object) -> bool:
        return isinstance(key, bytes) and self.low <= key and (self.high is None or key < self.high)


def span_of_key(key: bytes) -> Span:
    return Span(key, key + b"\0")


def span_of_prefix(prefix: bytes) -> Span:
    stem = prefix.rstrip(b"\xff")
    return Span(prefix, stem[:-1] + bytes([stem[-1] + 1]) if stem else None)


class KeyChange(NamedTuple):
    """A change to one key. `current` is None if the key was deleted; `previous` is None if it did not exist."""

    key: bytes
    current: Version | None
    previous: Version | None


@dataclass(frozen=True, slots=True)
class Revision:
    """All changes of one request, in the order in which the request made them."""

    number: int
    changes: tuple[KeyChange, ...]
    size_bytes: int
    """Bytes of keys and values, including the previous ones."""


def _to_revision(number: int, changes: Sequence[KeyChange]) -> Revision:
    size_bytes = 0
    for key, current, previous in changes:
        size_bytes += len(key) + (len(current.value) if current else 0) + (len(previous.value) if previous else 0)
    return Revision(number, tuple(changes), size_bytes)


class Tables:
    """One database. Every method may raise sqlite3.Error. `roll_back` then undoes the open transaction."""

    def __init__(self, path: Path) -> None:
        self._connection = sqlite3.connect(path, isolation_level=None, timeout=0)
        self._changes: list[KeyChange] = []
        try:
            self._configure()
            self._create()
            self._load_facts()
        except BaseException:
            self._connection.close()
            raise

    def close(self) -> None:
        self._connection.close()

    def _configure(self) -> None:
        execute = self._connection.execute
        execute("PRAGMA locking_mode = EXCLUSIVE")
        mode = execute("PRAGMA journal_mode = WAL").fetchone()[0]
        if mode != "wal":
            raise MetadataError(f"the file system does not support SQLite's write-ahead log: journal_mode=`{mode}`")
        # An acknowledged transaction survives power loss only with FULL, because NORMAL does not sync the log at
        # commit.
        execute("PRAGMA synchronous = FULL")
        execute("PRAGMA fullfsync = ON")
        execute("PRAGMA checkpoint_fullfsync = ON")
        execute(f"PRAGMA journal_size_limit = {WAL_BYTES_MAX}")
        damage = execute("PRAGMA quick_check(1)").fetchone()[0]
        if damage != "ok":
            raise MetadataError(
                "the database is damaged: move it away, and run `magnetar cluster restore` with --from-bookies or a "
                f"backup: check=`{damage}`"
            )
        self._sync_log()

    def _sync_log(self) -> None:
        """Syncs commits that a killed process may have left unsynced.

        Otherwise a power loss could undo those commits after this process has read them.
        """
        try:
            self._connection.execute("PRAGMA wal_checkpoint(FULL)")
        except sqlite3.OperationalError as error:
            # A full disk can be ignored. The checkpoint syncs the log first, and only the later copying of its pages to
            # the database needs space.
            if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
                raise

    def _create(self) -> None:
        tables = {row[0] for row in self._connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")}
        facts = {"format": FORMAT, "cluster_id": secrets.randbits(63), "member_id": secrets.randbits(63), "term": 0}
        if not tables:
            self._run_script(_SCHEMA, facts | {"revision": FIRST_REVISION, "compacted": -1, "next_lease": 1})
            # Move the cluster id out of the log. Otherwise a database that has lost its log would look like a new one.
            self._sync_log()
        elif tables == {"facts", "entries", "changes", "leases"}:
            self._run_script(_FROM_FORMAT_1.format(schema=_SCHEMA), facts)
        elif not {"facts", "versions", "leases"} <= tables:
            raise MetadataError(
                "the file is the database of another program: use another data directory: "
                f"tables=`{','.join(sorted(tables))}`"
            )

    def _run_script(self, script: str, facts: dict[str, int]) -> None:
        self.begin()
        for statement in script.split(";"):
            self._connection.execute(statement)
        self._connection.executemany("INSERT INTO facts VALUES (?, ?)", facts.items())
        self.commit()

    def _load_facts(self) -> None:
        facts: dict[str, int] = dict(self._connection.execute("SELECT name, value FROM facts"))
        if facts.get("format") != FORMAT:
            # Older formats have already been converted, so any other format must be newer.
            raise MetadataError(
                f"the database was written by a newer version than this one, {VERSION}: use the version that wrote it "
                f"or a later one (format=`{facts.get('format')}` supported=`{FORMAT}`)"
            )
        self.revision = facts["revision"]
        self.compacted = facts["compacted"]
        self.cluster_id = facts["cluster_id"]
        self.member_id = facts["member_id"]
        self.term = facts["term"]
        self._next_lease_id = facts["next_lease"]
        self.leases: dict[int, float] = dict(self._connection.execute("SELECT lease_id, ttl_s FROM leases"))

    # One SQLite transaction contains any number of requests. Each request that changes a key becomes one revision.

    def begin(self) -> None:
        self._connection.execute("BEGIN IMMEDIATE")

    def commit(self) -> None:
        self._connection.execute("COMMIT")

    def roll_back(self) -> None:
        self._changes = []
        if self._connection.in_transaction:
            self._connection.execute("ROLLBACK")
        self._load_facts()

    @property
    def changed(self) -> bool:
        """Whether the current request has changed a key. It sees its own changes."""
        return bool(self._changes)

    def end_request(self) -> Revision | None:
        """Turns the changes since the last call into a revision, or returns None if there are none."""
        if not self._changes:
            return None
        self.revision += 1
        self._set_fact("revision", self.revision)
        changes, self._changes = self._changes, []
        return _to_revision(self.revision, changes)

    # Reading.

    def get(self, key: bytes) -> Version | None:
        query = f"SELECT {_COLUMNS} FROM versions INDEXED BY current_versions WHERE until IS NULL AND key = ?"
        row = self._connection.execute(query, (key,)).fetchone()
        return None if row is None else Version(*row)

    def scan(self, span: Span, *, at: int = 0, limit: int = 0, keys_only: bool = False) -> Iterator[Version]:
        """Iterates in order over at most `limit` keys (0 = all) in `span`, as of revision `at` (0 = current).

        The tables must not be modified until the iterator is exhausted or closed.
        """
        columns = _COLUMNS.replace("value", "x''") if keys_only else _COLUMNS
        parts = [_CURRENT_AND_OLDER, _ENDED_SINCE] if self._is_recent(at) else [_IN_HISTORY if at else _CURRENT]
        query = " UNION ALL ".join([_select(columns, part, span) for part in parts])
        values = {"low": span.low, "high": span.high, "at": at, "limit": limit or -1}
        return map(Version._make, self._connection.execute(f"{query} ORDER BY key LIMIT :limit", values))

    def count(self, span: Span, *, at: int = 0) -> int:
        def count_of(condition: str) -> int:
            values = {"low": span.low, "high": span.high, "at": at}
            return int(self._connection.execute(_select("count(*)", condition, span), values).fetchone()[0])

        if self._is_recent(at):
            # Unlike _CURRENT_AND_OLDER, _CURRENT is counted from its index alone.
            return count_of(_CURRENT) - count_of(_CURRENT_AND_NEWER) + count_of(_ENDED_SINCE)
        return count_of(_IN_HISTORY if at else _CURRENT)

    def _is_recent(self, at: int) -> bool:
        return at > 0 and self.revision - at <= RECENT_REVISIONS_MAX

    def revisions(self, first: int) -> Generator[Revision]:
        """Yields the revisions starting at `first`, oldest first.

        The tables must not be modified until the generator is exhausted or closed.
        """
        query = (
            f"SELECT {', '.join(f'c.{column}' for column in _COLUMNS.split(', '))}, "
            "p.key, p.value, p.create_revision, p.revision, p.version, p.lease_id "
            "FROM versions AS c INDEXED BY versions_in_order LEFT JOIN versions AS p INDEXED BY ended_versions "
            "ON p.until IS NOT NULL AND p.until = c.revision AND p.key = c.key AND p.revision < c.revision "
            "AND p.value IS NOT NULL WHERE c.revision >= ? ORDER BY c.revision, c.place"
        )
        number, changes = first, list[KeyChange]()
        for row in self._connection.execute(query, (first,)):
            if row[3] != number and changes:
                yield _to_revision(number, changes)
                changes = []
            number = row[3]
            current = None if row[1] is None else Version(*row[:6])
            previous = None if row[6] is None else Version(*row[6:])
            changes.append(KeyChange(row[0], current, previous))
        if changes:
            yield _to_revision(number, changes)

    def first_of_newest(self, versions_max: int) -> int:
        """Returns the revision at which the newest `versions_max` versions begin, rounded to a whole revision."""
        query = "SELECT revision FROM versions INDEXED BY versions_in_order ORDER BY revision DESC LIMIT 1 OFFSET ?"
        row = self._connection.execute(query, (versions_max,)).fetchone()
        return max(self.compacted, 0 if row is None else row[0] + 1)

    def keys_of_lease(self, lease_id: int) -> list[bytes]:
        query = (
            "SELECT key FROM versions INDEXED BY leased_versions "
            "WHERE until IS NULL AND lease_id != 0 AND lease_id = ? ORDER BY key"
        )
        return [row[0] for row in self._connection.execute(query, (lease_id,))]

    def size_bytes(self) -> tuple[int, int]:
        """Returns the size of the file and the size of the part in use."""
        page, pages, free = (
            self._connection.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("page_size", "page_count", "freelist_count")
        )
        return page * pages, page * (pages - free)

    # Changing. A request checks everything before its first change, or makes its changes in `all_or_nothing`.

    @contextmanager
    def all_or_nothing(self) -> Iterator[None]:
        """Undoes the changes of keys in its block if the block raises."""
        before = len(self._changes)
        self._connection.execute("SAVEPOINT request")
        try:
            yield
        except BaseException:
            # On a full disk, SQLite may have rolled back the whole transaction, which removes the savepoint.
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK TO request")
            del self._changes[before:]
            raise
        finally:
            if self._connection.in_transaction:
                self._connection.execute("RELEASE request")

    def put(self, key: bytes, value: bytes, lease_id: int = 0) -> Version | None:
        """Writes a key and returns its previous version. The lease must exist."""
        assert lease_id == 0 or lease_id in self.leases, "the caller must check the lease before its first change"
        previous = self.get(key)
        revision = self.revision + 1
        created, version = (previous.create_revision, previous.version + 1) if previous else (revision, 1)
        if previous is not None:
            self._end([key])
        query = f"INSERT INTO versions ({_COLUMNS}) VALUES (?, ?, ?, ?, ?, ?)"
        current = Version(key, value, created, revision, version, lease_id)
        self._connection.execute(query, current)
        self._changes.append(KeyChange(key, current, previous))
        return previous

    def delete(self, span: Span) -> list[Version]:
        """Deletes the keys in `span` and returns the deleted versions."""
        return self._delete(list(self.scan(span)))

    def grant_lease(self, ttl_s: float, lease_id: int = 0) -> int:
        """Stores a lease and returns its id.

        If `lease_id` is 0, a never-used id is chosen. Otherwise the caller must check that the id is not in use.
        """
        assert not lease_id or lease_id not in self.leases
        while not lease_id or lease_id in self.leases:
            lease_id = self._next_lease_id
            self._next_lease_id += 1
            self._set_fact("next_lease", self._next_lease_id)
        self.leases[lease_id] = ttl_s
        self._connection.execute("INSERT INTO leases VALUES (?, ?)", (lease_id, ttl_s))
        return lease_id

    def check_lease(self, lease_id: int, key: object) -> None:
        if lease_id and lease_id not in self.leases:
            raise LeaseExpired(f"no such lease: lease=`{lease_id:x}` key=`{key}`")

    def revoke_lease(self, lease_id: int) -> None:
        """Revokes a lease and deletes its keys. An unknown lease is not an error."""
        if self.leases.pop(lease_id, None) is not None:
            self._connection.execute("DELETE FROM leases WHERE lease_id = ?", (lease_id,))
            self._delete_keys(self.keys_of_lease(lease_id))

    def drop_leases(self) -> None:
        """Ends all leases."""
        keys = sorted(key for lease_id in self.leases for key in self.keys_of_lease(lease_id))
        self.leases.clear()
        self._connection.execute("DELETE FROM leases")
        self._delete_keys(keys)

    def begin_term(self) -> None:
        """Called when a server begins to serve this database."""
        self.term += 1
        self._set_fact("term", self.term)

    def compact(self, revision: int) -> None:
        """Marks the versions that no read at `revision` or later needs. `sweep` deletes them."""
        self.compacted = revision
        self._set_fact("compacted", revision)

    def sweep(self) -> bool:
        """Deletes a batch of compacted versions. Returns False if none are left."""
        query = (
            "DELETE FROM versions WHERE place IN (SELECT place FROM versions INDEXED BY ended_versions "
            "WHERE until IS NOT NULL AND until <= ? AND revision < ? LIMIT ?)"
        )
        deleted = self._connection.execute(query, (self.compacted, self.compacted, SWEEP_VERSIONS_MAX)).rowcount
        return deleted == SWEEP_VERSIONS_MAX

    def _delete_keys(self, keys: Iterable[bytes]) -> None:
        found = (self.get(key) for key in keys)
        self._delete([version for version in found if version is not None])

    def _delete(self, versions: list[Version]) -> list[Version]:
        revision = self.revision + 1
        self._end([version.key for version in versions])
        query = (
            "INSERT INTO versions (key, revision, until, create_revision, version, lease_id) VALUES (?, ?, ?, 0, 0, 0)"
        )
        self._connection.executemany(query, ((version.key, revision, revision) for version in versions))
        self._changes += [KeyChange(version.key, None, version) for version in versions]
        return versions

    def _end(self, keys: list[bytes]) -> None:
        """Ends the current versions of these keys at the next revision."""
        query = "UPDATE versions INDEXED BY current_versions SET until = ? WHERE until IS NULL AND key = ?"
        self._connection.executemany(query, ((self.revision + 1, key) for key in keys))

    def _set_fact(self, name: str, value: int) -> None:
        self._connection.execute("UPDATE facts SET value = ? WHERE name = ?", (value, name))


def _select(columns: str, condition: str, span: Span) -> str:
    """Returns a query for the versions in `span` that meet the condition. Its parameters are :low, :high and :at."""
    upper = "" if span.high is None else " AND key < :high"
    return f"SELECT {columns} FROM versions {condition} AND key >= :low{upper}"
