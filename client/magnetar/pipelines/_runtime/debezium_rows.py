"""Stops a pipeline before a message of Debezium that would make a copy or a table differ from its source.

Debezium's messages have no schema, and it sends no deletions for a truncation or for a former key. However, each row
has all columns of its table, and the manual's connector publishes a truncation as a deletion without a key.
`debezium_history.py` reads the positions and notices with which that connector reports everything else.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from magnetar.client import Message
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.json_values import DELETIONS, object_of
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.debezium_history import NOTICE, Position, follow, is_heartbeat, unsent_columns
from magnetar.pipelines._state.progress import positions_in
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import DEBEZIUM_COLUMNS, PipelineState
from magnetar.pipelines.pipeline import Pipeline

_HEADER = "__debezium.context.connectorName"

_KeyColumns = list[str]
"""The columns of a message key, in their order. A name has quotes if its value is text."""


class DebeziumRows:
    """The checks for one instance of a pipeline. They ignore the messages of other producers.

    Attributes:
        unordered: The topics that have several shards, in which a row can overtake a notice.
    """

    def __init__(self, pipeline: Pipeline, state: PipelineState, columns: ResultColumns) -> None:
        self._pipeline, self._state, self._columns = pipeline, state, columns
        self._topics: set[str] = set()
        self.unordered: set[str] = set()

    def unchanged(self, messages: Sequence[Message], old: int) -> int:
        """Returns how many messages of a batch precede the next one that needs `accept`. The first `old` never do."""
        if _HEADER not in messages[0].properties and not is_notice(messages[0]):
            return len(messages)
        end = next((at for at in range(old, len(messages)) if is_notice(messages[at])), len(messages))
        return end and self._unchanged_rows(messages[:end], old)

    def _unchanged_rows(self, messages: Sequence[Message], old: int) -> int:
        topic, new = messages[0].topic, messages[old:]
        steps = [one for one in self._pipeline.steps if topic in one.topics]
        self._columns.from_debezium.update(one.target for one in steps)
        if not new or not _is_from_table(new[0]) or not any(self._may_copy(one, topic) for one in steps):
            return len(messages)
        self._topics.add(topic)
        if (known := self._known(topic)) is None:
            return old

        position = self._position(new[0])

        def differs(message: Message) -> bool:
            after = follow(position, message.properties)
            begins_history = isinstance(after, str) or (position is None and after is not None)
            return begins_history or _is_truncation(message) or _columns_of(message, known[1]) != known

        ends_differ = new[-1].payload in DELETIONS or differs(new[0]) or differs(new[-1])
        if not ends_differ and not any(map(_is_truncation, new)):
            return len(messages)  # This saves parsing every row.
        return next((at for at, one in enumerate(new, old) if differs(one)), len(messages))

    def accept_heartbeat(self, message: Message) -> bool:
        """Records a notice that cannot stop any step, whatever the earlier rows are. Returns False for all else."""
        if not is_notice(message) or (message.topic in self.unordered and self._possible_copies(message.topic)):
            return False
        after, unsent = follow(self._position(message), message.properties), unsent_columns(message.properties)
        if isinstance(after, str) or any(_selected(step, unsent) for step in self._possible_copies(message.topic)):
            return False
        self._record(message, after)
        return True

    def accept(self, message: Message) -> StepFailed | None:
        """Returns an error, or records what a message changes. All earlier messages must have been processed."""
        after = follow(self._position(message), message.properties)
        for step in self._possible_copies(message.topic):
            if after is not None and message.topic in self.unordered:
                return self._stale(step, message.topic, "the topic must have one partition but has several")
            if isinstance(after, str):
                return self._stale(step, message.topic, after)
            if unsent := _selected(step, unsent_columns(message.properties)):
                return StepFailed(
                    f"{_unsent_error(unsent[0], 'select only the other columns')} "
                    f"(step=`{step.name}` topic=`{message.topic}`)"
                )
        self._record(message, None if isinstance(after, str) else after)
        return None if is_notice(message) else self._accept_columns(message)

    def guarded(self, steps: Sequence[EachStep]) -> Sequence[EachStep]:
        """Returns the function steps of a topic, changed so that a copy fails if it uses an unsent column."""
        if not (unsent := self._unsent(steps[0].topic)):
            return steps
        return [
            replace(one, function=partial(_call_guarded, one.function, unsent))
            if self._may_copy(one, one.topic)
            else one
            for one in steps
        ]

    def _unsent(self, topic: str) -> set[str]:
        """Returns the columns that the last heartbeat named."""
        return set(self._state.get_json(DEBEZIUM_COLUMNS, f"{topic} unsent", ()))

    def _accept_columns(self, message: Message) -> StepFailed | None:
        topic = message.topic
        former_key, former_fields = self._known(topic) or _columns_of(message, [])
        key, fields = _columns_of(message, former_fields)
        for step in self._copies(topic):
            by_text = isinstance(step, SqlStep) and any(one.topic == topic and not one.key for one in step.tables)
            if _is_truncation(message):
                return self._stale(step, topic, "the source table was truncated, or has no key")
            if former_key and (key != former_key if by_text else _names(key) != _names(former_key)):
                change = f"from ({', '.join(former_key)}) to ({', '.join(key)})"
                return self._stale(step, topic, f"the key of the source table has changed {change}")
            gone, new = _named(step, {*former_fields} - {*fields}), {*fields} - {*former_fields}
            if gone and new and not _named(step, new):
                return StepFailed(
                    f"the column {gone[0]} of the source table may have been renamed, and would be NULL: remove it "
                    f"from the query, or declare {min(new)} in columns= and read coalesce({min(new)}, {gone[0]}) "
                    f"(step=`{step.name}` topic=`{topic}`)"
                )
        self._state.update_json(DEBEZIUM_COLUMNS, topic, [key, fields])
        return None

    def check_dead_letter(self, topic: str, reason: str) -> None:
        """Raises StepFailed if a copy would keep the former values of a row that does not fit its columns."""
        queries = [one for one in self._pipeline.queries if topic in one.topics] if topic in self._topics else []
        if all(one.errors == "stop" for one in queries) and any(self._may_copy(one, topic) for one in queries):
            raise StepFailed(
                "a row of the source table does not fit: declare the column with its new type or as JSON in columns=, "
                f'or skip the row with errors="dead-letter" (topic=`{topic}` reason=`{reason}`)'
            )

    def _known(self, topic: str) -> tuple[_KeyColumns, list[str]] | None:
        stored = self._state.get_json(DEBEZIUM_COLUMNS, topic)
        return None if stored is None else (stored[0], stored[1])

    def _position(self, message: Message) -> Position | None:
        """Returns the recorded position of a message's shard, which is at least that of its last heartbeat."""
        stored = self._state.get_json(DEBEZIUM_COLUMNS, _shard_key(message))
        return None if stored is None else Position(*stored)

    def _record(self, message: Message, position: Position | None) -> None:
        self._state.update_json(DEBEZIUM_COLUMNS, _shard_key(message), position)
        if is_heartbeat(message.properties):
            self._state.update_json(DEBEZIUM_COLUMNS, f"{message.topic} heartbeat", message.batch.publish_time_us)
        if is_notice(message) and (unsent := unsent_columns(message.properties)) != self._unsent(message.topic):
            self._state.update_json(DEBEZIUM_COLUMNS, f"{message.topic} unsent", sorted(unsent))

    def _possible_copies(self, topic: str) -> list[EachStep | SqlStep]:
        """Returns the steps that apply the deletions of a topic, or may do so once they have results."""
        return [one for one in self._pipeline.steps if topic in one.topics and self._may_copy(one, topic)]

    def _may_copy(self, step: EachStep | SqlStep, topic: str) -> bool:
        if topic in self._pipeline.tables:
            return True
        return not (isinstance(step, SqlStep) and step.combines_rows) and self._columns.compares_keys(step)

    def _copies(self, topic: str) -> list[EachStep | SqlStep]:
        """Returns the steps that apply the deletions of a topic."""
        steps = (one for one in self._pipeline.steps if topic in one.topics)
        return [one for one in steps if topic in self._pipeline.tables or self._columns.keeps_keys(one)]

    def _stale(self, step: EachStep | SqlStep, topic: str, cause: str) -> StepFailed:
        return StepFailed(
            f"{cause}, so the step would differ from its source: run `magnetar pipelines delete "
            f"{self._pipeline.name}`, delete the topic, empty the target, and let Debezium take a new snapshot "
            f"(step=`{step.name}` topic=`{topic}`)"
        )


