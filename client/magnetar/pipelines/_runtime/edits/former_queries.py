"""Turns the record of a replaced query into a step that computes the keys which that query has published.

A query that handles each row by itself keeps no list of its keys, because such a list would grow with its input.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

from collections.abc import Collection, Iterator
from dataclasses import replace

from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import all_of, column_path, conjuncts, expression_text, nodes
from magnetar.pipelines._model.steps import SqlStep, StreamInput, TableInput
from magnetar.pipelines._runtime.edits.changes import calls
from magnetar.pipelines._state.outbox import is_sink
from magnetar.pipelines._state.step_records import StepRecord


def former_steps(record: StepRecord, changed: Collection[str]) -> Iterator[SqlStep]:
    """Yields steps whose results have all keys of a former query. The caller uses the first one that can run.

    Args:
        changed: The Python functions that were edited or removed since, and so cannot be called.
    """
    streams = tuple(StreamInput(**one) for one in record.inputs if "key" not in one)
    tables = tuple(TableInput(**one) for one in record.inputs if "key" in one)
    step = SqlStep("former", record.query, record.target, None, streams, tables, errors="dead-letter")
    if record.kind == "running":
        step = replace(step, is_running=True, keys=tuple(record.key))
    elif not is_sink(record.target):
        step = replace(step, key=record.key[0])
    for query in dict.fromkeys([record.query, _keys_only(record, changed)]):
        if not any(calls(query, name) for name in changed):
            yield replace(step, query=query)


def without_conditions(record: StepRecord) -> StepRecord:
    """Returns the record of a query without its WHERE clauses."""
    tree = syntax_tree(record.query)
    for one in [one for one in nodes(tree) if one.get("where_clause")]:
        one["where_clause"] = None
    return record._replace(query=query_text(tree))


def _keys_only(record: StepRecord, changed: Collection[str]) -> str:
    """Returns the query without its other result columns, and without the conditions that call changed functions."""
    tree, keys = syntax_tree(record.query), {name.lower() for name in record.key}
    if tree["type"] != "SELECT_NODE":
        return record.query
    items = [
        one
        for one in tree["select_list"]
        if one["class"] == "STAR" or (one["alias"].lower() or "".join(column_path(one)[-1:])) in keys
    ]
    kept = (one for one in conjuncts(tree["where_clause"]) if not any(calls(expression_text(one), f) for f in changed))
    return query_text({**tree, "select_list": items or tree["select_list"], "where_clause": all_of(kept)})
