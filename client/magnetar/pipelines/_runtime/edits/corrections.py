"""Finds the queries that an earlier release has run, and whose results differ under the rules of this release.

Only the first start after an upgrade finds any, because it records the current MEANING for every step.
"""

from contextlib import suppress
from typing import TYPE_CHECKING

from magnetar.client import Client, TopicNotFound
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._runtime.rows import first_rows
from magnetar.pipelines._state.progress import has_read
from magnetar.pipelines._state.step_records import MEANING, StepRecord, step_records
from magnetar.pipelines._state.store import PipelineState, topics_in
from magnetar.pipelines.pipeline import Pipeline

if TYPE_CHECKING:
    from magnetar.pipelines._sql.queries import Queries


def outdated_steps(pipeline: Pipeline, state: PipelineState) -> list[SqlStep]:
    """Returns the queries that have processed rows under earlier rules. The oldest releases kept no records."""
    records = step_records(state)
    names = {name for name, one in records.items() if one.meaning < MEANING}
    known = (one for one in pipeline.queries if not records or one.name in names)
    return [step for step in known if any(has_read(state, topic) for topic in step.topics)]


async def find_corrections(
    client: Client, pipeline: Pipeline, state: PipelineState, queries: Queries
) -> dict[str, str]:
    """Returns what has changed for each affected step, by name. `queries` has the stored columns."""
    records, found = step_records(state), {}
    streams = {*pipeline.topics} - {*topics_in(state, "tables")} - pipeline._declared - pipeline._mirrored
    for step in outdated_steps(pipeline, state):
        if reason := await _reason(client, step, records.get(step.name), streams, queries):
            found[step.name] = reason
    return found


async def _reason(
    client: Client, step: SqlStep, before: StepRecord | None, former_streams: set[str], queries: Queries
) -> str | None:
    tables = [one.topic for one in step.tables if one.topic in former_streams]
    deletes = step.deletes_unmatched and not (before and before.deletes_unmatched)
    return (
        (f"it now reads {tables[0]} as a table, unless stream() declares it" if tables else None)
        or ("it now deletes the rows of a table that no longer match it" if deletes else None)
        or ("it no longer rounds decimals, or divides them as floats" if queries.rewrites_decimals(step) else None)
        or ("its results now keep the keys and deletions of its input" if await _gains_keys(client, step) else None)
    )


async def _gains_keys(client: Client, step: SqlStep) -> bool:
    """Returns whether a step may get messages with keys, as it may from a topic that has no rows left."""
    for one in step.streams if step.keeps_key else ():
        with suppress(TopicNotFound):
            if not (rows := await first_rows(client, one.topic)) or any(row.key is not None for row in rows):
                return True
    return False
