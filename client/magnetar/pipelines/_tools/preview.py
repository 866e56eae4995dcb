"""What the steps of a pipeline see and put out, before it runs. Nothing is stored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from magnetar.client import Client, TopicNotFound
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._runtime.samples import TopicSample, sample_of
from magnetar.pipelines._state.changelog_tail import read_columns
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.pipeline import Pipeline


@dataclass(frozen=True, slots=True)
class PipelineColumns:
    """Name -> DuckDB's type, each in the order of the columns.

    topics    of each topic that the pipeline reads. Empty: it has no rows yet
    results   of each query's results. Without those whose topics have no columns yet
    """

    topics: Mapping[str, Mapping[str, str]]
    results: Mapping[str, Mapping[str, str]]


async def find_pipeline_columns(client: Client, pipeline: Pipeline) -> PipelineColumns:
    """Those of an earlier start count, as in a run. Raises InvalidArgument if a query or a target does not fit them."""
    try:
        state = await read_columns(client, pipeline.name)
    except TopicNotFound:
        state = PipelineState()
    samples = {topic: await _sample_of(client, topic) for topic in pipeline.topics}
    topics = {
        topic: find_columns((row.payload for row in sample.rows), registered=sample.registered).types
        for topic, sample in samples.items()
    }
    if not pipeline.queries:
        return PipelineColumns(topics, {})
    from magnetar.pipelines._sql.queries import Queries

    queries = Queries(pipeline, state, ResultColumns(state, pipeline.sinks))
    for topic in queries.without_columns:
        queries.learn(topic, *samples[topic])
    results = queries.results()
    in_order = {step.name: results[step.name] for step in pipeline.queries if step.name in results}
    return PipelineColumns({**topics, **queries.columns()}, in_order)


async def _sample_of(client: Client, topic: str) -> TopicSample:
    try:
        return await sample_of(client, topic)
    except TopicNotFound:
        return TopicSample([], {})
