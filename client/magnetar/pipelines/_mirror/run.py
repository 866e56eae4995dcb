"""The settings and the progress of a mirror, which outlast its connections."""

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

from magnetar.client import Client
from magnetar.pipelines._mirror.database import Database, FoundTable, open_connection
from magnetar.pipelines._mirror.exclusions import ExcludedTable
from magnetar.pipelines._mirror.selection import Selection
from magnetar.pipelines._mirror.state import MirrorFailed
from magnetar.pipelines._mirror.topics import StateTopic

SLOT_PREFIX = "magnetar_"


@dataclass(slots=True)
class Created:
    """What a first run has created, until its snapshots are complete."""

    slot: bool = False
    publication: bool = False
    topics: list[str] = field(default_factory=list)


@dataclass(slots=True)
class MirrorRun:
    """The settings of a run, and what it keeps from one session to the next.

    Attributes:
        resnapshots: Whether the slot and the state still have to be replaced.
        stop_lsn: The position at which a run that does not wait ends, once it is known.
        has_started: Whether a session has got as far as checking the server.
        counts: The published messages by topic and operation.
        lag_bytes: The amount of log after the slot's position, as last measured.
        skipped: The number of tables in the selected schemas that cannot be mirrored.
    """

    client: Client
    name: str
    dsn: str
    selection: Selection
    namespace: str
    report: Callable[[str], None]
    waits: bool = True
    resnapshots: bool = False
    stop_lsn: int | None = None
    has_connected: bool = False
    has_started: bool = False
    counts: Counter[tuple[str, str]] = field(default_factory=Counter)
    lag_bytes: int | None = None
    confirmed_at: float | None = None
    snapshots: int = 0
    skipped: int = 0
    excluded_tables: list[ExcludedTable] = field(default_factory=list)
    created: Created = field(default_factory=Created)
    _notices: set[str] = field(default_factory=set)

    @property
    def slot(self) -> str:
        return SLOT_PREFIX + self.name

    @property
    def state_topic(self) -> str:
        return f"{self.namespace}/{self.name}.mirror"

    def report_once(self, notices: Iterable[str]) -> None:
        for notice in notices:
            if notice not in self._notices:
                self._notices.add(notice)
                self.report(notice)

    async def database(self, stack: AsyncExitStack) -> Database:
        connection = await open_connection(self.dsn)
        stack.push_async_callback(connection.close)
        self.has_connected = True
        return Database(connection, self.dsn, self.slot)

    async def check(self, database: Database) -> dict[str, FoundTable]:
        """Checks the server and the tables, and returns the tables by topic. Raises MagnetarError or psycopg.Error."""
        server = await database.check()
        if self.selection.schemas:
            stored = await StateTopic(self.client, self.state_topic).load()
            self.excluded_tables = stored.excluded_tables_in(await database.identity())
        found, slot = await self.find_tables(database), await database.slot()
        if slot is not None and not slot.is_here:
            raise MirrorFailed(f"the slot {self.slot} belongs to another database or program: choose another name")
        if slot is None:
            await (await open_connection(self.dsn, replication="database")).close()
        self.report_once(server.notices())
        return found

    async def find_tables(self, database: Database) -> dict[str, FoundTable]:
        """Returns the tables by topic, and reports those that cannot be mirrored. Raises MagnetarError."""
        found = await self.selection.find(database, self.excluded_tables)
        self.skipped, self.excluded_tables = len(found.skipped), found.excluded
        self.report_once(found.notices)
        return found.tables
