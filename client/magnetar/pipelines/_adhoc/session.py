"""Runs one ad hoc query over the stored messages of topics.

1. The first rows of each topic give its columns.
2. DuckDB runs the query, and pulls rows from the topics as it needs them. A query with LIMIT thus reads only the
   beginning of a topic, and no topic has to fit into memory.
3. A later row may need more columns or wider types, or the query may not fit the columns that are known so far. In both
   cases, the remaining messages are read only to find all columns. The query then runs again.
4. The result is kept in a temporary table until the query has finished, so the caller never sees rows of a failed run.
"""

import os
import re
import tempfile
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import duckdb
import pyarrow as pa

from magnetar.client import EARLIEST, InvalidArgument, MagnetarError, TopicNotFound, sync
from magnetar.client._tooling.connections import asyncio_client_of, portal_of
from magnetar.client._tooling.values import full_topic
from magnetar.client.positions import Start, parsed_position
from magnetar.pipelines._adhoc.scan import Progress, TopicScan
from magnetar.pipelines._adhoc.statement import Statement
from magnetar.pipelines._adhoc.topic_rows import DELETED, FIRST_PUBLISHED, KEY, OFFSET, SHARD, TopicInput, TopicRows
from magnetar.pipelines._model.columns import OWN, check_type
from magnetar.pipelines._model.sql.enum_order import with_enum_order
from magnetar.pipelines._model.sql.hidden_columns import hiding
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._runtime.compacted_topics import is_table
from magnetar.pipelines._sql.decimals import exact_query
from magnetar.pipelines._sql.opaque_fields import checked_guards, enum_columns, opaque_names
from magnetar.pipelines._sql.queries import SETTINGS

RESULT = f"{OWN}result"

RUNS_MAX = 10
"""The number of times that a query may start again. It is usually run once or twice."""


class ColumnsChanged(Exception):
    """A row has changed the columns of its topic, so the rows that DuckDB has already received are obsolete."""


@dataclass(frozen=True, slots=True)
class QueryOptions:
    """The options of an ad hoc query.

    Attributes:
        start: None reads from the start too, but refuses a table whose first messages were deleted.
        tables: The topics of which the query sees only the newest row of each key.
        streams: The topics of which it sees every stored row. Other topics are read as what they are.
        columns: DuckDB types by column name. If the query reads several topics, a name is `topic.column`.
        memory: DuckDB's memory limit, such as `2GB`. None means a quarter of the machine's memory.
        report: Receives remarks for the user.
    """

    start: Start | None = None
    tables: Sequence[str] = ()
    columns: Mapping[str, str] = field(default_factory=dict)
    skips_invalid: bool = False
    memory: str | None = None
    report: Callable[[str], None] = lambda _text: None
    progress: Progress = lambda _topic, _done, _total: None
    streams: Sequence[str] = ()


