"""Watches the rows of mirrored tables for what their sinks must know: a changed key, and JSON documents."""

from collections.abc import Sequence
from contextlib import suppress

from magnetar.client import Message
from magnetar.pipelines._model.evolution.mirrored import TABLE
from magnetar.pipelines._model.evolution.versions import document_fields
from magnetar.pipelines._model.functions import InputRow, StepFailed, StepResult
from magnetar.pipelines._model.json_values import object_of
from magnetar.pipelines._model.result_origins import renamed_columns
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._model.topic_schema import Shape
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import SOURCE_KEYS, PipelineState
from magnetar.pipelines.pipeline import Pipeline


class MirroredRows:
    """The checks for one instance of a pipeline. They ignore other topics."""

    def __init__(self, pipeline: Pipeline, state: PipelineState, columns: ResultColumns) -> None:
        self._pipeline, self._state, self._columns = pipeline, state, columns
        self._documents: dict[str, list[str]] = {}
        """The JSON columns of each mirrored topic."""

    def use_schema(self, topic: str, shape: Shape) -> None:
        if shape.source_type == TABLE:
            self._documents[topic] = document_fields(shape.fields)

    def changed_key(self, topic: str, messages: Sequence[Message]) -> StepFailed | None:
        """Returns an error if the table's key has other columns in this batch, and a step relies on either key.

        A deletion has only the key that the table had at its time, so such a step would miss deletions.
        """
        if topic not in self._documents or not (names := _key_names(messages)):
            return None
        if (stored := self._state.get_json(SOURCE_KEYS, topic)) == names:
            return None
        for step in (one for one in self._pipeline.steps if topic in one.topics):
            key = sorted(name.lower() for name in self._key_of(step, topic))
            is_copy = key and len(step.topics) == 1 and self._columns.keeps_keys(step)
            former = stored or (key if is_copy else names)
            if former != names and key in (former, names):
                return StepFailed(
                    f"the key of the mirrored table has changed from ({', '.join(former)}) to ({', '.join(names)}), so "
                    f"the step would miss deletions: run `magnetar pipelines delete {self._pipeline.name}` and "
                    f"`magnetar topics compact {topic} --wait`, and give the step the new key and an empty target "
                    f"(step=`{step.name}`)"
                )
        self._state.update_json(SOURCE_KEYS, topic, names)
        return None

    def _key_of(self, step: EachStep | SqlStep, topic: str) -> Sequence[str]:
        """Returns the columns by which a step applies the deletions of a topic."""
        if isinstance(step, SqlStep) and (step.combines_rows or topic in (one.topic for one in step.tables)):
            return [one.key for one in step.tables if one.topic == topic and one.key]
        columns = self._columns.key_columns(step)
        renamed = renamed_columns(step.query, columns) if isinstance(step, SqlStep) else {}
        return [*renamed, *(name for name in columns if name not in renamed.values())]

    def note_results(self, step: EachStep, row: InputRow, results: Sequence[StepResult]) -> None:
        """Tells the sink in which fields a function has passed on JSON that it would otherwise take for a string."""
        if not (names := self._documents.get(step.topic)) or row.value is None:
            return
        texts = [one for name in names if (one := row.value.get(name)) and one[:1] not in ("{", "[")]
        for result in (one for one in results if texts and one.payload):
            passed = [name for name, value in object_of(result.payload).items() if value in texts]
            self._columns.note_documents(step.target or "", passed)


def _key_names(messages: Sequence[Message]) -> list[str]:
    """Returns the sorted, lowercase names of the key columns of the last row, or an empty list if there is no row."""
    key = next((one.key for one in reversed(messages) if one.payload), None)
    with suppress(ValueError):
        return sorted(map(str.lower, object_of(str(key).encode())))
    return []
