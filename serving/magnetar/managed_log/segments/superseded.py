"""Records the values of a partition that a deleted message of another partition has superseded.

The offsets are stored as *edges*: the start and the end of each range, in ascending order. If there are too many
ranges, only their end is stored, and readers of a table refuse the values below it.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import replace

from magnetar.metadata.model.records import CompactionState

EDGES_MAX = 2_048


def with_superseded(state: CompactionState, edges: Sequence[int], end: int, start_offset: int) -> CompactionState:
    """Adds ranges that reach up to `end`, and forgets the trimmed ones. No edges stand for too many."""
    both = *state.superseded, *edges
    merged: list[int] = []
    for first, stop in sorted(zip(both[::2], both[1::2], strict=True)):
        if merged and first <= merged[-1]:
            merged[-1] = max(merged[-1], stop)
        elif stop > start_offset:
            merged += first, stop
    if edges and len(merged) <= EDGES_MAX:
        return replace(state, superseded=tuple(merged))
    return replace(state, uncertain_below=max(state.uncertain_below, end))


def truncated(state: CompactionState, end: int) -> CompactionState:
    """Returns the state of a log that has lost its messages from `end` on. Other messages get these offsets."""
    edges = tuple(edge for edge in state.superseded if edge < end)
    return replace(
        state,
        superseded=(*edges, end) if len(edges) % 2 else edges,
        uncertain_below=min(state.uncertain_below, end),
        routed_to=min(state.routed_to, end),
    )