class QuerySession:
    """A query, its topics, and the DuckDB connection that runs it. Create it with `open_session`.

    Attributes:
        folder: A temporary directory that is deleted with the session.
    """

    def __init__(
        self, statement: Statement, scans: Sequence[TopicScan], options: QueryOptions, stack: ExitStack
    ) -> None:
        self.statement, self.scans, self._options = statement, scans, options
        self.folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="magnetar-sql-"))
        self.connection = stack.enter_context(_connect(self.folder, options.memory))
        self._streams = {scan: _Stream(scan) for scan in scans}
        self._reported: set[str] = set()
        self._exact = -1, ""
        """The version of the columns, and the query for their types."""
        stack.callback(self._close_streams)
        self._planner = stack.enter_context(self.connection.cursor())
        """Columns can change while `connection` runs the query, so the query is checked on another connection."""
        for scan in scans:
            scan.rows.on_change = self._guard
        self._guard()

    @property
    def _query(self) -> str:
        query = hiding(self.statement.text, {scan.rows.of.name.lower(): scan.rows.hidden for scan in self.scans})
        return with_enum_order(query, enum_columns([scan.rows.input for scan in self.scans]))

    def _guard(self) -> None:
        """Raises InvalidArgument if the query would treat a value as its text. SUMMARIZE gets a remark instead."""
        if not self.statement.summarizes:
            guards = checked_guards(self._planner, self._query, [scan.rows.input for scan in self.scans])
            for scan in self.scans:
                scan.rows.guard(guards[scan.rows.of.topic])

    def run(self) -> duckdb.DuckDBPyRelation:
        """Returns the result for the stored messages. Raises MagnetarError."""
        if self.statement.describes:
            self._complete_columns()
        for _ in range(RUNS_MAX):
            version = self._version
            try:
                for scan in self.scans:
                    self._attach(scan)
                return self.execute()
            except ColumnsChanged:
                self._complete_columns()
            except duckdb.Error as error:
                if _may_depend_on_columns(error, self.statement):
                    self._complete_columns()
                if self._version == version:
                    raise self.explained(error) from None
        raise MagnetarError(f"the columns of the topics changed {RUNS_MAX} times: declare them with --column")

    @property
    def _version(self) -> int:
        return sum(scan.rows.version for scan in self.scans)

    def _complete_columns(self) -> None:
        for scan in self.scans:
            if not scan.is_known:
                deque(scan.tables(), maxlen=0)

    def _attach(self, scan: TopicScan) -> None:
        if scan.rows.of.by_key:
            self.store(scan, scan.tables())
        else:
            self.connection.register(scan.rows.of.name, self._streams[scan])

    def store(self, scan: TopicScan, tables: Iterable[pa.Table]) -> None:
        """Makes these rows the content of a topic's table. Raises ColumnsChanged."""
        of, version, stored = scan.rows.of, scan.rows.version, _stored_name(scan)
        self.connection.register(f"{OWN}rows", scan.rows.schema.empty_table())
        self.connection.execute(f"CREATE OR REPLACE TEMP TABLE {stored} AS FROM {OWN}rows")
        newest = f"SEMI JOIN {_last_messages(stored, has_partitions=scan.has_partitions)} WHERE NOT {DELETED}"
        columns = ", ".join(quoted(name) for name in scan.rows.schema.names if name not in scan.rows.internal)
        rows = f"SELECT {columns} FROM {stored} {newest if of.by_key else ''}"
        self.connection.execute(f"CREATE OR REPLACE TEMP VIEW {quoted(of.name)} AS {rows}")
        for table in tables:
            if scan.rows.version != version:
                raise ColumnsChanged
            self.append(scan, table)

    def append(self, scan: TopicScan, table: pa.Table) -> None:
        """Adds rows to a table that `store` has created."""
        self.connection.register(f"{OWN}rows", table)
        self.connection.execute(f"INSERT INTO {_stored_name(scan)} FROM {OWN}rows")

    def execute(self) -> duckdb.DuckDBPyRelation:
        """Runs the query on the topics' current tables. Raises ColumnsChanged, duckdb.Error or MagnetarError."""
        try:
            self.connection.execute(f"DROP TABLE IF EXISTS {RESULT}")
            if self._exact[0] != self._version:
                is_mirrored = any(scan.rows.columns.is_mirrored for scan in self.scans)
                self._exact = self._version, exact_query(self.connection, self._query, is_mirrored=is_mirrored)
            self.connection.sql(self._exact[1]).create_view(f"{OWN}query")
            self.connection.execute(f"CREATE TEMP TABLE {RESULT} AS FROM {OWN}query")
        except (duckdb.Error, RuntimeError) as error:
            # DuckDB reports an exception of a stream, and Ctrl-C, as errors of its own.
            if failures := [one.failure for one in self._streams.values() if one.failure is not None]:
                raise failures[0] from None
            if isinstance(error.__cause__, KeyboardInterrupt | SystemExit):
                raise error.__cause__ from None
            raise
        finally:
            self._close_streams()
        remarks = [one for scan in self.scans for one in self._remarks(scan)]
        for remark in (one for one in remarks if one not in self._reported):
            self._reported.add(remark)
            self._options.report(remark)
        return self.connection.table(RESULT)

    def _close_streams(self) -> None:
        for stream in self._streams.values():
            stream.close()

    def _remarks(self, scan: TopicScan) -> Iterator[str]:
        rows = scan.rows
        if scan.begins_at is not None:
            since = f"{scan.begins_at:%Y-%m-%d %H:%M:%S} UTC"
            yield f"the query covers {rows.of.topic} only since {since}, because its earlier messages were deleted"
        if rows.skipped:
            yield f"left out {rows.skipped:,} of the messages, for example: {rows.first_skipped}"
        if ended := rows.columns.schema.ended:
            yield f"{rows.of.topic} is no longer mirrored, so its rows are out of date: {ended}"
        if hidden := sorted(rows.columns.hidden):
            yield (
                "the query does not see some fields, because their names are not valid in SQL or differ from a column "
                f"only in case (topic=`{rows.of.topic}` fields=`{', '.join(map(repr, hidden))}`)"
            )
        if self.statement.summarizes and (names := opaque_names(rows.input)):
            yield f"min and max of these columns are those of their text, not of their values: {', '.join(names)}"
        for name in self._mixed(rows):
            yield f"{name} has values of the type JSON: convert them with TRY_CAST before you compare or sort them"

    def _mixed(self, rows: TopicRows) -> list[str]:
        """Returns the columns in the query that contain the type JSON although the user has not declared it."""
        types = rows.columns.types
        named = [name for name in types if name.lower() in self.statement.names and name not in rows.columns.fixed]
        return [name for name in named if re.search(r"\bJSON(?=[,)\[]|$)", types[name])]

    def explained(self, error: duckdb.Error) -> MagnetarError:
        """Returns an error of DuckDB as one line, with a remedy if there is one."""
        if isinstance(error, duckdb.OutOfMemoryException):
            limit = self._options.memory or "default"
            return MagnetarError(f"the query needs more memory or temporary space: raise --memory (memory=`{limit}`)")
        text = re.sub(r"^[\w ]+ Error: ", "", str(error)).partition("\n")[0]
        mixed = [name for scan in self.scans for name in self._mixed(scan.rows)]
        if missing := re.match(r'Referenced column "(.+?)" (?:was )?not found', text):
            known = ", ".join(name for scan in self.scans for name in scan.rows.columns.types)
            text = (
                f"no row has the column {missing[1]}: check its name, write text in single quotes, or declare the "
                f"column with --column {missing[1]}=VARCHAR (columns=`{known[:500]}`)"
            )
        elif mixed and re.search("JSON|numerical", text):
            text = f"{text.rstrip('.')}. {mixed[0]} has values of several types: use TRY_CAST(... AS DOUBLE)"
        elif re.match("No function matches|Cannot compare", text) and "VARCHAR" in text:
            text += " Text needs a cast, and times in JSON are text: write day::DATE or TRY_CAST(price AS DOUBLE)"
        return InvalidArgument(text)


