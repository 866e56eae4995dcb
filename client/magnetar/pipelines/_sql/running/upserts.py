"""Turns the changing results of a query into upserts and deletions by key.

For each row id (see `operators.py`), the state has the keys under which the id's rows were published, with a digest of
each payload. A result that has not changed is not published again, and a key that no row has any more is deleted.

A key can move between steps that share a target, and their inputs arrive in any order. Such steps also store each
payload. If one of them loses a key that another has, it publishes the other's result again in place of a deletion.

Pure: this module does no I/O.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from hashlib import blake2b
from typing import Any

from magnetar.pipelines._model.functions import StepResult, step_result
from magnetar.pipelines._model.json_values import key_text, text_of, to_json
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._sql.running.keyed_state import StepState
from magnetar.pipelines._state.former_results import DIGEST_LENGTH, comparable_key, published_digests
from magnetar.pipelines._state.outbox import is_sink


class Upserts:
    """Tracks what one step has published.

    Args:
        columns: The key columns. Without any, the step has a single result, whose key is the name of the step.
            None means that the ids are the keys of a table's rows, which the results keep.
        is_unique: Whether the query ensures that no two results have the same values in these columns. Otherwise, the
            state also has a row for each key, so that a second result with that key is noticed.
    """

    def __init__(self, state: StepState, step: SqlStep, columns: Sequence[str] | None, *, is_unique: bool) -> None:
        self._step, self._columns, self._is_sink = step, columns, is_sink(step.target)
        self._column = columns[0] if columns and len(columns) == 1 and not self._is_sink else None
        self._is_unique = is_unique
        self._published, self._keys = state.space("published"), state.space("keys")
        self._payloads = state.space("payloads")
        self._of_peers = [state.of_step(name).space("payloads") for name in step.peers]
        # Payloads from a time with peers are kept up to date, because a later peer would publish them.
        self._keeps_payloads = bool(step.peers) or not self._payloads.is_empty

    def key_of(self, row: Mapping[str, Any]) -> str:
        """Returns the message key of a result. For a sink, it is the key of the result's deletion."""
        if self._column is not None:
            value = row[self._column]
            if value.__class__ is int:
                return str(value)
            if text := text_of(value) if isinstance(value, datetime) else key_text(value):
                return text
        if not self._columns:
            return self._step.name
        return to_json({name: row[name] for name in self._columns}).decode()

    def results(
        self, rows: Sequence[Mapping[str, Any]], ids: Sequence[str], replaced: Sequence[str]
    ) -> list[StepResult]:
        """Returns the deletions, followed by the upserts. Raises ValueError if two results have the same key."""
        published, former = self._published, dict[str, str]()
        for id in replaced:
            if (stored := published.get(id)) is not None:
                former |= published_digests(stored)
                published.changes[id] = None
        digests: dict[str, str] = {}
        by_id: dict[str, list[str]] = {}
        changed: dict[str, bytes] = {}
        for row, id in zip(rows, ids, strict=True):
            key, payload = _row_key(id) if self._columns is None else self.key_of(row), to_json(row)
            if key in digests or (key not in former and self._is_tracked(key) and self._take(key)):
                raise ValueError(
                    f"two results have the key {key}, so one would overwrite the other: choose key columns that "
                    "identify a result"
                )
            by_id.setdefault(id, []).append(key)
            digest = digests[key] = blake2b(payload, digest_size=DIGEST_LENGTH // 2).hexdigest()
            if former.get(key) != digest:
                changed[key] = payload
        for id, keys in by_id.items():
            is_single = len(keys) == 1
            published.changes[id] = (
                digests[keys[0]] + keys[0] if is_single else json.dumps({k: digests[k] for k in keys})
            )
        deleted = [key for key in former if key not in digests]
        self._keys.changes |= dict.fromkeys(filter(self._is_tracked, deleted))
        if self._keeps_payloads:
            changed |= self._share(changed, deleted)
        gone = [StepResult(b"", key.encode() if self._is_sink else key, None) for key in deleted if key not in changed]
        return gone + [step_result(payload, None if self._is_sink else key, None) for key, payload in changed.items()]

    def _share(self, changed: Mapping[str, bytes], deleted: Sequence[str]) -> dict[str, bytes]:
        """Stores the changes for the step's peers. Returns their payloads for the deleted keys."""
        found, target = {}, self._step.target
        for key in deleted:
            self._payloads.changes[known := comparable_key(target, key)] = None
            if payload := next(filter(None, (one.get(known) for one in self._of_peers)), None):
                found[key] = payload.encode()
        self._payloads.changes |= {comparable_key(target, key): payload.decode() for key, payload in changed.items()}
        return found

    def _is_tracked(self, key: str) -> bool:
        """Returns whether the state must record this key in order to detect a second result with the same key.

        Even distinct values can share a key: both NULL and the string `{"k":null}` have the key `{"k":null}`.
        """
        return not self._is_unique or (self._column is not None and key[0] == "{")

    def _take(self, key: str) -> bool:
        """Records that a result has this key. Returns whether another result has it already."""
        is_taken = self._keys.get(key) is not None
        self._keys.changes[key] = ""
        return is_taken


def _row_key(id: str) -> str:
    if (key := str(json.loads(id))).startswith("\0"):
        raise ValueError("a result cannot keep a key that is not text: name the key columns with key=")
    return key
