"""Keeps a row from stopping a pipeline after its source has corrected or deleted it.

1. A query fails for a row of a table, or of a mirrored topic that the queries only copy by its key.
2. The instance reads the rest of the topic, and notes the newest message of each key.
3. If that is not the failing row, a new instance starts, because the failure has left the state partly changed. Its
   queries skip all replaced rows that were read in step 2, so one restart suffices for any number of them.

Functions still get every row. Nothing is stored: after a crash, the same steps are repeated.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress

from magnetar.pipelines._model.deletions import named_values
from magnetar.pipelines._model.evolution.mirrored import OPERATION
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.json_values import DELETIONS, key_text, object_of
from magnetar.pipelines._model.result_origins import renamed_columns
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import TABLES, PipelineState
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import key_columns


class RowWasReplaced(Exception):
    """A query has failed for a row that the next instance skips."""


def only_newest_matters(pipeline: Pipeline, row: InputRow) -> bool:
    """Returns whether the final results of all queries depend only on the newest row of each key of a row's topic."""
    steps = [step for step in pipeline.queries if row.topic in step.topics]
    if row.topic in pipeline.tables:
        return not any(one.topic == row.topic for step in steps for one in step.histories)
    if OPERATION not in row.properties or any(step.is_running or step.every_us or step.tables for step in steps):
        return False
    for step in steps:
        sink = pipeline.sinks.get(step.target)
        columns = key_columns(step.key if sink is None else sink.key)
        renamed = renamed_columns(step.query, columns)
        names = [*renamed, *(name for name in columns if name not in renamed.values())]
        if not names or named_values(row.key, names) is None:
            return False
    return bool(steps)


class ReplacedRows:
    """The newest message of each key in a part of one topic."""

    def __init__(self, pipeline: Pipeline, topic: str) -> None:
        self._column = next((one.key for step in pipeline.queries for one in step.tables if one.topic == topic), None)
        self._newest = PipelineState(is_temporary=True)  # It moves to a file if there are many keys.
        self._ends: dict[int, int] = {}

    async def read(self, groups: AsyncGenerator[Sequence[InputRow]]) -> None:
        async with aclosing(groups):
            async for rows in groups:
                await asyncio.to_thread(self._note, rows)

    def _note(self, rows: Sequence[InputRow]) -> None:
        for row in rows:
            self._ends[row.shard] = row.offset + 1
            if (key := self._key_of(row)) is not None:
                self._newest.put(TABLES, key, StateRow(_id_of(row)))

    def __contains__(self, row: InputRow) -> bool:
        """Returns whether a newer message has replaced a row."""
        if row.offset >= self._ends.get(row.shard, 0) or row.payload in DELETIONS or (key := self._key_of(row)) is None:
            return False
        newest = self._newest.rows(TABLES).get(key)
        return newest is not None and newest.value != _id_of(row)

    def remaining(self, rows: Sequence[InputRow]) -> Sequence[InputRow]:
        """Returns the rows that have not been replaced."""
        group = RowGroup.of(rows)
        if all(offset >= self._ends.get(shard, 0) for shard, offset in zip(group.shards, group.offsets, strict=True)):
            return rows
        return RowGroup([row for row in rows if not (row.is_new and row in self)])

    def _key_of(self, row: InputRow) -> str | None:
        key = row.key if self._column is None else self._column_value(row, self._column)
        # Partitions are read in any order, so a row counts as replaced only within its own.
        partition = None if row.first_published_us is None else row.shard
        return None if key is None else json.dumps([partition, repr(key)])

    @staticmethod
    def _column_value(row: InputRow, column: str) -> str | bytes | None:
        with suppress(TypeError, ValueError):
            if row.payload not in DELETIONS:
                return key_text(object_of(row.payload).get(column))
            return key_text(values[column]) if (values := named_values(row.key, [column])) else row.key
        return None


def _id_of(row: InputRow) -> bytes:
    return b"%d:%d" % (row.shard, row.offset)
