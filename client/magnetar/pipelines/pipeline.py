"""The API with which users declare a pipeline and its steps.

Whether a query reads a topic as a table or as a stream is decided here, by the first rule that applies:

1. `table` or `stream` has declared the topic.
2. It is a table if its name has dots, or if it receives the changing results of an earlier query.
3. It is a table if the cluster says so. The steps are planned without a server, and again once a run knows that.

Pure: this module does no I/O.
"""

import inspect
import os
import re
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import copy
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, TypeVar, overload

from magnetar.client._tooling.values import checked_name, full_topic
from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.durations import microseconds
from magnetar.pipelines._model.event_time import SECOND_US, WindowSize
from magnetar.pipelines._model.sql.call_sites import CallSite, call_sites
from magnetar.pipelines._model.sql.window_options import check_streams, session_of, window_size
from magnetar.pipelines._model.steps import LATE, EachStep, Errors, Function, SqlStep, StreamInput, TableInput
from magnetar.pipelines.sinks import Sink, can_delete, can_take_key, checked_key, key_columns
from magnetar.wire.names import NAME_LENGTH_MAX, TopicName

if TYPE_CHECKING:
    from magnetar.pipelines._model.sql.python_functions import PythonFunction

FunctionT = TypeVar("FunctionT", bound=Function)

STEPS_MAX = 100
SAMPLE_ROWS = 1000
"""Number of rows at the start of a topic from which the columns that queries see are inferred."""


