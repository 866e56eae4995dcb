"""The steps of a pipeline and their inputs, as `Pipeline` records them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from magnetar.pipelines._model.durations import microseconds

Function: TypeAlias = Callable[..., Any]
Errors: TypeAlias = Literal["stop", "dead-letter"]

LATE = "10 seconds"


@dataclass(frozen=True, slots=True)
class EachStep:
    """A function that is called for each row of a topic.

    name     its state belongs to it
    topic    `tenant/namespace/topic`
    target   topic of the results, or name of their sink; None: it has none
    key      column that becomes the key of a result; None: the key of the row
    errors   what happens to a row that cannot be read, or for which the function raises
    """

    name: str
    topic: str
    target: str | None
    key: str | None
    errors: Errors
    function: Function
    takes_state: bool

    @property
    def topics(self) -> list[str]:
        return [self.topic]


@dataclass(frozen=True, slots=True)
class StreamInput:
    """A topic whose rows SQL sees once.

    name      in SQL
    topic     `tenant/namespace/topic`
    time      column with the event time; None: messages have it
    late_us   how long after newer rows of its shard a row may come
    columns   name -> DuckDB's type, for what the first rows do not show
    """

    name: str
    topic: str
    time: str | None = None
    late_us: int = field(default_factory=lambda: microseconds("late", LATE))
    columns: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TableInput:
    """A topic of which SQL sees the newest row of each key.

    key   column that is the key; None: the key of the message
    """

    name: str
    topic: str
    key: str | None = None
    time: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)

    @property
    def history(self) -> str:
        """In SQL, the name of all versions of its rows."""
        return f"{self.name}_history"


@dataclass(frozen=True, slots=True)
class SqlStep:
    """A query whose results go to a topic.

    key        column that becomes the key of a result; None: results have none, so that they stay in order
    every_us   the query runs once for each window, which begin so far apart. None: it works row by row
    over_us    length of a window; None: `every_us`
    within_us  streams of which a window shows rows up to so long before and after it
    histories  those of the tables of which the query sees all versions
    errors     what happens to a row for which a query without windows fails
    """

    name: str
    query: str
    target: str
    key: str | None
    streams: tuple[StreamInput, ...]
    tables: tuple[TableInput, ...]
    every_us: int | None = None
    over_us: int | None = None
    within_us: Mapping[str, int] = field(default_factory=dict)
    histories: tuple[TableInput, ...] = ()
    errors: Errors = "stop"

    @property
    def inputs(self) -> tuple[StreamInput | TableInput, ...]:
        return (*self.streams, *self.tables)

    @property
    def topics(self) -> list[str]:
        return [one.topic for one in self.inputs]
