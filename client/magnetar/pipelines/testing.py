"""Runs a pipeline without a server, for the tests of its author.

from magnetar.pipelines.testing import run

def test_a_thousand_clicks_are_suspicious():
    results = run(pipeline, {"clicks": [{"user_id": 7}] * 1000})
    assert results == {"suspicious": [{"user_id": 7}]}
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias

from magnetar.client._core.names import full_topic
from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.functions import InputRow, to_json
from magnetar.pipelines._state.outbox import is_sink
from magnetar.pipelines._tools.dry_run import DryRun
from magnetar.pipelines.pipeline import SAMPLE_ROWS, Pipeline
from magnetar.runtime.clock import wall_clock_us
from magnetar.wire.names import TopicName

__all__ = ["run"]

GROUP_ROWS = 10_000


Row: TypeAlias = Mapping[str, Any]


def run(pipeline: Pipeline, rows: Mapping[str, Iterable[Row] | Mapping[str, Row]]) -> dict[str, list[dict[str, Any]]]:
    """The results of each topic to which the pipeline writes, in order.

    rows   topic -> its rows; if their messages have keys, a dict: key -> row. The topics are read one after the other,
           in this order, but tables of queries come first. All windows close at the end

    State begins empty. Names of topics in `public/default` are short in the result. Rows for dead letters are in it,
    too. Raises StepFailed for a function that raises, InvalidArgument for a topic that the pipeline does not read.
    """
    results: dict[str, list[dict[str, Any]]] = {_short(step.target): [] for step in pipeline.steps if step.target}
    given: dict[str, list[InputRow]] = {}
    for topic, some in rows.items():
        name = full_topic(topic)
        if name not in pipeline.topics:
            raise InvalidArgument(f"the pipeline does not read this topic: topic=`{topic}` topics=`{pipeline.topics}`")
        keyed = some.items() if isinstance(some, Mapping) else ((None, columns) for columns in some)
        given[name] = [_row(topic, number, key, columns) for number, (key, columns) in enumerate(keyed)]
    rehearsal = DryRun(pipeline)
    for name in rehearsal.without_columns:
        rehearsal.learn(name, given.get(name, [])[:SAMPLE_ROWS])
    tables = [one.topic for step in pipeline.queries for one in step.tables]
    for name in sorted(given, key=lambda one: one not in tables):
        for start in range(0, len(given[name]), GROUP_ROWS):
            for target, result in rehearsal.handle(name, given[name][start : start + GROUP_ROWS]):
                results.setdefault(_short(target), []).append(json.loads(result.payload))
    for target, result in rehearsal.close_windows():
        results.setdefault(_short(target), []).append(json.loads(result.payload))
    return results


def _row(topic: str, number: int, key: str | None, columns: Row) -> InputRow:
    now_us = wall_clock_us()
    place = f"topic=`{topic}` row=`{number}`"
    if not isinstance(columns, Mapping):
        raise InvalidArgument(f"a row is a dict, not {type(columns).__name__}: {place}")
    return InputRow(to_json(dict(columns)), key, place=place, publish_time_us=now_us, offset=number)


def _short(topic: str) -> str:
    """As users write it. A sink has its name."""
    if is_sink(topic):
        return topic
    name = TopicName.parse(topic)
    return name.topic if (name.tenant, name.namespace) == ("public", "default") else topic
