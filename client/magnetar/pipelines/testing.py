"""Runs a pipeline without a server, for use in unit tests.

Example:
    from magnetar.pipelines.testing import run

    def test_a_thousand_clicks_are_suspicious():
        results = run(pipeline, {"clicks": [{"user_id": 7}] * 1000})
        assert results == {"suspicious": [{"user_id": 7}]}
"""

from collections.abc import Iterable, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, TypeAlias
from uuid import UUID

from magnetar.client._tooling.values import full_topic
from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.deletions import Deletion
from magnetar.pipelines._model.functions import InputRow, StepResult
from magnetar.pipelines._model.json_values import from_json, key_text, to_json
from magnetar.pipelines._state.outbox import is_sink
from magnetar.pipelines._tools.dry_run import DryRun
from magnetar.pipelines.pipeline import SAMPLE_ROWS, Pipeline
from magnetar.runtime.clock import wall_clock_us
from magnetar.wire.names import TopicName

__all__ = ["run"]

GROUP_ROWS = 10_000


Row: TypeAlias = Mapping[str, Any]


def run(pipeline: Pipeline, rows: Mapping[str, Iterable[Row | Deletion] | Mapping[str, Row]]) -> dict[str, list[Any]]:
    """Runs a pipeline on the given rows, starting with empty state.

    The topics are read one after another in the given order, except that topics which queries read as tables come
    first. All windows are closed at the end.

    Args:
        pipeline: The pipeline to run.
        rows: The input rows by topic. To give the messages keys, pass a topic's rows as a dict from key to row. A
            `Deletion` in a list of rows is a message without a payload. A row with a value that JSON lacks, such as a
            Decimal or a date, is treated as if it had a schema.

    Returns:
        The results, in order, for each topic that the pipeline writes to, including dead-lettered rows. Topics in
        `public/default` appear under their short names. Rows are in their JSON form, and a deletion is a `Deletion`.

    Raises:
        StepFailed: The function of a step raised an exception.
        InvalidArgument: `rows` names a topic that the pipeline does not read, or a row is not a dict.
    """
    results: dict[str, list[Any]] = {_short(step.target): [] for step in pipeline.steps if step.target}
    given: dict[str, list[InputRow]] = {}
    for topic, some in rows.items():
        name = full_topic(topic)
        if name not in pipeline.topics:
            raise InvalidArgument(f"the pipeline does not read this topic: topic=`{topic}` topics=`{pipeline.topics}`")
        keyed = some.items() if isinstance(some, Mapping) else ((None, columns) for columns in some)
        given[name] = [_row(topic, number, key, columns) for number, (key, columns) in enumerate(keyed)]
    dry_run = DryRun(pipeline)
    for name in dry_run.without_columns:
        dry_run.learn(name, given.get(name, [])[:SAMPLE_ROWS])
    tables = [one.topic for step in pipeline.queries for one in step.tables]
    for name in sorted(given, key=lambda one: one not in tables):
        for start in range(0, len(given[name]), GROUP_ROWS):
            for target, result in dry_run.handle(name, given[name][start : start + GROUP_ROWS]):
                results.setdefault(_short(target), []).append(_shown(target, result))
    for target, result in dry_run.close_windows():
        results.setdefault(_short(target), []).append(_shown(target, result))
    return results


def _row(topic: str, number: int, key: str | None, columns: Row | Deletion) -> InputRow:
    now_us = wall_clock_us()
    place = f"topic=`{topic}` row=`{number}`"
    if isinstance(columns, Deletion):
        return InputRow(b"", key_text(columns.key), place=place, publish_time_us=now_us, offset=number)
    if not isinstance(columns, Mapping):
        raise InvalidArgument(f"a row must be a dict, not {type(columns).__name__} ({place})")
    value = dict(columns) if _has_types(columns) else None
    return InputRow(to_json(dict(columns)), key, place=place, publish_time_us=now_us, offset=number, value=value)


def _has_types(value: object) -> bool:
    """Returns whether a value has a type that only a message with a schema can carry.

    A datetime does not count, because it is treated as ISO 8601 text in a plain JSON message.
    """
    if isinstance(value, Mapping | list):
        return any(map(_has_types, value.values() if isinstance(value, Mapping) else value))
    return isinstance(value, Decimal | date | time | UUID | bytes) and not isinstance(value, datetime)


def _shown(target: str, result: StepResult) -> Any:
    if result.payload:
        return from_json(result.payload.decode())
    return Deletion(from_json(result.key.decode()) if is_sink(target) and isinstance(result.key, bytes) else result.key)


def _short(topic: str) -> str:
    """Returns a topic name in the short form that users write. The name of a sink is returned unchanged."""
    if is_sink(topic):
        return topic
    name = TopicName.parse(topic)
    return name.topic if (name.tenant, name.namespace) == ("public", "default") else topic
