"""Calls the function of a step for one row, and collects its results and state changes.

Rows, results and state values are JSON. Each call gets freshly decoded values, so a function sees the same data before
and after a restart.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple, TypeAlias

from magnetar.client._producer.validation import MESSAGE_BYTES_MAX
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.client.schema import schema_id_of
from magnetar.pipelines._model.steps import EachStep

StateKey: TypeAlias = str | int
Changes: TypeAlias = dict[str, bytes | None]
"""Maps a JSON-encoded key to its JSON-encoded value, or to None for a deletion."""
Check: TypeAlias = Callable[[str, Sequence[Mapping[str, Any]]], None]

VALUE_BYTES_MAX = 4 << 20
"""Maximum size of a result or a state value. It leaves space for the metadata in a message of 5 MiB."""

_ABSENT = object()


class StepFailed(MagnetarError):
    """A row could not be read, or the function of a step raised. The message names the step and the row.

    The message is always one line without control characters, even if it quotes text from a row.
    """

    def __init__(self, text: str) -> None:
        super().__init__("".join(one if one.isprintable() else repr(one)[1:-1] for one in text))


class InputRow(NamedTuple):
    """A message that a step reads.

    Attributes:
        place: The row's location for error messages. If empty, `topic`, `shard` and `offset` are used.
        is_new: Whether no earlier run has processed the row. Other rows are used only to refill windows.
        sent: The original payload, if it differs from `payload`. Dead letters carry the original.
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

    @property
    def described(self) -> str:
        return self.place or f"topic=`{self.topic}` id=`{self.shard}:{self.offset}`"


class StepResult(NamedTuple):
    """A message for a target."""

    payload: bytes
    key: str | bytes | None
    event_time_us: int | None
    properties: Mapping[str, str] = {}


def step_result(payload: bytes, key: str | bytes | None, event_time_us: int | None) -> StepResult:
    """Builds a result. Raises ValueError if it is too large: once committed, it would make every run fail."""
    if size_with_key(payload, key) > MESSAGE_BYTES_MAX:
        raise ValueError("a result has at most 5 MiB with its key")
    return StepResult(payload, key, event_time_us)


def size_with_key(payload: bytes, key: str | bytes | None) -> int:
    return len(payload) + len(key.encode() if isinstance(key, str) else key or b"")


class FunctionState(MutableMapping[StateKey, Any]):
    """The `state` of a function, used as a dict. Keys are strings or integers, and values are JSON.

    Every value that the function reads is compared after the call, so changes made in place are stored too.
    """

    def __init__(self, stored: Mapping[str, bytes]) -> None:
        self._stored = stored
        self._used: dict[str, Any] = {}

    def __getitem__(self, key: StateKey) -> Any:
        encoded = _encoded_key(key)
        value = self._used.get(encoded, _ABSENT)
        if value is _ABSENT and encoded in self._stored:
            value = self._used[encoded] = json.loads(self._stored[encoded])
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
        """Returns the differences from the stored state. Raises TypeError or ValueError if a value is not JSON."""
        used, self._used = self._used, {}
        changes: Changes = {}
        for key, value in used.items():
            encoded = None if value is _DELETED else to_json(value, times=False)
            if encoded != self._stored.get(key):
                changes[key] = encoded
        return changes

    def undo(self) -> None:
        """Discards the changes of the current call."""
        self._used = {}


_DELETED = object()


def _encoded_key(key: StateKey) -> str:
    if type(key) not in (str, int):
        raise TypeError(f"a key of `state` is text or an integer, not {type(key).__name__}: {key!r}")
    return json.dumps(key)


