"""Finds out which input topics are tables, and makes sure that the topics for changing results are compacted."""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import permutations

from magnetar.client import AlreadyExists, Client, InvalidArgument, NotAuthorized, OperationRefused, TopicNotFound
from magnetar.client._tooling.admin import is_compacted
from magnetar.client._tooling.annotations import annotations_of
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.debezium_rows import is_change_of_table
from magnetar.pipelines._runtime.recovery.repairs import InputChanged
from magnetar.pipelines._runtime.rows import first_rows
from magnetar.pipelines._state.outbox import is_sink, last_number
from magnetar.pipelines._state.progress import has_read, topics_read
from magnetar.pipelines._state.step_records import step_records
from magnetar.pipelines._state.store import PIPELINE, PipelineState
from magnetar.pipelines.pipeline import Pipeline

KINDS = "input-kinds"
"""The key in the state that says for each input topic whether it is a table, or null until that is known."""


async def is_table(client: Client, topic: str, *, is_own: bool = False) -> bool | None:
    """Returns whether a topic is compacted or has the changes of a table, or None if it may still become so.

    Args:
        is_own: Whether the reader also writes the topic. Its plan must not depend on what its own run has registered.
    """
    with suppress(TopicNotFound):
        rows = await first_rows(client, topic, 1)  # A topic gets its policy before its first message.
        if await is_compacted(client, topic) or (rows and is_change_of_table(rows[0])):
            return True
        if rows:
            is_keyed = rows[0].key is not None and not is_own
            return is_keyed and (await annotations_of(client, topic)).is_table
    return None


async def _kind_of(client: Client, pipeline: Pipeline, topic: str) -> bool | None:
    """Like `is_table`, but also asks for the policy, because the answer is stored and a layout may be out of date."""
    kind = await is_table(client, topic, is_own=topic in pipeline._own_topics)
    return True if not kind and await compacted(client, [topic]) else kind


class InputKinds:
    """Plans a pipeline for the tables among its inputs. A topic keeps the kind with which it was first read."""

    def __init__(self, client: Client, pipeline: Pipeline) -> None:
        self._client, self._pipeline = client, pipeline
        self._kinds: dict[str, bool | None] = {}

    async def decide(self, state: PipelineState) -> None:
        """Changes the pipeline's steps, but not the state. Raises InvalidArgument if a query does not fit a table."""
        pipeline, stored = self._pipeline, state.get_json(PIPELINE, KINDS, {})
        # Programs of releases up to 0.6.0 said with an argument that a stream has the changes of a table.
        former = (one for one in step_records(state).values() if one.deletes_unmatched and not one.meaning)
        stored |= {topic: True for one in former for topic in one.streams}
        read = [topic for step in pipeline.queries for topic in step.topics]
        read += [step.topic for step in pipeline.functions if step.target in pipeline._own_topics]
        for topic in dict.fromkeys(read):
            is_known = stored.get(topic) or (stored.get(topic) is False and has_read(state, topic))
            self._kinds[topic] = stored[topic] if is_known else await _kind_of(self._client, pipeline, topic)
        pipeline._plan_with([topic for topic, kind in self._kinds.items() if kind])

    def note(self, state: PipelineState) -> None:
        if self._kinds:
            state.update_json(PIPELINE, KINDS, self._kinds)

    @property
    def undecided(self) -> set[str]:
        """The streams that had no rows so far."""
        return {topic for topic, kind in self._kinds.items() if kind is None and topic not in self._pipeline.tables}

    async def check(self, topics: Collection[str], state: PipelineState) -> None:
        """Raises InputChanged if one of these topics has become a table. Call it before their first rows are used."""
        for topic in self.undecided.intersection(topics):
            if kind := await _kind_of(self._client, self._pipeline, topic):
                raise InputChanged
            self._kinds[topic] = kind
            self.note(state)


def needs_compaction(topic: str) -> str:
    return (
        f"{topic} is not compacted, so retention would delete results that are still current: write to a new topic, "
        f"or let an administrator run `magnetar topics policy {topic} --cleanup compact`"
    )


async def unfit_targets(client: Client, pipeline: Pipeline, state: PipelineState) -> dict[str, str]:
    """Returns why some steps would lose rows in their targets, by step name."""
    found = await _unordered_deletions(client, pipeline, state)
    for topic in {*_changing_targets(pipeline)} - await compacted(client, _changing_targets(pipeline)):
        with suppress(NotAuthorized, TopicNotFound):
            if await may_have_messages(client, topic):
                writers = (step for step in pipeline.queries if step.is_changing and step.target == topic)
                found[next(writers).name] = needs_compaction(topic)
    return found


async def _unordered_deletions(client: Client, pipeline: Pipeline, state: PipelineState) -> dict[str, str]:
    """Refuses new steps that copy different tables to one keyed target, unless all know their keys (`upserts.py`)."""
    found, records = {}, step_records(state)
    for step, other in permutations(pipeline.steps, 2):
        if step.target is None or step.target != other.target or {*step.topics} == {*other.topics}:
            continue
        is_new = not records.keys() >= {step.name, other.name} and (bool(records) or not topics_read(state))
        is_copy = isinstance(step, EachStep) or not step.combines_rows
        is_changing = isinstance(other, SqlStep) and other.is_changing
        is_keyed = is_changing or (step.target in pipeline.sinks and pipeline.sinks[step.target].key is not None)
        if not (is_new and is_copy and is_keyed and await _reads_changes(client, pipeline, step)):
            continue
        if is_changing or await _reads_changes(client, pipeline, other):
            found[step.name] = (
                f"the step passes on the deletions of a table, which would remove a key that has moved to "
                f"{other.name}: write to a new topic, declare it with table(), and let a query copy it to {step.target}"
            )
    return found


async def _reads_changes(client: Client, pipeline: Pipeline, step: EachStep | SqlStep) -> bool:
    return any(map(pipeline._has_changes, step.stream_topics)) or bool(await compacted(client, step.stream_topics))


def _changing_targets(pipeline: Pipeline) -> list[str]:
    return list(dict.fromkeys(one.target for one in pipeline.queries if one.is_changing and not is_sink(one.target)))


async def create_targets(
    client: Client, pipeline: Pipeline, state: PipelineState, report: Callable[[str], None]
) -> None:
    """Creates and compacts the topics for changing results, none of which may be unfit. Raises InvalidArgument."""
    changing = _changing_targets(pipeline)
    for topic in {step.target for step in pipeline.steps if step.target and not is_sink(step.target)} - {*changing}:
        if last_number(state, topic) and await _is_missing(client, topic):
            report(f"{topic} was deleted, and gets only new results until its deletion is undone")
    for topic in sorted({*changing} - await compacted(client, changing)):
        if last_number(state, topic) and await _is_missing(client, topic):
            options = " ".join(f"--rebuild {step.name}" for step in pipeline.queries if step.target == topic)
            report(
                f"{topic} was deleted, and gets only new results: to write the earlier ones again, run the pipeline "
                f"with {options}"
            )
        with suppress(AlreadyExists, NotAuthorized, OperationRefused):
            await client.admin.topics.create(topic)
        with suppress(NotAuthorized, OperationRefused, TopicNotFound):
            await client.admin.topics.policy(topic, cleanup="compact")
        if not await compacted(client, [topic]):
            raise InvalidArgument(needs_compaction(topic))


async def may_have_messages(client: Client, topic: str) -> bool:
    shards = (await client.admin.topics.describe(topic)).shards
    return any(one.end_offset > one.start_offset or not one.end_known for one in shards)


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