class Pipeline:
    """A set of steps that read topics and write results to topics or sinks.

    `magnetar run FILE` runs the pipeline that a file defines.

    The keys of a function's `state` are strings or integers. Its values are JSON values, tuples, sets, `Counter`
    objects or any of the types of a row. Other subclasses, such as `defaultdict`, are read back as their base type.
    Changes that the function makes to a value in place are saved.

    Attributes:
        name: The name under which the pipeline's state is stored. A later run with the same name resumes where the last
            run stopped, on any machine.
    """

    def __init__(self, name: str) -> None:
        """Creates a pipeline without steps.

        Args:
            name: The name under which the pipeline's state is stored.

        Raises:
            InvalidArgument: The name is not valid.
        """
        self.name = checked_name("pipeline", name)
        self.steps: list[EachStep | SqlStep] = []
        self.sinks: dict[str, Sink] = {}
        """The databases and data lakes that the pipeline writes to, by name."""
        self._declared: set[str] = set()
        self._inputs: dict[str, StreamInput | TableInput] = {}
        """Inputs declared by `stream` and `table`, or read by a query. Keys are lowercase because SQL ignores case."""
        self._mirrored: set[str] = set()
        """The undeclared topics that queries read as tables, because their names have dots."""
        self._undeclared: set[str] = set()
        """The keys of `_inputs` that queries have added, other than dotted names."""
        self._cluster_tables: set[str] = set()
        """The topics that are tables according to the cluster."""
        self._additions: list[Callable[[Pipeline], None]] = []
        """For each step, the function that plans it and adds it to a pipeline."""
        self._views: dict[str, str] = {}
        self._python_functions: dict[str, PythonFunction] = {}
        self._call_sites: dict[str, Sequence[CallSite]] = {}
        """Where the functions without `track_values` were registered."""

    def __repr__(self) -> str:
        return f"<Pipeline {self.name} with {len(self.steps)} steps>"

    @property
    def topics(self) -> list[str]:
        """The topics that the pipeline reads, as `tenant/namespace/topic`."""
        return list(dict.fromkeys(topic for step in self.steps for topic in step.topics))

    @property
    def functions(self) -> list[EachStep]:
        return [step for step in self.steps if isinstance(step, EachStep)]

    @property
    def queries(self) -> list[SqlStep]:
        return [step for step in self.steps if isinstance(step, SqlStep)]

    @property
    def targets(self) -> list[str]:
        """The topics that the pipeline may write to, including dead-letter topics, as `tenant/namespace/topic`."""
        return list(dict.fromkeys(target for step in self.steps for target in self._targets_of(step)))

    @property
    def tables(self) -> list[str]:
        """The topics that queries read as tables, seeing only the newest row of each key."""
        return list(dict.fromkeys(one.topic for step in self.queries for one in step.tables))

    @property
    def _undeclared_topics(self) -> list[str]:
        """The input topics whose names occur only in the text of queries."""
        named = {*self._declared, *self._own_topics, *(step.topic for step in self.functions)}
        return [topic for topic in self.topics if topic not in named]

    @property
    def _own_topics(self) -> list[str]:
        """The input topics that receive the results of the pipeline's own steps."""
        written = {step.target for step in self.steps}
        return [topic for topic in self.topics if topic in written]

    def dead_letters_of(self, topic: str) -> str:
        """Returns the dead-letter topic for an input topic.

        The dead-letter topic receives rows that do not fit a query, and rows that a step with `errors="dead-letter"`
        cannot handle.

        Args:
            topic: The input topic.

        Returns:
            The full name of the topic `<topic>.<pipeline>.dead`.

        Raises:
            InvalidArgument: The topic and pipeline names together are too long for a topic name.
        """
        return full_topic(f"{topic}.{self.name}.dead")

    def _targets_of(self, step: EachStep | SqlStep) -> list[str]:
        has_dead = isinstance(step, SqlStep) or step.errors == "dead-letter"
        dead = [self.dead_letters_of(topic) for topic in step.topics] if has_dead else []
        return dead if step.target is None or step.target in self.sinks else [step.target, *dead]

    def _plan_with(self, tables: Collection[str]) -> None:
        """Plans the steps again, now that these topics are known to be tables. Raises InvalidArgument."""
        if {*tables} == self._cluster_tables:
            return
        new = copy(self)
        new.steps, new.sinks, new._undeclared, new._cluster_tables = [], {}, set(), {*tables}
        new._inputs = {name: one for name, one in self._inputs.items() if name not in self._undeclared}
        for add, step in zip(self._additions, self.steps, strict=True):
            try:
                add(new)
            except InvalidArgument as error:
                if not (found := [one for one in step.topics if one in tables and one not in self._declared]):
                    raise
                text = f"{found[0]} is a table, whose changes a query sees as rows only if stream() declares it"
                text += f": {error}"
                try:  # One error names all such tables.
                    copy(self)._plan_with({*tables} - {found[0]})
                except InvalidArgument as later:
                    text += f"; also, {later}"
                raise InvalidArgument(text) from None
        vars(self).update(vars(new))

    def _register(self, add: Callable[[Pipeline], None]) -> None:
        add(self)
        self._additions.append(add)

    def _target(self, to: str | Sink | None) -> str | None:
        """Returns the name of a target in the pipeline's state, and registers a sink. Raises InvalidArgument."""
        if to is None:
            return None
        if isinstance(to, str) or not hasattr(to, "write"):
            return full_topic(to)  # type: ignore[arg-type]  # It raises InvalidArgument if `to` is not a str.
        for other in self.sinks.keys() - {to.name}:
            # A sink stores the number of the last result that it has written. If two sinks shared one table, each would
            # mistake the other's number for its own, and skip results.
            if _place(other) == _place(to.name):
                raise InvalidArgument(
                    f"two targets refer to the same table: use the same path for both: {other}, {to.name}"
                )
        if vars(self.sinks.setdefault(to.name, to)) != vars(to):
            raise InvalidArgument(
                "two different targets have the same name: use only one of them, or pass name= to one if they are "
                f"PostgreSQL databases on different servers (target=`{to.name}`)"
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
        message_columns: Sequence[str] = (),
    ) -> None:
        """Declares how queries see a topic as a stream. A topic that is read with the defaults needs no declaration.

        For a compacted or mirrored topic, this asks for the table's history: each stored change is a row.

        Queries see the `time` column as a TIMESTAMP in UTC, unless its schema or declaration makes it a TIMESTAMPTZ.

        Message columns replace payload fields of the same names. `_properties` is a MAP(VARCHAR, VARCHAR). `_key` is a
        VARCHAR, so a key that is not UTF-8 stops the run unless you declare `columns={"_key": "BLOB"}`.

        Args:
            topic: The topic to read.
            name: The name of the stream in SQL. Defaults to the last part of the topic name, with `-` and `.` replaced
                by `_`.
            time: The column that holds the event time, as ISO 8601 text or as Unix time in s, ms or us. By default, the
                time is taken from the message.
            late: The allowed lateness: how long after newer rows of the same shard a row may arrive.
            columns: DuckDB types by column name, for columns that are missing from the first rows of the topic or have
                a different type there.
            message_columns: `_key` and `_properties`, if queries read these columns from the messages. `*` omits them.

        Raises:
            InvalidArgument: An argument is not valid, or the name is already declared or used by a query.
        """
        full = full_topic(topic)
        late_us = microseconds("late", late)
        self._declare(
            StreamInput(_sql_name(full, name), full, _column(time), late_us, *_types(columns, message_columns))
        )

    def table(
        self,
        topic: str,
        *,
        name: str | None = None,
        key: str | None = None,
        time: str | None = None,
        columns: Mapping[str, str] | None = None,
        message_columns: Sequence[str] = (),
    ) -> None:
        """Declares a topic as a table, in which queries see the newest row of each key.

        A compacted or mirrored topic is a table without a declaration. A message with an empty payload deletes its key.

        With `key="id"`, the message key of a deletion must be the value of that column, such as `7` or `{"id": 7}`.
        `magnetar run` reports the first deletion that matches no row.

        The pipeline keeps its own copy of the rows, so the topic is free to delete them. A new pipeline sees only the
        rows that the topic still has. The copy includes `message_columns`, so adding them later needs a reset.

        Args:
            topic: The topic to read.
            name: The name of the table in SQL, as in `stream`.
            key: The column that holds the key. Defaults to the message key.
            time: The column that holds the event time, as in `stream`.
            columns: DuckDB types by column name, as in `stream`.
            message_columns: The columns that come from the messages, as in `stream`.

        Raises:
            InvalidArgument: An argument is not valid, or the name is already declared or used by a query.
        """
        full = full_topic(topic)
        self._declare(
            TableInput(_sql_name(full, name), full, _column(key), _column(time), *_types(columns, message_columns))
        )

    def view(self, name: str, query: str) -> None:
        """Gives a query a name, under which later queries read its rows. The rows are not published.

        A view becomes a part of each query that reads it, so it sees that query's windows. If it neither groups nor
        sorts its rows, the query can read `window_start` and `window_end` from it, even if it does not select them.

        Example:
            pipeline.view("clean", "SELECT lower(page) AS page FROM clicks WHERE user_id IS NOT NULL")
            pipeline.sql("SELECT page, count(*) AS views FROM clean GROUP BY page", to="views")

        Args:
            name: The name of the view in SQL.
            query: A SELECT statement, which may read topics and earlier views.

        Raises:
            InvalidArgument: The name or the query is not valid, or the name is already in use.
        """
        from magnetar.pipelines._model.plan import tables_in

        query = self._without_dotted_names(_without_tumble(query))
        read = {one.lower() for text in (query, *self._views.values()) for one in tables_in(text)}
        if _sql_name("", name or "-").lower() in {*read, *self._inputs, *self._views}:
            raise InvalidArgument(f"a view needs a name that no topic, view or earlier query uses (name=`{name}`)")
        self._views[name.lower()] = query

    @overload
    def function(
        self, function: FunctionT, /, *, name: str | None = None, returns: str | None = None, track_values: bool = False
    ) -> FunctionT: ...
    @overload
    def function(
        self, /, *, name: str | None = None, returns: str | None = None, track_values: bool = False
    ) -> Callable[[FunctionT], FunctionT]: ...
    def function(
        self,
        function: Function | None = None,
        /,
        *,
        name: str | None = None,
        returns: str | None = None,
        track_values: bool = False,
    ) -> Function:
        """Lets the pipeline's queries call a Python function. Use it as a decorator, with or without arguments.

        If an argument is NULL, the function is not called and the result is NULL, unless the parameter's annotation
        allows None.

        A query must pass every argument, including those that have a default. The function receives them with the types
        that they have in the query, whatever its annotations say. A sum of integers or a `DECIMAL(38,0)` is an `int`,
        an interval without months is a `timedelta`, and JSON values and UUIDs are text.

        The return annotation can be `bool`, `int`, `float`, `str`, `bytes`, `Decimal` for `DECIMAL(38,9)`, `date`,
        `time`, `datetime`, `UUID`, `dict` for JSON, or a `list` of one of these. NumPy's numbers and arrays count as
        Python's numbers and lists. An exception, or a value that does not fit the type exactly, fails the query for
        that row.

        Example:
            @pipeline.function
            def domain(address: str) -> str:
                return address.rpartition("@")[2]

        Args:
            function: The function. It may be called several times for one row, and must then return the same value.
            name: The name of the function in SQL. Defaults to its name in Python.
            returns: The DuckDB type of its values. Defaults to the type for its return annotation.
            track_values: Whether its queries are also rebuilt when a value that it uses changes without an edit, such
                as one that the program reads from a file. By default, such a value applies only to new rows.

        Returns:
            The unchanged function, or a decorator if no function is passed.

        Raises:
            InvalidArgument: The function or its type is not valid, or the name is already in use.
        """
        from magnetar.pipelines._model.sql.python_functions import python_function

        if function is None:
            return lambda one: self.function(one, name=name, returns=returns, track_values=track_values)
        found = python_function(function, name, returns)
        if self._python_functions.setdefault(found.name.lower(), found) is not found:
            raise InvalidArgument(f"two functions have the same name: pass name= to one of them (name=`{found.name}`)")
        if not track_values:
            self._call_sites[found.name.lower()] = call_sites(inspect.currentframe())
        return function

    def sql(
        self,
        query: str,
        *,
        to: str | Sink,
        every: str | timedelta | None = None,
        over: str | timedelta | None = None,
        within: Mapping[str, str | timedelta] | None = None,
        key: str | Sequence[str] | None = None,
        name: str | None = None,
        errors: Errors = "stop",
        ttl: str | timedelta | None = None,
        timezone: str | None = None,
        session: str | timedelta | None = None,
        per: str | Sequence[str] | None = None,
        keep_properties: bool = False,
    ) -> None:
        """Adds a step that publishes the results of a query.

        With `every="1 minute"`, the query runs once for each minute and sees only the rows of that minute. Without
        `every`, each row of a stream produces its results once. If the query combines rows, as GROUP BY does, it is a
        running query: its results are kept up to date by upserts and deletions. So is a query that reads only tables.

        Example:
            pipeline.sql("SELECT * FROM clicks WHERE user_id = 7", to="mine")

        Args:
            query: A SELECT statement in DuckDB's dialect. Its table names refer to topics or views. A name with dots,
                such as `shop.public.orders`, refers to a mirrored table.
            to: The topic or sink that receives the results, as in `each`.
            every: The interval between the starts of consecutive windows. It may be in months, such as "1 month".
            over: The length of a window. Must be a multiple of `every`, which is the default.
            within: For each stream name, how long before and after a window the stream's rows are visible. Required for
                all streams of the query except one.
            key: The column whose value becomes the key of a result. By default, a result has the key of its input
                message, or no key if it belongs to a window. A running query may have several key columns, and by
                default is keyed by its groups, its partitions or the key of its table.
            name: The name of the step. Defaults to the name of the target.
            errors: What happens to a row with a value that does not fit a column which the query uses, for which the
                query fails, or whose result the target cannot accept. "stop" ends the run. "dead-letter" sends the row
                to the topic `<stream>.<pipeline>.dead`. A query that fails for a whole window always ends the run.
            ttl: How long a running query keeps a key that gets no more rows. By default, it keeps all keys.
            timezone: The time zone, such as "Europe/Berlin", at whose midnight windows of days, weeks or months begin.
            session: The longest pause between two rows of a session window. The query runs once for each session.
            per: The column or columns, such as "user_id", that group the rows. Each group has its own sessions.
            keep_properties: Whether a result has the properties of its input message.

        Raises:
            InvalidArgument: The query or another argument is not valid, or the step conflicts with another step.
        """
        query = _without_tumble(query, has_windows=bool(every or session))

        def add(pipeline: Pipeline) -> None:
            step = pipeline._with_inputs(pipeline._sql_step(query, to, name, within or {}, errors))
            size = window_size(every, over, timezone)
            if size is not None and step.tables and not step.streams and not step.histories:
                step, size = pipeline._with_table_windows(step, size), None
            step = pipeline._with_key(pipeline._with_views(_with_windows(step, size, session, per)), key, ttl)
            pipeline._add(pipeline._with_deletions(step, keep_properties=keep_properties))
            pipeline._undeclared |= {one.name.lower() for one in step.inputs} - pipeline._inputs.keys()
            pipeline._inputs |= {one.name.lower(): one for one in step.inputs}

        self._register(add)

    def _sql_step(
        self, query: str, to: str | Sink, name: str | None, within: Mapping[str, str | timedelta], errors: Errors
    ) -> SqlStep:
        """Returns a step that still lacks its inputs, windows and key. Raises InvalidArgument."""
        target = self._target(to)
        if target is None:
            raise InvalidArgument("a query needs a target: pass to=")
        if name is None:
            name = _name_after(target if target in self.sinks else TopicName.parse(target).topic)
        around = {stream: microseconds("within", duration) for stream, duration in within.items()}
        query = self._without_dotted_names(query)
        return SqlStep(
            checked_name("step", name), query, target, None, (), (), within_us=around, errors=_errors(errors)
        )

    def _with_deletions(self, step: SqlStep, *, keep_properties: bool) -> SqlStep:
        """Completes a step with what it does with the keys and deletions of its streams. Raises InvalidArgument."""
        from magnetar.pipelines._model.sql.syntax import may_drop_rows

        sink = self.sinks.get(step.target)
        if keep_properties and (step.combines_rows or sink is not None):
            raise InvalidArgument(
                "keep_properties= applies only to a query that handles each row of a stream by itself and writes to a "
                "topic: pass message_columns= to stream() or table(), and select _properties"
            )
        changes = [one for one in step.streams if self._has_changes(one.topic)]
        if not step.combines_rows:
            deletes = changes and (sink is None or can_delete(sink)) and may_drop_rows(step.query)
            return replace(
                step, keeps_key=sink is None and step.key is None, keeps_properties=keep_properties,
                deletes_unmatched=tuple(one.name for one in changes if deletes),
            )  # fmt: skip
        declared = self._inputs.keys() - self._undeclared
        assumed = [one for one in step.streams if one.name.lower() not in declared]
        for one in (one for one in assumed if one in changes):
            raise InvalidArgument(
                f"{one.name} gets a result for each change of a table, and these may be events or replace each other: "
                f"declare it with stream() to count them all, or with table() (step=`{step.name}`)"
            )
        return replace(step, assumes_events=tuple(one.topic for one in assumed))

    def _is_table(self, topic: str) -> bool:
        return topic in self._cluster_tables or any(step.is_changing and step.target == topic for step in self.queries)

    def _has_changes(self, topic: str) -> bool:
        """Returns whether a topic is a table, or gets results for each change of one."""
        declared = (one.topic for one in self._inputs.values() if isinstance(one, TableInput))
        if self._is_table(topic) or topic in declared:
            return True
        read = [step.topic for step in self.functions if step.target == topic]
        read += [one.topic for it in self.queries if it.target == topic and not it.combines_rows for one in it.streams]
        return any(map(self._has_changes, read))

    def _without_dotted_names(self, query: str) -> str:
        from magnetar.pipelines._model.sql.dotted_names import without_dotted_names

        return without_dotted_names(query, self._mirrored_table)

    def _mirrored_table(self, dotted: str) -> str:
        """Returns the name in SQL of the table with this dotted name, and declares it if necessary."""
        topic, name = full_topic(dotted), re.sub(r"\W", "_", dotted)
        known = [one for one in self._inputs.values() if TopicName.parse(one.topic).topic == dotted]
        if not known:
            self._declare(TableInput(name, topic))
            self._declared.remove(topic)  # Only the mirror may create the topic.
            self._mirrored.add(topic)
            return name
        found = next((one for one in known if one.topic == topic), known[0])
        if not isinstance(found, TableInput):
            raise InvalidArgument(
                f"{dotted} means the current rows of a table, but the pipeline reads this topic as a stream: remove "
                f"its stream(), or write the name of the stream (stream=`{found.name}`)"
            )
        return found.name

    def _with_table_windows(self, step: SqlStep, size: WindowSize) -> SqlStep:
        """Rewrites a query with windows that reads only tables as a running query. Raises InvalidArgument."""
        from magnetar.pipelines._model.sql.table_windows import window_columns, windowed_table, with_table_windows
        from magnetar.pipelines._model.sql.views import with_views

        table, added = windowed_table(step.tables), window_columns(size)
        query = with_views(step.query, self._views, lambda name: added if name.lower() == table.name.lower() else [])
        return replace(step, query=with_table_windows(query, table, size))

    def _with_inputs(self, step: SqlStep) -> SqlStep:
        """Completes a step with the topics that its query reads. Raises InvalidArgument."""
        from magnetar.pipelines._model.plan import tables_in

        found = {one: self._history(one) for one in tables_in(self._with_views(step).query)}
        inputs = list({(one := table or self._input(name)).name: one for name, table in found.items()}.values())
        self._check_names(inputs)
        for one in inputs if len(inputs) > 1 else ():
            if not one.columns and (origin := self._function_behind(one.topic)):
                raise InvalidArgument(
                    f"the query joins {one.name}, whose columns are unknown until the function {origin} has returned "
                    f"results: declare them with columns= in stream() or table() (step=`{step.name}`)"
                )
        return replace(
            step,
            streams=tuple(one for one in inputs if isinstance(one, StreamInput)),
            tables=tuple(one for one in inputs if isinstance(one, TableInput)),
            histories=tuple(table for table in found.values() if table is not None),
        )

    def _function_behind(self, topic: str) -> str | None:
        """Returns the name of a function whose results decide the columns of a topic, if there is one."""
        for step in (one for one in self.steps if one.target == topic):
            if isinstance(step, EachStep):
                return step.name
            for one in step.inputs:
                if not one.columns and (origin := self._function_behind(one.topic)):
                    return origin
        return None

    def _with_views(self, step: SqlStep) -> SqlStep:
        from magnetar.pipelines._model.sql.hidden_columns import hiding
        from magnetar.pipelines._model.sql.views import with_views

        hidden = {one.name.lower(): one.message_columns for one in step.inputs}
        hidden |= {one.history.lower(): one.message_columns for one in step.histories}
        added = {one.name.lower(): list(step.window_columns(one.name)) for one in step.streams}
        query = with_views(step.query, self._views, lambda name: added.get(name.lower(), []))
        return replace(step, query=hiding(query, hidden))

    def _with_key(self, step: SqlStep, key: str | Sequence[str] | None, ttl: str | timedelta | None) -> SqlStep:
        """Completes a step with the arguments that depend on whether its query is running. Raises InvalidArgument."""
        from magnetar.pipelines._model.sql.running_forms import running_forms

        forms = None if step.every_us else running_forms(step.query, {one.name.lower() for one in step.streams})
        if ttl is not None and (forms is None or not step.streams):
            raise InvalidArgument("ttl= applies only to a query without windows that combines the rows of streams")
        if forms is None:
            self._check_key(step.target, column := _column(key))
            return replace(step, key=column)
        self._check_key(step.target, keys := checked_key(key))
        is_changing = forms.is_changing(forms.tree)
        if (sink := self.sinks.get(step.target)) is not None:
            keys = sink.key
            if is_changing and can_take_key(sink):
                self.sinks[step.target] = copy(sink)  # It gets its key once the columns are known.
            elif is_changing and not can_delete(sink):
                raise InvalidArgument(
                    "the results of this query change, so its target must replace rows: write to a table that can have "
                    f"a key, or read a stream row by row or in windows to get final results (target=`{step.target}`)"
                )
        if (ttl_us := None if ttl is None else microseconds("ttl", ttl)) == 0:
            raise InvalidArgument("ttl= must be longer than zero: leave it out to keep all keys")
        return replace(step, is_running=True, is_changing=is_changing, keys=key_columns(keys), ttl_us=ttl_us)

    def _check_key(self, target: str | None, key: str | Sequence[str] | None) -> None:
        """Raises InvalidArgument if the key of a step would have no effect."""
        if key is not None and target in self.sinks and self.sinks[target].key != key:
            raise InvalidArgument(
                f"key= of a step sets the keys of messages and has no effect on a table: pass key= to the table "
                f"instead (key=`{key}` target=`{target}`)"
            )

    def _declare(self, new: StreamInput | TableInput) -> None:
        if new.name.lower() in self._views:
            raise InvalidArgument(f"a view already has this name: pass another name= (name=`{new.name}`)")
        former = self._inputs.get(new.name.lower())
        if former is not None:
            raise InvalidArgument(
                f"a name in SQL must be declared once, before the first query that reads it; pass another name=: "
                f"name=`{new.name}` topic=`{former.topic}`"
            )
        self._inputs[new.name.lower()] = new
        self._declared.add(new.topic)

    def _check_names(self, inputs: Sequence[StreamInput | TableInput]) -> None:
        """Raises InvalidArgument if queries would read one topic as two different inputs."""
        known = {one.topic: one for step in self.queries for one in step.inputs}
        for one in inputs:
            if (other := known.setdefault(one.topic, one)) != one:
                raise InvalidArgument(
                    "a pipeline can declare a topic only once, as one stream or one table: use AS for a second name "
                    f"in a query, or read the topic in another pipeline: topic=`{one.topic}` names=`{other.name}, "
                    f"{one.name}`"
                )

    def _input(self, name: str) -> StreamInput | TableInput:
        """Returns the input that a name in a query refers to."""
        if (known := self._inputs.get(name.lower())) is not None:
            return known
        topic = full_topic(name)
        return TableInput(name, topic) if self._is_table(topic) else StreamInput(name, topic)

    def _history(self, name: str) -> TableInput | None:
        """Returns the table whose version history a `<table>_history` name refers to, or None for other names."""
        table = self._inputs.get(name.lower().removesuffix("_history"))
        if name.lower() in self._inputs or not isinstance(table, TableInput):
            return None
        if table.time is None:
            raise InvalidArgument(
                f"{table.history} needs the time of its rows: name the time column with pipeline.table(..., time=...)"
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
        typed: bool = False,
        keep_properties: bool = False,
    ) -> Callable[[FunctionT], FunctionT]:
        """Returns a decorator that adds a step, which calls the decorated function for each row of a topic.

        The function receives the row as a dict. If it has a second parameter, it also receives `state`, a dict that is
        private to the step and survives restarts. It returns its results as a dict, a `Deletion`, a list of them, or
        None. The function is not called for a message without a payload, which deletes its key in the target.

        Example:
            @pipeline.each("clicks", to="suspicious")
            def many_clicks(click, state):
                ...

        Args:
            stream: The topic to read.
            to: The topic that receives the results, or a sink: `Postgres`, `DuckDB`, `Delta`, `Iceberg` or `Parquet`.
            key: The column whose value becomes the key of a result. By default, a result has the key of its input row.
            name: The name of the step, under which its state is stored. Defaults to the name of the function.
            errors: What happens to a row that cannot be read, or for which the function raises. "stop" ends the run.
                "dead-letter" sends the row to the topic `<stream>.<pipeline>.dead` and leaves the state unchanged.
            typed: Whether the dates, times, UUIDs and bytes of a row with a schema are Python objects instead of text.
                Decimals are exact numbers in either case.
            keep_properties: Whether a result that goes to a topic has the properties of its input message.

        Returns:
            A decorator that registers the function and returns it unchanged.

        Raises:
            InvalidArgument: An argument or the function is not valid, or the step conflicts with another step.
        """
        topic, target, errors = full_topic(stream), self._target(to), _errors(errors)
        self._check_key(target, _column(key))
        if keep_properties and target in self.sinks:
            raise InvalidArgument("keep_properties= applies only to a function that writes to a topic")

        def declare(function: FunctionT) -> FunctionT:
            own = _step_name(name, function)
            step = EachStep(own, topic, target, key, errors, function, _takes_state(function), typed, keep_properties)
            self._register(lambda pipeline: pipeline._add(replace(step, target=pipeline._target(to))))
            return function

        return declare

    def _add(self, step: EachStep | SqlStep) -> None:
        if any(other.name == step.name for other in self.steps):
            raise InvalidArgument(f"two steps have the same name: pass name= to one of them (name=`{step.name}`)")
        if len(self.steps) >= STEPS_MAX:
            raise InvalidArgument(f"a pipeline has at most {STEPS_MAX} steps: pipeline=`{self.name}`")
        for topic in {*self.topics, *step.topics} & {*self._targets_of(step)}:
            raise InvalidArgument(
                "this step writes to a topic that it or an earlier step reads, but a step can read only the results of "
                "earlier steps: change the order of the steps, or use two pipelines "
                f"(step=`{step.name}` topic=`{topic}`)"
            )
        for other in (one for one in self.steps if one.target == step.target and {*one.topics} & {*step.topics}):
            if any(isinstance(one, SqlStep) and one.deletes_unmatched for one in (step, other)):
                raise InvalidArgument(
                    "a query deletes the rows of a table that do not match it, which may be the results of another "
                    f"step with the same target: combine the steps in one query (steps=`{other.name}, {step.name}`)"
                )
        writers = [one for one in (*self.steps, step) if one.target == step.target]
        if len(writers) > 1 and any(isinstance(one, SqlStep) and one.is_changing and not one.keys for one in writers):
            if step.target in self.sinks:
                raise InvalidArgument(
                    f"several steps write to a table whose rows change: pass key= to the table (target=`{step.target}`)"
                )
            if any({*one.topics} != {*step.topics} for one in writers):
                raise InvalidArgument(
                    "steps that read different topics may have the same keys, and would replace each other's results: "
                    f"select a column that tells them apart, and name all key columns with key= (topic=`{step.target}`)"
                )
        self.steps.append(step)
        changing = [one for one in writers if isinstance(one, SqlStep) and one.is_changing]
        for one in changing if len(changing) > 1 else ():
            peers = tuple(other.name for other in changing if other is not one)
            self.steps[self.steps.index(one)] = replace(one, peers=peers)


