"""The counters that a pipeline keeps in its state.

Pure: this module does no I/O.
"""

from magnetar.pipelines._state.store import COUNTS, PipelineState

DEAD_LETTERS, LATE_ROWS, MISSING_ROWS = "dead_letters", "late_rows", "missing_rows"
"""The names of the counters. Missing rows are rows that were deleted before the pipeline could read them."""


def counted(state: PipelineState, what: str) -> int:
    """Returns a counter's total since the pipeline first started."""
    return int(state.get_json(COUNTS, what, 0))
