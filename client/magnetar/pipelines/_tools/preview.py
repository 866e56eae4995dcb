"""Previews the input and output columns of a pipeline's steps before it runs. Nothing is stored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from magnetar.client import Client, TopicNotFound
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._runtime.samples import sample_if_exists
from magnetar.pipelines._state.changelog_tail import read_columns
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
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


async def find_pipeline_columns(client: Client, pipeline: Pipeline) -> PipelineColumns:
    """Determines the columns of a pipeline. As in a real run, columns stored by an earlier run take precedence.

    Raises:
        InvalidArgument: A query or a target does not fit the columns.
    """
    try:
        state = await read_columns(client, pipeline.name)
    except TopicNotFound:
        state = PipelineState()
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
