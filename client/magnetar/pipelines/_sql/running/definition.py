"""Checks that the stored state of a running step was computed by the query that is about to continue it.

Pure: this module does no I/O.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._model.functions import NeedsRebuild
from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.result_origins import reads_whole_rows
from magnetar.pipelines._model.sql.syntax import is_window, nodes
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import DOUBLE, FINE_DECIMAL, JSON, NULL, arrow_type, is_number, merged
from magnetar.pipelines._sql.running.neighbours import reach_of

FORMAT = 2
"""The newest format. Only a step that may use `Neighbours` has it, because earlier versions would misread its ids."""


def definition_of(
    step: SqlStep,
    key: Sequence[str],
    columns: Mapping[str, TopicColumns],
    correlations: Sequence[str] = (),
    *,
    normalizes: bool = False,
    exact: str = "",
) -> str:
    """Returns what the state of a step depends on, as JSON. `exact` is the query that is planned, if that differs."""
    is_whole, text = reads_whole_rows(step.query) or step.session, step.query.lower()
    types = {
        f"{one.name}.{name}": type
        for one in step.inputs
        for name, type in columns[one.topic].types.items()
        if is_whole or re.search(rf"(?<!\w){re.escape(name.lower())}(?!\w)", text)
    }
    inputs = sorted([one.topic, getattr(one, "key", "stream") or ""] for one in step.inputs)
    facts = {"query": step.query, "inputs": inputs, "target": step.target, "key": list(key), "types": types}
    if normalizes:
        facts["normalizes"] = "JSON"
    if correlations:
        facts["correlations"] = sorted(correlations)
    written, planned = ([*filter(is_window, nodes(syntax_tree(one)))] for one in (step.query, exact or step.query))
    if len(planned) != len(written):  # An average with OVER has become a sum and a count, which are stored.
        facts["averages"] = "decimal"
    has_neighbours = any(reach_of([one]) for one in planned)
    return json.dumps({"format": FORMAT if has_neighbours else 1, "expires": step.ttl_us is not None, **facts})


def check_unchanged(step: str, stored: str, current: str) -> None:
    """Raises InvalidArgument if the current definition cannot continue the results of the stored one."""
    if part := changed_part(stored, current):
        raise NeedsRebuild(str(_changed(part, step)))
    before, now = json.loads(stored), json.loads(current)
    if before.get("correlations") != now.get("correlations"):
        raise InvalidArgument(
            "a name in a subquery now refers to a new field of another topic: write each column of the subquery as "
            "topic.column, which rebuilds the step "
            f"(step=`{step}` columns=`{', '.join(before.get('correlations', ()))}`)"
        )


def check_readable(step: str, stored: str, current: str) -> None:
    """Raises InvalidArgument if the current definition cannot use the rows that the stored one has kept."""
    if part := _unreadable_part(json.loads(stored), json.loads(current)):
        raise _changed(part, step)


def changed_part(stored: str, current: str) -> str | None:
    """Returns what keeps the current definition from continuing the results of the stored one, if anything does."""
    before, now = json.loads(stored), json.loads(current)
    unreadable = _unreadable_part(before, now)
    if before["query"] != now["query"] and plain_query(before["query"]) != plain_query(now["query"]):
        return "query"
    return unreadable or ("target" if before["target"] != now["target"] else None)


def _unreadable_part(before: Mapping[str, Any], now: Mapping[str, Any]) -> str | None:
    if before["format"] > FORMAT:
        raise InvalidArgument("the state was written by a newer version: run the pipeline with that version")
    for name in ("inputs", "key"):
        if before[name] != now[name]:
            return name.removesuffix("s")
    if before.get("averages") != now.get("averages"):
        return "type of an average"
    narrowed = (name for name, type in before["types"].items() if not _widens(type, now["types"].get(name, type)))
    return next((f"type of {name}" for name in narrowed), None)


def _changed(what: str, step: str) -> InvalidArgument:
    return InvalidArgument(
        f"the {what} of a step has changed, so its stored state no longer applies: undo the change, restart the "
        f"pipeline to rebuild a running query, or start the step empty with --drop {step} (step=`{step}`)"
    )


def plain_query(query: str) -> str:
    """Returns a query in a form that ignores its formatting.

    TRY_CAST is treated as CAST, because both give the same result whenever CAST succeeds.
    """
    return query_text(syntax_tree(query)).replace("TRY_CAST(", "CAST(")


def _widens(before: str, now: str) -> bool:
    """Returns whether values that were stored with one type can be read with the other."""
    old, new = arrow_type(before), arrow_type(now)
    if old in (new, NULL) or (is_number(old) and is_number(new) and ("INT" in before or new == DOUBLE)):
        return True
    if pa.types.is_decimal(old) and pa.types.is_decimal(new) and old.scale < new.scale <= FINE_DECIMAL.scale:
        return True  # A sum has all 38 digits, and gives some up for the places. Reading a value that needs them fails.
    return bool(new != JSON and merged(old, new) == new)