class _GuardedRow(dict[str, Any]):
    """A row that records which columns a function reads. Raising at once would let the function catch the error."""

    def __init__(self, row: dict[str, Any]) -> None:
        super().__init__(row)
        self.used: set[str] = set()

    def __getitem__(self, name: str) -> Any:
        self.used.add(name)
        return super().__getitem__(name)

    def get(self, name: str, default: Any = None) -> Any:
        self.used.add(name)
        return super().get(name, default)

    def pop(self, name: str, *default: Any) -> Any:
        self.used.add(name)
        return super().pop(name, *default)

    def items(self) -> Any:
        self.used.update(self)
        return super().items()

    def values(self) -> Any:
        self.used.update(self)
        return super().values()


def _call_guarded(function: Callable[..., Any], unsent: set[str], columns: dict[str, Any], *state: Any) -> Any:
    """Calls a step's function, and raises ValueError if it reads or returns an unsent column."""
    # The columns that Debezium omits are added, so that a function that returns the whole row is noticed too.
    row = _GuardedRow(columns | dict.fromkeys(unsent - _lowered(columns)))
    returned = function(row, *state)
    for result in returned if isinstance(returned, list) else [returned]:
        row.used.update(result if isinstance(result, dict) else ())
    if used := unsent & _lowered(row.used):
        raise ValueError(_unsent_error(min(used), "first remove it from the row with `del`"))
    return returned