def _place(sink: str) -> str:
    """Returns a sink's canonical location, which is the same for all paths to one file or folder."""
    kind, _, path = sink.partition(":")
    return sink.rstrip("/") if "://" in path else f"{kind}:{os.path.realpath(path)}"


def _without_tumble(query: str, *, has_windows: bool = False) -> str:
    from magnetar.pipelines._model.sql.tumble import without_tumble

    if (rewritten := without_tumble(query)) != query and has_windows:
        raise InvalidArgument("TUMBLE already divides the rows into windows: leave out either TUMBLE or the option")
    return rewritten


def _with_windows(
    step: SqlStep, size: WindowSize | None, gap: str | timedelta | None, per: str | Sequence[str] | None
) -> SqlStep:
    """Completes a step with its windows or sessions. Raises InvalidArgument."""
    has_others = size is not None or bool(step.within_us or step.histories) or len(step.streams) > 1
    session = session_of(gap, key_columns(checked_key(per)), has_other_windows=has_others)
    if size is None and session is None:
        if step.within_us:
            raise InvalidArgument('within= needs windows: add every="1 minute"')
        for table in step.histories:
            raise InvalidArgument(
                f'{table.history} needs windows, so that the query waits for late rows: add every="1 minute"'
            )
        return step
    check_streams([one.name for one in step.streams], step.within_us)
    return replace(step, size=size or WindowSize(SECOND_US, SECOND_US), session=session)


