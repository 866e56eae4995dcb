"""The steps of a pipeline and their inputs, as `Pipeline` records them.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, TypeAlias

from magnetar.pipelines._model.calendar_windows import CalendarSize
from magnetar.pipelines._model.durations import microseconds
from magnetar.pipelines._model.event_time import WindowSize

Function: TypeAlias = Callable[..., Any]
Errors: TypeAlias = Literal["stop", "dead-letter"]

LATE = "10 seconds"


@dataclass(frozen=True, slots=True)
class EachStep:
    """A function that is called for each row of a topic.

    Attributes:
        name: The name under which the step's state is stored.
        topic: The input topic, as `tenant/namespace/topic`.
        target: The topic or the name of the sink that receives the results, or None if there is no target.
        key: The column that becomes the key of a result, or None to keep the key of the input row.
        errors: What happens to a row that cannot be read, or for which the function raises.
        typed: The `typed` argument of `Pipeline.each`.
        keeps_properties: Whether a result has the properties of its input message.
    """

    name: str
    topic: str
    target: str | None
    key: str | None
    errors: Errors
    function: Function
    takes_state: bool
    typed: bool = False
    keeps_properties: bool = False

    @property
    def topics(self) -> list[str]:
        return [self.topic]

    @property
    def stream_topics(self) -> list[str]:
        return [self.topic]


@dataclass(frozen=True, slots=True)
class StreamInput:
    """A topic that SQL reads as a stream: a query sees each of its rows once.

    Attributes:
        name: The name of the stream in SQL.
        topic: The topic, as `tenant/namespace/topic`.
        time: The column that holds the event time, or None to use the time of the message.
        late_us: How long after newer rows of the same shard a row may arrive.
        columns: DuckDB types by column name, for columns that cannot be inferred from the first rows.
        message_columns: The types of the columns that come from the message instead of its payload.
    """

    name: str
    topic: str
    time: str | None = None
    late_us: int = field(default_factory=lambda: microseconds("late", LATE))
    columns: Mapping[str, str] = field(default_factory=dict)
    message_columns: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TableInput:
    """A topic of which SQL sees the newest row of each key.

    Attributes:
        key: The column that holds the key, or None to use the message key.
    """

    name: str
    topic: str
    key: str | None = None
    time: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)
    message_columns: Mapping[str, str] = field(default_factory=dict)

    @property
    def history(self) -> str:
        """The SQL name under which all versions of the table's rows are visible."""
        return f"{self.name}_history"


class Session(NamedTuple):
    """Session windows: the rows with the same values in the columns `per` that are at most `gap_us` apart."""

    gap_us: int
    per: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SqlStep:
    """A query whose results go to a topic or a sink.

    Attributes:
        key: The column that becomes the key of a result.
        size: The windows, or None if the query has none. For sessions, it is the interval at which they can close.
        within_us: For each stream name, how long before and after a window the stream's rows are visible.
        histories: The tables of which the query sees all versions.
        errors: What happens to a row that does not fit its columns, or for which a query without windows fails.
        is_running: Whether the query has no windows and keeps state, because it combines rows or reads only tables.
        is_changing: Whether the results of a running query are replaced and deleted by key.
        keys: The key columns of a running query's results, if the step or its sink names them.
        peers: The names of the other steps whose changing results go to the target of these changing results.
        ttl_us: How long a running query keeps the state of a key that gets no more rows, or None for no limit.
        deletes_unmatched: The names of the streams that are changes of a table. A row without a result deletes its key.
        keeps_key: Whether a result has the key of its input message. `keeps_properties` is similar.
        assumes_events: The undeclared streams whose rows the query combines. A deletion in one of them stops the run.
    """

    name: str
    query: str
    target: str
    key: str | None
    streams: tuple[StreamInput, ...]
    tables: tuple[TableInput, ...]
    size: WindowSize | None = None
    within_us: Mapping[str, int] = field(default_factory=dict)
    histories: tuple[TableInput, ...] = ()
    errors: Errors = "stop"
    is_running: bool = False
    is_changing: bool = False
    keys: tuple[str, ...] = ()
    ttl_us: int | None = None
    session: Session | None = None
    deletes_unmatched: tuple[str, ...] = ()
    assumes_events: tuple[str, ...] = ()
    keeps_key: bool = False
    keeps_properties: bool = False
    peers: tuple[str, ...] = ()

    @property
    def every_us(self) -> int | None:
        """The interval between window starts, or None if the query has no windows."""
        return None if self.size is None else self.size.every_us

    @property
    def combines_rows(self) -> bool:
        """False for a query that handles each row of a stream by itself."""
        return self.is_running or self.size is not None

    def window_columns(self, name: str) -> dict[str, str]:
        """Returns the DuckDB types of the columns that windows add to the input with this name."""
        if self.size is None or not any(one.name == name and name not in self.within_us for one in self.streams):
            return {}
        local = {"window_date": "DATE"} if isinstance(self.size, CalendarSize) else {}
        return {"window_start": "TIMESTAMP", "window_end": "TIMESTAMP", **local}

    @property
    def inputs(self) -> tuple[StreamInput | TableInput, ...]:
        return (*self.streams, *self.tables)

    @property
    def topics(self) -> list[str]:
        return [one.topic for one in self.inputs]

    @property
    def stream_topics(self) -> list[str]:
        return [one.topic for one in self.streams]
