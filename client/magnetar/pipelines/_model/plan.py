"""Analyzes a query: which tables it reads, and whether it can run row by row.

Without windows, a query runs on the rows that have just arrived, which may be one row or thousands. Its results must be
the same in both cases. A query that combines several rows of a stream therefore cannot run row by row: aggregates,
window functions, DISTINCT, ORDER BY, LIMIT, joins of two streams, and joins driven by the rows of a table. These
restrictions do not apply to parts of a query that read only tables (topics declared with `Pipeline.table`). See
`running_forms.py` for the queries that may combine rows.

Pure: DuckDB only parses the query and does not run it.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache
from typing import Any

import duckdb

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import INDEX
from magnetar.pipelines._model.whole_rows import ROW, hide_index

_Node = dict[str, Any]

QUERY_BYTES_MAX = 100_000

WINDOW_REMEDY = 'every="1 minute" runs the query for each minute'

_AGGREGATE_MACROS = frozenset(
    {
        "geomean",
        "geometric_mean",
        "wavg",
        "weighted_avg",
        "json_group_array",
        "json_group_object",
        "json_group_structure",
    }
)
"""Aggregates that DuckDB lists as macros."""


class NeedsRows(InvalidArgument):
    """A query cannot run row by row."""


def tables_in(query: str) -> list[str]:
    """Returns the table names that a query reads, excluding names that it defines itself. Raises InvalidArgument."""
    names: dict[str, str] = {}
    _read_tables(syntax_tree(query), frozenset(), names)
    return list(names.values())


def syntax_tree(query: str) -> _Node:
    """Returns a query as DuckDB's parser represents it. Raises InvalidArgument."""
    return dict(_parsed(query)["statements"][0]["node"])


def query_text(query: _Node) -> str:
    """Returns the SQL for a syntax tree."""
    return _text({"error": False, "statements": [{"node": query}]})


def row_by_row(query: str, is_stream: Callable[[str], bool], columns: Collection[str] | None = None) -> str:
    """Rewrites a query to output the extra column INDEX, which identifies the stream row behind each result.

    Args:
        columns: The column names of the query's topics. If None, they are not known yet and the query is only
            validated.

    Raises:
        NeedsRows: The query needs several rows of a stream, or reads none.
        InvalidArgument: The query is not valid.
    """
    parsed = _parsed(query)
    if _uses_index(parsed):
        raise InvalidArgument(f"the name {INDEX} is reserved: rename the column")
    if not _carry(parsed["statements"][0]["node"], {}, is_stream):
        raise NeedsRows("the query reads no stream")
    if columns is not None:
        hide_index(parsed["statements"][0]["node"], {name.lower() for name in columns}, _parsed_row, _text_of)
    return _text(parsed)


def _connection() -> duckdb.DuckDBPyConnection:
    """Opens a connection that can access neither files nor the network."""
    return _database().cursor()


@cache
def _database() -> duckdb.DuckDBPyConnection:
    return duckdb.connect(":memory:", config={"enable_external_access": False, "threads": 1})


def _parsed(query: str) -> _Node:
    if not isinstance(query, str) or len(query) > QUERY_BYTES_MAX:
        raise InvalidArgument(
            f"a query must be a string of at most {QUERY_BYTES_MAX} characters: type=`{type(query).__name__}`"
        )
    found = _serialized(query)
    if found["error"]:
        what = found["error_message"] + _with_quotes(query, int(found.get("position") or 0))
        if found.get("error_type") == "not implemented":
            what = "a query must be a SELECT statement"
        raise InvalidArgument(f"{what}: query=`{_shortened(query)}`")
    if len(found["statements"]) != 1:
        raise InvalidArgument(f"a query must be a single SELECT statement: statements=`{len(found['statements'])}`")
    return found


def _serialized(query: str) -> _Node:
    with _connection() as connection:
        [[text]] = connection.execute("SELECT json_serialize_sql(?)", [query]).fetchall()
    found: _Node = json.loads(text)
    return found


def _with_quotes(query: str, position: int) -> str:
    """Returns a hint to quote the word at or just before this position, if it is a reserved word used as a name."""
    words = [word for word in re.finditer(r"\w+", query) if word.start() <= position]
    for word in words[:-3:-1]:
        if not _serialized(f'{query[: word.start()]}"{word[0]}"{query[word.end() :]}')["error"]:
            return f'; {word[0]} is reserved in SQL, so a column of this name is written "{word[0]}"'
    return ""


@cache
def _parsed_row() -> _Node:
    [found] = _parsed(ROW)["statements"][0]["node"]["select_list"]
    return dict(found)


def _text_of(expression: _Node) -> str:
    parsed = _parsed("SELECT 1")
    parsed["statements"][0]["node"]["select_list"] = [expression]
    return _text(parsed).removeprefix("SELECT ")


def _text(parsed: _Node) -> str:
    with _connection() as connection:
        [[text]] = connection.execute("SELECT json_deserialize_sql(?)", [json.dumps(parsed)]).fetchall()
    return str(text)


def _shortened(query: str) -> str:
    words = " ".join(query.split())
    return words if len(words) <= 100 else f"{words[:100]}..."


# --- tables ---


