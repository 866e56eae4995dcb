"""The SQLite engine behind the embedded store and the server: a thread that owns the tables, plus the leases.

The thread takes all queued requests, runs them in arrival order, and commits them as one SQLite transaction. It syncs
the log and the revision file (`revision_file.py`), and then responds to all of them. A hundred concurrent transactions
therefore cost two syncs, and each still sees the effects of the earlier ones. The event loop passes the changes to the
`RevisionListener` after the commit and before the callers get their responses.

On a full disk, the group of requests uses the reserved disk space (`disk_reserve.py`). Once the reserve is used up, the
group fails, but the engine remains usable. After any other disk error the state of the database is unknown, because a
failed sync cannot be retried. The engine then raises MetadataUnavailable until it is reopened.
"""

import asyncio
import errno
import fcntl
import os
import queue
import sqlite3
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, Self, TypeVar

import structlog

from magnetar.metadata.backends.disk_reserve import DiskReserve
from magnetar.metadata.backends.leases import TICK_S, LeaseTable
from magnetar.metadata.backends.revision_file import RevisionFile
from magnetar.metadata.backends.sqlite_tables import Revision, Tables
from magnetar.metadata.store import MetadataError, MetadataUnavailable
from magnetar.runtime.files import sync_directory
from magnetar.runtime.shielding import shield
from magnetar.runtime.supervisor import Supervisor

GROUP_REQUESTS_MAX = 256
WAITING_REQUESTS_MAX = 10_000
RECENT_VERSIONS_MAX = 10_000
"""When a database is opened, about this many of the newest key versions are passed to the listener."""

log = structlog.get_logger("magnetar.metadata.sqlite_engine")
T = TypeVar("T")


@dataclass(slots=True)
class _Request:
    """One request to the tables. `on_commit` runs in the event loop even if the caller was cancelled."""

    run: Callable[[Tables], Any]
    writes: bool
    future: asyncio.Future[Any]
    on_commit: Callable[[Any], None] | None
    result: Any = None
    error: MetadataError | None = None


class DiskFull(MetadataUnavailable):
    """The disk is full and nothing was changed. The engine works again once there is space."""


class RevisionListener(Protocol):
    """Receives every revision, in order, after it is durable."""

    def start(self, oldest: int, revision: int) -> None:
        """Called first. Then `append` is called for the revisions from `oldest` to `revision`, in the engine's
        thread."""
        ...

    def append(self, revision: Revision) -> None: ...


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """Properties of a database when it was opened.

    The ids are random. `term` counts how many times a server has started serving the database.
    """

    cluster_id: int
    member_id: int
    term: int
    compacted: int


