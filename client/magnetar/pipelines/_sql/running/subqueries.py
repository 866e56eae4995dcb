"""Rewrites EXISTS, IN, ANY, ALL and scalar subqueries as left joins with grouped rows.

A *parameter* is a column of the enclosing query that a subquery reads. The rows of the subquery are grouped by the
expressions that it compares with its parameters, so each row of the enclosing query matches at most one group:

    SELECT id, (SELECT count(*) FROM bids WHERE lot = id) FROM lots
    SELECT id, coalesce(n, 0) FROM lots LEFT JOIN (SELECT lot, count(*) AS n FROM bids GROUP BY lot) ON lot = id

Everything above the aggregates is evaluated after the join, because it also has a value if there is no group. If the
subquery uses a parameter in another way than `=`, its rows are first joined with the distinct values of the parameters,
and then grouped by those.

The stored state of a query depends on the order of the joins and on the names of their columns.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import duckdb

from magnetar.pipelines._model.columns import OWN
from magnetar.pipelines._model.plan import query_text
from magnetar.pipelines._model.sql.names import resolved_inside
from magnetar.pipelines._model.sql.running_forms import (
    PARAMETERS,
    RunningForms,
    has_windows,
    is_grouped,
    is_single_row,
    is_unnest,
    unsupported,
)
from magnetar.pipelines._model.sql.syntax import (
    Node,
    all_of,
    arguments,
    column,
    column_path,
    conjuncts,
    contains,
    expression,
    expression_text,
    integer,
    is_aggregate,
    is_subquery,
    joined,
    named,
    nodes,
    rewritten,
    select,
    subquery,
)
from magnetar.pipelines._sql.running.joins import check_comparable
from magnetar.pipelines._sql.running.operators import Context

_ALIAS = f"{OWN}subquery"
_JOIN_INSTEAD = "join the subquery in FROM instead"


class _Rows(NamedTuple):
    """The rows of a subquery before any aggregation. The conditions may read parameters."""

    source: Node
    conditions: Sequence[Node]


def is_subquery_join(join: Node) -> bool:
    """Returns whether a join replaces a subquery. Such a join has exactly one result for each row of its left side."""
    return bool(join["right"]["alias"].startswith(_ALIAS))


def is_self_contained(context: Context, query: Node) -> bool:
    """Returns whether a part of a valid query reads no columns of the queries around it."""
    try:
        context.names_of(query)
    except duckdb.BinderException:
        return False
    return True


class SubqueryJoins:
    """Rewrites the subqueries of one SELECT, which has resolved names and no groups.

    Args:
        numbers: Gives each join of the step its own number.

    Attributes:
        correlations: The name of a parameter for each place at which a subquery reads it.
    """

    def __init__(self, context: Context, forms: RunningForms, query: Node, numbers: Iterator[int]) -> None:
        self._context, self._forms, self._query, self._numbers = context, forms, query, numbers
        self._source: Node = query["from_table"]
        self._values: dict[tuple[str, bool], Node] = {}
        self._parameters: dict[str, Node] = {}
        self.correlations: list[str] = []

    def without(self, subqueries: Sequence[Node]) -> Node:
        """Returns the query with joins in place of these subqueries. Raises InvalidArgument or duckdb.Error."""
        self._context.names_of(self._query)  # A name in a subquery may be ambiguous now that USING has been resolved.
        # Tables come first, so that a row of a stream looks them up as it would without the other subqueries.
        for one in sorted(subqueries, key=self._forms.reads_stream):
            self._value(one)
        own = {field: self._query[field] for field in ("select_list", "where_clause", "qualify")}
        own = rewritten(own, lambda one: self._value(one) if one in subqueries else None)
        return {**self._query, **own, "from_table": self._source}

    def _value(self, node: Node) -> Node:
        """Returns the expression that replaces a subquery."""
        is_filter = any(one is node for one in conjuncts(self._query["where_clause"]))
        if (key := (expression_text(node), is_filter)) not in self._values:
            self._values[key] = self._outside(self._rewritten(node, is_filter=is_filter))
        return self._values[key]

    def _rewritten(self, node: Node, *, is_filter: bool) -> Node:
        """Adds the joins for a subquery. If it `is_filter`, the result may be false where SQL would give NULL."""
        kind, inner = node["subquery_type"], _without_idle_modifiers(node)
        if is_self_contained(self._context, inner):
            names = [] if kind == "EXISTS" else [f"value{at}" for at in range(len(self._context.names_of(inner)))]
            if kind == "SCALAR" and is_single_row(inner):
                return column(self._join(inner, lambda _: [], names), names[0])
            inner = select([column("inner_rows", name) for name in names], subquery(inner, "inner_rows", names))
        else:
            inner = self._correlated(inner)
        rows, items = _Rows(inner["from_table"], conjuncts(inner["where_clause"])), inner["select_list"]
        if kind == "ANY":
            operand = rewritten(node["child"], lambda one: self._value(one) if self._is_of_topic(one) else None)
            operand = rewritten(operand, lambda one: self._parameter(one) if len(column_path(one)) > 1 else None)
            node = {**node, "child": operand}
            if len(items) > 1:
                return self._has_row(node, rows, items, is_possible=is_filter and not is_grouped(inner))
        if is_grouped(inner):
            value = items[0] if kind == "SCALAR" else _compared(node, items[0]) if kind == "ANY" else expression("true")
            template = "CASE WHEN a THEN b END" if kind == "SCALAR" else "CASE WHEN a THEN b ELSE false END"
            return self._aggregated(rows, expression(template, a=inner["having"] or expression("true"), b=value))
        if kind == "SCALAR":
            template = "CASE WHEN count(*) > 1 THEN error('a subquery has more than one row') ELSE any_value(a) END"
            return self._aggregated(rows, expression(template, a=items[0]))
        return self._exists(rows) if kind == "EXISTS" else self._any(node, rows, items[0], is_filter=is_filter)

    def _is_of_topic(self, node: Node) -> bool:
        return is_subquery(node) and not self._forms.is_static(node["subquery"])

    def _correlated(self, inner: Node) -> Node:
        """Returns a subquery with resolved names, in which parameters stand for the columns of the enclosing query."""
        is_plain = inner["type"] == "SELECT_NODE" and not (
            any(inner[field] for field in ("modifiers", "group_expressions", "sample"))
            or inner["aggregate_handling"] == "FORCE_AGGREGATES"
            or has_windows(inner)
            or contains([inner["select_list"], inner["having"]], lambda one: is_unnest(one) or is_subquery(one))
        )
        if not is_plain:
            raise unsupported(
                "GROUP BY, DISTINCT, LIMIT, OVER, UNION, unnest() or a selected subquery in a correlated subquery",
                f"use an aggregate such as arg_max(), or {_JOIN_INSTEAD}",
            )
        self._check_contained(select([], inner["from_table"]))
        found = resolved_inside(inner, self._query["from_table"], self._context.names_of, self._parameter)
        if contains(found, lambda one: is_aggregate(one) and _reads(one) == {"parameter"}):
            raise unsupported("an aggregate of the enclosing query inside a subquery", "compute it in a WITH clause")
        return found

    def _check_contained(self, query: Node) -> None:
        if not is_self_contained(self._context, query):
            raise unsupported(
                "this reference from a subquery to an enclosing query",
                f"refer only to the topics of the nearest enclosing query and not inside FROM, or {_JOIN_INSTEAD}",
            )

    def _parameter(self, outer: Node) -> Node:
        name = ".".join(column_path(outer)).removeprefix(OWN)
        self._parameters[name] = outer
        self.correlations.append(name)
        return column(PARAMETERS, name)

    def _outside(self, tree: Node) -> Node:
        """Replaces parameters by the columns of the enclosing query."""
        return dict(rewritten(tree, lambda one: self._parameters[column_path(one)[1]] if _is_parameter(one) else None))

    def _exists(self, rows: _Rows, *conditions: Node) -> Node:
        [found] = self._grouped(_Rows(rows.source, [*rows.conditions, *conditions]), [expression("count(*) > 0")])
        return expression("coalesce(a, false)", a=found)

    def _has_row(self, node: Node, rows: _Rows, items: Sequence[Node], *, is_possible: bool) -> Node:
        """Rewrites `(a, b) IN (SELECT x, y ...)`."""
        if not is_possible or node["comparison_type"] != "COMPARE_EQUAL" or node["child"].get("function_name") != "row":
            raise unsupported("this comparison with several columns of a subquery", "use EXISTS or NOT EXISTS")
        pairs = zip(arguments(node["child"]), items, strict=True)
        return self._exists(rows, *(expression("a = b", a=a, b=b) for a, b in pairs))

    def _any(self, node: Node, rows: _Rows, value: Node, *, is_filter: bool) -> Node:
        """Rewrites IN and ANY. Without a match, they are NULL if any of their comparisons is NULL."""
        has_null = expression("bool_or(a IS NULL)", a=value)  # This is NULL if the subquery has no rows.
        if node["comparison_type"] == "COMPARE_EQUAL":
            matches = self._exists(rows, _compared(node, value))
            if is_filter:
                return matches
            [has_null] = self._grouped(rows, [has_null])
        else:
            extremes = [expression(template, a=value) for template in ("min(a)", "max(a)")]
            has_null, low, high = self._grouped(rows, [has_null, *extremes])
            matches = expression("a OR b", a=_compared(node, low), b=_compared(node, high))
        template = "CASE WHEN a THEN true WHEN b IS NULL THEN false WHEN b OR c IS NULL THEN NULL ELSE false END"
        return expression(template, a=matches, b=has_null, c=node["child"])

    def _aggregated(self, rows: _Rows, value: Node) -> Node:
        """Returns an expression with the aggregates in it replaced by their values for these rows."""
        calls = {expression_text(one): one for one in nodes(value, subqueries=False) if is_aggregate(one)}
        found = dict(zip(calls, self._grouped(rows, [*calls.values()]), strict=True)) if calls else {}

        def replace(node: Node) -> Node | None:
            if not is_aggregate(node):
                return None
            self._forms.check_aggregate(node)  # Other aggregates may have other values for no rows.
            is_count = node["function_name"] in ("count", "count_star")
            return expression("coalesce(a, 0)" if is_count else "a", a=found[expression_text(node)])

        return dict(rewritten(value, replace))

    def _grouped(self, rows: _Rows, aggregates: Sequence[Node]) -> list[Node]:
        """Joins these aggregates of a subquery's rows, and returns their columns, which may be NULL for no rows."""
        outer = [one for one in rows.conditions if _reads(one) == {"parameter"}]
        inner = [one for one in rows.conditions if one not in outer]
        source, others = rows.source, [one for one in inner if _operands(one) is None]
        if "parameter" in _reads([*others, *aggregates]):
            names = sorted({column_path(one)[1] for one in nodes([*inner, *aggregates]) if _is_parameter(one)})
            source, others = joined(self._distinct_values(names, source), "INNER", source, []), inner
            # A parameter may be NULL, and lists of NULL are equal.
            pairs = [(key, key) for key in (expression("[a]", a=column(PARAMETERS, name)) for name in names)]
        else:
            pairs = [self._comparable(source, *pair) for one in inner if (pair := _operands(one))]
        keys = [named(key, f"key{at}") for at, (key, _) in enumerate(pairs)]
        values = [named(one, f"value{at}") for at, one in enumerate(aggregates)]
        groups = {"group_expressions": [key for key, _ in pairs], "group_sets": [[*range(len(keys))]] if keys else []}

        def conditions(alias: str) -> list[Node]:
            equal = (expression("a = b", a=one, b=column(alias, f"key{at}")) for at, (_, one) in enumerate(pairs))
            return [self._outside(one) for one in (*equal, *outer)]

        alias = self._join({**select([*keys, *values], source, all_of(others)), **groups}, conditions)
        return [column(alias, one["alias"]) for one in values]

    def _comparable(self, source: Node, key: Node, parameter: Node) -> tuple[Node, Node]:
        """Returns the operands of an equality in a form in which a parameter cannot equal two different keys."""
        queries = select([key], source), select([self._outside(parameter)], self._source)
        self._check_contained(queries[0])
        types = [self._context.connection.sql(query_text(one)).types[0] for one in queries]
        check_comparable(types, (expression_text(key), expression_text(self._outside(parameter))))
        is_rounded = types[1].id in ("float", "double") and types[0].id != "double"
        return expression(f"a::{types[1]}", a=key) if is_rounded else key, parameter

    def _distinct_values(self, names: Sequence[str], inner: Node) -> Node:
        """Returns the FROM clause with the combinations of values that these parameters have."""
        outer = self._query["from_table"]
        is_lookup = not self._forms.is_changing(outer) and not self._forms.reads_stream(inner)
        is_read_once = any(one.get("table_name", "").startswith(OWN) for one in nodes(outer))
        if is_lookup or is_read_once or self._context.ttl_us is not None:
            raise unsupported(
                "a subquery that is correlated by more than `=` together with ttl=, or to look up a table",
                _JOIN_INSTEAD,
            )
        values = select([named(self._parameters[name], name) for name in names], outer)
        return subquery({**values, "aggregate_handling": "FORCE_AGGREGATES"}, PARAMETERS)

    def _join(self, query: Node, conditions: Callable[[str], list[Node]], names: Sequence[str] = ()) -> str:
        """Adds a left join with a query and returns its alias. `conditions` receives that alias."""
        self._check_contained(query)
        alias = f"{_ALIAS}{next(self._numbers)}"
        self._source = joined(self._source, "LEFT", subquery(query, alias, names), conditions(alias))
        if self._forms.driving_side(self._source) is None:
            self._forms.check_query(query)
        return alias


