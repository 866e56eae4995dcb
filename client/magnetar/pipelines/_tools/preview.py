"""Previews what a start would do with the steps of a pipeline, and their columns. Nothing is stored."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from magnetar.client import Client, TopicNotFound
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._runtime.compacted_topics import InputKinds
from magnetar.pipelines._runtime.edits.plan import EditPlan
from magnetar.pipelines._runtime.edits.survey import Surveyor
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._runtime.samples import sample_if_exists
from magnetar.pipelines._state.changelog import read_state
from magnetar.pipelines._state.changelog_tail import read_columns
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import COLUMNS, TABLE_KEYS, PipelineState
from magnetar.pipelines.pipeline import Pipeline


@dataclass(frozen=True, slots=True)
class PipelineColumns:
    """The columns of a pipeline, as mappings from column name to DuckDB type, in column order.

    Attributes:
        topics: The columns of each input topic. Empty for a topic that has no rows yet.
        results: The result columns of each query. Queries whose topics have no columns yet are omitted.
    """

    topics: Mapping[str, Mapping[str, str]]
    results: Mapping[str, Mapping[str, str]]


async def preview_pipeline(
    client: Client,
    pipeline: Pipeline,
    drop: Collection[str] = (),
    no_rebuild: Collection[str] = (),
    rebuild: Collection[str] = (),
) -> tuple[EditPlan, PipelineColumns]:
    """Returns what the next start would do with each step, and the columns. Raises InvalidArgument."""
    try:
        state = await read_state(client, pipeline.name)
    except TopicNotFound:
        state = PipelineState()
    await InputKinds(client, pipeline).decide(state)
    options = RunOptions(
        start=None, drop=drop, no_rebuild=no_rebuild, rebuild=rebuild, memory=None, wait=False, report=lambda _: None
    )
    survey = await Surveyor(client, pipeline, state, options, OutageMonitor(options.report)).survey()
    known = survey.columns if survey.columns.spaces else state  # Without an edit, the survey has no table keys.
    return survey.plan, await find_pipeline_columns(client, pipeline, known)


async def find_pipeline_columns(
    client: Client, pipeline: Pipeline, edited: PipelineState | None = None
) -> PipelineColumns:
    """Determines the columns of a pipeline. As in a real run, columns stored by an earlier run take precedence.

    Args:
        edited: A state with the columns and table keys that the next start will use.

    Raises:
        InvalidArgument: A query or a target does not fit the columns.
    """
    try:
        state = await read_columns(client, pipeline.name)
    except TopicNotFound:
        state = PipelineState()
    for space in (COLUMNS, TABLE_KEYS):
        for key, row in edited.rows(space).items() if edited is not None else ():
            state.put(space, key, row)
    samples = {topic: await sample_if_exists(client, topic) for topic in pipeline.topics}
    topics = {topic: find_columns(sample.rows, registered=sample.registered).types for topic, sample in samples.items()}
    if not pipeline.queries:
        return PipelineColumns(topics, {})
    from magnetar.pipelines._sql.queries import Queries

    queries = Queries(pipeline, state, ResultColumns(state, pipeline.sinks))
    for topic in queries.without_columns:
        queries.learn(topic, *samples[topic])
    results = queries.results()
    in_order = {step.name: results[step.name] for step in pipeline.queries if step.name in results}
    return PipelineColumns({**topics, **queries.columns()}, in_order)