def _lowered(names: Iterable[object]) -> set[str]:
    return {str(name).lower() for name in names}


def _unsent_error(column: str, remedy: str) -> str:
    return (
        f"Debezium cannot send all values of the time, array or generated column {column}: {remedy}, use `magnetar "
        "mirror`, or, for most arrays, give the table REPLICA IDENTITY FULL and rebuild the copy"
    )


def is_notice(message: Message) -> bool:
    """Returns whether a message is a notice of `deploy/debezium.sql`. Steps never receive those."""
    return NOTICE in message.properties


def last_heartbeat_us(state: PipelineState, topic: str) -> int | None:
    """Returns the publish time of the last processed heartbeat, or None if the topic has had none."""
    if not (known := state.rows(DEBEZIUM_COLUMNS)):
        return None
    if (stored := known.get(f"{topic} heartbeat")) is not None:
        return int(stored.value)
    # Earlier releases recorded only the token of a heartbeat, so the last message stands in for it.
    for shard, progress in positions_in(state, topic).items():
        if (position := state.get_json(DEBEZIUM_COLUMNS, f"{topic} {shard}")) and Position(*position).token:
            return progress.time or None
    return None


def _shard_key(message: Message) -> str:
    return f"{message.topic} {message.batch.shard}"


def is_change_of_table(row: InputRow) -> bool:
    """Returns whether Debezium has published a row for a table with a key."""
    return _HEADER in row.properties and row.key not in (None, "null") and _is_from_table(row)


def _is_from_table(message: Message | InputRow) -> bool:
    """Returns False for documents, and for the events of an outbox, whose keys are plain values. Their fields vary."""
    has_row_key = message.key in (None, "null") or str(message.key).startswith("{")
    return has_row_key and message.properties.get(_HEADER) != "mongodb"


def _is_truncation(message: Message) -> bool:
    return message.payload in DELETIONS and message.key in (None, "null")


def _columns_of(message: Message, fields: list[str]) -> tuple[_KeyColumns, list[str]]:
    """Returns the key columns and the fields of a message. A deletion has the given fields."""
    key = _object(message.key.encode() if isinstance(message.key, str) else b"")
    names = [f'"{name}"' if isinstance(value, str) else name for name, value in key.items()]
    return names, [name.lower() for name in _object(message.payload)] or fields


def _object(text: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        return object_of(text)
    return {}


def _names(key: _KeyColumns) -> set[str]:
    return {name.strip('"').lower() for name in key}


def _selected(step: EachStep | SqlStep, names: set[str]) -> list[str]:
    """Returns the columns that the query of a step reads, by name or with a star."""
    if not names or not isinstance(step, SqlStep):
        return []
    query = step.query.lower()
    excluded = " ".join(re.findall(r"\bexclude\s*(\([^)]*\)|\S+)", query))
    if re.search(r"(select|distinct|[,.])\s*\*|^\s*from\b", query):
        return sorted(names.difference(_words(excluded, names)))
    return _words(re.sub(r'\bas\s+("[^"]*"|\w+)', "", query), names)


def _named(step: EachStep | SqlStep, names: set[str]) -> list[str]:
    """Returns the names that occur in the query of a step."""
    return _words(step.query.lower() if isinstance(step, SqlStep) else "", names)


def _words(text: str, names: set[str]) -> list[str]:
    return sorted(name for name in names if re.search(rf"(?<!\w){re.escape(name)}(?!\w)", text))
