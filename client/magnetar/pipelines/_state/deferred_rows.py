"""The stream rows that the pipeline has processed, except in a join that waits for earlier steps.

Only their offsets are stored. The rows stay unacknowledged, so their topic keeps them.

Pure: this module does no I/O.
"""

import json
from collections.abc import Collection, Iterator

from magnetar.pipelines._state.store import DEFERRED, PipelineState

Offsets = list[list[int]]
"""Half-open ranges of offsets, in ascending order."""


def deferred_offsets(state: PipelineState, step: str) -> dict[str, dict[int, Offsets]]:
    """Returns the offsets that a step has yet to process, by topic and shard."""
    found: dict[str, dict[int, Offsets]] = {}
    for name, topic, shard, offsets in _all(state):
        if name == step:
            found.setdefault(topic, {})[shard] = offsets
    return found


def first_deferred(state: PipelineState) -> dict[tuple[str, int], int]:
    """Returns the first offset that any step has yet to process, by topic and shard."""
    firsts = sorted((offsets[0][0], topic, shard) for _, topic, shard, offsets in _all(state))
    return {(topic, shard): first for first, topic, shard in reversed(firsts)}


def defer(state: PipelineState, step: str, topic: str, shard: int, first: int, end: int) -> None:
    joined: Offsets = []
    for low, high in sorted([*_of_shard(state, step, topic, shard), [first, end]]):
        if joined and low <= joined[-1][1]:
            joined[-1][1] = max(joined[-1][1], high)
        else:
            joined.append([low, high])
    _put(state, step, topic, shard, joined)


def pass_deferred(state: PipelineState, topic: str, shard: int, end: int, step: str | None = None) -> None:
    """Records that one step, or every step, no longer needs the offsets below `end`."""
    for name, *place, offsets in _all(state):
        if place == [topic, shard] and step in (None, name) and offsets[0][0] < end:
            _put(state, name, topic, shard, [[max(low, end), high] for low, high in offsets if high > end])


def move_deferred(state: PipelineState, topic: str, former: int, shard: int, shift: int) -> None:
    """Adds the offsets of a former shard to the shard that a restore has given its messages."""
    for name, *place, offsets in _all(state):
        for low, high in offsets if place == [topic, former] else ():
            defer(state, name, topic, shard, low + shift, high + shift)


def forget_deferred(state: PipelineState, steps: Collection[str]) -> None:
    """Forgets the offsets of steps that were removed, or that a rebuild has run on all processed rows."""
    for name, topic, shard, _ in _all(state):
        if name in steps:
            _put(state, name, topic, shard, [])


def steps_with_deferred_rows(state: PipelineState) -> set[str]:
    return {name for name, *_ in _all(state)}


def _all(state: PipelineState) -> Iterator[tuple[str, str, int, Offsets]]:
    for key, row in list(state.rows(DEFERRED).items()):
        step, topic, shard = json.loads(key)
        yield step, topic, shard, json.loads(row.value)


def _of_shard(state: PipelineState, step: str, topic: str, shard: int) -> Offsets:
    return list(state.get_json(DEFERRED, json.dumps([step, topic, shard]), []))


def _put(state: PipelineState, step: str, topic: str, shard: int, offsets: Offsets) -> None:
    state.update_json(DEFERRED, json.dumps([step, topic, shard]), offsets or None)
