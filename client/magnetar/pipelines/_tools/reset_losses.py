"""Checks that a reset to the beginning can compute the state that it discards."""

import json

from magnetar.client import Client, OperationRefused
from magnetar.pipelines._state.changelog import read_state
from magnetar.pipelines._state.processed_rows import find_loss
from magnetar.pipelines._state.step_records import step_records, stored_definitions
from magnetar.pipelines._state.store import FUNCTIONS, TARGETS, PipelineState, topics_in
from magnetar.pipelines._state.windows import steps_with_stored_windows


async def check_input(client: Client, name: str, summary: PipelineState) -> None:
    """Raises OperationRefused if a step has state that reflects rows which their topic no longer has."""
    streams = [topic for topic in topics_in(summary) if topic not in topics_in(summary, "tables")]
    losses = {topic: loss for topic in streams if (loss := await find_loss(client, summary, topic))}
    if not losses:
        return
    state = await read_state(client, name)  # The summary does not tell which steps have state.
    external = [topic for topic in streams if topic not in state.rows(TARGETS)]
    for step, topics in _streams_behind_state(state, external).items():
        for topic in (one for one in topics if one in losses):
            raise OperationRefused(
                f"rows that the pipeline has read from {topic} were {losses[topic].value}, so after a reset the "
                f"results of {step} would lack them: keep the state, or discard it with --accept-loss "
                f"(pipeline=`{name}`)"
            )


def _streams_behind_state(state: PipelineState, external: list[str]) -> dict[str, list[str]]:
    """Returns, for each step with state, those of the streams from outside the pipeline that its state may reflect."""
    records = step_records(state)
    names = [space.removeprefix(FUNCTIONS) for space in state.spaces if space.startswith(FUNCTIONS)]
    names += steps_with_stored_windows(state)
    found = {name: records[name].streams if name in records else external for name in names}
    for name, definition in stored_definitions(state).items():
        found[name] = [topic for topic, kind in json.loads(definition)["inputs"] if kind == "stream"]
    # The results of other steps are published again, from whichever streams those steps read.
    return {name: topics if {*topics} <= {*external} else external for name, topics in found.items()}
