"""Finds the divisions of decimals in a query. DuckDB computes them as DOUBLE, whereas PostgreSQL keeps the digits.

DuckDB's plan does not show whether the user or the division has asked for a cast to DOUBLE. Each division is therefore
replaced by an addition, which is a decimal if an operand is one and the other is no DOUBLE. The query is never run.
"""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from decimal import Decimal, Inexact, localcontext
from typing import Any

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import Node, arguments, expression, expression_text, fingerprint, named, nodes
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.opaque_fields import QueryInput

DIVISIONS_MAX = 20
"""The number of a query's divisions that are examined. Each one needs a plan."""


def division_notice(connection: duckdb.DuckDBPyConnection, query: str, inputs: Sequence[QueryInput]) -> str:
    """Returns a notice with the exact form of the query's first division of a decimal, or "" if it has none."""
    decimals = [name.lower() for one in inputs for name, type in one.types.items() if "DECIMAL" in type]
    if "/" not in query or not any(word in query.lower() for word in ("decimal", "numeric", *decimals)):
        return ""
    with suppress(duckdb.Error, InvalidArgument), connection.cursor() as cursor:  # Some queries have no plan as JSON.
        tree = syntax_tree(query)
        divisions = {fingerprint(one): one for one in nodes(tree) if _is_call(one, "/")}
        for name, _, _, types in inputs:
            nulls = ", ".join(f"NULL::{type} AS {quoted(column)}" for column, type in types.items())
            cursor.execute(f"CREATE TEMP VIEW {quoted(name)} AS SELECT {nulls}")
        before = _decimal_additions(cursor, tree) if divisions else 0
        for key, division in list(divisions.items())[:DIVISIONS_MAX]:
            if _decimal_additions(cursor, _as_addition(tree, key)) > before:
                return (
                    f"{_text(division)} divides a decimal in floating point, so rounding it can be off by a cent: "
                    f"{_exact_form(*arguments(division))}, or cast the decimal to DOUBLE to accept that"
                )
    return ""


def _is_call(node: Node, name: str) -> bool:
    return node.get("class") == "FUNCTION" and node["function_name"] == name and len(node["arguments"]) == 2


def _as_addition(tree: Any, key: str) -> Any:
    if isinstance(tree, list):
        return [_as_addition(one, key) for one in tree]
    if not isinstance(tree, dict):
        return tree
    if _is_call(tree, "/") and fingerprint(tree) == key:
        dividend, divisor = arguments(tree)
        return named(expression("a + b", a=dividend, b=divisor), tree["alias"])
    return {field: _as_addition(value, key) for field, value in tree.items()}


def _decimal_additions(cursor: duckdb.DuckDBPyConnection, tree: Node) -> int:
    [[plan]] = cursor.execute("SELECT json_serialize_plan(?)", [query_text(tree)]).fetchall()
    calls = (one for one in nodes(json.loads(plan)) if one.get("qname", {}).get("path", [])[-1:] == ["+"])
    return sum(one.get("return_type", {}).get("id") == "DECIMAL" for one in calls)


def _exact_form(dividend: Node, divisor: Node) -> str:
    first, second = expression_text(dividend), expression_text(divisor)
    if re.fullmatch(r"\d{1,18}(\.\d{1,9})?", second) and Decimal(second):
        with localcontext(prec=18) as context:
            context.clear_flags()
            factor = 1 / Decimal(second)
            if not context.flags[Inexact]:
                return f"write {first} * {factor:f}, which is exact"
    return f"write ({first} * 1000000)::BIGINT // {second} * 0.000001, which has six exact places for a whole divisor"


def _text(division: Node) -> str:
    return " / ".join(map(expression_text, arguments(division)))
