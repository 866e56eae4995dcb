"""Runs the steps of a pipeline with state that is discarded afterwards.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Sequence
from itertools import count

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.functions import FunctionState, InputRow, StepFailed, StepResult, call
from magnetar.pipelines._model.steps import EachStep
from magnetar.pipelines._model.topic_schema import NO_SCHEMA, TopicSchema
from magnetar.pipelines._runtime.upstream import deferred_joins
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.pipeline import Pipeline
from magnetar.runtime.clock import wall_clock_us

LATER_S = 1e9
"""A time in seconds that is so late that all windows have closed by then."""


class DryRun:
    """A pipeline that begins with empty state, and stores nothing."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._columns = ResultColumns(PipelineState(), pipeline.sinks)
        self._states: dict[str, dict[str, bytes]] = {step.name: {} for step in pipeline.functions}
        self._schemas: dict[str, TopicSchema] = {}
        self._queries = None
        self._offsets = count()
        self._shards: dict[str, dict[int, tuple[int, ...]]] = {}
        self._deferred: dict[str, list[tuple[str, Sequence[InputRow]]]] = {
            step.name: [] for step in deferred_joins(pipeline)
        }
        """The rows of the joins that wait until the earlier steps have had all input."""
        if pipeline.queries:
            from magnetar.pipelines._sql.queries import Queries

            self._queries = Queries(pipeline, PipelineState(), self._columns)
            for step in self._queries.windows:
                step.wait_for_steps(pipeline._own_topics)

    @property
    def topics(self) -> list[str]:
        """The topics in the order in which they are read: tables first. The pipeline's own results are left out."""
        topics = dict.fromkeys([*(self._queries.topics if self._queries else ()), *self._pipeline.topics])
        return [topic for topic in topics if topic not in self._pipeline._own_topics]

    @property
    def without_columns(self) -> Sequence[str]:
        """Topics whose first rows `learn` needs."""
        return self._queries.without_columns if self._queries else []

    def learn(self, topic: str, sample: Sequence[InputRow], registered: TopicSchema = NO_SCHEMA) -> None:
        """Infers a topic's columns from its schema and first rows. Raises InvalidArgument."""
        assert self._queries is not None
        if not self._queries.learn(topic, sample, registered):
            raise InvalidArgument(
                "a query needs rows of each topic to infer its columns: provide rows, or declare the topic with "
                f"columns= (topic=`{topic}`)"
            )

    def use_schema(self, topic: str, schema: TopicSchema) -> None:
        """Applies the defaults, aliases and types of a topic's schema to the rows that functions receive."""
        self._schemas[topic] = schema

    def handle(self, topic: str, rows: Sequence[InputRow]) -> list[tuple[str, StepResult]]:
        """Returns the results of these rows, including dead letters, each with its target. Raises StepFailed."""
        found: list[tuple[str, StepResult]] = []
        for step in self._pipeline.functions:
            if step.topic == topic:
                for row in rows:
                    found += self._call(step, row)
        if self._queries and topic in self._queries.topics:
            self._layout(topic, {row.shard for row in rows})
            found += self._query(topic, rows, self._deferred)
            for query in self._pipeline.queries:
                if query.name in self._deferred and any(one.topic == topic for one in query.streams):
                    self._deferred[query.name].append((topic, rows))
        return self._passed_on(found)

    def _query(self, topic: str, rows: Sequence[InputRow], without: Collection[str]) -> list[tuple[str, StepResult]]:
        assert self._queries is not None
        outcome = self._queries.handle(topic, rows, without=without, is_repeated=without is not self._deferred)
        found = [(target, result) for target, results in outcome.results for result in results]
        return found + [(self._pipeline.dead_letters_of(topic), _letter(rows[index])) for index, _ in outcome.dead]

    def _passed_on(self, results: list[tuple[str, StepResult]]) -> list[tuple[str, StepResult]]:
        """Passes results to the steps that read them. Returns these results, followed by those of the later steps."""
        found, now_us = list(results), wall_clock_us()
        for topic in self._pipeline._own_topics:
            rows = [
                InputRow(*one[:3], publish_time_us=now_us, offset=next(self._offsets), topic=topic)
                for target, one in results
                if target == topic
            ]
            found += self.handle(topic, rows) if rows else []
        return found

    def close_windows(self) -> list[tuple[str, StepResult]]:
        """Closes all open windows, runs the joins that wait, and returns the results. Raises StepFailed."""
        found: list[tuple[str, StepResult]] = []
        windows = {one.step.name: one for one in self._queries.windows} if self._queries else {}
        names = [step.name for step in self._pipeline.queries]
        for name in names:
            for topic, rows in self._deferred.pop(name, ()):
                found += self._passed_on(self._query(topic, rows, {*names} - {name}))
            if (step := windows.get(name)) is None:
                continue
            for topic in step.topics:
                self._layout(topic, {0} if topic not in self._shards else set())
                for shard in self._shards[topic]:
                    step.received(topic, shard, at_end=True, finished=False, now_s=0.0)
            step.windows.close_all()
            while self._queries and (closed := self._queries.close_windows(LATER_S)):
                found += self._passed_on([(target, result) for target, results in closed for result in results])
        return found

    def _layout(self, topic: str, shards: set[int]) -> None:
        assert self._queries is not None
        known = self._shards.setdefault(topic, {})
        if shards - known.keys():
            known |= dict.fromkeys(shards, ())
            for step in self._queries.windows:
                step.layout(topic, known)

    def _call(self, step: EachStep, row: InputRow) -> list[tuple[str, StepResult]]:
        stored = self._states[step.name]
        try:
            results, changes = call(
                step, row, FunctionState(stored), self._columns, self._schemas.get(step.topic, NO_SCHEMA).shape
            )
        except StepFailed:
            if step.errors == "stop":
                raise
            return [(self._pipeline.dead_letters_of(step.topic), _letter(row))]
        for key, value in changes.items():
            if value is None:
                stored.pop(key, None)
            else:
                stored[key] = value
        return [(step.target or "", result) for result in results]


def _letter(row: InputRow) -> StepResult:
    return StepResult(row.payload, row.key, row.event_time_us)
