"""Describes a pipeline's result topics to their readers, before the results are committed."""

import re
from collections.abc import Callable
from contextlib import suppress

from magnetar.client import Client, InvalidArgument, NotAuthorized, OperationRefused, QuotaExceeded, SchemaMismatch
from magnetar.client._tooling.annotations import annotate, annotations_of
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._model.value_types import NULL, is_plain, type_name
from magnetar.pipelines._runtime.compacted_topics import compacted, is_table
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines.pipeline import Pipeline


class DescribedTargets:
    """The descriptions of one pipeline instance. The registry is called only when one of them changes."""

    def __init__(self, client: Client, pipeline: Pipeline, report: Callable[[str], None]) -> None:
        self._client, self._pipeline, self._report = client, pipeline, report
        self._described: dict[str, object] = {}

    async def update(self, columns: ResultColumns) -> None:
        for topic, types in list(columns.published.items()):
            steps = [step for step in self._pipeline.steps if step.target == topic]
            keeps_rows = all(self._keeps_rows(step, columns) for step in steps)
            if self._described.get(topic) == (types, keeps_rows):
                continue
            is_kept = keeps_rows and all([await self._reads_table(step, columns) for step in steps])
            names = {name: None if is_plain(one) else type_name(one) for name, one in types.items() if one != NULL}
            try:
                await annotate(self._client, topic, names, is_table=is_kept)
            except (InvalidArgument, NotAuthorized, OperationRefused, QuotaExceeded, SchemaMismatch) as error:
                self._report(f"readers of {topic} must declare its types, and whether it is a table: {error}")
            self._described[topic] = dict(types), keeps_rows

    def _keeps_rows(self, step: EachStep | SqlStep, columns: ResultColumns) -> bool:
        """Returns whether each row has at most one result, which has its key. Running queries compact their topics."""
        if isinstance(step, EachStep):
            is_plain = not step.takes_state and not columns.has_multiplied(step)
        else:
            is_plain = not step.combines_rows and len(step.inputs) == 1 and not _MULTIPLYING.search(step.query)
            is_plain &= step.topics[0] in {*self._pipeline._own_topics} - self._pipeline._declared
        return is_plain and (step.key is None or columns.keeps_keys(step))

    async def _reads_table(self, step: EachStep | SqlStep, columns: ResultColumns) -> bool:
        """Reads rows only from Debezium's topics, because a pipeline of functions may lack the permission."""
        client, topic = self._client, step.topics[0]
        if await compacted(client, [topic]) or (await annotations_of(client, topic)).is_table:
            return True
        with suppress(NotAuthorized):
            return step.target in columns.from_debezium and bool(await is_table(client, topic))
        return False


_MULTIPLYING = re.compile(r"\b(unnest|unlist|union|join)\b", re.IGNORECASE)
