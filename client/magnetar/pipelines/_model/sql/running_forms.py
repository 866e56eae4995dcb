"""Classifies the parts of a running query, and refuses the forms that cannot be kept up to date.

A *running query* has no windows and combines several rows, or reads only tables. Each of its parts is one of:

- *Static*: it reads no topic.
- *Append-only*: its rows never change once they exist. Streams are append-only, and so are inner joins of streams.
- *Changing*: its rows may be replaced or deleted. Tables, aggregates, rankings and outer joins are changing, and so
  is a query that has a subquery of a stream in an expression.

A join of an append-only part with tables is a *lookup*, as in a query that runs row by row: each row sees the tables as
they are when it arrives. Every other join of topics is *two-sided*, and reacts to the rows of both sides.

Pure: this module does no I/O.
"""

from collections.abc import Collection
from typing import Any

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import OWN
from magnetar.pipelines._model.plan import syntax_tree
from magnetar.pipelines._model.sql.row_by_row import WINDOW_REMEDY, NeedsRows, row_by_row
from magnetar.pipelines._model.sql.syntax import (
    Node,
    column_path,
    contains,
    inlined,
    integer,
    is_aggregate,
    is_window,
    leaves,
    nodes,
)

AGGREGATES = frozenset({
    "count", "count_star", "count_if", "countif", "sum", "avg", "mean", "min", "max", "bool_and", "bool_or",
    "any_value", "arg_min", "arg_max", "argmin", "argmax", "min_by", "max_by",
})  # fmt: skip
"""The aggregates that need only a few values for each group, however many rows the group has."""

PARAMETERS = f"{OWN}parameters"
"""The alias of the values that a subquery receives from its enclosing query. A join with them is never a lookup."""

_CLOCKS = frozenset({
    "now", "today", "current_date", "current_time", "current_timestamp", "localtime", "localtimestamp",
    "get_current_time", "get_current_timestamp", "transaction_timestamp", "current_localtime",
    "current_localtimestamp", "ago",
})  # fmt: skip

_REPLACEMENTS = {
    "last": "say which row is the last, as in arg_max(price, placed_at)",
    "first": "say which row is the first, as in arg_min(price, placed_at)",
    **dict.fromkeys(
        ("array_agg", "list", "string_agg", "listagg", "group_concat"),
        "its value would grow without limit; keep the last rows of each key instead, as in SELECT lot, price, "
        "row_number() OVER (PARTITION BY lot ORDER BY placed_at DESC) AS place FROM bids QUALIFY place <= 3; or "
        f"{WINDOW_REMEDY}",
    ),
}
"""The remedies for the aggregates that tutorials often use."""


def unsupported(what: str, remedy: str = WINDOW_REMEDY) -> InvalidArgument:
    return InvalidArgument(f"a query without windows cannot use {what}: {remedy}")