def _read_tables(node: Any, defined: frozenset[str], names: dict[str, str]) -> None:
    """Adds the tables that a node reads to `names`. `defined` has the CTE names, lowercase as DuckDB compares them."""
    if isinstance(node, list):
        for one in node:
            _read_tables(one, defined, names)
    if not isinstance(node, dict):
        return
    if node.get("type") == "BASE_TABLE":
        _add_table(node, defined, names)
    if node.get("type") == "RECURSIVE_CTE_NODE":
        defined |= {node["cte_name"].lower()}
    for key, query in common_tables(node):
        _read_tables(query, defined, names)
        defined |= {key}
    for field, value in node.items():
        if field != "cte_map":
            _read_tables(value, defined, names)


def _add_table(node: _Node, defined: frozenset[str], names: dict[str, str]) -> None:
    name = node["table_name"]
    if name.lower() not in defined:
        names.setdefault(name.lower(), name)


def common_tables(node: _Node) -> Iterator[tuple[str, _Node]]:
    """Yields the lowercase name and the query of each `WITH name AS (query)`."""
    for one in (node.get("cte_map") or {}).get("map", ()):
        query = one["value"]["query_node"] if "query_node" in one["value"] else one["value"]["query"]["node"]
        yield one["key"].lower(), query


# --- row by row ---


def _uses_index(node: Any) -> bool:
    """Whether a column of the query, or one that it reads, is named INDEX."""
    if isinstance(node, list):
        return any(map(_uses_index, node))
    if not isinstance(node, dict):
        return False
    names = [node.get("alias"), *(node.get("column_names") or ())]
    return any(str(name).lower() == INDEX for name in names) or any(map(_uses_index, node.values()))


def _carry(node: _Node, defined: Mapping[str, bool], is_stream: Callable[[str], bool]) -> bool:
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
        names: dict[str, str] = {}
        _read_tables(node, frozenset(key for key, streams in scope.items() if not streams), names)
        if any(scope.get(key) or is_stream(name) for key, name in names.items()):
            raise _needs_rows("WITH RECURSIVE over a stream")
        return False
    source = _source(node["from_table"], scope, is_stream)
    _check_subqueries({**node, "from_table": None, "cte_map": None}, scope, is_stream)
    if source is None:
        return False
    _check_select(node)
    for star in _stars(node["select_list"]):
        if not star["relation_name"] or star["relation_name"].lower() == source.lower():
            star["exclude_list"].append(INDEX)
    node["select_list"].append(
        {"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": INDEX, "column_names": [source, INDEX]}
    )
    return True


def _source(node: _Node, scope: Mapping[str, bool], is_stream: Callable[[str], bool]) -> str | None:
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


def _check_select(node: _Node) -> None:
    _check_modifiers(node)
    if node["group_expressions"] or node["aggregate_handling"] == "FORCE_AGGREGATES":
        raise _needs_rows(next(_aggregates(node), "GROUP BY"))
    if node["sample"]:
        raise _needs_rows("SAMPLE")
    for name in _aggregates(node):
        raise _needs_rows(name)


def _check_modifiers(node: _Node) -> None:
    names = {"DISTINCT_MODIFIER": "DISTINCT", "ORDER_MODIFIER": "ORDER BY"}
    for one in node["modifiers"]:
        raise _needs_rows(names.get(one["type"], "LIMIT"))


def _check_subqueries(node: Any, scope: Mapping[str, bool], is_stream: Callable[[str], bool]) -> None:
    """A subquery in an expression may read tables only."""
    if isinstance(node, dict) and node.get("class") == "SUBQUERY":
        names: dict[str, str] = {}
        _read_tables(node["subquery"], frozenset(key for key, streams in scope.items() if not streams), names)
        for key, name in names.items():
            if scope.get(key) or (key not in scope and is_stream(name)):
                raise _needs_rows(f"a subquery of the stream {name}")
    for one in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
        _check_subqueries(one, scope, is_stream)


def _aggregates(node: Any) -> Iterator[str]:
    """Aggregates and window functions in the expressions of a SELECT, but not in its subqueries."""
    if isinstance(node, list):
        for one in node:
            yield from _aggregates(one)
    if not isinstance(node, dict) or node.get("class") == "SUBQUERY":
        return
    is_function = node.get("class") == "FUNCTION"
    if node.get("class") == "WINDOW" or (is_function and node["function_name"] in aggregate_names()):
        yield f"{node['function_name'].removesuffix('_star')}()"
    for field, value in node.items():
        if field not in ("from_table", "cte_map"):
            yield from _aggregates(value)


@cache
def aggregate_names() -> frozenset[str]:
    with _connection() as connection:
        found = connection.execute(
            "SELECT function_name FROM duckdb_functions() GROUP BY ALL HAVING bool_and(function_type = 'aggregate')"
        ).fetchall()
    return _AGGREGATE_MACROS.union(name for (name,) in found)


@cache
def function_names() -> frozenset[str]:
    """Returns the names of DuckDB's own functions."""
    with _connection() as connection:
        return frozenset(name for (name,) in connection.sql("SELECT function_name FROM duckdb_functions()").fetchall())


def _stars(node: Any) -> Iterator[_Node]:
    if isinstance(node, dict) and node.get("class") == "STAR":
        yield node
    elif not (isinstance(node, dict) and node.get("class") == "SUBQUERY"):
        for one in node.values() if isinstance(node, dict) else node if isinstance(node, list) else ():
            yield from _stars(one)


def _needs_rows(what: str) -> NeedsRows:
    return NeedsRows(f"{what} needs several rows: {WINDOW_REMEDY}")
