"""Tells the author of a new step if retention will keep the step from being rebuilt later."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta

from magnetar.client import Client, NotAuthorized, OperationRefused, TopicNotFound
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines.pipeline import Pipeline

LONG_ENOUGH = timedelta(days=5 * 365)
"""A retention that is not worth a notice."""


async def report_retention(
    client: Client, pipeline: Pipeline, steps: Sequence[EachStep | SqlStep], report: Callable[[str], None]
) -> None:
    """Reports the streams of these steps that will delete processed rows which the state or a keyed table reflects."""
    topics = dict.fromkeys(topic for step in steps for topic in _needed_streams(pipeline, step))
    for topic in (one for one in topics if one not in pipeline._own_topics):
        with suppress(NotAuthorized, OperationRefused, TopicNotFound):
            policy = await client.admin.topics.policy(topic)
            if policy.cleanup == "compact" or (policy.retention >= LONG_ENOUGH and not policy.retention_bytes):
                continue
            limits = [f"are {policy.retention / timedelta(days=1):.3g} days old"] if policy.retention else []
            limits += [f"exceed {policy.retention_bytes:,} bytes in a shard"] if policy.retention_bytes else []
            report(
                f"retention deletes the rows of {topic} once they {' or '.join(limits) or 'are processed'}, after "
                "which an edit or a reset cannot compute the results again: to keep the rows, run "
                f"`magnetar topics policy {topic} --retention 3650d`"
            )


def _needed_streams(pipeline: Pipeline, step: EachStep | SqlStep) -> list[str]:
    if isinstance(step, EachStep):
        return step.topics if step.takes_state else []
    sink = pipeline.sinks.get(step.target)
    is_needed = step.is_running or step.every_us or (sink is not None and sink.key is not None)
    return [one.topic for one in step.streams] if is_needed else []
