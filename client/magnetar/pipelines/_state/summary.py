"""The state summary that each commit carries, so that commands read one message instead of gigabytes.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from magnetar.pipelines._state.checkpoint import Change, StateRow
from magnetar.pipelines._state.store import (
    CLOSED,
    COLUMNS,
    COUNTS,
    DEFERRED,
    PIPELINE,
    POSITIONS,
    RESET_FROM,
    RESULT_COLUMNS,
    RESULTS,
    WINDOWS,
    PipelineState,
    generation_in,
)


class StateSummary(NamedTuple):
    """A summary of the state after a commit.

    Attributes:
        rows: The names, positions and counters, each as (space, key, value).
        columns: For each topic or table, the space and key of its columns and the offset of the commit that holds them.
            An offset of None means this commit.
        kept_bytes: The size that the state would have after a reset.
    """

    rows: Sequence[tuple[str, str, str]] = ()
    columns: Sequence[tuple[str, str, int | None]] = ()
    pending_results: int = 0
    state_bytes: int = 0
    kept_bytes: int = 0

    @classmethod
    def of(cls, state: PipelineState, changes: Sequence[Change]) -> StateSummary:
        """Summarizes the state for the commit that stores `changes`."""
        new = {(space, key) for space, key, _ in changes if space in (COLUMNS, RESULT_COLUMNS)}
        return cls(
            _rows(state),
            [
                (space, key, None if (space, key) in new else state.committed_at(space, key))
                for space in (COLUMNS, RESULT_COLUMNS)
                for key in state.rows(space)
            ],
            sum(len(state.rows(space)) for space in state.spaces if space.startswith(RESULTS)),
            state.living_bytes,
            state.kept_bytes,
        )

    @classmethod
    def decode(cls, facts: Mapping[str, Any]) -> StateSummary:
        """Restores a summary from the JSON form of `_asdict()`."""
        return cls(**facts)

    def state(self) -> PipelineState:
        """Returns a state that contains only the rows of this summary."""
        state = PipelineState()
        for space, key, value in self.rows:
            state.put(space, key, StateRow(value.encode()))
        return state

    def after_reset(self, offset: int, start: StateRow) -> StateSummary:
        """Returns the summary after a reset, in the next generation.

        Args:
            offset: Locates the commit of this summary.
            start: The value of RESET_FROM.
        """
        state = self.state()
        generation = StateRow(b"%d" % (generation_in(state) + 1))
        former = state.rows(PIPELINE).get(RESET_FROM)
        size = self.kept_bytes + start.size_bytes - (0 if former is None else former.size_bytes)
        state.replay([(PIPELINE, "generation", generation), (PIPELINE, RESET_FROM, start)], 0, 0, is_reset=True)
        columns = [(space, key, offset if at is None else at) for space, key, at in self.columns]
        return self._replace(rows=_rows(state), columns=columns, state_bytes=size, kept_bytes=size)


def _rows(state: PipelineState) -> list[tuple[str, str, str]]:
    return [
        (space, key, row.value.decode())
        for space in state.spaces
        if space.startswith((PIPELINE, POSITIONS, COUNTS, WINDOWS, DEFERRED))
        for key, row in state.rows(space).items()
        if key == CLOSED or not space.startswith(WINDOWS)
    ]
