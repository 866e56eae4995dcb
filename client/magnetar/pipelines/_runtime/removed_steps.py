"""Handles topics, tables and steps that were removed from a pipeline's definition but remain in its state."""

import json
import re
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from hashlib import sha256

from magnetar.client import Client, InvalidArgument, NotAuthorized, SubscriptionNotFound, TopicNotFound
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.former_results import retired
from magnetar.pipelines._state.outbox import is_sink, results_waiting
from magnetar.pipelines._state.progress import has_read, positions_in, put_position, topics_read
from magnetar.pipelines._state.step_records import forget_former_queries
from magnetar.pipelines._state.store import (
    COLUMNS,
    DELETED,
    DROPPED,
    FORMER_KEYS,
    FUNCTIONS,
    PIPELINE,
    PROGRAM,
    RUNNING,
    SEEN,
    TABLES,
    VERSIONS,
    PipelineState,
    names_in,
    topics_in,
)
from magnetar.pipelines._state.windows import forget_windows, steps_with_stored_windows
from magnetar.pipelines.pipeline import Pipeline


async def report_lost_state(client: Client, pipeline: Pipeline, report: Callable[[str], None]) -> None:
    """Reports subscriptions that outlived the pipeline's state topic, because they keep messages from being deleted."""
    former = re.compile(rf"{re.escape(pipeline.name)}\.[0-9a-f]{{8}}\.\d+")
    for topic in pipeline.topics:
        with suppress(TopicNotFound, NotAuthorized):
            for one in await client.admin.subscriptions.list(topic):
                if former.fullmatch(one.subscription):
                    report(
                        f"{pipeline.name} starts over, because its state was deleted; its old subscription retains "
                        f"messages in {topic} until you run: magnetar subscriptions delete {topic} {one.subscription}"
                    )


def report_needless_drops(
    pipeline: Pipeline, state: PipelineState, drop: Collection[str], report: Callable[[str], None]
) -> None:
    """Reports `--drop` names that delete nothing. Must be called before anything is dropped.

    Such names are not errors, because a process that is restarted with the same arguments finds the state already
    deleted.
    """
    held = {*topics_in(state), *topics_read(state), *steps_with_stored_windows(state)}
    held |= {*filter(is_sink, results_waiting(state))}
    for kind, _, rest in (space.partition("/") for space in state.spaces):
        if f"{kind}/" in (FUNCTIONS, TABLES):
            held.add(rest)
        elif f"{kind}/" in (VERSIONS, RUNNING):
            held.add(rest.partition("/")[0])
    held |= {space.removeprefix(FORMER_KEYS) for space in state.spaces if space.startswith(FORMER_KEYS)}
    used = {*pipeline.topics, *(step.name for step in pipeline.steps)} - (
        _with_running_state(state) - already_emptied(pipeline, state)
    )
    for name in sorted({*drop} - (held - used)):
        reason = "a step still has this name, or reads it" if name in used else "no stored state has this name"
        others = f"; you can drop {', '.join(sorted(held - used))}" if held - used else ""
        report(f"--drop {name} deletes nothing: {reason}{others}")


def _with_running_state(state: PipelineState) -> set[str]:
    return {space.split("/")[1] for space in state.spaces if space.startswith(RUNNING)}


def steps_with_state(state: PipelineState) -> set[str]:
    """Returns the functions and running queries that have state, which only `--drop` deletes once they are removed."""
    return _with_running_state(state) | {
        one.removeprefix(FUNCTIONS) for one in state.spaces if one.startswith(FUNCTIONS)
    }


def already_emptied(pipeline: Pipeline, state: PipelineState) -> set[str]:
    """Returns the steps that `--drop` has emptied, and that have not changed since.

    They are not emptied again. Otherwise, each restart of a process with the same arguments would lose their state.
    """
    return {step.name for step in pipeline.queries if state.rows(DROPPED).get(step.name) == _digest(step)}


def _digest(step: SqlStep) -> StateRow:
    inputs = [(one.topic, one.time, dict(one.columns), getattr(one, "key", "stream")) for one in step.inputs]
    return StateRow(sha256(json.dumps([step.query, step.target, step.keys, step.session, inputs]).encode()).digest())