class _Stream:
    """A topic as an Arrow stream. DuckDB opens the stream once for each place at which the query reads the topic."""

    def __init__(self, scan: TopicScan) -> None:
        self._scan = scan
        self._opened: list[Generator[pa.RecordBatch]] = []
        self.failure: BaseException | None = None

    def __arrow_c_schema__(self) -> Any:
        return self._scan.rows.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        self._opened.append(self._batches(self._scan.rows.version))
        return pa.RecordBatchReader.from_batches(self._scan.rows.schema, self._opened[-1]).__arrow_c_stream__()

    def _batches(self, version: int) -> Generator[pa.RecordBatch]:
        tables = self._scan.tables()
        try:
            for table in tables:
                if self._scan.rows.version != version:
                    deque(tables, maxlen=0)
                    raise ColumnsChanged
                yield from table.to_batches()
        except GeneratorExit:
            raise
        except BaseException as error:
            self.failure = error
            raise
        finally:
            tables.close()

    def close(self) -> None:
        while self._opened:
            self._opened.pop().close()
        self.failure = None


@contextmanager
def open_session(client: sync.Client, query: str, options: QueryOptions) -> Iterator[QuerySession]:
    """Parses a query and samples its topics. Raises InvalidArgument or TopicNotFound."""
    statement = Statement(query)
    inputs = _inputs(client, statement.tables, options)
    with ExitStack() as stack:
        scans = [_scan(client, TopicRows(one, statement.names), options) for one in inputs]
        yield QuerySession(statement, scans, options, stack)


