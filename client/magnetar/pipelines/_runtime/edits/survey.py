"""Collects the facts about an edit, and plans the next start. It changes neither the state nor the cluster."""

import asyncio
import json
from collections.abc import Collection, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

from magnetar.client import Client, InvalidArgument
from magnetar.pipelines._model.topic_schema import TopicSchema
from magnetar.pipelines._runtime.compacted_topics import compacted, unfit_targets
from magnetar.pipelines._runtime.edits.corrections import find_corrections, outdated_steps
from magnetar.pipelines._runtime.edits.plan import (
    OTHER_CASTS,
    SHARED,
    EditPlan,
    Facts,
    edited_steps,
    new_tables,
    plan_edit,
    topics_to_examine,
)
from magnetar.pipelines._runtime.edits.stored_input import StoredInput
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.outbox import is_sink
from magnetar.pipelines._state.processed_rows import find_loss
from magnetar.pipelines._state.progress import topics_read
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.sink_tables import SinkTables, look_at_tables
from magnetar.pipelines._state.step_records import stored_definitions
from magnetar.pipelines._state.store import (
    COLUMNS,
    PIPELINE,
    RESET_FROM,
    TABLE_KEYS,
    TABLES,
    TARGETS,
    PipelineState,
)
from magnetar.pipelines.pipeline import Pipeline

if TYPE_CHECKING:
    from magnetar.pipelines._runtime.samples import TopicSample
    from magnetar.pipelines._sql.queries import Queries


class Survey(NamedTuple):
    """The plan for the next start, and what carrying it out needs.

    Attributes:
        columns: A state with only the columns and table keys that the new program sees.
        relearned: The pipeline's own topics whose stored columns are those of a former query.
    """

    plan: EditPlan
    columns: PipelineState
    relearned: Collection[str] = ()


