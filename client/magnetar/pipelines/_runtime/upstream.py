"""Finds the topics whose rows reach a step through earlier steps.

Pure: this module does no I/O.
"""

from collections.abc import Iterable

from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines.pipeline import Pipeline


def upstream(pipeline: Pipeline, topics: Iterable[str]) -> set[str]:
    """Returns these topics, and all topics from which steps compute their rows."""
    found = {*topics}
    for step in reversed(pipeline.steps):
        if step.target in found:
            found.update(step.topics)
    return found


def deferred_joins(pipeline: Pipeline) -> list[SqlStep]:
    """Returns the queries without windows that join a stream with a table that earlier steps compute from streams."""
    joins = (step for step in pipeline.queries if step.streams and not step.every_us)
    return [step for step in joins if upstream(pipeline, (one.topic for one in step.tables)) - {*pipeline.tables}]


def behind_windows(pipeline: Pipeline) -> set[str]:
    """Returns the names of the deferred joins whose tables come from windows, and of the queries that they feed."""
    windowed = {step.target for step in pipeline.queries if step.every_us}
    joins = [step for step in deferred_joins(pipeline) if windowed & upstream(pipeline, (t.topic for t in step.tables))]
    joined = {step.target for step in joins}
    return {step.name for step in pipeline.queries if step in joins or joined & upstream(pipeline, step.topics)}
