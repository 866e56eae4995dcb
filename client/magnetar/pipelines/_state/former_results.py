"""Replaces the results of former queries in a target by those of a rebuild.

1. The keys that a former query has published are collected for each target.
2. The results of the rebuild are *staged*: they are committed, but not yet added to the outbox.
3. A *sweep* deletes the former keys that no current result has. It may run at any time, because a running query
   publishes a deleted key again when the key gets a result.
4. The staged results are added to the outbox.

A target may have millions of keys. The functions that return `Work` therefore change the state one row at a time, and
the caller may commit between any two rows. After a crash, each of them can be repeated.

Pure: this module does no I/O.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from itertools import islice
from typing import TypeAlias

from magnetar.pipelines._model.functions import StepResult
from magnetar.pipelines._model.json_values import key_text, object_of
from magnetar.pipelines._state.checkpoint import ROW_BYTES, StateRow
from magnetar.pipelines._state.outbox import add_results, is_sink
from magnetar.pipelines._state.step_records import stored_definitions
from magnetar.pipelines._state.store import (
    FORMER_KEYS,
    FORMER_STEPS,
    PIPELINE,
    RUNNING,
    STAGED,
    PipelineState,
    topics_in,
)

Work: TypeAlias = Iterator[int]
"""Changes the state as it is iterated, and yields the approximate size of each change in bytes."""

SWEEPS, STAGED_TARGETS = "sweeps", "staged"
"""The keys, in the `pipeline` space, of the targets that need a sweep and of those with complete staged results."""

DIGEST_LENGTH = 24

RELEASED_AT_ONCE = 1000
"""The number of staged results that are added to the outbox together."""

_NUMBER = re.compile(r"-?(0|[1-9]\d{0,60})(\.\d+)?([eE][-+]?\d{1,3})?")


def published_digests(stored: str) -> dict[str, str]:
    """Returns the digest of each key that a running query has published for one row id.

    An id with one key is stored as the digest followed by the key. Several keys are stored as a JSON object.
    """
    return json.loads(stored) if stored[0] == "{" else {stored[DIGEST_LENGTH:]: stored[:DIGEST_LENGTH]}


def set_targets(state: PipelineState, kind: str, targets: Iterable[str]) -> None:
    """Stores the list SWEEPS or STAGED_TARGETS."""
    state.update_json(PIPELINE, kind, sorted({*targets}) or None)


def emptied(state: PipelineState, spaces: Iterable[str]) -> Work:
    """Deletes all rows of these spaces."""
    for space in spaces:
        for key in state.keys(space):
            state.put(space, key, None)
            yield ROW_BYTES


def add_former_key(state: PipelineState, target: str, key: str) -> None:
    state.put(FORMER_KEYS + target, comparable_key(target, key), StateRow(key.encode()))


def remove_former_key(state: PipelineState, target: str, key: str) -> None:
    """Keeps a sweep from deleting a key, because a current result has it."""
    if (known := comparable_key(target, key)) in state.rows(FORMER_KEYS + target):
        state.put(FORMER_KEYS + target, known, None)


def retired(state: PipelineState, prefix: str) -> Work:
    """Deletes the state of a running query, whose spaces have this prefix. Its published keys become former keys."""
    if (definition := state.get_json(f"{prefix}step", "definition")) is not None:
        for key in _published_keys(state, prefix):
            add_former_key(state, definition["target"], key)
            yield ROW_BYTES + 2 * len(key)
        state.put(f"{prefix}step", "definition", None)  # Without its definition, the remaining state counts as empty.
    yield from emptied(state, [space for space in state.spaces if space.startswith(prefix)])


def retired_by_resets(state: PipelineState) -> Work:
    """Turns the published keys that resets have set aside into former keys."""
    for prefix in sorted({space.rpartition("/")[0] for space in state.spaces if space.startswith(FORMER_STEPS)}):
        yield from retired(state, f"{prefix}/")


def swept(state: PipelineState, target: str, columns: Sequence[str] | None) -> Work:
    """Adds a deletion to the outbox for each former key that no running query has published since.

    Args:
        columns: The key columns of a sink, which cannot delete a key with other columns. None accepts all keys.
    """
    space = FORMER_KEYS + target
    for name, definition in stored_definitions(state).items() if state.rows(space) else ():
        for key in _published_keys(state, f"{RUNNING}{name}/") if json.loads(definition)["target"] == target else ():
            remove_former_key(state, target, key)
            yield ROW_BYTES
    for known in state.keys(space):
        deleted = state.rows(space)[known].value
        if columns is None or object_of(deleted).keys() == {*columns}:
            add_results(state, target, [StepResult(b"", deleted, None)])
        state.put(space, known, None)
        yield 2 * ROW_BYTES + len(deleted)
    set_targets(state, SWEEPS, {*topics_in(state, SWEEPS)} - {target})


def stage(state: PipelineState, target: str, number: int, result: StepResult | None) -> None:
    """Stages a result, or withdraws it if it is None. Results are published in the order of their numbers."""
    row = None
    if result is not None:
        key = result.key.encode() if isinstance(result.key, str) else result.key
        properties = json.dumps(dict(result.properties)) if result.properties else None
        row = StateRow(result.payload, key, result.event_time_us, properties)
    state.put(STAGED + target, f"{number:015}", row)


def staged_results(state: PipelineState, target: str) -> Iterator[tuple[str, StepResult]]:
    """Yields the staged results in order, each with its key in the state."""
    for number in state.keys(STAGED + target):
        row = state.rows(STAGED + target)[number]
        yield number, StepResult(row.value, row.message_key, row.event_time_us, json.loads(row.properties or "{}"))


def released(state: PipelineState, target: str) -> Work:
    """Moves the staged results of a target to the outbox."""
    results = staged_results(state, target)
    while some := dict(islice(results, RELEASED_AT_ONCE)):
        add_results(state, target, list(some.values()))
        for number in some:
            state.put(STAGED + target, number, None)
        yield sum(2 * ROW_BYTES + len(result.payload) for result in some.values())
    set_targets(state, STAGED_TARGETS, {*topics_in(state, STAGED_TARGETS)} - {target})


def _published_keys(state: PipelineState, prefix: str) -> Iterator[str]:
    space = f"{prefix}published"
    for id in state.keys(space):
        yield from published_digests(state.rows(space)[id].value.decode())


def comparable_key(target: str, key: str) -> str:
    """Returns a text that is the same for all keys that the target treats as equal.

    A sink compares the values of its key columns. If an edit turned the key 7 into "7", a sweep would otherwise delete
    the new row.
    """
    if not is_sink(target):
        return key
    return json.dumps(
        sorted((name.lower(), _plain(key_text(one) or "")) for name, one in object_of(key.encode()).items())
    )


def _plain(text: str) -> str:
    if _NUMBER.fullmatch(text):
        return str(Decimal(text).as_integer_ratio())
    with suppress(ValueError, OverflowError):
        time = datetime.fromisoformat(text)
        return (time.astimezone(UTC) if time.tzinfo else time).replace(tzinfo=None).isoformat()
    return text
