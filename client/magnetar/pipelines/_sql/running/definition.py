"""Checks that the stored state of a running step was computed by the query that is about to continue it.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.result_origins import reads_whole_rows
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import DOUBLE, JSON, NULL, arrow_type, is_number, merged

FORMAT = 1


def definition_of(
    step: SqlStep,
    key: Sequence[str],
    columns: Mapping[str, TopicColumns],
    correlations: Sequence[str] = (),
    *,
    normalizes: bool = False,
) -> str:
    """Returns what the state of a step depends on, as JSON."""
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
    return json.dumps({"format": FORMAT, "expires": step.ttl_us is not None, **facts})


def check_unchanged(step: str, stored: str, current: str) -> None:
    """Raises InvalidArgument if the current definition cannot continue the results of the stored one."""
    check_readable(step, stored, current)
    before, now = json.loads(stored), json.loads(current)
    if _plain(before["query"]) != _plain(now["query"]):
        raise _changed("query", step)
    if before["target"] != now["target"]:
        raise _changed("target", step)
    if before.get("correlations") != now.get("correlations"):
        raise InvalidArgument(
            "a name in a subquery now refers to a new field of another topic: write each column of the subquery as "
            "topic.column, and compute the results again with `magnetar pipelines reset` "
            f"(step=`{step}` columns=`{', '.join(before.get('correlations', ()))}`)"
        )


def check_readable(step: str, stored: str, current: str) -> None:
    """Raises InvalidArgument if the current definition cannot use the rows that the stored one has kept."""
    before, now = json.loads(stored), json.loads(current)
    if before["format"] > FORMAT:
        raise InvalidArgument("the state was written by a newer version: run the pipeline with that version")
    for name in ("inputs", "key"):
        if before[name] != now[name]:
            raise _changed(name.removesuffix("s"), step)
    for name, type in before["types"].items():
        if not _widens(type, now["types"].get(name, type)):
            raise _changed(f"type of {name}", step)


def _changed(what: str, step: str) -> InvalidArgument:
    return InvalidArgument(
        f"the {what} of a step has changed, so its stored state no longer applies: undo the change, compute all "
        f"results again with `magnetar pipelines reset`, or start the step empty with --drop {step} (step=`{step}`)"
    )


def _plain(query: str) -> str:
    """Returns a query in a form that ignores its formatting.

    TRY_CAST is treated as CAST, because both give the same result whenever CAST succeeds.
    """
    return query_text(syntax_tree(query)).replace("TRY_CAST(", "CAST(")


def _widens(before: str, now: str) -> bool:
    """Returns whether values that were stored with one type can be read with the other."""
    old, new = arrow_type(before), arrow_type(now)
    if old in (new, NULL) or (is_number(old) and is_number(new) and ("INT" in before or new == DOUBLE)):
        return True
    return bool(new != JSON and merged(old, new) == new)
