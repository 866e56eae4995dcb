"""Records, for each NOT NULL column of a sink, the number of the first result that has a value for it.

Earlier results are written without the column, so they get its default even if their field is null. Without this
record, their effect would depend on whether they were written before the column became known, or afterwards.
A column without such a record is written for all results.

Pure: this module does no I/O.
"""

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


def expect_field(state: PipelineState, target: str, name: str) -> None:
    """Starts to look for the first result that has a value in a field."""
    state.put(EXPECTED + target, name, StateRow(b"false"))


def note_fields(state: PipelineState, target: str, first: int, results: Sequence[StepResult]) -> None:
    """Looks for the expected fields in new results, which are numbered from `first`."""
    for name in list(state.rows(EXPECTED + target)):
        text = to_json(name)
        for number, result in enumerate(results, first):
            fields = object_of(result.payload) if text in result.payload else {}
            if fields.get(name) is not None:
                state.put(FIRST + target, name, StateRow(b"%d" % number))
                state.put(EXPECTED + target, name, None)
                break


def first_numbers(state: PipelineState, target: str) -> dict[str, float]:
    """Returns the number of each column's first result, which is infinite if there has been none."""
    found: dict[str, float] = {name: int(row.value) for name, row in state.rows(FIRST + target).items()}
    return found | dict.fromkeys(state.rows(EXPECTED + target), math.inf)