def _last_messages(stored: str, *, has_partitions: bool) -> str:
    """Returns the right side of a join that selects the same message of each key as a table view does."""
    if not has_partitions:
        return f"(SELECT {KEY}, max({OFFSET}) AS {OFFSET} FROM {stored} GROUP BY {KEY}) USING ({KEY}, {OFFSET})"
    by_partition = (
        f"SELECT {KEY}, {SHARD}, max({OFFSET}) AS {OFFSET}, max({FIRST_PUBLISHED}) AS published "
        f"FROM {stored} GROUP BY {KEY}, {SHARD}"
    )
    is_last = f"row_number() OVER (PARTITION BY {KEY} ORDER BY published DESC, {SHARD} DESC) = 1"
    return f"(FROM ({by_partition}) QUALIFY {is_last}) USING ({KEY}, {SHARD}, {OFFSET})"


def _inputs(client: sync.Client, names: Sequence[str], options: QueryOptions) -> list[TopicInput]:
    topics = {name: full_topic(name) for name in names}
    by_key, streams = set(map(full_topic, options.tables)), set(map(full_topic, options.streams))
    for topic in (by_key & streams) | ((by_key | streams) - {*topics.values()}):
        raise InvalidArgument(f"--table and --stream must name different topics that the query reads (topic=`{topic}`)")
    others = {*topics.values()} - by_key - streams
    by_key |= {topic for topic in others if portal_of(client).run(is_table(asyncio_client_of(client), topic))}
    if by_key and by_key == {*topics.values()} and parsed_position(options.start) not in (None, EARLIEST):
        raise InvalidArgument(
            "a topic that is read as a table must be read from its start: leave out --from, filter by _publish_time, "
            "or read its changes with --stream"
        )
    declared: dict[str, dict[str, str]] = {name: {} for name in names}
    for column, type in options.columns.items():
        owners = [name for name in names if column.startswith(f"{name}.")] or names
        if len(owners) != 1:
            raise InvalidArgument(f"a declared column must name one topic of the query, as in TOPIC.{column}")
        declared[owners[0]][column.removeprefix(f"{owners[0]}.")] = check_type(column, type)
    return [TopicInput(name, one, one in by_key, declared[name], options.skips_invalid) for name, one in topics.items()]


def _scan(client: sync.Client, rows: TopicRows, options: QueryOptions) -> TopicScan:
    try:
        scan = TopicScan(client, rows, EARLIEST if options.start is None else options.start, options.progress)
    except TopicNotFound:
        remedy = "names are case-sensitive, and `magnetar topics list` shows them"
        if file := re.search(r"\.(csv|json|parquet)l?(\.gz)?$", rows.of.name):
            remedy = f"to read a file, write read_{file[1]}('{rows.of.name}')"
        raise TopicNotFound(f"the topic does not exist: {remedy} (topic=`{rows.of.topic}`)") from None
    if rows.of.by_key and scan.begins_at is not None and parsed_position(options.start) is not EARLIEST:
        raise InvalidArgument(
            f"the first messages of {rows.of.topic} were deleted, so the table may lack rows: to use the remaining "
            "ones, pass --from earliest"
        )
    return scan


def _stored_name(scan: TopicScan) -> str:
    return quoted(f"{OWN}stored_{scan.rows.of.name}")


def _may_depend_on_columns(error: duckdb.Error, statement: Statement) -> bool:
    """Returns whether the query might work once the columns reflect all rows."""
    return bool(statement.tables) and isinstance(error, duckdb.BinderException | duckdb.ConversionException)


@contextmanager
def _connect(folder: str, memory: str | None) -> Iterator[duckdb.DuckDBPyConnection]:
    """Opens DuckDB with one thread, so that it pulls the rows of the topics in the caller's thread."""
    quarter = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4
    with duckdb.connect(":memory:", config={**SETTINGS, "threads": 1, "temp_directory": folder}) as connection:
        connection.execute("SET GLOBAL TimeZone = 'UTC'")
        with suppress(duckdb.InvalidInputException):  # In a notebook without ipywidgets, there is no bar to turn off.
            connection.execute("SET enable_progress_bar = false")
        try:
            connection.execute("SET GLOBAL memory_limit = ?", [f"{quarter}B" if memory is None else memory])
        except duckdb.Error:
            raise InvalidArgument(f"the memory limit must be a size such as 500MB or 2GB (memory=`{memory}`)") from None
        yield connection
