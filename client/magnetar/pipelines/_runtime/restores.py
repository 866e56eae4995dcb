"""Protects a pipeline from a restore of the cluster's metadata, which can cut each topic at a different point.

- If the state topic has lost commits, the targets have seen higher result numbers than the state has. They would
  discard new results as duplicates, so the numbers jump after a restore.
- If an input topic has lost messages, new rows get offsets that the pipeline has already processed. Their later publish
  times reveal that. The pipeline stops, because its state includes rows that no longer exist.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from magnetar.client.message import from_microseconds
from magnetar.client.positions import EPOCHS_SKIPPED
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime.sink_writer import dead_letter_topic
from magnetar.pipelines._state.outbox import last_number, set_last_number
from magnetar.pipelines._state.progress import position_in, put_position
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.pipeline import Pipeline

NUMBERS_SKIPPED = 1 << 40

CLOCK_SKEW_US = 2_000_000
"""How far the broker of an input topic may be ahead of the broker of the state topic. A restore takes longer."""


def date_positions(state: PipelineState, committed_us: Mapping[tuple[str, int], int], epoch: int) -> None:
    """After a restore, adds a time to the positions that an earlier release has stored without one.

    Every processed row was published before the commit of its position. Call this before the next commit, which may
    store the position again. `epoch` is the layout epoch of the state topic.
    """
    for (topic, shard), time_us in committed_us.items() if epoch >= EPOCHS_SKIPPED else ():
        if (position := position_in(state, topic, shard)) is not None and not position.time:
            put_position(state, topic, shard, replace(position, time=time_us + CLOCK_SKEW_US))


def skip_used_numbers(pipeline: Pipeline, state: PipelineState, epoch: int, report: Callable[[str], None]) -> None:
    """Skips the result numbers that lost commits may have used. `epoch` is the layout epoch of the state topic."""
    least = epoch // EPOCHS_SKIPPED * NUMBERS_SKIPPED
    targets = [*pipeline.targets, *filter(None, (dead_letter_topic(pipeline, name) for name in pipeline.sinks))]
    behind = [target for target in targets if last_number(state, target) < least]
    if behind and behind == targets:
        report("the cluster was restored from a backup: results from after the backup may be missing or repeated")
    for target in behind:
        set_last_number(state, target, least)


def offsets_reused(pipeline: str, topic: str, shard: int, processed_us: int) -> StepFailed:
    """Returns the error for a shard whose last processed row was published at `processed_us`."""
    return StepFailed(
        "a topic has lost messages, as in a restore, and new rows reuse the offsets of processed ones: start again "
        f"with empty state, for example with `magnetar pipelines reset {pipeline} --from "
        f"{from_microseconds(processed_us + 1).isoformat()}` (topic=`{topic}` shard=`{shard}`)"
    )