def _sql_name(topic: str, name: str | None) -> str:
    if name is None:
        return TopicName.parse(topic).topic.replace("-", "_").replace(".", "_")
    if not isinstance(name, str) or not name.isidentifier():
        raise InvalidArgument(f"a name in SQL may contain only letters, digits and `_` (name=`{name}`)")
    return name


def _errors(errors: Errors) -> Errors:
    if errors not in ("stop", "dead-letter"):
        raise InvalidArgument(f"errors must be stop or dead-letter: errors=`{errors}`")
    return errors


def _column(name: object) -> str | None:
    if name is not None and not isinstance(name, str):
        raise InvalidArgument(f"the name of a column must be a string: type=`{type(name).__name__}`")
    return name


def _types(columns: Mapping[str, str] | None, names: Sequence[str]) -> tuple[Mapping[str, str], Mapping[str, str]]:
    """Returns the types of the declared fields, and those of the message columns with these names."""
    declared = _checked_columns(columns)
    if not names:
        return declared, {}
    from magnetar.pipelines._model.sql.message_columns import message_types

    of_messages = message_types(names, declared)
    return {name: type for name, type in declared.items() if name not in of_messages}, of_messages


def _checked_columns(columns: Mapping[str, str] | None) -> Mapping[str, str]:
    if not columns:
        return {}
    from magnetar.pipelines._model.columns import check_type

    return {name: check_type(name, type) for name, type in columns.items()}


