"""Records how each step was defined when it last ran, so that the next start can tell what was edited.

Pure: this module does no I/O.
"""

import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Literal, NamedTuple

from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import FORMER_QUERIES, RUNNING, STEPS, PipelineState

FORMER_QUERIES_MAX = 100

MEANING = 1
"""The version of the rules by which queries compute results. See `_runtime/edits/corrections.py`."""


class StepRecord(NamedTuple):
    """The definition of a step.

    Attributes:
        kind: `rows` for a query that handles each row by itself, `running` for a running query whose results are
            final, and `changing` for any other running query.
        inputs: The fields of each `StreamInput` or `TableInput`. Only a table has the field `key`.
        key: The key columns of the results, if the program names them.
        functions: A digest of the code of each Python function that the query calls, by its lowercase name.
        uses: Likewise, a digest of the constants and helpers that each function names. Earlier releases recorded none.
        sources: Likewise, a digest of the statements that define those, unless the function has `track_values`.
            Releases up to 0.4.0 recorded none.
        meaning: The MEANING with which the step ran. It is 0 for releases up to 0.6.0.
    """

    kind: Literal["function", "windows", "rows", "running", "changing"]
    query: str
    inputs: Sequence[Mapping[str, Any]]
    target: str
    key: Sequence[str]
    deletes_unmatched: bool
    functions: Mapping[str, str]
    uses: Mapping[str, str] = {}
    sources: Mapping[str, str] = {}
    meaning: int = 0

    @property
    def streams(self) -> list[str]:
        return [one["topic"] for one in self.inputs if "key" not in one]

    @property
    def is_copy(self) -> bool:
        """Whether the results have keys, although the state has no list of them."""
        return self.kind in ("rows", "running") and bool(self.key)

    def encode(self) -> StateRow:
        return StateRow(json.dumps(self._asdict()).encode())

    @classmethod
    def decode(cls, row: StateRow) -> StepRecord:
        found = json.loads(row.value)
        return cls(**{name: found[name] for name in cls._fields if name in found})


def step_records(state: PipelineState) -> dict[str, StepRecord]:
    """Returns the records by step name. A pipeline has none before its first start with this version."""
    return {name: StepRecord.decode(row) for name, row in state.rows(STEPS).items()}


def former_queries(state: PipelineState, target: str) -> list[StepRecord]:
    """Returns the replaced queries whose keyed results a target may still have."""
    return [one for one in map(StepRecord.decode, state.rows(FORMER_QUERIES).values()) if one.target == target]


def keep_former_query(state: PipelineState, record: StepRecord) -> None:
    row, known = record.encode(), state.rows(FORMER_QUERIES)
    if len(known) >= FORMER_QUERIES_MAX:
        state.put(FORMER_QUERIES, next(iter(known)), None)
    state.put(FORMER_QUERIES, sha256(row.value).hexdigest(), row)


def forget_former_queries(state: PipelineState, target: str) -> None:
    for key, row in list(state.rows(FORMER_QUERIES).items()):
        if StepRecord.decode(row).target == target:
            state.put(FORMER_QUERIES, key, None)


def stored_definitions(state: PipelineState) -> dict[str, str]:
    """Returns what the state of each running query depends on, by step name. See `_sql/running/definition.py`."""
    spaces = (space for space in state.spaces if space.startswith(RUNNING) and space.endswith("/step"))
    rows = {space.split("/")[1]: state.rows(space).get("definition") for space in spaces}
    return {name: row.value.decode() for name, row in rows.items() if row is not None}
