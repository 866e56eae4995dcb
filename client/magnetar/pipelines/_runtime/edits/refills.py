"""Decides whether a step whose results cannot be taken back can compute them again.

Pure: this module does no I/O.
"""

import json
from collections.abc import Collection

from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._state.outbox import last_number
from magnetar.pipelines._state.sink_tables import SinkTables
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines._state.windows import closed_end, stored_beginnings
from magnetar.pipelines.pipeline import Pipeline


def refill_obstacle(
    pipeline: Pipeline, state: PipelineState, step: EachStep | SqlStep, tables: SinkTables, requested: Collection[str]
) -> str:
    """Returns the cause and the remedy if a step cannot write all its results again, and otherwise ""."""
    reset = f"compute the results of all steps again with `magnetar pipelines reset {pipeline.name} --from earliest`"
    if step.target is None:
        return "it has no target: leave out --rebuild"
    if isinstance(step, EachStep) and step.takes_state:
        return f"its function has state: {reset}"
    if isinstance(step, SqlStep) and (step.session or step.histories):
        return f"it has sessions or reads the history of a table: {reset}"
    if isinstance(step, SqlStep) and step.every_us and closed_until(state, step) is None:
        return "it has closed no window of its current length: run it until it has, and then pass --rebuild"
    if not last_number(state, step.target):
        return ""
    if (sink := pipeline.sinks.get(step.target)) is None:
        return "its topic would have each result twice: write to a new topic"
    if step.target not in tables.without_rows:
        return f"{step.target} still has rows, which the step cannot take back: drop or empty the table"
    others = [one.name for one in pipeline.steps if one.target == step.target and one.name not in requested]
    if others and sink.key is None:
        return f"{others[0]} appends to the same table: also pass --rebuild {others[0]}"
    return ""


def closed_until(state: PipelineState, step: SqlStep) -> int | None:
    """Returns the time up to which a step's windows are complete, or None if its current windows do not end there."""
    if step.size is None or (closed_us := closed_end(state, step.name)) is None:
        return None
    # A step that was added later begins by skipping the windows that are open, which counts as closing them.
    skipped = json.loads(stored_beginnings(state, step.name) or "{}").get("ends", {}).values()
    is_complete = all(end < closed_us for end in skipped)
    return closed_us if is_complete and step.size.closed_before(closed_us) == closed_us else None