async def drop_topics(client: Client, pipeline: Pipeline, state: PipelineState, drop: Collection[str]) -> None:
    """Deletes the subscriptions and then the state of the topics in `drop` that no step reads.

    In the opposite order, a crash between the two deletions would leave a subscription without its state. A table that
    is added back later would then resume at the subscription's position, and lack all earlier rows.
    """
    spaces = [space for space in state.spaces if space.startswith((TABLES, DELETED, VERSIONS))]
    held = {*topics_in(state), *topics_read(state), *map(_topic_of, spaces)}
    for topic in {*drop} & held - {*pipeline.topics}:
        with suppress(TopicNotFound, SubscriptionNotFound):
            await client.admin.subscriptions.delete(topic, names_in(state, pipeline.name)[1])
        for shard in positions_in(state, topic):
            put_position(state, topic, shard, None)
        for space in spaces:
            if _topic_of(space) == topic:
                _forget(state, space)
        state.update(COLUMNS, topic, None)
        state.update(PIPELINE, SEEN + topic, None)


def _topic_of(space: str) -> str:
    return space.split("/", 2 if space.startswith(VERSIONS) else 1)[-1]


async def note_topics(client: Client, pipeline: Pipeline, state: PipelineState, report: Callable[[str], None]) -> None:
    """Records in the state which topics the pipeline reads from now on."""
    state.update_json(
        PIPELINE, "topics", [*pipeline.topics, *await _topics_without_step(client, pipeline, state, report)]
    )


def note_steps(pipeline: Pipeline, state: PipelineState) -> None:
    """Records what each step reads and writes, for the commands that read only the summary of the state."""
    state.update_json(PIPELINE, PROGRAM, [[step.name, [*step.topics], step.target] for step in pipeline.steps])


def note_tables(pipeline: Pipeline, state: PipelineState) -> None:
    """Records which topics the pipeline reads as tables. The state must have all their processed rows."""
    known = topics_in(state, "tables")
    # Keep the tables that no query reads now in the list, because they may be added back. Their stored rows stay valid
    # unless the topic is read as a stream in the meantime.
    former = [topic for topic in known if topic not in pipeline.topics and has_read(state, topic)]
    state.update_json(PIPELINE, "tables", [*pipeline.tables, *former])


async def _topics_without_step(
    client: Client, pipeline: Pipeline, state: PipelineState, report: Callable[[str], None]
) -> list[str]:
    """Returns the topics that no step reads but on which the pipeline still has a subscription."""
    subscription, found = names_in(state, pipeline.name)[1], []
    for topic in topics_in(state):
        if topic not in pipeline.topics:
            with suppress(TopicNotFound, SubscriptionNotFound):
                await client.admin.subscriptions.describe(topic, subscription)
                found.append(topic)
                report(
                    f"no step reads {topic}, but the pipeline's subscription retains its messages: release them "
                    f"with --drop {topic}"
                )
    return found


def drop_steps(pipeline: Pipeline, state: PipelineState, drop: Collection[str], rebuilt: Collection[str] = ()) -> None:
    """Deletes the state of removed steps. The keys that they have published are kept until their target is dropped.

    Args:
        rebuilt: The steps whose state a rebuild is about to replace.

    Raises:
        InvalidArgument: A removed function or running query has state and is not named in `drop`. Its state is not
            deleted automatically, because the step may just have been renamed.
    """
    names = {step.name for step in pipeline.steps}
    histories = {f"{step.name}/{table.topic}" for step in pipeline.queries for table in step.histories}
    with_windows = {step.name for step in pipeline.queries if step.every_us is not None}
    keyed = {step.name for step in pipeline.queries if step.is_running or step.session}
    for name in _with_running_state(state) - keyed - {*drop, *rebuilt}:
        raise InvalidArgument(
            f"the step {name} has stored state but the pipeline has no such running query or sessions: "
            f'pass name="{name}" to sql() to keep the state, or delete it with --drop {name}'
        )
    emptied = {*drop} - already_emptied(pipeline, state)
    for step in (one for one in pipeline.queries if one.name in emptied & keyed):
        state.put(DROPPED, step.name, _digest(step))
    for name in emptied & _with_running_state(state):
        deque(retired(state, f"{RUNNING}{name}/"), maxlen=0)
    for target in {*drop} - {step.target for step in pipeline.steps}:
        _forget(state, FORMER_KEYS + target)
        forget_former_queries(state, target)
    for name in {*steps_with_stored_windows(state)} - with_windows:
        forget_windows(state, name)
    for space in state.spaces:
        kind, _, rest = space.partition("/")
        if kind == "state" and rest not in names:
            if rest not in drop:
                raise InvalidArgument(
                    f"the step {rest} has stored state but is no longer in the pipeline: "
                    f'pass name="{rest}" to each() to keep the state, or delete it with --drop {rest}'
                )
            _forget(state, space)
        if f"{kind}/" == VERSIONS and rest not in histories and rest.partition("/")[0] in {*drop} | names:
            _forget(state, space)


def _forget(state: PipelineState, space: str) -> None:
    for key in list(state.rows(space)):
        state.put(space, key, None)