def call(
    step: EachStep, row: InputRow, state: FunctionState, check: Check | None = None
) -> tuple[list[StepResult], Changes]:
    """Calls a step's function for one row, and returns the results and the state changes.

    Args:
        check: Receives the target and its results, and raises ValueError if the results do not fit the target.

    Raises:
        StepFailed: The row could not be processed. The state is unchanged.
    """
    try:
        columns = _columns(row.payload)
    except ValueError as error:
        remedy = '; errors="dead-letter" in each() sets such rows aside' if step.errors == "stop" else ""
        raise StepFailed(f"a row cannot be read, {error}{remedy}: step=`{step.name}` {row.described}") from None
    try:
        returned = step.function(columns, state) if step.takes_state else step.function(columns)
    except Exception as error:
        state.undo()
        raise StepFailed(
            f"the function raised {type(error).__name__}: {error}: step=`{step.name}` {row.described}"
        ) from error
    try:
        results = _results(step, row, returned)
        if check is not None and step.target is not None and results:
            check(step.target, returned if isinstance(returned, list) else [returned])
        return results, state.take_changes()
    except (TypeError, ValueError, RecursionError) as error:
        state.undo()
        raise StepFailed(f"{error}: step=`{step.name}` {row.described}") from None


def _columns(payload: bytes) -> dict[str, Any]:
    try:
        columns = json.loads(payload.decode())
    except (ValueError, RecursionError):
        raise no_json(payload) from None
    if not isinstance(columns, dict):
        raise ValueError("since it is JSON, but not an object")
    return columns


def no_json(payload: bytes) -> ValueError:
    """Returns an error that says why a payload is not JSON. Payloads that fit their schema are JSON by now."""
    if schema_id := schema_id_of(payload):
        return ValueError(f"since it does not fit schema {schema_id}, or there is no such schema")
    return ValueError("since it is not JSON")


def _results(step: EachStep, row: InputRow, returned: Any) -> list[StepResult]:
    if returned is None:
        return []
    found = returned if isinstance(returned, list) else [returned]
    for one in found:
        if not isinstance(one, dict):
            raise TypeError(f"a function returns a dict, a list of dicts, or None, not {type(one).__name__}")
    if step.target is None and found:
        raise InvalidArgument("the function returns results, and each() names no target for them with to=")
    return [step_result(to_json(one), _key(step.key, one, row), row.event_time_us) for one in found]


def _key(column: str | None, result: dict[str, Any], row: InputRow) -> str | bytes | None:
    if column is None:
        return row.key
    if column not in result:
        raise InvalidArgument(f"a result has no column {column}, which key= names")
    return key_text(result[column])


def key_text(value: Any) -> str | None:
    """Returns the message key for a value of the key column."""
    return value if value is None or isinstance(value, str) else to_json(value).decode()


def to_json(value: Any, *, times: bool = True) -> bytes:
    """Encodes a value as JSON in UTF-8.

    Args:
        times: Whether a datetime is encoded as ISO 8601 text in UTC. A naive datetime is assumed to be in UTC.

    Raises:
        TypeError: The value contains a type that JSON does not support.
        ValueError: The value is not valid in JSON, or exceeds VALUE_BYTES_MAX.
    """
    try:
        encoded = (_RESULTS if times else _VALUES).encode(value).encode()
    except ValueError as error:
        if "Out of range float" not in str(error):
            raise
        raise ValueError(
            "NaN and infinity are not JSON: a function can return None instead, and a query "
            "CASE WHEN isfinite(x) THEN x END"
        ) from None
    if len(encoded) > VALUE_BYTES_MAX:
        raise ValueError(f"a result or a value of `state` has at most 4 MiB as JSON: size=`{len(encoded)}`")
    return encoded


def _time_text(value: object) -> str:
    if not isinstance(value, datetime):
        raise TypeError(f"{type(value).__name__} is not JSON: {value!r}")
    in_utc = value if value.tzinfo is None else value.astimezone(UTC).replace(tzinfo=None)
    return f"{in_utc.isoformat()}Z"


_RESULTS = json.JSONEncoder(default=_time_text, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_VALUES = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
"""The encoders are created once, whereas `json.dumps` would create an encoder for each call."""