def _name_after(target: str) -> str:
    """Returns the default name of a query. Letters outside ASCII become their codes, so that names stay distinct."""
    letters = re.sub(r"[^\w.-]+", "_", target)
    return "".join(one if one.isascii() else f"u{ord(one):04x}" for one in letters)[:NAME_LENGTH_MAX]


def _step_name(name: str | None, function: Function) -> str:
    if not callable(function):
        raise InvalidArgument(f"each() must decorate a function: type=`{type(function).__name__}`")
    found = name if name is not None else getattr(function, "__name__", "")
    if name is None and not found.isidentifier():
        raise InvalidArgument(
            "a function without a name needs name=, because the step's state is stored under its name"
        )
    return checked_name("step", found)


def _takes_state(function: Function) -> bool:
    """Returns whether the function takes `state`. Raises InvalidArgument if it cannot be called with a row."""
    if inspect.iscoroutinefunction(function):
        raise InvalidArgument(f"a step must be a plain function, not an `async def`: function=`{function.__name__}`")
    parameters = inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values()
    positional = [one for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    required = [one for one in positional if one.default is one.empty]
    keywords = [one for one in parameters if one.kind is one.KEYWORD_ONLY and one.default is one.empty]
    if not positional or len(required) > 2 or keywords:
        raise InvalidArgument(
            "the function of a step must take the row, and `state` if it needs one: def count(row, state)"
        )
    return len(required) == 2 or (len(positional) > 1 and positional[1].name == "state")
