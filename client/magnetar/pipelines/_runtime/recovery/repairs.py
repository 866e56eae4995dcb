"""Keeps the count of missing rows, and says how the results become right again once those rows have returned."""

from collections.abc import Iterable, Mapping, Sequence

from magnetar.client import Client
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.counters import MISSING_ROWS, counted
from magnetar.pipelines._state.deferred_rows import first_deferred
from magnetar.pipelines._state.processed_rows import find_loss
from magnetar.pipelines._state.store import COUNTS, PipelineState
from magnetar.pipelines._state.windows import NeededRow, closed_end, needed_row
from magnetar.pipelines.pipeline import Pipeline


class InputChanged(Exception):
    """An input was deleted, replaced or moved back. Only a new instance can find its positions in it."""


def count_missing(state: PipelineState, rows: int) -> None:
    """Changes the number of missing rows. It decreases when they return."""
    if rows:
        state.put(COUNTS, MISSING_ROWS, StateRow(b"%d" % max(0, counted(state, MISSING_ROWS) + rows)))


def steps_with_windows(pipeline: Pipeline, topic: str) -> list[SqlStep]:
    return [step for step in pipeline.queries if step.every_us and any(one.topic == topic for one in step.streams)]


def closed_windows(pipeline: Pipeline, state: PipelineState, topic: str) -> dict[str, int]:
    """Returns the end of the last closed window of each step that reads the topic."""
    return {step.name: closed_end(state, step.name) or 0 for step in steps_with_windows(pipeline, topic)}


def needed_by_windows(pipeline: Pipeline, state: PipelineState, topic: str, shard: int) -> dict[str, NeededRow]:
    """Returns for each step the row from which it refills its open windows. Sessions have their rows."""
    steps = [step for step in steps_with_windows(pipeline, topic) if not step.session]
    return {step.name: row for step in steps if (row := needed_row(state, step.name, shard)) is not None}


def first_needed(pipeline: Pipeline, state: PipelineState, topic: str, shard: int, unread: int) -> int:
    """Returns the first offset of a shard that is unread, or that open windows or a waiting join need."""
    windows = needed_by_windows(pipeline, state, topic, shard).values()
    return min(unread, first_deferred(state).get((topic, shard), unread), *(row.offset for row in windows))


async def advice_on_windows(
    client: Client, pipeline: Pipeline, state: PipelineState, topic: str, closed: Iterable[Mapping[str, int]]
) -> str | None:
    """Says how to repair the windows that have closed since a loss, or returns None if none has closed.

    Args:
        closed: The results of `closed_windows` at the losses.
    """
    now = closed_windows(pipeline, state, topic)
    names = {name for then in closed for name, end in then.items() if now.get(name, end) != end}
    if not (steps := [step for step in pipeline.queries if step.name in names]):
        return None
    problem = f"the windows of {', '.join(step.name for step in steps)} that closed meanwhile may lack rows of {topic}"
    if await find_loss(client, state, topic) is not None:
        return f"{problem}, and cannot be computed again, because the topic has not retained all rows"
    return f"{problem}: once the pipeline has caught up, stop it, {_remedy(pipeline, steps)}"


def _remedy(pipeline: Pipeline, steps: Sequence[SqlStep]) -> str:
    tables = sorted({step.target for step in steps})
    writers = [step for step in pipeline.steps if step.target in tables]
    if all(isinstance(one, SqlStep) and not (one.session or one.histories) for one in writers) and all(
        table in pipeline.sinks for table in tables
    ):
        options = " ".join(f"--rebuild {step.name}" for step in writers)
        return f"empty {' and '.join(tables)}, and run it once with {options}"
    emptying = f"empty {' and '.join(pipeline.sinks)}, and " if pipeline.sinks else ""
    return (
        f"{emptying}run `magnetar pipelines reset {pipeline.name} --from earliest`, after which topics can get all "
        "their results again"
    )