class Surveyor:
    """Compares a program with the state of its last run."""

    def __init__(
        self, client: Client, pipeline: Pipeline, state: PipelineState, options: RunOptions, waiting: OutageMonitor
    ) -> None:
        self._client, self._pipeline, self._state = client, pipeline, state
        self._options, self._waiting, self._stored = options, waiting, stored_definitions(state)
        self._running = [step for step in pipeline.queries if step.is_running and step.name in self._stored]
        """The running queries that have state."""
        self._tables = SinkTables()
        self._corrections: dict[str, str] = {}
        self._unfit_targets: Mapping[str, str] = {}

    async def survey(self) -> Survey:
        """Raises InvalidArgument if a query does not fit its input."""
        pipeline, state = self._pipeline, self._state
        self._check_requests()
        self._tables = await look_at_tables(pipeline, state, self._options.rebuild, self._options.no_rebuild)
        with self._waiting.on("the policies of the topics are checked"):
            self._unfit_targets = await unfit_targets(self._client, pipeline, state)
        if outdated_steps(pipeline, state):
            await self._find_corrections()
        changes = await self._changed_definitions() | edited_steps(pipeline, state) | self._corrections
        is_dropped = any(step.name in self._options.drop for step in pipeline.queries)
        is_edited = changes or is_dropped or new_tables(pipeline, state) or RESET_FROM in state.rows(PIPELINE)
        has_run = self._stored or topics_read(state) or any(one.startswith((TABLES, TARGETS)) for one in state.spaces)
        if not (((pipeline.queries and is_edited) or self._tables.lost or self._options.rebuild) and has_run):
            return Survey(self._plan(Facts(changes)), PipelineState())
        try:
            return await self._survey(changes, with_unread_fields=False)
        except InvalidArgument:  # An edited query may need a field that only the unread rows have.
            return await self._survey(changes, with_unread_fields=True)

    async def _find_corrections(self) -> None:
        edited = self._relearned(edited_steps(self._pipeline, self._state))
        try:
            queries = await self._queries(await self._columns(edited, with_unread_fields=False))
        except InvalidArgument:
            queries = await self._queries(await self._columns(edited, with_unread_fields=True))
        with self._waiting.on("the first rows of the topics are fetched"):
            self._corrections = await find_corrections(self._client, self._pipeline, self._state, queries)

    def _check_requests(self) -> None:
        names = [step.name for step in self._pipeline.steps]
        self._options.rebuild = [step for name in self._options.rebuild for step in self._named(name)]
        for name in self._options.rebuild:
            if name not in names:
                raise InvalidArgument(
                    f"--rebuild needs the name of a step: use one of {', '.join(names)} (step=`{name}`)"
                )
            if name in self._options.no_rebuild or name in self._options.drop:
                raise InvalidArgument(f"--rebuild excludes --no-rebuild and --drop: remove one option (step=`{name}`)")

    def _named(self, name: str) -> list[str]:
        """Returns the step with this name, or else the steps that write to the only table or topic with this name."""
        steps = self._pipeline.steps
        writers = [step for step in steps if (step.target or "").rpartition("/")[2] == name]
        if any(step.name == name for step in steps) or len({step.target for step in writers}) != 1:
            return [name]
        return [step.name for step in writers]

    def _plan(self, facts: Facts) -> EditPlan:
        facts = facts._replace(
            changes={**facts.changes, **self._corrections}, corrected=self._corrections, tables=self._tables,
            requested=self._options.rebuild, unfit_targets=self._unfit_targets,
        )  # fmt: skip
        return plan_edit(self._pipeline, self._state, facts, self._options.drop, self._options.no_rebuild)

    async def _survey(self, changes: Mapping[str, str], *, with_unread_fields: bool) -> Survey:
        client, pipeline, relearned = self._client, self._pipeline, self._relearned(changes)
        columns = await self._columns(relearned, with_unread_fields=with_unread_fields)
        queries = await self._queries(columns)
        unfit = await asyncio.to_thread(self._unfit, queries, changes)
        # The definition of a running query tells more exactly than its record whether its state still fits.
        running, unseen = {step.name for step in self._running}, ("its function", OTHER_CASTS, SHARED)
        changes = {name: why for name, why in changes.items() if name not in running or why.startswith(unseen)}
        with self._waiting.on("the stored rows of the topics are checked"):
            topics = topics_to_examine(pipeline, self._state)
            losses = {topic: loss for topic in topics if (loss := await find_loss(client, self._state, topic))}
            targets = [step.target for step in pipeline.queries if not is_sink(step.target)]
            plan = self._plan(
                Facts(changes | unfit, losses, await compacted(client, [*pipeline.topics, *targets]), unfit)
            )
        for step in plan.computed if not plan.refusals else ():
            if unknown := [topic for topic in step.topics if topic in queries.without_columns]:
                raise InvalidArgument(
                    f"no rows yet in {', '.join(unknown)}, so the step cannot be rebuilt: publish a row, or declare "
                    f"the topic with columns= (step=`{step.name}`)"
                )
            await asyncio.to_thread(queries.check_step, step.name)
        return Survey(plan, columns, relearned)

    async def _changed_definitions(self) -> dict[str, str]:
        """Returns the running queries that differ from their definitions, as far as that shows without planning."""
        if not self._running:
            return {}
        from magnetar.pipelines._model.columns import TopicColumns
        from magnetar.pipelines._sql.running.definition import changed_part, definition_of

        columns, found = {}, {}
        for of in {one.topic: one for step in self._running for one in step.inputs}.values():
            row = self._state.rows(COLUMNS).get(of.topic)
            known = TopicColumns({}) if row is None else TopicColumns.decode(row.value)
            columns[of.topic] = known.declared(of.columns, None).with_schema(await self._schema(of.topic))
        for step in self._running:
            stored = self._stored[step.name]
            if part := changed_part(stored, definition_of(step, step.keys or json.loads(stored)["key"], columns)):
                found[step.name] = f"its {part} has changed"
        return found

    def _relearned(self, changes: Collection[str]) -> set[str]:
        """Returns the pipeline's own topics whose rows will all be replaced by results that may have other columns."""
        found, is_reset = set[str](), RESET_FROM in self._state.rows(PIPELINE)
        for step in self._pipeline.queries:
            if (step.is_changing or is_reset) and (step.name in changes or found.intersection(step.topics)):
                found.add(step.target)
        return found.intersection(self._pipeline._own_topics)

    async def _columns(self, relearned: Collection[str], *, with_unread_fields: bool) -> PipelineState:
        """Returns a state with the stored columns and table keys that still apply."""
        from magnetar.pipelines._model.columns import TopicColumns
        from magnetar.pipelines._sql.running.table_keys import learn_table_key, table_key

        found, input = PipelineState(is_temporary=True), StoredInput(self._client, self._state, self._waiting)
        for space in (COLUMNS, TABLE_KEYS):
            for topic, row in self._state.rows(space).items():
                found.put(space, topic, None if topic in relearned else row)
        for topic in (one for one in self._pipeline.topics if one in found.rows(COLUMNS)):
            if topic in self._pipeline.tables and table_key(found, topic) is None:
                learn_table_key(found, topic, (await self._sample(topic)).rows, self._state)
            if with_unread_fields:
                columns = TopicColumns.decode(found.rows(COLUMNS)[topic].value).with_schema(await self._schema(topic))
                async with aclosing(input.unread(topic)) as groups:
                    async for rows in groups:
                        columns = await asyncio.to_thread(columns.with_new, rows)
                found.put(COLUMNS, topic, StateRow(columns.encode()))
        return found

    async def _queries(self, columns: PipelineState) -> Queries:
        """Returns the queries of the new program without any rows. They store their columns in this state."""
        from magnetar.pipelines._sql.queries import Queries

        results, known = ResultColumns(columns, self._pipeline.sinks), list(columns.rows(COLUMNS))
        queries = await asyncio.to_thread(Queries, self._pipeline, columns, results, self._options.memory)
        for topic in (one for one in queries.topics if one in known):
            await asyncio.to_thread(queries.add_columns, topic, await self._schema(topic))
        for topic in queries.without_columns:
            await asyncio.to_thread(queries.learn, topic, *await self._sample(topic))
        return queries

    def _unfit(self, queries: Queries, changes: Mapping[str, str]) -> dict[str, str]:
        """Returns why the stored state of some running queries does not fit them."""
        from magnetar.pipelines._sql.running.definition import changed_part

        current, found = queries.definitions(), dict[str, str]()
        for name in (step.name for step in self._running):
            if name not in current:
                found |= {name: changes[name]} if name in changes else {}
            elif part := changed_part(self._stored[name], current[name]):
                found[name] = f"its {part} has changed"
        return found

    async def _schema(self, topic: str) -> TopicSchema:
        from magnetar.pipelines._runtime.samples import registered_columns

        with self._waiting.on(f"the schema of {topic} is fetched"):
            return await registered_columns(self._client, topic)

    async def _sample(self, topic: str) -> TopicSample:
        from magnetar.pipelines._runtime.samples import sample_if_exists

        with self._waiting.on(f"the first rows of {topic} are fetched"):
            return await sample_if_exists(self._client, topic)
