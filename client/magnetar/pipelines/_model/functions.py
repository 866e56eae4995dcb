"""Calls the function of a step for one row, and collects its results and state changes.

Each call gets freshly decoded values, so a function sees the same data before and after a restart.

Pure: this module does no I/O.
"""

import json
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from datetime import date, time
from decimal import Decimal
from typing import Any, NamedTuple, Protocol, TypeAlias
from uuid import UUID

from magnetar.client._tooling.schemas import as_json
from magnetar.client._tooling.values import MESSAGE_BYTES_MAX, properties_size
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.client.schema import PREFIX_BYTES
from magnetar.pipelines._model.deletions import Deletion
from magnetar.pipelines._model.json_values import (
    DELETIONS,
    DecimalFromText,
    LongNumber,
    check_keys,
    key_text,
    object_of,
    text_of,
    to_json,
    with_floats,
)
from magnetar.pipelines._model.state_values import decode_value, encode_value
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._model.topic_schema import NO_RULES, Shape, completed, typed, with_decimals

StateKey: TypeAlias = str | int
Changes: TypeAlias = dict[str, bytes | None]
"""Maps a JSON-encoded key to its encoded value, or to None for a deletion."""

_ABSENT = object()


class StepFailed(MagnetarError):
    """A row could not be read, or the function of a step raised. The message names the step and the row.

    The message is always one line without control characters, even if it quotes text from a row.
    """

    def __init__(self, text: str, *, _row: InputRow | None = None) -> None:
        self._row = _row
        """The row for which a query has failed, if a single row is the cause."""
        super().__init__("".join(one if one.isprintable() else repr(one)[1:-1] for one in text))


class NeedsRebuild(InvalidArgument):
    """The stored state of a running query does not fit the query or its columns, or a keyed table is missing."""


class InputRow(NamedTuple):
    """A message that a step reads.

    Attributes:
        place: The row's location for error messages. If empty, `topic`, `shard` and `offset` are used.
        is_new: False if an earlier run has already processed the row. Such a row is read again only to refill the
            windows that were still open.
        sent: The original payload, if it differs from `payload`. Dead letters carry the original.
        value: The decoded value if the message has a schema, in which case `payload` is the value as JSON.
        first_published_us: The time that orders the rows of different partitions. Only tables with partitions have it.
    """

    payload: bytes
    key: str | bytes | None = None
    event_time_us: int | None = None
    place: str = ""
    properties: Mapping[str, str] = {}
    publish_time_us: int | None = None
    shard: int = 0
    offset: int = 0
    is_new: bool = True
    sent: bytes | None = None
    topic: str = ""
    value: dict[str, Any] | None = None
    first_published_us: int | None = None

    @property
    def described(self) -> str:
        return self.place or f"topic=`{self.topic}` id=`{self.shard}:{self.offset}`"


class StepResult(NamedTuple):
    """A message for a target. A result with an empty payload deletes its key."""

    payload: bytes
    key: str | bytes | None
    event_time_us: int | None
    properties: Mapping[str, str] = {}


class Targets(Protocol):
    """What a step needs to know about its target. See `ResultColumns`."""

    def check(self, target: str, results: Sequence[Mapping[str, Any]]) -> None: ...
    def binary_columns(self, target: str) -> Collection[str]: ...
    def key_columns(self, step: EachStep | SqlStep) -> tuple[str, ...]: ...
    def note_keys(self, step: EachStep | SqlStep, key: str | bytes | None, results: Sequence[Any]) -> None: ...
    def note_types(self, step: EachStep, results: Sequence[Mapping[str, Any]]) -> None: ...
    def deletion(self, step: EachStep | SqlStep, key: Any, row: InputRow) -> StepResult: ...
    def passed_on(self, step: EachStep | SqlStep, row: InputRow) -> list[StepResult]: ...


def step_result(payload: bytes, key: str | bytes | None, event_time_us: int | None) -> StepResult:
    """Builds a result.

    Raises ValueError if the result is too large to publish. The size must be checked now. If a result that is too large
    were committed, every later run would try to publish it and fail.
    """
    if size_with_key(payload, key) > MESSAGE_BYTES_MAX:
        raise ValueError("a result with its key is larger than 5 MiB")
    return StepResult(payload, key, event_time_us)