class SqliteEngine:
    """Runs requests against the tables in a dedicated thread and manages leases. Create it with `open`."""

    opened: DatabaseFacts

    def __init__(self, path: Path, listener: RevisionListener, clock: Callable[[], float]) -> None:
        self.path = path
        self.clock = clock
        self.leases = LeaseTable()
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._ended_leases: set[int] = set()
        self._requests: queue.SimpleQueue[_Request | None] = queue.SimpleQueue()
        self._waiting = 0
        self._reserve = DiskReserve(self.path)
        self._revision_file = RevisionFile(self.path, self._reserve)
        self._broken = ""
        self._broke = asyncio.Event()
        self._closed = False
        self._ready: asyncio.Future[dict[int, float]] = self._loop.create_future()
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._ticker: asyncio.Task[None] | None = None

    @classmethod
    async def open(
        cls,
        path: str | os.PathLike[str],
        listener: RevisionListener,
        *,
        drop_leases: bool = False,
        serving: bool = False,
        clock: Callable[[], float] | None = None,
    ) -> Self:
        """Opens or creates the database and locks it against other processes.

        Args:
            drop_leases: Whether to delete every leased key. Use this if all lease holders exited with the previous
                process. If false, each lease is reset to its full TTL.
            serving: Whether a metadata server opens the database, which increments `DatabaseFacts.term`.

        Raises:
            MetadataError: The database cannot be used. The one-line message tells the operator what to change.
        """
        engine = cls(Path(path), listener, clock or asyncio.get_running_loop().time)
        thread = threading.Thread(
            target=engine._run_thread, args=(drop_leases, serving), name="metadata-sqlite", daemon=True
        )
        thread.start()
        try:
            leases = await shield(engine._ready)
        except asyncio.CancelledError:
            engine._requests.put(None)
            engine._ready.add_done_callback(lambda ready: ready.cancelled() or ready.exception())
            raise
        now = engine.clock()
        for lease_id, ttl_s in leases.items():
            engine.leases.add(lease_id, ttl_s, now)
        engine._ticker = Supervisor(log).keep_running(engine._run_ticks, "expire leases")
        return engine

    async def ask(
        self,
        run: Callable[[Tables], T],
        *,
        writes: bool = False,
        on_commit: Callable[[T], None] | None = None,
    ) -> T:
        """Calls `run` in the engine's thread, and returns its result once its changes are durable.

        `run` may raise a MetadataError before its first change.
        """
        self.check_open()
        if self._waiting >= WAITING_REQUESTS_MAX:
            raise MetadataUnavailable(f"the metadata store has too many waiting requests: waiting=`{self._waiting}`")
        request = _Request(run, writes, self._loop.create_future(), on_commit)
        self._waiting += 1
        self._requests.put(request)
        result: T = await request.future
        return result

    async def grant_lease(self, ttl_s: float, lease_id: int = 0) -> int:
        """Grants a lease to a holder in another process. The lease expires unless `keep_alive` is called.

        If `lease_id` is 0, an unused id is chosen.
        """
        return await self.ask(
            lambda tables: tables.grant_lease(ttl_s, lease_id),
            writes=True,
            on_commit=lambda granted: self.add_lease(granted, ttl_s),
        )

    def add_lease(self, lease_id: int, ttl_s: float) -> None:
        """Starts the TTL countdown of a lease that has been stored durably."""
        self.leases.add(lease_id, ttl_s, self.clock())

    def keep_alive(self, lease_id: int) -> float:
        """Extends the lease and returns its time to live. Raises LeaseExpired."""
        self.check_open()
        return self.leases.keep_alive(lease_id, self.clock())

    async def revoke_lease(self, lease_id: int) -> None:
        """Revokes a lease of either kind and deletes its keys. An unknown lease is not an error.

        If this raises MetadataUnavailable, the lease is still lost, and the engine keeps trying to delete its keys.
        """
        if not self._closed:
            self.leases.remove(lease_id)
            self._ended_leases.add(lease_id)
            await self._delete_ended(lease_id)

    async def tick(self) -> None:
        """Ends the leases that have expired; called every TICK_S."""
        for lease_id in self.leases.tick(self.clock()):
            self.leases.remove(lease_id)
            self._ended_leases.add(lease_id)
        if self._ended_leases:
            calls = (self._delete_ended(lease_id) for lease_id in sorted(self._ended_leases)[:GROUP_REQUESTS_MAX])
            for outcome in await asyncio.gather(*calls, return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

    async def close(self) -> None:
        """Completes earlier requests, ends leases, and releases the file. All data is durable when this returns."""
        if not self._closed:
            self._closed = True
            if self._ticker is not None:
                self._ticker.cancel()
            self.leases.close()
            self._requests.put(None)
        await shield(self._stopped)

    def check_open(self) -> None:
        if self._closed:
            raise MetadataError("the metadata store is closed")

    @property
    def broken(self) -> str:
        """The reason why all requests fail until the database is reopened; empty if the engine is healthy."""
        return self._broken

    async def until_broken(self) -> str:
        """Waits until the database fails and returns `broken`."""
        await self._broke.wait()
        return self._broken

    # These methods run in the event loop.

    def _deliver(self, group: list[_Request], revisions: list[Revision]) -> None:
        if self._broken:
            self._broke.set()
        for revision in revisions:
            self._listener.append(revision)
        for request in group:
            self._waiting -= 1
            if request.error is None and request.on_commit is not None:
                request.on_commit(request.result)
            if request.future.done():
                continue
            if request.error is None:
                request.future.set_result(request.result)
            else:
                request.future.set_exception(request.error)

    async def _delete_ended(self, lease_id: int) -> None:
        await self.ask(lambda tables: tables.revoke_lease(lease_id), writes=True)
        self._ended_leases.discard(lease_id)

    async def _run_ticks(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            try:
                await self.tick()
            except MetadataUnavailable as error:
                log.warning(
                    "expired leases could not be deleted: trying again",
                    error=str(error),
                    leases=len(self._ended_leases),
                )

    # These methods run in the engine's thread.

    def _run_thread(self, drop_leases: bool, serving: bool) -> None:
        try:
            lock = _lock(self.path)
            try:
                self._serve(self._open_tables(drop_leases, serving))
            finally:
                os.close(lock)  # Unlock before reporting the stop: the caller may reopen the database immediately.
        except MetadataError as error:
            self._call_loop(self._fail_open, error)
        finally:
            self._call_loop(self._stopped.set_result, None)

    def _open_tables(self, drop_leases: bool, serving: bool) -> Tables:
        try:
            return self._open_once(drop_leases, serving)
        except MetadataError as error:
            if not _is_full(error.__cause__) or not self._reserve.release():
                raise
        return self._open_once(drop_leases, serving)

    def _open_once(self, drop_leases: bool, serving: bool) -> Tables:
        try:
            tables = Tables(self.path)
        except (sqlite3.Error, MetadataError) as error:
            raise MetadataError(
                f"cannot open the metadata database: restore the data directory from a backup, or use another one: "
                f"path=`{self.path}` error=`{error}`"
            ) from error
        try:
            self._revision_file.check(tables.cluster_id, tables.revision)
            sync_directory(self.path.parent)
            tables.begin()
            if drop_leases:
                tables.drop_leases()
                tables.end_request()
            if serving:
                tables.begin_term()
            tables.commit()
            self._revision_file.write(tables.cluster_id, tables.revision)
            oldest = tables.first_of_newest(RECENT_VERSIONS_MAX)
            self._listener.start(oldest, tables.revision)
            for revision in tables.revisions(oldest):
                self._listener.append(revision)
        except MetadataError:
            tables.close()
            raise
        except (sqlite3.Error, OSError) as error:
            tables.close()
            raise MetadataError(f"cannot read the metadata database: path=`{self.path}` error=`{error}`") from error
        self.opened = DatabaseFacts(tables.cluster_id, tables.member_id, tables.term, tables.compacted)
        self._call_loop(self._ready.set_result, dict(tables.leases))
        return tables

    def _fail_open(self, error: MetadataError) -> None:
        self._closed = True
        self._ready.set_exception(error)

    def _serve(self, tables: Tables) -> None:
        closing = False
        while not closing:
            group, closing = self._next_group()
            revisions = self._run_group(tables, group)
            if not self._call_loop(self._deliver, group, revisions):
                break
        try:
            tables.close()
        except sqlite3.Error as error:
            log.warning("the metadata database did not close cleanly", path=str(self.path), error=str(error))
        self._revision_file.close()

    def _call_loop(self, function: Callable[..., object], *arguments: object) -> bool:
        """Schedules a call in the event loop.

        Returns False if the loop has exited without closing the engine, in which case no caller is waiting.
        """
        try:
            self._loop.call_soon_threadsafe(function, *arguments)
        except RuntimeError:
            return False
        return True

    def _next_group(self) -> tuple[list[_Request], bool]:
        """Waits for a request, and returns the queued requests and whether the engine must close after them."""
        group: list[_Request] = []
        request = self._requests.get()
        while request is not None:
            group.append(request)
            if len(group) == GROUP_REQUESTS_MAX:
                return group, False
            try:
                request = self._requests.get_nowait()
            except queue.Empty:
                return group, False
        return group, True

    def _run_group(self, tables: Tables, group: list[_Request]) -> list[Revision]:
        """Sets the result or error of every request, and returns the revisions that it made durable."""
        if self._broken:
            _fail(group, self._broken)
            return []
        try:
            revisions = self._commit_group(tables, group)
            self._reserve.keep()
            return revisions
        except sqlite3.Error as error:
            self._broken = self._after_error(tables, error)
            if not self._broken and self._reserve.release():
                return self._run_group(tables, group)
            kind = MetadataUnavailable if self._broken else DiskFull
            _fail(group, f"the metadata database failed: path=`{self.path}` error=`{error}`", kind)
        except OSError as error:  # The group is committed, but the file with its revision cannot be written.
            self._broken = self._failure(error)
            _fail(group, self._broken)
        except Exception as error:
            log.exception("the metadata thread failed", path=str(self.path))
            self._broken = f"the metadata thread failed: path=`{self.path}` error=`{error!r}`"
            _fail(group, self._broken)
        return []

    def _commit_group(self, tables: Tables, group: list[_Request]) -> list[Revision]:
        revisions: list[Revision] = []
        writes = any(request.writes for request in group)
        if writes:
            tables.begin()
        for request in group:
            try:
                request.result = request.run(tables)
            except MetadataError as error:
                assert not tables.changed, "a request may be rejected only before its first change"
                request.error = error
                continue
            revision = tables.end_request()
            if revision is not None:
                revisions.append(revision)
        if writes:
            tables.sweep()
            tables.commit()
        if revisions:
            self._revision_file.write(tables.cluster_id, tables.revision)
        return revisions

    def _after_error(self, tables: Tables, error: sqlite3.Error) -> str:
        """Rolls the group back. Returns why the engine cannot continue; empty if it can."""
        try:
            tables.roll_back()
        except sqlite3.Error as second:
            error = second
        else:
            if _is_full(error) or (_is_failed_write(error) and _is_over_quota(self.path)):
                return ""
        return self._failure(error)

    def _failure(self, error: Exception) -> str:
        log.error("the metadata database failed: restart the process", path=str(self.path), error=str(error))
        return f"the metadata database failed: restart the process: path=`{self.path}` error=`{error}`"


def _is_full(error: BaseException | None) -> bool:
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL


def _is_failed_write(error: sqlite3.Error) -> bool:
    return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_IOERR_WRITE


def _is_over_quota(path: Path) -> bool:
    """Returns whether the user's disk quota is exceeded, by trying to write a file next to the database.

    SQLite reports an exceeded quota only as a failed write.
    """
    probe = path.with_name(path.name + ".probe")
    try:
        probe.write_bytes(bytes(4096))
        return False
    except OSError as error:
        return error.errno == errno.EDQUOT
    finally:
        probe.unlink(missing_ok=True)


def _fail(group: list[_Request], reason: str, kind: type[MetadataUnavailable] = MetadataUnavailable) -> None:
    for request in group:
        request.result = None
        request.error = kind(reason)


def _lock(path: Path) -> int:
    """Locks the database until the descriptor is closed, or the process ends."""
    lock_path = path.with_name(path.name + ".lock")
    try:
        descriptor = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    except OSError as error:
        raise MetadataError(
            f"cannot lock the metadata database: path=`{lock_path}` error=`{error.strerror}`"
        ) from error
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            reason = "another process has the metadata database open: stop it or use another data directory"
            raise MetadataError(f"{reason}: path=`{path}`") from error
        raise MetadataError(
            f"cannot lock the metadata database: path=`{lock_path}` error=`{error.strerror}`"
        ) from error
    return descriptor