class RunningForms:
    """Classifies the parts of one query.

    Args:
        streams: The lowercase names of the streams. Every other name is a table.

    Attributes:
        tree: The query, without WITH clauses.
    """

    def __init__(self, query: str, streams: Collection[str]) -> None:
        self.streams = {*streams}
        tree = syntax_tree(query)
        if any(one.get("type") == "RECURSIVE_CTE_NODE" for one in nodes(tree)):
            raise unsupported("WITH RECURSIVE if the query combines rows or reads only tables")
        self.tree: Node = inlined(tree, {})

    def is_static(self, part: Any) -> bool:
        return not _names(part)

    def reads_stream(self, part: Any) -> bool:
        return any(name in self.streams for name in _names(part))

    def is_changing(self, part: Node) -> bool:
        """Returns whether the rows of a query or a FROM clause may be replaced or deleted."""
        if not self.reads_stream(part):
            return not self.is_static(part)
        match part["type"]:
            case "SET_OPERATION_NODE":
                return not part["setop_all"] or any(map(self.is_changing, part["children"]))
            case "SELECT_NODE":
                combines = part["modifiers"] or is_grouped(part) or has_windows(part)
                combines = combines or self.reads_stream({**part, "from_table": None})
                return bool(combines) or self.is_changing(part["from_table"])
            case "SUBQUERY":
                return self.is_changing(part["subquery"]["node"])
            case "JOIN":
                if (side := self.driving_side(part)) is not None:
                    return self.is_changing(part[side])
                return part["join_type"] != "INNER" or self.is_changing(part["left"]) or self.is_changing(part["right"])
        return False

    def driving_side(self, join: Node) -> str | None:
        """Returns `left` or `right` if only the rows of that side produce results, and None for a two-sided join."""
        for side, other, types in (("left", "right", ("LEFT", "SEMI", "ANTI")), ("right", "left", ("RIGHT",))):
            if self.is_static(join[side]) or join["join_type"] not in ("INNER", *types):
                continue
            if any(one["alias"] == PARAMETERS for one in leaves(join[other])):
                continue
            if self.is_static(join[other]) or not (self.reads_stream(join[other]) or self.is_changing(join[side])):
                return side
        return None

    def check(self) -> None:
        """Raises InvalidArgument if the query has a form that cannot be kept up to date."""
        if self.is_static(self.tree):
            raise InvalidArgument("the query reads no topic: name a stream or a table after FROM")
        for one in nodes(_without_load_times(self.tree)):
            name = one.get("function_name") or ".".join(column_path(one))
            if name in _CLOCKS and ("function_name" in one or name.startswith(("current_", "local"))):
                raise unsupported(
                    f"{name} if the query combines rows or reads only tables",
                    "results change only when rows arrive; group by date_trunc('hour', placed_at) AS hour, and compare "
                    'that with the clock where you read the results; ttl="1 day" forgets idle keys',
                )
            if one.get("class") == "COLLATE":
                raise unsupported(
                    "COLLATE if the query combines rows or reads only tables", "compare lower(text) instead"
                )
        self.check_query(self.tree)

    def check_query(self, query: Node) -> None:
        """Checks a part of the query. The planner checks the subqueries in expressions when it rewrites them."""
        if distinct_on(query):
            if query["qualify"] or not _is_first_of_each(query):
                raise unsupported(
                    "DISTINCT ON together with LIMIT, OVER, unnest() or ORDER BY ALL", "move DISTINCT ON to a subquery"
                )
        elif len(query["modifiers"]) > is_distinct(query) and not _is_top_list(query):
            raise unsupported(
                "ORDER BY or LIMIT in this way",
                "results have no order, so sort them where you read them; to keep only the top rows, use both, as in "
                "ORDER BY n DESC LIMIT 10, without OFFSET",
            )
        if query["type"] == "SET_OPERATION_NODE":
            if query["setop_type"] != "UNION" or not query["setop_all"]:
                raise unsupported(query["setop_type"], "use UNION ALL with GROUP BY, or a LEFT JOIN")
            for one in query["children"]:
                if self.is_static(one):
                    raise unsupported("UNION ALL with constant rows", "publish those rows to a topic")
                self.check_query(one)
            return
        self._check_select(query)
        self._check_source(query["from_table"])

    def _check_select(self, query: Node) -> None:
        own = [one for one in nodes({**query, "from_table": None}, subqueries=False) if "class" in one]
        if query["sample"]:
            raise unsupported("SAMPLE")
        if len(query["group_sets"]) > 1 or any(one["type"] == "GROUPING_FUNCTION" for one in own):
            raise unsupported("ROLLUP, CUBE or GROUPING SETS", "write a query for each grouping")
        for one in filter(is_aggregate, own):
            self.check_aggregate(one)

    @staticmethod
    def check_aggregate(call: Node) -> None:
        """Raises InvalidArgument if an aggregate cannot be kept up to date."""
        if call["function_name"] not in AGGREGATES:
            raise unsupported(
                f"the aggregate {call['function_name']}()",
                _REPLACEMENTS.get(call["function_name"])
                or f"use count, sum, avg, min, max, arg_min, arg_max, bool_and or bool_or; or {WINDOW_REMEDY}",
            )
        if len(call["arguments"]) > 2:
            raise unsupported(
                f"{call['function_name']}() with a number of rows",
                "use QUALIFY row_number() OVER (PARTITION BY key ORDER BY value DESC) <= 3 to keep the top rows",
            )

    def _check_source(self, source: Node) -> None:
        if source["sample"]:
            raise unsupported("TABLESAMPLE")
        if source["type"] == "SUBQUERY":
            self.check_query(source["subquery"]["node"])
        elif source["type"] == "JOIN":
            side = self.driving_side(source)
            is_lookup = side is not None and not self.is_changing(source[side])
            if self.reads_stream(source["condition"]) or not (is_lookup or self.is_static(source["condition"])):
                raise unsupported("this subquery in the condition of a join", "move the subquery to WHERE")
            if source["ref_type"] == "POSITIONAL" or (source["ref_type"] == "ASOF" and side != "left"):
                raise unsupported(f"this {source['ref_type']} JOIN")
            if side is None and (self.is_static(source["left"]) or self.is_static(source["right"])):
                raise unsupported("an outer join that starts from constant rows", "publish those rows to a table")
            if side is None and source["join_type"] not in ("INNER", "LEFT", "RIGHT", "FULL"):
                raise unsupported(f"this {source['join_type']} JOIN", "use a LEFT JOIN, and test a column for NULL")
            for one in ("left", "right") if side is None else (side,):
                self._check_source(source[one])
        elif source["type"] != "BASE_TABLE":
            raise unsupported("a topic inside PIVOT, a table function or an expression", "name the topic after FROM")


