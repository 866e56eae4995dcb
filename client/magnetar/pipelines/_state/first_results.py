"""Records, for each column of a sink, the number of the first result that has a field for it.

Earlier results are written without the column, so they leave its stored values and its default to the table. Without
this record, their effect would depend on whether they were written before the column became known, or afterwards.
A column without a record belongs to all results.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence

from magnetar.pipelines._model.functions import StepResult
from magnetar.pipelines._model.json_values import object_of, to_json
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import PipelineState

EXPECTED = "expected-fields/"
"""Prefix of the state spaces with the columns that no result in the outbox has had yet."""

FIRST = "first-results/"
"""Prefix of the state spaces with the number of each column's first result."""


def expect_field(state: PipelineState, target: str, name: str, *, counts_null: bool) -> None:
    """Starts to look for the first result that has a field. `counts_null` says whether its value may be null."""
    state.put(EXPECTED + target, name, StateRow(json.dumps(counts_null).encode()))


def note_fields(state: PipelineState, target: str, first: int, results: Sequence[StepResult]) -> None:
    """Looks for the expected fields in new results, which are numbered from `first`."""
    for name, row in list(state.rows(EXPECTED + target).items()):
        text, counts_null = to_json(name), json.loads(row.value)
        for number, result in enumerate(results, first):
            fields = object_of(result.payload) if text in result.payload else {}
            if name in fields and (counts_null or fields[name] is not None):
                state.put(FIRST + target, name, StateRow(b"%d" % number))
                state.put(EXPECTED + target, name, None)
                break


def first_numbers(state: PipelineState, target: str) -> dict[str, float]:
    """Returns the number of each column's first result, which is infinite if there has been none."""
    found: dict[str, float] = {name: int(row.value) for name, row in state.rows(FIRST + target).items()}
    return found | dict.fromkeys(state.rows(EXPECTED + target), math.inf)
