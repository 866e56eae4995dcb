"""Rewrites the table function TUMBLE of other streaming engines as a subquery that adds the bounds of a window.

A query that groups by these bounds is an ordinary running query, so a late row or an update corrects its window.

Pure: DuckDB only parses and prints SQL, and runs none of it.
"""

import re

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.plan import query_text, syntax_tree
from magnetar.pipelines._model.sql.syntax import Node, arguments, expression, named, nodes, select, subquery
from magnetar.pipelines._model.value_types import quoted

EXAMPLE = "SELECT window_start, count(*) AS n FROM TUMBLE(bids, placed_at, INTERVAL '10 minutes') GROUP BY window_start"

_FLINK = re.compile(
    r"(TABLE\s*\(\s*)?(?P<name>TUMBLE|HOP|CUMULATE)\s*\(\s*TABLE\s+(?P<table>[^,()]+),\s*"
    r"DESCRIPTOR\s*\((?P<time>[^()]+)\)(?P<rest>[^()]+)\)(?(1)\s*\))",
    re.IGNORECASE,
)
"""Flink's spelling, which DuckDB cannot parse."""

_OTHERS = {
    "hop": 'leave it out, and pass every="1 minute" and over="5 minutes" to sql()',
    "session": 'leave it out, and pass session="30 minutes" and per="user_id" to sql()',
    "cumulate": "use TUMBLE with the longest window, whose results grow as its rows arrive",
}

_START = "time_bucket(size, moment::TIMESTAMPTZ::TIMESTAMP, TIMESTAMP '1970-01-01')"


def without_tumble(query: str) -> str:
    """Returns an equivalent query without TUMBLE. Raises InvalidArgument."""
    if not isinstance(query, str) or not re.search(r"(?i)\b(tumble|hop|session|cumulate)\s*\(", query):
        return query
    try:
        tree = syntax_tree(query)
    except InvalidArgument:
        tree = syntax_tree(_FLINK.sub(r"\g<name>(\g<table>, \g<time>\g<rest>)", query))
    functions = [one for one in nodes(tree) if one.get("type") == "TABLE_FUNCTION"]
    for name in _OTHERS.keys() & {_name(one) for one in functions}:
        raise InvalidArgument(f"{name.upper()}() is not supported: {_OTHERS[name]}")
    calls = [one for one in functions if _name(one) == "tumble"]
    for call in calls:
        replacement = _windowed(call)
        call.clear()
        call.update(replacement)
    return query_text(tree) if calls else query


def _name(source: Node) -> str:
    return str(source["function"].get("function_name")).lower()


def _windowed(call: Node) -> Node:
    given = arguments(call["function"])
    if len(given) != 3 or given[0]["class"] != "COLUMN_REF":
        raise InvalidArgument(f"TUMBLE takes a topic, its time column and an interval, as in {EXAMPLE}")
    path, moment, size = given[0]["column_names"], given[1], expression("a::INTERVAL", a=given[2])
    start = expression(_START, size=size, moment=moment)
    items = [expression("*"), named(start, "window_start"), named(expression("a + b", a=start, b=size), "window_end")]
    source = syntax_tree(f"FROM {'.'.join(map(quoted, path))}")["from_table"]
    return subquery(select(items, source), call["alias"] or path[-1], call["column_name_alias"])
