"""What a step needs to reopen its windows after a restart. See `_sql/window_steps.py`.

Pure: this module does no I/O.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple

from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import CLOSED, WINDOWS, PipelineState

BEGINS = "begins"


class NeededRow(NamedTuple):
    """The offset from which a shard is read again after a restart, and the shard's watermark before that row."""

    offset: int
    watermark: int


def steps_with_stored_windows(state: PipelineState) -> list[str]:
    return [space.removeprefix(WINDOWS) for space in state.spaces if space.startswith(WINDOWS)]


def closed_end(state: PipelineState, step: str) -> int | None:
    """Returns the end of a step's last closed window, or None if the step has stored no windows."""
    row = state.rows(WINDOWS + step).get(CLOSED)
    return None if row is None else int(row.value)


def stored_beginnings(state: PipelineState, step: str) -> bytes | None:
    """Returns the data of `_sql/first_windows.py`."""
    row = state.rows(WINDOWS + step).get(BEGINS)
    return None if row is None else row.value


def needed_row(state: PipelineState, step: str, shard: int) -> NeededRow | None:
    row = state.get_json(WINDOWS + step, str(shard))
    return None if row is None else NeededRow(*row)


def put_needed_row(state: PipelineState, step: str, shard: int, row: NeededRow | None) -> None:
    state.update_json(WINDOWS + step, str(shard), row)


def put_windows(state: PipelineState, step: str, closed_us: int, begins: str, needed: Mapping[int, NeededRow]) -> None:
    rows = {str(shard): json.dumps(row) for shard, row in needed.items()}
    _replace(state, step, {CLOSED: str(closed_us), BEGINS: begins, **rows})


def forget_windows(state: PipelineState, step: str) -> None:
    _replace(state, step, {})


def _replace(state: PipelineState, step: str, rows: Mapping[str, str]) -> None:
    for key, value in rows.items():
        state.update(WINDOWS + step, key, StateRow(value.encode()))
    for key in state.rows(WINDOWS + step).keys() - rows.keys():
        state.put(WINDOWS + step, key, None)