def _without_idle_modifiers(node: Node) -> Node:
    """Returns the query of a subquery without the DISTINCT, ORDER BY and LIMIT that cannot change its value."""
    kind, inner = node["subquery_type"], node["subquery"]["node"]

    def is_idle(one: Node) -> bool:
        if one["type"] == "LIMIT_MODIFIER":
            is_count = one["limit_type"] == "ROW_COUNT" and one["limit"] and not one["offset"]
            return bool(kind == "EXISTS" and is_count and integer(one["limit"]))
        if one["type"] == "DISTINCT_MODIFIER":
            return kind != "SCALAR" and not one["distinct_on_targets"]
        return one["type"] == "ORDER_MODIFIER" and not contains(one, is_aggregate)

    return {**inner, "modifiers": [] if all(map(is_idle, inner["modifiers"])) else inner["modifiers"]}


def _compared(node: Node, value: Node) -> Node:
    """Returns the comparison that IN or ANY makes with one value of its subquery."""
    return {**expression("a = b", a=node["child"], b=value), "type": node["comparison_type"]}


def _is_parameter(node: Node) -> bool:
    return column_path(node)[:1] == [PARAMETERS] and len(node["column_names"]) == 2


def _reads(tree: Any) -> set[str]:
    """Returns which of `parameter` and `row` an expression reads. A nested subquery may read the row."""
    found = (one for one in nodes(tree, subqueries=False) if column_path(one) or is_subquery(one))
    return {"parameter" if _is_parameter(one) else "row" for one in found}


def _operands(condition: Node) -> tuple[Node, Node] | None:
    """Returns the operands of an equality between a row of the subquery and the parameters, in that order."""
    for first, second in (("left", "right"), ("right", "left")) if condition["type"] == "COMPARE_EQUAL" else ():
        if _reads(condition[first]) == {"row"} and _reads(condition[second]) == {"parameter"}:
            return condition[first], condition[second]
    return None