def with_properties(result: StepResult, row: InputRow) -> StepResult:
    """Gives a result the properties of its input row. Raises ValueError if that makes it too large."""
    if not row.properties:
        return result
    if size_with_key(result.payload, result.key) + properties_size(row.properties) > MESSAGE_BYTES_MAX:
        raise ValueError("a result with its key and properties is larger than 5 MiB")
    return result._replace(properties=row.properties)


def size_with_key(payload: bytes, key: str | bytes | None) -> int:
    return len(payload) + len(key.encode() if isinstance(key, str) else key or b"")


class FunctionState(MutableMapping[StateKey, Any]):
    """The `state` of a function, used as a dict. Keys are strings or integers.

    Every value that the function reads is compared with the stored value after the call, so changes made in place are
    stored too.
    """

    def __init__(self, stored: Mapping[str, bytes]) -> None:
        self._stored = stored
        self._used: dict[str, Any] = {}

    def __getitem__(self, key: StateKey) -> Any:
        encoded = _encoded_key(key)
        value = self._used.get(encoded, _ABSENT)
        if value is _ABSENT and encoded in self._stored:
            value = self._used[encoded] = decode_value(self._stored[encoded])
        if value is _ABSENT or value is _DELETED:
            raise KeyError(key)
        return value

    def __setitem__(self, key: StateKey, value: Any) -> None:
        self._used[_encoded_key(key)] = value

    def __delitem__(self, key: StateKey) -> None:
        self[key]
        self._used[_encoded_key(key)] = _DELETED

    def __iter__(self) -> Iterator[StateKey]:
        for encoded in [*self._stored, *(key for key in self._used if key not in self._stored)]:
            if self._used.get(encoded) is not _DELETED:
                yield json.loads(encoded)

    def __len__(self) -> int:
        used = ((key in self._stored, value is not _DELETED) for key, value in self._used.items())
        return len(self._stored) + sum(is_there - was_there for was_there, is_there in used)

    def clear(self) -> None:
        """Deletes all keys in bulk. Each `popitem` of the default implementation would scan all keys again."""
        self._used = dict.fromkeys(self._stored, _DELETED)

    def __repr__(self) -> str:
        return repr(dict(self))

    def take_changes(self) -> Changes:
        """Returns the differences from the stored state. Raises TypeError or ValueError for an unsupported value."""
        used, self._used = self._used, {}
        changes: Changes = {}
        for key, value in used.items():
            encoded = None if value is _DELETED else encode_value(value)
            if encoded != self._stored.get(key):
                changes[key] = encoded
        return changes

    def undo(self) -> None:
        """Discards the changes of the current call."""
        self._used = {}


_DELETED = object()


def _encoded_key(key: object) -> str:
    if type(key) in (str, int):
        return json.dumps(key)
    if isinstance(key, Decimal | date | time | UUID | bytes):
        return json.dumps(text_of(key))
    raise TypeError(f"a key of `state` must be text or an integer, not {type(key).__name__}: {key!r}")


def call(
    step: EachStep, row: InputRow, state: FunctionState, targets: Targets, shape: Shape = NO_RULES
) -> tuple[list[StepResult], Changes]:
    """Calls a step's function for one row, and returns the results and the state changes.

    The function is not called for a deletion, which is passed on to the target.

    Args:
        shape: The defaults and aliases of the topic's newest schema.

    Raises:
        StepFailed: The row could not be processed. The state is unchanged.
    """
    if row.payload in DELETIONS:
        return targets.passed_on(step, row), {}
    try:
        columns = object_of(row.payload, with_floats) if row.value is None else _decoded(step, row, shape)
    except (ValueError, RecursionError) as error:
        remedy = '; pass errors="dead-letter" to each() to skip such rows' if step.errors == "stop" else ""
        raise _failed(f"a row cannot be read: {error}{remedy}", step, row) from None
    try:
        returned = step.function(columns, state) if step.takes_state else step.function(columns)
    except Exception as error:
        state.undo()
        raise _failed(f"the function raised {type(error).__name__}: {error}", step, row) from error
    try:
        if row.value is not None and (binary := targets.binary_columns(step.target or "")):
            returned = _with_bytes(returned, binary, {*_hex_texts(row.value, shape)}, targets.key_columns(step))
        return _results(step, row, returned, targets), state.take_changes()
    except (ArithmeticError, TypeError, ValueError, RecursionError) as error:
        state.undo()
        raise _failed(str(error), step, row) from None


