"""Compares the steps of a program with the records of its last run.

Pure: this module does no I/O.
"""

import json
import re
from dataclasses import asdict
from weakref import WeakKeyDictionary

from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.edits.function_digests import is_same_use, source_digest, uses_digest
from magnetar.pipelines._runtime.edits.value_sources import LITERAL, sources_digest
from magnetar.pipelines._state.step_records import MEANING, StepRecord
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import key_columns

OTHER_USES = "uses a constant or helper that"
"""Follows the name of a function in a `changed_part`."""

_uses: WeakKeyDictionary[Pipeline, dict[str, str]] = WeakKeyDictionary()
_sources: WeakKeyDictionary[Pipeline, dict[str, str]] = WeakKeyDictionary()


def record_of(pipeline: Pipeline, step: EachStep | SqlStep) -> StepRecord:
    if isinstance(step, EachStep):
        return StepRecord("function", "", [{"topic": step.topic}], step.target or "", [], False, {})
    sink = pipeline.sinks.get(step.target)
    key = step.keys if step.is_running else key_columns(step.key if sink is None else sink.key)
    inputs = json.loads(json.dumps([asdict(one) for one in step.inputs]))
    functions = {name: code for name, code in code_digests(pipeline).items() if calls(step.query, name)}
    uses = {name: uses_digests(pipeline)[name] for name in functions}
    sources = {name: one for name, one in _sources_digests(pipeline).items() if name in functions}
    deletes = bool(step.deletes_unmatched)
    record = StepRecord("rows", step.query, inputs, step.target, [*key], deletes, functions, uses, sources, MEANING)
    if step.is_running:
        return record._replace(kind="changing" if step.is_changing else "running")
    return record._replace(kind="windows") if step.every_us else record


def code_digests(pipeline: Pipeline) -> dict[str, str]:
    """Returns a digest of each function that queries can call, by its lowercase name."""
    return {name: source_digest(one.function) for name, one in pipeline._python_functions.items()}


def uses_digests(pipeline: Pipeline) -> dict[str, str]:
    """Like `code_digests`, for what the functions name. It is computed once, before they can fill a cache."""
    known = _uses.setdefault(pipeline, {})
    for name in pipeline._python_functions.keys() - known.keys():
        known[name] = uses_digest(pipeline._python_functions[name].function)
    return known


def _sources_digests(pipeline: Pipeline) -> dict[str, str]:
    known = _sources.setdefault(pipeline, {})
    for name, sites in pipeline._call_sites.items():
        if name not in known:
            known[name] = sources_digest(sites)
    return known


def calls(query: str, function: str) -> bool:
    return re.search(rf'(?<!\w){re.escape(function)}"?\s*\(', query, re.IGNORECASE) is not None


def changed_part(before: StepRecord, now: StepRecord) -> str | None:
    """Returns which part of a query's definition has changed in a way that may change its results."""
    from magnetar.pipelines._sql.running.definition import plain_query

    if before.query != now.query and (before.kind == "function" or plain_query(before.query) != plain_query(now.query)):
        return "query"
    if _inputs(before) != _inputs(now) or before.kind != now.kind:
        return "input"
    if before.target != now.target:
        return "target"
    if before.key != now.key:
        return "key"
    known = (name for name, code in before.functions.items() if code and now.functions.get(name))
    edited = [f"function {name}" for name in known if before.functions[name] != now.functions[name]]
    edited += [
        f"function {name} {OTHER_USES}" for name in with_other_values(before, now) if _is_edit(before, now, name)
    ]
    return next(iter(edited), None)


def with_other_values(before: StepRecord, now: StepRecord) -> list[str]:
    """Returns the functions whose constants or helpers differ, through an edit or because the program loads them."""
    return [name for name, one in before.uses.items() if not is_same_use(one, now.uses.get(name, one))]


def _is_edit(before: StepRecord, now: StepRecord, function: str) -> bool:
    if (sources := now.sources.get(function)) is None:
        return True
    return before.sources[function] != sources if function in before.sources else sources.startswith(LITERAL)


def has_other_casts(before: StepRecord, step: SqlStep) -> bool:
    """Returns whether a query without a `changed_part` has TRY_CAST in place of CAST, or the reverse."""
    from magnetar.pipelines._model.plan import query_text, syntax_tree

    return before.query != step.query and query_text(syntax_tree(before.query)) != query_text(syntax_tree(step.query))


def _inputs(record: StepRecord) -> list[tuple[str, str]]:
    return sorted((one["topic"], str(one.get("key", "stream"))) for one in record.inputs)
