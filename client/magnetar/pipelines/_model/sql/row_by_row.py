"""Decides whether a query can run row by row, and links each of its results to the input row with the column INDEX.

Without windows, a query runs on the rows that have just arrived, which may be one row or thousands. Its results must be
the same in both cases. A query that combines several rows of a stream therefore cannot run row by row: aggregates,
window functions, DISTINCT, ORDER BY, LIMIT, joins of two streams, and joins driven by the rows of a table. These
restrictions do not apply to parts of a query that read only tables (topics declared with `Pipeline.table`). See
`running_forms.py` for the queries that may combine rows.

Pure: DuckDB only parses the query and does not run it.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX
from magnetar.pipelines._model.plan import common_tables, query_text, syntax_tree, tables_in
from magnetar.pipelines._model.sql.syntax import (
    Node,
    column,
    column_path,
    expression,
    expression_text,
    is_aggregate,
    is_subquery,
    is_window,
    named,
    nodes,
    rewritten,
)
from magnetar.pipelines._model.value_types import quoted

WINDOW_REMEDY = 'every="1 minute" runs the query for each minute'


class NeedsRows(InvalidArgument):
    """A query cannot run row by row."""


def row_by_row(query: str, is_stream: Callable[[str], bool], columns: Collection[str] | None = None) -> str:
    """Rewrites a query to output the extra column INDEX, which identifies the stream row behind each result.

    Args:
        columns: The column names of the query's topics. If None, they are not known yet and the query is only
            validated.

    Raises:
        NeedsRows: The query needs several rows of a stream, or reads none.
        InvalidArgument: The query is not valid.
    """
    tree = syntax_tree(query)
    if any(INDEX in (str(one.get("alias")).lower(), *column_path(one)) for one in nodes(tree)):
        raise InvalidArgument(f"the name {INDEX} is reserved: rename the column")
    if not _carry(tree, {}, is_stream):
        raise NeedsRows("the query reads no stream")
    if columns is not None:
        known = {name.lower() for name in (*columns, *_given_names(tree))}
        for one in [one for one in nodes(tree) if one.get("select_list") and one["select_list"][-1]["alias"] == INDEX]:
            if (source := one["select_list"][-1]["column_names"][0]).lower() not in known:
                _hide_index(one, source)
    return query_text(tree)


def _given_names(tree: Node) -> Iterator[str]:
    """Yields the names that a query gives to columns. SQL takes a name for a whole row only if no column has it."""
    for one in nodes(tree):
        if "class" in one and column_path(one) != [one["alias"].lower()]:
            yield one["alias"]
        yield from one.get("column_name_alias") or ()


def _hide_index(query: Node, source: str) -> None:
    """Leaves INDEX out of the rows that a SELECT uses as one value, as in `SELECT c FROM clicks c`."""

    def without_index(node: Node) -> Node | None:
        if column_path(node) == [source.lower()]:
            return expression(f"(SELECT _row FROM (SELECT {quoted(source)}.* EXCLUDE ({INDEX})) AS _row)")
        return node if node["class"] in ("SUBQUERY", "LAMBDA") else None  # In these, the name may mean something else.

    for at, item in enumerate(query["select_list"]):
        if (found := rewritten(item, without_index)) != item:
            query["select_list"][at] = named(
                found, item["alias"] or (source if column_path(item) else expression_text(item))
            )
    query["where_clause"] = rewritten(query["where_clause"], without_index)


def _carry(node: Node, defined: Mapping[str, bool], is_stream: Callable[[str], bool]) -> bool:
    """Adds INDEX to the output of a query if it reads a stream, and returns whether it does.

    Args:
        defined: For each CTE name, whether the CTE reads a stream.
    """
    scope = dict(defined)
    for key, query in common_tables(node):
        scope[key] = _carry(query, scope, is_stream)
    if node["type"] == "SET_OPERATION_NODE":
        carried = [_carry(one, scope, is_stream) for one in node["children"]]
        if any(carried):
            if not all(carried) or node["setop_type"] != "UNION" or not node["setop_all"]:
                raise _needs_rows(f"{node['setop_type']} of a stream")
            _check_modifiers(node)
        return any(carried)
    if node["type"] != "SELECT_NODE":
        if _streams_in(node, scope, is_stream):
            raise _needs_rows("WITH RECURSIVE over a stream")
        return False
    source = _source(node["from_table"], scope, is_stream)
    _check_subqueries({**node, "from_table": None, "cte_map": None}, scope, is_stream)
    if source is None:
        return False
    _check_select(node)
    for star in nodes(node["select_list"], subqueries=False):
        if star.get("class") == "STAR" and star["relation_name"].lower() in ("", source.lower()):
            star["exclude_list"].append(INDEX)
    node["select_list"].append(named(column(source, INDEX), INDEX))
    return True


def _source(node: Node, scope: Mapping[str, bool], is_stream: Callable[[str], bool]) -> str | None:
    """Returns the name in a FROM clause that supplies the rows of a stream, or None if there is none."""
    match node["type"]:
        case "BASE_TABLE":
            name = node["table_name"]
            reads = scope[name.lower()] if name.lower() in scope else is_stream(name)
            if reads and node["sample"]:
                raise _needs_rows("TABLESAMPLE")
            return (node["alias"] or name) if reads else None
        case "SUBQUERY":
            if not _carry(node["subquery"]["node"], scope, is_stream):
                return None
            node["alias"] = node["alias"] or "_rows"
            return str(node["alias"])
        case "JOIN":
            _check_subqueries(node["condition"], scope, is_stream)
            left, right = _source(node["left"], scope, is_stream), _source(node["right"], scope, is_stream)
            if left is None and right is None:
                return None
            if left is not None and right is not None:
                raise _needs_rows("a join of streams")
            kept = ("INNER", "LEFT", "SEMI", "ANTI") if left is not None else ("INNER", "RIGHT")
            if node["join_type"] not in kept:
                raise _needs_rows(f"a {node['join_type']} JOIN that starts from the rows of a table")
            if node["ref_type"] == "POSITIONAL" or (node["ref_type"] == "ASOF" and left is None):
                raise _needs_rows(f"a {node['ref_type']} JOIN of a stream")
            return left if left is not None else right
    _check_subqueries(node, scope, is_stream)
    return None


def _check_select(node: Node) -> None:
    _check_modifiers(node)
    if node["group_expressions"] or node["aggregate_handling"] == "FORCE_AGGREGATES":
        raise _needs_rows(next(_aggregates(node), "GROUP BY"))
    if node["sample"]:
        raise _needs_rows("SAMPLE")
    for name in _aggregates(node):
        raise _needs_rows(name)


def _check_modifiers(node: Node) -> None:
    names = {"DISTINCT_MODIFIER": "DISTINCT", "ORDER_MODIFIER": "ORDER BY"}
    for one in node["modifiers"]:
        raise _needs_rows(names.get(one["type"], "LIMIT"))


def _check_subqueries(node: Any, scope: Mapping[str, bool], is_stream: Callable[[str], bool]) -> None:
    """A subquery in an expression may read tables only."""
    for one in filter(is_subquery, nodes(node)):
        for name in _streams_in(one["subquery"], scope, is_stream):
            raise _needs_rows(f"a subquery of the stream {name}")


def _streams_in(query: Node, scope: Mapping[str, bool], is_stream: Callable[[str], bool]) -> list[str]:
    names = tables_in(query, (key for key, streams in scope.items() if not streams))
    return [name for name in names if name.lower() in scope or is_stream(name)]


def _aggregates(query: Node) -> Iterator[str]:
    """Aggregates and window functions in the expressions of a SELECT, but not in its subqueries."""
    found = nodes({**query, "from_table": None, "cte_map": None}, subqueries=False)
    return (f"{one['function_name'].removesuffix('_star')}()" for one in found if is_window(one) or is_aggregate(one))


def _needs_rows(what: str) -> NeedsRows:
    return NeedsRows(f"{what} needs several rows: {WINDOW_REMEDY}")
