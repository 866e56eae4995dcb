"""Creates compacted topics for results that change, and finds the input topics that are compacted."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from magnetar.client import AlreadyExists, Client, NotAuthorized, OperationRefused, TopicNotFound
from magnetar.client._tooling.admin import is_compacted
from magnetar.pipelines._state.outbox import is_sink, last_number
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.pipeline import Pipeline


async def create_targets(
    client: Client, pipeline: Pipeline, state: PipelineState, report: Callable[[str], None]
) -> None:
    """Creates the missing topics that receive changing results, as compacted topics.

    The policy of an existing topic is left alone, because compaction would remove messages that others may need.
    """
    changing = [step.target for step in pipeline.queries if step.is_changing and not is_sink(step.target)]
    for topic in {step.target for step in pipeline.steps if step.target and not is_sink(step.target)} - {*changing}:
        if last_number(state, topic) and await _is_missing(client, topic):
            report(f"{topic} was deleted, and gets only new results until its deletion is undone")
    for topic in changing:
        if last_number(state, topic):
            if not await _is_missing(client, topic):
                continue
            options = " ".join(f"--rebuild {step.name}" for step in pipeline.queries if step.target == topic)
            report(
                f"{topic} was deleted, and gets only new results: to write the earlier ones again, run the pipeline "
                f"with {options}"
            )
        with suppress(AlreadyExists, NotAuthorized, OperationRefused):
            await client.admin.topics.create(topic)
            await client.admin.topics.policy(topic, cleanup="compact")
        if not await compacted(client, [topic]):
            report(
                f"{topic} is not known to be compacted, so retention may delete results that are still current: run "
                f"`magnetar topics policy {topic} --cleanup compact`"
            )


async def _is_missing(client: Client, topic: str) -> bool:
    try:
        with suppress(NotAuthorized):
            await client.admin.topics.describe(topic)
    except TopicNotFound:
        return True
    return False


async def compacted(client: Client, topics: Sequence[str]) -> set[str]:
    """Returns those of the topics that are known to be compacted."""
    found = set()
    for topic in topics:
        with suppress(NotAuthorized, OperationRefused, TopicNotFound):
            if await _is_compacted(client, topic):
                found.add(topic)
    return found


async def _is_compacted(client: Client, topic: str) -> bool:
    try:  # The policy comes first, because a broker's layout may not show a change that was just made.
        return "compact" in (await client.admin.topics.policy(topic)).cleanup
    except NotAuthorized:
        return await is_compacted(client, topic)
