"""Implements `magnetar pipelines`: lists, describes, resets and deletes pipelines.

The console uses this module too, so listing and describing must work without pyarrow and DuckDB.
"""

import asyncio
import secrets
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from magnetar.client import (
    EARLIEST,
    LATEST,
    AlreadyExists,
    Client,
    InvalidArgument,
    NotAuthorized,
    OperationRefused,
    Position,
    Producer,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.client._tooling.admin import create_local_subscription
from magnetar.client._tooling.values import checked_name, full_topic
from magnetar.client.message import to_microseconds
from magnetar.client.positions import parsed_position
from magnetar.pipelines._model.event_time import closed_at
from magnetar.pipelines._state.changelog import NAMESPACE, RUN, is_running, state_topic
from magnetar.pipelines._state.changelog_tail import NewestCommit, newest_commit
from magnetar.pipelines._state.checkpoint import BEGIN, RESET, StateRow, encode
from magnetar.pipelines._state.counters import DEAD_LETTERS, LATE_ROWS, MISSING_ROWS, counted
from magnetar.pipelines._state.deferred_rows import first_deferred
from magnetar.pipelines._state.progress import positions_in
from magnetar.pipelines._state.store import (
    PIPELINE,
    PROGRAM,
    RESET_FROM,
    PipelineState,
    generation_in,
    names_in,
    repeats_rows,
    targets_unavailable,
    topics_in,
)
from magnetar.pipelines._state.summary import StateSummary
from magnetar.pipelines._state.windows import closed_end, steps_with_stored_windows
from magnetar.pipelines._tools.reset_losses import check_input

DELIVERED = "everything was delivered"
"""Begins the reason of a subscription that only waits for the pipeline, as it does while windows are open."""

LOOKS = 4
CHECK_S = 0.5
"""The interval between checks whether a pipeline is running.

Several checks are needed, because an instance stays listed for a moment after it exits.
"""


@dataclass(frozen=True, slots=True)
class PipelineSummary:
    """One entry in a list of pipelines.

    Attributes:
        state: `running` or `stopped`.
        host: The name of the machine that runs the pipeline, or None if it is stopped.
        lag_messages: The number of input messages that the pipeline has not processed.
        pending_results: The number of results that are committed but may not be published yet.
        late_rows: The number of rows that arrived after their windows had closed. They also count as dead letters.
        dead_letters: The number of rows that a step could not handle.
        missing_rows: The number of rows that were deleted before the pipeline could read them.
        event_time: The time up to which the windows of its queries have closed, or None if there are no closed windows.
        waiting_for: The unavailable targets or, if there are none, the reasons that its subscriptions give for not
            delivering messages.
        steps: The name, the input topics and the target of each step at the last start.
    """

    pipeline: str
    state: str
    topics: tuple[str, ...]
    lag_messages: int
    pending_results: int
    state_bytes: int
    late_rows: int = 0
    dead_letters: int = 0
    missing_rows: int = 0
    event_time: datetime | None = None
    waiting_for: tuple[str, ...] = ()
    host: str | None = None
    steps: tuple[tuple[str, tuple[str, ...], str | None], ...] = ()


async def list_pipelines(client: Client) -> list[PipelineSummary]:
    """Lists all pipelines that have ever run and were not deleted."""
    found = []
    for name in await pipeline_names(client):
        with suppress(InvalidArgument):  # The pipeline was deleted in the meantime.
            found.append(await describe_pipeline(client, name))
    return found


async def pipeline_names(client: Client) -> list[str]:
    """Returns the names of all pipelines that have ever run and were not deleted."""
    return [topic.rpartition("/")[2] for topic in await client.admin.topics.list(NAMESPACE)]


async def describe_pipeline(client: Client, name: str) -> PipelineSummary:
    """Describes a pipeline. Raises InvalidArgument if there is no pipeline of this name."""
    summary = await _summary_of(client, name)
    state, is_run = summary.state(), await is_running(client, name)
    lag, waiting_for = await _lag(client, name, state)
    if unavailable := targets_unavailable(state):
        waiting_for = tuple(
            f"{target}: the target is unavailable, locked or full; see the pipeline's log for the cause"
            for target in unavailable
        )
    return PipelineSummary(
        name,
        "running" if is_run else "stopped",
        tuple(topics_in(state)),
        lag,
        summary.pending_results,
        summary.state_bytes,
        late_rows=counted(state, LATE_ROWS),
        dead_letters=counted(state, DEAD_LETTERS),
        missing_rows=counted(state, MISSING_ROWS),
        event_time=_event_time(state),
        waiting_for=waiting_for if is_run else (),
        host=_host(state) if is_run else None,
        steps=_steps(state),
    )


async def pipelines_using(client: Client, topic: str) -> list[tuple[str, str]]:
    """Returns each pipeline that reads or writes a topic, with that fact and whether it is running."""
    found, topic = [], full_topic(topic)
    for name in await pipeline_names(client):
        with suppress(InvalidArgument, NotAuthorized):
            state = (await _summary_of(client, name)).state()
            uses = {"reads it": topic in topics_in(state), "writes to it": topic in (one[2] for one in _steps(state))}
            if verbs := [verb for verb, is_true in uses.items() if is_true]:
                found.append(
                    (name, f"{'running' if await is_running(client, name) else 'stopped'}, {' and '.join(verbs)}")
                )
    return found


async def subscriptions_of(client: Client, name: str) -> list[tuple[str, str]]:
    """Returns each input topic of a pipeline with the name of its subscription. Raises InvalidArgument."""
    state = (await _summary_of(client, name)).state()
    return [(topic, names_in(state, name)[1]) for topic in topics_in(state)]


def _steps(state: PipelineState) -> tuple[tuple[str, tuple[str, ...], str | None], ...]:
    return tuple((name, tuple(reads), target) for name, reads, target in state.get_json(PIPELINE, PROGRAM, ()))


async def reset_pipeline(
    client: Client, name: str, start: Position, *, accept_loss: bool = False, dry_run: bool = False
) -> None:
    """Resets a stopped pipeline, so that its next run reads from `start` with empty state.

    Results that are already committed are still published.

    Args:
        accept_loss: Whether a reset to the beginning may discard state whose input was deleted.
        dry_run: Whether only to check that the reset is possible.

    Raises:
        InvalidArgument: The pipeline does not exist or has no state.
        OperationRefused: The pipeline is running, or the reset would discard state that cannot be computed again.
    """
    await check_stopped(client, name)
    if start == EARLIEST and not accept_loss:
        await check_input(client, name, (await _summary_of(client, name)).state())
    if dry_run:
        return
    # Opening the producer with this name fences any instance that is still running.
    async with client.producer(state_topic(name), name=RUN, create=False) as producer:
        [begin] = encode(BEGIN, secrets.token_hex(8), 0, 0, [])
        newest = await newest_commit(client, name, await producer.send(begin))
        if newest is None:
            raise InvalidArgument(
                "the pipeline has no state to reset: set its start position with `magnetar run --from` "
                f"(pipeline=`{name}`)"
            )
        summary = newest.summary.after_reset(
            newest.start, await _direction(client, name, newest.summary.state(), start)
        )
        state = summary.state()
        generation, subscription, tables = generation_in(state), names_in(state, name)[1], topics_in(state, "tables")
        for topic in topics_in(state):
            with suppress(TopicNotFound):  # The next run creates the topic and the subscription.
                await _place(client, topic, subscription, EARLIEST if topic in tables else start)
                await _copy_controls(client, topic, names_in(newest.summary.state(), name)[1], subscription)
        try:  # The new subscriptions retain the rows only from now on.
            if start == EARLIEST and not accept_loss:
                await check_input(client, name, newest.summary.state())
        except OperationRefused:
            await _delete_subscriptions(client, state, name, range(generation, generation + 1))
            raise
        await _store_reset(producer, newest, summary)
        # Delete the subscriptions of the last two generations, because the previous reset may have been interrupted
        # before this step.
        await _delete_subscriptions(client, state, name, range(generation - 2, generation))


async def _direction(client: Client, name: str, state: PipelineState, start: Position) -> StateRow:
    """Returns the value of RESET_FROM for a reset of this state."""
    if start == EARLIEST:
        return StateRow(b"earliest")
    if repeats_rows(state) and start != LATEST:
        return StateRow(b"earlier")  # The former reset has deleted the positions.
    for topic in {*topics_in(state)} - {*topics_in(state, "tables")}:
        with suppress(TopicNotFound, SubscriptionNotFound):
            # After a restore, later rows can have the offsets of processed ones.
            time_us = to_microseconds(at) if isinstance(at := parsed_position(start), datetime) else 0
            positions = {id: one for id, one in positions_in(state, topic).items() if not 0 < one.time < time_us}
            cursors = await client.admin.subscriptions.seek(topic, names_in(state, name)[1], start, dry_run=True)
            if any(one.shard in positions and one.floor < positions[one.shard].next for one in cursors):
                return StateRow(b"earlier")
    return StateRow(b"later")


async def _store_reset(producer: Producer, newest: NewestCommit, summary: StateSummary) -> None:
    rows = summary.state().rows(PIPELINE)
    changes = [(PIPELINE, key, rows[key]) for key in ("generation", RESET_FROM)]
    [reset] = encode(RESET, secrets.token_hex(8), 0, newest.oldest, changes, summary._asdict())
    await producer.send(reset)


async def delete_pipeline(client: Client, name: str) -> None:
    """Deletes the state of a stopped pipeline and its subscriptions, which keep input messages from being deleted.

    The topics that the pipeline wrote to are kept. Unpublished results are lost.

    Raises:
        InvalidArgument: The pipeline does not exist.
        OperationRefused: The pipeline is running.
    """
    await check_stopped(client, name)
    state = (await _summary_of(client, name)).state()
    if state.rows(PIPELINE):
        generation = generation_in(state)
        # An interrupted reset may have left subscriptions of the previous or the next generation.
        await _delete_subscriptions(client, state, name, range(generation - 1, generation + 2))
    await client.admin.topics.delete(state_topic(name))


async def check_stopped(client: Client, name: str) -> None:
    """Raises OperationRefused if the pipeline is running, and InvalidArgument if it does not exist."""
    await _summary_of(client, name)
    for _ in range(LOOKS):
        if not await is_running(client, name):
            return
        await asyncio.sleep(CHECK_S)
    raise OperationRefused(f"the pipeline is running: stop it first (pipeline=`{name}`)")


async def _summary_of(client: Client, name: str) -> StateSummary:
    try:
        newest = await newest_commit(client, checked_name("pipeline", name))
        return StateSummary() if newest is None else newest.summary
    except TopicNotFound:
        raise InvalidArgument(
            f"no pipeline of this name has run: list the pipelines with `magnetar pipelines list` (pipeline=`{name}`)"
        ) from None


def _host(state: PipelineState) -> str | None:
    row = state.rows(PIPELINE).get("host")
    return None if row is None else row.value.decode()


def _event_time(state: PipelineState) -> datetime | None:
    return closed_at(end for step in steps_with_stored_windows(state) if (end := closed_end(state, step)) is not None)


async def _lag(client: Client, name: str, state: PipelineState) -> tuple[int, tuple[str, ...]]:
    """Returns the number of unprocessed messages, and the reasons why they are not being delivered."""
    lag, waiting_for = 0, []
    for topic in topics_in(state):
        with suppress(TopicNotFound, SubscriptionNotFound):
            found = await client.admin.subscriptions.describe(topic, names_in(state, name)[1])
            positions = {shard: one.next for shard, one in positions_in(state, topic).items()}
            positions |= {shard: first for (of, shard), first in first_deferred(state).items() if of == topic}
            # Rows of open windows are processed but not acknowledged.
            behind = sum(max(0, one.end_offset - max(one.floor, positions.get(one.shard, 0))) for one in found.shards)
            lag += behind
            # Without a lag, the subscription is only waiting for acknowledgements, which is not worth reporting.
            if behind or found.uncounted_shards:
                waiting_for += [f"{topic}: {reason}" for reason in found.waiting_for if DELIVERED not in reason]
    return lag, tuple(waiting_for)


async def _place(client: Client, topic: str, subscription: str, start: Position) -> None:
    """Creates a subscription at this position, or seeks it there if an interrupted reset already created it."""
    try:
        await create_local_subscription(client, topic, subscription, start)
    except AlreadyExists:
        await client.admin.subscriptions.seek(topic, subscription, start)


async def _copy_controls(client: Client, topic: str, former: str, subscription: str) -> None:
    """Gives the new subscription the rate and the pause of the one that it replaces."""
    subscriptions = client.admin.subscriptions
    try:
        found = await subscriptions.describe(topic, former)
    except SubscriptionNotFound:
        return
    if found.rate is not None:
        await subscriptions.limit(topic, subscription, rate=found.rate)
    if found.paused is not None:
        left = None if found.paused.until is None else found.paused.until - datetime.now(UTC)
        if left is None or left.total_seconds() > 0:
            await subscriptions.pause(topic, subscription, duration=left)


async def _delete_subscriptions(client: Client, state: PipelineState, name: str, generations: range) -> None:
    of_life = names_in(state, name)[1].rpartition(".")[0]
    for topic in topics_in(state):
        for generation in generations:
            with suppress(TopicNotFound, SubscriptionNotFound):
                await client.admin.subscriptions.delete(topic, f"{of_life}.{generation}")
