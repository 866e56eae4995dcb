"""Finds the key columns of tables that were declared without `key=`, so that results can inherit them.

The messages of a mirrored table have a JSON object with the primary key as their key. A plain key belongs to the one
column that has its value in all first rows. A topic that receives the results of a running query has their key.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, islice

from magnetar.pipelines._model.deletions import has_key
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.json_values import key_text, object_of
from magnetar.pipelines._state.store import TABLE_KEYS, TABLES, PipelineState
from magnetar.pipelines.pipeline import SAMPLE_ROWS


def table_key(state: PipelineState, topic: str) -> list[str] | None:
    """Returns the key columns of a table. The list is empty if no columns are its key, and None if that is unknown."""
    found = state.get_json(TABLE_KEYS, topic)
    return None if found is None else list(found)


def set_table_key(state: PipelineState, topic: str, columns: Sequence[str]) -> None:
    state.update_json(TABLE_KEYS, topic, list(columns))


def learn_table_key(
    state: PipelineState, topic: str, rows: Sequence[InputRow], tables: PipelineState | None = None
) -> bool:
    """Takes the key columns from the last of these rows, or from a stored row. Returns whether they were new.

    Args:
        tables: The state that has the stored rows, if that is not `state`.
    """
    if table_key(state, topic) is not None:
        return False
    stored = (InputRow(row.value, key) for key, row in islice((tables or state).rows(TABLES + topic).items(), 1))
    if (last := next((row for row in chain(reversed(rows), stored) if row.payload), None)) is None:
        return False
    columns: list[str] = []
    with suppress(ValueError):
        names = list(object_of(str(last.key).encode()))
        has_fields = last.sent is not None and {*names} <= object_of(last.payload).keys()
        columns = names if has_fields or has_key(object_of(last.payload), names, last.key) else []
    set_table_key(state, topic, columns or _plain_key(rows))
    return True


def _plain_key(rows: Sequence[InputRow]) -> list[str]:
    names: set[str] | None = None
    for row in islice(rows, SAMPLE_ROWS):
        with suppress(TypeError, ValueError):
            values = object_of(row.payload).items()
            same = {name for name, one in values if isinstance(one, str | int) and key_text(one) == row.key}
            names = same if names is None else names & same
    return [*names] if names and len(names) == 1 else []