def running_forms(query: str, streams: Collection[str]) -> RunningForms | None:
    """Checks a query without windows. Returns None if it runs row by row. Raises InvalidArgument."""
    try:
        row_by_row(query, lambda table: table.lower() in streams)
    except NeedsRows:
        forms = RunningForms(query, streams)
    else:
        return None
    forms.check()
    return forms


def _without_load_times(query: Node) -> Node:
    """Returns a query without the result columns that may read the clock, as `now() AS loaded_at` does.

    Such a column tells when its result was computed. It must neither depend on a row nor decide which results exist.
    """
    if query["type"] != "SELECT_NODE" or query["modifiers"]:
        return query
    names = {name for one in nodes(query) for name in column_path(one)}

    def is_load_time(at: int, item: Node) -> bool:
        reads_row = any(
            one.get("class") in ("STAR", "SUBQUERY", "WINDOW") or is_aggregate(one) or {*column_path(one)} - _CLOCKS
            for one in nodes(item)
        )
        is_grouped_by = at in map(integer, query["group_expressions"])
        return not reads_row and not is_grouped_by and item["alias"].lower() not in names

    return {
        **query,
        "select_list": [one for at, one in enumerate(query["select_list"], 1) if not is_load_time(at, one)],
    }


def _is_top_list(query: Node) -> bool:
    """Returns whether a query has ORDER BY and LIMIT in a form that equals a ranking with row_number()."""
    if query["type"] != "SELECT_NODE" or [one["type"] for one in query["modifiers"]] != [
        "ORDER_MODIFIER",
        "LIMIT_MODIFIER",
    ]:
        return False
    limit = query["modifiers"][1]
    is_count = limit["limit_type"] == "ROW_COUNT" and limit["limit"] and integer(limit["limit"]) and not limit["offset"]
    return bool(is_count) and _can_be_ranked(query)


def _is_first_of_each(query: Node) -> bool:
    """Returns whether a query with DISTINCT ON equals a ranking with row_number()."""
    return all(one["type"] == "ORDER_MODIFIER" for one in query["modifiers"][1:]) and _can_be_ranked(query)


def _can_be_ranked(query: Node) -> bool:
    has_all = contains(query["modifiers"], lambda one: one.get("class") == "STAR" or is_window(one))
    return not has_all and not has_windows(query) and not contains(query["select_list"], is_unnest)


def is_unnest(node: Node) -> bool:
    return node.get("function_name") in ("unnest", "unlist")


def is_distinct(query: Node) -> bool:
    """Returns whether a query has DISTINCT without ON."""
    return any(one["type"] == "DISTINCT_MODIFIER" for one in query["modifiers"]) and not distinct_on(query)


def distinct_on(query: Node) -> list[Node]:
    return [target for one in query["modifiers"] for target in one.get("distinct_on_targets", ())]


def is_grouped(query: Node) -> bool:
    """Returns whether a SELECT aggregates its rows."""
    is_all = query["aggregate_handling"] == "FORCE_AGGREGATES"
    is_plain = not (is_all or query["group_expressions"] or query["having"])
    return not is_plain or contains([query["select_list"], query["qualify"]], is_aggregate)


def is_single_row(query: Node) -> bool:
    """Returns whether a query never has more than one result, because it aggregates all its rows or has LIMIT 1."""
    if query["type"] != "SELECT_NODE" or contains(query["select_list"], is_unnest):
        return False
    if _is_top_list(query) and integer(query["modifiers"][1]["limit"]) == 1:
        return True
    return is_grouped(query) and not query["group_expressions"] and query["aggregate_handling"] != "FORCE_AGGREGATES"


def has_windows(query: Node) -> bool:
    """Returns whether a SELECT calls a function with OVER."""
    return contains([query["select_list"], query["qualify"]], is_window)


def _names(part: Any) -> list[str]:
    return [one["table_name"].lower() for one in nodes(part) if one.get("type") == "BASE_TABLE"]