def _hex_texts(value: Any, shape: Shape) -> Iterator[str]:
    """Yields the texts that a function may have received in place of the bytes in a row."""
    if isinstance(value, dict):
        for name, one in value.items():
            yield from _hex_texts(one, shape.fields.get(name, shape.items or NO_RULES))
    elif isinstance(value, list):
        for one in value:
            yield from _hex_texts(one, shape.items or NO_RULES)
    elif isinstance(value, bytes):
        yield value.hex()
    elif isinstance(value, str) and shape.is_hex:
        yield value


def _with_bytes(value: Any, columns: Collection[str], texts: Collection[str], key: Sequence[str] = ()) -> Any:
    """Restores the bytes that a function passes on to binary columns, which would store the digits of their text."""
    if isinstance(value, list):
        return [_with_bytes(one, columns, texts, key) for one in value]
    if isinstance(value, Deletion) and key:
        return Deletion(_with_bytes(value.key if isinstance(value.key, dict) else {key[0]: value.key}, columns, texts))
    if isinstance(value, dict):
        return value | {name: _with_bytes(value[name], (), texts) for name in value if str(name).lower() in columns}
    return bytes.fromhex(value) if isinstance(value, str) and value in texts else value


def _failed(reason: str, step: EachStep, row: InputRow) -> StepFailed:
    return StepFailed(f"{reason}: step=`{step.name}` {row.described}")


def _decoded(step: EachStep, given: InputRow, shape: Shape) -> dict[str, Any]:
    """Returns a copy of a row that has a schema, because functions may change their row."""
    is_json = given.sent is not None and given.sent[PREFIX_BYTES:] == given.payload
    row = completed(object_of(given.payload, with_floats) if is_json else _copied(given.value), shape)
    found: dict[str, Any] = typed(row, shape) if step.typed else _as_text(with_decimals(row, shape))
    return found


def _copied(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _copied(one) for key, one in value.items()}
    return list(map(_copied, value)) if isinstance(value, list) else value


def _as_text(value: Any) -> Any:
    """Replaces the values that JSON lacks by text.

    Decimals stay numbers. If they became text, `price * 3` in a function would silently repeat the text.
    """
    if isinstance(value, dict):
        return {key: _as_text(one) for key, one in value.items()}
    if isinstance(value, list):
        return list(map(_as_text, value))
    if value is None or isinstance(value, str | int | float | DecimalFromText | LongNumber):
        return value
    if isinstance(value, Decimal):
        found = DecimalFromText(value)
        found.original_text = str(value)
        return found
    return json.loads(as_json(value))


def _results(step: EachStep, row: InputRow, returned: Any, targets: Targets) -> list[StepResult]:
    found = [] if returned is None else returned if isinstance(returned, list) else [returned]
    if not found:
        return []
    for one in found:
        if not isinstance(one, dict | Deletion):
            raise TypeError(
                f"a function must return a dict, a Deletion, a list of them, or None, not {type(one).__name__}"
            )
    if step.target is None:
        raise InvalidArgument("the function returned results, but the step has no target: pass to= to each()")
    rows = [one for one in found if isinstance(one, dict)]
    encoded = iter([step_result(to_json(one), _key(step.key, one, row), row.event_time_us) for one in rows])
    if step.keeps_properties:
        encoded = iter([with_properties(one, row) for one in encoded])
    if rows:
        check_keys(rows)
        targets.check(step.target, rows)
        targets.note_keys(step, row.key, rows)
        targets.note_types(step, rows)
    return [next(encoded) if isinstance(one, dict) else targets.deletion(step, one.key, row) for one in found]


def _key(column: str | None, result: dict[str, Any], row: InputRow) -> str | bytes | None:
    if column is None:
        return row.key
    if column not in result:
        raise InvalidArgument(f"a result has no column {column}, which is specified by key=")
    return key_text(result[column])
