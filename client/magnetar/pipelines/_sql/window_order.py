"""Decides whether a query can run for several windows in one statement, and how that statement orders the results.

Run for a single window, a query sees the rows in arrival order. A statement that covers several windows does not keep
that order, so `last(price)` could return any price. Windows are therefore combined only for queries whose results do
not depend on the order of rows.

Pure: this module does no I/O.
"""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import duckdb

from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import fingerprint, is_window, nodes

UNORDERED = re.compile(
    r"count|count_star|count_if|countif|sum|fsum|kahan_sum|sum_no_overflow|product|min|max|arg_?min|arg_?max|min_by|max_by"
    r"|avg|favg|mean|median|mad|quantile\w*|percentile\w*|approx_\w+|stddev\w*|var\w*|covar\w*|corr|regr_\w+|skewness"
    r"|kurtosis\w*|entropy|sem|bool_and|bool_or|bit_\w+|histogram\w*"
)
"""Aggregates whose result does not depend on the order of rows."""


class ColumnOrder(NamedTuple):
    """A term of ORDER BY. `name` is a result column, or None for all columns. `direction` is SQL text."""

    name: str | None
    direction: str


def read_order(query: str, connection: duckdb.DuckDBPyConnection) -> tuple[str, list[ColumnOrder] | None]:
    """Returns the query without comments, and the ordering of its results.

    The ordering is None if the query must run separately for each window.
    """
    plain = query_text(node := syntax_tree(query))
    aggregates = connection.execute("SELECT function_name FROM duckdb_functions() WHERE function_type = 'aggregate'")
    names = {name for (name,) in aggregates.fetchall()}
    used = [one for one in nodes(node) if is_window(one) or one.get("function_name") in names]
    orders = _orders(node)
    if not used and not orders and not node.get("group_expressions"):
        return plain, None  # The results are the rows in arrival order.
    return plain, None if any(map(_needs_order, used)) else orders


def _needs_order(function: Mapping[str, Any]) -> bool:
    if function["class"] == "WINDOW":
        return True
    return not UNORDERED.fullmatch(function["function_name"]) and not function["order_bys"]["orders"]


def _orders(node: Mapping[str, Any]) -> list[ColumnOrder] | None:
    """Returns the ORDER BY terms, or None if the query orders by an expression that it does not output."""
    selected = node.get("select_list", ())  # A UNION has no select list.
    names = {
        fingerprint(one): one["alias"] or one["column_names"][-1]
        for one in selected
        if one["alias"] or one["class"] == "COLUMN_REF"
    }
    found: list[ColumnOrder] = []
    orders = [one for modifier in node["modifiers"] for one in modifier.get("orders", ())]
    if len(orders) == 1 and _is_all(orders[0]["expression"]):
        return [ColumnOrder(None, _direction(orders[0]))]
    for order in orders:
        expression = order["expression"]
        place = expression["literal"]["text"] if expression["class"] == "CONSTANT" else ""
        if place in map(str, range(1, len(selected) + 1)) and not any(one["class"] == "STAR" for one in selected):
            expression = selected[int(place) - 1]  # ORDER BY 1
        name = names.get(fingerprint(expression))
        if name is None and expression["class"] == "COLUMN_REF" and len(expression["column_names"]) == 1:
            [name] = expression["column_names"]
        if name is None:
            return None
        found.append(ColumnOrder(name, _direction(order)))
    return found


def _is_all(expression: Mapping[str, Any]) -> bool:
    """Returns whether the expression is ORDER BY ALL or COLUMNS(*), which DuckDB treats alike."""
    changed = ("exclude_list", "qualified_exclude_list", "replace_list", "rename_list", "expr")
    return expression["class"] == "STAR" and not any(expression.get(one) for one in changed)


def _direction(order: Mapping[str, str]) -> str:
    direction = {"ASCENDING": " ASC", "DESCENDING": " DESC"}.get(order["type"], "")
    nulls = order["null_order"].replace("_", " ")
    return f"{direction} {nulls}" if nulls.startswith("NULLS") else direction
