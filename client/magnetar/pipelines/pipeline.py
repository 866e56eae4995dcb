"""What users declare: a pipeline and its steps. Pure."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, TypeVar

from magnetar.client._core.names import checked_name, full_topic
from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.durations import microseconds
from magnetar.pipelines._model.steps import LATE, EachStep, Errors, Function, SqlStep, StreamInput, TableInput
from magnetar.wire.names import TopicName

if TYPE_CHECKING:
    from magnetar.pipelines.sinks import Sink

FunctionT = TypeVar("FunctionT", bound=Function)

STEPS_MAX = 100
SAMPLE_ROWS = 1000
"""The first rows of a topic, which decide about the columns that queries see."""

WINDOW_US_MIN = 1_000_000
WINDOWS_OF_A_ROW_MAX = 1000


class Pipeline:
    """Steps that read topics and write results to topics. `magnetar run FILE` runs the pipeline of a file.

    name   its state belongs to it: the next start goes on where the last one stopped, on any machine
    """

    def __init__(self, name: str) -> None:
        """Raises InvalidArgument."""
        self.name = checked_name("pipeline", name)
        self.steps: list[EachStep | SqlStep] = []
        self.sinks: dict[str, Sink] = {}
        """Databases and lakes to which it writes, by name."""
        self._inputs: dict[str, StreamInput | TableInput] = {}
        """Declared by `stream` and `table`, or read by a query. Keys are names in lower case, as SQL compares them."""

    def __repr__(self) -> str:
        return f"<Pipeline {self.name} with {len(self.steps)} steps>"

    @property
    def topics(self) -> list[str]:
        """The topics that it reads, as `tenant/namespace/topic`."""
        return list(dict.fromkeys(topic for step in self.steps for topic in step.topics))

    @property
    def functions(self) -> list[EachStep]:
        return [step for step in self.steps if isinstance(step, EachStep)]

    @property
    def queries(self) -> list[SqlStep]:
        return [step for step in self.steps if isinstance(step, SqlStep)]

    @property
    def targets(self) -> list[str]:
        """The topics to which it may write, dead letters included, as `tenant/namespace/topic`."""
        return list(dict.fromkeys(target for step in self.steps for target in self._targets_of(step)))

    @property
    def tables(self) -> list[str]:
        """Topics of which queries see the newest row of each key."""
        return list(dict.fromkeys(one.topic for step in self.queries for one in step.tables))

    def dead_letters_of(self, topic: str) -> str:
        """Where rows go that do not fit a query, or that a step with `errors="dead-letter"` cannot handle.

        Raises InvalidArgument if the names are too long for one.
        """
        return full_topic(f"{topic}.{self.name}.dead")

    def _targets_of(self, step: EachStep | SqlStep) -> list[str]:
        has_dead = isinstance(step, SqlStep) or step.errors == "dead-letter"
        dead = [self.dead_letters_of(topic) for topic in step.topics] if has_dead else []
        return dead if step.target is None or step.target in self.sinks else [step.target, *dead]

    def _target(self, to: str | Sink | None) -> str | None:
        """As it is named in the state. Raises InvalidArgument."""
        if to is None:
            return None
        if isinstance(to, str) or not hasattr(to, "write"):
            return full_topic(to)  # type: ignore[arg-type]  # It raises InvalidArgument for what is not text.
        for other in self.sinks.keys() - {to.name}:
            if _place(other) == _place(to.name):  # Each would take the other's numbers for its own, and lose results.
                raise InvalidArgument(f"two targets are one table: write their paths alike: {other}, {to.name}")
        if vars(self.sinks.setdefault(to.name, to)) != vars(to):
            raise InvalidArgument(
                f"two targets have one name, but differ: write to one of them alone. If they are databases of "
                f"PostgreSQL on two servers, give one of them a name=: {to.name}"
            )
        return to.name

    def stream(
        self,
        topic: str,
        *,
        name: str | None = None,
        time: str | None = None,
        late: str | timedelta = LATE,
        columns: Mapping[str, str] | None = None,
    ) -> None:
        """Say how queries see a topic. Those that are read with these defaults need no declaration.

        name      in SQL; else the topic's last name, with `_` for `-` and `.`
        time      column with the event time: ISO 8601 text, or Unix time in s, ms or us. Else the messages have it
        late      how long after newer rows of its shard a row may come
        columns   name -> DuckDB's type, for columns that the first rows do not have, or have with another type

        Raises InvalidArgument.
        """
        full = full_topic(topic)
        late_us = microseconds("late", late)
        self._declare(StreamInput(_sql_name(full, name), full, _column(time), late_us, _checked_columns(columns)))

    def table(
        self,
        topic: str,
        *,
        name: str | None = None,
        key: str | None = None,
        time: str | None = None,
        columns: Mapping[str, str] | None = None,
    ) -> None:
        """Let queries see the newest row of each key of a topic. An empty payload deletes its key.

        key   column that is the key; else the key of the message

        The other arguments are those of `stream`. Raises InvalidArgument.
        """
        full = full_topic(topic)
        self._declare(TableInput(_sql_name(full, name), full, _column(key), _column(time), _checked_columns(columns)))

    def sql(
        self,
        query: str,
        *,
        to: str | Sink,
        every: str | timedelta | None = None,
        over: str | timedelta | None = None,
        within: Mapping[str, str | timedelta] | None = None,
        key: str | None = None,
        name: str | None = None,
        errors: Errors = "stop",
    ) -> None:
        """Publish the results of a query: `pipeline.sql("SELECT * FROM clicks WHERE user_id = 7", to="mine")`.

        Without `every` it works row by row: each row of a stream gives its results once, and what needs several rows is
        refused. With `every="1 minute"` it runs once for each minute, and sees only its rows.

        query    a SELECT of DuckDB. Its tables are topics
        to       topic of the results, or a table, as in `each`
        every    windows begin so far apart
        over     length of a window, a multiple of `every`
        within   stream -> how long before and after a window its rows are seen. All streams but one need it
        key      column whose value becomes the key of a result; without it results have none, and stay in order
        name     of the step; else that of the target
        errors   "stop": a row for which the query fails, or whose result the target cannot take, ends the run.
                 "dead-letter": it goes to the topic `<stream>.<pipeline>.dead`. Only without `every`

        Raises InvalidArgument.
        """
        from magnetar.pipelines._model.plan import row_by_row, tables_in

        target = self._target(to)
        if target is None:
            raise InvalidArgument("a query has a target: to=")
        found = {one: self._history(one) for one in tables_in(query)}
        histories = tuple(table for table in found.values() if table is not None)
        read = [table or self._input(one) for one, table in found.items()]
        inputs = list({one.name: one for one in read}.values())
        self._check_names(inputs)
        streams = tuple(one for one in inputs if isinstance(one, StreamInput))
        tables = tuple(one for one in inputs if isinstance(one, TableInput))
        around = {stream: microseconds("within", duration) for stream, duration in (within or {}).items()}
        every_us, over_us = _windows(every, over, around, [one.name for one in streams])
        if _errors(errors) != "stop" and every_us is not None:
            raise InvalidArgument("a query with windows fails for a whole window, not for a row: leave out errors=")
        if every_us is None:
            for table in histories:
                raise InvalidArgument(f'{table.history} needs windows, which wait for late rows: every="1 minute"')
            names = {one.name.lower() for one in streams}
            row_by_row(query, lambda table: table.lower() in names)
        if name is None:
            name = re.sub(r"[^\w.-]+", "_", target if target in self.sinks else TopicName.parse(target).topic)
        windows = every_us, over_us, around, histories
        self._add(SqlStep(checked_name("step", name), query, target, _column(key), streams, tables, *windows, errors))
        self._inputs |= {one.name.lower(): one for one in inputs}

    def _declare(self, new: StreamInput | TableInput) -> None:
        former = self._inputs.get(new.name.lower())
        if former is not None:
            raise InvalidArgument(
                f"a name in SQL is declared once, before the first query that reads it; name= gives another one: "
                f"name=`{new.name}` topic=`{former.topic}`"
            )
        self._inputs[new.name.lower()] = new

    def _check_names(self, inputs: Sequence[StreamInput | TableInput]) -> None:
        """Raises InvalidArgument if queries mean a topic by two of them."""
        known = {one.topic: one for step in self.queries for one in step.inputs}
        for one in inputs:
            if (other := known.setdefault(one.topic, one)) != one:
                raise InvalidArgument(
                    f"for queries a topic is one stream or one table: AS gives it more names in a query, and another "
                    f"pipeline can read it otherwise: topic=`{one.topic}` names=`{other.name}, {one.name}`"
                )

    def _input(self, name: str) -> StreamInput | TableInput:
        """What a query means by this name."""
        return self._inputs.get(name.lower()) or StreamInput(name, full_topic(name))

    def _history(self, name: str) -> TableInput | None:
        """The table whose versions a query means by this name."""
        table = self._inputs.get(name.lower().removesuffix("_history"))
        if name.lower() in self._inputs or not isinstance(table, TableInput):
            return None
        if table.time is None:
            raise InvalidArgument(
                f"{table.history} needs the time of its rows: pipeline.table(..., time=...) names their column"
            )
        return table

    def each(
        self,
        stream: str,
        *,
        to: str | Sink | None = None,
        key: str | None = None,
        name: str | None = None,
        errors: Errors = "stop",
    ) -> Callable[[FunctionT], FunctionT]:
        """Call a function for each row of a topic: `@pipeline.each("clicks", to="suspicious")`.

        The function takes the row, a dict, and `state` if it has a second parameter: a dict of its own that survives
        restarts. It returns a dict, a list of dicts, or None: the results.

        to       topic of the results, or a table: Postgres(...), DuckDB(...), Delta(...), Iceberg(...), Parquet(...)
        key      column whose value becomes the key of a result; without it a result has the key of its row
        name     of the step; else that of the function. The state belongs to this name
        errors   "stop": a row that cannot be read, or for which the function raises, ends the run.
                 "dead-letter": it goes to the topic `<stream>.<pipeline>.dead`, and leaves the state unchanged

        Raises InvalidArgument.
        """
        topic, target, errors = full_topic(stream), self._target(to), _errors(errors)
        if key is not None and not isinstance(key, str):
            raise InvalidArgument(f"key names a column of the results: type=`{type(key).__name__}`")

        def declare(function: FunctionT) -> FunctionT:
            self._add(
                EachStep(_step_name(name, function), topic, target, key, errors, function, _takes_state(function))
            )
            return function

        return declare

    def _add(self, step: EachStep | SqlStep) -> None:
        if any(other.name == step.name for other in self.steps):
            raise InvalidArgument(f"two steps have one name: give one of them another, name=...: name=`{step.name}`")
        if len(self.steps) >= STEPS_MAX:
            raise InvalidArgument(f"a pipeline has at most {STEPS_MAX} steps: pipeline=`{self.name}`")
        topics, targets = {*self.topics, *step.topics}, {*self.targets, *self._targets_of(step)}
        for topic in topics & targets:
            raise InvalidArgument(f"a pipeline cannot read what it writes: use two pipelines: topic=`{topic}`")
        self.steps.append(step)


def _place(sink: str) -> str:
    """The same for all paths that lead to a file or a folder."""
    kind, _, path = sink.partition(":")
    return sink.rstrip("/") if "://" in path else f"{kind}:{os.path.realpath(path)}"


def _windows(
    every: str | timedelta | None, over: str | timedelta | None, around: Mapping[str, int], streams: list[str]
) -> tuple[int | None, int | None]:
    """How far apart windows begin, and how long they are. Raises InvalidArgument."""
    if every is None:
        if over is not None or around:
            raise InvalidArgument('over= and within= need windows: every="1 minute"')
        return None, None
    every_us = microseconds("every", every)
    over_us = every_us if over is None else microseconds("over", over)
    if (
        every_us < WINDOW_US_MIN
        or over_us < every_us
        or over_us % every_us
        or over_us > every_us * WINDOWS_OF_A_ROW_MAX
    ):
        raise InvalidArgument(
            f"a window is `every` long, at least a second, or `over`: a multiple of it, at most "
            f"{WINDOWS_OF_A_ROW_MAX} times as long: every=`{every}` over=`{over}`"
        )
    if unknown := around.keys() - set(streams):
        raise InvalidArgument(f"within= names streams of the query: stream=`{min(unknown)}` streams=`{streams}`")
    if not streams:
        raise InvalidArgument("the query reads no stream: a pipeline.table() alone gives no results")
    cut = [one for one in streams if one not in around]
    if not cut:
        raise InvalidArgument("the query reads no stream that can be cut into windows: leave one out of within=")
    if len(cut) > 1:
        raise InvalidArgument(f'{cut[1]} is a second stream: within={{"{cut[1]}": "10 minutes"}}')
    return every_us, over_us


def _sql_name(topic: str, name: str | None) -> str:
    if name is None:
        return TopicName.parse(topic).topic.replace("-", "_").replace(".", "_")
    if not isinstance(name, str) or not name.isidentifier():
        raise InvalidArgument(f"a name in SQL has letters, digits and `_`: name=`{name}`")
    return name


def _errors(errors: Errors) -> Errors:
    if errors not in ("stop", "dead-letter"):
        raise InvalidArgument(f"errors must be stop or dead-letter: errors=`{errors}`")
    return errors


def _column(name: str | None) -> str | None:
    if name is not None and not isinstance(name, str):
        raise InvalidArgument(f"a column is named by text: type=`{type(name).__name__}`")
    return name


def _checked_columns(columns: Mapping[str, str] | None) -> Mapping[str, str]:
    if not columns:
        return {}
    from magnetar.pipelines._model.columns import check_type

    return {name: check_type(name, type) for name, type in columns.items()}


def _step_name(name: str | None, function: Function) -> str:
    if not callable(function):
        raise InvalidArgument(f"each() decorates a function: type=`{type(function).__name__}`")
    found = name if name is not None else getattr(function, "__name__", "")
    if name is None and not found.isidentifier():
        raise InvalidArgument("a function without a name needs name=, since its state belongs to that name")
    return checked_name("step", found)


def _takes_state(function: Function) -> bool:
    """Whether it has a second parameter. Raises InvalidArgument if it cannot be called with the row."""
    if inspect.iscoroutinefunction(function):
        raise InvalidArgument(f"a step is a plain function, not an `async def`: function=`{function.__name__}`")
    parameters = inspect.signature(function).parameters.values()
    positional = [one for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    required = [one for one in positional if one.default is one.empty]
    keywords = [one for one in parameters if one.kind is one.KEYWORD_ONLY and one.default is one.empty]
    if not positional or len(required) > 2 or keywords:
        raise InvalidArgument(
            "the function of a step takes the row, and `state` if it needs one: def count(row, state)"
        )
    return len(required) == 2 or (len(positional) > 1 and positional[1].name == "state")
